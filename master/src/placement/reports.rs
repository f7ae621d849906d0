//! What the planner knows beyond the replicated state.

use crate::plan::{Damage, Held};
use mooncake_proto::ids::{ModelRef, NodeId};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// A snapshot of the leader's sessions. It leaves out the copies on which inventory and state agree.
#[derive(Clone, Debug, Default)]
pub(crate) struct Reports {
    /// The connected nodes.
    pub nodes: BTreeMap<NodeId, NodeReport>,
    /// When this master became leader.
    pub leader_since_ms: u64,
    /// When a caller last asked whether each node can leave.
    pub departures: BTreeMap<NodeId, u64>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct NodeReport {
    /// Changes when the node reconnects.
    pub session: u64,
    pub inventory_complete: bool,
    pub free_bytes: u64,
    /// Published copies that need repair.
    pub damaged: BTreeMap<ModelRef, Damage>,
    /// The inventory's entries for damaged copies, and for published ones that are not recorded as staged.
    pub unsettled: BTreeMap<ModelRef, Held>,
    /// Pending deletions that the node cannot carry out.
    pub failed_deletions: BTreeSet<ModelRef>,
    pub space: Option<Arc<SpaceRequest>>,
}

/// A node's request to free space.
#[derive(Debug, Default)]
pub(crate) struct SpaceRequest {
    pub id: u64,
    pub received_ms: u64,
    pub needed_bytes: u64,
    /// Less than `needed_bytes` is useful too.
    pub best_effort: bool,
    /// What the node would give up, in its order of preference: the model, its size, and whether it is published.
    pub candidates: Vec<(ModelRef, u64, bool)>,
}

impl Reports {
    /// The report of a node that is connected and has sent its inventory.
    pub fn ready(&self, node: &NodeId) -> Option<&NodeReport> {
        self.nodes.get(node).filter(|report| report.inventory_complete)
    }
}
