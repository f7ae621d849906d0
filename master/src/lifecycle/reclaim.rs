//! Decides what a node that is short of space may remove.

use super::{check_request, commit};
use crate::context::MasterContext;
use mooncake_proto::{
    ids::{ModelRef, NodeId},
    pb::session::{self as pb, request::Body},
};
use mooncake_state::{DeleteScope, Operation, State};
use std::time::Duration;

/// Other holders that are asked to confirm their copy before a model counts as the last copy.
const MAX_KEEPERS: usize = 3;
/// How long each of them may take.
const KEEPER_TIMEOUT: Duration = Duration::from_secs(5);

/// Takes candidates in the node's order until they cover its need. Takes none if all of them would not.
pub(crate) async fn reclaim(ctx: &MasterContext, node: &NodeId, request: pb::Reclaim) -> pb::Reclaimed {
    let state = ctx.consensus.state();
    let mut response = pb::Reclaimed {
        id: request.id,
        staging: Vec::new(),
    };
    let mut missing_bytes = request.needed_bytes;
    let (mut evictions, mut deleting) = (Vec::new(), Vec::new());
    for (_, model, _) in state.tombstones().filter(|(owner, ..)| *owner == node) {
        if ctx.sessions.facts().deletion_error(model, node).is_none() {
            deleting.push(model.clone());
        }
    }
    // Pending deletions may free enough. If they do not, the node asks again.
    let candidates = if deleting.is_empty() {
        request.candidates
    } else {
        Vec::new()
    };
    for candidate in candidates {
        let model = ModelRef::from(candidate.model.unwrap_or_default());
        if state.live_jobs_on(node).any(|(_, job)| job.model == model) {
            continue;
        }
        if !candidate.published {
            response.staging.push(model.into());
        } else if let Some(operation) = eviction(ctx, &state, node, &model).await {
            evictions.push((model, operation));
        } else {
            continue;
        }
        missing_bytes = missing_bytes.saturating_sub(candidate.size_bytes);
        if missing_bytes == 0 {
            break;
        }
    }
    if missing_bytes > 0 {
        response.staging.clear();
        evictions.clear();
    }
    for (model, operation) in evictions {
        if commit(ctx, operation).await.is_some() {
            tracing::info!(%node, %model, "evicting the least recently used model");
            deleting.push(model);
        }
    }
    // The node bounds this wait: it gives up, and its next request replaces this one.
    let mut applied = ctx.consensus.applied();
    let is_pending = |model| ctx.consensus.state().is_deleting(model, node);
    while deleting.iter().any(is_pending) && applied.changed().await {}
    response
}

/// The eviction of a copy, if no job needs it and another node has just confirmed its own.
async fn eviction(ctx: &MasterContext, state: &State, node: &NodeId, model: &ModelRef) -> Option<Operation> {
    let generation = state
        .artifact(model)
        .filter(|_| state.has_lifecycle())?
        .generation;
    let keepers: Vec<_> = state.other_copies(model, node).take(MAX_KEEPERS).collect();
    for keeper in keepers {
        let scope = DeleteScope::Evict {
            node: node.clone(),
            keeper: keeper.clone(),
        };
        state.plan_deletion(model, generation, &scope).ok()?;
        let check = ctx
            .sessions
            .call(keeper, Body::Check(check_request(state, model)));
        if let Ok(Ok(_)) = tokio::time::timeout(KEEPER_TIMEOUT, check).await {
            return Some(Operation::DeleteModel {
                model: model.clone(),
                generation,
                scope,
            });
        }
    }
    None
}
