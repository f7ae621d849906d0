//! Creates, changes and deletes pins, and keeps their histories.

use super::{Apply, stale};
use crate::{
    Member, Pin, PinTerms, RefName, Reply, State,
    bytes::Shared,
    log::PinChange,
    pin::{Event, PinRecord},
};
use mooncake_proto::{
    api::{PinAction, PinTeam},
    ids::ModelRef,
};

/// Why a pin gets a new generation.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Reason {
    /// A caller asked for a version or for settings, with these terms.
    Request(PinTerms),
    /// The pin moves among the versions that it already has.
    Switch,
}

impl Apply<'_> {
    pub(super) fn put_pin(&mut self, change: &PinChange) -> Result<(), Reply> {
        let (name, content) = (&change.name, change.content.as_ref());
        if let Some(owner) = &change.owner {
            self.check_owner(name, owner)?;
        }
        self.check_listing(change.naming.as_ref())?;
        let state = &*self.state;
        if let Some((content, began)) = content.zip(change.began)
            && change.unless_superseded
            && state.is_superseded(name, &content.model, began)
        {
            return Err(stale(format!("a later change of pin {name} supersedes this one")));
        }
        let terms = state.terms_after(change);
        let keep_last_copy = change.keep_last_copy.unwrap_or(state.keeps_last_copy(name));
        let old = state.data.pins.get(name).cloned();
        let unchanged = old.as_ref().filter(|_| state.is_pin_unchanged_by(change));
        let mut pin = match unchanged {
            Some(old) => old.pin.clone(),
            None => state.updated_pin(name, change.generation, &change.settings, content, terms.hold)?,
        };
        if let Some(digest) = pin.blobs().find(|digest| state.blob(digest).is_none()) {
            return Err(Reply::BlobMissing { digest });
        }
        let lowers_keep = old
            .as_ref()
            .is_some_and(|old| pin.settings.keep < old.pin.settings.keep);
        if lowers_keep || change.release_good_version {
            let spares = state.spare_versions(name, &pin);
            pin.previous.retain(|old| !spares.contains(&old.content.model));
        }
        let mut record = match &old {
            Some(old) => PinRecord {
                pin,
                ..PinRecord::clone(old)
            },
            None => PinRecord::new(pin),
        };
        record.owner = change.owner.clone().or(record.owner);
        // A pin file that is reapplied for its settings repeats its source, which must not count as a newer update. A
        // push of the same version does count.
        let is_repeated = old
            .as_ref()
            .is_some_and(|old| old.pin.latest().content.model == record.pin.latest().content.model);
        if let Some(began) = change.began.filter(|_| !is_repeated || change.unless_superseded) {
            record.order = record.order.max(began.min(self.index));
        }
        record.reloads.limit = change.max_reloading.unwrap_or(record.reloads.limit);
        let stays_stopped = record.reloads.failure.is_some() && state.has_safe_defaults();
        let forgets = !record.reloads.limit.is_limited()
            && (state.reloads(name).limit.is_limited() || !state.has_good_versions())
            && !stays_stopped;
        if change.resume_reloads || forgets {
            if record.reloads.failure.is_some() && state.has_reload_budgets() {
                record.add_event(self.event(PinAction::Resumed, record.pin.current.content.model.clone()));
            }
            record.reloads.forgive(state.cluster_version());
        }
        if forgets {
            record.reloads.rejected.clear();
        }
        if let Some((step, content)) = change.step.zip(content) {
            record.steps.make_mut().insert(content.model.clone(), step);
        }
        if let Some(content) = content {
            self.note_listed(
                &content.model,
                (content.manifest, content.sources),
                change.listed.as_ref(),
            );
        }
        if let Some((naming, content)) = change.naming.as_ref().zip(content) {
            let (model, version) = (
                &content.model,
                record.versions.entry(content.model.clone()).or_default(),
            );
            let is_new = (version.name.as_ref(), version.options.text())
                != (Some(&naming.name), change.options.text());
            (version.name, version.options) = (Some(naming.name.clone()), change.options.clone());
            self.describe(model, naming);
            self.note_listing(model, change.listing.as_ref());
            if is_new {
                // Move the name now only if the version is already current. Otherwise it moves when the version becomes
                // current.
                let is_current = old
                    .as_ref()
                    .is_some_and(|old| old.pin.current.content.model == *model);
                self.claim(
                    model,
                    if is_current {
                        &naming.name
                    } else {
                        &RefName::Commit
                    },
                    false,
                );
            }
        }
        if let Some(content) = content
            && record
                .versions
                .get(&content.model)
                .and_then(|it| it.request.as_ref())
                != change.request.as_ref()
        {
            let version = record.versions.entry(content.model.clone()).or_default();
            (version.request, version.source) = (change.request.clone(), change.source.clone());
        }
        if unchanged.is_some() {
            self.replace_record(name, record);
            return Ok(());
        }
        if let Some(content) = content
            && (change.source.is_some() || record.versions.contains_key(&content.model))
        {
            let version = record.versions.entry(content.model.clone()).or_default();
            version.source.clone_from(&change.source);
        }
        if !std::mem::replace(&mut record.keep_last_copy, keep_last_copy) && keep_last_copy {
            self.charge_old_versions(name);
        }
        self.store_pin(name, record, Reason::Request(terms));
        Ok(())
    }

    pub(super) fn switch_pin(&mut self, name: &str, generation: u64, model: &ModelRef) -> Result<(), Reply> {
        let mut record = self.state.pin_at(name, generation)?.clone();
        // The planner only switches to the pending version, or to the current one in order to drop a fallback. Any
        // other switch is a rollback.
        let is_rollback = record
            .pin
            .pending
            .as_ref()
            .unwrap_or(&record.pin.current)
            .content
            .model
            != *model;
        if is_rollback && self.state.has_reloads() {
            record.order = self.index;
        }
        record.pin.switch(model)?;
        self.state.trim(name, &mut record.pin);
        self.store_pin(name, record, Reason::Switch);
        Ok(())
    }

    pub(super) fn confirm_pin(
        &mut self,
        name: &str,
        generation: u64,
        versions: &[ModelRef],
    ) -> Result<(), Reply> {
        let mut record = self.state.pin_at(name, generation)?.clone();
        for (model, version) in &mut record.versions {
            version.is_unconfirmed &= !versions.contains(model);
        }
        if record.versions.values().all(|version| !version.is_unconfirmed) {
            record.witnesses = Shared::default();
        }
        self.state.data.policy_revision += 1;
        self.replace_record(name, record);
        Ok(())
    }

    pub(super) fn skip_update(&mut self, name: &str, generation: u64) -> Result<(), Reply> {
        let mut record = self.state.pin_at(name, generation)?.clone();
        let next = record.pin.queued().ok_or_else(|| stale("no update is queued"))?;
        record.pin.set_pending(Some(next.clone()));
        self.store_pin(name, record, Reason::Switch);
        Ok(())
    }

    pub(super) fn delete_pin(
        &mut self,
        name: &str,
        owned: Option<&(String, u64)>,
        generation: Option<u64>,
    ) -> Result<(), Reply> {
        let old = self.state.data.pins.get(name).cloned().ok_or(Reply::NotFound)?;
        match owned {
            Some((owner, generation)) => {
                self.check_owner(name, owner)?;
                self.state.pin_at(name, *generation)?;
            }
            // The pin may have been replaced since the request was authorized, so check access again.
            None if self.is_foreign(name) => return Err(Reply::NotFound),
            None => {}
        }
        if let Some(generation) = generation {
            self.state.pin_at(name, generation)?;
        }
        let heir = self.state.name_heir(name, &old.pin);
        if self.state.is_frozen(name, &old.pin) {
            for model in Vec::from_iter(self.state.unconfirmed_versions(name).cloned()) {
                self.withdraw_names(&model);
            }
        }
        self.state.data.policy_revision += 1;
        self.state.data.pins.remove(name);
        // Users of a managed pin cannot delete models, so its versions become expendable instead of filling the disks.
        self.release_versions(name, &old.pin, old.keep_last_copy, owned.is_some());
        if let Some((pin, model)) = heir.filter(|_| self.state.has_rollouts()) {
            self.pin_switched(&pin, &model);
        }
        if old.keep_last_copy {
            self.protect_old_versions(name);
        }
        Ok(())
    }

    fn check_owner(&self, name: &str, owner: &str) -> Result<(), Reply> {
        let conflict = self.state.owner_conflict(name, Some(owner));
        conflict.map_or(Ok(()), |detail| Err(Reply::Conflict { detail }))
    }

    /// Whether the author's scope or team forbids changing the pin.
    fn is_foreign(&self, name: &str) -> bool {
        let Some((author, scope)) = self
            .author
            .as_ref()
            .and_then(|author| Some((author, author.scope.as_ref()?)))
        else {
            return false;
        };
        let state = &*self.state;
        let member = Member::new(scope, state.membership(&author.name));
        let access = match state.has_teams() {
            true => state.pin_access(&member, name),
            false => state.pin_team(name, scope),
        };
        !state.sees_pin(&member, name) || access == PinTeam::Other
    }

    /// Stores the next generation of a pin.
    pub(super) fn store_pin(&mut self, name: &str, mut record: PinRecord, reason: Reason) {
        self.version_added(name, &record.pin.latest().content.model);
        let old = self.state.data.pins.get(name).cloned();
        let old = old.as_ref().map(|old| &old.pin);
        let good = self.state.good_version(name, &record.pin);
        record.reloads.good = good.filter(|good| record.pin.has_had(good)).cloned();
        let candidate = self.state.candidate_version(name, &record.pin);
        record.reloads.candidate = candidate.filter(|it| record.pin.has_had(it)).cloned();
        self.state.data.policy_revision += 1;
        (record.pin.generation, record.pin.updated_ms) = (self.state.policy_revision(), self.now);
        record
            .pin
            .blobs()
            .for_each(|digest| self.state.index.refer(digest));
        record
            .versions
            .retain(|model, _| record.pin.version(model).is_some());
        if self.state.has_access() {
            self.record_author(&mut record, old, reason);
        }
        let (current, keep_last_copy) = (record.pin.current.content.model.clone(), record.keep_last_copy);
        let terms = match reason {
            Reason::Request(terms) => terms,
            Reason::Switch => record.rollout.terms,
        };
        self.replace_record(name, record);
        self.update_rollout(name, old, terms);
        if old.is_none_or(|old| old.current.content.model != current) {
            self.pin_switched(name, &current);
        }
        if let Some(old) = old {
            if old.current.content.model != current {
                self.restart_reloads(name, old);
            }
            self.release_versions(name, old, keep_last_copy, true);
        }
    }

    /// Stores the record. If that switches the nodes' link to the good version, or back to the current one, the branch
    /// or tag moves too.
    pub(super) fn replace_record(&mut self, name: &str, record: PinRecord) {
        let versions = |state: &State| {
            let pin = state.pin(name)?;
            Some([&pin.current, state.linked_version(name, pin)].map(|version| version.content.model.clone()))
        };
        let before = versions(self.state);
        self.state.data.pins.insert(name.to_owned(), Shared::new(record));
        if let Some(([was_current, was_linked], [current, linked])) = before.zip(versions(self.state))
            && was_current == current
            && was_linked != linked
        {
            self.state.data.policy_revision += 1;
            self.pin_switched(name, &linked);
        }
    }

    /// Releases the blobs, jobs and versions that only the pin's `old` generation needed. With `has_moved_on`, the
    /// dropped versions count as superseded.
    fn release_versions(&mut self, name: &str, old: &Pin, keep_last_copy: bool, has_moved_on: bool) {
        old.blobs().for_each(|digest| self.release(&digest));
        for version in old.versions() {
            let (state, model) = (&*self.state, &version.content.model);
            let pin = state.pin(name);
            let is_dropped = pin.is_none_or(|pin| pin.version(model).is_none());
            let is_previous =
                pin.is_some_and(|pin| pin.rollback_versions().any(|v| v.content.model == *model));
            if is_dropped || (state.has_placement() && is_previous && !state.is_sealed(model)) {
                for job in version.jobs.values() {
                    self.cancel_job(&job.id, &[]);
                }
            }
            if is_dropped {
                self.cancel_pushes(name, model);
                self.version_dropped(name, model, keep_last_copy, has_moved_on);
                self.release_version(model, false);
            }
        }
    }

    /// Cancels the pushes of a version that the pin has dropped, since a slow node no longer needs to finish them.
    fn cancel_pushes(&mut self, pin: &str, model: &ModelRef) {
        if !self.state.is_pushed(model) {
            return;
        }
        for id in self.live_jobs(model) {
            if self.state.job_origin(&id).pin.as_deref() == Some(pin) {
                self.cancel_job(&id, &[]);
            }
        }
    }

    /// Records who created the pin, who added its latest version, and what happened to it.
    fn record_author(&self, record: &mut PinRecord, old: Option<&Pin>, reason: Reason) {
        if old.is_none() {
            record.team.clone_from(&self.team);
            let author = self.author.clone().filter(|_| self.team.is_none());
            record.creator = author.and_then(|author| Some((author.name, author.scope?)));
        }
        let latest = record.pin.latest().content.clone();
        let is_requested = old.map(|old| &old.latest().content).is_none_or(|before| {
            (&before.model, before.manifest, before.sources)
                != (&latest.model, latest.manifest, latest.sources)
        });
        if is_requested && reason != Reason::Switch {
            let version = record.versions.entry(latest.model.clone()).or_default();
            (version.author, version.created_ms) = (self.author.clone(), Some(self.now));
        }
        for action in actions(old, &record.pin, reason) {
            let mut event = self.event(action, latest.model.clone());
            if action == PinAction::Deployed {
                event.model = record.pin.current.content.model.clone();
                let author = record
                    .versions
                    .get(&event.model)
                    .and_then(|version| version.author.as_ref());
                event.by = author.map(|author| author.name.clone());
            }
            record.add_event(event);
        }
    }

    /// Creates a pin history event that is attributed to the entry's author.
    pub(super) fn event(&self, action: PinAction, model: ModelRef) -> Event {
        let by = self.author.as_ref().map(|author| author.name.clone());
        Event {
            at_ms: self.now,
            action,
            model,
            by,
        }
    }
}

/// What a change did to the pin's latest version.
fn actions(old: Option<&Pin>, new: &Pin, reason: Reason) -> Vec<PinAction> {
    let Some(old) = old else {
        return vec![PinAction::Created];
    };
    let is_same = old.latest().content.model == new.latest().content.model;
    let has_moved = old.current.content.model != new.current.content.model;
    let request = match reason {
        Reason::Switch if is_same => None,
        Reason::Switch => return vec![PinAction::RolledBack],
        Reason::Request(_) if is_same => Some(PinAction::Configured),
        Reason::Request(_) => Some(PinAction::Updated),
    };
    request
        .into_iter()
        .chain(has_moved.then_some(PinAction::Deployed))
        .collect()
}

impl State {
    /// Another pin that uses the same branch or tag as this one, with its current version. The name moves to that
    /// version when this pin is deleted.
    fn name_heir(&self, name: &str, pin: &Pin) -> Option<(String, ModelRef)> {
        let named = |name: &str, pin: &Pin| {
            let model = &pin.current.content.model;
            (
                self.data.names.repository(&model.model_id),
                self.pin_request(name, model)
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

    /// The pin, unless it has changed since it had this generation.
    pub(super) fn pin_at(&self, name: &str, generation: u64) -> Result<&PinRecord, Reply> {
        let record = self
            .data
            .pins
            .get(name)
            .filter(|record| record.pin.generation == generation);
        Ok(record.ok_or_else(|| stale(format!("pin {name} was changed in the meantime")))?)
    }
}
