//! Moves blocks between nodes with one-sided reads (RDMA READ) over the verbs API: InfiniBand, RoCE and soft-RoCE.
//!
//! libibverbs is loaded at run time, so one program runs on hosts with and without it. A [`Server`] fills a slab of
//! registered memory, and sends its address and key to the peer over a separate, authenticated connection. The peer's
//! [`Reader`] copies it into a registered slab of its own, and acknowledges the read so that the server can reuse the
//! slab.
//!
//! # Guaranteed
//! - Registered memory stays within [`Config::memory_bytes`], whatever peers do.
//! - A key covers one slab, which holds only blocks that every node of the cluster may have. No key lets a peer write.
//! - Memory is not freed while the card may still access it.
//! - A device may be removed at any time. Its connections then fail within about `keeper::SCAN_INTERVAL`, or after the
//!   card's own timeout of about four seconds.
//!
//! # Not guaranteed
//! - Integrity: a peer may overwrite a slab that it has granted, so the receiver checks digests.
//! - Confidentiality.

#![warn(unreachable_pub)]

mod choice;
pub mod connection;
pub mod device;
mod events;
#[cfg(any(test, feature = "fake"))]
pub mod fake;
mod host;
mod keeper;
mod ledger;
pub mod memlock;
mod node;
pub mod pool;
pub mod preflight;
mod queue;
pub mod rail;
mod reader;
mod server;
mod slab;
mod sys;
#[cfg(test)]
mod tests;

pub use choice::{Endpoint, Gid, GidKind, Mtu};
pub use host::DeviceName;
pub use node::{Config, Pairing, Rdma, SetUpError};
pub use pool::{Lease, Pool, Room};
pub use reader::{Offer, Reader, ReaderError, Remote};
pub use server::Server;
pub use sys::LoadError;

use std::hash::{BuildHasher, Hasher};

/// An unpredictable first packet number, so that late packets of an earlier connection with the same queue pair number
/// are not taken for this one's.
fn random_24_bits() -> u32 {
    // Each `RandomState` has different keys.
    let hash = std::collections::hash_map::RandomState::new()
        .build_hasher()
        .finish();
    (hash & 0xff_ffff) as u32
}

/// Names a device, port, GID and MTU for log messages.
fn describe(device: &device::Device, way: &queue::Way) -> String {
    format!(
        "{} port {}, GID {:?}, MTU {}",
        device.name().name,
        way.port,
        way.gid,
        way.mtu.bytes()
    )
}
