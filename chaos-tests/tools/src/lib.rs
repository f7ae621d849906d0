//! The benchmarks. They run on [`mooncake_testbed`], which this crate re-exports.
//!
//! - [`failover`]: how long writes stop when the leader is lost, compared with etcd.
//! - [`distribution`]: how much a failover delays a distribution.
//! - [`broadcast`]: how close a distribution comes to the speed of the link.
//! - [`loopback`]: how much CPU time a receiver needs.
//! - [`wide`]: how many streams a large machine keeps busy.
//! - [`control_plane`]: how many requests and nodes the masters can serve.
//! - [`arguments`], [`report`]: what the benchmarks have in common.

pub mod arguments;
pub mod broadcast;
pub mod control_plane;
pub mod distribution;
pub mod failover;
pub mod loopback;
pub mod report;
mod warm_memory;
pub mod wide;

pub use mooncake_testbed::*;
pub use warm_memory::warm_memory;
