//! The TLS keys that masters and nodes have used, and which of them are revoked. A key is named by its fingerprint.

use crate::State;
use mooncake_proto::{digest::Digest, ids::NodeId};

/// The most keys that are remembered. This many fit into the single frame in which a node gets all revocations.
pub(crate) const MAX_KEYS: usize = 16_384;
/// The most keys that can be revoked at a time. Revoked keys are never forgotten, so this leaves capacity for the other
/// keys.
pub const MAX_REVOKED_KEYS: usize = 8_192;
/// The owner of a key that several nodes may use.
pub const SHARED_KEY_OWNER: &str = "*";

record! {
    /// All that is stored about a key.
    pub struct KeyRecord {
        1 => is_revoked: bool,
        default {
            /// Who uses the key: a node's id, `master ID` or [`SHARED_KEY_OWNER`].
            2 => owner: Option<String>,
            /// When a process last began to use the key.
            3 => seen_ms: Option<u64>,
            /// When the key was last revoked or unrevoked.
            4 => changed_ms: Option<u64>,
        }
    }
}

impl State {
    /// All remembered keys.
    pub fn keys(&self) -> impl Iterator<Item = (&Digest, &KeyRecord)> {
        self.data.keys.iter()
    }

    /// What is stored about a key.
    pub fn key(&self, key: &Digest) -> Option<&KeyRecord> {
        self.data.keys.get(key)
    }

    /// Whether the key is locked out.
    pub fn is_revoked(&self, key: &Digest) -> bool {
        self.key(key).is_some_and(|record| record.is_revoked)
    }

    /// The number of revoked keys.
    pub fn revoked_key_count(&self) -> usize {
        self.keys().filter(|(_, record)| record.is_revoked).count()
    }

    /// The time of the latest revocation or undo. It increases strictly with each.
    pub fn revocations_changed_ms(&self) -> u64 {
        self.data.revocations_changed_ms
    }

    /// The key that a present or former master has used last.
    pub fn master_key(&self, id: u64) -> Option<Digest> {
        self.data.master_keys.get(&id).copied()
    }

    /// The key that a registered node has used last.
    pub fn node_key(&self, node: &NodeId) -> Option<Digest> {
        self.data.nodes.get(node)?.key
    }

    /// Whether the node enforced revocations when it was last connected.
    pub fn enforces_revocations(&self, node: &NodeId) -> bool {
        let record = self.data.nodes.get(node);
        record.is_some_and(|record| record.enforces_revocations)
    }

    /// The registered nodes whose most recently used key is this one.
    pub fn nodes_with_key(&self, key: Digest) -> impl Iterator<Item = &NodeId> {
        let nodes = self.data.nodes.iter();
        nodes.filter_map(move |(id, record)| (record.key == Some(key)).then_some(id))
    }
}
