//! Limits on reading sources, shared by all downloads of a node. The constants suit four cores. A larger node scales up
//! the limits on buffers, local reads and hashing.

use super::{connections::ConnectionSlots, push::Inboxes};
use crate::{
    memory::{self, Payload, Pool},
    rate::Rate,
    resources::Resources,
    store::LocalCopy,
    task::DRAIN_TIMEOUT,
};
use mooncake_proto::MAX_ACQUISITIONS;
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

/// Shared block buffers: enough for every connection to fill one block while its previous one is hashed and written.
/// The limit counts buffers instead of bytes, so that many small models use no more than one large model.
pub(crate) const MAX_BUFFERS: usize = crate::budget::SOURCE_BUFFERS;
/// Maximum shared buffers that local sources may hold. A read from a hung network share keeps its buffer until the
/// kernel times out, and HTTP downloads must continue in the meantime.
pub(crate) const MAX_LOCAL_BUFFERS: usize = 12;
/// Maximum buffers that one artifact may hold for local sources. Four blocks keep a disk busy, and one hung share
/// leaves buffers for the others.
pub(crate) const MAX_LOCAL_BUFFERS_PER_TASK: usize = 4;
/// Maximum concurrent calls to local sources (stat, open, read). Each occupies a thread for as long as a network share
/// hangs.
pub(crate) const SOURCE_CALLS: usize = 16;
/// Maximum concurrent calls to local sources for one artifact, including those of attempts that have ended. Hung shares
/// of three models still leave capacity for others.
pub(crate) const SOURCE_CALLS_PER_TASK: usize = 4;
/// Maximum concurrent operations on staging (hashing, syncing, forgetting). Separate from [`SOURCE_CALLS`], so that a
/// hung source does not block work on data that has already arrived.
pub(crate) const DISK_STEPS: usize = 8;
/// Concurrent writes of the blocks of one local file.
pub(crate) const WRITES: usize = 8;
/// Concurrent HTTP requests reserved for each download, so that a slow source cannot starve the others.
pub(super) const OWN_CONNECTIONS: usize = 1;
/// Further HTTP requests that use the shared buffers.
pub(super) const SHARED_CONNECTIONS: usize = 5;
/// Maximum concurrent HTTP requests that use the shared buffers.
pub(crate) const CONNECTIONS: usize = MAX_ACQUISITIONS * OWN_CONNECTIONS + SHARED_CONNECTIONS;
const _: () = assert!(
    CONNECTIONS < MAX_BUFFERS,
    "there is room even if every connection stalls with a block half filled"
);
/// The default of `--source-connections`.
pub(crate) const DEFAULT_MAX_CONNECTIONS: usize = 128;
/// Maximum pages in one listing. A page usually has 1,000 entries.
pub(super) const MAX_PAGES: usize = 10_000;
/// Largest page of a listing.
pub(super) const MAX_PAGE_BYTES: usize = 32 << 20;
/// Maximum concurrent listings of local directories. Each occupies a thread.
pub(super) const LOCAL_LISTINGS: usize = 4;
/// Smallest request into which a file is split.
pub(super) const MIN_PART_BYTES: u64 = 2 << 20;
/// Files of one model that are read concurrently at first: many small files cost one round trip each.
pub(crate) const FILES_AT_ONCE: usize = 8;
/// The default of [`SourceConfig::floor_bytes`].
pub(super) const FLOOR_BYTES: u64 = 64 << 10;
/// Maximum files whose SHA-256 is computed concurrently. Each keeps one core busy.
pub(crate) const HASHERS: usize = 4;
/// Maximum bytes hashed between two checks for cancellation.
pub(crate) const HASH_STEP_BYTES: u64 = 16 << 20;
/// Size of one read for hashing. It fits a core's cache, and the system call is cheap compared with the hash.
pub(crate) const HASH_PIECE_BYTES: usize = 64 << 10;
/// Maximum bytes per request. Large enough that a model needs few requests, and small enough that a file arrives
/// roughly in order, so that the file hasher keeps up.
pub(crate) const PART_BYTES: u64 = 32 << 20;
/// Maximum redirects followed for one request.
pub(crate) const MAX_REDIRECTS: usize = 10;
/// Maximum restarts from the beginning without progress, for a source that does not support range requests.
pub(crate) const RESTARTS_WITHOUT_PROGRESS: u32 = 3;

/// Timeouts and retries. The defaults are for production, and tests shorten them.
#[derive(Clone, Debug)]
pub(crate) struct SourceConfig {
    /// Timeout for establishing a TCP connection, including TLS.
    pub connect_timeout: Duration,
    /// How long a connection or file may deliver no bytes.
    pub no_progress_timeout: Duration,
    /// Minimum bytes that a connection must deliver per `no_progress_timeout`. A slower one wastes a buffer and a
    /// connection slot.
    pub floor_bytes: u64,
    /// The delay before the first retry. It doubles with each retry, with jitter.
    pub backoff_min: Duration,
    /// The maximum delay before a retry, unless the server asks for a longer one.
    pub backoff_max: Duration,
    /// Maximum consecutive retries that yield no verified block.
    pub retries: u32,
    /// The longest `Retry-After` that is honored. A longer one fails the attempt.
    pub retry_after_max: Duration,
    /// See [`PART_BYTES`].
    pub part_bytes: u64,
    /// See [`DRAIN_TIMEOUT`](crate::task::DRAIN_TIMEOUT).
    pub drain_timeout: Duration,
    /// The download rate limit, shared with transfers from peers.
    pub download: Arc<Rate>,
}

impl Default for SourceConfig {
    fn default() -> Self {
        Self {
            connect_timeout: Duration::from_secs(10),
            no_progress_timeout: mooncake_proto::SOURCE_TIMEOUT,
            // 2 KiB/s: a model would take years.
            floor_bytes: FLOOR_BYTES,
            backoff_min: Duration::from_millis(500),
            backoff_max: Duration::from_secs(30),
            retries: 8,
            retry_after_max: Duration::from_secs(300),
            part_bytes: PART_BYTES,
            drain_timeout: DRAIN_TIMEOUT,
            download: Arc::default(),
        }
    }
}

/// What the downloads and listings of one node share.
pub(crate) struct Shared {
    pub(super) scale: usize,
    pub(crate) pool: Pool,
    buffers: Queue,
    local_buffers: Queue,
    /// Each filled buffer holds a clone, so the count tells whether any is waiting for this node's disk.
    filled: Arc<()>,
    local_calls: Queue,
    /// By staging directory. A leaf lock.
    quotas: Mutex<HashMap<PathBuf, Weak<Quota>>>,
    pub(super) disk_steps: Arc<Semaphore>,
    pub(super) hashers: Arc<Semaphore>,
    pub(super) listings: Arc<Semaphore>,
    /// One path at a time, so that a hung mount occupies one thread.
    pub(super) path_probe: Arc<Semaphore>,
    pub(super) connections: ConnectionSlots,
    pub(crate) inboxes: Inboxes,
}

impl Shared {
    pub(crate) fn new(resources: &Resources) -> Arc<Self> {
        let (scale, slots) = (resources.limits.source_scale, |count| {
            Arc::new(Semaphore::new(count))
        });
        Arc::new(Self {
            scale,
            pool: resources.buffers.clone(),
            buffers: Queue::new(MAX_BUFFERS * scale),
            local_buffers: Queue::new(MAX_LOCAL_BUFFERS * scale),
            filled: Arc::default(),
            local_calls: Queue::new(SOURCE_CALLS * scale),
            quotas: Mutex::default(),
            disk_steps: slots(DISK_STEPS * scale),
            hashers: slots(HASHERS * scale),
            listings: slots(LOCAL_LISTINGS),
            path_probe: slots(1),
            connections: ConnectionSlots::new(resources.limits.source_connections),
            inboxes: Inboxes::default(),
        })
    }

    fn quota(&self, artifact: &LocalCopy) -> Arc<Quota> {
        let mut quotas = self.quotas.lock();
        quotas.retain(|_, quota| quota.strong_count() > 0);
        if let Some(quota) = quotas.get(artifact.staging_folder()).and_then(Weak::upgrade) {
            return quota;
        }
        let quota = Arc::new(Quota {
            calls: Queue::new(SOURCE_CALLS_PER_TASK * self.scale),
            buffers: Queue::new(MAX_LOCAL_BUFFERS_PER_TASK * self.scale),
        });
        quotas.insert(artifact.staging_folder().to_owned(), Arc::downgrade(&quota));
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

/// One artifact's limits for local sources, across all its attempts. A hung call keeps its permit after its attempt has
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
    pub(super) fn new(artifact: &LocalCopy, shared: &Arc<Shared>) -> Arc<Self> {
        Arc::new(Self {
            block_size: artifact.blocks().block_size() as usize,
            quota: shared.quota(artifact),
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
