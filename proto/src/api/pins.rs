//! Pins: models that the cluster keeps staged on a set of nodes.

use super::{JobPolicy, Warning};
use crate::{
    ids::{JobId, ModelRef, NodeId},
    text::cut,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use utoipa::ToSchema;

const MAX_PIN_NAME_BYTES: usize = 63;
/// The ids of the jobs that carry out pins start with this.
pub const PIN_JOB_PREFIX: &str = "pin-";

/// Checks a pin's name, which is also a directory name on the nodes.
pub fn parse_pin_name(text: &str) -> Result<String, String> {
    let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    if text.len() <= MAX_PIN_NAME_BYTES
        && text.starts_with(is_plain)
        && text.chars().all(|c| is_plain(c) || "._-".contains(c))
    {
        return Ok(text.to_owned());
    }
    Err(format!(
        "{:?} is not a pin name. Use 1 to {MAX_PIN_NAME_BYTES} of a-z 0-9 . _ - and start with a letter or digit",
        cut(text)
    ))
}

/// Where a pin applies, and the options of its jobs.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PinSpec {
    /// Explicit targets. Cannot be combined with `selector` or `count`.
    pub target_nodes: Option<Vec<String>>,
    /// Targets the nodes that have all of these labels; `{}` matches every node.
    pub selector: Option<BTreeMap<String, String>>,
    /// Targets this many of the matching nodes, 1 to 1024.
    pub count: Option<u32>,
    /// Versions to keep staged, including the current one, 1 to 10. Default: 2.
    pub keep: Option<u32>,
    /// The node that downloads from the source. Default: any node with access.
    pub seed_node_id: Option<String>,
    /// Nodes that each download a share of the source, 1 to 16. Default: 1.
    pub seeds: Option<u32>,
    /// Attempts and deadline of each job.
    pub policy: Option<JobPolicy>,
    /// -10 to 10. Default: 0.
    pub priority: Option<i64>,
}

/// The result of creating or updating a pin.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct PinApplied {
    /// What the request did.
    pub outcome: PinOutcome,
    /// Nothing was changed.
    pub dry_run: bool,
    /// The pin afterwards.
    pub pin: PinView,
    /// Skipped files, missing checksums and missing nodes.
    pub warnings: Vec<Warning>,
    /// In a dry run: whether the nodes have space for the pin's latest version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fit: Option<super::Fit>,
}

/// What a request did to a pin.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum PinOutcome {
    /// The pin is new.
    Created,
    /// Its settings or version changed.
    Updated,
    /// It already matched the request.
    Unchanged,
}

/// Makes a kept version current, and abandons a pending update.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RollbackPin {
    /// The current version or a previous one. Naming it makes the request safe to retry.
    pub to: ModelRef,
    /// Refuse a change unless the pin has this generation.
    pub if_generation: Option<u64>,
}

/// A pin and its progress.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct PinView {
    /// Nodes link `ROOT/pins/NAME/current` to the current version.
    pub name: String,
    /// Grows whenever the settings or versions change.
    pub generation: u64,
    /// Time of the last such change, in RFC 3339.
    pub updated_at: String,
    /// The status of the pending version, or else of the current one.
    pub status: PinStatus,
    /// With defaults filled in.
    pub settings: PinSpec,
    /// Selected nodes that are up and not draining.
    pub nodes: u64,
    /// Selected nodes that are not up, or are draining.
    pub unavailable_nodes: u64,
    /// The version that nodes link to.
    pub current: PinVersionView,
    /// The latest update. It becomes current once the `nodes` that had the pin before it have staged it.
    pub pending: Option<PinVersionView>,
    /// Versions kept for rollback, most recently current first. Under `max_reloading`, one that no engine could load goes
    /// last when a new version becomes current.
    pub previous: Vec<PinVersionView>,
}

impl PinView {
    /// The pending version, or else the current one.
    pub fn wanted(&self) -> &PinVersionView {
        self.pending.as_ref().unwrap_or(&self.current)
    }

    /// A human-readable form of the pin's status.
    pub fn summary(&self) -> &'static str {
        match self.status {
            PinStatus::Ready if self.pending.is_some() => "ready to promote",
            PinStatus::Ready => "ready",
            PinStatus::Staging => "staging",
            PinStatus::Failing => "failing",
            PinStatus::WaitingForNodes => "waiting for nodes",
        }
    }
}

/// How far a pin is from its desired state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum PinStatus {
    /// Every selected node in service has the current version. No update is pending, or a held one can be promoted.
    Ready,
    /// Nodes are fetching or checking the model.
    Staging,
    /// A job failed on some node and will be retried.
    Failing,
    /// No selected node is in service, or fewer than `count`.
    WaitingForNodes,
}

/// One version of a pin.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct PinVersionView {
    /// The model version.
    pub model_ref: ModelRef,
    /// Size of one copy.
    pub total_size_bytes: u64,
    /// How many of the pin's `nodes` have it.
    pub staged_nodes: u64,
    /// How many of them wait for a retry.
    pub failed_nodes: u64,
    /// Up to 10 running jobs.
    pub jobs: Vec<JobId>,
    /// Up to 10 of the failures.
    pub failures: Vec<PinFailure>,
}

/// Why a node does not have a version.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct PinFailure {
    /// The node.
    pub node_id: NodeId,
    /// The last job.
    pub job_id: JobId,
    /// Its error on this node.
    pub error: String,
    /// Consecutive jobs that failed on this node.
    pub failed_jobs: u32,
    /// Earliest start of the next job, in RFC 3339.
    pub retry_at: String,
}
