//! Decides what a pull means in the cluster, and where its files come from. It does no I/O.

use super::failure;
use crate::intake::{model_of, name::MAX_TREE_BYTES};
use mooncake_model_files::{
    Declarations, Entry, hub_revision, is_small, may_be_weights, missing_part, pull_set,
    signature::is_git_path, weight_set,
};
use mooncake_proto::{
    api::{CommitTree, HUB_PROVIDER, ManifestSpec, ModelSpec, NO_ORGANIZATION, TreeFile},
    catalog::{Version, is_commit},
    failure::Code,
    ids::{MAX_MODEL_COMPONENT_BYTES, ModelRef, NodeId},
    manifest::{ManifestFile, SIGNATURE_FILE},
    names::{self, NodeCatalog, abbreviates, hub_commit, short_ref},
    pb::session as pb,
    source::{HubPath, Scheme},
};
use mooncake_state::State;
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// A version in the cluster is preferred to the hub even if it has up to this many bytes that were not requested.
const SPARE_BYTES: u64 = 64 << 20;
/// The most versions of one name that are compared to find a complete one.
const MAX_PARTS: usize = 8;

/// A commit, and what the cluster has of it.
#[derive(Clone)]
pub(super) struct Found {
    state: State,
    pub tree: Arc<CommitTree>,
    /// Whether the hub can supply the commit's files.
    pub is_from_hub: bool,
    /// Whether a version has the revision of the whole commit, although only the hub can confirm that it has every
    /// file.
    pub is_presumed_whole: bool,
    /// Whether the commit's listing is not recorded, so that the commit can only be staged whole.
    pub is_too_large: bool,
    versions: Vec<(ModelRef, BTreeMap<String, u64>)>,
    /// For a node with trusted keys: how many of the commit's files are hidden from it.
    hidden_files: Option<usize>,
    /// A version that was staged with a detached signature, which takes the place of the hub's.
    resigned: Option<(ModelRef, TreeFile)>,
}

/// Where a pull gets its files.
#[derive(Debug, PartialEq)]
pub(super) enum Supply<'a> {
    Cluster(&'a ModelRef),
    Hub(Box<ManifestSpec>),
}

/// The cluster's versions of a repository, as if one node had them all.
fn catalog(state: &State, repo: &str) -> NodeCatalog {
    let mut catalog = NodeCatalog::default();
    catalog.repositories.extend(state.repository(repo));
    let is_meant = |id: &str| match catalog.repositories.first() {
        Some(repository) => repository.is_called(id),
        None => id.eq_ignore_ascii_case(repo),
    };
    let mut versions = Vec::from_iter(
        state
            .model_versions()
            .filter(|(model, _)| is_meant(&model.model_id)),
    );
    versions.sort_by_key(|(_, model_version)| Reverse(model_version.unwanted_since_ms));
    for (model, model_version) in versions {
        let Some(seal) = model_version.seal else { continue };
        // A hub's version counts as `main` only if the recorded names say so.
        let pulled_as = Vec::from_iter((model.provider == HUB_PROVIDER).then(|| model.revision.clone()));
        // If `main` was never requested, as with OCI tags, a pinned version serves as `main`.
        let pins = state
            .pins()
            .filter(|(_, pin)| pulled_as.is_empty() && pin.current.content.model == *model);
        let version = Version {
            model: model.clone(),
            path: Default::default(),
            intact: true,
            commit: names::version_id(model, &seal.root),
            pins: pins.map(|(name, _)| name.clone()).collect(),
            pulled_as,
        };
        catalog.versions.push(names::Entry::new(version, false));
    }
    catalog
}

/// Makes name resolution skip versions that are only parts of an earlier one, such as its tokenizer. Unlike the subsets
/// of a hub commit, they cannot be completed.
fn skip_parts(state: &State, catalog: &mut NodeCatalog, repo: &str, revision: &str) {
    let mut later = Vec::<(usize, Vec<_>)>::new();
    while later.len() < MAX_PARTS {
        let found = catalog
            .names(repo)
            .loadable()
            .resolve(revision)
            .map(|commit| commit.versions[0]);
        let found = found.filter(|entry| !entry.lacks_weights && entry.model.provider != HUB_PROVIDER);
        let Some(at) = found.and_then(|found| catalog.versions.iter().position(|entry| entry == found))
        else {
            break;
        };
        let version = state.model_version(&catalog.versions[at].model);
        let manifest = version.and_then(|version| state.manifest(&version.manifest));
        later.push((at, manifest.map_or_default(|manifest| manifest.files)));
        catalog.versions[at].lacks_weights = true;
    }
    fn sizes(files: &[ManifestFile]) -> Vec<(&str, u64)> {
        files.iter().map(|file| (&*file.path, file.size_bytes)).collect()
    }
    for (at, files) in &later {
        let contains = |whole: &&Vec<ManifestFile>| {
            whole.len() > files.len() && {
                let checksums = BTreeMap::from_iter(whole.iter().map(|file| (&file.path, &file.checksum)));
                files
                    .iter()
                    .all(|file| checksums.get(&file.path) == Some(&&file.checksum))
            }
        };
        let whole = later
            .iter()
            .map(|(_, files)| files)
            .find(contains)
            .filter(|_| catalog.versions[*at].pins.is_empty())
            .unwrap_or(files);
        catalog.versions[*at].lacks_weights =
            missing_part(&sizes(files), &sizes(whole), &Declarations::default()).is_some();
    }
}

impl Found {
    /// Resolves the revision from the state. This is slow, because it decodes manifests and a listing.
    pub fn in_cluster(state: State, repo: &str, revision: &str) -> Option<Self> {
        let mut catalog = catalog(&state, repo);
        skip_parts(&state, &mut catalog, repo, revision);
        let names = catalog.names(repo).loadable();
        // Pull-through may have resolved a commit of which nothing is staged.
        let record = names.repository.and_then(|known| {
            let mut commits = known
                .revisions
                .iter()
                .filter(|other| other.available && is_commit(&other.target));
            let named = known.named(short_ref(revision), |_| false);
            named.or_else(|| commits.find(|other| abbreviates(revision, &other.target)))
        });
        let hub_id = record
            .map(|record| record.target.as_str())
            .filter(|target| is_commit(target));
        let staged = names.resolve(hub_id.unwrap_or(revision));
        let mut tree = CommitTree {
            commit: hub_id.or(staged.as_ref().map(|commit| commit.id))?.to_owned(),
            ..Default::default()
        };
        let staged_versions = staged.iter().flat_map(|commit| &commit.versions);
        let mut models = BTreeSet::from_iter(staged_versions.map(|entry| &entry.model));
        let id = names
            .repository
            .map(|known| &known.id)
            .or(models.first().map(|model| &model.model_id));
        tree.repo = id?.clone();
        let stored: Option<CommitTree> = state
            .commit_tree(repo, &tree.commit)
            .and_then(|json| serde_json::from_slice(json).ok());
        // Ignore a listing with masked files, which earlier releases stored.
        let stored = stored.filter(|tree| !tree.files.iter().any(TreeFile::is_masked));
        // Check the source, because a caller may have stored a version under an id that means something else on the
        // hub.
        let is_hub_version = |model: &&ModelRef| {
            let own_source = format!("hf://{}@{}/", model.model_id, tree.commit);
            state
                .origin_source(model)
                .map_or(model.provider == HUB_PROVIDER, |source| {
                    source.starts_with(&own_source)
                })
                && hub_commit(model) == Some(&tree.commit)
        };
        let is_from_hub = stored.is_some() || models.is_empty() || models.iter().any(is_hub_version);
        // A caller's manifest can name a hub's commit, and take the files from a mirror.
        let is_mirrored = |model: &&ModelRef| {
            let source = state.origin_source(model).unwrap_or_default();
            let is_other_repository = Scheme::of(&source) == Some(Scheme::Hub)
                && !["@", "/"]
                    .iter()
                    .any(|end| source.starts_with(&format!("hf://{}{end}", model.model_id)));
            model.provider == HUB_PROVIDER && hub_commit(model) == Some(&tree.commit) && !is_other_repository
        };
        let needs_listing = stored.is_none() && (is_from_hub || models.iter().any(is_mirrored));
        let is_whole = staged.as_ref().is_some_and(names::Commit::is_whole);
        // A download that is still running can also supply other nodes.
        models.extend(state.versions_of_commit(repo, &tree.commit));
        let (mut versions, mut files, mut resigned) = (Vec::new(), BTreeMap::new(), Vec::new());
        for model in models {
            let Some(manifest) = state
                .model_version(model)
                .and_then(|version| state.manifest(&version.manifest))
            else {
                continue;
            };
            let sizes = manifest
                .files
                .iter()
                .map(|file| (file.path.clone(), file.size_bytes));
            versions.push((model.clone(), sizes.collect()));
            for file in manifest.files {
                let file = TreeFile {
                    checksum: file.checksum.to_text(),
                    path: file.path,
                    size_bytes: file.size_bytes,
                };
                if file.path == SIGNATURE_FILE
                    && stored
                        .as_ref()
                        .is_some_and(|hub| hub.file(SIGNATURE_FILE) != Some(&file))
                    && state
                        .model_version(model)
                        .is_some_and(|version| state.is_available(version))
                {
                    resigned.push((manifest.total_size_bytes, (model.clone(), file.clone())));
                }
                files.insert(file.path.clone(), file);
            }
        }
        tree.files = files.into_values().collect();
        let is_storable = || serde_json::to_vec(&tree).is_ok_and(|json| json.len() <= MAX_TREE_BYTES);
        let is_presumed_whole = is_whole && needs_listing && is_storable();
        tree.is_partial = !is_whole || is_presumed_whole;
        if let Some(mut stored) = stored {
            // The repository may have been renamed since.
            stored.repo = tree.repo;
            tree = stored;
        }
        Some(Self {
            tree: Arc::new(tree),
            is_from_hub,
            is_presumed_whole,
            is_too_large: false,
            versions,
            hidden_files: None,
            resigned: resigned
                .into_iter()
                .max_by_key(|(size_bytes, _)| *size_bytes)
                .map(|(_, found)| found),
            state,
        })
    }

    /// A commit whose listing the cluster cannot record.
    pub fn unrecorded(state: State, tree: Arc<CommitTree>) -> Self {
        Self {
            state,
            tree,
            is_from_hub: true,
            is_presumed_whole: false,
            is_too_large: true,
            versions: Vec::new(),
            resigned: None,
            hidden_files: None,
        }
    }

    /// Whether the node has any version of the commit.
    pub fn is_staged_on(&self, node: &NodeId) -> bool {
        self.versions
            .iter()
            .any(|(model, _)| self.state.is_staged(model, node))
    }

    /// Keeps only the versions whose model id is spelled exactly as `repo`, for a node that finds a model only under
    /// the id that it asked for.
    pub fn spelled(mut self, repo: &str) -> Self {
        self.versions.retain(|(model, _)| model.model_id == repo);
        Arc::make_mut(&mut self.tree).repo = repo.to_owned();
        self
    }

    /// Restricts the commit for a node with trusted keys: removes the files that signatures leave out, and the versions
    /// that the node would refuse.
    pub fn signed_only(mut self) -> Self {
        let tree = Arc::make_mut(&mut self.tree);
        let (unsigned, all) = (BTreeSet::from_iter(&tree.unsigned), tree.files.len());
        let is_unsigned = |path: &String| is_git_path(path) || unsigned.contains(path);
        tree.files.retain(|file| !is_unsigned(&file.path));
        // Without the hub there is no other supply, and the node's refusal is a clearer error than a missing file.
        self.versions.retain(|(_, has)| {
            !self.is_from_hub || (has.contains_key(SIGNATURE_FILE) && !has.keys().any(is_unsigned))
        });
        self.hidden_files = Some(all - tree.files.len());
        self
    }

    /// Where a file, or the whole commit, can come from: stored versions or the hub, in the order in which to try them.
    pub fn supplies(&self, path: Option<&str>) -> Vec<Supply<'_>> {
        if let Some((model, has, _)) = self.resigned()
            && path.is_some_and(|path| {
                path == SIGNATURE_FILE || (self.hidden_files.is_some() && has.contains_key(path))
            })
        {
            let mut supplies = self.unchanged_supplies(path);
            supplies.retain(|other| matches!(other, Supply::Hub(_)));
            supplies.insert(0, Supply::Cluster(model));
            return supplies;
        }
        self.unchanged_supplies(path)
    }

    fn resigned(&self) -> Option<(&ModelRef, &BTreeMap<String, u64>, &TreeFile)> {
        let (model, signature) = self.resigned.as_ref()?;
        let (_, has) = self.versions.iter().find(|(other, _)| other == model)?;
        Some((model, has, signature))
    }

    /// The commit's files as pulls supply them, with a detached signature in place of the hub's.
    pub fn listing(&self) -> CommitTree {
        let mut tree = CommitTree::clone(&self.tree);
        if let Some((_, has, signature)) = self.resigned() {
            // A node with trusted keys would refuse the other files, which come with the hub's signature.
            let sizes = Vec::from_iter(has.iter().map(|(path, size)| (&**path, *size)));
            let is_all = self.hidden_files.is_some()
                && missing_part(&sizes, &self.tree.sizes(), &Declarations::default()).is_none();
            tree.files
                .retain(|file| file.path != SIGNATURE_FILE && (!is_all || has.contains_key(&file.path)));
            let at = tree.files.partition_point(|file| *file.path < *SIGNATURE_FILE);
            tree.files.insert(at, signature.clone());
            // Mark the listing as partial, so that nodes do not store it.
            tree.is_partial = true;
        }
        tree
    }

    /// Like [`Self::supplies`], but for the commit as the hub has it, without preferring a detached signature.
    fn unchanged_supplies(&self, path: Option<&str>) -> Vec<Supply<'_>> {
        let sizes = self.tree.sizes();
        let wanted = match path {
            Some(path) if self.tree.file(path).is_none() => return Vec::new(),
            Some(path) => pull_set(&sizes, path),
            None => vec![true; sizes.len()],
        };
        let is_signature = |file: &TreeFile| self.hidden_files.is_some() && file.path == SIGNATURE_FILE;
        // The node would serve the hub's signature in place of the detached one that is listed.
        let is_replaced = |file: &TreeFile| {
            self.resigned.is_some()
                && file.path == SIGNATURE_FILE
                && path.is_some_and(|path| path != SIGNATURE_FILE)
        };
        let files = self.tree.files.iter().zip(wanted);
        let files = files.filter(|(file, wanted)| (*wanted && !is_replaced(file)) || is_signature(file));
        let files = Vec::from_iter(files.map(|(file, _)| file));
        let is_supplied = |model| {
            let version = self.state.model_version(model);
            version.is_some_and(|version| self.state.is_available(version) || version.acquiring.is_some())
        };
        let candidates = self.versions.iter().filter(|(model, has)| {
            path.map_or_else(
                || sizes.iter().all(|(path, _)| has.contains_key(*path)),
                |path| has.contains_key(path),
            ) && (is_supplied(model) || !self.is_from_hub || self.tree.is_partial)
        });
        let smallest = candidates.min_by_key(|(_, has)| has.values().sum::<u64>());
        let mut supplies = Vec::from_iter(smallest.map(|(model, _)| Supply::Cluster(model)));
        if self.is_from_hub && !self.tree.is_partial {
            let needed_bytes = files.iter().map(|file| file.size_bytes).sum();
            let at = usize::from(smallest.is_some_and(|(model, has)| is_worth_it(model, has, needed_bytes)));
            supplies.insert(at, Supply::Hub(Box::new(self.manifest(&files))));
        }
        supplies
    }

    /// The listing to serve while the hub is down: only the files that the cluster has, so that downloading every
    /// listed file works. `None` if the cluster has all files, or no whole model. GGUF quantizations do not count as a
    /// model, because an engine would mistake the one that is left for the one that it wants.
    pub fn outage_tree(&self) -> Option<CommitTree> {
        let available = Vec::from_iter(self.versions.iter().filter(|(model, _)| {
            let version = self.state.model_version(model);
            version.is_some_and(|version| self.state.is_available(version))
        }));
        let mut tree = self.listing();
        tree.files
            .retain(|file| available.iter().any(|(_, has)| has.contains_key(&file.path)));
        tree.is_partial = true;
        let is_weights =
            |file: &TreeFile| may_be_weights(&file.path, file.size_bytes) && !file.path.ends_with(".gguf");
        let is_model = tree.files.iter().any(is_weights)
            && missing_part(&tree.sizes(), &self.tree.sizes(), &Declarations::default()).is_none();
        (tree.files.len() < self.tree.files.len() && is_model).then_some(tree)
    }

    /// The source whose listing shows most cheaply that the hub has this commit.
    pub fn probe(&self) -> Option<String> {
        let smallest = self.tree.files.iter().min_by_key(|file| file.size_bytes)?;
        self.manifest(&[smallest]).files?.pop()?.download_url
    }

    /// A small file to stage before the hub is asked for these weights, unless the node has it.
    pub fn small_file_before(&self, path: &str, node: &NodeId) -> Option<&str> {
        let file = self.tree.file(path)?;
        let small = self
            .tree
            .files
            .iter()
            .filter(|file| is_small(&file.path, file.size_bytes));
        let small = small.min_by_key(|file| (file.path.contains('/'), file.size_bytes));
        let small = small.filter(|_| may_be_weights(path, file.size_bytes))?;
        let has_it = |(model, has): &(_, BTreeMap<_, _>)| {
            has.contains_key(&small.path) && self.state.is_staged(model, node)
        };
        let supplies = self.supplies(Some(path));
        let is_needed = matches!(supplies.first(), Some(Supply::Hub(_)))
            && supplies != self.supplies(Some(&small.path))
            && !self.versions.iter().any(has_it);
        is_needed.then_some(&small.path)
    }

    /// The version that a listing of the same files would give.
    fn manifest(&self, files: &[&TreeFile]) -> ManifestSpec {
        let tree = &self.tree;
        let base = source(&tree.repo, &tree.commit)
            .ok()
            .and_then(|source| url::Url::parse(&source).ok());
        let entry = |file: &&TreeFile| Entry {
            path: file.path.clone(),
            size_bytes: file.size_bytes,
            checksum: Some(file.checksum.clone()),
            url: base.clone().map_or_default(|mut url| {
                if let Ok(mut segments) = url.path_segments_mut() {
                    segments.extend(file.path.split('/'));
                }
                url.into()
            }),
        };
        let entries = Vec::from_iter(files.iter().map(entry));
        // If a caller's manifest has taken the commit's name for fewer files, all of them are named like a subset.
        let is_taken = self
            .state
            .versions_of_commit(&tree.repo, &tree.commit)
            .any(|model| {
                let version = self.state.model_version(model);
                model.revision == tree.commit && version.is_some_and(|it| it.files < entries.len() as u64)
            });
        let commit_files = tree.files.len() + self.hidden_files.unwrap_or(0) + usize::from(is_taken);
        let name = ModelSpec {
            model_id: Some(tree.repo.clone()),
            revision: Some(hub_revision(&tree.commit, commit_files, &entries)),
            format: None,
            provider: Some(HUB_PROVIDER.into()),
        };
        mooncake_model_files::manifest(&ModelSpec::default(), name, entries, None)
    }
}

/// Whether to replicate a version that may have more files than are needed. That is worth it if the excess is small, or
/// if it is the model's only set of weights, which an engine asks for next.
fn is_worth_it(model: &ModelRef, files: &BTreeMap<String, u64>, needed_bytes: u64) -> bool {
    let large = files
        .iter()
        .filter(|(path, size_bytes)| may_be_weights(path, **size_bytes));
    let sets = BTreeSet::from_iter(large.map(|(path, _)| weight_set(path)));
    files.values().sum::<u64>() <= needed_bytes.saturating_add(SPARE_BYTES)
        || (sets.len() == 1 && model.format != "gguf")
}

/// Builds the tree from the manifest, for a listing whose own tree is partial.
pub(super) fn tree_of(manifest: ManifestSpec) -> CommitTree {
    let (model, mut tree) = (model_of(&manifest), CommitTree::default());
    tree.commit = hub_commit(&model).unwrap_or_default().to_owned();
    tree.repo = model.model_id;
    let files = manifest.files.into_iter().flatten();
    tree.files = files
        .filter_map(|file| {
            Some(TreeFile {
                path: file.path?,
                size_bytes: file.size_bytes?,
                checksum: file.checksum?,
            })
        })
        .collect();
    tree
}

pub(super) fn source(repo: &str, revision: &str) -> Result<String, pb::Failure> {
    let (org, name) = repo.split_once('/').unwrap_or((NO_ORGANIZATION, repo));
    match HubPath::new(org, name, revision.into(), String::new()) {
        Ok(hub) if repo.len().max(revision.len()) <= MAX_MODEL_COMPONENT_BYTES => Ok(hub.url().into()),
        _ => Err(failure(
            Code::InvalidRequest,
            "expected a repository such as org/name, and a branch, tag or commit",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pull_accepts_the_same_branch_names_as_a_job() {
        assert_eq!(source("org/m", "step=1000").unwrap(), "hf://org/m@step=1000");
        assert_eq!(source("gpt2", "refs/pr/1").unwrap(), "hf://-/gpt2@refs%2Fpr%2F1");
        for (repo, revision) in [
            ("a/b/c", "main"),
            ("org/m", "../x"),
            ("org/m", ""),
            ("org/m@x", "main"),
        ] {
            assert!(source(repo, revision).is_err(), "{repo} {revision}");
        }
    }

    #[test]
    fn stored_version_is_preferred_to_the_hub_unless_it_has_other_large_weights() {
        const GB: u64 = 1 << 30;
        let is_first = |format: &str, weights: &[&str], needed_bytes| {
            let mut model = model_of(&ManifestSpec::default());
            model.format = format.into();
            let files = weights.iter().map(|path| (path.to_string(), GB));
            is_worth_it(
                &model,
                &files.chain([("config.json".into(), 2)]).collect(),
                needed_bytes,
            )
        };
        let shards = ["m-00001-of-00002.safetensors", "m-00002-of-00002.safetensors"];
        assert!(is_first("safetensors", &shards, 2));
        assert!(is_first("gguf", &["Q4.gguf"], GB));
        assert!(!is_first("gguf", &["Q4.gguf"], 2));
        assert!(!is_first("gguf", &["Q4.gguf", "Q8.gguf"], GB));
    }
}
