//! The controller. Each round compares the masters' nodes and pins with the cached Node and Pin objects, and asks for the
//! work that would remove the differences. It keeps nothing that a successor needs.

mod credentials;
mod election;
mod nodes;
mod pin_plan;
mod pin_status;
mod pins;
mod sources;
mod tasks;
mod uses;

use crate::{health::Health, pin, secrets};
use election::Election;
use futures_util::{FutureExt, StreamExt, TryStreamExt};
use k8s_openapi::api::core::v1::{Node, ObjectReference, Pod};
use kube::{
    Api, Client, Resource,
    api::ApiResource,
    runtime::{
        WatchStreamExt,
        events::{Event, EventType, Recorder, Reporter},
        reflector::{Store, store::Writer},
        watcher,
    },
};
use mooncake_api_client::{Client as Masters, Credentials};
use mooncake_proto::{api::Fleet, text::escape};
use mooncake_runtime::pacing::Pacing;
use prometheus_client::metrics::gauge::Gauge;
use serde::de::DeserializeOwned;
use std::{fmt::Debug, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep, timeout};
use url::Url;

/// The pause between two rounds of reconciliation.
const PACING: Pacing = Pacing {
    factor: 10,
    min: Duration::from_millis(500),
    max: Duration::from_secs(2),
};
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest message. The API server refuses an event whose message exceeds 1,024 bytes.
const MAX_MESSAGE_BYTES: usize = 1000;
const API_PORT: u16 = 9003;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The Helm release. The names of the Lease and of the generated Secrets start with it
    #[arg(long)]
    release: String,
    /// This process's name in the election
    #[arg(long, env = "POD_NAME")]
    identity: String,
    /// Handle the Pins that name this driver. It is also the prefix of Node labels
    #[arg(long, default_value = pin::GROUP)]
    driver: String,
    /// A master; repeatable
    #[arg(long = "master", value_name = "ID=HOST", required = true, value_parser = parse_master)]
    masters: Vec<(u64, String)>,
    /// Let a namespace use sources with this prefix; repeatable. NAMESPACE may end with *
    #[arg(long = "allow-source", value_name = "NAMESPACE=PREFIX")]
    sources: Vec<sources::Rule>,
    /// The Node label that becomes a node's rack
    #[arg(long, value_name = "KEY", default_value = nodes::ZONE_LABEL)]
    rack_label: String,
    /// A Secret with ca.crt; repeatable. The first that exists is used
    #[arg(long = "ca-secret", value_name = "NAME", required = true)]
    ca_secrets: Vec<String>,
    /// A Secret with a token; repeatable. The first that exists is used
    #[arg(long = "token-secret", value_name = "NAME", required = true)]
    token_secrets: Vec<String>,
    /// Create these Secrets, and renew the certificates
    #[arg(long, value_enum, value_name = "KIND")]
    generate: Vec<credentials::Kind>,
    /// Further names in the masters' certificates
    #[arg(long, value_name = "HOST,...", value_delimiter = ',')]
    api_hosts: Vec<String>,
    /// Names in the nodes' certificate
    #[arg(long, value_name = "HOST,...", value_delimiter = ',')]
    hub_hosts: Vec<String>,
}

fn parse_master(text: &str) -> Result<(u64, String), String> {
    let parsed = text
        .split_once('=')
        .and_then(|(id, host)| Some((id.parse().ok()?, host.into())));
    parsed.ok_or_else(|| "expected ID=HOST".into())
}

/// What the controller's tasks need, other than the connection to the masters.
#[derive(Clone)]
struct Context {
    client: Client,
    args: Arc<Args>,
}

/// The controller's metrics. A standby reports zeros.
struct Metrics {
    leader: Gauge,
    masters_reachable: Gauge,
    unready_pins: Gauge,
}

pub(crate) async fn run(
    client: Client,
    args: Args,
    health: Arc<Health>,
    stop: impl Future<Output = ()>,
) -> anyhow::Result<()> {
    let lease = format!("{}-controller", args.release);
    let metrics = Metrics {
        leader: health.metric("controller_leader", "1 while this process holds the lease"),
        masters_reachable: health.metric(
            "controller_masters_reachable",
            "1 while the leading controller can read the masters' state",
        ),
        unready_pins: health.metric(
            "controller_unready_pins",
            "Pin objects whose condition Ready is not true",
        ),
    };
    let mut election = Election::new(client.clone(), lease, args.identity.clone(), health);
    let ctx = Context {
        args: Arc::new(args),
        client,
    };
    let terms = async {
        loop {
            let since = election.win().await;
            tracing::info!("leading");
            metrics.leader.set(1);
            tokio::select! {
                biased;
                () = election.keep(since) => tracing::warn!("lost the lease; standing by"),
                () = credentials::maintain(&ctx.client, &ctx.args) => {}
                () = lead(&ctx, &metrics) => {}
            }
            for gauge in [&metrics.leader, &metrics.masters_reachable, &metrics.unready_pins] {
                gauge.set(0);
            }
        }
    };
    tokio::select! {
        () = terms => {}
        () = stop => {}
    }
    election.resign().await;
    Ok(())
}

/// Runs the controller's rounds while this process is the leader. Dropping the future cancels all work.
async fn lead(ctx: &Context, metrics: &Metrics) {
    let (client, driver) = (&ctx.client, &ctx.args.driver);
    let (pins, watch_pins) = cache(client, pin::resource(), "", |_: &pin::Pin| true);
    let (nodes, watch_nodes) = cache(client, ApiResource::erase::<Node>(&()), "", |_: &nodes::Node| {
        true
    });
    let has_volume = |pod: &uses::Pod| uses::volumes(pod, driver).next().is_some();
    let (pods, watch_pods) = cache(
        client,
        ApiResource::erase::<Pod>(&()),
        uses::POD_FIELDS,
        has_volume,
    );
    let rounds = async {
        // An object that is missing from an incomplete cache would look deleted.
        if pins.wait_until_ready().await.is_err() || nodes.wait_until_ready().await.is_err() {
            return;
        }
        let (mut pin_work, mut node_work) = (pins::Work::new(ctx), nodes::Work::new(ctx));
        let mut use_work = uses::Work::new();
        let (mut connection, mut logged) = (None, None);
        loop {
            let started = Instant::now();
            // Read in this order, so that a Pin's status is no newer than the masters' pin, and the list of Nodes is no
            // older than the masters' nodes.
            let mut pins = pins.state();
            let polled = poll(ctx, connection.take()).await;
            let nodes = nodes.state();
            pins.retain(|pin| pin::driver(pin) == ctx.args.driver);
            metrics.masters_reachable.set(polled.is_ok().into());
            metrics
                .unready_pins
                .set(pins.iter().filter(|pin| !pin::is_ready(pin)).count() as i64);
            match polled {
                Ok((masters, fleet)) => {
                    pin_work.round(&masters, &fleet, &pins, &nodes);
                    node_work.round(&masters, &fleet, &pins, &nodes);
                    // Listing a large cluster's pods must not delay the rest.
                    if let Some(Ok(())) = pods.wait_until_ready().now_or_never() {
                        use_work.round(&masters, &fleet, &pins, &pods.state(), driver);
                    }
                    if logged.replace(String::new()) != Some(String::new()) {
                        tracing::info!(
                            nodes = fleet.nodes.len(),
                            pins = fleet.pins.len(),
                            "in contact with the masters"
                        );
                    }
                    connection = Some(masters);
                }
                Err(error) => {
                    let error = message(&format!("{error:#}"));
                    pin_work.round_without_masters(&pins, &error);
                    if logged.replace(error.clone()).as_ref() != Some(&error) {
                        tracing::warn!("cannot read the masters' state: {error}");
                    }
                }
            }
            sleep(PACING.pause_after(started.elapsed())).await;
        }
    };
    tokio::select! {
        () = rounds => {}
        () = watch_pins => {}
        () = watch_nodes => {}
        () = watch_pods => {}
    }
}

/// Returns a cache of the objects that match the field selector and `is_relevant`, and a future that keeps it up to
/// date. The result of `is_relevant` must never change for one object.
fn cache<K>(
    client: &Client,
    kind: ApiResource,
    fields: &str,
    is_relevant: impl Fn(&K) -> bool,
) -> (Store<K>, impl Future<Output = ()>)
where
    K: Resource<DynamicType = ApiResource> + Clone + Debug + DeserializeOwned + Send + Sync + 'static,
{
    let api = Api::<K>::all_with(client.clone(), &kind);
    let (name, writer) = (kind.plural.clone(), Writer::new(kind));
    let store = writer.as_reader();
    let events = watcher(api, watcher::Config::default().fields(fields)).default_backoff();
    let events = events.try_filter(move |event| {
        std::future::ready(match event {
            watcher::Event::Apply(object) | watcher::Event::InitApply(object) => is_relevant(object),
            _ => true,
        })
    });
    let events = events.modify(|object| object.meta_mut().managed_fields = None);
    let follow = events.reflect(writer).for_each(move |event| {
        if let Err(error) = event {
            tracing::warn!("cannot watch {name}: {error}");
        }
        std::future::ready(())
    });
    (store, follow)
}

/// Reads the fleet from the masters. Without a connection it reads the Secrets first, so a new authority or token is
/// picked up after a failure.
async fn poll(ctx: &Context, connection: Option<Arc<Masters>>) -> anyhow::Result<(Arc<Masters>, Fleet)> {
    let masters = match connection {
        Some(masters) => masters,
        None => Arc::new(timeout(REQUEST_TIMEOUT, connect(ctx)).await??),
    };
    let fleet = masters.fleet().await?;
    Ok((masters, fleet))
}

async fn connect(Context { client, args }: &Context) -> anyhow::Result<Masters> {
    let read = async |names: &[String], key: &str| {
        secrets::first(client, names, key, |secret| {
            secrets::text(secret, key).map(str::to_owned)
        })
        .await
    };
    let (authorities, token) = (
        read(&args.ca_secrets, "ca.crt").await?,
        read(&args.token_secrets, "token").await?,
    );
    let urls = args
        .masters
        .iter()
        .map(|(_, host)| Url::parse(&format!("https://{host}:{API_PORT}")));
    let urls = urls.collect::<Result<Vec<_>, _>>()?;
    Ok(Masters::new(
        &urls,
        REQUEST_TIMEOUT,
        &Credentials::new(&authorities, &token)?,
    )?)
}

impl Context {
    /// Publishes a Kubernetes event. This is best effort: a namespace that is being deleted, or whose quota is used up,
    /// takes no events.
    async fn event(&self, about: &ObjectReference, kind: EventType, reason: &str, text: &str) {
        let event = Event {
            type_: kind,
            reason: reason.into(),
            note: Some(message(text)),
            action: "Reconcile".into(),
            secondary: None,
        };
        let reporter = Reporter {
            controller: format!("{}/controller", self.args.driver),
            instance: Some(self.args.identity.clone()),
        };
        // A shared recorder would merge events of one reason, and keep only the first one's text.
        let recorder = Recorder::new(self.client.clone(), reporter);
        if let Err(error) = recorder.publish(&event, about).await {
            tracing::warn!(about = about.name, reason, "cannot record an event: {error}");
        }
    }
}

/// Formats text as one line of bounded length, for a condition or an event.
fn message(text: &str) -> String {
    let mut line = escape(&Vec::from_iter(text.split_whitespace()).join(" ")).into_owned();
    if let Some((end, _)) = line.char_indices().find(|(at, _)| *at >= MAX_MESSAGE_BYTES) {
        line.replace_range(end.., "...");
    }
    line
}
