//! Which version of a pin each engine has loaded. This is reported state, and never enters the log.

use crate::ids::{ModelRef, NodeId};
use serde::{Deserialize, Serialize};
use std::time::Duration;
use utoipa::ToSchema;

/// Most engines that report to one node.
pub const MAX_NODE_ENGINES: usize = 128;
/// How often a report is repeated. A node stops showing an engine that has missed three.
pub const ENGINE_REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// How an engine stands to its pin's current version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum EngineStatus {
    /// It has the version that its node links.
    Loaded,
    /// It is loading that version.
    Loading,
    /// That version cannot be loaded in place.
    NeedsRestart,
    /// Loading failed, and will be retried.
    Failed,
    /// It does not respond.
    Unreachable,
    /// Its node has no intact version of the pin.
    Waiting,
    /// A status from a later release.
    #[serde(other)]
    Other,
}

/// What `mooncakectl follow` tells its node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct EngineReport {
    /// The pin that the engine follows.
    pub pin: String,
    /// Tells the engines of one pin on one node apart.
    pub name: String,
    /// How it stands.
    pub status: EngineStatus,
    /// The version that it has, if that is known. The node does not evict it.
    pub model_ref: Option<ModelRef>,
    /// The reason for the status.
    #[serde(default)]
    pub detail: String,
}

impl EngineReport {
    /// Of an engine that has no version yet.
    pub fn new(pin: String, name: String) -> Self {
        Self {
            pin,
            name,
            status: EngineStatus::Waiting,
            model_ref: None,
            detail: String::new(),
        }
    }
}

/// The engines of a pin that have the same version and status.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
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
}

impl EngineGroup {
    /// With no engine counted yet.
    pub fn like(report: &EngineReport) -> Self {
        Self {
            status: report.status,
            model_ref: report.model_ref.clone(),
            count: 0,
            nodes: Vec::new(),
            name: report.name.clone(),
            detail: report.detail.clone(),
        }
    }
}
