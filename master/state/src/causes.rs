//! The typed causes behind the errors of jobs and their placements.
//!
//! The order of fields is frozen: these types are in the Raft log and in snapshots.

use crate::{State, bytes::map};
use imbl::OrdMap;
use mooncake_proto::{
    failure::Code,
    ids::{JobId, NodeId},
};
use serde::{Deserialize, Serialize};

/// The cluster version that introduces [`Cause`].
pub const CAUSES_CLUSTER_VERSION: u32 = 8;

/// What is known about an error besides its message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Cause {
    /// The name of a [`Code`], which may be from a later release.
    pub code: String,
    /// Continues the message, and can name any team's models or sources.
    pub private_detail: String,
}

impl Cause {
    /// Whether a node's absence is behind the failure.
    pub fn is_node_down(&self) -> bool {
        self.code == crate::rollouts::NODE_DOWN
    }

    /// From its fields.
    pub fn new(code: impl Into<String>, private_detail: impl Into<String>) -> Self {
        Self {
            code: code.into(),
            private_detail: private_detail.into(),
        }
    }

    /// Whether it has this code.
    pub fn is(&self, code: Code) -> bool {
        self.code == code.name()
    }
}

/// The part of the state that snapshot version 8 adds: the cause of a job's error, or with a node, of its error there.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Causes(#[serde(with = "map")] pub(crate) OrdMap<(JobId, Option<NodeId>), Cause>);

impl State {
    /// The cause of the job's `last_error`, or of that of its placement on `node`. `None` unless it goes back to a failed
    /// task or check, at [`CAUSES_CLUSTER_VERSION`] or later.
    pub fn cause(&self, job: &JobId, node: Option<&NodeId>) -> Option<&Cause> {
        self.data.causes.0.get(&(job.clone(), node.cloned()))
    }

    pub(crate) fn set_cause(&mut self, job: &JobId, node: Option<&NodeId>, cause: Option<&Cause>) {
        let key = (job.clone(), node.cloned());
        match cause.filter(|_| self.cluster_version() >= CAUSES_CLUSTER_VERSION) {
            Some(cause) => self.data.causes.0.insert(key, cause.clone()),
            None => self.data.causes.0.remove(&key),
        };
    }
}
