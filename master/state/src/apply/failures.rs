//! Ends a failed attempt, and carries out the [`Verdict`] of each job that shares it.

use super::Apply;
use crate::history::attempts as old_rules;
use crate::{
    Cause, Failure, Placement,
    retries::{self, Facts, Verdict},
    rules,
};
use mooncake_proto::{
    api::{PlacementState, WarningCode},
    ids::{JobId, ModelRef, NodeId},
};

pub(crate) struct FailedAttempt<'a> {
    pub(crate) node: &'a NodeId,
    /// The placement as it was while the attempt ran.
    pub(crate) placement: Placement,
    pub(crate) failure: &'a Failure,
    cause: Cause,
    /// The bytes of the model that the node has verified. `None` if that is unknown.
    pub(crate) verified_bytes: Option<u64>,
    /// Whether another live node has the whole model.
    is_available: bool,
}

impl Apply<'_> {
    /// Fails the placement's running attempt, if there is one.
    pub(super) fn end_attempt(
        &mut self,
        model: &ModelRef,
        node: &NodeId,
        failure: &Failure,
        verified_bytes: Option<u64>,
    ) {
        let placement = self
            .state
            .model_version(model)
            .and_then(|it| it.placements.get(node));
        let Some(placement) = placement
            .filter(|p| p.state == PlacementState::Acquiring)
            .cloned()
        else {
            return;
        };
        // The node must not count as running a task while its jobs are evaluated.
        self.set_placement_state(model, node, PlacementState::Failed);
        self.model_version_mut(model).end_download(node);
        if let Some(sources) = placement.sources {
            self.note_source_fault(model, node, sources, failure, verified_bytes > Some(0));
        }
        self.set_sources(model, node, None);
        let attempt = FailedAttempt {
            node,
            placement,
            failure,
            cause: self.cause.take().unwrap_or_else(|| Cause::new(&failure.code, "")),
            verified_bytes,
            is_available: self.state.is_available(&self.state.data.models[model].version),
        };
        self.warn_of_failed_network_download(&attempt);
        let jobs = self.live_jobs(model);
        let delay_ms = jobs.iter().filter_map(|id| self.judge(id, &attempt)).min();

        let (now, placement) = (self.now, self.placement_mut(model, node));
        (placement.state, placement.failures, placement.not_before_ms) = match delay_ms {
            Some(delay_ms) => (PlacementState::Planned, placement.failures + 1, now + delay_ms),
            // No retry follows, so the next job may start without a delay.
            None => (PlacementState::Failed, 0, 0),
        };
        placement.last_error = Some(failure.message.clone());
        self.reserve(model, node, 0);
        self.mark(model);
    }

    /// Adds a warning to the job if an extra download for a separate network has failed. That fails no placement, so
    /// the job would not otherwise show the error.
    fn warn_of_failed_network_download(&mut self, attempt: &FailedAttempt<'_>) {
        if attempt.placement.is_downloading()
            && attempt.is_available
            && old_rules::has_network_downloads(self.state)
            && let Some(id) = &attempt.placement.job
            && self.state.job(id).is_some_and(|job| job.is_live())
        {
            let detail = format!("node {}: {}", attempt.node, attempt.failure.message);
            self.warn(id, WarningCode::NetworkDownloadFailed, detail);
        }
    }

    /// Applies the failure to one job. Returns the retry delay, if the job waits for another attempt on the node.
    fn judge(&mut self, id: &JobId, attempt: &FailedAttempt<'_>) -> Option<u64> {
        let (node, placement) = (attempt.node, &attempt.placement);
        let made_progress = self.record_failure(id, attempt);
        let record = &self.state.data.jobs[id];
        let (job, at) = (&record.job, record.job.position(node)?);
        let (is_open, is_seed) = (!job.views[at].is_finished(), job.seed == *node);
        let mut consecutive = placement.failures + 1;
        if placement.is_downloading() && is_seed && old_rules::records_downloads(self.state) {
            // Failures of other jobs' sources must not lengthen this job's retry delay.
            consecutive = consecutive.min(record.failed_downloads);
        }
        let verdict = retries::verdict(Facts {
            is_download: placement.is_downloading(),
            is_whole: placement.whole,
            is_own_source: self.state.answers_for(job, placement.sources),
            is_retryable: attempt.failure.retryable,
            made_progress,
            is_available: attempt.is_available,
            is_open,
            is_seed,
            is_seeded: job.seeded,
            failures: if is_open {
                job.views[at].failures + 1
            } else {
                consecutive
            },
            max_attempts: job.max_attempts,
        });
        let delay_ms = rules::retry_delay_ms(if made_progress { 1 } else { consecutive });
        let is_seeded = job.seeded;
        match verdict {
            Verdict::Unaffected => return None,
            Verdict::Wait => return Some(delay_ms),
            Verdict::FailSeed if self.replace_failed_seed(id, attempt.failure) => {
                return self.state.data.jobs[id].job.is_open(node).then_some(delay_ms);
            }
            _ if is_open => self.show_failure(id, at, attempt, verdict != Verdict::RetryUncounted),
            _ => {}
        }
        match verdict {
            Verdict::FailSeed if is_seeded => {
                let error = format!("seed {node} failed: {}", attempt.failure.message);
                self.fail_job(id, &error, Some(&attempt.cause));
            }
            Verdict::FailSeed | Verdict::FailPlacement => {
                self.finish_view(id, node, PlacementState::Failed, |_| {});
            }
            _ => return Some(delay_ms),
        }
        None
    }

    /// Updates the job's history of downloads and bytes. Returns whether the attempt has made progress.
    fn record_failure(&mut self, id: &JobId, attempt: &FailedAttempt<'_>) -> bool {
        let (node, placement) = (attempt.node, &attempt.placement);
        let is_own_download = placement.is_downloading()
            && old_rules::records_downloads(self.state)
            && self.state.is_download_of(id, node, placement);
        if is_own_download {
            self.job_record(id).note_failed_download(placement.fence.attempt);
        }
        let record = &self.state.data.jobs[id];
        let Some(most_bytes) = &record.most_bytes else {
            return old_rules::made_progress(self.state, record, attempt);
        };
        let (most, total) = (
            most_bytes.get(node).copied().unwrap_or(0),
            record.job.total_size_bytes,
        );
        let bytes = attempt.verified_bytes.unwrap_or(0).min(total);
        if record.job.position(node).is_none() || bytes <= most || retries::is_wrong_content(attempt.failure)
        {
            return false;
        }
        let (made_progress, record) = (retries::is_progress(bytes - most, total), self.job_record(id));
        record
            .most_bytes
            .get_or_insert_default()
            .insert(node.clone(), bytes);
        if made_progress && is_own_download {
            record.failed_downloads = 0;
        }
        made_progress
    }

    /// Shows the failure in the job's view at index `at`. `counts` says whether it uses up an attempt.
    fn show_failure(&mut self, id: &JobId, at: usize, attempt: &FailedAttempt<'_>, counts: bool) {
        let job = self.job_mut(id);
        let view = &mut job.views[at];
        view.failures += u32::from(counts);
        if let Some(bytes) = attempt.verified_bytes.filter(|_| !attempt.placement.whole) {
            match view.is_lost() {
                // The `staged_bytes` of a lost copy never decrease, so record the refetched bytes separately.
                true => old_rules::record_refetched_bytes(self, id, attempt, bytes),
                false => view.staged_bytes = bytes.min(job.total_size_bytes),
            }
        }
        self.set_error(id, at, &attempt.failure.message, Some(&attempt.cause));
        self.touch(id);
    }
}
