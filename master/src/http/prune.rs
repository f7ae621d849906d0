//! The route that prunes models.

use super::{
    auth::scoped,
    error::ApiError,
    json::JsonBody,
    json_at,
    prepared::Kind,
    routes::{Context, Routes},
};
use crate::{
    caller::Access,
    context::MasterContext,
    retention::{
        Retention,
        prune::{Terms, Verdict, plan},
    },
    scheduler::OTHER_CONTENT,
    work::at_most,
};
use axum::{Extension, extract::State, response::Response};
use futures_util::{StreamExt, stream};
use mooncake_proto::{
    api::{KeptVersion, ModelDeleted, ModelsPruned, PlacementState, ProblemCode, PruneModels, Role},
    ids::{ModelRef, NodeId},
};
use mooncake_state::{Reply, State as Replicated, log::Mutation};
use std::{collections::BTreeSet, time::Duration};
use utoipa_axum::routes;

/// How long the nodes have to sample the use of their copies.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Versions per log entry, and entries that are proposed concurrently.
const MAX_VERSIONS_PER_ENTRY: usize = 128;
const CONCURRENT_ENTRIES: usize = 32;

/// The versions of one commit or listing, and why they stay if they do.
type Judged = (Vec<ModelRef>, Option<String>);

pub(super) fn register(api: &mut Routes) {
    api.leader(scoped(Role::Operate), Kind::Prune, routes!(prune));
}

/// Delete the model versions that nothing keeps.
#[utoipa::path(
    post, path = "/api/v1/models/prune", operation_id = "prune_models",
    request_body = PruneModels,
    responses((status = 200, description = "What was deleted and what was kept", body = ModelsPruned))
)]
async fn prune(
    State(ctx): Context,
    Extension(access): Extension<Access>,
    JsonBody(request, _): JsonBody<PruneModels>,
) -> Result<Response, ApiError> {
    access.set_dry_run(request.dry_run);
    if request.all == request.model_id.is_some() {
        return Err(ApiError::invalid(
            "/all",
            "give either \"all\": true or a \"model_id\"",
        ));
    }
    let (state, began_ms) = (ctx.consensus.state().state, ctx.now_ms());
    let unused_since_ms = request
        .unused_for_s
        .map(|s| began_ms.saturating_sub(s.saturating_mul(1000)));
    let terms = Terms {
        keep: request.keep.unwrap_or(1) as usize,
        unused_since_ms,
    };
    let is_asked = |model: &&ModelRef| {
        access.sees(model) && request.model_id.as_ref().is_none_or(|id| *id == model.model_id)
    };
    let asked = |state: &Replicated| Vec::from_iter(state.models_after(None).filter(is_asked).cloned());
    let versions = asked(&state);
    if request.model_id.is_some() && versions.is_empty() {
        let detail = "there is no such model in the token's scope. GET /api/v1/models lists them";
        return Err(ApiError::new(ProblemCode::ModelNotFound, detail));
    }
    let sampled = ctx.sessions.sample_usage(&state, &versions, SAMPLE_TIMEOUT).await;
    // Read the state again, because sampling the nodes may have taken seconds.
    let state = ctx.consensus.state().state;
    let versions = asked(&state);
    let decide = {
        let (ctx, state, access, only) = (ctx.clone(), state.clone(), access.clone(), request.only);
        move || {
            judge(
                &ctx,
                &state,
                &access,
                (&versions, only.map(BTreeSet::from_iter)),
                &sampled,
                terms,
            )
        }
    };
    let (judged, unknown_nodes) = at_most(ctx.slots.large_parses.clone(), "prune", decide).await?;

    let since_ms = unused_since_ms.unwrap_or(began_ms);
    let carry_out = async |(models, reason): Judged| match reason {
        None if !request.dry_run => delete(&ctx, &state, &models, since_ms)
            .await
            .map(|refusal| (models, refusal)),
        _ => Ok((models, reason)),
    };
    let mut outcomes = stream::iter(judged)
        .map(carry_out)
        .buffered(CONCURRENT_ENTRIES)
        .boxed();
    let mut report = ModelsPruned {
        unknown_nodes,
        dry_run: request.dry_run,
        ..ModelsPruned::default()
    };
    while let Some((models, reason)) = outcomes.next().await.transpose()? {
        models
            .into_iter()
            .for_each(|model| add(&mut report, &state, model, reason.clone()));
    }
    Ok(json_at(ctx.consensus.state().applied_index, &report))
}

/// Decides for each group of versions whether it stays. Also returns the nodes whose unknown usage keeps some of the
/// groups. Only the usage reports of the `sampled` nodes are recent enough to count.
fn judge(
    ctx: &MasterContext,
    state: &Replicated,
    access: &Access,
    (versions, only): (&[ModelRef], Option<BTreeSet<ModelRef>>),
    sampled: &BTreeSet<NodeId>,
    terms: Terms,
) -> (Vec<Judged>, Vec<NodeId>) {
    let reported = |model: &ModelRef, node: &NodeId| {
        ctx.sessions
            .facts()
            .usage(model, node)
            .filter(|_| sampled.contains(node))
    };
    let retention = Retention::new(state, access, &reported, ctx.now_ms());
    let passed_over = BTreeSet::from_iter(ctx.sessions.facts().passed_over().into_keys());
    // Skip the versions that an earlier prune is already removing.
    let versions = Vec::from_iter(versions.iter().filter(|model| !state.is_pruned(model)));
    let of_models = versions.chunk_by(|a, b| a.model_id == b.model_id);
    let (mut judged, mut unknown_nodes) = (Vec::new(), BTreeSet::new());
    for (models, verdict) in of_models.flat_map(|versions| plan(&retention, versions, &passed_over, terms)) {
        let is_approved = |model: &&ModelRef| only.as_ref().is_none_or(|only| only.contains(*model));
        let reason = match verdict {
            Verdict::Keep(reason) => Some(reason),
            _ if !models.iter().all(|model| access.may_delete(state, model)) => {
                Some("this token only shares it".into())
            }
            _ if models.iter().any(|model| has_other_content(state, model)) => {
                Some("a node has other content under this name".into())
            }
            Verdict::Unknown(nodes) => {
                unknown_nodes.extend(nodes.into_iter().cloned());
                Some("a node cannot say whether it is in use".into())
            }
            Verdict::Delete => {
                (!models.iter().all(is_approved)).then(|| "its deletion was not approved".into())
            }
        };
        judged.push((models.into_iter().cloned().collect(), reason));
    }
    (judged, unknown_nodes.into_iter().collect())
}

/// Prunes the versions. Returns the reason if they stay after all, because something now needs one of them.
async fn delete(
    ctx: &MasterContext,
    state: &Replicated,
    models: &[ModelRef],
    unused_since_ms: u64,
) -> Result<Option<String>, ApiError> {
    let known = models
        .iter()
        .filter_map(|model| Some((model.clone(), state.model_version(model)?.generation)));
    for models in Vec::from_iter(known).chunks(MAX_VERSIONS_PER_ENTRY) {
        let mutation = Mutation::PruneModels {
            models: models.to_vec(),
            unused_since_ms,
        };
        match ctx.consensus.commit(&mutation.at(ctx.now_ms())).await? {
            Reply::ModelInUse { detail } => return Ok(Some(detail)),
            Reply::ModelNotFound => return Ok(Some("it was deleted or replaced meanwhile".into())),
            reply if reply.is_refusal() => return Err(ApiError::refused(reply)),
            _ => {}
        }
    }
    models
        .iter()
        .for_each(|model| tracing::info!(%model, "model pruned"));
    Ok(None)
}

/// Whether some node has other content under the model's name. The age of such a copy is unknown, and it may be the
/// only one with its content.
fn has_other_content(state: &Replicated, model: &ModelRef) -> bool {
    let mut placements = state
        .model_version(model)
        .into_iter()
        .flat_map(|it| it.placements.values());
    placements.any(|placement| placement.last_error.as_deref() == Some(OTHER_CONTENT))
}

fn add(report: &mut ModelsPruned, state: &Replicated, model_ref: ModelRef, reason: Option<String>) {
    let label = state.label(&model_ref);
    if let Some(reason) = reason {
        return report.kept.push(KeptVersion {
            model_ref,
            label,
            reason,
        });
    }
    let version = state
        .model_version(&model_ref)
        .expect("it was judged in this state");
    let freed_bytes = version
        .total_size_bytes
        .saturating_mul(state.holders(version).count() as u64);
    report.freed_bytes = report.freed_bytes.saturating_add(freed_bytes);
    let copies = version
        .placements
        .iter()
        .filter(|(_, placement)| placement.whole || placement.state == PlacementState::Staged);
    let nodes = copies.map(|(node, _)| node.clone()).collect();
    report.deleted.push(ModelDeleted {
        label,
        generation: version.generation,
        total_size_bytes: version.total_size_bytes,
        name_freed: true,
        nodes,
        kept_by: Vec::new(),
        dry_run: report.dry_run,
        model_ref,
    });
}
