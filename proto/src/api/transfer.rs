//! What a job's copies took on the wire.

use super::JobSnapshot;
use crate::ids::ModelRef;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A job's status, with the fields that later releases added.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct JobDetails {
    /// The job and its progress.
    #[serde(flatten)]
    pub job: JobSnapshot,
    /// Advisory: the sum of what the connected nodes report for their latest attempt. Absent if nothing came from
    /// peers, and in stale reads.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub transfer: Option<Transfer>,
}

impl JobDetails {
    /// From its fields.
    pub fn new(job: JobSnapshot, transfer: Option<Transfer>) -> Self {
        Self { job, transfer }
    }
}

/// Blocks that came from peers, including repeated ones.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Transfer {
    /// Their length on the wire, without protocol headers.
    pub wire_bytes: u64,
    /// Their length in the model.
    pub content_bytes: u64,
    /// The versions that deltas referred to, at most four.
    pub bases: Vec<ModelRef>,
}

impl Transfer {
    /// Adds another node's.
    pub fn add(&mut self, other: Self) {
        self.wire_bytes = self.wire_bytes.saturating_add(other.wire_bytes);
        self.content_bytes = self.content_bytes.saturating_add(other.content_bytes);
        for base in other.bases {
            if self.bases.len() < crate::MAX_BASES && !self.bases.contains(&base) {
                self.bases.push(base);
            }
        }
    }
}
