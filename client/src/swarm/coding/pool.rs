//! A pool of encoders or decoders, with a memory budget for them and their output.

use super::MIN_POOL_BYTES;
use mooncake_codec::SCRATCH_BYTES;
use parking_lot::Mutex;
use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::timeout,
};

/// How long a sender waits for memory, which each encoded block holds until it is sent. This wait and the wait for an
/// upload slot together stay below the time after which a receiver considers the sender stalled.
const MEMORY_WAIT: Duration = Duration::from_secs(1);

/// Why a sender got no memory.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::swarm) enum Shortage {
    /// Other blocks obtained memory during the wait. The link is in use, so sending the block raw would only add to its
    /// load.
    Busy,
    /// No block obtained memory during the wait, because it is held for receivers that are not reading.
    Stuck,
}

pub(in crate::swarm) struct Pool<T> {
    idle: Mutex<Vec<T>>,
    /// The memory budget, with one permit per byte.
    memory: Arc<Semaphore>,
    memory_bytes: usize,
    reservations: AtomicU64,
    max_idle: usize,
}

impl<T: Default> Pool<T> {
    pub(super) fn new(memory_bytes: usize) -> Arc<Self> {
        let cores = crate::budget::cores();
        // Cap the memory, because further concurrent blocks would only wait for a core.
        let memory_bytes = memory_bytes.min(4 * cores * (MIN_POOL_BYTES + SCRATCH_BYTES));
        Arc::new(Self {
            idle: Mutex::default(),
            memory: Arc::new(Semaphore::new(memory_bytes)),
            memory_bytes,
            reservations: AtomicU64::new(0),
            max_idle: cores,
        })
    }

    /// The bytes of memory needed to encode or decode a block of `len` bytes.
    pub(in crate::swarm) fn bytes_for(&self, len: u32) -> usize {
        (len.next_power_of_two() as usize + SCRATCH_BYTES).min(self.memory_bytes)
    }

    /// Whether the pool could hold a block of `len` bytes and still encode or decode another of that length.
    pub(in crate::swarm) fn has_room_beside(&self, len: u32) -> bool {
        self.memory.available_permits() >= len as usize + self.bytes_for(len)
    }

    /// Waits until `bytes` of memory are free, and reserves them. `bytes` must not exceed [`Self::bytes_for`] of a
    /// block.
    pub(in crate::swarm) async fn reserve(&self, bytes: usize) -> OwnedSemaphorePermit {
        let permit = self.memory.clone().acquire_many_owned(bytes as u32).await;
        self.reservations.fetch_add(1, Ordering::Relaxed);
        permit.expect("never closed")
    }

    /// Reserves memory to process a block ahead of need. Returns `None` unless half of the pool, and enough for the
    /// largest block, would remain free.
    pub(in crate::swarm) fn reserve_spare(&self, len: u32) -> Option<OwnedSemaphorePermit> {
        let bytes = self.bytes_for(len);
        let left = self.memory.available_permits().checked_sub(bytes)?;
        (left >= MIN_POOL_BYTES.max(self.memory_bytes / 2)).then_some(())?;
        self.memory.clone().try_acquire_many_owned(bytes as u32).ok()
    }

    /// Like [`Self::reserve`], but gives up after [`MEMORY_WAIT`].
    pub(in crate::swarm) async fn reserve_soon(
        &self,
        bytes: usize,
    ) -> Result<OwnedSemaphorePermit, Shortage> {
        let before = self.reservations.load(Ordering::Relaxed);
        let permit = timeout(MEMORY_WAIT, self.reserve(bytes)).await;
        permit.map_err(|_| match self.reservations.load(Ordering::Relaxed) == before {
            true => Shortage::Stuck,
            false => Shortage::Busy,
        })
    }

    pub(in crate::swarm) fn with<R>(&self, work: impl FnOnce(&mut T) -> R) -> R {
        let idle = self.idle.lock().pop();
        let mut coder = idle.unwrap_or_default();
        let result = work(&mut coder);
        let mut idle = self.idle.lock();
        if idle.len() < self.max_idle {
            idle.push(coder);
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn memory_wait_fails_as_busy_if_memory_is_being_freed_and_as_stuck_if_not() {
        let pool = Pool::<()>::new(MIN_POOL_BYTES);
        let send = async |took: Duration| {
            let _memory = pool.reserve_soon(MIN_POOL_BYTES).await?;
            tokio::time::sleep(took).await;
            Ok(())
        };
        let slow = MEMORY_WAIT * 2 / 3;
        assert_eq!(
            tokio::join!(biased; send(slow), send(slow), send(slow)),
            (Ok(()), Ok(()), Err(Shortage::Busy))
        );
        assert_eq!(
            tokio::join!(biased; send(MEMORY_WAIT * 9), send(slow)),
            (Ok(()), Err(Shortage::Stuck))
        );
    }

    #[test]
    fn encoding_ahead_leaves_enough_memory_for_the_largest_block() {
        assert!(Pool::<()>::new(MIN_POOL_BYTES).reserve_spare(1).is_none());
        let pool = Pool::<()>::new(4 * MIN_POOL_BYTES);
        let early = Vec::from_iter(std::iter::from_fn(|| pool.reserve_spare(1 << 20)));
        assert!(!early.is_empty() && pool.has_room_beside(4 << 20));
    }

    #[test]
    fn smallest_pool_fits_two_short_blocks_but_not_two_of_the_largest() {
        let pool = Pool::<()>::new(MIN_POOL_BYTES);
        assert!(pool.has_room_beside(1 << 20) && !pool.has_room_beside(4 << 20));
    }
}
