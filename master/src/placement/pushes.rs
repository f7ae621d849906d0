//! Gives each pushed version a second copy, because it cannot be downloaded again. Also deletes the partial data of
//! abandoned pushes.

use super::{
    Round,
    action::{Action, ActionLane},
    departures::IMMEDIATE_TRIES,
    is_available,
    upkeep::{SECOND_COPY_PREFIX, Subject},
};
use mooncake_proto::{
    api::{JobStatus, PUSHED_COPIES},
    ids::JobId,
};
use mooncake_state::{DeleteScope, Job, State, log::Mutation};

/// How far a push is from having enough copies.
pub(crate) struct Copies<'a> {
    /// The number of staged copies on nodes in service.
    pub staged: usize,
    pub wanted: usize,
    /// The latest of several jobs that have failed to make the second copy.
    pub failed_job: Option<&'a JobId>,
}

pub(crate) fn copies<'a>(state: &'a State, push: &Job) -> Copies<'a> {
    let model = &push.model;
    let nodes = || state.nodes().map(|(id, _)| id);
    let has_it = |id: &&_| state.is_staged(model, id) && state.is_in_service(id);
    let able = nodes().filter(|id| has_it(id) || state.takes_new_work(id));
    // A pushed version that a later one has replaced is expendable, and the planner makes no second copy of it.
    let is_given_up = state.is_expendable(model) && state.live_jobs_of(model).next().is_none();
    let wanted = match state.is_pushed(model) && !is_given_up {
        true => able.take(PUSHED_COPIES).count().max(1),
        false => 1,
    };
    let later = state.jobs_newest_first(None);
    let later = later.take_while(|(_, job)| job.created_ms() >= push.created_ms());
    let mut failed = later.filter(|(id, job)| {
        job.model == *model && job.status == JobStatus::Failed && id.as_str().starts_with(SECOND_COPY_PREFIX)
    });
    let staged = nodes().filter(has_it).count();
    let latest = (1..wanted).contains(&staged).then(|| failed.next()).flatten();
    let has_given_up = latest.is_some() && failed.nth(IMMEDIATE_TRIES as usize - 2).is_some();
    Copies {
        staged,
        wanted,
        failed_job: latest.filter(|_| has_given_up).map(|(id, _)| id),
    }
}

impl Round<'_> {
    pub(super) fn pushes(&mut self) {
        let (state, mut jobs) = (self.state, 0);
        for model in state.pushed_models() {
            let Some(version) = state.model_version(model) else {
                continue;
            };
            let (generation, scope) = (version.generation, DeleteScope::All);
            if version.seal.is_none() {
                let keep_ms = self.memory.config.keep_partial_push_ms;
                if version
                    .unwanted_since_ms
                    .is_some_and(|ms| self.has_passed(ms.saturating_add(keep_ms)))
                    && state.plan_deletion(model, generation, &scope).is_ok()
                {
                    let delete = Mutation::DeleteModel {
                        model: model.clone(),
                        generation,
                        scope,
                    };
                    self.start(
                        ActionLane::Model(model.clone()),
                        Action::Commit(vec![delete.at(self.now_ms)]),
                    );
                }
                continue;
            }
            // A node that is only restarting still counts.
            let holders = version.placements.keys().filter(|id| {
                state.is_staged(model, id)
                    && !state.is_draining(id)
                    && state.node(id).is_some_and(|node| !self.is_gone(node))
            });
            if let [holder] = Vec::from_iter(holders.take(PUSHED_COPIES))[..]
                && is_available(state, model)
                && !state.is_expendable(model)
                && !self.is_busy(&ActionLane::Model(model.clone()))
            {
                self.copy_elsewhere(Subject::SecondCopy(model.clone()), model, holder, None, &mut jobs);
            }
        }
    }
}
