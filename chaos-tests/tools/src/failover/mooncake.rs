//! The Mooncake cluster that the failover, overload and rate benchmarks measure.

use super::{Asker, Event, Fault, POLL, Subject, WRITE_TIMEOUT, cut_off, testbed};
use crate::{
    cluster::{http_client, term},
    model::Model,
    testbed::{BalancerKind, Testbed, master_host},
};
use anyhow::{Context, Result, ensure};
use futures_util::{
    FutureExt,
    future::{BoxFuture, try_join_all},
};
use reqwest::{StatusCode, header::CONTENT_TYPE};
use serde_json::{Value, json};
use std::{path::PathBuf, pin::Pin, time::Duration};

pub(super) const JOBS: &str = "/api/v1/model-distribution/jobs";
const JOB: Duration = Duration::from_secs(60);
/// The number of callers that long-poll one job: two for each master.
const WATCHERS: usize = 6;
const STOPPED: Duration = Duration::from_secs(60);

/// A master's response to a write.
pub type Answer = reqwest::Response;
/// A write in flight.
pub type Write = Pin<Box<dyn Future<Output = Result<Answer>> + Send>>;

/// Three masters behind HAProxy, and one node. Every write creates a job for a model that the node already has, so only
/// the masters' work is measured: one log entry creates and completes the job.
pub struct Mooncake {
    bed: Testbed,
    body: Value,
    /// The number of the current series of writes, which makes its job ids unique.
    series: u32,
    directory: PathBuf,
}

impl Mooncake {
    /// Starts the cluster with one node.
    pub async fn start() -> Result<Self> {
        Self::start_with(1).await
    }

    /// Starts the cluster with this many nodes.
    pub async fn start_with(nodes: usize) -> Result<Self> {
        Self::launch(nodes, None).await
    }

    /// Starts the cluster with one node, and with the disks or log pipes that injecting `event` needs.
    pub async fn start_for(event: Event) -> Result<Self> {
        Self::launch(1, Some(event)).await
    }

    async fn launch(nodes: usize, event: Option<Event>) -> Result<Self> {
        let mut bed = testbed(3, nodes, Some(BalancerKind::HaProxy), event).await?;
        // Keep the models in the run's directory, so that they are always removed with it.
        let directory = bed.dir().join("models");
        let model = Model::create(&directory, "failover", &[("weights.bin", 4096)])?;
        let source = bed.serve(&directory).await?.url.clone();
        let node = bed.cluster.nodes[0].clone();
        let body = model.request("first", &source, &node, &[&node])?;
        bed.cluster.complete(&body, JOB).await?;
        Ok(Self {
            bed,
            body,
            series: 0,
            directory,
        })
    }

    /// Number of masters.
    pub fn masters(&self) -> usize {
        self.bed.cluster.masters.len()
    }

    /// Returns a function that sends writes through the load balancer. It does not borrow `self`, so the masters can be
    /// stopped meanwhile.
    pub fn writer(&self) -> impl Fn(u64) -> Write + Send + Sync + 'static {
        self.writer_at(self.bed.url())
    }

    fn writer_at(&self, endpoint: &str) -> impl Fn(u64) -> Write + Send + Sync + 'static {
        let prefix = format!("job-{}-", self.series);
        writer(self.bed.cluster.http.clone(), endpoint, &self.body, prefix)
    }

    /// Returns callers that each have their own connection to one master, assigned round-robin. Each write creates a
    /// job whose id is `prefix` and a number, and must get 201.
    pub fn creators(&self, callers: usize, prefix: &str) -> Result<Vec<Asker>> {
        let ask = |caller| -> Result<Asker> {
            let write = writer(
                http_client()?,
                self.endpoint(caller),
                &self.body,
                prefix.to_owned(),
            );
            Ok(Box::new(move |number| {
                let answer = write(number);
                // Read the whole response, so that the connection can be reused.
                async move {
                    created(answer.await?)?
                        .bytes()
                        .await
                        .map(drop)
                        .map_err(Into::into)
                }
                .boxed()
            }))
        };
        (0..callers).map(ask).collect()
    }

    /// Like [`Self::creators`], but each caller reads this job's status.
    pub fn readers(&self, callers: usize, job: &str, stale: bool) -> Result<Vec<Asker>> {
        let consistency = if stale { "&consistency=stale" } else { "" };
        let ask = |caller| -> Result<Asker> {
            let url = format!("{}{JOBS}?job_id={job}{consistency}", self.endpoint(caller));
            let (http, url) = (http_client()?, reqwest::Url::parse(&url)?);
            Ok(Box::new(move |_| {
                let request = http.get(url.clone()).timeout(WRITE_TIMEOUT);
                async move {
                    request.send().await?.error_for_status()?.bytes().await?;
                    Ok(())
                }
                .boxed()
            }))
        };
        (0..callers).map(ask).collect()
    }

    fn endpoint(&self, caller: usize) -> &str {
        &self.bed.cluster.endpoints[caller % self.masters()]
    }

    /// The size in bytes of a write's body with this job id.
    pub fn body_bytes(&self, job: &str) -> usize {
        Create::new(&self.body).body(job).len()
    }

    /// Creates this job, and waits until every master has it, so that stale reads find it too. It also accepts 200,
    /// because an earlier attempt may have created the job and lost the response.
    pub async fn make(&self, job: &str) -> Result<()> {
        let url = format!("{}{JOBS}", self.endpoint(0));
        let request = self.http().post(url).header(CONTENT_TYPE, "application/json");
        let answer = request.body(Create::new(&self.body).body(job)).send().await?;
        let status = answer.status();
        ensure!(
            status == StatusCode::CREATED || status == StatusCode::OK,
            "job {job} was answered with {status}: {}",
            answer.text().await?
        );
        let index = answer.headers().get("x-mooncake-applied-index");
        let index = index.context("no x-mooncake-applied-index")?.to_str()?;
        for endpoint in &self.bed.cluster.endpoints {
            let url = format!("{endpoint}{JOBS}?job_id={job}&consistency=stale&min_index={index}");
            self.http().get(url).send().await?.error_for_status()?;
        }
        Ok(())
    }

    /// The body of every write, apart from its job id.
    pub fn body(&self) -> Value {
        self.body.clone()
    }

    /// HTTP base URL of each node.
    pub fn node_endpoints(&self) -> Vec<String> {
        self.bed.cluster.client_endpoints.clone()
    }

    /// Sends SIGTERM to the master, and waits for it to exit.
    pub async fn stop(&mut self, master: usize) -> Result<()> {
        let status = self.bed.cluster.masters[master].terminate(STOPPED).await?;
        ensure!(status.success(), "master {} ended with {status}", master + 1);
        Ok(())
    }

    /// Restarts a stopped master.
    pub fn start_again(&mut self, master: usize) -> Result<()> {
        self.bed.cluster.masters[master].start()
    }

    /// Requests, through the load balancer, a leadership transfer away from this master.
    pub async fn transfer(&self, master: usize) -> Result<()> {
        let url = format!("{}/api/v1/cluster/transfer", self.bed.url());
        let wish = json!({ "from": master + 1 });
        let answer = self.http().post(url).json(&wish).send().await?;
        let status = answer.status();
        ensure!(
            status.is_success(),
            "the transfer was answered with {status}: {}",
            answer.text().await?
        );
        Ok(())
    }

    /// HTTP base URL of each master.
    pub fn endpoints(&self) -> Vec<String> {
        self.bed.cluster.endpoints.clone()
    }

    /// The HTTP client for requests to the cluster.
    pub fn http(&self) -> reqwest::Client {
        self.bed.cluster.http.clone()
    }

    /// Builds a job request for a new 4 KiB model. `id` is the id of both the job and the model.
    fn new_model(&self, id: &str) -> Result<Value> {
        let node = &self.bed.cluster.nodes[0];
        let model = Model::create(&self.directory.join(id), id, &[("weights.bin", 4096)])?;
        model.request(id, &format!("{}/{id}", self.bed.source()?.url), node, &[node])
    }

    /// Creates a job that stays unfinished, because its source is limited to 1 KiB/s. Returns its id.
    pub async fn unfinished_job(&mut self) -> Result<String> {
        let model = Model::create(&self.directory, "unfinished", &[("weights.bin", 8 << 20)])?;
        let source = self.bed.source()?;
        source.limit_rate(Some(1 << 10));
        let node = self.bed.cluster.nodes[0].clone();
        let body = model.request("unfinished", &source.url, &node, &[&node])?;
        self.bed.cluster.post_job(&body).await?;
        Ok("unfinished".into())
    }

    /// The number of times that a node was suspected or declared down since the masters started. It is counted from
    /// their logs, because polling could miss short events.
    pub fn nodes_lost(&self) -> u64 {
        let masters = self.bed.cluster.masters.iter();
        let logs = masters.map(crate::Process::log);
        logs.map(|log| log.lines().filter(|line| tells_of_a_lost_node(line)).count() as u64)
            .sum()
    }

    /// The peak resident memory of each master.
    pub fn peak_memory_bytes(&self) -> Result<Vec<u64>> {
        let masters = self.bed.cluster.masters.iter();
        masters.map(|master| master.peak_memory_bytes()).collect()
    }

    /// Stops the cluster and removes the testbed.
    pub fn finish(self) {
        self.bed.finish();
    }
}

impl Subject for Mooncake {
    fn name(&self) -> String {
        "mooncake, defaults".into()
    }

    fn is_judged(&self) -> bool {
        true
    }

    fn begin_series(&mut self) {
        self.series += 1;
    }

    fn settled(&mut self) -> BoxFuture<'_, Result<(usize, u64)>> {
        async {
            self.bed.cluster.wait_ready().await?;
            let leader = self.bed.cluster.leader().await?;
            let url = format!("{}/leaderz", self.bed.cluster.endpoints[leader]);
            let answer = self.bed.cluster.http.get(url).send().await?;
            Ok((leader, term(&answer)?))
        }
        .boxed()
    }

    fn write(&self, number: u64) -> BoxFuture<'static, Result<u64>> {
        let write = self.writer()(number);
        async move { term(&created(write.await?)?) }.boxed()
    }

    fn member(&self, member: usize) -> Option<(&crate::Process, Option<&crate::Disk>)> {
        self.bed
            .cluster
            .masters
            .get(member)
            .zip(Some(self.bed.master_disks.get(member)))
    }

    fn watch_job(&self, number: u64) -> Option<BoxFuture<'static, Result<()>>> {
        self.bed.source().ok()?.hold_at(0);
        let id = format!("watched-{}-{number}", self.series);
        let (body, http, url) = (
            self.new_model(&id),
            self.http(),
            format!("{}{JOBS}", self.bed.url()),
        );
        Some(Box::pin(async move {
            http.post(&url).json(&body?).send().await?.error_for_status()?;
            let url = format!("{url}/{id}");
            try_join_all((0..WATCHERS).map(|_| watch(&http, &url)))
                .await
                .map(drop)
        }))
    }

    fn release_job(&self) -> Result<()> {
        self.bed.source().map(|source| source.release())
    }

    fn job(&self, number: u64) -> Option<BoxFuture<'static, Result<()>>> {
        let id = format!("new-{}-{number}", self.series);
        let body = self.new_model(&id);
        let (http, url) = (self.http(), format!("{}{JOBS}", self.bed.url()));
        Some(Box::pin(async move {
            let mut request = http.post(&url).json(&body?);
            loop {
                let job: Value = request.send().await?.error_for_status()?.json().await?;
                if job["status"] == "completed" {
                    return Ok(());
                }
                ensure!(job["status"] != "failed", "{job}");
                request = http.get(format!("{url}/{id}?since={}&wait=10s", job["version"]));
            }
        }))
    }

    fn inject(&mut self, member: usize, fault: Fault) -> Result<()> {
        match fault {
            Fault::Kill => {
                // Do not wait for the process to exit, because the measured time starts at the signal.
                self.bed.cluster.masters[member].signal(rustix::process::Signal::KILL)
            }
            Fault::Freeze => self.bed.cluster.masters[member].freeze(),
            Fault::CutOff => cut_off(&mut self.bed.network, &master_host(member)),
        }
    }

    fn heal(&mut self, member: usize, fault: Fault) -> Result<()> {
        match fault {
            Fault::Kill => {
                self.bed.cluster.masters[member].kill();
                self.bed.cluster.masters[member].start()
            }
            Fault::Freeze => self.bed.cluster.masters[member].thaw(),
            Fault::CutOff => self.bed.network.heal(),
        }
    }
}

/// Polls the job at `url` until it has completed. Errors are retried, but it relies on the load balancer to end a
/// request to an unresponsive master.
async fn watch(http: &reqwest::Client, url: &str) -> Result<()> {
    let mut since = json!(0);
    loop {
        let poll = http.get(format!("{url}?wait=60s&since={since}")).timeout(2 * JOB);
        let job = async { poll.send().await?.error_for_status()?.json::<Value>().await };
        match job.await {
            Ok(job) if job["status"] == "completed" => return Ok(()),
            Ok(job) => {
                ensure!(job["status"] != "failed", "{job}");
                since = job["version"].clone();
            }
            Err(_) => tokio::time::sleep(POLL).await,
        }
    }
}

/// Returns a function that sends writes to one master or load balancer. Their job ids are `prefix` and a number.
pub(super) fn writer(
    http: reqwest::Client,
    endpoint: &str,
    body: &Value,
    prefix: String,
) -> impl Fn(u64) -> Write + Send + Sync + 'static + use<> {
    let (url, create) = (format!("{endpoint}{JOBS}"), Create::new(body));
    move |number| {
        let body = create.body(&format!("{prefix}{number}"));
        let request = http
            .post(&url)
            .header(CONTENT_TYPE, "application/json")
            .body(body);
        Box::pin(async move { Ok(request.send().await?) })
    }
}

/// The body of a job creation request, encoded once. Only the job id, which comes first, differs between requests.
pub(super) struct Create {
    rest: String,
}

impl Create {
    /// Encodes `body` without its job id.
    pub(super) fn new(body: &Value) -> Self {
        let mut body = body.clone();
        if let Some(members) = body.as_object_mut() {
            members.remove("job_id");
        }
        let rest = body.to_string();
        Self {
            rest: rest.strip_prefix('{').unwrap_or_default().to_owned(),
        }
    }

    /// The body for this job id. Job ids contain no characters that need JSON escaping.
    pub(super) fn body(&self, job_id: &str) -> String {
        format!("{{\"job_id\":\"{job_id}\",{}", self.rest)
    }
}

/// Whether this log line of a master says that a node was suspected or declared down.
fn tells_of_a_lost_node(line: &str) -> bool {
    line.contains("node suspected") || line.contains("node down")
}

/// Fails unless the response's status is 201.
pub(super) fn created(answer: Answer) -> Result<Answer> {
    ensure!(answer.status() == StatusCode::CREATED, "{}", answer.status());
    Ok(answer)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn create_request_bodies_differ_only_in_job_id() {
        let create = Create::new(&json!({"job_id": "first", "model": {"a": 1}}));
        for id in ["job-1", "job-2"] {
            let body: Value = serde_json::from_str(&create.body(id)).unwrap();
            assert_eq!(body, json!({"job_id": id, "model": {"a": 1}}));
        }
    }
}
