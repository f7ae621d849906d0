//! Configuration, units, logging, signals, tasks and the rules for callers without a token, shared by all programs.

pub mod anonymous;
pub mod atomic_file;
pub mod audit_log;
pub mod backoff;
pub mod config;
pub mod help;
pub mod input;
pub mod listen;
pub mod logging;
pub mod pacing;
pub mod process;
pub mod task;
pub mod tls;
pub mod units;
mod version;
pub mod yaml;

pub use mooncake_version::build_version;
pub use version::{VERSION, set_version, version};
