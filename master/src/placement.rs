//! The placement planner: decides which copies must exist, which may go, and which nodes seed and receive them.
//!
//! [`Planner::plan`] is pure. It reads the replicated state, the nodes' [`Reports`] and the time, and returns
//! [`Action`]s. The [`driver`] carries them out and reports each [`Outcome`]. Handlers and sessions only record
//! intent. The jobs that result are scheduled by [`crate::scheduler`].
//!
//! Guaranteed:
//! - A copy is evicted, or its node reported as drained or removable, only if the model is expendable or another copy
//!   that is not leaving was checked after the request ([`keepers`]).
//! - A protected version that a caller pushed has two copies wherever two nodes can take it ([`pushes`]).
//! - A node that a pin no longer selects keeps its link until the nodes that replace it have one ([`choice`]).
//! - A model is downloaded more than once only for targets that have reached no supplier for a while ([`networks`]).
//! - What the planner remembers saves work or delays a retry. A new leader starts without it and checks again.

mod action;
mod choice;
mod departures;
pub(crate) mod driver;
mod eviction;
pub(crate) mod explain;
pub(crate) mod fit;
mod keepers;
mod networks;
mod pin_jobs;
mod pin_status;
mod pins;
pub(crate) mod probes;
mod pushes;
mod rank;
#[cfg(test)]
mod tests;
mod updates;
mod upkeep;
mod wants;

pub(crate) use pin_status::{
    assume_placed, availability, preview as pin_preview, ready_pins, rollout as pin_rollout,
    selected as pin_nodes, view as pin_view,
};
pub(crate) use pushes::copies as pushed_copies;
pub(crate) use rank::{Download, Ranking, evictable_bytes, is_path, loads};

use crate::{
    leader::{Departure, Fallbacks, Reports},
    scheduler::WantedNames,
};
use action::{Action, ActionLane, Call, Outcome};
use mooncake_proto::{
    MAX_NODE_REQUESTS,
    api::NodeStatus,
    digest::Algorithm,
    ids::{JobId, ModelRef, NodeId},
};
use mooncake_runtime::backoff;
use mooncake_state::{Node, State};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// Concurrent calls of one kind per node. Long rereads therefore never delay the checks that new jobs wait for.
const MAX_CALLS_PER_KIND: usize = MAX_NODE_REQUESTS / 8;
/// The interval between sweeps, which forget models without copies and drop the planner's outdated records.
const SWEEP_INTERVAL_MS: u64 = 10_000;

/// Whether a unit test has injected this bug. In any other build it is the constant `false`.
macro_rules! has_fault {
    ($round:expr, $fault:ident) => {{
        #[cfg(test)]
        let has_fault = $round.memory.fault == Some($crate::placement::tests::Fault::$fault);
        #[cfg(not(test))]
        let has_fault = false;
        has_fault
    }};
}
use has_fault;

/// The master's settings that affect placement.
#[derive(Clone, Copy, Debug, Default)]
struct Config {
    /// A pin's chosen node is replaced after being down this long, so that a restart moves no model.
    grace_ms: u64,
    /// How long a new leader waits for nodes to reconnect.
    reconnect_window_ms: u64,
    /// How long a target must reach no supplier before its network gets a download of its own.
    isolation_ms: u64,
    /// How long the partial data of an unfinished push is kept, so that another push can resume it.
    keep_partial_push_ms: u64,
    /// The digest algorithm for new model versions.
    algorithm: Algorithm,
}

/// The planner and what it remembers between rounds (see the module comment). It lives for one term of leadership.
#[derive(Default)]
struct Planner {
    config: Config,
    running: BTreeMap<ActionLane, Started>,
    /// Lanes whose last action failed, with the time at which each may run another.
    paused: BTreeMap<ActionLane, u64>,
    checks: keepers::Checks,
    retries: upkeep::Retries,
    networks: networks::Networks,
    reach: departures::Reach,
    evicting: BTreeMap<NodeId, eviction::Evicting>,
    /// Nodes whose latest request for space was refused.
    full: BTreeSet<NodeId>,
    settled_pins: pins::Settled,
    wanted: WantedNames,
    /// By pin name: the time since which some of the pin's leaving nodes have no longer been needed.
    replaced_since_ms: BTreeMap<String, u64>,
    next_sweep_ms: u64,
    #[cfg(test)]
    fault: Option<tests::Fault>,
}

/// A running action, whose outcome has not been reported yet.
struct Started {
    at_ms: u64,
    /// The session number of the called node, if the action is a call to a node.
    session: Option<u64>,
    /// Whether the action checks a copy only for jobs, and so can be canceled once those jobs have ended.
    for_jobs: bool,
    /// The total number of targets in the jobs that the action creates.
    targets: usize,
}

/// The result of one planning round.
#[derive(Default)]
struct Plan {
    actions: Vec<(ActionLane, Action)>,
    /// Running actions that nothing needs any more.
    cancel: Vec<ActionLane>,
    departures: BTreeMap<NodeId, Departure>,
    fallbacks: Fallbacks,
    /// Until this time, the same inputs need no further actions, apart from the sweep.
    valid_until_ms: u64,
}

/// One call of [`Planner::plan`].
struct Round<'a> {
    state: &'a State,
    reports: &'a Reports,
    now_ms: u64,
    memory: &'a mut Planner,
    ranking: Ranking<'a>,
    /// The number of running calls, by node and kind of call.
    calls: BTreeMap<(NodeId, Call), usize>,
    /// For each model of which a copy is to be given up: the copies that can serve as its keeper.
    keepers: BTreeMap<&'a ModelRef, keepers::Keepers<'a>>,
    updates: Option<updates::Updates<'a>>,
    /// The draining nodes that pins still need.
    handovers: BTreeMap<&'a NodeId, Vec<choice::Handover<'a>>>,
    plan: Plan,
}

impl Planner {
    /// Plans one round. The caller must report the outcome of every action with [`Planner::finish`], and `state` must
    /// include what the finished actions committed.
    fn plan(&mut self, state: &State, reports: &Reports, now_ms: u64) -> Plan {
        self.paused.retain(|_, until_ms| *until_ms > now_ms);
        self.reach.expire(now_ms);
        let mut calls = BTreeMap::new();
        for lane in self.running.keys() {
            if let ActionLane::Call(node, call, _) = lane {
                *calls.entry((node.clone(), *call)).or_default() += 1;
            }
        }
        let mut round = Round {
            plan: Plan {
                valid_until_ms: self.paused.values().copied().min().unwrap_or(u64::MAX),
                ..Plan::default()
            },
            state,
            reports,
            now_ms,
            memory: self,
            ranking: Ranking::new(state, reports),
            calls,
            keepers: BTreeMap::new(),
            updates: None,
            handovers: BTreeMap::new(),
        };
        round.check_for_jobs();
        round.delete();
        round.record_unknown_copies();
        round.repair();
        round.supply_networks();
        // The order matters: departures wait for the nodes that pins choose, and evictions must not remove the copies
        // that departures rely on.
        round.pins();
        round.depart();
        round.pushes();
        round.evict();
        if round.memory.next_sweep_ms <= now_ms {
            round.memory.next_sweep_ms = now_ms + SWEEP_INTERVAL_MS;
            round.sweep();
        }
        round.plan
    }

    fn finish(&mut self, lane: ActionLane, outcome: Outcome, now_ms: u64) {
        let Some(started) = self.running.remove(&lane) else {
            return;
        };
        if let ActionLane::Call(node, call @ (Call::Check | Call::Reread), model) = &lane {
            let reread = *call == Call::Reread;
            self.checks
                .record(model, node, &started, reread, &outcome, now_ms);
        }
        // Sweep now, so that a pruned model is forgotten as soon as its last copy is gone.
        if let (ActionLane::Call(_, Call::Purge, _), Outcome::Done) = (&lane, &outcome) {
            self.next_sweep_ms = now_ms;
        }
        if let ActionLane::Network(model) = &lane {
            self.networks.finish(model, &outcome, now_ms);
        }
        let pause_ms = match (&outcome, &lane) {
            (Outcome::Reached(results), ActionLane::Reach(holder)) => {
                return self.reach.record(holder, results, now_ms);
            }
            (Outcome::Done | Outcome::Downloads(_), _) => return,
            (Outcome::Failed(_), ActionLane::Call(_, Call::Purge, _)) => 5_000,
            (Outcome::Failed(_), ActionLane::Call(_, Call::Inspect, _)) => 60_000,
            (_, ActionLane::Pin(_)) => 1_000,
            _ => 250,
        };
        self.paused.insert(lane, now_ms + pause_ms);
    }
}

impl Round<'_> {
    fn is_busy(&self, lane: &ActionLane) -> bool {
        self.memory.running.contains_key(lane) || self.memory.paused.contains_key(lane)
    }

    /// Adds the action to the plan, unless its lane is busy, or the called node is not ready or already runs the
    /// maximum number of calls of that kind.
    fn start(&mut self, lane: ActionLane, action: Action) {
        if self.is_busy(&lane) {
            return;
        }
        let mut session = None;
        if let ActionLane::Call(node, call, _) = &lane {
            let calls = self.calls.entry((node.clone(), *call)).or_default();
            session = self.reports.ready(node).map(|report| report.session_number);
            if session.is_none() || *calls >= MAX_CALLS_PER_KIND {
                return;
            }
            *calls += 1;
        }
        let started = Started {
            at_ms: self.now_ms,
            session,
            for_jobs: matches!(&action, Action::Check(check) if !check.jobs.is_empty()),
            targets: match &action {
                Action::Start(jobs) => jobs.iter().map(|job| job.create.targets.len()).sum(),
                _ => 0,
            },
        };
        self.memory.running.insert(lane.clone(), started);
        self.plan.actions.push((lane, action));
    }

    /// Whether this leader is new and some nodes in service have not reconnected yet. Choosing nodes now would put
    /// every model on those that reconnected first.
    fn awaits_reconnects(&mut self) -> bool {
        let (state, reports) = (self.state, self.reports);
        !self.has_passed(reports.leader_since_ms + self.memory.config.reconnect_window_ms)
            && state
                .nodes()
                .any(|(id, _)| state.is_in_service(id) && reports.ready(id).is_none())
    }

    /// Whether the node has been down for the grace period, so that it is not just restarting.
    fn is_gone(&mut self, node: &Node) -> bool {
        node.status == NodeStatus::Down
            && self.has_passed(node.since_ms.saturating_add(self.memory.config.grace_ms))
    }

    /// Whether `time_ms` has passed. If it has not, the plan expires at that time, so that the planner runs again.
    fn has_passed(&mut self, time_ms: u64) -> bool {
        if time_ms > self.now_ms {
            self.plan.valid_until_ms = self.plan.valid_until_ms.min(time_ms);
        }
        time_ms <= self.now_ms
    }
}

/// Whether peers can supply the model.
pub(crate) fn is_available(state: &State, model: &ModelRef) -> bool {
    state
        .model_version(model)
        .is_some_and(|version| state.is_available(version))
}

/// Returns an unfinished job for the model that has the node as its seed or as a target.
fn job_on<'a>(state: &'a State, model: &'a ModelRef, node: &NodeId) -> Option<&'a JobId> {
    let mut jobs = state.live_jobs_of(model);
    jobs.find_map(|(id, job)| job.position(node).map(|_| id))
}

/// The delay after `failures` consecutive failures, doubling from `first_ms` up to `max_ms`.
fn backoff_ms(failures: u32, first_ms: u64, max_ms: u64) -> u64 {
    let [first, max] = [first_ms, max_ms].map(Duration::from_millis);
    backoff::delay(failures, first, max).as_millis() as u64
}
