//! The planner: what the leader does next, as a pure function of the replicated state and of what it observes.
//!
//! Guaranteed: no clock, no I/O; the same input gives the same intents. An intent is only given while the state
//! asks for it, so calling [`Planner::plan`] again and again converges: once everything proposed is applied, everything
//! sent is noted with [`Observed::sent`] and nothing new is observed, it returns nothing.
//! Not guaranteed: that a proposal still matches when it is applied (it is fenced and then refused as stale), nor
//! that an order arrives (it is sent again in the next session).
//!
//! The caller should apply what was proposed before it plans again: planning on an old state only repeats
//! proposals.

mod nodes;
mod observed;
mod order;
mod peers;
mod places;
mod ranks;
mod routes;
mod running;
mod standstill;
mod tasks;
mod unsettled;

pub(crate) use nodes::OTHER_CONTENT;
pub(crate) use observed::REPORT_LAG_MS;
pub use observed::{
    Carried, Damage, Held, HeldState, Observed, PlanConfig, Sent, Session, Space, StagedReport,
};
pub use order::{Intent, Order, OrderBody, Peer};
pub use peers::MAX_PEERS;
pub(crate) use peers::{holds_other_content, holds_sealed};
pub(crate) use ranks::{Level, Ranks};
pub(crate) use routes::{Inbound, Obstacle};
pub(crate) use running::Levels;
pub(crate) use standstill::ReportedWait;
pub use standstill::{Reported, Standstill};

use mooncake_proto::ids::{ModelRef, NodeId};
use mooncake_state::{Command, State};
use std::collections::{BTreeMap, BTreeSet};

/// See the module. What it keeps from one plan to the next saves work and changes no intent.
#[derive(Debug, Default)]
pub struct Planner {
    /// Of the artifacts that are being copied.
    graphs: BTreeMap<ModelRef, peers::Graph>,
    unsettled: unsettled::Unsettled,
    /// Of the last plan, for the nodes.
    pub(crate) levels: Levels,
}

impl Planner {
    /// What is to be done at `now_ms`.
    pub fn plan(&mut self, state: &State, observed: &Observed, now_ms: u64) -> Vec<Intent> {
        self.unsettled.update(state, observed);
        let ranks = match state.live_job_count() {
            0 => Ranks::default(),
            _ => Ranks::new(
                state,
                observed
                    .sessions
                    .iter()
                    .map(|(id, session)| (id, session.all_waiters())),
            ),
        };
        let mut plan = Plan {
            running: running::Running::new(state, observed, &ranks),
            ranks,
            unsettled: &self.unsettled,
            state,
            observed,
            now_ms,
            intents: Vec::new(),
            downloads: BTreeMap::new(),
            places: BTreeMap::new(),
            can_be_had: BTreeMap::new(),
            given_bytes: BTreeMap::new(),
        };
        plan.upkeep();
        plan.judge_nodes();
        plan.compare_holdings();
        plan.judge_standstill();
        plan.authorise();
        plan.order(&mut self.graphs);
        plan.stop_unwanted();
        self.levels = plan.running.levels();
        plan.intents
    }

    /// The published copies that were not recorded as staged in the last plan.
    pub(crate) fn unrecorded(&self, observed: &Observed) -> BTreeMap<NodeId, BTreeSet<ModelRef>> {
        let nodes = self.unsettled.iter().filter_map(|(id, models)| {
            let holdings = &observed.sessions.get(id)?.holdings;
            let is_published = |model: &&ModelRef| {
                holdings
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

/// One call of [`Planner::plan`].
struct Plan<'a> {
    state: &'a State,
    observed: &'a Observed,
    unsettled: &'a unsettled::Unsettled,
    now_ms: u64,
    intents: Vec<Intent>,
    ranks: Ranks<'a>,
    running: running::Running<'a>,
    /// Downloads per node, with those that this plan proposes, as far as somebody asked.
    downloads: BTreeMap<&'a NodeId, usize>,
    /// Of nodes with a limit, as far as somebody asked.
    places: BTreeMap<&'a NodeId, places::Places>,
    /// See [`Plan::can_be_had`], as far as somebody asked.
    can_be_had: BTreeMap<&'a ModelRef, bool>,
    /// Space that this plan gives away, by node.
    given_bytes: BTreeMap<&'a NodeId, u64>,
}

impl<'a> Plan<'a> {
    fn propose(&mut self, command: Command) {
        self.intents.push(Intent::Propose(command));
    }

    /// Deadlines and retention.
    fn upkeep(&mut self) {
        let now_ms = self.now_ms;
        if self.state.next_deadline_ms().is_some_and(|at| at <= now_ms) {
            self.propose(Command::Tick { now_ms });
        }
        if self.state.prune_due(now_ms) {
            self.propose(Command::Prune { now_ms });
        }
    }
}

#[cfg(test)]
mod tests;
