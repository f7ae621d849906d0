//! A cluster of real processes, on loopback or at the addresses and namespaces of a [`Layout`], such as the testbed's.

mod clients;
mod members;
mod observe;
mod security;

pub use observe::term;
pub use security::Security;

use crate::{
    process::{Process, binary_path},
    testbed::Namespace,
};
use anyhow::{Context, Result, bail, ensure};
use mooncake_api_client::{Client, Credentials};
use mooncake_testing::Deadline;
use reqwest::{StatusCode, Url};
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};
use tokio::sync::{Semaphore, SemaphorePermit};

/// How long a cluster may take to form, or to have a leader again, on a busy 2-core machine.
pub const READY_DEADLINE: Duration = Duration::from_secs(120);
const POLL: Duration = Duration::from_millis(20);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(90);
/// The path of the jobs, for requests that cannot use [`Cluster::api`].
pub const JOBS_PATH: &str = "/api/v1/model-distribution/jobs";
/// The name of the master's binary in the target directory.
pub const MASTER: &str = "mooncake_master";
/// The message that a master logs after installing the leader's snapshot (`master/src/consensus/service.rs`).
pub const SNAPSHOT_INSTALLED: &str = "installed the received snapshot";
/// The message that a master logs when a node has not returned within the grace period.
pub const NODE_DOWN: &str = "node down node=";

/// The size and configuration of a cluster.
#[derive(Clone, Debug)]
pub struct ClusterOptions {
    /// Number of masters, all voters.
    pub masters: usize,
    /// Number of clients.
    pub clients: usize,
    /// The source prefixes that clients may read, which they get as `--allow-source`.
    pub allow_sources: Vec<String>,
    /// The Raft timers of every master: the heartbeat interval, and the minimum and maximum random part of the election
    /// timeout. `None` selects the defaults.
    pub raft_timers_ms: Option<[u64; 3]>,
    /// Further arguments of every master.
    pub master_args: Vec<String>,
    /// The binary in the target directory that master `i` runs, if it is not [`MASTER`].
    pub master_programs: Vec<&'static str>,
    /// Further arguments of every client.
    pub client_args: Vec<String>,
    /// Content of the cluster secret file, if there is to be one.
    pub secret: Option<String>,
    /// The store directory of client `i`, if it is outside the cluster's own directory.
    pub client_roots: Vec<Option<PathBuf>>,
    /// Node id of client `i`, if not its data address.
    pub node_ids: Vec<String>,
}

impl Default for ClusterOptions {
    fn default() -> Self {
        Self {
            masters: 3,
            clients: 3,
            allow_sources: Vec::new(),
            raft_timers_ms: None,
            master_args: Vec::new(),
            master_programs: Vec::new(),
            client_args: Vec::new(),
            secret: None,
            client_roots: Vec::new(),
            node_ids: Vec::new(),
        }
    }
}

impl ClusterOptions {
    /// Options with long election timeouts, so that a machine stall of seconds causes no election. Use them for tests
    /// that are not about elections.
    pub fn calm() -> Self {
        Self {
            raft_timers_ms: Some([200, 1500, 3000]),
            ..Self::default()
        }
    }

    /// `raft_timers_ms` as arguments of a master.
    pub fn timer_args(&self) -> Vec<String> {
        let flags = ["--heartbeat-ms", "--election-min-ms", "--election-max-ms"];
        let timers = self.raft_timers_ms.into_iter().flatten();
        let args = flags.iter().zip(timers);
        args.flat_map(|(flag, ms)| [flag.to_string(), ms.to_string()])
            .collect()
    }
}

/// The addresses, network namespace and directory of one process.
#[derive(Clone, Debug)]
pub struct Seat {
    /// RPC address of a master, data address of a client.
    pub address: String,
    /// HTTP address.
    pub http: String,
    /// The process's network namespace, if it differs from this program's.
    pub namespace: Option<Namespace>,
    /// The data directory of a master, or the store directory of a client.
    pub directory: PathBuf,
}

/// The addresses and directories of all processes in a cluster.
#[derive(Clone, Debug)]
pub struct Layout {
    /// The directory for the logs and the cluster secret.
    pub dir: PathBuf,
    /// The masters. Master `i` gets Raft id `i + 1`, until [`Cluster::renew_master`] replaces it.
    pub masters: Vec<Seat>,
    /// The clients.
    pub clients: Vec<Seat>,
}

/// Masters and clients; everything stops on drop.
pub struct Cluster {
    /// The masters.
    pub masters: Vec<Process>,
    /// The Raft id of each master. It is `i + 1` until [`Cluster::renew_master`] replaces that master.
    pub ids: Vec<u64>,
    /// The masters that were removed or replaced, with their Raft ids. They are kept so that their logs can be read.
    pub retired: Vec<(u64, Process)>,
    /// The clients.
    pub clients: Vec<Process>,
    /// Node ids of the clients.
    pub nodes: Vec<String>,
    /// Where client `i` keeps its models.
    pub roots: Vec<PathBuf>,
    /// The data directory of each master.
    pub data_dirs: Vec<PathBuf>,
    /// HTTP base URL of each master.
    pub endpoints: Vec<String>,
    /// RPC address of each master.
    pub rpc_addresses: Vec<String>,
    /// HTTP base URL of each client.
    pub client_endpoints: Vec<String>,
    /// The HTTP client for requests to masters and clients.
    pub http: reqwest::Client,
    dir: PathBuf,
    security: Option<Security>,
    /// The temporary directory of a cluster on loopback, which is removed on drop.
    _temporary: Option<tempfile::TempDir>,
    /// Whether to print the end of every log on drop. The test runner shows that output only if the test failed.
    tells_on_drop: bool,
    /// This cluster's permit of [`RUNNING`], which is released on drop.
    _turn: Option<SemaphorePermit<'static>>,
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if self.tells_on_drop {
            eprintln!("{}", self.log_tails());
        }
    }
}

/// Each cluster and testbed holds one permit, and [`Cluster::turn`] all of them. The number of test threads decides how
/// many run concurrently.
static RUNNING: Semaphore = Semaphore::const_new(MAX_RUNNING as usize);
const MAX_RUNNING: u32 = 1024;

/// Does nothing, because clusters can always run concurrently.
pub fn allow_side_by_side(_clusters: usize) {}

impl Cluster {
    /// Starts everything and waits until every master is ready and every node is up.
    pub async fn start(options: ClusterOptions) -> Result<Self> {
        let turn = Self::shared_turn().await?;
        let mut cluster = Self::prepare(&options)?;
        cluster._turn = Some(turn);
        cluster.tells_on_drop = true;
        cluster.start_all().await?;
        Ok(cluster)
    }

    /// Waits until this program's other clusters and testbeds are gone, and blocks new ones while the permit is held.
    /// Clusters that were only prepared are not affected.
    pub async fn turn() -> Result<SemaphorePermit<'static>> {
        Ok(RUNNING.acquire_many(MAX_RUNNING).await?)
    }

    pub(crate) async fn shared_turn() -> Result<SemaphorePermit<'static>> {
        Ok(RUNNING.acquire().await?)
    }

    /// Starts every process and waits until every master is ready and every node is up.
    pub async fn start_all(&mut self) -> Result<()> {
        for process in self.masters.iter_mut().chain(&mut self.clients) {
            process.start()?;
        }
        self.wait_ready().await
    }

    /// Chooses directories, loopback ports and arguments, without starting anything.
    pub fn prepare(options: &ClusterOptions) -> Result<Self> {
        let dir = tempfile::Builder::new().prefix("mooncake-test-").tempdir()?;
        // The masters break ties by node id, so tests rely on ids that sort as the clients do.
        let mut addresses = BTreeSet::from_iter((0..options.masters + options.clients).map(|_| loopback()));
        let mut seat = |directory: PathBuf| Seat {
            address: addresses.pop_first().expect("one for each process"),
            http: loopback(),
            namespace: None,
            directory,
        };
        let masters = (0..options.masters)
            .map(|i| seat(dir.path().join(format!("master-{}", i + 1))))
            .collect();
        let clients = (0..options.clients)
            .map(|i| {
                let given = options.client_roots.get(i).cloned().flatten();
                seat(given.unwrap_or_else(|| dir.path().join(format!("client-{i}"))))
            })
            .collect();
        let layout = Layout {
            dir: dir.path().to_owned(),
            masters,
            clients,
        };
        let mut cluster = Self::lay_out(options, layout)?;
        cluster._temporary = Some(dir);
        Ok(cluster)
    }

    /// Like [`Self::prepare`], with the addresses and directories in `layout`. `options.client_roots` is ignored.
    /// Dropping the cluster kills its processes, but removes no files.
    pub fn lay_out(options: &ClusterOptions, layout: Layout) -> Result<Self> {
        let dir = layout.dir;
        let mut secret_args = Vec::new();
        if let Some(secret) = &options.secret {
            let path = dir.join("secret");
            std::fs::write(&path, secret)?;
            secret_args = vec!["--cluster-secret-file".to_owned(), path.display().to_string()];
        }
        let initial: Vec<_> = layout
            .masters
            .iter()
            .enumerate()
            .map(|(i, seat)| format!("{}={}/{}", i + 1, seat.address, seat.http))
            .collect();
        let rpc: Vec<_> = layout.masters.iter().map(|s| s.address.clone()).collect();
        let mut masters = Vec::new();
        for (i, seat) in layout.masters.iter().enumerate() {
            let mut args = strings(&[
                "--node-id",
                &(i + 1).to_string(),
                "--data-dir",
                &seat.directory.display().to_string(),
                "--rpc-address",
                &seat.address,
                "--http-address",
                &seat.http,
                "--initial-cluster",
                &initial.join(","),
                "--bootstrap",
            ]);
            args.extend(secret_args.iter().cloned());
            args.extend(options.timer_args());
            args.extend(options.master_args.iter().cloned());
            let process = Process::new(
                &dir,
                &format!("master-{}", i + 1),
                binary_path(options.master_programs.get(i).unwrap_or(&MASTER))?,
                args,
            );
            masters.push(process.in_namespace(seat.namespace.clone()));
        }
        let (mut clients, mut nodes) = (Vec::new(), Vec::new());
        for (i, seat) in layout.clients.iter().enumerate() {
            let node = options
                .node_ids
                .get(i)
                .cloned()
                .unwrap_or_else(|| seat.address.clone());
            std::fs::create_dir_all(&seat.directory)?;
            let mut args = strings(&[
                "--node-id",
                &node,
                "--data-address",
                &seat.address,
                "--http-address",
                &seat.http,
                "--root",
                &seat.directory.display().to_string(),
                "--masters",
                &rpc.join(","),
            ]);
            for prefix in &options.allow_sources {
                args.extend(strings(&["--allow-source", prefix]));
            }
            args.extend(secret_args.iter().cloned());
            args.extend(options.client_args.iter().cloned());
            // Default to TCP. An RDMA card would bypass the testbed's network, which is where links are shaped, cut and
            // counted.
            if !args.iter().any(|a| a.starts_with("--transport")) {
                args.push("--transport=tcp".into());
            }
            let process = Process::new(
                &dir,
                &format!("client-{i}"),
                binary_path("mooncake_client")?,
                args,
            );
            clients.push(process.in_namespace(seat.namespace.clone()));
            nodes.push(node);
        }
        let urls = |seats: &[Seat]| seats.iter().map(|s| format!("http://{}", s.http)).collect();
        Ok(Self {
            ids: (1..=masters.len() as u64).collect(),
            retired: Vec::new(),
            masters,
            clients,
            nodes,
            endpoints: urls(&layout.masters),
            client_endpoints: urls(&layout.clients),
            data_dirs: layout.masters.into_iter().map(|s| s.directory).collect(),
            roots: layout.clients.into_iter().map(|s| s.directory).collect(),
            rpc_addresses: rpc,
            http: http_client()?,
            dir,
            security: None,
            _temporary: None,
            tells_on_drop: false,
            _turn: None,
        })
    }

    /// `host:port` of a master's HTTP port.
    pub fn http_address(&self, master: usize) -> &str {
        self.endpoints[master].rsplit('/').next().unwrap_or_default()
    }

    /// `ID=RPC/HTTP` of a master.
    pub fn member(&self, master: usize) -> String {
        let http = self.http_address(master);
        format!("{}={}/{http}", self.ids[master], self.rpc_addresses[master])
    }

    /// A typed client for the current masters, with the credentials of [`Self::secure`].
    ///
    /// It retries for a few seconds and fails over between the masters. Use [`Self::http`] instead to ask one master,
    /// to make exactly one attempt, or to check a status code, a header or the JSON itself.
    pub fn api(&self) -> Result<Client> {
        let endpoints: Result<Vec<_>, _> = self.endpoints.iter().map(|url| Url::parse(url)).collect();
        let credentials = match &self.security {
            Some(security) => security.admin_credentials()?,
            None => Credentials::default(),
        };
        Ok(Client::new(&endpoints?, REQUEST_TIMEOUT, &credentials)?)
    }

    /// Runs `mooncakectl` against these masters. Returns its exit code, standard output and standard error.
    pub async fn ctl(&self, endpoints: &[usize], args: &[&str]) -> Result<(i32, String, String)> {
        let mut all = Vec::new();
        for &master in endpoints {
            all.extend(strings(&["--endpoint", &self.endpoints[master]]));
        }
        if let Some(security) = &self.security {
            all.push(format!("--ca-file={}", security.ca_file().display()));
            all.push(format!("--token-file={}", security.token_file().display()));
        }
        all.extend(strings(args));
        run_to_end("mooncakectl", &all).await
    }

    /// The cluster's directory, which has the logs and the secret. It is removed on drop if the cluster created it.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The last lines of every process's log, for error messages.
    pub fn log_tails(&self) -> String {
        let tails = self.masters.iter().chain(&self.clients).map(Process::log_tail);
        tails.collect::<Vec<_>>().join("\n")
    }

    /// Waits until every running master is ready and every running client's node is up.
    pub async fn wait_ready(&mut self) -> Result<()> {
        self.wait(async |cluster| {
            cluster.masters_ready().await?;
            cluster.nodes_up().await
        })
        .await
    }

    /// Waits until every running master is ready, regardless of the nodes.
    pub async fn wait_masters_ready(&mut self) -> Result<()> {
        self.wait(async |cluster| cluster.masters_ready().await).await
    }

    async fn wait(&mut self, mut ready: impl AsyncFnMut(&mut Self) -> Result<()>) -> Result<()> {
        let deadline = Deadline::after(READY_DEADLINE);
        while let Err(error) = ready(self).await {
            deadline
                .pause(|| format!("the cluster is ready: {error:#}\n{}", self.log_tails()))
                .await?;
        }
        Ok(())
    }

    async fn masters_ready(&mut self) -> Result<()> {
        for i in 0..self.masters.len() {
            if self.masters[i].is_running() {
                let answer = self
                    .http
                    .get(format!("{}/readyz", self.endpoints[i]))
                    .send()
                    .await?;
                ensure!(
                    answer.status() == StatusCode::OK,
                    "master {} answers {}",
                    self.ids[i],
                    answer.status()
                );
            }
        }
        Ok(())
    }

    async fn nodes_up(&mut self) -> Result<()> {
        let running = Vec::from_iter((0..self.clients.len()).filter(|&i| self.clients[i].is_running()));
        self.are_up(&running).await
    }

    /// Asks the clients first, because after a restart the masters may still list the previous process as up.
    async fn are_up(&mut self, clients: &[usize]) -> Result<()> {
        for &client in clients {
            self.client_ready(client).await?;
        }
        let statuses = self.node_statuses().await?;
        for id in clients.iter().map(|&client| &self.nodes[client]) {
            let status = statuses.get(id);
            ensure!(status.is_some_and(|it| it == "up"), "node {id} is {status:?}");
        }
        Ok(())
    }

    /// The status of each node that the masters list, by node id.
    async fn node_statuses(&mut self) -> Result<BTreeMap<String, Value>> {
        let list = self.get("/api/v1/nodes").await?;
        let nodes = list["nodes"].as_array().into_iter().flatten();
        Ok(nodes
            .filter_map(|node| Some((node["node_id"].as_str()?.to_owned(), node["status"].clone())))
            .collect())
    }

    /// Waits until the current process of client `node` has registered, and the masters list it as up.
    pub async fn wait_node_up(&mut self, node: usize) -> Result<()> {
        self.wait(async |cluster| cluster.are_up(&[node]).await).await
    }

    /// Waits until the masters report this status for client `node`.
    pub async fn wait_node_status(&mut self, node: usize, status: &str) -> Result<()> {
        let deadline = Deadline::after(READY_DEADLINE);
        loop {
            let (statuses, id) = (self.node_statuses().await?, &self.nodes[node]);
            if statuses.get(id).is_some_and(|it| it == status) {
                return Ok(());
            }
            deadline
                .pause(|| format!("node {id} is {status}: {statuses:?}"))
                .await?;
        }
    }

    /// Waits until a running master reports that it is the leader, and returns its index.
    pub async fn leader(&mut self) -> Result<usize> {
        let deadline = Deadline::after(READY_DEADLINE);
        loop {
            for i in 0..self.masters.len() {
                if self.masters[i].is_running()
                    && let Ok(answer) = self
                        .http
                        .get(format!("{}/leaderz", self.endpoints[i]))
                        .send()
                        .await
                    && answer.status() == StatusCode::OK
                {
                    return Ok(i);
                }
            }
            deadline.pause(|| "a master leads").await?;
        }
    }

    /// Sends a GET to any running master. After a 503, a 504 or a connection error, it tries the next master, until
    /// [`READY_DEADLINE`].
    ///
    /// The cluster's own waits use this and not [`Self::api`], because they must fail on a 500, and must work in tests
    /// that give their own certificates or tokens to [`Self::http`].
    pub async fn get(&mut self, path: &str) -> Result<Value> {
        let until = Instant::now() + READY_DEADLINE;
        let mut last = anyhow::anyhow!("no master is running");
        loop {
            for i in 0..self.masters.len() {
                if !self.masters[i].is_running() {
                    continue;
                }
                match self.http.get(format!("{}{path}", self.endpoints[i])).send().await {
                    Ok(answer) if answer.status() == StatusCode::OK => return Ok(answer.json().await?),
                    Ok(answer) if is_passing(answer.status()) => {
                        last = anyhow::anyhow!("{path}: {}", answer.text().await?);
                    }
                    Ok(answer) => bail!("{path}: {} {}", answer.status(), answer.text().await?),
                    Err(e) => last = e.into(),
                }
            }
            if Instant::now() >= until {
                return Err(last);
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// POSTs a job to master `master`, and returns the status and body. While the cluster has no leader or loses it,
    /// the request is retried, as real callers should do. So an election can turn the 201 of a new job into a 200.
    pub async fn post_job_to(&self, master: usize, body: &Value) -> Result<(u16, Value)> {
        self.post_to(master, "", body).await
    }

    /// Cancels a job through master `master`, with retries as in [`Self::post_job_to`]. Returns the status and body.
    pub async fn cancel_at(&self, master: usize, id: &str) -> Result<(u16, Value)> {
        self.post_to(master, &format!("/{id}/cancel"), &Value::Null).await
    }

    async fn post_to(&self, master: usize, path: &str, body: &Value) -> Result<(u16, Value)> {
        let url = format!("{}{JOBS_PATH}{path}", self.endpoints[master]);
        let until = Instant::now() + READY_DEADLINE;
        loop {
            let answer = self.http.post(&url).json(body).send().await?;
            let status = answer.status();
            if is_passing(status) && Instant::now() < until {
                tokio::time::sleep(POLL).await;
                continue;
            }
            return Ok((status.as_u16(), answer.json().await?));
        }
    }

    /// POSTs a job, which must get 201 or 200, and returns the job's status.
    pub async fn create(&mut self, body: &Value) -> Result<Value> {
        let (status, snapshot) = self.post_job(body).await?;
        ensure!(
            matches!(status, 200 | 201),
            "expected 201 (or 200, after an election), got {status}: {snapshot:#}"
        );
        Ok(snapshot)
    }

    /// POSTs a job to the first running master.
    pub async fn post_job(&mut self, body: &Value) -> Result<(u16, Value)> {
        let i = (0..self.masters.len())
            .find(|&i| self.masters[i].is_running())
            .context("no master runs")?;
        self.post_job_to(i, body).await
    }

    /// Reads the job's status.
    pub async fn job(&mut self, id: &str) -> Result<Value> {
        self.get(&format!("{JOBS_PATH}?job_id={id}")).await
    }

    /// Waits until the job's status satisfies `done`.
    pub async fn wait_job(
        &mut self,
        id: &str,
        deadline: Duration,
        done: impl Fn(&Value) -> bool,
    ) -> Result<Value> {
        let deadline = Deadline::after(deadline);
        loop {
            let job = self.job(id).await?;
            if done(&job) {
                return Ok(job);
            }
            deadline
                .pause(|| format!("job {id} has the awaited status: {job:#}\n{}", self.log_tails()))
                .await?;
        }
    }

    /// Waits until the job has ended.
    pub async fn wait_ended(&mut self, id: &str, deadline: Duration) -> Result<Value> {
        self.wait_job(id, deadline, |s| {
            matches!(s["status"].as_str(), Some("completed" | "failed" | "canceled"))
        })
        .await
    }

    /// Creates a job and waits for it to end. Fails unless it has completed.
    pub async fn complete(&mut self, body: &Value, deadline: Duration) -> Result<Value> {
        let snapshot = self.create(body).await?;
        let id = snapshot["job_id"].as_str().context("no job_id")?.to_owned();
        let snapshot = self.wait_ended(&id, deadline).await?;
        ensure!(
            snapshot["status"] == "completed",
            "the job did not complete: {snapshot:#}"
        );
        Ok(snapshot)
    }

    /// The placement of client `node` in a job's status.
    pub fn placement<'a>(&self, snapshot: &'a Value, node: usize) -> &'a Value {
        snapshot["placements"]
            .as_array()
            .and_then(|p| p.iter().find(|p| p["node_id"] == *self.nodes[node]))
            .unwrap_or(&Value::Null)
    }
}

/// Whether the status means that there is currently no leader, or that its response was lost. A retry is then safe and
/// may succeed.
fn is_passing(status: StatusCode) -> bool {
    matches!(
        status,
        StatusCode::SERVICE_UNAVAILABLE | StatusCode::GATEWAY_TIMEOUT
    )
}

/// Runs one of the product's binaries until it exits. Returns its exit code, standard output and standard error.
pub async fn run_to_end(binary: &str, args: &[String]) -> Result<(i32, String, String)> {
    let output = tokio::process::Command::new(binary_path(binary)?)
        .args(args)
        .stdin(std::process::Stdio::null())
        .kill_on_drop(true)
        .output();
    let output = tokio::time::timeout(READY_DEADLINE * 2, output)
        .await
        .with_context(|| format!("{binary} {args:?} does not end"))??;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    Ok((
        output.status.code().unwrap_or(-1),
        text(&output.stdout),
        text(&output.stderr),
    ))
}

fn strings(args: &[&str]) -> Vec<String> {
    args.iter().map(|s| (*s).to_owned()).collect()
}

/// A loopback address that is reserved until this process exits.
pub fn loopback() -> String {
    mooncake_testing::reserve_port().to_string()
}

/// An HTTP client without proxies, for loopback.
pub fn http_client() -> Result<reqwest::Client> {
    Ok(http_builder().build()?)
}

fn http_builder() -> reqwest::ClientBuilder {
    reqwest::Client::builder().no_proxy().timeout(REQUEST_TIMEOUT)
}
