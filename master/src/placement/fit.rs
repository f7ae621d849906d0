//! Computes, for a dry run, whether a version fits on its nodes and what they would evict for it.
//!
//! Each node computes the request for space that it would send. The leader then selects the candidates that the planner
//! would evict if every keeper's check passed.

use super::{job_on, loads};
use crate::{caller::Access, context::MasterContext};
use futures_util::future::join_all;
use mooncake_proto::{
    api::{Eviction, Fit, NodeStatus, PUSHED_COPIES, ShortNode},
    ids::{ModelRef, NodeId},
    pb::session::{self as pb, request::Body},
};
use mooncake_state::{DeleteScope, State};
use prost::Message;
use std::{collections::BTreeMap, time::Duration};

/// How long the nodes have to respond.
const TIMEOUT: Duration = Duration::from_secs(3);

/// A version that a request would stage.
pub(crate) struct Wanted<'a> {
    pub model: &'a ModelRef,
    pub size_bytes: u64,
    /// The candidate nodes, best first.
    pub nodes: Vec<&'a NodeId>,
    /// How many of `nodes` get the version, if enough of them have space.
    pub copies: usize,
    /// The request fails if fewer than this many nodes have space.
    pub required: usize,
    /// By node id: the bytes that other requests will take first.
    pub planned_bytes: &'a BTreeMap<String, u64>,
}

/// Asks the nodes whether the version fits. `after` is the state as it would be after the request.
pub(crate) async fn check(ctx: &MasterContext, access: &Access, after: &State, wanted: Wanted<'_>) -> Fit {
    let (state, deadline) = (ctx.consensus.state().state, tokio::time::Instant::now() + TIMEOUT);
    let queued = loads(&state);
    let ask = async |node: &NodeId| {
        if state.is_staged(wanted.model, node) {
            return Some(pb::Reclaim::default());
        }
        state.node(node).filter(|node| node.status == NodeStatus::Up)?;
        // A job that is already queued for this version does not need its space twice.
        let own_bytes = job_on(&state, wanted.model, node).map_or(0, |_| wanted.size_bytes);
        let queued_bytes = queued
            .get(node)
            .map_or(0, |load| load.bytes.saturating_sub(own_bytes));
        let planned_bytes = wanted.planned_bytes.get(node.as_str()).copied().unwrap_or(0);
        let request = Body::Fit(pb::Reclaimable {
            model: Some(wanted.model.clone().into()),
            size_bytes: wanted
                .size_bytes
                .saturating_add(queued_bytes)
                .saturating_add(planned_bytes),
            published: false,
        });
        pb::Reclaim::decode(&*ctx.sessions.call_until(node, request, deadline).await?).ok()
    };
    let requests = join_all(wanted.nodes.iter().map(|node| ask(node))).await;
    judge(after, access, &wanted, requests)
}

fn judge(state: &State, access: &Access, wanted: &Wanted<'_>, requests: Vec<Option<pb::Reclaim>>) -> Fit {
    let (mut fit, mut evicting) = (Fit::default(), BTreeMap::<ModelRef, Vec<NodeId>>::new());
    for (&node, request) in wanted.nodes.iter().zip(requests) {
        if fit.fitting_nodes == wanted.copies as u64 {
            break;
        }
        let Some(request) = request else {
            fit.unknown_nodes.push(node.clone());
            continue;
        };
        let (mut lacking_bytes, mut taken) = (request.needed_bytes, Vec::new());
        for candidate in request.candidates {
            let model = ModelRef::from(candidate.model.unwrap_or_default());
            let gone = evicting.get(&model).map_or(0, Vec::len);
            if lacking_bytes > 0
                && job_on(state, &model, node).is_none()
                && (!candidate.published || may_evict(state, &model, node, gone))
            {
                lacking_bytes = lacking_bytes.saturating_sub(candidate.size_bytes);
                taken.extend(candidate.published.then_some(model));
            }
        }
        if lacking_bytes > 0 {
            let node_id = node.clone();
            fit.short_nodes.push(ShortNode {
                node_id,
                lacking_bytes,
            });
            continue;
        }
        fit.fitting_nodes += 1;
        fit.receiving_nodes
            .extend((!state.is_staged(wanted.model, node)).then(|| node.clone()));
        taken
            .into_iter()
            .for_each(|model| evicting.entry(model).or_default().push(node.clone()));
    }
    fit.nodes = wanted.copies as u64;
    fit.fits = fit.fitting_nodes as usize + fit.unknown_nodes.len() >= wanted.required;
    // Once enough nodes have space, the other candidates do not matter.
    if fit.fitting_nodes == fit.nodes {
        (fit.short_nodes, fit.unknown_nodes) = Default::default();
    }
    fit.evictions = Vec::from_iter(evicting.into_iter().map(|(model, nodes)| {
        Eviction {
            total_size_bytes: state
                .model_version(&model)
                .map_or(0, |version| version.total_size_bytes),
            model_ref: access.sees(&model).then_some(model),
            nodes,
        }
    }));
    fit
}

/// Whether the node's copy may be evicted, if `gone` of the model's other copies are evicted too.
fn may_evict(state: &State, model: &ModelRef, node: &NodeId, gone: usize) -> bool {
    let Some(version) = state.model_version(model) else {
        return false;
    };
    let scope = DeleteScope::Nodes(vec![node.clone()]);
    let keepers = if state.is_pushed(model) { PUSHED_COPIES } else { 1 };
    state.plan_deletion(model, version.generation, &scope).is_ok()
        && (state.is_expendable(model) || state.other_copies(model, node).nth(gone + keepers - 1).is_some())
}
