//! The cost of a job, and the bytes that its transfers sent over the network.

use crate::ids::{ModelRef, NodeId};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The time and the traffic of a job that has ended. A figure is null if a part of it is unknown.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct JobCost {
    /// From its creation to its end.
    pub duration_ms: u64,
    /// What nodes read from the source or got in a push, including repeats.
    pub source_bytes: Option<u64>,
    /// What nodes received from each other, after compression and including repeats.
    pub peer_bytes: Option<u64>,
    /// The part of `peer_bytes` that came from another zone. Null also if a receiver has no zone.
    pub cross_zone_bytes: Option<u64>,
    /// The node that was staged last. Null if none was.
    pub slowest_node: Option<NodeId>,
    /// From the job's creation until that node was staged.
    pub slowest_node_ms: Option<u64>,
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
    /// Adds another node's transfer totals to these.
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
