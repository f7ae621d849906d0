//! Verdicts on nodes, and what they hold against what the state believes.

use super::{
    Plan,
    observed::{HeldState, Session},
    peers::{holds_other_content, holds_sealed},
};
use mooncake_proto::{
    api::{NodeStatus, PlacementState},
    ids::{ModelRef, NodeId},
};
use mooncake_state::{Artifact, Command, Node, Operation, TaskKind};

pub(crate) const OTHER_CONTENT: &str =
    "the node has other content under this name. Delete it with `models delete --from`";

impl<'a> Plan<'a> {
    /// The session of a node that runs as the incarnation which the state knows.
    pub(super) fn session(&self, id: &NodeId, node: &Node) -> Option<&'a Session> {
        self.observed
            .sessions
            .get(id)
            .filter(|s| s.incarnation == node.incarnation)
    }

    /// The session of a node to which tasks can be given.
    pub(super) fn ready(&self, id: &NodeId) -> Option<(&'a Node, &'a Session)> {
        let node = self.state.node(id).filter(|n| n.status == NodeStatus::Up)?;
        Some((node, self.session(id, node)?))
    }

    /// Up without a session: suspected, but never before the node had the time to find this leader. Suspected:
    /// down when the grace is over, which goes on from where the last leader left it.
    pub(super) fn judge_nodes(&mut self) {
        let now_ms = self.now_ms;
        let grace_ms = self.observed.config.grace_ms;
        for (id, node) in self.state.nodes() {
            let connected = self.session(id, node).is_some();
            if !connected && node.status == NodeStatus::Up && self.observed.registering.contains(id) {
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
                    // The verdict and its registration crossed each other.
                    self.propose(Command::RegisterNode {
                        node: id.clone(),
                        store_id: node.store_id.clone(),
                        expected_incarnation: node.incarnation,
                        about: node.about.clone(),
                        now_ms,
                    });
                    continue;
                }
                _ => continue,
            };
            self.propose(Command::SetNodeStatus {
                node: id.clone(),
                incarnation: node.incarnation,
                seen_since_ms: node.since_ms,
                status,
                reason,
                now_ms,
            });
        }
    }

    /// What a node says of itself wins over what was recorded: a copy that is gone is no copy, and a published
    /// folder with the right root is one, whoever ordered it.
    pub(super) fn compare_holdings(&mut self) {
        for (id, models) in self.unsettled.iter() {
            let session = &self.observed.sessions[id];
            if self
                .state
                .node(id)
                .is_none_or(|n| n.incarnation != session.incarnation)
            {
                continue;
            }
            for model in models {
                let Some(artifact) = self.state.artifact(model) else {
                    continue;
                };
                if let Some(command) = self.lost(id, session, model, artifact) {
                    self.propose(command);
                }
            }
            for (model, held) in models
                .iter()
                .filter_map(|model| session.holdings.get_key_value(model))
            {
                let Some(artifact) = self.state.artifact(model) else {
                    continue;
                };
                // A task that was assigned in this session sends its own report.
                let staged = artifact.placements.get(id).is_some_and(|p| {
                    let reports = || session.sent.get(model).is_some_and(|sent| sent.fence == p.fence);
                    p.state == PlacementState::Staged || (p.state == PlacementState::Acquiring && reports())
                });
                if let Some(seal) = held.seal
                    && held.state == HeldState::Staged
                    && (!staged || self.state.has_moved(model, id, &held.local_path))
                    && holds_sealed(artifact, held)
                    && !self.state.is_deleting(model, id)
                    && let Some(report) = self.state.report_id(model, id)
                {
                    self.propose(Command::ReportHeld {
                        report,
                        seal,
                        local_path: held.local_path.clone(),
                        now_ms: self.now_ms,
                    });
                }
            }
        }
    }

    fn lost(&self, id: &NodeId, session: &Session, model: &ModelRef, artifact: &Artifact) -> Option<Command> {
        let placement = artifact.placements.get(id)?;
        if placement.state != PlacementState::Staged && !placement.whole {
            return None;
        }
        let gone = match session.holdings.get(model) {
            // A report may be ahead of the list of what is held: of what was ordered in this session only an
            // explicit word counts.
            None if session
                .sent
                .get(model)
                .is_some_and(|s| s.fence == placement.fence) =>
            {
                session.absent.contains(model)
            }
            None => session.inventory_complete,
            Some(held) if held.state == HeldState::Staged => {
                session.inventory_complete && holds_other_content(artifact, held)
            }
            Some(held) if held.generation != artifact.generation => {
                session.inventory_complete && !holds_sealed(artifact, held)
            }
            // A seed that restarted before it published: what it had is probably still there. Its order comes again,
            // and if something is gone after all, that brings it.
            Some(held) if held.rehashing && placement.state == PlacementState::Acquiring => false,
            // An inventory update from before the last block can arrive after the report that the copy is sealed or staged.
            // But once a sealed download has failed, its missing blocks may be nowhere except in the source.
            Some(held) => {
                let may_be_late = placement.state == PlacementState::Staged
                    || (placement.state == PlacementState::Acquiring && placement.kind == TaskKind::Acquire);
                // A copy is also partial while it is closed or being read again.
                let lacks_blocks = !held.rehashing && held.verified_bytes < artifact.total_size_bytes;
                held.state == HeldState::Partial && (held.from_inventory || (lacks_blocks && !may_be_late))
            }
        };
        let damage = session.damaged.get(model);
        if !gone && damage.is_none() {
            return None;
        }
        let (report, now_ms) = (self.state.report_id(model, id)?, self.now_ms);
        let reason = match (damage, session.holdings.get(model)) {
            (Some(damage), _) => &damage.reason,
            (_, Some(held)) if held.state == HeldState::Staged => OTHER_CONTENT,
            _ => "the copy is no longer on the disk",
        };
        let reason = reason.to_owned();
        Some(match self.state.has_lifecycle() {
            true => Operation::ReportDamage { report, reason }.at(now_ms),
            false => Command::ReportLost { report, now_ms },
        })
    }
}
