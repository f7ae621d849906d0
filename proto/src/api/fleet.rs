//! Node labels, and the summary of nodes and pins that controllers poll.

use super::{NodeStatus, PinDetails};
use crate::ids::NodeId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use utoipa::ToSchema;

/// The maximum number of managed labels of a node. The same limit applies separately to its assigned labels.
pub const MAX_NODE_LABELS: usize = 256;
/// The maximum total size of the keys and values in one such set of node labels.
pub const MAX_LABELS_BYTES: usize = 16 << 10;

/// A set of labels, as a map from key to value.
pub type Labels = BTreeMap<String, String>;

/// Changes a node's labels.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct LabelNode {
    /// Sets these assigned labels, and removes those whose value is null.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub assigned: BTreeMap<String, Option<String>>,
    /// Replaces all managed labels.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub managed: Option<BTreeMap<String, String>>,
}

/// A node's labels. An assigned label overrides a configured one, which overrides a managed one.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct NodeLabels {
    /// The node.
    pub node_id: String,
    /// The result, which selectors match.
    pub labels: BTreeMap<String, String>,
    /// Set with `mooncakectl nodes label`.
    pub assigned: BTreeMap<String, String>,
    /// The client's `--label`.
    pub configured: BTreeMap<String, String>,
    /// Copied by a controller from another system, such as Kubernetes.
    pub managed: BTreeMap<String, String>,
    /// Changes with the labels. 0 until a caller has labeled the node.
    pub version: u64,
}

/// `GET /api/v1/fleet`: all nodes and pins at one instant.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Fleet {
    /// Sorted by id.
    pub nodes: Vec<FleetNode>,
    /// Sorted by name.
    pub pins: Vec<PinDetails>,
    /// A connected node has trusted keys.
    #[serde(default)]
    pub requires_signatures: bool,
}

/// A node in the fleet.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct FleetNode {
    /// `host:port`.
    pub node_id: NodeId,
    /// Its status.
    pub status: NodeStatus,
    /// The `version` of its labels.
    pub labels_version: u64,
    /// The pins whose current version it links. Empty while it is down or draining.
    pub ready_pins: Vec<String>,
    /// With `?evictable=true`: the size of its copies that no pin keeps there and that are not protected last copies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub evictable_bytes: Option<u64>,
}
