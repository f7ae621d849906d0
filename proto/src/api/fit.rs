//! A dry run's estimate of whether a model fits in the nodes' free space.

use crate::ids::{ModelRef, NodeId};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Whether the nodes have space for a model version, beside the transfers that are queued for them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Fit {
    /// False if so many nodes lack space that the job or pin would fail.
    pub fits: bool,
    /// The number of nodes that were considered.
    pub nodes: u64,
    /// How many of them have the version, or have or can free the space for it.
    pub fitting_nodes: u64,
    /// The nodes on which it does not fit.
    pub short_nodes: Vec<ShortNode>,
    /// The nodes that did not say, because they are not connected.
    pub unknown_nodes: Vec<NodeId>,
    /// The nodes that would get a new copy.
    pub receiving_nodes: Vec<NodeId>,
    /// What those would evict.
    pub evictions: Vec<Eviction>,
}

/// A node without enough space.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ShortNode {
    /// The node.
    pub node_id: NodeId,
    /// What it would still lack after evicting all that it may.
    pub lacking_bytes: u64,
}

/// The copies of one version that would be evicted.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Eviction {
    /// Null if the version is outside the token's scope.
    pub model_ref: Option<ModelRef>,
    /// The size of one copy.
    pub total_size_bytes: u64,
    /// The nodes that would evict it.
    pub nodes: Vec<NodeId>,
}
