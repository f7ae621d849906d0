//! Checks a published copy against its sealed block digests.
//!
//! A damaged copy stays where it is and keeps serving its intact blocks, but is no longer reported as staged. The
//! finding survives a restart: the record marks the file as changed, so it is hashed again when the store opens.

use super::{
    Store,
    artifact::{Artifact, Phase},
    crash::broken,
    error::StoreError,
    publish::mtime_ns,
    records::{FolderIdentity, StagedRecord},
    recover::{self, Fault},
    repair::Damage,
    tree,
};
use mooncake_proto::{
    ids::ModelRef,
    manifest::{self, Seal},
};
use rustix::fs::Advice;
use std::{
    fs::{File, Metadata},
    num::NonZeroU64,
    ops::Range,
    os::unix::fs::{FileExt, MetadataExt},
    sync::{Arc, atomic::Ordering},
    time::SystemTime,
};

/// A modification time that no file has.
pub(super) const UNKNOWN_MTIME: i64 = i64::MIN;
/// Reported blocks that wait for a check, per model. One confirmed report is enough to reread the whole copy.
const MAX_SUSPECTS: usize = 16;

/// A file's metadata when its content was last known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stamp {
    /// From the record, which has no inode or change time: copying or `chown` of a stopped store alters those.
    Recorded { mtime_ns: i64 },
    File {
        mtime_ns: i64,
        ctime: (i64, i64),
        inode: u64,
        links: u64,
        size_bytes: u64,
    },
    /// Absent, or not a regular file.
    Missing,
}

impl Stamp {
    pub(super) fn of(meta: &Metadata) -> Self {
        match meta.is_file() {
            true => Self::File {
                mtime_ns: mtime_ns(meta),
                ctime: (meta.ctime(), meta.ctime_nsec()),
                inode: meta.ino(),
                links: meta.nlink(),
                size_bytes: meta.len(),
            },
            false => Self::Missing,
        }
    }

    /// Whether the file is as it was. A hard link that comes or goes, as in the hub cache, also sets the change time.
    fn follows(mut self, known: Self) -> bool {
        if let (
            Self::File { ctime, links, .. },
            Self::File {
                ctime: known_ctime,
                links: known_links,
                ..
            },
        ) = (&mut self, known)
            && *links != known_links
        {
            (*ctime, *links) = (known_ctime, known_links);
        }
        self == known
    }

    fn mtime_ns(self) -> i64 {
        match self {
            Self::Recorded { mtime_ns } | Self::File { mtime_ns, .. } => mtime_ns,
            Self::Missing => UNKNOWN_MTIME,
        }
    }

    fn has_size(self, expected: u64) -> bool {
        matches!(self, Self::File { size_bytes, .. } if size_bytes == expected)
    }
}

/// How much a check reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Depth {
    /// Only files whose size, times or inode changed.
    Changed,
    /// Every byte.
    Full,
}

/// Called with the size of each block before it is read. May sleep; returns false to abandon the check.
pub type Pace<'a> = &'a dyn Fn(u64) -> bool;

impl Store {
    /// Checks a published copy and returns it, intact or damaged. `None`: there is none. Blocking.
    pub fn check(
        &self,
        model: &ModelRef,
        depth: Depth,
        pace: Pace<'_>,
    ) -> Result<Option<Arc<Artifact>>, StoreError> {
        let Some(artifact) = self.find(model) else {
            return Ok(None);
        };
        let files = 0..artifact.manifest.files.len();
        self.check_range(artifact, files, depth, pace)
    }

    /// [`Store::check`] of the directory and only these files. [`Depth::Full`] needs all of them.
    pub(crate) fn check_range(
        &self,
        artifact: Arc<Artifact>,
        files: Range<usize>,
        depth: Depth,
        pace: Pace<'_>,
    ) -> Result<Option<Arc<Artifact>>, StoreError> {
        if !artifact.is_published() {
            return Ok(None);
        }
        let model = artifact.model();
        if broken("check::skip") {
            return Ok(Some(artifact));
        }
        if recover::is_in_place(&artifact).is_ok() {
            artifact.check_files(files, depth, pace)?;
        }
        // Also after the files, since reading them can take hours.
        match recover::is_in_place(&artifact) {
            Ok(()) => Ok(Some(artifact)),
            Err(Fault::Unknown(error)) => Err(error),
            Err(Fault::Wrong(why)) => {
                let _folders = self.inner.folders.lock();
                if artifact.closed().is_some() {
                    return Ok(self.find(model).filter(|a| a.is_published()));
                }
                self.unlist(&artifact, &why);
                self.look_again(model)
            }
        }
    }

    /// Waits until [`Artifact::suspect`] has been called.
    pub(crate) async fn suspected(&self) {
        self.inner.plumbing.suspected.notified().await;
    }

    /// Published files that checks looked at since the store was opened.
    pub(crate) fn checked_files(&self) -> u64 {
        self.inner.plumbing.checked_files.load(Ordering::Relaxed)
    }

    /// Bytes of published copies that were reread, and damaged files found, since the store was opened.
    pub(crate) fn check_totals(&self) -> (u64, u64) {
        let plumbing = &self.inner.plumbing;
        (
            plumbing.reread_bytes.load(Ordering::Relaxed),
            plumbing.damaged_files.load(Ordering::Relaxed),
        )
    }
}

impl Artifact {
    /// Whether the copy is in its final directory, intact or not.
    pub fn is_published(&self) -> bool {
        matches!(self.state.lock().phase, Phase::Staged)
    }

    /// The seal that the copy was published under, also if it is damaged.
    pub(crate) fn published_seal(&self) -> Option<Seal> {
        self.seal_if_whole().or_else(|| {
            let digests = (0..self.blocks.len()).map(|block| self.sealed_digest(block));
            let (algorithm, block_size_bytes) = (self.algorithm, self.blocks.block_size());
            let digests = digests.collect::<Option<Vec<_>>>()?;
            Some(Seal {
                block_size_bytes,
                algorithm,
                root: manifest::root(algorithm, block_size_bytes, &self.manifest_digest, &digests),
            })
        })
    }

    /// Whether published file `index` still has the metadata that it had when it was last verified.
    pub(crate) fn is_unchanged(&self, index: usize, meta: &Metadata) -> bool {
        let known = self.state.lock().stamps.get(index).copied();
        known.is_some_and(|known| Stamp::of(meta).follows(known))
    }

    /// Queues a check of a block that could not be read, or that a peer received corrupt.
    pub(crate) fn suspect(&self, block: u32) {
        let mut state = self.state.lock();
        if state.has(block) && state.suspects.len() < MAX_SUSPECTS {
            state.suspects.insert(block);
            self.plumbing.suspected.notify_one();
        }
    }

    /// Checks the queued blocks. Returns whether one of them showed new damage in a published copy.
    pub(crate) fn check_suspects(&self) -> Result<bool, StoreError> {
        let suspects = std::mem::take(&mut self.state.lock().suspects);
        let mut damaged = false;
        for block in suspects {
            let journal = self.journal.lock();
            let Some((range, digest)) = self.blocks.locate(block).zip(self.digest(block)) else {
                continue;
            };
            let intact = if self.is_published() && !self.state.lock().is_patched(block) {
                self.read_published(block, &mut Vec::new())?
            } else {
                self.tolerate_damage(range.file, self.read_block(block))?
                    .is_some_and(|bytes| self.algorithm.digest(&bytes) == digest)
            };
            if !intact && self.is_published() {
                self.mark_damaged(
                    range.file,
                    &[block],
                    &format!("is corrupt at byte {}", range.offset),
                );
                self.try_save_record();
                damaged = true;
            } else if !intact {
                drop(journal);
                self.forget(&[block])
                    .map_err(super::io_error("update the journal in", &self.staging))?;
            }
        }
        Ok(damaged)
    }

    /// When every byte was last read: the record's modification time, as far as the store is writable.
    pub(crate) fn last_reread(&self) -> SystemTime {
        let in_memory = self.state.lock().reread_at;
        let recorded = || {
            self.staged_record()
                .metadata()
                .and_then(|meta| meta.modified())
                .ok()
        };
        in_memory.or_else(recorded).unwrap_or(SystemTime::UNIX_EPOCH)
    }

    fn check_files(&self, mut files: Range<usize>, depth: Depth, pace: Pace<'_>) -> Result<(), StoreError> {
        let (mut changed, mut saved) = (false, false);
        let result = files.try_for_each(|index| {
            self.plumbing.checked_files.fetch_add(1, Ordering::Relaxed);
            changed |= self.check_file(index, depth, pace)?;
            if changed && !saved && self.damage().is_some() {
                let _journal = self.journal.lock();
                self.try_save_record();
                (changed, saved) = (false, true);
            }
            Ok(())
        });
        if changed {
            let _journal = self.journal.lock();
            self.try_save_record();
        }
        if depth == Depth::Full && result.is_ok() {
            self.state.lock().reread_at = Some(SystemTime::now());
            let _ =
                File::open(self.staged_record()).and_then(|record| record.set_modified(SystemTime::now()));
        }
        result
    }

    /// Returns whether the record is now out of date.
    pub(super) fn check_file(&self, index: usize, depth: Depth, pace: Pace<'_>) -> Result<bool, StoreError> {
        let size_bytes = self.manifest.files[index].size_bytes;
        loop {
            let known = self.state.lock().stamps[index];
            let stamp = self.stamp(index)?;
            let unchanged = match known {
                Stamp::Recorded { mtime_ns } => stamp.mtime_ns() == mtime_ns && stamp.has_size(size_bytes),
                _ => stamp.follows(known),
            };
            if unchanged && depth == Depth::Changed {
                if known != stamp {
                    self.state.lock().stamps[index] = stamp;
                }
                return Ok(false);
            }
            let bad = self.bad_blocks(index, pace)?;
            let _journal = self.journal.lock();
            self.check_open()?;
            // A repair replaced the file while it was being read.
            if ![known, stamp].contains(&self.state.lock().stamps[index]) {
                continue;
            }
            let problem = match (stamp, bad.first().and_then(|&block| self.blocks.locate(block))) {
                (Stamp::Missing, _) => Some("is missing or not a regular file".to_owned()),
                _ if !stamp.has_size(size_bytes) => Some(format!("no longer has {size_bytes} bytes")),
                (_, range) => range.map(|range| format!("is corrupt in the block at byte {}", range.offset)),
            };
            match &problem {
                Some(problem) => self.mark_damaged(index, &bad, problem),
                None => self.restore_blocks(index),
            }
            // Last, so that a concurrent check which sees the stamp also sees the damage.
            self.state.lock().stamps[index] = stamp;
            if !unchanged {
                self.plumbing.files.close(self.id);
            }
            return Ok(problem.is_some() || stamp.mtime_ns() != known.mtime_ns());
        }
    }

    pub(super) fn stamp(&self, index: usize) -> Result<Stamp, StoreError> {
        let meta =
            self.tolerate_damage(index, tree::metadata(&self.dir, &self.manifest.files[index].path))?;
        Ok(meta.map_or(Stamp::Missing, |meta| Stamp::of(&meta)))
    }

    /// Turns an error that shows damage into `None`. Others, such as a lack of descriptors, say nothing about the file.
    pub(super) fn tolerate_damage<T>(
        &self,
        index: usize,
        result: std::io::Result<T>,
    ) -> Result<Option<T>, StoreError> {
        match result.map_err(|error| Fault::of(&self.file_path(index), error)) {
            Ok(value) => Ok(Some(value)),
            Err(Fault::Wrong(_)) => Ok(None),
            Err(Fault::Unknown(error)) => Err(error),
        }
    }

    fn bad_blocks(&self, index: usize, pace: Pace<'_>) -> Result<Vec<u32>, StoreError> {
        // A hint: a check should read the disk rather than the page cache.
        let drop_cache = |file: &File| rustix::fs::fadvise(file, 0, None, Advice::DontNeed);
        if self.with_own_file(index, drop_cache)?.is_none() {
            return Ok(self.blocks.of_file(index).collect());
        }
        let (mut bad, mut bytes) = (Vec::new(), Vec::new());
        for block in self.blocks.of_file(index) {
            let range = self.blocks.locate(block).expect("a block of this file");
            let proceed = pace(range.len.into());
            self.check_open()?;
            if !proceed {
                return Err(recover::unexamined(&self.final_path)(
                    std::io::ErrorKind::Interrupted.into(),
                ));
            }
            let intact = self.with_own_file(index, |file| {
                let intact = self.read_ahead_sealed(file, block, &mut bytes);
                let _ = rustix::fs::fadvise(
                    file,
                    range.offset,
                    NonZeroU64::new(range.len.into()),
                    Advice::DontNeed,
                );
                intact
            })?;
            if intact.transpose()? != Some(true) {
                bad.push(block);
            }
            self.plumbing
                .reread_bytes
                .fetch_add(range.len.into(), Ordering::Relaxed);
        }
        Ok(bad)
    }

    /// Reads a block of a published file into `bytes`, and returns whether it is intact. Not a use of the model.
    pub(crate) fn read_published(&self, block: u32, bytes: &mut Vec<u8>) -> Result<bool, StoreError> {
        let range = self.blocks.locate(block).expect("a block of this model");
        self.with_own_file(range.file, |file| self.read_ahead_sealed(file, block, bytes))?
            .unwrap_or(Ok(false))
    }

    /// [`Self::read_sealed`] that also prefetches the next block: a file that is reopened for each block gets no
    /// read-ahead from the kernel.
    fn read_ahead_sealed(&self, file: &File, block: u32, bytes: &mut Vec<u8>) -> Result<bool, StoreError> {
        let range = self.blocks.locate(block).expect("a block of this model");
        let two_blocks = NonZeroU64::new(2 * u64::from(range.len));
        let _ = rustix::fs::fadvise(file, range.offset, two_blocks, Advice::WillNeed);
        self.read_sealed(file, block, bytes)
    }

    /// Reads a block from `file` into `bytes`, and returns whether it matches its sealed digest.
    pub(super) fn read_sealed(
        &self,
        file: &File,
        block: u32,
        bytes: &mut Vec<u8>,
    ) -> Result<bool, StoreError> {
        let range = self.blocks.locate(block).expect("a block of this model");
        bytes.resize(range.len as usize, 0);
        let read = self.tolerate_damage(range.file, file.read_exact_at(bytes, range.offset))?;
        Ok(read.is_some() && self.sealed_digest(block) == Some(self.algorithm.digest(bytes)))
    }

    /// Records that a published file needs repair. The caller holds the journal lock.
    pub(super) fn mark_damaged(&self, index: usize, blocks: &[u32], problem: &str) {
        let reason = format!("{:?} {problem}", self.manifest.files[index].path);
        let mut state = self.state.lock();
        let damage = state.damage.get_or_insert_with(|| Damage::new(reason.clone()));
        if damage.files.insert(index) {
            self.plumbing.damaged_files.fetch_add(1, Ordering::Relaxed);
            tracing::error!(model = %self.model, reason, blocks = blocks.len(), "a published model is damaged");
        }
        for &block in blocks {
            if state.has(block) && !state.is_patched(block) {
                self.unmark(&mut state, block);
            }
        }
        drop(state);
        self.bump();
        self.plumbing.bump();
    }

    /// A store that is read-only or full keeps its findings in memory.
    pub(super) fn try_save_record(&self) {
        if let Err(error) = self.save_record() {
            tracing::warn!(model = %self.model, %error, "cannot record the result of a check");
        }
    }

    /// Writes the current stamps to the record. The caller holds the journal lock.
    pub(super) fn save_record(&self) -> Result<(), StoreError> {
        self.check_open()?;
        let (path, last_reread) = (self.staged_record(), self.last_reread());
        let Some((mut record, _)) = StagedRecord::read(&path)? else {
            return Ok(());
        };
        record.folder = FolderIdentity::of(
            &self
                .dir
                .metadata()
                .map_err(recover::unexamined(&self.final_path))?,
        );
        let state = self.state.lock();
        for (index, file) in record.files.iter_mut().enumerate() {
            let damaged = state
                .damage
                .as_ref()
                .is_some_and(|damage| damage.files.contains(&index));
            file.mtime_ns = if damaged {
                UNKNOWN_MTIME
            } else {
                state.stamps[index].mtime_ns()
            };
        }
        drop(state);
        record.write(&path)?;
        let _ = File::open(&path).and_then(|record| record.set_modified(last_reread));
        Ok(())
    }
}
