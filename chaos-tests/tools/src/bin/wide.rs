//! `wide`: measures how many concurrent I/O streams each transfer path uses on a machine with many cores.

use anyhow::Result;
use clap::{Parser, ValueEnum};
use mooncake_chaos::{
    arguments::parse_size,
    process,
    report::{Start, Summary, exit_code, print_if_interrupted},
    wide::Wide,
};
use parking_lot::Mutex;
use serde_json::json;
use std::{process::ExitCode, sync::Arc};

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
    let summary = Arc::new(Mutex::new(Summary::new(
        Start::now(),
        json!({"shard_bytes": shard}),
    )));
    print_if_interrupted({
        let summary = Arc::clone(&summary);
        move || {
            summary.lock().print(false);
        }
    });
    let wide = Wide::start(shard, Arc::clone(&summary)).await?;
    let done = measure_paths(wide, only).await;
    let holds = summary.lock().print(false);
    done?;
    Ok(holds)
}

async fn measure_paths(mut wide: Wide, only: Option<Paths>) -> Result<()> {
    wide.processors()?;
    if only != Some(Paths::Copies) {
        wide.sources().await?;
    }
    if only != Some(Paths::Sources) {
        wide.copies().await?;
    }
    wide.finish();
    Ok(())
}
