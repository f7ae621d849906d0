//! What the benchmarks of all crates share.

use anyhow::Result;
use std::process::ExitCode;

/// The exit code of a benchmark: 0 if it met all of its targets (`Ok(true)`), 2 if it missed one, and 1 if it could not
/// measure.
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

/// The nearest-rank percentile of `sorted`, where `p` is a fraction from 0 to 1.
pub fn percentile<T: Copy + Default>(sorted: &[T], p: f64) -> T {
    let rank = (p * sorted.len() as f64).ceil() as usize;
    sorted
        .get(rank.clamp(1, sorted.len().max(1)) - 1)
        .copied()
        .unwrap_or_default()
}
