//! The facts that connected nodes told the leader, and who is connected.
//!
//! Nothing here is worth saving. It belongs to one term: a new one begins with nothing and hears it all again.

pub(super) mod engines;
mod planning;
mod reports;
mod waits;

pub(crate) use waits::Waits;

use super::{Fallbacks, Inquiry, SpaceRequest, calls::Calls, convert, meter::Meter};
use crate::scheduler::{
    Carried, HeldState, Level, Levels, Observed, Order, ReportedWait, SchedulerConfig, Space,
};
use mooncake_model_files::awaited::{Key, MAX_KEYS, Waiter};
use mooncake_proto::{
    api::{EngineReport, NodeStatus},
    ids::{ModelRef, NodeId},
    pb::session as pb,
};
use mooncake_state::{
    Fence, Live, LiveProgress, NodeTransports, State, Transfers,
    log::{Entry, Mutation},
};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    num::NonZeroU32,
    sync::{Arc, atomic::AtomicU64},
    time::{Duration, Instant},
};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

/// See the module docs.
pub(crate) struct Facts {
    /// The term these facts belong to; 0: this master does not lead.
    term: u64,
    /// The last term that ended: it does not begin again.
    ended: u64,
    pub(crate) observed: Observed,
    connected: BTreeMap<NodeId, Connected>,
    tasks: BTreeMap<NodeId, BTreeMap<ModelRef, Task>>,
    pending: VecDeque<Entry>,
    /// Nodes that said goodbye. Bounded by those that were connected in this term.
    left: BTreeSet<NodeId>,
    next_number: u64,
    began_ms: u64,
    /// Published copies that the state does not record as staged.
    unrecorded: BTreeMap<NodeId, BTreeSet<ModelRef>>,
    /// The nodes for which callers have asked whether they can leave.
    pub(crate) departures: BTreeMap<NodeId, Inquiry>,
    pub(crate) fallbacks: Fallbacks,
    /// A task's unreachable peers have changed, and the planner has not been woken for it yet.
    pub(crate) has_new_routes: bool,
}

/// A client under a node id: from its claim on, even if its registration is not committed yet.
struct Connected {
    /// Which session; later ones of the same node have higher numbers.
    number: u64,
    /// Distinguishes client processes, including those whose disks were cloned.
    instance: String,
    orders: mpsc::Sender<Order>,
    /// Ends the session.
    cancel: CancellationToken,
    /// What it said of its transports since it registered.
    transports: Option<NodeTransports>,
    /// Set once the node has been welcomed.
    calls: Option<Arc<Calls>>,
    /// Why it could not carry out a pending deletion.
    deletion_errors: BTreeMap<ModelRef, String>,
    /// The reconciler has compared its whole inventory with the state.
    is_examined: bool,
    /// The policy revision that it was last sent, or that changed nothing for it.
    policy_revision: Arc<AtomicU64>,
    engines: Vec<EngineReport>,
    /// From when `engines` is taken to be complete.
    engines_due: Instant,
    /// See [`mooncake_proto::names::NodeCatalog::passed_over`].
    passed_over: Vec<ModelRef>,
    /// The levels of its transfers, for its session to send.
    levels: watch::Sender<Vec<(Key, Level)>>,
    /// Set if it accepts pushes.
    push_address: Option<engines::PushAddress>,
    /// Its open request for space.
    space: Option<Arc<SpaceRequest>>,
    /// The stream ended: the session is only kept so that a short interruption is no event.
    lost: Option<Instant>,
}

/// What a node said of one of its tasks.
#[derive(Default)]
struct Task {
    fence: Fence,
    verified_bytes: u64,
    objects_done: u64,
    fetched_bytes: u64,
    refetched_bytes: u64,
    /// As last reported.
    wait: Option<ReportedWait>,
    meter: Meter,
}

/// What became of a claim to a node id.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Claim {
    /// It is the only client under this id now.
    Granted { number: u64 },
    /// Another live client has it.
    Taken,
    /// This master leads in another term, or not at all.
    NotLeader,
}

/// Why a session must end.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Violation(pub String);

impl Default for Facts {
    fn default() -> Self {
        Self {
            term: 0,
            ended: 0,
            observed: Observed::new(0, SchedulerConfig::default()),
            connected: BTreeMap::new(),
            tasks: BTreeMap::new(),
            pending: VecDeque::new(),
            left: BTreeSet::new(),
            next_number: 1,
            began_ms: 0,
            unrecorded: BTreeMap::new(),
            departures: BTreeMap::new(),
            fallbacks: Fallbacks::new(),
            has_new_routes: false,
        }
    }
}

impl Facts {
    /// Whether `term` is new here.
    pub(crate) fn is_new(&self, term: u64) -> bool {
        term > self.term.max(self.ended)
    }

    /// This master leads in `term`: forgets everything, unless it is already at it or past it.
    pub(crate) fn begin(&mut self, term: u64, now_ms: u64, config: SchedulerConfig) {
        if self.is_new(term) {
            self.clear();
            self.term = term;
            self.began_ms = now_ms;
            self.observed = Observed::new(now_ms, config);
        }
    }

    /// This master leads no more.
    pub(crate) fn end(&mut self, term: u64) {
        if self.term == term {
            self.clear();
        }
    }

    fn clear(&mut self) {
        for connected in self.connected.values() {
            connected.cancel.cancel();
        }
        let ended = self.ended.max(self.term);
        *self = Self {
            next_number: self.next_number,
            ended,
            ..Self::default()
        };
    }

    pub(crate) fn count(&self) -> usize {
        self.connected.values().filter(|c| c.lost.is_none()).count()
    }

    pub(crate) fn claim(
        &mut self,
        term: u64,
        node: &NodeId,
        instance: &str,
        orders: mpsc::Sender<Order>,
        cancel: CancellationToken,
    ) -> Claim {
        if self.term != term {
            return Claim::NotLeader;
        }
        if let Some(old) = self.connected.get(node) {
            if old.lost.is_none() && old.instance != instance {
                return Claim::Taken;
            }
            // The same client came back before the end of its old stream was noticed.
            old.cancel.cancel();
        }
        let number = self.next_number;
        self.next_number += 1;
        let connected = Connected {
            number,
            instance: instance.to_owned(),
            calls: None,
            deletion_errors: BTreeMap::new(),
            is_examined: false,
            policy_revision: Arc::default(),
            engines: Vec::new(),
            engines_due: Instant::now() + engines::ABSENCE_GRACE,
            passed_over: Vec::new(),
            levels: watch::Sender::default(),
            push_address: None,
            space: None,
            orders,
            cancel,
            transports: None,
            lost: None,
        };
        self.connected.insert(node.clone(), connected);
        self.observed.registering.insert(node.clone());
        Claim::Granted { number }
    }

    /// Whether some live client has this node id.
    pub(crate) fn is_connected(&self, node: &NodeId) -> bool {
        self.connected.get(node).is_some_and(|c| c.lost.is_none())
    }

    /// Gives a claim up whose registration was not committed.
    pub(crate) fn release(&mut self, node: &NodeId, number: u64) {
        if self.is_current(node, number) {
            self.forget(node);
        }
    }

    /// Whether the node said goodbye and has not registered since: the verdict on it may still be on its way into the
    /// log, and only a registration after it, in the log too, makes it void.
    pub(crate) fn has_left(&self, node: &NodeId) -> bool {
        self.left.contains(node)
    }

    fn is_current(&self, node: &NodeId, number: u64) -> bool {
        self.connected.get(node).is_some_and(|c| c.number == number)
    }

    /// The node's registration is committed. `false`: the session was replaced meanwhile.
    pub(crate) fn open(
        &mut self,
        node: &NodeId,
        number: u64,
        incarnation: u64,
        space: Space,
        now_ms: u64,
    ) -> bool {
        if !self.is_current(node, number) {
            return false;
        }
        if let Some(connected) = self.connected.get_mut(node) {
            connected.is_examined = false;
        }
        self.tasks.remove(node);
        self.left.remove(node);
        self.observed.registering.remove(node);
        self.observed.open(node.clone(), incarnation, now_ms).space = Some(space);
        true
    }

    /// The node wants to fetch only so many model versions at once; none: as many as there are.
    pub(crate) fn limit_transfers(&mut self, node: &NodeId, most: Option<NonZeroU32>) {
        if let Some(session) = self.observed.sessions.get_mut(node) {
            session.max_transfers = most;
        }
    }

    pub(crate) fn accept_calls(&mut self, node: &NodeId, number: u64, calls: Arc<Calls>) {
        if let Some(connected) = self.connected.get_mut(node).filter(|c| c.number == number) {
            connected.calls = Some(calls);
        }
    }

    pub(crate) fn calls(&self, node: &NodeId) -> Option<Arc<Calls>> {
        self.connected
            .get(node)
            .filter(|c| c.lost.is_none())?
            .calls
            .clone()
    }

    pub(crate) fn deletion_error(&self, model: &ModelRef, node: &NodeId) -> Option<&String> {
        self.connected.get(node)?.deletion_errors.get(model)
    }

    pub(crate) fn set_deletion_error(&mut self, model: &ModelRef, node: &NodeId, error: Option<String>) {
        let Some(connected) = self.connected.get_mut(node) else {
            return;
        };
        let previous = connected.deletion_errors.remove(model);
        if let Some(error) = error {
            if previous.is_none() {
                tracing::warn!(%node, %model, error, "a deletion failed and will be retried");
            }
            connected.deletion_errors.insert(model.clone(), error);
        }
    }

    /// The model's directory, if the node's inventory has it as staged.
    pub(crate) fn staged_path(&self, model: &ModelRef, node: &NodeId) -> Option<String> {
        let held = self
            .observed
            .sessions
            .get(node)
            .and_then(|s| s.holdings.get(model));
        Some(
            held.filter(|held| held.state == HeldState::Staged)?
                .local_path
                .clone(),
        )
    }

    /// Whether the node's inventory has a published copy of the model that needs repair.
    pub(crate) fn lists_as_damaged(&self, model: &ModelRef, node: &NodeId) -> bool {
        self.observed
            .sessions
            .get(node)
            .is_some_and(|s| s.damaged.contains_key(model))
    }

    /// The stream ended.
    pub(crate) fn lost(&mut self, node: &NodeId, number: u64, now: Instant) {
        if let Some(connected) = self.connected.get_mut(node).filter(|c| c.number == number) {
            connected.lost = Some(now);
        }
    }

    /// The node said goodbye. It is down at once if nobody would notice; else it is only suspected: it may be back
    /// after a moment, as after a crash, and goes on within the grace.
    pub(crate) fn goodbye(&mut self, state: &State, node: &NodeId, number: u64, reason: &str, now_ms: u64) {
        if !self.is_current(node, number) {
            return;
        }
        // Both together, under this lock: the planner must not see it gone and call it suspected.
        self.keep_progress(state, node);
        self.forget(node);
        self.left.insert(node.clone());
        let status = match state.is_needed(node) {
            true => NodeStatus::Suspected,
            false => NodeStatus::Down,
        };
        let past = [status, NodeStatus::Down];
        if let Some(record) = state.node(node).filter(|n| !past.contains(&n.status)) {
            self.pending.push_back(
                Mutation::SetNodeStatus {
                    node: node.clone(),
                    incarnation: record.incarnation,
                    seen_since_ms: record.since_ms,
                    status,
                    reason: format!("it left: {}", convert::bounded(reason.to_owned())),
                }
                .at(now_ms),
            );
        }
    }

    /// Puts a disconnected node's last progress into the log, so that its jobs still show it.
    fn keep_progress(&mut self, state: &State, node: &NodeId) {
        /// With the longest ids, they fill a quarter of an entry.
        const MAX_JOBS: usize = 1_000;
        let jobs = state.live_jobs_on(node).filter(|(_, job)| job.is_open(node));
        let progress =
            jobs.filter_map(|(id, job)| Some((id.clone(), self.progress(&job.model, node)?.verified_bytes)));
        let progress = Vec::from_iter(progress.filter(|(_, bytes)| *bytes > 0).take(MAX_JOBS));
        if !progress.is_empty() {
            let node = node.clone();
            self.pending
                .push_back(Mutation::RecordProgress { node, progress }.at(state.time_ms()));
        }
    }

    fn forget(&mut self, node: &NodeId) {
        self.connected.remove(node);
        self.observed.close(node);
        self.tasks.remove(node);
    }

    /// Forgets sessions that ended `after` ago and did not come back. Returns whose.
    pub(crate) fn close_lost(&mut self, state: &State, now: Instant, after: Duration) -> Vec<NodeId> {
        let gone = |c: &Connected| c.lost.is_some_and(|at| now.duration_since(at) >= after);
        let nodes: Vec<_> = self
            .connected
            .iter()
            .filter(|(_, c)| gone(c))
            .map(|(n, _)| n.clone())
            .collect();
        for node in &nodes {
            self.keep_progress(state, node);
            self.forget(node);
        }
        nodes
    }

    /// Hands an order to the node's session. `false`: it cannot take one now.
    pub(crate) fn send(&mut self, node: &NodeId, order: &Order, now_ms: u64) -> bool {
        let connected = self.connected.get(node).filter(|c| c.lost.is_none());
        let sent = connected.is_some_and(|c| c.orders.try_send(order.clone()).is_ok());
        if let Some(session) = self.observed.sessions.get_mut(node).filter(|_| sent) {
            session.sent(order, now_ms);
            // A new session reports a running task before that is assigned again, and then only when it changes.
            if let Some(task) = self.tasks.get(node).and_then(|tasks| tasks.get(&order.model)) {
                session.set_wait(&order.model, task.fence, task.wait.clone(), now_ms);
            }
        }
        sent
    }

    pub(crate) fn set_waiters(&mut self, node: &NodeId, number: u64, json: &[u8]) -> Result<(), Violation> {
        let mut waiters: Vec<Waiter> = serde_json::from_slice(json)
            .map_err(|_| Violation("its list of awaited names is unreadable".into()))?;
        waiters.truncate(MAX_KEYS);
        if self.is_current(node, number)
            && let Some(session) = self.observed.sessions.get_mut(node)
        {
            session.waiters = waiters;
        }
        Ok(())
    }

    pub(crate) fn watch_levels(&self, node: &NodeId) -> Option<watch::Receiver<Vec<(Key, Level)>>> {
        Some(self.connected.get(node)?.levels.subscribe())
    }

    pub(crate) fn send_levels(&self, mut levels: Levels) {
        for (node, connected) in &self.connected {
            let own = levels.remove(node).unwrap_or_default();
            connected
                .levels
                .send_if_modified(|sent| std::mem::replace(sent, own) != *sent);
        }
    }

    /// Takes the reports that wait for the log.
    pub(crate) fn take_pending(&mut self) -> Vec<Entry> {
        self.pending.drain(..).collect()
    }

    /// Puts back what found no way into the log, before what came since.
    pub(crate) fn put_back(&mut self, commands: Vec<Entry>) {
        commands
            .into_iter()
            .rev()
            .for_each(|c| self.pending.push_front(c));
    }

    pub(crate) fn heartbeat(&mut self, node: &NodeId, number: u64, free_bytes: u64, now_ms: u64) {
        let connected = self.connected.get(node).filter(|c| c.number == number);
        let Some((connected, session)) = connected.zip(self.observed.sessions.get_mut(node)) else {
            return;
        };
        if let Some(space) = &mut session.space {
            space.free_bytes = free_bytes;
            space.measured_ms = now_ms;
        }
        if connected.space.is_some() {
            session
                .sent
                .values_mut()
                .for_each(|sent| sent.standstill.waits_for_space(now_ms));
        }
    }

    /// How blocks can go to and from the node by now.
    pub(crate) fn transports_changed(
        &mut self,
        node: &NodeId,
        number: u64,
        told: pb::Transports,
    ) -> Result<(), Violation> {
        let transports = convert::transports(told).map_err(Violation)?;
        if let Some(connected) = self.connected.get_mut(node).filter(|c| c.number == number) {
            connected.transports = Some(transports);
        }
        Ok(())
    }
}

impl Live for Facts {
    fn progress(&self, model: &ModelRef, node: &NodeId) -> Option<LiveProgress> {
        let held = self
            .observed
            .sessions
            .get(node)
            .and_then(|s| s.holdings.get(model));
        let task = self.tasks.get(node).and_then(|tasks| tasks.get(model));
        if held.is_none() && task.is_none() {
            return None;
        }
        Some(LiveProgress {
            verified_bytes: task
                .map(|t| t.verified_bytes)
                .max(held.map(|h| h.verified_bytes))
                .unwrap_or(0),
            objects_done: task.map_or(0, |t| t.objects_done),
            bytes_per_second: task.map_or(0, |t| t.meter.rate(Instant::now())),
            running: task.is_some(),
        })
    }

    fn transports(&self, model: &ModelRef, node: &NodeId) -> Vec<&'static str> {
        let session = self.observed.sessions.get(node);
        session
            .and_then(|session| session.carried.get(model))
            .map(Carried::transports)
            .unwrap_or_default()
    }

    fn transfer(
        &self,
        model: &ModelRef,
        node: &NodeId,
        attempt: u64,
    ) -> Option<mooncake_proto::api::Transfer> {
        let (session, mut transfer) = (
            self.observed.sessions.get(node)?,
            mooncake_proto::api::Transfer::default(),
        );
        transfer.wire_bytes = session
            .carried
            .get(model)
            .filter(|carried| carried.fence.attempt == attempt && carried.bytes > 0)?
            .bytes;
        let (saved_bytes, base) = session.savings.get(model).cloned().unwrap_or_default();
        transfer.content_bytes = transfer.wire_bytes.saturating_add(saved_bytes);
        transfer.bases.extend(base);
        Some(transfer)
    }

    fn free_bytes(&self, node: &NodeId) -> Option<u64> {
        Some(self.observed.sessions.get(node)?.space?.free_bytes)
    }

    fn node_transports(&self, node: &NodeId) -> Option<NodeTransports> {
        self.connected.get(node)?.transports.clone()
    }

    fn transfers(&self, state: &State, node: &NodeId) -> Option<Transfers> {
        self.observed.transfers(state, node)
    }
}

#[cfg(test)]
mod tests;
