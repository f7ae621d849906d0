//! Drains and node removal: makes sure that every model on a departing node has a keeper on another node, and that
//! every pin keeps a link.

use super::{
    Round,
    action::{Action, ActionLane},
    backoff_ms,
    choice::Stage,
    keepers::{Cover, Recency},
    networks::{MAX_DIALS, proximity},
    upkeep::{Subject, needs_keeper, repairable},
};
use crate::{
    leader::Departure,
    scheduler::{Inbound, holds_sealed},
};
use mooncake_proto::{
    api::{JobKind, NodeStatus},
    ids::{ModelRef, NodeId},
};
use std::{cmp::Reverse, collections::BTreeMap};

/// The limits on the planner's unfinished jobs: per draining node, and (below) in the whole cluster. The limits on
/// callers' jobs do not apply to these jobs.
const MAX_JOBS_PER_NODE: usize = 16;
pub(super) const MAX_PLANNER_JOBS: usize = 1_000;
/// The number of receivers that are tried for one model before retries are delayed.
pub(super) const IMMEDIATE_TRIES: u32 = 3;
const FIRST_RETRY_MS: u64 = 2_000;
const MAX_RETRY_MS: u64 = 60_000;

/// How long the connection results for a holder stay valid after the latest of them.
const REACH_VALID_MS: u64 = 60_000;

/// By holder (a node whose copies must be replicated): when other nodes were last asked to connect to it, and which of
/// them could.
#[derive(Default)]
pub(super) struct Reach(BTreeMap<NodeId, (u64, BTreeMap<NodeId, bool>)>);

impl Reach {
    pub fn record(&mut self, holder: &NodeId, results: &[(NodeId, bool)], now_ms: u64) {
        let (at_ms, known) = self.0.entry(holder.clone()).or_default();
        *at_ms = now_ms;
        known.extend(results.iter().cloned());
    }

    pub fn expire(&mut self, now_ms: u64) {
        self.0.retain(|_, (at_ms, _)| now_ms < *at_ms + REACH_VALID_MS);
    }

    fn get(&self, holder: &NodeId, receiver: &NodeId) -> Option<bool> {
        self.0.get(holder)?.1.get(receiver).copied()
    }
}

pub(super) enum Progress {
    Safe,
    Checking,
    Moving,
    Blocked(String),
}

impl<'a> Round<'a> {
    pub(super) fn depart(&mut self) {
        let (state, reports) = (self.state, self.reports);
        for (node, record) in state.nodes() {
            let evacuates = record.status == NodeStatus::Up && state.is_draining(node);
            let (first_asked_ms, since_ms) = match reports.departures.get(node) {
                // Wait for the node's inventory, because it may have copies that the state does not record.
                _ if record.status == NodeStatus::Up && reports.ready(node).is_none() => continue,
                Some(inquiry) => (inquiry.first_ms, inquiry.since_ms),
                None if evacuates => (reports.leader_since_ms, reports.leader_since_ms),
                None => continue,
            };
            let recency = Recency {
                first_asked_ms,
                started_ms: since_ms,
                finished_ms: 0,
            };
            let mut departure = Departure {
                since_ms,
                ..Departure::default()
            };
            let handovers = self
                .handovers
                .remove(node)
                .filter(|_| evacuates)
                .unwrap_or_default();
            // Wait until the pins have chosen their new nodes, so that a pinned model is replicated to those nodes.
            let is_choosing = |model| {
                handovers.iter().any(|handover| handover.stage == Stage::Choosing)
                    && state.pins_of(model).next().is_some()
            };
            let mut jobs = 0;
            let staged = state.models_on(node).filter(|model| state.is_staged(model, node));
            // An eviction is withdrawn if its keeper is lost, so that copy may still be the last one.
            let evicted = state
                .tombstones()
                .filter(|(other, model, tombstone)| *other == node && needs_keeper(state, model, tombstone));
            for model in staged.chain(evicted.map(|(_, model, _)| model)) {
                if state.is_expendable(model) {
                    continue;
                }
                let (is_evicted, drain) = (state.is_deleting(model, node), || Subject::Drain(model.clone()));
                let progress = match self.cover(model, node, recency) {
                    Cover::Verified(keeper) => {
                        self.rely_on(model, keeper);
                        Progress::Safe
                    }
                    Cover::Unknown => Progress::Checking,
                    Cover::Missing(_) if is_evicted && record.status == NodeStatus::Up => Progress::Checking,
                    // A job shows the reread to the operator, and repairs the keeper from this node if necessary.
                    Cover::Unverified { keeper, reread: true } if evacuates && !is_evicted => {
                        self.rely_on(model, keeper);
                        self.copy_elsewhere(drain(), model, node, Some(keeper), &mut jobs)
                    }
                    Cover::Unverified { keeper, reread } => {
                        self.rely_on(model, keeper);
                        self.verify(model, keeper, reread);
                        Progress::Checking
                    }
                    Cover::Missing(_) if is_choosing(model) => Progress::Checking,
                    Cover::Missing(error) if evacuates => {
                        match self.copy_elsewhere(drain(), model, node, None, &mut jobs) {
                            Progress::Blocked(why) => Progress::Blocked(error.unwrap_or(why)),
                            progress => progress,
                        }
                    }
                    Cover::Missing(error) => Progress::Blocked(error.unwrap_or_else(|| {
                        "no other node in service that accepts connections has a copy".into()
                    })),
                };
                match progress {
                    Progress::Safe => {}
                    Progress::Checking => drop(departure.checking.insert(model.clone())),
                    Progress::Moving => drop(departure.moving.insert(model.clone())),
                    Progress::Blocked(why) => drop(departure.blocked.insert(model.clone(), why)),
                }
            }
            for handover in handovers {
                let model = handover.model.clone();
                match handover.stage {
                    Stage::Choosing => drop(departure.checking.insert(model)),
                    Stage::Staging => drop(departure.moving.insert(model)),
                    Stage::Blocked(why) => drop(departure.blocked.insert(model, why)),
                }
            }
            self.await_records(node, &mut departure);
            self.await_repairs(node, &mut departure);
            self.plan.departures.insert(node.clone(), departure);
        }
    }

    /// Makes the departure wait for the node's intact copies that the state does not record yet.
    fn await_records(&self, node: &NodeId, departure: &mut Departure) {
        let (state, Some(report)) = (self.state, self.reports.ready(node)) else {
            return;
        };
        for (model, held) in &report.unsettled {
            let is_recordable = state.can_adopt(model, held.manifest)
                || state
                    .model_version(model)
                    .is_some_and(|version| holds_sealed(version, held));
            if !is_recordable || report.damaged.contains_key(model) || state.is_deleting(model, node) {
                continue;
            }
            if self.failed_to_adopt(node, model) {
                let why =
                    "the masters do not know this model, and the node cannot describe it. See the node's log";
                departure.blocked.insert(model.clone(), why.into());
            } else {
                departure.checking.insert(model.clone());
            }
        }
    }

    /// Makes the departure wait for each protected model whose only copy is a damaged one on this node. Such a copy is
    /// worth keeping, because most of its files are still good.
    fn await_repairs(&self, node: &NodeId, departure: &mut Departure) {
        let state = self.state;
        for (model, damage) in self
            .reports
            .ready(node)
            .into_iter()
            .flat_map(|report| &report.damaged)
        {
            let is_protected = state.model_version(model).is_some()
                && !state.is_expendable(model)
                && !state.is_deleting(model, node);
            if !is_protected
                || state.is_staged(model, node)
                || state.other_copies(model, node).next().is_some()
            {
                continue;
            }
            let subject = Subject::Repair(model.clone(), node.clone());
            let held = self.reports.nodes[node].unsettled.get(model);
            let is_repairable = held.is_some_and(|held| repairable(state, model, held).is_some());
            if is_repairable && self.memory.retries.last_failure(state, &subject).is_none() {
                departure.moving.insert(model.clone());
            } else {
                let why = format!(
                    "its only copy is damaged ({}). Restore its source, or delete the model",
                    damage.reason
                );
                departure.blocked.insert(model.clone(), why);
            }
        }
    }

    /// Whether a transfer of the model would have to queue, because other transfers use up the node's
    /// `--max-transfers`.
    pub(super) fn would_queue(&self, model: &ModelRef, node: &NodeId) -> bool {
        let state = self.state;
        let limit = self
            .reports
            .nodes
            .get(node)
            .and_then(|report| report.capabilities.max_transfers);
        limit.is_some_and(|limit| {
            !state.is_under_way(model, node) && state.under_way_on(node).count() >= limit.get() as usize
        })
    }

    /// Starts a job that rereads the keeper or, without one, replicates the model to the best other node.
    pub(super) fn copy_elsewhere(
        &mut self,
        subject: Subject,
        model: &'a ModelRef,
        node: &NodeId,
        keeper: Option<&'a NodeId>,
        jobs: &mut usize,
    ) -> Progress {
        let state = self.state;
        let size_bytes = state
            .model_version(model)
            .map_or(0, |version| version.total_size_bytes);
        let has_idle_receiver = || {
            state.nodes().any(|(id, _)| {
                state.takes_new_work(id)
                    && !state.is_staged(model, id)
                    && self.reports.ready(id).is_some()
                    && self.ranking.fits(id, size_bytes)
                    && !self.would_queue(model, id)
            })
        };
        let under_way = state.live_jobs_of(model).any(|(id, job)| {
            let views = job.targets.iter().zip(&job.views);
            let mut open = views.filter(|(target, view)| !view.is_finished() && state.is_in_service(target));
            // The planner's own jobs are first in every queue.
            let is_own = matches!(state.job_kind(id), JobKind::Drain | JobKind::Repair);
            (keeper.is_none() || state.rereads(id))
                && open.any(|(target, _)| {
                    let is_isolated = self
                        .reports
                        .isolated
                        .get(model)
                        .is_some_and(|nodes| nodes.contains(target));
                    is_own
                        || keeper.is_some()
                        || !(is_isolated || self.would_queue(model, target))
                        || !has_idle_receiver()
                })
        });
        if under_way {
            *jobs += 1;
            return Progress::Moving;
        }
        if self.awaits_reconnects() {
            return Progress::Checking;
        }
        let failure = self.memory.retries.last_failure(state, &subject);
        let last_tried = |id: &NodeId| failure.as_ref().and_then(|failure| failure.tried.get(id));
        let receivers = state.nodes().map(|(id, _)| id);
        let receivers = receivers.filter(|id| state.takes_new_work(id) && !state.is_staged(model, id));
        // A copy on a node that accepts no connections cannot be a keeper, so drains skip such nodes. For a pushed
        // version, it is still better than no second copy.
        let is_closed = |id: &NodeId| self.reports.inbound(id) == Inbound::Closed;
        let receivers = receivers.filter(|id| !is_closed(id) || !matches!(subject, Subject::Drain(_)));
        let mut receivers = Vec::from_iter(receivers);
        let pins = Vec::from_iter(state.pins_of(model).map(|(_, pin)| pin));
        // A node on which a job has failed moves to the back of the ranking.
        let rank = |id: &&NodeId| {
            let is_selected = pins.iter().any(|pin| state.is_selected(pin, id));
            let is_in_pool = state.node(id).is_some_and(|node| {
                pins.iter()
                    .any(|pin| pin.settings.matches(id, &node.about.labels))
            });
            let is_preferred = is_in_pool && self.ranking.fits(id, size_bytes);
            (
                self.memory.reach.get(node, id) == Some(false),
                last_tried(id),
                is_closed(id),
                self.would_queue(model, id) || !self.ranking.fits(id, size_bytes),
                !is_selected,
                !is_preferred,
                !self.reports.nodes.contains_key(*id),
                // Only a drain prefers nearby nodes: a second copy is no safer for being near the first.
                matches!(subject, Subject::Drain(_)).then(|| Reverse(proximity(state, node, id).0)),
                self.ranking.as_receiver(model, size_bytes, id),
            )
        };
        if keeper.is_none() {
            receivers.sort_by_cached_key(rank);
        }
        let Some(target) = keeper.or(receivers.first().copied()) else {
            // A node whose copy is damaged becomes a possible receiver as soon as the damage is committed.
            let is_damaged = |id| {
                self.reports
                    .ready(id)
                    .is_some_and(|report| report.damaged.contains_key(model))
            };
            if state.other_copies(model, node).any(is_damaged) {
                return Progress::Checking;
            }
            let why = match state
                .nodes()
                .any(|(id, _)| state.is_in_service(id) && is_closed(id))
            {
                true => {
                    "no other node that accepts connections is in service and not cordoned. See `mooncakectl doctor`"
                }
                false => "no other node is in service and not cordoned",
            };
            return Progress::Blocked(why.into());
        };
        if let Some(failure) = &failure
            && (failure.count >= IMMEDIATE_TRIES || last_tried(target).is_some())
            && !self.has_passed(failure.at_ms + backoff_ms(failure.count, FIRST_RETRY_MS, MAX_RETRY_MS))
        {
            return Progress::Blocked(failure.error.clone());
        }
        if *jobs >= MAX_JOBS_PER_NODE {
            return Progress::Moving;
        }
        let is_untested =
            |id: &&NodeId| self.memory.reach.get(node, id).is_none() && self.reports.ready(id).is_some();
        if keeper.is_none() && receivers.len() > 1 && is_untested(&target) {
            let receivers = receivers
                .into_iter()
                .filter(is_untested)
                .take(MAX_DIALS)
                .cloned()
                .collect();
            self.start(
                ActionLane::Reach(node.clone()),
                Action::Reach {
                    holder: node.clone(),
                    receivers,
                },
            );
            return Progress::Checking;
        }
        *jobs += 1;
        if let Some(mut job) = self.derive_job(subject, target) {
            job.create.seed = keeper.unwrap_or(node).clone();
            job.options.reread = true;
            self.start(ActionLane::Model(model.clone()), Action::Start(vec![job]));
        }
        Progress::Checking
    }
}
