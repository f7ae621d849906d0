//! What the planner knows beyond the replicated state.

use super::Inquiry;
use crate::scheduler::{Damage, Held, Inbound, Session};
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
    /// The nodes for which callers have asked whether they can leave.
    pub departures: BTreeMap<NodeId, Inquiry>,
    /// See [`crate::scheduler::Observed::isolated_targets`]. Only the planner's driver fills it in.
    pub isolated: BTreeMap<ModelRef, BTreeSet<NodeId>>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct NodeReport {
    /// Changes when the node reconnects.
    pub session: u64,
    pub inventory_complete: bool,
    /// It can send deltas.
    pub compresses: bool,
    pub inbound: Inbound,
    pub waiters: Vec<mooncake_model_files::awaited::Waiter>,
    pub free_bytes: u64,
    pub max_transfers: Option<std::num::NonZeroU32>,
    /// The policy revision that its links follow.
    pub policy_revision: u64,
    /// Published copies that need repair.
    pub damaged: BTreeMap<ModelRef, Damage>,
    /// The inventory's entries for damaged copies, and for published ones that are not recorded as staged.
    pub unsettled: BTreeMap<ModelRef, Held>,
    /// By copy: the pins whose link its trusted keys keep from moving there.
    pub refused_pins: BTreeMap<ModelRef, Vec<String>>,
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

impl SpaceRequest {
    /// Why its transfer waits. A node without `--evict` offers no published model.
    pub fn explanation(&self) -> &'static str {
        match self.candidates.iter().any(|(.., is_published)| *is_published) {
            true => "waiting for space: other models are being checked and evicted",
            false => {
                "waiting for space: the node can evict no model, so only deletions and unfinished downloads can free any"
            }
        }
    }
}

impl NodeReport {
    /// The part that follows from the inventory. `unrecorded` are its published copies that are not recorded as staged.
    pub fn of(session: &Session, unrecorded: Option<&BTreeSet<ModelRef>>) -> Self {
        let unsettled = unrecorded.into_iter().flatten().chain(session.damaged.keys());
        let held = |model: &ModelRef| Some((model.clone(), session.holdings.get(model)?.clone()));
        Self {
            inventory_complete: session.inventory_complete,
            compresses: session.compresses,
            inbound: session.inbound,
            waiters: session.all_waiters(),
            free_bytes: session.space.map_or(0, |space| space.free_bytes),
            max_transfers: session.max_transfers,
            damaged: session.damaged.clone(),
            refused_pins: session.refused_pins.clone(),
            unsettled: unsettled.filter_map(held).collect(),
            ..Self::default()
        }
    }
}

impl Reports {
    /// Nothing speaks against a node that is not connected.
    pub fn inbound(&self, node: &NodeId) -> Inbound {
        self.nodes
            .get(node)
            .map_or(Inbound::Open, |report| report.inbound)
    }

    /// The report of a node that is connected and has sent its inventory.
    pub fn ready(&self, node: &NodeId) -> Option<&NodeReport> {
        self.nodes.get(node).filter(|report| report.inventory_complete)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_node_that_offers_a_published_model_is_said_to_evict() {
        for is_published in [false, true] {
            let model = ModelRef::from(mooncake_proto::pb::session::ModelRef::default());
            let request = SpaceRequest {
                candidates: vec![(model, 1, is_published)],
                ..Default::default()
            };
            assert_eq!(
                request.explanation().contains("being checked and evicted"),
                is_published
            );
        }
    }
}
