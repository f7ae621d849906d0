//! Decides whether the versions of each commit together form a model, and merges them into one directory if no single
//! version has all files.
//!
//! That directory, `ROOT/.commits/ID`, holds symbolic links. It stays for as long as any of the versions does, because an
//! engine may be loading from it.

use super::{Trees, links};
use crate::store::{LocalCopy, Store};
use anyhow::Context;
use mooncake_model_files::{
    Declarations, broken_file, is_only_configuration, lacks_shards, may_be_weights, missing_part,
};
use mooncake_proto::{
    api::{CommitTree, HUB_PROVIDER},
    digest::Digest,
    names::{self, NodeCatalog},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::SystemTime,
};

const DIR: &str = ".commits";
/// The maximum number of a commit's suspect files whose first and last blocks are verified, to rule out disk damage
/// before the model counts as broken.
const MAX_REREADS: usize = 4;

/// The findings about each commit, by directory name. They are cached, so that an update without changes reads no file.
#[derive(Default)]
pub(super) struct Commits(BTreeMap<String, Finding>);

/// What a finding depends on: each version's copy id and number of replaced files, and whether the commit's listing is
/// stored.
type Inputs = (Vec<(u64, u64)>, bool);

struct Finding {
    /// The inputs of this finding. `None` if a file could not be read, so that the next update tries again.
    inputs: Option<Inputs>,
    missing: Option<String>,
    /// Whether a shard is missing or a file is truncated, which is never intentional.
    is_broken: bool,
    parts: Vec<Part>,
    /// The directory's modification time when its links were written.
    written: Option<SystemTime>,
}

/// One version of a commit.
struct Part {
    has_weights: bool,
    /// Whether an engine can load this version without the commit's other versions.
    is_model: bool,
    /// Whether this version has every file that the commit's other versions have.
    has_all: bool,
    has_external_data: bool,
}

/// Marks as displaced each version that is stored under a hub commit's id but is not that commit. This happens when a
/// caller's manifest took the name first, so that the hub's full listing was stored as a subset. It is detected by a
/// subset that has every path of the version with the commit's name.
fn mark_displaced(store: &Store, catalog: &mut NodeCatalog) {
    let chosen = catalog
        .versions
        .iter()
        .filter(|entry| entry.is_subset() && !entry.is_pulled());
    let displaced = BTreeSet::from_iter(chosen.filter_map(|entry| {
        let mut whole = entry.model.clone();
        whole.revision = entry.commit_id().into();
        let (theirs, own) = (store.find(&whole)?, store.find(&entry.model)?);
        let paths = BTreeSet::from_iter(own.manifest().files.iter().map(|file| &file.path));
        theirs
            .manifest()
            .files
            .iter()
            .all(|file| paths.contains(&file.path))
            .then_some(whole)
    }));
    for entry in &mut catalog.versions {
        entry.is_displaced = displaced.contains(&entry.model);
    }
}

impl Commits {
    pub(super) fn update(
        &mut self,
        store: &Store,
        trees: &Trees,
        catalog: &mut NodeCatalog,
    ) -> Vec<anyhow::Error> {
        mark_displaced(store, catalog);
        let mut commits = BTreeMap::<_, Vec<_>>::new();
        for entry in &mut catalog.versions {
            let id = &entry.model.model_id;
            let find = || catalog.repositories.iter().find(|known| known.is_called(id));
            let known = entry.is_subset().then(find).flatten();
            // Nothing can be added to a whole hub commit, so it is judged alone.
            let target = match entry.is_subset() || entry.model.provider != HUB_PROVIDER {
                true => names::target(&entry.model),
                false => entry.model.to_string(),
            };
            let key = (known.map_or(id, |known| &known.id).to_ascii_lowercase(), target);
            if let Some(copy) = store.find(&entry.model) {
                commits.entry(key).or_default().push((entry, copy));
            }
        }
        let (mut earlier, mut errors) = (std::mem::take(&mut self.0), Vec::new());
        let existing = BTreeSet::from_iter(links::names(&store.root().join(DIR)));
        for ((repo, target), mut versions) in commits {
            versions.sort_by_key(|(_, copy)| copy.id);
            let (entries, copies): (Vec<_>, Vec<_>) = versions.into_iter().unzip();
            let name = Digest::sha256(format!("{target} {repo}").as_bytes()).to_string()[..32].to_owned();
            let has_tree = entries[0].is_subset() && trees.has(&repo, &target);
            let inputs = (
                Vec::from_iter(copies.iter().map(|it| (it.id, it.replacements()))),
                has_tree,
            );
            let known = earlier
                .remove(&name)
                .filter(|known| known.inputs.as_ref() == Some(&inputs));
            let tree = || {
                entries[0]
                    .is_subset()
                    .then(|| trees.get(&repo, &target))
                    .flatten()
            };
            let mut finding = known.unwrap_or_else(|| Finding::new(inputs, &copies, tree().as_deref()));

            // Decide which versions are served from the merged directory. A loadable version with ONNX external data is
            // not, because the onnx library refuses links as external data.
            let joins = Vec::from_iter(entries.iter().zip(&finding.parts).map(|(entry, part)| {
                let stands_alone = part.is_model && (!entry.is_pulled() || part.has_external_data);
                finding.missing.is_none() && part.has_weights && !part.has_all && !stands_alone
            }));
            let (path, mut missing) = (Path::new(DIR).join(&name), finding.missing.clone());
            if joins.contains(&true) || existing.contains(&name) {
                copies
                    .iter()
                    .for_each(|copy| copy.set_commit_dir(store.root().join(&path)));
                let written = finding.write(store.root(), &path, &copies);
                if let Err(error) = written.with_context(|| path.display().to_string()) {
                    missing = missing.or(joins.contains(&true).then(|| format!("cannot write {error:#}")));
                    errors.push(error);
                }
            }
            for ((entry, part), joins) in entries.into_iter().zip(&finding.parts).zip(joins) {
                // A user who chose the files may have left a component out on purpose, and a pin may have been allowed
                // to be incomplete.
                let is_chosen = !(entry.is_pulled() && entry.is_subset());
                let is_accepted = is_chosen && (!finding.is_broken || !entry.pins.is_empty());
                let is_enough = part.is_model || missing.is_none() || is_accepted;
                entry.lacks_weights = !(part.has_weights && is_enough);
                entry.missing = missing
                    .clone()
                    .filter(|_| !part.is_model && (part.has_weights || !is_chosen));
                entry.commit_path = (joins && missing.is_none()).then(|| path.clone());
                entry.needs_others = joins && !part.is_model;
            }
            self.0.insert(name, finding);
        }
        for name in existing.iter().filter(|name| !self.0.contains_key(*name)) {
            let removed = fs::remove_dir_all(store.root().join(DIR).join(name));
            errors.extend(removed.with_context(|| format!("{DIR}/{name}")).err());
        }
        errors
    }
}

/// Maps each path to the copy that has it and to its index in that copy's manifest.
fn union(copies: &[Arc<LocalCopy>]) -> BTreeMap<&str, (&LocalCopy, usize)> {
    let files = copies.iter().flat_map(|copy| {
        let files = copy.manifest().files.iter().enumerate();
        files.map(move |(index, file)| (&*file.path, (&**copy, index)))
    });
    files.collect()
}

impl Finding {
    fn new(inputs: Inputs, copies: &[Arc<LocalCopy>], tree: Option<&CommitTree>) -> Self {
        let (holders, mut declared) = (union(copies), Declarations::default());
        let files = Vec::from_iter(
            holders
                .iter()
                .map(|(path, (holder, index))| (*path, holder.manifest().files[*index].size_bytes)),
        );
        let read = |at: usize, offset, bytes: &mut [u8]| {
            let (holder, index) = holders[files[at].0];
            holder.read_at(index, offset, bytes)
        };
        let documents = declared.documents(&files);
        let mut is_read = declared.serve(documents, read);
        let headers = declared.headers(&files);
        is_read &= declared.serve(headers, read);
        // Disk damage does not make the model incomplete. Its name must keep resolving to this version during the
        // repair.
        let has_rotted = |path: &str| {
            let (holder, index) = holders[path];
            let blocks = holder.blocks().of_file(index);
            let mut ends = blocks.clone().take(1).chain(blocks.last());
            ends.any(|block| !holder.read_published(block, &mut Vec::new()))
        };
        if declared.suspects().take(MAX_REREADS).any(has_rotted) {
            declared = Declarations::default();
        }
        let commit = tree.map(CommitTree::sizes).unwrap_or_default();
        let broken = broken_file(&files, &declared);
        let missing = missing_part(&files, &commit, &declared).or(broken.clone());
        let part = |copy: &Arc<LocalCopy>| {
            let own = copy.sizes();
            let has_all = own.len() == files.len();
            Part {
                has_weights: match names::is_subset(copy.model()) {
                    true => own.iter().any(|(path, size)| may_be_weights(path, *size)),
                    false => !is_only_configuration(&own),
                },
                is_model: match has_all {
                    true => missing.is_none(),
                    false => missing_part(&own, if commit.is_empty() { &files } else { &commit }, &declared)
                        .or_else(|| broken.as_ref().and_then(|_| broken_file(&own, &declared)))
                        .is_none(),
                },
                has_all,
                has_external_data: mooncake_model_files::onnx_with_external_data(&own).contains(&true),
            }
        };
        Self {
            parts: copies.iter().map(part).collect(),
            is_broken: broken.is_some() || (missing.is_some() && lacks_shards(&files, &declared)),
            inputs: is_read.then_some(inputs),
            missing,
            written: None,
        }
    }

    fn write(&mut self, root: &Path, path: &Path, copies: &[Arc<LocalCopy>]) -> io::Result<()> {
        let dir = root.join(path);
        let modified = || dir.metadata().and_then(|meta| meta.modified()).ok();
        if self.written.is_some() && self.written == modified() {
            return Ok(());
        }
        let mut wanted = BTreeSet::<PathBuf>::new();
        for (file, (holder, _)) in union(copies) {
            let up = "../".repeat(2 + file.matches('/').count());
            let version = holder.final_path().strip_prefix(root).map_err(io::Error::other)?;
            links::link(&dir.join(file), &Path::new(&up).join(version).join(file))?;
            wanted.insert(dir.join(file));
        }
        for entry in Vec::from_iter(walkdir::WalkDir::new(&dir).into_iter().flatten()) {
            if entry.path_is_symlink() && !wanted.contains(entry.path()) {
                links::remove(entry.path(), &dir)?;
            }
        }
        self.written = modified();
        Ok(())
    }
}
