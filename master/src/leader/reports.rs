//! What the planner knows beyond the replicated state.

use super::Inquiry;
use crate::scheduler::{Held, Inbound, Session, Summary};
use mooncake_proto::ids::{ModelRef, NodeId};
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Deref,
};

/// A snapshot of the leader's sessions. It leaves out the copies on which inventory and state agree.
#[derive(Clone, Debug, Default)]
pub(crate) struct Reports {
    /// The connected nodes.
    pub nodes: BTreeMap<NodeId, NodeReport>,
    /// When this master became leader.
    pub leader_since_ms: u64,
    /// The nodes for which callers have asked whether they can leave.
    pub departures: BTreeMap<NodeId, Inquiry>,
    /// See [`crate::scheduler::Observed::isolated_targets`]. Only the planner's driver fills it in.
    pub isolated: BTreeMap<ModelRef, BTreeSet<NodeId>>,
}

/// One node's [`Summary`], to which it dereferences, and the part of its inventory that needs a decision.
#[derive(Clone, Debug)]
pub(crate) struct NodeReport {
    pub summary: Summary,
    /// The inventory's entries for damaged copies, and for published ones that are not recorded as staged.
    pub unsettled: BTreeMap<ModelRef, Held>,
    /// The policy revision that the node's pin links follow.
    pub policy_revision: u64,
}

impl NodeReport {
    /// `unrecorded` are the node's published copies that are not recorded as staged.
    pub fn new(session: &Session, unrecorded: Option<&BTreeSet<ModelRef>>, policy_revision: u64) -> Self {
        let unsettled = unrecorded
            .into_iter()
            .flatten()
            .chain(session.summary.damaged.keys());
        let held = |model: &ModelRef| Some((model.clone(), session.holdings.get(model)?.clone()));
        Self {
            summary: session.summary.clone(),
            unsettled: unsettled.filter_map(held).collect(),
            policy_revision,
        }
    }
}

impl Deref for NodeReport {
    type Target = Summary;

    fn deref(&self) -> &Summary {
        &self.summary
    }
}

impl Reports {
    /// Whether other nodes can connect to the node. A node without a session counts as open.
    pub fn inbound(&self, node: &NodeId) -> Inbound {
        self.nodes
            .get(node)
            .map_or(Inbound::Open, |report| report.inbound)
    }

    /// The report of a node that is connected and has sent its inventory.
    pub fn ready(&self, node: &NodeId) -> Option<&NodeReport> {
        self.nodes.get(node).filter(|report| report.is_ready)
    }
}
