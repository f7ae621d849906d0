//! The rules for failed and stopped attempts at earlier cluster versions. Logs of those versions must replay unchanged,
//! and jobs that were created then keep their old rule for counting attempts.

use super::versions::{NETWORKS_CLUSTER_VERSION, PROGRESS_CLUSTER_VERSION};
use crate::{
    Failure, Reply, ReportId, State,
    apply::{Apply, FailedAttempt},
    job::JobRecord,
    log::StopReason,
    retries,
};
use mooncake_proto::{ids::JobId, manifest::DEFAULT_MAX_ATTEMPTS};

/// The failure code with which a leader ended a stalled download, so that another job's sources could be tried.
pub(crate) const YIELDED: &str = "yielded";
/// The failure code with which a leader gave a task's slot to a task of higher rank.
const PREEMPTED: &str = "preempted";
/// The failure code with which a leader temporarily gave a blocked task's slot to a task of lower rank.
const DEFERRED: &str = "deferred";
/// How long a task that was stopped with [`DEFERRED`] waits.
const DEFERRAL_MS: u64 = 15_000;

pub(crate) fn has_network_downloads(state: &State) -> bool {
    state.cluster_version() >= NETWORKS_CLUSTER_VERSION
}

/// Whether each job has a history of its own failed downloads.
pub(crate) fn records_downloads(state: &State) -> bool {
    state.has_outcomes()
}

/// The verified bytes to record for a node that went down. Before cluster version 20 they are reset to 0; later they
/// are left as they were (`None`).
pub(crate) fn bytes_of_down_node(state: &State) -> Option<u64> {
    (!state.has_scheduling()).then_some(0)
}

/// Before cluster version 20, the leader stops a task by reporting a failure with a reserved code.
pub(crate) fn stop_reason(state: &State, failure: &Failure) -> Option<StopReason> {
    match &*failure.code {
        YIELDED if state.has_outcomes() => Some(StopReason::SourceStalled),
        PREEMPTED | DEFERRED if state.has_ranks() => Some(StopReason::Preempted),
        _ => None,
    }
}

pub(crate) fn stop_task(
    apply: &mut Apply<'_>,
    report: &ReportId,
    reason: StopReason,
    failure: &Failure,
) -> Result<(), Reply> {
    apply.stop_task(report, reason, 0)?;
    if failure.code == DEFERRED {
        let (now, placement) = (apply.now, apply.placement_mut(&report.model, &report.node));
        (placement.not_before_ms, placement.last_error) = (now + DEFERRAL_MS, Some(failure.message.clone()));
    }
    Ok(())
}

fn can_make_progress(state: &State, attempt: &FailedAttempt<'_>) -> bool {
    state.cluster_version() >= PROGRESS_CLUSTER_VERSION
        && attempt.failure.retryable
        && !attempt.placement.whole
}

/// Whether the attempt made progress, for a job from before cluster version 20. Progress then counts only under the
/// default attempt limit, and is measured from the last failure.
pub(crate) fn made_progress(state: &State, record: &JobRecord, attempt: &FailedAttempt<'_>) -> bool {
    let job = &record.job;
    let view = job.position(attempt.node).map(|at| &job.views[at]);
    let Some(view) = view.filter(|view| !view.is_finished()) else {
        return false;
    };
    let had_bytes = match view.is_lost() {
        true => record.refetched_bytes.get(attempt.node).copied().unwrap_or(0),
        false => view.staged_bytes,
    };
    let bytes = attempt.verified_bytes.unwrap_or(0).min(job.total_size_bytes);
    can_make_progress(state, attempt)
        && job.max_attempts == DEFAULT_MAX_ATTEMPTS
        && state.answers_for(job, attempt.placement.sources)
        && !retries::is_wrong_content(attempt.failure)
        && retries::is_progress(bytes.saturating_sub(had_bytes), job.total_size_bytes)
}

/// Records how many bytes of a lost copy have been fetched again, for [`made_progress`].
pub(crate) fn record_refetched_bytes(
    apply: &mut Apply<'_>,
    id: &JobId,
    attempt: &FailedAttempt<'_>,
    bytes: u64,
) {
    if can_make_progress(apply.state, attempt) && apply.state.data.jobs[id].most_bytes.is_none() {
        let record = apply.job_record(id);
        record.refetched_bytes.insert(attempt.node.clone(), bytes);
    }
}
