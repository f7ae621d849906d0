//! The formats and protocols of Mooncake distribution, which its processes use with each other and with callers.
//!
//! - [`backup`]: the file format of a backup of the masters.
//! - [`manifest`]: one model version: its JSON form, its validation, its canonical encoding, and the
//!   arithmetic of chunks and blocks.
//! - [`api`]: the HTTP JSON types, error documents included.
//! - [`dns`] (feature `net`): the resolver.
//! - [`hello`] (feature `net`): the handshake that opens every connection between processes.
//! - [`http`] (feature `net`): the accept loop of the HTTP ports.
//! - [`text`]: shortening and escaping a caller's input, and formatting errors.
//! - [`mesh`]: which nodes replicate from which.
//! - [`pb`]: the protobuf messages and, with feature `net`, the gRPC services.
//!
//! Nothing here does I/O, except for the modules of the feature `net`.

pub mod api;
pub mod backup;
pub mod catalog;
pub mod codec;
pub mod digest;
#[cfg(feature = "net")]
pub mod dns;
pub mod failure;
#[cfg(feature = "net")]
pub mod hello;
#[cfg(feature = "net")]
pub mod http;
pub mod ids;
pub mod labels;
pub mod lenient;
pub mod listed;
pub mod manifest;
pub mod mesh;
pub mod names;
pub mod pb;
pub mod scope;
pub mod source;
pub mod text;
pub mod time;

/// The version of the protocols between masters and nodes.
pub const PROTOCOL_VERSION: u32 = 2;
/// The cluster id used where none is configured (Mooncake's own default).
pub const DEFAULT_CLUSTER_ID: &str = "mooncake_cluster";
/// The maximum number of concurrent downloads per node. A node queues further ones, and the masters assign no more. One
/// download can saturate a disk or a link, so each additional one only occupies buffers.
pub const MAX_ACQUISITIONS: usize = 8;
/// How long a request to a source may receive nothing before it times out.
pub const SOURCE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(30);
/// The longest pause that a source can impose on a job.
pub const MAX_SOURCE_PAUSE: std::time::Duration = std::time::Duration::from_secs(24 * 3600);
/// Largest frame of a node session, in bytes.
pub const MAX_SESSION_FRAME_BYTES: usize = 1 << 20;
/// Largest command in the Raft log, in bytes. Larger manifests go in as parts.
pub const MAX_COMMAND_BYTES: usize = 512 << 10;

/// The names of the transports, as used in task assignments, reports, responses, metrics and logs.
pub mod transport {
    /// TCP.
    pub const TCP: &str = "tcp";
    /// One-sided reads of an RDMA device.
    pub const RDMA: &str = "rdma";
}
/// The maximum number of requests from the leader that a node handles concurrently.
pub const MAX_NODE_REQUESTS: usize = 128;
/// The maximum number of pull-through requests that a node has open with the leader.
pub const MAX_PULLS: usize = 32;
/// Longest time that a node spends on one listing.
pub const LISTING_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(1800);
/// The maximum number of versions that a node offers its peers as bases for deltas.
pub const MAX_BASES: usize = 4;
