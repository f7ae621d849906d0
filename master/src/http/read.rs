//! Routes that list nodes and models, and look up objects.

use super::live::with_live;
use super::{
    auth::scoped,
    error::ApiError,
    json_at,
    lookup::node_id,
    page::Page,
    params::{Consistency, Params, Segment, model_token},
    prepared::Kind,
    routes::{Context, Routes},
    source::model_view,
};
use crate::{caller::Access, context::MasterContext, retention::Retention, work::at_most};
use axum::{Extension, extract::State, response::Response};
use mooncake_proto::{
    api::{ModelList, NodeEntry, NodeList, ObjectLookup, ObjectView, ProblemCode, Role},
    digest::Digest,
    ids::{ModelRef, NodeId},
    manifest::MAX_OBJECT_ID_BYTES,
};
use mooncake_state::Bytes;
use std::collections::HashMap;
use utoipa_axum::routes;

/// The maximum number of passes over the state for one object lookup. Another pass is needed only if a model version
/// was added during the last one.
const MAX_LOOKS: usize = 16;

pub(super) fn register(api: &mut Routes) {
    api.leader(scoped(Role::Read), Kind::Read, routes!(nodes));
    api.leader(scoped(Role::Read), Kind::Read, routes!(node));
    api.leader(scoped(Role::Read), Kind::Read, routes!(models));
    api.leader(scoped(Role::Read), Kind::Read, routes!(objects));
}

/// List the nodes.
#[utoipa::path(
    get, path = "/api/v1/nodes", operation_id = "list_nodes",
    params(
        ("status" = Option<String>, Query, description = "Only nodes that are up, suspected, down, draining or cordoned"),
        ("selector" = Option<String>, Query, description = "Only nodes with all of these labels", example = "pool=a,rack=r1"),
    ),
    responses((status = 200, description = "The registered nodes", body = NodeList))
)]
async fn nodes(
    State(ctx): Context,
    Extension(consistency): Extension<Consistency>,
    params: Params,
) -> Result<Response, ApiError> {
    let (status, selector) = (params.node_status()?, params.selector()?);
    Ok(with_live(&ctx, consistency, |state, live| {
        let (mut page, queued) = (state.node_list(live), crate::placement::loads(state));
        page.nodes.retain(|node| node.matches(status, &selector));
        for entry in &mut page.nodes {
            let load = queued[&entry.node_id];
            entry.queued_bytes = Some(load.bytes).filter(|bytes| *bytes > 0);
            entry.unfinished_transfers = Some(load.transfers).filter(|count| *count > 0);
        }
        json_at(state.applied_index, &page)
    }))
}

/// Get a node.
#[utoipa::path(
    get, path = "/api/v1/nodes/{node_id}", operation_id = "get_node",
    params(("node_id" = String, Path)),
    responses((status = 200, description = "The node", body = NodeEntry))
)]
async fn node(
    State(ctx): Context,
    Extension(consistency): Extension<Consistency>,
    Segment(id): Segment,
) -> Result<Response, ApiError> {
    let id = node_id(&ctx, &id)?;
    with_live(&ctx, consistency, |state, live| {
        match state.node_view(&id, live) {
            Some(view) => Ok(json_at(state.applied_index, &view)),
            None => {
                let detail =
                    format!("no node '{id}' has registered; GET /api/v1/nodes lists those that have");
                Err(ApiError::new(ProblemCode::NodeNotFound, detail).at(state.applied_index))
            }
        }
    })
}

/// List model versions and their copies.
#[utoipa::path(
    get, path = "/api/v1/models", operation_id = "list_models",
    params(
        ("model_id" = Option<String>, Query, description = "Filter by model"),
        ("revision" = Option<String>, Query, description = "Filter by revision"),
        ("format" = Option<String>, Query, description = "Filter by format"),
        ("provider" = Option<String>, Query, description = "Filter by provider"),
        ("node" = Option<String>, Query, description = "Only versions with a placement on this node"),
        ("unused_for_s" = Option<u64>, Query, description = "Only versions that are known not to have been used or requested for this long"),
        ("brief" = Option<bool>, Query, description = "Omit the placements, except the one on `node`"),
        ("limit" = Option<u32>, Query, description = "Page size; default 100", minimum = 1, maximum = 1000),
        ("page_token" = Option<String>, Query, description = "The previous `next_page_token`"),
    ),
    responses((status = 200, description = "A page of model versions", body = ModelList))
)]
async fn models(
    State(ctx): Context,
    Extension(access): Extension<Access>,
    params: Params,
) -> Result<Response, ApiError> {
    let limit = params.limit()?;
    let after = params.model_token()?;
    let state = ctx.consensus.state();
    let (node, is_brief, now_ms) = (params.node()?, params.flag("brief")?, ctx.now_ms());
    let unused_since_ms = params
        .number("unused_for_s")?
        .map(|s| now_ms.saturating_sub(s.saturating_mul(1000)));
    let reported = |model: &ModelRef, node: &NodeId| ctx.sessions.facts().usage(model, node);
    let retention = Retention::new(&state, &access, &reported, now_ms);
    let wanted = |model: &&ModelRef| {
        access.sees(model)
            // Hide a pruned model that the planner is about to forget.
            && !(state.is_pruned(model) && state.can_forget(model))
            && node.as_ref().is_none_or(|node| {
                state
                    .model_version(model)
                    .is_some_and(|version| version.placements.contains_key(node))
            })
            && model
                .components()
                .iter()
                .all(|(name, is)| params.get(name).is_none_or(|w| w == *is))
    };
    let (mut page, mut last) = (Page::new("models", limit), None);
    for (judged, model) in state.models_after(after.as_ref()).filter(wanted).enumerate() {
        // Versions that the usage filter rejects also count toward the limit, because evaluating them costs as much.
        if page.is_full() || judged == limit {
            page.next_page_token = last.map(model_token);
            break;
        }
        let standing = retention.standing(model);
        if unused_since_ms.is_none_or(|ms| standing.is_unused_since(ms)) {
            let shows = |id: &NodeId| !is_brief || node.as_ref() == Some(id);
            page.extend(model_view(&state, &access, (&retention, standing), model, shows));
        }
        last = Some(model);
    }
    Ok(json_at(state.applied_index, &page))
}

/// Find the nodes that have an object.
#[utoipa::path(
    get, path = "/api/v1/objects", operation_id = "find_object",
    params(("key" = String, Query, description = "The object id", min_length = 1)),
    responses((status = 200, description = "The matches in all model versions", body = ObjectLookup))
)]
async fn objects(
    State(ctx): Context,
    Extension(access): Extension<Access>,
    params: Params,
) -> Result<Response, ApiError> {
    let key = params
        .get("key")
        .filter(|k| !k.is_empty() && k.len() <= MAX_OBJECT_ID_BYTES);
    let detail = format!("key: give the object's id, 1 to {MAX_OBJECT_ID_BYTES} bytes");
    let key = key.ok_or_else(|| ApiError::parameter(detail))?.to_owned();
    let (index, mut found) = at_most(ctx.slots.object_lookups.clone(), "object lookup", move || {
        look_up(&ctx, key)
    })
    .await??;
    found.objects.retain(|object| access.sees(&object.model_ref));
    if found.objects.is_empty() {
        let detail = format!("no model version has an object '{}'", found.key);
        return Err(ApiError::new(ProblemCode::ObjectNotFound, detail).at(index));
    }
    Ok(json_at(index, &found))
}

/// The location of an object in a model version: the path of its file, its offset in that file, and its size.
type Place = (String, u64, u64);

/// Looks up an object. Returns an applied index and the result, all of which is read from one copy of the state at that
/// index. Manifests may be large and many, so they are decoded beforehand. A version that is added meanwhile needs
/// another pass.
fn look_up(ctx: &MasterContext, key: String) -> Result<(u64, ObjectLookup), ApiError> {
    let mut places: HashMap<Digest, Option<Place>> = HashMap::new();
    for _ in 0..MAX_LOOKS {
        let unseen: Vec<(Digest, Option<Bytes>)> = {
            let state = ctx.consensus.state();
            let unseen: Vec<_> = state
                .model_versions()
                .filter(|(_, version)| !places.contains_key(&version.manifest))
                .map(|(_, version)| (version.manifest, state.blob(&version.manifest).cloned()))
                .collect();
            if unseen.is_empty() {
                let found = state.model_versions().filter_map(|(model, version)| {
                    let (path, offset_bytes, size_bytes) = places.get(&version.manifest)?.clone()?;
                    Some(ObjectView {
                        model_ref: model.clone(),
                        path,
                        offset_bytes,
                        size_bytes,
                        nodes: state.holders(version).cloned().collect(),
                    })
                });
                let objects = found.collect();
                return Ok((state.applied_index, ObjectLookup { key, objects }));
            }
            unseen
        };
        for (digest, encoded) in unseen {
            let cached = ctx.manifests.get(&digest);
            let manifest = cached.or_else(|| ctx.manifests.decode(digest, &encoded?));
            let place = manifest.and_then(|manifest| {
                let (file, chunk) = manifest.find_object(&key)?;
                let file = &manifest.files[file];
                let range = file.chunk_range(chunk);
                Some((file.path.clone(), range.start, range.end - range.start))
            });
            places.insert(digest, place);
        }
    }
    Err(ApiError::new(
        ProblemCode::Overloaded,
        "models are added faster than they can be searched; retry the request later",
    ))
}
