//! Teams: who may change a pin or job, who may define a model, and how much a team keeps in the cluster.

use crate::{Pin, Role, State, job::Owner};
use mooncake_proto::{
    api::{HUB_PROVIDER, PinTeam},
    ids::{JobId, ModelRef},
    scope::{Scope, matches_model},
};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

record! {
    /// A team's settings. Its tokens, pins, jobs and models name it in their own records.
    pub(crate) struct TeamRecord {
        default {
            1 => quota_bytes: Option<u64>,
        }
    }
}

/// The team that a token belongs to, and the models that it may define.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Membership {
    /// The team's name.
    pub team: String,
    /// The patterns in the token's scope whose models it may define. It may only use the other models in its scope.
    pub models: Vec<String>,
}

/// A scoped token, as the rules for teams see it.
#[derive(Clone, Debug)]
pub struct Member<'a> {
    team: Option<&'a str>,
    scope: &'a Scope,
    /// The patterns of the models that the token may define, that is, store its own content under. If a token without a
    /// team has both `*` patterns and exact ids, the exact ids are left out: they count as other owners' models.
    own: Vec<&'a str>,
}

impl<'a> Member<'a> {
    /// The token with this scope and membership.
    pub fn new(scope: &'a Scope, membership: Option<&'a Membership>) -> Self {
        let models = membership.map_or(&scope.models, |membership| &membership.models);
        let mut own = Vec::from_iter(models.iter().map(String::as_str));
        if membership.is_none() && own.iter().any(|pattern| pattern.ends_with('*')) {
            own.retain(|pattern| pattern.ends_with('*'));
        }
        let team = membership.map(|membership| membership.team.as_str());
        Self { team, scope, own }
    }

    /// How closely the member's own patterns match the model id, or `None` if none does. A higher number is a stronger
    /// claim.
    fn claim(&self, id: &str) -> Option<usize> {
        let matching = self.own.iter().filter(|pattern| matches_model(pattern, id));
        matching
            .map(|pattern| pattern.strip_suffix('*').map_or(usize::MAX, str::len))
            .max()
    }

    fn covers(&self, other: &Member<'_>) -> bool {
        other.own.iter().all(|pattern| self.claim(pattern).is_some())
    }

    fn is_teammate(&self, other: &Member<'_>) -> bool {
        match (self.team, other.team) {
            (Some(own), Some(other)) => own == other,
            _ => self.covers(other) || other.covers(self),
        }
    }

    /// The member's access to something that a token without a team created.
    fn access_to(&self, creator: &Scope) -> PinTeam {
        let creator = Member::new(creator, None);
        let sees_all = creator.own.iter().all(|pattern| self.scope.has_model(pattern));
        match (self.team, sees_all, creator.covers(self)) {
            (Some(_), ..) | (_, false, false) => PinTeam::Other,
            (_, _, true) if self.covers(&creator) => PinTeam::Own,
            _ => PinTeam::Shared,
        }
    }

    fn access_to_team(&self, team: &str) -> PinTeam {
        match self.team == Some(team) {
            true => PinTeam::Own,
            false => PinTeam::Other,
        }
    }
}

impl State {
    /// The teams that have a token, a pin or a quota.
    pub fn teams(&self) -> BTreeSet<&String> {
        let memberships = self.data.tokens.values().flat_map(|record| &record.membership);
        let of_pins = self.data.pins.values().flat_map(|record| &record.team);
        let of_tokens = memberships.map(|membership| &membership.team);
        of_tokens.chain(of_pins).chain(self.data.teams.keys()).collect()
    }

    /// The named team that owns the pin.
    pub fn team_of_pin(&self, name: &str) -> Option<&String> {
        self.data.pins.get(name)?.team.as_ref()
    }

    /// The named team that pays for the model while no pin keeps it.
    pub fn team_of_model(&self, model: &ModelRef) -> Option<&String> {
        self.data.models.get(model)?.payer.as_ref()
    }

    /// Whether the team pays for the model and no other pin lists it. Then it may delete a model that it only uses.
    pub fn is_kept_only_for(&self, team: &String, model: &ModelRef) -> bool {
        let mut pins = self.pins_of(model);
        self.team_of_model(model) == Some(team) && pins.all(|(name, _)| self.team_of_pin(name) == Some(team))
    }

    fn members<'a>(&'a self, team: &'a str) -> impl Iterator<Item = Member<'a>> {
        self.data.tokens.values().filter_map(move |record| {
            let membership = record.membership.as_ref().filter(|own| own.team == team)?;
            Some(Member::new(record.scope()?, Some(membership)))
        })
    }

    /// Whether a token of the team has the model id in its scope.
    pub fn is_seen_by_team(&self, team: &str, id: &str) -> bool {
        self.members(team).any(|member| member.scope.has_model(id))
    }

    pub(crate) fn is_defined_by_team(&self, team: &str, id: &str) -> bool {
        self.members(team).any(|member| !self.only_uses(&member, id))
    }

    /// Whether all of the pin's versions are in the member's scope, or its team owns the pin.
    pub fn sees_pin(&self, member: &Member<'_>, name: &str) -> bool {
        let is_own = member.team.is_some() && self.team_of_pin(name).map(String::as_str) == member.team;
        is_own || self.pin(name).is_some_and(|pin| pin.is_in_scope(member.scope))
    }

    /// Whether the pin is the member's own, is shared so that the member may change it too, or belongs to someone else.
    pub fn pin_access(&self, member: &Member<'_>, name: &str) -> PinTeam {
        self.access_to_owned(member, name).unwrap_or_else(|| {
            let mut versions = self.pin(name).into_iter().flat_map(|pin| pin.versions());
            match versions.all(|version| self.may_change_unowned(member, &version.content.model)) {
                true => PinTeam::Shared,
                false => PinTeam::Other,
            }
        })
    }

    /// The rule that [`State::pin_access`] replaced in cluster version 11. Replaying earlier deletions depends on it.
    pub fn pin_team(&self, name: &str, scope: &Scope) -> PinTeam {
        match self.pin_creator(name) {
            Some((_, creator)) if !scope.covers_models(creator) => PinTeam::Other,
            Some((_, creator)) if creator.covers_models(scope) => PinTeam::Own,
            _ => PinTeam::Shared,
        }
    }

    /// The member's access to a pin that a team or a scoped token owns. `None` if the pin has no such owner.
    fn access_to_owned(&self, member: &Member<'_>, name: &str) -> Option<PinTeam> {
        match self.team_of_pin(name) {
            Some(team) => Some(member.access_to_team(team)),
            None => self.pin_creator(name).map(|(_, scope)| member.access_to(scope)),
        }
    }

    /// Tokens that predate named teams may still change the pins and jobs that an unscoped token created for their models.
    fn may_change_unowned(&self, member: &Member<'_>, model: &ModelRef) -> bool {
        let id = &model.model_id;
        member.team.is_none() && member.claim(id).is_some() && !self.only_uses(member, id)
    }

    /// Whether the member, whose token has this name, may cancel or retry the job.
    pub fn may_change_job(&self, member: &Member<'_>, token: &str, id: &JobId) -> bool {
        let origin = self.job_origin(id);
        let pin = origin.pin.filter(|name| self.pin(name).is_some());
        let owner = self.data.jobs.get(id).and_then(|record| record.owner.as_ref());
        let access = match (pin, owner) {
            (Some(name), _) => self.pin_access(member, &name),
            (_, Some(Owner::Team(team))) => member.access_to_team(team),
            (_, Some(Owner::Models(scope))) => member.access_to(scope),
            (None, None) => {
                let model = self.job(id).map(|job| &job.model);
                return origin.created_by.as_deref() == Some(token)
                    || model.is_some_and(|model| self.may_change_unowned(member, model));
            }
        };
        access != PinTeam::Other
    }

    /// Whether the member may only use this model id, and must not store its own content under it, because other tokens
    /// depend on that id.
    pub fn only_uses(&self, member: &Member<'_>, id: &str) -> bool {
        let claim = member.claim(id);
        let mut rivals = self.data.tokens.values().filter_map(|record| {
            let restriction = record.restriction.as_ref()?;
            let scope = restriction.scope.as_ref().filter(|scope| scope.has_model(id))?;
            let other = Member::new(scope, record.membership.as_ref());
            let may_operate = record.token.role >= Role::Operate;
            (!restriction.is_expired(self.time_ms()) && !member.is_teammate(&other))
                .then(|| other.claim(id).filter(|_| may_operate))
        });
        if member.team.is_some() {
            return claim.is_none() || rivals.any(|rival| rival >= claim);
        }
        let strongest = rivals.max();
        let is_from_hub = || {
            let mut models = self.model_versions().map(|(model, _)| model);
            models.any(|model| model.provider == HUB_PROVIDER && model.model_id.eq_ignore_ascii_case(id))
        };
        let is_pinned_by_others = || {
            self.pins().any(|(name, pin)| {
                let mut ids = pin.versions().map(|version| &version.content.model.model_id);
                ids.any(|other| other.eq_ignore_ascii_case(id))
                    && self
                        .access_to_owned(member, name)
                        .is_none_or(|access| access == PinTeam::Other)
            })
        };
        match strongest {
            Some(rival) if claim.is_none() || rival > claim || is_from_hub() => true,
            rival => rival.flatten() == claim && is_pinned_by_others(),
        }
    }

    /// The team's quota in bytes.
    pub fn quota(&self, team: &str) -> Option<u64> {
        self.data.teams.get(team)?.quota_bytes
    }

    /// The size of the versions that the team's pins keep, and of the others that it brought in and that cannot be evicted.
    pub fn used_bytes(&self, team: &str) -> u64 {
        total(self.kept_by(team, None))
    }

    /// [`Self::used_bytes`] without the update that a push of `model` to `pin` will replace.
    pub(crate) fn used_bytes_after_push(&self, team: &str, pin: Option<&str>, model: &ModelRef) -> u64 {
        let own = pin.filter(|name| self.team_of_pin(name).is_some_and(|owner| owner == team));
        let Some((name, pin)) = own.and_then(|name| Some((name, self.pin(name)?))) else {
            return self.used_bytes(team);
        };
        let replaced = &pin.latest().content.model;
        let stays = |other: &ModelRef| other != replaced || other == model || pin.has_had(other);
        let mut kept = self.kept_by(team, Some(name));
        kept.extend(self.charged_versions(name, pin).filter(|(other, _)| stays(other)));
        total(kept)
    }

    /// The versions that count against the team's quota in addition to those of its pins, with their sizes.
    pub fn charged_models<'a>(&'a self, team: &'a str) -> impl Iterator<Item = (&'a ModelRef, u64)> {
        let pinned = BTreeSet::from_iter(
            self.pins()
                .flat_map(|(_, pin)| sizes(pin))
                .map(|(model, _)| model),
        );
        let members = Vec::from_iter(self.members(team));
        let charged = self.index.models_by_payer.get(team).into_iter().flatten();
        charged.filter_map(move |model| {
            let is_pinned = pinned.contains(model);
            // Count only the versions whose space the team can free, by deleting them or by waiting for their jobs to
            // end.
            let counts = match self.live_jobs_of(model).next() {
                Some(_) => !is_pinned || self.provenance(model).is_none(),
                None => !is_pinned && self.is_protected(model) && !self.can_forget(model),
            };
            let is_seen = || {
                members
                    .iter()
                    .any(|member| member.scope.has_model(&model.model_id))
            };
            (counts && is_seen()).then_some((model, self.model_version(model)?.total_size_bytes))
        })
    }

    /// The pin's versions that count against the quota, with their sizes. One that is kept only as the good version or
    /// the candidate does not count.
    fn charged_versions<'a>(
        &'a self,
        name: &str,
        pin: &'a Pin,
    ) -> impl Iterator<Item = (&'a ModelRef, u64)> + use<'a> {
        let spares = self.spare_versions(name, pin);
        sizes(pin).filter(move |(model, _)| !spares.contains(model))
    }

    fn kept_by<'a>(&'a self, team: &'a str, except_pin: Option<&str>) -> BTreeMap<&'a ModelRef, u64> {
        let pins = self.data.pins.iter().filter(|(name, record)| {
            record.team.as_deref() == Some(team) && except_pin != Some(name.as_str())
        });
        let kept = pins.flat_map(|(name, record)| self.charged_versions(name, &record.pin));
        self.charged_models(team).chain(kept).collect()
    }

    /// Fails with the reason if changing the team's pin `name` to `pin` would exceed the team's quota.
    pub fn check_pin_quota(&self, team: &str, name: &str, pin: &Pin) -> Result<(), String> {
        let mut kept = self.kept_by(team, Some(name));
        kept.extend(self.charged_versions(name, pin));
        self.check_quota(team, total(kept))
    }

    /// Fails if the team would use more than its quota, and more than it does now.
    pub(crate) fn check_quota(&self, team: &str, needed: u64) -> Result<(), String> {
        match self.quota(team).map(|quota| (quota, self.used_bytes(team))) {
            Some((quota, used)) if needed > quota.max(used) => Err(format!(
                "team {team} would use {needed} bytes; it uses {used}, and its quota is {quota}. An update needs room beside the \
                 kept versions. Delete pins, or the models that `team list` names, first lower --keep with `pin update`, or ask an admin for a larger quota"
            )),
            _ => Ok(()),
        }
    }
}

fn sizes(pin: &Pin) -> impl Iterator<Item = (&ModelRef, u64)> {
    pin.versions()
        .map(|version| (&version.content.model, version.content.total_size_bytes))
}

fn total(versions: BTreeMap<&ModelRef, u64>) -> u64 {
    versions.into_values().fold(0, u64::saturating_add)
}
