//! The open directory that holds a local copy's files.

use super::{
    adopt::Survey,
    fault::Fault,
    layout::Layout,
    tree,
    version::{Stamp, Version},
};
use mooncake_proto::manifest::Manifest;
use std::{
    collections::HashSet,
    fs::{self, File, FileTimes},
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::SystemTime,
};

/// The directory that is at the final path, or that a commit will rename to it. The handle stays valid across the rename.
/// Needs no lock.
#[derive(Debug)]
pub(super) struct DataDir {
    layout: Arc<Layout>,
    handle: File,
    adoption: Option<Adoption>,
}

/// The extra data of a directory that was found at the final path, without a record.
#[derive(Debug)]
struct Adoption {
    survey: Survey,
    /// The files that the directory lacks.
    missing: Manifest,
    /// The data directory in staging, which holds those files.
    data: File,
}

impl DataDir {
    pub(super) fn new(layout: Arc<Layout>, handle: File) -> Self {
        Self {
            layout,
            handle,
            adoption: None,
        }
    }

    /// [Adopts](super::adopt) the directory at the final path. Its missing files are staged in `data`.
    pub(super) fn adopted(layout: Arc<Layout>, handle: File, survey: Survey, data: File) -> Self {
        let mut missing = Manifest::clone(layout.manifest());
        let mut indexes = 0..;
        missing
            .files
            .retain(|_| indexes.next().is_some_and(|index| !survey.has_file(index)));
        Self {
            layout,
            handle,
            adoption: Some(Adoption {
                survey,
                missing,
                data,
            }),
        }
    }

    pub(super) fn layout(&self) -> &Arc<Layout> {
        &self.layout
    }

    pub(super) fn handle(&self) -> &File {
        &self.handle
    }

    /// What the directory held when it was adopted. `None` if this store created it.
    pub(super) fn survey(&self) -> Option<&Survey> {
        self.adoption.as_ref().map(|adoption| &adoption.survey)
    }

    pub(super) fn is_adopted(&self) -> bool {
        self.adoption.is_some()
    }

    /// Whether the directory was adopted, and already had this file.
    pub(super) fn had_file(&self, index: usize) -> bool {
        self.survey().is_some_and(|survey| survey.has_file(index))
    }

    /// The data directory in staging, and the files that belong there.
    pub(super) fn staging_tree(&self) -> (&File, &Manifest) {
        match &self.adoption {
            Some(adoption) => (&adoption.data, &adoption.missing),
            None => (&self.handle, self.layout.manifest()),
        }
    }

    /// Finds an entry of an adopted directory that is neither a directory nor one of the model's files. Blocking.
    pub(super) fn foreign_file(&self) -> Option<PathBuf> {
        self.adoption.as_ref()?;
        let root = self.layout.final_path();
        let own = HashSet::<_>::from_iter(self.layout.files().iter().map(|file| Path::new(&file.path)));
        walkdir::WalkDir::new(root).into_iter().find_map(|entry| {
            let path = match &entry {
                Ok(entry) if entry.file_type().is_dir() => return None,
                Ok(entry) => entry.path(),
                Err(error) => error.path().unwrap_or(root),
            };
            let path = path.strip_prefix(root).unwrap_or(path);
            (!own.contains(path)).then(|| path.to_owned())
        })
    }

    /// Fails unless this directory is still at `path`.
    pub(super) fn check_at(&self, path: &Path) -> Result<(), Fault> {
        let at = |e| Fault::of(path, e);
        let there = tree::open_dir(path).and_then(|d| d.metadata()).map_err(at)?;
        let ours = self.handle.metadata().map_err(at)?;
        if (there.dev(), there.ino()) != (ours.dev(), ours.ino()) {
            let why = format!("{}: it was replaced by another directory", path.display());
            return Err(Fault::Wrong(why));
        }
        Ok(())
    }

    /// Opens the inode of a version, wherever it is now. Fails with `NotFound` if another file has replaced it.
    pub(super) fn open_version(&self, version: &Version, write: bool) -> io::Result<File> {
        let open = |dir: &File| {
            let file = tree::open(dir, &self.layout.files()[version.index].path, write)?;
            match Stamp::of_open(&file)?.identity == version.identity {
                true => Ok(file),
                false => Err(io::Error::new(
                    io::ErrorKind::NotFound,
                    "another file has taken its place",
                )),
            }
        };
        // Files move from staging to the final directory, so searching in that order finds one during its move.
        let in_staging = || open(&tree::open_dir(&self.layout.data_path())?);
        match version.is_merged.then(in_staging) {
            Some(Err(error)) if !write && error.kind() == io::ErrorKind::NotFound => open(&self.handle),
            Some(result) => result,
            None => open(&self.handle),
        }
    }

    /// Records a use as the directory's access time. Best effort.
    pub(super) fn note_use(&self) {
        let _ = self
            .handle
            .set_times(FileTimes::new().set_accessed(SystemTime::now()));
    }

    /// The latest access time of the directory and these files.
    pub(super) fn last_use<'a>(
        &self,
        files: impl IntoIterator<Item = &'a mooncake_proto::manifest::ManifestFile>,
    ) -> Option<SystemTime> {
        files
            .into_iter()
            .map(|file| tree::metadata(&self.handle, &file.path))
            .chain([self.handle.metadata()])
            .filter_map(|meta| meta.ok()?.accessed().ok())
            .max()
    }

    /// Whether a process maps one of the published files through overlayfs. Such a mapping refers to the underlying file,
    /// so a file lease does not see it.
    pub(super) fn is_mapped_through_overlay(&self) -> bool {
        if !rustix::fs::fstatfs(&self.handle).is_ok_and(|fs| fs.f_type == libc::OVERLAYFS_SUPER_MAGIC) {
            return false;
        }
        let (Ok(path), Ok(processes)) = (self.layout.final_path().canonicalize(), fs::read_dir("/proc"))
        else {
            return true;
        };
        let prefix = format!("{}/", path.display());
        let mut maps = processes
            .flatten()
            .filter_map(|process| fs::read(process.path().join("maps")).ok());
        maps.any(|maps| String::from_utf8_lossy(&maps).contains(&prefix))
    }
}
