//! The testbed: real binaries, real sockets, real disks, real kills.
//!
//! - [`cluster`]: masters and clients as processes on loopback, with everything cleaned up on drop.
//! - [`testbed`]: the same with a network namespace each, shaped links, load balancer, partitions, disks that fail.
//! - [`nemesis`]: faults by name, injected into a testbed and healed.
//! - [`process`]: one such process; [`disk`]: one such disk.
//! - [`source`]: an HTTP source that counts what it served and misbehaves on request.
//! - [`session`]: a node's end of a session, without a node.
//! - [`workload`]: callers; [`history`]: what they saw; [`checks`]: what must hold of it; [`soak`]: all of it for hours.
//! - [`model`]: model folders and the requests that distribute them; [`weights`]: models that compress like real ones.
//!
//! The binaries are taken from the target folder that this test was built into: see [`process::build_product`].

pub mod checks;
pub mod cluster;
pub mod history;
pub mod model;
pub mod nemesis;
pub mod origin;
pub mod process;
pub mod session;
pub mod soak;
pub mod testbed;
pub mod weights;
pub mod workload;

pub use cluster::{Cluster, ClusterOptions};
pub use disk::Disk;
pub use model::Model;
pub use mooncake_testing::{disk, source};
pub use nemesis::{Filter, Injected, Nemesis, Who};
pub use process::Process;
pub use source::{Behaviour, HttpSource};
pub use testbed::{Testbed, TestbedOptions};

/// Asserts the status of a response, and shows its body if that differs.
#[track_caller]
pub fn assert_status((status, body): (u16, impl std::fmt::Display), expected: u16) {
    assert_eq!(status, expected, "{body}");
}
