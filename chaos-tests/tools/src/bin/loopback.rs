//! `loopback`: compares a node's cost of receiving a model with the floor, a minimal receiver that only reads, hashes,
//! writes and syncs.

use anyhow::{Context, Result, ensure};
use clap::Parser;
use indicatif::ProgressBar;
use mooncake_chaos::{
    arguments::{parse_duration, parse_size},
    loopback::{Loopback, Options, Report, Setup, floor, store, thin, xrootd},
    process,
    report::{cores, exit_code, print_if_interrupted},
    testbed::DirectIo,
};
use parking_lot::Mutex;
use std::{path::PathBuf, process::ExitCode, sync::Arc, time::Duration};

/// Moves a model from one node to another over unshaped links, in turn with a floor that only reads, digests, writes and
/// syncs, and compares CPU seconds per GiB of the receivers and throughput.
///
/// Targets: at most 256 MiB RSS. With --direct-io on, at most 1.3 times the CPU and at least 0.95 times the throughput of
/// the better floor, less CPU than Mooncake Store, and more throughput than xrdcp. Otherwise 1.5 and 0.9 times the buffered
/// floor, or 1.15 and 0.9 with --memory. Exits with code 2 if a target is missed, and 1 on an error.
///
/// Needs root, Debian's iproute2 and nftables, and space in TMPDIR for two copies plus one per chunk size. Use an idle machine.
#[derive(Parser)]
#[command(version)]
struct Arguments {
    /// Of the model.
    #[arg(long, default_value = "2GiB", value_parser = parse_size)]
    size: u64,
    /// The number of the model's files.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..))]
    files: u64,
    /// Chunk sizes of the manifests: one transfer for each.
    #[arg(long, value_delimiter = ',', default_value = "4MiB,1GiB", value_parser = parse_size)]
    chunk: Vec<u64>,
    /// Of each side, in turn; medians are compared.
    #[arg(long, default_value_t = 5)]
    runs: usize,
    /// Connections of the floor and xrdcp. The direct floor has four times as many [default: the number of cores]
    #[arg(long)]
    streams: Option<usize>,
    /// Nodes and floor write to memory instead of the disk.
    #[arg(long)]
    memory: bool,
    /// Also transfer over TLS. The targets are 0.7 times the plaintext throughput, and at both ends together 1.2 times the CPU
    /// of a floor that also runs the cipher.
    #[arg(long)]
    tls: bool,
    /// Instead of the comparison, stage a sparse model of any --size once, with TLS and default settings, and kill the
    /// leader, the seed and the target on the way.
    ///
    /// Needs xfsprogs, libfuse3-dev, a C compiler, and 4 GiB in TMPDIR per TiB.
    #[arg(long, conflicts_with_all = ["chunk", "runs", "streams", "memory", "direct_io", "first_read", "disk_limit", "write_delay", "sync_delay"])]
    thin: bool,
    /// With --thin, declare each file's SHA-256.
    #[arg(long, requires = "thin")]
    sha256: bool,
    /// The nodes' --direct-io [default: on; auto with --memory or --first-read]
    #[arg(long, value_enum)]
    direct_io: Option<DirectIo>,
    /// Compare with another release instead of the floors: time each transfer until the staged files have been read once.
    ///
    /// RELEASE is a directory with that release's mooncake_client. The target is 1.05 times its time.
    #[arg(long, value_name = "RELEASE", conflicts_with_all = ["tls", "write_delay", "sync_delay"])]
    first_read: Option<PathBuf>,
    /// Limit the reads and the writes of the receiver's disk, for example to 100MiB/s. Needs cgroup v1.
    #[arg(long, value_name = "RATE", value_parser = parse_disk_rate, conflicts_with = "memory")]
    disk_limit: Option<u64>,
    /// Also transfer with this delay added to each of the receiver's writes. The target is 0.8 times the undelayed throughput.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    write_delay: Option<Duration>,
    /// Like --write-delay, for each sync, in whole milliseconds. Both apply to the same transfer.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    sync_delay: Option<Duration>,
    /// Also copy from disk to disk with XRootD's xrdcp. `auto` warns if it is not installed.
    #[arg(long, default_value = "auto", value_parser = ["auto", "none"])]
    xrdcp: String,
    /// Measure Mooncake Store's get over TCP beside, from memory into memory, without digests and files.
    ///
    /// auto: by the Python that scripts/mooncake-store.sh of the repository makes; where it cannot, that is said and
    /// Mooncake Store left out, and the exit code is that of the rest. none: not at all. Else the path of a Python that
    /// has it.
    #[arg(long, value_name = "auto|none|PYTHON", default_value = "auto")]
    mooncake_store: Beside,
    /// JSON instead of the table: one object per line.
    #[arg(long)]
    json: bool,
}

fn parse_disk_rate(text: &str) -> Result<u64, String> {
    parse_size(text.trim_suffix("/s")).map_err(|e| e.to_string())
}

impl Arguments {
    /// The chunk sizes to measure. `--first-read` uses only the first one.
    fn chunks(&self) -> &[u64] {
        match self.first_read {
            Some(_) => &self.chunk[..1],
            None => &self.chunk,
        }
    }

    fn options(&self) -> Result<Options> {
        let compares_disks = !self.memory && self.first_read.is_none();
        let default_direct_io = if compares_disks {
            DirectIo::On
        } else {
            DirectIo::Auto
        };
        let mut options = Options {
            direct_io: self.direct_io.unwrap_or(default_direct_io),
            tls: self.tls,
            disk_bytes_per_s: self.disk_limit,
            write_delay: self.write_delay.unwrap_or_default(),
            sync_delay: self.sync_delay.unwrap_or_default(),
            ..Default::default()
        };
        if let Some(release) = &self.first_read {
            let program = release.join("mooncake_client");
            let found = program.canonicalize();
            options.baseline =
                Some(found.with_context(|| format!("--first-read: cannot find {}", program.display()))?);
        }
        if compares_disks && self.xrdcp == "auto" {
            let installed = xrootd::check_installed();
            options.xrdcp = installed
                .inspect_err(|e| eprintln!("WARNING: XRDCP IS NOT MEASURED: {e:#}"))
                .is_ok();
        }
        Ok(options)
    }

    fn check_disk_space(&self) -> Result<()> {
        let copies = self.chunks().len() as u64 + if self.memory { 0 } else { 2 };
        let disk = rustix::fs::statvfs(std::env::temp_dir())?;
        let (needed, free) = (copies * self.size, disk.f_bavail * disk.f_frsize);
        ensure!(
            needed <= free,
            "{copies} copies need {} MiB, but TMPDIR has {} MiB free: give a single --chunk or a smaller --size",
            needed >> 20,
            free >> 20
        );
        Ok(())
    }
}

#[derive(Clone)]
enum Beside {
    Auto,
    None,
    Python(PathBuf),
}

impl From<&str> for Beside {
    fn from(given: &str) -> Self {
        match given {
            "auto" => Self::Auto,
            "none" => Self::None,
            path => Self::Python(path.into()),
        }
    }
}

impl Beside {
    fn python(&self) -> Result<Option<PathBuf>> {
        match self {
            Self::None => Ok(None),
            Self::Python(path) => store::is_there(path).map(|()| Some(path.clone())),
            Self::Auto => {
                let made = store::made();
                Ok(made
                    .inspect_err(|e| eprintln!("WARNING: MOONCAKE STORE IS NOT MEASURED: {e:#}"))
                    .ok())
            }
        }
    }
}

fn main() -> ExitCode {
    let mut given = std::env::args().skip(1);
    let done = match given.next() {
        Some(first) if first == floor::FLAG => floor::main(given.next()).map(|()| true),
        _ => measure(&Arguments::parse()),
    };
    exit_code(done)
}

fn measure(arguments: &Arguments) -> Result<bool> {
    if arguments.thin {
        return measure_thin(arguments);
    }
    ensure!(arguments.runs > 0, "--runs must be at least 1");
    let cores = cores();
    let streams = arguments.streams.unwrap_or(cores);
    ensure!((1..=64).contains(&streams), "--streams: 1 to 64");
    let options = arguments.options()?;
    process::build_product()?;
    arguments.check_disk_space()?;
    let store = match options.baseline {
        Some(_) => None,
        None => arguments.mooncake_store.python()?,
    };
    let setup = Setup {
        size_bytes: arguments.size,
        chunks: arguments.chunks().to_vec(),
        streams,
        memory: arguments.memory,
    };
    let directory = tempfile::Builder::new().prefix("mooncake-model-").tempdir()?;
    let report = Report::new(setup.clone(), arguments.runs).with_options(options.clone());
    let report = Arc::new(Mutex::new(report));
    let json = arguments.json;
    print_if_interrupted({
        let (report, directory) = (Arc::clone(&report), directory.path().to_owned());
        move || {
            let _ = std::fs::remove_dir_all(directory);
            report.lock().summary().print(json);
        }
    });
    // Pre-fault twice the memory needed for one source per chunk size and two copies.
    mooncake_chaos::warm_memory(2 * setup.size_bytes * (setup.chunks.len() as u64 + 2))?;
    let runtime = tokio::runtime::Runtime::new()?;
    let loopback =
        Loopback::prepare_shards(setup, arguments.files, directory.path(), store)?.with_options(options);
    let done = runtime.block_on(all(arguments.runs, &loopback, &report));
    let holds = report.lock().summary().print(json);
    done?;
    Ok(holds)
}

fn measure_thin(arguments: &Arguments) -> Result<bool> {
    let run = thin::measure(arguments.size, arguments.files, arguments.sha256);
    let summary = tokio::runtime::Runtime::new()?.block_on(run)?;
    Ok(summary.print(arguments.json))
}

async fn all(runs: usize, loopback: &Loopback, report: &Mutex<Report>) -> Result<()> {
    let bar = ProgressBar::new(runs as u64);
    for turn in 0..runs {
        let samples = loopback.measure(turn).await?;
        report.lock().record(samples);
        bar.inc(1);
    }
    bar.finish_and_clear();
    Ok(())
}
