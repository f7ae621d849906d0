//! State that the Raft service, the network layer and the handle share.

use super::{Identity, Versions, health::Health, rivals::RivalCall, stats::Stats};
use crate::{address::MemberAddress, clock::Clock};
use mooncake_proto::pb::raft as pb;
use mooncake_raft_store::{LogEnd, Node, NodeId};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};
use tokio::sync::watch;

pub(crate) struct Shared {
    pub(crate) identity: Identity,
    pub(crate) versions: Versions,
    /// The cluster version of the applied state.
    pub(crate) cluster_version: std::sync::Arc<std::sync::atomic::AtomicU32>,
    /// This master's addresses, from its flags.
    pub(crate) address: MemberAddress,
    /// The members listed in `--initial-cluster`, which the masters compare at bootstrap.
    pub(crate) initial_cluster: Vec<pb::Node>,
    /// Whether this master was started with `--bootstrap` on an empty disk, and so can join a new cluster.
    pub(crate) bootstrapping: watch::Sender<bool>,
    /// Set if a leader addressed this master by another disk id before it joined.
    pub(crate) taken_for: watch::Sender<Option<TakenFor>>,
    /// The time of the last contact with the leader. The lock is held only for one read or assignment.
    pub(crate) leader_heard: Mutex<Option<Instant>>,
    /// When a quorum last acknowledged a leader, as far as this master knows.
    pub(crate) quorum_seen: Mutex<Option<Instant>>,
    /// A leader that has had no quorum for this long no longer keeps its followers from electing another.
    pub(crate) quorum_timeout: Duration,
    /// The term and start of the latest leadership transfer to another master.
    pub(crate) transfer: Mutex<Option<(u64, Instant)>>,
    /// Where each member is currently reached; see [`super::addresses`].
    pub(crate) addresses: watch::Sender<BTreeMap<NodeId, Node>>,
    /// The end of this master's log.
    pub(crate) log_end: LogEnd,
    /// The clock that gives the cluster time.
    pub(crate) clock: Clock,
    pub(crate) health: Health,
    pub(crate) lineage: std::sync::Arc<super::Lineage>,
    pub(crate) succession: super::Succession,
    /// The members to which this master has tried to open a [new connection](super::health::new_links).
    pub(crate) tested_members: watch::Sender<std::collections::BTreeSet<NodeId>>,
    /// When each member last opened a new connection to this master, and how it used TLS.
    pub(crate) member_tls:
        Mutex<BTreeMap<NodeId, (tokio::time::Instant, super::health::new_links::MemberTls)>>,
    /// The term and id of the latest leader that has called. Raft itself reports them only after writing them to disk.
    pub(crate) newest_leader: watch::Sender<(u64, NodeId)>,
    /// Why this master must stop. Unless `is_store_missing`, its data directory must never be used again.
    pub(crate) dismissed: watch::Sender<Option<String>>,
    /// Whether this master must stop because its store has disappeared. It may start again once the store is back.
    pub(crate) is_store_missing: std::sync::atomic::AtomicBool,
    /// Notified when a follower refuses this master's snapshot.
    pub(crate) snapshot_failed: tokio::sync::Notify,
    /// The latest call from the leader of a [rival](super::rivals) cluster.
    pub(crate) rival: watch::Sender<Option<RivalCall>>,
    /// Whether this master was restored or recovered, and has not yet ruled out that its former cluster is still
    /// running.
    pub(crate) may_have_rival: std::sync::atomic::AtomicBool,
    pub(crate) stats: Stats,
}

/// A leader's report that its cluster has this master's id with a different disk id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TakenFor {
    /// The disk id in the membership.
    pub(crate) disk_id: String,
    /// The leader's id.
    pub(crate) by: u64,
    pub(crate) by_disk: String,
}

impl Shared {
    /// The current RPC address of the member that was stored as `node`.
    pub(crate) fn rpc_address(&self, id: NodeId, node: &Node) -> String {
        self.addresses
            .borrow()
            .get(&id)
            .unwrap_or(node)
            .rpc_address
            .clone()
    }

    /// Records that a quorum acknowledged a leader, `ago` before now.
    pub(crate) fn saw_quorum(&self, ago: Duration) {
        let mut seen = self.quorum_seen.lock();
        *seen = (*seen).max(Instant::now().checked_sub(ago));
    }

    /// Time since a quorum last acknowledged a leader.
    pub(crate) fn since_quorum(&self) -> Option<Duration> {
        self.quorum_seen.lock().map(|at| at.elapsed())
    }

    /// Records contact with the leader, or with the quorum if this master leads.
    pub(crate) fn heard_leader(&self, at: Instant) {
        let mut heard = self.leader_heard.lock();
        *heard = (*heard).max(Some(at));
    }
}
