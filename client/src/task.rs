//! The failure types, counters and helpers that all tasks share, whether they download or replicate.

use crate::store::LocalCopy;
use mooncake_proto::{api::Refusal, failure::Code};
use mooncake_runtime::task::spawn_blocking;
use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};
use tokio_util::task::TaskTracker;

/// How long an ending transfer waits for disk operations that are still in progress.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Waits until all operations in `tracker` have ended, so that a transfer no longer touches the copy after it returns.
/// If they do not end `within` the time limit, the copy's handle is abandoned instead. Writes that complete later are
/// then not recorded, and the next transfer gets a new handle once they have ended.
pub(crate) async fn quiet(tracker: &TaskTracker, copy: &LocalCopy, within: Duration) {
    tracker.close();
    if tokio::time::timeout(within, tracker.wait()).await.is_err() {
        tracing::warn!(
            model = %copy.model(),
            "a transfer has ended, but its disk operations are still running: is the disk stuck?"
        );
        copy.abandon("disk operations of an ended transfer are stuck. Check the disk");
    }
}

/// Why a task failed. It is reported to the master and shown to users, so the message says what failed, where, why, and
/// what to do next. It never holds a secret (URLs are redacted before they get here). It names no other model or source
/// either, because scoped tokens see it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message} [{code}]")]
pub struct TaskFailure {
    /// A stable error code in snake_case, for programs.
    pub code: String,
    /// A human-readable description.
    pub message: String,
    /// Whether another attempt may succeed without anybody changing anything.
    pub retryable: bool,
}

impl TaskFailure {
    /// A failure after which another attempt may succeed.
    pub(crate) fn retryable(code: &str, message: impl Into<String>) -> Self {
        Self {
            code: code.to_owned(),
            message: message.into(),
            retryable: true,
        }
    }

    /// A failure that will recur until the user changes something.
    pub(crate) fn permanent(code: &str, message: impl Into<String>) -> Self {
        Self {
            code: code.to_owned(),
            message: message.into(),
            retryable: false,
        }
    }

    /// [`TaskFailure::retryable`] with a typed code.
    pub(crate) fn transient(code: Code, message: impl Into<String>) -> Self {
        Self::retryable(code.name(), message)
    }

    /// [`TaskFailure::permanent`] with a typed code.
    pub(crate) fn fatal(code: Code, message: impl Into<String>) -> Self {
        Self::permanent(code.name(), message)
    }

    pub(crate) fn is(&self, code: Code) -> bool {
        self.code == code.name()
    }

    pub(crate) fn is_any(&self, codes: &[Code]) -> bool {
        codes.iter().any(|code| self.is(*code))
    }

    /// The failure of a task that was told to stop, which is not an error. Verified blocks stay on the disk.
    pub fn canceled() -> Self {
        Self::permanent(
            CODE_CANCELED,
            "the task was canceled; what was verified stays on the disk",
        )
    }

    /// Whether this is [`TaskFailure::canceled`].
    pub(crate) fn is_canceled(&self) -> bool {
        self.code == CODE_CANCELED
    }
}

/// A failure, with the error response behind it if a source sent one.
#[derive(Debug, thiserror::Error)]
#[error("{failure}")]
pub struct SourceFailure {
    pub(crate) failure: TaskFailure,
    pub(crate) refusal: Option<Box<Refusal>>,
}

impl std::ops::Deref for SourceFailure {
    type Target = TaskFailure;

    fn deref(&self) -> &TaskFailure {
        &self.failure
    }
}

impl From<TaskFailure> for SourceFailure {
    fn from(failure: TaskFailure) -> Self {
        Self {
            failure,
            refusal: None,
        }
    }
}

impl From<SourceFailure> for TaskFailure {
    fn from(failure: SourceFailure) -> Self {
        failure.failure
    }
}

/// [`TaskFailure::code`] of a canceled task.
pub(crate) const CODE_CANCELED: &str = Code::Canceled.name();

/// Runs blocking work on a blocking thread. A panic in it becomes a failure of the task.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, TaskFailure> {
    spawn_blocking(work).await.map_err(|e| internal(&e.to_string()))
}

pub(crate) fn internal(what: &str) -> TaskFailure {
    TaskFailure::transient(
        Code::InternalError,
        format!(
            "a bug in mooncake_client ended the task ({what}); its log has the details, please report it"
        ),
    )
}

/// A task's byte counters, for reports and metrics. They only increase.
#[derive(Debug, Default)]
pub(crate) struct TransferCounters {
    /// Payload bytes read from outside (source or peers), discarded ones included.
    pub fetched_bytes: AtomicU64,
    /// The part of `fetched_bytes` that this process had already fetched once. The earlier data was lost, did not match
    /// its announced digest, or was cut off with its connection.
    pub refetched_bytes: AtomicU64,
    /// The part of `fetched_bytes` that was discarded on arrival. Either the block was already held or being verified
    /// (a duplicate request at the end of a transfer, or a response that crossed its cancellation), or its sender had
    /// been disconnected.
    pub duplicate_bytes: AtomicU64,
    /// Staged bytes that were hashed to verify declared checksums, whether this task fetched them or they were already
    /// on disk.
    pub checked_bytes: AtomicU64,
    /// The part of `fetched_bytes` that arrived over RDMA.
    pub rdma_bytes: AtomicU64,
}

impl TransferCounters {
    /// Counts bytes that arrived.
    pub(crate) fn add_fetched(&self, bytes: u64) {
        self.fetched_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Counts bytes that were fetched again.
    pub(crate) fn add_refetched(&self, bytes: u64) {
        self.refetched_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Counts bytes that were discarded on arrival.
    pub(crate) fn add_duplicate(&self, bytes: u64) {
        self.duplicate_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Counts bytes that were hashed for a declared checksum.
    pub(crate) fn add_checked(&self, bytes: u64) {
        self.checked_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Counts bytes that arrived over RDMA. The caller also counts them as fetched.
    pub(crate) fn add_rdma(&self, bytes: u64) {
        self.rdma_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Bytes that arrived by RDMA.
    pub(crate) fn rdma(&self) -> u64 {
        self.rdma_bytes.load(Ordering::Relaxed)
    }

    /// Bytes that were hashed for declared checksums.
    pub(crate) fn checked(&self) -> u64 {
        self.checked_bytes.load(Ordering::Relaxed)
    }

    /// The bytes that were discarded on arrival.
    pub(crate) fn duplicate(&self) -> u64 {
        self.duplicate_bytes.load(Ordering::Relaxed)
    }

    /// Returns the fetched and the refetched bytes.
    pub(crate) fn load(&self) -> (u64, u64) {
        (
            self.fetched_bytes.load(Ordering::Relaxed),
            self.refetched_bytes.load(Ordering::Relaxed),
        )
    }
}
