//! Teams, their quotas, and the transfer of a pin between teams.

use super::{PinDetails, Warning};
use crate::ids::ModelRef;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The teams that have a token, a pin or a quota.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TeamList {
    /// Sorted by name. A scoped token sees only its own.
    pub teams: Vec<TeamView>,
}

/// One team.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TeamView {
    /// As its tokens name it.
    pub name: String,
    /// The pins that it owns.
    pub pins: Vec<String>,
    /// The largest 100 of the versions that count for it apart from its pins, largest first.
    #[serde(default)]
    pub models: Vec<ModelRef>,
    /// The size of the versions that it keeps in the cluster, each counted once.
    pub used_bytes: u64,
    /// The limit of `used_bytes`, if any.
    pub quota_bytes: Option<u64>,
}

/// Sets or removes a team's quota.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SetQuota {
    /// Null removes it.
    #[serde(deserialize_with = "Option::deserialize")]
    #[schema(required = true)]
    pub quota_bytes: Option<u64>,
}

/// Hands a pin over.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TransferPin {
    /// The team that owns it from now on. Null: none.
    #[serde(deserialize_with = "Option::deserialize")]
    #[schema(required = true)]
    pub team: Option<String>,
}

/// A pin after its hand-over.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct PinTransferred {
    /// The pin.
    #[serde(flatten)]
    pub pin: PinDetails,
    /// What keeps its team from using or updating it.
    #[serde(default)]
    pub warnings: Vec<Warning>,
}
