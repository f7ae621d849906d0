//! The testbed, which runs the real binaries with real sockets, disks and kills.
//!
//! - [`cluster`]: masters and clients as processes on loopback, with everything cleaned up on drop.
//! - [`testbed`]: a cluster with a network namespace per process, shaped links, a load balancer, partitions and failing
//!   disks.
//! - [`nemesis`]: named faults that are injected into a testbed and healed.
//! - [`process`]: one process of a cluster. [`disk`]: a disk that can fail.
//! - [`source`]: an HTTP source that counts what it served and misbehaves on request.
//! - [`session`]: the node's end of a session with the leader, for fake nodes.
//! - [`simulated_node`]: a node that finishes its tasks without moving data, for benchmarks and the simulator.
//! - [`workload`]: API callers. [`history`]: what they observed. [`checks`]: the invariants of a history.
//! - [`soak`]: runs the workload, faults and checks for hours.
//! - [`model`]: model directories and the requests that distribute them.
//! - [`weights`]: models that compress like real ones.
//!
//! The binaries come from the target directory that this test was built into. See [`process::build_product`].

pub mod checks;
pub mod cluster;
pub mod history;
pub mod model;
pub mod nemesis;
pub mod origin;
pub mod process;
pub mod session;
pub mod simulated_node;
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
