//! Records what belongs to which team, and enforces the teams' quotas.

use super::Apply;
use crate::{MAX_TOKENS, Reply, log::Mutation, team::TeamRecord};
use mooncake_proto::api::PinAction;

impl Apply<'_> {
    /// Applies the mutation, unless it takes its author's team beyond its quota.
    pub(super) fn within_quota(&mut self, mutation: &Mutation) -> Reply {
        // A switch is exempt from the quota, because it stores nothing new. A rollback to the good version could
        // otherwise be refused, since that version then begins to count against the quota.
        let is_exempt = matches!(mutation, Mutation::SwitchPin { .. }) && self.state.has_good_versions();
        let Some(team) = self
            .team
            .clone()
            .filter(|team| !is_exempt && self.state.quota(team).is_some())
        else {
            return self.mutate(mutation);
        };
        let before = self.state.clone();
        let reply = self.mutate(mutation);
        let after_push = match mutation {
            Mutation::CreateJob { request } if self.state.has_reloads() => Some(
                self.state
                    .used_bytes_after_push(&team, request.push_pin.as_deref(), &request.create.model),
            ),
            _ => None,
        };
        // A push will replace its pin's update, so leave that update's size out, but only if the team then fits its
        // quota. A team above its quota could otherwise start any number of concurrent pushes, each subtracting the
        // same update.
        let needed = after_push
            .filter(|bytes| Some(*bytes) <= before.quota(&team))
            .unwrap_or_else(|| self.state.used_bytes(&team));
        match before.check_quota(&team, needed) {
            Ok(()) => reply,
            Err(detail) => {
                *self.state = before;
                (self.touched, self.dirty, self.joined) = Default::default();
                Reply::Conflict { detail }
            }
        }
    }

    pub(super) fn set_quota(&mut self, team: &str, bytes: Option<u64>) -> Reply {
        let teams = &mut self.state.data.teams;
        match bytes {
            Some(_) if teams.len() >= MAX_TOKENS && !teams.contains_key(team) => {
                let detail =
                    format!("{MAX_TOKENS} teams have a quota, which is the limit. Remove unused ones");
                return Reply::Conflict { detail };
            }
            Some(_) => teams.insert(team.to_owned(), TeamRecord { quota_bytes: bytes }),
            None => teams.remove(team),
        };
        Reply::Done
    }

    pub(super) fn transfer_pin(&mut self, name: &str, team: Option<&String>) -> Reply {
        let Some(pin) = self.state.pin(name) else {
            return Reply::NotFound;
        };
        let model = pin.latest().content.model.clone();
        if self.state.team_of_pin(name) != team || self.state.pin_creator(name).is_some() {
            let event = self.event(PinAction::Transferred, model);
            self.pin_record(name).add_event(event);
        }
        let record = self.pin_record(name);
        (record.creator, record.team) = (None, team.cloned());
        if self.state.keeps_last_copy(name) {
            self.charge_old_versions(name);
        }
        Reply::Done
    }
}
