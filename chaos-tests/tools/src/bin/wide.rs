//! `wide`: measures how many concurrent I/O streams each transfer path uses on a machine with many cores.

use anyhow::Result;
use clap::{Parser, ValueEnum};
use mooncake_chaos::{
    arguments::parse_size,
    process,
    report::exit_code,
    wide::{TARGET, Wide},
};
use std::{
    process::ExitCode,
    sync::atomic::{AtomicBool, Ordering},
};

/// Counts the reads or writes that run at once on a node with 128 cores, for a model of 30 shards.
///
/// Exits with code 0 if every path keeps 16 busy, 2 if one does not, and 1 if it could not measure. Needs root, iproute2,
/// nftables, xfsprogs, libfuse3-dev and a C compiler.
#[derive(Parser)]
#[command(version)]
struct Arguments {
    /// The size of each shard.
    #[arg(long, default_value = "5GB", value_parser = parse_size)]
    shard: u64,
    /// Measure only these paths.
    #[arg(long, value_enum)]
    only: Option<Paths>,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Paths {
    /// Those on which a seed gets a model.
    Sources,
    /// Those that start from a staged copy.
    Copies,
}

static IS_MISSED: AtomicBool = AtomicBool::new(false);

fn report(name: &str, streams: f64) {
    let is_missed = streams < TARGET;
    IS_MISSED.fetch_or(is_missed, Ordering::Relaxed);
    println!(
        "{name:38}{streams:6.1}{}",
        if is_missed { "  missed" } else { "" }
    );
}

#[tokio::main]
async fn main() -> ExitCode {
    exit_code(measure(Arguments::parse()).await)
}

async fn measure(Arguments { shard, only }: Arguments) -> Result<bool> {
    anyhow::ensure!(
        shard >= 512 << 20,
        "--shard must be at least 512MiB, or a transfer ends while it is watched"
    );
    process::build_product()?;
    let mut wide = Wide::start(shard, report).await?;
    wide.processors()?;
    if only != Some(Paths::Copies) {
        wide.sources().await?;
    }
    if only != Some(Paths::Sources) {
        wide.copies().await?;
    }
    wide.finish();
    Ok(!IS_MISSED.load(Ordering::Relaxed))
}
