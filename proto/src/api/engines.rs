//! Which version of a pin each engine has loaded, as the engines report it.

use super::MinReady;
use crate::{
    ids::{ModelRef, NodeId},
    text::cut,
};
use serde::{Deserialize, Serialize};
use std::{fmt, str::FromStr, time::Duration};
use utoipa::{
    PartialSchema, ToSchema,
    openapi::{RefOr, Schema},
};

pub use crate::pb::session::ReloadGate;

/// The maximum number of engines that report to one node.
pub const MAX_NODE_ENGINES: usize = 128;
/// How often an engine's report is resent. A node stops showing an engine after three missed reports.
pub const ENGINE_REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// The most engines of a pin that reloads may make unavailable: a number, or a share such as `10%`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct MaxReloading(MinReady);

// Inline the schema, because OpenAPI Generator treats a schema that only refers to a union as an empty object.
impl PartialSchema for MaxReloading {
    fn schema() -> RefOr<Schema> {
        MinReady::schema()
    }
}

impl ToSchema for MaxReloading {}

impl MaxReloading {
    /// The limit that the masters give a new pin whose request sets none.
    pub const NEW_PIN: Self = Self(MinReady::Percent(25));

    /// Whether engines must wait for each other. The default lets them all reload together.
    pub fn is_limited(self) -> bool {
        self != Self::default()
    }

    /// How many of `engines` may reload concurrently. A percentage is rounded down, but to no less than one.
    pub fn of(self, engines: usize) -> usize {
        match self.0 {
            MinReady::Nodes(count) => count as usize,
            MinReady::Percent(percent) => (engines * percent as usize / 100).max(1),
        }
    }
}

impl FromStr for MaxReloading {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        text.parse().map(Self).map_err(|_| {
            format!(
                "{:?} is neither a number of engines, such as 2, nor a whole percentage from 1% to 100%",
                cut(text)
            )
        })
    }
}

impl fmt::Display for MaxReloading {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// How an engine stands to its pin's current version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum EngineStatus {
    /// It has the version that its node links.
    Loaded,
    /// It is loading that version.
    Loading,
    /// That version cannot be loaded in place.
    NeedsRestart,
    /// Loading failed.
    Failed,
    /// It does not respond, or has failed its last health check.
    Unreachable,
    /// Its node has no intact version of the pin, or it waits for other engines or nodes.
    Waiting,
    /// A status from a later release.
    #[serde(other)]
    Other,
}

/// Whether an engine takes requests, as its `follow` judges.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum EngineAvailability {
    /// It has yet to pass its first health check.
    Starting,
    /// It has passed its health check since its last load.
    Available,
    /// It is out of service for a reload that is not overdue.
    Reloading,
    /// It is down, unhealthy, paused, or its load hangs. Values from later releases are read as this.
    #[serde(other)]
    Unavailable,
}

/// The state of an engine, as `mooncakectl follow` reports it to its node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EngineReport {
    /// The pin that the engine follows.
    pub pin: String,
    /// The name that distinguishes this engine from the pin's other engines on the same node.
    pub name: String,
    /// The engine's load status.
    pub status: EngineStatus,
    /// The version that the engine has loaded, if known. The node does not evict that version.
    pub model_ref: Option<ModelRef>,
    /// The reason for the status.
    #[serde(default)]
    pub detail: String,
    /// Whether the engine takes requests. Absent if `follow` or its node predates 0.6.0. See [`Self::availability`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub availability: Option<EngineAvailability>,
    /// The version that the engine's node links, which `status` refers to. Older releases omit it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wanted: Option<ModelRef>,
    /// A number that identifies one reload, while the engine waits for a slot or uses it. See [`ReloadGate`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ticket: Option<u64>,
    /// The engine's latest ticket, if it has not begun that reload or has abandoned it. Unlike `ticket`, this is still
    /// reported after the engine crashes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unused_ticket: Option<u64>,
    /// Whether the engine got its weights from a reload rather than at startup. Absent if the engine cannot tell.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub is_reloaded: Option<bool>,
    /// Whether the engine's last load of `wanted` failed, or it crashed with that version. Unlike `status`, this
    /// persists across a restart of the engine.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_failed: bool,
    /// The number of consecutive failed reloads, of any version. Engines with fewer get a reload slot first.
    #[serde(default)]
    pub failed_loads: u32,
    /// Whether this is the final report of a `follow` that was stopped cleanly. Such a report is not displayed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_stopped: bool,
    /// Whether the engine takes no requests, because it is asleep or may have a mixture of old and new weights.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_paused: bool,
    /// The name of the token that the report was sent with. The node fills this in.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub caller: String,
}

impl EngineReport {
    /// Creates the report of an engine that has not loaded a version yet.
    pub fn new(pin: String, name: String) -> Self {
        Self {
            pin,
            name,
            status: EngineStatus::Waiting,
            model_ref: None,
            detail: String::new(),
            availability: None,
            wanted: None,
            ticket: None,
            unused_ticket: None,
            is_reloaded: None,
            has_failed: false,
            failed_loads: 0,
            has_stopped: false,
            is_paused: false,
            caller: String::new(),
        }
    }

    /// The reported availability. If the report has none, it is derived from the status.
    pub fn availability(&self) -> EngineAvailability {
        use {EngineAvailability::*, EngineStatus::*};
        // A ticket implies loaded weights, because only a serving engine asks for a reload slot.
        let has_weights = self.model_ref.is_some() || self.ticket.is_some();
        self.availability.unwrap_or(match self.status {
            _ if self.is_paused => Unavailable,
            Loaded | NeedsRestart => Available,
            Waiting | Failed if has_weights => Available,
            Loading if has_weights && self.model_ref != self.wanted => Reloading,
            Loading | Waiting => Starting,
            _ => Unavailable,
        })
    }

    /// Whether the operator has put the engine to sleep.
    pub fn is_asleep(&self) -> bool {
        self.is_paused && self.status == EngineStatus::Waiting
    }

    /// Whether the engine takes requests, with any version.
    pub fn is_serving(&self) -> bool {
        self.availability() == EngineAvailability::Available && !self.has_stopped
    }
}

/// How many of a pin's engines work. Those of other teams are not counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct EngineHealth {
    /// The engines that follow the pin.
    pub following: u64,
    /// Those that take requests, with any version.
    pub serving: u64,
    /// Those of the serving engines that do not have the current version.
    pub outdated: u64,
    /// Those that do not respond, fail their health check, hang in a load or have no usable weights. The rest are loading or asleep.
    pub down: u64,
    /// Engines wait for their turn, because ones that have died or vanished after a reload fill `max_reloading`.
    pub budget_spent: bool,
    /// The rollout has stopped, its budget is spent, or all engines are down.
    pub degraded: bool,
}

/// An engine that has disappeared in its turn. It counts against `max_reloading` until reloads are resumed, the pin returns to its
/// good version, the engine is healthy again, or its node is removed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VanishedEngine {
    /// Its node.
    pub node_id: NodeId,
    /// Its name.
    pub name: String,
}

/// Opaque ids of a pin's engines.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct EngineIds {
    /// The engines that follow the pin.
    pub following: Vec<u64>,
    /// The engines that have loaded the current version, including recently stopped ones.
    pub loaded: Vec<u64>,
}

/// The engines of a pin that have the same version and status.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct EngineGroup {
    /// How they stand.
    pub status: EngineStatus,
    /// The version that they have loaded. Null if they have none, or an unknown one.
    pub model_ref: Option<ModelRef>,
    /// How many they are.
    pub count: u64,
    /// Up to 16 of their nodes.
    pub nodes: Vec<NodeId>,
    /// The name of one of them.
    pub name: String,
    /// That one's reason for the status.
    pub detail: String,
    /// The version that their nodes link, which the status is about. Absent if it is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wanted: Option<ModelRef>,
    /// Absent if their `follow` or node predates 0.6.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub availability: Option<EngineAvailability>,
}

impl EngineGroup {
    /// Whether the group's engines could not load the version that their node links.
    pub fn has_failed(&self) -> bool {
        matches!(self.status, EngineStatus::Failed | EngineStatus::NeedsRestart)
    }

    /// Creates an empty group for the engines whose reports match `report`.
    pub fn like(report: &EngineReport) -> Self {
        Self {
            status: report.status,
            model_ref: report.model_ref.clone(),
            count: 0,
            nodes: Vec::new(),
            name: report.name.clone(),
            detail: report.detail.clone(),
            wanted: report.wanted.clone(),
            availability: report.availability,
        }
    }
}
