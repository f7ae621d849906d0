//! The master process: ports, consensus, API, signals.
//!
//! Guaranteed: nothing is served until this master's identity is known. On a stop signal it turns not ready, transfers
//! leadership, finishes the work in progress and exits. On a second signal, a storage failure or the cluster's
//! rejection of its disk, it exits immediately with an error. A removed master finishes the work in progress, reports
//! the removal and exits.

use crate::config;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;

use futures_util::{StreamExt as _, stream::BoxStream};
use mooncake_proto::hello::{Secret, check_listen};
use mooncake_raft_store::OpenError;
use mooncake_runtime::input::{PathKind, check_writable};
use mooncake_runtime::process::{Signals, Stop, notify_ready, reload_on_hangup};
use mooncake_state::MIN_CLUSTER_VERSION;
use mooncake_tls::Identity;

use crate::config::{Config, Listen, MemberAddress};
use crate::consensus::{BootstrapError, Consensus, Handle, Options, StartError, TransferError};
use crate::context::MasterContext;
use crate::http::admin_file::AdminFile;
use crate::resources::Resources;
use crate::serving::Serving;
use mooncake_runtime::audit_log::AuditLog;

/// Leadership transfer attempts at shutdown; after that the others hold an election.
const TRANSFER_ATTEMPTS: u32 = 3;

/// The time limit for stopping Raft, which would otherwise never stop if its disk hangs.
const SHUTDOWN_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(15);

/// Why the process ends with an error.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// An unusable port, flag or file.
    #[error("{0}")]
    Setup(String),
    /// The store or Raft failed to start.
    #[error(transparent)]
    Start(#[from] StartError),
    /// The cluster rejects this disk.
    #[error(transparent)]
    Bootstrap(#[from] BootstrapError),
    /// This master was removed.
    #[error("{0}. It has stopped, and its data directory is kept")]
    Removed(Arc<str>),
    /// The log needs a newer program.
    #[error("{0}")]
    TooOld(Arc<str>),
    /// `--max-cluster-version` would keep the cluster at a version that this release does not serve.
    #[error(
        "--max-cluster-version is {hold} and the data directory is at cluster version {stored}, but this release \
         needs {MIN_CLUSTER_VERSION}. Nothing was changed. Set the flag to {MIN_CLUSTER_VERSION} or remove it, after \
         which no release before 0.8.0 can open the data, or start the old program again"
    )]
    HoldTooLow {
        /// The flag's value.
        hold: u32,
        /// The version at the end of the log.
        stored: u32,
    },
    /// A runtime failure.
    #[error("{0}")]
    Failed(Arc<str>),
}

impl RunError {
    /// The exit code: 1 if a supervisor may restart the process, or 3 if only an operator can help. Code 2 is for usage
    /// errors.
    pub const fn exit_code(&self) -> u8 {
        match self {
            Self::Removed(_) | Self::Start(StartError::Removed(_)) => 3,
            Self::TooOld(_) | Self::Start(StartError::TooOld(_)) | Self::HoldTooLow { .. } => 3,
            Self::Start(StartError::Open(OpenError::Newer { .. } | OpenError::Restore { .. })) => 3,
            Self::Bootstrap(BootstrapError::Raft(_) | BootstrapError::Stopped) => 1,
            Self::Bootstrap(_) => 3,
            _ => 1,
        }
    }
}

/// The signals that stop this process.
pub(crate) fn signals() -> Result<BoxStream<'static, Stop>, RunError> {
    let signals = Signals::new().map_err(|error| RunError::Setup(format!("waiting for signals: {error}")))?;
    let signals = futures_util::stream::unfold(signals, |mut signals| async {
        Some((signals.next().await, signals))
    });
    Ok(signals.boxed())
}

/// Builds a master, and runs it until it fails or `signals` stops it.
pub async fn serve(
    config: Config,
    mut resources: Resources,
    mut signals: BoxStream<'static, Stop>,
) -> Result<(), RunError> {
    resources.versions = resources.versions.with_hold(config.max_cluster_version);
    tokio::select! {
        // A signal must not wait for a long recovery.
        biased;
        Some(name) = signals.next() => {
            tracing::info!(signal = %name, "stopped before the start was complete");
            Ok(())
        }
        started = start(config, &resources) => started?.run_until_stopped(signals).await,
    }
}

struct Running {
    config: Config,
    consensus: Consensus,
    serving: Serving,
}

/// Reads and checks the files that the configuration names.
fn credentials(config: &Config) -> Result<(Option<Secret>, Option<AdminFile>), String> {
    let secret = config.tls.credentials(config.cluster_secret_file.as_deref())?;
    if let Some(tls) = secret.as_ref().and_then(Secret::tls) {
        tls.watch(Identity::Master(config.node_id.to_string()))?;
    }
    let admin_file = config.admin_token_file.as_deref().map(AdminFile::read);
    Ok((secret, admin_file.transpose()?))
}

/// `--check-config`: the checks of a start that need no port and change no file.
pub(crate) fn check(config: &Config) -> Result<(), String> {
    let (secret, _) = credentials(config)?;
    config.timers.check()?;
    let rpc = listen_addresses("RPC", "rpc", &config.rpc, secret.as_ref())?;
    let http = listen_addresses("HTTP", "http", &config.http, secret.as_ref())?;
    if let (Some(rpc), Some(http)) = (rpc.first(), http.first()) {
        if rpc == http && rpc.port() != 0 {
            return Err(format!(
                "the RPC and HTTP addresses are both {rpc}. Change --rpc-port or --http-port"
            ));
        }
        initial_cluster(config, &advertised(config, *rpc, *http)).map_err(|error| error.to_string())?;
    }
    check_writable(&config.data_dir, PathKind::Directory).map_err(|why| format!("--data-dir: {why}"))?;
    crate::consensus::check_removal_note(&config.data_dir)?;
    match config.audit_log.as_deref() {
        Some(file) => check_writable(file, PathKind::File).map_err(|why| format!("--audit-log: {why}")),
        None => Ok(()),
    }
}

fn advertised(config: &Config, rpc: SocketAddr, http: SocketAddr) -> MemberAddress {
    MemberAddress {
        rpc: (config.advertise_rpc.clone()).unwrap_or_else(|| config.rpc.advertised(rpc)),
        http: (config.advertise_http.clone()).unwrap_or_else(|| config.http.advertised(http)),
    }
}

/// Refuses a `--max-cluster-version` under which this master could never serve, before Raft writes anything.
fn check_hold(config: &Config, resources: &Resources) -> Result<(), RunError> {
    let Some(hold) = config.max_cluster_version else {
        return Ok(());
    };
    if hold < MIN_CLUSTER_VERSION {
        let stored = crate::offline::stored_cluster_version(&config.data_dir, resources)?;
        if stored < MIN_CLUSTER_VERSION {
            return Err(RunError::HoldTooLow { hold, stored });
        }
    }
    tracing::info!(
        version = hold,
        "holding the cluster version (--max-cluster-version)"
    );
    Ok(())
}

async fn start(config: Config, resources: &Resources) -> Result<Running, RunError> {
    check_hold(&config, resources)?;
    let (secret, admin_file) = credentials(&config).map_err(RunError::Setup)?;
    let tls = secret.as_ref().and_then(Secret::tls).cloned();
    let audit_log = config
        .audit_log
        .as_deref()
        .map(|path| AuditLog::open("--audit-log", path));
    let audit_log = audit_log.transpose().map_err(RunError::Setup)?;
    let (rpc_listener, rpc_address) =
        listen("RPC", "rpc", &config.rpc, secret.as_ref()).map_err(RunError::Setup)?;
    let (http_listener, http_address) =
        listen("HTTP", "http", &config.http, secret.as_ref()).map_err(RunError::Setup)?;
    let advertised = advertised(&config, rpc_address, http_address);
    let initial_cluster = initial_cluster(&config, &advertised)?;
    let mut own_addresses = vec![config.rpc.to_string(), config.http.to_string()];
    own_addresses.extend([&advertised.rpc, &advertised.http].map(String::clone));
    let own = initial_cluster
        .get(&config.node_id)
        .cloned()
        .unwrap_or(advertised);
    own_addresses.extend([&own.rpc, &own.http].map(String::clone));
    tracing::info!(
        node_id = config.node_id, cluster_id = config.options.cluster_id, rpc = %rpc_address, http = %http_address,
        data_dir = %config.data_dir.display(), secret = config.cluster_secret_file.is_some(), tls = tls.is_some(),
        "mooncake_master {} starts", mooncake_runtime::version()
    );
    let options = Options {
        cluster_id: config.options.cluster_id.clone(),
        node_id: config.node_id,
        data_dir: config.data_dir.clone(),
        secret,
        timers: config.timers,
        snapshot_every: config.snapshot_every,
        snapshot_keep: config.snapshot_keep,
        address: own.clone(),
        initial_cluster,
        bootstrap: config.bootstrap,
    };
    let (consensus, sessions) = Consensus::new(options, rpc_listener, resources).await?;
    warn_if_address_changed(&consensus.handle(), &own);
    let options = config::Options {
        own_addresses,
        ..config.options.clone()
    };
    let context = MasterContext::with_tls(consensus.handle(), options, tls.clone());
    if admin_file.is_none() {
        let callers = match config.options.anonymous.allow_anonymous {
            true => format!("anyone who can reach {http_address} controls the cluster"),
            false if !http_address.ip().is_loopback() && !http_address.ip().is_unspecified() => {
                format!("only callers on loopback are served, so {http_address} refuses every request")
            }
            false => "callers on loopback control the cluster, and others are refused".into(),
        };
        tracing::warn!("tokens are disabled: {callers}. Set --admin-token-file");
    }
    let admin_file = admin_file.and_then(|file| file.enforce(&context));
    let reload = move || {
        mooncake_runtime::tls::reload(tls.as_ref());
        admin_file.iter().for_each(|file| file.reload());
    };
    reload_on_hangup(reload).map_err(|error| RunError::Setup(format!("waiting for signals: {error}")))?;
    if let Some(log) = audit_log {
        context.audit.get_or_init(|| log);
    }
    let serving = Serving::new(context, http_listener, sessions, resources)
        .map_err(|error| RunError::Setup(format!("serving the HTTP port: {error}")))?;
    notify_ready();
    Ok(Running {
        config,
        consensus,
        serving,
    })
}

impl Running {
    async fn run_until_stopped(mut self, mut signals: BoxStream<'static, Stop>) -> Result<(), RunError> {
        let handle = self.consensus.handle();
        let removed = self.consensus.removed();
        let name = tokio::select! {
            Some(name) = signals.next() => name,
            reason = removed => {
                tracing::error!("{reason}: stopping");
                // Report the removal even if the disk prevents a clean stop, because a restart would not help.
                if let Err(error) = self.stop(&handle).await {
                    tracing::error!("{error}");
                }
                return Err(RunError::Removed(reason));
            }
            reason = handle.failed() => {
                return Err(handle.too_old().map_or(RunError::Failed(reason), RunError::TooOld));
            }
            reason = self.serving.failed() => return Err(RunError::Failed(reason)),
            error = self.consensus.bootstrap_failed() => return Err(RunError::Bootstrap(error)),
        };
        tracing::info!(signal = %name, "stopping; a second signal stops immediately");
        let stop = self.stop(&handle);
        tokio::select! {
            stopped = stop => stopped,
            Some(name) = signals.next() => Err(RunError::Failed(format!("stopped immediately by a second signal ({name})").into())),
        }
    }

    async fn stop(self, handle: &Handle) -> Result<(), RunError> {
        self.serving.context().drain();
        handle.health().record_stopping();
        if handle.cluster().members.len() > 1 {
            // Give load balancers time to notice that this master is not ready, before leadership moves.
            tokio::time::sleep(self.config.drain).await;
            transfer_before_exit(handle).await;
        }
        self.serving.stop().await;
        let stalled = || "Raft did not stop. Check the disk of the data directory".to_owned();
        let stopped = tokio::time::timeout(SHUTDOWN_TIMEOUT, self.consensus.shutdown()).await;
        stopped
            .unwrap_or_else(|_| Err(stalled()))
            .map_err(|error| RunError::Failed(error.into()))?;
        tracing::info!("stopped");
        Ok(())
    }
}

/// Transfers leadership before exit, so that the cluster need not wait for an election timeout.
async fn transfer_before_exit(handle: &Handle) {
    for _ in 0..TRANSFER_ATTEMPTS {
        match handle.transfer_leader(None).await {
            Ok(leader) => {
                tracing::info!(leader = leader.id, "transferred leadership");
                return;
            }
            Err(TransferError::NotLeader { .. }) => return,
            Err(error @ (TransferError::NoCandidate | TransferError::Stopped)) => {
                tracing::warn!(%error, "stopping without a leadership transfer");
                return;
            }
            Err(error) => tracing::warn!(%error, "the leadership transfer failed"),
        }
    }
}

fn initial_cluster(
    config: &Config,
    advertised: &MemberAddress,
) -> Result<std::collections::BTreeMap<u64, MemberAddress>, RunError> {
    if let Some(own) = config.initial_cluster.get(&config.node_id) {
        if own != advertised {
            tracing::info!(
                initial_cluster = ?own, listening = ?advertised,
                "--initial-cluster gives this master another address than it listens on: the other masters will \
                 connect to the one in --initial-cluster"
            );
        }
        return Ok(config.initial_cluster.clone());
    }
    if config.bootstrap && (unspecified(&advertised.rpc) || unspecified(&advertised.http)) {
        return Err(RunError::Setup(
            "--bootstrap makes a cluster of this master alone, but other hosts cannot connect to 0.0.0.0: give \
             --advertise-rpc-address and --advertise-http-address, or --initial-cluster"
                .into(),
        ));
    }
    Ok([(config.node_id, advertised.clone())].into())
}

/// Whether this is a wildcard, which cannot be dialled.
fn unspecified(address: &str) -> bool {
    address
        .parse::<SocketAddr>()
        .is_ok_and(|address| address.ip().is_unspecified())
}

/// Addresses are stored in the membership: restarting with new flags does not change what the others dial.
fn warn_if_address_changed(handle: &Handle, own: &MemberAddress) {
    let me = handle.identity().node_id;
    let Some(known) = handle
        .cluster()
        .members
        .into_iter()
        .find(|member| member.id == me)
    else {
        return;
    };
    let differs = |known: &str, own: &str| known != own && !unspecified(own);
    if differs(&known.rpc_address, &own.rpc) || differs(&known.http_address, &own.http) {
        tracing::warn!(
            cluster_rpc = known.rpc_address,
            cluster_http = known.http_address,
            rpc = own.rpc,
            http = own.http,
            "the cluster knows this master under other addresses than it has now: unless something forwards them, \
             restart it with the stored addresses or run `mooncakectl cluster set-address`"
        );
    }
}

/// The listen backlog. With the default of 128, a busy master silently drops new connections. `net.core.somaxconn` caps
/// it.
const LISTEN_BACKLOG: i32 = 16_384;

/// Resolves the address of a port, and checks that it may be used with these credentials.
fn listen_addresses(
    what: &str,
    flag: &str,
    address: &Listen,
    secret: Option<&Secret>,
) -> Result<Vec<SocketAddr>, String> {
    use std::net::ToSocketAddrs as _;
    let resolved: Vec<SocketAddr> = (address.host.as_str(), address.port)
        .to_socket_addrs()
        .map_err(|error| {
            format!("cannot resolve the {what} address {address}: {error}; correct --{flag}-address")
        })?
        .collect();
    for address in &resolved {
        check_listen(&format!("the {what} port"), address, secret)?;
    }
    Ok(resolved)
}

/// Binds a port. The error gives the remedy.
fn listen(
    what: &str,
    flag: &str,
    address: &Listen,
    secret: Option<&Secret>,
) -> Result<(TcpListener, SocketAddr), String> {
    let flags = format!("--{flag}-address or --{flag}-port");
    let resolved = listen_addresses(what, flag, address, secret)?;
    let listener = TcpListener::bind(&resolved[..]).map_err(|error| {
        let advice = match error.kind() {
            io::ErrorKind::AddrInUse => {
                format!("another process has this port (`ss -ltnp` shows which); stop it, or change {flags}")
            }
            io::ErrorKind::AddrNotAvailable => format!("this machine has no such address; correct {flags}"),
            io::ErrorKind::PermissionDenied => format!("ports below 1024 need privileges; change {flags}"),
            _ => format!("correct {flags}"),
        };
        format!("cannot listen on {address} ({what}): {error}: {advice}")
    })?;
    let bound = listener
        .local_addr()
        .map_err(|error| format!("the {what} port: {error}"))?;
    listener
        .set_nonblocking(true)
        .and_then(|()| socket2::SockRef::from(&listener).listen(LISTEN_BACKLOG))
        .map_err(|error| format!("the {what} port: {error}"))?;
    Ok((listener, bound))
}
