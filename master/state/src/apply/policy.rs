//! Applies [`PolicyChange`]s.

use super::{Apply, stale};
use crate::{
    CreateJob, MAX_PINS, MAX_TOKENS, Pin, PinContent, PinJob, PinSettings, PinTerms, PinVersion,
    PolicyChange, Provenance, Reply, Restriction, State, Token, bytes::Shared,
};
use imbl::OrdMap;
use mooncake_proto::{api::PlacementState, ids::ModelRef};
use std::collections::BTreeSet;

/// Bounds the versions that a pin keeps because engines use them.
const MAX_PREVIOUS: usize = 9;

impl Apply<'_> {
    pub(super) fn policy_change(&mut self, change: &PolicyChange) -> Result<(), Reply> {
        match change {
            PolicyChange::CreateToken { name, role, sha256 } => {
                let token = Token {
                    role: *role,
                    sha256: *sha256,
                    created_ms: self.now,
                };
                self.create_token(name, token, &Restriction::default())?;
            }
            PolicyChange::RevokeToken { name } => {
                self.state
                    .data
                    .policy
                    .tokens
                    .remove(name)
                    .ok_or(Reply::NotFound)?;
                self.state.data.access.restrictions.remove(name);
                self.state.data.teams.tokens.remove(name);
                self.state.data.policy.revision += 1;
            }
            PolicyChange::PutPin {
                name,
                generation,
                settings,
                content,
            } => {
                let keep_last_copy = self.state.keeps_last_copy(name);
                self.put_pin(
                    name,
                    *generation,
                    settings,
                    content.as_ref(),
                    keep_last_copy,
                    None,
                )?;
            }
            PolicyChange::SwitchPin {
                name,
                generation,
                model,
            } => {
                let mut pin = self.state.pin_at(name, *generation)?.clone();
                pin.switch(model)?;
                self.state.trim(name, &mut pin);
                self.replace_pin(name, Some(pin), true, None);
            }
            PolicyChange::DeletePin { name } => self.delete_pin(name, false)?,
            PolicyChange::ChoosePinNodes {
                name,
                generation,
                nodes,
            } => {
                if self.state.pin_at(name, *generation)?.chosen != *nodes {
                    self.pin_mut(name).chosen.clone_from(nodes);
                    self.state.data.policy.revision += 1;
                }
            }
            PolicyChange::StartPinJob {
                name,
                generation,
                create,
                priority,
                options,
            } => {
                let pin = self.state.pin_at(name, *generation)?;
                let version = pin.version(&create.model).ok_or(Reply::ModelNotFound)?.clone();
                // Unlike a caller's job, this one does not protect the model's last copy for good.
                let provenance = match self.state.artifact(&create.model) {
                    Some(known) if known.manifest == version.content.manifest => {
                        self.state.provenance(&create.model).cloned()
                    }
                    _ => Some(Provenance::Pinned),
                };
                let record = self.state.version_record(name, &create.model);
                self.author = record.and_then(|record| record.author.clone());
                self.team = self.state.team_of_pin(name).cloned();
                match self.create_job_for(crate::Purpose::Requested, Some(name), create, *priority, options) {
                    Reply::Job { created: true } => {
                        self.set_provenance(&create.model, provenance);
                        self.record_pin_job(name, *generation, version, create);
                    }
                    Reply::Job { created: false } => {}
                    refusal => return Err(refusal),
                }
            }
        }
        Ok(())
    }

    pub(super) fn put_pin(
        &mut self,
        name: &str,
        generation: u64,
        settings: &PinSettings,
        content: Option<&PinContent>,
        keep_last_copy: bool,
        terms: Option<PinTerms>,
    ) -> Result<(), Reply> {
        let state = &*self.state;
        let terms = terms.unwrap_or(state.changed_terms(name, None, None, content.is_some()));
        let unchanged = state
            .pin(name)
            .is_some_and(|pin| pin.is_unchanged_by(settings, content));
        if unchanged && state.keeps_last_copy(name) == keep_last_copy && state.has_terms(name, terms) {
            return Ok(());
        }
        let pin = state.updated_pin(name, generation, settings, content, terms.hold)?;
        if let Some(digest) = pin.blobs().find(|digest| self.state.blob(digest).is_none()) {
            return Err(Reply::BlobMissing { digest });
        }
        self.set_keep_last_copy(name, keep_last_copy);
        self.replace_pin(name, Some(pin), false, Some(terms));
        Ok(())
    }

    pub(super) fn create_token(
        &mut self,
        name: &str,
        token: Token,
        restriction: &Restriction,
    ) -> Result<(), Reply> {
        let has_same_limits = self.state.restriction(name).cloned().unwrap_or_default() == *restriction;
        let policy = &mut self.state.data.policy;
        let detail = match policy.tokens.get(name) {
            Some(old) if (old.sha256, old.role) == (token.sha256, token.role) && has_same_limits => {
                return Ok(());
            }
            Some(_) => {
                format!("token {name} already exists. Revoke it, or use another name")
            }
            None if policy.tokens.values().any(|other| other.sha256 == token.sha256) => {
                "another token has the same secret. Generate a new one".into()
            }
            None if policy.tokens.len() >= MAX_TOKENS => {
                format!("the cluster has {MAX_TOKENS} tokens, which is the limit. Revoke unused ones")
            }
            _ => {
                policy.tokens.insert(name.to_owned(), token);
                policy.revision += 1;
                if *restriction != Restriction::default() {
                    self.state
                        .data
                        .access
                        .restrictions
                        .insert(name.to_owned(), restriction.clone());
                }
                return Ok(());
            }
        };
        Err(Reply::Conflict { detail })
    }

    pub(super) fn pin_mut(&mut self, name: &str) -> &mut Pin {
        self.state
            .data
            .policy
            .pins
            .get_mut(name)
            .expect("the caller found the pin")
            .make_mut()
    }

    /// `moves_on`: its versions count as old ones.
    pub(super) fn delete_pin(&mut self, name: &str, moves_on: bool) -> Result<(), Reply> {
        let heir = self
            .state
            .name_heir(name, self.state.pin(name).ok_or(Reply::NotFound)?);
        self.replace_pin(name, None, moves_on, None);
        if let Some((pin, model)) = heir.filter(|_| self.state.has_rollouts()) {
            self.pin_switched(&pin, &model);
        }
        self.forget_retention(name);
        self.state.data.metadata.owners.remove(name);
        Ok(())
    }

    /// Stores the next generation of a pin, and cancels the jobs of the versions that it drops.
    pub(super) fn replace_pin(
        &mut self,
        name: &str,
        new: Option<Pin>,
        is_switch: bool,
        terms: Option<PinTerms>,
    ) {
        if let Some(pin) = &new {
            self.version_added(name, &pin.latest().content.model);
        }
        let policy = &mut self.state.data.policy;
        policy.revision += 1;
        let old = match new {
            Some(pin) => {
                pin.blobs().for_each(|digest| self.state.index.refer(digest));
                let pin = Pin {
                    generation: policy.revision,
                    updated_ms: self.now,
                    ..pin
                };
                policy.pins.insert(name.to_owned(), Shared::new(pin))
            }
            None => policy.pins.remove(name),
        };
        self.record_pin(name, old.as_deref(), is_switch);
        self.record_rollout(name, old.as_deref(), terms);
        let current = self.state.pin(name).map(|pin| pin.current.content.model.clone());
        if let Some(model) =
            current.filter(|model| old.as_ref().is_none_or(|old| old.current.content.model != *model))
        {
            self.pin_switched(name, &model);
        }
        let Some(old) = old else { return };
        old.blobs().for_each(|digest| self.release(&digest));
        for version in old.versions() {
            let (state, model) = (&*self.state, &version.content.model);
            let pin = state.pin(name);
            let dropped = pin.is_none_or(|pin| pin.version(model).is_none());
            let is_previous =
                pin.is_some_and(|pin| pin.rollback_versions().any(|v| v.content.model == *model));
            let downloading = state
                .artifact(model)
                .is_none_or(|artifact| artifact.seal.is_none());
            if dropped || (state.has_placement() && is_previous && downloading) {
                for job in version.jobs.values() {
                    self.cancel_job(&job.id, &[]);
                }
            }
            if dropped {
                self.cancel_pushes(name, model);
                self.version_dropped(name, model, is_switch || self.state.pin(name).is_some());
                self.state
                    .data
                    .names
                    .pins
                    .remove(&(name.to_owned(), model.clone()));
                self.release_version(model, false);
            }
        }
    }

    fn record_pin_job(&mut self, name: &str, generation: u64, version: PinVersion, create: &CreateJob) {
        let state = &*self.state;
        let registered = version
            .jobs
            .into_iter()
            .filter(|(node, _)| state.node(node).is_some());
        let mut jobs: OrdMap<_, PinJob> = registered.collect();
        for (view, node) in (0..).zip(&create.targets) {
            let failed = jobs.get(node).filter(|last| {
                let view = state
                    .job(&last.id)
                    .and_then(|job| job.views.get(last.view as usize));
                last.generation == generation && view.is_some_and(|view| view.state != PlacementState::Staged)
            });
            let counts = |last: &PinJob| !(state.has_rollouts() && state.was_interrupted(&last.id, node));
            let failures = failed.map_or(0, |last| last.failures.saturating_add(counts(last).into()));
            jobs.insert(
                node.clone(),
                PinJob {
                    id: create.job.clone(),
                    view,
                    failures,
                    generation,
                },
            );
        }
        if let Some(version) = self.pin_mut(name).version_mut(&create.model) {
            version.jobs = jobs;
        }
    }
}

impl State {
    /// The other pin, and its current version, that gets this pin's branch or tag when it is deleted.
    fn name_heir(&self, name: &str, pin: &Pin) -> Option<(String, ModelRef)> {
        let named = |name: &str, pin: &Pin| {
            let model = &pin.current.content.model;
            (
                self.data.names.repository(&model.model_id),
                self.pinned_as(name, model)
                    .map(|(name, _)| name.clone())
                    .unwrap_or_default(),
            )
        };
        let wanted = named(name, pin);
        let others = self
            .pins()
            .filter(|(other, pin)| *other != name && named(other, pin) == wanted);
        let heir = others.max_by_key(|(_, pin)| pin.generation);
        heir.map(|(name, pin)| (name.clone(), pin.current.content.model.clone()))
    }

    pub(super) fn pin_at(&self, name: &str, generation: u64) -> Result<&Pin, Reply> {
        let pin = self.pin(name).filter(|pin| pin.generation == generation);
        pin.ok_or_else(|| stale(format!("pin {name} was changed in the meantime")))
    }

    /// The pin as [`PolicyChange::PutPin`] would leave it, apart from its generation, or why that would be refused.
    pub fn changed_pin(
        &self,
        name: &str,
        generation: u64,
        settings: &PinSettings,
        content: Option<&PinContent>,
    ) -> Result<Pin, Reply> {
        self.updated_pin(name, generation, settings, content, false)
    }

    /// Whether these terms would change nothing. A hold applies only to a pending update.
    pub fn has_terms(&self, name: &str, mut terms: PinTerms) -> bool {
        terms.hold &= self.pin(name).is_some_and(|pin| pin.pending.is_some());
        self.rollout(name).terms == terms
    }

    /// [`State::changed_pin`] for an update that may be held.
    pub fn updated_pin(
        &self,
        name: &str,
        generation: u64,
        settings: &PinSettings,
        content: Option<&PinContent>,
        hold: bool,
    ) -> Result<Pin, Reply> {
        let version = content
            .map(|content| self.pin_version(name, content))
            .transpose()?;
        if generation == 0 && self.pin(name).is_none() {
            if self.data.policy.pins.len() >= MAX_PINS {
                let detail =
                    format!("the cluster has {MAX_PINS} pins, which is the limit. Delete unused ones");
                return Err(Reply::Conflict { detail });
            }
            return Ok(Pin {
                generation,
                updated_ms: self.time_ms(),
                settings: settings.clone(),
                chosen: BTreeSet::new(),
                current: version.ok_or(Reply::NotFound)?,
                pending: None,
                previous: Vec::new(),
            });
        }
        let mut pin = self.pin_at(name, generation)?.clone();
        // Adding a count must not unlink the nodes that the leader is about to choose.
        let selected = self
            .nodes()
            .filter(|(id, node)| settings.count.is_some() && pin.selects(id, &node.about.labels));
        pin.chosen = selected.map(|(id, _)| id.clone()).collect();
        pin.settings = settings.clone();
        if let Some(version) = version {
            let (current, model) = (&pin.current.content.model, version.content.model.clone());
            let waits = self.protects_update(name, &pin) && !pin.has_had(&model);
            let ahead = pin
                .pending
                .as_mut()
                .filter(|ahead| waits && ahead.content.model != model);
            if let Some(ahead) = ahead {
                ahead.next = Some(Box::new(version));
            } else if model == *current || !(self.is_sealed(current) || waits || hold) {
                // A version that was never downloaded is not worth keeping.
                let replaced = std::mem::replace(&mut pin.current, version);
                pin.set_pending(None);
                // But it serves as a fallback, if that displaces no other version.
                if self.has_placement() && pin.previous.len() + 1 < settings.keep as usize {
                    pin.previous.insert(0, replaced);
                }
            } else {
                // Repeating an update must not deploy what has failed so far.
                let is_repeated =
                    self.has_rollouts() && pin.pending.as_ref().is_some_and(|old| old.content.model == model);
                pin.set_pending(Some(version));
                if !self.has_placement() {
                    pin.previous.retain(|old| old.content.model != model);
                }
                if self.has_placement() && !hold && !is_repeated && self.is_scaled_to_zero(settings) {
                    pin.switch(&model)?;
                }
            }
        }
        // An update that was held waited only for this. One that has failed to download still has to prove itself.
        let promoted = pin.pending.as_ref().filter(|pending| {
            let model = &pending.content.model;
            self.rollout(name).terms.holds(&pin)
                && !hold
                && self.is_scaled_to_zero(settings)
                && (pending.jobs.is_empty() || self.is_sealed(model))
        });
        if let Some(model) = promoted.map(|pending| pending.content.model.clone()) {
            pin.switch(&model)?;
        }
        self.trim(name, &mut pin);
        Ok(pin)
    }

    /// Keeps the previous versions that the settings allow or that engines use, and not the current one among them.
    fn trim(&self, name: &str, pin: &mut Pin) {
        let current = &pin.current.content.model;
        pin.previous.retain(|old| old.content.model != *current);
        // A version that became current without a download may never arrive, so nodes need one to fall back to.
        let is_unproven = self.has_placement() && !self.is_sealed(current);
        let kept = pin.settings.keep.saturating_sub(1).max(is_unproven.into());
        let (mut position, in_use) = (0, &self.rollout(name).in_use);
        pin.previous.retain(|old| {
            position += 1;
            position <= kept || in_use.contains_key(&old.content.model)
        });
        pin.previous.truncate(MAX_PREVIOUS.max(kept as usize));
    }

    fn pin_version(&self, name: &str, content: &PinContent) -> Result<PinVersion, Reply> {
        let model = &content.model;
        let other = self.artifact(model).filter(|a| a.manifest != content.manifest);
        let conflict = other.and_then(|artifact| self.content_conflict(model, artifact));
        if let Some(detail) = conflict.or_else(|| self.pin_conflict(model, content.manifest, Some(name))) {
            return Err(Reply::ArtifactConflict { detail });
        }
        let known = self.pin(name).and_then(|pin| pin.version(model));
        Ok(PinVersion {
            content: content.clone(),
            jobs: known.map(|v| v.jobs.clone()).unwrap_or_default(),
            next: None,
        })
    }
}

impl Pin {
    /// Those that can have jobs, which a queued update cannot.
    pub(super) fn versions_mut(&mut self) -> impl Iterator<Item = &mut PinVersion> {
        [&mut self.current]
            .into_iter()
            .chain(&mut self.pending)
            .chain(&mut self.previous)
    }

    fn version_mut(&mut self, model: &ModelRef) -> Option<&mut PinVersion> {
        self.versions_mut()
            .find(|version| version.content.model == *model)
    }

    fn switch(&mut self, model: &ModelRef) -> Result<(), Reply> {
        let mut version = self.version(model).ok_or(Reply::ModelNotFound)?.clone();
        let next = version.next.take();
        self.previous
            .insert(0, std::mem::replace(&mut self.current, version));
        self.set_pending(next.map(|next| *next));
        Ok(())
    }

    /// If the outgoing update was to a previous version, that version takes over its sources and jobs.
    pub(super) fn set_pending(&mut self, version: Option<PinVersion>) {
        if let Some(mut outgoing) = std::mem::replace(&mut self.pending, version) {
            outgoing.next = None;
            let mut previous = self.previous.iter_mut();
            if let Some(old) = previous.find(|old| old.content.model == outgoing.content.model) {
                *old = outgoing;
            }
        }
    }
}
