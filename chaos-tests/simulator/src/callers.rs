//! The simulated API callers: the soak test's job workload behind a load balancer, callers that check pins and tokens,
//! and an operator.

use crate::{
    cluster::{CALLERS, HTTP_PORT, NODES, RPC_PORT, SECRET, Setup, url},
    liveness::Probes,
    network::{Host, ip},
    node,
    scheduling::{RANKED, UNRELIABLE},
    timeline,
};
use anyhow::Result;
use futures_util::future::join_all;
use mooncake_testbed::{
    Model,
    history::History,
    workload::{Endpoint, Library, Scene, Template, Workload, WorkloadOptions},
};
use rand::seq::{IndexedRandom, SliceRandom};
use reqwest::{Method, header::AUTHORIZATION};
use serde_json::{Value, json};
use std::{path::Path, sync::Arc, time::Duration};
use tokio::{
    net::{TcpListener, TcpStream},
    time::sleep,
};

const MODELS: usize = 8;
const PAUSE: Duration = Duration::from_secs(2);
/// The request timeout. It is short, so that a frozen master does not keep a caller from trying the other masters.
const TIMEOUT: Duration = Duration::from_secs(3);

/// An HTTP client of the masters. Its connections belong to the process that uses it.
#[derive(Clone)]
pub struct Api {
    pub http: reqwest::Client,
    pub setup: Setup,
    pub probes: Arc<Probes>,
}

impl Api {
    pub fn new(setup: Setup, probes: Arc<Probes>) -> Result<Self> {
        let headers = [(AUTHORIZATION, format!("Bearer {SECRET}").parse()?)];
        let http = reqwest::Client::builder()
            .no_proxy()
            .tls_certs_only([])
            .connect_timeout(TIMEOUT);
        Ok(Self {
            http: http.default_headers(headers.into_iter().collect()).build()?,
            setup,
            probes,
        })
    }

    fn request(&self, method: Method, host: Host, path: &str) -> reqwest::RequestBuilder {
        self.http
            .request(method, format!("{}/api/v1/{path}", url(host)))
            .timeout(TIMEOUT)
    }

    /// A random ready master.
    fn pick(&self) -> Option<Host> {
        let ready = Vec::from_iter(
            self.setup
                .master_hosts()
                .filter(|host| self.probes.is_ready(*host)),
        );
        ready.choose(&mut rand::rng()).copied()
    }

    /// Sends a write once, and returns the response if it was acknowledged.
    pub async fn write(&self, method: Method, path: &str, body: Option<Value>) -> Option<Value> {
        let request = self.request(method, self.pick()?, path);
        let response = body
            .iter()
            .fold(request, reqwest::RequestBuilder::json)
            .send()
            .await
            .ok()?;
        let (status, body) = (response.status(), response.json().await.ok()?);
        if matches!(status.as_u16(), 400 | 401 | 500) {
            timeline::fail("answers", format!("{path}: {body}"));
        }
        tracing::debug!(path, %status, %body);
        status.is_success().then_some(body)
    }

    /// The status and body from each master that responds.
    async fn read_all(&self, path: &str, token: &str) -> Vec<(Host, u16, Value)> {
        let reads = self.setup.master_hosts().map(|host| async move {
            let response = self
                .request(Method::GET, host, path)
                .bearer_auth(token)
                .send()
                .await
                .ok()?;
            Some((host, response.status().as_u16(), response.json().await.ok()?))
        });
        join_all(reads).await.into_iter().flatten().collect()
    }

    /// The leader's view of the cluster, through a master or the load balancer. `Null` if that fails.
    pub async fn status(self, host: Host) -> Value {
        let status = async {
            self.request(Method::GET, host, "cluster/members")
                .send()
                .await?
                .json()
                .await
        };
        status.await.unwrap_or_default()
    }

    pub async fn backup(self) -> Result<Vec<u8>> {
        let response = self
            .request(Method::GET, CALLERS, "cluster/snapshot")
            .send()
            .await?;
        Ok(response.error_for_status()?.bytes().await?.into())
    }

    /// Sends every master a write whose log entry fills a packet.
    pub async fn write_large(self) {
        let models = Vec::from_iter(
            (0..16).map(|number| format!("{number:0>width$}", width = crate::faults::MTU / 15)),
        );
        let token =
            json!({"name": format!("large-{}", rand::random::<u32>()), "role": "read", "models": models});
        let write = |host| {
            self.request(Method::POST, host, "tokens")
                .json(&token)
                .timeout(PAUSE / 4)
                .send()
        };
        for response in join_all(self.setup.master_hosts().map(write))
            .await
            .into_iter()
            .flatten()
        {
            if matches!(response.status().as_u16(), 400 | 422) {
                timeline::fail("answers", response.text().await.unwrap_or_default());
            }
        }
    }

    /// Replaces master `old` with the master on the spare host. Retries each step until it succeeds.
    pub async fn replace(self, old: Host) -> Result<()> {
        let new = self.setup.spare();
        let address = self.setup.address(new, RPC_PORT);
        for (step, body) in [
            ("add", json!({"rpc_address": address})),
            ("promote", json!({"id": new})),
            ("remove", json!({"id": old})),
        ] {
            while self
                .write(Method::POST, &format!("cluster/{step}"), Some(body.clone()))
                .await
                .is_none()
            {
                sleep(PAUSE / 4).await;
            }
        }
        Ok(())
    }
}

pub async fn run(api: Api, seed: u64, history: Arc<History>) -> Result<()> {
    let model = |number| {
        let id = format!("m-{number}");
        Template::of(
            &Model::create(Path::new(&id), &id, &[("weights.bin", node::MODEL_BYTES)])?,
            &format!("http://source/{id}"),
        )
    };
    let masters = api.setup.master_hosts();
    let endpoints = [(CALLERS, "lb".into())]
        .into_iter()
        .chain(masters.clone().map(|host| (host, format!("m{host}"))));
    let scene = Scene {
        endpoints: endpoints
            .map(|(host, name)| Endpoint { name, url: url(host) })
            .collect(),
        rpc_addresses: masters
            .clone()
            .map(|host| format!("{}:{RPC_PORT}", ip(host)))
            .collect(),
        secret: Some(SECRET.into()),
        nodes: NODES.map(node::id).collect(),
        library: Arc::new(Library {
            models: (0..MODELS).map(model).collect::<Result<_>>()?,
        }),
        http: api.http.clone(),
    };
    let options = WorkloadOptions {
        seed,
        callers: 3,
        max_pause: PAUSE / 2,
        write_every: PAUSE / 2,
        observe_every: PAUSE,
    };
    let _workload = Workload::start(&scene, &options, &history)?;
    tokio::spawn(share_downloads(api.clone(), scene.library.clone()));
    tokio::spawn(compete_for_slots(api.clone(), scene.library.clone()));
    tokio::spawn(crate::engines::operate(
        api.clone(),
        json!(scene.library.models[1].manifest()),
    ));
    tokio::spawn(update_pin(api.clone(), scene.library));
    tokio::spawn(rotate_tokens(api.clone()));
    balance(api).await
}

/// Runs a TCP load balancer that closes its connections to a master that is not ready. Also starts the probes of the
/// balancer and of each master.
pub async fn balance(api: Api) -> Result<()> {
    for host in api.setup.master_hosts().chain([CALLERS]) {
        tokio::spawn(api.probes.clone().run(api.http.clone(), host));
    }
    let listener = TcpListener::bind((ip(CALLERS), HTTP_PORT)).await?;
    loop {
        let (mut caller, _) = listener.accept().await?;
        let (Some(host), probes) = (api.pick(), api.probes.clone()) else {
            continue;
        };
        tokio::spawn(async move {
            let relay = async {
                tokio::io::copy_bidirectional(
                    &mut caller,
                    &mut TcpStream::connect((ip(host), HTTP_PORT)).await?,
                )
                .await
            };
            let unready = async {
                while probes.is_ready(host) {
                    sleep(PAUSE / 4).await;
                }
            };
            tokio::select! {
                _ = relay => {}
                () = unready => {}
            }
        });
    }
}

/// Creates a job for the model version `name`, with a download URL on `host`. `changes` overrides fields of the
/// request.
async fn distribute(
    api: &Api,
    library: &Library,
    (name, host): (&str, &str),
    number: usize,
    mut changes: Value,
) {
    let id = format!("{name}-{number}");
    let mut job = library.models[0].request(&id, "", &[], 3);
    for part in ["model", "manifest"] {
        job[part]["model_id"] = json!(name);
    }
    job["manifest"]["files"][0]["download_url"] = json!(format!("http://{host}/{id}"));
    for (field, value) in changes.as_object_mut().expect("an object") {
        job[field] = value.take();
    }
    // The nodes may not have registered yet, so a refused request is not an error.
    if let Some(master) = api.pick() {
        let request = api.request(Method::POST, master, "model-distribution/jobs");
        let _ = request.json(&job).send().await;
    }
}

/// Requests each new model version in three jobs with different source URLs. Only the last URL is sure to work.
async fn share_downloads(api: Api, library: Arc<Library>) {
    let nodes = Vec::from_iter(NODES.map(node::id));
    for version in 0..u64::MAX {
        sleep(4 * PAUSE).await;
        let [first, second] = [(); 2].map(|()| *UNRELIABLE.choose(&mut rand::rng()).expect("not empty"));
        for (number, (host, deadline_s)) in [first, second, ("source", 0)].into_iter().enumerate() {
            let changes = json!({
                "seed_node_id": nodes[rand::random_range(..2usize)],
                "target_nodes": nodes,
                "priority": -5,
                "policy": {"deadline_s": (deadline_s > 0).then_some(deadline_s)},
            });
            distribute(
                &api,
                &library,
                (&format!("shared-{version}"), host),
                number,
                changes,
            )
            .await;
        }
    }
}

/// Repeatedly gives a node two downloads: a long one at the lowest priority, and one at the highest priority whose
/// source has an outage.
async fn compete_for_slots(api: Api, library: Arc<Library>) {
    for round in 0..u64::MAX {
        sleep(6 * PAUSE).await;
        let node = node::id(rand::random_range(NODES));
        let mut jobs = [("long", -10), ("hiccup", 10)];
        jobs.shuffle(&mut rand::rng());
        for (host, priority) in jobs {
            let changes = json!({
                "seed_node_id": node,
                "target_nodes": [node],
                "priority": priority,
                "policy": {"deadline_s": 30},
            });
            distribute(
                &api,
                &library,
                (&format!("{RANKED}{round}-{host}"), host),
                0,
                changes,
            )
            .await;
        }
    }
}

/// Updates a pin repeatedly, and checks that it behaves like a compare-and-set register: no read is older than an
/// earlier response, and each generation has one value.
async fn update_pin(api: Api, library: Arc<Library>) {
    let state = |pin: &Value| {
        let wanted = &pin[if pin["pending"].is_null() {
            "current"
        } else {
            "pending"
        }];
        (
            pin["generation"].as_u64().unwrap_or(0),
            wanted["model_ref"]["model_id"].as_str().map(String::from),
        )
    };
    let mut latest = (0, None);
    // Skip the last model, which is reserved for the workload's fake node (the ghost).
    for model in library.models[1..MODELS - 1].iter().cycle() {
        sleep(PAUSE).await;
        let settings =
            json!({"selector": {node::LABEL.0: node::LABEL.1}, "priority": rand::random_range(-10..=10)});
        let request = json!({"name": "chat", "settings": settings, "manifest": model.manifest(), "if_generation": latest.0});
        if let Some(pin) = api.write(Method::POST, "pins", Some(request)).await {
            let written = state(pin.get("pin").unwrap_or(&pin));
            if written.0 < latest.0 || written.1.as_ref() != Some(&model.id) {
                timeline::fail(
                    "linear",
                    format!(
                        "updating the pin from {latest:?} to {} gave {written:?}",
                        model.id
                    ),
                );
            }
            latest = written;
            let version = json!({"model_ref": pin.get("pin").unwrap_or(&pin)["current"]["model_ref"], "nodes": [node::id(rand::random_range(NODES))]});
            api.write(
                Method::POST,
                "pins/chat/use",
                Some(json!({"versions": [version]})),
            )
            .await;
        }
        let before = latest.clone();
        for (host, status, pin) in api.read_all("pins/chat", SECRET).await {
            let read = state(&pin);
            if matches!(status, 200 | 404) && read.0 <= before.0 && read != before {
                timeline::fail(
                    "linear",
                    format!("master {host} shows the pin as {read:?} after {before:?}"),
                );
            }
            latest = latest.max(read);
        }
    }
}

/// Creates and revokes tokens. Checks that every master accepts a token once its creation is acknowledged, and that
/// none accepts it after its revocation.
async fn rotate_tokens(api: Api) {
    for number in 0..u64::MAX {
        sleep(PAUSE).await;
        let name = format!("token-{number}");
        let Some(created) = api
            .write(
                Method::POST,
                "tokens",
                Some(json!({"name": name, "role": "read"})),
            )
            .await
        else {
            continue;
        };
        let token = created["token"].as_str().expect("a new token has a secret");
        let forbid = |responses: Vec<(Host, u16, Value)>, wrong| {
            if let Some((host, ..)) = responses.iter().find(|(_, status, _)| *status == wrong) {
                timeline::fail(
                    "linear",
                    format!("master {host} wrongly responded to {name} with {wrong}"),
                );
            }
        };
        forbid(api.read_all("nodes", token).await, 401);
        sleep(PAUSE).await;
        if api
            .write(Method::DELETE, &format!("tokens/{name}"), None)
            .await
            .is_some()
        {
            forbid(api.read_all("nodes", token).await, 200);
        }
    }
}
