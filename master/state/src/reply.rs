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
    /// For whoever proposed the command.
    pub reply: Reply,
    /// Jobs that changed visibly: wake their long polls.
    pub jobs: Vec<JobId>,
}

/// The answer to a command. It is exhaustive and released, so it gains no variant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// Applied, or found to be applied already.
    Done,
    /// It does not match the state (fence, incarnation, generation, order of attempts …) and changed nothing.
    Stale {
        /// What did not match.
        detail: String,
    },
    /// [`crate::Command::RegisterNode`] was applied.
    Registered {
        /// The node's incarnation.
        incarnation: u64,
    },
    /// [`crate::Command::RegisterNode`]: another store has this node id.
    NodeIdTaken {
        /// The incarnation that has it.
        incarnation: u64,
    },
    /// [`crate::Command::CreateJob`]: there it is.
    Job {
        /// False: it was there before, with the same body.
        created: bool,
    },
    /// [`crate::Command::CreateJob`]: the same body was a job that is past its retention.
    JobForgotten,
    /// [`crate::Command::CreateJob`]: the id is taken by another body.
    JobConflict,
    /// [`crate::Command::CreateJob`]: the model version is sealed with other content, or a live job wants other content.
    ArtifactConflict {
        /// For a person.
        detail: String,
    },
    /// [`crate::Command::CreateJob`] names nodes that are not registered.
    UnknownNodes(Vec<NodeId>),
    /// [`crate::Command::CreateJob`] refers to a blob that is not (completely) here: put its parts again.
    BlobMissing {
        /// Which.
        digest: Digest,
    },
    /// [`crate::Command::CancelJob`]: no such job.
    JobNotFound,
    /// [`crate::Command::CancelJob`]: it ended before.
    JobTerminal {
        /// How.
        status: JobStatus,
    },
    /// The command is not well-formed; its proposer is at fault. It changed nothing.
    Invalid {
        /// What is wrong.
        detail: String,
    },
    /// Too much is pending; try again later. It changed nothing.
    Overloaded {
        /// What is.
        detail: String,
    },
    /// The cluster's version does not allow this command yet. It changed nothing.
    Gated {
        /// The version it needs.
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
