//! Tokens with a scope or an expiry, and who created each job and version of a pin.

use super::Role;
use crate::{ids::ModelRef, scope::Scope};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A request to create a token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateToken {
    /// Identifies the token in lists and in the audit log.
    #[schema(pattern = "^[A-Za-z0-9][A-Za-z0-9._@-]{0,63}$")]
    pub name: String,
    /// What the token allows.
    pub role: Role,
    /// Hex SHA-256 of a token that the caller generated; makes the request safe to retry.
    /// Default: the master generates a token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(pattern = "^[0-9a-f]{64}$")]
    pub sha256: Option<String>,
    /// Limits the token to these model ids. A final `*` stands for any text. Not for the admin role.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub models: Option<Vec<String>>,
    /// The URL prefixes and directories that it may download from. Default: none with `models`, otherwise all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sources: Option<Vec<String>>,
    /// Its lifetime in seconds, up to 100 years. Default: it does not expire.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1)]
    pub expires_in_s: Option<u64>,
    /// The team that owns the token's pins and jobs. With it, `models` defaults to `TEAM/*` and `sources` to `push://`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(pattern = "^[a-z0-9][a-z0-9._-]{0,62}$")]
    pub team: Option<String>,
    /// More model ids, which the team may use but not redefine. Requires `team`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub shared_models: Vec<String>,
}

/// What a token is limited to. Fields that do not apply are absent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct TokenLimits {
    /// Its models and sources.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scope: Option<Scope>,
    /// RFC 3339.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<String>,
    /// Less than a quarter of its lifetime is left, and less than 7 days.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub expires_soon: bool,
    /// It no longer works. It is listed until it is revoked.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub expired: bool,
    /// It was restored from a backup, and does not work until an admin confirms it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub unconfirmed: bool,
    /// Its team.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub team: Option<String>,
    /// Those of the scope's models that it may use but not redefine.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub shared_models: Vec<String>,
}

/// A stored token and its limits.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TokenDetails {
    /// Unique in the cluster.
    pub name: String,
    /// What the token allows.
    pub role: Role,
    /// RFC 3339.
    pub created_at: String,
    /// Its scope and expiry.
    #[serde(flatten)]
    pub limits: TokenLimits,
}

/// A newly created token and its limits.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
pub struct TokenCreated {
    /// What is stored.
    #[serde(flatten)]
    pub details: TokenDetails,
    /// The secret, which cannot be retrieved later. Null if the request had `sha256`.
    pub token: Option<String>,
}

/// The stored tokens. Those in `--admin-token-file` are not included.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TokenList {
    /// Sorted by name.
    pub tokens: Vec<TokenDetails>,
}

/// The caller's identity and limits.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CallerDetails {
    /// The token's name; null if tokens are disabled.
    pub name: Option<String>,
    /// What the caller may do; `admin` if tokens are disabled.
    pub role: Role,
    /// Whether this master requires tokens.
    pub tokens_enabled: bool,
    /// Its scope and expiry.
    #[serde(flatten)]
    pub limits: TokenLimits,
}

/// Why a job exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum JobKind {
    /// A caller asked for copies, or retried such a job.
    Distribute,
    /// A pin needs copies.
    Pin,
    /// An engine asked a node's hub endpoint.
    Pull,
    /// A caller asked for a reread.
    Verify,
    /// A copy is damaged.
    Repair,
    /// A draining node has the last copy.
    Drain,
    /// A kind from a later release.
    #[serde(other)]
    Other,
}

/// Why a job exists, who asked for it and from which source, and whether the caller can change it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct JobOrigin {
    /// Why it exists.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kind: Option<JobKind>,
    /// The name of the caller's token; for a pin's job, of the one that added the version. Absent without tokens, and
    /// for repairs and drains.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub created_by: Option<String>,
    /// The pin that the job belongs to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pin: Option<String>,
    /// Where its files are read, without a query or credentials. Absent if they have no source, if that is no longer stored,
    /// or if it is outside the token's scope.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source: Option<String>,
    /// If it has only one file, and `source` is that file's directory: the rest of its location.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source_file: Option<String>,
    /// The caller can neither cancel nor retry it, because it is another team's or its files are gone.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
}

/// How a version of a pin was given.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum VersionKind {
    /// As a source, which a node listed.
    Source,
    /// As a list of files.
    Manifest,
    /// A kind from a later release.
    #[serde(other)]
    Other,
}

/// Who added one version to a pin.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VersionOrigin {
    /// The version.
    pub model_ref: ModelRef,
    /// How it was given.
    pub kind: VersionKind,
    /// The name of the caller's token. Null without tokens, and for a version from before 0.2.0.
    pub created_by: Option<String>,
    /// RFC 3339. Null for a version from before 0.2.0.
    pub created_at: Option<String>,
    /// Its source as typed, without a URL's credentials, query and fragment. Absent if it is unknown, outside the caller's
    /// scope, and before cluster version 12.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<String>,
    /// The branch or tag that it was requested by.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Its training step, if the request gave one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub step: Option<u64>,
    /// For people, such as `org/name@v3 (82748cf)`.
    #[serde(default)]
    pub label: String,
    /// Says which file differs from its unlabeled checksum, if the download found one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checksum_mismatch: Option<String>,
}

impl VersionOrigin {
    /// Creates an origin with no creator and no other details.
    pub fn new(model_ref: ModelRef, kind: VersionKind) -> Self {
        Self {
            model_ref,
            kind,
            created_by: None,
            created_at: None,
            source: None,
            name: None,
            step: None,
            label: String::new(),
            checksum_mismatch: None,
        }
    }
}

/// What happened to a pin.
// The order of the variants is part of the stored format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum PinAction {
    /// The pin was created with this version.
    Created,
    /// A caller asked for this version.
    Updated,
    /// The version became current.
    Deployed,
    /// A caller switched back to this version, or abandoned an update in its favor.
    RolledBack,
    /// Only settings or source URLs changed.
    Configured,
    /// An admin gave the pin to another team, or to none.
    Transferred = 6,
    /// An engine failed with this version, which stopped its rollout.
    Stopped = 7,
    /// A caller lifted that stop.
    Resumed = 8,
    /// An action from a later release. It is never stored.
    #[serde(other)]
    Other = 5,
}

/// One change of a pin.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PinEvent {
    /// RFC 3339.
    pub time: String,
    /// What happened.
    pub action: PinAction,
    /// To which version.
    pub model_ref: ModelRef,
    /// The name of the caller's token; for `deployed`, of the one that asked for the version. Null without tokens.
    pub by: Option<String>,
    /// The version's training step.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub step: Option<u64>,
    /// The version for people, with its branch or tag while the pin keeps it.
    #[serde(default)]
    pub label: String,
}

impl PinEvent {
    /// Creates an event that has no step, and whose label names no branch or tag.
    pub fn new(time: String, action: PinAction, model_ref: ModelRef, by: Option<String>) -> Self {
        Self {
            time,
            action,
            step: None,
            label: crate::names::label(&model_ref, None),
            model_ref,
            by,
        }
    }
}

/// The changes of a pin.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PinHistory {
    /// The latest 100, newest first.
    pub events: Vec<PinEvent>,
}
