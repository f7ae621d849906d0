//! Records the keys of masters and nodes, and locks out the nodes whose key is revoked.

use super::{Apply, stale};
use crate::{
    Reply,
    keys::{KeyRecord, MAX_KEYS, MAX_REVOKED_KEYS, SHARED_KEY_OWNER},
};
use mooncake_proto::{digest::Digest, ids::NodeId};
use std::collections::BTreeSet;

impl Apply<'_> {
    pub(super) fn set_node_key(&mut self, id: &NodeId, key: Digest, owner: &str, enforces: bool) -> Reply {
        if self.state.node(id).is_none() {
            return stale("the node is not registered");
        }
        self.key_record(key, Some(owner)).seen_ms = Some(self.now);
        let record = self.node_record(id);
        record.enforces_revocations = enforces;
        // Lock the node out if the key was revoked after the node connected with it.
        if record.key.replace(key) != Some(key) && self.state.is_revoked(&key) {
            self.lock_out(id);
        }
        Reply::Done
    }

    pub(super) fn set_master_key(&mut self, id: u64, key: Digest, owner: &str) -> Reply {
        self.key_record(key, Some(owner)).seen_ms = Some(self.now);
        self.state.data.master_keys.insert(id, key);
        Reply::Done
    }

    pub(super) fn revoke_key(&mut self, key: Digest, owner: Option<&str>) -> Reply {
        if self.state.is_revoked(&key) {
            return Reply::Done;
        }
        if self.state.revoked_key_count() >= MAX_REVOKED_KEYS {
            let detail = format!(
                "the cluster has the maximum of {MAX_REVOKED_KEYS} revoked keys. Undo the revocations of keys whose \
                 certificates have expired, or replace the authority"
            );
            return Reply::Conflict { detail };
        }
        self.set_revoked(key, owner, true);
        // A node that has been down since before keys were recorded has no key on record. Assume that it has this key,
        // whose owner is that node.
        let named = owner.and_then(|owner| NodeId::parse(owner).ok());
        if let Some(node) = named.filter(|node| self.state.node(node).is_some()) {
            self.node_record(&node).key.get_or_insert(key);
        }
        for node in Vec::from_iter(self.state.nodes_with_key(key).cloned()) {
            self.lock_out(&node);
        }
        Reply::Done
    }

    /// Undoes a revocation. The undo is recorded even if the key is not revoked here, because nodes keep revocations
    /// that a restore has lost.
    pub(super) fn unrevoke_key(&mut self, key: Digest) -> Reply {
        let record = self.state.key(&key);
        if record.is_none_or(|record| record.is_revoked || record.changed_ms < Some(self.now)) {
            self.set_revoked(key, None, false);
        }
        Reply::Done
    }

    fn set_revoked(&mut self, key: Digest, owner: Option<&str>, is_revoked: bool) {
        let changed_ms = self.now.max(self.state.data.revocations_changed_ms + 1);
        self.state.data.revocations_changed_ms = changed_ms;
        let record = self.key_record(key, owner);
        (record.is_revoked, record.changed_ms) = (is_revoked, Some(changed_ms));
    }

    /// Returns the key's record, and creates it if necessary. A key keeps its first owner, unless it turns out to be
    /// shared.
    fn key_record(&mut self, key: Digest, owner: Option<&str>) -> &mut KeyRecord {
        if self.state.data.keys.len() >= MAX_KEYS && self.state.key(&key).is_none() {
            self.forget_oldest_key();
        }
        let record = self.state.data.keys.entry(key).or_insert(KeyRecord::new(false));
        if record.owner.is_none() || owner == Some(SHARED_KEY_OWNER) {
            record.owner = owner.map(String::from);
        }
        record
    }

    /// Forgets the least recently used key that is neither revoked nor the latest one of a node or master.
    fn forget_oldest_key(&mut self) {
        let data = &mut self.state.data;
        let of_nodes = data.nodes.values().filter_map(|record| record.key);
        let used = BTreeSet::from_iter(of_nodes.chain(data.master_keys.values().copied()));
        let spare = data
            .keys
            .iter()
            .filter(|(key, record)| !record.is_revoked && !used.contains(key));
        if let Some((&key, _)) = spare.min_by_key(|(_, record)| record.seen_ms.max(record.changed_ms)) {
            data.keys.remove(&key);
        }
    }
}
