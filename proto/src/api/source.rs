//! Jobs that name a source instead of a manifest.

use super::{JobPolicy, ManifestSpec, ModelSpec, Warning};
use crate::ids::{ModelRef, NodeId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use utoipa::ToSchema;

/// The code in a problem's `errors` when the source is still being listed. The same request joins that listing.
pub const STILL_LISTING: &str = "still_listing";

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
    /// Respond with a [`JobPreview`] and create no job.
    pub dry_run: bool,
}

/// The response to a dry run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct JobPreview {
    /// The name that the model would get.
    pub model_ref: ModelRef,
    /// The node that would download it.
    pub seed_node_id: NodeId,
    /// The nodes that would stage it.
    pub target_nodes: Vec<NodeId>,
    /// Sum of the file sizes.
    pub total_size_bytes: u64,
    /// The size in bytes of each file, by path.
    pub files: BTreeMap<String, u64>,
    /// The warnings that the job would have.
    pub warnings: Vec<Warning>,
}

/// What the leader asks a node to list. The fields are those of [`SourceJobRequest`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[allow(missing_docs)]
pub struct ListRequest {
    pub source: String,
    pub include: Vec<String>,
    pub exclude: Vec<String>,
    pub keep_metadata: bool,
    pub model: ModelSpec,
}

/// A node's response to a [`ListRequest`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Listing {
    /// A complete manifest. Its URLs pin the listed version and contain none of the node's credentials.
    pub manifest: ManifestSpec,
    /// Skipped files and signs of an incomplete model.
    pub warnings: Vec<Warning>,
}
