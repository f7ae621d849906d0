//! Records what belongs to which team, and holds teams to their quotas.

use super::Apply;
use crate::{Command, MAX_TOKENS, Provenance, Reply, teams::Owner};
use mooncake_proto::{
    api::HUB_PROVIDER,
    ids::{JobId, ModelRef},
};

impl Apply<'_> {
    /// Applies the command of a team's token, unless it takes the team beyond its quota.
    pub(super) fn within_quota(&mut self, command: &Command) -> Reply {
        let Some(team) = self.team.clone().filter(|team| self.state.quota(team).is_some()) else {
            return self.command(command);
        };
        let before = self.state.clone();
        let reply = self.command(command);
        match before.check_quota(&team, self.state.used_bytes(&team)) {
            Ok(()) => reply,
            Err(detail) => {
                *self.state = before;
                (self.touched, self.dirty, self.joined) = Default::default();
                Reply::Conflict { detail }
            }
        }
    }

    pub(super) fn set_quota(&mut self, team: &str, bytes: Option<u64>) -> Reply {
        let quotas = &mut self.state.data.teams.quotas;
        match bytes {
            Some(_) if quotas.len() >= MAX_TOKENS && !quotas.contains_key(team) => {
                let detail =
                    format!("{MAX_TOKENS} teams have a quota, which is the limit. Remove unused ones");
                return Reply::Conflict { detail };
            }
            Some(bytes) => quotas.insert(team.to_owned(), bytes),
            None => quotas.remove(team),
        };
        Reply::Done
    }

    pub(super) fn transfer_pin(&mut self, name: &str, team: Option<&String>) -> Reply {
        if self.state.pin(name).is_none() {
            return Reply::NotFound;
        }
        let data = &mut self.state.data;
        data.access.teams.remove(name);
        match team {
            Some(team) => data.teams.pins.insert(name.to_owned(), team.clone()),
            None => data.teams.pins.remove(name),
        };
        Reply::Done
    }

    pub(super) fn record_job_owner(&mut self, id: &JobId) {
        let scope = self.author.as_ref().and_then(|author| author.scope.clone());
        let owner = self.team.clone().map(Owner::Team).or(scope.map(Owner::Models));
        if let Some(owner) = owner.filter(|_| self.state.has_teams()) {
            self.state.data.teams.jobs.insert(id.clone(), owner);
        }
    }

    /// A caller's job is about to protect the model. It counts for whoever first made it stay without a pin.
    pub(super) fn charge(&mut self, model: &ModelRef) {
        let state = &mut *self.state;
        let is_protected = state.is_sealed(model)
            && match state.provenance(model) {
                None => true,
                Some(Provenance::Adopted(_)) => false,
                Some(_) => !state.is_expendable(model) && state.pins_of(model).next().is_none(),
            };
        let models = &mut state.data.teams.models;
        // What several ask of a hub is nobody's, so that none of them can delete it.
        let is_shared_download = model.provider == HUB_PROVIDER && models.get(model) != self.team.as_ref();
        if is_protected && !is_shared_download {
            return;
        }
        match self.team.clone().filter(|_| !is_protected) {
            Some(team) => models.insert(model.clone(), team),
            None => models.remove(model),
        };
    }

    /// The pin has dropped a version, which has this provenance unless it was pushed. Returns the one to record.
    pub(super) fn settle_version(
        &mut self,
        pin: &str,
        model: &ModelRef,
        provenance: Provenance,
    ) -> Option<Provenance> {
        let team = self.state.team_of_pin(pin).or(self.team.as_ref()).cloned();
        let is_last = self.state.pins_of(model).next().is_none();
        let is_own = self.state.team_of_model(model) == team.as_ref();
        let stays = provenance == Provenance::Pinned || self.state.keeps_last_copy(pin);
        if let Some(team) = team.filter(|_| stays && is_last) {
            self.state.data.teams.models.insert(model.clone(), team);
        }
        // Otherwise the update of any other pin could give up its only copies.
        (!(provenance == Provenance::Pinned && self.state.is_pushed(model) && (is_last || is_own)))
            .then_some(provenance)
    }
}
