//! The destination of the blocks that are read from a source.

use crate::{
    activity::Activity,
    downlink::Downlink,
    memory::Payload,
    store::{LocalCopy, WriteError},
    task::quiet,
};
use mooncake_proto::{
    digest::Digest,
    manifest::{BlockMap, Seal},
};
use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};
use tokio_util::task::TaskTracker;

#[derive(Clone)]
pub(super) enum Sink {
    /// A download writes them into a copy.
    Copy(Arc<LocalCopy>),
    /// A comparison keeps only their digests.
    Digests(Arc<BlockDigests>),
}

/// The digests of the blocks that a comparison has read.
pub(super) struct BlockDigests {
    blocks: BlockMap,
    seal: Seal,
    /// The block digests that the seal was computed from. Empty if this node does not have them.
    expected: Vec<Digest>,
    found: Vec<OnceLock<Digest>>,
    downlink: Downlink,
}

impl BlockDigests {
    pub(super) fn new(blocks: BlockMap, seal: Seal, expected: Vec<Digest>, downlink: Downlink) -> Self {
        Self {
            found: vec![OnceLock::new(); blocks.len() as usize],
            blocks,
            seal,
            expected,
            downlink,
        }
    }

    /// The digests of all blocks, or `None` while one is missing.
    pub(super) fn all(&self) -> Option<Vec<Digest>> {
        self.found.iter().map(|digest| digest.get().copied()).collect()
    }

    fn add(&self, block: u32, bytes: &[u8]) -> Result<(), WriteError> {
        let actual = *self.found[block as usize].get_or_init(|| self.seal.algorithm.digest(bytes));
        match self.expected.get(block as usize) {
            Some(&expected) if expected != actual => Err(WriteError::DigestMismatch {
                block,
                expected,
                actual,
            }),
            _ => Ok(()),
        }
    }
}

impl Sink {
    pub(super) fn copy(&self) -> Option<&Arc<LocalCopy>> {
        match self {
            Self::Copy(copy) => Some(copy),
            Self::Digests(_) => None,
        }
    }

    pub(super) fn blocks(&self) -> &BlockMap {
        match self {
            Self::Copy(copy) => copy.blocks(),
            Self::Digests(digests) => &digests.blocks,
        }
    }

    pub(super) fn has(&self, block: u32) -> bool {
        match self {
            Self::Copy(copy) => copy.has(block),
            Self::Digests(digests) => digests.found[block as usize].get().is_some(),
        }
    }

    /// The number of blocks that have not arrived yet.
    pub(super) fn missing(&self) -> usize {
        match self {
            Self::Copy(copy) => (copy.blocks().len() - copy.have_count()) as usize,
            Self::Digests(digests) => digests.found.iter().filter(|it| it.get().is_none()).count(),
        }
    }

    /// The link that the blocks share with the node's other transfers.
    pub(super) fn downlink(&self) -> &Downlink {
        match self {
            Self::Copy(copy) => &copy.resources().downlink,
            Self::Digests(digests) => &digests.downlink,
        }
    }

    /// Where requests record what they are waiting for. A comparison gets a dummy that nobody reads.
    pub(super) fn activity(&self) -> Arc<Activity> {
        self.copy().map_or_default(|copy| copy.activity.clone())
    }

    /// Stores a block. Fails with [`WriteError::DigestMismatch`] if it is known to differ from the sealed one.
    /// Blocking.
    pub(super) fn write(&self, block: u32, bytes: Payload<'_>) -> Result<(), WriteError> {
        match self {
            Self::Copy(copy) => copy.write(block, bytes, None).map(drop),
            Self::Digests(digests) => digests.add(block, &bytes),
        }
    }

    /// Waits until these `writes` no longer touch the copy, and abandons the copy if they outlast the `timeout`.
    pub(super) async fn drain(&self, writes: &TaskTracker, timeout: Duration) {
        if let Self::Copy(copy) = self {
            quiet(writes, copy, timeout).await;
        }
    }
}
