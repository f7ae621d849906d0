//! The verified blocks of one copy, with their digests and the totals that follow from them.

use super::journal::Recorded;
use crate::bits::Bits;
use mooncake_proto::{
    digest::Digest,
    manifest::{BlockMap, BlockRange, Manifest, Seal},
};

#[derive(Debug)]
pub(super) struct HeldBlocks {
    held: Bits,
    /// The held blocks that this node read from the source.
    own: Bits,
    /// The digests, indexed by block. In staging, only the digests of held blocks are valid.
    digests: Vec<Digest>,
    /// Blocks in the order they were verified. Append-only.
    added: Vec<u32>,
    bytes: u64,
    /// For each file, the index of its first object in `missing`.
    first_object: Vec<usize>,
    /// The number of missing blocks of each object.
    missing: Vec<u32>,
    objects_done: u64,
    /// The cached root of `digests`. Cleared when a block is no longer held.
    seal: Option<Seal>,
}

impl HeldBlocks {
    /// Creates an empty set. `sealed` has the digests of a published copy, and is empty for staging.
    pub(super) fn new(manifest: &Manifest, blocks: &BlockMap, sealed: &[Digest]) -> Self {
        let mut first_object = Vec::with_capacity(manifest.files.len());
        let mut missing = Vec::with_capacity(manifest.object_count() as usize);
        for (index, file) in manifest.files.iter().enumerate() {
            first_object.push(missing.len());
            for chunk in 0..file.chunk_count {
                missing.push(blocks.overlapping(index, file.chunk_range(chunk)).len() as u32);
            }
        }
        let mut digests = sealed.to_vec();
        digests.resize(blocks.len() as usize, Digest::new([0; 32]));
        Self {
            held: Bits::new(blocks.len()),
            own: Bits::new(blocks.len()),
            digests,
            added: Vec::new(),
            bytes: 0,
            first_object,
            missing,
            objects_done: 0,
            seal: None,
        }
    }

    pub(super) fn has(&self, block: u32) -> bool {
        self.held.get(block)
    }

    pub(super) fn bits(&self) -> &Bits {
        &self.held
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn has_object(&self, file: usize, chunk: u64) -> bool {
        self.missing[self.first_object[file] + chunk as usize] == 0
    }

    pub(super) fn objects_done(&self) -> u64 {
        self.objects_done
    }

    pub(super) fn added(&self) -> &[u32] {
        &self.added
    }

    pub(super) fn digests(&self) -> &[Digest] {
        &self.digests
    }

    pub(super) fn set_digest(&mut self, block: u32, digest: Digest) {
        self.digests[block as usize] = digest;
    }

    /// Marks the block as read from the source, if it is held.
    pub(super) fn set_own(&mut self, block: u32) {
        self.own.assign(block, self.has(block));
    }

    /// The journal entry for a held block.
    pub(super) fn recorded(&self, block: u32) -> Recorded {
        Recorded {
            digest: self.digests[block as usize],
            own: self.own.get(block),
        }
    }

    /// Adds or removes the block at `range`, in a file with chunks of `chunk_bytes`.
    pub(super) fn assign(&mut self, block: u32, range: BlockRange, chunk_bytes: u64, is_held: bool) {
        let len = u64::from(range.len);
        let object_at = |offset: u64| self.first_object[range.file] + (offset / chunk_bytes) as usize;
        let objects = &mut self.missing[object_at(range.offset)..=object_at(range.offset + len - 1)];
        if is_held == self.held.get(block) {
            return;
        }
        self.held.assign(block, is_held);
        if is_held {
            self.added.push(block);
            self.bytes += len;
            for missing in objects {
                *missing -= 1;
                self.objects_done += u64::from(*missing == 0);
            }
        } else {
            self.own.clear(block);
            self.seal = None;
            self.bytes -= len;
            for missing in objects {
                self.objects_done -= u64::from(*missing == 0);
                *missing += 1;
            }
        }
    }

    pub(super) fn seal(&self) -> Option<Seal> {
        self.seal
    }

    /// Caches and returns the root of `digests`, unless a block was forgotten or rewritten since they were copied.
    pub(super) fn cache_seal(&mut self, seal: Seal, digests: &[Digest]) -> Option<Seal> {
        let is_current = self.held.ones() == self.held.len() && self.digests == digests;
        is_current.then(|| *self.seal.insert(seal))
    }
}
