//! A simulated node: a disk that holds a fixed number of models, and the client's part of each exchange.

use super::cluster::{MODEL_BYTES, Sim, seal};
use crate::{
    leader::CallError,
    placement::action::Check,
    scheduler::{Damage, Held, HeldState, Order, OrderBody, Space, SpaceRequest, StagedReport},
};
use mooncake_proto::{
    digest::Digest,
    failure::Code,
    ids::{ModelRef, NodeId},
};
use mooncake_state::{
    Cause, Failure, Fence, ReportId,
    log::{Entry, Mutation},
};
use std::{collections::BTreeMap, sync::Arc};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Access {
    #[default]
    Real,
    /// The node's configuration allows the source, but the source refuses the node.
    Claimed,
    /// The node's configuration allows the source, but the node has no route to it.
    Unreachable,
    None,
}

#[derive(Default)]
pub struct Node {
    pub store_id: String,
    pub pool: String,
    /// A change of `zone` or `awaited_pin` takes effect with the node's next session.
    pub zone: u64,
    pub awaited_pin: Option<String>,
    pub capacity: usize,
    pub access: Access,
    /// The node downloads for its network only from sources below this directory.
    pub allowed_dir: &'static str,
    /// Nodes connect only within their network.
    pub network: usize,
    pub is_behind_nat: bool,
    /// Whether the node's transfers make no progress.
    pub is_stuck: bool,
    /// Each transfer takes at least this long.
    pub transfer_ms: u64,
    pub is_read_only: bool,
    /// A model whose transfers fail before they take any space.
    pub rejects: Option<ModelRef>,
    pub session: u64,
    pub disk: BTreeMap<ModelRef, Copy>,
    pub tasks: BTreeMap<ModelRef, Task>,
    /// The linked version of each pin, by pin name.
    pub links: BTreeMap<String, ModelRef>,
    /// The open request for space, and the model that needs it.
    pub space: Option<(Arc<SpaceRequest>, ModelRef)>,
}

pub struct Copy {
    pub held: Held,
    pub published: bool,
    /// Whether a byte of the copy is wrong. Only a full read detects that.
    pub rotten: bool,
    pub damage: Option<Damage>,
    pub used_ms: u64,
    /// An engine has the copy's files open until this time.
    pub open_until_ms: u64,
    pub reread_ms: u64,
}

#[derive(Clone)]
pub struct Task {
    fence: Fence,
    generation: u64,
    manifest: Digest,
    /// The peers to replicate from, or `None` for a download from the source.
    peers: Option<Vec<NodeId>>,
    is_sealed: bool,
}

impl Copy {
    pub fn is_intact(&self) -> bool {
        self.published && !self.rotten
    }
}

impl Sim {
    pub fn node(&mut self, id: &NodeId) -> &mut Node {
        self.nodes.get_mut(id).expect("a node that exists")
    }

    pub fn reaches(&self, from: &NodeId, to: &NodeId) -> bool {
        let peer = self
            .nodes
            .get(to)
            .filter(|_| self.observed.sessions.contains_key(to));
        peer.is_some_and(|peer| !peer.is_behind_nat && peer.network == self.nodes[from].network)
    }

    /// Reports the node's copy of the model, and its free space, to the leader.
    pub fn announce(&mut self, id: &NodeId, model: &ModelRef) {
        let (node, Some(session)) = (&self.nodes[id], self.observed.sessions.get_mut(id)) else {
            return;
        };
        let copy = node.disk.get(model);
        match copy.and_then(|copy| copy.damage.clone()) {
            Some(damage) => session.summary.damaged.insert(model.clone(), damage),
            None => session.summary.damaged.remove(model),
        };
        session.hold(model.clone(), copy.map(|copy| copy.held.clone()));
        session.summary.space = Some(Space {
            capacity_bytes: node.capacity as u64 * MODEL_BYTES,
            free_bytes: (node.capacity - node.disk.len()) as u64 * MODEL_BYTES,
            measured_ms: self.now_ms,
        });
    }

    pub fn obey(&mut self, id: &NodeId, order: &Order) {
        let (node, model) = (self.node(id), &order.model);
        let ids =
            |peers: &[crate::scheduler::Peer]| Some(peers.iter().map(|peer| peer.node.clone()).collect());
        let task = |manifest, peers, is_sealed| Task {
            fence: order.fence,
            generation: order.generation,
            manifest,
            peers,
            is_sealed,
        };
        match (&order.body, node.tasks.get_mut(model)) {
            (OrderBody::Acquire(payload), _) => {
                node.tasks
                    .insert(model.clone(), task(payload.manifest, None, false));
            }
            (
                OrderBody::Replicate {
                    manifest,
                    peers,
                    seal,
                    ..
                },
                _,
            ) => {
                node.tasks
                    .insert(model.clone(), task(*manifest, ids(peers), seal.is_some()));
            }
            (OrderBody::PeersChanged { peers }, Some(task)) if task.peers.is_some() => {
                task.peers = ids(peers)
            }
            (OrderBody::Sealed { .. }, Some(task)) => task.is_sealed = true,
            (OrderBody::Revoke { .. }, _) => self.stop(id, model),
            (OrderBody::Delete { .. }, _) => self.remove_staging(id, model),
            _ => {}
        }
    }

    /// Advances each of the node's tasks by one stage. Returns whether any moved.
    pub fn work(&mut self, id: &NodeId) -> bool {
        let node = &self.nodes[id];
        if node.is_stuck || node.tasks.is_empty() {
            return false;
        }
        let tasks = node.tasks.clone();
        tasks
            .iter()
            .filter(|(model, task)| self.advance(id, model, task))
            .count()
            > 0
    }

    fn advance(&mut self, id: &NodeId, model: &ModelRef, task: &Task) -> bool {
        let (node, now_ms) = (&self.nodes[id], self.now_ms);
        let Some(copy) = node.disk.get(model) else {
            return self.allocate(id, model, task);
        };
        if copy.held.state == HeldState::Partial {
            if now_ms < copy.used_ms + node.transfer_ms {
                return true;
            }
            match &task.peers {
                None if node.access == Access::Unreachable => {
                    self.fail(id, model, "source_unavailable");
                    return true;
                }
                None if node.access != Access::Real || self.missing.contains(model) => {
                    self.fail(id, model, "source_forbidden");
                    return true;
                }
                None => {
                    self.downloads.push(model.clone());
                    let holders = self.intact_copies(model);
                    if holders.iter().any(|peer| self.reaches(id, peer)) {
                        self.redundant_downloads += 1;
                    }
                    if let Some(code) = self.broken.get(model).copied() {
                        self.broken_on.insert(model.clone(), id.clone());
                        self.fail(id, model, code);
                        return true;
                    }
                }
                Some(peers)
                    if peers
                        .iter()
                        .any(|peer| self.reaches(id, peer) && self.serve(peer, model)) => {}
                Some(peers) => {
                    let unreachable = peers.iter().filter(|peer| !self.reaches(id, peer));
                    let unreachable = Vec::from_iter(unreachable.map(|peer| peer.0.clone()));
                    let session = self.observed.sessions.get_mut(id).unwrap();
                    return session.set_unreachable(model, task.fence, &unreachable);
                }
            }
            let copy = self.node(id).disk.get_mut(model).unwrap();
            (copy.rotten, copy.damage) = (false, None);
            (copy.held.state, copy.held.seal) = (HeldState::Whole, Some(seal()));
            (copy.held.generation, copy.held.fence) = (task.generation, task.fence);
            self.announce(id, model);
            return true;
        }
        let (report, seal) = (self.report(id, model, task), seal());
        if !task.is_sealed {
            let is_download = task.peers.is_none();
            return is_download
                && self.commit(Mutation::Seal {
                    report,
                    seal,
                    bucket_location: None,
                    extra_digests: None,
                });
        }
        let node = self.node(id);
        node.tasks.remove(model);
        let copy = node.disk.get_mut(model).unwrap();
        (copy.published, copy.held.state, copy.used_ms) = (true, HeldState::Staged, now_ms);
        let local_path = copy.held.local_path.clone();
        let staged = StagedReport {
            generation: task.generation,
            manifest: task.manifest,
            total_size_bytes: MODEL_BYTES,
            seal,
            local_path: local_path.clone(),
        };
        let session = self.observed.sessions.get_mut(id).unwrap();
        session.task_ended(model, task.fence, Some(staged));
        self.commit(Mutation::ReportStaged {
            report,
            seal,
            local_path,
            checksum_verified: true,
        });
        true
    }

    /// Takes space for the model, or asks the leader for it.
    fn allocate(&mut self, id: &NodeId, model: &ModelRef, task: &Task) -> bool {
        let now_ms = self.now_ms;
        if self.nodes[id].space.is_some() {
            return false;
        }
        if self.nodes[id].is_read_only {
            self.fail(id, model, "disk_not_writable");
            return true;
        }
        if self.nodes[id].rejects.as_ref() == Some(model) {
            self.fail(id, model, "source_unavailable");
            return true;
        }
        self.update_links(id);
        let node = self.node(id);
        if node.disk.len() < node.capacity {
            let held = Held {
                generation: task.generation,
                manifest: task.manifest,
                state: HeldState::Partial,
                verified_bytes: 0,
                seal: None,
                local_path: "/models/m".into(),
                fence: task.fence,
                rehashing: false,
                from_inventory: false,
                usage: None,
            };
            let copy = Copy {
                held,
                published: false,
                rotten: false,
                damage: None,
                used_ms: now_ms,
                open_until_ms: 0,
                reread_ms: 0,
            };
            node.disk.insert(model.clone(), copy);
            self.announce(id, model);
            return true;
        }
        if task.peers.is_none() && node.access != Access::Real {
            self.fail(id, model, "source_forbidden");
            return true;
        }
        let is_free = |model: &ModelRef| !node.tasks.contains_key(model) && !node.is_linked(model);
        let mut candidates: Vec<_> = node
            .disk
            .iter()
            .filter(|(model, copy)| is_free(model) && copy.open_until_ms <= now_ms)
            .collect();
        candidates.sort_by_key(|(_, copy)| (copy.published, copy.used_ms));
        let candidates = candidates.into_iter();
        let request = SpaceRequest {
            id: now_ms,
            received_ms: now_ms,
            needed_bytes: MODEL_BYTES,
            best_effort: false,
            candidates: candidates
                .map(|(model, copy)| (model.clone(), MODEL_BYTES, copy.published))
                .collect(),
        };
        node.space = Some((Arc::new(request), model.clone()));
        true
    }

    pub fn on_space(&mut self, id: &NodeId, request: u64, staging: &[ModelRef], progress: bool) {
        let Some((_, model)) = self.node(id).space.take_if(|(open, _)| open.id == request) else {
            return;
        };
        staging.iter().for_each(|model| self.remove_staging(id, model));
        if !progress {
            self.fail(id, &model, "not_enough_space");
        }
    }

    /// Whether the peer can supply the model. Serving a corrupt copy reveals the damage.
    fn serve(&mut self, peer: &NodeId, model: &ModelRef) -> bool {
        let copy = self.nodes.get(peer).and_then(|node| node.disk.get(model));
        let is_whole = copy.is_some_and(|copy| copy.held.state > HeldState::Partial);
        is_whole && self.reread(peer, model)
    }

    /// Reads the whole copy, and reports any damage. Returns whether the copy is intact.
    pub fn reread(&mut self, id: &NodeId, model: &ModelRef) -> bool {
        let now_ms = self.now_ms;
        let copy = self.node(id).disk.get_mut(model).unwrap();
        copy.reread_ms = now_ms;
        if !copy.rotten {
            return true;
        }
        let reason = "model.bin has a wrong digest".into();
        copy.damage.get_or_insert(Damage { reason, id: now_ms });
        (copy.held.state, copy.held.seal) = (HeldState::Partial, None);
        self.announce(id, model);
        false
    }

    pub fn check(&mut self, check: &Check) -> Result<(), CallError> {
        let (id, model) = (&check.copy.node, &check.copy.model);
        let copy = self.nodes[id].disk.get(model);
        let looks_intact = copy.is_some_and(|copy| copy.published && copy.damage.is_none());
        self.rereads += usize::from(check.reread);
        if looks_intact && (!check.reread || self.reread(id, model)) {
            return Ok(());
        }
        self.announce(id, model);
        Err(CallError::failed(Code::CopyLost, "the copy is gone or damaged"))
    }

    pub fn purge(&mut self, id: &NodeId, model: &ModelRef, is_eviction: bool) {
        self.update_links(id);
        let copy = self.nodes[id].disk.get(model);
        let is_open = copy.is_some_and(|copy| copy.open_until_ms > self.now_ms);
        if is_eviction && (is_open || self.nodes[id].is_linked(model)) {
            return;
        }
        self.require(!is_open, || {
            format!("{id} deleted {model}, which an engine has open")
        });
        let is_pruned = (self.state.tombstones())
            .any(|it| (it.0, it.1) == (id, model) && self.state.pruned_since_ms(model, *it.2).is_some());
        if is_eviction && !is_pruned {
            self.evictions += 1;
            self.expect_survivor(id, model, "an eviction");
            self.expect_purpose(id);
        }
        self.stop(id, model);
        self.node(id).disk.remove(model);
        self.announce(id, model);
    }

    /// Checks that an eviction makes space for a copy that is wanted on the node, or for a download that can succeed.
    fn expect_purpose(&mut self, id: &NodeId) {
        let Some((_, model)) = self.nodes[id].space.clone() else {
            return;
        };
        let is_target = self
            .state
            .pins_of(&model)
            .any(|(_, pin)| self.state.is_selected(pin, id));
        let is_doomed = self.broken.contains_key(&model) && !is_target && self.lister.as_ref() != Some(id);
        let has_failed = self.broken_on.get(&model).is_some_and(|other| other != id);
        self.require(!(is_doomed && has_failed), || {
            format!("{id} evicted for {model}, which nobody wants there")
        });
    }

    /// Updates the node's pin links. A link moves once the node has the version that the leader names.
    pub fn update_links(&mut self, id: &NodeId) {
        let node = self.nodes.get_mut(id).unwrap();
        let mut earlier = std::mem::take(&mut node.links);
        let (state, record) = (&self.state, self.state.node(id));
        for (name, pin) in state.pins().filter(|(name, pin)| {
            record.is_some_and(|record| state.rollout(name).links(pin, id, &record.about.labels))
        }) {
            let fallback = self.fallbacks.get(id).and_then(|links| links.get(name));
            let wanted = &fallback.unwrap_or(&pin.current.content).model;
            let has_it = node
                .disk
                .get(wanted)
                .is_some_and(|copy| copy.held.state == HeldState::Staged);
            let target = has_it.then(|| wanted.clone()).or(earlier.remove(name));
            node.links.extend(target.map(|model| (name.clone(), model)));
        }
    }

    fn stop(&mut self, id: &NodeId, model: &ModelRef) {
        let node = self.node(id);
        node.tasks.remove(model);
        node.space.take_if(|(_, waiting)| waiting == model);
    }

    fn remove_staging(&mut self, id: &NodeId, model: &ModelRef) {
        if self.nodes[id].disk.get(model).is_some_and(|copy| !copy.published) {
            self.node(id).disk.remove(model);
            self.announce(id, model);
        }
    }

    fn fail(&mut self, id: &NodeId, model: &ModelRef, code: &str) {
        let Some(task) = self.node(id).tasks.remove(model) else {
            return;
        };
        self.observed
            .sessions
            .get_mut(id)
            .unwrap()
            .task_ended(model, task.fence, None);
        let command = Mutation::ReportFailed {
            report: self.report(id, model, &task),
            failure: Failure {
                code: code.into(),
                message: code.into(),
                retryable: false,
            },
            verified_bytes: 0,
            source_pause_ms: 0,
        };
        self.commit_entry(Entry {
            cause: Some(Cause::new(code, "")),
            ..command.at(self.now_ms)
        });
    }

    fn report(&self, id: &NodeId, model: &ModelRef, task: &Task) -> ReportId {
        ReportId {
            model: model.clone(),
            generation: task.generation,
            node: id.clone(),
            incarnation: self.observed.sessions[id].incarnation,
            fence: task.fence,
        }
    }
}

impl Node {
    fn is_linked(&self, model: &ModelRef) -> bool {
        self.links.values().any(|linked| linked == model)
    }
}
