//! The renames that end a [commit](super::commit).
//!
//! A first copy is published by **one rename that never replaces anything**, after its directories are synced and its
//! record is written. A crash before the rename leaves complete staging and no final directory, and the next start
//! removes the record. A crash after it leaves the final directory and its record, which the next start loads as
//! published.
//!
//! Where the final directory exists, each staged file is renamed into it, so a reader sees the old file or the new one.
//! Other files, including those that an engine added, are not touched.

use super::{
    QUARANTINE,
    crash::{broken, step},
    durable::sync_dir,
    error::{PublishError, StoreError, io_error},
    local_copy::LocalCopy,
    naming,
    phase::{Phase, Published},
    reuse::Donors,
    trash, tree,
    version::{Stamp, Version},
};
use mooncake_proto::manifest::Seal;
use rustix::fs::{AtFlags, CWD, RenameFlags};
use std::{
    fs::{self, File},
    io,
    os::fd::AsFd,
    path::{Path, PathBuf},
    sync::Arc,
    time::SystemTime,
};

/// A replaced file up to this size is kept in quarantine, because it may have been edited on purpose.
const KEEP_REPLACED_BYTES: u64 = 16 << 20;

impl LocalCopy {
    /// Moves durable, verified file versions to their final paths. For a first copy, `versions` has all files, in
    /// order.
    pub(super) fn install(&self, seal: &Seal, versions: &[Arc<Version>]) -> Result<(), PublishError> {
        let mut journal = self.locks.journal();
        self.flush_locked(&mut journal)?;
        let (directory, is_repair) = (self.locks.directory(), self.is_published());
        self.check_seal(seal)?;
        if is_repair && !versions.iter().all(|version| version.is_whole()) {
            return Err(self.not_whole());
        }
        if let Some(version) = versions.iter().find(|version| version.is_doubted()) {
            return Err(self.disturbed(&self.file_path(version.index)).into());
        }
        if !broken("commit::skip_identity") {
            self.check_directory()?;
            versions
                .iter()
                .try_for_each(|version| self.check_untouched(version))?;
        }
        for version in versions {
            if version.is_merged {
                let path = self.final_path().join(&self.layout.files()[version.index].path);
                self.merge(version, is_repair)
                    .map_err(io_error("publish as", path))?;
            }
            if is_repair {
                self.promote(version);
            }
        }
        let (before, after) = (
            || step("publish::before_sync_tree_dir"),
            || step("publish::after_sync_tree_dir"),
        );
        tree::sync_directories(self.dir.handle(), self.manifest(), before, after)
            .map_err(|(what, path, e)| io_error(what, self.directory().join(path))(e))?;
        if is_repair {
            versions
                .iter()
                .for_each(|version| self.clear_damage(&directory, version.index));
            step("repair::before_record");
            self.try_save_record(&directory);
            step("repair::after_record");
            tracing::info!(model = %self.model(), path = %self.final_path().display(), files = versions.len(), "model repaired");
        } else {
            let read_at = *self.locks.state().reread_at.get_or_insert_with(SystemTime::now);
            self.write_record(*seal, |index| versions[index].stamp().mtime_ns, read_at)?;
            match self.dir.is_adopted() {
                false => self.rename_into_place()?,
                true => tracing::info!(model = %self.model(), "adopting a directory that had no record"),
            }
            step("publish::after_rename");
            *journal = None;
            versions.iter().for_each(|version| self.promote(version));
            let mut state = self.locks.state();
            (state.phase, state.donors) = (Phase::Published(Published::default()), Donors::default());
            drop(state);
            self.note_use();
            self.set_usage(Some(false), self.last_use(), false);
            tracing::info!(model = %self.model(), path = %self.final_path().display(), root = %seal.root, "model staged");
        }
        // The cached descriptors were opened for writing.
        self.context.descriptors.close_copy(self.id);
        self.bump();
        self.context.bump();
        Ok(())
    }

    /// Makes the renames durable and removes the staging. A failed sync undoes no rename: the next commit retries it.
    pub(super) fn finish_publishing(&self) -> Result<(), StoreError> {
        if self.layout.staging_path().exists() && self.damage().is_none() {
            self.sync_parents()?;
            self.remove_rest();
        }
        Ok(())
    }

    /// Moves one file from staging into the final directory. Only a repair replaces what is there.
    fn merge(&self, version: &Version, is_repair: bool) -> io::Result<()> {
        let (data, path) = (
            tree::open_dir(&self.layout.data_path())?,
            &self.layout.files()[version.index].path,
        );
        let (parent, name) = self.open_parent(version.index)?;
        if is_repair {
            self.keep_replaced(version.index, &parent, name)?;
            step("repair::before_rename");
            rustix::fs::renameat(data, path, &parent, name)?;
            step("repair::after_rename");
        } else {
            rename_new(data, Path::new(path), &parent, Path::new(name))?;
        }
        // Update the stamp only for the change that the rename caused. The next check finds any other difference.
        if let Some(stamp) =
            Stamp::of(&tree::metadata(&parent, name)?).filter(|now| now.is_renamed(version.stamp()))
        {
            version.restamp(stamp);
        }
        Ok(())
    }

    fn keep_replaced(&self, index: usize, parent: &File, name: &str) -> io::Result<()> {
        match tree::metadata(parent, name) {
            Ok(old) if old.is_dir() => rustix::fs::renameat(parent, name, CWD, self.quarantine_path(index)?)?,
            Ok(old) if old.is_file() && old.len() <= KEEP_REPLACED_BYTES => {
                let keep = |to| Ok(rustix::fs::linkat(parent, name, CWD, to, AtFlags::empty())?);
                if let Err(error) = self.quarantine_path(index).and_then(keep) {
                    tracing::warn!(model = %self.model(), name, %error, "cannot keep the damaged file in quarantine");
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Opens the directory of a file and returns the file's name. Recreates directories that were removed, or that
    /// were replaced by a link or a file.
    fn open_parent(&self, index: usize) -> io::Result<(File, &str)> {
        let mut components = self.layout.files()[index].path.split('/');
        let name = components.next_back().expect("a path is not empty");
        let mut dir = self.dir.handle().try_clone()?;
        for component in components {
            if tree::metadata(&dir, component).is_ok_and(|meta| !meta.is_dir()) {
                rustix::fs::renameat(&dir, component, CWD, self.quarantine_path(index)?)?;
            }
            dir = tree::open_or_create_dir(&dir, component)?;
        }
        Ok((dir, name))
    }

    /// Clears and returns the quarantine path for whatever file `index` replaces. Only the latest such entry is kept.
    fn quarantine_path(&self, index: usize) -> io::Result<PathBuf> {
        let dir = self.context.own.join(QUARANTINE).join(naming::key(self.model()));
        fs::create_dir_all(&dir)?;
        let path = dir.join(naming::component(&self.layout.files()[index].path));
        trash::remove_tree(&path)?;
        Ok(path)
    }

    fn rename_into_place(&self) -> Result<(), StoreError> {
        let root = &self.context.config.root;
        let below = self
            .final_path()
            .strip_prefix(root)
            .expect("the final folder is below the root");
        let parent = below.parent().expect("four components");
        let _parents = self.context.parents.lock();
        tree::create_parents(root, parent).map_err(|(path, e)| io_error("create", path)(e))?;

        let data = self.layout.data_path();
        step("publish::before_rename");
        rename_new(CWD, &data, CWD, self.final_path()).map_err(|e| match e.kind() {
            io::ErrorKind::AlreadyExists
            | io::ErrorKind::DirectoryNotEmpty
            | io::ErrorKind::NotADirectory => StoreError::FinalFolderExists {
                path: self.final_path().to_owned(),
            },
            _ => io_error("publish as", self.final_path())(e),
        })
    }

    /// Makes the rename durable on both sides.
    fn sync_parents(&self) -> Result<(), StoreError> {
        step("publish::before_sync_final_parent");
        sync_dir(self.final_path().parent().expect("four components"))?;
        step("publish::after_sync_final_parent");
        step("publish::before_sync_staging");
        sync_dir(self.layout.staging_path())?;
        step("publish::after_sync_staging");
        Ok(())
    }

    /// Removes the staging directory with its record and journal.
    fn remove_rest(&self) {
        step("publish::before_remove_staging");
        if let Err(e) = fs::remove_dir_all(self.layout.staging_path()) {
            tracing::warn!(
                path = %self.layout.staging_path().display(), error = %e,
                "cannot remove leftover staging; retrying at the next start"
            );
        }
        step("publish::after_remove_staging");
    }
}

/// Renames without replacing an existing entry.
fn rename_new(from_dir: impl AsFd, from: &Path, to_dir: impl AsFd, to: &Path) -> io::Result<()> {
    use rustix::io::Errno;
    match rustix::fs::renameat_with(&from_dir, from, &to_dir, to, RenameFlags::NOREPLACE) {
        // The filesystem does not support `NOREPLACE`. The name was free a moment ago, and a plain rename of a
        // directory can replace only an empty directory.
        Err(Errno::INVAL | Errno::NOSYS | Errno::OPNOTSUPP) => {
            Ok(rustix::fs::renameat(from_dir, from, to_dir, to)?)
        }
        other => Ok(other?),
    }
}
