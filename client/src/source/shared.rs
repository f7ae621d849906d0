//! The buffers, threads and connections that all downloads of a node share.

use super::{
    connections::ConnectionSlots,
    limits::{
        DISK_STEPS, MAX_BUFFERS, MAX_LOCAL_BUFFERS, MAX_LOCAL_BUFFERS_PER_TASK, SOURCE_CALLS,
        SOURCE_CALLS_PER_TASK,
    },
    sink::Sink,
};
use crate::{
    budget::Limits,
    memory::{self, Payload, Pool},
    resources::Resources,
};
use parking_lot::Mutex;
use std::{
    collections::HashMap,
    path::PathBuf,
    pin::pin,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// What the downloads and listings of one node share.
pub(crate) struct Shared {
    pub(super) limits: Limits,
    pub(crate) pool: Pool,
    buffers: Queue,
    local_buffers: Queue,
    /// Each filled buffer holds a clone, so the reference count shows whether any buffer is waiting for this node's
    /// disk.
    filled: Arc<()>,
    local_calls: Queue,
    /// The quota of each download by its staging directory, and under `None` the one that all comparisons share. A leaf
    /// lock.
    quotas: Mutex<HashMap<Option<PathBuf>, Weak<Quota>>>,
    pub(super) disk_steps: Arc<Semaphore>,
    pub(super) hashers: Arc<Semaphore>,
    pub(super) listings: Arc<Semaphore>,
    /// Allows one path check at a time, so that a hung mount occupies only one thread.
    pub(super) path_probe: Arc<Semaphore>,
    pub(super) connections: ConnectionSlots,
}

impl Shared {
    pub(crate) fn new(resources: &Resources) -> Arc<Self> {
        let (scale, slots) = (resources.limits.scale, |count| Arc::new(Semaphore::new(count)));
        Arc::new(Self {
            limits: resources.limits,
            pool: resources.buffers.clone(),
            buffers: Queue::new(MAX_BUFFERS * scale),
            local_buffers: Queue::new(MAX_LOCAL_BUFFERS * scale),
            filled: Arc::default(),
            local_calls: Queue::new(SOURCE_CALLS * scale),
            quotas: Mutex::default(),
            disk_steps: slots(DISK_STEPS * scale),
            hashers: slots(resources.limits.hashers()),
            listings: slots(resources.limits.local_listings()),
            path_probe: slots(1),
            connections: ConnectionSlots::new(resources.limits.source_connections, scale),
        })
    }

    fn quota(&self, staging: Option<PathBuf>) -> Arc<Quota> {
        let mut quotas = self.quotas.lock();
        quotas.retain(|_, quota| quota.strong_count() > 0);
        if let Some(quota) = quotas.get(&staging).and_then(Weak::upgrade) {
            return quota;
        }
        let quota = Arc::new(Quota {
            calls: Queue::new(SOURCE_CALLS_PER_TASK * self.limits.scale),
            buffers: Queue::new(MAX_LOCAL_BUFFERS_PER_TASK * self.limits.scale),
        });
        quotas.insert(staging, Arc::downgrade(&quota));
        quota
    }
}

pub(super) async fn permit(semaphore: &Arc<Semaphore>) -> OwnedSemaphorePermit {
    semaphore.clone().acquire_owned().await.expect("never closed")
}

/// A semaphore whose waiters give up when it stalls.
#[derive(Debug)]
struct Queue {
    permits: Arc<Semaphore>,
    /// Permits released so far.
    returned: Arc<AtomicU64>,
}

/// No permit was released for a whole timeout, so the holders are presumed hung.
#[derive(Debug)]
pub(super) struct Stuck;

#[derive(Debug)]
struct Permit {
    _permit: OwnedSemaphorePermit,
    returned: Arc<AtomicU64>,
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.returned.fetch_add(1, Ordering::Relaxed);
    }
}

impl Queue {
    fn new(permits: usize) -> Self {
        Self {
            permits: Arc::new(Semaphore::new(permits)),
            returned: Arc::default(),
        }
    }

    /// Waits for as long as the queue advances, and fails once it has stalled for `timeout`.
    async fn take(&self, timeout: Duration) -> Result<Permit, Stuck> {
        self.take_unless(timeout, || false).await
    }

    /// Like [`Self::take`], but ignores a stall while `is_excused` returns true.
    async fn take_unless(&self, timeout: Duration, is_excused: impl Fn() -> bool) -> Result<Permit, Stuck> {
        let mut waiting = pin!(permit(&self.permits));
        let mut seen = self.returned.load(Ordering::Relaxed);
        loop {
            if let Ok(permit) = tokio::time::timeout(timeout, waiting.as_mut()).await {
                return Ok(Permit {
                    _permit: permit,
                    returned: self.returned.clone(),
                });
            }
            let now = self.returned.load(Ordering::Relaxed);
            if now == seen && !is_excused() {
                return Err(Stuck);
            }
            seen = now;
        }
    }
}

/// One copy's limits for local sources, across all its attempts. A hung call keeps its permit after its attempt has
/// ended, so retries cannot exhaust the node's permits.
#[derive(Debug)]
struct Quota {
    calls: Queue,
    buffers: Queue,
}

/// Permits for one call to a local source.
#[derive(Debug)]
pub(super) struct Call {
    _permits: [Permit; 2],
    _quota: Arc<Quota>,
}

/// One download's access to the shared buffers and local calls.
pub(super) struct Buffers {
    block_size: usize,
    shared: Arc<Shared>,
    quota: Arc<Quota>,
}

impl Buffers {
    pub(super) fn new(sink: &Sink, shared: &Arc<Shared>) -> Arc<Self> {
        Arc::new(Self {
            block_size: sink.blocks().block_size() as usize,
            quota: shared.quota(sink.copy().map(|copy| copy.staging_directory().to_owned())),
            shared: shared.clone(),
        })
    }

    /// Waits for the permits to call a local source.
    pub(super) async fn call(&self, timeout: Duration) -> Result<Call, Stuck> {
        let own = self.quota.calls.take(timeout).await?;
        Ok(Call {
            _permits: [own, self.shared.local_calls.take(timeout).await?],
            _quota: self.quota.clone(),
        })
    }

    /// Like [`Self::call`] without a timeout, for cleanup that has to happen eventually.
    pub(super) async fn call_eventually(&self) -> Call {
        self.call(Duration::MAX).await.expect("it never times out")
    }

    /// An empty buffer for one block. The caller must not hold a buffer that only more waiting could free.
    pub(super) async fn take(&self, timeout: Duration) -> Result<Buffer, Stuck> {
        self.take_within(&[], timeout).await
    }

    /// A buffer for a local source. Takes the narrowest limit first, so that its waiters hold nothing others need.
    pub(super) async fn take_local(&self, timeout: Duration) -> Result<Buffer, Stuck> {
        self.take_within(&[&self.quota.buffers, &self.shared.local_buffers], timeout)
            .await
    }

    async fn take_within(&self, narrower: &[&Queue], timeout: Duration) -> Result<Buffer, Stuck> {
        let mut while_reading = Vec::with_capacity(narrower.len());
        for queue in narrower {
            while_reading.push(queue.take(timeout).await?);
        }
        // Waiting for this node's disk is not a source failure. The masters detect an attempt that stalls.
        let waits_for_disk = || Arc::strong_count(&self.shared.filled) > 1;
        let permit = self.shared.buffers.take_unless(timeout, waits_for_disk).await?;
        let mut buffer = self.buffer(Charge::Shared(permit));
        buffer.reading = Some((while_reading, self.quota.clone()));
        Ok(buffer)
    }

    /// The buffer of a connection that has its own; see `ConnectionSlot::buffer_permit`.
    pub(super) fn dedicated(&self, connection: Arc<OwnedSemaphorePermit>) -> Buffer {
        self.buffer(Charge::Connection(connection))
    }

    fn buffer(&self, _charge: Charge) -> Buffer {
        Buffer {
            bytes: self.shared.pool.take(self.block_size),
            reading: None,
            filled: None,
            _charge,
        }
    }

    /// The source has filled `buffer`, so it no longer counts against the limits on local reads.
    pub(super) fn filled(&self, buffer: &mut Buffer) {
        (buffer.reading, buffer.filled) = (None, Some(self.shared.filled.clone()));
    }
}

/// The permit that a buffer counts against.
#[derive(Debug)]
#[expect(dead_code, reason = "the permits are only held")]
enum Charge {
    Shared(Permit),
    Connection(Arc<OwnedSemaphorePermit>),
}

/// One block's bytes.
#[derive(Debug)]
pub(super) struct Buffer {
    pub(super) bytes: memory::Buffer,
    reading: Option<(Vec<Permit>, Arc<Quota>)>,
    filled: Option<Arc<()>>,
    _charge: Charge,
}

impl Buffer {
    /// Passes the bytes to `write`, and releases the permits afterwards.
    pub(super) fn consume<T>(self, write: impl FnOnce(Payload<'_>) -> T) -> T {
        write(self.bytes.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn waiter_stays_while_the_queue_advances_and_times_out_when_it_stalls() {
        // Each waiter holds the permit for less than the timeout, but together they exceed it.
        let (timeout, held) = (Duration::from_secs(2), Duration::from_millis(500));
        let bound = Queue::new(1);
        let waiter = async || {
            let _permit = bound.take(timeout).await?;
            tokio::time::sleep(held).await;
            Ok::<_, Stuck>(())
        };
        let results = futures_util::future::join_all((0..6).map(|_| waiter())).await;
        assert!(results.iter().all(Result::is_ok), "{results:?}");

        let timeout = Duration::from_millis(1);
        let hangs = bound.take(timeout).await.unwrap();
        assert!(bound.take(timeout).await.is_err());
        drop(hangs);
        assert!(bound.take(timeout).await.is_ok());
    }
}
