//! The queue of journaled blocks that must be read again after a restart.

use crate::{checksum::FileCheck, store::journal::Recorded};
use mooncake_proto::{
    digest::Digest,
    manifest::{BlockMap, Manifest},
};
use std::{collections::BTreeMap, time::Instant};

type Blocks = BTreeMap<u32, Recorded>;

/// The leading blocks of a file that this node was downloading. They are read in order, so that the same read also
/// computes the file's declared checksum.
#[derive(Debug)]
pub(crate) struct Prefix {
    first: u32,
    unread: Blocks,
    /// The journaled digests of all blocks of the prefix.
    pub(crate) digests: Vec<Digest>,
    /// The running checksum. `None` once a block was unreadable or corrupt.
    pub(crate) check: Option<FileCheck>,
}

impl Prefix {
    /// Moves the prefix of file `index` out of `journaled`. A complete file gets no prefix, because its checksum is
    /// usually verified already.
    fn take(journaled: &mut Blocks, manifest: &Manifest, map: &BlockMap, index: usize) -> Option<Self> {
        let (file, blocks) = (&manifest.files[index], map.of_file(index));
        journaled.get(&blocks.start).filter(|recorded| recorded.own)?;
        let gap = blocks.clone().find(|block| !journaled.contains_key(block))?;
        let check = FileCheck::declared(&file.checksum, file.size_bytes)
            .or_else(|| FileCheck::extra(&file.checksum))?;
        let unread =
            Blocks::from_iter((blocks.start..gap).filter_map(|block| journaled.remove_entry(&block)));
        Some(Self {
            first: blocks.start,
            digests: unread.values().map(|recorded| recorded.digest).collect(),
            unread,
            check: Some(check),
        })
    }
}

/// The blocks that one thread reads next.
pub(crate) struct Step {
    pub(crate) blocks: Vec<(u32, Recorded)>,
    /// The prefix that these blocks belong to, if any.
    pub(crate) prefix: Option<Prefix>,
}

/// The work queue of a rescan. Any number of threads take steps from it, and the one that finishes the last step ends
/// the rescan.
#[derive(Debug, Default)]
pub(crate) struct Rescan {
    /// All journaled blocks, in ascending order.
    blocks: Vec<u32>,
    /// The blocks that can be read in any order.
    waiting: Blocks,
    waiting_prefixes: Vec<Prefix>,
    /// The prefixes that were read completely, by first block. They are kept after the rescan, until a download takes
    /// them.
    read_prefixes: BTreeMap<u32, Prefix>,
    running_steps: usize,
    damaged: Vec<u32>,
    total_bytes: u64,
    read_bytes: u64,
    intact_bytes: u64,
    ended_at: Option<Instant>,
}

/// The size of a block in bytes, or 0 if it does not exist, as a damaged journal can claim.
fn size(map: &BlockMap, block: u32) -> u64 {
    map.locate(block).map_or(0, |range| range.len.into())
}

impl Rescan {
    pub(crate) fn new(mut journaled: Blocks, manifest: &Manifest, map: &BlockMap, now: Instant) -> Self {
        Self {
            blocks: journaled.keys().copied().collect(),
            total_bytes: journaled.keys().map(|&block| size(map, block)).sum(),
            ended_at: journaled.is_empty().then_some(now),
            waiting_prefixes: (0..manifest.files.len())
                .filter_map(|index| Prefix::take(&mut journaled, manifest, map, index))
                .collect(),
            waiting: journaled,
            ..Self::default()
        }
    }

    pub(crate) fn blocks(&self) -> &[u32] {
        &self.blocks
    }

    pub(crate) fn total_bytes(&self) -> u64 {
        self.total_bytes
    }

    pub(crate) fn read_bytes(&self) -> u64 {
        self.read_bytes
    }

    /// The journaled bytes that the rescan has not found intact. Damaged blocks count until the rescan ends, so that
    /// the reported progress drops once, at the end, instead of at each damaged block.
    pub(crate) fn unconfirmed_bytes(&self) -> u64 {
        self.total_bytes - self.intact_bytes
    }

    pub(super) fn ended_at(&self) -> Option<Instant> {
        self.ended_at
    }

    /// Whether a step can be started. False while other threads are reading all remaining blocks and prefixes.
    pub(crate) fn has_step(&self) -> bool {
        !self.waiting.is_empty() || !self.waiting_prefixes.is_empty()
    }

    /// Takes about `bytes` bytes of blocks. Prefixes go first, because they are read sequentially and so take longest.
    pub(crate) fn start_step(&mut self, bytes: u64, map: &BlockMap) -> Option<Step> {
        self.has_step().then(|| {
            let (mut prefix, mut blocks, mut taken) = (self.waiting_prefixes.pop(), Vec::new(), 0);
            let queue = prefix
                .as_mut()
                .map_or(&mut self.waiting, |prefix| &mut prefix.unread);
            while taken < bytes
                && let Some((block, recorded)) = queue.pop_first()
            {
                taken += size(map, block);
                blocks.push((block, recorded));
            }
            self.running_steps += 1;
            Step { blocks, prefix }
        })
    }

    pub(crate) fn record(&mut self, block: u32, is_intact: bool, map: &BlockMap) {
        self.read_bytes += size(map, block);
        match is_intact {
            true => self.intact_bytes += size(map, block),
            false => self.damaged.push(block),
        }
    }

    /// After the last step, returns the damaged blocks. The caller journals their loss, and then calls [`Self::end`].
    pub(crate) fn finish_step(&mut self, step: Step) -> Option<Vec<u32>> {
        match step.prefix {
            Some(prefix) if prefix.check.is_none() => self.waiting.extend(prefix.unread),
            Some(prefix) if prefix.unread.is_empty() => _ = self.read_prefixes.insert(prefix.first, prefix),
            prefix => self.waiting_prefixes.extend(prefix),
        }
        self.running_steps -= 1;
        (self.running_steps == 0 && !self.has_step()).then(|| std::mem::take(&mut self.damaged))
    }

    pub(crate) fn take_prefix(&mut self, first_block: u32) -> Option<Prefix> {
        self.read_prefixes.remove(&first_block)
    }

    pub(crate) fn end(&mut self, now: Instant) {
        (self.blocks, self.ended_at) = (Vec::new(), Some(now));
    }
}
