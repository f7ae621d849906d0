//! Measures a receiver's CPU time and throughput over unshaped links. It is compared with the floor, which does the
//! minimum that any receiver with the same digests must do.
//!
//! Both run alternately between the same two hosts of one testbed. The seed already has the model, so only the transfer
//! is measured. For both, the receiver's CPU time is its process's user and system time, plus the whole machine's
//! softirq time, which the kernel charges to no process.
//!
//! The floor reads blocks of Mooncake's size from a socket, computes Mooncake's digest of each, writes it at its
//! offset, and syncs at the end. It has one thread and one connection per core, and its sender uses `sendfile`. It
//! keeps no journal, sends no requests, and detects no errors.
//!
//! A second floor does the same with direct I/O. Mooncake Store ([`store`]) and XRootD ([`xrootd`]) are measured if
//! they are installed. Every sender's files are read into the page cache before the clock starts.
//!
//! The sender's CPU time is reported too, because all hosts share one machine's cores, so the sender takes CPU from the
//! receiver. Hosts on separate machines are not measured.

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
/// Extra space in the tmpfs, in addition to the models.
const MEMORY_SPARE_BYTES: u64 = 256 << 20;
/// Capacity of a throttled disk beyond twice the model. Its image is sparse.
const DISK_SPARE_BYTES: u64 = 1 << 30;
/// A transfer times out after this long per GiB, plus [`SPARE`].
const PATIENCE_PER_GIB: Duration = Duration::from_secs(120);
const SPARE: Duration = Duration::from_secs(120);

/// The parameters of the loopback benchmark.
#[derive(Clone, Debug)]
pub struct Setup {
    /// The size of the model.
    pub size_bytes: u64,
    /// The manifest chunk sizes. Mooncake transfers a model once with each.
    pub chunks: Vec<u64>,
    /// The number of the floor's connections and threads.
    pub streams: usize,
    /// Whether the nodes and the floor write to memory instead of the disk.
    pub memory: bool,
}

/// The measurements of one transfer.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Sample {
    /// The seconds from the request (for the floor, from the first connection) until everything is written and synced.
    /// With [`Options::baseline`], this includes reading it once.
    pub took_s: f64,
    /// The receiver's CPU time during the transfer.
    pub cpu: Cpu,
    /// The peak resident memory of the receiver's process. For Mooncake Store, this includes the destination buffers.
    pub peak_rss_bytes: u64,
    /// The sender's measurements. `None` for Mooncake Store.
    pub sender: Option<Sender>,
}

/// The measurements of a transfer's sender.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Sender {
    /// The user and system time of the sender's process, in seconds.
    pub cpu_s: f64,
    /// The peak resident memory of the sender's process. For Mooncake, this includes its download from the source.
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

/// The loopback benchmark, with its models, which are created once for all runs.
pub struct Loopback {
    setup: Setup,
    options: Options,
    /// One model for each chunk size. Their contents differ, because the receiver would otherwise reuse its own copy.
    prepared: BTreeMap<u64, Prepared>,
    directory: PathBuf,
    /// A Python interpreter that has Mooncake Store installed.
    store: Option<PathBuf>,
}

impl Loopback {
    /// Creates the models in `directory`. If `store` names a Python interpreter with Mooncake Store, that is measured too.
    pub fn prepare(setup: Setup, directory: &Path, store: Option<PathBuf>) -> Result<Self> {
        Self::prepare_shards(setup, 1, directory, store)
    }

    /// Like [`Self::prepare`], for a model of `shards` files. The floor always transfers a single file.
    pub fn prepare_shards(
        setup: Setup,
        shards: u64,
        directory: &Path,
        store: Option<PathBuf>,
    ) -> Result<Self> {
        let mut prepared = BTreeMap::new();
        for &chunk_bytes in &setup.chunks {
            let directory = directory.join(chunk_bytes.to_string());
            let names = Vec::from_iter((0..shards).map(|index| format!("{index}.bin")));
            let size = |index: u64| (setup.size_bytes + index) / shards;
            let files = Vec::from_iter(names.iter().map(String::as_str).zip((0..).map(size)));
            let model = Model::create(&directory, "loopback", &files)?;
            rustix::fs::syncfs(File::open(&directory)?)?;
            prepared.insert(chunk_bytes, Prepared::of(model)?);
        }
        Ok(Self {
            setup,
            options: Options::default(),
            prepared,
            directory: directory.to_owned(),
            store,
        })
    }

    /// Sets what is measured in addition, and the nodes' settings.
    pub fn with_options(self, options: Options) -> Self {
        Self { options, ..self }
    }

    /// Measures every subject once. The order rotates with `turn`, because earlier transfers affect the caches.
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
            // Sync now, so that deleting this subject's files does not slow down the next one.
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
        let model = &self.prepared[&first_chunk].model.directory;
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
            allow_sources: vec![self.directory.display().to_string()],
            ..Default::default()
        }
    }

    fn patience(&self) -> Duration {
        let size = self.setup.size_bytes;
        // A throttled disk writes the model once and may read it once.
        let disk_s = self.options.disk_bytes_per_s.map_or(0, |rate| 2 * size / rate);
        PATIENCE_PER_GIB * size.div_ceil(1 << 30) as u32 + Duration::from_secs(disk_s) + SPARE
    }

    /// Measures one transfer by Mooncake. The seed first downloads the model from the source, which is not timed.
    async fn product(&self, bed: &mut Testbed, chunk_bytes: u64) -> Result<Sample> {
        let (acquire, receive) = (format!("acquire-{chunk_bytes}"), format!("receive-{chunk_bytes}"));
        let base = format!("file://{}/{chunk_bytes}", self.directory.display());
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
        files::evict(&prepared.model.directory)?;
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
            .operate(&["models", "delete", &name, "--all", "--yes", "--max-wait=10m"])
            .await?;
        Ok(Sample {
            took_s: took.as_secs_f64(),
            cpu,
            peak_rss_bytes,
            sender,
        })
    }
}
