//! What the benchmarks of all crates share.

use anyhow::Result;
use std::process::ExitCode;

/// How a benchmark ends: 0 where all holds that it promises (true), 2 where something does not, 1 where it could not
/// be measured.
pub fn exit_code(measured: Result<bool>) -> ExitCode {
    match measured {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(2),
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// The value below which the share `p` of the sorted ones is, by the nearest rank.
pub fn percentile<T: Copy + Default>(sorted: &[T], p: f64) -> T {
    let rank = (p * sorted.len() as f64).ceil() as usize;
    sorted
        .get(rank.clamp(1, sorted.len().max(1)) - 1)
        .copied()
        .unwrap_or_default()
}
