//! Applies log entries. Nothing else changes the state.

mod attempts;
mod blobs;
mod deletions;
mod failures;
mod jobs;
mod keys;
mod models;
mod names;
mod nodes;
mod pin_jobs;
mod pin_updates;
mod pins;
mod prune;
mod recovery;
mod reports;
mod requests;
mod retention;
mod rollouts;
mod seeds;
mod teams;
mod tokens;

pub(crate) use failures::FailedAttempt;

use crate::{
    Applied, Author, Cause, Job, ModelVersion, Reply, State,
    history::versions::OUTCOMES_CLUSTER_VERSION,
    history::versions::PLACEMENT_CLUSTER_VERSION,
    history::versions::SCHEDULING_CLUSTER_VERSION,
    job::JobRecord,
    log::{Entry, Mutation},
    model::ModelRecord,
    node::NodeRecord,
    pin::PinRecord,
};
use mooncake_proto::ids::{JobId, ModelRef, NodeId};
use std::collections::BTreeSet;

/// The context in which one log entry is applied.
pub(crate) struct Apply<'a> {
    pub(crate) state: &'a mut State,
    /// The entry's log index, which becomes the version of every job that it changes.
    index: u64,
    /// The entry's time, never before that of an earlier entry.
    pub(crate) now: u64,
    /// The caller on whose behalf the entry acts.
    author: Option<Author>,
    /// The named team on whose behalf the entry acts.
    team: Option<String>,
    /// The cause of the failure that the entry reports.
    cause: Option<Cause>,
    /// Jobs that changed visibly.
    touched: BTreeSet<JobId>,
    /// Model versions whose jobs must be evaluated after the mutation.
    dirty: BTreeSet<ModelRef>,
    /// New jobs that must be evaluated even if their model version is not in `dirty`.
    joined: Vec<JobId>,
    /// Commit records that may have changed. They return to the index after the mutation.
    edited: BTreeSet<(String, String)>,
}

impl State {
    /// Applies the entry at log index `index`. Every entry gets a reply, whatever the state. One that is refused changes
    /// nothing, not even the time.
    pub(crate) fn execute(&mut self, index: u64, entry: &Entry) -> Applied {
        let now = self.data.time_ms.max(entry.now_ms);
        let membership = entry
            .author
            .as_ref()
            .and_then(|author| self.membership(&author.name));
        let mut apply = Apply {
            team: membership.map(|membership| membership.team.clone()),
            state: self,
            index,
            now,
            author: entry.author.clone(),
            cause: entry.cause.clone(),
            touched: BTreeSet::new(),
            dirty: BTreeSet::new(),
            joined: Vec::new(),
            edited: BTreeSet::new(),
        };
        let reply = apply.within_quota(&entry.mutation);
        if !reply.is_refusal() {
            apply.tally_traffic(entry);
        }
        apply.settle();
        apply.index_edited_records();
        let jobs = Vec::from_iter(apply.touched);
        if reply.is_refusal() {
            debug_assert!(jobs.is_empty(), "{entry:?} was refused but changed {jobs:?}");
        } else {
            self.data.time_ms = now;
        }
        Applied { reply, jobs }
    }
}

impl Apply<'_> {
    fn mutate(&mut self, mutation: &Mutation) -> Reply {
        use Mutation::*;
        let done = |result: Result<(), Reply>| result.err().unwrap_or(Reply::Done);
        match mutation {
            RegisterNode {
                node,
                store_id,
                expected_incarnation,
                about,
            } => self.register_node(node, store_id, *expected_incarnation, about),
            SetNodeStatus {
                node,
                incarnation,
                seen_since_ms,
                status,
                reason,
            } => self.set_node_status(node, *incarnation, *seen_since_ms, *status, reason),
            SetNodeFree {
                node,
                incarnation,
                capacity_bytes,
                free_bytes,
                measured_ms,
            } => self.set_node_free(node, *incarnation, *capacity_bytes, *free_bytes, *measured_ms),
            LabelNode {
                node,
                assigned,
                managed,
            } => done(self.label_node(node, assigned, managed.as_ref())),
            SetDraining { node, .. } | RemoveNode { node, .. } if self.state.node(node).is_none() => {
                Reply::UnknownNodes(vec![node.clone()])
            }
            SetDraining { node, draining } => self.set_draining(node, *draining),
            DrainNodes { nodes } => self.drain_nodes(nodes),
            SetNodeKey {
                node,
                key,
                owner,
                enforces_revocations,
            } => self.set_node_key(node, *key, owner, *enforces_revocations),
            SetMasterKey { id, key, owner } => self.set_master_key(*id, *key, owner),
            RevokeKey { key, owner } => self.revoke_key(*key, owner.as_deref()),
            UnrevokeKey { key } => self.unrevoke_key(*key),
            RemoveNode { node, force } => self.remove_node(node, *force),
            PutBlobPart {
                digest,
                index,
                count,
                total_bytes,
                bytes,
            } => self.put_blob_part(digest, *index, *count, *total_bytes, bytes),
            CreateJob { request } => self.create_requested_job(request),
            CancelJob { job, progress } => self.cancel_job(job, progress),
            ConfirmCopy {
                report,
                jobs,
                checked,
            } => self.confirm_copy(report, jobs, *checked),
            FailPlacements { node, jobs, reason } => self.fail_placements(node, jobs, reason),
            ExpireJobs { causes } => self.expire_jobs(causes),
            AuthoriseAcquire {
                model,
                generation,
                attempt,
                node,
                incarnation,
                job,
                reserve_bytes,
            } => self.authorise_acquire(
                model,
                *generation,
                *attempt,
                (node, *incarnation),
                job,
                *reserve_bytes,
            ),
            AuthoriseNetworkDownload {
                model,
                generation,
                attempt,
                node,
                incarnation,
                job,
            } => {
                done(self.authorise_network_download(model, *generation, *attempt, (node, *incarnation), job))
            }
            AuthoriseReplicate {
                model,
                generation,
                first_attempt,
                nodes,
            } => self.authorise_replicate(model, *generation, *first_attempt, nodes),
            Seal {
                report,
                seal,
                bucket_location,
                extra_digests,
            } => self.seal(report, seal, bucket_location.as_ref(), extra_digests.as_ref()),
            ReportStaged {
                report,
                seal,
                local_path,
                checksum_verified,
            } => self.report_staged(report, seal, local_path, *checksum_verified),
            ReportFailed {
                report,
                failure,
                verified_bytes,
                source_pause_ms,
            } => done(self.report_failed(report, failure, *verified_bytes, *source_pause_ms)),
            StopTask {
                report,
                reason,
                source_pause_ms,
            } => done(self.stop_task(report, *reason, *source_pause_ms)),
            RecordProgress { node, progress } => self.record_progress(node, progress),
            ReportHeld {
                report,
                seal,
                local_path,
            } => self.report_held(report, seal, local_path),
            ReportLost { report, damage } => match damage {
                Some(reason) => self.report_damage(report, reason),
                None => self.report_lost(report, "the node no longer has it"),
            },
            RecordUnusableCopy { report, reason } => done(self.record_unusable_copy(report, reason)),
            DeleteModel {
                model,
                generation,
                scope,
            } => done(self.delete_model(model, *generation, scope)),
            EvictExpendable {
                model,
                generation,
                node,
            } => done(self.evict_expendable(model, *generation, node)),
            PruneModels {
                models,
                unused_since_ms,
            } => done(self.prune_models(models, *unused_since_ms)),
            ConfirmDeletion { node, model, attempt } => self.confirm_deletion(node, model, *attempt),
            ForgetModel { model, generation } => done(self.forget_unused_model(model, *generation)),
            AdoptModel {
                model,
                node,
                manifest,
                seal,
            } => done(self.adopt_model(model, node, *manifest, seal)),
            ResolveName {
                model_id,
                commit,
                naming,
            } => done(self.resolve_name(model_id, commit, naming)),
            PutPin { change } => done(self.put_pin(change)),
            SwitchPin {
                name,
                generation,
                model,
            } => done(self.switch_pin(name, *generation, model)),
            DeletePin {
                name,
                owned,
                generation,
            } => done(self.delete_pin(name, owned.as_ref(), *generation)),
            TransferPin { name, team } => self.transfer_pin(name, team.as_ref()),
            PlacePin {
                name,
                generation,
                chosen,
                released,
            } => done(match released {
                Some(released) => self.place_pin(name, *generation, chosen, released),
                None => self.choose_nodes(name, *generation, chosen),
            }),
            StartPinJob {
                name,
                generation,
                create,
                priority,
                options,
            } => done(self.start_pin_job(name, *generation, create, *priority, options)),
            AmendPinJob {
                name,
                generation,
                job,
                priority,
                released,
            } => done(self.amend_pin_job(name, *generation, job, *priority, released)),
            SkipUpdate { name, generation } => done(self.skip_update(name, *generation)),
            ConfirmPin {
                name,
                generation,
                versions,
            } => done(self.confirm_pin(name, *generation, versions)),
            UsePin { name, in_use } => done(self.use_pin(name, in_use)),
            BeginUpdate { pin } => self.begin_update(pin.as_deref()),
            SetReloads {
                name,
                revision,
                slots,
                failure,
                rejected,
                progress,
            } => done(self.set_reloads(
                name,
                *revision,
                slots,
                failure.as_ref(),
                rejected.as_ref(),
                progress,
            )),
            CreateToken {
                name,
                role,
                sha256,
                restriction,
                membership,
            } => done(self.create_token(name, *role, *sha256, restriction, membership.as_ref())),
            RevokeToken { name } => done(self.revoke_token(name)),
            SetQuota { team, bytes } => self.set_quota(team, *bytes),
            Prune {} => self.prune(),
            SetLimits { limits } => {
                self.state.data.limits = *limits;
                Reply::Done
            }
            RaiseRecoveryEpoch { epoch } => self.raise_recovery_epoch(*epoch),
            SetIdentity { disk_ids } => self.set_identity(disk_ids),
            RaiseAttempts { floor } => self.raise_attempts(*floor),
            SetClusterVersion { version } => self.set_cluster_version(*version),
        }
    }

    fn set_cluster_version(&mut self, version: u32) -> Reply {
        let current = self.state.cluster_version();
        if version < current {
            return stale(format!("the cluster version is {current} and never goes back"));
        }
        self.state.data.cluster_version = version;
        if current < PLACEMENT_CLUSTER_VERSION {
            self.name_pins();
        }
        if current < OUTCOMES_CLUSTER_VERSION && self.state.has_outcomes() {
            self.review_live_jobs();
        }
        if current < SCHEDULING_CLUSTER_VERSION && self.state.has_scheduling() {
            for model in Vec::from_iter(self.state.wanted_models().cloned()) {
                self.release_downloads(&model);
            }
        }
        if current < crate::version::GUARDS_CLUSTER_VERSION && self.state.has_guards() {
            self.allow_long_commits();
            // Before this cluster version, only jobs showed that a model was requested again. Jobs expire, so copy that
            // time into the model's record.
            for model in Vec::from_iter(self.state.models_after(None).cloned()) {
                let requested_ms = self.state.requested_ms(&model);
                if requested_ms != self.state.data.models[&model].created_ms {
                    self.model_record(&model).requested_ms = requested_ms;
                }
            }
        }
        if current < version.min(crate::version::GUARDS_CLUSTER_VERSION) && self.state.has_safe_defaults() {
            for model in Vec::from_iter(self.state.wanted_models().cloned()) {
                if let Some(manifest) = self
                    .state
                    .manifest(&self.state.data.models[&model].version.manifest)
                {
                    self.note_unknown_digests(&model, &manifest);
                }
            }
        }
        Reply::Done
    }

    /// Marks a job as visibly changed.
    fn touch(&mut self, id: &JobId) {
        self.touched.insert(id.clone());
        let index = self.index;
        self.job_mut(id).version = index;
    }

    /// Marks a model version's jobs for evaluation after the mutation.
    fn mark(&mut self, model: &ModelRef) {
        self.dirty.insert(model.clone());
    }

    /// Evaluates marked jobs until none are left. A job that ends may release tasks, which marks more.
    fn settle(&mut self) {
        for id in std::mem::take(&mut self.joined) {
            let job = self.state.job(&id).filter(|job| !self.dirty.contains(&job.model));
            if let Some(model) = job.map(|job| job.model.clone()) {
                self.evaluate(&model, vec![id]);
            }
        }
        while let Some(model) = self.dirty.pop_first() {
            self.evaluate(&model, self.live_jobs(&model));
        }
    }

    /// The ids of the model version's live jobs.
    fn live_jobs(&self, model: &ModelRef) -> Vec<JobId> {
        self.state
            .index
            .live_by_model
            .get(model)
            .into_iter()
            .flatten()
            .cloned()
            .collect()
    }

    // These accessors panic if the record is missing, so callers must have looked it up.

    pub(crate) fn job_record(&mut self, id: &JobId) -> &mut JobRecord {
        self.state.data.jobs[id].make_mut()
    }

    fn model_record(&mut self, model: &ModelRef) -> &mut ModelRecord {
        self.state.data.models[model].make_mut()
    }

    fn node_record(&mut self, id: &NodeId) -> &mut NodeRecord {
        self.state.data.nodes[id].make_mut()
    }

    fn pin_record(&mut self, name: &str) -> &mut PinRecord {
        self.state.data.pins[name].make_mut()
    }

    fn job_mut(&mut self, id: &JobId) -> &mut Job {
        &mut self.job_record(id).job
    }

    fn model_version_mut(&mut self, model: &ModelRef) -> &mut ModelVersion {
        &mut self.model_record(model).version
    }
}

fn stale(detail: impl Into<String>) -> Reply {
    Reply::Stale {
        detail: detail.into(),
    }
}
