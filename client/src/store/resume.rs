//! Continues the staging of an earlier process or task. Each inherited block is read from the disk once.
//!
//! After a restart, the **rescan** does that before a journaled block counts. From then on the file is watched like any
//! that is being written. After a failed or canceled task the blocks keep counting, and the commit reads them.
//! On a seed, the one read also serves the declared checksum.

use super::{
    adopt,
    bulk::Buffer,
    error::StoreError,
    fault,
    journal::{Entry, Recorded},
    local_copy::LocalCopy,
    phase::Rescan,
    state::FileVersions,
    tree,
    version::Version,
};
use crate::checksum::FileCheck;
use bytes::Bytes;
use mooncake_proto::digest::Digest;
use std::{
    io,
    sync::Arc,
    time::{Duration, Instant},
};

/// The bytes that one rescan step reads. That takes milliseconds, after which other tasks can run and a cancellation is
/// noticed.
const STEP_BYTES: u64 = 16 << 20;
/// How long one block waits for a free descriptor before it is fetched again instead.
const SHORTAGE_WAIT: Duration = Duration::from_secs(2);

/// The state of a rescan after one step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rehash {
    /// There may be more to do.
    More,
    /// Other threads are reading the last blocks. [`LocalCopy::progress`] signals their end.
    Others,
    /// Every journaled block is held, or was found damaged.
    Done,
}

impl LocalCopy {
    /// Whether nothing is left to rehash.
    pub(crate) fn rehashed(&self) -> bool {
        self.locks.state().phase.rescan().is_none()
    }

    /// The bytes that a running rescan has read, and its total.
    pub(crate) fn rescan_progress(&self) -> Option<(u64, u64)> {
        let state = self.locks.state();
        state
            .phase
            .rescan()
            .map(|rescan| (rescan.read_bytes(), rescan.total_bytes()))
    }

    /// The progress to report: the held bytes, and the journaled ones that a running rescan has not confirmed.
    pub(crate) fn stored_bytes(&self) -> u64 {
        let state = self.locks.state();
        let unread = state.phase.rescan().map_or(0, Rescan::unconfirmed_bytes);
        self.layout.size_bytes().min(state.held().bytes() + unread)
    }

    /// The blocks that the rescan or a [copy](super::Reuse) is getting from the local disk, in ascending order.
    pub(crate) fn local_blocks(&self) -> Vec<u32> {
        let state = self.locks.state();
        let journaled = state.phase.rescan().map(Rescan::blocks).unwrap_or_default();
        let mut blocks = [journaled, state.donors.copying()].concat();
        drop(state);
        blocks.sort_unstable();
        blocks
    }

    pub(crate) fn is_reading_locally(&self) -> bool {
        let state = self.locks.state();
        state.phase.rescan().is_some() || !state.donors.copying().is_empty()
    }

    /// Rehashes a few megabytes of the journaled blocks. Any number of threads may take part. Blocking.
    pub(crate) fn rehash(&self) -> Rehash {
        self.rehash_step(STEP_BYTES)
    }

    pub(super) fn rehash_step(&self, bytes: u64) -> Rehash {
        let step = self.if_staging(|staging| staging.rescan.start_step(bytes, self.blocks()));
        let Some(mut step) = step.flatten() else {
            return if self.rehashed() {
                Rehash::Done
            } else {
                Rehash::Others
            };
        };
        let mut buffer = Buffer::default();
        let mut no_check = None;
        let check = step
            .prefix
            .as_mut()
            .map_or(&mut no_check, |prefix| &mut prefix.check);
        for &(block, recorded) in &step.blocks {
            let update = |piece: &[u8]| check.iter_mut().for_each(|check| check.update(piece));
            if !self.rescan_block(block, recorded, &mut buffer, update) {
                *check = None;
            }
        }
        let outcome = self.if_staging(|staging| staging.rescan.finish_step(step));
        // Wake the other threads: if this one stops now, another must continue its unfinished prefix.
        self.locks.notify_idle();
        self.bump();
        match outcome {
            Some(None) => return Rehash::More,
            Some(Some(damaged)) => self.end_rescan(damaged),
            None => {}
        }
        Rehash::Done
    }

    /// Rehashes everything that is left. Returns when the rescan has ended, or once `stopped` is true.
    pub(crate) fn rescan(&self, stopped: &(dyn Fn() -> bool + Sync)) {
        if self.rehashed() {
            return;
        }
        let work = || {
            while !stopped() && self.rehash() != Rehash::Done {
                let mut state = self.locks.state();
                if state.phase.rescan().is_some_and(|rescan| !rescan.has_step()) {
                    self.locks.wait_idle(&mut state);
                }
            }
        };
        std::thread::scope(|scope| {
            for _ in 0..self.resources().limits.disk_workers() / 2 {
                scope.spawn(work);
            }
        });
    }

    /// The declared checksum of the file that starts at `first_block`, as far as the rescan has computed it, and the next
    /// block to hash. `None` if one of those blocks has been lost or replaced since.
    pub(crate) fn take_checksum(&self, first_block: u32) -> Option<(FileCheck, u32)> {
        let prefix = self.if_staging(|staging| staging.rescan.take_prefix(first_block))??;
        let blocks = first_block..first_block + prefix.digests.len() as u32;
        let held = blocks.clone().map(|block| self.digest(block));
        held.eq(prefix.digests.into_iter().map(Some))
            .then_some((prefix.check?, blocks.end))
    }

    /// Reads an earlier task's block from the disk, so that the commit need not. `None` for any other block, and for a
    /// damaged one, which is left to the commit.
    pub(super) fn read_inherited(&self, block: u32) -> Option<Bytes> {
        let digest = self.digest(block).filter(|_| self.is_inherited(block))?;
        let mut bytes = Vec::with_capacity(self.layout.block_range(block).len as usize);
        self.read_journaled(block, digest, &mut Buffer::default(), |piece| {
            bytes.extend_from_slice(piece)
        })?;
        self.if_staging(|staging| staging.confirm(block));
        Some(bytes.into())
    }

    pub(super) fn is_inherited(&self, block: u32) -> bool {
        self.if_staging(|staging| staging.is_inherited(block)) == Some(true)
    }

    fn end_rescan(&self, mut damaged: Vec<u32>) {
        let mut journal = self.locks.journal();
        // Some damaged blocks may have been written again meanwhile.
        damaged.retain(|&block| !self.has(block));
        damaged.sort_unstable();
        tracing::info!(model = %self.model(), verified = self.have_count(), damaged = damaged.len(), "staging re-hashed");
        if !damaged.is_empty() {
            tracing::warn!(
                model = %self.model(), blocks = ?&damaged[..damaged.len().min(16)], count = damaged.len(),
                "recorded blocks do not match their digests any more: they are fetched again"
            );
            let entries = Vec::from_iter(damaged.into_iter().map(Entry::Forgotten));
            if let Some(Err(error)) = journal.as_mut().map(|open| open.append(&entries, || ())) {
                self.fail(&mut journal, &error);
            }
        }
        drop(journal);
        self.if_staging(|staging| staging.rescan.end(Instant::now()));
        self.locks.notify_idle();
        self.bump();
        self.context.bump();
    }

    /// Rehashes one journaled block, and marks it as held if it matches. Returns whether `consume` got exactly the
    /// journaled bytes.
    pub(super) fn rescan_block(
        &self,
        block: u32,
        recorded: Recorded,
        buffer: &mut Buffer,
        consume: impl FnMut(&[u8]),
    ) -> bool {
        // Declared first, because a version must be dropped after the state lock is released.
        let mut version = None;
        let mut state = self.locks.state();
        if !state.held().has(block) && state.phase.staging().is_some() && state.claim(block) {
            drop(state);
            version = self.read_journaled(block, recorded.digest, buffer, consume);
            state = self.locks.state();
            state.release(block);
            if let Some(version) = version.as_ref().filter(|_| state.phase.staging().is_some()) {
                state.accept(version, block, recorded);
            }
        }
        let is_intact = state.held().has(block);
        if let Some(staging) = state.phase.staging() {
            staging.rescan.record(block, is_intact, self.blocks());
        }
        drop(state);
        self.locks.notify_idle();
        self.bump();
        version.is_some()
    }

    /// Reads a block from the disk. Returns the file version that holds it, if the bytes match `digest`.
    fn read_journaled(
        &self,
        block: u32,
        digest: Digest,
        buffer: &mut Buffer,
        mut consume: impl FnMut(&[u8]),
    ) -> Option<Arc<Version>> {
        let range = self.blocks().locate(block)?;
        let open = || {
            let version = self.bind(range.file)?;
            Ok::<_, io::Error>((self.dir.open_version(&version, false)?, version))
        };
        // A shortage of descriptors or memory says nothing about the block.
        let (mut opened, deadline) = (open(), Instant::now() + SHORTAGE_WAIT);
        while opened.as_ref().is_err_and(fault::is_shortage)
            && Instant::now() < deadline
            && !self.context.stopped()
        {
            std::thread::sleep(SHORTAGE_WAIT / 20);
            opened = open();
        }
        let ((file, version), mut hasher) = (opened.ok()?, self.algorithm().hasher());
        buffer
            .read_disk(&file, range, |piece| {
                hasher.update(piece);
                consume(piece);
            })
            .ok()?;
        (hasher.finish() == digest).then_some(version)
    }

    /// Hands the staging over to a new task. Returns `false` if its files or the final path have changed since this
    /// handle used them. Fails if something unrelated occupies the final path.
    pub(super) fn resume(&self) -> Result<bool, StoreError> {
        // This lock excludes a commit's renames, so whatever is at the final path of an unpublished copy is not ours.
        let mut journal = self.locks.journal();
        let (is_prepared, files) = {
            let mut state = self.locks.state();
            let Some(is_prepared) = state.resume(Instant::now()) else {
                return Ok(state.phase.closed().is_none());
            };
            (is_prepared, state.files().to_vec())
        };
        let found = adopt::survey(self.final_path(), self.manifest())?;
        let is_untouched = |(index, file): (usize, &FileVersions)| match file.versions().next() {
            Some(version) => self.check_untouched(version).is_ok(),
            None if is_prepared && !self.dir.had_file(index) => {
                let file = &self.layout.files()[index];
                tree::metadata(self.dir.staging_tree().0, &file.path)
                    .is_ok_and(|meta| meta.len() == file.size_bytes)
            }
            None => true,
        };
        let can_resume = found.as_ref().map(|(_, survey)| survey) == self.dir.survey()
            && self.check_directory().is_ok()
            && files.iter().enumerate().all(is_untouched);
        if !can_resume {
            // The next handle starts from the journal.
            let _ = self.flush_locked(&mut journal);
        }
        Ok(can_resume)
    }
}
