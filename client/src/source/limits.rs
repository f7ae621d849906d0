//! Limits on reading sources, shared by all downloads of a node. The constants suit four cores. A larger node scales up
//! the limits on buffers, local reads and hashing.

use crate::{rate::Rate, task::DRAIN_TIMEOUT};
use mooncake_proto::MAX_ACQUISITIONS;
use std::{sync::Arc, time::Duration};

/// Shared block buffers: enough for every connection to fill one block while its previous one is hashed and written.
/// The limit counts buffers instead of bytes, so that many small models use no more than one large model.
pub(crate) const MAX_BUFFERS: usize = crate::budget::SOURCE_BUFFERS;
/// Maximum shared buffers that local sources may hold. A read from a hung network share keeps its buffer until the
/// kernel times out, and HTTP downloads must continue in the meantime.
pub(crate) const MAX_LOCAL_BUFFERS: usize = 12;
/// Maximum buffers that one copy may hold for local sources. Four blocks keep a disk busy, and one hung share leaves
/// buffers for the others.
pub(crate) const MAX_LOCAL_BUFFERS_PER_TASK: usize = 4;
/// Maximum concurrent calls to local sources (stat, open, read). Each occupies a thread for as long as a network share
/// hangs.
pub(crate) const SOURCE_CALLS: usize = 16;
/// Maximum concurrent calls to local sources for one copy, including those of attempts that have ended. Hung shares of
/// three models still leave capacity for others.
pub(crate) const SOURCE_CALLS_PER_TASK: usize = 4;
/// Maximum concurrent operations on staging (hashing, syncing, forgetting). Separate from [`SOURCE_CALLS`], so that a
/// hung source does not block work on data that has already arrived.
pub(crate) const DISK_STEPS: usize = 8;
/// Concurrent block writes for a local source. The node's scale multiplies this number, and the files divide the result
/// among them, but each file may have at least this many writes.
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
/// Smallest request into which a file is split.
pub(super) const MIN_PART_BYTES: u64 = 2 << 20;
/// The default of [`SourceConfig::floor_bytes`].
pub(super) const FLOOR_BYTES: u64 = 64 << 10;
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
            // This is about 2 KiB/s. At a lower rate, a model would take years.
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
