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
