//! The results of applying a log entry.

use mooncake_proto::{
    api::JobStatus,
    digest::Digest,
    ids::{JobId, NodeId},
};
use serde::{Deserialize, Serialize};

/// What [`crate::State::apply`] did.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    /// The reply to the proposer.
    pub reply: Reply,
    /// The jobs that changed visibly, whose long polls must be woken.
    pub jobs: Vec<JobId>,
}

/// The result of a command. This enum is exhaustive and released, so it cannot gain a variant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// Applied, or found to be applied already.
    Done,
    /// The command does not match the state (fencing token, incarnation, generation, next attempt) and changed nothing.
    Stale {
        /// What did not match.
        detail: String,
    },
    /// `RegisterNode` was applied.
    Registered {
        /// The node's incarnation.
        incarnation: u64,
    },
    /// `RegisterNode`: another store has this node id.
    NodeIdTaken {
        /// The incarnation that has the id.
        incarnation: u64,
    },
    /// `CreateJob`: the job exists now.
    Job {
        /// False if the same request had already created it.
        created: bool,
    },
    /// `CreateJob`: the same request created a job that has since been pruned.
    JobForgotten,
    /// `CreateJob`: a different request has used this job id.
    JobConflict,
    /// `CreateJob`: the model version is sealed with different content, or a live job or a pin needs different content.
    ArtifactConflict {
        /// Cause and remedy.
        detail: String,
    },
    /// The command names these nodes, which are not registered.
    UnknownNodes(Vec<NodeId>),
    /// The command refers to a blob that is missing or incomplete. The proposer must store its parts again.
    BlobMissing {
        /// The blob's digest.
        digest: Digest,
    },
    /// `CancelJob`: there is no such job.
    JobNotFound,
    /// `CancelJob`: the job has already ended.
    JobTerminal {
        /// The job's final status.
        status: JobStatus,
    },
    /// The command is malformed, which is the proposer's fault. It changed nothing.
    Invalid {
        /// What is wrong.
        detail: String,
    },
    /// A limit on pending work was reached, so the proposer should retry later. The command changed nothing.
    Overloaded {
        /// Which limit was reached.
        detail: String,
    },
    /// The cluster version does not allow this command yet. It changed nothing.
    Gated {
        /// The cluster version that the command needs.
        required: u32,
    },
    /// The model, or the generation or copy that the command names, does not exist.
    ModelNotFound,
    /// The copies cannot be deleted now.
    ModelInUse {
        /// Cause and remedy.
        detail: String,
    },
    /// The job targets this draining node.
    NodeDraining(NodeId),
    /// The node cannot be removed now.
    NodeInUse {
        /// Cause and remedy.
        detail: String,
    },
    /// The token or pin does not exist.
    NotFound,
    /// The token's name is taken, or there are too many tokens or pins.
    Conflict {
        /// Cause and remedy.
        detail: String,
    },
}

impl Reply {
    /// Whether the command was refused and changed nothing.
    pub const fn is_refusal(&self) -> bool {
        !matches!(self, Self::Done | Self::Registered { .. } | Self::Job { .. })
    }
}
