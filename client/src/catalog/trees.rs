//! The listings of hub commits of which this node has only some files. They are stored, so that it can list those
//! commits without a master.

use super::links;
use crate::store::durable::{self, ANY_POINTS, Kind};
use mooncake_proto::{
    api::{CommitTree, TreeFile},
    catalog::is_commit,
    digest::Digest,
    names::NodeCatalog,
};
use parking_lot::Mutex;
use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

const DIR: &str = ".mooncake/trees";
const KIND: Kind = Kind {
    magic: b"MCCOMMIT",
    version: 1,
    points: ANY_POINTS,
};
/// How long an unused listing is kept. A listing arrives before its first file, whose transfer may take this long.
const UNUSED_TTL: Duration = Duration::from_secs(24 * 3600);
/// The limits on stored listings whose commit has no version on this node, and on decoded listings in memory.
const MAX_UNUSED: usize = 64;
const MAX_DECODED: usize = 8;

pub(crate) struct Trees {
    dir: PathBuf,
    /// The cache of decoded listings, oldest first.
    decoded: Mutex<Vec<Arc<CommitTree>>>,
}

impl Trees {
    pub(super) fn new(root: &Path) -> Self {
        Self {
            dir: root.join(DIR),
            decoded: Mutex::default(),
        }
    }

    /// Returns a commit's listing, from memory or from the disk. Blocking.
    pub(crate) fn get(&self, repo: &str, commit: &str) -> Option<Arc<CommitTree>> {
        let is_meant =
            |tree: &&Arc<CommitTree>| tree.commit == commit && tree.repo.eq_ignore_ascii_case(repo);
        if let Some(tree) = self.decoded.lock().iter().find(is_meant) {
            return Some(tree.clone());
        }
        let read = |path: PathBuf| {
            serde_json::from_slice(&durable::read(&path, KIND).ok()??)
                .ok()
                .map(Arc::new)
        };
        // Earlier releases named the file after the commit alone.
        let earlier = || is_commit(commit).then(|| self.dir.join(commit)).and_then(read);
        let tree = read(self.path(repo, commit))
            .or_else(earlier)
            .filter(|tree| is_meant(&tree) && !tree.files.iter().any(TreeFile::is_masked))?;
        self.remember(&tree);
        Some(tree)
    }

    /// Stores a commit's listing, unless it is partial or already stored. Blocking.
    pub(crate) fn put(&self, tree: &Arc<CommitTree>) {
        let path = self.path(&tree.repo, &tree.commit);
        if tree.is_partial
            || !is_commit(&tree.commit)
            || (path.exists() && self.get(&tree.repo, &tree.commit).is_some())
        {
            return;
        }
        self.remember(tree);
        let _ = fs::create_dir(&self.dir);
        if let Err(error) = durable::write(&path, KIND, &serde_json::to_vec(&**tree).expect("plain data")) {
            tracing::warn!(
                %error,
                "cannot store the listing of a commit. After a restart, listing that commit will need a master"
            );
        }
    }

    /// Whether a commit's listing is stored. Blocking.
    pub(super) fn has(&self, repo: &str, commit: &str) -> bool {
        self.path(repo, commit).exists()
    }

    /// The path of a listing's file. It includes the repository, because anyone can store a model under any commit id.
    fn path(&self, repo: &str, commit: &str) -> PathBuf {
        let repo = Digest::sha256(repo.to_ascii_lowercase().as_bytes());
        self.dir.join(format!("{commit}-{repo}"))
    }

    fn remember(&self, tree: &Arc<CommitTree>) {
        let mut decoded = self.decoded.lock();
        if decoded.len() == MAX_DECODED {
            decoded.remove(0);
        }
        decoded.push(tree.clone());
    }

    /// Removes old listings of commits that have no version in the catalog. Blocking.
    pub(super) fn retain(&self, catalog: &NodeCatalog) {
        let used = BTreeSet::from_iter(catalog.versions.iter().map(|entry| entry.commit_id()));
        let unused =
            links::names(&self.dir).filter(|name| !used.contains(name.split('-').next().unwrap_or_default()));
        let aged = unused.map(|name| self.dir.join(name)).filter_map(|path| {
            Some((
                path.metadata()
                    .ok()?
                    .modified()
                    .ok()?
                    .elapsed()
                    .unwrap_or_default(),
                path,
            ))
        });
        for (newer, (age, path)) in BTreeSet::from_iter(aged).into_iter().enumerate() {
            if newer >= MAX_UNUSED || age > UNUSED_TTL {
                let _ = fs::remove_file(path);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listing_with_the_legacy_file_name_is_found_only_for_its_own_repository() {
        let (root, mut tree) = (tempfile::tempdir().unwrap(), CommitTree::default());
        (tree.repo, tree.commit) = ("Org/m".into(), "a".repeat(40));
        let trees = Trees::new(root.path());
        fs::create_dir_all(&trees.dir).unwrap();
        durable::write(
            &trees.dir.join(&tree.commit),
            KIND,
            &serde_json::to_vec(&tree).unwrap(),
        )
        .unwrap();
        assert!(trees.get("other/m", &tree.commit).is_none());
        assert!(trees.get("org/m", &tree.commit).is_some());
    }
}
