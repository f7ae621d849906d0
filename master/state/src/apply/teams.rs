//! Records what belongs to which team, and holds teams to their quotas.

use super::Apply;
use crate::{Command, MAX_TOKENS, Provenance, Reply, teams::Owner};
use mooncake_proto::{
    api::PinAction,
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
        let Some(pin) = self.state.pin(name) else {
            return Reply::NotFound;
        };
        let model = pin.latest().content.model.clone();
        if self.state.team_of_pin(name) != team || self.state.pin_creator(name).is_some() {
            self.record_event(name, PinAction::Transferred, model, self.author_name());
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

    /// A caller's job is about to protect the model.
    pub(super) fn charge(&mut self, model: &ModelRef) {
        let is_wanted = self.state.is_sealed(model) || self.state.live_jobs_of(model).nth(1).is_some();
        match is_wanted && self.state.is_protected(model) {
            true => self.share(model, self.team.clone()),
            false => self.set_payer(model, self.team.clone()),
        }
    }

    /// The team, or a caller without one, also wants a protected model to stay. Its payer can delete it, so a team that
    /// only uses it can no longer be that.
    fn share(&mut self, model: &ModelRef, team: Option<String>) {
        let defines = |team: &String| self.state.is_defined_by_team(team, &model.model_id);
        let payer = self.state.team_of_model(model);
        if payer.is_some_and(|payer| Some(payer) != team.as_ref() && !defines(payer)) {
            self.set_payer(model, team.filter(defines));
        }
    }

    fn set_payer(&mut self, model: &ModelRef, team: Option<String>) {
        let models = &mut self.state.data.teams.models;
        match team {
            Some(team) => models.insert(model.clone(), team),
            None => models.remove(model),
        };
    }

    /// The team that answers for the pin, also while it is being created or deleted.
    fn acting_team(&self, pin: &str) -> Option<String> {
        self.state.team_of_pin(pin).or(self.team.as_ref()).cloned()
    }

    /// The pin is about to list the model. No team can undo with a pin what somebody else's deleted pin has left protected.
    pub(super) fn keep_protection(&mut self, pin: &str, model: &ModelRef) {
        let is_foreign = |team: String| self.state.team_of_model(model) != Some(&team);
        if self.acting_team(pin).is_some_and(is_foreign)
            && self.state.provenance(model) == Some(&Provenance::Pinned)
            && self.state.is_protected(model)
        {
            self.set_provenance(model, None);
        }
    }

    /// The pin has dropped a version that a job has protected.
    pub(super) fn share_version(&mut self, pin: &str, model: &ModelRef) {
        if self.state.pin(pin).is_none() || self.state.keeps_last_copy(pin) {
            self.share(model, self.acting_team(pin));
        }
    }

    /// The pin has dropped a version that only pins have asked for, which gets this provenance unless it needs more
    /// protection. Returns the one to record.
    pub(super) fn settle_version(
        &mut self,
        pin: &str,
        model: &ModelRef,
        provenance: Provenance,
    ) -> Option<Provenance> {
        let is_deleted = provenance == Provenance::Pinned;
        if !is_deleted && !self.state.keeps_last_copy(pin) {
            return Some(provenance);
        }
        let (state, team) = (&*self.state, self.acting_team(pin));
        let others = Vec::from_iter(state.pins_of(model).map(|(name, _)| state.team_of_pin(name)));
        let is_own = team
            .as_ref()
            .is_none_or(|team| state.is_defined_by_team(team, &model.model_id));
        let is_last = others.is_empty();
        // The update of a pin that remains, or of a later one, could give up the only copies.
        let is_at_risk = match state.is_pushed(model) {
            true => is_last || is_own,
            false => {
                is_own
                    && !is_last
                    && others
                        .iter()
                        .all(|other| other.is_some() && *other != team.as_ref())
            }
        };
        if is_last || is_own {
            self.set_payer(model, team);
        }
        (!(is_deleted && is_at_risk)).then_some(provenance)
    }
}
