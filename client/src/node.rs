//! Builds a node from its configuration, and starts and stops its parts: store, swarm, executor, session and HTTP.

mod mover;

use crate::{
    access_log::AccessLog,
    budget::Limits,
    catalog::{self, Publisher},
    config::{NodeConfig, ServingArgs, TransportChoice},
    executor::{self, Executor, Reports},
    http::{self, Http},
    hub::{self, Hub},
    metrics,
    policy::{Admission, Policy},
    rate::Rate,
    resources::Resources,
    scrub::{self, Scrubber},
    session::{Facts, Leader, Session, SessionConfig, Status},
    signatures::Verifier,
    source::{self, SourceConfig},
    store::Store,
    swarm::{Swarm, SwarmConfig},
    transfers,
    transport::{
        rdma::Fabric,
        told::{RDMA_OFF_UNDER_TLS, Told},
    },
};
use anyhow::Context;
use mooncake_proto::{
    hello::{FEATURE_RDMA, HelloConfig},
    pb::session as pb,
};
use mooncake_rdma::Rdma;
use mooncake_tls::Identity;
use mover::Mover;
use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::{net::TcpListener, sync::watch, task::JoinSet};
use tokio_util::sync::CancellationToken;

/// The software name and version sent in handshakes and registrations.
pub const SOFTWARE: &str = concat!("mooncake_client ", env!("CARGO_PKG_VERSION"));
/// How often the store's identity is checked and its free space is sampled.
const WATCH_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum interval between scans for expired staging.
const EXPIRE_INTERVAL: Duration = Duration::from_secs(600);
/// How long the node must have been registered before staging expires. The master needs time to send its task
/// assignments, without which the node cannot tell which staging is still needed.
const EXPIRE_AFTER_REGISTERED: Duration = Duration::from_secs(60);
/// How long each shutdown step waits. A task needs one disk operation to stop. After the timeout, shutdown continues
/// anyway, and journaled blocks are kept.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// How long shutdown waits for the session to notify the master (at most a second) and for its thread to exit.
const SESSION_STOP_TIMEOUT: Duration = Duration::from_secs(3);

/// One each for: the session's inventory scan, sampling free space, expiring staging, the final flush, probing a source
/// path, storing the policy, and expiring engines.
const OWN_BLOCKING_CALLS: usize = 7;

/// A running node.
pub struct Node {
    node_id: String,
    data_address: SocketAddr,
    http_address: SocketAddr,
    store: Store,
    executor: Executor,
    session: Option<Session>,
    http: Http,
    stop: CancellationToken,
    /// Tasks that must run until shutdown. The node fails if one exits early.
    vital: JoinSet<anyhow::Result<()>>,
}

/// The sum of every part's limit on blocking calls. With that many threads, no part can starve another.
pub(crate) fn blocking_threads(limits: &Limits, max_uploads: Option<usize>) -> usize {
    SwarmConfig::within(limits, max_uploads).blocking_calls()
        + source::BLOCKING_CALLS * limits.source_scale
        + executor::BLOCKING_CALLS
        + http::BLOCKING_CALLS
        + hub::blocking_calls(limits)
        + catalog::BLOCKING_CALLS
        + scrub::BLOCKING_CALLS
        + OWN_BLOCKING_CALLS
}

impl Node {
    /// The limit on blocking threads that the node's runtime needs. They start when needed, and end when idle.
    pub fn blocking_threads(config: &NodeConfig) -> usize {
        blocking_threads(&config.limits, config.flags.max_uploads.fixed())
    }

    /// Starts everything. An error names the flag or directory that is at fault.
    pub async fn new(config: NodeConfig) -> anyhow::Result<Self> {
        let (store_options, max_uploads) = (config.store(), config.flags.max_uploads.fixed());
        let (flags, limits, settings) = (config.flags.clone(), config.limits, config);
        let access_log = AccessLog::open(flags.access_log.as_deref()).map_err(anyhow::Error::msg)?;
        // Bind the ports first, so that a second client on the same ports fails before it touches the store.
        let data = bind("--data-address", settings.data_listen).await?;
        let http_listener = bind("--http-address", settings.http_listen).await?;
        let hub_listener = match settings.hub_listen {
            Some(address) => Some(bind("--hub-address", address).await?),
            None => None,
        };
        let (data_address, http_address) = (data.local_addr()?, http_listener.local_addr()?);
        let advertise = settings
            .advertise
            .map_or_else(|| data_address.to_string(), |a| a.0);
        let node_id = settings.node_id.map_or_else(|| advertise.clone(), |id| id.0);
        let tls = settings.secret.as_ref().and_then(|secret| secret.tls()).cloned();
        if let Some(tls) = &tls {
            tls.watch(Identity::Node(node_id.clone()))
                .map_err(anyhow::Error::msg)?;
        }

        tracing::info!(
            bytes = settings.memory_budget.bytes(),
            window_bytes = limits.window_bytes,
            compression_bytes = limits.coding_bytes,
            source_connections = limits.source_connections,
            cores = limits.cores,
            writers = limits.writers,
            unjournaled_bytes = limits.unjournaled_bytes,
            upload_slots = limits.upload_slots,
            additional_connections = limits.lanes,
            accepted_connections = limits.accepted_lanes,
            open_files = limits.open_files,
            direct_io = ?store_options.direct_io,
            "memory budget"
        );
        let resources = Resources::new(limits);
        let open = {
            let resources = resources.clone();
            move || Store::new(store_options, resources).inspect(Store::wait_for_rereads)
        };
        let store = tokio::task::spawn_blocking(open)
            .await?
            .with_context(|| format!("cannot use --root {}", flags.root.display()))?;
        tracing::info!(
            node = %node_id, store_id = %store.store_id(), root = %store.root().display(),
            data = %data_address, advertised = %advertise, http = %http_address, "node starts"
        );
        if settings.allow.is_empty() {
            tracing::info!("no --allow-source: this node reads no source, it only receives from other nodes");
        }

        let (devices, transports) =
            start_rdma(flags.rdma.config(), flags.rdma.transport, tls.is_some()).await?;
        // A missing library cannot appear before a restart, so do not advertise RDMA to other nodes.
        let rdma = devices
            .filter(|rdma| rdma.report().hindrance() != Some("library"))
            .map(Fabric::new);
        let hello = Arc::new(HelloConfig {
            cluster_id: flags.cluster_id,
            secret: settings.secret,
            node_id: node_id.clone(),
            instance_id: store.store_id().to_owned(),
            software: SOFTWARE.to_owned(),
            features: if rdma.is_some() { FEATURE_RDMA } else { 0 },
        });
        let stop = CancellationToken::new();
        let mut vital = JoinSet::new();

        let download = Arc::new(Rate::new(flags.download_limit));
        let swarm_config = SwarmConfig {
            upload: flags.upload_limit,
            download: download.clone(),
            rack: settings.labels.get("rack").cloned(),
            ..SwarmConfig::within(&limits, max_uploads)
        };
        let swarm = Swarm::start(
            store.clone(),
            hello.clone(),
            swarm_config,
            rdma.clone(),
            flags.compression,
            resources.clone(),
        );
        let (server, server_stop) = (swarm.clone(), stop.clone());
        vital.spawn(async move {
            server.serve(data, server_stop).await;
            Ok(())
        });

        let trust = settings.allow.trust().clone();
        let verifier = Verifier::new(trust.clone());
        let (mut leader, publisher) = start_catalog(
            &store,
            &flags.serving,
            settings.own_addresses,
            verifier,
            &stop,
            &mut vital,
        )
        .await?;
        let http_url = format!(
            "{}://{}",
            if tls.is_some() { "https" } else { "http" },
            reachable(http_address, &advertise)
        );
        leader.push_url = settings.allow.push_url(http_url).unwrap_or_default();
        leader.push_secret = rand::random::<[u8; 32]>().to_vec().into();
        vital.spawn(until(
            stop.clone(),
            leader.engines.clone().run(store.root().to_owned()),
        ));
        vital.spawn(until(
            stop.clone(),
            swarm.clone().follow_location(leader.policy.clone()),
        ));
        vital.spawn(until(
            stop.clone(),
            leader.awaited.clone().run(store.root().to_owned()),
        ));
        let reports = Arc::new(Reports::default());
        if let Some(listener) = hub_listener {
            tracing::info!(address = %listener.local_addr()?, "serving the hub endpoint");
            let (store, publisher, leader) = (store.clone(), publisher.clone(), leader.clone());
            let (pull_through, access_log) = (flags.serving.hub_pull_through, access_log.clone());
            let open = move || Hub::new(store, publisher, leader, pull_through, access_log);
            let hub = tokio::task::spawn_blocking(open).await?;
            vital.spawn(until(stop.clone(), hub.serve(listener, tls.clone())));
        }

        let allow = Arc::new(settings.allow.clone());
        for key in trust.keys() {
            tracing::info!(%key, "staging only models that a trusted key has signed");
        }
        let sources = source::Shared::new(&resources);
        let mover = Arc::new(Mover {
            sources: sources.clone(),
            swarm: swarm.clone(),
            allow: settings.allow,
            source_config: SourceConfig {
                download: download.clone(),
                ..SourceConfig::default()
            },
        });
        let executor = Executor::start(
            store.clone(),
            mover,
            reports.clone(),
            Some(publisher.clone()),
            download,
        );

        let free_bytes = Arc::new(AtomicU64::new(0));
        let register = pb::Register {
            node_id: node_id.clone(),
            store_id: store.store_id().to_owned(),
            http_address: reachable(http_address, &advertise),
            data_address: advertise,
            labels: settings.labels.into_iter().collect(),
            max_transfers: flags.max_transfers.unwrap_or(0),
            process_id: uuid::Uuid::new_v4().to_string(),
            serves_requests: true,
            requires_signatures: trust.is_required(),
            compresses: flags.compression != crate::swarm::Compression::Off,
            version: mooncake_runtime::version().to_owned(),
            obeys_scopes: true,
            upload_limit: flags.upload_limit.map_or(0, |limit| limit.0),
            ..Default::default()
        };
        let session = Session::spawn(
            SessionConfig {
                masters: settings.masters,
                hello,
                register,
                free_bytes: free_bytes.clone(),
            },
            Facts {
                store: store.clone(),
                reports: reports.clone(),
                transports,
            },
            executor.clone(),
            leader.clone(),
        )
        .context("cannot start the session's thread")?;

        let metrics = metrics::Sources {
            store: store.clone(),
            reports,
            status: session.status(),
            round_trips: session.round_trips(),
            swarm,
            rdma,
        };
        let mut http = Http::new(node_id.clone(), store.clone(), metrics).with_tls(tls);
        let transfers = transfers::publish(
            store.root().to_owned(),
            executor.reports().clone(),
            leader.policy.clone(),
        );
        tokio::spawn(stop.clone().run_until_cancelled_owned(transfers));
        (http.access_log, http.inboxes) = (access_log, sources.inboxes.clone());
        (http.policy, http.engines, http.push_secret) = (leader.policy, leader.engines, leader.push_secret);
        http.catalog = publisher.catalog();
        (http.allow, http.awaited) = (allow, leader.awaited);
        let (server, server_stop) = (http.clone(), stop.clone());
        vital.spawn(async move {
            server.serve(http_listener, server_stop).await;
            Ok(())
        });

        let watch = stop
            .clone()
            .run_until_cancelled_owned(watch_store(store.clone(), free_bytes));
        vital.spawn(async move { watch.await.unwrap_or(Ok(())) });
        tokio::spawn(stop.clone().run_until_cancelled_owned(expire(
            store.clone(),
            executor.clone(),
            Duration::from_secs(flags.staging_expire_s),
            session.status(),
        )));
        tokio::spawn(
            stop.clone()
                .run_until_cancelled_owned(executor.clone().keep_within_limits()),
        );
        let scrubber = Scrubber {
            store: store.clone(),
            rate: flags.scrub_rate.fixed(),
            interval: flags.scrub_interval,
            sampler: Arc::default(),
            stop: stop.clone(),
        };
        tokio::spawn(scrubber.run());
        Ok(Self {
            node_id,
            data_address,
            http_address,
            store,
            executor,
            session: Some(session),
            http,
            stop,
            vital,
        })
    }

    /// The node's id.
    pub fn node_id(&self) -> &str {
        &self.node_id
    }

    /// The address on which the node listens for peers.
    pub fn data_address(&self) -> SocketAddr {
        self.data_address
    }

    /// The address on which the node serves HTTP.
    pub fn http_address(&self) -> SocketAddr {
        self.http_address
    }

    /// The store.
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// The session's state.
    pub fn status(&self) -> Option<watch::Receiver<Status>> {
        self.session.as_ref().map(Session::status)
    }

    /// Waits until an essential task exits unexpectedly, and returns the reason.
    pub async fn failed(&mut self) -> anyhow::Error {
        let session = async {
            match &mut self.session {
                Some(session) => session.ended().await,
                None => std::future::pending().await,
            }
        };
        let part = tokio::select! {
            () = session => return anyhow::anyhow!("the session's thread ended by itself; the log has the reason"),
            part = self.vital.join_next() => part,
        };
        match part {
            Some(Ok(Err(e))) => e,
            Some(Err(e)) => anyhow::anyhow!("a part of the node ended: {e}"),
            Some(Ok(Ok(()))) | None => anyhow::anyhow!("a part of the node ended by itself"),
        }
    }

    /// Calls [`Node::stop`] and drops the node. Dropping waits for the store's threads, without a timeout.
    pub async fn shutdown(mut self) {
        self.stop().await;
    }

    /// Reports not ready, ends the session, stops tasks, flushes journals and closes the ports. Each wait is bounded.
    pub async fn stop(&mut self) {
        tracing::info!(node = %self.node_id, "stopping");
        self.http.draining.store(true, Ordering::Relaxed);
        // End the session first, so that the master reassigns this node's work while its tasks stop.
        if let Some(session) = self.session.take()
            && tokio::time::timeout(SESSION_STOP_TIMEOUT, session.stop())
                .await
                .is_err()
        {
            tracing::warn!(
                "the session did not end within {} s: leaving it",
                SESSION_STOP_TIMEOUT.as_secs()
            );
        }
        self.stop.cancel();
        if tokio::time::timeout(STOP_TIMEOUT, self.executor.shutdown())
            .await
            .is_err()
        {
            tracing::warn!(
                "tasks did not stop within {} s: leaving them",
                STOP_TIMEOUT.as_secs()
            );
        }
        let store = self.store.clone();
        let flush = tokio::task::spawn_blocking(move || {
            for artifact in store.holdings().iter().filter_map(|h| store.find(&h.model)) {
                if let Err(error) = artifact.flush() {
                    tracing::warn!(model = %artifact.model(), %error, "not everything verified could be journaled");
                }
            }
        });
        let _ = tokio::time::timeout(STOP_TIMEOUT, flush).await;
        let ended = async { while self.vital.join_next().await.is_some() {} };
        if tokio::time::timeout(STOP_TIMEOUT, ended).await.is_err() {
            tracing::warn!(
                "the ports did not close within {} s: leaving them",
                STOP_TIMEOUT.as_secs()
            );
        }
        tracing::info!(node = %self.node_id, "stopped");
    }
}

/// Loads the stored policy and updates the links, both before any port serves a request.
async fn start_catalog(
    store: &Store,
    serving: &ServingArgs,
    own_addresses: Vec<String>,
    verifier: Option<Arc<Verifier>>,
    stop: &CancellationToken,
    vital: &mut JoinSet<anyhow::Result<()>>,
) -> anyhow::Result<(Leader, Arc<Publisher>)> {
    let (root, store, serving) = (store.root().to_owned(), store.clone(), serving.clone());
    let (policy, publisher) = tokio::task::spawn_blocking(move || {
        let admission = Admission {
            require_token: serving.require_token,
            anonymous: serving.anonymous,
            own_addresses,
        };
        let policy = Policy::load(store.root(), admission);
        (
            policy.clone(),
            Publisher::open(store, policy, serving.hub_cache, verifier),
        )
    })
    .await?;
    vital.spawn(until(stop.clone(), policy.persist(root)));
    vital.spawn(until(stop.clone(), publisher.clone().run()));
    Ok((
        Leader {
            policy,
            passed_over: publisher.passed_over.clone(),
            ..Leader::default()
        },
        publisher,
    ))
}

async fn until(stop: CancellationToken, part: impl Future<Output = ()>) -> anyhow::Result<()> {
    stop.run_until_cancelled(part).await;
    Ok(())
}

/// Starts the RDMA device monitor, even if there are no devices: one may be added later. Returns it if blocks may go by
/// RDMA, and what the masters are told.
async fn start_rdma(
    config: Option<mooncake_rdma::Config>,
    transport: Option<TransportChoice>,
    has_tls: bool,
) -> anyhow::Result<(Option<Arc<Rdma>>, Told)> {
    let Some(config) = config else {
        return Ok((None, Told::default()));
    };
    let started = tokio::task::spawn_blocking(move || Rdma::start(config));
    let rdma = started
        .await?
        .context("cannot start the thread that looks after RDMA devices")?;
    let report = rdma.report();
    // TLS does not cover RDMA, so only the operator can choose to send weights that way.
    if has_tls && transport.is_none() {
        if report.is_expected {
            tracing::warn!("{RDMA_OFF_UNDER_TLS}");
        }
        return Ok((None, Told::under_tls(report.is_expected)));
    }
    match report.hindrance() {
        None if has_tls => {
            tracing::warn!(rdma = %report, "blocks go by RDMA where they can, and TLS does not encrypt those")
        }
        None => tracing::info!(rdma = %report, "blocks go by RDMA to and from nodes that can"),
        Some(_) if transport == Some(TransportChoice::Rdma) => {
            anyhow::bail!(
                "--transport rdma, but RDMA cannot be used here: {report} (or give --transport auto)"
            )
        }
        Some(what) => tracing::info!(what, rdma = %report, "RDMA cannot be used here; blocks go over TCP"),
    }
    let told = Told::new(&rdma);
    Ok((Some(rdma), told))
}

/// The address at which others reach a listener. A wildcard IP is replaced by the advertised host.
fn reachable(listens: SocketAddr, advertise: &str) -> String {
    match advertise.rsplit_once(':') {
        Some((host, _)) if listens.ip().is_unspecified() => format!("{host}:{}", listens.port()),
        _ => listens.to_string(),
    }
}

async fn bind(flag: &str, address: SocketAddr) -> anyhow::Result<TcpListener> {
    TcpListener::bind(address).await.map_err(|e| {
        let advice = match e.kind() {
            std::io::ErrorKind::AddrInUse => {
                "another process listens there; stop it or give another port (0 takes a free one)"
            }
            std::io::ErrorKind::AddrNotAvailable => "this machine has no such address",
            std::io::ErrorKind::PermissionDenied => "ports below 1024 need privileges",
            _ => "check the address",
        };
        anyhow::anyhow!("cannot listen on {address} ({flag}): {e}; {advice}")
    })
}

/// Samples the free space for heartbeats, and frees idle buffers. Fails when the store is removed or replaced.
async fn watch_store(store: Store, free_bytes: Arc<AtomicU64>) -> anyhow::Result<()> {
    let mut was_short = false;
    loop {
        let disk = store.clone();
        let sample = move || {
            disk.trim_memory();
            disk.check_identity()?;
            // Nothing fits on a read-only store, so the leader should prefer any other.
            let available = disk
                .available_bytes()
                .map(|bytes| if disk.is_writable() { bytes } else { 0 });
            anyhow::Ok((available, disk.deficit_bytes()))
        };
        let (available, deficit_bytes) = tokio::task::spawn_blocking(sample).await??;
        if let Ok(available) = available {
            free_bytes.store(available, Ordering::Relaxed);
        }
        if deficit_bytes > 0 && !was_short {
            tracing::warn!(
                deficit_bytes,
                "the store is below --min-free or above --max-store-size; new models need space to be freed first"
            );
        }
        was_short = deficit_bytes > 0;
        tokio::time::sleep(WATCH_INTERVAL).await;
    }
}

async fn expire(store: Store, executor: Executor, max_age: Duration, mut status: watch::Receiver<Status>) {
    let interval = (max_age / 4).clamp(Duration::from_secs(1), EXPIRE_INTERVAL);
    loop {
        tokio::time::sleep(interval).await;
        if !stays_registered(&mut status, EXPIRE_AFTER_REGISTERED.min(max_age)).await {
            continue;
        }
        let (store, executor) = (store.clone(), executor.clone());
        // `expire_staging` logs what it removes.
        let _ =
            tokio::task::spawn_blocking(move || store.expire_staging(max_age, |model| executor.wants(model)))
                .await;
    }
}

/// Whether the node is registered and its session status stays unchanged for `time`.
async fn stays_registered(status: &mut watch::Receiver<Status>, time: Duration) -> bool {
    let registered = matches!(*status.borrow_and_update(), Status::Registered { .. });
    registered && tokio::time::timeout(time, status.changed()).await.is_err()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unspecified_address_is_shown_as_the_advertised_host() {
        for (listens, advertise, want) in [
            ("0.0.0.0:9300", "n1.example:50052", "n1.example:9300"),
            ("[::]:9300", "[fd00::1]:50052", "[fd00::1]:9300"),
            ("127.0.0.1:9300", "n1.example:50052", "127.0.0.1:9300"),
        ] {
            assert_eq!(reachable(listens.parse().unwrap(), advertise), want);
        }
    }

    #[tokio::test]
    async fn under_tls_only_the_operator_turns_rdma_on() {
        for (transport, has_tls, uses_rdma) in [
            (None, false, true),
            (None, true, false),
            (Some(TransportChoice::Auto), true, true),
        ] {
            // A device that is named counts as present.
            let flags = crate::config::Flags::read(["mooncake_client", "--rdma-device=card"]).unwrap();
            let (rdma, mut told) = start_rdma(flags.rdma.config(), transport, has_tls).await.unwrap();
            assert_eq!(rdma.is_some(), uses_rdma);
            assert_eq!(told.now().problems == [RDMA_OFF_UNDER_TLS], !uses_rdma);
        }
    }

    #[tokio::test]
    async fn a_taken_port_is_named_with_its_flag() {
        let taken = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let error = bind("--data-address", taken.local_addr().unwrap())
            .await
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("--data-address") && error.contains("another process"),
            "{error}"
        );
    }
}
