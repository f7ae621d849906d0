//! Indexes that are derived from the state's records.

use crate::{Blob, Job, ModelVersion, names::CommitRecord, state::Data};
use imbl::{OrdMap, OrdSet};
use mooncake_proto::{
    api::PlacementState,
    digest::Digest,
    ids::{JobId, ModelRef, NodeId},
};

/// Derived from [`Data`]; rebuilt when a snapshot is read, never encoded.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Index {
    /// Live jobs by model version.
    pub(crate) live_by_model: OrdMap<ModelRef, OrdSet<JobId>>,
    /// Live jobs by the nodes they name, the seed included.
    pub(crate) live_by_node: OrdMap<NodeId, OrdSet<JobId>>,
    /// The model versions with a placement on each node.
    pub(crate) models_by_node: OrdMap<NodeId, OrdSet<ModelRef>>,
    /// The subset of `models_by_node` that is not staged on the node.
    pub(crate) unstaged_by_node: OrdMap<NodeId, OrdSet<ModelRef>>,
    /// The nodes that have yet to confirm a deletion of the model.
    pub(crate) deleting_nodes: OrdMap<ModelRef, OrdSet<NodeId>>,
    /// Space reservations by node and model: when the attempt was authorized (ms), and the reserved bytes.
    pub(crate) reservations: OrdMap<NodeId, OrdMap<ModelRef, (u64, u64)>>,
    /// Deadlines of live jobs.
    pub(crate) deadlines: OrdSet<(u64, JobId)>,
    /// Terminal jobs by when they ended.
    pub(crate) terminal: OrdSet<(u64, JobId)>,
    /// All jobs by when they were created.
    pub(crate) created: OrdSet<(u64, JobId)>,
    /// The jobs of each model version, by when they were created.
    pub(crate) created_by_model: OrdMap<ModelRef, OrdSet<(u64, JobId)>>,
    /// Pruned jobs by when they ended.
    pub(crate) past: OrdSet<(u64, JobId)>,
    /// Reference counts of blobs, from models, live jobs, running downloads, pins and commit records.
    pub(crate) blob_refs: OrdMap<Digest, u32>,
    /// Blobs that nothing refers to. Each waits for the job that will use it, or to be pruned.
    pub(crate) unreferenced: OrdSet<Digest>,
    /// The total size of all blobs.
    pub(crate) blob_bytes: u64,
    /// Unsealed model versions that no live job needs, by `unwanted_since_ms`.
    pub(crate) unwanted: OrdSet<(u64, ModelRef)>,
    /// The models that callers uploaded.
    pub(crate) pushed: OrdSet<ModelRef>,
    /// The models that each team pays for.
    pub(crate) models_by_payer: OrdMap<String, OrdSet<ModelRef>>,
    /// For each repository, the request order and the target (commit id) of each commit that has a sealed version.
    pub(crate) sealed_commits: OrdMap<String, OrdSet<(u64, String)>>,
}

fn insert<K: Ord + Clone, V: Ord + Clone>(map: &mut OrdMap<K, OrdSet<V>>, key: &K, value: &V) {
    match map.get_mut(key) {
        Some(set) => {
            set.insert(value.clone());
        }
        None => {
            map.insert(key.clone(), OrdSet::unit(value.clone()));
        }
    }
}

fn remove<K: Ord + Clone, V: Ord + Clone>(map: &mut OrdMap<K, OrdSet<V>>, key: &K, value: &V) {
    if let Some(set) = map.get_mut(key) {
        set.remove(value);
        if set.is_empty() {
            map.remove(key);
        }
    }
}

impl Index {
    pub(crate) fn of(data: &Data) -> Self {
        let mut index = Self::default();
        for (id, record) in &data.jobs {
            index.add_job(id, &record.job);
        }
        for (model, record) in &data.models {
            let version = &record.version;
            index.refer(version.manifest);
            for (node, placement) in &version.placements {
                index.set_placement(model, node, placement.state);
                index.set_reservation(model, node, placement.authorised_ms, placement.reserved_bytes);
                if let Some(sources) = placement.sources {
                    index.refer(sources);
                }
            }
            index.set_unwanted(model, None, version);
            index.pushed.extend(record.is_pushed.then(|| model.clone()));
            index.set_payer(model, None, record.payer.as_ref());
            if let Some(origin) = &record.origin {
                index.refer(origin.sources);
            }
        }
        for digest in data
            .pins
            .values()
            .flat_map(|record| record.pin.blobs())
            .chain(data.names.blobs())
        {
            index.refer(digest);
        }
        for (key, record) in &data.names.records {
            index.add_commit(key, record);
        }
        for (node, model) in data.tombstones.keys() {
            index.add_tombstone(model, node);
        }
        for (id, past) in &data.past_jobs {
            index.past.insert((past.finished_ms, id.clone()));
        }
        for (digest, blob) in &data.blobs {
            index.add_blob(digest, blob);
        }
        index
    }

    /// Adds a reference to a blob.
    pub(crate) fn refer(&mut self, digest: Digest) {
        *self.blob_refs.entry(digest).or_default() += 1;
        self.unreferenced.remove(&digest);
    }

    /// Removes a reference to a blob. Returns whether it was the last.
    pub(crate) fn release(&mut self, digest: &Digest) -> bool {
        let refs = self.blob_refs.get_mut(digest);
        let refs = refs.expect("a released blob was referred to");
        *refs -= 1;
        let last = *refs == 0;
        if last {
            self.blob_refs.remove(digest);
            self.unreferenced.insert(*digest);
        }
        last
    }

    pub(crate) fn add_blob(&mut self, digest: &Digest, blob: &Blob) {
        self.blob_bytes += blob.content.len();
        if !self.blob_refs.contains_key(digest) {
            self.unreferenced.insert(*digest);
        }
    }

    pub(crate) fn add_job(&mut self, id: &JobId, job: &Job) {
        let created = (job.created_ms(), id.clone());
        insert(&mut self.created_by_model, &job.model, &created);
        self.created.insert(created);
        if let Some(at) = job.finished_ms() {
            self.terminal.insert((at, id.clone()));
            return;
        }
        insert(&mut self.live_by_model, &job.model, id);
        self.add_job_nodes(id, job);
        if let Some(at) = job.deadline_ms {
            self.deadlines.insert((at, id.clone()));
        }
        self.refer(job.sources);
    }

    /// Moves a job that has just become terminal out of the indexes of live jobs.
    pub(crate) fn end_job(&mut self, id: &JobId, job: &Job) {
        remove(&mut self.live_by_model, &job.model, id);
        self.remove_job_nodes(id, job);
        if let Some(at) = job.deadline_ms {
            self.deadlines.remove(&(at, id.clone()));
        }
        self.terminal
            .insert((job.finished_ms().expect("the job is terminal"), id.clone()));
    }

    /// Takes a pruned job out of the indexes of all jobs.
    pub(crate) fn remove_job(&mut self, id: &JobId, job: &Job) {
        let created = (job.created_ms(), id.clone());
        remove(&mut self.created_by_model, &job.model, &created);
        self.created.remove(&created);
    }

    pub(crate) fn add_job_nodes(&mut self, id: &JobId, job: &Job) {
        for node in job.nodes() {
            insert(&mut self.live_by_node, node, id);
        }
    }

    pub(crate) fn remove_job_nodes(&mut self, id: &JobId, job: &Job) {
        for node in job.nodes() {
            remove(&mut self.live_by_node, node, id);
        }
    }

    pub(crate) fn add_commit(&mut self, (repository, target): &(String, String), record: &CommitRecord) {
        if record.sealed {
            insert(
                &mut self.sealed_commits,
                repository,
                &(record.order, target.clone()),
            );
        }
    }

    pub(crate) fn remove_commit(&mut self, (repository, target): &(String, String), record: &CommitRecord) {
        remove(
            &mut self.sealed_commits,
            repository,
            &(record.order, target.clone()),
        );
    }

    pub(crate) fn set_payer(&mut self, model: &ModelRef, old: Option<&String>, new: Option<&String>) {
        old.into_iter()
            .for_each(|team| remove(&mut self.models_by_payer, team, model));
        new.into_iter()
            .for_each(|team| insert(&mut self.models_by_payer, team, model));
    }

    /// Records a placement that is new or has changed its state.
    pub(crate) fn set_placement(&mut self, model: &ModelRef, node: &NodeId, state: PlacementState) {
        insert(&mut self.models_by_node, node, model);
        match state {
            PlacementState::Staged => remove(&mut self.unstaged_by_node, node, model),
            _ => insert(&mut self.unstaged_by_node, node, model),
        }
    }

    pub(crate) fn add_tombstone(&mut self, model: &ModelRef, node: &NodeId) {
        insert(&mut self.deleting_nodes, model, node);
    }

    pub(crate) fn remove_tombstone(&mut self, model: &ModelRef, node: &NodeId) {
        remove(&mut self.deleting_nodes, model, node);
    }

    pub(crate) fn remove_placement(&mut self, model: &ModelRef, node: &NodeId) {
        remove(&mut self.models_by_node, node, model);
        remove(&mut self.unstaged_by_node, node, model);
        self.set_reservation(model, node, 0, 0);
    }

    pub(crate) fn set_reservation(
        &mut self,
        model: &ModelRef,
        node: &NodeId,
        authorised_ms: u64,
        bytes: u64,
    ) {
        if bytes > 0 {
            let models = self.reservations.entry(node.clone()).or_default();
            models.insert(model.clone(), (authorised_ms, bytes));
        } else if let Some(models) = self.reservations.get_mut(node) {
            models.remove(model);
            if models.is_empty() {
                self.reservations.remove(node);
            }
        }
    }

    /// Updates `unwanted`. `before` is the model version's previous `unwanted_since_ms`.
    pub(crate) fn set_unwanted(&mut self, model: &ModelRef, before: Option<u64>, version: &ModelVersion) {
        if let Some(at) = before {
            self.unwanted.remove(&(at, model.clone()));
        }
        if let (Some(at), None) = (version.unwanted_since_ms, version.seal) {
            self.unwanted.insert((at, model.clone()));
        }
    }
}
