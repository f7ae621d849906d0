//! Tells the nodes what the state has authorized, and revokes what it has not.

use super::{
    Round,
    assignment::{Order, OrderBody},
    observed::{HeldState, Session},
    peers::{Candidates, Graph},
};
use mooncake_proto::{
    api::PlacementState,
    ids::{ModelRef, NodeId},
};
use mooncake_state::{Fence, ModelVersion, Placement, TaskKind, rules::download_payload};
use std::collections::{BTreeMap, BTreeSet};

impl<'a> Round<'a> {
    /// Sends each running attempt its task, its peers and the seal. Drops the `graphs` that are no longer in use.
    pub(super) fn assign_tasks(&mut self, graphs: &mut BTreeMap<ModelRef, Graph>) {
        let mut earlier = std::mem::take(graphs);
        for model in self.running_models() {
            let Some(version) = self.state.model_version(model) else {
                continue;
            };
            // A model without a running transfer needs no peer graph.
            let acquiring = |p: &Placement| p.state == PlacementState::Acquiring;
            if !version.placements.values().any(acquiring) {
                continue;
            }
            let graph = earlier.remove(model).unwrap_or_default();
            let graph = graphs.entry(model.clone()).or_insert(graph);
            let mut candidates = Candidates::new(self.state, self.observed, model, version, graph);
            candidates.bypass_yielding_relays(
                |node| {
                    let mut transfers = self.slots.on(node).iter();
                    transfers.any(|transfer| transfer.rank.is_urgent() && transfer.model == model)
                },
                |node| self.observed.yielded_ms(model, node, self.now_ms).is_some(),
            );
            for (id, placement) in &version.placements {
                if !acquiring(placement) {
                    continue;
                }
                let Some((_, session)) = self.ready(id) else {
                    continue;
                };
                for body in self.missing_messages(model, version, id, placement, session, &candidates) {
                    let order = Order {
                        model: model.clone(),
                        generation: version.generation,
                        fence: placement.fence,
                        body,
                    };
                    self.schedule.assignments.push((id.clone(), order));
                }
            }
        }
    }

    /// The models that have a live job and are not queued in the backlog, and the models that a seed is still
    /// publishing.
    fn running_models(&self) -> BTreeSet<&'a ModelRef> {
        let mut models: BTreeSet<_> = self.backlog.unqueued().collect();
        for (id, active) in self.active.iter() {
            models.extend(active.iter().filter(|m| {
                let placement = self.state.model_version(m).and_then(|a| a.placements.get(id));
                placement.is_some_and(|p| p.state == PlacementState::Acquiring)
            }));
        }
        models
    }

    /// The messages about its running attempt that the node has not been sent yet.
    fn missing_messages(
        &self,
        model: &ModelRef,
        version: &ModelVersion,
        id: &NodeId,
        placement: &Placement,
        session: &Session,
        candidates: &Candidates<'_>,
    ) -> Vec<OrderBody> {
        let sent = session.sent.get(model).filter(|s| s.fence == placement.fence);
        let mut bodies = Vec::new();
        match (placement.kind, sent) {
            (TaskKind::Acquire, None) => {
                // After the seal the task only publishes, and its sources may have been pruned with its job.
                let sources = placement.sources.or_else(|| {
                    let job = self.state.job(placement.job.as_ref()?)?;
                    Some(job.sources)
                });
                match sources.filter(|sources| self.state.blob(sources).is_some()) {
                    Some(sources) => bodies.push(OrderBody::Acquire(download_payload(
                        version,
                        sources,
                        placement.fence,
                    ))),
                    None if placement.whole => bodies.push(self.replication(version, id, candidates)),
                    None => {}
                }
            }
            (TaskKind::Replicate, None) => bodies.push(self.replication(version, id, candidates)),
            (TaskKind::Replicate, Some(sent)) if sent.running.is_some() => {
                let extra = session
                    .routes
                    .get(model)
                    .and_then(|route| route.extra_peer.as_ref());
                bodies.extend(
                    candidates
                        .list(id, extra, Some(&sent.peers))
                        .map(|peers| OrderBody::PeersChanged { peers }),
                );
            }
            (_, Some(_)) => {}
        }
        // A replication may publish once there is a seal, and a download once its own seal is committed.
        let known_seal = match bodies.first() {
            Some(OrderBody::Replicate { seal, .. }) => *seal,
            Some(OrderBody::Acquire(_)) => None,
            _ => sent.and_then(|s| s.seal),
        };
        let may_publish = placement.kind == TaskKind::Replicate || placement.whole;
        if let Some(seal) = version.seal.filter(|s| may_publish && known_seal != Some(*s)) {
            bodies.push(OrderBody::Sealed { seal });
        }
        bodies
    }

    fn replication(&self, version: &ModelVersion, id: &NodeId, candidates: &Candidates<'_>) -> OrderBody {
        OrderBody::Replicate {
            manifest: version.manifest,
            block_size_bytes: version.block_size_bytes,
            algorithm: version.algorithm,
            peers: candidates.list(id, None, None).unwrap_or_default(),
            seal: version.seal,
        }
    }

    /// Revokes the tasks that the state does not record as running, and deletes the partial copies that have expired.
    pub(super) fn revoke_unwanted(&mut self) {
        for (id, models) in self.active.iter() {
            let session = &self.observed.sessions[id];
            for model in models {
                if let Some((fence, body)) = self.revocation(id, session, model) {
                    let generation = match (session.holdings.get(model), self.state.model_version(model)) {
                        (Some(held), _) => held.generation,
                        (None, Some(version)) => version.generation,
                        (None, None) => 0,
                    };
                    let order = Order {
                        model: model.clone(),
                        generation,
                        fence,
                        body,
                    };
                    self.schedule.assignments.push((id.clone(), order));
                }
            }
        }
    }

    fn revocation(&self, id: &NodeId, session: &Session, model: &ModelRef) -> Option<(Fence, OrderBody)> {
        let version = self.state.model_version(model);
        let placement = version
            .and_then(|a| a.placements.get(id))
            .filter(|p| p.incarnation == session.incarnation);
        if placement.is_some_and(|p| matches!(p.state, PlacementState::Acquiring | PlacementState::Staged)) {
            return None;
        }
        let sent = session.sent.get(model);
        let held = session
            .holdings
            .get(model)
            .filter(|h| h.state != HeldState::Staged);
        let known = placement.map(|p| p.fence);
        if let Some(held) = held
            && !sent.is_some_and(|s| s.deleted)
            && self.is_expired(session, model, version, held.generation)
        {
            let reason = "no job has needed the partial copy within its retention period".to_owned();
            let fence = [Some(held.fence), known, sent.map(|s| s.fence)]
                .into_iter()
                .flatten()
                .max()?;
            return Some((fence, OrderBody::Delete { reason }));
        }
        let reason = "the leader has stopped the task".to_owned();
        match sent {
            Some(sent) if sent.running.is_some() => Some((sent.fence, OrderBody::Revoke { reason })),
            Some(_) => None,
            // This session was sent no task, but an earlier leader may have assigned one that is still running.
            None => {
                let fence = held?.fence.max(known.unwrap_or_default());
                (fence != Fence::default()).then_some((fence, OrderBody::Revoke { reason }))
            }
        }
    }

    fn is_expired(
        &self,
        session: &Session,
        model: &ModelRef,
        version: Option<&ModelVersion>,
        generation: u64,
    ) -> bool {
        let since_ms = match version.filter(|a| a.generation == generation) {
            Some(_) if self.state.live_jobs_of(model).next().is_some() => return false,
            Some(version) => version.unwanted_since_ms,
            // The model was forgotten or replaced at an unknown time.
            None => None,
        };
        let since_ms = since_ms.unwrap_or(session.opened_ms);
        since_ms.saturating_add(self.state.limits().unsealed_ttl_ms) <= self.now_ms
    }
}
