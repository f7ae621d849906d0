//! Why copies exist, what a drain still needs, and how a job's nodes were chosen.

use super::{ModelView, NodeStatus, PinRollout, PinView, Progress, VersionOrigin, Wait};
use crate::ids::{JobId, ModelRef, NodeId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use utoipa::ToSchema;

/// The code in a problem's `errors` when a node can be removed as soon as other nodes have checked their copies.
pub const STILL_CHECKING: &str = "still_checking";

/// How the caller chose the nodes that a job with a manifest names. Sent as the request's `chosen_by` field.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct ChosenBy {
    /// The labels that the targets were selected by. A retry selects again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub selector: Option<BTreeMap<String, String>>,
    /// The number of matching nodes that were selected. Default: all of them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub count: Option<u32>,
    /// The cluster may replace `seed_node_id` with any node that can read the source.
    pub any_seed: bool,
}

/// What still depends on a node. It can be stopped once `jobs` and `only_copies` are empty.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct DrainProgress {
    /// The node.
    pub node_id: NodeId,
    /// New jobs cannot target the node.
    pub draining: bool,
    /// Unfinished jobs that involve the node, including those that replicate its `only_copies`.
    pub jobs: Vec<JobId>,
    /// Models that are staged here and not yet known to be intact on another node in service.
    pub only_copies: Vec<ModelRef>,
    /// Those of `only_copies` that cannot be replicated for now. The leader keeps trying.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub blocked: Option<Vec<BlockedModel>>,
}

/// `POST /api/v1/drains`. Exactly one of `nodes` and `selector` is required.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct DrainNodes {
    /// Node ids, or host names that only one node has.
    pub nodes: Vec<String>,
    /// Drain the nodes that have all of these labels.
    pub selector: BTreeMap<String, String>,
}

/// The response to `POST /api/v1/drains`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct DrainList {
    /// Sorted by node.
    pub nodes: Vec<DrainProgress>,
}

/// A model that keeps a node from leaving.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct BlockedModel {
    /// The model version.
    pub model_ref: ModelRef,
    /// Why it has no other copy.
    pub reason: String,
}

/// `GET /api/v1/pins/{name}`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct PinDetails {
    /// The pin and its progress.
    #[serde(flatten)]
    pub pin: PinView,
    /// Its status for people, which unlike `status` shows a hold and says `degraded`.
    #[serde(default)]
    pub summary: String,
    /// How far the pending version is, or else the current one, while its jobs run. Advisory, and absent in `fleet`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress: Option<Progress>,
    /// The most important reason why those jobs are waiting.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wait: Option<Wait>,
    /// The last copy of a version that fell out of `keep` is never evicted.
    #[serde(default)]
    pub keep_last_copy: bool,
    /// The options that selected the files of the latest version, such as `--weights auto`.
    #[serde(default)]
    pub filters: Vec<String>,
    /// The request for the latest version. Absent in `fleet`, outside the caller's scope, for a push, and before cluster version 22.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<super::VersionRequest>,
    /// The program that manages the pin. Only it can update the pin.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// Who added the current, pending and previous versions, in this order.
    #[serde(default)]
    pub versions: Vec<VersionOrigin>,
    /// Only for a caller with a scoped token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub team: Option<PinTeam>,
    /// The named team that owns it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub team_name: Option<String>,
    /// What the engines that follow it have loaded. Advisory, and absent in lists and stale reads.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub engines: Vec<super::EngineGroup>,
    /// How many of them failed to load their node's version, or need a restart for it. Also in lists.
    #[serde(default)]
    pub failed_engines: u64,
    /// Counts of its engines. Absent if none follows it and its rollout has not stopped. Also in lists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub engine_health: Option<super::EngineHealth>,
    /// The engines that have disappeared in their turn, and still count against `max_reloading`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub vanished_engines: Vec<super::VanishedEngine>,
    /// Tells its engines apart across requests. Absent in lists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub engine_ids: Option<super::EngineIds>,
    /// Nodes in service whose engines may be missing from `engines`, as for some seconds after a restart or a failover.
    /// Always 0 in lists.
    #[serde(default)]
    pub unreported_nodes: u64,
    /// How its update proceeds.
    #[serde(flatten)]
    pub rollout: PinRollout,
}

/// `GET /api/v1/pins`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct PinList {
    /// Sorted by name.
    pub pins: Vec<PinDetails>,
}

/// Whose pin it is, from the point of view of a scoped token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum PinTeam {
    /// The caller's team owns it.
    Own,
    /// The caller has no named team, and can change it although another token's models differ from its own.
    Shared,
    /// The caller can read it, but not change it.
    #[serde(other)]
    Other,
}

impl PinDetails {
    /// Creates the details of `pin`, with all other fields at their defaults.
    pub fn new(pin: PinView, keep_last_copy: bool) -> Self {
        Self {
            summary: pin.summary().into(),
            progress: None,
            wait: None,
            pin,
            keep_last_copy,
            filters: Vec::new(),
            request: None,
            owner: None,
            versions: Vec::new(),
            team: None,
            team_name: None,
            engines: Vec::new(),
            failed_engines: 0,
            engine_health: None,
            vanished_engines: Vec::new(),
            engine_ids: None,
            unreported_nodes: 0,
            rollout: PinRollout::default(),
        }
    }
}

/// `GET /api/v1/models/copies`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ModelDetails {
    /// The model version.
    #[serde(flatten)]
    pub model: ModelView,
    /// One entry for each of `placements`, in the same order.
    pub copies: Vec<CopyDetails>,
    /// The trusted keys with which nodes that are up have verified their copies.
    #[serde(default)]
    pub signers: Vec<String>,
    /// What its files say. Absent unless a node with an intact copy has responded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub summary: Option<ModelSummary>,
    /// Says which file differs from its unlabeled checksum, if the download found one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checksum_mismatch: Option<String>,
}

/// What a model's configuration and headers say about it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ModelSummary {
    /// For example `LlamaForCausalLM`.
    pub architecture: Option<String>,
    /// The main component first, then the largest. At most 16.
    pub components: Vec<ModelComponent>,
    /// Why an engine could not load it. Empty if nothing is known to be missing.
    pub incomplete: Vec<String>,
}

/// A part of a model that has its own weights.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ModelComponent {
    /// For example `model`, `vae` or `mmproj`.
    pub name: String,
    /// The format of its weights. Of several, safetensors is described.
    pub format: String,
    /// The size of those weights.
    pub size_bytes: u64,
    /// How many numbers its tensors hold, if known.
    pub parameters: Option<u64>,
    /// The type that most of them have, such as `BF16` or `Q4_K`. `quantized` if they are packed into integers.
    pub precision: Option<String>,
}

/// Why one copy exists, and what keeps it from eviction.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct CopyDetails {
    /// The node.
    pub node_id: NodeId,
    /// Only copies on nodes that are not down count.
    pub node_status: NodeStatus,
    /// Why the copy is there.
    pub reason: String,
    /// Empty if the copy can be evicted.
    pub kept_by: Vec<Hold>,
}

/// Something that keeps a copy from eviction, or a version from being pruned.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Hold {
    /// For programs.
    pub kind: HoldKind,
    /// For people.
    pub detail: String,
}

impl Hold {
    /// Creates a hold (a reason why a copy is kept) of this kind.
    pub fn new(kind: HoldKind, detail: impl Into<String>) -> Self {
        let detail = detail.into();
        Self { kind, detail }
    }
}

/// The kind of thing that keeps a copy or a version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum HoldKind {
    /// A pin that selects the node keeps this version.
    Pin,
    /// An unfinished job involves the node.
    Job,
    /// No other node in service has the model.
    LastCopy,
    /// A process has a file open or mapped, or a lock on the directory.
    InUse,
    /// A pin's link still points to it.
    Link,
    /// The node runs without `--evict`.
    EvictionDisabled,
    /// The node is down.
    NodeDown,
    /// A branch or tag refers to the version.
    Name,
    /// A node cannot say whether its copy is in use.
    UnknownUse,
    /// A kind that a later release added.
    #[serde(other)]
    Other,
}
