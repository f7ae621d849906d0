//! Jobs that name a source instead of a manifest.

use super::{Fit, ModelSpec, Warning};
use crate::ids::{ModelRef, NodeId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use utoipa::ToSchema;

/// The code in a problem's `errors` while the source is still being listed. A retry waits for the same listing.
pub const STILL_LISTING: &str = "still_listing";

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
    /// Whether the nodes have space for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fit: Option<Fit>,
}

/// What the leader asks a node to list. The fields are those of [`super::SourceJob`].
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
