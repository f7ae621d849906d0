//! The master's interface to consensus.

use futures_util::FutureExt;
use std::fmt;
use std::ops::Deref;
use std::sync::{Arc, atomic::Ordering};
use std::time::{Duration, Instant};

use mooncake_proto::{MAX_COMMAND_BYTES, api::ALIVE_WITHIN};
use mooncake_raft_store::{Command as RawCommand, NodeId, SnapshotMeta, TypeConfig};
use mooncake_state::{MIN_CLUSTER_VERSION, Reply, State, log::Entry};
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{ClientWriteError, Fatal, ForwardToLeader, RaftError};
use openraft::{Instant as _, ServerState};
use tokio::sync::{Semaphore, broadcast, oneshot, watch};

use super::bootstrap::knows_a_cluster;
use super::machine::{Change, decode_reply};
use super::peers::Peers;
use super::read_index::Reads;
use super::shared::Shared;
use super::{Identity, Leadership, Master, MasterRaft, StateReader};
use crate::clock::Clock;

/// Maximum concurrent proposals. Each takes a few milliseconds, so reaching this means that the log has stalled, and
/// callers should get an error.
pub const MAX_PROPOSALS: usize = 1024;
/// Maximum bytes of concurrent proposals, which stay in memory until a quorum has them.
pub const MAX_PROPOSAL_BYTES: usize = 64 << 20;
/// How long a proposal may take before its outcome is called unknown.
pub const PROPOSE_DEADLINE: Duration = Duration::from_secs(5);
/// How long a linearizable read may take.
pub const READ_DEADLINE: Duration = Duration::from_secs(3);
/// A follower this many entries behind what it knows to be committed is not ready.
pub const MAX_READY_LAG: u64 = mooncake_proto::api::MAX_READY_LAG;
/// A leader without quorum confirmation for this long is not ready. A follower may wait much longer, because it holds
/// requests and forwards them to the next leader. A partitioned leader is the last to learn of its successor, so
/// requests to it waste the caller's time. The value exceeds a brief machine freeze or overload, and is about as long
/// as the other masters need to elect a replacement.
pub const QUORUM_WITHIN: Duration = Duration::from_secs(1);
/// How long a new leader waits for the other masters' first responses before it counts them as silent. This spans many
/// heartbeats.
pub(super) const SETTLE: Duration = Duration::from_secs(1);

/// The interface to consensus for the rest of the process. Cheap to clone, and usable from any runtime.
#[derive(Clone)]
pub struct Handle {
    pub(crate) inner: Arc<Inner>,
}

pub(crate) struct Inner {
    pub(crate) raft: MasterRaft,
    pub(crate) reader: StateReader,
    pub(crate) shared: Arc<Shared>,
    pub(crate) runtime: tokio::runtime::Handle,
    pub(crate) proposals: Arc<Semaphore>,
    pub(crate) proposal_bytes: Arc<Semaphore>,
    pub(crate) reads: Reads,
    pub(crate) leadership: watch::Receiver<Leadership>,
    pub(crate) recovered: watch::Receiver<bool>,
    pub(crate) failed: watch::Receiver<Option<Arc<str>>>,
    pub(crate) changes: broadcast::Sender<Change>,
    pub(crate) election_timeout: Duration,
    pub(crate) peers: Arc<Peers>,
    pub(crate) inbound: super::inbound::Inbound,
    /// Held while the membership is changed.
    pub(crate) changing: Arc<tokio::sync::Mutex<()>>,
    /// Each proposal in progress holds a read lock. A leadership transfer takes the write lock to pause proposals.
    pub(crate) proposing: Arc<tokio::sync::RwLock<()>>,
}

/// The result of a proposal, committed by a quorum and applied here.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proposed {
    /// Term of the entry.
    pub term: u64,
    /// The entry's log index. A read with this value as `min_index` sees the entry.
    pub index: u64,
    /// The state machine's reply.
    pub reply: Reply,
}

/// Why a proposal has no result.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// This master is not the leader, so nothing was appended.
    #[error("this master is not the leader{}", known(.leader))]
    NotLeader {
        /// The leader, if known.
        leader: Option<Master>,
    },
    /// The entry may be in the log, and may be committed now or later. Never report this as a failure.
    #[error("it is not known whether the command was committed: {reason}")]
    OutcomeUnknown {
        /// Human-readable cause.
        reason: String,
    },
    /// Nothing was appended: the proposal queue is full.
    #[error("too many commands are waiting to be committed; try again")]
    Overloaded,
    /// Nothing was appended: the command exceeds [`MAX_COMMAND_BYTES`].
    #[error("the command has {bytes} bytes, the limit is {MAX_COMMAND_BYTES}")]
    TooLarge {
        /// The command's size.
        bytes: usize,
    },
    /// Nothing was appended: this master is shutting down.
    #[error("this master is shutting down")]
    Stopped,
}

/// Why a linearizable read is not possible.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// This master is not the leader.
    #[error("this master is not the leader{}", known(.leader))]
    NotLeader {
        /// The leader, if known.
        leader: Option<Master>,
    },
    /// This master leads, as far as it knows, but no quorum confirmed it in time.
    #[error("no quorum of masters confirmed the leader in time")]
    NoQuorum,
    /// A quorum confirmed the leader, but its state machine did not catch up with the log in time.
    #[error("the state has not caught up with the log in time")]
    Behind,
    /// Too many reads are already waiting.
    #[error("too many reads are waiting for a quorum; try again")]
    Overloaded,
    /// This master is shutting down.
    #[error("this master is shutting down")]
    Stopped,
}

/// Why this master should not get requests.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotReady {
    /// This master belongs to no cluster yet.
    #[error(
        "not a member of a cluster yet: start all masters with --bootstrap once, or add this one to a cluster"
    )]
    NotInitialised,
    /// The log is being replayed after a start.
    #[error("still recovering the state it had before it was started")]
    Recovering,
    /// No leader is known.
    #[error("no leader is known")]
    NoLeader,
    /// This master has had no contact with a leader that has a quorum for too long.
    #[error("it has not reached a leader with a quorum for {silent_ms} ms")]
    LeaderSilent {
        /// Milliseconds since the last contact.
        silent_ms: u64,
    },
    /// The state is still as an older release left it, or the cluster is being formed.
    #[error(
        "the cluster is at version {version}, but this release needs at least {MIN_CLUSTER_VERSION}. If this \
         persists, restart the masters without --max-cluster-version"
    )]
    OldClusterVersion {
        /// The version of this master's state.
        version: u32,
    },
    /// This master's state is too far behind the committed log.
    #[error("{entries} entries behind the committed log")]
    Behind {
        /// The lag in log entries.
        entries: u64,
    },
}

pub(super) fn known(leader: &Option<Master>) -> String {
    leader
        .as_ref()
        .map_or_default(|master| format!("; the leader is master {} ({})", master.id, master.http_address))
}

/// A cheap copy of the state at one log entry, so that readers never delay applying entries.
pub struct StateAt {
    /// The state.
    pub state: State,
    /// The index of the last entry applied to `state`.
    pub applied_index: u64,
}

impl Deref for StateAt {
    type Target = State;

    fn deref(&self) -> &State {
        &self.state
    }
}

/// Watches the applied index.
#[derive(Clone, Debug)]
pub struct AppliedWatch(watch::Receiver<u64>);

impl AppliedWatch {
    /// The index of the last applied entry.
    pub fn index(&self) -> u64 {
        self.0.borrow().saturating_sub(1)
    }

    /// Waits for a change since the last call. Returns `false` on shutdown.
    pub async fn changed(&mut self) -> bool {
        self.0.changed().await.is_ok()
    }

    /// Waits until `index` is applied. Returns `false` on shutdown.
    pub async fn reached(&mut self, index: u64) -> bool {
        self.0.wait_for(|count| *count > index).await.is_ok()
    }
}

/// One master's membership record and, on the leader, its replication status.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// Its Raft id.
    pub id: NodeId,
    /// `host:port` of the RPC port.
    pub rpc_address: String,
    /// `host:port` of the HTTP port.
    pub http_address: String,
    /// The id of the disk that this master's Raft id is bound to.
    pub disk_id: String,
    /// False for a learner.
    pub is_voter: bool,
    /// Entries behind the leader's log. Known only on the leader; `None` for a sick master.
    pub lag: Option<u64>,
    /// Time since its last response. Known only on the leader; `None` for the leader.
    pub silent: Option<Duration>,
}

/// The cluster as this master sees it.
#[derive(Clone, Debug)]
pub struct Cluster {
    /// This master's identity.
    pub me: Identity,
    /// The newest term that this master knows of.
    pub term: u64,
    /// The leader of `term`, if known.
    pub leader_id: Option<NodeId>,
    /// The index of the last entry in this master's log.
    pub last_log_index: u64,
    /// Term of the last entry.
    pub last_log_term: u64,
    /// Last index known to be committed.
    pub committed_index: u64,
    /// Last applied index.
    pub applied_index: u64,
    /// The index of the last entry in this master's newest snapshot.
    pub snapshot_index: u64,
    /// Last purged index. A master that lacks a purged entry is sent a snapshot.
    pub purged_index: u64,
    /// All members, by id.
    pub members: Vec<Member>,
}

impl Handle {
    /// Like [`Self::propose`], but an entry that needs a later cluster version is refused without being appended.
    pub(crate) async fn commit(&self, entry: &Entry) -> Result<Reply, ProposeError> {
        match entry.required_version() {
            required if required > self.cluster_version() => Ok(Reply::Gated { required }),
            _ => Ok(self.propose(entry).await?.reply),
        }
    }

    /// Proposes an entry and waits until it is committed and applied here, at most [`PROPOSE_DEADLINE`].
    pub async fn propose(&self, entry: &Entry) -> Result<Proposed, ProposeError> {
        self.propose_within(entry, PROPOSE_DEADLINE).await
    }

    /// [`Self::propose`] with a custom deadline.
    pub async fn propose_within(&self, entry: &Entry, deadline: Duration) -> Result<Proposed, ProposeError> {
        let bytes = entry
            .encode()
            .map_err(|error| ProposeError::TooLarge { bytes: error.bytes })?;
        let inner = &self.inner;
        let weight = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
        let slot = Arc::clone(&inner.proposals)
            .try_acquire_owned()
            .map_err(|_| ProposeError::Overloaded)?;
        let room = Arc::clone(&inner.proposal_bytes)
            .try_acquire_many_owned(weight)
            .map_err(|_| ProposeError::Overloaded)?;
        let (answer, waiter) = oneshot::channel();
        let (raft, latency) = (inner.raft.clone(), inner.shared.stats.commit_seconds.clone());
        let proposing = inner.proposing.clone();
        // A separate task holds the slot until Raft is done with the entry, even if the caller leaves. This bounds the
        // memory of a stalled log.
        inner.runtime.spawn(
            async move {
                let _proposing = proposing.read().await;
                let began = Instant::now();
                let outcome = raft.client_write(RawCommand(bytes)).await;
                if outcome.is_ok() {
                    latency.observe(began.elapsed().as_secs_f64());
                }
                drop((slot, room));
                let _ = answer.send(outcome);
            }
            .boxed(),
        );
        match tokio::time::timeout(deadline, waiter).await {
            Ok(Ok(Ok(written))) => {
                let reply = decode_reply(&written.data.0).map_err(|error| ProposeError::OutcomeUnknown {
                    // Committed, but the reply cannot be decoded. Impossible within one process.
                    reason: format!("the state machine's response cannot be read: {error}"),
                })?;
                Ok(Proposed {
                    term: written.log_id.committed_leader_id().term,
                    index: written.log_id.index(),
                    reply,
                })
            }
            Ok(Ok(Err(error))) => Err(classify(error)),
            Ok(Err(_)) => Err(ProposeError::OutcomeUnknown {
                reason: "this master is shutting down".into(),
            }),
            Err(_) => Err(ProposeError::OutcomeUnknown {
                reason: format!(
                    "no quorum of masters confirmed it within {} ms",
                    deadline.as_millis()
                ),
            }),
        }
    }

    /// Confirms with a quorum that this master leads; afterwards [`state`](Self::state) holds everything that was
    /// acknowledged before the call. Returns the index up to which the state is confirmed.
    pub async fn read_index(&self) -> Result<u64, ReadError> {
        self.read_index_within(READ_DEADLINE).await
    }

    /// [`Self::read_index`] with a custom deadline.
    pub async fn read_index_within(&self, deadline: Duration) -> Result<u64, ReadError> {
        self.inner.reads.read(deadline).await
    }

    /// The state that this master has applied so far. It may be stale.
    pub fn state(&self) -> StateAt {
        let applied = self.inner.reader.read();
        StateAt {
            state: applied.machine.state().clone(),
            applied_index: applied.index(),
        }
    }

    pub(crate) fn cluster_version(&self) -> u32 {
        self.inner.shared.cluster_version.load(Ordering::Acquire)
    }

    /// A copy of the state and its snapshot metadata, at the same log index.
    pub(crate) fn copy_state(&self) -> (SnapshotMeta, State) {
        let applied = self.inner.reader.read();
        let meta = SnapshotMeta {
            last_log_id: applied.last_applied,
            last_membership: applied.membership.clone(),
        };
        (meta, applied.machine.state().clone())
    }

    /// Returns a watch on the applied index.
    pub fn applied(&self) -> AppliedWatch {
        AppliedWatch(self.inner.reader.progress())
    }

    /// Subscribes to applied changes. A slow subscriber gets `Lagged` and must reread the state.
    pub fn changes(&self) -> broadcast::Receiver<Change> {
        self.inner.changes.subscribe()
    }

    /// Watches the leadership.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.inner.leadership.clone()
    }

    /// This master's identity.
    pub fn identity(&self) -> &Identity {
        &self.inner.shared.identity
    }

    pub(crate) fn stats(&self) -> &super::stats::Stats {
        &self.inner.shared.stats
    }

    /// The clock that gives the cluster time.
    pub(crate) fn clock(&self) -> &Clock {
        &self.inner.shared.clock
    }

    /// Calls [`Clock::confirm`] with the current voters.
    pub(crate) fn confirm_clock(&self) -> bool {
        self.clock()
            .confirm(self.stored_membership().membership().get_joint_config())
    }

    /// The membership in force here, committed or not.
    pub(crate) fn stored_membership(&self) -> Arc<mooncake_raft_store::StoredMembership> {
        Arc::clone(&self.inner.raft.metrics().borrow_watched().membership_config)
    }

    /// Whether another master's connections can come from this IP address. It may be the source of that master's Raft
    /// connections (possibly a NAT gateway), or the address of its HTTP port (possibly in another network).
    pub(crate) async fn is_master_address(&self, address: std::net::IpAddr) -> bool {
        let address = address.to_canonical();
        if self.inner.inbound.has_address(address) {
            return true;
        }
        for (_, member) in self.stored_membership().nodes() {
            let resolved = mooncake_proto::dns::resolve(&member.http_address).await;
            if resolved.is_ok_and(|all| all.iter().any(|one| one.ip() == address)) {
                return true;
            }
        }
        false
    }

    /// Becomes true once the state has caught up to where it was before this process started. Until then, a stale read
    /// could return older data than an earlier one.
    pub fn recovered(&self) -> watch::Receiver<bool> {
        self.inner.recovered.clone()
    }

    /// The time since a quorum last confirmed this master as leader. `None` if it does not lead, or was never
    /// confirmed.
    pub fn quorum_silence(&self) -> Option<Duration> {
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        // openraft records a quorum only when followers respond or something is written. A sole voter has no followers,
        // and is always its own quorum.
        if metrics.state == ServerState::Leader && metrics.membership_config.voter_ids().eq([metrics.id]) {
            return Some(Duration::ZERO);
        }
        metrics.last_quorum_acked.map(|at| at.elapsed())
    }

    /// Whether this master knows that a quorum acknowledged a leader within [`ALIVE_WITHIN`]. Stays true during a
    /// normal election. For monitoring only: use [`read_index`](Self::read_index) for correctness.
    pub fn has_quorum(&self) -> bool {
        let silences = [self.quorum_silence(), self.inner.shared.since_quorum()];
        silences
            .into_iter()
            .flatten()
            .any(|silence| silence < ALIVE_WITHIN)
    }

    /// Time since this master last heard from a leader, was elected or was confirmed by a quorum, whichever is latest,
    /// so that starting an election does not reset it.
    pub fn leader_silence(&self) -> Option<Duration> {
        let heard = (*self.inner.shared.leader_heard.lock()).map(|at: Instant| at.elapsed());
        heard.into_iter().chain(self.quorum_silence()).min()
    }

    /// For how long this follower has had no leader with a quorum that it can forward to.
    pub(crate) fn leaderless_for(&self) -> Duration {
        self.inner
            .shared
            .since_quorum()
            .unwrap_or(Duration::MAX)
            .max(self.forwarding_outage())
    }

    /// Whether requests should be sent to this master. `max_silence` is how long a follower may go without contact with
    /// the leader. A leader without quorum confirmation becomes not ready much sooner, after [`QUORUM_WITHIN`].
    pub fn readiness(&self, max_silence: Duration) -> Result<(), NotReady> {
        let (initialised, leads, committed) = {
            let metrics = self.inner.raft.metrics();
            let metrics = metrics.borrow_watched();
            (
                knows_a_cluster(&metrics.membership_config),
                metrics.state == ServerState::Leader,
                metrics.cluster_committed.as_ref().map_or(0, |id| id.index()),
            )
        };
        if !initialised {
            return Err(NotReady::NotInitialised);
        }
        let max_silence = match leads {
            true => max_silence.min(QUORUM_WITHIN),
            false => max_silence,
        };
        // A current leader is not required: during an election there is none, and requests are held.
        match self
            .leader_silence()
            .map(|silence| silence.max(self.forwarding_outage()))
        {
            None => return Err(NotReady::NoLeader),
            Some(silence) if silence > max_silence => {
                return Err(NotReady::LeaderSilent {
                    silent_ms: silence.as_millis() as u64,
                });
            }
            Some(_) => {}
        }
        if !*self.inner.recovered.borrow() {
            return Err(NotReady::Recovering);
        }
        let entries = committed.saturating_sub(self.applied().index());
        if entries > MAX_READY_LAG {
            return Err(NotReady::Behind { entries });
        }
        match self.cluster_version() {
            MIN_CLUSTER_VERSION.. => Ok(()),
            version => Err(NotReady::OldClusterVersion { version }),
        }
    }

    /// The cluster as this master sees it.
    pub fn cluster(&self) -> Cluster {
        let metrics = self.inner.raft.metrics().borrow_watched().clone();
        let index = |id: &Option<mooncake_raft_store::LogId>| id.as_ref().map_or(0, |id| id.index());
        let leader_end = metrics.last_log_index.unwrap_or(0);
        let own_end = self.inner.shared.log_end.last();
        let voters: Vec<_> = metrics.membership_config.voter_ids().collect();
        let members = metrics
            .membership_config
            .nodes()
            .map(|(id, node)| {
                let matched = metrics.replication.as_ref().and_then(|all| all.get(id));
                let acked = metrics
                    .heartbeat
                    .as_ref()
                    .and_then(|all| all.get(id).copied().flatten());
                let me = *id == metrics.id;
                Member {
                    id: *id,
                    rpc_address: node.rpc_address.clone(),
                    http_address: node.http_address.clone(),
                    disk_id: node.disk_id.clone(),
                    is_voter: voters.contains(id),
                    lag: match metrics.replication {
                        Some(_) if me => Some(0),
                        Some(_) if self.health().is_sick(*id) => None,
                        Some(_) => Some(leader_end.saturating_sub(matched.map_or(0, index))),
                        None => None,
                    },
                    silent: acked.filter(|_| !me).map(|at| at.elapsed()),
                }
            })
            .collect();
        // Prefer the term of the latest leader that has called, because Raft's metrics lag behind if this master's disk
        // hangs.
        let (term, leader_id) = match *self.inner.shared.newest_leader.borrow() {
            (term, id) if term > metrics.current_term => (term, Some(id)),
            _ => (metrics.current_term, metrics.current_leader),
        };
        Cluster {
            me: self.inner.shared.identity.clone(),
            term,
            leader_id,
            last_log_index: index(&own_end),
            last_log_term: own_end.map_or(0, |id| id.committed_leader_id().term),
            committed_index: index(&metrics.cluster_committed),
            applied_index: self.applied().index(),
            snapshot_index: index(&metrics.snapshot),
            purged_index: index(&metrics.purged),
            members,
        }
    }

    /// Waits until `settled` accepts this leader's view of the members, or until `limit` has passed.
    pub(super) async fn settle(&self, limit: Duration, settled: impl Fn(&[Member]) -> bool) {
        let mut metrics = self.inner.raft.metrics();
        let wait = async {
            // Rechecked after each change, including a response from another master.
            while !settled(&self.cluster().members) {
                if metrics.changed().await.is_err() {
                    return;
                }
            }
        };
        let _ = tokio::time::timeout(limit, wait).await;
    }

    pub(crate) fn versions(&self) -> super::Versions {
        self.inner.shared.versions
    }

    /// The reason why this build is too old for the cluster's log, if that is what made [`failed`](Self::failed)
    /// return.
    pub fn too_old(&self) -> Option<Arc<str>> {
        self.inner.reader.read().machine.too_old().cloned()
    }

    /// Waits for a fatal failure and returns its reason. Never returns otherwise.
    pub async fn failed(&self) -> Arc<str> {
        let mut failed = self.inner.failed.clone();
        match failed
            .wait_for(Option::is_some)
            .await
            .map(|reason| reason.clone())
        {
            Ok(Some(reason)) => reason,
            _ => std::future::pending().await,
        }
    }
}

impl fmt::Debug for Handle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Handle")
            .field("identity", self.identity())
            .finish_non_exhaustive()
    }
}

pub(crate) fn leader_of(forward: &ForwardToLeader<TypeConfig>) -> Option<Master> {
    let (id, node) = (forward.leader_id?, forward.leader_node.as_ref()?);
    Some(Master {
        id,
        rpc_address: node.rpc_address.clone(),
        http_address: node.http_address.clone(),
    })
}

fn classify(error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> ProposeError {
    match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(forward)) => ProposeError::NotLeader {
            leader: leader_of(&forward),
        },
        RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)) => ProposeError::OutcomeUnknown {
            reason: "another leader was elected before a quorum confirmed it".into(),
        },
        // The remaining errors concern membership changes and preconditions, which commands do not use.
        RaftError::APIError(other) => ProposeError::OutcomeUnknown {
            reason: other.to_string(),
        },
        // The entry may have been appended just before Raft stopped.
        RaftError::Fatal(Fatal::Stopped) => ProposeError::OutcomeUnknown {
            reason: "this master is shutting down".into(),
        },
        RaftError::Fatal(fatal) => ProposeError::OutcomeUnknown {
            reason: fatal.to_string(),
        },
    }
}
