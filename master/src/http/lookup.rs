//! Finds the node or model that a request names.

use super::error::ApiError;
use crate::{caller::Access, context::MasterContext, intake};
use mooncake_proto::{
    api::ProblemCode,
    ids::{ModelRef, NodeId},
    text::cut,
};

pub(super) fn node_id(ctx: &MasterContext, text: &str) -> Result<NodeId, ApiError> {
    intake::resolve_node(&ctx.consensus.state(), text)
        .map_err(|why| ApiError::parameter(format!("node_id: {}", cut(&why))))
}

pub(super) fn model_not_found(access: &Access, model: &ModelRef) -> ApiError {
    if !access.sees(model) {
        let detail = "this model's id is outside the token's scope. GET /api/v1/whoami shows the scope";
        return ApiError::new(ProblemCode::ModelNotFound, detail);
    }
    let detail = format!(
        "there is no model {}. GET /api/v1/models lists the known ones",
        cut(&model.to_string())
    );
    ApiError::new(ProblemCode::ModelNotFound, detail)
}
