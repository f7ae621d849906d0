//! Starts and stops attempts, as the leader decides.

use super::{Apply, stale};
use crate::{
    Failure, Fence, MAX_AUTHORISE_NODES, Placement, ReplicateTo, Reply, ReportId, TaskKind, log::StopReason,
};
use mooncake_proto::{
    api::{NodeStatus, PlacementState, WarningCode},
    digest::Digest,
    ids::{JobId, ModelRef, NodeId},
};

impl Apply<'_> {
    pub(crate) fn placement_mut(&mut self, model: &ModelRef, node: &NodeId) -> &mut Placement {
        self.model_version_mut(model)
            .placements
            .get_mut(node)
            .expect("the caller found the placement")
    }

    /// Every change of a placement's state goes through here, which keeps the index current.
    pub(super) fn set_placement_state(&mut self, model: &ModelRef, node: &NodeId, state: PlacementState) {
        self.placement_mut(model, node).state = state;
        self.state.index.set_placement(model, node, state);
    }

    /// Checks that the model version's generation and next attempt number are still those that the proposer saw.
    fn check_attempt(&self, model: &ModelRef, generation: u64, attempt: u64) -> Result<(), Reply> {
        let Some(version) = self.state.model_version(model) else {
            return Err(stale("there is no such artifact"));
        };
        if version.generation != generation {
            return Err(stale(format!(
                "the artifact's generation is {}, not {generation}",
                version.generation
            )));
        }
        if version.attempts + 1 != attempt {
            return Err(stale(format!(
                "the next attempt is {}, not {attempt}",
                version.attempts + 1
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
        let version = &self.state.data.models[model].version;
        if let Some(other) = &version.acquiring {
            return stale(format!("a download runs on {other}"));
        }
        if self.state.is_available(version) {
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
        self.model_version_mut(model).acquiring = Some(node.clone());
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
        let version = &self.state.data.models[model].version;
        if !self.state.is_available(version) {
            return Err(stale(
                "no live node holds the model, so the job's seed downloads it",
            ));
        }
        if !self.is_up(node, incarnation) || self.state.is_deleting(model, node) {
            return Err(stale(
                "the node is not up as this incarnation, or is deleting its copy",
            ));
        }
        if version
            .placements
            .get(node)
            .is_some_and(|p| p.whole || p.is_downloading())
        {
            return Err(stale("the node has the model, or is downloading it"));
        }
        self.model_version_mut(model)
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
            // The attempt number is consumed even if the node is skipped, so that a duplicate of this entry is stale.
            self.model_version_mut(model).attempts = attempt;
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

    /// Whether a live job waits for a copy on this node, and the node is not already fetching, holding or deleting one.
    fn wants_copy(&self, model: &ModelRef, node: &NodeId) -> bool {
        let version = &self.state.data.models[model].version;
        let idle = version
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
        let version = self.model_version_mut(model);
        version.attempts = attempt;
        let placement = version
            .placements
            .entry(node.clone())
            .or_insert_with(|| Placement::new(incarnation));
        placement.fence = fence;
        placement.kind = kind;
        placement.job = job;
        placement.whole &= kind == TaskKind::Replicate;
        placement.authorised_ms = now;
        placement.last_error = None;
        self.set_placement_state(model, node, PlacementState::Acquiring);
        self.reserve(model, node, 0);
        self.set_sources(model, node, sources);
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
                self.end_attempt(model, node, &failure, Some(0));
            }
            _ => self.reserve(model, node, reserve_bytes),
        }
    }

    pub(super) fn reserve(&mut self, model: &ModelRef, node: &NodeId, bytes: u64) {
        let placement = self.placement_mut(model, node);
        placement.reserved_bytes = bytes;
        let authorised_ms = placement.authorised_ms;
        self.state
            .index
            .set_reservation(model, node, authorised_ms, bytes);
    }

    pub(crate) fn stop_task(
        &mut self,
        report: &ReportId,
        reason: StopReason,
        source_pause_ms: u64,
    ) -> Result<(), Reply> {
        let placement = self.check_running(report)?.clone();
        let (model, node) = (&report.model, &report.node);
        match reason {
            // A preempted task queues again like one that has never started, so reset its failure count.
            StopReason::Preempted => self.placement_mut(model, node).failures = 0,
            StopReason::SourceStalled if placement.sources.is_none() => return Ok(()),
            StopReason::SourceStalled => {
                for id in self.live_jobs(model) {
                    if self.state.is_download_of(&id, node, &placement) {
                        self.job_record(&id).note_failed_download(placement.fence.attempt);
                    }
                }
            }
        }
        self.pause_sources(model, placement.sources, source_pause_ms);
        self.abandon_task(model, node);
        self.mark(model);
        Ok(())
    }

    /// For `pause_ms`, keeps the model's live jobs from reading these sources, even with a different URL signature.
    pub(super) fn pause_sources(&mut self, model: &ModelRef, sources: Option<Digest>, pause_ms: u64) {
        let Some(sources) = sources.filter(|_| pause_ms > 0) else {
            return;
        };
        let end_ms = self.now.saturating_add(pause_ms);
        for id in self.live_jobs(model) {
            if self
                .state
                .share_pauses(&self.state.data.jobs[&id].job.sources, &sources)
            {
                self.job_record(&id).source_paused_until_ms = end_ms;
            }
        }
    }

    /// Abandons the running task if no live job needs it any more. The planner revokes it on the node.
    pub(super) fn release_placement(&mut self, model: &ModelRef, node: &NodeId) {
        let waited_for = self
            .state
            .live_jobs_of(model)
            .any(|(_, job)| job.position(node).is_some());
        let record = self.state.data.models.get_mut(model).filter(|_| !waited_for);
        if let Some(placement) = record.and_then(|r| r.make_mut().version.placements.get_mut(node)) {
            // The next job starts without a retry delay.
            placement.failures = 0;
            placement.not_before_ms = 0;
        }
        let Some(version) = self.state.model_version(model) else {
            return;
        };
        let Some(placement) = version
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
        self.model_version_mut(model).end_download(node);
        self.set_sources(model, node, None);
        self.set_placement_state(model, node, PlacementState::Planned);
        self.reserve(model, node, 0);
    }

    /// Restarts the extra seeds' tasks if the download moves to the sources of job `next`. That is needed because an
    /// extra seed gets its share of the source with its task assignment.
    fn restart_extra_seeds(&mut self, model: &ModelRef, next: &JobId) {
        let (state, placements) = (&*self.state, &self.state.data.models[model].version.placements);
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
    pub(super) fn set_sources(&mut self, model: &ModelRef, node: &NodeId, sources: Option<Digest>) {
        let before = std::mem::replace(&mut self.placement_mut(model, node).sources, sources);
        if let Some(sources) = sources {
            self.state.index.refer(sources);
        }
        if let Some(before) = before {
            self.release(&before);
        }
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
