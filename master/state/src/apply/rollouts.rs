//! Keeps the [`Rollout`]s in step with their pins, and records the faults of sources.

use super::{Apply, stale};
use crate::{
    Failure, Pin, PinTerms, PinVersion, Reply, Rollout, SourceFault, State, bytes::Shared,
    rollouts::MAX_LEAVING,
};
use mooncake_proto::{
    digest::Digest,
    failure::Code,
    ids::{JobId, ModelRef, NodeId},
    manifest::PRIORITY_RANGE,
};
use std::collections::{BTreeMap, BTreeSet};

impl Apply<'_> {
    fn set_rollout(&mut self, name: &str, rollout: Rollout) {
        let pins = &mut self.state.data.rollouts.pins;
        if rollout == Rollout::default() {
            pins.remove(name);
        } else if pins.get(name).is_none_or(|old| **old != rollout) {
            pins.insert(name.to_owned(), Shared::new(rollout));
        }
    }

    /// The pin has a new generation, or was deleted.
    pub(super) fn record_rollout(&mut self, name: &str, old: Option<&Pin>, terms: Option<PinTerms>) {
        let state = &*self.state;
        let Some(new) = state.pin(name).filter(|_| state.has_rollouts()) else {
            return self.set_rollout(name, Rollout::default());
        };
        let before = state.rollout(name);
        let mut rollout = before.clone();
        rollout.terms = terms.unwrap_or(before.terms);
        rollout.terms.hold &= new.pending.is_some();
        let Some(old) = old else {
            return self.set_rollout(name, rollout);
        };
        let (current, latest) = (&new.current.content.model, &new.latest().content.model);
        let has_switched = old.current.content.model != *current;
        if old.latest().content.model != *latest {
            let was_staging = old.pending.is_some() || !state.is_sealed(&old.current.content.model);
            rollout.has_overtaken = was_staging && !before.terms.holds(old) && !old.has_had(latest);
        } else if has_switched {
            rollout.has_overtaken = new.pending.is_some();
        } else if before.terms.holds(old) && !rollout.terms.hold {
            rollout.has_overtaken = true;
        }
        rollout.pending_since_ms = match (&old.pending, &new.pending) {
            (_, None) => None,
            (Some(_), _) if !has_switched && !before.terms.holds(old) => {
                before.pending_since_ms.or(Some(old.updated_ms))
            }
            (Some(_), _)
                if before.terms.holds(old) && rollout.terms.hold && old.latest().content.model == *latest =>
            {
                before.pending_since_ms
            }
            _ => Some(self.now),
        };
        if (&old.settings, &old.chosen) != (&new.settings, &new.chosen) {
            let linked = state
                .nodes()
                .filter(|(id, node)| before.links(old, id, &node.about.labels));
            rollout.leaving = state.leaving(new, linked.map(|(id, _)| id));
            rollout.placed_revision = state.policy_revision();
        }
        rollout.in_use = state.known_uses(new, &before.in_use);
        let only_queues = new.queued().is_some() && old.settings == new.settings;
        self.set_rollout(name, rollout);
        // A queued update changes nothing for the pending one, so that one's failures still count.
        if only_queues {
            let Pin {
                generation, pending, ..
            } = self.pin_mut(name);
            let jobs = &mut pending.as_mut().expect("it has a queued update").jobs;
            for (node, _) in jobs
                .clone()
                .iter()
                .filter(|(_, job)| job.generation == old.generation)
            {
                jobs[node].generation = *generation;
            }
        }
    }

    pub(super) fn place_pin(
        &mut self,
        name: &str,
        generation: u64,
        chosen: &BTreeSet<NodeId>,
        released: &BTreeSet<NodeId>,
    ) -> Result<(), Reply> {
        let (old, before) = (
            self.state.pin_at(name, generation)?.clone(),
            self.state.rollout(name).clone(),
        );
        if chosen.iter().any(|node| self.state.node(node).is_none()) {
            return Err(stale("a chosen node was removed"));
        }
        let new = Pin {
            chosen: chosen.clone(),
            ..old.clone()
        };
        let linked = before.leaving.iter().chain(&old.chosen);
        let leaving = self
            .state
            .leaving(&new, linked.filter(|node| !released.contains(*node)));
        if new.chosen == old.chosen && leaving == before.leaving {
            return Ok(());
        }
        self.state.data.policy.revision += 1;
        let placed_revision = match new.chosen == old.chosen {
            true => before.placed_revision,
            false => self.state.policy_revision(),
        };
        *self.pin_mut(name) = new;
        self.set_rollout(
            name,
            Rollout {
                leaving,
                placed_revision,
                ..before
            },
        );
        Ok(())
    }

    pub(super) fn amend_pin_job(
        &mut self,
        name: &str,
        generation: u64,
        id: &JobId,
        priority: i8,
        released: &BTreeSet<NodeId>,
    ) -> Result<(), Reply> {
        let pin = self.state.pin_at(name, generation)?;
        let is_own = |version: &PinVersion| version.jobs.values().any(|job| job.id == *id);
        let job = self
            .state
            .job(id)
            .filter(|job| job.is_live() && pin.version(&job.model).is_some_and(is_own));
        let job = job.filter(|_| PRIORITY_RANGE.contains(&priority));
        let job = job.ok_or_else(|| stale("the pin has no such live job"))?.clone();
        let open = job
            .targets
            .iter()
            .zip(&job.views)
            .filter(|(_, view)| !view.is_finished());
        let (gone, staying): (Vec<_>, Vec<_>) = open
            .map(|(node, _)| node)
            .partition(|node| released.contains(*node));
        if staying.is_empty() {
            self.cancel_job(id, &[]);
        } else {
            for node in &gone {
                self.fail_view(id, node, &format!("pin {name} no longer needs this copy"), None);
                self.release_placement(&job.model, node);
                self.mark(&job.model);
            }
            if job.priority != priority {
                self.job_mut(id).priority = priority;
                self.touch(id);
            }
        }
        // These nodes have not failed, and get their next job without a delay.
        for version in self.pin_mut(name).versions_mut() {
            for node in &gone {
                if version.job_on(node).is_some_and(|job| job.id == *id) {
                    version.jobs.remove(*node);
                }
            }
        }
        Ok(())
    }

    pub(super) fn skip_update(&mut self, name: &str, generation: u64) -> Result<(), Reply> {
        let mut pin = self.state.pin_at(name, generation)?.clone();
        let next = pin
            .queued()
            .cloned()
            .ok_or_else(|| stale("no update is queued"))?;
        pin.set_pending(Some(next));
        self.replace_pin(name, Some(pin), true, None);
        Ok(())
    }

    pub(super) fn use_pin(
        &mut self,
        name: &str,
        in_use: &BTreeMap<ModelRef, BTreeSet<NodeId>>,
    ) -> Result<(), Reply> {
        let pin = self.state.pin(name).ok_or(Reply::NotFound)?;
        let in_use = self.state.known_uses(pin, in_use);
        self.set_rollout(
            name,
            Rollout {
                in_use,
                ..self.state.rollout(name).clone()
            },
        );
        Ok(())
    }

    /// The node is gone, or has a new disk.
    pub(super) fn leave_rollouts(&mut self, node: &NodeId) {
        for (name, rollout) in self.state.data.rollouts.pins.clone() {
            let mut rollout = Rollout::clone(&rollout);
            rollout.leaving.remove(node);
            rollout.in_use.retain(|_, nodes| {
                nodes.remove(node);
                !nodes.is_empty()
            });
            self.set_rollout(&name, rollout);
        }
    }

    /// The node's download has failed. `has_read`: the source gave it some bytes.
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
        let job = self.state.data.artifacts[model].placements[node].job.clone();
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
        self.state.data.rollouts.faults.insert(model.clone(), fault);
    }
}

impl State {
    /// Whether a further update waits until the version that the pin is staging has become current.
    pub(super) fn protects_update(&self, name: &str, pin: &Pin) -> bool {
        let (rollout, version) = (self.rollout(name), pin.pending.as_ref().unwrap_or(&pin.current));
        let is_running = || {
            version
                .jobs
                .values()
                .any(|job| self.job(&job.id).is_some_and(|job| job.is_live()))
        };
        let is_staged = || {
            self.artifact(&version.content.model)
                .is_some_and(|artifact| self.is_available(artifact))
        };
        rollout.has_overtaken
            && !rollout.terms.holds(pin)
            && (is_running() || is_staged())
            && !self.is_scaled_to_zero(&pin.settings)
    }

    /// Those of the `linked` nodes that the pin no longer selects, and that have a version to link.
    fn leaving<'a>(&self, pin: &Pin, linked: impl Iterator<Item = &'a NodeId>) -> BTreeSet<NodeId> {
        let leaving = linked.filter(|node| {
            !pin.chosen.contains(*node)
                && !self.is_selected(pin, node)
                && pin
                    .versions()
                    .any(|version| self.is_staged(&version.content.model, node))
        });
        leaving.take(MAX_LEAVING).cloned().collect()
    }

    /// `in_use` without unknown nodes, and with the current version in the place of those that the pin does not keep.
    pub fn known_uses<'a>(
        &self,
        pin: &Pin,
        in_use: impl IntoIterator<Item = (&'a ModelRef, impl IntoIterator<Item = &'a NodeId>)>,
    ) -> BTreeMap<ModelRef, BTreeSet<NodeId>> {
        let mut known = BTreeMap::<_, BTreeSet<_>>::new();
        for (model, nodes) in in_use {
            let model = &pin.version(model).unwrap_or(&pin.current).content.model;
            for node in nodes.into_iter().filter(|node| self.node(node).is_some()) {
                known.entry(model.clone()).or_default().insert(node.clone());
            }
        }
        known
    }
}
