//! Responses about jobs, nodes, models and objects.

use super::{JobCost, JobOrigin, ManifestSpec, Transfer, VersionUsage, Wait};
use crate::ids::{JobId, ModelRef, NodeId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use utoipa::ToSchema;

/// A job's status. `Ord` is the order of the state machine; the last three are terminal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum JobStatus {
    /// Accepted; nothing is under way.
    Planned,
    /// The seed is acquiring or publishing.
    Seeding,
    /// The artifact is sealed; copies are under way.
    Replicating,
    /// Every placement is staged.
    Completed,
    /// At least one placement failed.
    Failed,
    /// The caller canceled it.
    Canceled,
}

impl JobStatus {
    /// Whether the job has ended, so that its status never changes again.
    pub const fn is_terminal(self) -> bool {
        matches!(self, Self::Completed | Self::Failed | Self::Canceled)
    }
}

/// A placement's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum PlacementState {
    /// No task yet.
    Planned,
    /// A task is under way.
    Acquiring,
    /// The copy is in its final directory, and every byte is verified.
    Staged,
    /// It will not be staged by this job.
    Failed,
}

/// A node's status.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum NodeStatus {
    /// Its session is alive.
    Up,
    /// Its session was lost, and the grace period has not ended.
    Suspected,
    /// The grace period has ended, or the node deregistered.
    Down,
}

impl NodeStatus {
    /// The [`NodeEntry::summary`] of a node with this status.
    pub fn summary(self, draining: bool, cordoned: bool) -> String {
        let status = match self {
            Self::Up => "up",
            Self::Suspected => "suspected",
            Self::Down => "down",
        };
        let words = [
            Some(status),
            draining.then_some("draining"),
            cordoned.then_some("cordoned"),
        ];
        Vec::from_iter(words.into_iter().flatten()).join(",")
    }
}

/// A job's status.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct JobDetails {
    /// Its id.
    pub job_id: JobId,
    /// Its status.
    pub status: JobStatus,
    /// Targets in the order of the request, then the seed if it is not a target.
    pub placements: Vec<PlacementView>,
    /// Why it failed, or `canceled`.
    pub last_error: Option<String>,
    /// Why the job has not started, if no other field shows it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waiting_for: Option<String>,
    /// The model version.
    pub model_ref: ModelRef,
    /// The version as commands print it.
    #[serde(default)]
    pub model_label: String,
    /// When transfers are queued, higher values start first.
    #[serde(default)]
    pub priority: i8,
    /// The seed.
    pub seed_node_id: NodeId,
    /// The targets.
    pub target_nodes: Vec<NodeId>,
    /// Totals.
    pub progress: Progress,
    /// When each status was reached (RFC 3339), e.g. `{"planned": "…", "seeding": "…"}`.
    pub transitions: BTreeMap<JobStatus, String>,
    /// Conditions that the caller should know of, and that did not fail the job.
    pub warnings: Vec<Warning>,
    /// The download and copy tasks.
    pub tasks: Vec<TaskView>,
    /// Log index of the last recorded change of this job: pass it as `since` of a long poll. Live figures (byte
    /// counts, rates, objects done, `running`, `waiting_for`) change without it.
    pub version: u64,
    /// Advisory: the sum of what the connected nodes report for their latest attempt. Absent if nothing came from
    /// peers, and in stale reads.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub transfer: Option<Transfer>,
    /// What it cost, once it has ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cost: Option<JobCost>,
    /// Its kind and creator.
    #[serde(flatten)]
    pub origin: JobOrigin,
    /// One entry for each unfinished placement, the most important first. Absent in stale reads.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub waiting: Vec<Wait>,
}

/// One placement as one job sees it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct PlacementView {
    /// The node.
    pub node_id: NodeId,
    /// Its state.
    pub state: PlacementState,
    /// The final folder, once staged.
    pub local_path: Option<String>,
    /// Verified bytes; the model's size once staged. Advisory until then.
    pub staged_bytes: u64,
    /// The node checked every byte against what the seed read, the copy is not lost, and no checksum is in doubt.
    pub checksum_verified: bool,
    /// Why it failed.
    pub last_error: Option<String>,
    /// False for a seed that is not a target.
    pub requested: bool,
    /// The number of the last attempt authorized for this placement, or 0 if there is none. Attempts are numbered per
    /// model version, across its nodes and jobs, so the numbers of one placement can have gaps and need not start at 1.
    pub attempt: u64,
    /// Attempts on this node that failed during this job.
    #[serde(default)]
    pub failures: u32,
    /// The transports (`rdma`, `tcp` or both) over which the node last received this model from peers. Empty if the node
    /// is not connected, or has received none of it from peers since it started. Advisory, and only in linearizable
    /// reads.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub transports: Vec<String>,
    /// When each state was reached (RFC 3339).
    pub transitions: BTreeMap<PlacementState, String>,
}

/// Totals over a job's placements.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Progress {
    /// Model size times requested placements.
    pub bytes_total: u64,
    /// Verified bytes on requested placements.
    pub bytes_staged: u64,
    /// Recent rate of `bytes_staged`; 0 when nothing moves.
    pub bytes_per_second: u64,
    /// Requested placements.
    pub placements_total: u64,
    /// Requested placements that are staged.
    pub placements_staged: u64,
}

/// A remark on a job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Warning {
    /// Stable, e.g. `checksum_not_checked`.
    pub code: String,
    /// JSON pointer into the request, where there is one.
    pub pointer: Option<String>,
    /// For a person.
    pub detail: String,
}

/// The kind of a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub enum TaskType {
    /// Initial acquisition.
    #[serde(rename = "MODEL_DOWNLOAD")]
    ModelDownload,
    /// The copy tasks of one node.
    #[serde(rename = "COPY")]
    Copy,
}

/// A task's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum TaskState {
    /// Authorized, but the node has not reported on it yet or is disconnected.
    Pending,
    /// Under way.
    Running,
    /// Done.
    Succeeded,
    /// Failed.
    Failed,
    /// Stopped.
    Canceled,
}

/// One task: the download, or the copy tasks (one per object) of one node as one batch.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct TaskView {
    /// Its kind.
    #[serde(rename = "type")]
    pub kind: TaskType,
    /// Where it runs.
    pub node_id: NodeId,
    /// Its state.
    pub state: TaskState,
    /// Objects finished.
    pub objects_done: u64,
    /// Objects in all.
    pub objects_total: u64,
}

/// A page of jobs.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct JobList {
    /// Newest first.
    pub jobs: Vec<JobEntry>,
    /// Continues the list; null at its end. A page can be short or empty and still have one.
    pub next_page_token: Option<String>,
}

/// One job in a list.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct JobEntry {
    /// Its id.
    pub job_id: JobId,
    /// Its status.
    pub status: JobStatus,
    /// The model version.
    pub model_ref: ModelRef,
    /// The version as commands print it.
    #[serde(default)]
    pub model_label: String,
    /// When transfers are queued, higher values start first.
    #[serde(default)]
    pub priority: i8,
    /// The seed.
    pub seed_node_id: NodeId,
    /// Totals.
    pub progress: Progress,
    /// RFC 3339.
    pub created_at: String,
    /// RFC 3339, once terminal.
    pub finished_at: Option<String>,
    /// Why it failed.
    pub last_error: Option<String>,
    /// What it cost, once it has ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cost: Option<JobCost>,
    /// Its kind and creator.
    #[serde(flatten)]
    pub origin: JobOrigin,
    /// The most important reason of its unfinished placements. Absent in stale reads.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wait: Option<Wait>,
}

/// `GET /api/v1/nodes`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct NodeList {
    /// Sorted by id.
    pub nodes: Vec<NodeEntry>,
}

/// One node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct NodeEntry {
    /// `host:port`.
    pub node_id: NodeId,
    /// Its status.
    pub status: NodeStatus,
    /// Where peers dial it.
    pub data_address: String,
    /// Its own HTTP address.
    pub http_address: String,
    /// `tcp`, `rdma`, or a value such as `rdma-off:memlock` for a device that cannot be used. The leader shows the node's
    /// last report, and other masters its registration.
    pub transports: Vec<String>,
    /// Problems that disable or slow a transport, each with its remedy. Only the leader reports them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub transport_problems: Vec<String>,
    /// E.g. `rack`, `zone`.
    pub labels: BTreeMap<String, String>,
    /// Increases when the node returns with another disk, and when its key is revoked.
    pub incarnation: u64,
    /// Its software's version.
    pub version: String,
    /// Size of its filesystem.
    pub capacity_bytes: u64,
    /// Free bytes by its last heartbeat (leader only, else as registered).
    pub free_bytes: u64,
    /// Model versions staged there.
    pub staged_models: u64,
    /// The most model versions that the node fetches concurrently. Absent if it has no limit, or if the responding master
    /// does not know it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_transfers: Option<u32>,
    /// RFC 3339: since when it has this status.
    pub since: String,
    /// New jobs cannot target the node.
    #[serde(default)]
    pub draining: bool,
    /// Pins and jobs that select their nodes give it no new models.
    #[serde(default)]
    #[schema(required = true)]
    pub cordoned: bool,
    /// Its `status`, then `draining`, `cordoned` and `revoked` (for its key) if they apply, separated by commas.
    #[serde(default)]
    #[schema(required = true)]
    pub summary: String,
    /// The size of the transfers that jobs have queued for it, and that `free_bytes` may not reflect yet. Only in the list of
    /// nodes, and absent if 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queued_bytes: Option<u64>,
    /// The model versions that jobs are waiting for on it, running or queued. Only in the list of nodes, and absent if 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unfinished_transfers: Option<u32>,
}

impl NodeEntry {
    /// The values that can appear in `summary`, by which nodes can be filtered.
    pub const STATUSES: [&str; 6] = ["up", "suspected", "down", "draining", "cordoned", "revoked"];

    /// Whether the node has this status, and all labels of the selector.
    pub fn matches(&self, status: Option<&str>, selector: &BTreeMap<String, String>) -> bool {
        status.is_none_or(|status| self.summary.split(',').any(|word| word == status))
            && crate::labels::matches(selector, &self.labels)
    }
}

/// `GET /api/v1/models`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ModelList {
    /// By name.
    pub models: Vec<ModelView>,
    /// Pass as `page_token` for the next page.
    pub next_page_token: Option<String>,
}

/// One model version.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ModelView {
    /// Its name.
    pub model_ref: ModelRef,
    /// Its name as commands print it.
    #[serde(default)]
    pub label: String,
    /// Counts up when an unsealed version is replaced.
    pub generation: u64,
    /// Hex.
    pub manifest_digest: String,
    /// Whether its root digest is committed, so that its content cannot change.
    pub sealed: bool,
    /// Hex, once sealed.
    pub root: Option<String>,
    /// Digest algorithm of blocks and root.
    pub digest_algorithm: String,
    /// In bytes.
    pub block_size_bytes: u32,
    /// In bytes.
    pub total_size_bytes: u64,
    /// Files.
    pub files: u64,
    /// Objects.
    pub objects: u64,
    /// The nodes that have it or are receiving it.
    pub placements: Vec<ModelPlacementView>,
    /// RFC 3339: when its first job was created. Absent if that was before cluster version 22, or if it was found on a node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created_at: Option<String>,
    /// Where its files were read, without a query or credentials. Absent if that is unknown, or outside the token's scope.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<String>,
    /// If it has only one file, and `source` is that file's directory: the rest of its location.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source_file: Option<String>,
    /// How it is used, and what keeps it.
    #[serde(default)]
    pub usage: VersionUsage,
}

/// `GET /api/v1/models/manifest`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct StoredManifest {
    /// As in a request, without `download_url`, and with the files of this page. A file whose object ids exceed a whole page
    /// is repeated on the next one, with the ids that follow.
    pub manifest: ManifestSpec,
    /// Pass as `page_token` for the next page.
    pub next_page_token: Option<String>,
}

/// A model version on one node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ModelPlacementView {
    /// The node.
    pub node_id: NodeId,
    /// Its state.
    pub state: PlacementState,
    /// The final folder, once staged.
    pub local_path: Option<String>,
    /// Why the copy is not staged: the damage that was found, or the last failure.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_error: Option<String>,
    /// Whether the copy is open, mapped or leased. Absent if that is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub in_use: Option<bool>,
    /// RFC 3339: its latest use. Absent if that is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_used_at: Option<String>,
    /// The copy is unfinished, and no job is working on it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stopped: bool,
    /// The copy was staged, and is `failed` only because its node is down.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub node_down: bool,
    /// A pin or an unfinished job needs the copy on this node, so it cannot be deleted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub needed: bool,
}

/// `GET /api/v1/objects?key=`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ObjectLookup {
    /// The object id asked for.
    pub key: String,
    /// Every artifact that has an object of this id (ids are scoped to their artifact).
    pub objects: Vec<ObjectView>,
}

/// One object.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ObjectView {
    /// Its artifact.
    pub model_ref: ModelRef,
    /// The file it is a range of.
    pub path: String,
    /// Where in the file it begins.
    pub offset_bytes: u64,
    /// Its size.
    pub size_bytes: u64,
    /// Live nodes that hold it whole.
    pub nodes: Vec<NodeId>,
}
