//! Finds the versions that an engine's awaited name refers to, so that a round need not read all of a node's jobs.

use mooncake_model_files::awaited::Key;
use mooncake_proto::{
    catalog::MAIN,
    ids::{ModelRef, NodeId},
};
use mooncake_state::State;
use std::collections::{BTreeMap, BTreeSet};

/// An index of the versions that have a live job, by the keys of their names.
#[derive(Debug, Default)]
pub(crate) struct WantedNames {
    versions: BTreeMap<(Key, Match), BTreeSet<ModelRef>>,
    /// The entries of `versions` that contain each version.
    entries: BTreeMap<ModelRef, Vec<(Key, Match)>>,
    /// The state of the last update.
    state: State,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Match {
    /// The version has this name.
    Named,
    /// The key is that of the model's `main`. Any version stands in for it, unless one has that name.
    StandIn,
}

impl WantedNames {
    /// The cost grows only with the changes since the last update.
    pub fn update(&mut self, state: &State) {
        let previous = std::mem::replace(&mut self.state, state.clone());
        let of_jobs = state.changed_jobs(&previous).map(|job| &job.model);
        for model in BTreeSet::from_iter(of_jobs.chain(state.renamed_versions(&previous))) {
            self.remove(model);
            if state.live_jobs_of(model).next().is_some() {
                self.insert(state, model);
            }
        }
    }

    /// The versions that a job is bringing to the node, and that the key refers to. `state` is that of the last update.
    pub(super) fn on<'a>(&self, state: &'a State, node: &NodeId, key: Key) -> Vec<&'a ModelRef> {
        let matches = |kind| {
            let versions = self.versions.get(&(key, kind)).into_iter().flatten();
            let jobs = versions.filter_map(|model| state.live_job_for(model, node));
            Some(Vec::from_iter(jobs.map(|job| &job.model))).filter(|models| !models.is_empty())
        };
        matches(Match::Named)
            .or_else(|| matches(Match::StandIn))
            .unwrap_or_default()
    }

    fn insert(&mut self, state: &State, model: &ModelRef) {
        let revisions = state.requested_names(model).into_iter().chain([&*model.revision]);
        let entries = revisions
            .map(|revision| (Key::of_revision(&model.model_id, revision), Match::Named))
            .chain([
                (Key::of_version(model), Match::Named),
                (Key::of_revision(&model.model_id, MAIN), Match::StandIn),
            ]);
        let entries = Vec::from_iter(entries);
        for &entry in &entries {
            self.versions.entry(entry).or_default().insert(model.clone());
        }
        self.entries.insert(model.clone(), entries);
    }

    fn remove(&mut self, model: &ModelRef) {
        for entry in self.entries.remove(model).into_iter().flatten() {
            let versions = self.versions.entry(entry).or_default();
            versions.remove(model);
            if versions.is_empty() {
                self.versions.remove(&entry);
            }
        }
    }
}
