//! Finds the versions that an engine's awaited name refers to, so that a round need not read all of a node's jobs.

use mooncake_model_files::awaited::Key;
use mooncake_proto::{
    catalog::MAIN,
    ids::{ModelRef, NodeId},
};
use mooncake_state::State;
use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};

/// An index of the versions that have a live job, by the keys of their names.
#[derive(Debug, Default)]
pub(crate) struct WantedNames {
    versions: BTreeMap<(Key, Match), BTreeSet<ModelRef>>,
    /// The same versions by [`State::commit_of`], because a commit can get a name while no job changes.
    by_commit: BTreeMap<(String, String), BTreeSet<ModelRef>>,
    entries: BTreeMap<ModelRef, Entries>,
    /// The replicated state as of the last update.
    state: State,
}

/// The keys under which a version appears in the two indexes.
#[derive(Debug)]
struct Entries {
    names: Vec<(Key, Match)>,
    commit: (String, String),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Match {
    /// The version has this name.
    Named,
    /// The key is that of the model's `main` branch. Any version of the model matches it, unless one has that name.
    StandIn,
}

impl WantedNames {
    /// The cost grows only with the changes since the last update.
    pub fn update(&mut self, state: &State) {
        let previous = std::mem::replace(&mut self.state, state.clone());
        let of_jobs = state.changed_jobs(&previous).map(|job| &job.model);
        let commits = state.changed_commits(&previous);
        let renamed = commits.filter_map(|commit| self.by_commit.get(commit)).flatten();
        for model in &BTreeSet::from_iter(of_jobs.chain(renamed).cloned()) {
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
        let names = revisions
            .map(|revision| (Key::of_revision(&model.model_id, revision), Match::Named))
            .chain([
                (Key::of_version(model), Match::Named),
                (Key::of_revision(&model.model_id, MAIN), Match::StandIn),
            ]);
        let (names, commit) = (Vec::from_iter(names), state.commit_of(model));
        for &name in &names {
            self.versions.entry(name).or_default().insert(model.clone());
        }
        self.by_commit
            .entry(commit.clone())
            .or_default()
            .insert(model.clone());
        self.entries.insert(model.clone(), Entries { names, commit });
    }

    fn remove(&mut self, model: &ModelRef) {
        let Some(Entries { names, commit }) = self.entries.remove(model) else {
            return;
        };
        for name in names {
            remove_from(&mut self.versions, name, model);
        }
        remove_from(&mut self.by_commit, commit, model);
    }
}

fn remove_from<K: Ord>(index: &mut BTreeMap<K, BTreeSet<ModelRef>>, key: K, model: &ModelRef) {
    if let Entry::Occupied(mut versions) = index.entry(key) {
        versions.get_mut().remove(model);
        if versions.get().is_empty() {
            versions.remove();
        }
    }
}
