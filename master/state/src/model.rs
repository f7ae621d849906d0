//! Model versions: their content, their sources, and why the cluster has them.

use crate::{PinContent, Placement, State, TaskKind, Tombstone, deletion::Prune, log::ExtraDigests};
use mooncake_proto::{
    digest::{Algorithm, Digest},
    ids::{JobId, ModelRef, NodeId},
    manifest::Seal,
    scope::Scope,
};
use serde::{Deserialize, Serialize};
use std::{cmp::Reverse, collections::BTreeMap};

record! {
    /// All that is stored about a model version.
    pub(crate) struct ModelRecord {
        1 => version: ModelVersion,
        default {
            2 => origin: Option<Origin>,
            3 => provenance: Option<Provenance>,
            /// The token scope of each source list, by its digest. See [`State::source_scope`].
            4 => source_scopes: BTreeMap<Digest, Scope>,
            5 => source_fault: Option<SourceFault>,
            /// The team whose request keeps the version in the cluster, and whose quota it counts against.
            6 => payer: Option<String>,
            /// Whether a caller uploaded the version.
            7 => is_pushed: bool,
            /// Where the files were read, if they are objects in a bucket: the URL of the bucket's directory, a space,
            /// and a digest of the endpoint.
            8 => bucket_location: Option<String>,
            /// The result of checking the manifest's extra digests. `None` if it has none.
            9 => extra_digests: Option<ExtraDigests>,
            /// Whether a checksum in the manifest looks like a digest that no node can compute. Set by the first job at
            /// cluster version 22 or later.
            10 => has_unknown_digest: bool,
            /// When the version's first job was created. Set from cluster version 22, but not for a model that was
            /// found on a node.
            11 => created_ms: Option<u64>,
            /// When a caller last requested the version with a job, or a pin switched to it. Set from cluster version
            /// 23.
            12 => requested_ms: Option<u64>,
            /// The version's latest prune. Set from cluster version 23.
            13 => prune: Option<Prune>,
        }
    }
}

/// One model version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModelVersion {
    /// Increases when the name gets a new record, as when an unsealed version is replaced by other content.
    pub generation: u64,
    /// The digest of the manifest blob, which identifies the content.
    pub manifest: Digest,
    /// Sum of the files' sizes.
    pub total_size_bytes: u64,
    /// The number of files in the manifest.
    pub files: u64,
    /// The number of objects (chunks) in the manifest.
    pub objects: u64,
    /// The size of the blocks that peers transfer and verify. Fixed for this generation.
    pub block_size_bytes: u32,
    /// The algorithm of the block digests. Fixed for this generation.
    pub algorithm: Algorithm,
    /// The latest attempt number that was authorized. It never decreases, even across generations.
    pub attempts: u64,
    /// The committed root digest, set once a seed has verified every declared checksum.
    pub seal: Option<Seal>,
    /// A node that is downloading from the source. Until the seal there is only one: see [`ModelVersion::downloaders`].
    pub acquiring: Option<NodeId>,
    /// The version's state on each node.
    pub placements: BTreeMap<NodeId, Placement>,
    /// Since when no live job has needed the version.
    pub unwanted_since_ms: Option<u64>,
}

impl ModelVersion {
    /// The nodes that are downloading from the source. A sealed model can have one in each network.
    pub fn downloaders(&self) -> impl Iterator<Item = &NodeId> {
        let placements = self.placements.iter();
        placements.filter_map(|(node, placement)| placement.is_downloading().then_some(node))
    }

    /// Called when the download on `node` ends. Points `acquiring` at another running download, if there is one.
    pub(crate) fn end_download(&mut self, node: &NodeId) {
        if self.acquiring.as_ref() == Some(node) {
            let next = self.downloaders().find(|other| *other != node).cloned();
            self.acquiring = next;
        }
    }
}

/// Where a model was downloaded from, for repairs when no peer has an intact copy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Origin {
    pub(crate) sources: Digest,
    pub(crate) seed: NodeId,
}

/// How a model came into the cluster. A model has none if a caller's job requested it, or an earlier release stored it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Provenance {
    /// Only pins have requested the model.
    Pinned,
    /// Only pins have requested the model, and the named pin has moved on to other versions.
    Superseded(String),
    /// The model was found on this node.
    Adopted(NodeId),
    /// Only pull-through has requested the model.
    Pulled,
}

/// A model's latest download that failed because of its source, rather than its seed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceFault {
    /// The source list that was read.
    pub sources: Digest,
    /// The seed whose download failed.
    pub node: NodeId,
    /// The download's job, which may have been pruned.
    pub job: JobId,
    /// The error message.
    pub message: String,
    /// When the download failed.
    pub at_ms: u64,
    /// The number of consecutive jobs to which these sources gave the wrong content. 0 for any other failure.
    pub wrong_content: u32,
}

impl State {
    /// The models whose records differ from those in `earlier`. It skips what the two states share.
    pub fn changed_models<'a>(&'a self, earlier: &'a Self) -> impl Iterator<Item = &'a ModelRef> {
        use imbl::ordmap::DiffItem::{Add, Remove, Update};
        let changes = earlier.data.models.diff(&self.data.models);
        changes.map(|(Add(model, _) | Remove(model, _) | Update { new: (model, _), .. })| model)
    }

    /// Whether `local_path` differs from the recorded path of the node's staged copy, as after its store has moved.
    pub fn has_moved(&self, model: &ModelRef, node: &NodeId, local_path: &str) -> bool {
        let recorded = || {
            self.model_version(model)?
                .placements
                .get(node)?
                .local_path
                .as_deref()
        };
        self.has_reloads()
            && !local_path.is_empty()
            && recorded().is_some_and(|recorded| recorded != local_path)
    }

    /// The model version with this name.
    pub fn model_version(&self, model: &ModelRef) -> Option<&ModelVersion> {
        self.data.models.get(model).map(|record| &record.version)
    }

    /// All model versions, by name.
    pub fn model_versions(&self) -> impl Iterator<Item = (&ModelRef, &ModelVersion)> {
        self.data
            .models
            .iter()
            .map(|(model, record)| (model, &record.version))
    }

    /// The versions with exactly this id.
    pub(crate) fn model_versions_of<'a>(
        &'a self,
        id: &'a str,
    ) -> impl Iterator<Item = (&'a ModelRef, &'a ModelVersion)> {
        let [revision, format, provider] = [const { String::new() }; 3];
        let first = ModelRef {
            model_id: id.to_owned(),
            revision,
            format,
            provider,
        };
        let later = self
            .data
            .models
            .range(first..)
            .map(|(model, record)| (model, &record.version));
        later.take_while(move |(model, _)| model.model_id == id)
    }

    /// Whether the model has a committed root digest.
    pub fn is_sealed(&self, model: &ModelRef) -> bool {
        self.model_version(model)
            .is_some_and(|version| version.seal.is_some())
    }

    /// Whether the model's files have the extra digests in its manifest. `None` unless a download has checked that.
    pub fn matches_extra_digests(&self, model: &ModelRef) -> Option<bool> {
        match self.data.models.get(model)?.extra_digests.as_ref()? {
            ExtraDigests::Unchecked { .. } => None,
            result => Some(*result == ExtraDigests::Matched),
        }
    }

    /// The path of a file that contradicts its base64 SHA-256, if 0.6.0 or earlier has sealed the model anyway.
    pub fn contradicted_file(&self, model: &ModelRef) -> Option<&str> {
        match self.data.models.get(model)?.extra_digests.as_ref()? {
            ExtraDigests::Unmatched(path) => Some(path),
            _ => None,
        }
    }

    /// Describes the [`Self::contradicted_file`].
    pub fn checksum_mismatch(&self, model: &ModelRef) -> Option<String> {
        self.data.models.get(model)?.extra_digests.as_ref()?.mismatch()
    }

    /// The model versions that have live jobs.
    pub fn wanted_models(&self) -> impl Iterator<Item = &ModelRef> {
        self.index.live_by_model.keys()
    }

    /// The next fencing token of every model, known or not, is above this.
    pub fn attempt_floor(&self) -> u64 {
        self.model_versions()
            .map(|(_, version)| version.attempts)
            .fold(self.data.floor_attempt, u64::min)
    }

    pub(crate) fn origin(&self, model: &ModelRef) -> Option<&Origin> {
        self.data.models.get(model)?.origin.as_ref()
    }

    /// The source list that the model was downloaded from.
    pub fn origin_sources(&self, model: &ModelRef) -> Option<Digest> {
        Some(self.origin(model)?.sources)
    }

    /// Why the model could not be downloaded from these sources, unless it has been downloaded since.
    pub fn source_fault(&self, model: &ModelRef, sources: &Digest) -> Option<&SourceFault> {
        let fault = self.data.models.get(model)?.source_fault.as_ref();
        fault.filter(|fault| fault.sources == *sources)
    }

    /// [`State::first_source`] of the sources that the model was downloaded from.
    pub fn origin_source(&self, model: &ModelRef) -> Option<String> {
        self.first_source(&self.origin(model)?.sources)
    }

    /// The source URL that selects which keys the node trusts for the model: that of the node's job, or else that of
    /// the model's download. The query is removed, because it may hold a signature. Empty if there is no source.
    pub fn origin_for_trust(&self, model: &ModelRef, node: &NodeId) -> String {
        let mut jobs = self.live_jobs_of(model).filter(|(_, job)| job.is_open(node));
        let of_job = jobs.find_map(|(_, job)| self.first_source(&job.sources));
        without_query(of_job.or_else(|| self.origin_source(model)))
    }

    /// [`State::origin_for_trust`] for the jobs of a pin's version. A long URL loses its last path components, so that
    /// the URLs of all pins fit into one session frame.
    pub fn pin_origin_for_trust(&self, content: &PinContent) -> String {
        const MAX_BYTES: usize = 512;
        let source = self.first_source(&content.sources);
        let mut origin = without_query(source.or_else(|| self.origin_source(&content.model)));
        while origin.len() > MAX_BYTES {
            origin.truncate(origin.rfind('/').unwrap_or(0));
        }
        origin
    }

    /// The scope of the token that named these sources for the model. It applies to every download from them, whichever
    /// job starts it.
    pub fn source_scope(&self, model: &ModelRef, sources: &Digest) -> Option<&Scope> {
        self.data.models.get(model)?.source_scopes.get(sources)
    }

    /// The scope of a token that asked for a model that is not sealed yet. Until a source has supplied its bytes, nodes
    /// must not take them from models outside that scope.
    pub fn download_scope(&self, model: &ModelRef) -> Option<&Scope> {
        let record = self.data.models.get(model);
        let record =
            record.filter(|record| record.version.seal.is_none() && !record.source_scopes.is_empty())?;
        let origin = record.origin.iter().map(|origin| &origin.sources);
        let mut in_use = self
            .live_jobs_of(model)
            .map(|(_, job)| &job.sources)
            .chain(origin);
        in_use.find_map(|sources| record.source_scopes.get(sources))
    }

    /// How the model came into the cluster. See [`Provenance`].
    pub fn provenance(&self, model: &ModelRef) -> Option<&Provenance> {
        self.data.models.get(model)?.provenance.as_ref()
    }

    /// When a caller last asked for the model. `None` if the cluster has only found it on a node, or stored no time yet.
    pub fn requested_ms(&self, model: &ModelRef) -> Option<u64> {
        let record = self.data.models.get(model)?;
        // Before cluster version 23 only the jobs themselves show a later request.
        let by_job = || {
            let mut jobs = self.jobs_of(model).rev();
            let (_, job) = jobs.find(|(id, _)| self.is_request(id))?;
            Some(job.created_ms())
        };
        record.requested_ms.or_else(by_job).or(record.created_ms)
    }

    /// Whether a caller created the job in order to stage its model.
    pub(crate) fn is_request(&self, id: &JobId) -> bool {
        use mooncake_proto::api::JobKind::{Pin, Verify};
        let purpose = self.job_intent(id).map_or_default(|intent| intent.purpose);
        purpose == crate::Purpose::Requested && !matches!(self.job_kind(id), Pin | Verify)
    }

    /// Whether a prune has taken every copy, no node has kept one, and nobody has asked for the model since.
    pub fn is_pruned(&self, model: &ModelRef) -> bool {
        self.data.models.get(model).is_some_and(|record| {
            let is_latest = |prune: Prune| record.requested_ms <= Some(prune.unused_since_ms);
            record.prune.is_some_and(is_latest) && record.version.placements.is_empty()
        })
    }

    /// If this deletion belongs to a prune, returns its cutoff time. The node keeps a copy that was used after that
    /// time.
    pub fn pruned_since_ms(&self, model: &ModelRef, deletion: Tombstone) -> Option<u64> {
        let prune = self.data.models.get(model)?.prune?;
        (deletion.eviction && deletion.attempt <= prune.attempt).then_some(prune.unused_since_ms)
    }

    /// Whether even the last copy may be evicted. That requires that no pin lists the model, and one of: it was pruned;
    /// only pull-through requested it; or only pins requested it, which have dropped it and do not set
    /// `keep_last_copy`.
    pub fn is_expendable(&self, model: &ModelRef) -> bool {
        let is_unwanted = match self.provenance(model) {
            Some(Provenance::Superseded(pin)) => !self.keeps_last_copy(pin),
            other => other == Some(&Provenance::Pulled),
        };
        (is_unwanted || self.is_pruned(model)) && self.pins_of(model).next().is_none()
    }

    /// Whether the model's last copy is protected from eviction for a reason other than a pin that lists it now.
    pub(crate) fn is_protected(&self, model: &ModelRef) -> bool {
        match self.provenance(model) {
            None | Some(Provenance::Adopted(_)) => true,
            Some(Provenance::Pinned) => self.pins_of(model).next().is_none(),
            Some(Provenance::Superseded(pin)) => self.keeps_last_copy(pin),
            Some(Provenance::Pulled) => false,
        }
    }

    /// The versions on the node that may have some of the objects of `model`, each with its location, newest first. They
    /// were read from the same directory of a bucket, and from the same endpoint as far as that is known yet.
    pub fn bucket_copies<'a>(&'a self, model: &ModelRef, node: &NodeId) -> Vec<(&'a ModelRef, &'a str)> {
        let location = |model| self.data.models.get(model)?.bucket_location.as_deref();
        let mut jobs = self
            .live_jobs_of(model)
            .filter(|(_, job)| job.position(node).is_some());
        let source = jobs
            .find_map(|(_, job)| self.first_source(&job.sources))
            .unwrap_or_default();
        let own = location(model);
        if own.is_none() && (self.is_sealed(model) || !mooncake_proto::source::Scheme::is_bucket(&source)) {
            return Vec::new();
        }
        let is_same = |other: &&str| match own {
            Some(own) => own == *other,
            None => other
                .split_once(' ')
                .is_some_and(|(directory, _)| source.starts_with(directory)),
        };
        let others = self
            .models_on(node)
            .filter(|other| *other != model && self.is_staged(other, node));
        let mut copies =
            Vec::from_iter(others.filter_map(|other| Some((other, location(other).filter(is_same)?))));
        copies.sort_by_cached_key(|(other, _)| {
            Reverse(self.data.models[*other].version.placements[node].authorised_ms)
        });
        copies
    }

    /// The node with the most recent ended download of any unsealed version of this model id. It still has the files
    /// that it finished.
    pub fn unfinished_downloader<'a>(&'a self, model: &'a ModelRef) -> Option<&'a NodeId> {
        let unsealed = self
            .model_versions_of(&model.model_id)
            .filter(|(_, version)| version.seal.is_none());
        let placements = unsealed.flat_map(|(_, version)| &version.placements);
        let ended = placements
            .filter(|(_, placement)| placement.kind == TaskKind::Acquire && !placement.is_downloading());
        ended
            .max_by_key(|(_, placement)| placement.authorised_ms)
            .map(|(node, _)| node)
    }

    /// Whether a caller uploaded the model, which therefore has no source to return to.
    pub fn is_pushed(&self, model: &ModelRef) -> bool {
        self.data.models.get(model).is_some_and(|record| record.is_pushed)
    }

    /// The models that callers uploaded.
    pub fn pushed_models(&self) -> impl Iterator<Item = &ModelRef> {
        self.index.pushed.iter()
    }

    /// The protected models that were once staged, of which no intact copy is left and that nothing will fetch again.
    pub fn lost_models(&self) -> impl Iterator<Item = &ModelRef> {
        let sealed = self
            .model_versions()
            .filter(|(_, version)| version.seal.is_some());
        let models = sealed.map(|(model, _)| model);
        models.filter(|model| self.can_forget(model) && !self.is_expendable(model))
    }

    /// Whether `AdoptModel` may record this manifest under the name.
    pub fn can_adopt(&self, model: &ModelRef, manifest: Digest) -> bool {
        self.has_placement()
            && self.pin_conflict(model, manifest, None).is_none()
            && self
                .model_version(model)
                .is_none_or(|version| self.content_conflict(model, version).is_none())
    }

    /// Whether no job, pin, copy or pending deletion refers to the model.
    pub fn can_forget(&self, model: &ModelRef) -> bool {
        let mut placements = self
            .model_version(model)
            .into_iter()
            .flat_map(|a| a.placements.values());
        !placements.any(|placement| placement.whole)
            && self.live_jobs_of(model).next().is_none()
            && self.pins_of(model).next().is_none()
            && !self.index.deleting_nodes.contains_key(model)
    }

    /// Why different content under this name is refused. `None` if it may replace the old content.
    pub(crate) fn content_conflict(&self, model: &ModelRef, version: &ModelVersion) -> Option<String> {
        if version.seal.is_some() {
            return Some(format!(
                "{model} is sealed with other content (manifest {}); use another revision, or delete the model first",
                version.manifest
            ));
        }
        let (job, _) = self.live_jobs_of(model).next()?;
        Some(format!(
            "job {job} is distributing {model} with other content (manifest {}); wait for it or cancel it",
            version.manifest
        ))
    }
}

fn without_query(source: Option<String>) -> String {
    let mut source = source.unwrap_or_default();
    if !source.starts_with('/') {
        source.truncate(source.find(['?', '#']).unwrap_or(source.len()));
    }
    source
}
