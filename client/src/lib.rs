//! The node process of Mooncake distribution: sources, chunk store, swarm, transports, task executor.

mod access_log;
mod activity;
mod awaited;
mod bits;
pub mod budget;
mod catalog;
mod checksum;
mod compat;
pub mod config;
mod downlink;
mod engines;
pub mod executor;
#[doc(hidden)]
pub mod fuzzing;
pub mod http;
mod hub;
pub mod memory;
pub mod metrics;
pub mod node;
mod pieces;
mod policy;
#[doc(hidden)]
pub mod program;
mod progress;
pub mod rate;
mod resources;
mod scrub;
pub mod session;
mod signatures;
pub mod source;
pub mod store;
pub mod swarm;
pub mod task;
mod transfers;
pub mod transport;
