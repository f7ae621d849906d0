//! Repairs a damaged published copy, file by file.
//!
//! Fetched blocks go into a replacement file. When none is missing, the intact blocks are copied in and the
//! replacement is renamed over the damaged file, so a reader sees the old file or the repaired one. Other files,
//! including those that an engine added, are not touched. Replacements live in the trash: a crash discards them.
//!
//! Without space for a replacement, the bad blocks are overwritten in place. Only bytes that match the seal are ever
//! written, so an interruption cannot add damage.

use super::{
    QUARANTINE, TRASH,
    artifact::{Artifact, State},
    crash::step,
    error::{PublishError, StoreError, WriteError, io_error},
    journal::Recorded,
    naming, remove, tree,
};
use mooncake_proto::{digest::Digest, manifest::BlockRange};
use rustix::fs::{AtFlags, CWD, Mode};
use std::{
    collections::BTreeSet,
    fs::{self, File},
    io,
    os::unix::fs::{FileExt, MetadataExt},
    path::PathBuf,
    sync::Arc,
};

/// A replaced file up to this size is kept in quarantine, because it may have been edited on purpose.
const KEEP_REPLACED_BYTES: u64 = 16 << 20;

#[derive(Debug)]
pub(crate) struct Damage {
    reason: String,
    id: u64,
    /// Indexes of the files to replace.
    pub(super) files: BTreeSet<usize>,
    /// Blocks that are held in a replacement file.
    patched: BTreeSet<u32>,
    in_place: bool,
    /// The replacement that is being moved into place, and its index. It can no longer be opened by name.
    moving: Option<(usize, Arc<File>)>,
}

impl Damage {
    pub(super) fn new(reason: String) -> Self {
        Self {
            reason,
            id: rand::random(),
            files: BTreeSet::new(),
            patched: BTreeSet::new(),
            in_place: false,
            moving: None,
        }
    }
}

impl State {
    pub(super) fn is_patched(&self, block: u32) -> bool {
        self.damage
            .as_ref()
            .is_some_and(|damage| damage.patched.contains(&block))
    }
}

impl Artifact {
    /// What is wrong with the published copy, and an id of this occurrence.
    pub fn damage(&self) -> Option<(String, u64)> {
        let state = self.state.lock();
        state
            .damage
            .as_ref()
            .map(|damage| (damage.reason.clone(), damage.id))
    }

    fn damaged_files(&self) -> Vec<usize> {
        let state = self.state.lock();
        state
            .damage
            .iter()
            .flat_map(|damage| &damage.files)
            .copied()
            .collect()
    }

    /// Space that the replacement files need.
    pub(super) fn repair_bytes(&self) -> u64 {
        self.damaged_files()
            .iter()
            .map(|&index| self.manifest.files[index].size_bytes)
            .sum()
    }

    pub(super) fn set_repair_in_place(&self, in_place: bool) {
        if let Some(damage) = &mut self.state.lock().damage {
            damage.in_place = in_place;
        }
    }

    /// A damaged file was restored by hand: its repair has nothing left to fetch.
    pub(super) fn restore_blocks(&self, index: usize) {
        let mut state = self.state.lock();
        for block in self.blocks.of_file(index) {
            if !state.has(block) {
                let digest = state.digests[block as usize];
                self.mark(&mut state, block, Recorded { digest, own: false });
            }
        }
        drop(state);
        self.bump();
    }

    pub(super) fn replacements(&self) -> PathBuf {
        self.plumbing.own.join(TRASH).join(format!("repair-{}", self.id))
    }

    /// The open replacement of a file that [`Self::create_replacement`] was called for.
    pub(super) fn replacement(&self, index: usize) -> io::Result<Arc<File>> {
        let open = || tree::open(&File::open(self.replacements())?, &index.to_string(), true);
        self.plumbing
            .files
            .get(self.id, self.manifest.files.len() + index, open)
    }

    /// The open file that has a block which was patched a moment ago. Its repair may have gone on since.
    pub(super) fn patched_file(&self, index: usize, block: u32) -> io::Result<Arc<File>> {
        self.replacement(index).or_else(|error| {
            let state = self.state.lock();
            if state.has(block) && !state.is_patched(block) {
                drop(state);
                return self.file(index);
            }
            match state.damage.as_ref().and_then(|damage| damage.moving.as_ref()) {
                Some((moving, file)) if *moving == index && state.has(block) => Ok(file.clone()),
                _ => Err(error),
            }
        })
    }

    fn create_replacement(&self, index: usize) -> io::Result<Arc<File>> {
        let (entry, name) = (&self.manifest.files[index], index.to_string());
        if !self.replacements().join(&name).exists() {
            fs::create_dir_all(self.replacements())?;
            let dir = File::open(self.replacements())?;
            let in_place = self
                .state
                .lock()
                .damage
                .as_ref()
                .is_some_and(|damage| damage.in_place);
            // A file with other links is shared with something outside the model.
            if in_place
                && tree::metadata(&self.dir, &entry.path)
                    .is_ok_and(|meta| meta.is_file() && meta.nlink() == 1)
            {
                let (parent, file) = self.open_parent(index)?;
                rustix::fs::linkat(parent, file, &dir, &name, AtFlags::empty())?;
            }
            tree::allocate(&dir, &name, entry.size_bytes)?;
            step("repair::after_allocate");
        }
        self.replacement(index)
    }

    /// Takes a block of a published copy, whose bytes have the digest `actual`.
    pub(super) fn patch(
        &self,
        block: u32,
        range: BlockRange,
        actual: Digest,
        bytes: &[u8],
    ) -> Result<(), WriteError> {
        let _journal = self.journal.lock();
        let Some(expected) = self.sealed_digest(block) else {
            return Err(WriteError::Closed {
                block,
                why: self.closed().unwrap_or_default(),
            });
        };
        if actual != expected {
            return Err(WriteError::DigestMismatch {
                block,
                expected,
                actual,
            });
        }
        if self.has(block) {
            return Ok(());
        }
        let written = self
            .create_replacement(range.file)
            .and_then(|file| file.write_all_at(bytes, range.offset));
        written.map_err(|source| WriteError::Io {
            block,
            path: self.file_path(range.file),
            source,
        })?;
        step("repair::after_write");
        let mut state = self.state.lock();
        state
            .damage
            .as_mut()
            .expect("a block is missing")
            .patched
            .insert(block);
        self.mark(
            &mut state,
            block,
            Recorded {
                digest: actual,
                own: false,
            },
        );
        drop(state);
        self.bump();
        Ok(())
    }

    /// Replaces every damaged file. The caller holds the journal lock, and no block is missing.
    pub(super) fn finish_repair(&self) -> Result<(), PublishError> {
        for index in self.damaged_files() {
            let file = self
                .create_replacement(index)
                .map_err(io_error("repair", self.file_path(index)))?;
            let bad = self.copy_intact_blocks(index, &file)?;
            if !bad.is_empty() {
                self.mark_damaged(index, &bad, "has more damage");
                return Err(PublishError::NotWhole {
                    missing: bad.len() as u32,
                });
            }
            self.replace(index, &file)
                .map_err(io_error("replace", self.file_path(index)))?;
            self.plumbing.files.close(self.id);
            let stamp = self.stamp(index)?;
            let mut state = self.state.lock();
            state.stamps[index] = stamp;
            let damage = state.damage.as_mut().expect("a file is damaged");
            damage.files.remove(&index);
            damage.moving = None;
            damage
                .patched
                .retain(|block| !self.blocks.of_file(index).contains(block));
        }
        step("repair::before_record");
        self.save_record()?;
        step("repair::after_record");
        let _ = fs::remove_dir(self.replacements());
        self.state.lock().damage = None;
        self.bump();
        self.plumbing.bump();
        tracing::info!(model = %self.model, path = %self.final_path.display(), "model repaired");
        Ok(())
    }

    /// Completes a replacement from the damaged file. Returns the blocks that turned out to be bad as well.
    fn copy_intact_blocks(&self, index: usize, to: &File) -> Result<Vec<u32>, StoreError> {
        let from = self.tolerate_damage(
            index,
            tree::open(&self.dir, &self.manifest.files[index].path, false),
        )?;
        let inode = |file: &File| file.metadata().ok().map(|meta| (meta.dev(), meta.ino()));
        let in_place = from
            .as_ref()
            .and_then(inode)
            .is_some_and(|from| Some(from) == inode(to));
        let (mut bad, mut bytes) = (Vec::new(), Vec::new());
        for block in self
            .blocks
            .of_file(index)
            .filter(|&block| !self.state.lock().is_patched(block))
        {
            let offset = self.blocks.locate(block).expect("a block of this file").offset;
            if !from
                .as_ref()
                .map_or(Ok(false), |from| self.read_sealed(from, block, &mut bytes))?
            {
                bad.push(block);
            } else if !in_place {
                to.write_all_at(&bytes, offset)
                    .map_err(io_error("repair", self.file_path(index)))?;
                step("repair::after_copy");
            }
        }
        Ok(bad)
    }

    pub(super) fn replace(&self, index: usize, file: &Arc<File>) -> io::Result<()> {
        if let Some(damage) = &mut self.state.lock().damage {
            damage.moving = Some((index, file.clone()));
        }
        let new = file.metadata()?;
        rustix::fs::fchmod(file, Mode::from_raw_mode(new.mode() & 0o444))?;
        step("repair::before_sync");
        file.sync_all()?;
        let path = self.replacements().join(index.to_string());
        let (parent, name) = self.open_parent(index)?;
        match tree::metadata(&parent, name) {
            Ok(old) if old.ino() == new.ino() => return fs::remove_file(path),
            Ok(old) if old.is_dir() => {
                rustix::fs::renameat(&parent, name, CWD, self.quarantine_path(index)?)?
            }
            Ok(old) if old.is_file() && old.len() <= KEEP_REPLACED_BYTES => {
                let keep = |to| Ok(rustix::fs::linkat(&parent, name, CWD, to, AtFlags::empty())?);
                if let Err(error) = self.quarantine_path(index).and_then(keep) {
                    tracing::warn!(model = %self.model, name, %error, "cannot keep the damaged file in quarantine");
                }
            }
            _ => {}
        }
        step("repair::before_rename");
        rustix::fs::renameat(CWD, path, &parent, name)?;
        step("repair::after_rename");
        parent.sync_all()
    }

    /// Opens the directory of a file and returns the file's name. Recreates directories that were removed, or that
    /// were replaced by a link or a file.
    fn open_parent(&self, index: usize) -> io::Result<(File, &str)> {
        let mut components = self.manifest.files[index].path.split('/');
        let name = components.next_back().expect("a path is not empty");
        let mut dir = self.dir.try_clone()?;
        for component in components {
            if tree::metadata(&dir, component).is_ok_and(|meta| !meta.is_dir()) {
                rustix::fs::renameat(&dir, component, CWD, self.quarantine_path(index)?)?;
            }
            dir = tree::open_or_create_dir(&dir, component)?;
        }
        Ok((dir, name))
    }

    /// A free path in quarantine for what a file replaces. Only the latest version is kept.
    fn quarantine_path(&self, index: usize) -> io::Result<PathBuf> {
        let dir = self.plumbing.own.join(QUARANTINE).join(naming::key(&self.model));
        fs::create_dir_all(&dir)?;
        let path = dir.join(naming::component(&self.manifest.files[index].path));
        remove::tree(&path)?;
        Ok(path)
    }

    /// Frees the replacement files of a repair that did not finish. Blocking.
    pub(crate) fn abandon_repair(&self) {
        let _journal = self.journal.lock();
        let mut state = self.state.lock();
        let patched = state.damage.as_mut().map(|damage| {
            damage.moving = None;
            std::mem::take(&mut damage.patched)
        });
        for block in patched.unwrap_or_default() {
            self.unmark(&mut state, block);
        }
        drop(state);
        if let Err(error) = remove::tree(&self.replacements()) {
            tracing::warn!(model = %self.model, %error, "cannot remove an unfinished repair until the next start");
        }
        // After the removal, or a reader could reopen a replacement and the next repair would write to that deleted file.
        self.plumbing.files.close(self.id);
    }
}
