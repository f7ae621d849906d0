//! Keeps each pin's [`Rollout`] in step with its versions and nodes.

use super::{Apply, pins::Reason, stale};
use crate::{
    Pin, PinTerms, Reply, Rollout, State,
    log::{ReloadSlot, RolloutProgress},
    pin::PinRecord,
    rollout::MAX_LEAVING,
};
use mooncake_proto::{
    api::PinAction,
    ids::{ModelRef, NodeId},
};
use std::collections::{BTreeMap, BTreeSet};

impl Apply<'_> {
    /// Writes the rollout only if it differs. An unchanged record is then not copied, so the planner can skip its pin.
    fn set_rollout(&mut self, name: &str, rollout: Rollout) {
        if *self.state.rollout(name) != rollout {
            self.pin_record(name).rollout = rollout;
        }
    }

    /// Updates the rollout after the pin got a new generation.
    pub(super) fn update_rollout(&mut self, name: &str, old: Option<&Pin>, terms: PinTerms) {
        let state = &*self.state;
        let Some(new) = state.pin(name).filter(|_| state.has_rollouts()) else {
            return;
        };
        let before = state.rollout(name);
        let mut rollout = before.clone();
        rollout.terms = terms;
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
        // A queued update changes nothing for the pending one, so carry the pending one's jobs and their failures into
        // the new generation.
        if only_queues {
            let Pin {
                generation, pending, ..
            } = &mut self.pin_record(name).pin;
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
            self.state.pin_at(name, generation)?.pin.clone(),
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
        self.state.data.policy_revision += 1;
        let placed_revision = match new.chosen == old.chosen {
            true => before.placed_revision,
            false => self.state.policy_revision(),
        };
        self.pin_record(name).pin = new;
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

    /// The behaviour of [`Self::place_pin`] before cluster version 10.
    pub(super) fn choose_nodes(
        &mut self,
        name: &str,
        generation: u64,
        chosen: &BTreeSet<NodeId>,
    ) -> Result<(), Reply> {
        if self.state.pin_at(name, generation)?.pin.chosen != *chosen {
            self.pin_record(name).pin.chosen.clone_from(chosen);
            self.state.data.policy_revision += 1;
        }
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

    pub(super) fn set_reloads(
        &mut self,
        name: &str,
        revision: u64,
        slots: &[ReloadSlot],
        failure: Option<&String>,
        rejected: Option<&ModelRef>,
        progress: &RolloutProgress,
    ) -> Result<(), Reply> {
        self.state.pin(name).ok_or(Reply::NotFound)?;
        if self.state.reloads(name).revision != revision {
            return Err(stale("the reloads were changed in the meantime"));
        }
        let mut record = PinRecord::clone(&self.state.data.pins[name]);
        if failure.is_some() && record.reloads.failure.is_none() && self.state.has_reload_budgets() {
            record.add_event(self.event(PinAction::Stopped, record.pin.current.content.model.clone()));
        }
        let spares = self.state.spare_versions(name, &record.pin);
        let PinRecord { pin, reloads, .. } = &mut record;
        (reloads.revision, reloads.slots, reloads.failure) = (revision + 1, slots.to_vec(), failure.cloned());
        reloads.rejected.remove(&pin.current.content.model);
        reloads.rejected.extend(rejected.cloned());
        let can_reject = reloads.limit.is_limited() || self.state.has_good_versions();
        reloads.rejected.retain(|model| can_reject && pin.has_had(model));
        (reloads.is_finished, reloads.load_ms) = (progress.is_finished, progress.load_ms);
        for (engine, outcome) in progress.engines.iter().cloned() {
            match outcome {
                Some(outcome) => reloads.engines.insert(engine, outcome),
                None => reloads.engines.remove(&engine),
            };
        }
        for (engine, is_reloaded) in progress.reloaded.iter().cloned() {
            match is_reloaded {
                true => reloads.reloaded.insert(engine),
                false => reloads.reloaded.remove(&engine),
            };
        }
        if let Some(members) = &progress.members {
            reloads.members.clone_from(members);
        }
        let kept = |version: &Option<ModelRef>| version.clone().filter(|it| pin.has_had(it));
        reloads.candidate = kept(&progress.candidate);
        reloads.good = kept(&progress.earlier_good).or(reloads.good.take());
        self.replace_record(name, record);
        if progress.is_good {
            self.end_rollout(name);
        }
        self.drop_spares(name, &spares);
        Ok(())
    }

    /// If the pin's rollout has finished, ends it and drops the former good version. That frees space for the update on
    /// nodes whose disk fits only `keep` versions and one update.
    pub(super) fn begin_update(&mut self, name: Option<&str>) -> Reply {
        if let Some((name, pin)) = name.and_then(|name| Some((name, self.state.pin(name)?)))
            && self.state.reloads(name).is_finished
            && let spares @ [_, ..] = &self.state.spare_versions(name, pin)[..]
        {
            self.end_rollout(name);
            self.drop_spares(name, spares);
        }
        Reply::Done
    }

    /// Makes the current version the good one.
    fn end_rollout(&mut self, name: &str) {
        let mut record = PinRecord::clone(&self.state.data.pins[name]);
        let PinRecord { pin, reloads, .. } = &mut record;
        (reloads.good, reloads.is_finished) = (Some(pin.current.content.model.clone()), false);
        (reloads.revision, reloads.candidate) = (reloads.revision + 1, None);
        reloads.resume(self.state.cluster_version());
        self.replace_record(name, record);
    }

    /// Drops those of `spares` (the versions beyond `keep`) that are no longer the good version or the candidate.
    fn drop_spares(&mut self, name: &str, spares: &[ModelRef]) {
        let dropped = Vec::from_iter(
            spares
                .iter()
                .filter(|model| !self.state.reloads(name).keeps(model)),
        );
        if !dropped.is_empty() {
            let mut record = PinRecord::clone(&self.state.data.pins[name]);
            record
                .pin
                .previous
                .retain(|old| !dropped.contains(&&old.content.model));
            self.store_pin(name, record, Reason::Switch);
        }
    }

    /// Lets the engines reload again after the pin has switched from the current version of `old`.
    pub(super) fn restart_reloads(&mut self, name: &str, old: &Pin) {
        let state = &*self.state;
        let Some(pin) = state.pin(name).filter(|_| state.has_reloads()) else {
            return;
        };
        let lagging = state.nodes().map(|(id, _)| id).filter(|id| {
            !state.is_staged(&pin.current.content.model, id)
                && (state.is_staged(&old.current.content.model, id)
                    || state.reloads(name).lagging.contains(*id))
                && state.is_selected(pin, id)
        });
        let (lagging, has_good_versions) = (lagging.cloned().collect(), state.has_good_versions());
        let cluster_version = state.cluster_version();
        let is_good = state.reloads(name).good.as_ref() == Some(&pin.current.content.model);
        let reloads = &mut self.pin_record(name).reloads;
        (reloads.lagging, reloads.is_finished) = (lagging, false);
        reloads.revision += u64::from(has_good_versions);
        match is_good {
            true => reloads.forgive(cluster_version),
            false => reloads.resume(cluster_version),
        }
    }

    /// Removes a node that is gone, or has a new disk, from all pins.
    pub(super) fn leave_pins(&mut self, node: &NodeId) {
        for (name, record) in &self.state.data.pins.clone() {
            let PinRecord { pin, rollout, .. } = &**record;
            let is_mentioned = pin.chosen.contains(node)
                || pin.versions().any(|version| version.job_on(node).is_some())
                || rollout.leaving.contains(node)
                || rollout.in_use.values().any(|nodes| nodes.contains(node));
            if !is_mentioned {
                continue;
            }
            let PinRecord { pin, rollout, .. } = self.pin_record(name);
            pin.chosen.remove(node);
            for version in pin.versions_mut() {
                version.jobs.remove(node);
            }
            rollout.leaving.remove(node);
            rollout.in_use.retain(|_, nodes| {
                nodes.remove(node);
                !nodes.is_empty()
            });
        }
    }
}

impl State {
    /// Those of the `linked` nodes that the pin no longer selects, and that have a version to link.
    fn leaving<'a>(&self, pin: &Pin, linked: impl Iterator<Item = &'a NodeId>) -> BTreeSet<NodeId> {
        let leaving = linked.filter(|node| {
            !pin.chosen.contains(*node)
                && !self.is_selected(pin, node)
                && pin
                    .versions()
                    .any(|version| self.is_staged(&version.content.model, node))
        });
        let limit = if self.has_safe_defaults() {
            usize::MAX
        } else {
            MAX_LEAVING
        };
        leaving.take(limit).cloned().collect()
    }

    /// Returns `in_use` without unknown nodes, and with the current version substituted for any version that the pin
    /// does not keep.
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
