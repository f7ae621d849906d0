//! A `huggingface_hub` cache of the published models, in the library's own layout.
//!
//! ```text
//! ROOT/.hub-cache/models--ORG--NAME/blobs/ETAG               hard link to the staged file
//! ROOT/.hub-cache/models--ORG--NAME/snapshots/COMMIT/PATH    symbolic link to its blob
//! ROOT/.hub-cache/models--ORG--NAME/refs/REVISION            contains COMMIT
//! ROOT/.hub-cache/models--ORG--NAME/.mooncake                lists the entries that this node made
//! ```
//!
//! The library replaces and deletes links and blobs, and some of its versions resolve every symbolic link first. Blobs
//! are hard links, so that the library never replaces or deletes a staged file. The node does not touch files that the
//! library downloaded itself.
//!
//! The onnx library refuses external data that has a second hard link, so those blobs are symbolic links, as are all
//! blobs on another filesystem. The node then puts a plain file into `snapshots`. That makes the library's cache scan
//! skip the repository, so the library deletes nothing in it.

use super::links::{self, is_plain};
use crate::{
    checksum::etag,
    store::{LocalCopy, Store},
};
use anyhow::Context;
use mooncake_proto::{
    catalog::MAIN,
    names::{Entry, Names, NodeCatalog},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    hash::{DefaultHasher, Hash, Hasher},
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

const DIR: &str = ".hub-cache";
const OWN_ENTRIES: &str = ".mooncake";
const GUARD: &str = "snapshots/.managed-by-mooncake";

/// The state of the cache. It remembers what it has written, so that an update without changes does not examine every
/// file.
#[derive(Default)]
pub(super) struct HubCache {
    /// The last written [`Repository::fingerprint`], by directory name.
    written: BTreeMap<String, u64>,
}

#[derive(Default)]
struct Repository<'a> {
    /// The intact versions of each commit.
    snapshots: BTreeMap<&'a str, Vec<(&'a Entry, Arc<LocalCopy>)>>,
    /// The commit of each revision.
    refs: BTreeMap<&'a str, &'a str>,
}

impl HubCache {
    /// Brings the cache in line with `catalog`. Without a catalog, removes the entries of an earlier run.
    pub(super) fn update(&mut self, store: &Store, catalog: Option<&NodeCatalog>) -> Vec<anyhow::Error> {
        let cache = store.root().join(DIR);
        let mut repositories = BTreeMap::new();
        for (catalog, id) in catalog
            .iter()
            .flat_map(|catalog| ids(catalog).map(move |id| (catalog, id)))
        {
            let name = format!("models--{}", id.replacen('/', "--", 1));
            // The library rejects these ids, and their directory names could collide.
            if is_plain(&name) && !id.contains("--") && !name.contains("---") {
                repositories.insert(name, Repository::of(store, &catalog.names(id).loadable()));
            }
        }
        for name in links::names(&cache).filter(|name| name.starts_with("models--")) {
            repositories.entry(name).or_default();
        }
        let (earlier, mut errors) = (std::mem::take(&mut self.written), Vec::new());
        for (name, repository) in repositories {
            let fingerprint = || repository.fingerprint(&cache, &name);
            let written = match earlier.get(&name).filter(|known| **known == fingerprint()) {
                Some(known) => repository.write_refs(&cache.join(&name)).map(|()| *known),
                None => repository.write(&cache, &name).map(|()| fingerprint()),
            };
            match written.with_context(|| format!("{DIR}/{name}")) {
                Ok(fingerprint) => drop(self.written.insert(name, fingerprint)),
                Err(error) => errors.push(error),
            }
        }
        errors
    }
}

/// All model ids that the cluster knows. The library distinguishes spellings of an id, so each gets a directory.
fn ids(catalog: &NodeCatalog) -> impl Iterator<Item = &String> {
    let known = catalog
        .repositories
        .iter()
        .flat_map(|known| known.former_ids.iter().chain([&known.id]));
    BTreeSet::from_iter(
        catalog
            .versions
            .iter()
            .map(|entry| &entry.model.model_id)
            .chain(known),
    )
    .into_iter()
}

impl<'a> Repository<'a> {
    fn of(store: &Store, names: &Names<'a>) -> Self {
        let mut repository = Self::default();
        // Skip damaged copies, because the offline library would return their wrong bytes without an error.
        for entry in names.versions().filter(|entry| entry.intact) {
            let own_id = (entry.is_subset() && !entry.is_pulled()).then_some(entry.version.commit.as_str());
            for commit in own_id.into_iter().chain([entry.commit_id()]) {
                let versions = repository.snapshots.entry(commit).or_default();
                versions.extend(store.find(&entry.model).map(|copy| (entry, copy)));
            }
        }
        for versions in repository.snapshots.values_mut() {
            versions.sort_by_key(|(entry, _)| entry.is_displaced && entry.pins.is_empty());
        }
        let revisions = names
            .versions()
            .map(|entry| entry.version.model.revision.as_str());
        for name in revisions.chain(names.refs()) {
            let commit = names.resolve(name).map(|commit| commit.id);
            if let Some(commit) = commit.filter(|commit| repository.snapshots.contains_key(commit))
                && name != commit
                && name.split('/').all(is_plain)
            {
                repository.refs.insert(name, commit);
            }
        }
        repository
    }

    /// A hash that changes when the directory's intended content changes, when a file is replaced, and when another
    /// program adds or removes entries.
    fn fingerprint(&self, cache: &Path, name: &str) -> u64 {
        let (dir, mut hasher) = (cache.join(name), DefaultHasher::new());
        let mut dirs = vec![dir.join("blobs"), cache.join(".locks").join(name)];
        for (commit, versions) in &self.snapshots {
            dirs.extend(["snapshots", ".no_exist"].map(|parent| dir.join(parent).join(commit)));
            dirs.push(dir.join("trees").join(format!("{commit}.json")));
            versions
                .iter()
                .for_each(|(_, copy)| (commit, copy.id, copy.replacements()).hash(&mut hasher));
        }
        for dir in dirs {
            dir.metadata()
                .and_then(|meta| meta.modified())
                .ok()
                .hash(&mut hasher);
        }
        self.refs.hash(&mut hasher);
        hasher.finish()
    }

    /// Writes the repository's directory, in an order that keeps every ref pointing to a complete snapshot. One failure
    /// does not stop the other steps.
    fn write(&self, cache: &Path, name: &str) -> io::Result<()> {
        let (dir, mut result) = (cache.join(name), Ok(()));
        let earlier = fs::read(dir.join(OWN_ENTRIES))
            .ok()
            .and_then(|json| serde_json::from_slice(&json).ok());
        let mut earlier: BTreeSet<PathBuf> = earlier.unwrap_or_default();
        earlier.extend(remove_directory_links(&dir));

        let (mut blobs, mut pointers) = (BTreeMap::new(), BTreeMap::new());
        // Handle `main` first, so that a shared blob links to the copy that is most likely in use and checked most
        // often.
        let mut snapshots = Vec::from_iter(&self.snapshots);
        snapshots.sort_by_key(|(commit, _)| self.refs.get(MAIN) != Some(commit));
        for (commit, versions) in snapshots {
            for (entry, copy) in versions {
                let Some(seal) = copy.published_seal() else {
                    continue;
                };
                let onnx = mooncake_model_files::onnx_with_external_data(&copy.sizes());
                for (file, is_onnx) in copy.manifest().files.iter().zip(onnx) {
                    let blob =
                        Path::new("blobs").join(etag(&file.checksum, &file.path, &seal.root.to_string()));
                    let to_blob = Path::new(&"../".repeat(2 + file.path.matches('/').count())).join(&blob);
                    let pointer = Path::new("snapshots").join(commit).join(&file.path);
                    // Whether the library has put this file there.
                    let is_theirs = |path: &PathBuf| {
                        !earlier.contains(path)
                            && dir
                                .join(path)
                                .metadata()
                                .is_ok_and(|meta| meta.len() == file.size_bytes)
                    };
                    if !is_theirs(&pointer) && !pointers.contains_key(&pointer) {
                        pointers.insert(pointer, to_blob);
                        if !is_theirs(&blob) {
                            blobs
                                .entry(blob)
                                .or_insert((entry.path.join(&file.path), !is_onnx));
                        }
                    }
                }
            }
        }
        let refs = self.refs.keys().map(|name| Path::new("refs").join(name));
        let own = BTreeSet::from_iter(blobs.keys().chain(pointers.keys()).cloned().chain(refs));
        let record =
            |entries: Vec<&PathBuf>| links::write(&dir.join(OWN_ENTRIES), &serde_json::to_vec(&entries)?);
        if !own.is_empty() {
            // Record the new entries before creating them, so that a crash leaves none that would never be removed.
            record(own.union(&earlier).collect())?;
        }

        for (blob, (file, is_hard)) in &blobs {
            let (staged, relative) = (cache.with_file_name(file), Path::new("../../..").join(file));
            result = result.and(links::share(&dir.join(blob), &staged, &relative, *is_hard));
        }
        if blobs.keys().any(|blob| dir.join(blob).is_symlink()) {
            result = result.and(links::write(
                &dir.join(GUARD),
                b"Remove this model with mooncakectl.\n",
            ));
        } else {
            let _ = links::remove(&dir.join(GUARD), cache);
        }
        for (pointer, to_blob) in &pointers {
            let pointer = dir.join(pointer);
            if !pointer.is_symlink() {
                let _ = fs::remove_file(&pointer);
            }
            result = result.and(links::link(&pointer, to_blob));
        }
        self.forget_absences(&dir);
        result = result.and(self.write_refs(&dir));
        let stale = Vec::from_iter(earlier.difference(&own).filter(|path| is_entry(path)));
        for path in stale
            .iter()
            .map(|path| dir.join(path))
            .filter(|path| path.symlink_metadata().is_ok())
        {
            result = result.and(links::remove(&path, cache));
        }
        if !stale.is_empty() {
            remove_dangling_links(cache, &dir);
        }
        result?;

        // On a read-only mount, the library fails if it has to create one of these.
        let locks = cache.join(".locks").join(name);
        if !own.is_empty() {
            fs::create_dir_all(locks).and(fs::create_dir_all(dir.join("blobs")))?;
            record(own.iter().collect())?;
        } else if !earlier.is_empty() {
            let _ = (
                links::remove(&dir.join(OWN_ENTRIES), cache),
                fs::remove_dir(locks),
            );
        }
        Ok(())
    }

    fn write_refs(&self, dir: &Path) -> io::Result<()> {
        let written = self
            .refs
            .iter()
            .map(|(name, commit)| links::write(&dir.join("refs").join(name), commit.as_bytes()));
        written.fold(Ok(()), Result::and)
    }

    /// Removes the library's cache entries that would hide a staged file: `.no_exist` markers, and listings without the
    /// file.
    fn forget_absences(&self, dir: &Path) {
        for (commit, versions) in &self.snapshots {
            let paths = || {
                versions
                    .iter()
                    .flat_map(|(_, copy)| &copy.manifest().files)
                    .map(|file| &file.path)
            };
            let absences = dir.join(".no_exist").join(commit);
            if absences.exists() {
                paths().for_each(|path| drop(fs::remove_file(absences.join(path))));
            }
            let listing = dir.join("trees").join(format!("{commit}.json"));
            let json = fs::read(&listing)
                .ok()
                .and_then(|json| serde_json::from_slice(&json).ok());
            if json.is_some_and(|json: serde_json::Value| paths().any(|path| json["files"][path].is_null())) {
                let _ = fs::remove_file(listing);
            }
        }
    }
}

/// Whether a listed path stays inside its directory. Anyone who can write to the cache can edit the list of entries.
fn is_entry(path: &Path) -> bool {
    path.components()
        .all(|part| matches!(part, std::path::Component::Normal(_)))
}

/// Removes the snapshots that an earlier release made as links to staged directories. Returns the refs to those
/// snapshots.
fn remove_directory_links(dir: &Path) -> Vec<PathBuf> {
    let snapshots = dir.join("snapshots");
    let is_removed = |commit: &String| {
        snapshots.join(commit).is_symlink() && fs::remove_file(snapshots.join(commit)).is_ok()
    };
    let commits = BTreeSet::from_iter(links::names(&snapshots).filter(is_removed));
    if commits.is_empty() {
        return Vec::new();
    }
    let _ = fs::remove_dir(snapshots);
    let refs = walkdir::WalkDir::new(dir.join("refs")).into_iter().flatten();
    let refs =
        refs.filter(|entry| fs::read_to_string(entry.path()).is_ok_and(|commit| commits.contains(&commit)));
    refs.filter_map(|entry| Some(entry.path().strip_prefix(dir).ok()?.to_owned()))
        .collect()
}

/// Removes dangling links. The library may have linked its own snapshot to a blob that was removed with its model.
fn remove_dangling_links(cache: &Path, dir: &Path) {
    for entry in Vec::from_iter(walkdir::WalkDir::new(dir.join("snapshots")).into_iter().flatten()) {
        if entry.path_is_symlink() && !entry.path().exists() {
            let _ = links::remove(entry.path(), cache);
        }
    }
}
