//! A bounded pool of slabs (buffers registered for RDMA), shared by all devices of a node.
//!
//! The lent and idle slabs together stay within the limit, except briefly while idle slabs are being replaced by one of
//! another size. Waiters are served in FIFO order. A slab returns to the pool however its user ends. A slab of a
//! removed device is never lent again.

use crate::{
    device::{Device, DeviceError},
    keeper::{Graveyard, Remains},
    ledger::{Ledger, Lent},
    slab::{Purpose, Slab},
};
use parking_lot::Mutex;
use std::{
    fmt,
    fs::File,
    io,
    os::unix::fs::FileExt,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The size of the smallest slab, which equals the smallest block size. The pool's limit is counted in this unit. The
/// shorter blocks of small files also take a slab of this size.
pub const MIN_SLAB_BYTES: usize = 256 << 10;
/// The size of the largest slab, which equals the largest block size.
pub const MAX_SLAB_BYTES: usize = 4 << 20;

/// The size of the slab for `len` bytes. It is rounded up to a power of two, so that slabs can be reused.
pub fn slab_bytes(len: usize) -> usize {
    assert!(len <= MAX_SLAB_BYTES, "a slab of {len} bytes");
    len.next_power_of_two().max(MIN_SLAB_BYTES)
}

/// Identifies a device in the ledger by the address of its [`Device`], because a re-added device has the same name. A
/// slab keeps its device alive, so the address cannot be reused while the ledger holds the slab.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Group(usize);

impl Group {
    fn of(device: &Arc<Device>) -> Self {
        Self(Arc::as_ptr(device) as usize)
    }
}

/// A bounded pool of registered slabs. The module documentation lists its guarantees.
pub struct Pool {
    purpose: Purpose,
    max_bytes: usize,
    /// The capacity that can still be lent, in units of [`MIN_SLAB_BYTES`].
    units: Arc<Semaphore>,
    /// The lock is held only briefly, and never across a call into the kernel.
    ledger: Mutex<Ledger<Group, Slab>>,
    /// Whether a slab may be registered with several devices.
    shared: AtomicBool,
    graveyard: Graveyard,
}

impl fmt::Debug for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pool")
            .field("purpose", &self.purpose)
            .field("max_bytes", &self.max_bytes)
            .field("bytes", &self.bytes())
            .finish()
    }
}

impl Pool {
    /// Creates a pool of at most `max_bytes`. The limit is raised to at least two of the largest slabs, so that one can
    /// be filled while the other is read.
    pub(crate) fn new(purpose: Purpose, max_bytes: usize, graveyard: Graveyard) -> Arc<Self> {
        let max_bytes = max_bytes.max(2 * MAX_SLAB_BYTES) / MIN_SLAB_BYTES * MIN_SLAB_BYTES;
        Arc::new(Self {
            purpose,
            max_bytes,
            units: Arc::new(Semaphore::new(max_bytes / MIN_SLAB_BYTES)),
            ledger: Mutex::new(Ledger::new(max_bytes)),
            shared: AtomicBool::new(false),
            graveyard,
        })
    }

    /// The pool's size limit in bytes.
    pub fn max_bytes(&self) -> usize {
        self.max_bytes
    }

    /// The number of bytes that are currently registered.
    pub fn bytes(&self) -> usize {
        self.ledger.lock().bytes()
    }

    /// The highest number of bytes that were ever registered at the same time.
    pub fn peak_bytes(&self) -> usize {
        self.ledger.lock().peak_bytes()
    }

    /// The number of times that a slab has been lent, and whether none is lent now.
    pub fn lent(&self) -> (u64, bool) {
        let ledger = self.ledger.lock();
        (ledger.lent(), ledger.is_quiet())
    }

    /// Waits until the pool has capacity for a slab of `len` bytes, and reserves it. Waiters are served in FIFO order.
    pub async fn room(self: &Arc<Self>, len: usize) -> Room {
        let size = slab_bytes(len);
        let units = u32::try_from(size / MIN_SLAB_BYTES).expect("a slab has few units");
        let permit = self.units.clone().acquire_many_owned(units).await;
        Room {
            pool: self.clone(),
            size,
            permit: permit.expect("never closed"),
        }
    }

    pub(crate) fn set_shared(&self, shared: bool) {
        self.shared.store(shared, Ordering::Relaxed);
    }

    /// Frees the idle slabs of removed devices.
    pub(crate) fn forget_stale(&self) {
        let gone = self.ledger.lock().forget_if(Slab::is_stale);
        drop(gone);
    }

    pub(crate) fn forget_idle(&self) {
        let idle = self.ledger.lock().forget_idle();
        drop(idle);
    }
}

/// A reservation of pool capacity for one slab.
pub struct Room {
    pool: Arc<Pool>,
    size: usize,
    permit: OwnedSemaphorePermit,
}

impl fmt::Debug for Room {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Room").field("size", &self.size).finish()
    }
}

impl Room {
    /// The size of the reserved slab in bytes.
    pub fn size(&self) -> usize {
        self.size
    }

    /// Takes an idle slab that is registered with `device`, or returns the reservation if none fits. Does not block.
    pub fn take_idle(self, device: &Arc<Device>) -> Result<Lease, Self> {
        self.take_idle_if(|slab| slab.select(device))
    }

    fn take_idle_if(self, accept: impl FnMut(&mut Slab) -> bool) -> Result<Lease, Self> {
        let found = self.pool.ledger.lock().lend_idle_if(self.size, accept);
        match found {
            Some(slab) => Ok(Lease {
                slab: Some(slab),
                pool: self.pool,
                permit: self.permit,
            }),
            None => Err(self),
        }
    }

    /// Takes a slab for `device`. If no idle one fits, this blocks while the kernel pins memory.
    pub fn take(self, device: &Arc<Device>) -> Result<Lease, DeviceError> {
        let shared = self.pool.shared.load(Ordering::Relaxed);
        match self
            .take_idle(device)
            .or_else(|room| room.take_idle_if(|_| shared))
        {
            Ok(mut lease) => {
                if !lease.select(device) {
                    let purpose = lease.pool.purpose;
                    lease.add_device(device, purpose)?;
                }
                Ok(lease)
            }
            Err(room) => room.allocate(device),
        }
    }

    fn allocate(self, device: &Arc<Device>) -> Result<Lease, DeviceError> {
        let Lent { found, evicted } = self.pool.ledger.lock().lend(&Group::of(device), self.size);
        // Free the evicted slabs first, because together with the new one they would exceed the limit.
        drop(evicted);
        let slab = match found {
            Some(slab) => slab,
            None => match Slab::register(device, self.size, self.pool.purpose) {
                Ok(slab) => slab,
                Err(error) => {
                    self.pool.ledger.lock().failed(self.size);
                    return Err(error);
                }
            },
        };
        Ok(Lease {
            slab: Some(slab),
            pool: self.pool,
            permit: self.permit,
        })
    }
}

/// A borrowed slab, which returns to its pool when this is dropped.
pub struct Lease {
    slab: Option<Slab>,
    pool: Arc<Pool>,
    // The permit is released only after `drop` has returned the slab, so that the next waiter can reuse the slab.
    permit: OwnedSemaphorePermit,
}

impl fmt::Debug for Lease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lease").field("slab", &self.slab).finish()
    }
}

impl std::ops::Deref for Lease {
    type Target = Slab;
    fn deref(&self) -> &Slab {
        self.slab.as_ref().expect("there until dropped")
    }
}

impl std::ops::DerefMut for Lease {
    fn deref_mut(&mut self) -> &mut Slab {
        self.slab.as_mut().expect("there until dropped")
    }
}

impl Lease {
    /// Reads `len` bytes at `offset` of `file` into the slab, split over up to `threads` blocking tasks. If this is
    /// cancelled or fails, the slab returns to the pool when the last task ends. `permits` are held until then too.
    pub async fn fill(
        self,
        file: Arc<File>,
        offset: u64,
        len: usize,
        threads: usize,
        permits: impl Send + 'static,
    ) -> io::Result<Self> {
        assert!(len <= self.len(), "{len} bytes into a slab of {}", self.len());
        let step = len.div_ceil(threads.max(1)).max(1).next_multiple_of(4096);
        let (lease, permits) = (Arc::new(self), Arc::new(Mutex::new(permits)));
        let mut tasks = Vec::new();
        for start in (0..len).step_by(step) {
            let (lease, file, permits) = (lease.clone(), file.clone(), permits.clone());
            tasks.push(tokio::task::spawn_blocking(move || {
                let _permits = permits;
                // SAFETY: the range lies within the slab (see the assertion above), and each task has a different
                // range. The task's `Arc` of the lease keeps the slab mapped. `fill` took the lease by value, so
                // nothing else can borrow the slab until all tasks have ended.
                let part = unsafe {
                    std::slice::from_raw_parts_mut(
                        (lease.address() as *mut u8).add(start),
                        step.min(len - start),
                    )
                };
                file.read_exact_at(part, offset + start as u64)
            }));
        }
        for task in tasks {
            task.await??;
        }
        Ok(Arc::into_inner(lease).expect("all tasks have ended"))
    }

    /// Leaks the slab and its share of the pool's capacity, because the device may still be accessing the memory.
    pub(crate) fn leak(mut self) {
        if let Some(slab) = self.slab.take() {
            std::mem::forget(slab);
        }
        std::mem::forget(self);
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let Some(slab) = self.slab.take() else { return };
        let (group, size) = (Group::of(slab.device()), slab.len());
        let mut ledger = self.pool.ledger.lock();
        // Check this under the lock. Removal marks the device first and then clears the ledger, so a stale slab is
        // either noticed here or cleared there.
        let keep = !slab.is_stale();
        let surplus = ledger.give_back(group, size, slab, keep);
        drop(ledger);
        // Let the keeper thread free the slab. Leases are dropped in async tasks, and deregistering memory can block
        // for long while a device is being removed.
        if let Some(slab) = surplus {
            let permit = self
                .permit
                .split(self.permit.num_permits())
                .expect("it has as many");
            self.pool.graveyard.bury(Remains::Slab(slab, permit));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slab_sizes_are_powers_of_two_between_the_smallest_and_largest_block() {
        for (len, size) in [
            (0, MIN_SLAB_BYTES),
            (1, MIN_SLAB_BYTES),
            (MIN_SLAB_BYTES, MIN_SLAB_BYTES),
            (MIN_SLAB_BYTES + 1, 2 * MIN_SLAB_BYTES),
            (3 << 20, MAX_SLAB_BYTES),
            (MAX_SLAB_BYTES, MAX_SLAB_BYTES),
        ] {
            assert_eq!(slab_bytes(len), size, "{len}");
        }
    }

    /// This test only reserves capacity and takes no slabs, so it needs no device.
    #[tokio::test]
    async fn reservations_stay_within_the_limit_and_are_granted_in_fifo_order() {
        let pool = Pool::new(Purpose::Serve, 0, crate::keeper::channel().0);
        assert_eq!(pool.max_bytes(), 2 * MAX_SLAB_BYTES, "the least that works");
        let first = pool.room(MAX_SLAB_BYTES).await;
        let small = pool.room(1).await;
        assert_eq!((first.size(), small.size()), (MAX_SLAB_BYTES, MIN_SLAB_BYTES));
        let waiting = tokio::spawn({
            let pool = pool.clone();
            async move { pool.room(MAX_SLAB_BYTES).await.size() }
        });
        tokio::task::yield_now().await;
        let behind = tokio::spawn({
            let pool = pool.clone();
            async move { pool.room(1).await.size() }
        });
        tokio::task::yield_now().await;
        assert!(!waiting.is_finished());
        assert!(
            !behind.is_finished(),
            "there would be room for it, but another one was first"
        );
        drop(small);
        assert_eq!(waiting.await.unwrap(), MAX_SLAB_BYTES);
        drop(first);
        assert_eq!(behind.await.unwrap(), MIN_SLAB_BYTES);
        assert_eq!(pool.bytes(), 0, "nothing was registered");
    }
}
