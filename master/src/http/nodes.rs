//! Routes that drain and remove nodes. They record the intent; the placement planner does the work.

use super::lookup::node_id;
use super::{
    commit::commit,
    error::ApiError,
    json::JsonBody,
    json_at,
    params::{Params, Segment},
    prepared::Kind,
    routes::{Context, Routes},
};
use crate::{context::MasterContext, intake, leader::Departure};
use axum::{extract::State, response::Response};
use futures_util::future::try_join_all;
use mooncake_proto::{
    api::{BlockedModel, DrainList, DrainNodes, DrainProgress, ProblemCode, Role, STILL_CHECKING},
    ids::NodeId,
    labels,
    manifest::Faults,
};
use mooncake_state::{MAX_AUTHORISE_NODES, log::Mutation};
use std::{collections::BTreeSet, time::Duration};
use utoipa_axum::routes;

/// How long a request waits for the checks of other copies. Below the timeout of `mooncakectl`.
const CHECK_PATIENCE: Duration = Duration::from_secs(4);

pub(super) fn register(api: &mut Routes) {
    api.leader(Role::Operate, Kind::Lifecycle, routes!(drain));
    api.leader(Role::Operate, Kind::Lifecycle, routes!(drain_several));
    api.leader(Role::Operate, Kind::Lifecycle, routes!(undrain));
    api.leader(Role::Operate, Kind::Lifecycle, routes!(remove_node));
}

/// Take a node out of service, and make sure that its models have intact copies elsewhere.
#[utoipa::path(
    post, path = "/api/v1/nodes/{node_id}/drain", operation_id = "drain_node",
    params(("node_id" = String, Path)),
    responses((status = 200, description = "What still depends on the node", body = DrainProgress))
)]
async fn drain(State(ctx): Context, Segment(node): Segment) -> Result<Response, ApiError> {
    let node = node_id(&ctx, &node)?;
    let progress = drain_together(&ctx, vec![node]).await?;
    Ok(json_at(ctx.consensus.state().applied_index, &progress[0]))
}

/// Take several nodes out of service together, so that none of them takes over from another.
#[utoipa::path(
    post, path = "/api/v1/drains", operation_id = "drain_nodes", request_body = DrainNodes,
    responses((status = 200, description = "What still depends on each node", body = DrainList))
)]
async fn drain_several(
    State(ctx): Context,
    JsonBody(request, _): JsonBody<DrainNodes>,
) -> Result<Response, ApiError> {
    let (state, DrainNodes { nodes, selector }) = (ctx.consensus.state(), request);
    if nodes.is_empty() == selector.is_empty() {
        return Err(ApiError::invalid(
            "/nodes",
            "give either a list of nodes, or a selector with at least one label",
        ));
    }
    let named = nodes
        .iter()
        .enumerate()
        .map(|(at, text)| intake::known_node(&state, &format!("/nodes/{at}"), text));
    let mut nodes: BTreeSet<_> = named.collect::<Result<_, _>>()?;
    let selected = state
        .nodes()
        .filter(|(_, node)| !selector.is_empty() && labels::matches(&selector, &node.about.labels));
    nodes.extend(selected.map(|(id, _)| id.clone()));
    if nodes.is_empty() {
        let detail = format!(
            "no node matches the selector{}",
            intake::label_advice(&state, &selector)
        );
        return Err(ApiError::new(ProblemCode::NoMatchingNodes, detail));
    }
    let nodes = drain_together(&ctx, nodes.into_iter().collect()).await?;
    Ok(json_at(ctx.consensus.state().applied_index, &DrainList { nodes }))
}

/// Marks all nodes as draining before the copies of any are checked, so that they cannot be each other's keepers.
async fn drain_together(ctx: &MasterContext, nodes: Vec<NodeId>) -> Result<Vec<DrainProgress>, ApiError> {
    let state = ctx.consensus.state();
    let new = Vec::from_iter(nodes.iter().filter(|node| !state.is_draining(node)).cloned());
    new.iter().for_each(|node| ctx.sessions.forget_departure(node));
    let mutations = new.chunks(MAX_AUTHORISE_NODES).map(|nodes| Mutation::DrainNodes {
        nodes: nodes.to_vec(),
    });
    try_join_all(mutations.map(|mutation| commit(ctx, mutation))).await?;
    new.iter()
        .for_each(|node| tracing::info!(%node, "draining the node"));
    let departures = try_join_all(nodes.iter().map(|node| check(ctx, node))).await?;
    Ok(nodes
        .into_iter()
        .zip(departures)
        .map(|(node, departure)| progress(ctx, node, departure))
        .collect())
}

/// Return a node to service.
#[utoipa::path(
    post, path = "/api/v1/nodes/{node_id}/undrain", operation_id = "undrain_node",
    params(("node_id" = String, Path)),
    responses((status = 200, description = "What still depends on the node", body = DrainProgress))
)]
async fn undrain(State(ctx): Context, Segment(node): Segment) -> Result<Response, ApiError> {
    let node = node_id(&ctx, &node)?;
    let mutation = Mutation::SetDraining {
        node: node.clone(),
        draining: false,
    };
    commit(&ctx, mutation).await?;
    ctx.sessions.forget_departure(&node);
    Ok(json_at(
        ctx.consensus.state().applied_index,
        &progress(&ctx, node, Departure::default()),
    ))
}

/// Remove a stopped node.
///
/// Is refused with `still_checking` in `errors` while other nodes are still checking the copies that replace this node's.
#[utoipa::path(
    delete, path = "/api/v1/nodes/{node_id}", operation_id = "remove_node",
    params(
        ("node_id" = String, Path),
        ("force" = Option<bool>, Query, description = "Even if it has the only intact copy of a model"),
        ("dry_run" = Option<bool>, Query, description = "Report the outcome, and keep the node"),
    ),
    responses((status = 200, description = "The models that lost their only copy", body = DrainProgress))
)]
async fn remove_node(
    State(ctx): Context,
    Segment(node): Segment,
    params: Params,
) -> Result<Response, ApiError> {
    let node = node_id(&ctx, &node)?;
    params.only(&["force", "dry_run"])?;
    let (force, dry_run) = (params.flag("force")?, params.flag("dry_run")?);
    let state = ctx.consensus.state();
    let lost: Vec<_> = state.only_copies(&node).cloned().collect();
    let removal = Mutation::RemoveNode {
        node: node.clone(),
        force,
    };
    // Try the removal on a copy of the state first. A removal that is refused now must not be proposed: the node may be
    // down by the time that it is applied, and would then be removed unchecked.
    let reply = mooncake_state::State::clone(&state)
        .apply_entry(state.applied_index + 1, removal.clone().at(ctx.now_ms()))
        .reply;
    if reply.is_refusal() {
        return Err(ApiError::refused(reply));
    }
    if !force {
        check_last_copies(&ctx, &node).await?;
    }
    if !dry_run {
        commit(&ctx, removal).await?;
        ctx.sessions.forget_departure(&node);
        tracing::info!(%node, "node removed");
    }
    let status = DrainProgress {
        node_id: node,
        draining: false,
        jobs: Vec::new(),
        only_copies: lost,
        blocked: None,
    };
    Ok(json_at(ctx.consensus.state().applied_index, &status))
}

/// Fails unless another node has an intact copy of each protected model on this node.
pub(super) async fn check_last_copies(ctx: &MasterContext, node: &NodeId) -> Result<(), ApiError> {
    let departure = check(ctx, node).await?;
    if let Some((model, why)) = departure.blocked.first_key_value() {
        let detail = format!(
            "node {node} has the only copy of {model} that is known to be intact: {why}. Start and drain the node, or force the removal"
        );
        return Err(ApiError::new(ProblemCode::NodeInUse, detail));
    }
    if let Some(model) = departure.checking.iter().chain(&departure.moving).next() {
        let detail = format!("another node is still checking its copy of {model}. Repeat the request later");
        let mut faults = Faults::default();
        faults.push(
            "",
            STILL_CHECKING,
            format!("{} models are being checked", departure.checking.len()),
        );
        return Err(ApiError::new(ProblemCode::NodeInUse, detail).with_errors(faults.into_vec()));
    }
    Ok(())
}

async fn check(ctx: &MasterContext, node: &NodeId) -> Result<Departure, ApiError> {
    let checked = ctx.sessions.check_departure(node, ctx.now_ms(), CHECK_PATIENCE);
    checked.await.ok_or_else(|| {
        let detail =
            format!("node {node} has not reported its models to this leader yet. Repeat the request");
        ApiError::new(ProblemCode::NotCaughtUp, detail)
    })
}

fn progress(ctx: &MasterContext, node: NodeId, departure: Departure) -> DrainProgress {
    let state = ctx.consensus.state();
    // Add what the current state shows, because a copy may have been staged, or a job may have ended, since the last
    // plan.
    let mut pending: BTreeSet<_> = state.only_copies(&node).cloned().collect();
    pending.extend(
        departure
            .checking
            .into_iter()
            .chain(departure.moving)
            .chain(departure.blocked.keys().cloned()),
    );
    let active = pending.iter().filter(|model| {
        !departure.blocked.contains_key(model)
            || !state
                .pins_of(model)
                .any(|(name, _)| state.rollout(name).leaving.contains(&node))
    });
    let jobs = active.flat_map(|model| state.live_jobs_of(model));
    let jobs = BTreeSet::from_iter(jobs.chain(state.jobs_relying_on(&node)).map(|(id, _)| id.clone()));
    let blocked = departure
        .blocked
        .into_iter()
        .map(|(model_ref, reason)| BlockedModel { model_ref, reason });
    DrainProgress {
        draining: state.is_draining(&node),
        jobs: jobs.into_iter().collect(),
        only_copies: pending.into_iter().collect(),
        node_id: node,
        blocked: Some(blocked.collect()),
    }
}
