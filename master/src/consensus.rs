//! Consensus: openraft on the Raft store, the Raft port, and the [`Handle`] that everyone else uses.
//!
//! Guaranteed: if [`Handle::propose`] succeeds, the entry is durable on a quorum and applied here. After
//! [`ProposeError::NotLeader`], `Overloaded`, `TooLarge` or `Stopped` it was not appended; everything else is
//! [`ProposeError::OutcomeUnknown`]. [`Handle::read_index`] relies on quorum confirmation, never on a clock. A storage
//! failure ends the process ([`Handle::failed`]).
//!
//! Not guaranteed: that [`Leadership::is_leader`] is still true when it is read, or that [`Handle::state`] is
//! current: ask for a read index where that matters.
//!
//! Raft runs on threads of its own: 64 MiB of JSON, a thousand sessions or a slow digest on the main
//! runtime must not delay a heartbeat. Connections that open for a node session are accepted here (one port) and
//! handed over as [`Sessions`].

mod addresses;
mod backoff;
mod bootstrap;
mod considerate;
pub(crate) mod digests;
mod early_election;
mod handle;
pub(crate) mod health;
mod inbound;
mod leadership;
mod lineage;
mod machine;
mod membership;
mod membership_rules;
mod network;
mod peers;
mod read_index;
mod removal;
mod rivals;
mod service;
mod shared;
mod stats;
mod succession;
mod transfer;
mod upkeep;
mod version;
mod wire;

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::net::TcpListener;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use mooncake_proto::hello::{self, HelloConfig, HelloStream, Purpose, Secret};
use mooncake_proto::pb::raft as pb;
use mooncake_proto::pb::raft::raft_server::RaftServer;
use mooncake_proto::pb::raft::{health_server::HealthServer, link_server::LinkServer};
use mooncake_raft_store::{NodeId, OpenError, OpenOptions, StateMachineStore, Store, TypeConfig};
use mooncake_runtime::{
    input::{PathKind, check_writable},
    task::{spawn, spawn_blocking},
};
use openraft::{Config, SnapshotPolicy};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::server::Connected as _;

pub use bootstrap::BootstrapError;
pub use handle::{
    AppliedWatch, Cluster, Handle, MAX_PROPOSAL_BYTES, MAX_PROPOSALS, MAX_READY_LAG, Member, NotReady,
    PROPOSE_DEADLINE, ProposeError, Proposed, QUORUM_WITHIN, READ_DEADLINE, ReadError, StateAt,
};
pub use leadership::Leadership;
pub(crate) use lineage::Lineage;
pub use machine::{Change, Machine};
pub use membership::{ChangeError, Changed};
pub use mooncake_raft_store::Identity;
pub(crate) use removal::check_note as check_removal_note;
pub(crate) use rivals::FormerMembers;
use succession::{Succession, Trial};
pub use transfer::TransferError;

use crate::{
    address::MemberAddress,
    clock::Clock,
    resources::{Resources, Versions},
    threads::Threads,
};
use peers::Peers;

/// openraft's `Raft`, with this project's type configuration and state machine.
pub(crate) type MasterRaft = openraft::Raft<TypeConfig, StateMachineStore<Machine>>;
/// Reads the applied state.
pub(crate) type StateReader = mooncake_raft_store::StateReader<Machine>;
/// Accepted connections of node sessions; serve them with tonic's `serve_with_incoming`.
pub type Sessions = ReceiverStream<io::Result<HelloStream>>;

/// The software name sent in the handshake.
pub(crate) const SOFTWARE: &str = concat!("mooncake_master ", env!("CARGO_PKG_VERSION"));
/// The number of Raft threads. While one is busy applying entries, the others keep handling heartbeats.
const RAFT_THREADS: usize = 3;
/// The maximum number of accepted connections that wait to be served.
const ACCEPT_QUEUE: usize = 64;
/// Entries per append; a byte limit also applies.
const MAX_APPEND_ENTRIES: u64 = 1024;
/// How long the other end may take to check and load a snapshot after its last byte.
const INSTALL_SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(120);
/// The delays between attempts to reach a follower. They are short, because they bound how long a restarted follower
/// waits for entries.
const REPLICATION_BACKOFF: &str = "20ms 40ms 80ms ..400ms";
/// How long closing the store may take at shutdown.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// A master's id and addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Master {
    /// Its Raft id.
    pub id: NodeId,
    /// `host:port` of its RPC port.
    pub rpc_address: String,
    /// `host:port` of its HTTP port.
    pub http_address: String,
}

/// Timers, in milliseconds.
///
/// A follower starts an election after `election_max` (the leader's lease) plus a random time between `election_min`
/// and `election_max` without a heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timers {
    /// Heartbeat interval.
    pub heartbeat_ms: u64,
    /// Minimum random delay.
    pub election_min_ms: u64,
    /// Maximum random delay.
    pub election_max_ms: u64,
}

impl Timers {
    /// The default timers. In a measurement on two shared cores, three masters started no election while eight busy
    /// loops and a compiler ran beside them.
    pub const DEFAULT: Self = Self {
        heartbeat_ms: 40,
        election_min_ms: 120,
        election_max_ms: 240,
    };

    pub(crate) fn check(self) -> Result<(), String> {
        let (heartbeat_ms, min_ms, max_ms) = (self.heartbeat_ms, self.election_min_ms, self.election_max_ms);
        if heartbeat_ms == 0 || heartbeat_ms > min_ms / 2 {
            return Err(format!(
                "--heartbeat-ms {heartbeat_ms} must be at least 1 and at most half of --election-min-ms {min_ms}: one lost \
                 heartbeat must not start an election"
            ));
        }
        match min_ms < max_ms {
            true => Ok(()),
            false => Err(format!(
                "Raft timers: --election-min-ms {min_ms} must be below --election-max-ms {max_ms}"
            )),
        }
    }
}

/// Startup options.
#[derive(Clone, Debug)]
pub struct Options {
    /// The cluster's name.
    pub cluster_id: String,
    /// This master's Raft id.
    pub node_id: NodeId,
    /// The directory that holds the log and the snapshots.
    pub data_dir: PathBuf,
    /// The cluster's secret.
    pub secret: Option<Secret>,
    /// Raft timers.
    pub timers: Timers,
    /// The number of log entries between snapshots.
    pub snapshot_every: u64,
    /// The number of entries kept in the log behind a snapshot, so that a follower that was briefly down needs no
    /// snapshot.
    pub snapshot_keep: u64,
    /// The addresses that a cluster stores when it adds this master.
    pub address: MemberAddress,
    /// The members of a new cluster, this one included.
    pub initial_cluster: BTreeMap<NodeId, MemberAddress>,
    /// Whether to create a new cluster if the disk is empty.
    pub bootstrap: bool,
}

/// Why consensus does not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The store cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// Invalid flags.
    #[error("{0}")]
    Config(String),
    /// This master was removed from its cluster.
    #[error("{0}")]
    Removed(String),
    /// A system call failed.
    #[error("{what}: {error}")]
    Io {
        /// What was attempted.
        what: &'static str,
        /// The cause.
        error: io::Error,
    },
    /// The log, which is applied at the start, needs a newer program.
    #[error("{0}")]
    TooOld(Arc<str>),
    /// openraft failed.
    #[error("cannot start Raft: {0}")]
    Raft(String),
}

/// Running consensus. Owns its runtime; other components use a [`Handle`].
pub struct Consensus {
    handle: Handle,
    store: Option<Store>,
    stop_serving: watch::Sender<bool>,
    bootstrap: Option<tokio::task::JoinHandle<Result<(), BootstrapError>>>,
    removed: watch::Receiver<Option<Arc<str>>>,
    threads: Threads,
}

impl Consensus {
    /// Opens the data directory, starts Raft, serves it on `listener`, and creates or joins the cluster in the
    /// background.
    ///
    /// Returns before a leader is known: [`Handle::readiness`] reports when this master can serve.
    pub async fn start(options: Options, listener: TcpListener) -> Result<(Self, Sessions), StartError> {
        Self::new(options, listener, &Resources::default()).await
    }

    pub(crate) async fn new(
        options: Options,
        listener: TcpListener,
        resources: &Resources,
    ) -> Result<(Self, Sessions), StartError> {
        options.timers.check().map_err(StartError::Config)?;
        let threads = Threads::start("raft", RAFT_THREADS, resources).map_err(|error| StartError::Io {
            what: "starting the Raft threads",
            error,
        })?;
        let started = threads
            .handle()
            .spawn(start_on_runtime(options, listener, resources.clone()));
        let started = started
            .await
            .map_err(|error| StartError::Raft(error.to_string()))??;
        let Started {
            handle,
            store,
            stop_serving,
            bootstrap,
            removed,
            sessions,
        } = started;
        Ok((
            Self {
                handle,
                store: Some(store),
                stop_serving,
                bootstrap,
                removed,
                threads,
            },
            sessions,
        ))
    }

    /// Returns a new handle.
    pub fn handle(&self) -> Handle {
        self.handle.clone()
    }

    /// Waits for the bootstrap to fail, and returns the error. Never returns if there is no failure.
    pub async fn bootstrap_failed(&mut self) -> BootstrapError {
        if let Some(task) = &mut self.bootstrap {
            let result = task.await;
            self.bootstrap = None;
            match result {
                Ok(Ok(())) | Ok(Err(BootstrapError::Stopped)) => {}
                Ok(Err(error)) => return error,
                Err(error) if error.is_cancelled() => {}
                Err(error) => return BootstrapError::Raft(error.to_string()),
            }
        }
        std::future::pending().await
    }

    /// Waits until this master is removed from its cluster, and returns the reason.
    pub fn removed(&self) -> impl Future<Output = Arc<str>> + use<> {
        let mut removed = self.removed.clone();
        async move {
            match removed
                .wait_for(Option::is_some)
                .await
                .map(|reason| reason.clone())
            {
                Ok(Some(reason)) => reason,
                _ => std::future::pending().await,
            }
        }
    }

    /// Stops Raft and closes the store. Transfer leadership first ([`Handle::transfer_leader`]).
    pub async fn shutdown(mut self) -> Result<(), String> {
        if let Some(task) = self.bootstrap.take() {
            task.abort();
        }
        self.handle
            .inner
            .raft
            .shutdown()
            .await
            .map_err(|error| format!("stopping Raft: {error}"))?;
        self.stop_serving.send_replace(true);
        if let Some(store) = self.store.take() {
            let closed = tokio::time::timeout(CLOSE_TIMEOUT, store.close()).await;
            match closed {
                Ok(Ok(())) => {}
                Ok(Err(error)) => return Err(format!("closing the Raft store: {error}")),
                // Nothing is lost: what was acknowledged is durable already.
                Err(_) => tracing::warn!(
                    "the Raft store was not closed within {} s",
                    CLOSE_TIMEOUT.as_secs()
                ),
            }
        }
        drop(self.threads);
        Ok(())
    }
}

impl fmt::Debug for Consensus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Consensus")
            .field("handle", &self.handle)
            .finish_non_exhaustive()
    }
}

struct Started {
    handle: Handle,
    store: Store,
    stop_serving: watch::Sender<bool>,
    bootstrap: Option<tokio::task::JoinHandle<Result<(), BootstrapError>>>,
    removed: watch::Receiver<Option<Arc<str>>>,
    sessions: Sessions,
}

fn raft_config(options: &Options, enable_elect: bool) -> Result<Arc<Config>, StartError> {
    let Timers {
        heartbeat_ms,
        election_min_ms,
        election_max_ms,
    } = options.timers;
    let config = Config {
        cluster_name: options.cluster_id.clone(),
        heartbeat_interval: heartbeat_ms,
        election_timeout_min: election_min_ms,
        election_timeout_max: election_max_ms,
        max_payload_entries: MAX_APPEND_ENTRIES,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(options.snapshot_every),
        max_in_snapshot_log_to_keep: options.snapshot_keep,
        // This must exceed the snapshot interval, or a lagging follower would be sent snapshots forever.
        replication_lag_threshold: options.snapshot_every.saturating_mul(2),
        install_snapshot_timeout: INSTALL_SNAPSHOT_TIMEOUT.as_millis() as u64,
        enable_elect,
        enable_pre_vote: Some(true),
        // A restarted leader must win a new election.
        enable_leader_restore: Some(false),
        // The default, made explicit: a follower whose log reverted has lost acknowledged entries.
        allow_log_reversion: Some(false),
        backoff: Some(REPLICATION_BACKOFF.into()),
        ..Config::default()
    };
    Ok(Arc::new(config.validate().map_err(|error| {
        StartError::Config(format!("Raft timers: {error}"))
    })?))
}

async fn start_on_runtime(
    options: Options,
    listener: TcpListener,
    resources: Resources,
) -> Result<Started, StartError> {
    let open = OpenOptions {
        cluster_id: options.cluster_id.clone(),
        node_id: options.node_id,
    };
    check_writable(&options.data_dir, PathKind::Directory)
        .map_err(|why| StartError::Config(format!("--data-dir: {why}")))?;
    removal::check_note(&options.data_dir).map_err(StartError::Removed)?;
    let data_dir = options.data_dir.clone();
    let lineage = Arc::new(Lineage::load(&data_dir).map_err(|error| StartError::Io {
        what: "reading the identity in the data directory",
        error,
    })?);
    let was_restored_or_recovered = !lineage.identity().is_empty();
    let (mut machine, changes) = Machine::new(resources.versions);
    machine.lineage = lineage.clone();
    let cluster_version = machine.cluster_version.clone();
    let (store, state_machine) = spawn_blocking(move || -> Result<_, OpenError> {
        let store = match resources.engine {
            Some(engine) => Store::on_engine(&data_dir, open, engine)?,
            None => Store::open(&data_dir, open)?,
        };
        let state_machine = store.state_machine(machine)?;
        Ok((store, state_machine))
    })
    .await
    .map_err(|error| StartError::Raft(error.to_string()))??;
    let former = FormerMembers::read(&options.data_dir).map_err(|error| StartError::Io {
        what: "reading the former members in the data directory",
        error,
    })?;
    let trial = match was_restored_or_recovered && former.is_none() {
        true => Trial::Passed,
        false => Trial::Open,
    };
    let config = raft_config(&options, former.is_none())?;
    let stats = stats::Stats::load(&options.data_dir);
    let syncs = stats.sync_seconds.clone();
    store
        .log_end()
        .observe_syncs(move |time| syncs.observe(time.as_secs_f64()));
    spawn(stats.clone().sample_size());
    let reader = state_machine.reader();
    let identity = store.identity().clone();
    let (pristine, only_vote) = (store.is_pristine(), store.holds_only_a_vote());
    let log_store = store
        .take_log_store()
        .ok_or_else(|| StartError::Raft("the log is in use".into()))?;

    let hello = Arc::new(HelloConfig {
        cluster_id: identity.cluster_id.clone(),
        secret: options.secret.clone(),
        node_id: identity.node_id.to_string(),
        instance_id: identity.disk_id.clone(),
        software: SOFTWARE.into(),
        features: 0,
    });
    let peers = Arc::new(Peers::new(
        Arc::clone(&hello),
        identity.node_id,
        identity.disk_id.clone(),
    ));
    let list = |(id, address): (&NodeId, &MemberAddress)| pb::Node {
        id: *id,
        rpc_address: address.rpc.clone(),
        http_address: address.http.clone(),
        disk_id: String::new(),
    };
    let shared = Arc::new(shared::Shared {
        identity: identity.clone(),
        address: options.address.clone(),
        versions: resources.versions,
        cluster_version,
        initial_cluster: options.initial_cluster.iter().map(list).collect(),
        bootstrapping: watch::Sender::new(options.bootstrap && pristine),
        taken_for: watch::Sender::new(None),
        leader_heard: Mutex::default(),
        quorum_seen: Mutex::default(),
        quorum_timeout: QUORUM_WITHIN
            .max(Duration::from_millis(options.timers.election_max_ms).saturating_mul(2)),
        transfer: Mutex::default(),
        addresses: watch::Sender::default(),
        log_end: store.log_end(),
        clock: Clock::new(identity.node_id),
        health: health::Health::default(),
        lineage,
        succession: Succession::new(trial, former.as_ref().map(|former| former.path.clone())),
        tested_members: watch::Sender::default(),
        member_tls: Default::default(),
        newest_leader: watch::Sender::default(),
        dismissed: watch::Sender::default(),
        is_store_missing: false.into(),
        may_have_rival: former.is_some().into(),
        snapshot_failed: tokio::sync::Notify::new(),
        rival: watch::Sender::default(),
        stats,
    });
    let network = network::Network {
        peers: Arc::clone(&peers),
        shared: Arc::clone(&shared),
        heartbeat: Duration::from_millis(options.timers.heartbeat_ms),
        election_min: Duration::from_millis(options.timers.election_min_ms),
    };
    let raft = MasterRaft::new(identity.node_id, config, network, log_store, state_machine)
        .await
        .map_err(|error| {
            let too_old = reader.read().machine.too_old().cloned();
            too_old.map_or_else(|| StartError::Raft(error.to_string()), StartError::TooOld)
        })?;

    let inbound = inbound::Inbound::default();
    let monitor = early_election::LeaderMonitor {
        raft: raft.clone(),
        inbound: inbound.clone(),
        shared: Arc::clone(&shared),
        me: shared.identity.node_id,
        silent_since: watch::Sender::default(),
    };
    let service = service::Service::new(
        raft.clone(),
        reader.clone(),
        store.snapshot_inbox(),
        Arc::clone(&shared),
        monitor.clone(),
        Arc::clone(&peers),
    );
    let stop_serving = watch::Sender::new(false);
    let sessions = serve(
        listener,
        hello,
        service,
        inbound.clone(),
        stop_serving.subscribe(),
    )
    .map_err(|error| StartError::Io {
        what: "listening on the RPC port",
        error,
    })?;

    early_election::spawn(monitor.clone(), Arc::clone(&peers));
    let watches = leadership::spawn(&raft, reader.clone(), Arc::clone(&shared));
    let handle = Handle {
        inner: Arc::new(handle::Inner {
            raft: raft.clone(),
            reader,
            shared: Arc::clone(&shared),
            runtime: tokio::runtime::Handle::current(),
            proposals: Arc::new(Semaphore::new(MAX_PROPOSALS)),
            proposal_bytes: Arc::new(Semaphore::new(MAX_PROPOSAL_BYTES)),
            reads: read_index::Reads::spawn(raft.clone()),
            leadership: watches.leadership,
            recovered: watch_recovery(&raft),
            failed: watch_failure(store.fatal(), watches.stopped),
            changes,
            inbound,
            election_timeout: Duration::from_millis(options.timers.election_max_ms),
            peers: Arc::clone(&peers),
            changing: Arc::default(),
            proposing: Arc::default(),
        }),
    };
    spawn(addresses::track(handle.clone()));
    spawn(rivals::watch(handle.clone(), former));
    spawn(upkeep::run(handle.clone()));
    spawn(health::watchdog::run(handle.clone(), store.disk_probe()));
    spawn(health::exchange::run(handle.clone()));
    spawn(health::links::run(handle.clone()));
    spawn(health::new_links::run(handle.clone()));
    // Custom timers state how long a leader may be silent, so replace a silent leader early only with the default
    // timers.
    if options.timers == Timers::DEFAULT {
        spawn(early_election::watch_silence(monitor, handle.clone()));
    }
    let removed = removal::watch(handle.clone(), options.data_dir.clone(), pristine);
    let bootstrap = match (options.bootstrap, pristine) {
        (true, true) => Some(spawn(async move {
            bootstrap::run(&raft, &peers, &shared, &options.initial_cluster).await
        })),
        (_, false) if only_vote => {
            tracing::warn!(
                "this data directory has a vote but no log: this master stopped while its cluster was being created. \
                 If the other masters have a leader, it will send this master the log. {}",
                bootstrap::REMAKE
            );
            None
        }
        (true, false) => {
            tracing::info!("--bootstrap has nothing to do: this data directory belongs to a cluster already");
            None
        }
        (false, true) => {
            tracing::info!(
                "this data directory is empty: waiting to be added to a cluster (`mooncakectl cluster add`; to \
                 create a new one, start all masters with --bootstrap)"
            );
            Some(spawn(
                async move { bootstrap::wait_to_be_added(&raft, &shared).await },
            ))
        }
        (false, false) => None,
    };
    Ok(Started {
        handle,
        store,
        stop_serving,
        bootstrap,
        removed,
        sessions,
    })
}

/// Accepts connections, serves those for Raft and forwards node sessions.
fn serve(
    listener: TcpListener,
    hello: Arc<HelloConfig>,
    service: service::Service,
    inbound: inbound::Inbound,
    mut stop: watch::Receiver<bool>,
) -> io::Result<Sessions> {
    listener.set_nonblocking(true)?;
    let listener = tokio::net::TcpListener::from_std(listener)?;
    let (raft_tx, raft_rx) = mpsc::channel(ACCEPT_QUEUE);
    let (session_tx, session_rx) = mpsc::channel(ACCEPT_QUEUE);
    let incoming = hello::incoming(listener, hello, vec![Purpose::Raft, Purpose::Session]);
    let mut until = stop.clone();
    spawn(async move {
        let mut incoming = std::pin::pin!(incoming);
        loop {
            let next = tokio::select! {
                next = incoming.next() => next,
                _ = until.wait_for(|stop| *stop) => return,
            };
            let Some(next) = next else { return };
            let Ok(stream) = next else { continue };
            // A session backlog must not block Raft: excess connections are closed, and the nodes reconnect.
            let (queued, what) = match stream.connect_info().purpose {
                Purpose::Session => (session_tx.try_send(Ok(stream)).is_ok(), "session"),
                _ => {
                    let stream = inbound.track(stream);
                    (raft_tx.try_send(Ok::<_, io::Error>(stream)).is_ok(), "Raft")
                }
            };
            if !queued {
                tracing::debug!("closed a {what} connection: the accept queue is full");
            }
        }
    });
    let service = Arc::new(service);
    let raft = RaftServer::from_arc(service.clone())
        .max_decoding_message_size(peers::MAX_MESSAGE_BYTES)
        .max_encoding_message_size(peers::MAX_MESSAGE_BYTES);
    spawn(async move {
        let served = hello::grpc_server()
            .add_service(raft)
            .add_service(LinkServer::from_arc(service.clone()))
            .add_service(HealthServer::from_arc(service))
            .serve_with_incoming_shutdown(ReceiverStream::new(raft_rx), async move {
                let _ = stop.wait_for(|stop| *stop).await;
            })
            .await;
        if let Err(error) = served {
            tracing::error!(%error, "the Raft service ended");
        }
    });
    Ok(ReceiverStream::new(session_rx))
}

/// Returns a watch that becomes true once the state has caught up to where it was before this process started.
fn watch_recovery(raft: &MasterRaft) -> watch::Receiver<bool> {
    let raft = raft.clone();
    let (recovered_tx, recovered) = watch::channel(false);
    spawn(async move {
        // There is no time limit: recovery needs a leader, and there may be none for as long as the other masters are
        // down.
        if raft.wait_for_recovery(None).await.is_ok() {
            recovered_tx.send_replace(true);
        }
    });
    recovered
}

/// Returns a watch that receives the first fatal error of the store or of openraft.
fn watch_failure(
    storage: mooncake_raft_store::Fatal,
    mut stopped: watch::Receiver<Option<Arc<str>>>,
) -> watch::Receiver<Option<Arc<str>>> {
    let (failed_tx, failed) = watch::channel(None);
    spawn(async move {
        let reason: Arc<str> = tokio::select! {
            biased;
            reason = storage.wait() => format!("the Raft store failed: {reason}").into(),
            reason = async {
                match stopped.wait_for(Option::is_some).await.map(|reason| reason.clone()) {
                    Ok(Some(reason)) => reason,
                    _ => "the Raft task has exited".into(),
                }
            } => storage.get().map_or_else(
                || format!("Raft stopped: {reason}").into(),
                |disk| format!("the Raft store failed: {disk}").into(),
            ),
        };
        failed_tx.send_replace(Some(reason));
    });
    failed
}
