//! Keeps a wiped or restored master from serving beside its former cluster.
//!
//! A **rival** is a cluster that has a quorum and does not know this master's disk. A restored or recovered master
//! stops if it finds one during its [trial](super::succession), which lasts until the first node joins. After that, no
//! rival stops it. A master that has created a cluster of its own on an empty disk stops whenever a rival appears. In
//! both cases the master keeps its data.

use super::{Handle, Identity, QUORUM_WITHIN, Trial, health::new_links};
use futures_util::{FutureExt, StreamExt, future::join_all, stream};
use mooncake_proto::pb::raft as pb;
use mooncake_raft_store::{FORMER_MEMBERS_FILE, Membership, NodeId};
use std::{
    collections::BTreeSet,
    io,
    path::{Path, PathBuf},
    pin::pin,
    sync::atomic::Ordering,
    time::{Duration, Instant},
};
use tokio::time::{sleep, timeout};

const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to listen for a call from a rival cluster's leader. A leader retries an unresponsive member more often than
/// this.
const LISTEN_TIME: Duration = Duration::from_secs(1);

/// How often the result of the [trial](super::succession) is checked. `SEARCH_INTERVAL` is how often the former members
/// are probed during it.
const TRIAL_TICK: Duration = Duration::from_millis(100);
const SEARCH_INTERVAL: Duration = Duration::from_secs(3);

/// The latest call from a rival's leader.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RivalCall {
    pub leader: NodeId,
    pub at: Instant,
    /// The time between the leader's last quorum confirmation and the call.
    quorum_silence: Duration,
}

impl RivalCall {
    /// Returns the call if the append comes from a rival cluster's leader. `membership` is this master's own.
    pub(super) fn of(append: &pb::AppendRequest, me: &Identity, membership: &Membership) -> Option<Self> {
        let route = append.route.as_ref()?;
        let is_member = |id, disk_id: &str| {
            membership
                .get_node(&id)
                .is_some_and(|node| node.disk_id == disk_id)
        };
        let quorum_silence = Duration::from_millis(append.quorum_silence_ms);
        // A call for another id shows only that this master has taken over an address.
        let is_rival = route.to_id == me.node_id
            && route.to_disk_id != me.disk_id
            && is_member(me.node_id, &me.disk_id)
            && !is_member(route.from_id, &route.from_disk_id)
            && quorum_silence < QUORUM_WITHIN;
        is_rival.then(|| Self {
            leader: route.from_id,
            at: Instant::now(),
            quorum_silence,
        })
    }

    /// Whether the rival had a quorum after `since`. An earlier quorum may have included the master that this one has
    /// replaced.
    fn has_quorum_since(&self, since: Instant) -> bool {
        self.at > since + self.quorum_silence
    }
}

/// The masters of the cluster that a data directory was restored or recovered from. Their file has one RPC address per line,
/// and is deleted when the trial has passed.
pub(crate) struct FormerMembers {
    pub(super) path: PathBuf,
    addresses: BTreeSet<String>,
}

impl FormerMembers {
    /// Stores the members' addresses in `data_dir`, so that its master probes them at its next start.
    pub(crate) fn write(data_dir: &Path, membership: &Membership) -> Result<(), String> {
        let lines = membership
            .nodes()
            .map(|(_, node)| format!("{}\n", node.rpc_address));
        mooncake_runtime::atomic_file::write(
            &data_dir.join(FORMER_MEMBERS_FILE),
            &String::from_iter(lines),
            None,
        )
    }

    /// Reads the former members' addresses. `None` if there is no such file, and so nothing to check.
    pub(super) fn read(data_dir: &Path) -> io::Result<Option<Self>> {
        let path = data_dir.join(FORMER_MEMBERS_FILE);
        let text = match std::fs::read_to_string(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            text => text?,
        };
        let addresses = text.lines().map(String::from).collect();
        Ok(Some(Self { path, addresses }))
    }
}

impl Handle {
    /// Whether this master was restored or recovered, and its former cluster may still be running. If so, its state
    /// must not be served.
    pub(crate) fn may_have_rival(&self) -> bool {
        self.inner.shared.may_have_rival.load(Ordering::Acquire)
    }
}

/// Stops this master if it must yield to a rival cluster. If `former` is set, Raft must have been started with
/// elections disabled.
pub(super) async fn watch(handle: Handle, former: Option<FormerMembers>) {
    let reason = tokio::select! {
        Err(rival) = stand_trial(&handle, former) => format!(
            "this master's cluster was restored or recovered, but {rival}, so serving would split it. To replace a lost master, use \
             `mooncakectl cluster replace`. To replace the whole cluster, stop all its masters, delete the file `removed` in \
             the data directory, and start this master again"
        ),
        leader = call_to_wiped_master(&handle) => format!(
            "--bootstrap created a new cluster, but master {leader} leads one that has a quorum and knows this master with \
             another disk. A wiped master must come back as a new id, without --bootstrap"
        ),
    };
    handle.inner.shared.dismissed.send_replace(Some(reason));
}

/// Waits until a rival cluster's leader calls this master while it is the only voter of a newly created cluster.
/// Returns that leader's id.
async fn call_to_wiped_master(handle: &Handle) -> NodeId {
    let mut calls = handle.inner.shared.rival.subscribe();
    loop {
        calls.changed().await.expect("the handle has the sender");
        let is_alone = handle
            .stored_membership()
            .voter_ids()
            .eq([handle.identity().node_id]);
        let call = *calls.borrow_and_update();
        if let Some(call) = call.filter(|_| is_alone && handle.state().recovery_epoch() == 0) {
            return call.leader;
        }
    }
}

/// Runs the [trial](super::succession). Succeeds once a node has joined, or fails with the evidence that the former
/// cluster still works. Elections are enabled after the first search for that cluster.
async fn stand_trial(handle: &Handle, former: Option<FormerMembers>) -> Result<(), String> {
    if former.is_none() {
        handle.succession().member_on_trial.notified().await;
    }
    let addresses = former.map(|former| former.addresses).unwrap_or_default();
    let (shared, started) = (&handle.inner.shared, Instant::now());
    let search = || find_quorum(handle, addresses.clone());
    let (mut quorum, ..) = tokio::join!(search(), new_links::first_round(handle), sleep(LISTEN_TIME));
    let mut searches = pin!(stream::repeat(()).then(|()| sleep(SEARCH_INTERVAL).then(|()| search())));
    loop {
        let call = shared
            .rival
            .borrow()
            .filter(|call| call.has_quorum_since(started));
        let rival = match quorum.or(call.map(|call| call.leader)) {
            Some(id) => Some(format!(
                "master {id} belongs to a cluster that still has a quorum"
            )),
            None => (shared.succession.has_working_predecessor())
                .then(|| "nodes still have sessions with its former cluster".into()),
        };
        if let Some(rival) = rival.filter(|_| shared.succession.fail_trial()) {
            return Err(rival);
        }
        if shared.may_have_rival.swap(false, Ordering::AcqRel) {
            handle.inner.raft.runtime_config().elect(true);
        }
        if shared.succession.trial() == Trial::Passed {
            return Ok(());
        }
        quorum = timeout(TRIAL_TICK, searches.next())
            .await
            .ok()
            .flatten()
            .flatten();
    }
}

/// Asks the former members, those in `--initial-cluster`, and then the members that they name. Returns the id of a master in a rival cluster.
async fn find_quorum(handle: &Handle, mut addresses: BTreeSet<String>) -> Option<NodeId> {
    let inner = &handle.inner;
    let ask = async |addresses: &BTreeSet<String>| {
        let valid = addresses
            .iter()
            .filter(|address| crate::address::check_address(address).is_ok());
        let responses = join_all(valid.map(|address| ask_unless_unrelated(handle, address))).await;
        Vec::from_iter(responses.into_iter().flatten())
    };
    addresses.extend(
        inner
            .shared
            .initial_cluster
            .iter()
            .map(|node| node.rpc_address.clone()),
    );
    let mut responses = ask(&addresses).await;
    let named = responses
        .iter()
        .flat_map(|response| &response.membership)
        .flat_map(|membership| &membership.nodes);
    let more = &BTreeSet::from_iter(named.map(|node| node.rpc_address.clone())) - &addresses;
    responses.extend(ask(&more).await);
    rival_with_quorum(&responses, &handle.identity().disk_id)
}

/// Probes `address`, and discards the response if it comes from an unrelated cluster that has reused the address. That
/// is certain only if both clusters have an identity.
async fn ask_unless_unrelated(handle: &Handle, address: &str) -> Option<pb::ProbeResponse> {
    let (response, link) = tokio::join!(
        handle.inner.peers.ask(address, PROBE_TIMEOUT),
        timeout(PROBE_TIMEOUT, new_links::test(handle, address))
    );
    let (state, other) = (handle.state(), link.ok().flatten().unwrap_or_default().identity);
    let own = state.identity();
    let may_be_related = own.is_empty() || other.is_empty() || own.iter().any(|id| other.contains(id));
    response.ok().filter(|_| may_be_related)
}

/// Returns a responder whose membership has a quorum among the responders, and none of whose members knows
/// `own_disk_id`. All members are checked, because one responder may merely not have seen this master's addition yet,
/// which at first is also true of this master itself.
fn rival_with_quorum(responses: &[pb::ProbeResponse], own_disk_id: &str) -> Option<NodeId> {
    let knows_me =
        |membership: &pb::Membership| membership.nodes.iter().any(|node| node.disk_id == own_disk_id);
    let response_of = |node: &pb::Node| responses.iter().find(|response| response.disk_id == node.disk_id);
    let is_rival = |membership: &pb::Membership| {
        let responds = |id: &&NodeId| {
            let node = membership.nodes.iter().find(|node| node.id == **id);
            node.and_then(response_of).is_some()
        };
        let has_quorum =
            |voters: &pb::VoterSet| voters.ids.iter().filter(responds).count() > voters.ids.len() / 2;
        let of_members = membership
            .nodes
            .iter()
            .filter_map(|node| response_of(node)?.membership.as_ref());
        !membership.configs.is_empty()
            && membership.configs.iter().all(has_quorum)
            && !of_members.chain([membership]).any(knows_me)
    };
    let rival = responses
        .iter()
        .find(|response| response.membership.as_ref().is_some_and(is_rival));
    Some(rival?.node_id)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consensus::wire::membership_from_pb;

    /// The voters 1 to `count`, whose disks are named `{disks}{id}`.
    fn membership(disks: &str, count: u64) -> pb::Membership {
        let node = |id| pb::Node {
            id,
            disk_id: format!("{disks}{id}"),
            ..Default::default()
        };
        pb::Membership {
            configs: vec![pb::VoterSet {
                ids: (1..=count).collect(),
            }],
            nodes: (1..=count).map(node).collect(),
        }
    }

    #[test]
    fn probes_detect_a_conflicting_cluster_only_if_a_quorum_of_it_responds() {
        let member = |disks: &str, node_id| pb::ProbeResponse {
            node_id,
            disk_id: format!("{disks}{node_id}"),
            membership: Some(membership(disks, 3)),
            ..Default::default()
        };
        let empty = pb::ProbeResponse {
            membership: Some(pb::Membership::default()),
            ..member("empty", 3)
        };
        for (responses, expected) in [
            (vec![], None),
            (vec![member("old", 2), member("old", 3)], Some(2)),
            (vec![member("old", 2), member("old", 2)], None),
            (vec![member("old", 2), member("new", 3)], None),
            (vec![member("old", 2), empty], None),
            (vec![member("new", 2), member("new", 3)], None),
        ] {
            assert_eq!(rival_with_quorum(&responses, "new1"), expected, "{responses:?}");
        }
    }

    #[test]
    fn members_unaware_of_a_newly_added_master_are_not_taken_for_a_conflicting_cluster() {
        let member = |node_id, count| pb::ProbeResponse {
            node_id,
            disk_id: format!("new{node_id}"),
            membership: Some(membership("new", count)),
            ..Default::default()
        };
        for responses in [
            vec![member(4, 1), member(1, 4)],
            vec![member(4, 3), member(2, 3), member(3, 3), member(1, 4)],
        ] {
            assert_eq!(rival_with_quorum(&responses, "new4"), None, "{responses:?}");
        }
    }

    #[test]
    fn append_reveals_a_conflicting_cluster_only_if_from_a_foreign_leader_with_a_quorum() {
        let me = Identity {
            cluster_id: "c".into(),
            node_id: 1,
            disk_id: "new1".into(),
        };
        let own = membership_from_pb(&membership("new", 2)).unwrap();
        for (from, to, quorum_silence_ms, membership, expected) in [
            ("old2", "old1", 0, &own, true),
            ("old2", "old1", 5000, &own, false),
            ("new2", "new1", 0, &own, false),
            ("old2", "old3", 0, &own, false),
            // This master has taken over the address of a member that is yet to be removed.
            ("new2", "old1", 0, &own, false),
            ("old2", "old1", 0, &Membership::default(), false),
        ] {
            let route = pb::Route {
                from_id: 2,
                from_disk_id: from.into(),
                to_id: to[3..].parse().unwrap(),
                to_disk_id: to.into(),
            };
            let append = pb::AppendRequest {
                route: Some(route),
                quorum_silence_ms,
                ..Default::default()
            };
            assert_eq!(
                RivalCall::of(&append, &me, membership).is_some(),
                expected,
                "{append:?}"
            );
        }
    }
}
