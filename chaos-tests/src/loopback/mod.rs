//! What it costs a receiver to take a model in: CPU time and throughput with nothing shaped, beside a floor that does
//! the least that any receiver with these digests must do.
//!
//! Both run between the same two hosts of one testbed, in turn. The seed has the model before: what is measured is the
//! transfer alone. Of the receiver counts the user and system time of its process, and the softirq time of the whole
//! machine meanwhile, which the kernel charges to nobody: on both sides alike.
//!
//! The floor reads blocks of the product's size from a socket, computes the product's digest of each, writes it at its
//! place, and syncs at the end: one thread and one connection for each core, a sender with `sendfile`. It has no
//! journal, asks nobody, and finds nothing wrong.
//!
//! Beside both, where it can be had, Mooncake Store ([`store`]).
//!
//! The sender's CPU is told beside, for all hosts share the cores of one machine: what it takes the receiver has not. Not
//! measured: a machine for each host.

mod cpu;
pub mod floor;
mod report;
pub mod store;
mod tls;

pub use cpu::Cpu;
pub use report::{Measured, Report, Side};

use crate::{
    broadcast::mooncake::{WAIT, Watch},
    model::{Model, Prepared},
    process::peak_memory_bytes,
    testbed::{Testbed, TestbedOptions},
};
use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

const SEED: usize = 0;
const RECEIVER: usize = 1;
/// Room beside the models in a tmpfs.
const MEMORY_SPARE_BYTES: u64 = 256 << 20;
/// One transfer is given up after so long for each GiB, and [`SPARE`].
const PATIENCE_PER_GIB: Duration = Duration::from_secs(120);
const SPARE: Duration = Duration::from_secs(120);

/// What is moved, and how the floor is built.
#[derive(Clone, Debug)]
pub struct Setup {
    /// Of the model.
    pub size_bytes: u64,
    /// Of the manifests: the product moves the same file once with chunks of each size.
    pub chunks: Vec<u64>,
    /// Connections and threads of the floor.
    pub streams: usize,
    /// Whether nodes and floor write to memory.
    pub memory: bool,
}

/// One transfer.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Sample {
    /// From the request (the floor: from the first connection) until all is written and synced.
    pub took_s: f64,
    /// Of the receiver meanwhile.
    pub cpu: Cpu,
    /// Most memory that the receiver had resident in its life; of Mooncake Store what it receives into, too.
    pub peak_rss_bytes: u64,
    /// Of the floor and the product.
    pub sender: Option<Sender>,
}

/// The other end of a transfer.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Sender {
    /// User and system time of its process.
    pub cpu_s: f64,
    /// Most memory that it had resident in its life: of the product also while it acquired the model.
    pub peak_rss_bytes: u64,
}

impl Sender {
    fn since(before: Cpu, pid: u32) -> Result<Self> {
        let cpu = Cpu::of(pid)? - before;
        Ok(Self {
            cpu_s: cpu.user_s + cpu.system_s,
            peak_rss_bytes: peak_memory_bytes(pid)?,
        })
    }
}

/// The model, made once.
pub struct Loopback {
    setup: Setup,
    /// By chunk size. Their contents differ, or the receiver would reuse its own copy instead of fetching.
    prepared: BTreeMap<u64, Prepared>,
    folder: PathBuf,
    /// A Python that has Mooncake Store.
    store: Option<PathBuf>,
}

impl Loopback {
    /// Makes the model below `folder`. `store`: a Python that has Mooncake Store, which is then measured beside.
    pub fn prepare(setup: Setup, folder: &Path, store: Option<PathBuf>) -> Result<Self> {
        Self::prepare_shards(setup, 1, folder, store)
    }

    /// [`Self::prepare`] of a model with this many files. The floor always moves one.
    pub fn prepare_shards(setup: Setup, shards: u64, folder: &Path, store: Option<PathBuf>) -> Result<Self> {
        let mut prepared = BTreeMap::new();
        for &chunk_bytes in &setup.chunks {
            let folder = folder.join(chunk_bytes.to_string());
            let names = Vec::from_iter((0..shards).map(|index| format!("{index}.bin")));
            let size = |index: u64| (setup.size_bytes + index) / shards;
            let files = Vec::from_iter(names.iter().map(String::as_str).zip((0..).map(size)));
            let model = Model::create(&folder, "loopback", &files)?;
            rustix::fs::syncfs(File::open(&folder)?)?;
            prepared.insert(chunk_bytes, Prepared::of(model)?);
        }
        Ok(Self {
            setup,
            prepared,
            folder: folder.to_owned(),
            store,
        })
    }

    /// The floor, the product and whoever else, one after the other, on a testbed of their own. With each `turn` another
    /// one is first: who comes later finds other caches.
    pub async fn run(&self, turn: usize) -> Result<Measured> {
        let size = self.setup.size_bytes;
        let mut bed = Testbed::start(self.options()).await?;
        let patience = self.patience();
        let mut measured = Measured::new();
        let any = self.prepared.values().next().context("--chunk needs a size")?;
        let mut sides = Side::all(&self.setup, self.store.is_some());
        let first = turn % sides.len();
        sides.rotate_left(first);
        for side in sides {
            let transfer = async {
                match side {
                    Side::Floor => floor::transfer(&bed, &self.setup, &any.model.folder).await,
                    Side::Product { chunk_bytes } => self.product(&mut bed, chunk_bytes, patience).await,
                    Side::Tls => unreachable!("TLS has its own testbed: see `run_tls`"),
                    Side::Store => {
                        store::get(&bed, self.store.as_ref().expect("else it is no side"), size).await
                    }
                }
            };
            let sample = tokio::time::timeout(patience, transfer).await;
            let sample = sample
                .with_context(|| format!("{} does not end\n{}", side.name(), bed.cluster.log_tails()))??;
            measured.insert(side, sample);
        }
        bed.finish();
        Ok(measured)
    }

    fn options(&self) -> TestbedOptions {
        let size = self.setup.size_bytes;
        TestbedOptions {
            masters: 3,
            clients: 2,
            balancer: None,
            client_memory_bytes: self.setup.memory.then_some(2 * size + MEMORY_SPARE_BYTES),
            allow_sources: vec![self.folder.display().to_string()],
            ..Default::default()
        }
    }

    fn patience(&self) -> Duration {
        PATIENCE_PER_GIB * self.setup.size_bytes.div_ceil(1 << 30) as u32 + SPARE
    }

    /// The seed acquires the model first, which does not count.
    async fn product(&self, bed: &mut Testbed, chunk_bytes: u64, patience: Duration) -> Result<Sample> {
        let (acquire, receive) = (format!("acquire-{chunk_bytes}"), format!("receive-{chunk_bytes}"));
        let base = format!("file://{}/{chunk_bytes}", self.folder.display());
        let prepared = self.prepared[&chunk_bytes]
            .in_chunks_of(chunk_bytes)?
            .revised(&chunk_bytes.to_string());
        let nodes = &bed.cluster.nodes;
        let request = |job: &str, target: usize| {
            prepared.request(job, &base, &nodes[SEED], std::slice::from_ref(&nodes[target]))
        };
        let (first, body) = (request(&acquire, SEED)?, request(&receive, RECEIVER)?);
        bed.cluster.complete(&first, patience).await?;
        let pid = |client: usize| bed.cluster.clients[client].pid().context("a node does not run");
        let (seed, receiver) = (pid(SEED)?, pid(RECEIVER)?);
        let (seed_before, before) = (Cpu::of(seed)?, Cpu::of(receiver)?);
        let began = Instant::now();
        bed.cluster.create(&body).await?;
        let mut watch = Watch::new(&receive, BTreeSet::from([RECEIVER]));
        while !watch.is_done() {
            watch.look(bed, WAIT).await?;
        }
        let cpu = Cpu::of(receiver)? - before;
        let sender = Some(Sender::since(seed_before, seed)?);
        let peak_rss_bytes = peak_memory_bytes(receiver)?;
        let (took, _) = watch.since(began).remove(&RECEIVER).context("just staged")?;
        let name = format!("loopback@{chunk_bytes}");
        bed.cluster
            .operate(&["models", "delete", &name, "--all", "--yes", "--wait-timeout=10m"])
            .await?;
        Ok(Sample {
            took_s: took.as_secs_f64(),
            cpu,
            peak_rss_bytes,
            sender,
        })
    }
}
