//! Drains and node removal: makes sure that every model on a departing node has a keeper elsewhere.

use super::{
    Round,
    action::{Action, Lane},
    backoff_ms,
    keepers::Cover,
    upkeep::Subject,
};
use mooncake_proto::{
    api::NodeStatus,
    ids::{ModelRef, NodeId},
};
use mooncake_state::Purpose;
use std::collections::{BTreeMap, BTreeSet};

/// Unfinished jobs per draining node, and in the whole cluster. Limits on callers' jobs do not apply to them.
const MAX_JOBS_PER_NODE: usize = 16;
pub(super) const MAX_PLANNER_JOBS: usize = 1_000;
/// Nodes that are tried for one model without a pause in between.
const IMMEDIATE_TRIES: u32 = 3;
const FIRST_RETRY_MS: u64 = 2_000;
const MAX_RETRY_MS: u64 = 60_000;

/// The models that still depend on a departing node. With none, it can leave.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Departure {
    /// The time of the request that this answers.
    pub since_ms: u64,
    /// Another copy is being checked, or a job is about to start.
    pub checking: BTreeSet<ModelRef>,
    /// A job is replicating or rereading it, or it waits for such jobs to end.
    pub moving: BTreeSet<ModelRef>,
    /// Nothing can be done for now, and why.
    pub blocked: BTreeMap<ModelRef, String>,
}

enum Progress {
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
            let asked_ms = reports.departures.get(node).copied();
            let Some(since_ms) = asked_ms.or(evacuates.then_some(reports.leader_since_ms)) else {
                continue;
            };
            let mut departure = Departure {
                since_ms,
                ..Departure::default()
            };
            let mut jobs = 0;
            for model in state.models_on(node) {
                if !state.is_staged(model, node) || state.is_expendable(model) {
                    continue;
                }
                let progress = match self.cover(model, node, since_ms, 0) {
                    Cover::Verified(keeper) => {
                        self.rely_on(model, keeper);
                        Progress::Safe
                    }
                    Cover::Unknown => Progress::Checking,
                    // A job shows the reread to the operator, and repairs the keeper from this node if necessary.
                    Cover::Unverified { keeper, reread: true } if evacuates => {
                        self.rely_on(model, keeper);
                        self.evacuate(model, node, Some(keeper), &mut jobs)
                    }
                    Cover::Unverified { keeper, reread } => {
                        self.rely_on(model, keeper);
                        self.verify(model, keeper, reread);
                        Progress::Checking
                    }
                    Cover::Missing(error) if evacuates => match self.evacuate(model, node, None, &mut jobs) {
                        Progress::Blocked(why) => Progress::Blocked(error.unwrap_or(why)),
                        progress => progress,
                    },
                    Cover::Missing(error) => Progress::Blocked(
                        error.unwrap_or_else(|| "the node is not up, and no other has a copy".into()),
                    ),
                };
                match progress {
                    Progress::Safe => {}
                    Progress::Checking => drop(departure.checking.insert(model.clone())),
                    Progress::Moving => drop(departure.moving.insert(model.clone())),
                    Progress::Blocked(why) => drop(departure.blocked.insert(model.clone(), why)),
                }
            }
            self.plan.departures.insert(node.clone(), departure);
        }
    }

    /// Starts a job that rereads the keeper or, without one, replicates the model to the best other node.
    fn evacuate(
        &mut self,
        model: &'a ModelRef,
        node: &NodeId,
        keeper: Option<&'a NodeId>,
        jobs: &mut usize,
    ) -> Progress {
        let state = self.state;
        let under_way = state.live_jobs_of(model).any(|(id, job)| {
            let views = job.targets.iter().zip(&job.views);
            let mut open = views.filter(|(target, view)| !view.is_finished() && state.is_in_service(target));
            (keeper.is_none() || state.rereads(id)) && open.next().is_some()
        });
        if under_way {
            *jobs += 1;
            return Progress::Moving;
        }
        let subject = Subject::Drain(model.clone());
        let mut tried = &[][..];
        let failure = self.memory.retries.last_failure(state, &subject);
        if let Some(failure) = &failure {
            tried = &failure.tried;
        }
        let receivers = self.ranking.usable().map(|(id, _)| id);
        let receivers = receivers.filter(|id| state.is_in_service(id) && !state.is_staged(model, id));
        // Each failure moves a node to the back.
        let rank = |id: &&NodeId| {
            (
                tried.iter().rposition(|other| other == *id),
                self.ranking.as_receiver(model, id),
            )
        };
        let Some(target) = keeper.or_else(|| receivers.min_by_key(rank)) else {
            return Progress::Blocked("no other node is in service".into());
        };
        if let Some(failure) = &failure
            && (failure.count >= IMMEDIATE_TRIES || tried.contains(target))
            && !self.has_passed(failure.at_ms + backoff_ms(failure.count, FIRST_RETRY_MS, MAX_RETRY_MS))
        {
            return Progress::Blocked(failure.error.clone());
        }
        if *jobs >= MAX_JOBS_PER_NODE {
            return Progress::Moving;
        }
        *jobs += 1;
        if let Some(mut job) = self.derive_job(subject, Purpose::Drain, model, target) {
            job.create.seed = keeper.unwrap_or(node).clone();
            job.options.reread = true;
            self.start(Lane::Model(model.clone()), Action::Start(vec![job]));
        }
        Progress::Checking
    }
}
