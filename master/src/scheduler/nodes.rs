//! Updates the nodes' statuses, and reconciles the state with their inventories.

use super::{
    Round,
    observed::{HeldState, Session},
    peers::{holds_other_content, holds_sealed},
};
use mooncake_proto::{
    api::{NodeStatus, PlacementState},
    ids::{ModelRef, NodeId},
};
use mooncake_state::{ModelVersion, Node, TaskKind, log::Mutation};

pub(crate) const OTHER_CONTENT: &str =
    "the node has other content under this name. Delete it with `models delete --from`";

impl<'a> Round<'a> {
    /// The node's session, if it belongs to the incarnation that the state records.
    pub(super) fn session(&self, id: &NodeId, node: &Node) -> Option<&'a Session> {
        self.observed
            .sessions
            .get(id)
            .filter(|s| s.incarnation == node.incarnation)
    }

    /// The node's record and session, if the node is up and connected and so can be given tasks.
    pub(super) fn ready(&self, id: &NodeId) -> Option<(&'a Node, &'a Session)> {
        let node = self.state.node(id).filter(|n| n.status == NodeStatus::Up)?;
        Some((node, self.session(id, node)?))
    }

    /// Proposes changes of the nodes' statuses. A node without a session is suspected once it has had time to find this
    /// leader. It is down when its grace period ends, even if that period began under an earlier leader.
    pub(super) fn update_node_statuses(&mut self) {
        let now_ms = self.now_ms;
        let grace_ms = self.observed.config.grace_ms;
        for (id, node) in self.state.nodes() {
            let connected = self.session(id, node).is_some();
            let is_changing = self.observed.registering.contains(id) || self.observed.leaving.contains(id);
            if !connected && node.status == NodeStatus::Up && is_changing {
                continue;
            }
            let counts_from_ms = self.observed.silence_counts_from_ms(id);
            let (status, reason) = match node.status {
                NodeStatus::Up if !connected && now_ms >= counts_from_ms => {
                    (NodeStatus::Suspected, "its session was lost".to_owned())
                }
                NodeStatus::Suspected
                    if !connected && now_ms >= counts_from_ms.max(node.since_ms.saturating_add(grace_ms)) =>
                {
                    let reason = match self.observed.cut_off.get(id) {
                        Some(_) if self.observed.is_bypassed => continue,
                        Some(master) => {
                            format!("it is running and reaches master {master}, but cannot reach the leader")
                        }
                        None => format!(
                            "it did not come back within the grace of {} s",
                            grace_ms as f64 / 1000.0
                        ),
                    };
                    (NodeStatus::Down, reason)
                }
                NodeStatus::Suspected | NodeStatus::Down if connected => {
                    // The node was marked suspected or down after its registration was committed, so register it again.
                    self.propose(Mutation::RegisterNode {
                        node: id.clone(),
                        store_id: node.store_id.clone(),
                        expected_incarnation: node.incarnation,
                        about: node.about.clone(),
                    });
                    continue;
                }
                _ => continue,
            };
            self.propose(Mutation::SetNodeStatus {
                node: id.clone(),
                incarnation: node.incarnation,
                seen_since_ms: node.since_ms,
                status,
                reason,
            });
        }
    }

    /// Corrects the state from the nodes' inventories. A copy that an inventory lacks is lost. A published copy with
    /// the right seal is staged, whichever leader assigned it.
    pub(super) fn reconcile_inventories(&mut self) {
        for (id, models) in self.active.iter() {
            let session = &self.observed.sessions[id];
            if self
                .state
                .node(id)
                .is_none_or(|n| n.incarnation != session.incarnation)
            {
                continue;
            }
            for model in models {
                let Some(version) = self.state.model_version(model) else {
                    continue;
                };
                if let Some(loss) = self.loss(id, session, model, version) {
                    self.propose(loss);
                }
            }
            for (model, held) in models
                .iter()
                .filter_map(|model| session.holdings.get_key_value(model))
            {
                let Some(version) = self.state.model_version(model) else {
                    continue;
                };
                // A task that was assigned in this session sends its own report.
                let staged = version.placements.get(id).is_some_and(|p| {
                    let reports = || session.sent.get(model).is_some_and(|sent| sent.fence == p.fence);
                    p.state == PlacementState::Staged || (p.state == PlacementState::Acquiring && reports())
                });
                if let Some(seal) = held.seal
                    && held.state == HeldState::Staged
                    && (!staged || self.state.has_moved(model, id, &held.local_path))
                    && holds_sealed(version, held)
                    && !self.state.is_deleting(model, id)
                    && let Some(report) = self.state.report_id(model, id)
                {
                    self.propose(Mutation::ReportHeld {
                        report,
                        seal,
                        local_path: held.local_path.clone(),
                    });
                }
            }
        }
    }

    fn loss(
        &self,
        id: &NodeId,
        session: &Session,
        model: &ModelRef,
        version: &ModelVersion,
    ) -> Option<Mutation> {
        let placement = version.placements.get(id)?;
        if placement.state != PlacementState::Staged && !placement.whole {
            return None;
        }
        let gone = match session.holdings.get(model) {
            // A task's report can arrive before the copy's inventory entry, so a missing entry is not enough: the node
            // must have reported the copy as absent.
            None if session
                .sent
                .get(model)
                .is_some_and(|s| s.fence == placement.fence) =>
            {
                session.absent.contains(model)
            }
            None => session.inventory_complete,
            Some(held) if held.state == HeldState::Staged => {
                session.inventory_complete && holds_other_content(version, held)
            }
            Some(held) if held.generation != version.generation => {
                session.inventory_complete && !holds_sealed(version, held)
            }
            // A seed has restarted before it published. Its task is assigned again, and fetches whatever is missing.
            Some(held) if held.rehashing && placement.state == PlacementState::Acquiring => false,
            // An inventory update from before the last block can arrive after the report that the copy is sealed or
            // staged, so such an update proves no loss. It does count once a sealed download has failed, because only
            // the source may have the missing blocks.
            Some(held) => {
                let may_be_late = placement.state == PlacementState::Staged
                    || (placement.state == PlacementState::Acquiring && placement.kind == TaskKind::Acquire);
                // A copy is also reported as partial while it is closed or being reread, so compare the bytes.
                let lacks_blocks = !held.rehashing && held.verified_bytes < version.total_size_bytes;
                held.state == HeldState::Partial && (held.from_inventory || (lacks_blocks && !may_be_late))
            }
        };
        let damage = session.summary.damaged.get(model);
        if !gone && damage.is_none() {
            return None;
        }
        let report = self.state.report_id(model, id)?;
        let reason = match (damage, session.holdings.get(model)) {
            (Some(damage), _) => &damage.reason,
            (_, Some(held)) if held.state == HeldState::Staged => OTHER_CONTENT,
            _ => "the copy is no longer on the disk",
        };
        let damage = Some(reason.to_owned());
        Some(Mutation::ReportLost { report, damage })
    }
}
