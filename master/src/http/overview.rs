//! A compact view of the fleet for dashboards: one character per placement instead of one object.

use super::{
    auth::scoped,
    error::ApiError,
    jobs::entry,
    json_at,
    live::with_waits,
    params::{Consistency, Params},
    prepared::Kind,
    routes::{Context, Routes},
};
use crate::retention::Retention;
use crate::{caller::Access, leader::Waits, work::at_most};
use axum::{Extension, extract::State, response::Response};
use mooncake_proto::api::VersionUsage;
use mooncake_proto::{
    api::{DRILL_MODEL_ID, JobEntry, NodeEntry, NodeStatus, PlacementState, Role},
    ids::{ModelRef, NodeId},
    names::label,
};
use mooncake_state::{Live, LiveProgress, ModelVersion, State as Replicated};
use serde::Serialize;
use std::{
    cell::LazyCell,
    cmp::Reverse,
    collections::{HashMap, HashSet},
};
use utoipa::ToSchema;
use utoipa_axum::routes;

const MAX_ACTIVE_JOBS: usize = 100;
const MAX_FINISHED_JOBS: usize = 50;

pub(super) fn register(api: &mut Routes) {
    api.leader(scoped(Role::Read), Kind::Read, routes!(overview));
}

/// The nodes, a page of models, and the current jobs.
#[derive(Serialize, ToSchema)]
struct Overview {
    /// Sorted by id.
    nodes: Vec<NodeActivity>,
    /// Sorted by name, apart from `pins_first`.
    models: Vec<GridRow>,
    /// The number of models that match `search`.
    matching_models: usize,
    /// The newest 100 unfinished jobs, then the newest 50 finished ones.
    jobs: Vec<JobEntry>,
    /// The number of unfinished jobs.
    active_jobs: usize,
    /// Whether there are older jobs than those in `jobs`.
    omits_jobs: bool,
}

/// A node and its transfer rate.
#[derive(Serialize, ToSchema)]
struct NodeActivity {
    #[serde(flatten)]
    node: NodeEntry,
    /// Verified bytes per second from sources and peers; 0 in a stale read.
    bytes_per_second: u64,
    /// Total size of its staged models.
    staged_bytes: u64,
}

/// One model version on every node.
#[derive(Serialize, ToSchema)]
struct GridRow {
    model_ref: ModelRef,
    generation: u64,
    total_size_bytes: u64,
    /// One character for each of `nodes`: `.` no copy, `p` waiting, `0` to `9` tenths transferred, `s` staged,
    /// `u` staged on a node that is down, `f` failed.
    states: String,
    /// How it is used, and what keeps it.
    usage: VersionUsage,
}

/// The progress of every running transfer.
type Transfers = HashMap<ModelRef, HashMap<NodeId, LiveProgress>>;

/// Get node rates, the grid of models and nodes, and the current jobs.
#[utoipa::path(
    get, path = "/api/v1/overview", operation_id = "get_overview",
    params(
        ("search" = Option<String>, Query, description = "Words that must all occur in a model's name, branches, tags or pins, ignoring case"),
        ("pins_first" = Option<bool>, Query, description = "Begin with the versions of each pin"),
        ("offset" = Option<u32>, Query, description = "Models to skip"),
        ("limit" = Option<u32>, Query, minimum = 1, maximum = 1000, description = "Models to return; default 100"),
    ),
    responses((status = 200, description = "The overview", body = Overview))
)]
async fn overview(
    State(ctx): Context,
    Extension(consistency): Extension<Consistency>,
    Extension(access): Extension<Access>,
    params: Params,
) -> Result<Response, ApiError> {
    let search = params.get("search").unwrap_or_default().to_lowercase();
    let offset = params.get("offset").map_or(Ok(0), str::parse);
    let offset = offset.map_err(|_| ApiError::parameter("offset: must be a whole number, 0 or more"))?;
    let (limit, pins_first) = (params.limit()?, params.flag("pins_first")?);
    at_most(ctx.slots.overviews.clone(), "overview", move || {
        // Only the live values are read under the lock that the node sessions need.
        let (index, state, transfers, list, (jobs, active_jobs, omits_jobs)) =
            with_waits(&ctx, consistency, |state, live, waits| {
                (
                    state.applied_index,
                    state.state.clone(),
                    transfers(state, live),
                    state.node_list(live),
                    jobs(state, live, waits, &access),
                )
            });
        let matches = |model: &ModelRef| access.sees(model) && has_words(&state, &access, model, &search);
        let mut matching: Vec<_> = state
            .model_versions()
            .filter(|(model, _)| matches(model))
            .collect();
        let pins = state
            .pins()
            .filter(|(name, _)| pins_first && access.sees_pin(&state, name));
        let mut positions = HashMap::new();
        for (at, version) in pins
            .flat_map(|(_, pin)| [pin.latest()].into_iter().chain(pin.versions()))
            .enumerate()
        {
            positions.entry(&version.content.model).or_insert(at);
        }
        matching.sort_by_key(|(model, _)| positions.get(model).unwrap_or(&usize::MAX));
        let page = matching.iter().skip(offset).take(limit);
        let reported = |model: &ModelRef, node: &NodeId| ctx.sessions.facts().usage(model, node);
        let retention = Retention::new(&state, &access, &reported, ctx.now_ms());
        let overview = Overview {
            models: page
                .map(|(model, model_version)| {
                    grid_row(
                        &state,
                        model,
                        model_version,
                        &transfers,
                        retention.standing(model).view(),
                    )
                })
                .collect(),
            matching_models: matching.len(),
            nodes: list
                .nodes
                .into_iter()
                .map(|node| activity(&state, node, &transfers))
                .collect(),
            jobs,
            active_jobs,
            omits_jobs,
        };
        json_at(index, &overview)
    })
    .await
}

/// Whether each word of `search`, which is in lower case, occurs in one of the names under which the version is shown.
fn has_words(state: &Replicated, access: &Access, model: &ModelRef, search: &str) -> bool {
    let names = LazyCell::new(|| {
        let pins = state.pins_of(model).map(|(pin, _)| pin);
        let pins = Vec::from_iter(pins.filter(|pin| access.sees_pin(state, pin)));
        let of_pins = pins.iter().filter_map(|pin| state.requested_name(pin, model));
        let refs = state.requested_names(model).into_iter().chain(of_pins);
        let labels = refs.map(|name| label(model, Some(name)));
        let (id, revision) = (&model.model_id, &model.revision);
        let whole = format!("{id}@{revision} ({}, {})", model.provider, model.format);
        let headings = pins.iter().map(|pin| format!("pin {pin}"));
        let own = [label(model, None), model.to_string(), whole];
        let names = Vec::from_iter(labels.chain(headings).chain(own));
        names.join(" ").to_lowercase()
    });
    search.split_whitespace().all(|word| names.contains(word))
}

/// The nodes on which an unfinished job of `model` is in the `wanted` state.
fn job_nodes<'a>(
    state: &'a Replicated,
    model: &'a ModelRef,
    wanted: PlacementState,
) -> impl Iterator<Item = &'a NodeId> {
    state
        .live_jobs_of(model)
        .flat_map(|(_, job)| job.nodes().zip(&job.views))
        .filter_map(move |(node, view)| (view.effective_state() == wanted).then_some(node))
}

fn transfers(state: &Replicated, live: &dyn Live) -> Transfers {
    let running = |model: &ModelRef| {
        job_nodes(state, model, PlacementState::Acquiring)
            .map(|node| (node.clone(), live.progress(model, node).unwrap_or_default()))
            .collect()
    };
    state
        .wanted_models()
        .map(|model| (model.clone(), running(model)))
        .collect()
}

/// The listed jobs, the number of unfinished ones, and whether any job is not listed.
fn jobs(
    state: &Replicated,
    live: &dyn Live,
    waits: &mut Waits<'_>,
    access: &Access,
) -> (Vec<JobEntry>, usize, bool) {
    let models = state.wanted_models().filter(|model| access.sees(model));
    let mut active = Vec::from_iter(models.flat_map(|model| state.live_jobs_of(model)));
    active.sort_by_key(|(_, job)| Reverse(job.created_ms()));
    let count = active.len();
    active.truncate(MAX_ACTIVE_JOBS);
    let mut finished = state
        .jobs_newest_first(None)
        .filter(|(_, job)| !job.is_live() && access.sees(&job.model) && job.model.model_id != DRILL_MODEL_ID);
    let listed = active
        .into_iter()
        .chain(finished.by_ref().take(MAX_FINISHED_JOBS));
    let listed = Vec::from_iter(listed.filter_map(|(id, _)| entry(state, live, waits, access, id)));
    (
        listed,
        count,
        count > MAX_ACTIVE_JOBS || finished.next().is_some(),
    )
}

fn activity(state: &Replicated, node: NodeEntry, transfers: &Transfers) -> NodeActivity {
    let running = transfers.values().filter_map(|nodes| nodes.get(&node.node_id));
    let bytes_per_second = running
        .map(|progress| progress.bytes_per_second)
        .fold(0, u64::saturating_add);
    let staged = state
        .models_on(&node.node_id)
        .filter(|model| state.is_staged(model, &node.node_id));
    let staged_bytes = staged
        .filter_map(|model| Some(state.model_version(model)?.total_size_bytes))
        .fold(0, u64::saturating_add);
    NodeActivity {
        node,
        bytes_per_second,
        staged_bytes,
    }
}

fn grid_row(
    state: &Replicated,
    model: &ModelRef,
    version: &ModelVersion,
    transfers: &Transfers,
    usage: VersionUsage,
) -> GridRow {
    let running = transfers.get(model);
    let waiting: HashSet<_> = job_nodes(state, model, PlacementState::Planned).collect();
    let states = state.nodes().map(|(id, node)| {
        if let Some(progress) = running.and_then(|nodes| nodes.get(id)) {
            let tenths = progress.verified_bytes.saturating_mul(10) / version.total_size_bytes.max(1);
            char::from(b'0' + tenths.min(9) as u8)
        } else if state.is_staged(model, id) {
            if node.status == NodeStatus::Down { 'u' } else { 's' }
        } else if waiting.contains(id) {
            'p'
        } else if version
            .placements
            .get(id)
            .is_some_and(|p| p.state == PlacementState::Failed)
        {
            'f'
        } else {
            '.'
        }
    });
    GridRow {
        model_ref: model.clone(),
        generation: version.generation,
        total_size_bytes: version.total_size_bytes,
        states: states.collect(),
        usage,
    }
}
