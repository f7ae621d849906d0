//! Applies [`AccessChange`]s, and records who created jobs and changed pins.

use super::Apply;
use crate::{
    AccessChange, Author, Command, Member, Pin, PolicyChange, Reply, Restriction, Token,
    access::{Event, JobRecord, MAX_HISTORY, MAX_SCOPES_BYTES, VersionRecord},
};
use mooncake_proto::{
    api::{PinAction, PinTeam},
    ids::{JobId, ModelRef},
    scope::Scope,
};

impl Apply<'_> {
    pub(super) fn access_change(&mut self, change: &AccessChange) -> Reply {
        match change {
            AccessChange::CreateToken {
                name,
                role,
                sha256,
                restriction,
            }
            | AccessChange::CreateTeamToken {
                name,
                role,
                sha256,
                restriction,
                ..
            } => {
                let token = Token {
                    role: *role,
                    sha256: *sha256,
                    created_ms: self.now,
                };
                let is_new = self.state.token(name).is_none();
                let created = self.check_scope_room(name, restriction);
                let created = created.and_then(|()| self.create_token(name, token, restriction));
                if let (AccessChange::CreateTeamToken { membership, .. }, Ok(()), true) =
                    (change, &created, is_new)
                {
                    self.state
                        .data
                        .teams
                        .tokens
                        .insert(name.clone(), membership.clone());
                }
                created.err().unwrap_or(Reply::Done)
            }
            AccessChange::SetQuota { team, bytes } => self.set_quota(team, *bytes),
            AccessChange::TransferPin { name, team } => self.transfer_pin(name, team.as_ref()),
            AccessChange::Push { pin, command } => self.push(pin.as_ref(), command),
            AccessChange::By { author, command } if self.deletes_foreign_pin(author, command) => {
                Reply::NotFound
            }
            AccessChange::Because { cause, command } => {
                self.cause = Some(cause.clone());
                self.command(command)
            }
            AccessChange::By { author, command } => {
                self.author = Some(author.clone());
                self.team = self.state.membership(&author.name).map(|own| own.team.clone());
                self.within_quota(command)
            }
        }
    }

    /// A deletion names no generation, so the pin may have been replaced since the request was checked.
    fn deletes_foreign_pin(&self, author: &Author, command: &Command) -> bool {
        let (Some(scope), Command::Policy { change, .. }) = (&author.scope, command) else {
            return false;
        };
        let (state, PolicyChange::DeletePin { name }) = (&*self.state, &**change) else {
            return false;
        };
        let member = Member::new(scope, state.membership(&author.name));
        let access = match state.has_teams() {
            true => state.pin_access(&member, name),
            false => state.pin_team(name, scope),
        };
        !state.sees_pin(&member, name) || access == PinTeam::Other
    }

    fn check_scope_room(&self, name: &str, new: &Restriction) -> Result<(), Reply> {
        let restrictions = self.state.data.access.restrictions.iter();
        let others = restrictions
            .filter(|(other, _)| *other != name)
            .map(|(_, other)| other);
        let scopes = others
            .chain([new])
            .filter_map(|restriction| restriction.scope.as_ref());
        match scopes.map(Scope::size_bytes).sum() {
            ..=MAX_SCOPES_BYTES => Ok(()),
            bytes => Err(Reply::Conflict {
                detail: format!(
                    "the scopes of all tokens would take {bytes} bytes, and the limit is {MAX_SCOPES_BYTES}. Revoke \
                     unused tokens"
                ),
            }),
        }
    }

    pub(super) fn author_name(&self) -> Option<String> {
        self.author.as_ref().map(|author| author.name.clone())
    }

    /// `is_derived`: the job repeats sources that someone has named before.
    pub(super) fn record_job(&mut self, id: &JobId, pin: Option<&str>, is_derived: bool) {
        if !self.state.has_access() {
            return;
        }
        let (by, pin) = (self.author_name(), pin.map(str::to_owned));
        self.state
            .data
            .access
            .jobs
            .insert(id.clone(), JobRecord { by, pin });
        self.record_job_owner(id);
        let job = &self.state.data.jobs[id];
        let (model, sources) = (job.model.clone(), job.sources);
        let mut scopes = self
            .state
            .data
            .access
            .downloads
            .remove(&model)
            .unwrap_or_default();
        scopes.retain(|sources, _| self.state.blob(sources).is_some());
        let origin = self.state.data.lifecycle.origins.get(&model);
        let is_origin = origin.is_some_and(|origin| origin.sources == sources);
        match self.author.as_ref().and_then(|author| author.scope.clone()) {
            Some(scope) if !is_derived => drop(scopes.insert(sources, scope)),
            // The scope of a list that was pruned and stored again is gone, unlike that of the model's origin.
            Some(scope) if !is_origin => drop(scopes.entry(sources).or_insert(scope)),
            None if !is_derived => drop(scopes.remove(&sources)),
            _ => {}
        }
        if !scopes.is_empty() {
            self.state.data.access.downloads.insert(model, scopes);
        }
    }

    /// Keeps the history and the versions' records in step with a pin that has been replaced.
    pub(super) fn record_pin(&mut self, name: &str, old: Option<&Pin>, is_switch: bool) {
        if !self.state.has_access() {
            return;
        }
        let new = self.state.pin(name).cloned();
        let key = |model: &ModelRef| (name.to_owned(), model.clone());
        let access = &mut self.state.data.access;
        for model in old
            .iter()
            .flat_map(|old| old.versions())
            .map(|version| &version.content.model)
        {
            if new.as_ref().is_none_or(|new| new.version(model).is_none()) {
                access.versions.remove(&key(model));
            }
        }
        let Some(new) = new else {
            access.history.remove(name);
            access.teams.remove(name);
            self.state.data.teams.pins.remove(name);
            return;
        };
        if let Some(team) = self.team.as_ref().filter(|_| old.is_none()) {
            self.state.data.teams.pins.insert(name.to_owned(), team.clone());
        } else if old.is_none()
            && let Some(author) = &self.author
            && let Some(scope) = &author.scope
        {
            access
                .teams
                .insert(name.to_owned(), (author.name.clone(), scope.clone()));
        }
        let (latest, before) = (&new.latest().content, old.map(|old| &old.latest().content));
        let is_requested = before.is_none_or(|before| {
            (&before.model, before.manifest, before.sources)
                != (&latest.model, latest.manifest, latest.sources)
        });
        if is_requested && !is_switch {
            let (author, created_ms) = (self.author.clone(), self.now);
            access
                .versions
                .insert(key(&latest.model), VersionRecord { author, created_ms });
        }
        for action in actions(old, &new, is_switch) {
            let model = match action {
                PinAction::Deployed => new.current.content.model.clone(),
                _ => latest.model.clone(),
            };
            let by = match action {
                PinAction::Deployed => {
                    let record = self.state.version_record(name, &model);
                    record.and_then(|record| Some(record.author.as_ref()?.name.clone()))
                }
                _ => self.author_name(),
            };
            self.record_event(name, action, model, by);
        }
    }

    pub(super) fn record_event(&mut self, pin: &str, action: PinAction, model: ModelRef, by: Option<String>) {
        let events = self.state.data.access.history.entry(pin.to_owned()).or_default();
        events.drain(..events.len().saturating_sub(MAX_HISTORY - 1));
        events.push(Event {
            at_ms: self.now,
            action,
            model,
            by,
        });
    }
}

/// What a change did to the pin's latest version.
fn actions(old: Option<&Pin>, new: &Pin, is_switch: bool) -> Vec<PinAction> {
    let Some(old) = old else {
        return vec![PinAction::Created];
    };
    let is_same = old.latest().content.model == new.latest().content.model;
    let has_moved = old.current.content.model != new.current.content.model;
    let request = match (is_switch, is_same) {
        (true, true) => None,
        (true, false) => return vec![PinAction::RolledBack],
        (false, true) => Some(PinAction::Configured),
        (false, false) => Some(PinAction::Updated),
    };
    request
        .into_iter()
        .chain(has_moved.then_some(PinAction::Deployed))
        .collect()
}
