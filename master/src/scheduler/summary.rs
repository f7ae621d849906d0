//! The part of a node's session whose size does not grow with its inventory.

use super::{Damage, Inbound, Space};
use mooncake_model_files::awaited::Waiter;
use mooncake_proto::ids::ModelRef;
use std::{collections::BTreeMap, num::NonZeroU32, sync::Arc};

/// The placement planner runs without a lock on the sessions, so it gets a clone of this summary for each plan.
#[derive(Clone, Debug, Default)]
pub(crate) struct Summary {
    /// A node's later sessions have higher numbers.
    pub session_number: u64,
    /// Whether the scheduler has compared the node's whole inventory with the state.
    pub is_ready: bool,
    pub capabilities: Capabilities,
    /// The certificate with which the node connected, or `None` if it uses plaintext.
    pub certificate: Option<Arc<mooncake_tls::Certificate>>,
    /// The `changed_ms` of the latest revocation list that the node has stored.
    pub revocations_stored_ms: u64,
    /// Whether other nodes can connect to the node.
    pub inbound: Inbound,
    /// The last measurement of the node's disk.
    pub space: Option<Space>,
    /// The node's open request for space.
    pub space_request: Option<Arc<SpaceRequest>>,
    /// Published copies that need repair.
    pub damaged: BTreeMap<ModelRef, Damage>,
    /// By copy: the pins that the node does not link to it, because its trusted keys refuse the copy.
    pub refused_pins: BTreeMap<ModelRef, Vec<String>>,
    /// By pin name: the version that the node links, for each pin whose version is unconfirmed after a restore.
    pub unconfirmed_links: BTreeMap<String, ModelRef>,
    /// By model: why the node could not carry out a pending deletion.
    pub deletion_errors: BTreeMap<ModelRef, String>,
    /// The names that the node's engines wait for.
    pub waiters: Vec<Waiter>,
    /// The versions that the node's hub endpoint waits for, by the id of the pull.
    pub pulls: BTreeMap<u64, Waiter>,
}

impl Summary {
    pub fn all_waiters(&self) -> Vec<Waiter> {
        self.waiters.iter().chain(self.pulls.values()).copied().collect()
    }
}

/// The settings with which a node registered. They hold for the whole session.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Capabilities {
    /// Whether the node can send deltas.
    pub compresses: bool,
    /// Whether the node has trusted keys, and so accepts only signed models.
    pub requires_signatures: bool,
    /// The node's `--max-transfers`, if it has a limit.
    pub max_transfers: Option<NonZeroU32>,
    /// The node's `--upload-limit` in bytes per second, or 0 if it has none.
    pub upload_limit: u64,
    /// Whether the node runs without `--evict`.
    pub never_evicts: bool,
    /// Whether the node refuses revoked keys and plaintext connections.
    pub enforces_revocations: bool,
}

/// A node's request to free space.
#[derive(Debug, Default)]
pub(crate) struct SpaceRequest {
    pub id: u64,
    pub received_ms: u64,
    pub needed_bytes: u64,
    /// Whether freeing less than `needed_bytes` is useful too.
    pub best_effort: bool,
    /// What the node would give up, in its order of preference: the model, its size, and whether it is published.
    pub candidates: Vec<(ModelRef, u64, bool)>,
}

impl SpaceRequest {
    /// Explains why the requesting transfer waits. A node without `--evict` offers no published model.
    pub fn explanation(&self) -> &'static str {
        match self.candidates.iter().any(|(.., is_published)| *is_published) {
            true => "waiting for space: other models are being checked and evicted",
            false => {
                "waiting for space: the node can evict no model, so only deletions and unfinished downloads can free any"
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_wait_explanation_mentions_eviction_only_if_a_candidate_model_is_published() {
        for is_published in [false, true] {
            let model = ModelRef::from(mooncake_proto::pb::session::ModelRef::default());
            let request = SpaceRequest {
                candidates: vec![(model, 1, is_published)],
                ..Default::default()
            };
            assert_eq!(
                request.explanation().contains("being checked and evicted"),
                is_published
            );
        }
    }
}
