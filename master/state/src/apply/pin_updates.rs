//! Computes the versions that a pin has after an update or a switch.

use crate::{MAX_PINS, Pin, PinContent, PinSettings, PinTerms, PinVersion, Reply, State, log::PinChange};
use mooncake_proto::ids::ModelRef;
use std::collections::BTreeSet;

/// The limit on the previous versions that a pin keeps because engines use them.
const MAX_PREVIOUS: usize = 9;

impl State {
    /// Whether these terms would change nothing. A hold applies only to a pending update.
    pub fn has_terms(&self, name: &str, mut terms: PinTerms) -> bool {
        terms.hold &= self.pin(name).is_some_and(|pin| pin.pending.is_some());
        self.rollout(name).terms == terms
    }

    /// Whether the pin exists, and already has the version and settings that the change asks for.
    pub fn is_pin_unchanged_by(&self, change: &PinChange) -> bool {
        self.data.pins.get(&change.name).is_some_and(|old| {
            let releases =
                change.release_good_version && !self.spare_versions(&change.name, &old.pin).is_empty();
            !change.retry
                && !releases
                && old.pin.is_unchanged_by(&change.settings, change.content.as_ref())
                && change
                    .keep_last_copy
                    .is_none_or(|keep| keep == old.keep_last_copy)
                && change
                    .max_reloading
                    .is_none_or(|limit| limit == old.reloads.limit)
                && self.has_terms(&change.name, self.terms_after(change))
        })
    }

    pub(super) fn terms_after(&self, change: &PinChange) -> PinTerms {
        let kept = self.changed_terms(&change.name, None, None, change.content.is_some());
        change.terms.unwrap_or(kept)
    }

    /// The pin as this request would leave it, apart from its generation, or why that would be refused.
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
            if self.data.pins.len() >= MAX_PINS {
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
        let mut pin = self.pin_at(name, generation)?.pin.clone();
        // Start with the currently selected nodes as the chosen ones, so that adding a count does not unlink nodes that
        // the leader is about to choose.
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
                // The update becomes current immediately: a version that was never downloaded is not worth keeping as
                // current.
                let replaced = std::mem::replace(&mut pin.current, version);
                pin.set_pending(None);
                // Keep the replaced version as a fallback, if that displaces no other version.
                if self.has_placement() && pin.previous.len() + 1 < settings.keep as usize {
                    pin.previous.insert(0, replaced);
                }
            } else {
                // Repeating a pending update must not make it current, because its download may have failed so far.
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
        // If no node is available to stage it, switch to an update whose hold was just released. An update that has
        // already had jobs must be sealed first.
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

    /// Drops previous versions, except those that the settings allow or that engines use, the good version and the
    /// candidate for it.
    pub(super) fn trim(&self, name: &str, pin: &mut Pin) {
        let current = &pin.current.content.model;
        pin.previous.retain(|old| old.content.model != *current);
        // Sort rejected versions last. Otherwise a series of bad updates would push out the last version that the
        // engines could load.
        if self.pin(name).is_some_and(|before| !before.has_had(current)) {
            let rejected = &self.reloads(name).rejected;
            pin.previous
                .sort_by_key(|old| rejected.contains(&old.content.model));
        }
        let (kept, beyond) = (
            self.kept_previous(pin),
            [self.good_version(name, pin), self.candidate_version(name, pin)],
        );
        let (mut count, in_use) = (0, &self.rollout(name).in_use);
        pin.previous.retain(|old| {
            let model = &old.content.model;
            let stays = count < kept
                || (count < MAX_PREVIOUS && in_use.contains_key(model))
                || beyond.contains(&Some(model));
            count += usize::from(stays);
            stays
        });
    }

    fn pin_version(&self, name: &str, content: &PinContent) -> Result<PinVersion, Reply> {
        let model = &content.model;
        let other = self
            .model_version(model)
            .filter(|a| a.manifest != content.manifest);
        let conflict = other.and_then(|version| self.content_conflict(model, version));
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

    /// Whether a further update waits until the version that the pin is staging has become current.
    fn protects_update(&self, name: &str, pin: &Pin) -> bool {
        let (rollout, version) = (self.rollout(name), pin.pending.as_ref().unwrap_or(&pin.current));
        let is_running = || {
            version
                .jobs
                .values()
                .any(|job| self.job(&job.id).is_some_and(|job| job.is_live()))
        };
        let is_staged = || {
            self.model_version(&version.content.model)
                .is_some_and(|model_version| self.is_available(model_version))
        };
        rollout.has_overtaken
            && !rollout.terms.holds(pin)
            && (is_running() || is_staged())
            && !self.is_scaled_to_zero(&pin.settings)
    }
}

impl Pin {
    /// The versions that can have jobs, which excludes a queued update.
    pub(super) fn versions_mut(&mut self) -> impl Iterator<Item = &mut PinVersion> {
        [&mut self.current]
            .into_iter()
            .chain(&mut self.pending)
            .chain(&mut self.previous)
    }

    pub(super) fn version_mut(&mut self, model: &ModelRef) -> Option<&mut PinVersion> {
        self.versions_mut()
            .find(|version| version.content.model == *model)
    }

    pub(super) fn switch(&mut self, model: &ModelRef) -> Result<(), Reply> {
        let mut version = self.version(model).ok_or(Reply::ModelNotFound)?.clone();
        let next = version.next.take();
        self.previous
            .insert(0, std::mem::replace(&mut self.current, version));
        self.set_pending(next.map(|next| *next));
        Ok(())
    }

    /// Replaces the pending update. If the outgoing update is also in `previous`, it overwrites that entry, so that the
    /// pin keeps its newer sources and jobs.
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
