//! Creates and forgets the records of models, and keeps track of their sources.

use super::{Apply, blobs::Resolved, stale};
use crate::{
    Failure, ModelVersion, Provenance, Reply, SourceFault,
    bytes::Shared,
    model::{ModelRecord, Origin},
    pin::Fingerprint,
};
use mooncake_proto::{
    digest::{Algorithm, Digest},
    failure::Code,
    ids::{ModelRef, NodeId},
    manifest::{BLOCK_SIZE_RANGE, Manifest, Seal},
};
use std::collections::BTreeMap;

/// The most forgotten versions that are remembered per pin. If a node returns with an older one, it is protected like
/// any unknown copy.
const MAX_FORGOTTEN_VERSIONS: usize = 128;

fn fingerprint(manifest: Digest) -> Fingerprint {
    std::array::from_fn(|at| manifest.as_bytes()[at])
}

impl Apply<'_> {
    /// Creates a model version, or a new generation of one that was never sealed and has no live job.
    pub(super) fn put_model_version(
        &mut self,
        manifest: &Manifest,
        (digest, bytes): Resolved,
        block_size_bytes: u32,
        algorithm: Algorithm,
    ) {
        let model = &manifest.model;
        let (mut generation, mut attempts) =
            (self.state.data.floor_generation, self.state.data.floor_attempt);
        let old = self.remove_model(model);
        if let Some(old) = &old {
            generation = generation.max(old.version.generation);
            attempts = attempts.max(old.version.attempts);
        }
        self.recall_version(digest);
        self.refer(digest, &bytes);
        let version = ModelVersion {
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
        let mut record = ModelRecord::new(version);
        if let Some(old) = old {
            (record.provenance, record.payer) = (old.provenance.clone(), old.payer.clone());
            self.state.index.set_payer(model, None, old.payer.as_ref());
        }
        self.state.data.models.insert(model.clone(), Shared::new(record));
    }

    /// Records that a caller has requested the model. A model without a record yet gets that time from its first job
    /// instead.
    pub(super) fn note_request(&mut self, model: &ModelRef) {
        if self.state.has_guards() && self.state.model_version(model).is_some() {
            self.model_record(model).requested_ms = Some(self.now);
        }
    }

    pub(super) fn adopt_model(
        &mut self,
        model: &ModelRef,
        node: &NodeId,
        digest: Digest,
        seal: &Seal,
    ) -> Result<(), Reply> {
        if !self.state.can_adopt(model, digest) || self.state.is_deleting(model, node) {
            return Err(stale("the name is taken, or the copy is being deleted"));
        }
        self.check_blob_room()?;
        let bytes = self.state.blob(&digest).cloned();
        let bytes = bytes.ok_or(Reply::BlobMissing { digest })?;
        let block_size = seal.block_size_bytes;
        let manifest = Manifest::decode(&bytes)
            .ok()
            .filter(|manifest| manifest.model == *model)
            .filter(|_| block_size.is_power_of_two() && BLOCK_SIZE_RANGE.contains(&block_size))
            .ok_or_else(|| Reply::Invalid {
                detail: format!("node {node} has an unreadable manifest or block size for {model}"),
            })?;
        let provenance = match self.recall_version(digest) {
            Some(pin) => Provenance::Superseded(pin),
            None => Provenance::Adopted(node.clone()),
        };
        self.put_model_version(&manifest, (digest, bytes), block_size, seal.algorithm);
        let now = self.now;
        let version = self.model_version_mut(model);
        (version.seal, version.unwanted_since_ms) = (Some(*seal), Some(now));
        self.set_provenance(model, Some(provenance));
        self.add_version(model);
        Ok(())
    }

    pub(super) fn forget_unused_model(&mut self, model: &ModelRef, generation: u64) -> Result<(), Reply> {
        let version = self
            .state
            .model_version(model)
            .filter(|a| a.generation == generation);
        version.ok_or(Reply::ModelNotFound)?;
        if !self.state.can_forget(model) {
            return Err(stale("something refers to the model"));
        }
        self.forget_model(model);
        Ok(())
    }

    /// Forgets the model, but keeps its attempt and generation numbers as floors, because nodes remember fencing tokens.
    pub(super) fn forget_model(&mut self, model: &ModelRef) {
        let is_pruned = self.state.is_pruned(model);
        let Some(record) = self.remove_model(model) else {
            return;
        };
        let (data, version) = (&mut self.state.data, &record.version);
        data.floor_attempt = data.floor_attempt.max(version.attempts);
        data.floor_generation = data.floor_generation.max(version.generation);
        if let Some(Provenance::Superseded(pin)) = &record.provenance
            && let Some(pin) = data.pins.get_mut(pin)
        {
            let versions = pin.make_mut().forgotten.get_or_insert_default();
            versions.drain(..versions.len().saturating_sub(MAX_FORGOTTEN_VERSIONS - 1));
            versions.push(fingerprint(version.manifest));
        }
        self.release_version(model, is_pruned);
    }

    /// Takes the record out of the state and its indexes.
    fn remove_model(&mut self, model: &ModelRef) -> Option<Shared<ModelRecord>> {
        let record = self.state.data.models.remove(model)?;
        for node in record.version.placements.keys() {
            self.state.index.remove_placement(model, node);
        }
        if let Some(at) = record.version.unwanted_since_ms {
            self.state.index.unwanted.remove(&(at, model.clone()));
        }
        self.state.index.pushed.remove(model);
        self.state.index.set_payer(model, record.payer.as_ref(), None);
        self.release(&record.version.manifest);
        record
            .origin
            .iter()
            .for_each(|origin| self.release(&origin.sources));
        Some(record)
    }

    /// Called when a forgotten model gets a record again. Returns the pin that remembered it as a forgotten version,
    /// and removes it from that pin's list.
    fn recall_version(&mut self, manifest: Digest) -> Option<String> {
        let (mut pins, wanted) = (self.state.data.pins.iter(), fingerprint(manifest));
        let (name, _) =
            pins.find(|(_, record)| record.forgotten.iter().flatten().any(|old| *old == wanted))?;
        let name = name.clone();
        drop(pins);
        self.pin_record(&name)
            .forgotten
            .as_mut()?
            .retain(|old| *old != wanted);
        Some(name)
    }

    pub(super) fn set_origin(&mut self, model: &ModelRef, sources: Digest, seed: &NodeId) {
        if !self.state.has_lifecycle() {
            return;
        }
        self.state.index.refer(sources);
        let seed = seed.clone();
        if let Some(previous) = self.model_record(model).origin.replace(Origin { sources, seed }) {
            self.release(&previous.sources);
        }
    }

    /// Records the node's failed download if the source caused it. `has_read` says whether the source supplied any
    /// bytes.
    pub(super) fn note_source_fault(
        &mut self,
        model: &ModelRef,
        node: &NodeId,
        sources: Digest,
        failure: &Failure,
        has_read: bool,
    ) {
        let code = Code::parse(&failure.code);
        let is_wrong = matches!(code, Some(Code::ChecksumMismatch | Code::SourceChanged));
        let is_of_source = is_wrong
            || matches!(code, Some(Code::SizeMismatch | Code::SourceNotFound))
            || (has_read && failure.code.starts_with("source_"));
        let job = self.state.data.models[model].version.placements[node].job.clone();
        let Some(job) = job.filter(|_| is_of_source && self.state.has_rollouts()) else {
            return;
        };
        let wrong_content = match self.state.source_fault(model, &sources) {
            _ if !is_wrong => 0,
            Some(earlier) if earlier.job == job => earlier.wrong_content.max(1),
            earlier => earlier
                .map_or(0, |earlier| earlier.wrong_content)
                .saturating_add(1),
        };
        let fault = SourceFault {
            sources,
            node: node.clone(),
            job,
            message: failure.message.clone(),
            at_ms: self.now,
            wrong_content,
        };
        self.model_record(model).source_fault = Some(fault);
    }
}
