//! Authorizes attempts, and applies the nodes' reports about them.

use super::{Apply, stale};
use crate::{
    Artifact, Cause, DEFERRED, Failure, Fence, MAX_AUTHORISE_NODES, NETWORKS_CLUSTER_VERSION, PREEMPTED,
    Placement, ReplicateTo, Reply, ReportId, TaskKind, YIELDED,
    log::ExtraDigests,
    rules::{self, Outcome},
    version::PROGRESS_CLUSTER_VERSION,
};
use mooncake_proto::{
    api::{NodeStatus, PlacementState, WarningCode},
    digest::Digest,
    ids::{JobId, ModelRef, NodeId},
    manifest::{DEFAULT_MAX_ATTEMPTS, Seal},
};

/// How long a blocked task leaves its slot to others.
const DEFERRAL_MS: u64 = 15_000;

impl Apply<'_> {
    pub(super) fn placement_mut(&mut self, model: &ModelRef, node: &NodeId) -> &mut Placement {
        self.artifact_mut(model)
            .placements
            .get_mut(node)
            .expect("the caller found the placement")
    }

    /// Checks that the artifact's generation and next attempt number are still those that the proposer saw.
    fn check_attempt(&self, model: &ModelRef, generation: u64, attempt: u64) -> Result<(), Reply> {
        let Some(artifact) = self.state.artifact(model) else {
            return Err(stale("there is no such artifact"));
        };
        if artifact.generation != generation {
            return Err(stale(format!(
                "the artifact's generation is {}, not {generation}",
                artifact.generation
            )));
        }
        if artifact.attempts + 1 != attempt {
            return Err(stale(format!(
                "the next attempt is {}, not {attempt}",
                artifact.attempts + 1
            )));
        }
        Ok(())
    }

    /// Whether the node is up and has this incarnation.
    fn is_up(&self, node: &NodeId, incarnation: u64) -> bool {
        self.state
            .node(node)
            .is_some_and(|n| n.incarnation == incarnation && n.status == NodeStatus::Up)
    }

    pub(super) fn authorise_acquire(
        &mut self,
        model: &ModelRef,
        generation: u64,
        attempt: u64,
        (node, incarnation): (&NodeId, u64),
        job_id: &JobId,
        reserve_bytes: u64,
    ) -> Reply {
        if let Err(reply) = self.check_attempt(model, generation, attempt) {
            return reply;
        }
        if !self.is_up(node, incarnation) {
            return stale("the node is not up as this incarnation");
        }
        let Some(job) = self
            .state
            .job(job_id)
            .filter(|j| j.is_live() && j.model == *model && j.seed == *node)
        else {
            return stale("no such live job with this seed");
        };
        let seed_done = job.position(node).is_none_or(|at| job.views[at].is_finished());
        if seed_done && !job.seeded {
            return stale("the seed has failed for this job");
        }
        let artifact = &self.state.data.models[model].artifact;
        if let Some(other) = &artifact.acquiring {
            return stale(format!("a download runs on {other}"));
        }
        if self.state.is_available(artifact) {
            return stale("a live node holds the model: it is copied, not downloaded");
        }
        if self.state.is_deleting(model, node) {
            return stale("the node has to delete its old copy first");
        }
        let sources = job.sources;
        if self.state.has_outcomes() {
            self.restart_extra_seeds(model, job_id);
            self.job_mut(job_id)
                .warnings
                .retain(|w| !w.is(WarningCode::SourceNotRead));
            self.touch(job_id);
        }
        self.artifact_mut(model).acquiring = Some(node.clone());
        self.start(
            model,
            node,
            incarnation,
            attempt,
            TaskKind::Acquire,
            Some((job_id.clone(), sources)),
            reserve_bytes,
        );
        Reply::Done
    }

    pub(super) fn authorise_network_download(
        &mut self,
        model: &ModelRef,
        generation: u64,
        attempt: u64,
        (node, incarnation): (&NodeId, u64),
        job: &JobId,
    ) -> Result<(), Reply> {
        self.check_attempt(model, generation, attempt)?;
        let live = self.state.job(job).filter(|j| j.is_live() && j.model == *model);
        let sources = live.ok_or_else(|| stale("no such live job"))?.sources;
        let artifact = &self.state.data.models[model].artifact;
        if !self.state.is_available(artifact) {
            return Err(stale(
                "no live node holds the model, so the job's seed downloads it",
            ));
        }
        if !self.is_up(node, incarnation) || self.state.is_deleting(model, node) {
            return Err(stale(
                "the node is not up as this incarnation, or is deleting its copy",
            ));
        }
        if artifact
            .placements
            .get(node)
            .is_some_and(|p| p.whole || p.is_downloading())
        {
            return Err(stale("the node has the model, or is downloading it"));
        }
        self.artifact_mut(model)
            .acquiring
            .get_or_insert_with(|| node.clone());
        let download = Some((job.clone(), sources));
        self.start(model, node, incarnation, attempt, TaskKind::Acquire, download, 0);
        let detail = format!(
            "node {node} also downloads from the source, because its network reaches no node that has the model"
        );
        self.warn(job, WarningCode::NetworkDownload, detail);
        Ok(())
    }

    pub(super) fn authorise_replicate(
        &mut self,
        model: &ModelRef,
        generation: u64,
        first_attempt: u64,
        nodes: &[ReplicateTo],
    ) -> Reply {
        if let Err(reply) = self.check_attempt(model, generation, first_attempt) {
            return reply;
        }
        if nodes.is_empty() || nodes.len() > MAX_AUTHORISE_NODES {
            return Reply::Invalid {
                detail: format!("{} nodes in one command", nodes.len()),
            };
        }
        for (attempt, to) in (first_attempt..).zip(nodes) {
            // The number is consumed even if the node is skipped, so that a duplicate of this entry is stale.
            self.artifact_mut(model).attempts = attempt;
            if self.is_up(&to.node, to.incarnation) && self.wants_copy(model, &to.node) {
                self.start(
                    model,
                    &to.node,
                    to.incarnation,
                    attempt,
                    TaskKind::Replicate,
                    None,
                    to.reserve_bytes,
                );
            }
        }
        Reply::Done
    }

    /// Whether a live job waits for a copy on this node, and nothing runs there.
    fn wants_copy(&self, model: &ModelRef, node: &NodeId) -> bool {
        let artifact = &self.state.data.models[model].artifact;
        let idle = artifact
            .placements
            .get(node)
            .is_none_or(|p| !matches!(p.state, PlacementState::Acquiring | PlacementState::Staged));
        idle && !self.state.is_deleting(model, node)
            && self.state.live_jobs_of(model).any(|(_, job)| {
                job.position(node)
                    .is_some_and(|at| job.is_requested(at) && !job.views[at].is_finished())
            })
    }

    /// Starts an attempt. It fails immediately if the node lacks disk space.
    #[allow(clippy::too_many_arguments, reason = "one call per kind of task, right above")]
    fn start(
        &mut self,
        model: &ModelRef,
        node: &NodeId,
        incarnation: u64,
        attempt: u64,
        kind: TaskKind,
        download: Option<(JobId, Digest)>,
        reserve_bytes: u64,
    ) {
        let now = self.now;
        let (job, sources) = download.unzip();
        let fence = Fence {
            recovery_epoch: self.state.data.recovery_epoch,
            attempt,
        };
        let artifact = self.artifact_mut(model);
        artifact.attempts = attempt;
        let placement = artifact
            .placements
            .entry(node.clone())
            .or_insert_with(|| Placement::new(incarnation));
        placement.state = PlacementState::Acquiring;
        placement.fence = fence;
        placement.kind = kind;
        placement.job = job;
        placement.whole &= kind == TaskKind::Replicate;
        placement.authorised_ms = now;
        placement.last_error = None;
        self.reserve(model, node, 0);
        self.set_sources(model, node, sources);
        self.state.index.add_placement(model, node);
        for id in self.live_jobs(model) {
            self.begin_view(&id, node, attempt, kind);
        }
        self.mark(model);
        match self.state.unreserved_bytes(node) {
            Some(free) if free < reserve_bytes => {
                let failure = Failure {
                    code: "not_enough_space".into(),
                    message: format!(
                        "not enough space on node {node}: {reserve_bytes} bytes are needed, {free} are free beside what other jobs have reserved; free some space or choose another node, then create another job"
                    ),
                    retryable: false,
                };
                self.end_attempt(model, node, &failure, 0);
            }
            _ => self.reserve(model, node, reserve_bytes),
        }
    }

    fn reserve(&mut self, model: &ModelRef, node: &NodeId, bytes: u64) {
        let placement = self.placement_mut(model, node);
        placement.reserved_bytes = bytes;
        let authorised_ms = placement.authorised_ms;
        self.state
            .index
            .set_reservation(model, node, authorised_ms, bytes);
    }

    /// Checks a report's generation, incarnation and fencing token. Without a placement, the token must be the default.
    pub(super) fn check_report(&self, report: &ReportId) -> Result<(), Reply> {
        let Some(artifact) = self.state.artifact(&report.model) else {
            return Err(stale("there is no such artifact"));
        };
        if artifact.generation != report.generation {
            return Err(stale(format!(
                "the artifact's generation is {}, not {}",
                artifact.generation, report.generation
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
        let fence = artifact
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
        let artifact = &self.state.data.models[&report.model].artifact;
        artifact
            .placements
            .get(&report.node)
            .ok_or_else(|| stale("no attempt was ever authorised there"))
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
        let artifact = &self.state.data.models[&report.model].artifact;
        if placement.whole && artifact.seal == Some(*seal) {
            return Reply::Done;
        }
        if placement.state != PlacementState::Acquiring {
            return stale("the attempt has ended");
        }
        let (model, node) = (&report.model, &report.node);
        if let Some(failure) = refuse_seal(artifact, seal, node) {
            self.end_attempt(model, node, &failure, 0);
            return Reply::Done;
        }
        self.downloaded(model, node);
        let record = self.model_record(model);
        record.source_fault = None;
        // Only the first download has read every byte from where it says. A later one may have had them already.
        if record.artifact.seal.is_none() {
            record.bucket_location = bucket_location.cloned();
            record.extra_digests = extra_digests.cloned().or(record.extra_digests.take());
        }
        let artifact = self.artifact_mut(model);
        artifact.seal = Some(*seal);
        artifact.end_download(node);
        let total = artifact.total_size_bytes;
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
        let artifact = &self.state.data.models[&report.model].artifact;
        if artifact.seal.is_none() {
            return stale("the artifact is not sealed: nothing can have been published under it");
        }
        if artifact.seal != Some(*seal) {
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
            self.end_attempt(&report.model, &report.node, &failure, 0);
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
    ) -> Reply {
        match self.check_task_report(report) {
            Ok(placement) if placement.state != PlacementState::Acquiring => {
                return stale("the attempt has ended");
            }
            Ok(_) => {}
            Err(reply) => return reply,
        }
        if failure.code == YIELDED && self.state.has_outcomes() {
            self.yield_download(&report.model, &report.node);
        } else if [PREEMPTED, DEFERRED].contains(&&*failure.code) && self.state.has_ranks() {
            self.yield_slot(&report.model, &report.node, failure);
        } else {
            self.end_attempt(&report.model, &report.node, failure, verified_bytes);
        }
        Reply::Done
    }

    /// Ends a task without spending an attempt.
    fn yield_slot(&mut self, model: &ModelRef, node: &NodeId, failure: &Failure) {
        let (now, placement) = (self.now, self.placement_mut(model, node));
        // A placement between two attempts would keep its slot.
        placement.failures = 0;
        if failure.code == DEFERRED {
            (placement.not_before_ms, placement.last_error) =
                (now + DEFERRAL_MS, Some(failure.message.clone()));
        }
        self.abandon_task(model, node);
        self.mark(model);
    }

    /// Ends a download and puts its sources behind the other jobs'. No job spends an attempt.
    fn yield_download(&mut self, model: &ModelRef, node: &NodeId) {
        let placement = self.placement_mut(model, node);
        let (Some(read), attempt) = (placement.sources, placement.fence.attempt) else {
            return;
        };
        for id in self.live_jobs(model) {
            if self.state.data.jobs[&id].job.sources == read {
                self.job_record(&id).note_failed_download(attempt);
            }
        }
        self.abandon_task(model, node);
        self.mark(model);
    }

    pub(super) fn report_held(&mut self, report: &ReportId, seal: &Seal, local_path: &str) -> Reply {
        if let Err(reply) = self.check_report(report) {
            return reply;
        }
        let (model, node) = (&report.model, &report.node);
        let artifact = &self.state.data.models[model].artifact;
        if artifact.seal != Some(*seal) {
            return stale("the artifact is not sealed with this root");
        }
        if artifact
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
        let placements = &mut self.artifact_mut(model).placements;
        placements
            .entry(node.clone())
            .or_insert_with(|| Placement::new(report.incarnation));
        self.state.index.add_placement(model, node);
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
        let (model, node) = (&report.model, &report.node);
        let failure = Failure {
            code: "lost".into(),
            message: format!("node {node} had every byte of the model but no longer has it"),
            retryable: true,
        };
        self.end_attempt(model, node, &failure, 0);
        let placement = self.placement_mut(model, node);
        placement.whole = false;
        placement.local_path = None;
        placement.checksum_verified = false;
        if placement.state == PlacementState::Staged {
            placement.state = PlacementState::Planned;
            for id in self.live_jobs(model) {
                self.reopen_view(&id, node, reason);
            }
        }
        self.reserve(model, node, 0);
        self.mark(model);
        Reply::Done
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
                .artifact
                .placements
                .contains_key(node)
        {
            return Err(stale("the copy is already recorded, or is being deleted"));
        }
        let placement = Placement {
            state: PlacementState::Failed,
            last_error: Some(reason.to_owned()),
            ..Placement::new(report.incarnation)
        };
        self.artifact_mut(model)
            .placements
            .insert(node.clone(), placement);
        self.state.index.add_placement(model, node);
        Ok(())
    }

    /// Ends the node's download, if it has one, and records where the sealed content came from.
    fn downloaded(&mut self, model: &ModelRef, node: &NodeId) {
        if let Some(sources) = self.placement_mut(model, node).sources {
            self.set_origin(model, sources, node);
        }
        self.set_sources(model, node, None);
    }

    /// Records that the final directory exists. `by_attempt`: the running attempt reported it.
    fn staged(
        &mut self,
        model: &ModelRef,
        node: &NodeId,
        local_path: &str,
        checksum_verified: bool,
        by_attempt: bool,
    ) {
        self.downloaded(model, node);
        self.artifact_mut(model).end_download(node);
        let placement = self.placement_mut(model, node);
        placement.state = PlacementState::Staged;
        placement.whole = true;
        placement.failures = 0;
        placement.not_before_ms = 0;
        placement.local_path = Some(local_path.to_owned());
        placement.checksum_verified = checksum_verified;
        placement.last_error = None;
        let authorised_ms = placement.authorised_ms;
        for id in self.live_jobs(model) {
            // Any other report may describe a time before the job existed, so the job waits for a check.
            let proven = by_attempt
                && self.state.data.jobs[&id].job.created_ms() <= authorised_ms
                && !self.state.rereads(&id);
            if proven || !self.state.has_lifecycle() {
                self.count_staged(&id, node);
            }
        }
        self.mark(model);
    }

    /// Fails the placement's running attempt, if there is one. Each job that waits for it either allows another attempt
    /// or fails its view.
    pub(super) fn end_attempt(
        &mut self,
        model: &ModelRef,
        node: &NodeId,
        failure: &Failure,
        verified_bytes: u64,
    ) {
        let Some(record) = self.state.data.models.get_mut(model) else {
            return;
        };
        let artifact = &mut record.make_mut().artifact;
        let Some(placement) = artifact
            .placements
            .get_mut(node)
            .filter(|p| p.state == PlacementState::Acquiring)
        else {
            return;
        };
        placement.failures += 1;
        let read = placement.sources.take();
        let (kind, whole, in_a_row) = (placement.kind, placement.whole, placement.failures);
        // Set now, so that the node does not count as running a task while its jobs are evaluated.
        placement.state = PlacementState::Failed;
        let (download_job, attempt) = (placement.job.clone(), placement.fence.attempt);
        artifact.end_download(node);
        let total = artifact.total_size_bytes;
        if let Some(sources) = read {
            self.note_source_fault(model, node, sources, failure, verified_bytes > 0);
            self.release(&sources);
        }
        let downloading = kind == TaskKind::Acquire && !whole;
        let available = self.state.is_available(&self.state.data.models[model].artifact);
        // No placement fails with such a download, so the job would not otherwise show its error.
        if downloading
            && available
            && self.state.cluster_version() >= NETWORKS_CLUSTER_VERSION
            && let Some(id) = download_job.filter(|id| self.state.job(id).is_some_and(|job| job.is_live()))
        {
            self.warn(
                &id,
                WarningCode::NetworkDownloadFailed,
                format!("node {node}: {}", failure.message),
            );
        }
        let cause = self.cause.take().unwrap_or_else(|| Cause::new(&failure.code, ""));
        // The consecutive failures as each job that allows another attempt counts them.
        let mut retries = Vec::new();
        let may_be_exempt =
            failure.retryable && !whole && self.state.cluster_version() >= PROGRESS_CLUSTER_VERSION;
        for id in self.live_jobs(model) {
            let is_own = self.state.answers_for(&self.state.data.jobs[&id].job, read);
            let mut in_a_row = in_a_row;
            if downloading && self.state.has_outcomes() {
                let record = self.job_record(&id);
                if is_own {
                    record.note_failed_download(attempt);
                }
                if record.job.seed == *node {
                    in_a_row = in_a_row.min(record.failed_downloads);
                }
            }
            let job = &self.state.data.jobs[&id].job;
            let Some(at) = job.position(node) else { continue };
            let (view, is_seed, max_attempts) = (&job.views[at], job.seed == *node, job.max_attempts);
            let seeded = job.seeded;
            let open = !view.is_finished();
            let concerned = open || (is_seed && downloading);
            if !concerned {
                continue;
            }
            if !is_own {
                retries.push(in_a_row);
                continue;
            }
            let had_bytes = match view.is_lost() {
                true => self.state.data.jobs[&id]
                    .refetched_bytes
                    .get(node)
                    .copied()
                    .unwrap_or(0),
                false => view.staged_bytes,
            };
            let new_bytes = verified_bytes.min(total).saturating_sub(had_bytes);
            let is_exempt = may_be_exempt
                && open
                && max_attempts == DEFAULT_MAX_ATTEMPTS
                && rules::made_progress(&failure.code, new_bytes, total);
            // A failed download counts only for jobs that this node seeds, and only while no copy is available. A failed
            // replication on a job's own seed counts only after the seal, because until then that node may download next.
            let counts = match downloading {
                _ if is_exempt => false,
                true => is_seed && !available,
                false => seeded || whole || !is_seed,
            };
            let failures = if open { view.failures + 1 } else { in_a_row };
            let outcome = Outcome::Failed {
                retryable: failure.retryable,
            };
            let before = if open {
                view.effective_state()
            } else {
                PlacementState::Acquiring
            };
            let failed = counts
                && rules::placement_state(before, kind, is_seed || whole, outcome, failures, max_attempts)
                    == Some(PlacementState::Failed);
            if failed && downloading && self.replace_failed_seed(&id, failure) {
                retries.extend(self.state.data.jobs[&id].job.is_open(node).then_some(in_a_row));
                continue;
            }
            if open {
                let view = &mut self.job_mut(&id).views[at];
                view.failures += u32::from(counts);
                if !whole && !view.is_lost() {
                    view.staged_bytes = verified_bytes.min(total);
                } else if may_be_exempt {
                    self.job_record(&id)
                        .refetched_bytes
                        .insert(node.clone(), verified_bytes);
                }
                self.set_error(&id, at, &failure.message, Some(&cause));
                self.touch(&id);
            }
            if !failed {
                retries.push(if is_exempt { 1 } else { in_a_row });
            } else if downloading && seeded {
                self.fail_job(
                    &id,
                    &format!("seed {node} failed: {}", failure.message),
                    Some(&cause),
                );
            } else {
                self.finish_view(&id, node, PlacementState::Failed, |_| {});
            }
        }
        let now = self.now;
        let placement = self.placement_mut(model, node);
        if let Some(in_a_row) = retries.into_iter().min() {
            placement.state = PlacementState::Planned;
            placement.not_before_ms = now + rules::retry_delay_ms(in_a_row);
        } else {
            // The retry delay applies only to jobs that are waiting. The next job starts immediately.
            placement.state = PlacementState::Failed;
            placement.failures = 0;
            placement.not_before_ms = 0;
        }
        placement.last_error = Some(failure.message.clone());
        self.reserve(model, node, 0);
        self.mark(model);
    }

    /// Abandons the running task if no live job needs it any more. The planner revokes it on the node.
    pub(super) fn release_placement(&mut self, model: &ModelRef, node: &NodeId) {
        let waited_for = self
            .state
            .live_jobs_of(model)
            .any(|(_, job)| job.position(node).is_some());
        let record = self.state.data.models.get_mut(model).filter(|_| !waited_for);
        if let Some(placement) = record.and_then(|r| r.make_mut().artifact.placements.get_mut(node)) {
            // The next job starts without a retry delay.
            placement.failures = 0;
            placement.not_before_ms = 0;
        }
        let Some(artifact) = self.state.artifact(model) else {
            return;
        };
        let Some(placement) = artifact
            .placements
            .get(node)
            .filter(|p| p.state == PlacementState::Acquiring)
        else {
            return;
        };
        if self.state.is_wanted(model, node, placement) {
            return;
        }
        self.abandon_task(model, node);
    }

    fn abandon_task(&mut self, model: &ModelRef, node: &NodeId) {
        self.artifact_mut(model).end_download(node);
        self.set_sources(model, node, None);
        self.placement_mut(model, node).state = PlacementState::Planned;
        self.reserve(model, node, 0);
    }

    /// An extra seed gets its share with its task. So if the download moves to the sources of `next`, those tasks start again.
    fn restart_extra_seeds(&mut self, model: &ModelRef, next: &JobId) {
        let (state, placements) = (&*self.state, &self.state.data.models[model].artifact.placements);
        let sources = |id| state.job(id).map(|job| job.sources);
        let downloads = placements
            .values()
            .filter_map(|p| Some((p.fence, p.job.as_ref()?)));
        let Some((_, last)) = downloads
            .max()
            .filter(|(_, last)| sources(*last) != sources(next))
        else {
            return;
        };
        let options = [last, next].into_iter().filter_map(|id| state.job_options(id));
        let seeds = options
            .filter(|it| it.extra_seeds > 0)
            .flat_map(|it| &it.spare_seeds);
        let is_running = |seed: &&NodeId| {
            placements
                .get(*seed)
                .is_some_and(|p| p.state == PlacementState::Acquiring)
        };
        for seed in Vec::from_iter(seeds.filter(is_running).cloned()) {
            self.abandon_task(model, &seed);
        }
    }

    /// Sets the source list that the placement's download reads, and keeps a reference to that blob meanwhile.
    fn set_sources(&mut self, model: &ModelRef, node: &NodeId, sources: Option<Digest>) {
        let before = std::mem::replace(&mut self.placement_mut(model, node).sources, sources);
        if let Some(sources) = sources {
            self.state.index.refer(sources);
        }
        if let Some(before) = before {
            self.release(&before);
        }
    }
}

/// Why a download's seal is refused.
fn refuse_seal(artifact: &Artifact, seal: &Seal, node: &NodeId) -> Option<Failure> {
    if seal.block_size_bytes != artifact.block_size_bytes || seal.algorithm != artifact.algorithm {
        return Some(Failure {
            code: "seal_mismatch".into(),
            message: format!(
                "node {node} computed its digests over blocks of {} bytes with {}, ordered were {} and {}; is it of another version?",
                seal.block_size_bytes,
                seal.algorithm.name(),
                artifact.block_size_bytes,
                artifact.algorithm.name()
            ),
            retryable: false,
        });
    }
    match artifact.seal {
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

impl Placement {
    pub(super) fn new(incarnation: u64) -> Self {
        Self {
            incarnation,
            state: PlacementState::Planned,
            fence: Fence::default(),
            kind: TaskKind::Replicate,
            job: None,
            sources: None,
            whole: false,
            failures: 0,
            not_before_ms: 0,
            reserved_bytes: 0,
            authorised_ms: 0,
            local_path: None,
            checksum_verified: false,
            last_error: None,
        }
    }
}
