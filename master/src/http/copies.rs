//! The route that explains a model's copies.

use super::{
    auth::scoped,
    error::ApiError,
    json_at,
    lookup::model_not_found,
    params::Params,
    prepared::Kind,
    routes::{Context, Routes},
    source::model_view,
};
use crate::{caller::Access, placement::explain, retention::Retention};
use axum::{Extension, extract::State, response::Response};
use futures_util::future::join_all;
use mooncake_proto::{
    api::{ModelDetails, Role},
    ids::{ModelRef, NodeId},
    text::cut,
};
use std::{collections::BTreeSet, time::Duration};
use tokio::time::timeout;
use utoipa_axum::routes;

/// How long the nodes have to report what keeps their copies from eviction.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) fn register(api: &mut Routes) {
    api.leader(scoped(Role::Read), Kind::Read, routes!(copies));
}

/// Get a model version, its components and signer, why each copy exists, and what keeps it from eviction.
#[utoipa::path(
    get, path = "/api/v1/models/copies", operation_id = "get_model_copies",
    params(
        ("model_id" = String, Query),
        ("revision" = String, Query),
        ("format" = String, Query),
        ("provider" = String, Query),
    ),
    responses((status = 200, description = "The model version and its copies", body = ModelDetails))
)]
async fn copies(
    State(ctx): Context,
    Extension(access): Extension<Access>,
    params: Params,
) -> Result<Response, ApiError> {
    let model = params.model()?;
    let _permit = ctx.slots.inspections.acquire().await;
    let state = ctx.consensus.state();
    let version = state.model_version(&model).filter(|_| access.sees(&model));
    let version = version.ok_or_else(|| model_not_found(&access, &model))?;
    let (sessions, model) = (&ctx.sessions, &model);
    let ask = |node: NodeId| async move {
        let info = timeout(NODE_TIMEOUT, sessions.inspect(&node, model, false))
            .await
            .ok()?
            .ok()?;
        Some(((node, info.holds().collect()), (info.signer, info.summary)))
    };
    let local = join_all(version.placements.keys().cloned().map(ask)).await;
    // Each inspection has also refreshed the usage that its node reports.
    let reported = |model: &ModelRef, node: &NodeId| sessions.facts().usage(model, node);
    let retention = Retention::new(&state, &access, &reported, ctx.now_ms());
    let view = model_view(
        &state,
        &access,
        (&retention, retention.standing(model)),
        model,
        |_| true,
    )
    .expect("it was found above");
    let (holds, (signers, summaries)): (_, (BTreeSet<_>, Vec<_>)) = local.into_iter().flatten().unzip();
    let outbound_only = ctx.sessions.facts().outbound_only_nodes();
    let mut details = ModelDetails {
        model: view,
        copies: explain::copies(&state, model, &holds, &outbound_only),
        signers: Vec::new(),
        summary: None,
        checksum_mismatch: None,
    };
    let signers = signers.iter().filter(|signer| !signer.is_empty());
    details.signers = signers.map(|signer| cut(signer).into_owned()).collect();
    details.checksum_mismatch = state.checksum_mismatch(model);
    details.summary = summaries
        .iter()
        .find_map(|json| serde_json::from_slice(json).ok());
    Ok(json_at(state.applied_index, &details))
}
