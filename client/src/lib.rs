//! The node process of Mooncake distribution: sources, chunk store, swarm, transports, task executor.

#![warn(unreachable_pub)]

mod access_log;
mod activity;
mod awaited;
mod bits;
pub mod budget;
mod catalog;
mod checksum;
pub mod config;
mod downlink;
mod engines;
mod executor;
pub mod fuzzing;
mod http;
mod hub;
mod memory;
mod metrics;
pub mod node;
mod pieces;
mod policy;
pub mod program;
mod progress;
mod rate;
mod resources;
mod revocations;
mod scrub;
pub mod session;
mod signatures;
pub mod source;
pub mod store;
pub mod swarm;
mod task;
mod traffic;
mod transfers;
pub mod transport;
