//! The limits of tokens, and who created each job and changed each pin.
//!
//! The order of fields and variants is frozen: these types are in the Raft log and in snapshots.

use crate::{
    CAUSES_CLUSTER_VERSION, Cause, Command, Membership, Pin, Purpose, Role, State, TEAMS_CLUSTER_VERSION,
    bytes::map, command::later,
};
use imbl::OrdMap;
use mooncake_proto::{
    api::{JobKind, JobOrigin, PIN_JOB_PREFIX, PinAction, PinEvent, PinTeam, VersionKind, VersionOrigin},
    digest::Digest,
    ids::{JobId, ModelRef},
    scope::Scope,
    time::rfc3339,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The cluster version that introduces [`AccessChange`] and [`Command::Expire`].
pub const ACCESS_CLUSTER_VERSION: u32 = 7;
/// Most bytes of all tokens' scopes, which every node gets in one session frame.
pub(crate) const MAX_SCOPES_BYTES: usize = 128 << 10;
/// Events per pin.
pub(crate) const MAX_HISTORY: usize = 100;
/// The longest that a token counts as expiring soon.
const EXPIRY_WARNING_MS: u64 = 7 * 24 * 3_600_000;

/// The payload of [`Command::Access`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the variants describe their fields")]
#[non_exhaustive]
pub enum AccessChange {
    /// [`crate::PolicyChange::CreateToken`] for a token with limits.
    CreateToken {
        name: String,
        role: Role,
        sha256: Digest,
        restriction: Restriction,
    },
    /// A command that creates a job or changes a pin, and the caller who asked for it.
    By { author: Author, command: Box<Command> },
    /// Since cluster version 8: a command that fails placements, and the cause that its own fields cannot hold.
    Because { cause: Cause, command: Box<Command> },
    /// Since cluster version 11, like the following: [`Self::CreateToken`] for a team's token.
    CreateTeamToken {
        name: String,
        role: Role,
        sha256: Digest,
        restriction: Restriction,
        membership: Membership,
    },
    /// Sets or removes a team's quota.
    SetQuota { team: String, bytes: Option<u64> },
    /// Gives a pin to a team, or to none.
    TransferPin { name: String, team: Option<String> },
    /// A command that creates a job whose files the caller uploads, and the pin that the caller will update.
    Push {
        pin: Option<String>,
        command: Box<Command>,
    },
}

/// What a token is limited to. The default is no limit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Restriction {
    /// Its models and sources.
    pub scope: Option<Scope>,
    /// When it stops working.
    pub expires_ms: Option<u64>,
}

/// A caller's token. It is copied, so that it outlives a revocation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Author {
    /// The token's name.
    pub name: String,
    /// The token's scope.
    pub scope: Option<Scope>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct JobRecord {
    pub(crate) by: Option<String>,
    pub(crate) pin: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VersionRecord {
    pub(crate) author: Option<Author>,
    pub(crate) created_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Event {
    pub(crate) at_ms: u64,
    pub(crate) action: PinAction,
    pub(crate) model: ModelRef,
    pub(crate) by: Option<String>,
}

/// The part of the state that snapshot version 7 adds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Access {
    /// By token; only those with limits.
    #[serde(with = "map")]
    pub(crate) restrictions: OrdMap<String, Restriction>,
    /// Every job that was created at this cluster version.
    #[serde(with = "map")]
    pub(crate) jobs: OrdMap<JobId, JobRecord>,
    /// By model and source list. See [`State::source_scope`].
    #[serde(with = "map")]
    pub(crate) downloads: OrdMap<ModelRef, BTreeMap<Digest, Scope>>,
    /// By pin and version.
    #[serde(with = "map")]
    pub(crate) versions: OrdMap<(String, ModelRef), VersionRecord>,
    /// By pin, oldest first.
    #[serde(with = "map")]
    pub(crate) history: OrdMap<String, Vec<Event>>,
    /// By pin: the name and scope of the token that created it, if that was scoped.
    #[serde(with = "map")]
    pub(crate) teams: OrdMap<String, (String, Scope)>,
}

impl AccessChange {
    /// The command, with the proposer's clock.
    pub fn at(self, now_ms: u64) -> Command {
        Command::Access {
            change: Box::new(self),
            now_ms,
        }
    }

    pub(crate) const fn required_version(&self) -> u32 {
        match self {
            Self::CreateToken { .. } => ACCESS_CLUSTER_VERSION,
            Self::By { command, .. } => later(ACCESS_CLUSTER_VERSION, command.required_version()),
            Self::Because { command, .. } => later(CAUSES_CLUSTER_VERSION, command.required_version()),
            Self::CreateTeamToken { .. } | Self::SetQuota { .. } | Self::TransferPin { .. } => {
                TEAMS_CLUSTER_VERSION
            }
            Self::Push { command, .. } => later(TEAMS_CLUSTER_VERSION, command.required_version()),
        }
    }

    pub(crate) const fn name(&self) -> &'static str {
        match self {
            Self::CreateToken { .. } => "create_limited_token",
            Self::By { command, .. } | Self::Because { command, .. } => command.name(),
            Self::CreateTeamToken { .. } => "create_team_token",
            Self::SetQuota { .. } => "set_quota",
            Self::TransferPin { .. } => "transfer_pin",
            Self::Push { .. } => "push",
        }
    }
}

impl Restriction {
    /// Whether the token no longer works.
    pub fn is_expired(&self, now_ms: u64) -> bool {
        self.expires_ms.is_some_and(|at| at <= now_ms)
    }

    /// Whether it is time to replace a token that still works.
    pub fn expires_soon(&self, created_ms: u64, now_ms: u64) -> bool {
        self.expires_ms.is_some_and(|at| {
            now_ms < at && at - now_ms < (at.saturating_sub(created_ms) / 4).min(EXPIRY_WARNING_MS)
        })
    }
}

impl State {
    /// Whether the cluster version allows [`AccessChange`]s.
    pub fn has_access(&self) -> bool {
        self.cluster_version() >= ACCESS_CLUSTER_VERSION
    }

    /// The limits of the token with this name, if it has any.
    pub fn restriction(&self, token: &str) -> Option<&Restriction> {
        self.data.access.restrictions.get(token)
    }

    /// The scope of the token that named these sources for the model. It applies to every download from them, whichever
    /// job starts it.
    pub fn source_scope(&self, model: &ModelRef, sources: &Digest) -> Option<&Scope> {
        self.data.access.downloads.get(model)?.get(sources)
    }

    /// The scope of a token that asked for a model that is not sealed yet. Until a source has supplied its bytes, nodes
    /// must not take them from models outside that scope.
    pub fn download_scope(&self, model: &ModelRef) -> Option<&Scope> {
        let scopes = self.data.access.downloads.get(model)?;
        self.artifact(model).filter(|artifact| artifact.seal.is_none())?;
        let origin = self
            .data
            .lifecycle
            .origins
            .get(model)
            .map(|origin| &origin.sources);
        let mut in_use = self
            .live_jobs_of(model)
            .map(|(_, job)| &job.sources)
            .chain(origin);
        in_use.find_map(|sources| scopes.get(sources))
    }

    /// Whether a model id is in scope. After a rename on the hub, so must be the current id and all versions.
    pub fn is_name_in_scope(&self, scope: &Scope, model_id: &str) -> bool {
        let repository = self.data.names.repository(model_id);
        let mut versions = self
            .data
            .names
            .of(&repository)
            .flat_map(|(_, record)| &record.versions);
        scope.has_model(model_id)
            && scope.has_model(&repository)
            && versions.all(|version| scope.has_model(&version.model_id))
    }

    /// Why the job exists.
    pub fn job_kind(&self, id: &JobId) -> JobKind {
        let is_of_pin = match self.data.access.jobs.get(id) {
            Some(record) => record.pin.is_some(),
            // Earlier cluster versions recorded nothing but the id.
            None => id.as_str().starts_with(PIN_JOB_PREFIX),
        };
        match self
            .job_intent(id)
            .map_or(Purpose::Requested, |intent| intent.purpose)
        {
            Purpose::Repair => JobKind::Repair,
            Purpose::Drain => JobKind::Drain,
            Purpose::Pull => JobKind::Pull,
            Purpose::Requested if is_of_pin => JobKind::Pin,
            Purpose::Requested if self.rereads(id) => JobKind::Verify,
            Purpose::Requested => JobKind::Distribute,
        }
    }

    /// The job's kind and creator.
    pub fn job_origin(&self, id: &JobId) -> JobOrigin {
        let mut origin = JobOrigin::default();
        origin.kind = Some(self.job_kind(id));
        if let Some(record) = self.data.access.jobs.get(id) {
            (origin.created_by, origin.pin) = (record.by.clone(), record.pin.clone());
        }
        origin
    }

    /// Who added each of the pin's versions.
    pub fn version_origins(&self, name: &str, pin: &Pin) -> Vec<VersionOrigin> {
        let origins = pin.versions().map(|version| {
            let kind = match version.content.listed_by {
                Some(_) => VersionKind::Source,
                None => VersionKind::Manifest,
            };
            let mut origin = VersionOrigin::new(version.content.model.clone(), kind);
            if let Some(record) = self.version_record(name, &version.content.model) {
                origin.created_by = record.author.as_ref().map(|author| author.name.clone());
                origin.created_at = Some(rfc3339(record.created_ms));
            }
            origin
        });
        origins.collect()
    }

    /// The name and scope of the token that created the pin, if it was scoped.
    pub fn pin_creator(&self, name: &str) -> Option<&(String, Scope)> {
        self.data.access.teams.get(name)
    }

    /// The scoped tokens that created the pin or added one of its versions.
    pub fn pin_scopes<'a>(&'a self, name: &'a str) -> impl Iterator<Item = (&'a str, &'a Scope)> {
        let versions = self.pin(name).into_iter().flat_map(Pin::versions);
        let authors = versions
            .filter_map(move |version| self.version_record(name, &version.content.model)?.author.as_ref())
            .filter_map(|author| Some((author.name.as_str(), author.scope.as_ref()?)));
        let creator = self
            .pin_creator(name)
            .map(|(token, scope)| (token.as_str(), scope));
        creator.into_iter().chain(authors)
    }

    /// What [`State::pin_access`] was before cluster version 11. Deletions that were logged until then depend on it.
    pub fn pin_team(&self, name: &str, scope: &Scope) -> PinTeam {
        match self.pin_creator(name) {
            Some((_, creator)) if !scope.covers_models(creator) => PinTeam::Other,
            Some((_, creator)) if creator.covers_models(scope) => PinTeam::Own,
            _ => PinTeam::Shared,
        }
    }

    /// The pin's changes, newest first.
    pub fn pin_history(&self, name: &str) -> impl Iterator<Item = PinEvent> {
        let events = self.data.access.history.get(name).into_iter().flatten().rev();
        events.map(|event| {
            PinEvent::new(
                rfc3339(event.at_ms),
                event.action,
                event.model.clone(),
                event.by.clone(),
            )
        })
    }

    /// The live jobs that a [`Command::Tick`] would fail.
    pub fn overdue_jobs(&self, now_ms: u64) -> impl Iterator<Item = &JobId> {
        let deadlines = self.index.deadlines.iter();
        deadlines.map_while(move |(at, id)| (*at <= now_ms).then_some(id))
    }

    pub(crate) fn version_record(&self, pin: &str, model: &ModelRef) -> Option<&VersionRecord> {
        self.data.access.versions.get(&(pin.to_owned(), model.clone()))
    }
}

impl Pin {
    /// Whether all of its versions are in scope.
    pub fn is_in_scope(&self, scope: &Scope) -> bool {
        self.versions()
            .all(|version| scope.has_model(&version.content.model.model_id))
    }
}
