//! Routes for node labels.

use super::{
    auth::scoped,
    error::ApiError,
    json::JsonBody,
    json_at,
    lookup::node_id,
    params::Segment,
    prepared::{Kind, Prepared},
    routes::{Context, Routes},
};
use crate::context::MasterContext;
use axum::{Extension, extract::State, response::Response};
use mooncake_proto::{
    api::{LabelNode, NodeLabels, Role},
    ids::NodeId,
    text::cut,
};
use mooncake_state::{Reply, log::Mutation};
use utoipa_axum::routes;

/// The maximum size of a label's key or value. The longest Kubernetes key has 317 bytes.
const MAX_TEXT_BYTES: usize = 320;
/// The maximum size of a request body, which keeps the command below the size limit of a log entry.
const MAX_BODY_BYTES: usize = 256 << 10;

pub(super) fn register(api: &mut Routes) {
    api.leader(scoped(Role::Read), Kind::Read, routes!(get));
    api.leader(Role::Operate, Kind::Lifecycle, routes!(change));
}

/// Show a node's labels and where they come from.
#[utoipa::path(
    get, path = "/api/v1/nodes/{node_id}/labels", operation_id = "get_node_labels",
    params(("node_id" = String, Path)),
    responses((status = 200, description = "The labels", body = NodeLabels))
)]
async fn get(State(ctx): Context, Segment(node): Segment) -> Result<Response, ApiError> {
    show(&ctx, node_id(&ctx, &node)?)
}

/// Change a node's labels.
#[utoipa::path(
    post, path = "/api/v1/nodes/{node_id}/labels", operation_id = "label_node",
    params(("node_id" = String, Path)),
    request_body = LabelNode,
    responses((status = 200, description = "The labels afterwards", body = NodeLabels))
)]
async fn change(
    State(ctx): Context,
    Segment(node): Segment,
    JsonBody(body, _): JsonBody<LabelNode>,
    Extension(prepared): Extension<Prepared>,
) -> Result<Response, ApiError> {
    let node = node_id(&ctx, &node)?;
    if prepared.body.bytes.len() > MAX_BODY_BYTES {
        let detail = format!("the request exceeds {MAX_BODY_BYTES} bytes. Send fewer labels");
        return Err(ApiError::invalid("", detail));
    }
    let LabelNode {
        assigned, managed, ..
    } = body;
    for (key, value) in &assigned {
        check(key, value.as_deref().unwrap_or_default())
            .map_err(|why| ApiError::invalid("/assigned", why))?;
    }
    for (key, value) in managed.iter().flatten() {
        check(key, value).map_err(|why| ApiError::invalid("/managed", why))?;
    }
    let change = Mutation::LabelNode {
        node: node.clone(),
        assigned,
        managed,
    };
    match ctx.consensus.commit(&change.at(ctx.now_ms())).await? {
        Reply::Done => show(&ctx, node),
        Reply::Conflict { detail } => Err(ApiError::invalid("", detail)),
        refusal => Err(ApiError::refused(refusal)),
    }
}

fn show(ctx: &MasterContext, node: NodeId) -> Result<Response, ApiError> {
    let state = ctx.consensus.state();
    match state.node_labels(&node) {
        Some(labels) => Ok(json_at(state.applied_index, &labels)),
        None => Err(ApiError::refused(Reply::UnknownNodes(vec![node])).at(state.applied_index)),
    }
}

/// Checks that the label is one that `--selector` can express.
fn check(key: &str, value: &str) -> Result<(), String> {
    let is_plain = |text: &str| {
        text.len() <= MAX_TEXT_BYTES
            && text.trim() == text
            && !text.contains(|c: char| c == ',' || c.is_control())
    };
    if is_plain(key) && is_plain(value) && !key.is_empty() && !key.contains('=') {
        return Ok(());
    }
    Err(format!(
        "{:?}={:?} is not a label. Keys and values have at most {MAX_TEXT_BYTES} bytes, without commas, control \
         characters or surrounding spaces. A key is not empty and has no '='",
        cut(key),
        cut(value)
    ))
}
