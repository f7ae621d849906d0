//! The reported state: which nodes are connected, what they have, and what they were sent.
//!
//! None of it is stored. A new leader starts with [`Observed::new`], and the nodes report everything again. All times are on the
//! clock of `now_ms`.

use super::{
    assignment::{Order, OrderBody, Peer},
    meter::Meter,
    routes::Route,
    stalls::{Reported, ReportedWait, StallTimer},
    summary::Summary,
};
use crate::config::SchedulerConfig;
use mooncake_proto::{
    api::EngineReport,
    digest::Digest,
    ids::{ModelRef, NodeId},
    manifest::Seal,
    transport::{RDMA, TCP},
};
use mooncake_state::{Fence, NodeTransports, TaskKind};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::atomic::{AtomicU64, Ordering},
};

/// The leader's view of the nodes.
#[derive(Clone, Debug)]
pub(crate) struct Observed {
    /// When this master became leader, or noticed that it had been frozen. Earlier time counts toward no timeout.
    pub leader_since_ms: u64,
    /// The timeouts.
    pub config: SchedulerConfig,
    /// The nodes with an open session, whose registration is committed.
    pub sessions: BTreeMap<NodeId, Session>,
    /// The nodes whose session ended since [`Observed::leader_since_ms`]. They get no reconnect window.
    lost: BTreeSet<NodeId>,
    /// The nodes that are connected but have no open session yet. Their registration may already be committed.
    pub registering: BTreeSet<NodeId>,
    /// The nodes that have announced their shutdown, while the entry that records it waits to be proposed. Suspecting
    /// them meanwhile would make that entry stale.
    pub leaving: BTreeSet<NodeId>,
    /// The nodes that cannot reach this leader, each with the id of a master that it does reach.
    pub cut_off: BTreeMap<NodeId, u64>,
    /// Whether leadership is about to move to a master that the `cut_off` nodes reach.
    pub is_bypassed: bool,
}

/// The leader's one record of a connected node: what the node has reported, and what it was sent.
#[derive(Clone, Debug, Default)]
pub(crate) struct Session {
    /// The incarnation that the node registered as.
    pub incarnation: u64,
    /// When the session was opened.
    pub opened_ms: u64,
    /// Whether the node has sent its whole inventory.
    pub inventory_complete: bool,
    pub summary: Summary,
    /// The node's local inventory.
    pub holdings: BTreeMap<ModelRef, Held>,
    /// The models that the node has reported as absent in this session.
    pub absent: BTreeSet<ModelRef>,
    /// The models that a task reported as whole before the inventory was complete.
    pub reported: BTreeSet<ModelRef>,
    /// The last assignment of each model in this session.
    pub sent: BTreeMap<ModelRef, Sent>,
    /// The traffic of each model's latest replication. A node reports it again in each session, until it restarts.
    pub carried: BTreeMap<ModelRef, Carried>,
    /// For each replication in `carried`: the bytes that compression saved, and the base version of its deltas.
    pub savings: BTreeMap<ModelRef, (u64, Option<ModelRef>)>,
    /// The routes of the running replications that have trouble connecting.
    pub routes: BTreeMap<ModelRef, Route>,
    /// The tasks that the node has reported as running.
    pub tasks: BTreeMap<ModelRef, Task>,
    /// The node's transports, if they have changed since it registered.
    pub transports: Option<NodeTransports>,
    pub engines: Vec<EngineReport>,
    /// See [`mooncake_proto::names::NodeCatalog::passed_over`].
    pub passed_over: Vec<ModelRef>,
    /// Changes whenever a method updates `holdings` or `sent`. Unique across sessions, and never 0.
    pub revision: u64,
    /// The latest revisions, each with the model that changed, oldest first. It has every change after the revision
    /// `recent_since`.
    recent: VecDeque<(u64, ModelRef)>,
    recent_since: u64,
}

/// The number of changes that a session remembers, so that the scheduler need not scan its whole inventory again.
const MAX_RECENT: usize = 32;

/// The progress that a node has reported for the latest attempt of a task.
#[derive(Clone, Debug, Default)]
pub(crate) struct Task {
    pub fence: Fence,
    pub verified_bytes: u64,
    pub objects_done: u64,
    pub fetched_bytes: u64,
    pub refetched_bytes: u64,
    pub wait: Option<ReportedWait>,
    pub meter: Meter,
}

/// What a node found wrong with a published copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Damage {
    /// A description that names the first damaged file.
    pub reason: String,
    /// An id that changes each time an intact copy becomes damaged.
    pub id: u64,
}

/// The bytes that one replication has received from peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Carried {
    /// The attempt's fencing token.
    pub fence: Fence,
    /// All bytes, including those that were fetched twice.
    pub bytes: u64,
    /// The bytes that came over RDMA.
    pub rdma_bytes: u64,
}

impl Carried {
    /// The names of the transports that were used, fastest first.
    pub fn transports(&self) -> Vec<&'static str> {
        let by = [
            (RDMA, self.rdma_bytes),
            (TCP, self.bytes.saturating_sub(self.rdma_bytes)),
        ];
        by.into_iter()
            .filter(|(_, bytes)| *bytes > 0)
            .map(|(name, _)| name)
            .collect()
    }
}

/// A measurement of a node's disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Space {
    /// Size of the filesystem.
    pub capacity_bytes: u64,
    /// The free space on the filesystem.
    pub free_bytes: u64,
    /// When the report arrived.
    pub measured_ms: u64,
}

/// One model in a node's inventory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Held {
    /// The model's generation.
    pub generation: u64,
    /// The manifest's digest.
    pub manifest: Digest,
    /// How complete the copy is.
    pub state: HeldState,
    /// The bytes that matched their digests.
    pub verified_bytes: u64,
    /// The seal that the copy's own digest list reproduces, once the copy is whole.
    pub seal: Option<Seal>,
    /// The final directory, once staged.
    pub local_path: String,
    /// The highest fencing token that the node has obeyed for this model.
    pub fence: Fence,
    /// Whether the node is still rereading its blocks after a restart, so that it may have more than it reports.
    pub rehashing: bool,
    /// Whether the entry is from the session's first inventory, and has not changed since. [`Session::hold`] sets it.
    pub from_inventory: bool,
    /// The usage of a published copy, once the node has reported it.
    pub usage: Option<mooncake_proto::pb::session::Usage>,
}

/// How complete a copy is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum HeldState {
    /// The copy has only some of its blocks.
    Partial,
    /// The copy has every block, but is not published.
    Whole,
    /// The copy is published in its final directory.
    Staged,
}

/// The last assignment of one model to a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Sent {
    /// The assignment's fencing token.
    pub fence: Fence,
    /// The kind of the running task. `None` once the task was revoked or has reported its end.
    pub running: Option<TaskKind>,
    /// The seal that the node was sent.
    pub seal: Option<Seal>,
    /// The peers that the node was sent.
    pub peers: Vec<Peer>,
    /// When the task last made progress.
    pub standstill: StallTimer,
    /// Whether the node was told to delete its partial copy. That message is sent once per session.
    pub deleted: bool,
}

impl Observed {
    /// The view of a new leader, which knows no node.
    pub fn new(leader_since_ms: u64, config: SchedulerConfig) -> Self {
        Self {
            leader_since_ms,
            config,
            sessions: BTreeMap::new(),
            lost: BTreeSet::new(),
            registering: BTreeSet::new(),
            leaving: BTreeSet::new(),
            cut_off: BTreeMap::new(),
            is_bypassed: false,
        }
    }

    /// Restarts all timeouts, because this master was frozen and may have missed reports.
    pub fn begin_again(&mut self, now_ms: u64) {
        self.leader_since_ms = now_ms;
        self.lost.clear();
    }

    /// Opens the session of a node whose registration is committed, and replaces any earlier one.
    pub fn open(&mut self, node: NodeId, incarnation: u64, now_ms: u64) -> &mut Session {
        let revision = next_revision();
        let session = Session {
            incarnation,
            opened_ms: now_ms,
            revision,
            recent_since: revision,
            ..Session::default()
        };
        self.lost.remove(&node);
        self.sessions.insert(node.clone(), session);
        self.sessions.get_mut(&node).expect("just inserted")
    }

    /// Records that the node's session has ended.
    pub fn close(&mut self, node: &NodeId) {
        self.registering.remove(node);
        if self.sessions.remove(node).is_some() {
            self.lost.insert(node.clone());
        }
    }

    /// The earliest time at which the node may be suspected if it has no session.
    pub(super) fn silence_counts_from_ms(&self, node: &NodeId) -> u64 {
        match self.lost.contains(node) {
            true => self.leader_since_ms,
            false => self.window_end_ms(),
        }
    }

    /// The stall timer of the model's last task on the node.
    pub(super) fn timer(&self, model: &ModelRef, node: &NodeId) -> Option<&StallTimer> {
        Some(&self.sessions.get(node)?.sent.get(model)?.standstill)
    }

    /// The latest time at which the node's transfer of the model was yielding its bandwidth to a higher rank.
    pub(super) fn yielded_ms(&self, model: &ModelRef, node: &NodeId, now_ms: u64) -> Option<u64> {
        self.timer(model, node)?.yielded_ms(now_ms)
    }

    /// The end of the reconnect window, in which nodes find a new leader.
    pub(super) fn window_end_ms(&self) -> u64 {
        self.leader_since_ms
            .saturating_add(self.config.reconnect_window_ms)
    }
}

fn next_revision() -> u64 {
    static LAST: AtomicU64 = AtomicU64::new(1);
    LAST.fetch_add(1, Ordering::Relaxed)
}

impl Session {
    fn note_change(&mut self, model: &ModelRef) {
        self.revision = next_revision();
        self.recent.retain(|(_, other)| other != model);
        if self.recent.len() == MAX_RECENT
            && let Some((revision, _)) = self.recent.pop_front()
        {
            self.recent_since = revision;
        }
        self.recent.push_back((self.revision, model.clone()));
    }

    /// The models that changed after `revision`. Returns `None` if the revision is too old, or from another session.
    pub(super) fn changes_since(&self, revision: u64) -> Option<impl Iterator<Item = &ModelRef>> {
        let changes = self.recent.iter().rev().take_while(move |(at, _)| *at > revision);
        (revision >= self.recent_since).then(|| changes.map(|(_, model)| model))
    }

    /// Updates one entry of the node's inventory. `None` means that the copy is absent.
    pub fn hold(&mut self, model: ModelRef, held: Option<Held>) {
        self.note_change(&model);
        match held {
            Some(mut held) => {
                let late = !self.inventory_complete && self.reported.contains(&model);
                held.from_inventory = !self.inventory_complete && !late;
                self.absent.remove(&model);
                let known = self.holdings.get(&model);
                if late && known.is_some_and(|k| k.state > held.state && k.fence >= held.fence) {
                    return;
                }
                self.holdings.insert(model, held);
            }
            None => {
                self.holdings.remove(&model);
                self.carried.remove(&model);
                self.savings.remove(&model);
                self.absent.insert(model);
            }
        }
    }

    /// Records that a task has reported its end. Call this before the report is proposed, so that the inventory never
    /// lags behind the state.
    pub fn task_ended(&mut self, model: &ModelRef, fence: Fence, staged: Option<StagedReport>) {
        self.note_change(model);
        if let Some(sent) = self.sent_mut(model, fence) {
            (sent.running, sent.peers) = (None, Vec::new());
            self.routes.remove(model);
        }
        if let Some(report) = staged {
            let held = Held {
                generation: report.generation,
                manifest: report.manifest,
                state: HeldState::Staged,
                verified_bytes: report.total_size_bytes,
                seal: Some(report.seal),
                local_path: report.local_path,
                fence,
                rehashing: false,
                from_inventory: false,
                usage: self.holdings.get(model).and_then(|held| held.usage),
            };
            self.holdings.insert(model.clone(), held);
            self.summary.damaged.remove(model);
            self.absent.remove(model);
            self.reported(model);
        }
    }

    /// Notes that a task has reported on the model. That report overrides an entry of the first inventory that was made
    /// before it but arrives later.
    fn reported(&mut self, model: &ModelRef) {
        if !self.inventory_complete {
            self.reported.insert(model.clone());
        }
    }

    /// Records that the download has every byte. Call this before the seal is proposed, like [`Session::task_ended`].
    pub fn acquired(&mut self, model: &ModelRef, seal: Seal) {
        self.note_change(model);
        self.absent.remove(model);
        self.reported(model);
        if let Some(held) = self.holdings.get_mut(model) {
            held.state = held.state.max(HeldState::Whole);
            held.seal = Some(seal);
            held.from_inventory = false;
        }
    }

    /// Records that an assignment was handed to the node's connection.
    pub fn sent(&mut self, order: &Order, now_ms: u64) {
        let begun = Sent::new(order.fence, now_ms);
        let begun = match &order.body {
            OrderBody::Acquire(_) => Sent {
                running: Some(TaskKind::Acquire),
                ..begun
            },
            OrderBody::Replicate { peers, seal, .. } => Sent {
                running: Some(TaskKind::Replicate),
                seal: *seal,
                peers: peers.clone(),
                ..begun
            },
            OrderBody::Revoke { .. } => begun,
            OrderBody::Delete { .. } => Sent {
                deleted: true,
                ..begun
            },
            // These messages start no task, so they must not make one look assigned.
            OrderBody::PeersChanged { .. } | OrderBody::Sealed { .. } => {
                if let Some(sent) = self.sent_mut(&order.model, order.fence) {
                    match &order.body {
                        OrderBody::PeersChanged { peers } => {
                            sent.standstill.peers_changed(&sent.peers, peers, now_ms);
                            sent.peers = peers.clone();
                        }
                        OrderBody::Sealed { seal } => {
                            sent.standstill.sealed(now_ms);
                            sent.seal = Some(*seal);
                        }
                        _ => {}
                    }
                }
                return;
            }
        };
        self.sent.insert(order.model.clone(), begun);
        self.routes.remove(&order.model);
        self.note_change(&order.model);
    }

    fn sent_mut(&mut self, model: &ModelRef, fence: Fence) -> Option<&mut Sent> {
        self.sent.get_mut(model).filter(|sent| sent.fence == fence)
    }

    /// Records the running attempt's progress.
    pub fn moved(&mut self, model: &ModelRef, fence: Fence, reported: Reported, now_ms: u64) {
        if let Some(sent) = self.sent_mut(model, fence) {
            sent.standstill.reported(reported, now_ms);
        }
    }

    /// Records that more bytes have arrived for the running attempt.
    pub(crate) fn fetched(&mut self, model: &ModelRef, fence: Fence, now_ms: u64) {
        if let Some(sent) = self.sent_mut(model, fence) {
            sent.standstill.fetched_ms = now_ms;
        }
    }

    /// Records the node's report of what the running attempt waits for.
    pub(crate) fn set_wait(
        &mut self,
        model: &ModelRef,
        fence: Fence,
        wait: Option<ReportedWait>,
        now_ms: u64,
    ) {
        if let Some(sent) = self.sent_mut(model, fence) {
            sent.standstill.set_wait(wait, now_ms);
        }
    }

    /// Records which of its listed peers the attempt cannot connect to. Returns whether that set has changed.
    pub(crate) fn set_unreachable(&mut self, model: &ModelRef, fence: Fence, peers: &[String]) -> bool {
        let Some(sent) = self.sent.get(model).filter(|sent| sent.fence == fence) else {
            return false;
        };
        let listed = sent.peers.iter().map(|peer| &peer.node);
        let unreachable = BTreeSet::from_iter(listed.filter(|node| peers.contains(&node.0)).cloned());
        let is_news = self
            .routes
            .get(model)
            .map_or(!unreachable.is_empty(), |route| route.unreachable != unreachable);
        if is_news && let Some(route) = self.route(model, fence) {
            (route.unreachable, route.obstacle) = (unreachable, None);
        }
        is_news
    }

    /// Returns the attempt's route, creating it if necessary. Returns `None` unless the attempt is a running
    /// replication.
    pub(crate) fn route(&mut self, model: &ModelRef, fence: Fence) -> Option<&mut Route> {
        self.sent_mut(model, fence)
            .filter(|sent| sent.running == Some(TaskKind::Replicate))?;
        Some(self.routes.entry(model.clone()).or_default())
    }

    /// Records a replication's traffic so far.
    pub fn carried(&mut self, model: &ModelRef, carried: Carried) {
        let known = self.carried.get(model);
        if known.is_none_or(|known| known.fence <= carried.fence) {
            self.carried.insert(model.clone(), carried);
        }
    }

    /// Records that an attempt downloads the model from its source, so that the traffic of an earlier replication no
    /// longer applies.
    pub fn read_from_source(&mut self, model: &ModelRef, fence: Fence) {
        if self.carried.get(model).is_some_and(|known| known.fence < fence) {
            self.carried.remove(model);
            self.savings.remove(model);
        }
    }
}

/// A task's report of a published copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StagedReport {
    /// The model's generation.
    pub generation: u64,
    /// The manifest's digest.
    pub manifest: Digest,
    /// The model's size.
    pub total_size_bytes: u64,
    /// The seal that the node's digest list reproduces.
    pub seal: Seal,
    /// The final directory.
    pub local_path: String,
}

impl Sent {
    fn new(fence: Fence, now_ms: u64) -> Self {
        Self {
            fence,
            standstill: StallTimer::new(now_ms),
            running: None,
            seal: None,
            peers: Vec::new(),
            deleted: false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reported_tcp_or_rdma_transports_come_from_the_latest_replication_attempt() {
        let carried = |attempt, bytes, rdma_bytes| Carried {
            fence: Fence {
                attempt,
                ..Fence::default()
            },
            bytes,
            rdma_bytes,
        };
        for (bytes, rdma_bytes, expected) in [
            (0, 0, &[][..]),
            (5, 0, &[TCP]),
            (5, 5, &[RDMA]),
            (5, 2, &[RDMA, TCP]),
            // A contradictory report must not crash the master.
            (2, 5, &[RDMA]),
        ] {
            assert_eq!(carried(1, bytes, rdma_bytes).transports(), expected);
        }

        let mut observed = Observed::new(0, SchedulerConfig::default());
        let session = observed.open(NodeId::parse("127.0.0.1:25001").unwrap(), 1, 0);
        let model = ModelRef {
            model_id: "org/m".into(),
            revision: "r1".into(),
            format: "bin".into(),
            provider: "local".into(),
        };
        for (said, transports) in [
            (carried(2, 1, 0), &[TCP][..]),
            (carried(2, 2, 1), &[RDMA, TCP]),
            (carried(1, 9, 9), &[RDMA, TCP]),
            (carried(3, 9, 9), &[RDMA]),
        ] {
            session.carried(&model, said);
            assert_eq!(session.carried[&model].transports(), transports, "{said:?}");
        }
        session.hold(model.clone(), None);
        assert!(session.carried.is_empty(), "the copy is gone");
        session.carried(&model, carried(4, 1, 0));
        session.read_from_source(&model, carried(4, 0, 0).fence);
        assert!(!session.carried.is_empty(), "the attempt is the same");
        session.read_from_source(&model, carried(5, 0, 0).fence);
        assert!(session.carried.is_empty(), "a later attempt downloads it");
    }
}
