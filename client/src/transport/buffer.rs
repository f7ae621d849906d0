//! Memory for received blocks.

use crate::memory::{self, Payload, Pool};
use mooncake_proto::digest::{Algorithm, Digest};
use mooncake_rdma::Lease;
use std::{ops::Deref, sync::Arc, time::Duration};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The least that [`BufferPool::new`] allows.
pub(crate) const MIN_RECEIVED: usize = 16;

/// Where a connection gets the memory for blocks that arrive over TCP.
///
/// A node's pool has no limit of its own, because each block is paid for when it is requested. So its connections keep
/// reading however slow the disk is, and control messages never wait behind a write.
#[derive(Debug)]
pub(crate) struct BufferPool {
    memory: Pool,
    limit: Option<Arc<Semaphore>>,
}

// It holds only spare buffers and permits, which a panic cannot leave half changed.
impl std::panic::UnwindSafe for BufferPool {}
impl std::panic::RefUnwindSafe for BufferPool {}

impl Default for BufferPool {
    fn default() -> Self {
        Self::new(MIN_RECEIVED)
    }
}

impl From<Pool> for BufferPool {
    fn from(memory: Pool) -> Self {
        Self { memory, limit: None }
    }
}

impl BufferPool {
    /// A pool whose users queue once `received` blocks, or [`MIN_RECEIVED`] if that is more, are in memory.
    pub(crate) fn new(received: usize) -> Self {
        Self {
            memory: Pool::default(),
            limit: Some(Arc::new(Semaphore::new(received.max(MIN_RECEIVED)))),
        }
    }

    /// An empty buffer with room for `len` bytes.
    pub(crate) async fn take(&self, len: usize) -> BlockBuffer {
        let (buffer, slot) = self.reserve(len).await;
        BlockBuffer::received(buffer.into(), slot, Duration::ZERO)
    }

    pub(super) async fn reserve(&self, len: usize) -> (memory::Buffer, Option<OwnedSemaphorePermit>) {
        let slot = match &self.limit {
            Some(limit) => limit.clone().acquire_owned().await.ok(),
            None => None,
        };
        (self.memory.take(len), slot)
    }
}

#[derive(Debug)]
enum Memory {
    Received(Payload<'static>),
    /// A slab that a network card wrote, and the length of the block in it.
    Registered(Lease, usize),
}

/// One received block.
#[derive(Debug)]
pub(crate) struct BlockBuffer {
    bytes: Memory,
    _slot: Option<OwnedSemaphorePermit>,
    arrival_time: Duration,
}

impl BlockBuffer {
    pub(super) fn received(
        bytes: Payload<'static>,
        slot: Option<OwnedSemaphorePermit>,
        arrival_time: Duration,
    ) -> Self {
        Self {
            bytes: Memory::Received(bytes),
            _slot: slot,
            arrival_time,
        }
    }

    pub(super) fn registered(slab: Lease, len: usize) -> Self {
        Self {
            bytes: Memory::Registered(slab, len),
            _slot: None,
            arrival_time: Duration::ZERO,
        }
    }

    /// From its first byte to its last, over TCP.
    pub(crate) fn arrival_time(&self) -> Duration {
        self.arrival_time
    }

    /// Its digest, if that was computed while it arrived.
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

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    #[tokio::test]
    async fn limited_pool_serves_waiters_in_order() {
        let pool = BufferPool::new(0);
        let mut held = Vec::new();
        for _ in 0..MIN_RECEIVED {
            held.push(pool.take(1).now_or_never().expect("there is room"));
        }
        let (mut first, mut second) = (Box::pin(pool.take(9)), Box::pin(pool.take(9)));
        assert!(first.as_mut().now_or_never().is_none());
        assert!(second.as_mut().now_or_never().is_none());
        held.pop();
        assert!(
            second.as_mut().now_or_never().is_none(),
            "it came later and does not overtake"
        );
        let got = first.as_mut().now_or_never().expect("its turn");
        drop(got);
        assert!(second.now_or_never().is_some());
    }
}
