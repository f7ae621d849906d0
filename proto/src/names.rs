//! Name resolution, shared by the hub endpoint, the hub cache, `wait` and the leader. It does no I/O.
//!
//! A **repository** is a model id, in any letter case or under a former id. A **commit** is what an engine loads: a hub
//! commit with all of its staged subsets, or one other model version. The cluster records each request for a commit by
//! a branch or tag, and the latest request whose commit is available decides what that name means.

#[cfg(test)]
mod tests;

pub use crate::pb::session::{Repository, Revision};

use crate::{
    api::HUB_PROVIDER,
    catalog::{MAIN, SHA1_ID_DIGITS, Version, is_commit},
    digest::Digest,
    ids::ModelRef,
};
use serde::{Deserialize, Serialize};
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

/// The minimum length of an abbreviated commit id.
const MIN_PREFIX_DIGITS: usize = 7;
const FINGERPRINT_DIGITS: usize = 12;
/// The request sequence number given to a version that has no recorded request, once it has moved between nodes. It is
/// lower than that of every real request.
pub const MOVED_ORDER: u64 = 1;
/// The formats in order of preference. If a commit has several subsets, `wait` prints the one with the earliest format.
const PREFERRED_FORMATS: [&str; 3] = ["safetensors", "pytorch", "gguf"];

/// The hub commit of a version. Its revision is that id or, for a subset that was listed on a hub, `COMMIT-FINGERPRINT`.
pub fn hub_commit(model: &ModelRef) -> Option<&str> {
    let commit = match model.revision.split_once('-') {
        Some((commit, rest)) if model.provider == HUB_PROVIDER && is_fingerprint(rest) => commit,
        _ => &model.revision,
    };
    is_commit_of(model, commit).then_some(commit)
}

/// Whether `text`, which is the version's revision or its start, is a commit id. If the provider is not the hub, 64
/// digits are a registry's digest instead.
fn is_commit_of(model: &ModelRef, text: &str) -> bool {
    is_commit(text) && (text.len() == SHA1_ID_DIGITS || model.provider == HUB_PROVIDER)
}

/// Whether the version has only some files of a hub commit.
pub fn is_subset(model: &ModelRef) -> bool {
    hub_commit(model).is_some_and(|commit| commit != model.revision)
}

/// Identifies the version's commit within its repository, also before the version is sealed.
pub fn target(model: &ModelRef) -> String {
    hub_commit(model).map_or_else(|| model.to_string(), str::to_owned)
}

/// The id under which a sealed version is served on its own: its revision if that is a commit id, and otherwise the
/// first 40 hex digits of its root digest.
pub fn version_id(model: &ModelRef, root: &Digest) -> String {
    match is_commit_of(model, &model.revision) {
        true => model.revision.clone(),
        false => root.to_string()[..SHA1_ID_DIGITS].to_owned(),
    }
}

/// The id of the commit that a sealed version belongs to.
pub fn commit_id(model: &ModelRef, root: &Digest) -> String {
    hub_commit(model).map_or_else(|| version_id(model, root), str::to_owned)
}

/// A version as people name it: `org/name@v3 (82748cf)` if it was requested by the branch or tag `name`, and otherwise
/// `org/name@82748cf`. [`Reading::all`] accepts both.
pub fn label(model: &ModelRef, name: Option<&str>) -> String {
    let (id, revision) = (&model.model_id, &model.revision);
    let short = match (
        hub_commit(model).or(artifact_digest(revision)),
        revision.split_once('-'),
    ) {
        (Some(commit), Some((_, fingerprint))) => format!("{commit:.7}-{fingerprint:.4}"),
        (Some(commit), None) => format!("{commit:.7}"),
        (None, _) => revision.clone(),
    };
    match name.filter(|_| is_short_commit(&short)) {
        Some(name) => format!("{id}@{name} ({short})"),
        None => format!("{id}@{short}"),
    }
}

/// The digest in the revision of an OCI artifact, or of a subset of one.
pub fn artifact_digest(revision: &str) -> Option<&str> {
    let (digest, fingerprint) = revision.split_once('-').unzip();
    let is_digest = |text: &&str| text.len() == 64 && is_short_commit(text);
    Some(digest.unwrap_or(revision))
        .filter(is_digest)
        .filter(|_| fingerprint.is_none_or(is_fingerprint))
}

/// Whether `text` has the form of a revision that is derived from files.
pub fn is_fingerprint(text: &str) -> bool {
    text.len() == FINGERPRINT_DIGITS && text.bytes().all(|b| b.is_ascii_hexdigit())
}

/// The branch or tag in a source as it was typed: `hf://ID[@NAME]`, `model://ID@NAME` or a [`label`].
pub fn typed_name<'a>(source: &'a str, model: &ModelRef) -> Option<&'a str> {
    let (scheme, rest) = source
        .trim()
        .split_once("://")
        .unwrap_or(("model", source.trim()));
    let name = match (scheme, rest.split_once('@')) {
        ("hf", None) => MAIN,
        ("hf", Some((_, name))) if !name.starts_with("refs/") => name.split('/').next()?,
        ("hf" | "model", Some((_, name))) if !rest.starts_with('/') => name.split([' ', '?']).next()?,
        _ => return None,
    };
    let start = name.split('-').next()?;
    let is_id = start.bytes().all(|b| b.is_ascii_hexdigit())
        && (start.len() >= MIN_PREFIX_DIGITS || model.revision.starts_with(start));
    (!is_id && name != model.revision).then_some(name)
}

fn is_short_commit(text: &str) -> bool {
    text.len() >= MIN_PREFIX_DIGITS && text.bytes().all(|b| b.is_ascii_hexdigit() || b == b'-')
}

/// Removes the optional `refs/heads/` or `refs/tags/` prefix from a branch or tag.
pub fn short_ref(name: &str) -> &str {
    let short = name
        .strip_prefix("refs/heads/")
        .or(name.strip_prefix("refs/tags/"));
    short.unwrap_or(name)
}

/// Whether `text` is the commit id or an abbreviation of it.
pub fn abbreviates(text: &str, commit: &str) -> bool {
    let start = commit.get(..text.len());
    text.len() >= MIN_PREFIX_DIGITS && start.is_some_and(|start| start.eq_ignore_ascii_case(text))
}

impl Repository {
    /// Whether `id` is the repository's current or former id, in any letter case.
    pub fn is_called(&self, id: &str) -> bool {
        let mut ids = self.former_ids.iter().chain([&self.id]);
        ids.any(|known| known.eq_ignore_ascii_case(id))
    }

    /// The record of a [`target`].
    pub fn revision(&self, target: &str) -> Option<&Revision> {
        self.revisions.iter().find(|revision| revision.target == target)
    }

    /// Every branch and tag that was requested.
    pub fn names(&self) -> BTreeSet<&str> {
        let names = self.revisions.iter().flat_map(|revision| revision.names.keys());
        names.map(String::as_str).collect()
    }

    /// Removes the branches and tags that refer to this version. It also lowers each commit's request sequence number
    /// to at most [`MOVED_ORDER`], so that [`keep_forgotten`] restores the names that each node already has.
    pub fn withdraw_names(&mut self, model: &ModelRef) {
        let target = target(model);
        let means_it = |name: &&str| self.named(name, |_| true).is_some_and(|it| it.target == target);
        let withdrawn = Vec::from_iter(self.names().into_iter().filter(means_it).map(str::to_owned));
        for revision in &mut self.revisions {
            revision.names.retain(|name, _| !withdrawn.contains(name));
            revision.order = revision.order.min(MOVED_ORDER);
        }
    }

    /// The commit that a branch or tag refers to. A commit for which `is_here` returns true counts as available, even
    /// if its record does not say so yet.
    pub fn named(&self, name: &str, is_here: impl Fn(&str) -> bool) -> Option<&Revision> {
        let requested = self.revisions.iter().filter(|revision| {
            revision.names.contains_key(name) && (revision.available || is_here(&revision.target))
        });
        let order = |revision: &&Revision| revision.names[name];
        let latest = requested.clone().max_by_key(order)?;
        // If the latest commit has `main` only because its job named no branch, a pinned commit keeps `main` instead.
        let yields = name == MAIN && latest.main_by_default;
        let pinned = requested.filter(|revision| yields && revision.pinned);
        pinned.max_by_key(order).or(Some(latest))
    }
}

/// Adds to the leader's names (`current`) those that a node knew for its `models` (`earlier`) and that the cluster has
/// lost, as after a restore.
pub fn keep_forgotten<'a>(
    current: &mut Vec<Repository>,
    earlier: &[Repository],
    models: impl Iterator<Item = &'a ModelRef>,
) {
    fn index(repositories: &[Repository]) -> BTreeMap<String, usize> {
        let ids = repositories.iter().enumerate().flat_map(|(at, known)| {
            let ids = known.former_ids.iter().chain([&known.id]);
            ids.map(move |id| (id.to_ascii_lowercase(), at))
        });
        ids.collect()
    }
    let (in_earlier, mut in_current) = (index(earlier), index(current));
    for model in models {
        let (id, target) = (model.model_id.to_ascii_lowercase(), target(model));
        let known = in_earlier.get(&id).map(|at| &earlier[*at]);
        let Some((known, record)) = known.and_then(|known| Some((known, known.revision(&target)?))) else {
            continue;
        };
        let at = in_current.get(&id).copied();
        let repository = at.map(|at| &current[at]);
        let is_requested = |record: &Revision| record.order > MOVED_ORDER;
        if repository.is_some_and(|other| other.revision(&target).is_some_and(is_requested)) {
            continue;
        }
        let mut record = record.clone();
        record.names.retain(|name, _| {
            known
                .named(name, |_| false)
                .is_some_and(|named| named.target == target)
                && repository.is_none_or(|other| other.named(name, |_| false).is_none())
        });
        record.names.values_mut().for_each(|order| *order = 0);
        (record.order, record.pinned) = (record.order.min(MOVED_ORDER), false);
        let at = *in_current.entry(id).or_insert_with(|| {
            current.push(Repository {
                id: model.model_id.clone(),
                ..Repository::default()
            });
            current.len() - 1
        });
        let revisions = &mut current[at].revisions;
        match revisions.iter_mut().find(|other| other.target == target) {
            Some(other) => other.names.append(&mut record.names),
            None => revisions.push(record),
        }
    }
}

/// A node's published models, and the cluster's names for them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct NodeCatalog {
    /// The store root as the node sees it.
    pub root: String,
    /// The published versions: pinned versions first, and then the most recently arrived.
    pub versions: Vec<Entry>,
    /// The repositories' names, as the leader last sent them.
    #[serde(default)]
    pub repositories: Vec<Repository>,
    /// What the engines of each pin wait for before they reload, for the pins whose engines may have to wait.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub reload_gates: Vec<crate::api::ReloadGate>,
    /// The pins that apply to this node and have no link yet, with the version that each waits for.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub unlinked_pins: BTreeMap<String, ModelRef>,
    /// A number that changes whenever the catalog does. Pass it as `since` to wait for a change. It is absent in the
    /// catalog file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<u64>,
}

/// One published model version.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Entry {
    /// The version's name and directory.
    #[serde(flatten)]
    pub version: Version,
    /// Whether the version has no weights, or some of its commit's weights are missing on this node.
    #[serde(default)]
    pub lacks_weights: bool,
    /// What the version's commit lacks on this node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub missing: Option<String>,
    /// The directory that combines the version's files with those of its commit's other subsets, relative to the root.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub commit_path: Option<std::path::PathBuf>,
    /// Whether the version needs the other subsets, so that only `commit_path` holds a whole model.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub needs_others: bool,
    /// Whether the version has a hub commit's id as its revision but came from a caller's manifest, while the node also
    /// has the hub's own files of that commit as another version.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_displaced: bool,
}

impl std::ops::Deref for Entry {
    type Target = Version;

    fn deref(&self) -> &Version {
        &self.version
    }
}

impl Entry {
    /// Creates an entry whose other fields have their defaults.
    pub fn new(version: Version, lacks_weights: bool) -> Self {
        Self {
            version,
            lacks_weights,
            missing: None,
            commit_path: None,
            needs_others: false,
            is_displaced: false,
        }
    }

    /// Whether it has only some files of a hub commit.
    pub fn is_subset(&self) -> bool {
        is_subset(&self.model)
    }

    /// Whether the version is here only because of pull-through, and not because someone chose it.
    pub fn is_pulled(&self) -> bool {
        !self.pulled_as.is_empty() && self.pins.is_empty()
    }

    /// Whether the version is a pulled subset without weights, so that no engine can load it yet.
    pub fn awaits_weights(&self) -> bool {
        self.is_pulled() && self.is_subset() && self.lacks_weights
    }

    /// The id of its commit. A subset is also served alone, under [`Version::commit`].
    pub fn commit_id(&self) -> &str {
        hub_commit(&self.model).unwrap_or(&self.commit)
    }
}

/// What a name resolves to on one node.
#[derive(Clone, Debug)]
pub struct Commit<'a> {
    /// The commit id, as 40 or 64 hex digits.
    pub id: &'a str,
    /// The versions that hold its files, the most useful first. Never empty.
    pub versions: Vec<&'a Entry>,
    /// Whether this is a substitute: the node lacks the commit that the name refers to in the cluster, or the cluster
    /// has no commit for the name yet.
    pub is_fallback: bool,
    /// The cluster's record of the commit.
    pub record: Option<&'a Revision>,
}

impl Commit<'_> {
    /// Whether one version holds the whole commit, so that no file can be added under this id.
    pub fn is_whole(&self) -> bool {
        self.versions.iter().any(|entry| entry.commit == self.id)
    }

    /// Whether every version of the commit on this node lacks weights, so that no engine can load it.
    pub fn lacks_weights(&self) -> bool {
        self.versions.iter().all(|entry| entry.lacks_weights)
    }
}

/// The versions and names of one repository on one node.
pub struct Names<'a> {
    /// The cluster's record of the repository.
    pub repository: Option<&'a Repository>,
    /// The repository's versions in the catalog's order, each with its [`target`].
    versions: Vec<(&'a Entry, String)>,
    prefers_weights: bool,
}

impl NodeCatalog {
    /// The version that a pin's link points to.
    pub fn pin(&self, name: &str) -> Option<&Entry> {
        let mut versions = self.versions.iter();
        versions.find(|entry| entry.pins.iter().any(|pin| pin == name))
    }

    /// What the pin's engines wait for, if anything.
    pub fn reload_gate(&self, pin: &str) -> Option<&crate::api::ReloadGate> {
        self.reload_gates.iter().find(|gate| gate.pin == pin)
    }

    /// The repository with this id.
    pub fn names(&self, id: &str) -> Names<'_> {
        let repository = self.repositories.iter().find(|known| known.is_called(id));
        let versions = self.versions.iter().filter(|entry| match repository {
            Some(repository) => repository.is_called(&entry.model.model_id),
            None => entry.model.model_id.eq_ignore_ascii_case(id),
        });
        Names {
            repository,
            versions: versions.map(|entry| (entry, target(&entry.model))).collect(),
            prefers_weights: false,
        }
    }

    /// The versions that a branch or tag refers to but that lack weights, so that this node serves an earlier one
    /// instead.
    pub fn passed_over(&self) -> Vec<ModelRef> {
        let parts = self
            .versions
            .iter()
            .filter(|entry| entry.lacks_weights && !entry.awaits_weights());
        let is_passed_over = |entry: &&Entry| {
            let (names, loadable) = (
                self.names(&entry.model.model_id),
                self.names(&entry.model.model_id).loadable(),
            );
            names.refs().into_iter().any(|name| {
                names
                    .resolve(name)
                    .is_some_and(|named| !named.is_fallback && named.id == entry.commit_id())
                    && loadable
                        .resolve(name)
                        .is_some_and(|served| served.id != entry.commit_id())
            })
        };
        parts
            .filter(is_passed_over)
            .map(|entry| entry.model.clone())
            .collect()
    }

    /// The version whose directory a user means by `text`: a pin, or any of the [`Reading`]s.
    pub fn locate(&self, text: &str) -> Option<&Entry> {
        Some(self.locate_all(text)?[0])
    }

    /// The result of [`Self::locate`], followed by the other subsets of its commit if `text` means that commit.
    pub fn locate_all(&self, text: &str) -> Option<Vec<&Entry>> {
        // Do not fall back to a model that has the pin's name: it may be a version that the pin holds back or has
        // rejected.
        if self.unlinked_pins.contains_key(text) {
            return None;
        }
        self.pin(text).map(|entry| vec![entry]).or_else(|| {
            Reading::all(text).into_iter().find_map(|reading| {
                let mut names = self.names(reading.id).loadable();
                names.versions.retain(|(entry, _)| reading.fits(&entry.model));
                Some(names.resolve(reading.revision.unwrap_or(MAIN))?.versions)
            })
        })
    }
}

impl<'a> Names<'a> {
    /// Drops the pulled versions that have no weights yet. A name whose commit has no weights on this node then
    /// resolves to an earlier commit.
    pub fn loadable(mut self) -> Self {
        self.prefers_weights = true;
        let whole = self.versions.iter().filter(|(entry, _)| !entry.lacks_weights);
        let whole = BTreeSet::from_iter(whole.map(|(_, target)| target.clone()));
        self.versions
            .retain(|(entry, target)| !entry.awaits_weights() || whole.contains(target));
        self
    }

    /// The repository's versions on this node.
    pub fn versions(&self) -> impl Iterator<Item = &'a Entry> {
        self.versions.iter().map(|(entry, _)| *entry)
    }

    /// The branches and tags that may resolve on this node.
    pub fn refs(&self) -> BTreeSet<&'a str> {
        let mut names = self.repository.map(Repository::names).unwrap_or_default();
        let pulled = self.versions().flat_map(|entry| &entry.version.pulled_as);
        names.extend(pulled.map(String::as_str).filter(|name| !is_commit(name)));
        names.insert(MAIN);
        names
    }

    /// Resolves a branch, a tag, a version's revision, or a commit id that may be abbreviated.
    pub fn resolve(&self, revision: &str) -> Option<Commit<'a>> {
        let name = short_ref(revision);
        let is_here = |wanted: &str| self.versions.iter().any(|(_, target)| target == wanted);
        let named = self.repository.and_then(|known| known.named(name, is_here));
        let found = match named {
            Some(record) => self.commit(&record.target).or_else(|| self.guess(name, true)),
            None if name == MAIN => self.guess(name, false),
            None => self.by_id(revision).or_else(|| self.guess(name, false)),
        }?;
        let is_passed_over = self.prefers_weights && found.lacks_weights();
        is_passed_over
            .then(|| self.earlier_with_weights(name))
            .flatten()
            .or(Some(found))
    }

    fn earlier_with_weights(&self, name: &str) -> Option<Commit<'a>> {
        let had_name = |(entry, target): &&(&Entry, String)| {
            let record = self.record(target);
            !entry.lacks_weights
                && record.is_none_or(|record| record.order == 0 || record.names.contains_key(name))
        };
        let earlier = Self {
            versions: self.versions.iter().filter(had_name).cloned().collect(),
            ..*self
        };
        let commit = self.commit(&target(&earlier.guess(name, true)?.versions[0].model))?;
        Some(Commit {
            is_fallback: true,
            ..commit
        })
    }

    fn record(&self, target: &str) -> Option<&'a Revision> {
        self.repository?.revision(target)
    }

    fn commit(&self, wanted: &str) -> Option<Commit<'a>> {
        let versions = self.versions.iter().filter(|(_, target)| target == wanted);
        let mut versions = Vec::from_iter(versions.map(|(entry, _)| *entry));
        versions.sort_by_key(|entry| {
            (
                entry.lacks_weights,
                entry.pins.is_empty(),
                entry.is_displaced,
                entry.needs_others,
                entry.is_subset(),
                entry.is_pulled(),
                PREFERRED_FORMATS.map(|format| entry.model.format != format),
            )
        });
        Some(Commit {
            id: versions.first().copied()?.commit_id(),
            versions,
            is_fallback: false,
            record: self.record(wanted),
        })
    }

    fn by_id(&self, text: &str) -> Option<Commit<'a>> {
        let alone = |(entry, target): &(&'a Entry, String)| Commit {
            id: &entry.version.commit,
            versions: vec![entry],
            is_fallback: false,
            record: self.record(target),
        };
        // Different formats of one revision count as different commits, so take the most recently requested one.
        let exact = self
            .versions
            .iter()
            .filter(|(entry, _)| entry.model.revision == text);
        let latest = exact.min_by_key(|(_, target)| Reverse(self.record(target).map(|record| record.order)));
        if let Some(version) = latest.filter(|(entry, _)| !is_commit_of(&entry.model, text)) {
            return Some(alone(version));
        }
        let mut matches = self.versions.iter().filter_map(|version @ (entry, target)| {
            if abbreviates(text, entry.commit_id()) {
                return self.commit(target);
            }
            let revision = &entry.model.revision;
            let is_meant = abbreviates(text, &entry.commit)
                || abbreviates_subset(text, revision)
                || (artifact_digest(revision) == Some(revision) && abbreviates(text, revision));
            is_meant.then(|| alone(version))
        });
        if let Some(first) = matches.next() {
            return matches.all(|other| other.id == first.id).then_some(first);
        }
        // A revision that the caller chose, such as `COMMIT-text`, matches the commit if no other version does.
        let mut variants = self.versions.iter().filter_map(|version| {
            let model = &version.0.version.model;
            let (id, _) = model.revision.split_once('-')?;
            (is_commit_of(model, id) && abbreviates(text, id)).then(|| Commit { id, ..alone(version) })
        });
        variants.next().filter(|_| variants.next().is_none())
    }

    /// The best substitute for a name whose commit the node lacks (`is_named`), or of which the cluster has no record.
    fn guess(&self, name: &str, is_named: bool) -> Option<Commit<'a>> {
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        enum Claim {
            /// The version was staged under another name, but can substitute for `main`.
            Other,
            /// Only this node knows that the version has the name, because an earlier release stored it.
            Local,
            Cluster,
        }
        let candidates = self.versions.iter().filter_map(|(entry, target)| {
            let record = self.record(target);
            let order = record.map_or(0, |record| record.order);
            let was_pulled = entry.pulled_as.iter().any(|pulled| pulled == name);
            let (claim, order) = match record.and_then(|record| record.names.get(name)) {
                Some(order) => (Claim::Cluster, *order),
                None if was_pulled || (order == 0 && name == MAIN && entry.can_be_main()) => {
                    (Claim::Local, 0)
                }
                None if name == MAIN && !entry.is_pulled() => (Claim::Other, order),
                None => return None,
            };
            let is_pinned = name == MAIN && !entry.pins.is_empty();
            let goes_first = is_pinned && (is_named || claim > Claim::Other);
            Some(((goes_first, claim, is_pinned, order), target))
        });
        let ((_, claim, ..), target) = candidates.min_by_key(|(rank, _)| Reverse(*rank))?;
        Some(Commit {
            is_fallback: is_named || claim == Claim::Other,
            ..self.commit(target)?
        })
    }
}

/// Whether `text` is how the web page shortens the revision of a subset: the start of each of its two parts.
pub fn abbreviates_subset(text: &str, revision: &str) -> bool {
    let parts = text.split_once('-').zip(revision.split_once('-'));
    parts.is_some_and(|((start, rest), (commit, fingerprint))| {
        is_commit(commit) && abbreviates(start, commit) && fingerprint.starts_with(rest)
    })
}

/// One way to parse a model's name: `[PROVIDER/|hf://]ID[@REVISION][ (FORMAT)]`, or with ` (PROVIDER, FORMAT)`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct Reading<'a> {
    pub id: &'a str,
    pub revision: Option<&'a str>,
    pub provider: Option<&'a str>,
    pub format: Option<&'a str>,
}

impl<'a> Reading<'a> {
    /// Every way to parse `text`, the most literal first. There can be several, because ids and revisions may contain
    /// the separators.
    pub fn all(text: &'a str) -> Vec<Self> {
        let whole = Self {
            id: crate::source::hub_name(text).unwrap_or(text),
            ..Self::default()
        };
        let mut bases = vec![whole];
        let label = whole.id.strip_suffix(')').and_then(|rest| rest.rsplit_once(" ("));
        if let Some((id, details)) = label {
            let (provider, format) = details.split_once(", ").unzip();
            bases.push(Self {
                id,
                provider,
                format: format.or(Some(details)),
                ..whole
            });
        }
        let mut readings = Vec::new();
        for base in bases {
            let prefixed = base
                .id
                .split_once('/')
                .filter(|_| base.provider.is_none() && whole.id == text);
            let prefixed = prefixed.map(|(provider, id)| Self {
                id,
                provider: Some(provider),
                ..base
            });
            for base in [base].into_iter().chain(prefixed) {
                readings.extend(base.id.rmatch_indices('@').map(|(at, _)| Self {
                    id: &base.id[..at],
                    revision: Some(&base.id[at + 1..]),
                    ..base
                }));
                readings.push(base);
            }
        }
        // In a label such as `org/name@v3 (82748cf)`, use the commit, because the branch or tag may have moved.
        if let Some((named, commit)) = label.filter(|(_, commit)| is_short_commit(commit)) {
            readings.extend(named.rmatch_indices('@').map(|(at, _)| Self {
                id: &named[..at],
                revision: Some(commit),
                ..whole
            }));
        }
        readings
    }

    /// Whether the provider and format match, as far as they were given.
    pub fn fits(&self, model: &ModelRef) -> bool {
        self.provider.is_none_or(|provider| provider == model.provider)
            && self.format.is_none_or(|format| format == model.format)
    }
}
