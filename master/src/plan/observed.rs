//! What the leader knows beyond the state: who is connected, what they hold, what they were told.
//!
//! Nothing here is worth saving: a new leader begins with [`Observed::new`] and hears it all again. All times are
//! of the same wall clock as `now_ms`.

use super::{
    order::{Order, OrderBody, Peer},
    routes::{Inbound, Route},
    standstill::{Reported, ReportedWait, Standstill},
};
use mooncake_files::awaited::Waiter;
use mooncake_proto::{
    digest::Digest,
    ids::{ModelRef, NodeId},
    manifest::Seal,
    transport::{RDMA, TCP},
};
use mooncake_state::{Fence, TaskKind};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    num::NonZeroU32,
    sync::atomic::{AtomicU64, Ordering},
};

/// See the module.
#[derive(Clone, Debug)]
pub struct Observed {
    /// When this master became leader, or noticed that it had been stalled itself: nobody's silence counts from
    /// before. Set by [`Observed::begin_again`].
    pub leader_since_ms: u64,
    /// Time-outs.
    pub config: PlanConfig,
    /// The nodes with an open session, whose registration is committed.
    pub sessions: BTreeMap<NodeId, Session>,
    /// The nodes whose session ended since [`Observed::leader_since_ms`]: they had found this leader, so that their
    /// silence counts at once.
    lost: BTreeSet<NodeId>,
    /// The nodes that are connected, and whose registration may be committed before their session opens.
    pub(crate) registering: BTreeSet<NodeId>,
    /// The nodes that do not reach this leader, each with the id of a master that it does reach.
    pub(crate) cut_off: BTreeMap<NodeId, u64>,
    /// Leadership is about to move to a master that those nodes reach.
    pub(crate) is_bypassed: bool,
}

/// Time-outs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlanConfig {
    /// How long a new leader waits for nodes to come back before it judges silence or downloads again.
    pub reconnect_window_ms: u64,
    /// How long a suspected node has to come back before it is down.
    pub grace_ms: u64,
    /// How long an attempt may stand still on a connected node before it has failed; 0: for ever.
    pub no_progress_ms: u64,
}

impl Default for PlanConfig {
    fn default() -> Self {
        Self {
            reconnect_window_ms: 5_000,
            grace_ms: 30_000,
            no_progress_ms: 600_000,
        }
    }
}

/// One open session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Session {
    /// As registered.
    pub incarnation: u64,
    /// When it was opened.
    pub opened_ms: u64,
    /// Everything held has been named.
    pub inventory_complete: bool,
    /// The last measurement of its disk.
    pub space: Option<Space>,
    /// Model versions that it wants to fetch at once at most; none: it did not say.
    pub max_transfers: Option<NonZeroU32>,
    /// What it holds. What is absent is not in the map.
    pub holdings: BTreeMap<ModelRef, Held>,
    /// What it said in this session that it does not hold (any more).
    pub absent: BTreeSet<ModelRef>,
    /// Of what it reported in this session, before its inventory was complete, that it holds all.
    pub reported: BTreeSet<ModelRef>,
    /// The last order per artifact in this session.
    pub sent: BTreeMap<ModelRef, Sent>,
    /// How the last copy of each model version came, as far as it has: of those that the cluster knows. The same process of
    /// a node says it again in its next session; one that was restarted has forgotten it.
    pub carried: BTreeMap<ModelRef, Carried>,
    /// For each of these: the bytes that compression saved, and the base of its deltas.
    pub(crate) savings: BTreeMap<ModelRef, (u64, Option<ModelRef>)>,
    /// Published copies that need repair.
    pub damaged: BTreeMap<ModelRef, Damage>,
    /// The node frees space when a task needs it, so its free bytes understate what fits.
    pub reclaims_space: bool,
    /// The node can send deltas.
    pub(crate) compresses: bool,
    /// The node has trusted keys.
    pub(crate) requires_signatures: bool,
    /// By copy: the pins whose link its trusted keys keep from moving there.
    pub(crate) refused_pins: BTreeMap<ModelRef, Vec<String>>,
    /// The node keeps a task within the scope of its order.
    pub(crate) obeys_scopes: bool,
    /// Bytes per second; 0: none.
    pub(crate) upload_limit: u64,
    /// The node can be asked to connect to a peer.
    pub(crate) dials_peers: bool,
    /// Whether other nodes can connect to it.
    pub(crate) inbound: Inbound,
    /// Of the running replications that have trouble connecting.
    pub(crate) routes: BTreeMap<ModelRef, Route>,
    /// The names that its engines wait for.
    pub(crate) waiters: Vec<Waiter>,
    /// The versions that its hub endpoint waits for, by the id of the pull.
    pub(crate) pulls: BTreeMap<u64, Waiter>,
    /// Changes whenever a method updates `holdings` or `sent`. Unique across sessions, and never 0.
    pub revision: u64,
    /// The models of the latest revisions, oldest first. It is complete from `recent_since` on.
    recent: VecDeque<(u64, ModelRef)>,
    recent_since: u64,
}

/// A node's reported free space may not include a transfer that began within this time.
pub(crate) const REPORT_LAG_MS: u64 = 4_000;
/// Changes that a session remembers, so that the scheduler need not look at its whole inventory again.
const MAX_RECENT: usize = 32;

/// What a node found wrong with a published copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    /// Names the first damaged file.
    pub reason: String,
    /// Differs each time an intact copy becomes damaged.
    pub id: u64,
}

/// How the bytes of one copy came from peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Carried {
    /// Of the attempt that fetched them.
    pub fence: Fence,
    /// All of them, repeats included.
    pub bytes: u64,
    /// Of these, by RDMA.
    pub rdma_bytes: u64,
}

impl Carried {
    /// By name, the better one first; none if nothing came.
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
pub struct Space {
    /// Size of the filesystem.
    pub capacity_bytes: u64,
    /// Free.
    pub free_bytes: u64,
    /// When it came in.
    pub measured_ms: u64,
}

/// What a node holds of one artifact.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Held {
    /// Of the artifact.
    pub generation: u64,
    /// Of the artifact.
    pub manifest: Digest,
    /// How much.
    pub state: HeldState,
    /// Bytes whose digest held.
    pub verified_bytes: u64,
    /// What its own digest list reproduces, once whole.
    pub seal: Option<Seal>,
    /// The final folder, once staged.
    pub local_path: String,
    /// The highest fence it obeyed for this artifact.
    pub fence: Fence,
    /// What was recorded before a restart is still being checked: it may have more than it says.
    pub rehashing: bool,
    /// It was part of the inventory at the beginning of the session, and nothing was said of it since. Set by
    /// [`Session::hold`].
    pub from_inventory: bool,
}

/// How much a node holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum HeldState {
    /// Some verified blocks.
    Partial,
    /// Every block, not published.
    Whole,
    /// Published.
    Staged,
}

/// The last order sent for one artifact.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sent {
    /// Its fence.
    pub fence: Fence,
    /// The task it began, as far as it still runs; `None` after a revoke or delete, and once it reported its end.
    pub running: Option<TaskKind>,
    /// The seal it was told.
    pub seal: Option<Seal>,
    /// The peers it was told.
    pub peers: Vec<Peer>,
    /// Since when it gets nowhere.
    pub standstill: Standstill,
    /// A delete was sent: once is enough in one session.
    pub deleted: bool,
}

impl Observed {
    /// What a new leader knows: nothing.
    pub fn new(leader_since_ms: u64, config: PlanConfig) -> Self {
        Self {
            leader_since_ms,
            config,
            sessions: BTreeMap::new(),
            lost: BTreeSet::new(),
            registering: BTreeSet::new(),
            cut_off: BTreeMap::new(),
            is_bypassed: false,
        }
    }

    /// This master was stalled itself: whatever it believes of the nodes' silence may be its own.
    pub fn begin_again(&mut self, now_ms: u64) {
        self.leader_since_ms = now_ms;
        self.lost.clear();
    }

    /// A node registered (the command is committed): its session begins. An older one of the same node is replaced.
    pub fn open(&mut self, node: NodeId, incarnation: u64, now_ms: u64) -> &mut Session {
        let revision = next_revision();
        let session = Session {
            incarnation,
            opened_ms: now_ms,
            inventory_complete: false,
            space: None,
            max_transfers: None,
            holdings: BTreeMap::new(),
            absent: BTreeSet::new(),
            reported: BTreeSet::new(),
            sent: BTreeMap::new(),
            carried: BTreeMap::new(),
            savings: BTreeMap::new(),
            damaged: BTreeMap::new(),
            reclaims_space: false,
            compresses: false,
            requires_signatures: false,
            refused_pins: BTreeMap::new(),
            obeys_scopes: false,
            upload_limit: 0,
            dials_peers: false,
            inbound: Inbound::default(),
            routes: BTreeMap::new(),
            waiters: Vec::new(),
            pulls: BTreeMap::new(),
            revision,
            recent: VecDeque::new(),
            recent_since: revision,
        };
        self.lost.remove(&node);
        self.sessions.insert(node.clone(), session);
        self.sessions.get_mut(&node).expect("just inserted")
    }

    /// The session ended.
    pub fn close(&mut self, node: &NodeId) {
        self.registering.remove(node);
        if self.sessions.remove(node).is_some() {
            self.lost.insert(node.clone());
        }
    }

    /// An order was handed to the node's session.
    pub fn sent(&mut self, node: &NodeId, order: &Order, now_ms: u64) {
        if let Some(session) = self.sessions.get_mut(node) {
            session.sent(order, now_ms);
        }
    }

    /// From when on the silence of a node without a session counts: at once if this leader had a session with it,
    /// else when it had the time to find this leader.
    pub(super) fn silence_counts_from_ms(&self, node: &NodeId) -> u64 {
        match self.lost.contains(node) {
            true => self.leader_since_ms,
            false => self.window_end_ms(),
        }
    }

    /// The latest time at which the node's transfer of the model was yielding its link.
    pub(super) fn yielded_ms(&self, model: &ModelRef, node: &NodeId, now_ms: u64) -> Option<u64> {
        self.sessions
            .get(node)?
            .sent
            .get(model)?
            .standstill
            .yielded_ms(now_ms)
    }

    /// Until when a node that has not come back may still be on its way to a new leader.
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
    pub(crate) fn all_waiters(&self) -> Vec<Waiter> {
        self.waiters.iter().chain(self.pulls.values()).copied().collect()
    }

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

    /// `None` if the revision is too old, or from another session.
    pub(super) fn changes_since(&self, revision: u64) -> Option<impl Iterator<Item = &ModelRef>> {
        let changes = self.recent.iter().rev().take_while(move |(at, _)| *at > revision);
        (revision >= self.recent_since).then(|| changes.map(|(_, model)| model))
    }

    /// The node named what it holds of `model`; `None`: nothing any more.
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

    /// A task reported its end. Call it before the report is proposed, so that what is held is never behind what
    /// is committed.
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
            };
            self.holdings.insert(model.clone(), held);
            self.damaged.remove(model);
            self.absent.remove(model);
            self.reported(model);
        }
    }

    /// A report said what is held: a frame of the inventory that was made before it and comes after it is old news.
    fn reported(&mut self, model: &ModelRef) {
        if !self.inventory_complete {
            self.reported.insert(model.clone());
        }
    }

    /// The download holds every byte: see [`Session::task_ended`] for when to call it.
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

    /// See [`Observed::sent`].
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
            // These begin nothing: without its order in this session a task would look as if it had been ordered.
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

    /// The running attempt is this far.
    pub fn moved(&mut self, model: &ModelRef, fence: Fence, reported: Reported, now_ms: u64) {
        if let Some(sent) = self.sent_mut(model, fence) {
            sent.standstill.reported(reported, now_ms);
        }
    }

    /// More bytes have arrived for the running attempt.
    pub(crate) fn fetched(&mut self, model: &ModelRef, fence: Fence, now_ms: u64) {
        if let Some(sent) = self.sent_mut(model, fence) {
            sent.standstill.fetched_ms = now_ms;
        }
    }

    /// The node said what the running attempt waits for.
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

    /// Records which listed peers the attempt cannot connect to. Returns whether that is news.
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

    /// `None` unless this attempt is a running replication.
    pub(crate) fn route(&mut self, model: &ModelRef, fence: Fence) -> Option<&mut Route> {
        self.sent_mut(model, fence)
            .filter(|sent| sent.running == Some(TaskKind::Replicate))?;
        Some(self.routes.entry(model.clone()).or_default())
    }

    /// A copy told how its bytes came so far.
    pub fn carried(&mut self, model: &ModelRef, carried: Carried) {
        let known = self.carried.get(model);
        if known.is_none_or(|known| known.fence <= carried.fence) {
            self.carried.insert(model.clone(), carried);
        }
    }

    /// An attempt reads the model from its source: what an earlier one copied counts no more.
    pub fn read_from_source(&mut self, model: &ModelRef, fence: Fence) {
        if self.carried.get(model).is_some_and(|known| known.fence < fence) {
            self.carried.remove(model);
            self.savings.remove(model);
        }
    }
}

/// What a task that staged reported.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StagedReport {
    /// Of the artifact.
    pub generation: u64,
    /// Of the artifact.
    pub manifest: Digest,
    /// Of the artifact.
    pub total_size_bytes: u64,
    /// What the node's digest list reproduces.
    pub seal: Seal,
    /// The final folder.
    pub local_path: String,
}

impl Sent {
    fn new(fence: Fence, now_ms: u64) -> Self {
        Self {
            fence,
            standstill: Standstill::new(now_ms),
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
    fn the_newest_copy_says_how_it_came() {
        let carried = |attempt, bytes, rdma_bytes| Carried {
            fence: Fence {
                attempt,
                ..Fence::default()
            },
            bytes,
            rdma_bytes,
        };
        for (bytes, rdma_bytes, says) in [
            (0, 0, &[][..]),
            (5, 0, &[TCP]),
            (5, 5, &[RDMA]),
            (5, 2, &[RDMA, TCP]),
            // What a node says makes no sense: it is no master's end.
            (2, 5, &[RDMA]),
        ] {
            assert_eq!(carried(1, bytes, rdma_bytes).transports(), says);
        }

        let mut observed = Observed::new(0, PlanConfig::default());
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
        assert!(session.carried.is_empty(), "what is gone came by nothing");
        session.carried(&model, carried(4, 1, 0));
        session.read_from_source(&model, carried(4, 0, 0).fence);
        assert!(!session.carried.is_empty(), "it said so of this very attempt");
        session.read_from_source(&model, carried(5, 0, 0).fence);
        assert!(session.carried.is_empty(), "a later attempt read it from outside");
    }
}
