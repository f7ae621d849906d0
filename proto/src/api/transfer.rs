//! What a job's copies took on the wire.

use crate::ids::ModelRef;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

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
