//! `broadcast`: compares the time of a distribution with that of one plain TCP stream, and with other tools.

use anyhow::{Context, Result};
use clap::{Parser, ValueEnum};
use indicatif::{ProgressBar, ProgressStyle};
use mooncake_chaos::{
    arguments::parse_size,
    broadcast::{
        Benchmark, ColdStart, Machine, Peer, PoolArgs, Report, Setup, Slow, Subject, WeightsArgs, Work,
        available_memory, disk_rate, tools_are_there,
    },
    process,
    report::{exit_code, print_if_interrupted},
    testbed::{DirectIo, parse_rate},
};
use parking_lot::Mutex;
use std::{
    path::{Path, PathBuf},
    process::ExitCode,
    sync::Arc,
    time::Duration,
};

/// Distributes a file from a seed to all followers over shaped links, and lets other tools do the same.
///
/// The bound is S/B: the size by what one plain TCP stream brings on the same testbed. Exit code 0: all that is wanted
/// of the rows measured holds; 2: some of it does not, and is named; 1: it could not be
/// measured. Needs root, Debian's iproute2 and nftables, and what the peers need: aria2, nginx-light and curl, socat, rsync, zstd.
/// Ctrl-C prints what was measured so far and removes all of it.
#[derive(Parser)]
#[command(version)]
struct Arguments {
    /// Receivers beside the seed; a row for each number.
    #[arg(long, value_delimiter = ',', default_values_t = [1, 4, 8])]
    followers: Vec<usize>,
    /// Rate of every link, both ways.
    #[arg(long, default_value = "200mbit", value_parser = parse_rate)]
    link: u64,
    /// Total size of the model.
    #[arg(long, default_value = "512MiB", value_parser = parse_size)]
    size: u64,
    /// Split the model into this many files of equal size.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    files: u64,
    #[command(flatten)]
    weights: WeightsArgs,
    #[command(flatten)]
    pool: PoolArgs,
    /// Time this safetensors file's way to empty nodes from a source whose uplink is --source-limit, beside `hf download`,
    /// `s5cmd` and aria2, which must be on the PATH.
    #[arg(long, value_name = "FILE", requires = "source_limit", conflicts_with_all = ["size", "files", "real", "json"])]
    cold_start: Option<PathBuf>,
    /// The nodes' --compression.
    #[arg(long, default_value = "auto", value_parser = ["auto", "on", "off"])]
    compression: String,
    /// The nodes' --direct-io. With `on`, on a disk, each of several targets may read back at most 5% of the model.
    #[arg(long, value_enum, default_value = "auto")]
    direct_io: DirectIo,
    /// Cap each TCP flow between nodes. The bound stays that of the whole link. The target is 1.176 times the bound, or
    /// 1.25 for a cap of 1/40 of the link or less.
    #[arg(long, value_name = "RATE", value_parser = parse_rate, conflicts_with_all = ["slow", "seed_link"])]
    flow_limit: Option<u64>,
    /// Chunk sizes of the manifest; a row for each.
    #[arg(long, value_delimiter = ',', default_values = ["4MiB", "256MiB"], value_parser = parse_size)]
    chunk: Vec<u64>,
    /// Whom to measure beside; default: aria2, nginx and socat; aria2, rsync and zstd with real weights; rsync with
    /// several files; none with --source-limit.
    #[arg(long, value_enum, value_delimiter = ',')]
    peers: Option<Vec<Beside>>,
    /// Of each; medians are compared.
    #[arg(long, default_value_t = 3)]
    runs: usize,
    /// The source is on a host of its own, over HTTP, and gives no more than this in all.
    #[arg(long, value_name = "RATE", value_parser = parse_rate)]
    source_limit: Option<u64>,
    /// Apply --source-limit to each node separately.
    #[arg(long, requires = "source_limit")]
    per_node: bool,
    /// Nodes that each download a part of the source. The bound stays that of one seed.
    #[arg(long, default_value_t = 1)]
    seeds: u32,
    /// So many followers have links of this rate.
    #[arg(long, value_name = "N:RATE", value_parser = parse_slow)]
    slow: Option<Slow>,
    /// Rate of the seed's link.
    #[arg(long, value_name = "RATE", value_parser = parse_rate)]
    seed_link: Option<u64>,
    /// Measure too what it costs the others that a follower is killed (-9) in the middle.
    #[arg(long)]
    kill: bool,
    /// Measure too what it costs the others that a further follower joins in the middle, by a second job.
    #[arg(long)]
    join: bool,
    /// Where nodes and peers put the file; by default in memory if the disk would decide.
    #[arg(long, value_enum, default_value = "auto")]
    folders: Folders,
    /// JSON instead of the table: one object per row and line.
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Beside {
    Aria2,
    Nginx,
    Socat,
    Rsync,
    Zstd,
    /// Nobody.
    None,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Folders {
    Auto,
    Disk,
    Memory,
}

fn parse_slow(text: &str) -> Result<Slow, String> {
    let parts = text.split_once(':');
    let (followers, rate) = parts.ok_or_else(|| format!("'{text}': write 2:50mbit"))?;
    Ok(Slow {
        followers: followers
            .parse()
            .map_err(|_| format!("'{followers}' is no number of followers"))?,
        link_bits_per_s: parse_rate(rate)?,
    })
}

impl Arguments {
    fn setup(&self, weights: Option<Work>) -> Setup {
        let (size_bytes, files) = weights.as_ref().map_or((self.size, self.files), |work| {
            (
                work.layout.iter().map(|(_, size)| size).sum(),
                work.layout.len() as u64,
            )
        });
        let peers = match &self.peers {
            Some(given) => {
                let mut peers: Vec<_> = given.iter().filter_map(|peer| peer.peer()).collect();
                peers.sort_unstable();
                peers.dedup();
                peers
            }
            None if self.source_limit.is_some() => Vec::new(),
            None if files > 1 => vec![Peer::Rsync],
            None if weights.is_some() => vec![Peer::Aria2, Peer::Rsync, Peer::Zstd],
            None => Peer::ALL.to_vec(),
        };
        let mut followers = self.followers.clone();
        followers.sort_unstable();
        followers.dedup();
        Setup {
            size_bytes,
            files,
            weights,
            compression: self.compression.clone(),
            seeds: self.seeds,
            source_per_node: self.per_node,
            flow_bits_per_s: self.flow_limit,
            followers,
            chunks: self.chunk.clone(),
            link_bits_per_s: self.link,
            seed_link_bits_per_s: self.seed_link,
            slow: self.slow,
            source_bits_per_s: self.source_limit,
            kill: self.kill,
            join: self.join,
            peers,
            runs: self.runs,
        }
    }
}

impl Beside {
    fn peer(self) -> Option<Peer> {
        match self {
            Self::Aria2 => Some(Peer::Aria2),
            Self::Nginx => Some(Peer::Nginx),
            Self::Socat => Some(Peer::Socat),
            Self::Rsync => Some(Peer::Rsync),
            Self::Zstd => Some(Peer::Zstd),
            Self::None => None,
        }
    }
}

#[tokio::main]
async fn main() -> ExitCode {
    exit_code(measure(&Arguments::parse()).await)
}

async fn measure(arguments: &Arguments) -> Result<bool> {
    if let Some((file, uplink_bits_per_s)) = arguments.cold_start.as_ref().zip(arguments.source_limit) {
        process::build_product()?;
        let file = std::path::absolute(file)?;
        let cold_start = ColdStart {
            file: &file,
            link_bits_per_s: arguments.link,
            uplink_bits_per_s,
        };
        let mut holds = true;
        for &nodes in &arguments.followers {
            for _ in 0..arguments.runs {
                holds &= cold_start.measure(nodes).await?;
            }
        }
        return Ok(holds);
    }
    if arguments.pool.is_selected() {
        process::build_product()?;
        let mut holds = true;
        for _ in 0..arguments.runs {
            holds &= arguments
                .pool
                .measure(arguments.size, arguments.link, arguments.json)
                .await?;
        }
        return Ok(holds);
    }
    let directory = tempfile::Builder::new().prefix("mooncake-model-").tempdir()?;
    let [model, base] = ["model", "base"].map(|name| directory.path().join(name));
    let setup = arguments.setup(arguments.weights.prepare(&model, &base)?);
    setup.check()?;
    let path = std::env::var_os("PATH").context("there is no PATH")?;
    let path: Vec<PathBuf> = std::env::split_paths(&path).collect();
    tools_are_there(&setup.peers, path.iter().map(PathBuf::as_path))?;
    process::build_product()?;
    let disk_bytes_per_s = disk_rate(directory.path(), setup.size_bytes)?;
    let memory = match arguments.folders {
        Folders::Auto => setup.wants_memory(disk_bytes_per_s),
        Folders::Disk => false,
        Folders::Memory => true,
    };
    if memory {
        setup.memory_is_there(available_memory()?)?;
    }
    // Memory is needed for one copy per target, plus the seed's copy, the source, and one copy as a margin.
    let copies = setup.followers.last().map_or(0, |&most| most as u64) + 3;
    let copies = copies * if setup.base().is_some() { 2 } else { 1 };
    // On a disk, twice as much is pre-faulted: the page cache allocates one large folio per block, and only half of the
    // pre-faulted memory is contiguous enough for that.
    mooncake_chaos::warm_memory(setup.size_bytes * copies * if memory { 1 } else { 2 })?;
    let machine = Machine {
        disk_bytes_per_s,
        memory,
    };
    let report = Report::new(setup.clone(), machine).with_direct_io(arguments.direct_io);
    let report = Arc::new(Mutex::new(report));
    let json = arguments.json;
    print_if_interrupted({
        let (report, directory) = (Arc::clone(&report), directory.path().to_owned());
        move || {
            let _ = std::fs::remove_dir_all(directory);
            report.lock().summary().print(json);
        }
    });
    let done = all(setup, &model, memory, arguments.direct_io, &report).await;
    let holds = report.lock().summary().print(json);
    done?;
    Ok(holds)
}

async fn all(
    setup: Setup,
    directory: &Path,
    memory: bool,
    direct_io: DirectIo,
    report: &Mutex<Report>,
) -> Result<()> {
    let rounds = setup.rounds();
    let steps: usize = rounds.iter().map(|round| round.subjects.len()).sum();
    let style = ProgressStyle::with_template("{bar:30} {pos}/{len} {elapsed} {msg}")?;
    let bar = ProgressBar::new(steps as u64).with_style(style);
    bar.enable_steady_tick(Duration::from_secs(1));
    bar.set_message("making the file");
    let benchmark = Benchmark::prepare(setup, directory, memory)?.with_direct_io(direct_io);
    for round in &rounds {
        bar.set_message(format!(
            "run {}, followers {}: testbed and plain stream",
            round.run, round.followers
        ));
        let begins = |subject: Subject| {
            let (run, followers) = (round.run, round.followers);
            bar.set_message(format!("run {run}, followers {followers}: {}", subject.name()));
        };
        let measured = |measured, usage| {
            report.lock().record(measured, usage);
            bar.inc(1);
        };
        benchmark.measure(round, begins, measured).await?;
    }
    bar.finish_and_clear();
    Ok(())
}
