//! Placements, each of which is one model version on one node, and the attempts to stage them.

use crate::{Job, ModelVersion, State};
use mooncake_proto::{
    api::{NodeStatus, PlacementState},
    digest::Digest,
    ids::{JobId, ModelRef, NodeId},
};
use serde::{Deserialize, Serialize};

/// One model version on one node, shared by all jobs that need it there.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    /// The node's incarnation. Copies of other incarnations do not count.
    pub incarnation: u64,
    /// `Planned`: nothing runs, but another attempt may follow. `Acquiring`: the attempt in `fence` is running. `Staged`
    /// or `Failed`: how the last attempt ended.
    pub state: PlacementState,
    /// The fencing token of the latest attempt authorized on this node.
    pub fence: Fence,
    /// Whether that attempt downloads or replicates.
    pub kind: TaskKind,
    /// The job for which a download was authorized, and whose sources it reads.
    pub job: Option<JobId>,
    /// The digest of the source list that the download reads. Set exactly while the download runs and is not `whole`. The
    /// blob is kept that long even if the job ends, because before cluster version 15 the download outlives it.
    pub sources: Option<Digest>,
    /// The node has verified every block, but may not have published the copy. For the seed, true from the seal on.
    pub whole: bool,
    /// The number of consecutive failed attempts.
    pub failures: u32,
    /// The earliest time for the next attempt.
    pub not_before_ms: u64,
    /// Disk space reserved for the attempt.
    pub reserved_bytes: u64,
    /// When the latest attempt was authorized.
    pub authorised_ms: u64,
    /// The final directory, while staged.
    pub local_path: Option<String>,
    /// The node itself verified every byte.
    pub checksum_verified: bool,
    /// Why the latest attempt failed.
    pub last_error: Option<String>,
}

impl Placement {
    /// Whether its attempt is reading the source. One that has every byte and only needs to publish is not.
    pub(crate) fn is_downloading(&self) -> bool {
        self.state == PlacementState::Acquiring && self.kind == TaskKind::Acquire && !self.whole
    }
}

/// The fencing token of task assignments and reports, ordered by epoch and then attempt. Downloads and replications
/// share one attempt counter per model version. A restore, or a recovery after quorum loss, raises the epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Fence {
    /// The recovery epoch in which the attempt was authorized.
    pub recovery_epoch: u64,
    /// The attempt number, or 0 if none was ever authorized.
    pub attempt: u64,
}

impl From<Fence> for mooncake_proto::pb::session::Fence {
    fn from(f: Fence) -> Self {
        Self {
            recovery_epoch: f.recovery_epoch,
            attempt: f.attempt,
        }
    }
}

impl From<mooncake_proto::pb::session::Fence> for Fence {
    fn from(f: mooncake_proto::pb::session::Fence) -> Self {
        Self {
            recovery_epoch: f.recovery_epoch,
            attempt: f.attempt,
        }
    }
}

/// What an attempt does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum TaskKind {
    /// Downloads from the source (`MODEL_DOWNLOAD` in the API).
    Acquire,
    /// Replicates from peers (a copy task in the API).
    Replicate,
}

/// Why an attempt failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// A stable code for programs, such as `checksum_mismatch`.
    pub code: String,
    /// A message for people: what failed, where and why, and the remedy.
    pub message: String,
    /// Another attempt on the same node may succeed.
    pub retryable: bool,
}

/// One target node of an `AuthoriseReplicate` entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicateTo {
    /// The node to replicate to.
    pub node: NodeId,
    /// The node's incarnation.
    pub incarnation: u64,
    /// Disk space to reserve on the node for the attempt.
    pub reserve_bytes: u64,
}

/// Identifies the attempt that a report is about. The report counts only if every field matches the state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportId {
    /// The model version.
    pub model: ModelRef,
    /// The model's [`ModelVersion::generation`].
    pub generation: u64,
    /// The reporting node.
    pub node: NodeId,
    /// The node's incarnation.
    pub incarnation: u64,
    /// The attempt's fencing token.
    pub fence: Fence,
}

impl State {
    /// Whether the model is recorded as staged on the node.
    pub fn is_staged(&self, model: &ModelRef, node: &NodeId) -> bool {
        let placement = self.model_version(model).and_then(|a| a.placements.get(node));
        placement.is_some_and(|p| p.state == PlacementState::Staged)
    }

    /// Nodes in service, other than `node`, where the model is staged.
    pub fn other_copies<'a>(
        &'a self,
        model: &'a ModelRef,
        node: &'a NodeId,
    ) -> impl Iterator<Item = &'a NodeId> {
        let nodes = self
            .model_version(model)
            .into_iter()
            .flat_map(|a| a.placements.keys());
        nodes.filter(move |other| *other != node && self.is_staged(model, other) && self.is_in_service(other))
    }

    /// Models that are staged on the node and on no other node in service, apart from expendable ones.
    pub fn only_copies<'a>(&'a self, node: &'a NodeId) -> impl Iterator<Item = &'a ModelRef> {
        self.models_on(node)
            .filter(|model| self.is_staged(model, node) && self.other_copies(model, node).next().is_none())
            .filter(|model| !self.is_expendable(model))
    }

    /// Identifies the placement as it is now, so that a report about it is stale if it changes first.
    pub fn report_id(&self, model: &ModelRef, node: &NodeId) -> Option<ReportId> {
        let version = self.model_version(model)?;
        Some(ReportId {
            model: model.clone(),
            generation: version.generation,
            node: node.clone(),
            incarnation: self.node(node)?.incarnation,
            fence: version.placements.get(node).map(|p| p.fence).unwrap_or_default(),
        })
    }

    /// Whether the placement is on a live node that has every byte: staged, or downloaded and sealed. A `Suspected` node
    /// counts as live until its grace period ends.
    pub fn is_holder(&self, node: &NodeId, placement: &Placement) -> bool {
        (placement.whole || placement.state == PlacementState::Staged)
            && self
                .node(node)
                .is_some_and(|n| n.status != NodeStatus::Down && n.incarnation == placement.incarnation)
    }

    /// Live nodes that hold every byte, by id.
    pub fn holders<'a>(&'a self, version: &'a ModelVersion) -> impl Iterator<Item = &'a NodeId> {
        version
            .placements
            .iter()
            .filter(|(n, p)| self.is_holder(n, p))
            .map(|(n, _)| n)
    }

    /// Whether the model is sealed and a live node has every byte, so that it is replicated rather than downloaded.
    pub fn is_available(&self, version: &ModelVersion) -> bool {
        version.seal.is_some() && self.holders(version).next().is_some()
    }

    /// Whether the placement's running task is still needed. A download continues while it belongs to a live job. Once
    /// sealed it only has to publish, which is always needed. A replication serves the jobs that wait for this node.
    pub fn is_wanted(&self, model: &ModelRef, node: &NodeId, placement: &Placement) -> bool {
        match placement.kind {
            TaskKind::Acquire if placement.whole => true,
            TaskKind::Acquire => self
                .live_jobs_of(model)
                .any(|(id, _)| self.is_download_of(id, node, placement)),
            TaskKind::Replicate => self.is_waited_for(model, node),
        }
    }

    /// Whether the placement's download belongs to the job: it reads the job's sources, and either runs on the job's
    /// seed or was authorized for this job.
    pub(crate) fn is_download_of(&self, id: &JobId, node: &NodeId, placement: &Placement) -> bool {
        let job = &self.data.jobs[id].job;
        self.answers_for(job, placement.sources)
            && (self.shares_downloads_on(job, node) || placement.job.as_ref() == Some(id))
    }

    /// Whether a download of the job's sources on `node` counts as the job's own. That holds on its seed, and before
    /// cluster version 20 on any node.
    pub(crate) fn shares_downloads_on(&self, job: &Job, node: &NodeId) -> bool {
        job.seed == *node || !self.has_scheduling()
    }

    /// Whether an attempt that reads `sources` counts for the job. One that reads no source, such as a replication,
    /// always does. Before cluster version 15, every attempt does.
    pub(crate) fn answers_for(&self, job: &Job, sources: Option<Digest>) -> bool {
        !self.has_outcomes() || sources.is_none_or(|sources| sources == job.sources)
    }

    /// Whether a live job waits for the model to be on the node.
    fn is_waited_for(&self, model: &ModelRef, node: &NodeId) -> bool {
        self.live_jobs_of(model).any(|(_, job)| job.waits_for(node))
    }

    /// Whether an attempt is fetching the model on the node, or the next one will after its retry delay. A node that has
    /// every byte and only needs to publish fetches nothing.
    pub fn is_under_way(&self, model: &ModelRef, node: &NodeId) -> bool {
        let Some(version) = self.model_version(model) else {
            return false;
        };
        let Some(placement) = version.placements.get(node) else {
            return false;
        };
        let same = self
            .node(node)
            .is_some_and(|n| n.incarnation == placement.incarnation);
        let runs = match placement.state {
            PlacementState::Acquiring => true,
            PlacementState::Planned => {
                placement.failures > 0
                    && (self.is_target(model, node) || self.downloads_again(model, version, node, placement))
            }
            PlacementState::Staged | PlacementState::Failed => false,
        };
        same && !placement.whole && runs
    }

    /// Whether the node is an unfinished target of a live job.
    fn is_target(&self, model: &ModelRef, node: &NodeId) -> bool {
        let mut jobs = self.live_jobs_of(model);
        jobs.any(|(_, job)| job.is_target(node) && job.is_open(node))
    }

    /// Whether this node will retry the download: its last one failed, no other node downloads or has the model, and it
    /// is the seed of a live job, which may be one that has lost its first copies.
    fn downloads_again(
        &self,
        model: &ModelRef,
        version: &ModelVersion,
        node: &NodeId,
        placement: &Placement,
    ) -> bool {
        placement.kind == TaskKind::Acquire
            && version.acquiring.is_none()
            && !self.is_available(version)
            && self
                .live_jobs_of(model)
                .any(|(_, job)| job.seed == *node && job.may_download())
    }
}
