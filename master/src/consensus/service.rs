//! The Raft service of the RPC port: checks caller and recipient, then passes the call to openraft.
//!
//! Guaranteed: nothing reaches openraft from a connection that was not opened for Raft, from a caller whose identity is
//! not the connection's, or in a call that names another disk. So a wiped master cannot vote or acknowledge under its old
//! id. The caller need not be in this master's membership, which may be outdated: only a member knows this disk's id.

use mooncake_runtime::task::{spawn, spawn_blocking};
use std::sync::Arc;
use std::time::{Duration, Instant};

use mooncake_proto::hello::{PeerInfo, Purpose};
use mooncake_proto::pb::raft as pb;
use mooncake_proto::pb::raft::raft_server;
use mooncake_raft_store::{Membership, Snapshot, SnapshotInbox, SnapshotReceiver, TypeConfig};
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{Fatal, RaftError};
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status, Streaming};

use super::bootstrap::knows_a_cluster;
use super::early_election::LeaderMonitor;
use super::peers::Peers;
use super::rivals::RivalCall;
use super::shared::{Shared, TakenFor};
use super::{Identity, MasterRaft, PROPOSE_DEADLINE, StateReader, backoff, wire};
use crate::address::MAX_MEMBERS;
use crate::clock::wall_ms;

/// Concurrent incoming snapshots: one from the leader, one still running from a deposed leader.
const MAX_INCOMING_SNAPSHOTS: usize = 2;
/// How long an incoming snapshot may stall.
const FRAME_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for a probe made on another master's behalf.
const REACH_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct Service {
    pub(crate) raft: MasterRaft,
    pub(crate) reader: StateReader,
    pub(crate) inbox: SnapshotInbox,
    pub(crate) shared: Arc<Shared>,
    pub(crate) monitor: LeaderMonitor,
    pub(crate) peers: Arc<Peers>,
    pub(crate) incoming: Semaphore,
    /// The last refusal that was logged and when, so that one stray master does not fill the log. The lock is held only
    /// for a comparison.
    pub(crate) refused: Mutex<Option<(String, Instant)>>,
}

/// The same refusal is logged again after this time.
const REPEAT_REFUSAL: Duration = Duration::from_secs(60);

impl Service {
    pub(crate) fn new(
        raft: MasterRaft,
        reader: StateReader,
        inbox: SnapshotInbox,
        shared: Arc<Shared>,
        monitor: LeaderMonitor,
        peers: Arc<Peers>,
    ) -> Self {
        Self {
            raft,
            reader,
            inbox,
            shared,
            monitor,
            peers,
            incoming: Semaphore::new(MAX_INCOMING_SNAPSHOTS),
            refused: Mutex::default(),
        }
    }

    fn refuse(&self, message: String) -> Status {
        let mut refused = self.refused.lock();
        let repeated = refused
            .as_ref()
            .is_some_and(|(text, at)| *text == message && at.elapsed() < REPEAT_REFUSAL);
        if !repeated {
            tracing::error!(reason = message, "refused a Raft call");
            *refused = Some((message.clone(), Instant::now()));
        }
        Status::failed_precondition(message)
    }

    /// Authorises a call. A call that names another disk proves that this master was wiped only if it comes from a
    /// leader, because a quorum elected that one. Other callers may be from a previous recovery epoch.
    pub(super) fn check<T>(
        &self,
        request: &Request<T>,
        route: Option<&pb::Route>,
        caller: Caller,
    ) -> Result<(), Status> {
        let peer = purpose_is_raft(request)?;
        if let Some(reason) = &*self.shared.dismissed.borrow() {
            return Err(Status::failed_precondition(reason));
        }
        let route = route
            .ok_or_else(|| Status::invalid_argument("the call does not name its sender and recipient"))?;
        let metrics = self.raft.metrics();
        let membership = Arc::clone(&metrics.borrow_watched().membership_config);
        judge(&self.shared.identity, peer, route, membership.membership()).map_err(|refusal| {
            if let Refusal::Wiped(_, taken_for) = &refusal
                && caller == Caller::Leader
                && !knows_a_cluster(&membership)
            {
                self.shared.taken_for.send_replace(Some(taken_for.clone()));
            }
            self.refuse(refusal.into_message())
        })
    }

    /// Probes which masters respond at members' addresses.
    async fn reach(&self, mut addresses: Vec<String>, membership: &Membership) -> Vec<pb::Reach> {
        addresses.truncate(MAX_MEMBERS);
        let ask = async |address: String| {
            if !membership.nodes().any(|(_, node)| node.rpc_address == address) {
                return pb::Reach {
                    address,
                    unknown: true,
                    ..Default::default()
                };
            }
            let (disk_id, error) = match self.peers.ask(&address, REACH_TIMEOUT).await {
                Ok(answer) => (answer.disk_id, String::new()),
                Err(why) => (String::new(), why),
            };
            pb::Reach {
                address,
                disk_id,
                error,
                unknown: false,
            }
        };
        futures_util::future::join_all(addresses.into_iter().map(ask)).await
    }

    fn heard_leader(&self) {
        self.shared.heard_leader(Instant::now());
    }

    /// Passes an append to openraft, but responds to a heartbeat without waiting for the disk.
    ///
    /// openraft delays every response until all earlier entries are synced, so a slow disk looks like a lost follower:
    /// the leader turns not ready and refuses reads and writes. A heartbeat's response only claims that this master has
    /// acknowledged no later term and stores the log up to `prev_log_id`, and the store can tell both. That is also all
    /// that a linearizable read relies on.
    ///
    /// The heartbeats of a leader without a quorum are hidden from openraft, so that its lease expires and this master can
    /// vote. They still get their response, so the leader resumes as soon as it reaches a quorum again.
    async fn append_entries(
        &self,
        append: AppendEntriesRequest<TypeConfig>,
        has_quorum: bool,
    ) -> Result<AppendResult<TypeConfig>, Status> {
        let log = &self.shared.log_end;
        if append.entries.is_empty() && log.is_durable(&append.vote, append.prev_log_id) {
            // openraft still needs the heartbeat, for its election timer and commit index.
            let (raft, stored) = (self.raft.clone(), append.prev_log_id);
            if has_quorum {
                spawn(async move { raft.append_entries(append).await });
            }
            return Ok(Ok(stored));
        }
        self.raft.append_entries(append).await.map_err(raft_stopped)
    }

    async fn receive(
        &self,
        mut frames: Streaming<pb::SnapshotFrame>,
        size_bytes: u64,
    ) -> Result<Snapshot, Status> {
        use pb::snapshot_frame::Part;
        let inbox = self.inbox.clone();
        let mut receiver = blocking(move || inbox.receive(size_bytes)).await?;
        loop {
            let next = tokio::time::timeout(FRAME_TIMEOUT, frames.message())
                .await
                .map_err(|_| Status::deadline_exceeded("the snapshot transfer has stalled"))??;
            let Some(frame) = next else { break };
            let Some(Part::Data(bytes)) = frame.part else {
                return Err(Status::invalid_argument("a snapshot frame without data"));
            };
            // Snapshot frames count as leader contact: a busy sender may send nothing else.
            self.heard_leader();
            receiver = blocking(move || {
                let mut receiver: SnapshotReceiver = receiver;
                receiver.write(&bytes)?;
                Ok(receiver)
            })
            .await?;
        }
        let (meta, snapshot) = blocking(move || receiver.finish()).await?;
        Ok(Snapshot { meta, snapshot })
    }
}

pub(super) fn purpose_is_raft<T>(request: &Request<T>) -> Result<&PeerInfo, Status> {
    match request.extensions().get::<PeerInfo>() {
        Some(peer) if peer.purpose == Purpose::Raft => Ok(peer),
        Some(peer) => Err(Status::permission_denied(format!(
            "this connection was opened for {:?}, Raft calls need one that was opened for Raft",
            peer.purpose
        ))),
        None => Err(Status::permission_denied(
            "the connection opened without a handshake",
        )),
    }
}

/// The caller's role, as implied by the kind of call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Caller {
    /// The caller is a leader, so a quorum has elected it.
    Leader,
    /// The caller may be any master.
    Any,
}

/// Why a call is refused.
#[derive(Debug, PartialEq, Eq)]
enum Refusal {
    /// The caller is at fault, such as by giving a wrong identity or recipient.
    Caller(String),
    /// This master's disk is not the one that its cluster knows.
    Wiped(String, TakenFor),
}

impl Refusal {
    fn into_message(self) -> String {
        match self {
            Self::Caller(message) | Self::Wiped(message, _) => message,
        }
    }
}

/// Whether `peer` may make a call with `route` to the master with `identity`.
fn judge(
    identity: &Identity,
    peer: &PeerInfo,
    route: &pb::Route,
    membership: &Membership,
) -> Result<(), Refusal> {
    if peer.node_id != route.from_id.to_string() || peer.instance_id != route.from_disk_id {
        return Err(Refusal::Caller(format!(
            "the call says it is from master {} with disk {}, but the connection belongs to {} with disk {}",
            route.from_id, route.from_disk_id, peer.node_id, peer.instance_id
        )));
    }
    if route.to_id != identity.node_id {
        return Err(Refusal::Caller(format!(
            "the call is meant for master {}, this is master {}: check the addresses of the masters",
            route.to_id, identity.node_id
        )));
    }
    let own = membership.get_node(&identity.node_id);
    if route.to_disk_id != identity.disk_id && own.is_some_and(|own| own.disk_id == identity.disk_id) {
        // This master's own cluster knows its disk, so the caller belongs to another.
        let (caller, me) = (route.from_id, identity.node_id);
        return Err(Refusal::Caller(format!(
            "master {caller} (disk {}) knows master {me} by disk {}, but it has disk {} and another cluster. If \
             master {me} was restored or recovered on purpose, master {caller} belongs to a previous recovery epoch \
             of this cluster. Stop master {caller} and delete its data directory only in that case; otherwise stop \
             master {me}",
            route.from_disk_id, route.to_disk_id, identity.disk_id,
        )));
    }
    if route.to_disk_id != identity.disk_id {
        let message = format!(
            "the cluster knows master {} with disk {}, but its data directory now holds disk {}: a wiped or \
             exchanged disk lacks the votes and log entries of the old one, so this master must come back as a new \
             id (remove master {} from the cluster, then start it with a new --node-id and an empty --data-dir), or \
             with its old data directory",
            identity.node_id, route.to_disk_id, identity.disk_id, identity.node_id
        );
        let taken_for = TakenFor {
            disk_id: route.to_disk_id.clone(),
            by: route.from_id,
            by_disk: route.from_disk_id.clone(),
        };
        return Err(Refusal::Wiped(message, taken_for));
    }
    Ok(())
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> std::io::Result<T> + Send + 'static,
) -> Result<T, Status> {
    match spawn_blocking(work).await {
        Ok(Ok(value)) => Ok(value),
        Ok(Err(error)) if error.kind() == std::io::ErrorKind::InvalidData => {
            Err(Status::data_loss(error.to_string()))
        }
        Ok(Err(error)) => Err(Status::internal(error.to_string())),
        Err(error) => Err(Status::internal(error.to_string())),
    }
}

fn stopped(error: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("this master is shutting down: {error}"))
}

fn raft_stopped(error: RaftError<mooncake_raft_store::TypeConfig>) -> Status {
    match error {
        RaftError::Fatal(Fatal::Stopped) => stopped("shut down"),
        other => stopped(other),
    }
}

fn malformed(error: wire::Malformed) -> Status {
    Status::invalid_argument(error.to_string())
}

#[tonic::async_trait]
impl raft_server::Raft for Service {
    async fn append(
        &self,
        request: Request<pb::AppendRequest>,
    ) -> Result<Response<pb::AppendResponse>, Status> {
        purpose_is_raft(&request)?;
        let membership = Arc::clone(&self.raft.metrics().borrow_watched().membership_config);
        if let Some(call) = RivalCall::of(request.get_ref(), &self.shared.identity, membership.membership()) {
            self.shared.rival.send_replace(Some(call));
        }
        self.check(&request, request.get_ref().route.as_ref(), Caller::Leader)?;
        let quorum_silence = Duration::from_millis(request.get_ref().quorum_silence_ms);
        let has_quorum = quorum_silence < self.shared.quorum_timeout;
        let (received, cluster_time_ms) = (Instant::now(), request.get_ref().cluster_time_ms);
        let append = wire::append_from_pb(request.into_inner()).map_err(malformed)?;
        let (term, sent) = (append.vote.leader_id.term, wire::Span::of(&append));
        let leader = (term, append.vote.leader_id.voted_for);
        self.shared
            .newest_leader
            .send_if_modified(|known| std::mem::replace(known, leader.max(*known)) < leader);
        if leader == *self.shared.newest_leader.borrow() {
            self.shared.saw_quorum(quorum_silence);
        }
        // A disk that is too slow for any write to succeed must not count towards the quorum, or queue more entries.
        let response = match self.shared.log_end.current_write_time() < PROPOSE_DEADLINE {
            true => Some(self.append_entries(append, has_quorum).await?),
            false => None,
        };
        if !matches!(response, Some(Err(AppendError::HigherVote(_)))) {
            if has_quorum {
                self.shared.heard_leader(received);
            }
            if let Some(ms) = cluster_time_ms {
                self.shared.clock.follow(term, ms, received);
            }
        }
        let response = response.ok_or_else(|| Status::unavailable("its disk has stalled"))?;
        Ok(Response::new(pb::AppendResponse {
            wall_clock_ms: Some(wall_ms()),
            ..wire::append_response_to_pb(&response, sent)
        }))
    }

    async fn vote(&self, request: Request<pb::VoteRequest>) -> Result<Response<pb::VoteResponse>, Status> {
        self.check(&request, request.get_ref().route.as_ref(), Caller::Any)?;
        let followed = self.raft.metrics().borrow_watched().vote;
        let vote = wire::vote_request_from_pb(request.get_ref(), Some(followed)).map_err(malformed)?;
        let response = self.raft.vote(vote).await.map_err(raft_stopped)?;
        Ok(Response::new(pb::VoteResponse {
            wall_clock_ms: Some(wall_ms()),
            ..wire::vote_response_to_pb(&response)
        }))
    }

    async fn pre_vote(
        &self,
        request: Request<pb::VoteRequest>,
    ) -> Result<Response<pb::VoteResponse>, Status> {
        self.check(&request, request.get_ref().route.as_ref(), Caller::Any)?;
        let vote = wire::vote_request_from_pb(request.get_ref(), None).map_err(malformed)?;
        let mut response = self.raft.pre_vote(vote).await.map_err(raft_stopped)?;
        // Check the back-off last: the request may have waited behind the vote sync that starts it.
        response.vote_granted &= !backoff::is_active(&self.shared);
        Ok(Response::new(wire::vote_response_to_pb(&response)))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<pb::SnapshotFrame>>,
    ) -> Result<Response<pb::SnapshotResponse>, Status> {
        use pb::snapshot_frame::Part;
        purpose_is_raft(&request)?;
        let (metadata, extensions, mut frames) = request.into_parts();
        let first = tokio::time::timeout(FRAME_TIMEOUT, frames.message())
            .await
            .map_err(|_| Status::deadline_exceeded("timed out waiting for the snapshot's header"))??;
        let Some(pb::SnapshotFrame {
            part: Some(Part::Header(header)),
        }) = first
        else {
            return Err(Status::invalid_argument("a snapshot must begin with its header"));
        };
        self.check(
            &Request::from_parts(metadata, extensions, ()),
            header.route.as_ref(),
            Caller::Leader,
        )?;
        let vote = wire::vote_from_pb(header.vote.as_ref()).map_err(malformed)?;
        // Reject a deposed leader now, before it sends gigabytes.
        let own = self.raft.metrics().borrow_watched().vote;
        if own > vote {
            return Ok(Response::new(pb::SnapshotResponse {
                vote: Some(wire::vote_to_pb(&own)),
            }));
        }
        let _one = self
            .incoming
            .try_acquire()
            .map_err(|_| Status::resource_exhausted("this master is already receiving a snapshot"))?;
        tracing::info!(
            from = header.route.as_ref().map(|r| r.from_id),
            size_bytes = header.size_bytes,
            "receiving a snapshot"
        );
        let snapshot = self.receive(frames, header.size_bytes).await?;
        let _installing = self.shared.health.installing(self.shared.identity.node_id);
        let response = self
            .raft
            .install_full_snapshot(vote, snapshot)
            .await
            .map_err(stopped)?;
        tracing::info!("installed the received snapshot");
        Ok(Response::new(pb::SnapshotResponse {
            vote: Some(wire::vote_to_pb(&response.vote)),
        }))
    }

    async fn transfer_leader(
        &self,
        request: Request<pb::TransferLeaderRequest>,
    ) -> Result<Response<pb::TransferLeaderResponse>, Status> {
        self.check(&request, request.get_ref().route.as_ref(), Caller::Any)?;
        let transfer = wire::transfer_from_pb(request.get_ref()).map_err(malformed)?;
        if *transfer.to_node_id() != self.shared.identity.node_id {
            *self.shared.transfer.lock() = Some((transfer.from_leader().leader_id.term, Instant::now()));
        }
        let response = self
            .raft
            .handle_transfer_leader(transfer)
            .await
            .map_err(stopped)?;
        Ok(Response::new(wire::transfer_response_to_pb(&response)))
    }

    async fn leader_gone(
        &self,
        request: Request<pb::LeaderGoneRequest>,
    ) -> Result<Response<pb::LeaderGoneResponse>, Status> {
        self.check(&request, request.get_ref().route.as_ref(), Caller::Any)?;
        let leader = wire::vote_from_pb(request.get_ref().leader.as_ref()).map_err(malformed)?;
        let seen = self.monitor.witness(&leader).await;
        Ok(Response::new(wire::leader_gone_to_pb(&seen)))
    }

    async fn probe(&self, request: Request<pb::ProbeRequest>) -> Result<Response<pb::ProbeResponse>, Status> {
        purpose_is_raft(&request)?;
        let metrics = self.raft.metrics().borrow_watched().clone();
        let membership = metrics.membership_config.membership();
        let (applied_index, state_digest) = if request.get_ref().with_state_digest {
            let reader = self.reader.clone();
            // The digest covers the whole state, and Raft's async threads must stay free for heartbeats.
            spawn_blocking(move || {
                let (index, state) = {
                    let applied = reader.read();
                    (applied.index(), applied.machine.state().clone())
                };
                (index, state.digest().to_string())
            })
            .await
            .map_err(|error| Status::internal(error.to_string()))?
        } else {
            // Do not take the state's lock here, because this runs on one of Raft's own threads.
            (self.reader.progress().borrow().saturating_sub(1), String::new())
        };
        let reach = self.reach(request.into_inner().reach_addresses, membership).await;
        let last_log_id = self.shared.log_end.last();
        let identity = &self.shared.identity;
        Ok(self.shared.versions.response(pb::ProbeResponse {
            node_id: identity.node_id,
            disk_id: identity.disk_id.clone(),
            cluster_id: identity.cluster_id.clone(),
            software: super::SOFTWARE.into(),
            initialised: knows_a_cluster(&metrics.membership_config),
            membership: Some(wire::membership_to_pb(membership)),
            initial_cluster: self.shared.initial_cluster.clone(),
            term: metrics.current_term,
            leader_id: metrics.current_leader.unwrap_or(0),
            last_log_index: last_log_id.map_or(0, |id| id.index()),
            applied_index,
            state_digest,
            bootstrapping: *self.shared.bootstrapping.borrow(),
            rpc_address: self.shared.address.rpc.clone(),
            http_address: self.shared.address.http.clone(),
            supported_cluster_version: self.shared.versions.supported,
            membership_index: metrics
                .membership_config
                .log_id()
                .as_ref()
                .map_or(0, |id| id.index()),
            // Applied entries are committed. Later ones may be too, and are reported once applied.
            committed_index: metrics.last_applied.as_ref().map_or(0, |id| id.index()),
            last_log_term: last_log_id.map_or(0, |id| id.committed_leader_id().term),
            reach,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mooncake_raft_store::Node;
    use std::collections::{BTreeMap, BTreeSet};

    fn identity() -> Identity {
        Identity {
            cluster_id: "c".into(),
            node_id: 2,
            disk_id: "disk-2".into(),
        }
    }

    fn peer(node_id: &str, disk: &str) -> PeerInfo {
        PeerInfo {
            node_id: node_id.into(),
            instance_id: disk.into(),
            software: String::new(),
            purpose: Purpose::Raft,
            features: 0,
            certificate: None,
        }
    }

    fn route(from: u64, from_disk: &str, to: u64, to_disk: &str) -> pb::Route {
        pb::Route {
            from_id: from,
            from_disk_id: from_disk.into(),
            to_id: to,
            to_disk_id: to_disk.into(),
        }
    }

    fn membership() -> Membership {
        let node = |n: u64| Node {
            disk_id: format!("disk-{n}"),
            ..Node::default()
        };
        let nodes: BTreeMap<_, _> = (1..=3).map(|n| (n, node(n))).collect();
        Membership::new(vec![BTreeSet::from([1, 2, 3])], nodes).unwrap()
    }

    #[test]
    fn raft_call_is_refused_if_it_names_the_wrong_sender_recipient_or_recipient_disk() {
        let members = membership();
        let judge = |peer: &PeerInfo, route: &pb::Route, members: &Membership| {
            judge(&identity(), peer, route, members).map_err(Refusal::into_message)
        };
        let good = route(1, "disk-1", 2, "disk-2");
        assert_eq!(judge(&peer("1", "disk-1"), &good, &members), Ok(()));
        // A new member with an empty membership accepts any caller that names its disk.
        assert_eq!(judge(&peer("1", "disk-1"), &good, &Membership::default()), Ok(()));
        // A caller that this master does not know as a member yet is accepted.
        assert_eq!(
            judge(&peer("4", "disk-4"), &route(4, "disk-4", 2, "disk-2"), &members),
            Ok(())
        );

        // This master's own cluster knows its disk: it was restored or recovered, and the caller was not.
        let old_life = judge(&peer("1", "disk-1"), &route(1, "disk-1", 2, "disk-old"), &members).unwrap_err();
        assert!(
            old_life.contains("Stop master 1 and delete its data directory"),
            "{old_life}"
        );
        assert!(!old_life.contains("come back as a new id"), "{old_life}");
        // A wiped master has no membership, or received one with its old disk before the wipe was noticed.
        let renamed = {
            let nodes = [(
                2,
                Node {
                    disk_id: "disk-old".into(),
                    ..Node::default()
                },
            )];
            Membership::new(vec![BTreeSet::from([2])], BTreeMap::from(nodes)).unwrap()
        };
        for own in [Membership::default(), renamed] {
            let wiped_here =
                judge(&peer("1", "disk-1"), &route(1, "disk-1", 2, "disk-old"), &own).unwrap_err();
            assert!(wiped_here.contains("come back as a new id"), "{wiped_here}");
        }
        // The caller's id was removed and added again with a new disk while this master was down.
        assert_eq!(
            judge(
                &peer("1", "disk-new"),
                &route(1, "disk-new", 2, "disk-2"),
                &members
            ),
            Ok(())
        );
        assert!(
            judge(&peer("1", "disk-1"), &route(1, "disk-1", 3, "disk-2"), &members)
                .unwrap_err()
                .contains("meant for")
        );
        assert!(
            judge(&peer("3", "disk-3"), &good, &members)
                .unwrap_err()
                .contains("the connection belongs to")
        );
    }
}
