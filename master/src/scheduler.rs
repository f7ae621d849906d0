//! The task scheduler: what the leader does next, as a pure function of the replicated state and the nodes' reports.
//!
//! It has no clock and no I/O. It only proposes what the state lacks, so it converges: once its entries are applied, its
//! assignments are recorded with [`Session::sent`] and the nodes report nothing new, it returns nothing.
//!
//! An entry that no longer matches the state is refused as stale, and an assignment that is lost is sent again in the node's
//! next session. A caller that schedules again before the entries are applied gets the same entries again.

mod active;
mod assignment;
mod authorize;
mod backlog;
mod dispatch;
mod meter;
mod nodes;
mod observed;
mod peers;
mod ranks;
mod routes;
mod slots;
mod space;
mod stalls;
mod summary;
mod wanted;

pub(crate) use crate::config::SchedulerConfig;
pub(crate) use assignment::{Order, OrderBody, Peer};
pub(crate) use nodes::OTHER_CONTENT;
pub(crate) use observed::{
    Carried, Damage, Held, HeldState, Observed, Sent, Session, Space, StagedReport, Task,
};
pub(crate) use peers::{holds_other_content, holds_sealed};
pub(crate) use ranks::{Level, Ranks};
pub(crate) use routes::{Inbound, Obstacle};
pub(crate) use slots::Levels;
pub(crate) use space::REPORT_LAG_MS;
pub(crate) use stalls::Reported;
pub(crate) use stalls::ReportedWait;
pub(crate) use summary::{Capabilities, SpaceRequest, Summary};
pub(crate) use wanted::WantedNames;

use mooncake_proto::ids::{ModelRef, NodeId};
use mooncake_state::{
    State,
    log::{Mutation, StopReason},
};
use std::collections::{BTreeMap, BTreeSet};

/// The task scheduler. What it keeps between rounds only saves work, and never changes a decision.
#[derive(Debug, Default)]
pub(crate) struct Scheduler {
    /// The peer graphs of the models that are being replicated.
    graphs: BTreeMap<ModelRef, peers::Graph>,
    active: active::ActivePlacements,
    backlog: backlog::Backlog,
    wanted: WantedNames,
    /// The replicated state as of the last round.
    state: State,
}

/// The decisions of one round.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Schedule {
    /// The changes to propose to the log.
    pub mutations: Vec<Mutation>,
    /// The messages to send to nodes, in this order. Each must follow the blobs that it names.
    pub assignments: Vec<(NodeId, Order)>,
    pub levels: Levels,
}

impl Scheduler {
    pub(crate) fn schedule(&mut self, state: &State, observed: &Observed, now_ms: u64) -> Schedule {
        let previous = std::mem::replace(&mut self.state, state.clone());
        self.active.update(state, &previous, observed);
        self.backlog.update(state, &previous);
        self.wanted.update(state);
        let sessions = observed.sessions.iter();
        let ranks = match state.live_job_count() {
            0 => Ranks::default(),
            _ => Ranks::new(
                state,
                self.backlog.unqueued(),
                &self.wanted,
                sessions.map(|(id, session)| (id, session.summary.all_waiters())),
            ),
        };
        let mut round = Round {
            slots: slots::TransferSlots::new(state, self.backlog.unqueued(), observed, &ranks, now_ms),
            space: BTreeMap::new(),
            ranks,
            active: &self.active,
            backlog: &self.backlog,
            state,
            observed,
            now_ms,
            schedule: Schedule::default(),
        };
        round.expire_and_prune();
        round.update_node_statuses();
        round.reconcile_inventories();
        round.end_stalled_tasks();
        round.authorize_transfers();
        for (model, node) in round.slots.over_limit() {
            round.stop(model, node, StopReason::Preempted);
        }
        round.revoke_unwanted();
        round.assign_tasks(&mut self.graphs);
        round.schedule.levels = round.slots.levels();
        round.schedule
    }

    /// By node: the published copies that, as of the last round, the state does not record as staged.
    pub(crate) fn unrecorded(&self, observed: &Observed) -> BTreeMap<NodeId, BTreeSet<ModelRef>> {
        let nodes = self.active.iter().filter_map(|(id, models)| {
            let inventory = &observed.sessions.get(id)?.holdings;
            let is_published = |model: &&ModelRef| {
                inventory
                    .get(*model)
                    .is_some_and(|held| held.state == HeldState::Staged)
            };
            Some((
                id.clone(),
                BTreeSet::from_iter(models.iter().filter(is_published).cloned()),
            ))
        });
        nodes.filter(|(_, models)| !models.is_empty()).collect()
    }
}

/// One call of [`Scheduler::schedule`].
struct Round<'a> {
    state: &'a State,
    observed: &'a Observed,
    active: &'a active::ActivePlacements,
    backlog: &'a backlog::Backlog,
    now_ms: u64,
    ranks: Ranks<'a>,
    slots: slots::TransferSlots<'a>,
    /// The claims on the disks of the nodes on which this round has tried to start a transfer.
    space: BTreeMap<&'a NodeId, space::Claims>,
    schedule: Schedule,
}

impl Round<'_> {
    fn propose(&mut self, mutation: Mutation) {
        self.schedule.mutations.push(mutation);
    }

    fn expire_and_prune(&mut self) {
        if self.state.next_deadline_ms().is_some_and(|at| at <= self.now_ms) {
            self.propose(Mutation::ExpireJobs { causes: Vec::new() });
        }
        if self.state.prune_due(self.now_ms) {
            self.propose(Mutation::Prune {});
        }
    }

    fn stop(&mut self, model: &ModelRef, node: &NodeId, reason: StopReason) {
        if let Some(report) = self.state.report_id(model, node) {
            let timer = self.observed.timer(model, node);
            self.propose(Mutation::StopTask {
                report,
                reason,
                source_pause_ms: timer.map_or(0, |timer| timer.source_pause_ms(self.now_ms)),
            });
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
