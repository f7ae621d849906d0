//! One cluster of a given size: three masters, two real nodes and simulated ones.

use super::{
    super::{
        fleet::{CHUNK_BYTES, Fleet},
        pins,
    },
    Size, Timing,
};
use crate::{
    cluster::{Cluster, ClusterOptions},
    loopback::Cpu,
    process::binary_path,
    report::median,
};
use anyhow::{Context, Result, bail, ensure};
use futures_util::{StreamExt, TryStreamExt, stream};
use mooncake_model_files::awaited;
use mooncake_proto::manifest::block_size_for;
use mooncake_testbed::simulated_node::Work;
use mooncake_testing::eventually;
use serde_json::{Value, json};
use std::{
    fs,
    net::TcpListener,
    process::Stdio,
    time::{Duration, Instant},
};
use tempfile::TempDir;
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::Command,
};

const OPERATIONS: &str = include_str!("operations.txt");
const ROUNDS: usize = 3;
const CALLERS: usize = 16;
const FILE_BYTES: usize = 4096;
const POLL: Duration = Duration::from_millis(5);
const TIMEOUT: Duration = Duration::from_secs(600);
const TOKEN: &str = "scale-benchmark-0123456789abcdef0123456789";

pub(super) struct Site {
    cluster: Cluster,
    /// The sources, and the files that commands write.
    dir: TempDir,
    /// A source that never responds.
    silent: TcpListener,
    /// The index of the master that gets the requests. It is a follower, as it mostly would be behind a load balancer.
    master: usize,
    timings: Vec<Timing>,
}

impl Site {
    pub(super) async fn measure(size: Size) -> Result<Vec<Timing>> {
        let mut site = Self::start().await?;
        let (leader, fleet) = (site.cluster.leader().await?, Fleet::default());
        let _stopped = fleet.stop.clone().drop_guard();
        let (failed, mut failures) = tokio::sync::mpsc::unbounded_channel();
        let work = Work {
            bytes: CHUNK_BYTES,
            block_bytes: block_size_for(CHUNK_BYTES),
            objects: 1,
            takes: Duration::from_nanos(1),
        };
        let simulated = fleet
            .join(&site.cluster.rpc_addresses[leader], size.nodes, work, failed)
            .await?;
        let all = async {
            site.stage_versions(size.versions).await?;
            let began = Instant::now();
            site.create_jobs(size.jobs, |n| site.job(&format!("job-{n}"), 0))
                .await?;
            site.record("create the jobs", began.elapsed());
            let began = Instant::now();
            pins::roll_out(
                &site.cluster,
                leader,
                (size.pins, size.nodes),
                work,
                &fleet.counts,
                "r1",
            )
            .await?;
            site.record("create the pins, until all nodes have them", began.elapsed());
            site.write_sources(size.files).await?;
            site.run_operations(&simulated[0]).await?;
            site.time_follow().await?;
            site.restart((leader + 2) % 3).await?;
            site.change_members().await
        };
        tokio::select! {
            done = all => done?,
            Some(why) = failures.recv() => bail!("a node's session ended before its time: {why}"),
        }
        // Stop the simulated nodes first, because they cannot reconnect to a new leader.
        fleet.stop.cancel();
        site.change_leader().await?;
        Ok(site.timings)
    }

    async fn start() -> Result<Self> {
        let (dir, silent) = (tempfile::tempdir()?, TcpListener::bind("127.0.0.1:0")?);
        let path = dir.path().display();
        fs::write(dir.path().join("token"), TOKEN)?;
        let mut cluster = Cluster::prepare(&ClusterOptions {
            clients: 2,
            allow_sources: vec![
                path.to_string(),
                format!("http://{}/", silent.local_addr()?),
                "push://".into(),
            ],
            master_args: vec![format!("--admin-token-file={path}/token")],
            ..ClusterOptions::calm()
        })?;
        let token = [(reqwest::header::AUTHORIZATION, format!("Bearer {TOKEN}").parse()?)];
        let http = reqwest::Client::builder().no_proxy().timeout(TIMEOUT);
        cluster.http = http.default_headers(token.into_iter().collect()).build()?;
        cluster.start_all().await?;
        let master = (cluster.leader().await? + 1) % 3;
        Ok(Self {
            cluster,
            dir,
            silent,
            master,
            timings: Vec::new(),
        })
    }

    fn record(&mut self, operation: &str, took: Duration) {
        let (operation, ms) = (operation.into(), took.as_secs_f64() * 1e3);
        self.timings.push(Timing {
            operation,
            is_listing: false,
            ms,
        });
    }

    /// A job that puts a version on the real node. Half of the versions belong to one model.
    fn job(&self, id: &str, version: usize) -> Value {
        let (model_id, revision) = match version % 2 {
            0 => ("nightly".into(), format!("r{version}")),
            _ => (format!("adapter-{version}"), "r1".into()),
        };
        let layout = json!({"chunk_size_bytes": FILE_BYTES, "chunk_count": 1, "object_prefix": format!("{model_id}/{revision}/0")});
        let url = self.dir.path().join(format!("version-{version}"));
        let model = json!({"model_id": model_id, "revision": revision, "format": "bin", "provider": "test"});
        let mut manifest = model.clone();
        manifest["total_size_bytes"] = json!(FILE_BYTES);
        manifest["files"] =
            json!([{"path": "w.bin", "size_bytes": FILE_BYTES, "download_url": url, "chunk_layout": layout}]);
        let node = &self.cluster.nodes[0];
        json!({"job_id": id, "model": model, "manifest": manifest, "seed_node_id": node, "target_nodes": [node]})
    }

    /// Creates `count` jobs, and then polls each until it has completed.
    async fn create_jobs(&self, count: usize, job: impl Fn(usize) -> Value) -> Result<()> {
        let create = async |n| {
            let (status, answer) = self.cluster.post_job_to(self.master, &job(n)).await?;
            ensure!(status == 201, "job {n} got {status}: {answer}");
            Ok(answer)
        };
        let created: Vec<_> = stream::iter(0..count)
            .map(create)
            .buffered(CALLERS)
            .try_collect()
            .await?;
        let deadline = Instant::now() + TIMEOUT;
        for mut job in created {
            while job["status"] != "completed" {
                ensure!(
                    job["status"] != "failed" && Instant::now() < deadline,
                    "a job did not complete: {job}"
                );
                let (id, version) = (job["job_id"].as_str().context("no job_id")?, &job["version"]);
                let path = format!("/api/v1/model-distribution/jobs/{id}?wait=10s&since={version}");
                job = self.get(&path).await?.json().await?;
            }
        }
        Ok(())
    }

    async fn stage_versions(&mut self, count: usize) -> Result<()> {
        for n in 0..count {
            fs::write(
                self.dir.path().join(format!("version-{n}")),
                format!("{n:FILE_BYTES$}"),
            )?;
        }
        let pid = self.cluster.clients[0].pid().context("the node is gone")?;
        // Simulate a waiting engine, so that the leader has to compare its model name with the versions in the queue.
        let _engine = awaited::announce(&self.cluster.roots[0], "org/absent")?;
        let (began, before) = (Instant::now(), Cpu::of(pid)?);
        self.create_jobs(count, |n| self.job(&format!("version-{n}"), n))
            .await?;
        self.record("stage the versions concurrently", began.elapsed());
        let used = Cpu::of(pid)? - before;
        self.record(
            "the node's CPU time for that",
            Duration::from_secs_f64(used.user_s + used.system_s),
        );
        Ok(())
    }

    /// Writes the source files that the operations read, and stages the model `large`.
    async fn write_sources(&self, files: usize) -> Result<()> {
        let (dir, node) = (self.dir.path(), &self.cluster.nodes[0]);
        for (name, files) in [
            ("large", files),
            ("fresh", files),
            ("small-0", 1),
            ("small-1", 1),
            ("small-2", 1),
            ("stuck", 1),
        ] {
            fs::create_dir(dir.join(name))?;
            for n in 0..files {
                fs::write(
                    dir.join(format!("{name}/part-{n}.dat")),
                    format!("{name}{n:FILE_BYTES$}"),
                )?;
            }
        }
        let pins = json!({"pins": [{"name": "chat", "source": dir.join("small-1"), "to": [node]}]});
        fs::write(dir.join("pins.yaml"), pins.to_string())?;
        let dir = dir.display();
        self.run(&format!(
            "distribute {dir}/large --revision r1 --format bin --to {node} --watch"
        ))
        .await
    }

    async fn get(&self, path: &str) -> Result<reqwest::Response> {
        let url = format!("{}{path}", self.cluster.endpoints[self.master]);
        let response = self.cluster.http.get(url).send().await?;
        let status = response.status();
        ensure!(status.is_success(), "{path}: {status} {}", response.text().await?);
        Ok(response)
    }

    /// Runs one line of [`OPERATIONS`].
    async fn run(&self, line: &str) -> Result<()> {
        if let Some(paths) = line.strip_prefix("GET ") {
            for path in paths.split(" + ") {
                self.get(path).await?.bytes().await?;
            }
            return Ok(());
        }
        let token = format!("--token-file={}/token", self.dir.path().display());
        let args = Vec::from_iter([&*token].into_iter().chain(line.split(' ')));
        let (code, output, error) = self.cluster.ctl(&[self.master], &args).await?;
        // `doctor` cannot reach the simulated nodes, and reports that.
        ensure!(
            code == 0 || (code == 1 && line == "doctor"),
            "{line} exits with code {code}: {output}{error}"
        );
        Ok(())
    }

    async fn run_operations(&mut self, simulated: &str) -> Result<()> {
        let lines = OPERATIONS
            .lines()
            .filter(|line| !line.is_empty() && !line.starts_with('#'));
        let mut samples = Vec::from_iter(lines.map(|line| (line, Vec::new())));
        for round in 0..ROUNDS {
            let values = [
                ("! ", String::new()),
                ("{round}", round.to_string()),
                ("{node}", self.cluster.nodes[0].clone()),
                ("{other}", self.cluster.nodes[1].clone()),
                ("{root}", self.cluster.roots[0].display().to_string()),
                ("{simulated}", simulated.into()),
                ("{dir}", self.dir.path().display().to_string()),
                ("{silent}", format!("http://{}/", self.silent.local_addr()?)),
            ];
            for (line, took_ms) in &mut samples {
                let line =
                    (values.iter()).fold(line.to_string(), |line, (name, value)| line.replace(name, value));
                let began = Instant::now();
                self.run(&line).await?;
                took_ms.push(began.elapsed().as_secs_f64() * 1e3);
            }
        }
        self.timings
            .extend(samples.into_iter().map(|(line, took_ms)| Timing {
                operation: line.trim_start_matches("! ").into(),
                is_listing: line.starts_with('!'),
                ms: median(took_ms).expect("there were rounds"),
            }));
        Ok(())
    }

    /// Times the starts of the node and of a master after a kill.
    async fn restart(&mut self, master: usize) -> Result<()> {
        self.cluster.clients[0].kill();
        self.cluster.clients[0].start()?;
        self.time_readiness("start the node", self.cluster.client_endpoints[0].clone())
            .await?;
        self.cluster.masters[master].kill();
        self.cluster.masters[master].start()?;
        self.time_readiness("start a master", self.cluster.endpoints[master].clone())
            .await
    }

    /// Times `follow` until it prints the current version.
    async fn time_follow(&mut self) -> Result<()> {
        let (began, url) = (Instant::now(), &self.cluster.client_endpoints[0]);
        let mut follow = Command::new(binary_path("mooncakectl")?)
            .args(["follow", "pushed", "--node-url", url])
            .env("MOONCAKE_TOKEN", TOKEN)
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let mut lines = BufReader::new(follow.stdout.take().expect("it is piped")).lines();
        let first = tokio::time::timeout(TIMEOUT, lines.next_line()).await??;
        first.context("follow has ended without printing a version")?;
        self.record("follow, until its first line", began.elapsed());
        Ok(())
    }

    /// Adds a fourth master, replaces it with a fifth, and removes that.
    async fn change_members(&mut self) -> Result<()> {
        let fourth = self.start_master().await?;
        let (rpc, url) = (
            &self.cluster.rpc_addresses[fourth],
            &self.cluster.endpoints[fourth],
        );
        let add = format!("{rpc} --promote");
        let addresses = format!("4 {rpc} {}", url.trim_start_matches("http://"));
        self.time_command("cluster add", &add).await?;
        self.time_command("cluster set-address", &addresses).await?;
        self.cluster.masters[fourth].kill();
        let fifth = self.start_master().await?;
        let replace = format!("4 {}", self.cluster.rpc_addresses[fifth]);
        self.time_command("cluster replace", &replace).await?;
        self.time_command("cluster remove", "5").await
    }

    async fn start_master(&mut self) -> Result<usize> {
        let added = self.cluster.add_master()?;
        self.cluster.masters[added].start()?;
        self.cluster.wait_live(added).await?;
        Ok(added)
    }

    /// Times `cluster drill` and `cluster transfer`, once only the real nodes are up.
    async fn change_leader(&mut self) -> Result<()> {
        eventually("only the real nodes are up", async || {
            let listing: Value = self.get("/api/v1/nodes").await?.json().await?;
            let nodes = listing["nodes"].as_array().context("no nodes")?;
            Ok(nodes.iter().filter(|node| node["status"] == "up").count() == self.cluster.nodes.len())
        })
        .await?;
        self.time_command("cluster drill", "--yes --duration 2s").await?;
        let leader = self.cluster.leader().await?;
        self.time_command("cluster transfer", &((leader + 1) % 3 + 1).to_string())
            .await
    }

    async fn time_command(&mut self, command: &str, arguments: &str) -> Result<()> {
        let began = Instant::now();
        self.run(&format!("{command} {arguments}")).await?;
        self.record(command, began.elapsed());
        Ok(())
    }

    async fn time_readiness(&mut self, operation: &str, endpoint: String) -> Result<()> {
        let (began, url) = (Instant::now(), format!("{endpoint}/readyz"));
        while !(self.cluster.http.get(&url).send().await).is_ok_and(|response| response.status().is_success())
        {
            ensure!(began.elapsed() < TIMEOUT, "{url} does not succeed");
            tokio::time::sleep(POLL).await;
        }
        self.record(operation, began.elapsed());
        Ok(())
    }
}
