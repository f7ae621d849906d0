//! Soak tests: long runs of a cluster under a workload and seeded random faults, followed by every checker.
//!
//! A run is a sequence of rounds. Each has its own seed, testbed and history, so that a failing round can be examined
//! alone. The seed reproduces the fault schedule and the callers' requests, but not the behavior of the real processes.
//! So the whole history, the schedule and all logs of a failing round are kept.

mod pool_report;
mod report;
mod round;
mod schedule;

pub use pool_report::PoolReport;
pub use report::{NemesisReport, Report, RoundReport, SnapshotReport};
pub use round::{RoundOptions, round, round_with};
pub use schedule::{Means, Step, steps};
