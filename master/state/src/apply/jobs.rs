//! Jobs: creation, evaluation, their ends.

use super::Apply;
use super::blobs::Resolved;
use crate::{
    Cause, JobOptions, Provenance, Purpose, State,
    bytes::Shared,
    command::{CreateJob, Reply},
    rules::{self, JobFacts},
    types::{Artifact, Job, TaskKind, View},
};
use mooncake_proto::{
    api::{JobStatus, NodeStatus, PlacementState},
    ids::{JobId, ModelRef, NodeId},
    manifest::{BLOCK_SIZE_RANGE, MAX_TARGETS, Manifest, PRIORITY_RANGE, Sources},
};
use std::collections::{BTreeMap, BTreeSet};

/// Most jobs that are not finished: each costs every plan some work, and every master some kilobytes.
const MAX_LIVE_JOBS: usize = 10_000;
/// Most bytes of manifests and source lists that are kept. A manifest takes a few kilobytes, unless it names a million
/// objects one by one: there is room for dozens of those.
const MAX_KEPT_BLOB_BYTES: u64 = 2 << 30;

impl Apply<'_> {
    pub(super) fn create_job(&mut self, create: &CreateJob, priority: i8, options: &JobOptions) -> Reply {
        self.create_job_for(Purpose::Requested, None, create, priority, options)
    }

    /// `pin` is set if the planner starts the job for that pin.
    pub(super) fn create_job_for(
        &mut self,
        purpose: Purpose,
        pin: Option<&str>,
        create: &CreateJob,
        priority: i8,
        options: &JobOptions,
    ) -> Reply {
        if let Some(job) = self.state.job(&create.job) {
            return match job.request_digest == create.request_digest {
                true => Reply::Job { created: false },
                false => Reply::JobConflict,
            };
        }
        if let Some(past) = self.state.past_job(&create.job) {
            return match past.request_digest == create.request_digest {
                true => Reply::JobForgotten,
                false => Reply::JobConflict,
            };
        }
        if !PRIORITY_RANGE.contains(&priority) {
            let detail = "the priority is out of range".into();
            return Reply::Invalid { detail };
        }
        let checked = self
            .check_create(create)
            .and_then(|()| self.check_options(create, options));
        let room = match purpose {
            Purpose::Requested | Purpose::Pull => self.check_room(),
            // The planner bounds these, and they add no manifest.
            Purpose::Repair | Purpose::Drain => Ok(()),
        };
        if let Err(reply) = checked.and(room) {
            return reply;
        }
        let blobs = match self.create_blobs(create) {
            Ok(blobs) => blobs,
            Err(reply) => return reply,
        };
        let (manifest, (manifest_digest, manifest_bytes), (sources, sources_bytes)) = blobs;
        if let Some(detail) = self.state.pin_conflict(&create.model, manifest_digest, None) {
            return Reply::ArtifactConflict { detail };
        }
        let is_known = self
            .state
            .artifact(&create.model)
            .is_some_and(|known| known.manifest == manifest_digest);
        match self.state.artifact(&create.model) {
            Some(_) if is_known => {}
            Some(artifact) => {
                if let Some(detail) = self.state.content_conflict(&create.model, artifact) {
                    return Reply::ArtifactConflict { detail };
                }
                self.put_artifact(
                    &manifest,
                    (manifest_digest, manifest_bytes),
                    create.block_size_bytes,
                    create.algorithm,
                );
            }
            None => self.put_artifact(
                &manifest,
                (manifest_digest, manifest_bytes),
                create.block_size_bytes,
                create.algorithm,
            ),
        }
        self.refer(sources, &sources_bytes);
        if options.generation.is_none() {
            self.break_promises(&create.model);
        }
        self.insert_job(create, priority, &manifest, manifest_digest, sources);
        self.record_job(&create.job, pin, options.generation.is_some());
        if *options != JobOptions::default() {
            self.state
                .data
                .lifecycle
                .options
                .insert(create.job.clone(), options.clone());
        }
        if self.state.has_lifecycle() && options.generation.is_none() {
            self.note_source(&create.job);
            if purpose == Purpose::Requested && pin.is_none() {
                self.charge(&create.model, is_known);
            }
            match purpose {
                Purpose::Pull if is_known => {}
                Purpose::Pull => self.set_provenance(&create.model, Some(Provenance::Pulled)),
                _ => self.set_provenance(&create.model, None),
            }
        }
        match purpose {
            Purpose::Drain => self.version_moved(&create.model),
            _ => self.add_version(&create.model),
        }
        Reply::Job { created: true }
    }

    /// What a valid request satisfies and what the cluster must know.
    fn check_create(&self, create: &CreateJob) -> Result<(), Reply> {
        let invalid = |detail: &str| {
            Err(Reply::Invalid {
                detail: detail.into(),
            })
        };
        if create.targets.is_empty() || create.targets.len() > MAX_TARGETS {
            return invalid("a job has at least one target, and no more than the limit");
        }
        let mut seen = BTreeSet::new();
        if !create.targets.iter().all(|t| seen.insert(t)) {
            return invalid("a target is named twice");
        }
        if create.max_attempts == 0 {
            return invalid("max_attempts is 0");
        }
        if !create.block_size_bytes.is_power_of_two() || !BLOCK_SIZE_RANGE.contains(&create.block_size_bytes)
        {
            return invalid("the block size is out of range");
        }
        seen.insert(&create.seed);
        let unknown: Vec<NodeId> = seen
            .into_iter()
            .filter(|n| self.state.node(n).is_none())
            .cloned()
            .collect();
        if !unknown.is_empty() {
            return Err(Reply::UnknownNodes(unknown));
        }
        Ok(())
    }

    /// What the cluster holds must fit into every master's memory, and into a snapshot.
    fn check_room(&self) -> Result<(), Reply> {
        let live = self.state.data.jobs.len() - self.state.index.terminal.len();
        if live >= MAX_LIVE_JOBS {
            let detail =
                format!("{live} jobs are not finished yet, which is the limit; wait for some to end");
            return Err(Reply::Overloaded { detail });
        }
        self.check_blob_room()
    }

    pub(super) fn check_blob_room(&self) -> Result<(), Reply> {
        let blob_bytes = self.state.index.blob_bytes;
        if blob_bytes > MAX_KEPT_BLOB_BYTES {
            let detail = format!(
                "the manifests of {} model versions take {blob_bytes} bytes, above the limit of {MAX_KEPT_BLOB_BYTES}; larger chunks, or object ids that are derived from the prefix, make smaller manifests",
                self.state.data.artifacts.len()
            );
            return Err(Reply::Overloaded { detail });
        }
        Ok(())
    }

    /// The manifest, its encoding and that of the sources, each with its digest.
    fn create_blobs(&self, create: &CreateJob) -> Result<(Manifest, Resolved, Resolved), Reply> {
        let (manifest_digest, manifest_bytes) = self.resolve(&create.manifest)?;
        let (sources_digest, sources_bytes) = self.resolve(&create.sources)?;
        let manifest = Manifest::decode(&manifest_bytes).map_err(|e| Reply::Invalid {
            detail: format!("the manifest cannot be read: {e}"),
        })?;
        let sources = Sources::decode(&sources_bytes).map_err(|e| Reply::Invalid {
            detail: format!("the sources cannot be read: {e}"),
        })?;
        if manifest.model != create.model || sources.0.len() != manifest.files.len() {
            let detail = "manifest, sources and model do not belong together".into();
            return Err(Reply::Invalid { detail });
        }
        Ok((
            manifest,
            (manifest_digest, manifest_bytes),
            (sources_digest, sources_bytes),
        ))
    }

    /// A new artifact, or a new generation of one that was never sealed and that nobody wants.
    pub(super) fn put_artifact(
        &mut self,
        manifest: &Manifest,
        (digest, bytes): Resolved,
        block_size_bytes: u32,
        algorithm: mooncake_proto::digest::Algorithm,
    ) {
        let model = &manifest.model;
        let (mut generation, mut attempts) =
            (self.state.data.floor_generation, self.state.data.floor_attempt);
        if let Some(old) = self.state.data.artifacts.remove(model) {
            generation = generation.max(old.generation);
            attempts = attempts.max(old.attempts);
            for node in old.placements.keys() {
                self.state.index.remove_placement(model, node);
            }
            if let Some(at) = old.unwanted_since_ms {
                self.state.index.unwanted.remove(&(at, model.clone()));
            }
            self.release(&old.manifest);
            self.set_origin(model, None);
            self.state.data.access.downloads.remove(model);
            self.state.data.rollouts.faults.remove(model);
            self.state.data.pushed.remove(model);
        }
        self.recall_version(digest);
        self.refer(digest, &bytes);
        let artifact = Artifact {
            generation: generation + 1,
            manifest: digest,
            total_size_bytes: manifest.total_size_bytes,
            files: manifest.files.len() as u64,
            objects: manifest.object_count(),
            block_size_bytes,
            algorithm,
            attempts,
            seal: None,
            acquiring: None,
            placements: BTreeMap::new(),
            unwanted_since_ms: None,
        };
        self.state
            .data
            .artifacts
            .insert(model.clone(), Shared::new(artifact));
    }

    fn insert_job(
        &mut self,
        create: &CreateJob,
        priority: i8,
        manifest: &Manifest,
        manifest_digest: mooncake_proto::digest::Digest,
        sources: mooncake_proto::digest::Digest,
    ) {
        let now = self.now;
        let artifact = &self.state.data.artifacts[&create.model];
        let mut job = Job {
            request_digest: create.request_digest,
            model: create.model.clone(),
            generation: artifact.generation,
            manifest: manifest_digest,
            sources,
            seed: create.seed.clone(),
            targets: create.targets.clone(),
            target_replica_count: create.target_replica_count,
            max_attempts: create.max_attempts,
            deadline_ms: create.deadline_ms,
            warnings: create.warnings.clone(),
            total_size_bytes: manifest.total_size_bytes,
            objects: manifest.object_count(),
            status: JobStatus::Planned,
            last_error: None,
            transitions: BTreeMap::from([(JobStatus::Planned, now)]),
            seeded: false,
            views: Vec::new(),
            version: self.index,
            priority,
        };
        let views = create.targets.len() + usize::from(!create.targets.contains(&create.seed));
        job.views = vec![View::new(now); views];
        // `refer` was called for the sources: the index must not count them twice.
        self.state.index.add_job(&create.job, &job);
        self.state.index.release(&sources);
        self.state.data.jobs.insert(create.job.clone(), Shared::new(job));
        self.set_unwanted_since(&create.model, None);
        self.touch(&create.job);
        self.join_placements(&create.job);
        // A job that joins a staged model changes nothing for its other jobs. Older masters evaluate them regardless.
        let is_staged = self.state.is_available(&self.state.data.artifacts[&create.model]);
        if is_staged
            && create.targets.contains(&create.seed)
            && self.state.cluster_version() >= crate::REBUILD_CLUSTER_VERSION
        {
            self.joined.push(create.job.clone());
        } else {
            self.mark(&create.model);
        }
    }

    /// The new job sees what is there already: copies that are staged, tasks that run, nodes that are down.
    fn join_placements(&mut self, id: &JobId) {
        let job = self.state.data.jobs[id].clone();
        for node in job.nodes() {
            let record = &self.state.data.nodes[node];
            if record.status == NodeStatus::Down {
                let reason = record.reason.clone().unwrap_or_default();
                let message =
                    format!("node {node} is down: {reason}; bring it back, then create another job");
                self.fail_view(id, node, &message, None);
                continue;
            }
            let artifact = &self.state.data.artifacts[&job.model];
            let Some(placement) = artifact
                .placements
                .get(node)
                .filter(|p| p.incarnation == record.incarnation)
            else {
                continue;
            };
            let placement = placement.clone();
            match placement.state {
                // The node checks its copy first: see `Operation::ConfirmCopy`.
                PlacementState::Staged if self.state.has_lifecycle() => {}
                PlacementState::Staged => self.count_staged(id, node),
                PlacementState::Acquiring => {
                    self.begin_view(id, node, placement.fence.attempt, placement.kind)
                }
                PlacementState::Planned | PlacementState::Failed => {}
            }
        }
    }

    /// An attempt runs for this view.
    pub(super) fn begin_view(&mut self, id: &JobId, node: &NodeId, attempt: u64, kind: TaskKind) {
        let now = self.now;
        let job = &self.state.data.jobs[id];
        let Some(at) = job
            .position(node)
            .filter(|at| job.is_live() && !job.views[*at].is_finished())
        else {
            return;
        };
        let view = &mut self.job_mut(id).views[at];
        view.state = PlacementState::Acquiring;
        view.acquiring_ms.get_or_insert(now);
        view.attempt = attempt;
        view.kind = Some(kind);
        view.acquired = false;
        self.touch(id);
    }

    /// Freezes a view as staged or failed. A state passed through is recorded with the same time. Returns its
    /// number, unless it was frozen before.
    pub(super) fn finish_view(
        &mut self,
        id: &JobId,
        node: &NodeId,
        state: PlacementState,
        with: impl FnOnce(&mut View),
    ) -> Option<usize> {
        debug_assert!(matches!(state, PlacementState::Staged | PlacementState::Failed));
        let now = self.now;
        let job = &self.state.data.jobs[id];
        let at = job
            .position(node)
            .filter(|at| job.is_live() && !job.views[*at].is_finished())?;
        let view = &mut self.job_mut(id).views[at];
        if state == PlacementState::Staged {
            view.acquiring_ms.get_or_insert(now);
            view.last_error = None;
        }
        view.state = state;
        view.finished_ms = Some(now);
        with(view);
        if state == PlacementState::Staged {
            self.state.set_cause(id, Some(node), None);
        }
        self.touch(id);
        Some(at)
    }

    /// Replaces the error of the job's view number `at`, together with its cause.
    pub(super) fn set_error(&mut self, id: &JobId, at: usize, error: &str, cause: Option<&Cause>) {
        let job = self.job_mut(id);
        job.views[at].last_error = Some(error.to_owned());
        let node = job.targets.get(at).unwrap_or(&job.seed).clone();
        self.state.set_cause(id, Some(&node), cause);
    }

    pub(super) fn fail_view(&mut self, id: &JobId, node: &NodeId, error: &str, cause: Option<&Cause>) {
        if let Some(at) = self.finish_view(id, node, PlacementState::Failed, |_| {}) {
            self.set_error(id, at, error, cause);
        }
    }

    /// Draws the conclusions for live jobs of an artifact, after its placements or nodes changed.
    pub(super) fn evaluate(&mut self, model: &ModelRef, jobs: Vec<JobId>) {
        let Some(artifact) = self.state.artifact(model) else {
            return;
        };
        let available = self.state.is_available(artifact);
        let acquiring = artifact.acquiring.clone();
        for id in jobs {
            if available && !self.state.data.jobs[&id].seeded {
                let job = self.job_mut(&id);
                job.seeded = true;
                // A copy that runs on a seed beside the targets (another job had asked for it) is wanted no more.
                let seed = job.seed.clone();
                self.release_placement(model, &seed);
            }
            // Not a clone, which would make the next change copy the job: most jobs do not change.
            let job = &self.state.data.jobs[&id];
            let seeded = job.seeded;
            let follows = acquiring.as_ref().is_some_and(|node| *node != job.seed);
            // Without a copy to take from and without a seed to make one, nothing can go on.
            let lost = seeded && !available && acquiring.is_none() && self.is_down(&job.seed);
            if lost {
                let error = format!(
                    "no live node holds the model any more, and the seed {} is down: bring one of them back, then create another job",
                    job.seed
                );
                self.fail_job(&id, &error, None);
                continue;
            }
            let requested: Vec<_> = job.views[..job.targets.len()].iter().map(|v| v.state).collect();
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

    fn is_down(&self, node: &NodeId) -> bool {
        self.state.node(node).is_none_or(|n| n.status == NodeStatus::Down)
    }

    /// Fails a live job for a reason that is not a placement's.
    pub(super) fn fail_job(&mut self, id: &JobId, error: &str, cause: Option<&Cause>) {
        let nodes: Vec<NodeId> = self.state.data.jobs[id].nodes().cloned().collect();
        for node in nodes {
            self.fail_view(id, &node, error, cause);
        }
        self.end_or_advance(id, JobStatus::Failed, Some((error.to_owned(), cause.cloned())));
    }

    /// Placements that had begun have failed; those that had not stay `planned` and say why.
    fn stop_views(&mut self, id: &JobId, reason: &str, cause: Option<&Cause>) {
        let job = &self.state.data.jobs[id];
        let views: Vec<_> = job
            .nodes()
            .cloned()
            .zip(job.views.iter().map(|v| v.state))
            .collect();
        for (at, (node, state)) in views.iter().enumerate() {
            match state {
                PlacementState::Acquiring => self.fail_view(id, node, reason, cause),
                PlacementState::Planned => self.set_error(id, at, &format!("not started: {reason}"), cause),
                PlacementState::Staged | PlacementState::Failed => {}
            }
        }
    }

    /// Moves a job along the RFC's diagram; a terminal status lets go of what it wanted.
    fn end_or_advance(&mut self, id: &JobId, next: JobStatus, error: Option<(String, Option<Cause>)>) {
        let now = self.now;
        let job = &self.state.data.jobs[id];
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
            self.state.set_cause(id, None, cause.as_ref());
        }
        self.touch(id);
        if next.is_terminal() {
            self.ended(id);
        }
    }

    /// A job has just become terminal.
    fn ended(&mut self, id: &JobId) {
        let job = self.state.data.jobs[id].clone();
        self.state.index.end_job(id, &job);
        self.release(&job.sources);
        if !self.state.index.live_by_model.contains_key(&job.model) {
            let now = self.now;
            self.set_unwanted_since(&job.model, Some(now));
        }
        let acquiring = self.state.artifact(&job.model).and_then(|a| a.acquiring.clone());
        for node in job.nodes().chain(acquiring.as_ref()) {
            self.release_placement(&job.model, node);
        }
        self.mark(&job.model);
    }

    fn set_unwanted_since(&mut self, model: &ModelRef, since: Option<u64>) {
        let Some(artifact) = self.state.data.artifacts.get_mut(model) else {
            return;
        };
        let before = std::mem::replace(&mut artifact.make_mut().unwanted_since_ms, since);
        let artifact = &self.state.data.artifacts[model];
        self.state.index.set_unwanted(model, before, artifact);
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
        let views = &mut self.job_mut(id).views;
        for (at, bytes) in progress {
            // What a reader saw live just before is what stays: only what runs is shown live.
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

    /// Deadlines.
    pub(super) fn tick(&mut self, causes: &[(JobId, String)]) -> Reply {
        while let Some((at, id)) = self.state.index.deadlines.get_min().cloned() {
            if at > self.now {
                break;
            }
            let job = &self.state.data.jobs[&id];
            let after_s = at.saturating_sub(job.created_ms()) / 1000;
            let error = format!("the deadline of {after_s} s passed before every placement was staged");
            self.fail_job(&id, &error, None);
            // Not on the placements: it is about one of them.
            if let Some((_, cause)) = causes.iter().find(|(job, _)| *job == id) {
                self.job_mut(&id).last_error = Some(format!("{error}; {cause}"));
            }
        }
        Reply::Done
    }
}

impl State {
    /// Why other content under this key is refused; `None`: the old content is replaced.
    pub(crate) fn content_conflict(&self, model: &ModelRef, artifact: &Artifact) -> Option<String> {
        if artifact.seal.is_some() {
            return Some(format!(
                "{model} is sealed with other content (manifest {}); use another revision, or delete the model first",
                artifact.manifest
            ));
        }
        let (job, _) = self.live_jobs_of(model).next()?;
        Some(format!(
            "job {job} is distributing {model} with other content (manifest {}); wait for it or cancel it",
            artifact.manifest
        ))
    }
}

/// The job's error when placements failed: the first by name, the others by number.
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
