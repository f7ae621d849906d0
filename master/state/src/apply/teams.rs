//! Records what belongs to which team, and holds teams to their quotas.

use super::Apply;
use crate::{Command, MAX_TOKENS, Reply, teams::Owner};
use mooncake_proto::{api::PinAction, ids::JobId};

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
        if self.state.keeps_last_copy(name) {
            self.charge_old_versions(name);
        }
        Reply::Done
    }

    pub(super) fn record_job_owner(&mut self, id: &JobId) {
        let scope = self.author.as_ref().and_then(|author| author.scope.clone());
        let owner = self.team.clone().map(Owner::Team).or(scope.map(Owner::Models));
        if let Some(owner) = owner.filter(|_| self.state.has_teams()) {
            self.state.data.teams.jobs.insert(id.clone(), owner);
        }
    }
}
