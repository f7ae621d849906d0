//! The models that one node has published, and the names that refer to them.
//!
//! A node writes this to [`FILE`] and serves it at `/api/v1/catalog`, with the added fields of
//! [`crate::names::NodeCatalog`]. That type resolves names by the cluster's records; this one only by its own order.

use crate::ids::ModelRef;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// The catalog's path relative to the store root.
pub const FILE: &str = ".mooncake/catalog.json";
/// The revision that stands for a model's default version.
pub const MAIN: &str = "main";

/// A node's published models.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Catalog {
    /// The store root as the node sees it.
    pub root: String,
    /// Pinned versions first, then newest first.
    pub versions: Vec<Version>,
}

/// One published model version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    /// Its name.
    pub model: ModelRef,
    /// Its directory, relative to the root.
    pub path: PathBuf,
    /// False while the copy waits for repair.
    pub intact: bool,
    /// 40 hex digits: the revision if that is a commit id, otherwise the start of the sealed root.
    pub commit: String,
    /// The pins whose `current` link points here.
    pub pins: Vec<String>,
    /// The revisions under which pull-through fetched it.
    pub pulled_as: Vec<String>,
}

/// Whether `text` has the form of a git commit id.
pub fn is_commit(text: &str) -> bool {
    text.len() == 40 && text.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'))
}

impl Version {
    /// Whether `main` may refer to it. Pulling a tag or an old commit must not change what `main` means.
    pub fn can_be_main(&self) -> bool {
        !self.pins.is_empty() || self.pulled_as.is_empty() || self.pulled_as.iter().any(|name| name == MAIN)
    }
}

impl Catalog {
    /// The version that a pin currently points to.
    pub fn pin(&self, name: &str) -> Option<&Version> {
        self.versions
            .iter()
            .find(|v| v.pins.iter().any(|pin| pin == name))
    }

    /// The versions of one model, in order of preference.
    pub fn versions_of(&self, model_id: &str) -> impl Iterator<Item = &Version> {
        self.versions.iter().filter(move |v| v.model.model_id == model_id)
    }

    /// Resolves a revision. A hub commit also matches a subset of that commit if the whole is not here.
    pub fn resolve(&self, model_id: &str, revision: &str) -> Option<&Version> {
        let versions = || self.versions_of(model_id);
        if revision == MAIN {
            return versions().find(|v| v.can_be_main());
        }
        let is_subset = |v: &&Version| {
            v.model
                .revision
                .split_once('-')
                .is_some_and(|(commit, _)| commit == revision)
        };
        versions()
            .find(|v| {
                v.model.revision == revision
                    || v.commit == revision
                    || v.pulled_as.iter().any(|name| name == revision)
            })
            .or_else(|| versions().find(is_subset).filter(|_| is_commit(revision)))
    }
}
