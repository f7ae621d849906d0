//! A cluster of masters in this process, with real consensus, real disks and loopback ports.

use anyhow::{Context as _, Result};
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::{HeaderMap, Method, Request};
use hyper_util::{
    client::legacy::{Client, connect::HttpConnector},
    rt::TokioExecutor,
};
use mooncake_master::{
    config::MemberAddress,
    config::{Options, SchedulerConfig},
    consensus::{Consensus, Handle, Options as ConsensusOptions, Timers},
    context::MasterContext,
    serving::Serving,
};
use mooncake_testing::eventually;
use serde_json::Value;
use std::{collections::BTreeMap, net::TcpListener, sync::Arc, time::Duration};
use tempfile::TempDir;

/// The timeout of each wait. No awaited event takes this long, even on a busy machine.
pub const PATIENCE: Duration = Duration::from_secs(60);
pub const JOBS: &str = "/api/v1/model-distribution/jobs";

pub struct TestMaster {
    pub http: String,
    pub rpc: String,
    pub handle: Handle,
    pub context: Arc<MasterContext>,
    consensus: Option<Consensus>,
    serving: Option<Serving>,
}

impl TestMaster {
    /// Closes the HTTP port and the node sessions. The master keeps its role in Raft.
    pub async fn stop_serving(&mut self) {
        if let Some(serving) = self.serving.take() {
            serving.stop().await;
        }
    }

    /// Reopens the HTTP port with other options, as after a restart. Node sessions are not served.
    pub async fn serve_again(&mut self, options: Options) -> Result<()> {
        self.stop_serving().await;
        self.context = MasterContext::new(self.handle.clone(), options);
        let http = TcpListener::bind(&self.http)?;
        self.serving = Some(Serving::start(
            self.context.clone(),
            http,
            tokio_stream::pending(),
        )?);
        Ok(())
    }

    /// Stops the master abruptly, without transferring leadership.
    pub async fn kill(&mut self) {
        self.serving = None;
        if let Some(consensus) = self.consensus.take() {
            consensus.shutdown().await.expect("the store closes");
        }
    }
}

pub struct TestCluster {
    pub masters: Vec<TestMaster>,
    client: Client<HttpConnector, Full<Bytes>>,
    _dirs: Vec<TempDir>,
}

/// Options whose timeouts are short enough for tests, and long enough for a busy machine.
pub fn options() -> Options {
    Options {
        heartbeat_interval: Duration::from_millis(500),
        // The nodes of these tests send no heartbeats.
        session_timeout: Duration::from_secs(300),
        suspect_after: Duration::from_millis(300),
        // The grace period is long enough for a test to see a node as suspected before it is down.
        scheduler: SchedulerConfig {
            grace_ms: 5000,
            reconnect_window_ms: 500,
            ..SchedulerConfig::default()
        },
        // How long requests are held during an election. A longer election fails the test.
        hold: Duration::from_secs(50),
        ..Options::default()
    }
}

fn port() -> (TcpListener, String) {
    let address = mooncake_testing::reserve_port();
    (
        TcpListener::bind(address).expect("it is reserved"),
        address.to_string(),
    )
}

#[derive(Debug)]
pub struct Answer {
    pub status: u16,
    pub headers: HeaderMap,
    pub body: Value,
    pub text: String,
}

impl Answer {
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    pub fn pointers(&self) -> Vec<(String, String)> {
        let field = |e: &Value, name: &str| e[name].as_str().unwrap_or_default().to_owned();
        let errors = self.body["errors"].as_array().cloned().unwrap_or_default();
        errors
            .iter()
            .map(|e| (field(e, "pointer"), field(e, "code")))
            .collect()
    }
}

impl TestCluster {
    pub async fn start(size: u64) -> Result<Self> {
        Self::start_with(size, options()).await
    }

    pub async fn start_with(size: u64, options: Options) -> Result<Self> {
        let ports: Vec<_> = (1..=size).map(|id| (id, port(), port())).collect();
        let initial_cluster: BTreeMap<_, _> = ports
            .iter()
            .map(|(id, (_, rpc), (_, http))| {
                (
                    *id,
                    MemberAddress {
                        rpc: rpc.clone(),
                        http: http.clone(),
                    },
                )
            })
            .collect();
        let mut masters = Vec::new();
        let mut dirs = Vec::new();
        for (id, (rpc_listener, rpc), (http_listener, http)) in ports {
            let dir = tempfile::tempdir()?;
            let consensus_options = ConsensusOptions {
                address: initial_cluster[&id].clone(),
                cluster_id: "api-tests".into(),
                node_id: id,
                data_dir: dir.path().to_owned(),
                secret: None,
                // Long timers, so that a machine that stalls for seconds starts no election.
                timers: Timers {
                    heartbeat_ms: 200,
                    election_min_ms: 1500,
                    election_max_ms: 3000,
                },
                snapshot_every: 10_000,
                snapshot_keep: 1_000,
                initial_cluster: initial_cluster.clone(),
                bootstrap: true,
            };
            crate::exit::without_destructors();
            let (consensus, sessions) = Consensus::start(consensus_options, rpc_listener).await?;
            let handle = consensus.handle();
            let context = MasterContext::new(handle.clone(), options.clone());
            let serving = Serving::start(context.clone(), http_listener, sessions)?;
            masters.push(TestMaster {
                http,
                rpc,
                handle,
                context,
                consensus: Some(consensus),
                serving: Some(serving),
            });
            dirs.push(dir);
        }
        // Disable pooling, or a request after a restart could reuse a connection that the old server has just closed.
        let client = Client::builder(TokioExecutor::new())
            .pool_max_idle_per_host(0)
            .build_http();
        let cluster = Self {
            masters,
            client,
            _dirs: dirs,
        };
        for at in 0..cluster.masters.len() {
            cluster.until(at, "/readyz", |a| a.status == 200).await?;
        }
        Ok(cluster)
    }

    /// The index of the leader among the masters.
    pub async fn leader(&self) -> Result<usize> {
        tokio::time::timeout(PATIENCE, async {
            loop {
                let serving =
                    |m: &TestMaster| m.consensus.is_some() && m.handle.leadership().borrow().is_serving;
                if let Some(at) = self.masters.iter().position(serving) {
                    return at;
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        })
        .await
        .context("no leader")
    }

    pub async fn a_follower(&self) -> Result<usize> {
        let leader = self.leader().await?;
        Ok((leader + 1) % self.masters.len())
    }

    pub async fn send(
        &self,
        master: usize,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: impl Into<Bytes>,
    ) -> Result<Answer> {
        let mut request = Request::builder()
            .method(method)
            .uri(format!("http://{}{path}", self.masters[master].http));
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let sent = self.client.request(request.body(Full::new(body.into()))?);
        let response = tokio::time::timeout(PATIENCE, sent)
            .await
            .with_context(|| format!("no answer to {path}"))??;
        let (head, body) = response.into_parts();
        let bytes = body.collect().await?.to_bytes();
        let text = String::from_utf8_lossy(&bytes).into_owned();
        let body = serde_json::from_slice(&bytes).unwrap_or(Value::Null);
        Ok(Answer {
            status: head.status.as_u16(),
            headers: head.headers,
            body,
            text,
        })
    }

    pub async fn get(&self, master: usize, path: &str) -> Result<Answer> {
        self.send(master, Method::GET, path, &[], Bytes::new()).await
    }

    pub async fn post(&self, master: usize, path: &str, body: &Value) -> Result<Answer> {
        let headers = [("content-type", "application/json")];
        self.send(master, Method::POST, path, &headers, body.to_string())
            .await
    }

    /// Polls `path` until `wanted` accepts the response.
    pub async fn until(&self, master: usize, path: &str, wanted: impl Fn(&Answer) -> bool) -> Result<Answer> {
        let mut last = String::new();
        let waited = eventually("the response is as wanted", async || {
            let answer = self.get(master, path).await?;
            last = format!("{}: {}", answer.status, answer.text);
            Ok(Some(answer).filter(&wanted))
        })
        .await;
        waited.with_context(|| format!("{path} of master {master} is {last}"))
    }

    pub async fn node_status(&self, master: usize, node: &str, status: &str) -> Result<Answer> {
        self.until(master, &format!("/api/v1/nodes/{node}"), |a| {
            a.body["status"] == status
        })
        .await
    }

    pub async fn job_status(&self, master: usize, job: &str, status: &str) -> Result<Answer> {
        self.until(master, &format!("{JOBS}/{job}"), |a| a.body["status"] == status)
            .await
    }
}

/// The example job request in `proto/tests/data/rfc_example.json`.
pub fn rfc_example() -> Value {
    serde_json::from_str(include_str!("../../../proto/tests/data/rfc_example.json"))
        .expect("the RFC's example is JSON")
}

/// The example request with another job id and model id.
pub fn example(job: &str, model: &str) -> Value {
    let mut body = rfc_example();
    body["job_id"] = job.into();
    body["model"]["model_id"] = model.into();
    body["manifest"]["model_id"] = model.into();
    body
}
