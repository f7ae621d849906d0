//! Records which commit each branch and tag refers to. [`mooncake_proto::names`] resolves these records.

use crate::{Listing, State, bytes::map};
use imbl::{OrdMap, ordmap::DiffItem};
use mooncake_proto::{
    catalog::{MAIN, SHA256_ID_DIGITS},
    digest::Digest,
    ids::{ModelRef, NodeId},
    names::{self, Repository, Revision},
    scope::Scope,
};
use serde::{Deserialize, Serialize};
use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
};

/// The most branches and tags per commit. Beyond this the oldest is forgotten.
pub(crate) const MAX_NAMES: usize = 256;

/// How a caller named a model version.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Naming {
    /// The branch or tag.
    pub name: RefName,
    /// The hub's description of the commit.
    pub hub: Option<HubFacts>,
    /// The options that selected a pin's files, as on the command line.
    pub filters: Vec<String>,
    /// The version to send deltas against.
    pub base: Option<ModelRef>,
}

/// The name that a request moves.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum RefName {
    /// The request moves `main`, because the source has no branches.
    #[default]
    Default,
    /// The request moves no name, because the caller named a commit.
    Commit,
    /// The request moves this branch or tag.
    Named(String),
}

/// A hub's description of a commit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HubFacts {
    /// The repository's current id.
    pub repo: String,
    /// The digest of a blob with a [`mooncake_proto::api::CommitTree`] in JSON. `None` if the commit has too many files.
    pub tree: Option<Digest>,
    /// The hub's pipeline tag, or empty if it has none.
    pub pipeline_tag: String,
    /// The hub's library name, or empty if it has none.
    pub library_name: String,
}

record! {
    /// What the cluster knows about one commit. [`Revision`] describes the fields that nodes get.
    #[derive(Default)]
    pub(crate) struct CommitRecord {
        default {
            1 => model_id: String,
            2 => order: u64,
            3 => names: BTreeMap<String, u64>,
            4 => main_by_default: bool,
            /// For each version, the names that jobs requested for it. The commit gets them once that version is
            /// sealed.
            5 => promised: BTreeMap<ModelRef, Vec<Claim>>,
            /// Whether one of the commit's versions has been sealed.
            6 => sealed: bool,
            /// Set if pull-through resolved the commit: the sequence number of that request. Such a record outlives the
            /// eviction of its versions.
            7 => resolved: Option<u64>,
            8 => hub: Option<HubFacts>,
            /// The latest delta base that a caller named. It may be gone.
            9 => base: Option<ModelRef>,
            /// The commit's versions. Each has a model record, or belongs to a pin.
            10 => versions: BTreeSet<ModelRef>,
            /// For a source without commits: the listing from which the version's files were last selected.
            11 => listing: Option<String>,
            /// The source requests that resolved to the commit's versions, oldest first. Set from cluster version 23.
            12 => listings: Vec<Listing>,
        }
    }
}

/// One request for a commit by a branch or tag.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Claim {
    pub(crate) name: String,
    pub(crate) order: u64,
    /// Whether the name is a default, because a job named no branch or tag.
    pub(crate) by_default: bool,
}

record! {
    /// The names of all repositories. A repository's key is its id in lower case.
    #[derive(Default)]
    pub(crate) struct Names {
        default {
            /// The sequence number of the latest request.
            1 => order: u64,
            /// The commits' records, by repository and [`names::target`].
            2 => records: OrdMap<(String, String), CommitRecord> as "map",
            /// For each former repository id in lower case: its original spelling, and the current repository.
            3 => former_ids: OrdMap<String, (String, String)> as "map",
            /// Whether a hub's 64-digit revision counts as a commit, as it does from cluster version 23. Before that,
            /// such a version had a record of its own.
            4 => has_long_commits: bool,
        }
    }
}

impl Names {
    pub(crate) fn repository(&self, model_id: &str) -> String {
        let id = model_id.to_ascii_lowercase();
        self.former_ids
            .get(&id)
            .map_or(id, |(_, current)| current.clone())
    }

    pub(crate) fn key(&self, model: &ModelRef) -> (String, String) {
        let target = match names::hub_commit(model) {
            Some(commit) if commit.len() == SHA256_ID_DIGITS && !self.has_long_commits => model.to_string(),
            _ => names::target(model),
        };
        (self.repository(&model.model_id), target)
    }

    /// The records of a repository, by target.
    pub(crate) fn of<'a: 'b, 'b>(
        &'a self,
        repository: &'b str,
    ) -> impl Iterator<Item = (&'a String, &'a CommitRecord)> + use<'a, 'b> {
        let records = self.records.range((repository.to_owned(), String::new())..);
        records.map_while(move |((id, target), record)| (id == repository).then_some((target, record)))
    }

    pub(crate) fn blobs(&self) -> impl Iterator<Item = Digest> {
        self.records.values().flat_map(CommitRecord::blobs)
    }
}

impl CommitRecord {
    /// Gives the claimed name to this commit, unless a later request already has.
    pub(crate) fn take(&mut self, claim: &Claim) {
        let order = self.names.entry(claim.name.clone()).or_default();
        if claim.name == MAIN && claim.order > *order {
            self.main_by_default = claim.by_default;
        }
        *order = claim.order.max(*order);
        if self.names.len() > MAX_NAMES {
            let oldest = self.names.iter().min_by_key(|(_, order)| **order);
            let oldest = oldest.map(|(name, _)| name.clone()).unwrap_or_default();
            self.names.remove(&oldest);
        }
    }

    pub(crate) fn tree(&self) -> Option<Digest> {
        self.hub.as_ref()?.tree
    }

    pub(crate) fn blobs(&self) -> impl Iterator<Item = Digest> {
        let sources = self.listings.iter().map(|listing| listing.sources);
        self.tree().into_iter().chain(sources)
    }
}

fn changed_key<'a, K, V>(item: DiffItem<'a, 'a, K, V>) -> &'a K {
    let (DiffItem::Add(key, _) | DiffItem::Remove(key, _) | DiffItem::Update { new: (key, _), .. }) = item;
    key
}

impl State {
    /// The names of a model id, in any letter case or under a former id.
    pub fn repository(&self, model_id: &str) -> Option<Repository> {
        self.view(&self.data.names.repository(model_id), &self.pinned_versions())
    }

    /// Whether the version's repository has any commit besides its own.
    pub fn has_other_commits(&self, model: &ModelRef) -> bool {
        let (repository, own) = self.data.names.key(model);
        self.data.names.of(&repository).any(|(target, _)| *target != own)
    }

    /// The branches and tags by which the version was requested, also before it is sealed.
    pub fn requested_names(&self, model: &ModelRef) -> Vec<&str> {
        let Some(record) = self.data.names.records.get(&self.data.names.key(model)) else {
            return Vec::new();
        };
        let promised = record
            .promised
            .get(model)
            .into_iter()
            .flatten()
            .map(|claim| &claim.name);
        record.names.keys().chain(promised).map(String::as_str).collect()
    }

    /// The branch or tag by which the version was last requested, also before it is sealed.
    pub fn last_requested_name(&self, model: &ModelRef) -> Option<&str> {
        let record = self.data.names.records.get(&self.data.names.key(model))?;
        let promised = record.promised.get(model).into_iter().flatten();
        let promised = promised.map(|claim| (&claim.name, &claim.order));
        let latest = record
            .names
            .iter()
            .chain(promised)
            .max_by_key(|(_, order)| **order);
        latest.map(|(name, _)| name.as_str())
    }

    /// The commit, OCI artifact digest, listing or revision that the version is a part of. Other file subsets and
    /// formats of the same content have the same value.
    pub fn whole_of<'a>(&'a self, model: &'a ModelRef) -> &'a str {
        let record = self.data.names.records.get(&self.data.names.key(model));
        let commit = names::hub_commit(model).or(names::artifact_digest(&model.revision));
        commit
            .or(record.and_then(|record| record.listing.as_deref()))
            .unwrap_or(&model.revision)
    }

    /// The repository and the commit whose record has the version's [`State::requested_names`].
    pub fn commit_of(&self, model: &ModelRef) -> (String, String) {
        self.data.names.key(model)
    }

    /// The commits whose records have changed since `earlier`. The cost grows only with their number.
    pub fn changed_commits<'a>(&'a self, earlier: &'a Self) -> impl Iterator<Item = &'a (String, String)> {
        earlier
            .data
            .names
            .records
            .diff(&self.data.names.records)
            .map(changed_key)
    }

    /// The ids of the repositories that have names, in lower case and in order.
    pub fn repositories_after(&self, after: &str) -> impl Iterator<Item = &String> {
        let mut last = after.to_owned();
        let records = self.data.names.records.range((last.clone(), String::new())..);
        let ids = records.map(|((id, _), _)| id);
        ids.filter(move |id| std::mem::replace(&mut last, id.to_string()) != **id)
    }

    /// What the node needs to resolve names: the commits that it has or is getting, and those that names refer to.
    pub fn repositories_on(&self, node: &NodeId) -> Vec<Repository> {
        let mut targets = BTreeMap::<_, BTreeSet<_>>::new();
        for (repository, target) in self.models_on(node).map(|model| self.data.names.key(model)) {
            targets.entry(repository).or_default().insert(target);
        }
        let pinned = self.pinned_versions();
        let trimmed = targets.into_iter().filter_map(|(id, mut targets)| {
            let mut repository = self.view(&id, &pinned)?;
            let named = repository.names().into_iter();
            let named = named.filter_map(|name| repository.named(name, |_| false));
            // Also keep the commit with the latest request for `main`, which decides whether a pin keeps that name.
            let latest = repository.revisions.iter().filter(|revision| revision.available);
            let latest = latest.max_by_key(|revision| revision.names.get(MAIN));
            targets.extend(named.chain(latest).map(|revision| revision.target.clone()));
            repository
                .revisions
                .retain(|revision| targets.contains(&revision.target));
            Some(repository)
        });
        trimmed.collect()
    }

    /// A cheap check that [`State::repositories_on`] returns the same result for the same models in both states. It may
    /// return false even if so.
    pub fn has_same_names(&self, other: &Self) -> bool {
        let (own, theirs) = (&self.data.names, &other.data.names);
        own.records.ptr_eq(&theirs.records)
            && own.former_ids.ptr_eq(&theirs.former_ids)
            && self.policy_revision() == other.policy_revision()
    }

    /// The nodes for which [`State::repositories_on`] may have changed since `earlier`, other than by a change of a pin.
    pub fn renamed_nodes<'a>(&'a self, earlier: &'a Self) -> BTreeSet<&'a NodeId> {
        let mut nodes = BTreeSet::from_iter(
            earlier
                .index
                .models_by_node
                .diff(&self.index.models_by_node)
                .map(changed_key),
        );
        let changed = self.changed_commits(earlier);
        let renamed = earlier
            .data
            .names
            .former_ids
            .diff(&self.data.names.former_ids)
            .map(changed_key);
        let renamed = renamed.flat_map(|id| [self, earlier].map(|state| state.data.names.former_ids.get(id)));
        let renamed = renamed.flatten().map(|(_, repository)| repository);
        let changed = BTreeSet::from_iter(changed.map(|(repository, _)| repository).chain(renamed));
        if changed.is_empty() {
            return nodes;
        }
        // A version from before cluster version 5 has no record, and its id may be spelled in any way.
        let mut last = ("", false);
        for (model, version) in self.model_versions() {
            if last.0 != model.model_id {
                let is_changed =
                    |state: &Self| changed.contains(&state.data.names.repository(&model.model_id));
                last = (&model.model_id, is_changed(self) || is_changed(earlier));
            }
            if last.1 {
                nodes.extend(version.placements.keys());
            }
        }
        nodes
    }

    /// Whether a model id is in scope. After a rename on the hub, the current id and the ids of all its versions must
    /// be in scope too.
    pub fn is_name_in_scope(&self, scope: &Scope, model_id: &str) -> bool {
        let repository = self.data.names.repository(model_id);
        let mut versions = self
            .data
            .names
            .of(&repository)
            .flat_map(|(_, record)| &record.versions);
        scope.has_model(model_id)
            && scope.has_model(&repository)
            && versions.all(|version| scope.has_model(&version.model_id))
    }

    /// The versions that were requested as parts of a commit.
    pub fn versions_of_commit(&self, model_id: &str, target: &str) -> impl Iterator<Item = &ModelRef> {
        self.record(model_id, target)
            .into_iter()
            .flat_map(|record| &record.versions)
    }

    /// The stored listing of a hub commit: a [`mooncake_proto::api::CommitTree`] in JSON.
    pub fn commit_tree(&self, model_id: &str, target: &str) -> Option<&crate::Bytes> {
        self.blob(&self.record(model_id, target)?.tree()?)
    }

    pub(crate) fn record(&self, model_id: &str, target: &str) -> Option<&CommitRecord> {
        let names = &self.data.names;
        names
            .records
            .get(&(names.repository(model_id), target.to_owned()))
    }

    fn pinned_versions(&self) -> BTreeSet<&ModelRef> {
        self.pins().map(|(_, pin)| &pin.current.content.model).collect()
    }

    fn view(&self, id: &str, pinned: &BTreeSet<&ModelRef>) -> Option<Repository> {
        let (names, mut repository) = (&self.data.names, Repository::default());
        for (target, record) in names.of(id) {
            let (mut revision, mut record) = (Revision::default(), Cow::Borrowed(record));
            revision.available = record.sealed || record.resolved.is_some();
            // Include the names of a commit that is not sealed yet, so that a node which stages it need not wait for
            // the next policy to learn them.
            if !revision.available {
                let claims = Vec::from_iter(record.promised.values().flatten().cloned());
                claims.iter().for_each(|claim| record.to_mut().take(claim));
            }
            (revision.target, revision.order) = (target.clone(), record.order);
            (revision.names, revision.main_by_default) = (record.names.clone(), record.main_by_default);
            revision.pinned = record.versions.iter().any(|model| pinned.contains(model));
            if let Some(hub) = &record.hub {
                (revision.pipeline_tag, revision.library_name) =
                    (hub.pipeline_tag.clone(), hub.library_name.clone());
            }
            repository.revisions.push(revision);
        }
        let mut spellings = names.of(id).map(|(_, record)| record.model_id.as_str());
        repository.id = spellings
            .find(|spelling| spelling.eq_ignore_ascii_case(id))
            .unwrap_or(id)
            .to_owned();
        let former = names.former_ids.values().filter(|(_, current)| current == id);
        repository.former_ids = former.map(|(spelling, _)| spelling.clone()).collect();
        (!repository.revisions.is_empty()).then_some(repository)
    }
}
