//! Checks requests for jobs, and creates them.

use super::{Apply, blobs::Resolved};
use crate::{
    CreateJob, Job, JobIntent, JobOptions, Provenance, Purpose, Reply, View,
    bytes::Shared,
    job::{Creator, JobRecord, Owner},
    log::{ExtraDigests, JobRequest},
};
use mooncake_proto::{
    api::{JobStatus, NodeStatus, PlacementState, WarningCode},
    digest::Digest,
    ids::{JobId, NodeId},
    manifest::{BLOCK_SIZE_RANGE, Checksum, MAX_TARGETS, Manifest, PRIORITY_RANGE, Sources},
};
use std::collections::{BTreeMap, BTreeSet};

/// The most unfinished jobs. Each adds work to every planning round, and takes some kilobytes on every master.
const MAX_LIVE_JOBS: usize = 10_000;

impl Apply<'_> {
    pub(super) fn create_requested_job(&mut self, request: &JobRequest) -> Reply {
        let JobRequest { create, intent, .. } = request;
        let (id, model) = (&create.job, &create.model);
        if let Err(reply) = self.check_listing(request.naming.as_ref()) {
            return reply;
        }
        let was_sealed = self.state.is_sealed(model);
        // A push for a pin does not protect its version: if the caller never updates the pin, the version can be evicted.
        let provenance = request.push_pin.as_ref().map(|pin| {
            match was_sealed || self.state.live_jobs_of(model).next().is_some() {
                true => self.state.provenance(model).cloned(),
                false => Some(Provenance::Superseded(pin.clone())),
            }
        });
        let reply = self.create_job(intent.purpose, None, create, request.priority, &request.options);
        if reply != (Reply::Job { created: true }) {
            return reply;
        }
        self.job_record(id).intent = Some(intent.clone()).filter(|intent| *intent != JobIntent::default());
        if self.state.is_request(id) {
            self.note_request(model);
        }
        if let Some(naming) = &request.naming {
            self.describe(model, naming);
            self.note_listing(model, request.listing.as_ref());
            self.claim(model, &naming.name, true);
        }
        let job = &self.state.data.jobs[id].job;
        self.note_listed(model, (job.manifest, job.sources), request.listed.as_ref());
        if request.is_push && !was_sealed {
            self.model_record(model).is_pushed = true;
            self.state.index.pushed.insert(model.clone());
        }
        if let Some(provenance) = provenance {
            self.set_provenance(model, provenance);
            if let Some(creator) = &mut self.job_record(id).creator {
                creator.pin.clone_from(&request.push_pin);
            }
        }
        reply
    }

    /// `pin` is set if the planner starts the job for that pin.
    pub(super) fn create_job(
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
            // The planner limits the number of repairs and drains itself, and they add no manifest.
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
        let known = self.state.model_version(&create.model);
        let is_known = known.is_some_and(|known| known.manifest == manifest_digest);
        if !is_known {
            if let Some(detail) = known.and_then(|other| self.state.content_conflict(&create.model, other)) {
                return Reply::ArtifactConflict { detail };
            }
            self.put_model_version(
                &manifest,
                (manifest_digest, manifest_bytes),
                create.block_size_bytes,
                create.algorithm,
            );
            self.model_record(&create.model).created_ms = self.state.has_safe_defaults().then_some(self.now);
        }
        if self.state.has_outcomes() && self.state.data.models[&create.model].extra_digests.is_none() {
            let labels = manifest.extra_digests().map(|digest| digest.is_labeled);
            if let Some(all_labeled) = labels.reduce(|a, b| a && b) {
                self.model_record(&create.model).extra_digests =
                    Some(ExtraDigests::Unchecked { all_labeled });
            }
        }
        self.note_unknown_digests(&create.model, &manifest);
        self.refer(sources, &sources_bytes);
        if options.generation.is_none() {
            self.break_promises(&create.model);
        }
        let history = self.state.download_history(create, sources);
        self.insert_job(create, priority, &manifest, manifest_digest, sources);
        let most_bytes = self.state.has_scheduling().then(Default::default);
        let record = self.job_record(&create.job);
        (record.last_failed_download, record.source_paused_until_ms) = history;
        record.most_bytes = most_bytes;
        if self.state.has_access() {
            self.record_creator(&create.job, pin, options.generation.is_some());
        }
        self.job_record(&create.job).options =
            Some(options.clone()).filter(|it| *it != JobOptions::default());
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

    /// Validates the request, and checks that its nodes are registered.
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

    /// Refuses a job that lost a race with a deletion or a drain.
    fn check_options(&self, create: &CreateJob, options: &JobOptions) -> Result<(), Reply> {
        let version = self.state.model_version(&create.model);
        let has_copy = |node| version.is_some_and(|a| a.placements.contains_key(node));
        if (options.generation.is_some() && options.generation != version.map(|a| a.generation))
            || (options.existing_copies && !create.targets.iter().all(has_copy))
        {
            return Err(Reply::ModelNotFound);
        }
        match create.targets.iter().find(|node| self.state.is_draining(node)) {
            Some(node) if !options.existing_copies => Err(Reply::NodeDraining(node.clone())),
            _ => Ok(()),
        }
    }

    /// Refuses a job beyond the limits that let the state fit into every master's memory and into a snapshot.
    fn check_room(&self) -> Result<(), Reply> {
        let live = self.state.data.jobs.len() - self.state.index.terminal.len();
        if live >= MAX_LIVE_JOBS {
            let detail =
                format!("{live} jobs are not finished yet, which is the limit; wait for some to end");
            return Err(Reply::Overloaded { detail });
        }
        self.check_blob_room()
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

    fn insert_job(
        &mut self,
        create: &CreateJob,
        priority: i8,
        manifest: &Manifest,
        manifest_digest: Digest,
        sources: Digest,
    ) {
        let now = self.now;
        let version = &self.state.data.models[&create.model].version;
        let mut job = Job {
            request_digest: create.request_digest,
            model: create.model.clone(),
            generation: version.generation,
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
        // `refer` was already called for the sources, so release the second reference that `add_job` takes.
        self.state.index.add_job(&create.job, &job);
        self.state.index.release(&sources);
        self.state
            .data
            .jobs
            .insert(create.job.clone(), Shared::new(JobRecord::new(job)));
        self.set_unwanted_since(&create.model, None);
        self.touch(&create.job);
        self.join_placements(&create.job);
        // A job that joins an already staged model changes nothing for that model's other jobs, so evaluate only the
        // new job. Earlier cluster versions evaluate them all.
        let is_staged = self
            .state
            .is_available(&self.state.data.models[&create.model].version);
        if is_staged
            && create.targets.contains(&create.seed)
            && self.state.cluster_version() >= crate::history::versions::REBUILD_CLUSTER_VERSION
        {
            self.joined.push(create.job.clone());
        } else {
            self.mark(&create.model);
        }
    }

    /// Initializes a new job's views from the staged copies, the running tasks and the nodes that are down.
    fn join_placements(&mut self, id: &JobId) {
        let job = &self.state.data.jobs[id].clone().job;
        for node in job.nodes() {
            let record = &self.state.data.nodes[node].node;
            if record.status == NodeStatus::Down {
                let reason = record.reason.clone().unwrap_or_default();
                let message =
                    format!("node {node} is down: {reason}; bring it back, then create another job");
                self.fail_view(id, node, &message, None);
                continue;
            }
            let version = &self.state.data.models[&job.model].version;
            let Some(placement) = version
                .placements
                .get(node)
                .filter(|p| p.incarnation == record.incarnation)
            else {
                continue;
            };
            let placement = placement.clone();
            match placement.state {
                // The node checks its copy first: see `Mutation::ConfirmCopy`.
                PlacementState::Staged if self.state.has_lifecycle() => {}
                PlacementState::Staged => self.count_staged(id, node),
                PlacementState::Acquiring => {
                    self.begin_view(id, node, placement.fence.attempt, placement.kind)
                }
                PlacementState::Planned | PlacementState::Failed => {}
            }
        }
    }

    /// Records who created the job, and the scope of its sources. `is_derived` means that the job reuses an earlier
    /// request's sources.
    fn record_creator(&mut self, id: &JobId, pin: Option<&str>, is_derived: bool) {
        let by = self.author.as_ref().map(|author| author.name.clone());
        let scope = self.author.as_ref().and_then(|author| author.scope.clone());
        let owner = self
            .team
            .clone()
            .map(Owner::Team)
            .or(scope.clone().map(Owner::Models));
        let owner = owner.filter(|_| self.state.has_teams());
        let record = self.job_record(id);
        (record.creator, record.owner) = (
            Some(Creator {
                by,
                pin: pin.map(str::to_owned),
            }),
            owner,
        );
        let (model, sources) = (record.job.model.clone(), record.job.sources);
        let mut scopes = std::mem::take(&mut self.model_record(&model).source_scopes);
        scopes.retain(|sources, _| self.state.blob(sources).is_some());
        let is_origin = self.state.origin_sources(&model) == Some(sources);
        match scope {
            Some(scope) if !is_derived => drop(scopes.insert(sources, scope)),
            // A source list that was pruned and stored again has lost its scope, so record one. The model's origin
            // always keeps its own.
            Some(scope) if !is_origin => drop(scopes.entry(sources).or_insert(scope)),
            None if !is_derived => drop(scopes.remove(&sources)),
            _ => {}
        }
        self.model_record(&model).source_scopes = scopes;
    }

    pub(super) fn note_unknown_digests(
        &mut self,
        model: &mooncake_proto::ids::ModelRef,
        manifest: &Manifest,
    ) {
        let is_unknown = match self.state.has_guards() {
            true => Checksum::is_unknown_digest,
            false => Checksum::looks_like_unknown_digest,
        };
        let has_any = manifest.files.iter().any(|file| is_unknown(&file.checksum));
        self.model_record(model).has_unknown_digest = has_any && self.state.has_safe_defaults();
    }

    /// Records a new job's source as the model's origin, or warns that the job reuses another download.
    fn note_source(&mut self, id: &JobId) {
        let job = &self.state.data.jobs[id].clone().job;
        let model = &job.model;
        let reuses = self.state.is_available(&self.state.data.models[model].version)
            || self.state.live_jobs_of(model).any(|(other, _)| other != id);
        let origin = self.state.origin_sources(model);
        if origin.is_none() || self.state.data.models[model].version.seal.is_none() && !reuses {
            self.set_origin(model, job.sources, &job.seed);
        }
        let unchecked = job.warnings.iter().any(|w| w.is(WarningCode::ChecksumNotChecked));
        if reuses && (unchecked || origin.is_some_and(|sources| sources != job.sources)) {
            let consequence = match unchecked {
                true => {
                    "Without checksums a change in the source goes unnoticed. For new content, use another \
                         revision or delete the model first"
                }
                false => "The declared checksums are the same",
            };
            let unless = match self.state.has_outcomes() && !self.state.is_sealed(model) {
                true => "that job's download fails, stalls or is canceled",
                false => "that copy is lost",
            };
            let detail = format!(
                "{model} is reused from an earlier job; this job's source is not read unless {unless}. {consequence}"
            );
            self.warn(id, WarningCode::SourceNotRead, detail);
        }
    }
}
