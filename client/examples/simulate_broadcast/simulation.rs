//! A discrete-event simulator of the swarm: thousands of nodes in one process, in virtual time. It drives the decision
//! modules of a real node (`swarm::chooser`, `swarm::sent`, `swarm::slots`) on the mesh that the masters assign
//! ([`mooncake_proto::mesh`]). The unit tests and `cargo run --release -p mooncake-client --example simulate_broadcast`
//! run it. It is deterministic: a scenario always gives the same result.
//!
//! # The model
//! - **Links.** Each node has an uplink and a downlink. A block consists of [`Scenario::segments`] segments. The uplink
//!   sends segments round-robin from the connections that are ready, like a fair queue, which approximates TCP over
//!   time. A connection has at most [`network::CREDIT_SEGMENTS`] in flight, so a full downlink slows its senders, which
//!   serve other nodes meanwhile. The downlink, and each direction of a rack's link to the spine, are lossless queues
//!   that start forwarding a segment as soon as it starts to arrive.
//! - **Control messages.** Requests, declines and announcements arrive after the latency of their path. A server's
//!   messages are sent between two blocks, and arrive after the segments already in flight on that connection.
//!   Announcements are batched for [`ANNOUNCE_INTERVAL`](mooncake_client::swarm::ANNOUNCE_INTERVAL), as in the real
//!   server.
//! - **Nodes.** A node has a budget of outstanding and unwritten blocks, and verifies and writes at
//!   [`Scenario::verify_bytes_per_s`]. It checks for stalls every 50 ms, sends up to [`Scenario::max_uploads`] blocks
//!   concurrently, and declines requests that waited too long for a slot.
//! - **Failures.** A node that dies falls silent. Its peers notice through their stall rules, and its connections break
//!   after [`Scenario::silence_us`]. After [`Scenario::repair_us`] the masters assign new neighbours. A frozen node
//!   does nothing, but keeps its connections. A corrupt node sends only corrupt blocks. Each receiver disconnects from
//!   it, and retries it after the same penalty as a real node, if it is needed.
//!
//! # What it leaves out
//! The model omits TCP slow start and packet loss, the link time of control messages (their bytes are only counted),
//! disks, the CPU, and the masters (except for repairing the mesh). It also omits conflicting digests before the seal
//! (a corrupt node's bytes do not match its announced digests), and nodes that fetch several models concurrently.

mod agenda;
mod engine;
mod network;
#[cfg(test)]
mod tests;

use mooncake_proto::{
    labels::Location,
    mesh::{Mesh, hash_id},
};

/// The configuration of one simulated node.
#[derive(Clone, Debug, PartialEq)]
pub struct NodeSpec {
    /// The rate of the node's uplink.
    pub up_bytes_per_s: f64,
    /// The rate of the node's downlink.
    pub down_bytes_per_s: f64,
    /// The node's rack. Nodes with `None` are all in rack 0.
    pub rack: Option<u32>,
    /// The time at which the node begins to fetch.
    pub joins_us: u64,
    /// The time at which the node dies, if it does.
    pub dies_us: Option<u64>,
    /// The start and end of a period in which the node is frozen.
    pub frozen_us: Option<(u64, u64)>,
    /// Whether the node sends corrupt blocks.
    pub corrupts: bool,
    /// Whether the node is included in the completion time (makespan) and in its lower bound. A node that dies never
    /// is.
    pub counts: bool,
}

impl NodeSpec {
    fn zone(&self, zones: u32) -> u32 {
        self.rack.unwrap_or(0) % zones
    }

    fn location(&self, zones: u32) -> Location {
        Location::new(self.zone(zones).to_string(), self.rack.unwrap_or(0).to_string())
    }

    /// A healthy node whose link has the same rate in both directions.
    pub fn with_link(bytes_per_s: f64) -> Self {
        Self {
            up_bytes_per_s: bytes_per_s,
            down_bytes_per_s: bytes_per_s,
            rack: None,
            joins_us: 0,
            dies_us: None,
            frozen_us: None,
            corrupts: false,
            counts: true,
        }
    }
}

/// The nodes, network and model of one simulation.
#[derive(Clone, Debug, PartialEq)]
pub struct Scenario {
    /// The nodes. The first is the seed.
    pub nodes: Vec<NodeSpec>,
    /// The number of blocks in the model.
    pub blocks: u32,
    /// The size of each block.
    pub block_bytes: u32,
    /// The number of segments that a block is sent in. More segments model a real link more closely, but are slower to
    /// simulate.
    pub segments: u32,
    /// The rate at which the seed downloads from the source. With `None`, the seed has every block at the start.
    pub source_bytes_per_s: Option<f64>,
    /// The capacity of a rack's link to the spine, as a fraction of the sum of its nodes' links. `None` means
    /// unlimited.
    pub spine: Option<f64>,
    /// The one-way latency within a rack.
    pub near_us: u64,
    /// The one-way latency between racks.
    pub far_us: u64,
    /// The maximum number of blocks that a node sends concurrently.
    pub max_uploads: usize,
    /// Each node's limit on bytes that are requested or received but not yet written.
    pub buffer_bytes: u64,
    /// The rate at which a node verifies and writes received blocks.
    pub verify_bytes_per_s: f64,
    /// How long a dead peer is silent before its connections break.
    pub silence_us: u64,
    /// How long after a node's death the masters assign new neighbours to its peers.
    pub repair_us: u64,
    /// The virtual time at which the simulation stops if it has not finished.
    pub limit_us: u64,
}

impl Scenario {
    /// A seed and `followers` target nodes with equal links. All other settings are those of a real node on a local
    /// network.
    pub fn uniform(followers: usize, blocks: u32, block_bytes: u32, link_bytes_per_s: f64) -> Self {
        let size = f64::from(blocks) * f64::from(block_bytes);
        Self {
            nodes: vec![NodeSpec::with_link(link_bytes_per_s); followers + 1],
            blocks,
            block_bytes,
            segments: 4,
            source_bytes_per_s: None,
            spine: None,
            near_us: 100,
            far_us: 200,
            max_uploads: mooncake_client::swarm::SwarmConfig::default().max_uploads,
            buffer_bytes: mooncake_client::swarm::SwarmConfig::default().buffer_bytes as u64,
            verify_bytes_per_s: 1e9,
            silence_us: mooncake_client::transport::NO_PROGRESS_TIMEOUT.as_micros() as u64,
            // The masters suspect a dead node almost immediately, and declare it down after a grace period of 30 s.
            repair_us: 32_000_000,
            limit_us: (20.0 * size / link_bytes_per_s * 1e6) as u64 + 300_000_000,
        }
    }

    /// Distributes the nodes round-robin over `racks` racks, with the seed in the first.
    pub fn in_racks(mut self, racks: u32) -> Self {
        for (i, node) in self.nodes.iter_mut().enumerate() {
            node.rack = Some(i as u32 % racks);
        }
        self
    }

    /// The size of the model.
    pub fn size_bytes(&self) -> f64 {
        f64::from(self.blocks) * f64::from(self.block_bytes)
    }

    /// How many racks there are.
    pub fn racks(&self) -> usize {
        let racks: std::collections::BTreeSet<_> = self.nodes.iter().map(|n| n.rack).collect();
        racks.len()
    }

    /// A lower bound on the seconds until all counted nodes have the model. Every byte must leave the source and the
    /// seed once and enter each node once, and the nodes cannot receive more in total than their uplinks send.
    pub fn bound_s(&self) -> f64 {
        let size = self.size_bytes();
        let counted = || {
            self.nodes[1..]
                .iter()
                .filter(|n| n.counts && n.dies_us.is_none() && n.joins_us == 0)
        };
        let mut rate = self.nodes[0]
            .up_bytes_per_s
            .min(self.source_bytes_per_s.unwrap_or(f64::INFINITY));
        rate = counted().map(|n| n.down_bytes_per_s).fold(rate, f64::min);
        let up: f64 = counted().chain(&self.nodes[..1]).map(|n| n.up_bytes_per_s).sum();
        rate = rate.min(up / (counted().count().max(1) as f64));
        size / rate
    }

    /// The mesh of the nodes for which `there` returns true.
    fn mesh(&self, zones: u32, there: impl Fn(usize) -> bool) -> Mesh<u32> {
        let mut mesh = Mesh::new();
        for (i, node) in self.nodes.iter().enumerate().filter(|(i, _)| there(*i)) {
            mesh.place(i as u32, node_hash(i as u32), node.location(zones), i == 0);
        }
        mesh
    }
}

fn node_hash(node: u32) -> u64 {
    hash_id(&format!(
        "10.{}.{}.{}:25001",
        node >> 16,
        node >> 8 & 255,
        node & 255
    ))
}

/// The results of a simulation.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Report {
    /// The theoretical minimum of the completion time. See [`Scenario::bound_s`].
    pub bound_s: f64,
    /// The longest time that a counted node took from joining to having every block. `None` if one never finished.
    pub makespan_s: Option<f64>,
    /// For each node, the time from joining to having every block, or `None` if it never finished.
    pub done_s: Vec<Option<f64>>,
    /// The bytes that the seed sent, as a multiple of the model's size.
    pub seed_copies: f64,
    /// Bytes that went from rack to rack.
    pub cross_rack_bytes: f64,
    /// The most bytes that any surviving node received, as a multiple of the model's size.
    pub received_max: f64,
    /// The mean bytes that surviving nodes received, as a multiple of the model's size.
    pub received_mean: f64,
    /// The mean number of control messages that a node sent per second.
    pub messages_mean: f64,
    /// The highest number of control messages that any node sent per second.
    pub messages_max: f64,
    /// The bytes of control messages per node, as a multiple of the model's size.
    pub message_bytes: f64,
    /// Requests that were declined.
    pub declined: u64,
    /// The number of corrupt blocks received.
    pub corrupt: u64,
    /// The number of (receiver, sender) pairs between which a corrupt block was sent.
    pub corrupt_pairs: u64,
    /// The largest number of neighbours of any node.
    pub neighbours_max: usize,
    /// Events that were simulated.
    pub events: u64,
}

impl Report {
    /// The completion time divided by its theoretical minimum.
    pub fn ratio(&self) -> f64 {
        self.makespan_s.map_or(f64::INFINITY, |m| m / self.bound_s)
    }
}

/// Runs a scenario with its racks distributed over `zones` zones. Also returns the bytes that each node received from
/// other zones, as a multiple of the model's size.
pub fn run_in_zones(scenario: &Scenario, zones: u32) -> (Report, Vec<f64>) {
    engine::World::new(scenario, zones).run()
}
