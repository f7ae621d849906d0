//! Keeps the downloads that have not begun in one queue per seed, so that a round's cost does not grow with their number.
//!
//! A version is queued while it has one live job, no seal and no placement. Only its download can then start, so a
//! round reads each queue in the order of rank, and stops where the seed has no slot left.

use super::ranks::{Rank, Ranks};
use mooncake_proto::ids::{ModelRef, NodeId};
use mooncake_state::State;
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound::{Excluded, Unbounded},
};

#[derive(Debug, Default)]
pub(super) struct Backlog {
    /// The queued versions of each seed. Their ranks come from the jobs alone, as if no engine were waiting.
    queues: BTreeMap<NodeId, BTreeSet<(Rank, ModelRef)>>,
    unqueued: BTreeSet<ModelRef>,
}

impl Backlog {
    /// Updates the queues for what has changed since `previous`, the state of the last update.
    pub fn update(&mut self, state: &State, previous: &State) {
        let of_jobs = state.changed_jobs(previous).map(|job| &job.model);
        for model in BTreeSet::from_iter(state.changed_models(previous).chain(of_jobs)) {
            self.unqueued.remove(model);
            if let Some((seed, rank)) = position(previous, model) {
                let queue = self.queues.get_mut(seed).expect("the last update has queued it");
                queue.remove(&(rank, model.clone()));
            }
            if let Some((seed, rank)) = position(state, model) {
                let queue = self.queues.entry(seed.clone()).or_default();
                queue.insert((rank, model.clone()));
            } else if state.live_jobs_of(model).next().is_some() {
                self.unqueued.insert(model.clone());
            }
        }
        self.queues.retain(|_, queue| !queue.is_empty());
    }

    /// The versions that have a live job, and are in no queue.
    pub fn unqueued(&self) -> impl Iterator<Item = &ModelRef> {
        self.unqueued.iter()
    }

    /// Each seed's queue, best rank first.
    pub fn queues(&self) -> impl Iterator<Item = impl Iterator<Item = &ModelRef>> {
        (self.queues.values()).map(|queue| queue.iter().map(|(_, model)| model))
    }

    /// If the version is queued: its seed, and the versions behind it.
    pub fn behind<'a>(
        &'a self,
        state: &'a State,
        model: &ModelRef,
    ) -> Option<(&'a NodeId, impl Iterator<Item = &'a ModelRef> + use<'a>)> {
        let (seed, rank) = position(state, model)?;
        let rest = self.queues[seed].range((Excluded((rank, model.clone())), Unbounded));
        Some((seed, rest.map(|(_, model)| model)))
    }
}

/// The seed in whose queue the version belongs, and its rank there.
fn position<'a>(state: &'a State, model: &ModelRef) -> Option<(&'a NodeId, Rank)> {
    let (version, mut jobs) = (state.model_version(model)?, state.live_jobs_of(model));
    let (_, job) = jobs.next()?;
    (jobs.next().is_none() && version.seal.is_none() && version.placements.is_empty())
        .then(|| (&job.seed, Ranks::default().of_download(job)))
}
