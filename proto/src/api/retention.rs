//! The usage of model versions, the reasons to keep them, and the pruning of versions that nothing keeps.

use super::{Hold, ModelDeleted};
use crate::ids::{ModelRef, NodeId};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// How a model version is used, as far as the connected nodes have reported it to the leader.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct VersionUsage {
    /// The number of nodes that have a copy and are not down.
    pub staged_nodes: u64,
    /// The number of nodes on which a copy is open, mapped or leased. Null if none is known and some cannot say.
    pub nodes_in_use: Option<u64>,
    /// RFC 3339: its latest use on any node. Null if no node has reported one.
    pub last_used_at: Option<String>,
    /// RFC 3339: when a caller last asked for it with a job or a pin. Null if that is unknown.
    pub requested_at: Option<String>,
    /// Empty if nothing keeps it from being pruned.
    pub kept_by: Vec<Hold>,
}

/// `POST /api/v1/models/prune`. Exactly one of `model_id` and `all` is required.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct PruneModels {
    /// The model whose versions to prune.
    pub model_id: Option<String>,
    /// Prune every model in the token's scope.
    pub all: bool,
    /// How many of each model's versions to keep. With 0, branches and tags keep nothing either. Default: 1.
    pub keep: Option<u32>,
    /// Also keep what was used or requested within this many seconds.
    pub unused_for_s: Option<u64>,
    /// Delete nothing but these, such as those of a dry run that a person has approved.
    pub only: Option<Vec<ModelRef>>,
    /// Report what would be deleted, and change nothing.
    pub dry_run: bool,
}

/// What a prune did with each version, by model and then in the order in which `keep` counts them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ModelsPruned {
    /// Each node removes its copy unless that has been used meanwhile. One that is down decides when it returns.
    pub deleted: Vec<ModelDeleted>,
    /// The others.
    pub kept: Vec<KeptVersion>,
    /// The size of the deleted copies on the nodes that are not down.
    pub freed_bytes: u64,
    /// Versions were kept only because these nodes cannot say whether they use them.
    pub unknown_nodes: Vec<NodeId>,
    /// Nothing was changed.
    pub dry_run: bool,
}

/// A version that a prune has left.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct KeptVersion {
    /// The model version.
    pub model_ref: ModelRef,
    /// The version as commands print it.
    pub label: String,
    /// Why it stays.
    pub reason: String,
}
