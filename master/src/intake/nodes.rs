//! Chooses a new job's targets and seeds, by the planner's ranking.

use crate::{
    context::MasterContext,
    placement::{Download, Ranking},
    problem::ApiError,
};
use mooncake_proto::{
    api::{ProblemCode, Warning, WarningCode},
    ids::{ModelRef, NodeId},
    labels,
    manifest::Faults,
    text::cut,
};
use mooncake_state::{JobIntent, State};
use std::collections::BTreeMap;

pub(super) fn ranked<T>(ctx: &MasterContext, rank: impl FnOnce(&Ranking<'_>) -> T) -> T {
    let state = ctx.consensus.state();
    let reports = ctx.sessions.facts().reports();
    rank(&Ranking::new(&state, &reports))
}

/// The nodes in service that match the intent's selector and are not cordoned. An error if they are too few.
pub(crate) fn matching_nodes(ctx: &MasterContext, intent: &JobIntent) -> Result<Vec<NodeId>, ApiError> {
    let selector = intent.selector.clone().unwrap_or_default();
    let matching = ranked(ctx, |ranking| {
        let nodes = ranking.usable().filter(|(_, node)| {
            !labels::is_cordoned(&node.about.labels) && labels::matches(&selector, &node.about.labels)
        });
        Vec::from_iter(nodes.map(|(id, _)| id.clone()))
    });
    let needed = intent.count.unwrap_or(1) as usize;
    if matching.len() < needed {
        let detail = format!(
            "{} nodes in service match the selector {}, but the job needs {needed}. Check the nodes' status and labels{}",
            matching.len(),
            cut(&format!("{selector:?}")),
            label_advice(&ctx.consensus.state(), &selector)
        );
        return Err(ApiError::new(ProblemCode::NoMatchingNodes, detail));
    }
    Ok(matching)
}

/// [`labels::advice`] about the registered nodes.
pub(crate) fn label_advice(state: &State, selector: &BTreeMap<String, String>) -> String {
    labels::advice(selector, state.nodes().map(|(_, node)| &node.about.labels))
}

/// Keeps the best `count` of `nodes`, spread over zones and racks. `seed` comes first, because it gets a copy anyway.
pub(crate) fn choose_targets(
    ctx: &MasterContext,
    (model, size_bytes): (&ModelRef, u64),
    mut nodes: Vec<NodeId>,
    count: Option<u32>,
    seed: Option<&NodeId>,
) -> Vec<NodeId> {
    let Some(count) = count else { return nodes };
    let state = ctx.consensus.state();
    ranked(ctx, |ranking| {
        nodes.sort_by_cached_key(|node| (Some(node) != seed, ranking.as_receiver(model, size_bytes, node)));
        let tiers = nodes.into_iter().filter_map(|id| {
            let tier = (Some(&id) != seed, ranking.as_receiver(model, size_bytes, &id).0);
            Some((tier, &state.node(&id)?.about.labels, id))
        });
        labels::spread(tiers.collect(), count as usize)
    })
}

/// Refuses a job that would put the model on a cordoned node.
pub(crate) fn check_cordons<'a>(
    state: &State,
    model: &ModelRef,
    nodes: impl IntoIterator<Item = &'a NodeId>,
) -> Result<(), ApiError> {
    match nodes.into_iter().find(|node| !state.admits(model, node)) {
        Some(node) => {
            let detail = format!(
                "node {node} is cordoned, and takes no new models. Uncordon it, or choose another node"
            );
            let mut error = ApiError::new(ProblemCode::NodeDraining, detail);
            error.problem.title = "The node is cordoned".into();
            Err(error)
        }
        None => Ok(()),
    }
}

/// Every node that could be a seed, best first.
pub(crate) fn rank_seeds(ctx: &MasterContext, download: &Download<'_>) -> Vec<NodeId> {
    ranked(ctx, |ranking| ranking.seeds(download)).nodes
}

/// Nodes that may read the source, best first.
pub(crate) async fn find_seeds(ctx: &MasterContext, source: &str, download: &Download<'_>) -> Vec<NodeId> {
    let candidates = ranked(ctx, |ranking| ranking.seeds(download));
    candidates.arrange(ctx.sessions.with_access(&candidates.nodes, source).await.0)
}

/// Parses a node id, or finds the only node with this host.
pub(crate) fn resolve_node(state: &State, text: &str) -> Result<NodeId, String> {
    match NodeId::is_host(text) {
        true => NodeId::with_host(text, state.nodes().map(|(id, _)| id)),
        false => NodeId::parse(text),
    }
}

/// Warns if a selector without a count matches more nodes than the job has.
pub(super) fn skipped_nodes(state: &State, intent: &JobIntent, targets: usize) -> Option<Warning> {
    let selector = intent.selector.as_ref().filter(|_| intent.count.is_none())?;
    let matching = state
        .nodes()
        .filter(|(_, node)| labels::matches(selector, &node.about.labels))
        .count();
    let skipped = matching.checked_sub(targets).filter(|count| *count > 0)?;
    let detail =
        format!("{skipped} of {matching} nodes are not up or are draining or cordoned; skipping them");
    Some(Warning::new(WarningCode::MissingNodes, detail))
}

pub(crate) fn known_node(state: &State, pointer: &str, text: &str) -> Result<NodeId, ApiError> {
    let node = resolve_node(state, text)
        .ok()
        .filter(|node| state.node(node).is_some());
    let detail = || {
        format!(
            "no node '{}' is registered. GET /api/v1/nodes lists them",
            cut(text)
        )
    };
    node.ok_or_else(|| {
        let mut faults = Faults::default();
        faults.push(pointer, "unknown_node", detail());
        ApiError::faults(faults)
    })
}
