//! The nodes that are connected to the leader, and what they have reported.
//!
//! None of it is stored. Each term starts empty, and the nodes report everything again.

pub(super) mod engines;
mod planning;
mod reports;
mod waits;

pub(crate) use waits::Waits;

use super::{Fallbacks, Inquiry, calls::Calls, convert};
use crate::scheduler::{
    Carried, HeldState, Level, Levels, Observed, Order, SchedulerConfig, Session, Summary,
};
use mooncake_model_files::awaited::{Key, MAX_KEYS, Waiter};
use mooncake_proto::{
    api::NodeStatus,
    ids::{ModelRef, NodeId},
    pb::session as pb,
};
use mooncake_state::{
    Live, LiveProgress, NodeTransports, State, Transfers,
    log::{Entry, Mutation},
};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::{Arc, atomic::AtomicU64},
    time::{Duration, Instant},
};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

/// The nodes' reported state and connections, for one term. See the module docs.
pub(crate) struct Facts {
    /// The term to which this reported state belongs, or 0 if this master does not lead.
    term: u64,
    /// The last term that ended. It cannot begin again.
    ended: u64,
    pub(crate) observed: Observed,
    connections: BTreeMap<NodeId, Connection>,
    /// The entries that wait to be proposed, oldest first.
    pending: VecDeque<Entry>,
    /// The nodes that have announced their shutdown. Only nodes that were connected in this term can be in it.
    left: BTreeSet<NodeId>,
    next_number: u64,
    began_ms: u64,
    /// Published copies that the state does not record as staged.
    unrecorded: BTreeMap<NodeId, BTreeSet<ModelRef>>,
    /// The nodes for which callers have asked whether they can leave.
    pub(crate) departures: BTreeMap<NodeId, Inquiry>,
    pub(crate) fallbacks: Fallbacks,
    /// Whether a task's unreachable peers have changed, and the planner has not been woken for that yet.
    pub(crate) has_new_routes: bool,
}

/// The means of reaching the process that has claimed a node id. What the node reports is in its [`Session`], which opens
/// only once the registration is committed.
struct Connection {
    /// The [`Summary::session_number`] of the connection's session.
    number: u64,
    /// Distinguishes client processes, including those whose disks were cloned.
    instance: String,
    orders: mpsc::Sender<Order>,
    /// The rank levels of the node's transfers, for the stream to send.
    levels: watch::Sender<Vec<(Key, Level)>>,
    /// The means of calling the node. Set once its registration has been acknowledged.
    calls: Option<Arc<Calls>>,
    /// The node's upload address, if it accepts pushes.
    push_address: Option<engines::PushAddress>,
    /// The policy revision that the node was last sent, or that changed nothing for it.
    policy_revision: Arc<AtomicU64>,
    /// By this time, all of the node's engines have had time to report.
    engines_due: Instant,
    /// Ends the stream.
    cancel: CancellationToken,
    /// When the stream ended. The session is kept for a while, so that a quick reconnection changes nothing.
    lost: Option<Instant>,
}

/// The result of a client's claim to a node id.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Claim {
    /// The client is now the only one with this id.
    Granted { number: u64 },
    /// Another live client has the id.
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
            connections: BTreeMap::new(),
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
    /// Whether `term` is later than every term that has begun or ended on this master.
    pub(crate) fn is_new(&self, term: u64) -> bool {
        term > self.term.max(self.ended)
    }

    /// Starts `term` with no reported state, unless that term or a later one has already begun.
    pub(crate) fn begin(&mut self, term: u64, now_ms: u64, config: SchedulerConfig) {
        if self.is_new(term) {
            self.clear();
            self.term = term;
            self.began_ms = now_ms;
            self.observed = Observed::new(now_ms, config);
        }
    }

    /// Discards the reported state of `term`, in which this master no longer leads.
    pub(crate) fn end(&mut self, term: u64) {
        if self.term == term {
            self.clear();
        }
    }

    fn clear(&mut self) {
        for connection in self.connections.values() {
            connection.cancel.cancel();
        }
        let ended = self.ended.max(self.term);
        *self = Self {
            next_number: self.next_number,
            ended,
            ..Self::default()
        };
    }

    pub(crate) fn count(&self) -> usize {
        self.connections.values().filter(|c| c.lost.is_none()).count()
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
        if let Some(old) = self.connections.get(node) {
            if old.lost.is_none() && old.instance != instance {
                return Claim::Taken;
            }
            // The same client came back before the end of its old stream was noticed.
            old.cancel.cancel();
        }
        let number = self.next_number;
        self.next_number += 1;
        let connection = Connection {
            number,
            instance: instance.to_owned(),
            calls: None,
            policy_revision: Arc::default(),
            engines_due: Instant::now() + engines::ABSENCE_GRACE,
            levels: watch::Sender::default(),
            push_address: None,
            orders,
            cancel,
            lost: None,
        };
        self.connections.insert(node.clone(), connection);
        self.observed.registering.insert(node.clone());
        Claim::Granted { number }
    }

    /// Whether some live client has this node id.
    pub(crate) fn is_connected(&self, node: &NodeId) -> bool {
        self.live_connection(node).is_some()
    }

    /// Gives up a claim whose registration was not committed.
    pub(crate) fn release(&mut self, node: &NodeId, number: u64) {
        if self.is_current(node, number) {
            self.forget(node);
        }
    }

    /// Whether the node announced its shutdown and has not registered since. Its change of status may not be committed
    /// yet, and only a later registration in the log undoes that change.
    pub(crate) fn has_left(&self, node: &NodeId) -> bool {
        self.left.contains(node)
    }

    fn is_current(&self, node: &NodeId, number: u64) -> bool {
        self.connections.get(node).is_some_and(|c| c.number == number)
    }

    fn live_connection(&self, node: &NodeId) -> Option<&Connection> {
        self.connections.get(node).filter(|c| c.lost.is_none())
    }

    /// The node's connection, or `None` if a later one has replaced connection `number`.
    fn connection_mut(&mut self, node: &NodeId, number: u64) -> Option<&mut Connection> {
        self.connections.get_mut(node).filter(|c| c.number == number)
    }

    fn session(&self, node: &NodeId) -> Option<&Session> {
        self.observed.sessions.get(node)
    }

    /// The node's session, or `None` if a later connection has replaced connection `number`.
    fn session_mut(&mut self, node: &NodeId, number: u64) -> Option<&mut Session> {
        let is_current = self.is_current(node, number);
        self.observed.sessions.get_mut(node).filter(|_| is_current)
    }

    /// The sessions whose stream is open.
    fn live_sessions(&self) -> impl Iterator<Item = (&NodeId, &Session, &Connection)> {
        self.observed.sessions.iter().filter_map(|(node, session)| {
            let connection = self.live_connection(node)?;
            (connection.number == session.summary.session_number).then_some((node, session, connection))
        })
    }

    /// Opens the session of a node whose registration is committed. Returns `false` if its connection was replaced meanwhile.
    pub(crate) fn open(&mut self, node: &NodeId, incarnation: u64, summary: Summary, now_ms: u64) -> bool {
        if !self.is_current(node, summary.session_number) {
            return false;
        }
        self.left.remove(node);
        self.observed.registering.remove(node);
        self.observed.open(node.clone(), incarnation, now_ms).summary = summary;
        true
    }

    pub(crate) fn accept_calls(&mut self, node: &NodeId, number: u64, calls: Arc<Calls>) {
        if let Some(connection) = self.connection_mut(node, number) {
            connection.calls = Some(calls);
        }
    }

    pub(crate) fn calls(&self, node: &NodeId) -> Option<Arc<Calls>> {
        self.live_connection(node)?.calls.clone()
    }

    pub(crate) fn deletion_error(&self, model: &ModelRef, node: &NodeId) -> Option<&String> {
        self.session(node)?.summary.deletion_errors.get(model)
    }

    pub(crate) fn set_deletion_error(&mut self, model: &ModelRef, node: &NodeId, error: Option<String>) {
        let Some(session) = self.observed.sessions.get_mut(node) else {
            return;
        };
        let errors = &mut session.summary.deletion_errors;
        let previous = errors.remove(model);
        if let Some(error) = error {
            if previous.is_none() {
                tracing::warn!(%node, %model, error, "a deletion failed and will be retried");
            }
            errors.insert(model.clone(), error);
        }
    }

    /// The model's directory, if the node's inventory has it as staged.
    pub(crate) fn staged_path(&self, model: &ModelRef, node: &NodeId) -> Option<String> {
        let held = self.session(node)?.holdings.get(model)?;
        (held.state == HeldState::Staged).then(|| held.local_path.clone())
    }

    /// What the node last reported about the use of its copy.
    pub(crate) fn usage(&self, model: &ModelRef, node: &NodeId) -> Option<pb::Usage> {
        self.session(node)?.holdings.get(model)?.usage
    }

    /// Whether the node's inventory has a published copy of the model that needs repair.
    pub(crate) fn lists_as_damaged(&self, model: &ModelRef, node: &NodeId) -> bool {
        self.session(node)
            .is_some_and(|s| s.summary.damaged.contains_key(model))
    }

    /// Records that the connection's stream has ended.
    pub(crate) fn lost(&mut self, node: &NodeId, number: u64, now: Instant) {
        if let Some(connection) = self.connection_mut(node, number) {
            connection.lost = Some(now);
        }
    }

    /// Handles a node's announcement of its shutdown. The node is down immediately if no job needs it. Otherwise it is
    /// only suspected, so that it can continue if it returns within the grace period.
    pub(crate) fn goodbye(&mut self, state: &State, node: &NodeId, number: u64, reason: &str, now_ms: u64) {
        if !self.is_current(node, number) {
            return;
        }
        self.keep_progress(state, node);
        self.forget(node);
        self.left.insert(node.clone());
        self.observed.leaving.insert(node.clone());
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
        /// The maximum number of jobs per entry. With the longest ids, they fill a quarter of a log entry.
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
        self.connections.remove(node);
        self.observed.close(node);
    }

    /// Forgets the sessions whose stream ended at least `after` ago and was not replaced. Returns their nodes.
    pub(crate) fn close_lost(&mut self, state: &State, now: Instant, after: Duration) -> Vec<NodeId> {
        let gone = |c: &Connection| c.lost.is_some_and(|at| now.duration_since(at) >= after);
        let nodes: Vec<_> = self
            .connections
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

    /// Queues an assignment for the node. Returns `false` if it is not connected, or its queue is full.
    pub(crate) fn send(&mut self, node: &NodeId, order: &Order, now_ms: u64) -> bool {
        let sent = self
            .live_connection(node)
            .is_some_and(|c| c.orders.try_send(order.clone()).is_ok());
        if let Some(session) = self.observed.sessions.get_mut(node).filter(|_| sent) {
            session.sent(order, now_ms);
            // Copy the task's wait to the new stall timer: a new session reports a running task before it is assigned
            // again, and afterwards only when the wait changes.
            if let Some(task) = session.tasks.get(&order.model) {
                session.set_wait(&order.model, task.fence, task.wait.clone(), now_ms);
            }
        }
        sent
    }

    pub(crate) fn set_waiters(&mut self, node: &NodeId, number: u64, json: &[u8]) -> Result<(), Violation> {
        let mut waiters: Vec<Waiter> = serde_json::from_slice(json)
            .map_err(|_| Violation("its list of awaited names is unreadable".into()))?;
        waiters.truncate(MAX_KEYS);
        if let Some(session) = self.session_mut(node, number) {
            session.summary.waiters = waiters;
        }
        Ok(())
    }

    pub(crate) fn set_revocations_stored(&mut self, node: &NodeId, number: u64, changed_ms: u64) {
        if let Some(session) = self.session_mut(node, number) {
            session.summary.revocations_stored_ms = changed_ms;
        }
    }

    /// The summaries of the connected nodes.
    pub(crate) fn summaries(&self) -> impl Iterator<Item = (&NodeId, &Summary)> {
        self.live_sessions()
            .map(|(node, session, _)| (node, &session.summary))
    }

    pub(crate) fn watch_levels(&self, node: &NodeId) -> Option<watch::Receiver<Vec<(Key, Level)>>> {
        Some(self.connections.get(node)?.levels.subscribe())
    }

    pub(crate) fn send_levels(&self, mut levels: Levels) {
        for (node, connection) in &self.connections {
            let own = levels.remove(node).unwrap_or_default();
            connection
                .levels
                .send_if_modified(|sent| std::mem::replace(sent, own) != *sent);
        }
    }

    /// Takes the entries that are waiting to be proposed. The caller settles them before it runs the scheduler again.
    pub(crate) fn take_pending(&mut self) -> Vec<Entry> {
        self.observed.leaving.clear();
        self.pending.drain(..).collect()
    }

    /// Returns entries that were not committed to the front of the queue.
    pub(crate) fn put_back(&mut self, commands: Vec<Entry>) {
        commands
            .into_iter()
            .rev()
            .for_each(|c| self.pending.push_front(c));
    }

    pub(crate) fn heartbeat(&mut self, node: &NodeId, number: u64, free_bytes: u64, now_ms: u64) {
        let Some(session) = self.session_mut(node, number) else {
            return;
        };
        if let Some(space) = &mut session.summary.space {
            space.free_bytes = free_bytes;
            space.measured_ms = now_ms;
        }
        if session.summary.space_request.is_some() {
            session
                .sent
                .values_mut()
                .for_each(|sent| sent.standstill.waits_for_space(now_ms));
        }
    }

    /// Records the node's current transports.
    pub(crate) fn transports_changed(
        &mut self,
        node: &NodeId,
        number: u64,
        transports: pb::Transports,
    ) -> Result<(), Violation> {
        let transports = convert::transports(transports).map_err(Violation)?;
        if let Some(session) = self.session_mut(node, number) {
            session.transports = Some(transports);
        }
        Ok(())
    }
}

impl Live for Facts {
    fn progress(&self, model: &ModelRef, node: &NodeId) -> Option<LiveProgress> {
        let session = self.session(node)?;
        let (held, task) = (session.holdings.get(model), session.tasks.get(model));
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
        self.session(node)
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
        let (session, mut transfer) = (self.session(node)?, mooncake_proto::api::Transfer::default());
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
        Some(self.session(node)?.summary.space?.free_bytes)
    }

    fn node_transports(&self, node: &NodeId) -> Option<NodeTransports> {
        self.session(node)?.transports.clone()
    }

    fn transfers(&self, state: &State, node: &NodeId) -> Option<Transfers> {
        self.observed.transfers(state, node)
    }
}

#[cfg(test)]
mod tests;
