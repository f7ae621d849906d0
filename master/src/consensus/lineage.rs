//! Which cluster this master belongs to.
//!
//! A cluster's **identity** is a set of disk ids that never changes. Two masters belong to the same cluster if their
//! identities or members have a disk id in common, which also holds for a backup from before the cluster had an identity.

use mooncake_proto::pb::raft::LinkResponse;
use mooncake_raft_store::{IDENTITY_FILE, Membership};
use mooncake_state::State;
use parking_lot::Mutex;
use std::{collections::BTreeSet, io, path::Path};

/// Keeps copies of the identity and the epoch, because Raft's threads must not wait for the state's lock.
#[derive(Debug, Default)]
pub(crate) struct Lineage(Mutex<Known>);

#[derive(Debug, Default)]
struct Known {
    identity: Vec<String>,
    epoch: u64,
}

impl Lineage {
    /// Adds the members' disk ids to the identity file in `data_dir`, so that the restored or recovered master belongs
    /// to their cluster even if the state has no identity yet.
    pub(crate) fn inherit(data_dir: &Path, membership: &Membership) -> Result<(), String> {
        let earlier = Self::load(data_dir).map_err(|error| format!("{IDENTITY_FILE}: {error}"))?;
        let lines = earlier.with_members(membership).join("\n");
        mooncake_runtime::atomic_file::write(&data_dir.join(IDENTITY_FILE), &lines, None)
    }

    /// Loads the inherited identity from `data_dir`, if there is one. The identity in the replicated state replaces it
    /// later.
    pub(super) fn load(data_dir: &Path) -> io::Result<Self> {
        let text = match std::fs::read_to_string(data_dir.join(IDENTITY_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            text => text?,
        };
        let identity = text.lines().map(String::from).collect();
        Ok(Self(Mutex::new(Known { identity, epoch: 0 })))
    }

    pub(super) fn update(&self, state: &State) {
        let mut known = self.0.lock();
        known.epoch = state.recovery_epoch();
        if !state.identity().is_empty() && state.identity() != known.identity {
            known.identity = state.identity().to_vec();
        }
    }

    pub(crate) fn identity(&self) -> Vec<String> {
        self.0.lock().identity.clone()
    }

    pub(crate) fn epoch(&self) -> u64 {
        self.0.lock().epoch
    }

    /// The disk ids of the identity and of the members.
    pub(super) fn with_members(&self, membership: &Membership) -> Vec<String> {
        let members = membership.nodes().map(|(_, node)| node.disk_id.clone());
        Vec::from_iter(BTreeSet::from_iter(members.chain(self.identity())))
    }

    /// Adopts another member's identity if this master has none. A master that was added after a restore learns it
    /// this way before the log reaches it.
    pub(super) fn record_member(&self, member: &LinkResponse) {
        let mut known = self.0.lock();
        if known.identity.is_empty() {
            known.identity.clone_from(&member.identity);
        }
    }

    /// Whether another master, which is not a member, belongs to any recovery epoch of this cluster.
    pub(super) fn is_relative(&self, other: &LinkResponse, membership: &Membership) -> bool {
        let own = self.with_members(membership);
        own.iter().any(|id| other.identity.contains(id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mooncake_raft_store::Node;
    use std::collections::BTreeMap;

    fn alone(disk_id: &str) -> Membership {
        let node = Node {
            disk_id: disk_id.into(),
            ..Node::default()
        };
        Membership::new(vec![[1].into()], BTreeMap::from([(1, node)])).unwrap()
    }

    #[test]
    fn other_master_belongs_to_this_cluster_if_both_know_the_same_disk_id() {
        let dir = tempfile::tempdir().unwrap();
        for disk_id in ["first", "second"] {
            Lineage::inherit(dir.path(), &alone(disk_id)).unwrap();
        }
        let lineage = Lineage::load(dir.path()).unwrap();
        for (identity, expected) in [("first", true), ("member", true), ("other", false)] {
            let found = LinkResponse {
                identity: vec![identity.into()],
                ..Default::default()
            };
            assert_eq!(
                lineage.is_relative(&found, &alone("member")),
                expected,
                "{identity}"
            );
        }
    }
}
