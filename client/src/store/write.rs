//! Writes verified blocks into staging, for a first copy and for a repair alike.
//!
//! A repair stages a new version of each damaged file. It has no journal, because a restart discards it. Without space
//! for a second file, the new version is the damaged file itself. Only bytes that match the seal are written to it, so
//! an interruption cannot add damage.

use super::{
    bulk,
    crash::{broken, step},
    descriptors::Access,
    error::{WriteError, io_code},
    journal::Recorded,
    local_copy::LocalCopy,
    locks::StateGuard,
    state::Place,
    trash, tree,
    version::{Stamp, Version},
};
use crate::{
    memory::{Payload, is_aligned},
    pieces::PieceCrcs,
    resources::Resources,
};
use mooncake_proto::{digest::Digest, manifest::BlockRange};
use std::{
    fs,
    io::{self, ErrorKind},
    sync::Arc,
};

impl LocalCopy {
    /// Verifies a block from a peer against `expected`, writes it, and only then counts it as held. Blocks while too
    /// many bytes are unjournaled, or while another thread writes the same block. A block that is already held with
    /// this digest is not written again.
    pub fn write_block(
        self: &Arc<Self>,
        block: u32,
        expected: &Digest,
        bytes: &[u8],
    ) -> Result<(), WriteError> {
        self.write(block, Payload::Borrowed(bytes), Some(*expected))
            .map(drop)
    }

    /// Writes a block from the source, and returns its digest. The journal records where it came from (see
    /// [`unproven`](Self::unproven)), unless a peer's copy was already held.
    #[cfg(test)]
    pub(crate) fn write_own_block(self: &Arc<Self>, block: u32, bytes: &[u8]) -> Result<Digest, WriteError> {
        self.write(block, Payload::Borrowed(bytes), None)
    }

    /// Waits for a slot to run one write on a blocking thread. A model gets at most half of the node's slots.
    pub(crate) async fn write_slot(&self, is_from_source: bool) -> impl Send + use<> {
        let slots = self.resources().limits.writers / 2;
        let cost = is_from_source
            .then(|| self.if_staging(|staging| staging.source_write_cost(slots, std::time::Instant::now())));
        let own = self
            .write_slots
            .clone()
            .acquire_many_owned(cost.flatten().unwrap_or(1) as u32)
            .await;
        (own, self.resources().write_slots.clone().acquire_owned().await)
    }

    pub(crate) fn resources(&self) -> &Resources {
        &self.context.resources
    }

    /// All writes go through here. `expected` is the digest that a peer announced, or `None` for the source's bytes.
    pub(crate) fn write(
        self: &Arc<Self>,
        block: u32,
        bytes: Payload<'_>,
        expected: Option<Digest>,
    ) -> Result<Digest, WriteError> {
        let range = self.check_length(block, &bytes)?;
        let (actual, crcs) = bytes.hashes(self.algorithm());
        let (digest, own) = (expected.unwrap_or(actual), expected.is_none());
        if actual != digest && !broken("write::skip_digest_check") {
            return Err(WriteError::DigestMismatch {
                block,
                expected: digest,
                actual,
            });
        }
        self.write_verified(block, range, Recorded { digest, own }, bytes, &crcs)?;
        Ok(digest)
    }

    fn check_length(&self, block: u32, bytes: &[u8]) -> Result<BlockRange, WriteError> {
        let count = self.blocks().len();
        let range = self
            .blocks()
            .locate(block)
            .ok_or(WriteError::NoSuchBlock { block, count })?;
        if bytes.len() != range.len as usize {
            return Err(WriteError::WrongLength {
                block,
                want: range.len,
                got: bytes.len(),
            });
        }
        Ok(range)
    }

    fn write_verified(
        self: &Arc<Self>,
        block: u32,
        range: BlockRange,
        recorded: Recorded,
        bytes: Payload<'_>,
        crcs: &PieceCrcs,
    ) -> Result<(), WriteError> {
        let (_writing, len) = (self.activity.writing(), u64::from(range.len));
        if !self.context.reserve(len) {
            let why = "the store is shutting down".into();
            return Err(WriteError::Closed { block, why });
        }
        let claimed = self.claim(&mut self.locks.state(), block, recorded.digest);
        if !matches!(claimed, Ok(true)) {
            self.context.release(len);
            return claimed.map(drop);
        }
        let written = self.bind(range.file).and_then(|version| {
            self.note_crcs(&version, block, crcs);
            if self.is_adopted(range.file) {
                self.compare_adopted(&*self.descriptor(&version, Access::Read)?, range, &bytes)?;
            } else if !self.clone_block(&version, range, recorded.digest)
                && self.write_file(&version, range, &bytes)?
            {
                let buffer = || bytes.into_buffer(&self.resources().buffers);
                self.context
                    .recent
                    .insert((self.id, block), recorded.digest, buffer);
            }
            Ok(version)
        });
        let mut state = self.locks.state();
        state.release(block);
        self.locks.notify_idle();
        let closed = state.phase.closed().cloned();
        let (Ok(version), None) = (&written, &closed) else {
            let was_restored = closed.is_none() && state.held().has(block);
            drop(state);
            self.context.release(len);
            if was_restored {
                return Ok(());
            }
            return Err(match (written, closed) {
                (Err(source), None) => {
                    let path = self.file_path(range.file);
                    WriteError::Io { block, path, source }
                }
                (_, why) => {
                    let why = why.unwrap_or_default();
                    WriteError::Closed { block, why }
                }
            });
        };
        state.accept(version, block, recorded);
        let is_whole = state.is_whole();
        if let Some(staging) = state.phase.staging() {
            staging.push_unjournaled(block, range.len);
            drop(state);
            self.context.dirty(self);
        } else {
            drop(state);
            self.context.release(len);
            step("repair::after_write");
        }
        self.bump();
        if is_whole {
            self.context.bump();
        }
        Ok(())
    }

    pub(super) fn is_direct(&self) -> bool {
        self.if_staging(|staging| staging.is_direct) == Some(true)
    }

    /// The space that this copy will still take because it could not be preallocated.
    pub(super) fn unallocated_bytes(&self) -> u64 {
        self.if_staging(|staging| staging.unallocated_bytes())
            .unwrap_or(0)
    }

    /// Returns whether the block bypassed the page cache.
    fn write_file(&self, version: &Version, range: BlockRange, bytes: &[u8]) -> io::Result<bool> {
        // Open the buffered descriptor for direct writes too, because the sync uses it to see write-back errors.
        let file = self.descriptor(version, Access::Write)?;
        let is_large = range.len == self.blocks().block_size() && version.blocks.len() > 1;
        if is_large && self.is_direct() {
            let copy = (!is_aligned(bytes)).then(|| self.resources().buffers.copy_of(bytes));
            let aligned = copy.as_deref().unwrap_or(bytes);
            let direct = self.descriptor(version, Access::Direct);
            match direct.and_then(|direct| version.write_direct(&direct, aligned, range.offset)) {
                Err(error) if matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::Unsupported) => {
                    if self.if_staging(|staging| std::mem::take(&mut staging.is_direct)) == Some(true) {
                        tracing::warn!(model = %self.model(), %error, "the file system refuses direct I/O; using the page cache");
                    }
                }
                result => return result.map(|()| true),
            }
        }
        version.write(&file, bytes, range.offset)?;
        if is_large && !broken("flush::skip_sync") {
            // Start write-back now, to keep the disk busy between syncs. The next sync reports any error.
            let _ = bulk::start_write_back(&file, range);
        }
        Ok(false)
    }

    /// Makes the caller the block's only writer. Returns `false` if the block is already held with this digest.
    fn claim(&self, state: &mut StateGuard<'_>, block: u32, given: Digest) -> Result<bool, WriteError> {
        loop {
            if let Some(why) = state.phase.closed().cloned() {
                return Err(WriteError::Closed { block, why });
            }
            let held = state.held().digests()[block as usize];
            if state.phase.damage().is_some() && held != given {
                let (expected, actual) = (held, given);
                return Err(WriteError::DigestMismatch {
                    block,
                    expected,
                    actual,
                });
            }
            if state.held().has(block) {
                return match held == given {
                    true => Ok(false),
                    false => Err(WriteError::AlreadyHeld { block, held, given }),
                };
            }
            if state.claim(block) {
                return Ok(true);
            }
            self.locks.wait_idle(state);
        }
    }

    /// The version of a file that blocks are written to. The first call binds it to the inode at the file's path.
    pub(super) fn bind(&self, index: usize) -> io::Result<Arc<Version>> {
        let place = if self.is_adopted(index) {
            Place::Final
        } else {
            Place::Staging
        };
        if let Some(version) = self.version(place, index) {
            return Ok(version);
        }
        let (_directory, is_repair) = (self.locks.directory(), self.is_published());
        let (descriptors, blocks) = (&self.context.descriptors, self.blocks().of_file(index));
        // A first copy of several blocks is watched for other writers, so this node needs a descriptor that the watch ignores.
        let is_writable = place == Place::Staging && (is_repair || blocks.len() == 1);
        let (file, is_merged) = match (is_repair, self.version(place, index)) {
            (_, Some(version)) => return Ok(version),
            (true, None) => self.create_replacement(index)?,
            (false, None) => {
                let dir = if place == Place::Final {
                    self.dir.handle()
                } else {
                    self.dir.staging_tree().0
                };
                let file = tree::open(dir, &self.layout.files()[index].path, is_writable)?;
                (file, place == Place::Staging && self.dir.is_adopted())
            }
        };
        let version = Version::new(descriptors, index, blocks, Stamp::of_open(&file)?, is_merged);
        if !is_repair && place == Place::Staging {
            version.watch_writers(&file, &self.context.watches);
        }
        let mut state = self.locks.state();
        if let Some(first) = state.files()[index].at(place).clone() {
            drop(state);
            return Ok(first);
        }
        let unused = state.swap_version(place, index, Some(version.clone()));
        drop((state, unused));
        self.share_descriptor(
            &version,
            file,
            if is_writable { Access::Write } else { Access::Read },
        );
        Ok(version)
    }

    /// Returns the file that a repair writes, and whether it is a new one in staging.
    fn create_replacement(&self, index: usize) -> io::Result<(fs::File, bool)> {
        self.check_open().map_err(io::Error::other)?;
        let (entry, data) = (&self.layout.files()[index], self.layout.data_path());
        // Never overwrite a file with other hard links, because something outside the model shares it.
        let can_overwrite = self
            .stamp(index)
            .is_ok_and(|stamp| stamp.is_some_and(|stamp| stamp.links == 1));
        let lacks_space = self
            .repairs_in_place(index)
            .ok_or_else(|| io::Error::other("it is intact again"))?;
        let create = || {
            let path = data.join(&entry.path);
            fs::create_dir_all(path.parent().expect("it is below the data directory"))?;
            trash::remove_tree(&path)?;
            let created = tree::allocate(&tree::open_dir(&data)?, &entry.path, entry.size_bytes);
            created.inspect_err(|_| drop(fs::remove_file(path)))
        };
        let replacement = match (!(can_overwrite && lacks_space)).then(create) {
            Some(Ok(file)) => (file, true),
            Some(Err(error)) if !can_overwrite || io_code(&error) != "disk_full" => return Err(error),
            _ => (
                tree::allocate(self.dir.handle(), &entry.path, entry.size_bytes)?,
                false,
            ),
        };
        step("repair::after_allocate");
        Ok(replacement)
    }

    /// Discards what a repair has staged. Blocking.
    pub(crate) fn abandon_repair(&self) {
        let _committing = self.locks.commit();
        let mut state = self.locks.state();
        if state.phase.staging().is_some() {
            return;
        }
        while state.has_claims() {
            self.locks.wait_idle(&mut state);
        }
        drop(state);
        let directory = self.locks.directory();
        for index in self.damaged_files() {
            let staged = self.locks.state().swap_version(Place::Staging, index, None);
            drop(staged);
            self.clear_damage(&directory, index);
        }
        self.conclude_check(&directory);
        if let Err(error) = trash::remove_tree(self.layout.staging_path()) {
            tracing::warn!(model = %self.model(), %error, "cannot remove an unfinished repair until the next start");
        }
        self.bump();
    }
}
