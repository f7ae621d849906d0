//! Verifies and publishes staged files. A first copy, an adopted directory and a repair all take these steps:
//!
//! 1. The copy must reproduce the seal, and its directories must be the ones that it began with.
//! 2. A repair completes its files from the damaged ones.
//! 3. Every file must be the inode that was written, at full size. It is made read-only and durable.
//! 4. Some data is reread. Repaired files, files whose metadata shows a change by another process, and
//!    [inherited](super::resume) blocks are read from the disk. A file that may have had [another
//!    writer](super::writers) is read through the page cache.
//! 5. If no file has changed meanwhile, the files are [published](super::publish).
//!
//! Only the last step excludes flushes, checks and deletion.

use super::{
    bulk::{self, bytes_of},
    crash::{broken, step},
    descriptors::Access,
    error::{PublishError, StoreError, io_error},
    fault,
    fault::Fault,
    local_copy::LocalCopy,
    phase::Finding,
    state::Place,
    version::{Stamp, Version},
};
use mooncake_proto::manifest::Seal;
use parking_lot::Mutex;
use rustix::fs::Mode;
use std::{
    fs::File,
    io,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    sync::Arc,
};

/// Called from any thread with the size of each block that is copied or reread. Returns false to stop the commit.
pub(crate) type Progress<'a> = &'a (dyn Fn(u64) -> bool + Sync);

impl LocalCopy {
    /// Publishes the model under its final name and returns that path. Idempotent. Blocking, but readers are not delayed.
    pub(crate) fn commit(&self, seal: &Seal, progress: Progress<'_>) -> Result<PathBuf, PublishError> {
        let _committing = self.locks.commit();
        self.check_seal(seal)?;
        let is_repair = self.is_published();
        let files = match is_repair {
            true => self.damaged_files(),
            false => Vec::from_iter(0..self.layout.files().len()),
        };
        if !is_repair || !files.is_empty() {
            self.flush()?;
            step("publish::begin");
            if !is_repair {
                self.check_final_path()?;
            }
            self.check_directory()?;
            let bind = |&index: &usize| self.bind(index).map_err(|error| self.lost(index, error));
            let versions = files.iter().map(bind).collect::<Result<Vec<_>, _>>()?;
            if is_repair {
                self.complete(&versions, progress)?;
                step("repair::before_sync");
            }
            self.make_durable(&versions).inspect_err(|error| {
                // A failed sync may have dropped dirty pages, so only journaled blocks are known to be on disk.
                if !is_repair {
                    self.fail(&mut self.locks.journal(), error);
                }
            })?;
            self.reread(&versions, progress)?;
            self.install(seal, &versions)?;
        }
        self.finish_publishing()?;
        match self.damage() {
            Some(_) => Err(self.not_whole()),
            None => Ok(self.final_path().to_owned()),
        }
    }

    pub(super) fn check_seal(&self, seal: &Seal) -> Result<(), PublishError> {
        self.check_open()?;
        match self.seal_if_whole() {
            None if broken("publish::skip_checks") => Ok(()),
            None => Err(self.not_whole()),
            Some(own) if own == *seal => Ok(()),
            Some(own) => Err(PublishError::RootMismatch {
                own: own.root,
                sealed: seal.root,
            }),
        }
    }

    pub(super) fn not_whole(&self) -> PublishError {
        let missing = self.blocks().len() - self.have_count();
        PublishError::NotWhole { missing }
    }

    /// The retryable error for a file that was modified during the transfer.
    pub(super) fn disturbed(&self, path: &Path) -> StoreError {
        StoreError::Closed {
            model: Box::new(self.model().clone()),
            why: format!("{} changed during the transfer", path.display()),
        }
    }

    /// The error for a file that could not be opened.
    fn lost(&self, index: usize, error: io::Error) -> StoreError {
        match error.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => self.disturbed(&self.file_path(index)),
            _ => io_error("open", self.file_path(index))(error),
        }
    }

    /// Fails unless the directory that will hold the model is still at its path.
    pub(super) fn check_directory(&self) -> Result<(), StoreError> {
        let is_final = self.is_published() || self.dir.is_adopted();
        let path = if is_final {
            self.final_path().to_owned()
        } else {
            self.layout.data_path()
        };
        self.dir.check_at(&path).map_err(|fault| match fault {
            Fault::Unknown(error) => error,
            Fault::Wrong(_) => self.disturbed(&path),
        })
    }

    /// Fails unless this version of a file is still at its path, unchanged since this node last wrote it.
    pub(super) fn check_untouched(&self, version: &Version) -> Result<(), StoreError> {
        let stamp = self
            .dir
            .open_version(version, false)
            .and_then(|file| Stamp::of_open(&file));
        let stamp = stamp.map_err(|error| self.lost(version.index, error))?;
        if stamp.follows(version.stamp()) && stamp.size_bytes == self.layout.files()[version.index].size_bytes
        {
            return Ok(());
        }
        version.set_doubted(true);
        Err(self.disturbed(&self.file_path(version.index)))
    }

    /// Reports a block to `progress`. Fails if the commit must stop.
    fn proceed(&self, block: u32, progress: Progress<'_>) -> Result<(), StoreError> {
        self.check_open()?;
        match progress(self.layout.block_range(block).len.into()) {
            true => Ok(()),
            false => Err(fault::unexamined(self.final_path())(
                io::ErrorKind::Interrupted.into(),
            )),
        }
    }

    /// Completes the replacement files of a repair by copying the blocks that were not fetched from the damaged files.
    /// Those blocks count as held only after the reread, which also detects any that could not be copied.
    fn complete(&self, versions: &[Arc<Version>], progress: Progress<'_>) -> Result<(), StoreError> {
        let mut copies = Vec::new();
        for to in versions {
            to.set_doubted(true);
            let from = self
                .version(Place::Final, to.index)
                .filter(|from| from.identity != to.identity);
            let missing = to.blocks.clone().filter(|block| !to.has(*block));
            copies.extend(missing.filter_map(|block| Some((from.clone()?, to, block))));
        }
        let workers = self.resources().limits.disk_workers();
        bulk::in_parallel(workers, &copies, |(from, to, block), buffer| {
            self.proceed(*block, progress)?;
            let file = self
                .descriptor(to, Access::Write)
                .map_err(|error| self.lost(to.index, error))?;
            let (range, mut written) = (self.layout.block_range(*block), Ok(()));
            self.with_own_file(from, |from| {
                if to.change(&file, || Ok(bulk::clone_range(from, &file, bytes_of(range))))? {
                    return Ok(());
                }
                buffer.read_cached(from, range, |offset, piece| {
                    if written.is_ok() {
                        written = to.write(&file, piece, offset);
                    }
                })
            })?;
            step("repair::after_copy");
            // Write back each block now: one sync of the whole file would report no progress while it runs.
            written
                .and_then(|()| bulk::write_back(&file, range))
                .map_err(io_error("repair", self.file_path(to.index)))
        })
    }

    fn make_durable(&self, versions: &[Arc<Version>]) -> Result<(), StoreError> {
        for version in versions {
            let failed = |what| io_error(what, self.file_path(version.index));
            let file = self
                .dir
                .open_version(version, false)
                .map_err(|error| self.lost(version.index, error))?;
            let meta = file.metadata().map_err(failed("examine"))?;
            if meta.len() != self.layout.files()[version.index].size_bytes {
                return Err(self.disturbed(&self.file_path(version.index)));
            }
            // Keep the read permissions that the umask gave the file, and remove all others.
            let mode = Mode::from_raw_mode(meta.permissions().mode() & 0o444);
            step("publish::before_chmod_file");
            let chmod = || Ok(rustix::fs::fchmod(&file, mode)?);
            version.change(&file, chmod).map_err(failed("make read-only"))?;
            version.backdate(&file).map_err(failed("set the time of"))?;
        }
        step("publish::before_sync_file");
        if !broken("publish::skip_sync") {
            self.sync_files(versions, File::sync_all)?;
        }
        step("publish::after_sync_file");
        Ok(())
    }

    fn reread(&self, versions: &[Arc<Version>], progress: Progress<'_>) -> Result<(), PublishError> {
        let doubted = Vec::from_iter(versions.iter().filter(|version| version.is_doubted()));
        let mut reads = Vec::new();
        for version in versions {
            let is_trusted =
                (version.had_one_writer() || self.is_adopted(version.index)) && !version.is_doubted();
            let blocks = version
                .blocks
                .clone()
                .filter(|&block| !is_trusted || self.is_inherited(block));
            reads.extend(blocks.map(|block| (version, block)));
        }
        let is_skipped = broken("commit::skip_reread") || broken("publish::skip_checks");
        let bad = Mutex::new(Vec::new());
        let workers = self.resources().limits.disk_workers();
        bulk::in_parallel(workers, &reads, |&(version, block), buffer| {
            self.proceed(block, progress)?;
            let is_intact = match version.is_doubted() || self.is_inherited(block) {
                true => Self::is_intact_on_disk,
                false => Self::is_intact_in_cache,
            };
            match is_skipped || is_intact(self, version, block, buffer)? {
                true if version.has(block) => _ = self.if_staging(|staging| staging.confirm(block)),
                true => self.verify_copied(version, block),
                false => bad.lock().push(block),
            }
            Ok::<_, StoreError>(())
        })?;
        let bad = bad.into_inner();
        if bad.is_empty() {
            doubted.iter().for_each(|version| version.set_doubted(false));
            return Ok(());
        }
        tracing::warn!(model = %self.model(), blocks = bad.len(), "staged blocks are wrong on the disk; they are fetched again");
        self.discard(&bad)?;
        Err(self.not_whole())
    }

    /// Marks a block as verified after a repair has copied and reread it. Does nothing before the first publication:
    /// there, a reread block that is not held was forgotten meanwhile, and must stay forgotten.
    fn verify_copied(&self, version: &Version, block: u32) {
        if self.is_published() {
            self.locks.state().set_verified(version, block, true);
        }
    }

    /// Marks corrupt blocks as not held: in staging, and in the file that they were copied from.
    pub(super) fn discard(&self, blocks: &[u32]) -> Result<(), StoreError> {
        let ranges = || {
            blocks
                .iter()
                .map(|&block| (block, self.layout.block_range(block)))
        };
        if !self.is_published() {
            for (_, range) in ranges() {
                let donor = self.locks.state().donors.distrust(range.file);
                donor.inspect(|donor| donor.suspect(range));
            }
            match self.forget(blocks) {
                Err(_) if self.is_published() => {}
                result => {
                    return result.map_err(io_error("update the journal in", self.layout.staging_path()));
                }
            }
        }
        let directory = self.locks.directory();
        for (block, range) in ranges() {
            if self
                .version(Place::Final, range.file)
                .is_some_and(|origin| origin.has(block))
            {
                self.mark_damaged(
                    &directory,
                    range.file,
                    block..block + 1,
                    Finding::Block(range.offset),
                );
            }
            if let Some(version) = self.version(Place::Staging, range.file) {
                self.locks.state().set_verified(&version, block, false);
            }
        }
        self.conclude_check(&directory);
        self.bump();
        Ok(())
    }
}
