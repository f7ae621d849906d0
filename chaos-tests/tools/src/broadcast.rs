//! The broadcast benchmark: compares a distribution from one source to many nodes with one plain TCP stream.
//!
//! Each [`Round`] has its own testbed with the seed (`c0`), the target nodes (`c1` and up, called followers in the
//! code) and three masters, all behind links of the same rate. First, a plain TCP stream between two hosts other than
//! the seed measures the links' goodput B. Then Mooncake distributes the file of size S. Finally, with the masters and
//! nodes stopped, the other tools (called peers in the code) deliver the same file over the same links, one after the
//! other. The lower bound on the time is S/B, because a receiver cannot be faster than its own link.
//!
//! Mooncake's time runs from just before the request is sent until a long-polling caller reads that the last relevant
//! placement, including the seed's, is `staged`. Afterwards, every tool's copies are compared with the source, byte by
//! byte.
//!
//! All hosts share this machine's cores, so at high link rates the benchmark measures the CPU instead of the network.
//! The kernel's link counters include frame headers and retransmissions. The payload counters come from the nodes.

mod cold_start;
pub(crate) mod mooncake;
mod peers;
mod plan;
mod pool;
mod report;
pub(crate) mod stream;
mod usage;
mod weights;

pub use cold_start::ColdStart;
pub use plan::{Peer, Round, Setup, Slow, Subject, tools_are_there};
pub use pool::PoolArgs;
pub use report::{Machine, Report};
pub use stream::{available_memory, disk_rate};
pub use usage::Usage;
pub use weights::{WeightsArgs, Work};

use crate::{
    model::{Model, Prepared},
    process::Process,
    testbed::{DirectIo, Testbed, TestbedOptions, Traffic, client_host},
};
use anyhow::{Context, Result, ensure};
use peers::{Delivery, Torrent, deliver};
use plan::time_for;
use std::{
    collections::BTreeMap,
    fs::File,
    io::Read,
    path::{Path, PathBuf},
    time::Duration,
};

/// The maximum size of the plain stream, which is enough to measure the rate.
const MOST_PLAIN_BYTES: u64 = 256 << 20;
/// A tool times out after this many times what the seed would need to serve each node in turn, plus [`SPARE`].
const PATIENCE: u32 = 3;
const SPARE: Duration = Duration::from_secs(120);

/// The result of one run of one tool.
#[derive(Clone, Debug)]
pub struct Measured {
    /// The tool that was measured.
    pub subject: Subject,
    /// The number of target nodes, excluding the seed.
    pub followers: usize,
    /// The manifest's chunk size. Only set for Mooncake.
    pub chunk_bytes: Option<u64>,
    /// The lower bound for a target with the normal link rate: size divided by goodput, or the download time from the
    /// rate-limited source.
    pub bound: Duration,
    /// The time until the last node with the normal link rate had the file. Excludes nodes that were killed or joined
    /// later.
    pub makespan: Duration,
    /// The time until the last node with a slower link had the file.
    pub slow: Option<Duration>,
    /// The time from the second job's request until the node that joined late had the file.
    pub joined: Option<Duration>,
    /// The bytes sent over the seed's link.
    pub sent_bytes: u64,
    /// The most bytes received over one target's link, among the targets that count for `makespan`.
    pub received_bytes: u64,
    /// The block bytes according to the nodes' own metrics. Only set for Mooncake.
    pub payload: Option<Payload>,
    /// The increase of the Raft term during the run.
    pub elections: Option<u64>,
}

/// The bytes of block data, according to the nodes' metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Payload {
    /// The bytes that the seed sent.
    pub sent_bytes: u64,
    /// The most bytes that one target fetched, including blocks that it fetched again.
    pub received_bytes: u64,
}

/// The benchmark's model, with the manifest and torrent that are computed once for all rounds.
pub struct Benchmark {
    setup: Setup,
    memory: bool,
    direct_io: DirectIo,
    prepared: Prepared,
    /// The same model's earlier revision.
    base: Option<Prepared>,
    torrent: Option<Torrent>,
    directory: PathBuf,
}

/// The raw result of a delivery: when each client had the file, the path of its copy, and the traffic on each link.
struct Carried {
    at: BTreeMap<usize, (Duration, PathBuf)>,
    joined: Option<Duration>,
    traffic: BTreeMap<String, Traffic>,
    payload: Option<Payload>,
    elections: Option<u64>,
    usage: Option<Usage>,
}

impl Benchmark {
    /// Creates the model in `directory`, which the seed reads in every round. With `memory`, the nodes keep their stores
    /// in memory.
    pub fn prepare(setup: Setup, directory: &Path, memory: bool) -> Result<Self> {
        setup.check()?;
        let layout = setup.layout();
        let files: Vec<_> = layout.iter().map(|(name, size)| (name.as_str(), *size)).collect();
        let model = match setup.weights {
            Some(_) => Model::existing(directory, "broadcast"),
            None => Model::create(directory, "broadcast", &files)?,
        };
        let base = setup
            .base()
            .map(|base| Prepared::of(Model::existing(base, "broadcast")));
        let file = directory.join(files[0].0);
        // Sync now, so that the model is not written back to the disk during a measurement.
        rustix::fs::syncfs(File::open(&file)?)?;
        let torrent = match setup.peers.contains(&Peer::Aria2) {
            true => Some(Torrent::of(&file, files[0].0)?),
            false => None,
        };
        Ok(Self {
            setup,
            memory,
            direct_io: DirectIo::Auto,
            prepared: Prepared::of(model)?,
            base: base.transpose()?.map(|base| base.revised("r0")),
            torrent,
            directory: directory.to_owned(),
        })
    }

    /// Sets the nodes' `--direct-io`.
    pub fn with_direct_io(self, direct_io: DirectIo) -> Self {
        Self { direct_io, ..self }
    }

    /// Starts the round's testbed and measures each of its tools. `measured` receives each result immediately, for
    /// Mooncake together with the [`Usage`] of the target nodes.
    pub async fn measure(
        &self,
        round: &Round,
        mut begins: impl FnMut(Subject),
        mut measured: impl FnMut(Measured, Option<Usage>),
    ) -> Result<()> {
        let setup = &self.setup;
        let options = TestbedOptions {
            masters: 3,
            clients: setup.clients(round.followers),
            link: Some(setup.link_bits_per_s),
            balancer: None,
            client_memory_bytes: self.memory.then(|| setup.memory_bytes(round.followers)),
            allow_sources: setup
                .base()
                .into_iter()
                .chain([&*self.directory])
                .map(|dir| dir.display().to_string())
                .collect(),
            client_args: vec![format!("--compression={}", setup.compression)],
            ..Default::default()
        };
        let mut bed = Testbed::start_with(options, |bed| {
            bed.set_direct_io(self.direct_io);
            Ok(())
        })
        .await?;
        if let Some(rate) = setup.seed_link_bits_per_s {
            bed.network.shape(&client_host(0), Some(rate))?;
        }
        if let Some(slow) = setup.slow {
            for client in setup.usual(round.followers).end() + 1..=round.followers {
                bed.network
                    .shape(&client_host(client), Some(slow.link_bits_per_s))?;
            }
        }
        let bound = self.bound(&mut bed).await?;
        if let Some(cap) = setup.flow_bits_per_s {
            for client in 0..setup.clients(round.followers) {
                bed.network
                    .cap_flows(&client_host(client), setup.link_bits_per_s, cap)?;
            }
        }
        for &subject in &round.subjects {
            begins(subject);
            // The time that a seed would need to serve the nodes one after the other.
            let star = bound * (round.followers as u32 + 1);
            let patience = star * PATIENCE * self.slowest_by() + SPARE;
            let carried = tokio::time::timeout(patience, self.carry(&mut bed, round, subject, bound));
            let carried = carried.await.with_context(|| {
                format!(
                    "{subject:?} did not end within {patience:?}\n{}",
                    bed.cluster.log_tails()
                )
            })??;
            self.compare(&carried).await?;
            measured(self.measured(round, subject, bound, &carried)?, carried.usage);
            self.clear(&mut bed)?;
        }
        bed.finish();
        Ok(())
    }

    /// The factor by which a slow link, or the cap per flow, is slower than the normal link rate.
    fn slowest_by(&self) -> u32 {
        let usual = self.setup.link_bits_per_s;
        let slow = self.setup.slow.map_or(usual, |slow| slow.link_bits_per_s);
        usual.div_ceil(self.setup.flow_bits_per_s.unwrap_or(slow)).max(1) as u32
    }

    async fn bound(&self, bed: &mut Testbed) -> Result<Duration> {
        let size = self.setup.size_bytes;
        if let Some(limit) = self.setup.source_bits_per_s {
            let source = bed.serve(&self.directory).await?;
            let base = source.url.clone();
            if self.setup.source_per_node {
                bed.network
                    .cap_destinations("src", self.setup.link_bits_per_s, limit)?;
            } else {
                source.limit_rate(Some(limit / 8));
            }
            let mut took = Duration::ZERO;
            for (name, size) in self.setup.layout() {
                took += stream::download(bed, "c1", format!("{base}/{name}"), size).await?;
            }
            return Ok(took);
        }
        // Avoid the seed, whose link may have a different rate. The first target always has the normal rate.
        let plain = size.min(MOST_PLAIN_BYTES);
        let goodput = stream::goodput(bed, "src", "c1", plain).await?;
        Ok(time_for(size, goodput))
    }

    async fn carry(
        &self,
        bed: &mut Testbed,
        round: &Round,
        subject: Subject,
        bound: Duration,
    ) -> Result<Carried> {
        let before = bed.network.traffic()?;
        let peer = match subject {
            Subject::Mooncake => return mooncake::run(self, bed, round, None, bound).await,
            Subject::Disturbed => {
                return mooncake::run(self, bed, round, Some(bound / 2 / self.setup.seeds), bound).await;
            }
            Subject::Peer(peer) => peer,
        };
        let file = self.directory.join(&self.setup.layout()[0].0);
        let delivery = Delivery {
            file: &file,
            is_weights: self.setup.weights.is_some(),
            base: self.setup.base(),
            torrent: self.torrent.as_ref(),
            followers: round.followers,
        };
        let delivered = deliver(peer, bed, &delivery).await?;
        Ok(Carried {
            at: (usize::from(peer != Peer::Rsync)..).zip(delivered).collect(),
            joined: None,
            traffic: since(&before, &bed.network.traffic()?),
            payload: None,
            elections: None,
            usage: None,
        })
    }

    fn measured(
        &self,
        round: &Round,
        subject: Subject,
        bound: Duration,
        carried: &Carried,
    ) -> Result<Measured> {
        let usual = self.setup.usual(round.followers);
        let slow = usual.end() + 1..=round.followers;
        let last = |which: &dyn Fn(usize) -> bool| {
            let at = carried.at.iter().filter(|(client, _)| which(**client));
            at.map(|(_, (at, _))| *at).max()
        };
        let received = usual
            .clone()
            .filter(|client| carried.at.contains_key(client))
            .filter_map(|client| carried.traffic.get(&client_host(client)));
        let seed = carried.traffic.get(&client_host(0));
        Ok(Measured {
            subject,
            followers: round.followers,
            chunk_bytes: (!matches!(subject, Subject::Peer(_))).then_some(round.chunk_bytes),
            bound,
            // The seed counts too, because it is staged only once it has sealed the model, after the last byte.
            makespan: last(&|client| client == 0 || usual.contains(&client)).context("nobody has it")?,
            slow: last(&|client| slow.contains(&client)),
            joined: carried.joined,
            sent_bytes: seed.context("the seed has no link")?.sent_bytes,
            received_bytes: received.map(|t| t.received_bytes).max().unwrap_or_default(),
            payload: carried.payload,
            elections: carried.elections,
        })
    }

    /// Fails unless every copy is identical to the source.
    async fn compare(&self, carried: &Carried) -> Result<()> {
        for (_, copy) in carried.at.values() {
            let (source, copy, layout) = (self.directory.clone(), copy.clone(), self.setup.layout());
            let compare = move || match copy.is_dir() {
                true => layout
                    .iter()
                    .try_for_each(|(name, _)| same(&source.join(name), &copy.join(name))),
                false => same(&source.join(&layout[0].0), &copy),
            };
            tokio::task::spawn_blocking(compare).await??;
        }
        Ok(())
    }

    /// Kills the masters and nodes, and empties the stores for the next tool.
    fn clear(&self, bed: &mut Testbed) -> Result<()> {
        let cluster = &mut bed.cluster;
        let processes = cluster.masters.iter_mut().chain(&mut cluster.clients);
        processes.for_each(Process::kill);
        for root in &cluster.roots {
            std::fs::remove_dir_all(root)?;
            std::fs::create_dir(root)?;
            // Sync now, so that these deletions do not slow down the next tool.
            rustix::fs::syncfs(File::open(root)?)?;
        }
        Ok(())
    }
}

fn since(before: &BTreeMap<String, Traffic>, now: &BTreeMap<String, Traffic>) -> BTreeMap<String, Traffic> {
    let before = |host| before.get(host).copied().unwrap_or_default();
    now.iter()
        .map(|(host, traffic)| (host.clone(), *traffic - before(host)))
        .collect()
}

/// Compares two files byte by byte, and fails if they differ.
fn same(source: &Path, copy: &Path) -> Result<()> {
    const BUFFER_BYTES: u64 = 1 << 20;
    let open = |path: &Path| File::open(path).with_context(|| format!("no copy at {}", path.display()));
    let (mut a, mut b) = (open(source)?, open(copy)?);
    let (mut of_a, mut of_b) = (Vec::new(), Vec::new());
    let mut at = 0;
    loop {
        of_a.clear();
        of_b.clear();
        (&mut a).take(BUFFER_BYTES).read_to_end(&mut of_a)?;
        (&mut b).take(BUFFER_BYTES).read_to_end(&mut of_b)?;
        ensure!(
            of_a == of_b,
            "{} is not what was carried: it differs within the {BUFFER_BYTES} bytes at {at}",
            copy.display()
        );
        if of_a.is_empty() {
            return Ok(());
        }
        at += of_a.len() as u64;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comparison_fails_for_truncated_modified_or_missing_copy() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name| directory.path().join(name);
        let mut bytes = vec![1; (1 << 20) + 7];
        std::fs::write(path("a"), &bytes).unwrap();
        std::fs::write(path("b"), &bytes).unwrap();
        same(&path("a"), &path("b")).unwrap();
        std::fs::write(path("b"), &bytes[1..]).unwrap();
        assert!(same(&path("a"), &path("b")).is_err(), "shorter");
        bytes[1 << 20] = 2;
        std::fs::write(path("b"), &bytes).unwrap();
        assert!(same(&path("a"), &path("b")).is_err(), "a byte");
        assert!(same(&path("a"), &path("c")).is_err(), "missing");
    }
}
