//! Memory for received blocks.
//!
//! A connection never waits for this memory, because it is reserved in the budget when a block is requested. So a
//! connection keeps reading however slow the disk is, and control messages never wait behind a write.

use crate::memory::Payload;
use mooncake_proto::digest::{Algorithm, Digest};
use mooncake_rdma::Lease;
use std::{ops::Deref, time::Duration};

#[derive(Debug)]
enum Memory {
    Received(Payload<'static>),
    /// A slab of RDMA-registered memory that a network card wrote, and the length of the block in it.
    Registered(Lease, usize),
}

/// One received block.
#[derive(Debug)]
pub(crate) struct BlockBuffer {
    bytes: Memory,
    arrival_time: Duration,
}

impl BlockBuffer {
    pub(crate) fn received(bytes: Payload<'static>, arrival_time: Duration) -> Self {
        Self {
            bytes: Memory::Received(bytes),
            arrival_time,
        }
    }

    pub(super) fn registered(slab: Lease, len: usize) -> Self {
        Self {
            bytes: Memory::Registered(slab, len),
            arrival_time: Duration::ZERO,
        }
    }

    /// The time from the arrival of the block's first byte to its last. Zero for a block received over RDMA.
    pub(crate) fn arrival_time(&self) -> Duration {
        self.arrival_time
    }

    /// The block's digest, if it was computed while the block arrived.
    pub(crate) fn known_digest(&self, algorithm: Algorithm) -> Option<Digest> {
        match &self.bytes {
            Memory::Received(payload) => payload.known_digest(algorithm),
            Memory::Registered(..) => None,
        }
    }

    /// Passes the bytes to `write`. Registered memory is only lent, because the card needs it back.
    pub(crate) fn consume<T>(self, write: impl FnOnce(Payload<'_>) -> T) -> T {
        match self.bytes {
            Memory::Received(payload) => write(payload),
            Memory::Registered(slab, len) => write(Payload::Borrowed(slab.bytes(len))),
        }
    }
}

impl Deref for BlockBuffer {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        match &self.bytes {
            Memory::Received(payload) => payload,
            Memory::Registered(slab, len) => slab.bytes(*len),
        }
    }
}
