//! Simulates many nodes over real sessions, and measures the leader's load while they are idle, during one job for all
//! of them, and during an update of all pins.

use super::{Report, pins};
use crate::{
    cluster::{Cluster, ClusterOptions},
    loopback::Cpu,
    report::percentile,
    session::NodeSession,
};
use anyhow::{Context, Result, bail, ensure};
use futures_util::{StreamExt, stream};
use mooncake_proto::{manifest::block_size_for, pb::session::Register};
use mooncake_testbed::simulated_node::{Counts, FREE_BYTES, Node, Work};
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::{
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};
use tokio::sync::mpsc;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

/// The number of nodes that register concurrently.
const JOINING: usize = 32;
/// The number of concurrent jobs that stage further models on the nodes. Reports for different models then share Raft
/// round trips.
const STOCKING: usize = 8;
pub(super) const POOL: &str = "simulated";
pub(super) const CHUNK_BYTES: u64 = 4 << 20;
/// The fraction by which the slowest node takes longer than the fastest. Tasks then end at different times, and each
/// wakes the planner separately.
const STAGGER: f64 = 0.25;
/// The timeout for a job, far above any meaningful result.
const PATIENCE: Duration = Duration::from_secs(600);
/// The timeout for all simulated nodes to stop.
const STOPPED: Duration = Duration::from_secs(10);
/// The timeout for the masters to agree on a leader after the run.
const SETTLED: Duration = Duration::from_secs(30);
/// The file descriptors needed in addition to one per session.
const FILES: u64 = 256;

/// The parameters of a simulated fleet.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    /// The number of nodes.
    pub nodes: usize,
    /// The number of chunks in the model, each of which is one object.
    pub chunks: u64,
    /// The duration of each idle phase.
    pub idle: Duration,
    /// The time that the fastest node takes for its task.
    pub task: Duration,
    /// The number of models staged on every node after the first job. With 1, that phase is skipped.
    pub models: usize,
    /// The number of pins that select every node. With 0, the pin phases are skipped.
    pub pins: usize,
}

/// The results of a fleet simulation.
#[derive(Clone, Debug, Default)]
pub struct Measured {
    /// The seconds until all nodes had registered.
    pub joined_s: f64,
    /// The first idle phase. A phase is `None` if the run did not reach it.
    pub idle: Option<Phase>,
    /// The phase from the job's POST until its completion.
    pub job: Option<Phase>,
    /// The idle phase after the job, with the model on every node.
    pub idle_after: Option<Phase>,
    /// Idle, with [`Plan::models`] models on every node.
    pub idle_stocked: Option<Phase>,
    /// From the first pin's creation until every node has all [`Plan::pins`].
    pub pins_created: Option<Phase>,
    /// Idle, with every pin on every node.
    pub idle_pinned: Option<Phase>,
    /// From the first pin's update until every node has been told to link all new versions.
    pub pins_updated: Option<Phase>,
    /// Idle, with two versions of every pin on every node.
    pub idle_updated: Option<Phase>,
    /// The number of log entries written during the job.
    pub entries: u64,
    /// The leader's peak resident memory, up to the end of the job.
    pub leader_peak_bytes: u64,
    /// The Raft terms before and after the run. They are equal if there was no election.
    pub terms: (u64, u64),
    /// The reason why a node's session ended early, which also ended the run.
    pub ended: Option<String>,
}

/// The measurements of one phase.
#[derive(Clone, Debug, Default)]
pub struct Phase {
    /// The duration in seconds.
    pub took_s: f64,
    /// The leader's average CPU use, in cores.
    pub leader_cores: f64,
    /// The frames per second from all nodes together.
    pub up_per_s: f64,
    /// The frames per second from the leader to all nodes together.
    pub down_per_s: f64,
    /// The heartbeat round-trip times in milliseconds: p50, p99 and maximum.
    pub heartbeat_ms: [f64; 3],
}

impl Phase {
    /// The leader's total CPU time per frame received from a node, in microseconds.
    pub fn leader_us_per_frame(&self) -> f64 {
        match self.up_per_s > 0.0 {
            true => self.leader_cores / self.up_per_s * 1e6,
            false => 0.0,
        }
    }
}

/// Runs the simulation. Each phase's results are added to `report` when it ends, and `progress` is called when one
/// begins. A session that ends early stops the run, and is reported as a failed check instead of an error.
pub async fn run(plan: Plan, report: &Mutex<Report>, progress: impl FnMut(&str)) -> Result<()> {
    ensure!(plan.nodes > 0 && plan.chunks > 0, "nothing to simulate");
    let mut cluster = Cluster::prepare(&ClusterOptions {
        clients: 0,
        ..Default::default()
    })?;
    cluster.start_all().await?;
    let before = cluster.term().await?;
    report.lock().fleet = Some(Measured {
        terms: (before, before),
        ..Default::default()
    });
    let fleet = Fleet::default();
    // Stop the nodes on an early return too.
    let _stopped = fleet.stop.clone().drop_guard();
    let (failed, mut failures) = mpsc::unbounded_channel();
    let done = tokio::select! {
        done = phases(plan, &mut cluster, &fleet, failed, report, progress) => done.map(|()| None),
        Some(why) = failures.recv() => Ok(Some(why)),
    };
    // Prefer a node's failure to the phase's error, because both may have the same cause.
    let ended = match done {
        Ok(ended) => ended.or_else(|| failures.try_recv().ok()),
        Err(error) => Some(failures.try_recv().map_err(|_| error)?),
    };
    fleet.stop.cancel();
    fleet.nodes.close();
    let stopped = tokio::time::timeout(STOPPED, fleet.nodes.wait()).await;
    stopped.with_context(|| format!("simulated nodes do not stop within {STOPPED:?}"))?;
    let after = match tokio::time::timeout(SETTLED, cluster.term()).await {
        Ok(Ok(after)) => after,
        // If the term cannot be read either, report only the session that ended.
        _ if ended.is_some() => before,
        Ok(Err(error)) => return Err(error.context("the term after the run")),
        Err(_) => bail!("no master says its term within {SETTLED:?} after the run"),
    };
    let mut report = report.lock();
    let measured = report.fleet.get_or_insert_default();
    measured.terms = (before, after);
    measured.ended = ended;
    Ok(())
}

/// Simulated nodes, which have the label `pool` with the value [`POOL`].
#[derive(Default)]
pub(super) struct Fleet {
    pub counts: Arc<Counts>,
    pub stop: CancellationToken,
    nodes: TaskTracker,
}

impl Fleet {
    /// Registers the nodes with the leader, and returns their ids. `failed` receives the error if a session ends early.
    pub(super) async fn join(
        &self,
        rpc: &str,
        nodes: usize,
        work: Work,
        failed: mpsc::UnboundedSender<String>,
    ) -> Result<Vec<String>> {
        crate::failover::generator::allow_files(nodes as u64 + FILES)?;
        // Use loopback addresses, so that a program that probes them stays on this machine.
        let ids = Vec::from_iter((0..nodes).map(|i| format!("127.1.{}.{}:1", i / 100, 100 + i % 100)));
        let mut joining = stream::iter(ids.clone())
            .map(|id| async move {
                let register = Register {
                    capacity_bytes: FREE_BYTES,
                    free_bytes: FREE_BYTES,
                    labels: [("pool".into(), POOL.into())].into(),
                    ..NodeSession::registration(&id)
                };
                let session = NodeSession::join_as(rpc, register, None).await;
                session.with_context(|| format!("node {id}")).map(|s| (id, s))
            })
            .buffer_unordered(JOINING);
        while let Some(joined) = joining.next().await {
            let (id, session) = joined?;
            let later = STAGGER * self.nodes.len() as f64 / nodes as f64;
            let work = Work {
                takes: work.takes.mul_f64(1.0 + later),
                ..work
            };
            let (counts, stop, failed) = (Arc::clone(&self.counts), self.stop.clone(), failed.clone());
            self.nodes.spawn(async move {
                let mut node = Node::new(id, session, work, &counts);
                if let Err(error) = node.run(stop).await {
                    let _ = failed.send(format!("{error:#}"));
                }
            });
        }
        drop(joining);
        Ok(ids)
    }
}

/// Registers the nodes, and measures an idle phase, a job, another idle phase, and then the optional phases.
async fn phases(
    plan: Plan,
    cluster: &mut Cluster,
    fleet: &Fleet,
    failed: mpsc::UnboundedSender<String>,
    report: &Mutex<Report>,
    mut progress: impl FnMut(&str),
) -> Result<()> {
    let measured = |change: &dyn Fn(&mut Measured)| change(report.lock().fleet.get_or_insert_default());
    let counts = &fleet.counts;
    let leader = cluster.leader().await?;
    let rpc = cluster.rpc_addresses[leader].clone();
    let work = Work {
        bytes: plan.chunks * CHUNK_BYTES,
        block_bytes: block_size_for(plan.chunks * CHUNK_BYTES),
        objects: plan.chunks,
        takes: plan.task,
    };
    progress("nodes register");
    let began = Instant::now();
    let ids = fleet.join(&rpc, plan.nodes, work, failed).await?;
    let joined_s = began.elapsed().as_secs_f64();
    measured(&|m| m.joined_s = joined_s);

    let pid = cluster.masters[leader].pid().context("the leader is gone")?;
    progress("nothing is asked for");
    let rest = || async {
        let look = Look::now(pid, counts)?;
        tokio::time::sleep(plan.idle).await;
        look.since(pid, counts)
    };
    let idle = rest().await?;
    measured(&|m| m.idle = Some(idle.clone()));

    progress("one job with all nodes");
    let entries = applied(cluster, leader).await?;
    let look = Look::now(pid, counts)?;
    let (status, answer) = cluster.post_job(&job("fleet", work, &ids)).await?;
    ensure!(status == 201, "the job was answered with {status}: {answer}");
    let ended = cluster.wait_ended("fleet", PATIENCE).await?;
    ensure!(
        ended["status"] == "completed",
        "the job ended as {}: {}",
        ended["status"],
        ended["last_error"]
    );
    let job = look.since(pid, counts)?;
    let entries = applied(cluster, leader).await? - entries;
    let peak_bytes = cluster.masters[leader].peak_memory_bytes()?;
    measured(&|m| {
        m.job = Some(job.clone());
        m.entries = entries;
        m.leader_peak_bytes = peak_bytes;
    });

    progress("nothing is asked for of nodes that hold the model");
    let idle = rest().await?;
    measured(&|m| m.idle_after = Some(idle.clone()));

    let names: Vec<_> = (1..plan.models).map(|model| format!("stock-{model}")).collect();
    for names in names.chunks(STOCKING) {
        for name in names {
            cluster.create(&self::job(name, work, &ids)).await?;
        }
        for name in names {
            progress(&format!("staging {name}"));
            let ended = cluster.wait_ended(name, PATIENCE).await?;
            ensure!(
                ended["status"] == "completed",
                "{name} failed: {}",
                ended["last_error"]
            );
        }
    }
    if plan.models > 1 {
        let idle = rest().await?;
        measured(&|m| m.idle_stocked = Some(idle.clone()));
    }

    if plan.pins > 0 {
        let roll_out = async |revision| {
            let look = Look::now(pid, counts)?;
            pins::roll_out(cluster, leader, (plan.pins, plan.nodes), work, counts, revision).await?;
            look.since(pid, counts)
        };
        progress("creating pins");
        let created = roll_out("r1").await?;
        measured(&|m| m.pins_created = Some(created.clone()));
        let idle = rest().await?;
        measured(&|m| m.idle_pinned = Some(idle.clone()));
        progress("updating all pins");
        let updated = roll_out("r2").await?;
        measured(&|m| m.pins_updated = Some(updated.clone()));
        let idle = rest().await?;
        measured(&|m| m.idle_updated = Some(idle.clone()));
    }
    Ok(())
}

async fn applied(cluster: &mut Cluster, leader: usize) -> Result<u64> {
    let url = format!("{}/api/v1/cluster", cluster.endpoints[leader]);
    let view: Value = cluster.http.get(url).send().await?.json().await?;
    view["applied_index"].as_u64().context("no applied_index")
}

/// A manifest with one file. Its checksum is made up, because no node ever reads the file.
pub(super) fn manifest(name: &str, revision: &str, work: Work) -> Value {
    let file = json!({
        "path": "model.safetensors",
        "size_bytes": work.bytes,
        "checksum": format!("sha256:{}", "7".repeat(64)),
        "download_url": "https://models.example/model.safetensors",
        "chunk_layout": {
            "chunk_size_bytes": CHUNK_BYTES,
            "chunk_count": work.objects,
            "object_prefix": "fleet/r1/0",
        },
    });
    let mut manifest = model(name, revision);
    manifest["total_size_bytes"] = json!(work.bytes);
    manifest["file_manifest_version"] = json!("v1");
    manifest["files"] = json!([file]);
    manifest
}

fn model(name: &str, revision: &str) -> Value {
    json!({"model_id": name, "revision": revision, "format": "bin", "provider": "test"})
}

fn job(name: &str, work: Work, targets: &[String]) -> Value {
    json!({
        "job_id": name,
        "model": model(name, "r1"),
        "manifest": manifest(name, "r1", work),
        "seed_node_id": targets[0],
        "target_nodes": targets,
    })
}

/// The heartbeat round-trip times of all nodes since the last call, in microseconds.
fn heartbeats_us(counts: &Counts) -> Vec<u64> {
    let nodes = counts.heartbeats.lock();
    nodes.iter().flat_map(|node| node.lock().take()).collect()
}

struct Look {
    at: Instant,
    cpu: Cpu,
    up: u64,
    down: u64,
}

impl Look {
    /// Starts a measurement, and discards the earlier heartbeat samples.
    fn now(leader: u32, counts: &Counts) -> Result<Self> {
        drop(heartbeats_us(counts));
        Ok(Self {
            at: Instant::now(),
            cpu: Cpu::of(leader)?,
            up: counts.up.load(Ordering::Relaxed),
            down: counts.down.load(Ordering::Relaxed),
        })
    }

    fn since(self, leader: u32, counts: &Counts) -> Result<Phase> {
        let took_s = self.at.elapsed().as_secs_f64();
        let used = Cpu::of(leader)? - self.cpu;
        let mut heartbeats = heartbeats_us(counts);
        heartbeats.sort_unstable();
        let now = |count: &std::sync::atomic::AtomicU64| count.load(Ordering::Relaxed);
        Ok(Phase {
            took_s,
            // Leave out softirq time, which is counted for the whole machine and so includes the nodes' side of the
            // connections.
            leader_cores: (used.user_s + used.system_s) / took_s,
            up_per_s: (now(&counts.up) - self.up) as f64 / took_s,
            down_per_s: (now(&counts.down) - self.down) as f64 / took_s,
            heartbeat_ms: [0.5, 0.99, 1.0].map(|p| percentile(&heartbeats, p) as f64 / 1e3),
        })
    }
}
