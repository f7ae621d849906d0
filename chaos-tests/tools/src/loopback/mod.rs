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
//! A second floor does the same with direct I/O. Mooncake Store ([`store`]) and XRootD ([`xrootd`]) are measured if they
//! are installed. Every sender's files are read into the page cache before the clock starts.
//!
//! The sender's CPU is told beside, for all hosts share the cores of one machine: what it takes the receiver has not. Not
//! measured: a machine for each host.

mod cpu;
mod files;
pub mod floor;
mod options;
mod report;
pub mod store;
pub mod thin;
mod tls;
pub mod xrootd;

pub use cpu::Cpu;
pub use options::{Options, Subject};
pub use report::{Report, Samples};

use crate::{
    broadcast::mooncake::{WAIT, Watch},
    disk::Disk,
    model::{Model, Prepared},
    process::peak_memory_bytes,
    testbed::{SlowSyncs, Testbed, TestbedOptions},
};
use anyhow::{Context, Result, ensure};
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
/// Capacity of a throttled disk beyond twice the model. Its image is sparse.
const DISK_SPARE_BYTES: u64 = 1 << 30;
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
    /// From the request (the floor: from the first connection) until all is written and synced. With
    /// [`Options::baseline`], until it has also been read once.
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
    options: Options,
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
            options: Options::default(),
            prepared,
            folder: folder.to_owned(),
            store,
        })
    }

    /// Sets what is measured in addition, and the nodes' settings.
    pub fn with_options(self, options: Options) -> Self {
        Self { options, ..self }
    }

    /// Measures every subject once. The order rotates with `turn`, because later transfers find other caches.
    pub async fn measure(&self, turn: usize) -> Result<Samples> {
        let mut testbeds = self
            .options
            .subjects_by_testbed(&self.setup, self.store.is_some());
        let first = turn % testbeds.len();
        testbeds.rotate_left(first);
        let mut samples = Samples::new();
        for subjects in testbeds {
            samples.extend(self.run_on_one_testbed(subjects, turn).await?);
        }
        Ok(samples)
    }

    async fn run_on_one_testbed(&self, mut subjects: Vec<Subject>, turn: usize) -> Result<Samples> {
        let first = turn % subjects.len();
        subjects.rotate_left(first);
        let mut bed =
            Testbed::start_with(self.testbed_options(), |bed| self.configure(bed, subjects[0])).await?;
        let mut samples = Samples::new();
        for subject in subjects {
            let sample = tokio::time::timeout(self.patience(), self.transfer(&mut bed, subject)).await;
            let sample = sample
                .with_context(|| format!("{} timed out\n{}", subject.name(), bed.cluster.log_tails()))??;
            samples.insert(subject, sample);
            // The next subject must not pay for deleting this one's files.
            rustix::fs::syncfs(File::open(&bed.cluster.roots[RECEIVER])?)?;
        }
        bed.finish();
        Ok(samples)
    }

    /// Prepares the nodes for `subject`, before they start.
    fn configure(&self, bed: &mut Testbed, subject: Subject) -> Result<()> {
        bed.set_direct_io(self.options.direct_io);
        if let Some(rate) = self.options.disk_bytes_per_s {
            let size = 2 * self.setup.size_bytes + DISK_SPARE_BYTES;
            let disk = Disk::create_throttled(bed.dir(), &bed.cluster.clients[RECEIVER].name, size, rate)?;
            ensure!(
                disk.path() == bed.cluster.roots[RECEIVER],
                "only a store on a disk can be throttled"
            );
            bed.client_disks.push(disk);
        }
        match (subject, &self.options.baseline) {
            (Subject::Tls, _) => tls::enable_tls(bed)?,
            (Subject::Delayed, _) => {
                let slow = SlowSyncs::build(bed.dir())?;
                let receiver = &mut bed.cluster.clients[RECEIVER];
                slow.preload(receiver);
                slow.delay_writes(receiver, self.options.write_delay)?;
            }
            (Subject::Baseline, Some(program)) => {
                for client in &mut bed.cluster.clients {
                    client.set_program(program.clone());
                }
            }
            _ => {}
        }
        Ok(())
    }

    async fn transfer(&self, bed: &mut Testbed, subject: Subject) -> Result<Sample> {
        let setup = &self.setup;
        let first_chunk = *setup.chunks.first().context("--chunk needs a size")?;
        let model = &self.prepared[&first_chunk].model.folder;
        match subject {
            Subject::Floor | Subject::DirectFloor | Subject::CipherFloor => {
                let cipher = subject == Subject::CipherFloor;
                let direct = subject == Subject::DirectFloor || (cipher && self.options.is_direct(setup));
                floor::transfer(bed, setup, model, direct, cipher).await
            }
            Subject::Product { chunk_bytes } => self.product(bed, chunk_bytes).await,
            Subject::Tls | Subject::Baseline => self.product(bed, first_chunk).await,
            Subject::Xrdcp => xrootd::transfer(bed, setup, model).await,
            Subject::Store => {
                let python = self.store.as_ref().context("Mooncake Store is not installed")?;
                store::get(bed, python, subject.size_bytes(setup)).await
            }
            Subject::Delayed => {
                let slow = SlowSyncs(bed.dir().into());
                slow.delay(
                    &bed.cluster.clients[RECEIVER],
                    self.options.sync_delay.as_millis() as u64,
                )?;
                let sample = self.product(bed, first_chunk).await?;
                let (delayed, size) = (slow.delayed_bytes()?, setup.size_bytes);
                ensure!(
                    delayed >= size || self.options.write_delay.is_zero(),
                    "only {delayed} of {size} bytes were delayed: the node bypasses the C library's pwrite64 and pwritev64"
                );
                Ok(sample)
            }
        }
    }

    fn testbed_options(&self) -> TestbedOptions {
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
        let size = self.setup.size_bytes;
        // A throttled disk writes the model once and may read it once.
        let disk_s = self.options.disk_bytes_per_s.map_or(0, |rate| 2 * size / rate);
        PATIENCE_PER_GIB * size.div_ceil(1 << 30) as u32 + Duration::from_secs(disk_s) + SPARE
    }

    /// The seed acquires the model first, which does not count.
    async fn product(&self, bed: &mut Testbed, chunk_bytes: u64) -> Result<Sample> {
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
        let acquired = bed.cluster.complete(&first, self.patience()).await?;
        let staged = bed.cluster.placement(&acquired, SEED)["local_path"].as_str();
        files::evict(&prepared.model.folder)?;
        files::reload(Path::new(staged.context("the seed has not staged the model")?))?;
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
        let (mut took, staged) = watch.since(began).remove(&RECEIVER).context("just staged")?;
        if self.options.baseline.is_some() {
            files::read(&staged)?;
            took = began.elapsed();
        }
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
