//! Derives the progress of a pin from the replicated state, so every master reports the same.

use super::backoff_ms;
use crate::{caller::Access, compat::is_signature_refusal};
use mooncake_proto::{
    api::{JobPolicy, NodeStatus, PinFailure, PinSpec, PinStatus, PinVersionView, PinView, PlacementState},
    ids::{JobId, NodeId},
    time::rfc3339,
};
use mooncake_state::{Node, Pin, PinSettings, PinVersion, State};

/// The delay after a failed job doubles from the first value up to the second.
const FIRST_RETRY_MS: u64 = 2_000;
const MAX_RETRY_MS: u64 = 300_000;
/// Jobs and failures listed per version.
const MAX_LISTED: usize = 10;

/// One version of a pin on one node.
pub(super) enum Progress<'a> {
    Staged,
    Running(&'a JobId),
    /// A job must fetch the model, or check a copy that the pin has not seen before.
    Missing,
    Failed {
        job: &'a JobId,
        error: &'a str,
        failures: u32,
        retry_ms: u64,
    },
}

/// The selected nodes that are in service, and the other selected nodes.
pub(super) fn selected<'a>(state: &'a State, pin: &Pin) -> (Vec<&'a NodeId>, Vec<&'a NodeId>) {
    let nodes = state
        .nodes()
        .filter(|(id, node)| pin.selects(id, &node.about.labels));
    nodes.map(|(id, _)| id).partition(|id| state.is_in_service(id))
}

pub(super) fn progress<'a>(
    state: &'a State,
    pin: &Pin,
    version: &'a PinVersion,
    node: &NodeId,
) -> Progress<'a> {
    let Some(last) = version.job_on(node) else {
        return Progress::Missing;
    };
    let job = state
        .job(&last.id)
        .and_then(|job| Some((job, job.views.get(last.view as usize)?)));
    if job.is_some_and(|(job, view)| job.is_live() && !view.is_finished()) {
        return Progress::Running(&last.id);
    }
    let model = &version.content.model;
    let Some((job, view)) = job.filter(|(_, view)| view.state != PlacementState::Staged) else {
        return if state.is_staged(model, node) {
            Progress::Staged
        } else {
            Progress::Missing
        };
    };
    let failed_ms = view.finished_ms.or(job.finished_ms()).unwrap_or_default();
    // A copy that the failed job only checked may be from before the node's keys, and needs another check.
    let placement = state
        .artifact(model)
        .and_then(|artifact| artifact.placements.get(node));
    if state.is_staged(model, node)
        && (view.kind.is_some() || placement.is_some_and(|placement| placement.authorised_ms >= failed_ms))
        && !view
            .last_error
            .as_deref()
            .is_some_and(|error| is_signature_refusal(state.cause(&last.id, Some(node)), error))
    {
        return Progress::Staged;
    }
    // A change of the pin or a restart of the node may have removed the cause.
    if last.generation != pin.generation || state.node(node).is_some_and(|node| node.since_ms > failed_ms) {
        return Progress::Missing;
    }
    let failures = last.failures.saturating_add(1);
    Progress::Failed {
        job: &last.id,
        error: match (view.last_error.as_deref(), job.last_error.as_deref()) {
            // After a deadline, only the job's error goes on to the cause.
            (Some(own), Some(longer)) if longer.starts_with(own) => longer,
            (own, of_job) => own.or(of_job).unwrap_or_default(),
        },
        failures,
        retry_ms: failed_ms.saturating_add(backoff_ms(failures, FIRST_RETRY_MS, MAX_RETRY_MS)),
    }
}

/// The consecutive jobs that have failed to bring the version to the node, also while the next one runs.
pub(super) fn failures(progress: &Progress<'_>, pin: &Pin, version: &PinVersion, node: &NodeId) -> u32 {
    match progress {
        Progress::Staged => 0,
        Progress::Failed { failures, .. } => *failures,
        Progress::Running(_) | Progress::Missing => {
            let last_job = version
                .job_on(node)
                .filter(|job| job.generation == pin.generation);
            last_job.map_or(0, |job| job.failures)
        }
    }
}

/// The pins whose current version an engine would find on the node.
pub(crate) fn ready_pins(state: &State, id: &NodeId, node: &Node) -> Vec<String> {
    if node.status == NodeStatus::Down || state.is_draining(id) {
        return Vec::new();
    }
    let pins = state.pins().filter(|(_, pin)| {
        pin.selects(id, &node.about.labels)
            && matches!(progress(state, pin, &pin.current, id), Progress::Staged)
    });
    pins.map(|(name, _)| name.clone()).collect()
}

/// The pin as the API shows it.
pub(crate) fn view(state: &State, access: &Access, name: &str, pin: &Pin) -> PinView {
    let (targets, unavailable) = selected(state, pin);
    let describe = |version| version_view(state, access, pin, version, &targets);
    let (current, pending) = (describe(&pin.current), pin.pending.as_ref().map(describe));
    let nodes = targets.len() as u64;
    let status = if pending.as_ref().unwrap_or(&current).failed_nodes > 0 {
        PinStatus::Failing
    } else if nodes > 0 && (pending.is_some() || current.staged_nodes < nodes) {
        PinStatus::Staging
    } else if nodes < pin.settings.count.unwrap_or(1).into() {
        PinStatus::WaitingForNodes
    } else {
        PinStatus::Ready
    };
    PinView {
        name: name.to_owned(),
        generation: pin.generation,
        updated_at: rfc3339(pin.updated_ms),
        status,
        settings: spec(&pin.settings),
        nodes,
        unavailable_nodes: unavailable.len() as u64,
        current,
        pending,
        previous: pin.rollback_versions().map(describe).collect(),
    }
}

fn version_view(
    state: &State,
    access: &Access,
    pin: &Pin,
    version: &PinVersion,
    targets: &[&NodeId],
) -> PinVersionView {
    let mut view = PinVersionView {
        model_ref: version.content.model.clone(),
        total_size_bytes: version.content.total_size_bytes,
        staged_nodes: 0,
        failed_nodes: 0,
        jobs: Vec::new(),
        failures: Vec::new(),
    };
    for &node in targets {
        match progress(state, pin, version, node) {
            Progress::Staged => view.staged_nodes += 1,
            Progress::Running(job) if view.jobs.len() < MAX_LISTED && !view.jobs.contains(job) => {
                view.jobs.push(job.clone())
            }
            Progress::Running(_) | Progress::Missing => {}
            Progress::Failed {
                job,
                error,
                failures,
                retry_ms,
            } => {
                view.failed_nodes += 1;
                if view.failures.len() < MAX_LISTED {
                    let mut error = error.to_owned();
                    access.disclose(&mut error, state.cause(job, Some(node)));
                    view.failures.push(PinFailure {
                        node_id: node.clone(),
                        job_id: job.clone(),
                        error,
                        failed_jobs: failures,
                        retry_at: rfc3339(retry_ms),
                    });
                }
            }
        }
    }
    view
}

fn spec(settings: &PinSettings) -> PinSpec {
    let by_label = settings.nodes.is_empty();
    PinSpec {
        target_nodes: (!by_label).then(|| settings.nodes.iter().map(NodeId::to_string).collect()),
        selector: by_label.then(|| settings.selector.clone()),
        count: settings.count,
        keep: Some(settings.keep),
        seed_node_id: settings.seed.as_ref().map(NodeId::to_string),
        seeds: Some(settings.extra_seeds + 1),
        policy: Some(JobPolicy {
            max_attempts: Some(settings.max_attempts),
            deadline_s: settings.deadline_s,
        }),
        priority: Some(settings.priority.into()),
    }
}
