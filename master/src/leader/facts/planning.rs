//! The part of the leader's reported state that the placement planner reads and writes.

use super::{Facts, Violation, convert};
use crate::{
    leader::{NodeReport, Reports},
    scheduler::{Inbound, SpaceRequest},
};
use mooncake_proto::{
    ids::{ModelRef, NodeId},
    pb::session as pb,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

impl Facts {
    /// Takes a snapshot for the planner. Its cost grows with the number of nodes, not with the number of their copies.
    pub(crate) fn reports(&self) -> Reports {
        let nodes = self.live_sessions().map(|(id, session, connection)| {
            let policy_revision = connection.policy_revision.load(Relaxed);
            (
                id.clone(),
                NodeReport::new(session, self.unrecorded.get(id), policy_revision),
            )
        });
        Reports {
            nodes: nodes.collect(),
            leader_since_ms: self.began_ms,
            departures: self.departures.clone(),
            isolated: BTreeMap::new(),
        }
    }

    /// The connected nodes that accept no connections.
    pub(crate) fn outbound_only_nodes(&self) -> Vec<NodeId> {
        let sessions = self.observed.sessions.iter();
        let closed = sessions
            .filter(|(id, session)| session.summary.inbound == Inbound::Closed && self.is_connected(id));
        closed.map(|(id, _)| id.clone()).collect()
    }

    /// Where the node's session records [`NodeReport::policy_revision`].
    pub(crate) fn policy_revision(&self, node: &NodeId) -> Arc<AtomicU64> {
        let connection = self.connections.get(node);
        connection.map_or_else(Arc::default, |connection| connection.policy_revision.clone())
    }

    /// Stores the result of comparing the current inventories with the state. Returns whether it has changed.
    pub(crate) fn set_unrecorded(&mut self, unrecorded: BTreeMap<NodeId, BTreeSet<ModelRef>>) -> bool {
        let mut changed = self.unrecorded != unrecorded;
        self.unrecorded = unrecorded;
        for session in self.observed.sessions.values_mut() {
            changed |= session.inventory_complete && !session.summary.is_ready;
            session.summary.is_ready = session.inventory_complete;
        }
        changed
    }

    /// Records a request for space, or its withdrawal.
    pub(crate) fn request_space(
        &mut self,
        node: &NodeId,
        number: u64,
        request: pb::Reclaim,
        now_ms: u64,
    ) -> Result<(), Violation> {
        let (mut seen, mut candidates) = (BTreeSet::<ModelRef>::new(), Vec::new());
        for candidate in request.candidates {
            let model = convert::model(candidate.model.unwrap_or_default()).map_err(Violation)?;
            if seen.insert(model.clone()) {
                candidates.push((model, candidate.size_bytes, candidate.published));
            }
        }
        let request = SpaceRequest {
            id: request.id,
            received_ms: now_ms,
            needed_bytes: request.needed_bytes,
            best_effort: request.best_effort,
            candidates,
        };
        if let Some(session) = self.session_mut(node, number) {
            session.summary.space_request = (request.needed_bytes > 0).then(|| Arc::new(request));
        }
        Ok(())
    }

    pub(crate) fn close_space_request(&mut self, node: &NodeId, id: u64) {
        if let Some(session) = self.observed.sessions.get_mut(node) {
            session.summary.space_request.take_if(|request| request.id == id);
        }
    }
}
