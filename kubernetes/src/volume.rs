//! The CSI driver. It keeps no state besides the mounts and their leases, and never starts a download: a call only waits
//! for what a pin stages anyway.

mod choice;
mod following;
mod mounts;
mod queue;

#[allow(unreachable_pub, reason = "generated code")]
mod csi {
    tonic::include_proto!("csi.v1");
}
#[allow(unreachable_pub, reason = "generated code")]
mod registration {
    tonic::include_proto!("pluginregistration");
}

use crate::{health::Health, pin};
use anyhow::Context;
use choice::{PinVolume, Wanted};
use csi::{Empty, identity_server::IdentityServer, node_server::NodeServer};
use following::Following;
use futures_util::{StreamExt, stream};
use kube::runtime::{WatchStreamExt, reflector::store::Writer, watcher};
use mooncake_proto::{catalog, names::NodeCatalog, text::escape};
use mooncake_runtime::task::spawn_blocking;
use mounts::{Mounts, Target};
use prometheus_client::metrics::{counter::Counter, gauge::Gauge};
use queue::MountQueue;
use registration::registration_server::RegistrationServer;
use std::{
    collections::HashMap,
    fs,
    io::{self, Read},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use tokio::{
    net::UnixListener,
    time::{Instant, sleep},
};
use tokio_stream::wrappers::UnixListenerStream;
use tonic::{Code, Request, Response, Status};

/// A volume's first call fails this soon, so that the pod gets an event that says what it waits for.
const FIRST_WAIT: Duration = Duration::from_secs(3);
/// Later calls last almost until the kubelet's timeout of 2 minutes, because each failure doubles the kubelet's pause
/// before the next call.
const LONG_WAIT: Duration = Duration::from_secs(110);
/// How long a waiting volume is remembered. This exceeds one call plus the kubelet's longest pause.
const WAITER_MEMORY: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(10);
/// How soon a volume that follows its Pin sees a new version.
const FOLLOW_INTERVAL: Duration = Duration::from_secs(1);
const API_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_CATALOG_BYTES: u64 = 32 << 20;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The name of the CSIDriver object
    #[arg(long, default_value = pin::GROUP)]
    driver: String,
    /// This Node's name
    #[arg(long, env = "NODE_NAME")]
    node: String,
    /// The client's --root
    #[arg(long, value_name = "DIR")]
    root: PathBuf,
    /// The kubelet's --root-dir
    #[arg(long, value_name = "DIR", default_value = "/var/lib/kubelet")]
    kubelet_dir: PathBuf,
}

struct Driver {
    client: kube::Client,
    args: Args,
    queue: MountQueue,
    /// The waiting volumes by lease id: when each last called, and the open file that tells the node's client which
    /// model it awaits.
    waiters: parking_lot::Mutex<HashMap<String, (Instant, Option<fs::File>)>>,
    health: Arc<Health>,
    mounted: Gauge,
    timeouts: Counter,
}

pub(crate) async fn run(
    client: kube::Client,
    args: Args,
    health: Arc<Health>,
    stop: impl Future<Output = ()>,
) -> anyhow::Result<()> {
    // The kubelet sends the escaped path as the HTTP/2 authority. That is valid only as the user part, before an @.
    let socket = args
        .kubelet_dir
        .join(format!("plugins_registry/{}@csi", args.driver));
    let _ = fs::remove_file(&socket);
    let listener = UnixListener::bind(&socket).with_context(|| format!("cannot listen on {socket:?}"))?;
    let driver = Arc::new(Driver {
        queue: MountQueue::new(Mounts {
            root: args.root.clone(),
            pods: args.kubelet_dir.join("pods"),
        }),
        waiters: Default::default(),
        mounted: health.metric("volumes_mounted", "Volumes that are mounted on this node"),
        timeouts: health.metric(
            "volume_timeouts",
            "Requests of the kubelet that ended before their model could be mounted",
        ),
        health,
        client,
        args,
    });
    let server = tonic::transport::Server::builder()
        .add_service(RegistrationServer::from_arc(driver.clone()))
        .add_service(IdentityServer::from_arc(driver.clone()))
        .add_service(NodeServer::from_arc(driver.clone()))
        .serve_with_incoming(UnixListenerStream::new(listener));
    let result = tokio::select! {
        result = server => result.context("cannot serve the kubelet"),
        () = driver.maintain() => Ok(()),
        () = driver.follow() => Ok(()),
        () = stop => Ok(()),
    };
    let _ = fs::remove_file(&socket);
    result
}

impl Driver {
    /// Periodically checks the mounts and leases. The driver counts as alive even if the store hangs. A restart would
    /// not help, and it could unmount nothing meanwhile.
    async fn maintain(&self) {
        loop {
            let mut check = std::pin::pin!(self.queue.run(Mounts::maintain));
            let result = loop {
                self.health.beat();
                match tokio::time::timeout(MAINTENANCE_INTERVAL, &mut check).await {
                    Ok(result) => break result,
                    Err(_) => tracing::warn!(
                        "the store does not respond, so nothing can be mounted. Check its drive"
                    ),
                }
            };
            match result {
                Ok(mounted) => _ = self.mounted.set(mounted),
                Err(error) => tracing::warn!(%error, "cannot check the mounts and their leases"),
            }
            self.waiters
                .lock()
                .retain(|_, (called, _)| called.elapsed() < WAITER_MEMORY);
            sleep(MAINTENANCE_INTERVAL).await;
        }
    }

    async fn follow(&self) {
        let mut was_failing = false;
        loop {
            let result = self.advance_all().await;
            if let Some(error) = result.as_ref().err().filter(|_| !was_failing) {
                tracing::warn!("cannot give a volume its Pin's new version: {error:#}");
            }
            was_failing = result.is_err();
            sleep(FOLLOW_INTERVAL).await;
        }
    }

    async fn advance_all(&self) -> anyhow::Result<()> {
        let (volumes, root) = (self.queue.run(Mounts::following).await?, self.args.root.clone());
        if volumes.is_empty() {
            return Ok(());
        }
        let catalog = spawn_blocking(move || read_catalog(&root)).await??;
        let mut result = Ok(());
        for volume in volumes {
            result = result.and(self.advance(volume, &catalog).await);
        }
        result
    }

    /// Moves a following volume to the node's linked version. The Pin is read only when that link has moved, and the
    /// version is then chosen as for a new volume.
    async fn advance(&self, volume: Following, catalog: &NodeCatalog) -> anyhow::Result<()> {
        let Following {
            target,
            namespace,
            name,
            catalog: own,
        } = volume;
        let Some((current, cluster_name)) = own
            .versions
            .first()
            .and_then(|own| Some((own, own.pins.first()?.clone())))
        else {
            return Ok(());
        };
        // Update the reload gate before the version, or an engine would reload without waiting.
        let gate = catalog.reload_gate(&cluster_name).cloned();
        if gate.as_ref() != own.reload_gate(&cluster_name) {
            let target = target.clone();
            self.queue
                .run(move |mounts| mounts.set_reload_gate(&target, gate))
                .await?;
        }
        let version = match catalog.pin(&cluster_name) {
            Some(linked) if linked.model != current.model => {
                let api = pin::api(&self.client, &namespace);
                let object = tokio::time::timeout(API_TIMEOUT, api.get_opt(&name)).await??;
                PinVolume::following(namespace, name)
                    .choose(object.as_ref(), &self.args.driver, catalog)
                    .ok()
            }
            linked => linked.filter(|linked| linked.intact != current.intact),
        };
        if let Some(version) = version.cloned() {
            tracing::info!(model = %version.model, volume = target.id(), "updating a volume");
            self.queue
                .run(move |mounts| mounts.advance(&target, &cluster_name, &version))
                .await?;
        }
        Ok(())
    }

    /// Waits for the volume's version, and mounts it. An error says what the volume still waits for.
    async fn mount_when_ready(
        &self,
        target: &Target,
        wanted: &Wanted,
        patience: Duration,
    ) -> Result<(), String> {
        let watch = |namespace, config| {
            watcher(pin::api(&self.client, namespace), config)
                .default_backoff()
                .boxed()
        };
        let mut updates = match wanted {
            Wanted::Model(_) => stream::pending().boxed(),
            Wanted::Pin(volume) => {
                let only_this = watcher::Config::default().fields(&format!("metadata.name={}", volume.name));
                watch(&volume.namespace, only_this)
            }
            Wanted::Reference(volume) => watch(&volume.namespace, watcher::Config::default()),
        };
        let (started, mut watched) = (Instant::now(), Writer::<pin::Pin>::new(pin::resource()));
        let mut unlisted = Some("the Kubernetes API has not responded".to_owned());
        loop {
            let root = self.args.root.clone();
            let catalog = spawn_blocking(move || read_catalog(&root))
                .await
                .map_err(|error| error.to_string())?;
            let catalog =
                catalog.map_err(|error| format!("waiting for this node's client to start: {error}"));
            let mut pins = watched.as_reader().state();
            pins.sort_by(|a, b| a.metadata.name.cmp(&b.metadata.name));
            let (driver, first) = (&self.args.driver, pins.first().map(Arc::as_ref));
            let chosen =
                catalog
                    .as_ref()
                    .map_err(String::clone)
                    .and_then(|catalog| match (wanted, &unlisted) {
                        (Wanted::Model(name), _) => choice::of_model(name, catalog),
                        (Wanted::Pin(volume), Some(why)) => {
                            Err(format!("cannot read Pin {}: {why}", volume.name))
                        }
                        (Wanted::Reference(_), Some(why)) => Err(format!("cannot read the Pins: {why}")),
                        (Wanted::Pin(volume), None) => volume.choose(first, driver, catalog),
                        (Wanted::Reference(volume), None) => {
                            volume.choose(pins.iter().map(Arc::as_ref), driver, catalog)
                        }
                    });
            let reason = match chosen {
                Err(reason) => reason,
                Ok(version) => {
                    let (model, lease) = (&version.model, &target.lease);
                    let followed = match (wanted, first) {
                        (Wanted::Pin(volume), Some(pin)) if volume.follows => Some((
                            volume.namespace.clone(),
                            volume.name.clone(),
                            pin::cluster_name(pin),
                        )),
                        _ => None,
                    };
                    let (target, version) = (target.clone(), version.clone());
                    let mount = move |mounts: &Mounts| match &followed {
                        Some((namespace, name, pin)) => {
                            mounts.mount_following(&target, (namespace, name), pin, &version)
                        }
                        None => mounts.mount(&target, &version.path),
                    };
                    match self.queue.run(mount).await {
                        Ok(()) => {
                            tracing::info!(%model, lease, elapsed_ms = started.elapsed().as_millis(), "mounted");
                            return Ok(());
                        }
                        Err(error) => format!("cannot mount {model}: {error}"),
                    }
                }
            };
            if started.elapsed() >= patience {
                self.timeouts.inc();
                return Err(reason);
            }
            tokio::select! {
                Some(update) = updates.next() => match update {
                    Ok(event) => {
                        watched.apply_watcher_event(&event);
                        unlisted.take_if(|_| matches!(event, watcher::Event::InitDone));
                    }
                    // After the first complete listing, a watch error must not invalidate the cache, because a resumed
                    // watch does not resend unchanged objects.
                    Err(error) => unlisted = unlisted.and(Some(error.to_string())),
                },
                () = sleep(POLL_INTERVAL) => {}
            }
        }
    }
}

fn read_catalog(root: &Path) -> io::Result<NodeCatalog> {
    let mut bytes = Vec::new();
    fs::File::open(root.join(catalog::FILE))?
        .take(MAX_CATALOG_BYTES)
        .read_to_end(&mut bytes)?;
    Ok(serde_json::from_slice(&bytes)?)
}

type Reply<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl csi::node_server::Node for Driver {
    async fn node_get_info(&self, _: Request<Empty>) -> Reply<csi::NodeInfo> {
        let node_id = self.args.node.clone();
        Ok(Response::new(csi::NodeInfo { node_id }))
    }

    async fn node_get_capabilities(&self, _: Request<Empty>) -> Reply<Empty> {
        Ok(Response::new(Empty {}))
    }

    async fn node_publish_volume(&self, request: Request<csi::Publish>) -> Reply<Empty> {
        let request = request.into_inner();
        let target = self
            .queue
            .mounts
            .target(&request.target_path)
            .map_err(Status::invalid_argument)?;
        let probe = target.clone();
        let (is_new, is_mounted) = self
            .queue
            .run(move |_| Ok((probe.create()?, probe.is_mounted()?)))
            .await?;
        // A restarted kubelet publishes its volumes again. They stay as they are, even if their Pin has gone.
        if is_mounted {
            return Ok(Response::new(Empty {}));
        }
        // Return a final error code only if this call has created the mount point. The kubelet then deletes the mount
        // point and its own record of the volume, so the pod can be deleted without delay. If the mount point is left
        // from an interrupted call, return `Unavailable`, because a restarted kubelet needs that record to clean up the
        // pod.
        let fail =
            |code, reason: &str| Status::new(if is_new { code } else { Code::Unavailable }, escape(reason));
        let wanted = Wanted::parse(request.volume_context, self.client.default_namespace());
        let wanted = wanted.map_err(|why| fail(Code::InvalidArgument, &why))?;
        if !request.readonly {
            let reason = "models are read-only. Set readOnly: true in the volume's csi section";
            return Err(fail(Code::InvalidArgument, reason));
        }
        let announcement = match &wanted {
            Wanted::Model(name) => {
                let name = name.clone();
                self.queue
                    .run(move |mounts| mooncake_model_files::awaited::announce(&mounts.root, &name))
                    .await
                    .ok()
            }
            // For these volumes, the controller tells the masters what the pod waits for.
            Wanted::Pin(_) | Wanted::Reference(_) => None,
        };
        let earlier_call = self
            .waiters
            .lock()
            .insert(target.lease.clone(), (Instant::now(), announcement));
        let patience = earlier_call.map_or(FIRST_WAIT, |_| LONG_WAIT);
        let result = self.mount_when_ready(&target, &wanted, patience).await;
        result.map_err(|reason| fail(Code::FailedPrecondition, &reason))?;
        self.waiters.lock().remove(&target.lease);
        Ok(Response::new(Empty {}))
    }

    async fn node_unpublish_volume(&self, request: Request<csi::Unpublish>) -> Reply<Empty> {
        let target = self
            .queue
            .mounts
            .target(&request.get_ref().target_path)
            .map_err(Status::invalid_argument)?;
        let lease = target.lease.clone();
        let result = self.queue.unmount(target).await;
        result.map_err(|error| Status::internal(format!("cannot unmount the model: {error}")))?;
        tracing::info!(lease, "unmounted");
        Ok(Response::new(Empty {}))
    }
}

#[tonic::async_trait]
impl csi::identity_server::Identity for Driver {
    async fn get_plugin_info(&self, _: Request<Empty>) -> Reply<csi::PluginInfo> {
        Ok(Response::new(csi::PluginInfo {
            name: self.args.driver.clone(),
            vendor_version: env!("CARGO_PKG_VERSION").into(),
        }))
    }

    async fn get_plugin_capabilities(&self, _: Request<Empty>) -> Reply<Empty> {
        Ok(Response::new(Empty {}))
    }

    async fn probe(&self, _: Request<Empty>) -> Reply<Empty> {
        Ok(Response::new(Empty {}))
    }
}

#[tonic::async_trait]
impl registration::registration_server::Registration for Driver {
    async fn get_info(&self, _: Request<registration::Empty>) -> Reply<registration::Info> {
        Ok(Response::new(registration::Info {
            r#type: "CSIPlugin".into(),
            name: self.args.driver.clone(),
            supported_versions: vec!["1.0.0".into()],
        }))
    }

    async fn notify_registration_status(
        &self,
        outcome: Request<registration::Outcome>,
    ) -> Reply<registration::Empty> {
        self.health.set_ready(outcome.get_ref().plugin_registered);
        match outcome.get_ref() {
            outcome if outcome.plugin_registered => tracing::info!("registered with the kubelet"),
            outcome => tracing::warn!(
                error = outcome.error,
                "the kubelet refused the driver, and will retry"
            ),
        }
        Ok(Response::new(registration::Empty {}))
    }
}
