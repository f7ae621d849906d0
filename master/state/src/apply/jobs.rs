//! Advances jobs and their placements, and ends them.

use super::Apply;
use crate::{
    Cause, Job, Reply, State, TaskKind, View,
    history::versions::CAUSES_CLUSTER_VERSION,
    log::ExtraDigests,
    rules::{self, JobFacts},
};
use mooncake_proto::{
    api::{JobStatus, PlacementState, Warning, WarningCode},
    ids::{JobId, ModelRef, NodeId},
};

/// The most warnings with one code that a job collects while it runs.
const MAX_WARNINGS_PER_CODE: usize = 32;

impl Apply<'_> {
    /// Records in the job's view of `node` that an attempt has started.
    pub(super) fn begin_view(&mut self, id: &JobId, node: &NodeId, attempt: u64, kind: TaskKind) {
        let now = self.now;
        let job = &self.state.data.jobs[id].job;
        let Some(at) = job
            .position(node)
            .filter(|at| job.is_live() && !job.views[*at].is_finished())
        else {
            return;
        };
        let view = &mut self.job_mut(id).views[at];
        view.state = view.state.max(PlacementState::Acquiring);
        view.acquiring_ms.get_or_insert(now);
        view.attempt = attempt;
        view.kind = Some(kind);
        view.acquired = false;
        self.touch(id);
    }

    /// Marks the job's [`View`] of `node` as staged or failed. A view that is staged without having started gets the
    /// same time for `acquiring`. Returns the view's index, or `None` if there is no such view, or it or the job has
    /// ended.
    pub(super) fn finish_view(
        &mut self,
        id: &JobId,
        node: &NodeId,
        state: PlacementState,
        with: impl FnOnce(&mut View),
    ) -> Option<usize> {
        debug_assert!(matches!(state, PlacementState::Staged | PlacementState::Failed));
        let now = self.now;
        let job = &self.state.data.jobs[id].job;
        let at = job
            .position(node)
            .filter(|at| job.is_live() && !job.views[*at].is_finished())?;
        let view = &mut self.job_mut(id).views[at];
        if state == PlacementState::Staged {
            view.acquiring_ms.get_or_insert(now);
            view.last_error = None;
        } else if view.is_lost() {
            (view.local_path, view.staged_bytes) = (None, 0);
        }
        if view.state != state {
            (view.state, view.finished_ms) = (state, Some(now));
        }
        with(view);
        if state == PlacementState::Staged {
            self.set_cause(id, Some(node), None);
        }
        self.touch(id);
        Some(at)
    }

    /// Counts the node's staged placement for the job.
    pub(super) fn count_staged(&mut self, id: &JobId, node: &NodeId) {
        let record = &self.state.data.models[&self.state.data.jobs[id].job.model];
        let (total, placement) = (
            record.version.total_size_bytes,
            record.version.placements[node].clone(),
        );
        let doubt = record.extra_digests.as_ref().and_then(checksum_warning);
        let is_in_doubt = match record.extra_digests {
            None | Some(ExtraDigests::Matched) => record.has_unknown_digest,
            Some(ExtraDigests::Unchecked { all_labeled: true }) => self.state.has_safe_defaults(),
            Some(_) => true,
        };
        let counted = self.finish_view(id, node, PlacementState::Staged, |view| {
            view.attempt = view.attempt.max(placement.fence.attempt);
            view.staged_bytes = total;
            view.local_path = placement.local_path;
            view.checksum_verified = placement.checksum_verified && !is_in_doubt;
        });
        if let Some(doubt) = counted.and(doubt)
            && !self.state.data.jobs[id].job.warnings.contains(&doubt)
        {
            self.job_mut(id).warnings.push(doubt);
        }
    }

    /// The node's copy is gone or damaged. If the job has counted it, the job waits for it again, or fails the placement.
    pub(super) fn reopen_view(&mut self, id: &JobId, node: &NodeId, reason: &str) {
        let (state, job) = (&*self.state, &self.state.data.jobs[id].job);
        let is_counted = |at: &usize| job.views[*at].state == PlacementState::Staged;
        let Some(at) = job
            .position(node)
            .filter(is_counted)
            .filter(|_| state.has_outcomes())
        else {
            return;
        };
        // Ignore a second report of one loss: a stale inventory can restore the record between the two. Only a job that
        // rereads its copies can really have fetched the copy again without counting it as staged.
        if job.views[at].is_lost() && !state.rereads(id) {
            return;
        }
        let is_repair = state
            .job_options(id)
            .is_some_and(|options| options.existing_copies);
        let obstacle = if !job.is_requested(at) {
            Some("The node is not a target")
        } else if state.is_down(node) {
            Some("The node is down")
        } else if state.is_draining(node) && !is_repair {
            Some("The node is draining")
        } else {
            (job.views[at].failures >= job.max_attempts).then_some("No attempt is left. Check the disk")
        };
        self.mark(&job.model.clone());
        let record = self.job_record(id);
        for bytes in record.most_bytes.iter_mut().chain([&mut record.refetched_bytes]) {
            bytes.remove(node);
        }
        // Count the loss as a failure, so that a disk which loses every copy cannot make the job retry forever.
        let view = &mut self.job_mut(id).views[at];
        (view.failures, view.checksum_verified) = (view.failures + 1, false);
        let error = format!("the staged copy was lost: {reason}");
        self.set_error(id, at, &error, None);
        self.warn(id, WarningCode::CopyLost, format!("node {node}: {error}"));
        self.touch(id);
        if let Some(obstacle) = obstacle {
            self.fail_view(id, node, &format!("{error}. {obstacle}"), None);
        }
    }

    /// Updates the path in the job's view of a staged copy, in case the node's store has moved.
    pub(super) fn update_path(&mut self, id: &JobId, node: &NodeId) {
        let job = &self.state.data.jobs[id].job;
        let placements = &self.state.data.models[&job.model].version.placements;
        if let Some(at) = job.position(node)
            && job.views[at].effective_state() == PlacementState::Staged
            && let Some(path) = placements.get(node).and_then(|it| it.local_path.clone())
            && job.views[at].local_path.as_ref() != Some(&path)
            && self.state.has_outcomes()
        {
            self.job_mut(id).views[at].local_path = Some(path);
            self.touch(id);
        }
    }

    /// Applies the rules of [`crate::history::versions::OUTCOMES_CLUSTER_VERSION`] to the jobs that are running when the cluster reaches it.
    pub(super) fn review_live_jobs(&mut self) {
        for model in Vec::from_iter(self.state.wanted_models().cloned()) {
            for id in self.live_jobs(&model) {
                for node in self.state.data.jobs[&id].job.targets.clone() {
                    if self.state.node(&node).is_some() && !self.state.is_staged(&model, &node) {
                        self.reopen_view(&id, &node, "the node no longer has it");
                    }
                    self.update_path(&id, &node);
                }
            }
            self.release_downloads(&model);
        }
    }

    /// Abandons the model's downloads that belong to no live job.
    pub(super) fn release_downloads(&mut self, model: &ModelRef) {
        for node in Vec::from_iter(self.state.data.models[model].version.downloaders().cloned()) {
            self.release_placement(model, &node);
        }
        self.mark(model);
    }

    /// Replaces the error and its cause in the job's view at index `at`.
    pub(super) fn set_error(&mut self, id: &JobId, at: usize, error: &str, cause: Option<&Cause>) {
        let job = self.job_mut(id);
        job.views[at].last_error = Some(error.to_owned());
        let node = job.targets.get(at).unwrap_or(&job.seed).clone();
        self.set_cause(id, Some(&node), cause);
    }

    /// Sets the cause of the job's error, or of its error on `node`.
    pub(super) fn set_cause(&mut self, id: &JobId, node: Option<&NodeId>, cause: Option<&Cause>) {
        let cause = cause.filter(|_| self.state.cluster_version() >= CAUSES_CLUSTER_VERSION);
        self.job_record(id).set_cause(node, cause.cloned());
    }

    pub(super) fn warn(&mut self, id: &JobId, code: WarningCode, detail: String) {
        let warnings = &mut self.job_mut(id).warnings;
        if warnings.iter().filter(|w| w.is(code)).count() < MAX_WARNINGS_PER_CODE {
            warnings.push(Warning::new(code, detail));
            self.touch(id);
        }
    }

    pub(super) fn fail_view(&mut self, id: &JobId, node: &NodeId, error: &str, cause: Option<&Cause>) {
        if let Some(at) = self.finish_view(id, node, PlacementState::Failed, |_| {}) {
            self.set_error(id, at, error, cause);
        }
    }

    /// Recomputes the status of a model version's live jobs after its placements or nodes changed.
    pub(super) fn evaluate(&mut self, model: &ModelRef, jobs: Vec<JobId>) {
        let Some(version) = self.state.model_version(model) else {
            return;
        };
        let available = self.state.is_available(version);
        let acquiring = version.acquiring.clone();
        for id in jobs {
            if available && !self.state.data.jobs[&id].job.seeded {
                let job = self.job_mut(&id);
                job.seeded = true;
                // If the seed is not a target, this job no longer needs a replication that another job started there.
                let seed = job.seed.clone();
                self.release_placement(model, &seed);
            }
            // Borrow the job: a clone would make the next change copy it, and most jobs do not change.
            let job = &self.state.data.jobs[&id].job;
            let seeded = job.seeded;
            let follows = acquiring.as_ref().is_some_and(|node| *node != job.seed);
            // With no copy to replicate and no seed to download one, the job cannot continue.
            let lost = seeded && !available && acquiring.is_none() && self.state.is_down(&job.seed);
            if lost {
                let error = format!(
                    "no live node holds the model any more, and the seed {} is down: bring one of them back, then create another job",
                    job.seed
                );
                self.fail_job(&id, &error, None);
                continue;
            }
            let requested: Vec<_> = job.views[..job.targets.len()]
                .iter()
                .map(View::effective_state)
                .collect();
            let seed = job
                .position(&job.seed)
                .map_or(PlacementState::Planned, |at| job.views[at].state);
            let facts = JobFacts {
                status: job.status,
                seeded,
                follows,
                seed,
                requested: &requested,
            };
            let next = rules::job_status(&facts);
            let seed_failed =
                next == JobStatus::Failed && !seeded && seed == PlacementState::Failed && !follows;
            if seed_failed {
                let reason = job
                    .position(&job.seed)
                    .and_then(|at| job.views[at].last_error.clone());
                let reason = reason.unwrap_or_default();
                let error = format!("seed {} failed: {reason}", job.seed);
                let cause = self.state.cause(&id, Some(&job.seed)).cloned();
                self.stop_views(&id, &format!("seed failed: {reason}"), cause.as_ref());
                self.end_or_advance(&id, next, Some((error, cause)));
            } else if next != job.status {
                let error = (next == JobStatus::Failed).then(|| failed_placements(self.state, &id, job));
                self.end_or_advance(&id, next, error);
            }
        }
    }

    /// Fails a live job for a reason other than a failed placement.
    pub(super) fn fail_job(&mut self, id: &JobId, error: &str, cause: Option<&Cause>) {
        let nodes: Vec<NodeId> = self.state.data.jobs[id].job.nodes().cloned().collect();
        for node in nodes {
            self.fail_view(id, &node, error, cause);
        }
        self.end_or_advance(id, JobStatus::Failed, Some((error.to_owned(), cause.cloned())));
    }

    /// Fails the placements that have started. The others stay `planned`, with the reason as their error.
    fn stop_views(&mut self, id: &JobId, reason: &str, cause: Option<&Cause>) {
        let job = &self.state.data.jobs[id].job;
        let views: Vec<_> = job
            .nodes()
            .cloned()
            .zip(job.views.iter().map(View::effective_state))
            .collect();
        for (at, (node, state)) in views.iter().enumerate() {
            match state {
                PlacementState::Acquiring => self.fail_view(id, node, reason, cause),
                PlacementState::Planned => self.set_error(id, at, &format!("not started: {reason}"), cause),
                PlacementState::Staged | PlacementState::Failed => {}
            }
        }
    }

    /// Moves a job along the API's state diagram. A terminal status releases its sources and tasks.
    fn end_or_advance(&mut self, id: &JobId, next: JobStatus, error: Option<(String, Option<Cause>)>) {
        let now = self.now;
        let job = &self.state.data.jobs[id].job;
        let path = rules::job_path(job.status, next, job.seeded);
        if path.is_empty() {
            return;
        }
        let job = self.job_mut(id);
        for status in path {
            job.transitions.insert(status, now);
            job.status = status;
        }
        if let Some((error, cause)) = error {
            job.last_error = Some(error);
            self.set_cause(id, None, cause.as_ref());
        }
        self.touch(id);
        if next.is_terminal() {
            self.ended(id);
        }
    }

    /// Releases the sources and tasks of a job that has just become terminal.
    fn ended(&mut self, id: &JobId) {
        let job = &self.state.data.jobs[id].clone().job;
        self.state.index.end_job(id, job);
        self.release(&job.sources);
        if !self.state.index.live_by_model.contains_key(&job.model) {
            let now = self.now;
            self.set_unwanted_since(&job.model, Some(now));
        }
        let downloading = self
            .state
            .model_version(&job.model)
            .filter(|a| a.acquiring.is_some());
        let downloaders = Vec::from_iter(downloading.into_iter().flat_map(|a| a.downloaders()).cloned());
        for node in job.nodes().chain(&downloaders) {
            self.release_placement(&job.model, node);
        }
        self.mark(&job.model);
    }

    pub(super) fn set_unwanted_since(&mut self, model: &ModelRef, since: Option<u64>) {
        let Some(record) = self.state.data.models.get_mut(model) else {
            return;
        };
        let version = &mut record.make_mut().version;
        let before = std::mem::replace(&mut version.unwanted_since_ms, since);
        self.state.index.set_unwanted(model, before, version);
    }

    pub(super) fn cancel_job(&mut self, id: &JobId, progress: &[(u32, u64)]) -> Reply {
        let Some(job) = self.state.job(id) else {
            return Reply::JobNotFound;
        };
        match job.status {
            JobStatus::Canceled => return Reply::Done,
            status if status.is_terminal() => return Reply::JobTerminal { status },
            _ => {}
        }
        let total = job.total_size_bytes;
        let lost = job.nodes().zip(&job.views).filter(|(_, view)| view.is_lost());
        for node in Vec::from_iter(lost.map(|(node, _)| node.clone())) {
            self.fail_view(id, &node, "canceled after the staged copy was lost", None);
        }
        let views = &mut self.job_mut(id).views;
        for (at, bytes) in progress {
            // Keep the progress that callers last saw. Only running placements show reported progress.
            let running = |v: &&mut View| v.state == PlacementState::Acquiring;
            if let Some(view) = views.get_mut(*at as usize).filter(running) {
                view.staged_bytes = view.staged_bytes.max((*bytes).min(total));
            }
        }
        for at in Vec::from_iter((0..views.len()).filter(|at| !views[*at].is_finished())) {
            self.set_error(id, at, "canceled", None);
        }
        self.end_or_advance(id, JobStatus::Canceled, Some(("canceled".into(), None)));
        Reply::Done
    }

    /// Fails the jobs whose deadlines have passed.
    pub(super) fn expire_jobs(&mut self, causes: &[(JobId, String)]) -> Reply {
        while let Some((at, id)) = self.state.index.deadlines.get_min().cloned() {
            if at > self.now {
                break;
            }
            let job = &self.state.data.jobs[&id].job;
            let after_s = at.saturating_sub(job.created_ms()) / 1000;
            let error = format!("the deadline of {after_s} s passed before every placement was staged");
            self.fail_job(&id, &error, None);
            // Only the job's error gets the cause, because it describes just one of the placements.
            if let Some((_, cause)) = causes.iter().find(|(job, _)| *job == id) {
                self.job_mut(&id).last_error = Some(format!("{error}; {cause}"));
            }
        }
        Reply::Done
    }

    pub(super) fn fail_placements(&mut self, node: &NodeId, jobs: &[JobId], reason: &str) -> Reply {
        let cause = self.cause.take();
        for id in jobs {
            let Some(job) = self.state.job(id).filter(|job| job.is_live()) else {
                continue;
            };
            let model = job.model.clone();
            let version = &self.state.data.models[&model].version;
            if job.seed == *node && version.acquiring.is_none() && !self.state.is_available(version) {
                self.fail_job(id, &format!("seed {node} failed: {reason}"), cause.as_ref());
            } else {
                self.fail_view(id, node, reason, cause.as_ref());
                self.release_placement(&model, node);
                self.mark(&model);
            }
        }
        Reply::Done
    }
}

fn checksum_warning(digests: &ExtraDigests) -> Option<Warning> {
    match digests {
        ExtraDigests::Matched => None,
        ExtraDigests::Unchecked { .. } => Some(Warning::new(
            WarningCode::ChecksumNotChecked,
            "no download is known to have compared the files with their MD5, SHA-1, SHA-512 or base64 checksums. To check them, delete the model and distribute it again from a seed of this release",
        )),
        ExtraDigests::Unmatched(_) => {
            Some(Warning::new(WarningCode::ChecksumNotMatched, digests.mismatch()?))
        }
    }
}

/// The job's error when placements failed. It names the first and counts the others.
fn failed_placements(state: &State, id: &JobId, job: &Job) -> (String, Option<Cause>) {
    let failed: Vec<_> = job
        .targets
        .iter()
        .zip(&job.views)
        .filter(|(_, view)| view.state == PlacementState::Failed)
        .collect();
    let Some((node, view)) = failed.first() else {
        return ("no placement could be staged".into(), None);
    };
    let reason = view.last_error.as_deref().unwrap_or("no reason was given");
    let more = match failed.len() - 1 {
        0 => String::new(),
        n => format!(" (and {n} more)"),
    };
    let error = format!(
        "{} of {} placements failed: {node}: {reason}{more}",
        failed.len(),
        job.targets.len()
    );
    (error, state.cause(id, Some(node)).cloned())
}

impl View {
    pub(super) fn new(now: u64) -> Self {
        Self {
            state: PlacementState::Planned,
            attempt: 0,
            kind: None,
            acquired: false,
            failures: 0,
            staged_bytes: 0,
            local_path: None,
            checksum_verified: false,
            last_error: None,
            planned_ms: now,
            acquiring_ms: None,
            finished_ms: None,
        }
    }
}
