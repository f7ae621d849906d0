//! The versions on a node, and which of them an engine has.

use super::server::Observation;
use mooncake_proto::{
    ids::ModelRef,
    names::{Entry, NodeCatalog},
    text::{escape, escape_json},
};
use mooncake_runtime::task::spawn_blocking;
use std::{
    collections::BTreeSet,
    fs::File,
    path::{Path, PathBuf},
    sync::Arc,
};

/// A node's catalog, and where this process and the engine see its root.
pub(super) struct Store {
    pub(super) catalog: NodeCatalog,
    pub(super) root: PathBuf,
}

/// A version that the node does not evict while this value lives.
#[derive(Clone, Debug)]
pub(super) struct Version {
    pub(super) model: ModelRef,
    /// The version's own directory, whose content never changes.
    pub(super) path: PathBuf,
    _lock: Option<Arc<File>>,
}

/// What an engine has loaded.
#[derive(Debug, PartialEq)]
pub(super) enum Identity<'a> {
    /// The engine does not have the adapter.
    Nothing,
    Version(&'a Entry),
    /// The engine has loaded one of these directories. The list is empty if this process cannot see the files.
    OneOf(Vec<PathBuf>),
}

/// Returns the label that an engine is given for the version.
pub(super) fn label(model: &ModelRef) -> String {
    format!("{}@{}", model.model_id, model.revision)
}

impl Version {
    pub(super) fn print(&self, as_json: bool) {
        let path = self.path.to_string_lossy();
        match as_json {
            true => println!(
                "{}",
                escape_json(&serde_json::json!({"path": path, "model_ref": self.model}).to_string())
            ),
            false => println!("{}", escape(&path)),
        }
    }
}

impl Store {
    /// The pin's version on this node, or why there is none to load.
    pub(super) fn linked(&self, pin: &str) -> Result<&Entry, String> {
        match self.catalog.pin(pin) {
            Some(entry) if entry.intact => Ok(entry),
            Some(entry) => Err(format!("waiting for the repair of {}", entry.model)),
            None => Err(format!(
                "waiting for pin {pin}: this node does not link it, or its model is outside the token's scope. See `mooncakectl pin get {pin}`"
            )),
        }
    }

    pub(super) fn intact(&self, model: &ModelRef) -> Option<&Entry> {
        self.catalog
            .versions
            .iter()
            .find(|entry| entry.model == *model && entry.intact)
    }

    /// Protects a version from eviction with a shared lock on its directory, which also works on a read-only mount.
    pub(super) async fn hold(&self, entry: &Entry) -> Version {
        let path = self.root.join(&entry.path);
        let (root, version) = (self.root.clone(), entry.path.clone());
        let lock = move || {
            mooncake_model_files::uses::record(&root, &version);
            File::open(root.join(version))
                .ok()
                .filter(|file| file.lock_shared().is_ok())
        };
        let lock = spawn_blocking(lock).await.ok().flatten();
        Version {
            model: entry.model.clone(),
            path,
            _lock: lock.map(Arc::new),
        }
    }

    /// Determines which version the engine has loaded. `steady` is the pin's version, if that has not changed since the
    /// engine was down.
    pub(super) fn identify(&self, seen: &Observation, steady: Option<&ModelRef>) -> Identity<'_> {
        let versions = || self.catalog.versions.iter();
        let directories = |entries: &mut dyn Iterator<Item = &Entry>| {
            // Pull-through stores a commit as several subsets, which the engine has read as one directory.
            let loadable = entries.filter(|entry| !entry.lacks_weights);
            let paths =
                loadable.map(|entry| self.root.join(entry.commit_path.as_ref().unwrap_or(&entry.path)));
            Identity::OneOf(BTreeSet::from_iter(paths).into_iter().collect())
        };
        if let Some(entry) = versions().find(|entry| Some(label(&entry.model)) == seen.label) {
            return Identity::Version(entry);
        }
        let Some(name) = &seen.path else {
            return Identity::Nothing;
        };
        let path = PathBuf::from_iter(Path::new(name).components());
        let Some(real) = path.canonicalize().ok().filter(|_| path.is_absolute()) else {
            let id = name.split('@').next().unwrap_or_default();
            return directories(
                &mut versions().filter(|entry| entry.model.model_id.eq_ignore_ascii_case(id)),
            );
        };
        let root = self.root.canonicalize().unwrap_or_default();
        match versions().find(|entry| root.join(&entry.path) == real) {
            // The link may have moved since the engine read it.
            Some(entry) if path.is_symlink() && steady != Some(&entry.model) => {
                directories(&mut versions().filter(|other| other.model.model_id == entry.model.model_id))
            }
            Some(entry) if !path.is_symlink() && !seen.is_relabeled => Identity::Version(entry),
            _ => Identity::OneOf(vec![real]),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn loaded_version_is_identified_only_by_its_label_or_its_own_directory() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().canonicalize().unwrap();
        let versions = ["v1", "v2"].map(|revision| {
            std::fs::create_dir(root.join(revision)).unwrap();
            let model = json!({"model_id": "o/m", "revision": revision, "format": "f", "provider": "p"});
            json!({"model": model, "path": revision, "intact": true, "commit": "", "pins": [], "pulled_as": []})
        });
        std::os::unix::fs::symlink("v2", root.join("current")).unwrap();
        let catalog = serde_json::from_value(json!({"root": "", "versions": versions})).unwrap();
        let store = Store {
            catalog,
            root: root.clone(),
        };
        let [v1, v2] = [0, 1].map(|at| &store.catalog.versions[at]);
        let one_of = |names: &[&str]| Identity::OneOf(names.iter().map(|name| root.join(name)).collect());
        let at = |name: &str| format!("{}/{name}", root.display());
        for (path, label, steady, expected) in [
            (at("v1/"), None, None, Identity::Version(v1)),
            (at("v1"), Some("o/m@v2"), None, Identity::Version(v2)),
            (at("v1"), Some("o/m@evicted"), None, one_of(&["v1"])),
            (at("current/"), None, None, one_of(&["v1", "v2"])),
            (at("current"), None, Some(&v2.model), one_of(&["v2"])),
            ("O/m".into(), None, None, one_of(&["v1", "v2"])),
            (at("gone"), None, None, one_of(&[])),
        ] {
            let seen = Observation {
                path: Some(path),
                label: label.map(str::to_owned),
                is_relabeled: label.is_some(),
                ..Observation::default()
            };
            assert_eq!(store.identify(&seen, steady), expected, "{seen:?}");
        }
    }

    #[test]
    fn pulled_model_is_identified_as_its_whole_commit_not_a_subset_without_weights() {
        let versions = [
            ("config", true, None),
            ("shard-1", false, Some("commit")),
            ("shard-2", false, Some("commit")),
        ];
        let versions = versions.map(|(path, lacks_weights, commit_path)| {
            let model = json!({"model_id": "o/m", "revision": path, "format": "f", "provider": "p"});
            json!({"model": model, "path": path, "intact": true, "commit": "", "pins": [], "pulled_as": [],
                "lacks_weights": lacks_weights, "commit_path": commit_path})
        });
        let store = Store {
            catalog: serde_json::from_value(json!({"root": "", "versions": versions})).unwrap(),
            root: "/store".into(),
        };
        let seen = Observation {
            path: Some("o/m".into()),
            ..Observation::default()
        };
        assert_eq!(
            store.identify(&seen, None),
            Identity::OneOf(vec!["/store/commit".into()])
        );
    }
}
