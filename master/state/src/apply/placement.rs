//! Applies [`PlacementChange`]s, and keeps the planner's tables up to date.

use super::{Apply, stale};
use crate::{
    JobIntent, Pin, Placement, PlacementChange, Provenance, Reply, ReportId, placement::Fingerprint,
};
use mooncake_proto::{
    api::PlacementState,
    digest::Digest,
    ids::{ModelRef, NodeId},
    manifest::{BLOCK_SIZE_RANGE, Manifest, Seal},
};

/// Forgotten versions that are remembered per pin. An older one that returns is protected like any unknown copy.
const MAX_FORGOTTEN_VERSIONS: usize = 128;

fn fingerprint(manifest: Digest) -> Fingerprint {
    std::array::from_fn(|at| manifest.as_bytes()[at])
}

impl Apply<'_> {
    pub(super) fn placement_change(&mut self, change: &PlacementChange) -> Result<Reply, Reply> {
        match change {
            PlacementChange::CreateJob {
                create,
                priority,
                options,
                intent,
            } => {
                let reply = self.create_job_for(intent.purpose, None, create, *priority, options);
                if reply == (Reply::Job { created: true }) && *intent != JobIntent::default() {
                    let intents = &mut self.state.data.planning.intents;
                    intents.insert(create.job.clone(), intent.clone());
                }
                return Ok(reply);
            }
            PlacementChange::PutPin {
                name,
                generation,
                settings,
                content,
                keep_last_copy,
            } => self.put_pin(
                name,
                *generation,
                settings,
                content.as_ref(),
                *keep_last_copy,
                None,
            )?,
            PlacementChange::PutPinWithTerms {
                name,
                generation,
                settings,
                content,
                keep_last_copy,
                terms,
            } => self.put_pin(
                name,
                *generation,
                settings,
                content.as_ref(),
                *keep_last_copy,
                Some(*terms),
            )?,
            PlacementChange::PlacePin {
                name,
                generation,
                chosen,
                released,
            } => self.place_pin(name, *generation, chosen, released)?,
            PlacementChange::AmendPinJob {
                name,
                generation,
                job,
                priority,
                released,
            } => self.amend_pin_job(name, *generation, job, *priority, released)?,
            PlacementChange::SkipUpdate { name, generation } => self.skip_update(name, *generation)?,
            PlacementChange::UsePin { name, in_use } => self.use_pin(name, in_use)?,
            PlacementChange::EvictExpendable {
                model,
                generation,
                node,
            } => {
                let deletion = self.state.plan_expendable_eviction(model, *generation, node)?;
                self.delete_copies(model, deletion, true);
            }
            PlacementChange::ForgetModel { model, generation } => {
                let artifact = self.state.artifact(model).filter(|a| a.generation == *generation);
                artifact.ok_or(Reply::ModelNotFound)?;
                if !self.state.can_forget(model) {
                    return Err(stale("something refers to the model"));
                }
                self.forget_artifact(model);
            }
            PlacementChange::AdoptModel {
                model,
                node,
                manifest,
                seal,
            } => self.adopt_model(model, node, *manifest, seal)?,
            PlacementChange::RaiseAttempts { floor } => self.raise_attempts(*floor),
            PlacementChange::RecordUnusableCopy { report, reason } => {
                self.record_unusable_copy(report, reason)?
            }
        }
        Ok(Reply::Done)
    }

    fn adopt_model(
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
        self.put_artifact(&manifest, (digest, bytes), block_size, seal.algorithm);
        let now = self.now;
        let artifact = self.artifact_mut(model);
        (artifact.seal, artifact.unwanted_since_ms) = (Some(*seal), Some(now));
        self.set_provenance(model, Some(provenance));
        self.add_version(model);
        Ok(())
    }

    fn record_unusable_copy(&mut self, report: &ReportId, reason: &str) -> Result<(), Reply> {
        self.check_report(report)?;
        let (model, node) = (&report.model, &report.node);
        if self.state.is_deleting(model, node)
            || self.state.data.artifacts[model].placements.contains_key(node)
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

    pub(super) fn set_provenance(&mut self, model: &ModelRef, provenance: Option<Provenance>) {
        if !self.state.has_placement() {
            return;
        }
        let table = &mut self.state.data.planning.provenance;
        match provenance {
            Some(provenance) => table.insert(model.clone(), provenance),
            None => table.remove(model),
        };
    }

    /// The model is about to be forgotten. If it is an old version of a pin, that much is remembered.
    pub(super) fn remember_version(&mut self, model: &ModelRef, manifest: Digest) {
        if let Some(Provenance::Superseded(pin)) = self.state.provenance(model).cloned()
            && self.state.pin(&pin).is_some()
        {
            let versions = self.state.data.planning.forgotten.entry(pin).or_default();
            if versions.len() == MAX_FORGOTTEN_VERSIONS {
                versions.remove(0);
            }
            versions.push(fingerprint(manifest));
        }
    }

    /// The model is about to be known again. Returns the pin whose old version it was.
    pub(super) fn recall_version(&mut self, manifest: Digest) -> Option<String> {
        let (forgotten, wanted) = (&mut self.state.data.planning.forgotten, fingerprint(manifest));
        let (pin, _) = forgotten
            .iter()
            .find(|(_, versions)| versions.contains(&wanted))?;
        let pin = pin.clone();
        forgotten[&pin].retain(|version| *version != wanted);
        Some(pin)
    }

    /// The node enters service. Updates that are already pending do not wait for it.
    pub(super) fn note_join(&mut self, node: &NodeId) {
        if self.state.has_placement() {
            let data = &mut self.state.data;
            data.planning.joined.insert(node.clone(), data.policy.revision);
        }
    }

    /// Removes what the next disk under this node id must not inherit.
    pub(super) fn forget_roles(&mut self, node: &NodeId) {
        if !self.state.has_placement() {
            return;
        }
        self.state.data.lifecycle.draining.remove(node);
        self.state.data.planning.joined.remove(node);
        self.state.data.metadata.labels.remove(node);
        self.leave_rollouts(node);
        let mentions =
            |pin: &Pin| pin.chosen.contains(node) || pin.versions().any(|v| v.job_on(node).is_some());
        let pins = self.state.pins().filter(|(_, pin)| mentions(pin));
        for name in Vec::from_iter(pins.map(|(name, _)| name.clone())) {
            let pin = self.pin_mut(&name);
            pin.chosen.remove(node);
            for version in pin.versions_mut() {
                version.jobs.remove(node);
            }
        }
    }
}
