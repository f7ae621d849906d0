//! Requests and responses for verifying, deleting and retrying, and for draining nodes.

use super::{Hold, NodeStatus};
use crate::ids::{ModelRef, NodeId};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// `POST /api/v1/models/verify`. The response is the status of a job that rereads and repairs the copies.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VerifyModel {
    /// The model version.
    pub model: ModelRef,
    /// Default: every node that has a copy and is not down.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<NodeId>,
    /// Makes the request safe to retry. Default: a new UUID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub job_id: Option<String>,
}

/// `POST /api/v1/model-distribution/jobs/{job_id}/retry`. The response is the status of the new job.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RetryJob {
    /// Id of the new job; makes the request safe to retry. Default: a new UUID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub job_id: Option<String>,
}

/// `POST /api/v1/models/delete`. Exactly one of `all` and `nodes` is required.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DeleteModel {
    /// The model version.
    pub model: ModelRef,
    /// Delete every copy and free the name.
    #[serde(default)]
    pub all: bool,
    /// Delete the copies on these nodes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<NodeId>,
    /// Delete only this generation, so that a retried request cannot delete newer content under the same name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub generation: Option<u64>,
    /// Report what would be deleted, and change nothing.
    #[serde(default)]
    pub dry_run: bool,
}

/// The response to a deletion. Nodes remove their files asynchronously, and the deletion is listed until they have.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ModelDeleted {
    /// The model version.
    pub model_ref: ModelRef,
    /// The version as commands print it.
    #[serde(default)]
    pub label: String,
    /// The generation that was deleted.
    pub generation: u64,
    /// Size of one copy.
    pub total_size_bytes: u64,
    /// The nodes that lose a complete or partial copy.
    pub nodes: Vec<NodeId>,
    /// No copy is left, so the name can be used for other content.
    pub name_freed: bool,
    /// In a dry run: what would keep a prune from deleting these copies.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kept_by: Vec<Hold>,
    /// Nothing was changed.
    pub dry_run: bool,
}

/// `GET /api/v1/models/deletions`: committed deletions that their nodes have not confirmed yet.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct DeletionList {
    /// Sorted by node, then model.
    pub deletions: Vec<PendingDeletion>,
}

/// One copy that a node still has to remove.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct PendingDeletion {
    /// The model version.
    pub model_ref: ModelRef,
    /// The node.
    pub node_id: NodeId,
    /// A node that is not up removes the copy when it returns.
    pub node_status: NodeStatus,
    /// Why the node cannot remove the copy at present.
    pub last_error: Option<String>,
}
