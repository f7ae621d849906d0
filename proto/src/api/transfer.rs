//! What later releases added to a job's status, such as what its copies took on the wire.

use super::{JobOrigin, JobSnapshot, JobSummary, Wait};
use crate::ids::ModelRef;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A job's status, with the fields that later releases added.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct JobDetails {
    /// The job and its progress.
    #[serde(flatten)]
    pub job: JobSnapshot,
    /// Advisory: the sum of what the connected nodes report for their latest attempt. Absent if nothing came from
    /// peers, and in stale reads.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub transfer: Option<Transfer>,
    /// Its kind and creator.
    #[serde(flatten)]
    pub origin: JobOrigin,
    /// One entry for each unfinished placement, the most important first. Absent in stale reads.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub waiting: Vec<Wait>,
}

impl JobDetails {
    /// Without an origin or reasons.
    pub fn new(job: JobSnapshot, transfer: Option<Transfer>) -> Self {
        Self {
            job,
            transfer,
            origin: JobOrigin::default(),
            waiting: Vec::new(),
        }
    }
}

/// One job in a list.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct JobEntry {
    /// The job and its progress.
    #[serde(flatten)]
    pub job: JobSummary,
    /// Its kind and creator.
    #[serde(flatten)]
    pub origin: JobOrigin,
    /// The most important reason of its unfinished placements. Absent in stale reads.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wait: Option<Wait>,
}

impl JobEntry {
    /// From its fields.
    pub fn new(job: JobSummary, origin: JobOrigin, wait: Option<Wait>) -> Self {
        Self { job, origin, wait }
    }
}

/// A page of jobs.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = JobList)]
pub struct JobPage {
    /// Newest first.
    pub jobs: Vec<JobEntry>,
    /// Continues the list; null at its end. A page can be short or empty and still have one.
    pub next_page_token: Option<String>,
}

/// Blocks that came from peers, including repeated ones.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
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
