//! Released types that only earlier callers need.

use crate::{
    api::{JobPolicy, ManifestSpec, ModelSpec, PinSpec},
    catalog::{MAIN, Version, is_commit},
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use utoipa::ToSchema;

/// Creates or updates a pin. With neither `source` nor `manifest`, only the settings of an existing pin change.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ApplyPin {
    /// 1 to 63 of `a-z 0-9 . _ -`, starting with a letter or digit.
    #[schema(pattern = "^[a-z0-9][a-z0-9._-]{0,62}$")]
    pub name: String,
    /// Replaces all of the pin's settings.
    pub settings: PinSpec,
    /// A source as in a job. It is listed once, during this request.
    pub source: Option<String>,
    /// Glob patterns of the source's files to pin. Default: all files.
    #[serde(default)]
    pub include: Vec<String>,
    /// Glob patterns of the source's files to skip.
    #[serde(default)]
    pub exclude: Vec<String>,
    /// Keep the source's `.git` and `.cache/huggingface`.
    #[serde(default)]
    pub keep_metadata: bool,
    /// Overrides parts of the name that is derived from the source.
    #[serde(default)]
    pub model: ModelSpec,
    /// The files, instead of a source.
    pub manifest: Option<ManifestSpec>,
    /// Refuse a change unless the pin has this generation. 0 means that it must not exist.
    pub if_generation: Option<u64>,
    /// Report the outcome, and change nothing.
    #[serde(default)]
    pub dry_run: bool,
}

/// `POST /api/v1/model-distribution/jobs` with `source` and without `manifest`. A node lists the source.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct SourceJobRequest {
    /// Makes the request safe to retry. Default: a new UUID.
    pub job_id: Option<String>,
    /// `hf://`, `oci://`, `s3://`, `gs://`, `az://`, an HTTP URL, or a file or directory on the seed.
    #[schema(required = true)]
    pub source: String,
    /// Glob patterns of files to distribute. Default: all files.
    pub include: Vec<String>,
    /// Glob patterns of files to skip; applied after `include`.
    pub exclude: Vec<String>,
    /// Keep `.git` and `.cache/huggingface`.
    pub keep_metadata: bool,
    /// Overrides parts of the name that is derived from the source.
    pub model: ModelSpec,
    /// Default: a node with access to the source, replaced if it goes down.
    pub seed_node_id: Option<String>,
    /// Nodes that each download a share of the source, 1 to 16. Default: 1.
    pub seeds: Option<u32>,
    /// Explicit targets. Cannot be combined with `selector` or `count`.
    pub target_nodes: Option<Vec<String>>,
    /// Targets the nodes in service that have all of these labels; `{}` matches every node.
    pub selector: Option<BTreeMap<String, String>>,
    /// Targets this many of the matching nodes.
    pub count: Option<u32>,
    /// Attempts and deadline.
    pub policy: Option<JobPolicy>,
    /// -10 to 10. Default: 0.
    pub priority: Option<i64>,
    /// Respond with a [`JobPreview`](crate::api::JobPreview) and create no job.
    pub dry_run: bool,
}

/// A node's published models. It resolves names by its own order, not by the cluster's records.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Catalog {
    /// The store root as the node sees it.
    pub root: String,
    /// Pinned versions first, then newest first.
    pub versions: Vec<Version>,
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
