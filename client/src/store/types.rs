//! Data types of the store's API.

use super::{DirectIo, MinFree};
use mooncake_proto::{
    digest::{Algorithm, Digest},
    ids::ModelRef,
    manifest::{Manifest, Seal},
    pb,
};
use serde::{Deserialize, Serialize};
use std::{fmt, ops::Range, path::PathBuf, sync::Arc, time::Duration};

/// Default limit on bytes that are verified but not yet journaled, and so can be lost if the process is killed.
const UNJOURNALED_LIMIT_BYTES: u64 = 64 << 20;
/// Default maximum time before a verified block is journaled, while less than a batch is pending. Long enough for many
/// blocks to share one sync, and short enough that a slow transfer loses very little in a crash.
const FLUSH_INTERVAL: Duration = Duration::from_millis(200);

/// Where the store lives and how it behaves.
#[derive(Clone, Debug)]
pub struct StoreConfig {
    /// The directory that holds the models, and the store's own files in `.mooncake`. Created if missing.
    pub root: PathBuf,
    /// The most bytes that may be verified but not yet journaled, and so be lost if the process is killed.
    pub unjournaled_limit_bytes: u64,
    /// The longest time before a verified block is journaled.
    pub flush_interval: Duration,
    /// `--max-store-size` and `--evict`.
    pub policy: SpacePolicy,
    /// The space to leave free on the filesystem.
    pub min_free: MinFree,
    /// When writes bypass the page cache.
    pub direct_io: DirectIo,
    /// The number of threads that reread published blocks. `None` takes it from the node's limits.
    pub checkers: Option<usize>,
}

impl StoreConfig {
    /// The default configuration for a store at `root`.
    pub fn new(root: impl Into<PathBuf>) -> Self {
        Self {
            root: root.into(),
            unjournaled_limit_bytes: UNJOURNALED_LIMIT_BYTES,
            flush_interval: FLUSH_INTERVAL,
            policy: SpacePolicy::default(),
            min_free: MinFree::default(),
            direct_io: match super::crash::broken("store::direct_io") {
                true => DirectIo::On,
                false => DirectIo::Auto,
            },
            checkers: None,
        }
    }
}

/// How much space the store may take, and whether it frees some by itself.
#[derive(Clone, Copy, Debug, Default)]
pub struct SpacePolicy {
    /// Limit on the bytes of published models, staging and quarantine together.
    pub max_bytes: Option<u64>,
    /// Offer unused models for eviction when space is short.
    pub evict: bool,
}

/// A fencing token. Orders the attempts on one model version by recovery epoch, then by attempt number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Fence {
    /// Raised by a restore or a forced new cluster.
    pub recovery_epoch: u64,
    /// The attempt number, which increases per model version.
    pub attempt: u64,
}

impl fmt::Display for Fence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.recovery_epoch, self.attempt)
    }
}

impl From<pb::session::Fence> for Fence {
    fn from(f: pb::session::Fence) -> Self {
        Self {
            recovery_epoch: f.recovery_epoch,
            attempt: f.attempt,
        }
    }
}

impl From<Fence> for pb::session::Fence {
    fn from(f: Fence) -> Self {
        Self {
            recovery_epoch: f.recovery_epoch,
            attempt: f.attempt,
        }
    }
}

/// The arguments of `Store::begin_staging`.
#[derive(Clone, Debug)]
pub struct NewCopy {
    /// The model version. Must equal the manifest's.
    pub model: ModelRef,
    /// The generation in the task assignment.
    pub generation: u64,
    /// The manifest that lists the model's files.
    pub manifest: Arc<Manifest>,
    /// A power of two within [`mooncake_proto::manifest::BLOCK_SIZE_RANGE`].
    pub block_size: u32,
    /// The hash algorithm of the block digests and the root.
    pub algorithm: Algorithm,
}

/// The state of a model version's copy on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CopyState {
    /// In staging, some blocks verified.
    Partial,
    /// In staging, every block verified.
    Whole,
    /// Published.
    Staged {
        /// The final directory.
        local_path: PathBuf,
    },
}

/// One entry in the node's local inventory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holding {
    /// The model version.
    pub model: ModelRef,
    /// The generation passed to the latest `Store::begin_staging`.
    pub generation: u64,
    /// The result of [`Manifest::digest`].
    pub manifest_digest: Digest,
    /// Whether the copy is partial, whole or staged.
    pub state: CopyState,
    /// Sum of the verified blocks' lengths.
    pub verified_bytes: u64,
    /// Number of verified blocks.
    pub verified_blocks: u32,
    /// The seal computed from the local digest list, if the copy is whole or staged.
    pub seal: Option<Seal>,
    /// The highest fencing token accepted for this model version.
    pub fence: Fence,
    /// Whether blocks journaled before a restart are still being rehashed, so that the counts here may be too low.
    pub rehashing: bool,
}

/// Where an object's bytes are in its copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ObjectRange {
    /// Index of the file.
    pub file: usize,
    /// The object's byte range within the file.
    pub range: Range<u64>,
    /// The blocks that overlap the object.
    pub blocks: Range<u32>,
    /// Whether all of those blocks are verified.
    pub held: bool,
}
