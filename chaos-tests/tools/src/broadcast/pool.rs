//! Benchmarks of a node that joins a pool: how soon it has the model that an engine waits for, and how many bytes cross
//! between zones.

use super::{
    MOST_PLAIN_BYTES,
    mooncake::{WAIT, Watch},
    plan::time_for,
    same, stream,
};
use crate::{
    model::{Model, Prepared},
    report::{Measurement, Row, Start, Summary, Target::AtMost},
    testbed::{Testbed, TestbedOptions},
};
use anyhow::{Result, ensure};
use serde_json::json;
use std::{
    ops::Range,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

const FILE: &str = "weights.dat";
const ZONE_NODES: usize = 3;
const FROM_ELSEWHERE: &str = "mooncake_client_peer_bytes_total{distance=\"elsewhere\"}";

/// The options of these measurements.
#[derive(clap::Args)]
pub struct PoolArgs {
    /// Instead of the comparison, let a node join a pool with this many pins of --size, and wait for one of them.
    #[arg(long, conflicts_with = "zones", value_parser = clap::value_parser!(u8).range(2..))]
    pins: Option<u8>,
    /// Instead of the comparison, roll out to this many zones of three nodes, add a node, and lose a zone in a second rollout.
    #[arg(long, value_parser = clap::value_parser!(u8).range(2..=6))]
    zones: Option<u8>,
}

impl PoolArgs {
    /// Whether `--pins` or `--zones` was given.
    pub fn is_selected(&self) -> bool {
        self.pins.or(self.zones).is_some()
    }

    /// Prints the figures of one run, and returns whether all are within their limits.
    pub async fn measure(&self, size_bytes: u64, link_bits_per_s: u64, as_json: bool) -> Result<bool> {
        let parameters = json!({"size_bytes": size_bytes, "link_bits_per_s": link_bits_per_s});
        let mut summary = Summary::new(Start::now(), parameters);
        let sources = tempfile::Builder::new().prefix("mooncake-model-").tempdir()?;
        let clients = usize::from(self.zones.unwrap_or(1)) * ZONE_NODES + 1;
        let memory_bytes = size_bytes * clients as u64 * u64::from(self.pins.unwrap_or(2));
        crate::warm_memory(memory_bytes)?;
        let mut bed = Testbed::start(TestbedOptions {
            clients,
            link: Some(link_bits_per_s),
            balancer: None,
            client_memory_bytes: Some(2 * memory_bytes),
            allow_sources: vec![sources.path().display().to_string()],
            ..Default::default()
        })
        .await?;
        let goodput = stream::goodput(&mut bed, "src", "c1", size_bytes.min(MOST_PLAIN_BYTES)).await?;
        let mut pool = Pool {
            bed,
            sources: sources.path(),
            size_bytes,
            bound: time_for(size_bytes, goodput),
        };
        let row = match self.pins {
            Some(pins) => pool.join(pins).await?,
            None => pool.cross_zones(clients / ZONE_NODES).await?,
        };
        pool.bed.finish();
        summary.rows.push(row);
        summary
            .notes
            .push("Each ratio is a time divided by its lower bound.".into());
        Ok(summary.print(as_json))
    }
}

struct Pool<'a> {
    bed: Testbed,
    sources: &'a Path,
    size_bytes: u64,
    /// The time to transfer one model over one link.
    bound: Duration,
}

impl Pool<'_> {
    fn model(&self, name: &str) -> Result<Model> {
        Model::create(&self.sources.join(name), name, &[(FILE, self.size_bytes)])
    }

    async fn ctl(&self, args: &[&str]) -> Result<()> {
        let (code, out, err) = self.bed.cluster.ctl(&[0], args).await?;
        ensure!(code == 0, "{args:?}: {out}{err}");
        Ok(())
    }

    async fn label(&self, client: usize, label: &str) -> Result<()> {
        self.ctl(&["nodes", "label", &self.bed.cluster.nodes[client], label])
            .await
    }

    fn link(&self, client: usize, pin: &str) -> PathBuf {
        self.bed.cluster.roots[client].join(format!("pins/{pin}/current/{FILE}"))
    }

    async fn await_links(&self, client: usize, pins: &[String]) -> Result<()> {
        let deadline = Instant::now() + 10 * self.bound * pins.len() as u32 + WAIT;
        while !pins.iter().all(|pin| self.link(client, pin).exists()) {
            ensure!(Instant::now() < deadline, "node {client} did not get {pins:?}");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Ok(())
    }

    async fn join(&mut self, count: u8) -> Result<Row> {
        let (pins, joiner) = (Vec::from_iter((0..count).map(|n| format!("p{n}"))), ZONE_NODES);
        for client in 0..joiner {
            self.label(client, "pool=gpu").await?;
        }
        for pin in &pins {
            let source = self.model(pin)?.directory.display().to_string();
            self.ctl(&["pin", "create", pin, &source, "--selector=pool=gpu"])
                .await?;
        }
        for client in 0..joiner {
            self.await_links(client, &pins).await?;
        }
        let (awaited, cluster) = (&pins[pins.len() - 1..], &mut self.bed.cluster);
        let path = format!("/api/v1/pins/{}", awaited[0]);
        let version = json!({"model_ref": cluster.get(&path).await?["current"]["model_ref"], "nodes": [cluster.nodes[joiner]]});
        let request = cluster
            .http
            .post(format!("{}{path}/use", cluster.endpoints[0]))
            .json(&json!({"versions": [version]}));
        let joined = Instant::now();
        self.label(joiner, "pool=gpu").await?;
        // Wait until the transfers of all pins are running.
        tokio::time::sleep(self.bound / 10).await;
        let requested = Instant::now();
        request.send().await?.error_for_status()?;
        self.await_links(joiner, awaited).await?;
        let first = requested.elapsed().div_duration_f64(self.bound);
        self.await_links(joiner, &pins).await?;
        let all = joined.elapsed().div_duration_f64(self.bound * count.into());
        for pin in &pins {
            same(&self.sources.join(pin).join(FILE), &self.link(joiner, pin))?;
        }
        Ok(Row::new("pins").label("pins", count).with([
            Measurement::new("awaited_pin_ratio", first).target(AtMost(1.2)),
            Measurement::new("all_pins_ratio", all).target(AtMost(1.1)),
        ]))
    }

    async fn cross_zones(&mut self, zones: usize) -> Result<Row> {
        let late = zones * ZONE_NODES;
        for client in 0..=late {
            self.label(client, &format!("zone=z{}", (client / ZONE_NODES).min(zones - 1)))
                .await?;
        }
        let [first, second] = ["first", "second"].map(|name| Prepared::of(self.model(name)?));
        let (first, second) = (first?, second?);
        let rollout = self.distribute(&first, "first", 0..late, 0).await?;
        self.distribute(&first, "first", late..late + 1, 0).await?;
        let mut copies = Vec::new();
        for client in 0..=late {
            copies.push(
                self.bed.cluster.client_metric(client, FROM_ELSEWHERE).await? as f64 / self.size_bytes as f64,
            );
        }
        let disturbed = self.distribute(&second, "second", 0..late, ZONE_NODES).await?;
        let between_zones: f64 = copies[..late].iter().sum();
        Ok(Row::new("zones").label("zones", zones).with([
            Measurement::new("rollout_ratio", rollout).target(AtMost(1.15)),
            Measurement::new("copies_between_zones", between_zones).target(AtMost(1.1 * (zones - 1) as f64)),
            Measurement::new("late_node_share_from_other_zones", copies[late]).target(AtMost(0.02)),
            Measurement::new("rollout_ratio_with_lost_zone", disturbed).target(AtMost(1.5)),
        ]))
    }

    /// Distributes the model to `targets`, and returns the time as a multiple of `self.bound`. The last `lost` targets
    /// are killed halfway through.
    async fn distribute(
        &mut self,
        model: &Prepared,
        name: &str,
        targets: Range<usize>,
        lost: usize,
    ) -> Result<f64> {
        let (job, source, nodes) = (
            format!("{name}-{}", targets.start),
            self.sources.join(name),
            &self.bed.cluster.nodes,
        );
        let body = model.request(
            &job,
            &format!("file://{}", source.display()),
            &nodes[0],
            &nodes[targets.clone()],
        )?;
        let (began, survivors) = (Instant::now(), targets.start..targets.end - lost);
        self.bed.cluster.create(&body).await?;
        tokio::time::sleep(self.bound / 2).await;
        (survivors.end..targets.end).for_each(|client| self.bed.cluster.clients[client].kill());
        let mut watch = Watch::new(job, survivors.collect());
        while !watch.is_done() {
            watch.look(&mut self.bed, WAIT).await?;
        }
        let ratio = began.elapsed().div_duration_f64(self.bound);
        for (_, copy) in watch.since(began).values() {
            same(&source.join(FILE), &copy.join(FILE))?;
        }
        Ok(ratio)
    }
}
