//! Configuration, units, logging and signals, shared by all programs.

pub mod audit_log;
pub mod backoff;
pub mod config;
pub mod input;
pub mod listen;
pub mod logging;
pub mod process;
pub mod tls;
pub mod units;
pub mod yaml;

/// The release and its commit, such as `0.2.0+1a2b3c4`.
pub const VERSION: &str = env!("MOONCAKE_VERSION");
