//! What a local copy has in memory under its state lock. Does no I/O.

use super::{
    held_blocks::HeldBlocks,
    journal::Recorded,
    layout::Layout,
    phase::{MAX_SUSPECTS, Phase},
    reuse::Donors,
    version::Version,
};
use mooncake_proto::{digest::Digest, manifest::Seal};
use std::{
    collections::{BTreeSet, HashSet},
    sync::Arc,
    time::{Instant, SystemTime},
};

/// The location of a file version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Place {
    /// Being written, for the first copy or for a repair.
    Staging,
    /// In the final directory.
    Final,
}

/// The current versions of one file, by [`Place`].
#[derive(Clone, Debug, Default)]
pub(super) struct FileVersions([Option<Arc<Version>>; 2]);

impl FileVersions {
    pub(super) fn at(&self, place: Place) -> &Option<Arc<Version>> {
        &self.0[place as usize]
    }

    /// Yields the version in staging first.
    pub(super) fn versions(&self) -> impl Iterator<Item = &Arc<Version>> {
        self.0.iter().flatten()
    }
}

/// The phase, and the data that a first copy and a repair both use.
///
/// Until the copy is closed, a block is held exactly if a current version of its file has verified it.
#[derive(Debug)]
pub(super) struct State {
    pub(super) phase: Phase,
    pub(super) donors: Donors,
    /// When this process last wrote or read every byte. A clone inherits the time of its origin.
    pub(super) reread_at: Option<SystemTime>,
    layout: Arc<Layout>,
    files: Vec<FileVersions>,
    replacements: u64,
    held: HeldBlocks,
    /// Blocks being written or rehashed, each by one thread at a time.
    busy: HashSet<u32>,
    /// Blocks that a reader could not read or found corrupt.
    reported: BTreeSet<u32>,
}

impl State {
    /// `sealed` has the block digests of a published copy, and is empty for one in staging.
    pub(super) fn new(layout: Arc<Layout>, phase: Phase, sealed: &[Digest]) -> Self {
        Self {
            phase,
            donors: Donors::default(),
            reread_at: None,
            files: vec![FileVersions::default(); layout.files().len()],
            replacements: 0,
            held: HeldBlocks::new(layout.manifest(), layout.blocks(), sealed),
            busy: HashSet::new(),
            reported: BTreeSet::new(),
            layout,
        }
    }

    pub(super) fn held(&self) -> &HeldBlocks {
        &self.held
    }

    /// The versions of each file, in manifest order.
    pub(super) fn files(&self) -> &[FileVersions] {
        &self.files
    }

    /// The number of times a file in the final directory has been replaced.
    pub(super) fn replacements(&self) -> u64 {
        self.replacements
    }

    pub(super) fn is_whole(&self) -> bool {
        self.phase.rescan().is_none() && self.held.bits().ones() == self.held.bits().len()
    }

    /// Records that `version` contains the block, with the digest in `recorded`.
    pub(super) fn accept(&mut self, version: &Version, block: u32, recorded: Recorded) {
        self.held.set_digest(block, recorded.digest);
        self.set_verified(version, block, true);
        if recorded.own {
            self.held.set_own(block);
        }
        if let Some(staging) = self.phase.staging() {
            staging.confirm(block);
            staging.count_allocated(block, self.layout.block_range(block).len);
        }
    }

    /// Passes the held blocks to a new task. Returns whether the staging is prepared, or `None` in another phase.
    pub(super) fn resume(&mut self, now: Instant) -> Option<bool> {
        let staging = self.phase.staging()?;
        staging.resume(self.held.bits(), now);
        Some(staging.is_prepared())
    }

    /// Marks a block as held or not held. It has no effect on the copy if `version` is no longer current.
    pub(super) fn set_verified(&mut self, version: &Version, block: u32, is_verified: bool) {
        version.set(block, is_verified);
        self.recount(version.index, block);
    }

    /// Replaces a file's version. Returns the previous one, which must be dropped after the state lock is released.
    #[must_use]
    pub(super) fn swap_version(
        &mut self,
        place: Place,
        index: usize,
        version: Option<Arc<Version>>,
    ) -> Option<Arc<Version>> {
        if self.phase.closed().is_some() {
            return version;
        }
        let old = std::mem::replace(&mut self.files[index].0[place as usize], version);
        let blocks = self.layout.blocks().of_file(index);
        if place == Place::Final {
            self.replacements += 1;
            if let Some(published) = self.phase.published() {
                published.clear_suspects(blocks.clone());
            }
        }
        blocks.for_each(|block| self.recount(index, block));
        old
    }

    fn recount(&mut self, index: usize, block: u32) {
        let is_held = self.files[index].versions().any(|version| version.has(block));
        if self.phase.closed().is_none() {
            let chunk_bytes = self.layout.files()[index].chunk_size_bytes;
            self.held
                .assign(block, self.layout.block_range(block), chunk_bytes, is_held);
        }
    }

    /// Marks a held block as read from the source.
    pub(super) fn set_own(&mut self, block: u32) {
        self.held.set_own(block);
    }

    /// See [`HeldBlocks::cache_seal`].
    pub(super) fn cache_seal(&mut self, seal: Seal, digests: &[Digest]) -> Option<Seal> {
        self.held.cache_seal(seal, digests)
    }

    /// Reserves a block for the calling thread to write or rehash. Returns `false` if another thread has it.
    pub(super) fn claim(&mut self, block: u32) -> bool {
        self.busy.insert(block)
    }

    pub(super) fn release(&mut self, block: u32) {
        self.busy.remove(&block);
    }

    pub(super) fn has_claims(&self) -> bool {
        !self.busy.is_empty()
    }

    /// Notes a held block that a reader could not read or found corrupt. Returns whether it was added.
    pub(super) fn report(&mut self, block: u32) -> bool {
        self.held.has(block) && self.reported.len() < MAX_SUSPECTS && self.reported.insert(block)
    }

    pub(super) fn take_reported(&mut self) -> BTreeSet<u32> {
        std::mem::take(&mut self.reported)
    }

    /// Closes the copy. Returns the number of written bytes that will now never be journaled, and the file versions,
    /// which must be dropped after the state lock is released.
    pub(super) fn close(&mut self, why: String) -> (u64, Vec<FileVersions>) {
        let unjournaled_bytes = self.phase.close(why);
        (
            unjournaled_bytes,
            self.files.iter_mut().map(std::mem::take).collect(),
        )
    }
}
