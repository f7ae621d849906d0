//! Whether a published model is in use, and when it last was. Eviction depends on both.

use super::{Artifact, tree};
use std::{
    fs::{self, File, FileTimes},
    io,
    os::fd::AsRawFd,
    time::SystemTime,
};

/// Linux's `fcntl` command that chooses the signal for a broken lease. The libc crate lacks it for glibc.
const F_SETSIG: libc::c_int = 10;

impl Artifact {
    /// Records a use as the directory's access time. Best effort.
    pub(crate) fn note_use(&self) {
        let _ = self
            .dir
            .set_times(FileTimes::new().set_accessed(SystemTime::now()));
    }

    /// The latest access time of the directory and the model's files.
    pub(crate) fn last_use(&self) -> Option<SystemTime> {
        let files = self
            .manifest
            .files
            .iter()
            .map(|file| tree::metadata(&self.dir, &file.path));
        files
            .chain([self.dir.metadata()])
            .filter_map(|meta| meta.ok()?.accessed().ok())
            .max()
    }

    /// Locks the directory if no process has a lock on it (a lease) or has one of the model's files open or mapped.
    /// If the filesystem cannot tell, the model counts as in use.
    pub(crate) fn lock_if_unused(&self) -> Option<File> {
        let dir = tree::open(&self.dir, ".", false).ok()?;
        dir.try_lock().ok()?;
        self.plumbing.files.close(self.id);
        let in_use = self
            .manifest
            .files
            .iter()
            .any(|file| match tree::open(&self.dir, &file.path, false) {
                Ok(file) => is_open_elsewhere(&file),
                Err(error) => error.kind() != io::ErrorKind::NotFound,
            });
        (!in_use && !self.is_mapped_through_overlay()).then_some(dir)
    }

    /// On overlayfs a mapping refers to the underlying file, which a file lease does not see.
    fn is_mapped_through_overlay(&self) -> bool {
        if !rustix::fs::fstatfs(&self.dir).is_ok_and(|fs| fs.f_type == libc::OVERLAYFS_SUPER_MAGIC) {
            return false;
        }
        let (Ok(path), Ok(processes)) = (self.final_path.canonicalize(), fs::read_dir("/proc")) else {
            return true;
        };
        let prefix = format!("{}/", path.display());
        let mut maps = processes
            .flatten()
            .filter_map(|process| fs::read(process.path().join("maps")).ok());
        maps.any(|maps| String::from_utf8_lossy(&maps).contains(&prefix))
    }
}

/// The kernel grants a write lease only on a file that nobody else has open or mapped. Unlike a scan of `/proc`, this
/// sees other users and containers. The lease ends when `file` is closed.
fn is_open_elsewhere(file: &File) -> bool {
    let fd = file.as_raw_fd();
    // SAFETY: the descriptor is open and both commands take an integer. An open during the lease signals this
    // process: SIGURG is ignored by default, whereas SIGIO would terminate it.
    unsafe {
        libc::fcntl(fd, F_SETSIG, libc::SIGURG) != 0 || libc::fcntl(fd, libc::F_SETLEASE, libc::F_WRLCK) != 0
    }
}
