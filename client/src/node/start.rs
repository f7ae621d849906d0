//! Starts the node's subsystems, each after those that it depends on.

use super::{Node, mover::Mover, tasks::Tasks, upkeep};
use crate::{
    access_log::AccessLog,
    catalog::Publisher,
    config::{NodeConfig, TransportChoice},
    executor::Executor,
    http::Http,
    hub::Hub,
    metrics,
    policy::{Admission, Policy},
    rate::Rate,
    resources::Resources,
    revocations::Revocations,
    scrub::Scrubber,
    session::{Facts, Leader, Session, SessionConfig},
    signatures::Verifier,
    source::{self, SourceConfig},
    store::Store,
    swarm::{Compression, Swarm, SwarmConfig},
    transfers,
    transport::{
        rdma::Fabric,
        status::{RDMA_OFF_UNDER_TLS, TransportStatus},
    },
};
use anyhow::Context;
use mooncake_proto::{
    hello::{FEATURE_RDMA, HelloConfig},
    pb::session as pb,
};
use mooncake_rdma::Rdma;
use mooncake_runtime::task::spawn_blocking;
use mooncake_tls::Identity;
use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64},
    },
    time::Duration,
};
use tokio::net::TcpListener;

/// The software name and version sent in handshakes.
const SOFTWARE: &str = concat!("mooncake_client ", env!("CARGO_PKG_VERSION"));

impl Node {
    /// Starts all subsystems. An error names the flag or directory that caused it.
    pub async fn new(config: NodeConfig) -> anyhow::Result<Self> {
        let access_log = AccessLog::open(config.flags.access_log.as_deref()).map_err(anyhow::Error::msg)?;
        // Bind the ports first, so that a second client on the same ports fails before it touches the store.
        let data_listener = bind("--data-address", config.data_listen).await?;
        let http_listener = bind("--http-address", config.http_listen).await?;
        let hub_listener = match config.hub_listen {
            Some(address) => Some(bind("--hub-address", address).await?),
            None => None,
        };
        let (data_address, http_address) = (data_listener.local_addr()?, http_listener.local_addr()?);
        let mut startup = Startup::open(config, data_address, http_address, access_log).await?;

        let peers = startup.start_swarm(data_listener).await?;
        let (leader, publisher) = startup.start_catalog().await?;
        startup.tasks.spawn(
            "location",
            peers.swarm.clone().follow_location(leader.policy.clone()),
        );
        let executor = startup.start_executor(&peers.swarm, &publisher, &leader.policy);
        if let Some(listener) = hub_listener {
            startup
                .start_hub(listener, &leader, &publisher, &executor)
                .await?;
        }
        let session = startup.start_session(&peers, &executor, &leader)?;
        let metrics = metrics::Sources {
            store: startup.store.clone(),
            reports: executor.reports().clone(),
            status: session.status(),
            round_trips: session.round_trips(),
            swarm: peers.swarm,
            rdma: peers.rdma,
        };
        let draining = startup.start_http(http_listener, metrics, leader, &publisher);
        startup.start_upkeep(&executor, &session);
        Ok(Self {
            node_id: startup.node_id,
            data_address,
            http_address,
            store: startup.store,
            executor,
            session: Some(session),
            draining,
            tasks: startup.tasks,
        })
    }
}

/// The inputs that several subsystems share.
struct Startup {
    config: NodeConfig,
    node_id: String,
    /// The data port's address for peers.
    advertise: String,
    /// The HTTP port's address for other machines.
    advertise_http: String,
    access_log: AccessLog,
    resources: Arc<Resources>,
    store: Store,
    revocations: Revocations,
    sources: Arc<source::Shared>,
    inboxes: source::push::Inboxes,
    /// The limit on downloads from peers and sources together.
    download: Arc<Rate>,
    /// The store's free space, which `upkeep::watch_store` samples and heartbeats report.
    free_bytes: Arc<AtomicU64>,
    tasks: Tasks,
}

/// The node's means of exchanging blocks with peers.
struct Peers {
    hello: Arc<HelloConfig>,
    swarm: Swarm,
    rdma: Option<Arc<Fabric>>,
    transports: TransportStatus,
}

impl Startup {
    /// Determines the node's id, and opens the store.
    async fn open(
        config: NodeConfig,
        data_address: SocketAddr,
        http_address: SocketAddr,
        access_log: AccessLog,
    ) -> anyhow::Result<Self> {
        let advertise = config
            .advertise
            .clone()
            .map_or_else(|| data_address.to_string(), |a| a.0);
        let node_id = config
            .node_id
            .clone()
            .map_or_else(|| advertise.clone(), |id| id.0);
        if let Some(tls) = config.tls() {
            tls.watch(Identity::Node(node_id.clone()))
                .map_err(anyhow::Error::msg)?;
        }
        log_limits(&config);
        let resources = Resources::new(config.limits);
        let open = {
            let (store_options, resources) = (config.store(), resources.clone());
            move || Store::new(store_options, resources).inspect(Store::wait_for_rereads)
        };
        let store = spawn_blocking(open)
            .await?
            .with_context(|| format!("cannot use --root {}", config.flags.root.display()))?;
        tracing::info!(
            node = %node_id, store_id = %store.store_id(), root = %store.root().display(),
            data = %data_address, advertised = %advertise, http = %http_address, "node starts"
        );
        if config.allow.is_empty() {
            tracing::info!("no --allow-source: this node reads no source, it only receives from other nodes");
        }
        let (root, tls) = (store.root().to_owned(), config.tls().cloned());
        let revocations = spawn_blocking(move || Revocations::load(&root, tls)).await?;
        Ok(Self {
            node_id,
            revocations,
            advertise_http: reachable(http_address, &advertise),
            advertise,
            access_log,
            sources: source::Shared::new(&resources),
            inboxes: Default::default(),
            resources,
            store,
            download: Arc::new(Rate::new(config.flags.download_limit)),
            free_bytes: Arc::default(),
            tasks: Tasks::default(),
            config,
        })
    }

    async fn start_swarm(&mut self, listener: TcpListener) -> anyhow::Result<Peers> {
        let (config, flags) = (&self.config, &self.config.flags);
        let (devices, transports) =
            start_rdma(flags.rdma.config(), flags.rdma.transport, config.tls().is_some()).await?;
        // A missing library cannot appear before a restart, so do not advertise RDMA to other nodes.
        let rdma = devices
            .filter(|rdma| rdma.report().hindrance() != Some("library"))
            .map(Fabric::new);
        let hello = Arc::new(HelloConfig {
            cluster_id: flags.cluster_id.clone(),
            secret: config.secret.clone(),
            node_id: self.node_id.clone(),
            instance_id: self.store.store_id().to_owned(),
            software: SOFTWARE.to_owned(),
            features: if rdma.is_some() { FEATURE_RDMA } else { 0 },
        });
        let swarm_config = SwarmConfig {
            upload: flags.upload_limit,
            download: self.download.clone(),
            rack: config.labels.get("rack").cloned(),
            ..SwarmConfig::within(&config.limits, flags.max_uploads.fixed())
        };
        let swarm = Swarm::start(
            self.store.clone(),
            hello.clone(),
            swarm_config,
            rdma.clone(),
            flags.compression,
            self.resources.clone(),
        );
        let (server, stop) = (swarm.clone(), self.tasks.stop.clone());
        let revocations = self.revocations.clone();
        self.tasks
            .spawn("revoked keys", revocations.persist(self.store.root().into()));
        self.tasks.spawn_draining("data port", async move {
            stop.run_until_cancelled(revocations.wait_until_usable()).await;
            server.serve(listener, stop).await;
        });
        Ok(Peers {
            hello,
            swarm,
            rdma,
            transports,
        })
    }

    /// Loads the stored policy and updates the links, both before an HTTP port serves a request.
    async fn start_catalog(&mut self) -> anyhow::Result<(Leader, Arc<Publisher>)> {
        let (config, serving) = (&self.config, &self.config.flags.serving);
        let admission = Admission {
            require_token: serving.require_token,
            anonymous: serving.anonymous,
            own_addresses: config.own_addresses.clone(),
        };
        let (store, hub_cache) = (self.store.clone(), serving.hub_cache);
        let verifier = Verifier::new(config.allow.trust().clone(), &config.limits);
        let (policy, publisher) = spawn_blocking(move || {
            let policy = Policy::load(store.root(), admission);
            (
                policy.clone(),
                Publisher::open(store, policy, hub_cache, verifier),
            )
        })
        .await?;
        let scheme = if config.tls().is_some() { "https" } else { "http" };
        let http_url = format!("{scheme}://{}", self.advertise_http);
        let leader = Leader {
            policy,
            revocations: self.revocations.clone(),
            pulls: Default::default(),
            engines: Default::default(),
            awaited: Default::default(),
            passed_over: publisher.passed_over.clone(),
            unconfirmed_links: publisher.unconfirmed_links.clone(),
            push_url: config.allow.push_url(http_url).unwrap_or_default(),
            push_secret: rand::random::<[u8; 32]>().to_vec().into(),
        };
        let root = self.store.root();
        self.tasks.spawn("policy", leader.policy.persist(root.into()));
        self.tasks.spawn("catalog", publisher.clone().run());
        self.tasks
            .spawn("engines", leader.engines.clone().run(root.into()));
        self.tasks
            .spawn("awaited models", leader.awaited.clone().run(root.into()));
        Ok((leader, publisher))
    }

    async fn start_hub(
        &mut self,
        listener: TcpListener,
        leader: &Leader,
        publisher: &Arc<Publisher>,
        executor: &Executor,
    ) -> anyhow::Result<()> {
        tracing::info!(address = %listener.local_addr()?, "serving the hub endpoint");
        let (store, publisher, leader) = (self.store.clone(), publisher.clone(), leader.clone());
        let (pull_through, access_log) = (
            self.config.flags.serving.hub_pull_through,
            self.access_log.clone(),
        );
        let reports = executor.reports().clone();
        let open = move || Hub::new(store, publisher, leader, reports, pull_through, access_log);
        let hub = spawn_blocking(open).await?;
        self.tasks
            .spawn("hub endpoint", hub.serve(listener, self.config.tls().cloned()));
        Ok(())
    }

    fn start_executor(&mut self, swarm: &Swarm, publisher: &Arc<Publisher>, policy: &Policy) -> Executor {
        for key in self.config.allow.trust().keys() {
            tracing::info!(%key, "staging only models that a trusted key has signed");
        }
        let mover = Arc::new(Mover {
            sources: self.sources.clone(),
            inboxes: self.inboxes.clone(),
            swarm: swarm.clone(),
            allow: self.config.allow.clone(),
            source_config: SourceConfig {
                download: self.download.clone(),
                ..SourceConfig::default()
            },
        });
        let executor = Executor::start(
            self.store.clone(),
            mover,
            Arc::default(),
            Some(publisher.clone()),
            self.download.clone(),
        );
        let transfers = transfers::publish(
            self.store.root().into(),
            executor.reports().clone(),
            policy.clone(),
        );
        self.tasks.spawn("transfer status", transfers);
        executor
    }

    fn start_session(&self, peers: &Peers, executor: &Executor, leader: &Leader) -> anyhow::Result<Session> {
        let (config, flags) = (&self.config, &self.config.flags);
        let register = pb::Register {
            node_id: self.node_id.clone(),
            store_id: self.store.store_id().to_owned(),
            http_address: self.advertise_http.clone(),
            data_address: self.advertise.clone(),
            labels: config.labels.clone().into_iter().collect(),
            max_transfers: flags.max_transfers.unwrap_or(0),
            process_id: uuid::Uuid::new_v4().to_string(),
            requires_signatures: config.allow.trust().is_required(),
            compresses: flags.compression != Compression::Off,
            version: mooncake_runtime::version().to_owned(),
            upload_limit: flags.upload_limit.map_or(0, |limit| limit.0),
            never_evicts: !flags.evict,
            enforces_revocations: config.tls().is_some_and(|tls| tls.is_required()),
            verifies_new_formats: true,
            ..Default::default()
        };
        let session_config = SessionConfig {
            masters: config.masters.clone(),
            hello: peers.hello.clone(),
            register,
            free_bytes: self.free_bytes.clone(),
        };
        let facts = Facts {
            store: self.store.clone(),
            reports: executor.reports().clone(),
            transports: peers.transports.clone(),
        };
        Session::spawn(session_config, facts, executor.clone(), leader.clone())
            .context("cannot start the session's thread")
    }

    /// Starts the HTTP port. Returns the flag that makes it report the node as not ready.
    fn start_http(
        &mut self,
        listener: TcpListener,
        metrics: metrics::Sources,
        leader: Leader,
        publisher: &Publisher,
    ) -> Arc<AtomicBool> {
        let draining = Arc::<AtomicBool>::default();
        let http = Http {
            node_id: self.node_id.clone(),
            store: self.store.clone(),
            metrics,
            draining: draining.clone(),
            limits: Arc::new(crate::http::Limits::new(&self.resources.limits)),
            tls: self.config.tls().cloned(),
            policy: leader.policy,
            catalog: publisher.catalog(),
            allow: Arc::new(self.config.allow.clone()),
            access_log: self.access_log.clone(),
            engines: leader.engines,
            awaited: leader.awaited,
            push_secret: leader.push_secret,
            inboxes: self.inboxes.clone(),
        };
        let server = http.serve(listener, self.tasks.stop.clone());
        self.tasks.spawn_draining("HTTP port", server);
        draining
    }

    fn start_upkeep(&mut self, executor: &Executor, session: &Session) {
        let (store, flags, tasks) = (&self.store, &self.config.flags, &mut self.tasks);
        tasks.spawn_fallible(
            "store watch",
            upkeep::watch_store(store.clone(), self.free_bytes.clone()),
        );
        let max_age = Duration::from_secs(flags.staging_expire_s);
        tasks.spawn(
            "staging expiry",
            upkeep::expire(store.clone(), executor.clone(), max_age, session.status()),
        );
        tasks.spawn("eviction", executor.clone().keep_within_limits());
        tasks.spawn("usage", executor.clone().keep_sampling_usage());
        let scrubber = Scrubber {
            store: store.clone(),
            rate: flags.scrub_rate.fixed(),
            interval: flags.scrub_interval,
            sampler: Arc::default(),
            stop: tasks.stop.clone(),
        };
        tasks.spawn("scrub", scrubber.run());
    }
}

fn log_limits(config: &NodeConfig) {
    let limits = &config.limits;
    tracing::info!(
        bytes = config.memory_budget.bytes(),
        window_bytes = limits.window_bytes,
        compression_bytes = limits.coding_bytes,
        source_connections = limits.source_connections,
        cores = limits.cores,
        streams = limits.scale,
        hashers = limits.hashers(),
        codec_cores = limits.codec_cores(),
        writers = limits.writers,
        unjournaled_bytes = limits.unjournaled_bytes,
        upload_slots = limits.upload_slots,
        additional_connections = limits.lanes,
        accepted_connections = limits.accepted_lanes,
        open_files = limits.open_files,
        direct_io = ?config.flags.direct_io,
        "memory budget"
    );
    if let Some(bytes) = limits.budget_for_cores() {
        let (cores, mib) = (limits.cores, bytes >> 20);
        tracing::info!(
            "the memory budget limits transfers. To use all {cores} cores, raise --memory-budget to {mib}MiB"
        );
    }
}

/// Starts the RDMA device monitor, even if there are no devices, because one may be added later. Returns the monitor if
/// blocks may use RDMA, and the status to report to the masters.
async fn start_rdma(
    config: Option<mooncake_rdma::Config>,
    transport: Option<TransportChoice>,
    has_tls: bool,
) -> anyhow::Result<(Option<Arc<Rdma>>, TransportStatus)> {
    let Some(config) = config else {
        return Ok((None, TransportStatus::default()));
    };
    let started = spawn_blocking(move || Rdma::start(config));
    let rdma = started
        .await?
        .context("cannot start the thread that monitors RDMA devices")?;
    let report = rdma.report();
    // TLS does not cover RDMA, so only the operator can choose to send weights that way.
    if has_tls && transport.is_none() {
        if report.is_expected {
            tracing::warn!("{RDMA_OFF_UNDER_TLS}");
        }
        return Ok((None, TransportStatus::under_tls(report.is_expected)));
    }
    match report.hindrance() {
        None if has_tls => {
            tracing::warn!(
                rdma = %report,
                "using RDMA with peers that support it; TLS does not encrypt blocks sent by RDMA"
            )
        }
        None => tracing::info!(rdma = %report, "using RDMA with peers that support it"),
        Some(_) if transport == Some(TransportChoice::Rdma) => {
            anyhow::bail!(
                "--transport rdma, but RDMA cannot be used here: {report} (or give --transport auto)"
            )
        }
        Some(what) => tracing::info!(what, rdma = %report, "RDMA cannot be used here; blocks go over TCP"),
    }
    let status = TransportStatus::new(&rdma);
    Ok((Some(rdma), status))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcard_listen_address_is_replaced_by_the_advertised_host() {
        for (listens, advertise, want) in [
            ("0.0.0.0:9300", "n1.example:50052", "n1.example:9300"),
            ("[::]:9300", "[fd00::1]:50052", "[fd00::1]:9300"),
            ("127.0.0.1:9300", "n1.example:50052", "127.0.0.1:9300"),
        ] {
            assert_eq!(reachable(listens.parse().unwrap(), advertise), want);
        }
    }

    #[tokio::test]
    async fn rdma_is_off_under_tls_unless_the_transport_flag_enables_it() {
        for (transport, has_tls, uses_rdma) in [
            (None, false, true),
            (None, true, false),
            (Some(TransportChoice::Auto), true, true),
        ] {
            // A device named with `--rdma-device` counts as present.
            let flags = crate::config::Flags::read(["mooncake_client", "--rdma-device=card"]).unwrap();
            let (rdma, mut status) = start_rdma(flags.rdma.config(), transport, has_tls).await.unwrap();
            assert_eq!(rdma.is_some(), uses_rdma);
            assert_eq!(status.now().problems == [RDMA_OFF_UNDER_TLS], !uses_rdma);
        }
    }

    #[tokio::test]
    async fn error_for_a_port_in_use_names_its_flag() {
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
