//! openraft's view of the other masters: each of its calls becomes one call of `raft.proto`.
//!
//! Guaranteed: an append holds at most [`MAX_APPEND_BYTES`] of entries (the rest follow in later ones); a snapshot is
//! sent in frames of [`SNAPSHOT_FRAME_BYTES`]; every call has a timeout; an unreachable or refusing peer never counts
//! as a granted vote. The heartbeat rate does not depend on a peer's latency.

use mooncake_runtime::task::spawn_blocking;
use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use futures_util::stream::{self, FuturesUnordered};
use mooncake_proto::pb::raft as pb;
use mooncake_proto::pb::raft::raft_client::RaftClient;
use mooncake_raft_store::{CALL_TIMEOUT, Node, NodeId, Snapshot, SnapshotData, TypeConfig, Vote};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{RPCOption, RPCTypes, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use tokio::sync::watch;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use super::peers::{Lane, Peers, describe};
use super::shared::Shared;
use super::{PROPOSE_DEADLINE, backoff, wire};

/// Maximum bytes of entries per append: enough to amortise a round trip, while a follower's fsync still fits well
/// within the append timeout. Above the largest command (512 KiB).
pub(crate) const MAX_APPEND_BYTES: usize = 1 << 20;
/// Bytes of a snapshot per frame.
pub(crate) const SNAPSHOT_FRAME_BYTES: usize = 256 << 10;
/// The timeout for heartbeats, votes and leadership transfers. Below openraft's, which drops the call silently; far
/// above a round trip, and above connection setup (four round trips).
const CONTROL_TIMEOUT: Duration = Duration::from_millis(CALL_TIMEOUT.as_millis() as u64 * 9 / 10);
/// The timeout for an append with entries, excluding transmission time. openraft's value (one heartbeat interval) is
/// too short for an fsync on a busy disk, and resending would add load. Liveness is unaffected, since heartbeats have
/// their own connection and worker.
const APPEND_TIMEOUT: Duration = Duration::from_secs(2);
/// How much longer an append may take if the peer responds to every heartbeat meanwhile, which means that it waits for
/// its disk. A retry would carry newer entries and wait for a further sync, so under load none would ever succeed.
const SLOW_DISK_EXTENSION: Duration = PROPOSE_DEADLINE.saturating_mul(2);
/// The minimum rate, in bytes per second, at which any append meets its timeout: 0.5 Mbit/s.
const SLOWEST_LINK: u64 = 64 << 10;
/// How long a snapshot may stall before it is aborted.
const SNAPSHOT_STALL: Duration = Duration::from_secs(10);

/// A sick master waits this many election timeouts before it starts an election, so that a healthy one wins. The wait
/// is finite, because it may have the longest log.
const SICK_PATIENCE: u32 = 25;

type RpcResult<T> = Result<T, RPCError<TypeConfig>>;

/// Makes a client per target and purpose.
pub(crate) struct Network {
    pub(crate) peers: Arc<Peers>,
    pub(crate) shared: Arc<Shared>,
    /// Heartbeat interval.
    pub(crate) heartbeat: Duration,
    /// The shortest random election delay.
    pub(crate) election_min: Duration,
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Peer;

    async fn new_client(&mut self, target: NodeId, node: &Node) -> Peer {
        self.peer(target, node, Lane::Append)
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, node: &Node) -> Peer {
        self.peer(target, node, Lane::Control)
    }

    async fn new_snapshot_client(&mut self, target: NodeId, node: &Node) -> Peer {
        self.peer(target, node, Lane::Snapshot)
    }
}

impl Network {
    fn peer(&self, target: NodeId, node: &Node, append_lane: Lane) -> Peer {
        Peer {
            peers: Arc::clone(&self.peers),
            shared: Arc::clone(&self.shared),
            heartbeat: self.heartbeat,
            election_min: self.election_min,
            target,
            node: node.clone(),
            append_lane,
        }
    }
}

/// openraft's client for one other master.
pub(crate) struct Peer {
    peers: Arc<Peers>,
    shared: Arc<Shared>,
    heartbeat: Duration,
    election_min: Duration,
    target: NodeId,
    node: Node,
    append_lane: Lane,
}

impl Peer {
    fn address(&self) -> String {
        self.shared.rpc_address(self.target, &self.node)
    }

    fn route(&self) -> pb::Route {
        self.peers.route(self.target, &self.node)
    }

    async fn call<T, F>(
        &self,
        lane: Lane,
        action: RPCTypes,
        timeout: Duration,
        send: impl FnOnce(RaftClient<Channel>) -> F,
    ) -> RpcResult<T>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let client = self.peers.client(self.target, &self.address(), lane);
        let started = Instant::now();
        let mut call = std::pin::pin!(send(client));
        let mut outcome = tokio::time::timeout(timeout, &mut call).await;
        while outcome.is_err()
            && lane == Lane::Append
            && started.elapsed() < timeout + SLOW_DISK_EXTENSION
            && !self.peers.failed_after(self.target, started)
        {
            outcome = tokio::time::timeout(self.heartbeat, &mut call).await;
        }
        match outcome {
            Ok(Ok(response)) => {
                self.peers.succeeded(self.target, lane);
                Ok(response.into_inner())
            }
            Ok(Err(status)) => Err(self.failed(lane, &status)),
            Err(_) => Err(self.timed_out(lane, action, started.elapsed())),
        }
    }

    /// Requests a vote or a pre-vote. `send` makes the corresponding RPC.
    async fn ask_for_vote<F>(
        &self,
        request: &VoteRequest<TypeConfig>,
        send: impl FnOnce(RaftClient<Channel>, pb::VoteRequest) -> F,
    ) -> RpcResult<VoteResponse<TypeConfig>>
    where
        F: Future<Output = Result<Response<pb::VoteResponse>, Status>>,
    {
        let message = wire::vote_request_to_pb(self.route(), request);
        let response = self
            .call(Lane::Control, RPCTypes::Vote, CONTROL_TIMEOUT, |client| {
                send(client, message)
            })
            .await?;
        let term = request.vote.leader_id.term;
        self.shared
            .clock
            .record(self.target, term, response.wall_clock_ms);
        wire::vote_response_from_pb(&response).map_err(malformed)
    }

    /// Resends a heartbeat every interval until a response arrives.
    ///
    /// openraft waits for each response before the next heartbeat, so a distant peer would get one per round trip, and
    /// time out if one is lost or delayed. A response to any copy is valid, because each was sent after the original.
    async fn beat(&self, message: pb::AppendRequest) -> RpcResult<pb::AppendResponse> {
        let mut copies = FuturesUnordered::new();
        let give_up = tokio::time::sleep(CONTROL_TIMEOUT);
        tokio::pin!(give_up);
        loop {
            // Get the client for each attempt, because the connection may have been replaced.
            let mut client = self.peers.client(self.target, &self.address(), Lane::Control);
            let copy = message.clone();
            copies.push(async move { client.append(copy).await });
            tokio::select! {
                biased;
                Some(answer) = copies.next() => {
                    let response = answer.map_err(|status| self.failed(Lane::Control, &status))?;
                    self.peers.succeeded(self.target, Lane::Control);
                    return Ok(response.into_inner());
                }
                () = &mut give_up => {
                    return Err(self.timed_out(Lane::Control, RPCTypes::AppendEntries, CONTROL_TIMEOUT));
                }
                () = tokio::time::sleep(self.heartbeat) => self.peers.late(self.target, Lane::Control),
            }
        }
    }

    fn failed(&self, lane: Lane, status: &Status) -> RPCError<TypeConfig> {
        let (text, refused) = describe(status);
        self.peers
            .failed(self.target, &self.address(), lane, refused, &text);
        match status.code() {
            // Unreachable or refusing: back off before retrying.
            Code::Unavailable | Code::FailedPrecondition | Code::PermissionDenied | Code::Unknown => {
                RPCError::Unreachable(Unreachable::from_string(text))
            }
            _ => RPCError::Network(NetworkError::from_string(text)),
        }
    }

    fn timed_out(&self, lane: Lane, action: RPCTypes, timeout: Duration) -> RPCError<TypeConfig> {
        let text = format!("no response within {} ms", timeout.as_millis());
        self.peers
            .failed(self.target, &self.address(), lane, false, &text);
        RPCError::Timeout(Timeout {
            action,
            id: self.shared.identity.node_id,
            target: self.target,
            timeout,
        })
    }
}

fn lost_entries() -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::from_string("it has lost acknowledged entries"))
}

/// A malformed response is a network error, not a local one.
fn malformed(error: wire::Malformed) -> RPCError<TypeConfig> {
    RPCError::Network(NetworkError::new(&error))
}

/// Keeps the longest prefix of `entries` that fits into a message, at least one entry.
fn cut(request: &mut AppendEntriesRequest<TypeConfig>) {
    let mut bytes = 0;
    let fits = request
        .entries
        .iter()
        .take_while(|entry| {
            bytes += wire::entry_size_bytes(entry);
            bytes <= MAX_APPEND_BYTES
        })
        .count()
        .max(1);
    request.entries.truncate(fits);
}

/// The timeout for an append that carries `bytes` bytes of entries.
fn append_timeout(bytes: usize) -> Duration {
    APPEND_TIMEOUT + Duration::from_millis(bytes as u64 * 1000 / SLOWEST_LINK)
}

impl RaftNetworkV2<TypeConfig> for Peer {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        mut request: AppendEntriesRequest<TypeConfig>,
        _: RPCOption,
    ) -> RpcResult<AppendResult<TypeConfig>> {
        cut(&mut request);
        let sent = wire::Span::of(&request);
        let timeout = append_timeout(request.entries.iter().map(wire::entry_size_bytes).sum());
        let term = request.vote.leader_id.term;
        let health = &self.shared.health;
        if health.has_resigned(term) {
            return Err(RPCError::Unreachable(Unreachable::from_string(
                "this leader has resigned",
            )));
        }
        // Read this before the call. An entry that the follower acknowledges only later may still conflict in this
        // call, without having been lost.
        let acknowledged = health.acknowledged(term, self.target, &self.node.disk_id);
        let mut message = wire::append_to_pb(self.route(), request);
        message.cluster_time_ms = self.shared.clock.now_ms();
        message.quorum_silence_ms = self.shared.since_quorum().unwrap_or_default().as_millis() as u64;
        let response = match self.append_lane {
            Lane::Control => self.beat(message).await?,
            lane => {
                health.record_sending(term, self.target, timeout - APPEND_TIMEOUT);
                self.call(lane, RPCTypes::AppendEntries, timeout, |mut client| async move {
                    client.append(message).await
                })
                .await?
            }
        };
        self.shared
            .clock
            .record(self.target, term, response.wall_clock_ms);
        match wire::append_response_from_pb(&response, sent).map_err(malformed)? {
            Ok(stored) => {
                health.record_stored(term, self.target, stored);
                Ok(Ok(stored))
            }
            // The follower has lost an entry that it acknowledged. It may have forgotten votes too, so it must not be
            // caught up or count towards a quorum.
            Err(AppendError::Conflict { .. }) if sent.prev <= acknowledged => {
                health.record_lost(term, self.target, sent.prev);
                Err(lost_entries())
            }
            response => Ok(response),
        }
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        let send = |mut client: RaftClient<Channel>, message| async move { client.vote(message).await };
        self.ask_for_vote(&request, send).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        // Check for recent leader contact here: openraft blocks while it syncs a log truncation, and may then handle
        // its election timer before the queued heartbeats.
        let heard = *self.shared.leader_heard.lock();
        let is_sick = self
            .shared
            .health
            .own_sickness(self.shared.identity.node_id)
            .is_some();
        let patience = self.election_min * if is_sick { SICK_PATIENCE } else { 1 };
        let has_leader = heard.is_some_and(|at| at.elapsed() < patience);
        if has_leader || self.shared.dismissed.borrow().is_some() || backoff::is_active(&self.shared) {
            // Fake a rejection from term 0, which changes nothing. Returning an error would make openraft log it.
            return Ok(VoteResponse::new(Vote::new(0, self.target), None, false));
        }
        let send = |mut client: RaftClient<Channel>, message| async move { client.pre_vote(message).await };
        self.ask_for_vote(&request, send).await
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        _: RPCOption,
    ) -> RpcResult<TransferLeaderResponse<TypeConfig>> {
        let message = wire::transfer_to_pb(self.route(), &request);
        let response = self
            .call(
                Lane::Control,
                RPCTypes::TransferLeader,
                CONTROL_TIMEOUT,
                |mut client| async move { client.transfer_leader(message).await },
            )
            .await?;
        wire::transfer_response_from_pb(&response).map_err(malformed)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        if self
            .shared
            .health
            .has_lost_entries(vote.leader_id.term, self.target)
        {
            return Err(lost_entries().into());
        }
        let size_bytes = snapshot.snapshot.size_bytes();
        let meta = &snapshot.meta;
        tracing::info!(peer = self.target, size_bytes, last = ?meta.last_log_id, "sending a snapshot to master {}", self.target);
        let last = meta.last_log_id;
        let header = pb::SnapshotHeader {
            route: Some(self.route()),
            vote: Some(wire::vote_to_pb(&vote)),
            size_bytes,
        };
        let (progress, mut progressed) = watch::channel(0u64);
        let frames = snapshot_frames(header, snapshot.snapshot, progress);
        let mut client = self.peers.client(self.target, &self.address(), Lane::Snapshot);
        let call = client.install_snapshot(frames);
        tokio::pin!(call, cancel);
        // The timeout covers stalls until the last frame is taken, then the receiver's verification and loading.
        let (mut limit, mut _installing) = (SNAPSHOT_STALL, None);
        loop {
            tokio::select! {
                answer = &mut call => {
                    let response = answer.map_err(|status| {
                        if status.code() != Code::Unavailable {
                            self.shared.snapshot_failed.notify_one();
                        }
                        self.failed(Lane::Snapshot, &status)
                    })?;
                    self.peers.succeeded(self.target, Lane::Snapshot);
                    let theirs = wire::vote_from_pb(response.get_ref().vote.as_ref()).map_err(malformed)?;
                    if theirs == vote {
                        self.shared.health.record_stored(vote.leader_id.term, self.target, last);
                    }
                    return Ok(SnapshotResponse::new(theirs));
                }
                closed = &mut cancel => return Err(StreamingError::Closed(closed)),
                changed = async {
                    match progressed.changed().await {
                        Ok(()) => {}
                        // The stream dropped the sender: all frames were taken, so wait only for the response.
                        Err(_) => std::future::pending().await,
                    }
                } => {
                    let () = changed;
                    let sent = *progressed.borrow();
                    self.shared.health.record_snapshot_sent(vote.leader_id.term, self.target, sent);
                    if sent >= size_bytes {
                        limit = option.hard_ttl().max(SNAPSHOT_STALL);
                        _installing = Some(self.shared.health.installing(self.target));
                    }
                }
                () = tokio::time::sleep(limit) => {
                    return Err(self.timed_out(Lane::Snapshot, RPCTypes::InstallSnapshot, limit).into());
                }
            }
        }
    }
}

/// Streams the header and then the snapshot file in frames, which are read on demand. A read error ends the stream
/// early, and the receiver refuses it because its length is wrong.
fn snapshot_frames(
    header: pb::SnapshotHeader,
    data: SnapshotData,
    progress: watch::Sender<u64>,
) -> impl futures_util::Stream<Item = pb::SnapshotFrame> + Send + 'static {
    use pb::snapshot_frame::Part;
    let size_bytes = header.size_bytes;
    stream::unfold(
        (Some(header), data, 0u64, progress),
        move |(header, data, offset, progress)| async move {
            if let Some(header) = header {
                let frame = pb::SnapshotFrame {
                    part: Some(Part::Header(header)),
                };
                return Some((frame, (None, data, 0, progress)));
            }
            if offset >= size_bytes {
                return None;
            }
            let reader = data.clone();
            let read = spawn_blocking(move || reader.read_at(offset, SNAPSHOT_FRAME_BYTES)).await;
            let bytes = match read {
                Ok(Ok(bytes)) if !bytes.is_empty() => bytes,
                Ok(Ok(_)) => return None,
                Ok(Err(error)) => {
                    tracing::error!(%error, offset, "reading the snapshot to send failed");
                    return None;
                }
                Err(_) => return None,
            };
            let offset = offset + bytes.len() as u64;
            progress.send_replace(offset);
            let frame = pb::SnapshotFrame {
                part: Some(Part::Data(bytes.into())),
            };
            Some((frame, (None, data, offset, progress)))
        },
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use mooncake_raft_store::{Command, Entry, log_id};
    use openraft::EntryPayload;

    fn request(sizes: &[usize]) -> AppendEntriesRequest<TypeConfig> {
        let entry = |(at, size): (usize, &usize)| Entry {
            log_id: log_id(1, at as u64 + 1),
            payload: EntryPayload::Normal(Command(vec![0; *size])),
        };
        AppendEntriesRequest {
            vote: Vote::new_committed(1, 1),
            prev_log_id: Some(log_id(1, 0)),
            entries: sizes.iter().enumerate().map(entry).collect(),
            leader_commit: None,
        }
    }

    #[test]
    fn appends_are_truncated_to_the_byte_limit() {
        let mut small = request(&[10; 50]);
        cut(&mut small);
        assert_eq!(small.entries.len(), 50);

        let mut large = request(&[400 << 10; 4]);
        cut(&mut large);
        assert_eq!(large.entries.len(), 2, "a third one would pass the limit");

        let mut huge = request(&[MAX_APPEND_BYTES + 1, 1]);
        cut(&mut huge);
        assert_eq!(
            huge.entries.len(),
            1,
            "one entry always goes, or replication would stand still"
        );

        let mut empty = request(&[]);
        cut(&mut empty);
        assert!(empty.entries.is_empty());
    }

    #[test]
    fn the_largest_append_has_time_to_arrive_on_the_slowest_link() {
        assert_eq!(append_timeout(0), APPEND_TIMEOUT);
        let bytes = MAX_APPEND_BYTES as u64;
        assert!(append_timeout(MAX_APPEND_BYTES) >= Duration::from_secs(bytes / SLOWEST_LINK));
    }
}
