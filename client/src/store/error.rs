//! The store's errors. A task's failure report carries their message and their [`code`](StoreError::code).

// The error messages already explain the fields.
#![allow(missing_docs)]

use super::types::Fence;
use mooncake_proto::{digest::Digest, ids::ModelRef, text::bytes};
use std::{io, path::PathBuf};

/// A new model would violate `--min-free`. The source of a [`StoreError::Io`].
#[derive(Debug, thiserror::Error)]
#[error(
    "not enough space: {model} needs {} more, but only {} are free and --min-free keeps {}. Free {}, delete models or lower --min-free",
    bytes(*needed_bytes), bytes(*free_bytes), bytes(*min_free_bytes), bytes(*shortage_bytes)
)]
pub(super) struct BelowMinFree {
    pub(super) model: ModelRef,
    pub(super) needed_bytes: u64,
    pub(super) free_bytes: u64,
    pub(super) min_free_bytes: u64,
    pub(super) shortage_bytes: u64,
}

/// The store's own error inside an I/O error, if there is one. It determines the code and the advice.
fn wrapped<E: std::error::Error + 'static>(error: &io::Error) -> Option<&E> {
    error.get_ref()?.downcast_ref()
}

/// The stable code of an I/O error.
pub(super) fn io_code(error: &io::Error) -> &'static str {
    if let Some(inner) = wrapped::<StoreError>(error) {
        return inner.code();
    }
    match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded | io::ErrorKind::FileTooLarge => {
            "disk_full"
        }
        io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => "disk_not_writable",
        _ => "disk_error",
    }
}

fn io_advice(error: &io::Error) -> &'static str {
    if wrapped::<StoreError>(error).is_some() || wrapped::<BelowMinFree>(error).is_some() {
        return "";
    }
    match io_code(error) {
        _ if error.raw_os_error() == Some(libc::EFBIG) => {
            "; check `ulimit -f` and the filesystem's largest file size"
        }
        "disk_full" => "; free space on this filesystem, what was verified so far is kept",
        "disk_not_writable" => "; check owner, mode and mount options of the data directory",
        _ if error.raw_os_error() == Some(libc::EMFILE) => {
            "; raise the hard limit on open files (`ulimit -Hn`)"
        }
        _ => "; check the disk and the kernel log",
    }
}

/// Why opening the store, or starting or flushing a copy, failed.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// Another process has locked the store.
    #[error("the data directory {} is in use by {holder}: stop that process, or use another --root", root.display())]
    Locked {
        root: PathBuf,
        /// `process <pid>`, or a note that the holder is unknown.
        holder: String,
    },
    /// A system call failed.
    #[error("cannot {what} {}: {source}{}", path.display(), io_advice(source))]
    Io {
        /// The operation, as a verb such as "write" or "create".
        what: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    /// One of the store's own files cannot be trusted.
    #[error("{} is damaged or not from this program: {why}", path.display())]
    Damaged { path: PathBuf, why: String },
    /// The model does not fit on the filesystem. Nothing was written.
    #[error("not enough space: {model} needs {needed_bytes} more bytes, but only {free_bytes} are free for it on the filesystem of {}. Free space or delete models there", path.display())]
    DiskFull {
        model: Box<ModelRef>,
        /// The bytes that are not yet allocated, including the store's overhead.
        needed_bytes: u64,
        /// The free bytes that no other transfer has reserved.
        free_bytes: u64,
        path: PathBuf,
    },
    /// The model does not fit within `--max-store-size`.
    #[error(
        "not enough space: {model} would exceed --max-store-size ({max_bytes} bytes) by {excess_bytes} bytes. Delete models or raise the limit"
    )]
    OverLimit {
        model: Box<ModelRef>,
        max_bytes: u64,
        excess_bytes: u64,
    },
    /// A published copy could not be examined. It may be intact, so it is neither offered nor moved.
    #[error("cannot examine the published copy at {}: {source}; it is left as it is: check open file limits, permissions and the disk", path.display())]
    Unexamined { path: PathBuf, source: io::Error },
    /// Something else is at the model's final path.
    #[error("{} exists already and is not a staged copy of this manifest: move it away (or name another revision); it is never overwritten", path.display())]
    FinalFolderExists { path: PathBuf },
    /// The task assignment is invalid.
    #[error("cannot stage {model}: {why}")]
    Invalid { model: Box<ModelRef>, why: String },
    /// This handle's staging was removed, or has failed.
    #[error("the staging of {model} is closed: {why}; a new attempt reopens it")]
    Closed { model: Box<ModelRef>, why: String },
}

/// The remedy for damage to a file that the store needs in order to open.
pub(super) const RESTORE_OR_EMPTY: &str = "restore it, or start with an empty directory";

impl StoreError {
    /// Adds [`RESTORE_OR_EMPTY`] to the message of a damaged file.
    pub(super) fn with_remedy(self) -> Self {
        match self {
            Self::Damaged { path, why } => Self::Damaged {
                path,
                why: format!("{why}; {RESTORE_OR_EMPTY}"),
            },
            other => other,
        }
    }

    /// The stable code for reports.
    pub fn code(&self) -> &'static str {
        match self {
            Self::Locked { .. } => "store_locked",
            Self::Io { source, .. } => io_code(source),
            Self::Unexamined { .. } => "disk_error",
            Self::Damaged { .. } => "store_damaged",
            Self::DiskFull { .. } | Self::OverLimit { .. } => "disk_full",
            Self::FinalFolderExists { .. } => "final_folder_exists",
            Self::Invalid { .. } => "invalid_artifact",
            Self::Closed { .. } => "staging_closed",
        }
    }

    /// The bytes that would have to be freed, if that is the remedy.
    pub(crate) fn shortage_bytes(&self) -> Option<u64> {
        match self {
            Self::DiskFull {
                needed_bytes,
                free_bytes,
                ..
            } => Some(needed_bytes.saturating_sub(*free_bytes).max(1)),
            Self::OverLimit { excess_bytes, .. } => Some(*excess_bytes),
            Self::Io { source, .. } if self.code() == "disk_full" => {
                Some(wrapped::<BelowMinFree>(source).map_or(1, |error| error.shortage_bytes))
            }
            _ => None,
        }
    }

    /// Whether another attempt on this node may succeed without an operator's help.
    pub(crate) fn retryable(&self) -> bool {
        matches!(self, Self::Closed { .. } | Self::Unexamined { .. })
            || matches!(self, Self::Io { .. }) && self.code() == "disk_error"
    }
}

/// Shorthand for `map_err`.
pub(super) fn io_error(what: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> StoreError {
    let path = path.into();
    move |source| StoreError::Io { what, path, source }
}

/// Why a block was not written.
#[derive(Debug, thiserror::Error)]
pub enum WriteError {
    /// The manifest has fewer blocks.
    #[error("block {block} does not exist: there are {count}")]
    NoSuchBlock { block: u32, count: u32 },
    /// The bytes do not have the block's length.
    #[error("block {block} has {want} bytes, {got} were given")]
    WrongLength { block: u32, want: u32, got: usize },
    /// The bytes do not match the expected digest. Nothing was written.
    #[error("block {block} does not match its digest: expected {expected}, the bytes have {actual}")]
    DigestMismatch {
        block: u32,
        expected: Digest,
        actual: Digest,
    },
    /// The block is held with another digest: `forget` it first if that one was proved wrong.
    #[error("block {block} is already held with digest {held}, not {given}")]
    AlreadyHeld { block: u32, held: Digest, given: Digest },
    /// The copy's staging was removed or closed.
    #[error("block {block} cannot be written: staging is closed ({why})")]
    Closed { block: u32, why: String },
    /// A system call failed.
    #[error("cannot write block {block} to {}: {source}{}", path.display(), io_advice(source))]
    Io {
        block: u32,
        path: PathBuf,
        source: io::Error,
    },
}

impl WriteError {
    /// The stable code for reports.
    pub fn code(&self) -> &'static str {
        match self {
            Self::NoSuchBlock { .. } | Self::WrongLength { .. } => "block_malformed",
            Self::DigestMismatch { .. } => "digest_mismatch",
            Self::AlreadyHeld { .. } => "block_conflict",
            Self::Closed { .. } => "staging_closed",
            Self::Io { source, .. } => io_code(source),
        }
    }
}

/// Why a model was not published.
#[derive(Debug, thiserror::Error)]
pub enum PublishError {
    /// Blocks are missing.
    #[error("{missing} blocks are not verified yet")]
    NotWhole { missing: u32 },
    /// The node's own digest list does not reproduce the seal.
    #[error("this copy has root {own}, the seal says {sealed} (or another block size or algorithm)")]
    RootMismatch { own: Digest, sealed: Digest },
    /// The store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl PublishError {
    /// The stable code for reports.
    pub fn code(&self) -> &'static str {
        match self {
            Self::NotWhole { .. } => "not_whole",
            Self::RootMismatch { .. } => "root_mismatch",
            Self::Store(e) => e.code(),
        }
    }
}

/// Why a task assignment was rejected.
#[derive(Debug, thiserror::Error)]
pub enum FenceError {
    /// A higher fencing token was accepted earlier.
    #[error(
        "stale task assignment for {model}: its fencing token is {given}, but {highest} was already accepted"
    )]
    Stale {
        model: Box<ModelRef>,
        given: Fence,
        highest: Fence,
    },
    /// The token could not be made durable.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Why a master's recovery epoch was rejected.
#[derive(Debug, thiserror::Error)]
pub enum EpochError {
    /// A higher epoch was accepted earlier.
    #[error(
        "its masters are of the recovery epoch {given}, but this node belongs to the epoch {highest} already: the masters \
         were restored or recovered since, and this master is left over from before. Stop that master and delete its \
         data directory"
    )]
    Old { given: u64, highest: u64 },
    /// The epoch could not be made durable.
    #[error(transparent)]
    Store(#[from] StoreError),
}
