//! The one rule for giving up a copy: another copy, its keeper, must be known to be good.
//!
//! A keeper is staged on a node that is in service, accepts connections and is not leaving, and it was checked after
//! the request. That check reads only file metadata, which does not show bit rot. So when few other copies remain, the
//! keeper is also reread in full, unless that was done recently and its node has not reconnected since.

use super::{
    Round, Started,
    action::{Action, ActionLane, Call, Check, Outcome},
};
use crate::scheduler::Inbound;
use mooncake_proto::{
    api::{NodeStatus, PUSHED_COPIES},
    ids::{ModelRef, NodeId},
    mesh::hash_id,
};
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

/// With at most this many other copies, the keeper is reread.
pub(super) const FEW_COPIES: usize = 2;
/// A reread still counts for a request that is made up to this long after it.
pub(super) const REREAD_VALID_MS: u64 = 3_600_000;
/// A keeper is checked again if an eviction had to wait longer than this for something else.
pub(super) const CHECK_VALID_MS: u64 = 30_000;
/// How long a copy that could not be checked is excluded as a keeper.
const FAILED_CHECK_MS: u64 = 60_000;

/// The latest checks, by model and node.
#[derive(Default)]
pub(super) struct Checks(BTreeMap<ModelRef, BTreeMap<NodeId, Checked>>);

#[derive(Clone, Default)]
struct Checked {
    session: u64,
    started_ms: u64,
    finished_ms: u64,
    /// When the last reread finished.
    reread_ms: Option<u64>,
    /// Why the node could not check its copy.
    error: Option<String>,
}

impl Checks {
    pub fn record(
        &mut self,
        model: &ModelRef,
        node: &NodeId,
        started: &Started,
        reread: bool,
        outcome: &Outcome,
        now_ms: u64,
    ) {
        let nodes = self.0.entry(model.clone()).or_default();
        let earlier = nodes
            .remove(node)
            .filter(|checked| Some(checked.session) == started.session);
        let earlier = earlier.unwrap_or_default();
        let mut checked = Checked {
            session: started.session.unwrap_or_default(),
            started_ms: started.at_ms,
            finished_ms: now_ms,
            ..Checked::default()
        };
        match outcome {
            Outcome::Done => checked.reread_ms = reread.then_some(now_ms).or(earlier.reread_ms),
            Outcome::Failed(error) => checked.error = Some(error.clone()),
            Outcome::Interrupted | Outcome::Downloads(_) | Outcome::Reached(_) => return,
        }
        nodes.insert(node.clone(), checked);
    }

    pub fn retain(&mut self, keep: impl Fn(&ModelRef, &NodeId, u64) -> bool) {
        self.0.retain(|model, nodes| {
            nodes.retain(|node, checked| keep(model, node, checked.finished_ms));
            !nodes.is_empty()
        });
    }
}

/// The copies of one model that a round can rely on.
pub(super) struct Keepers<'a> {
    /// The possible keepers, best first. Copies that this round evicts are removed from the list.
    staying: Vec<&'a NodeId>,
    /// The keepers that this round relies on, which therefore cannot be evicted.
    relied_on: BTreeSet<&'a NodeId>,
    /// Whether a suspected node has a copy. Such a node either returns or is declared down within the grace period.
    may_return: bool,
    /// Why a copy that exists cannot be relied on.
    error: Option<String>,
}

/// How recent a keeper's checks must be to count for a request.
#[derive(Clone, Copy)]
pub(super) struct Recency {
    /// A reread counts unless it finished more than [`REREAD_VALID_MS`] before this time.
    pub first_asked_ms: u64,
    /// The latest check must have started at or after this time.
    pub started_ms: u64,
    /// The latest check must have finished at or after this time.
    pub finished_ms: u64,
}

/// Whether a model would survive the loss of one copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Cover<'a> {
    Verified(&'a NodeId),
    Unverified {
        keeper: &'a NodeId,
        reread: bool,
    },
    /// The result depends on a node that is reconnecting, or on evictions that are being committed.
    Unknown,
    /// No other copy is usable. Holds the reason if one exists but its check failed.
    Missing(Option<String>),
}

impl<'a> Round<'a> {
    /// Finds the keeper that would let `node` give up its copy, and whether that keeper still needs a check.
    pub(super) fn cover(&mut self, model: &'a ModelRef, node: &NodeId, recency: Recency) -> Cover<'a> {
        if self.is_busy(&ActionLane::Model(model.clone())) {
            return Cover::Unknown;
        }
        let keepers = self.keepers(model);
        let mut others = keepers.staying.iter().copied().filter(|other| *other != node);
        let Some(keeper) = others.next() else {
            return match keepers.may_return {
                true => Cover::Unknown,
                false => Cover::Missing(keepers.error.clone()),
            };
        };
        let few = others.nth(FEW_COPIES - 1).is_none();
        if self
            .reports
            .ready(keeper)
            .is_none_or(|report| report.inbound != Inbound::Open)
        {
            return Cover::Unknown;
        }
        let checked = self
            .checked(model, keeper)
            .filter(|checked| checked.error.is_none());
        let reread_ms = checked.and_then(|checked| checked.reread_ms);
        let reread = few && reread_ms.is_none_or(|ms| ms + REREAD_VALID_MS < recency.first_asked_ms);
        match checked {
            Some(checked)
                if !reread
                    && checked.started_ms >= recency.started_ms
                    && checked.finished_ms >= recency.finished_ms =>
            {
                Cover::Verified(keeper)
            }
            _ => Cover::Unverified { keeper, reread },
        }
    }

    /// Whether the node's copy is one of the two that a pushed version must keep.
    pub(super) fn is_second_copy(&mut self, model: &'a ModelRef, node: &NodeId) -> bool {
        self.state.is_pushed(model) && {
            let staying = &self.keepers(model).staying;
            staying.len() <= PUSHED_COPIES && staying.contains(&node)
        }
    }

    /// Marks the copy as a keeper, so that this round does not evict it.
    pub(super) fn rely_on(&mut self, model: &'a ModelRef, keeper: &'a NodeId) {
        self.keepers(model).relied_on.insert(keeper);
    }

    pub(super) fn is_relied_on(&self, model: &ModelRef, node: &NodeId) -> bool {
        self.keepers
            .get(model)
            .is_some_and(|keepers| keepers.relied_on.contains(node))
    }

    /// Marks the copy as being evicted, so that this round does not use it as a keeper.
    pub(super) fn give_up(&mut self, model: &'a ModelRef, node: &NodeId) {
        self.keepers(model).staying.retain(|other| *other != node);
    }

    pub(super) fn verify(&mut self, model: &ModelRef, keeper: &NodeId, reread: bool) {
        let call = if reread { Call::Reread } else { Call::Check };
        let lane = ActionLane::Call(keeper.clone(), call, model.clone());
        if let Some(started) = self.memory.running.get_mut(&lane) {
            started.for_jobs = false;
        } else if let Some(copy) = self.state.report_id(model, keeper) {
            let jobs = Vec::new();
            self.start(lane, Action::Check(Check { copy, reread, jobs }));
        }
    }

    /// The copy's latest check in its node's current session.
    fn checked(&self, model: &ModelRef, node: &NodeId) -> Option<&Checked> {
        let checked = self.memory.checks.0.get(model)?.get(node)?;
        (self.reports.ready(node)?.session_number == checked.session).then_some(checked)
    }

    fn keepers(&mut self, model: &'a ModelRef) -> &mut Keepers<'a> {
        if !self.keepers.contains_key(model) {
            let keepers = self.find_keepers(model);
            self.keepers.insert(model, keepers);
        }
        self.keepers.get_mut(model).expect("just inserted")
    }

    fn find_keepers(&mut self, model: &'a ModelRef) -> Keepers<'a> {
        let (state, reports) = (self.state, self.reports);
        let mut keepers = Keepers {
            staying: Vec::new(),
            relied_on: BTreeSet::new(),
            may_return: false,
            error: None,
        };
        for node in state
            .model_version(model)
            .into_iter()
            .flat_map(|a| a.placements.keys())
        {
            let is_damaged = reports
                .nodes
                .get(node)
                .is_some_and(|report| report.damaged.contains_key(model));
            if !state.is_staged(model, node) || state.is_draining(node) || is_damaged {
                continue;
            }
            let failed = self
                .checked(model, node)
                .filter(|checked| checked.error.is_some())
                .cloned();
            match (state.node(node).map(|node| node.status), failed) {
                (_, Some(failed)) if !self.has_passed(failed.finished_ms + FAILED_CHECK_MS) => {
                    keepers.error = failed.error
                }
                (Some(NodeStatus::Up), _) if reports.inbound(node) == Inbound::Closed => {}
                (Some(NodeStatus::Up), _) => keepers.staying.push(node),
                (status, _) => keepers.may_return |= status == Some(NodeStatus::Suspected),
            }
        }
        // The same keeper serves every request for as long as possible. The hash spreads models over nodes.
        keepers.staying.sort_by_cached_key(|&node| {
            let report = reports.ready(node);
            let request = report.and_then(|report| report.space_request.as_ref());
            let offers_it =
                request.is_some_and(|request| request.candidates.iter().any(|(other, ..)| other == model));
            let runs = |call| {
                self.memory
                    .running
                    .contains_key(&ActionLane::Call(node.clone(), call, model.clone()))
            };
            let checked = self.checked(model, node);
            Reverse((
                report.map(|report| report.inbound == Inbound::Open),
                checked.is_none_or(|checked| checked.error.is_none()),
                !offers_it,
                checked.and_then(|checked| checked.reread_ms),
                (runs(Call::Reread), runs(Call::Check)),
                checked.map(|checked| checked.started_ms),
                hash_id(&format!("{model} {node}")),
            ))
        });
        keepers
    }
}
