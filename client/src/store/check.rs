//! Checks a published copy against its sealed block digests.
//!
//! A check first looks at metadata. A file that is missing, replaced or of another size is [damage](super::damage)
//! immediately. The blocks of any file that has changed then go to the copy's [checker](super::checker).

use super::{
    Store,
    bulk::Buffer,
    checker::{Reason, Ticket},
    crash::broken,
    error::StoreError,
    fault,
    fault::Fault,
    local_copy::LocalCopy,
    phase::Finding,
    state::Place,
    tree,
    version::{Stamp, Version},
};
use mooncake_proto::{digest::Hasher, ids::ModelRef, manifest::BlockRange};
use std::{
    fs::File,
    io,
    ops::Range,
    sync::{Arc, atomic::Ordering},
};

/// How much a check reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Depth {
    /// Only files whose size, times or inode changed.
    Changed,
    /// Every byte.
    Full,
}

/// Called with the size of each block before it is read. May sleep; returns false to stop waiting for the check.
pub(crate) type Pace<'a> = &'a dyn Fn(u64) -> bool;

/// A published copy, and the reads that decide whether it is intact.
pub(crate) type Started = Option<(Arc<LocalCopy>, Ticket)>;

impl Store {
    /// Checks a published copy and returns it, intact or damaged. `None`: there is none. Blocking.
    pub(crate) fn check(
        &self,
        model: &ModelRef,
        depth: Depth,
        pace: Pace<'_>,
    ) -> Result<Option<Arc<LocalCopy>>, StoreError> {
        // Reading can take hours, so the metadata is checked again afterwards.
        for depth in [depth, Depth::Changed] {
            let Some((copy, ticket)) = self.queue_check(model, 0..usize::MAX, depth)? else {
                return Ok(None);
            };
            let result = copy.work_off(ticket, pace);
            self.inner.context.checkers.wake(&copy);
            if !copy.is_disowned() {
                result?;
            }
        }
        Ok(self.find(model).filter(|copy| copy.is_published()))
    }

    /// Checks the metadata of the directory and of `files`, and queues the rereads that `depth` requires for the
    /// checker threads. Blocks only for metadata.
    pub(crate) fn start_check(
        &self,
        model: &ModelRef,
        files: Range<usize>,
        depth: Depth,
    ) -> Result<Started, StoreError> {
        let started = self.queue_check(model, files, depth);
        if let Some(copy) = self.find(model) {
            self.inner.context.checkers.wake(&copy);
        }
        started
    }

    /// Like [`Self::start_check`], but also rereads the blocks that were found bad earlier. The ticket of a damaged
    /// copy covers every queued read.
    pub(crate) fn start_check_for_repair(&self, model: &ModelRef) -> Result<Started, StoreError> {
        let started = self.start_check(model, 0..usize::MAX, Depth::Changed)?;
        let Some((copy, _)) = started.as_ref().filter(|(copy, _)| copy.damage().is_some()) else {
            return Ok(started);
        };
        let is_bad =
            |block: &u32| !copy.has(*block) && !copy.checker.covers(Reason::Doubt, *block..*block + 1);
        let files = copy.damaged_files().into_iter();
        let bad = Vec::from_iter(
            files
                .flat_map(|index| copy.blocks().of_file(index))
                .filter(is_bad),
        );
        copy.checker.push(bad);
        self.inner.context.checkers.wake(copy);
        Ok(Some((copy.clone(), copy.checker.ticket(Reason::Full))))
    }

    fn queue_check(
        &self,
        model: &ModelRef,
        files: Range<usize>,
        depth: Depth,
    ) -> Result<Started, StoreError> {
        let Some(mut copy) = self.find(model).filter(|copy| copy.is_published()) else {
            return Ok(None);
        };
        let mut in_place = Ok(());
        if !broken("check::skip") {
            match copy.dir.check_at(copy.final_path()) {
                Ok(()) => {}
                Err(Fault::Unknown(error)) => in_place = Err(error),
                Err(Fault::Wrong(why)) => match self.reopen(&copy, &why)? {
                    Some(other) => copy = other,
                    None => return Ok(None),
                },
            }
            let files = files.start..files.end.min(copy.layout.files().len());
            self.inner
                .context
                .checked_files
                .fetch_add(files.len() as u64, Ordering::Relaxed);
            let looked = files.into_iter().try_for_each(|index| copy.look(index));
            if depth == Depth::Full {
                copy.checker.push_all(copy.blocks().len());
            }
            copy.conclude_check(&copy.locks.directory());
            in_place.and(looked)?;
        }
        let ticket = copy.checker.ticket(match depth {
            Depth::Changed => Reason::Doubt,
            Depth::Full => Reason::Full,
        });
        Ok(Some((copy, ticket)))
    }

    /// Closes a copy whose directory is gone, and loads the directory that is at its path now, if any.
    fn reopen(&self, copy: &LocalCopy, why: &str) -> Result<Option<Arc<LocalCopy>>, StoreError> {
        let _model = self.inner.models.lock(copy.model());
        if copy.closed().is_some() {
            return Ok(self.find(copy.model()).filter(|other| other.is_published()));
        }
        self.unlist(copy, why);
        self.look_again(copy.model())
    }

    /// Waits until [`LocalCopy::suspect`] has been called.
    pub(crate) async fn suspected(&self) {
        self.inner.context.suspected.notified().await;
    }

    /// The number of published files that checks have examined since the store was opened.
    pub(crate) fn checked_files(&self) -> u64 {
        self.inner.context.checked_files.load(Ordering::Relaxed)
    }

    /// The bytes reread from published copies, and the number of damaged files found, since the store was opened.
    pub(crate) fn check_totals(&self) -> (u64, u64) {
        let context = &self.inner.context;
        (
            context.reread_bytes.load(Ordering::Relaxed),
            context.damaged_files.load(Ordering::Relaxed),
        )
    }
}

impl LocalCopy {
    /// Requests a check of a block that a reader could not read or found corrupt. Does not block.
    pub(crate) fn suspect(&self, block: u32) {
        let mut state = self.locks.state();
        if state.report(block) {
            self.context.suspected.notify_one();
        }
    }

    /// Handles the blocks that readers reported: checks those in staging now, and queues published ones for the
    /// checker. Blocking.
    pub(crate) fn check_suspects(self: &Arc<Self>) -> Result<(), StoreError> {
        let reported = self.locks.state().take_reported();
        let result = reported.into_iter().try_for_each(|block| {
            let index = self.layout.block_range(block).file;
            match self
                .version(Place::Staging, index)
                .filter(|version| version.has(block))
            {
                Some(version) if self.is_intact_in_cache(&version, block, &mut Buffer::default())? => {}
                Some(version) => {
                    version.set_doubted(true);
                    self.discard(&[block])?;
                }
                None if self.is_published() => {
                    self.look(index)?;
                    // If the file has changed, `look` has already queued the block. Otherwise the disk may have
                    // corrupted it, and other blocks too, so mark it as a suspect.
                    if !self.checker.covers(Reason::Doubt, block..block + 1) && self.has(block) {
                        self.if_published(|copy| copy.add_suspect(block));
                        self.checker.push([block]);
                    }
                }
                None => {}
            }
            Ok(())
        });
        self.context.checkers.wake(self);
        result
    }

    /// Checks the metadata of one published file, and starts a reread if it has changed. Returns a ticket while a
    /// reread of the file is pending. Blocks only for metadata.
    pub(crate) fn check_file(self: &Arc<Self>, index: usize) -> Result<Option<Ticket>, StoreError> {
        self.look(index)?;
        self.context.checkers.wake(self);
        let is_pending = self.checker.covers(Reason::Doubt, self.blocks().of_file(index));
        Ok(is_pending.then(|| self.checker.ticket(Reason::Doubt)))
    }

    /// Compares the metadata at a file's final path with its known version, and queues a reread if it has changed.
    pub(super) fn look(&self, index: usize) -> Result<(), StoreError> {
        let directory = self.locks.directory();
        self.check_open()?;
        let (found, size_bytes) = (self.stamp(index)?, self.layout.files()[index].size_bytes);
        let known = self.version(Place::Final, index);
        let was_modified = known.as_ref().is_some_and(|known| known.is_racy())
            || known.as_ref().map(|known| known.stamp().mtime_ns) != found.map(|stamp| stamp.mtime_ns);
        match (known, found) {
            (None, None) => return Ok(()),
            (Some(known), Some(stamp)) if known.identity == stamp.identity => {
                let is_being_repaired = self
                    .version(Place::Staging, index)
                    .is_some_and(|new| new.identity == known.identity);
                if is_being_repaired || !known.restamp(stamp) {
                    return Ok(());
                }
                if stamp.size_bytes != size_bytes {
                    let cut = self
                        .blocks()
                        .overlapping(index, stamp.size_bytes.min(size_bytes)..size_bytes);
                    self.mark_damaged(&directory, index, cut, Finding::Size);
                }
            }
            _ => self.adopt_version(&directory, index, found),
        }
        if was_modified {
            self.if_published(|copy| copy.record.mark_stale());
        }
        self.void_record(&directory);
        if found.is_some() {
            self.checker.push(self.blocks().of_file(index));
        }
        self.clear_damage(&directory, index);
        Ok(())
    }

    /// The stamp of the regular file at this file's final path, if there is one.
    pub(super) fn stamp(&self, index: usize) -> Result<Option<Stamp>, StoreError> {
        let meta = self.tolerate_damage(
            index,
            tree::metadata(self.dir.handle(), &self.layout.files()[index].path),
        )?;
        Ok(meta.as_ref().and_then(Stamp::of))
    }

    /// Turns an error into `None`, because an unreadable file is a damaged one. The exception is a lack of descriptors
    /// or memory, which says nothing about the file.
    pub(super) fn tolerate_damage<T>(
        &self,
        index: usize,
        result: io::Result<T>,
    ) -> Result<Option<T>, StoreError> {
        match result {
            Err(error) if fault::is_shortage(&error) => Err(fault::unexamined(&self.file_path(index))(error)),
            result => Ok(result.ok()),
        }
    }

    /// Reads a block of a published copy and applies the result to the version that was read.
    pub(super) fn check_block(&self, block: u32, buffer: &mut Buffer) -> Result<(), StoreError> {
        self.check_open()?;
        let range = self.layout.block_range(block);
        let Some(version) = self.version(Place::Final, range.file) else {
            return Ok(());
        };
        let stamp = version.stamp();
        let is_suspect = self.if_published(|copy| copy.is_suspect(block)) == Some(true);
        // The reader that reported this block used the page cache, which can be corrupt while the disk is intact. So
        // check both.
        let is_intact = (!is_suspect || self.is_intact_in_cache(&version, block, buffer)?)
            && self.is_intact_on_disk(&version, block, buffer)?;
        self.context
            .reread_bytes
            .fetch_add(range.len.into(), Ordering::Relaxed);
        if !is_intact {
            self.look(range.file)?;
        }
        let directory = self.locks.directory();
        if !self.is_current(Place::Final, &version) {
            return Ok(());
        }
        if !is_intact {
            let is_unexplained = is_suspect && version.has(block) && version.stamp() == stamp;
            if is_unexplained && !self.checker.covers(Reason::Full, 0..self.blocks().len()) {
                self.checker.push_all(self.blocks().len());
            }
            self.mark_damaged(
                &directory,
                range.file,
                block..block + 1,
                Finding::Block(range.offset),
            );
        } else if version.stamp() == stamp && (is_suspect || !version.has(block)) {
            self.if_published(|copy| copy.clear_suspects(block..block + 1));
            self.locks.state().set_verified(&version, block, true);
            self.clear_damage(&directory, range.file);
            self.bump();
        }
        Ok(())
    }

    /// Reads a block for the scrub, and reports it if it is bad. Blocking.
    pub(crate) fn scrub_block(&self, block: u32) -> Result<(), StoreError> {
        self.check_open()?;
        let range = self.layout.block_range(block);
        if let Some(version) = self
            .version(Place::Final, range.file)
            .filter(|version| version.has(block))
        {
            if !self.is_intact_on_disk(&version, block, &mut Buffer::default())? {
                self.suspect(block);
            }
            self.context
                .reread_bytes
                .fetch_add(range.len.into(), Ordering::Relaxed);
        }
        Ok(())
    }

    pub(super) fn is_intact_on_disk(
        &self,
        version: &Version,
        block: u32,
        buffer: &mut Buffer,
    ) -> Result<bool, StoreError> {
        self.is_intact(version, block, |file, range, hasher| {
            buffer.read_disk(file, range, |piece| hasher.update(piece))
        })
    }

    pub(super) fn is_intact_in_cache(
        &self,
        version: &Version,
        block: u32,
        buffer: &mut Buffer,
    ) -> Result<bool, StoreError> {
        self.is_intact(version, block, |file, range, hasher| {
            buffer.read_cached(file, range, |_, piece| hasher.update(piece))
        })
    }

    fn is_intact(
        &self,
        version: &Version,
        block: u32,
        read: impl FnOnce(&File, BlockRange, &mut Hasher) -> io::Result<()>,
    ) -> Result<bool, StoreError> {
        let mut hasher = self.algorithm().hasher();
        let read = self.with_own_file(version, |file| {
            read(file, self.layout.block_range(block), &mut hasher)
        })?;
        Ok(read.is_some() && self.locks.state().held().digests()[block as usize] == hasher.finish())
    }
}
