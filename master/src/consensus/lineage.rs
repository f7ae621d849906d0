//! Which cluster this master belongs to, and whether a restore or recovery has superseded it.
//!
//! A cluster's **identity** is a set of disk ids that never changes. Two masters belong to the same cluster if their
//! identities or members have a disk id in common, which also holds for a backup from before the cluster had an identity.
//!
//! A master is **superseded** once its cluster has served in a later recovery epoch at a member's address. Masters
//! cannot see a successor on other machines, or one that was rebuilt empty, so a master is also superseded for as long as
//! most of its running nodes report one. Nothing is stored, so restarting the masters undoes this if the successor has stopped.

use mooncake_proto::{api::NodeStatus, ids::NodeId, pb::raft::LinkResponse};
use mooncake_raft_store::{IDENTITY_FILE, Membership};
use mooncake_state::State;
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::Path,
    time::{Duration, Instant},
};

/// A node that looks for a session asks each master again within this time.
const SEARCH_TTL: Duration = Duration::from_secs(15);

/// Keeps copies of the identity and the epoch, because Raft's threads must not wait for the state's lock.
#[derive(Debug, Default)]
pub(crate) struct Lineage(Mutex<Known>);

// The public `Machine` has one, and is unwind safe. Each field is valid by itself.
impl std::panic::RefUnwindSafe for Lineage {}

#[derive(Debug, Default)]
struct Known {
    identity: Vec<String>,
    epoch: u64,
    /// The highest epoch in which this master has found a successor.
    successor_epoch: u64,
    nodes: NodeReports,
}

/// Where the registered nodes say that they are.
#[derive(Debug, Default)]
struct NodeReports {
    /// The nodes that have a session in a later epoch, with that epoch.
    departed: BTreeMap<NodeId, u64>,
    /// When others last asked for a session in this epoch. A superseded master refuses them, so its state shows them as down.
    searching: BTreeMap<NodeId, Instant>,
    /// The epoch that most running nodes have moved to, or 0.
    majority_epoch: u64,
}

impl NodeReports {
    /// `fleet` has each registered node, and whether the state shows it as running. A single node suffices only in a cluster
    /// without an identity, whose successor may be too old to report its epoch.
    fn count(&mut self, fleet: &BTreeMap<&NodeId, bool>, has_identity: bool, now: Instant) {
        self.departed.retain(|node, _| fleet.contains_key(node));
        self.searching
            .retain(|node, at| fleet.contains_key(node) && now.duration_since(*at) < SEARCH_TTL);
        let remaining = fleet.iter().filter(|(node, is_up)| {
            !self.departed.contains_key(**node) && (**is_up || self.searching.contains_key(**node))
        });
        let is_majority = self.departed.len() > remaining.count().max(has_identity.into());
        let highest = self.departed.values().max().filter(|_| is_majority);
        self.majority_epoch = highest.copied().unwrap_or(0);
    }
}

fn fleet(state: &State) -> BTreeMap<&NodeId, bool> {
    let nodes = state.nodes();
    BTreeMap::from_iter(nodes.map(|(id, node)| (id, node.status != NodeStatus::Down)))
}

impl Lineage {
    /// Makes the directory's master the successor of these members, whose state may have no identity yet.
    pub(crate) fn inherit(data_dir: &Path, membership: &Membership) -> Result<(), String> {
        let earlier = Self::load(data_dir).map_err(|error| format!("{IDENTITY_FILE}: {error}"))?;
        let lines = earlier.with_members(membership).join("\n");
        mooncake_runtime::atomic_file::write(&data_dir.join(IDENTITY_FILE), &lines, None)
    }

    /// Starts with the inherited identity, if there is one. The state's replaces it.
    pub(super) fn load(data_dir: &Path) -> io::Result<Self> {
        let text = match std::fs::read_to_string(data_dir.join(IDENTITY_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            text => text?,
        };
        let identity = text.lines().map(String::from).collect();
        Ok(Self(Mutex::new(Known {
            identity,
            ..Known::default()
        })))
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

    pub(super) fn epoch(&self) -> u64 {
        self.0.lock().epoch
    }

    pub(super) fn successor_epoch(&self) -> u64 {
        let known = self.0.lock();
        known.successor_epoch.max(known.nodes.majority_epoch)
    }

    /// The disk ids of the identity and of the members.
    pub(super) fn with_members(&self, membership: &Membership) -> Vec<String> {
        let members = membership.nodes().map(|(_, node)| node.disk_id.clone());
        Vec::from_iter(BTreeSet::from_iter(members.chain(self.identity())))
    }

    /// Under a hold, a master that was added after a restore learns the inherited identity from the other members.
    pub(super) fn record_member(&self, member: &LinkResponse) {
        let mut known = self.0.lock();
        if known.identity.is_empty() {
            known.identity.clone_from(&member.identity);
        }
    }

    /// Records a master that has responded in the place of a member.
    pub(super) fn record_replacement(&self, found: &LinkResponse, membership: &Membership) {
        if self
            .with_members(membership)
            .iter()
            .any(|id| found.identity.contains(id))
        {
            let mut known = self.0.lock();
            known.successor_epoch = known.successor_epoch.max(found.served_epoch);
        }
    }

    /// Records that a registered node has a session in a later epoch.
    pub(crate) fn record_departure(&self, node: NodeId, epoch: u64, state: &State) {
        let nodes = &mut self.0.lock().nodes;
        let is_repeated = nodes.departed.insert(node, epoch) == Some(epoch);
        if !is_repeated || nodes.majority_epoch == 0 {
            nodes.count(&fleet(state), !state.identity().is_empty(), Instant::now());
        }
    }

    /// Records that a node which has obeyed no later epoch asks for a session.
    pub(crate) fn record_search(&self, node: &NodeId, state: &State) {
        let nodes = &mut self.0.lock().nodes;
        if !nodes.departed.is_empty() {
            nodes.departed.remove(node);
            nodes.searching.insert(node.clone(), Instant::now());
            nodes.count(&fleet(state), !state.identity().is_empty(), Instant::now());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mooncake_raft_store::Node;

    fn alone(disk_id: &str) -> Membership {
        let node = Node {
            disk_id: disk_id.into(),
            ..Node::default()
        };
        Membership::new(vec![[1].into()], BTreeMap::from([(1, node)])).unwrap()
    }

    #[test]
    fn only_the_same_cluster_supersedes_a_master_and_only_once_it_has_served() {
        let dir = tempfile::tempdir().unwrap();
        for disk_id in ["first", "second"] {
            Lineage::inherit(dir.path(), &alone(disk_id)).unwrap();
        }
        for (identity, served_epoch, expected) in [
            ("first", 7, 7),
            ("member", 7, 7),
            ("first", 0, 0),
            ("other", 7, 0),
        ] {
            let lineage = Lineage::load(dir.path()).unwrap();
            let found = LinkResponse {
                identity: vec![identity.into()],
                served_epoch,
                ..Default::default()
            };
            lineage.record_replacement(&found, &alone("member"));
            assert_eq!(lineage.successor_epoch(), expected, "{found:?}");
        }
    }

    /// Each letter is a node that has **d**eparted, is **u**p, is **o**ff, or is **s**earching or **w**as searching.
    fn is_superseded(letters: &str, has_identity: bool) -> bool {
        let ids = Vec::from_iter((0..letters.len()).map(|number| NodeId(number.to_string())));
        let (mut reports, mut fleet, start) = (NodeReports::default(), BTreeMap::new(), Instant::now());
        for (id, letter) in ids.iter().zip(letters.chars()) {
            fleet.insert(id, letter == 'u');
            match letter {
                'd' => drop(reports.departed.insert(id.clone(), 7)),
                's' => drop(reports.searching.insert(id.clone(), start + SEARCH_TTL)),
                'w' => drop(reports.searching.insert(id.clone(), start)),
                _ => {}
            }
        }
        reports.majority_epoch = 7;
        reports.count(&fleet, has_identity, start + SEARCH_TTL);
        reports.majority_epoch == 7
    }

    #[test]
    fn nodes_supersede_a_master_only_while_most_running_ones_have_left() {
        for letters in ["ddu", "ddooo", "ddww"] {
            assert!(is_superseded(letters, true), "{letters}");
        }
        for letters in ["", "d", "dduu", "ddsso", "ddus"] {
            assert!(!is_superseded(letters, true), "{letters}");
        }
        assert!(is_superseded("d", false) && !is_superseded("du", false));
    }
}
