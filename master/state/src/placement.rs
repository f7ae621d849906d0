//! Placements, each of which is one model version on one node, and the attempts to stage them.

use crate::{Artifact, State};
use mooncake_proto::{
    api::{NodeStatus, PlacementState},
    digest::Digest,
    ids::{JobId, ModelRef, NodeId},
};
use serde::{Deserialize, Serialize};

/// One artifact on one node, shared by all jobs that want it there.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    /// Of the node: what another incarnation held does not count.
    pub incarnation: u64,
    /// `Planned`: nothing runs, another attempt may come. `Acquiring`: the attempt of `fence` runs. `Staged`,
    /// `Failed`: how the last attempt ended.
    pub state: PlacementState,
    /// The last attempt authorised here.
    pub fence: Fence,
    /// What that attempt does.
    pub kind: TaskKind,
    /// For which job it was authorised (a download reads this job's sources).
    pub job: Option<JobId>,
    /// Blob: what the running download reads. Set exactly while it runs and is not `whole`, and kept for as long,
    /// whatever becomes of its job: other jobs follow it.
    pub sources: Option<Digest>,
    /// Every block is verified on the node although it may not be published: true from the seal on for the
    /// node that acquired it.
    pub whole: bool,
    /// Failed attempts in a row.
    pub failures: u32,
    /// No new attempt before.
    pub not_before_ms: u64,
    /// Space that the attempt may still take.
    pub reserved_bytes: u64,
    /// When the last attempt was authorised.
    pub authorised_ms: u64,
    /// The final folder, while staged.
    pub local_path: Option<String>,
    /// The node itself checked every byte.
    pub checksum_verified: bool,
    /// How the last attempt failed.
    pub last_error: Option<String>,
}

/// What fences orders and reports: compared epoch first. Attempts count up per artifact and are shared by
/// acquire and replicate orders; the epoch is raised by restore and by recovery after quorum loss.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Fence {
    /// The recovery epoch in which the attempt was authorised.
    pub recovery_epoch: u64,
    /// The attempt; 0: none was ever authorised.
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
    /// `MODEL_DOWNLOAD`: read the sources.
    Acquire,
    /// The RFC's copy tasks: pull from peers.
    Replicate,
}

/// Why an attempt failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// Stable, for programs, e.g. `checksum_mismatch`.
    pub code: String,
    /// For a person: what failed, where, why, what to do next.
    pub message: String,
    /// Another attempt on the same node may succeed.
    pub retryable: bool,
}

/// One node of [`Command::AuthoriseReplicate`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicateTo {
    /// Where.
    pub node: NodeId,
    /// Its incarnation.
    pub incarnation: u64,
    /// Space that the attempt may take on the node.
    pub reserve_bytes: u64,
}

/// What a report is about; it counts only if every field matches the state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportId {
    /// The artifact.
    pub model: ModelRef,
    /// Its generation.
    pub generation: u64,
    /// Who reports.
    pub node: NodeId,
    /// Its incarnation.
    pub incarnation: u64,
    /// The attempt.
    pub fence: Fence,
}

impl State {
    /// Whether the model is recorded as staged on the node.
    pub fn is_staged(&self, model: &ModelRef, node: &NodeId) -> bool {
        let placement = self.artifact(model).and_then(|a| a.placements.get(node));
        placement.is_some_and(|p| p.state == PlacementState::Staged)
    }

    /// Nodes in service, other than `node`, where the model is staged.
    pub fn other_copies<'a>(
        &'a self,
        model: &'a ModelRef,
        node: &'a NodeId,
    ) -> impl Iterator<Item = &'a NodeId> {
        let nodes = self.artifact(model).into_iter().flat_map(|a| a.placements.keys());
        nodes.filter(move |other| *other != node && self.is_staged(model, other) && self.is_in_service(other))
    }

    /// Models that are staged on the node and on no other node in service, apart from expendable ones.
    pub fn only_copies<'a>(&'a self, node: &'a NodeId) -> impl Iterator<Item = &'a ModelRef> {
        self.models_on(node)
            .filter(|model| self.is_staged(model, node) && self.other_copies(model, node).next().is_none())
            .filter(|model| !self.is_expendable(model))
    }

    /// Identifies the placement as it is now, to fence a report about it.
    pub fn report_id(&self, model: &ModelRef, node: &NodeId) -> Option<ReportId> {
        let artifact = self.artifact(model)?;
        Some(ReportId {
            model: model.clone(),
            generation: artifact.generation,
            node: node.clone(),
            incarnation: self.node(node)?.incarnation,
            fence: artifact.placements.get(node).map(|p| p.fence).unwrap_or_default(),
        })
    }

    /// Whether the placement is on a live node that holds every byte of the artifact: staged, or acquired and
    /// sealed. `Suspected` counts as live: the grace decides.
    pub fn is_holder(&self, node: &NodeId, placement: &Placement) -> bool {
        (placement.whole || placement.state == PlacementState::Staged)
            && self
                .node(node)
                .is_some_and(|n| n.status != NodeStatus::Down && n.incarnation == placement.incarnation)
    }

    /// Live nodes that hold every byte, by id.
    pub fn holders<'a>(&'a self, artifact: &'a Artifact) -> impl Iterator<Item = &'a NodeId> {
        artifact
            .placements
            .iter()
            .filter(|(n, p)| self.is_holder(n, p))
            .map(|(n, _)| n)
    }

    /// Sealed, and some live node holds every byte: it is copied, not downloaded.
    pub fn is_available(&self, artifact: &Artifact) -> bool {
        artifact.seal.is_some() && self.holders(artifact).next().is_some()
    }

    /// Whether the running task of this placement serves a live job. A download serves every live job of its
    /// artifact, whoever asked for it first; once sealed it only has to publish, which is always wanted. A copy
    /// serves the jobs that wait for this node.
    pub fn is_wanted(&self, model: &ModelRef, node: &NodeId, placement: &Placement) -> bool {
        match placement.kind {
            TaskKind::Acquire if placement.whole => true,
            TaskKind::Acquire => self.index.live_by_model.contains_key(model),
            TaskKind::Replicate => self.is_waited_for(model, node),
        }
    }

    /// Whether a live job waits for the model to be on the node.
    fn is_waited_for(&self, model: &ModelRef, node: &NodeId) -> bool {
        self.live_jobs_of(model).any(|(_, job)| job.waits_for(node))
    }

    /// Whether the node is about to fetch bytes of the model: an attempt runs there, or the next one comes after a pause.
    /// A node that holds every byte and has only to publish fetches nothing.
    pub fn is_under_way(&self, model: &ModelRef, node: &NodeId) -> bool {
        let Some(artifact) = self.artifact(model) else {
            return false;
        };
        let Some(placement) = artifact.placements.get(node) else {
            return false;
        };
        let same = self
            .node(node)
            .is_some_and(|n| n.incarnation == placement.incarnation);
        let runs = match placement.state {
            PlacementState::Acquiring => true,
            PlacementState::Planned => {
                placement.failures > 0
                    && (self.is_target(model, node) || self.downloads_again(model, artifact, node, placement))
            }
            PlacementState::Staged | PlacementState::Failed => false,
        };
        same && !placement.whole && runs
    }

    /// Whether a live job has the node among its targets, and no end for it yet.
    fn is_target(&self, model: &ModelRef, node: &NodeId) -> bool {
        let mut jobs = self.live_jobs_of(model);
        jobs.any(|(_, job)| job.is_target(node) && job.is_open(node))
    }

    /// Whether the next download is this node's: it failed at one, nobody else downloads or has it, and it is the seed of
    /// a live job, of one whose first copies are gone too.
    fn downloads_again(
        &self,
        model: &ModelRef,
        artifact: &Artifact,
        node: &NodeId,
        placement: &Placement,
    ) -> bool {
        placement.kind == TaskKind::Acquire
            && artifact.acquiring.is_none()
            && !self.is_available(artifact)
            && self
                .live_jobs_of(model)
                .any(|(_, job)| job.seed == *node && job.may_download())
    }
}
