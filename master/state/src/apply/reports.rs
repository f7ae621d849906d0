//! Applies what nodes report about their attempts and copies.

use super::{Apply, stale};
use crate::{Failure, Fence, ModelVersion, Placement, Reply, ReportId, TaskKind, log::ExtraDigests};
use mooncake_proto::{
    api::{PlacementState, WarningCode},
    ids::{JobId, ModelRef, NodeId},
    manifest::Seal,
};

impl Apply<'_> {
    /// Checks a report's generation, incarnation and fencing token. Without a placement, the token must be the default.
    pub(super) fn check_report(&self, report: &ReportId) -> Result<(), Reply> {
        let Some(version) = self.state.model_version(&report.model) else {
            return Err(stale("there is no such artifact"));
        };
        if version.generation != report.generation {
            return Err(stale(format!(
                "the artifact's generation is {}, not {}",
                version.generation, report.generation
            )));
        }
        let Some(node) = self.state.node(&report.node) else {
            return Err(stale("the node is not registered"));
        };
        if node.incarnation != report.incarnation {
            return Err(stale(format!(
                "the node's incarnation is {}, not {}",
                node.incarnation, report.incarnation
            )));
        }
        #[cfg(any(test, feature = "sabotage"))]
        if self.state.break_fence {
            return Ok(());
        }
        let fence = version
            .placements
            .get(&report.node)
            .map_or(Fence::default(), |p| p.fence);
        if fence != report.fence {
            return Err(stale(format!(
                "the node's attempt is {fence:?}, not {:?}",
                report.fence
            )));
        }
        Ok(())
    }

    /// Like `check_report`, but the placement must exist.
    fn check_task_report(&self, report: &ReportId) -> Result<&Placement, Reply> {
        self.check_report(report)?;
        let version = &self.state.data.models[&report.model].version;
        version
            .placements
            .get(&report.node)
            .ok_or_else(|| stale("no attempt was ever authorised there"))
    }

    /// Like `check_report`, but the attempt must be running.
    pub(super) fn check_running(&self, report: &ReportId) -> Result<&Placement, Reply> {
        Some(self.check_task_report(report)?)
            .filter(|placement| placement.state == PlacementState::Acquiring)
            .ok_or_else(|| stale("the attempt has ended"))
    }

    pub(super) fn seal(
        &mut self,
        report: &ReportId,
        seal: &Seal,
        bucket_location: Option<&String>,
        extra_digests: Option<&ExtraDigests>,
    ) -> Reply {
        let placement = match self.check_task_report(report) {
            Ok(placement) => placement,
            Err(reply) => return reply,
        };
        if placement.kind != TaskKind::Acquire {
            return stale("the attempt is no download");
        }
        let version = &self.state.data.models[&report.model].version;
        if placement.whole && version.seal == Some(*seal) {
            return Reply::Done;
        }
        if placement.state != PlacementState::Acquiring {
            return stale("the attempt has ended");
        }
        let (model, node) = (&report.model, &report.node);
        if let Some(failure) = refuse_seal(version, seal, node) {
            self.end_attempt(model, node, &failure, Some(0));
            return Reply::Done;
        }
        self.downloaded(model, node);
        let record = self.model_record(model);
        record.source_fault = None;
        // Only the first download is known to have read every byte from the location that it reports. A later one may
        // have reused bytes that it already had.
        if record.version.seal.is_none() {
            record.bucket_location = bucket_location.cloned();
            record.extra_digests = extra_digests.cloned().or(record.extra_digests.take());
        }
        let version = self.model_version_mut(model);
        version.seal = Some(*seal);
        version.end_download(node);
        let total = version.total_size_bytes;
        self.placement_mut(model, node).whole = true;
        self.add_version(model);
        for id in self.live_jobs(model) {
            let job = &self.state.data.jobs[&id].job;
            let Some(at) = job.position(node).filter(|at| !job.views[*at].is_finished()) else {
                continue;
            };
            let view = &mut self.job_mut(&id).views[at];
            view.acquired = true;
            view.staged_bytes = total;
            self.touch(&id);
        }
        self.mark(model);
        Reply::Done
    }

    pub(super) fn report_staged(
        &mut self,
        report: &ReportId,
        seal: &Seal,
        local_path: &str,
        checksum_verified: bool,
    ) -> Reply {
        let state = match self.check_task_report(report) {
            Ok(placement) => placement.state,
            Err(reply) => return reply,
        };
        if state == PlacementState::Staged {
            return Reply::Done;
        }
        let version = &self.state.data.models[&report.model].version;
        if version.seal.is_none() {
            return stale("the artifact is not sealed: nothing can have been published under it");
        }
        if version.seal != Some(*seal) {
            if state != PlacementState::Acquiring {
                return stale("the attempt has ended");
            }
            let failure = Failure {
                code: "seal_mismatch".into(),
                message: format!(
                    "node {} published content with root {}, which is not the sealed one; remove the folder there, then create another job",
                    report.node, seal.root
                ),
                retryable: false,
            };
            self.end_attempt(&report.model, &report.node, &failure, Some(0));
            return Reply::Done;
        }
        // Accepted even if the attempt was abandoned (job canceled, node down), because its fencing token is the latest.
        let by_attempt = state == PlacementState::Acquiring;
        self.staged(
            &report.model,
            &report.node,
            local_path,
            checksum_verified,
            by_attempt,
        );
        Reply::Done
    }

    pub(super) fn report_failed(
        &mut self,
        report: &ReportId,
        failure: &Failure,
        verified_bytes: u64,
        source_pause_ms: u64,
    ) -> Result<(), Reply> {
        if let Some(reason) = crate::history::attempts::stop_reason(self.state, failure) {
            return crate::history::attempts::stop_task(self, report, reason, failure);
        }
        let sources = self.check_running(report)?.sources;
        self.pause_sources(&report.model, sources, source_pause_ms);
        self.end_attempt(&report.model, &report.node, failure, Some(verified_bytes));
        Ok(())
    }

    /// Adds the traffic of an ended attempt to the jobs whose views show that attempt. Those include recently ended
    /// jobs, because after a failover the node's inventory can complete a job before its report arrives.
    pub(super) fn tally_traffic(&mut self, entry: &crate::log::Entry) {
        use crate::{cost::Tally, log::Mutation};
        const LATEST_JOBS: usize = 8;
        let (Mutation::ReportStaged { report, .. } | Mutation::ReportFailed { report, .. }) = &entry.mutation
        else {
            return;
        };
        let (state, attempt) = (&*self.state, report.fence.attempt);
        if !state.has_guards() {
            return;
        }
        let latest = state.jobs_of(&report.model).rev().take(LATEST_JOBS);
        let tallies = state
            .live_jobs_of(&report.model)
            .chain(latest)
            .filter_map(|(id, job)| {
                let at = job
                    .position(&report.node)
                    .filter(|at| job.views[*at].attempt == attempt)? as u32;
                let earlier = state.data.jobs[id].tallies.get(&at).copied();
                let is_new = earlier.is_none_or(|tally| tally.attempt < attempt);
                is_new.then(|| (id.clone(), at, Tally::after(earlier, attempt, entry.traffic)))
            });
        for (id, at, tally) in Vec::from_iter(tallies) {
            self.job_record(&id).tallies.insert(at, tally);
        }
    }

    pub(super) fn record_progress(&mut self, node: &NodeId, progress: &[(JobId, u64)]) -> Reply {
        for (id, bytes) in progress {
            // Skip jobs from earlier cluster versions (without `most_bytes`): they measure an attempt's progress
            // against `staged_bytes`.
            let record = self.state.data.jobs.get(id).filter(|it| it.most_bytes.is_some());
            if let Some(job) = record.map(|record| &record.job).filter(|job| job.is_live())
                && let Some(at) = job.position(node)
                && job.views[at].state == PlacementState::Acquiring
                && let bytes = job.total_size_bytes.min(*bytes)
                && bytes > job.views[at].staged_bytes
            {
                self.job_mut(id).views[at].staged_bytes = bytes;
                self.touch(id);
            }
        }
        Reply::Done
    }

    pub(super) fn report_held(&mut self, report: &ReportId, seal: &Seal, local_path: &str) -> Reply {
        if let Err(reply) = self.check_report(report) {
            return reply;
        }
        let (model, node) = (&report.model, &report.node);
        let version = &self.state.data.models[model].version;
        if version.seal != Some(*seal) {
            return stale("the artifact is not sealed with this root");
        }
        if version
            .placements
            .get(node)
            .is_some_and(|p| p.state == PlacementState::Staged)
        {
            if self.state.has_moved(model, node, local_path) {
                self.placement_mut(model, node).local_path = Some(local_path.to_owned());
                for id in self.live_jobs(model) {
                    self.update_path(&id, node);
                }
            }
            return Reply::Done;
        }
        if self.state.is_deleting(model, node) {
            return stale("the copy is being deleted");
        }
        let placements = &mut self.model_version_mut(model).placements;
        placements
            .entry(node.clone())
            .or_insert_with(|| Placement::new(report.incarnation));
        self.staged(model, node, local_path, true, false);
        Reply::Done
    }

    pub(super) fn report_lost(&mut self, report: &ReportId, reason: &str) -> Reply {
        let placement = match self.check_task_report(report) {
            Ok(placement) => placement,
            Err(reply) => return reply,
        };
        if placement.state != PlacementState::Staged && !placement.whole {
            return stale("the node was not known to hold it");
        }
        self.lose_copy(&report.model, &report.node, reason);
        Reply::Done
    }

    /// The placement stays, so that a deletion of the model still reaches the node.
    pub(super) fn lose_copy(&mut self, model: &ModelRef, node: &NodeId, reason: &str) {
        let failure = Failure {
            code: "lost".into(),
            message: format!("node {node} had every byte of the model but no longer has it"),
            retryable: true,
        };
        self.end_attempt(model, node, &failure, Some(0));
        let placement = self.placement_mut(model, node);
        placement.whole = false;
        placement.local_path = None;
        placement.checksum_verified = false;
        if placement.state == PlacementState::Staged {
            self.set_placement_state(model, node, PlacementState::Planned);
            for id in self.live_jobs(model) {
                self.reopen_view(&id, node, reason);
            }
        }
        self.reserve(model, node, 0);
        self.mark(model);
    }

    pub(super) fn report_damage(&mut self, report: &ReportId, reason: &str) -> Reply {
        let (model, node) = (&report.model, &report.node);
        let was_staged = self.state.is_staged(model, node);
        let reply = self.report_lost(report, reason);
        if reply.is_refusal() || !was_staged {
            return reply;
        }
        self.placement_mut(model, node).last_error = Some(reason.to_owned());
        for id in self.live_jobs(model) {
            self.warn(&id, WarningCode::CopyDamaged, format!("node {node}: {reason}"));
            let job = self.job_mut(&id);
            // A copy that is damaged again after this job wrote it uses up an attempt, which bounds repair loops.
            let rewritten = |at: &usize| job.views[*at].state == PlacementState::Acquiring;
            if let Some(at) = job.position(node).filter(rewritten) {
                job.views[at].failures += 1;
                if job.views[at].failures >= job.max_attempts {
                    let error = format!("the copy was damaged again after repair: {reason}. Check the disk");
                    self.fail_view(&id, node, &error, None);
                }
                self.touch(&id);
            }
        }
        Reply::Done
    }

    pub(super) fn confirm_copy(&mut self, report: &ReportId, jobs: &[JobId], checked: bool) -> Reply {
        let (model, node) = (&report.model, &report.node);
        if let Err(reply) = self.check_report(report) {
            return reply;
        }
        if !self.state.is_staged(model, node) {
            return stale("the copy is no longer staged");
        }
        for id in jobs {
            let job = self.state.job(id);
            if !job.is_some_and(|job| job.is_live() && job.model == *model && job.is_open(node)) {
                continue;
            }
            if !checked {
                let detail =
                    format!("node {node} did not check its existing copy. Upgrade its mooncake_client");
                self.warn(id, WarningCode::CopyNotChecked, detail);
            }
            self.count_staged(id, node);
        }
        self.mark(model);
        Reply::Done
    }

    pub(super) fn record_unusable_copy(&mut self, report: &ReportId, reason: &str) -> Result<(), Reply> {
        self.check_report(report)?;
        let (model, node) = (&report.model, &report.node);
        if self.state.is_deleting(model, node)
            || self.state.data.models[model]
                .version
                .placements
                .contains_key(node)
        {
            return Err(stale("the copy is already recorded, or is being deleted"));
        }
        let placement = Placement {
            last_error: Some(reason.to_owned()),
            ..Placement::new(report.incarnation)
        };
        self.model_version_mut(model)
            .placements
            .insert(node.clone(), placement);
        self.set_placement_state(model, node, PlacementState::Failed);
        Ok(())
    }

    /// Ends the node's download, if it has one, and records where the sealed content came from.
    fn downloaded(&mut self, model: &ModelRef, node: &NodeId) {
        if let Some(sources) = self.placement_mut(model, node).sources {
            self.set_origin(model, sources, node);
        }
        self.set_sources(model, node, None);
    }

    /// Records that the final directory exists. `by_attempt` says whether the running attempt reported it.
    fn staged(
        &mut self,
        model: &ModelRef,
        node: &NodeId,
        local_path: &str,
        checksum_verified: bool,
        by_attempt: bool,
    ) {
        self.downloaded(model, node);
        self.model_version_mut(model).end_download(node);
        self.set_placement_state(model, node, PlacementState::Staged);
        let placement = self.placement_mut(model, node);
        placement.whole = true;
        placement.failures = 0;
        placement.not_before_ms = 0;
        placement.local_path = Some(local_path.to_owned());
        placement.checksum_verified = checksum_verified;
        placement.last_error = None;
        let authorised_ms = placement.authorised_ms;
        for id in self.live_jobs(model) {
            // Only an attempt that started after the job was created proves the copy. Any other report may be older
            // than the job, so the job waits for a check.
            let proven = by_attempt
                && self.state.data.jobs[&id].job.created_ms() <= authorised_ms
                && !self.state.rereads(&id);
            if proven || !self.state.has_lifecycle() {
                self.count_staged(&id, node);
            }
        }
        self.mark(model);
    }
}

/// Why a download's seal is refused.
fn refuse_seal(version: &ModelVersion, seal: &Seal, node: &NodeId) -> Option<Failure> {
    if seal.block_size_bytes != version.block_size_bytes || seal.algorithm != version.algorithm {
        return Some(Failure {
            code: "seal_mismatch".into(),
            message: format!(
                "node {node} computed its digests over blocks of {} bytes with {}, ordered were {} and {}; is it of another version?",
                seal.block_size_bytes,
                seal.algorithm.name(),
                version.block_size_bytes,
                version.algorithm.name()
            ),
            retryable: false,
        });
    }
    match version.seal {
        Some(sealed) if sealed != *seal => Some(Failure {
            code: "source_changed".into(),
            message: format!(
                "the source now gives other content (root {}) than the sealed version (root {}); restore the source, or distribute the new content under another revision",
                seal.root, sealed.root
            ),
            retryable: false,
        }),
        _ => None,
    }
}
