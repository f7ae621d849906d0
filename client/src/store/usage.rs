//! Whether a published model is in use, and when it last was. Eviction depends on both.
//!
//! The node's own reads (checks, local copies, probes) are not a use: they leave access times alone, and never have a
//! file open while a probe runs.

use super::{LocalCopy, Store, StoreError, naming, tree, version::Version};
use mooncake_model_files::lease::{Exclusion, Leases};
use mooncake_proto::{ids::ModelRef, manifest::ManifestFile};
use rustix::fs::OFlags;
use std::{
    fs::File,
    io,
    ops::Range,
    os::fd::AsRawFd,
    path::PathBuf,
    time::{Duration, Instant, SystemTime},
};

/// How long a probe waits for the lock that the previous one handed out, and how often it retries.
const OWN_LOCK_TIMEOUT: Duration = Duration::from_secs(1);
const OWN_LOCK_POLL: Duration = Duration::from_millis(5);
/// Linux's `fcntl` command that chooses the signal for a broken lease. The libc crate lacks it for glibc.
const F_SETSIG: libc::c_int = 10;

#[derive(Debug, Default)]
pub(super) struct Probe {
    /// The last probe returned the directory lock, and its caller may still hold it.
    lock_handed_out: bool,
}

impl Store {
    /// Keeps new [leases](Leases) off the model, or says why it cannot be removed now. Blocking.
    pub(crate) fn exclude_leases(&self, model: &ModelRef) -> Result<Exclusion, String> {
        let (leases, path) = (Leases::of(self.root()), naming::final_path(model));
        let exclusion = leases
            .exclude(&path)
            .map_err(|_| "a lease on it is being taken")?;
        match leases.holder(&path) {
            Ok(None) => Ok(exclusion),
            Ok(Some(id)) => Err(format!(
                "it is mounted, under the lease {id}. It is deleted when that ends"
            )),
            Err(error) => Err(format!("cannot read .mooncake/leases: {error}")),
        }
    }
}

impl LocalCopy {
    /// Runs `read` on a file without it counting as a use. `None`: the file is gone or unreadable.
    /// `read` delays probes and keeps a deleted file's space allocated, so it must not sleep.
    pub(super) fn with_own_file<T>(
        &self,
        version: &Version,
        read: impl FnOnce(&File) -> io::Result<T>,
    ) -> Result<Option<T>, StoreError> {
        let _no_probe = self.locks.exclude_probes();
        let result = self.dir.open_version(version, false).and_then(|file| {
            // Fails only on another user's file, which cannot be leased either and so always counts as in use.
            let _ = rustix::fs::fcntl_setfl(&file, OFlags::NOATIME);
            read(&file)
        });
        self.tolerate_damage(version.index, result)
    }

    /// Names a directory of links to this copy's files. Locking that directory leases the copy.
    pub(crate) fn set_commit_dir(&self, path: PathBuf) {
        self.if_published(|copy| copy.commit_dir = Some(path));
    }

    /// Records a use as the directory's access time. Best effort.
    pub(crate) fn note_use(&self) {
        self.dir.note_use();
    }

    /// The latest access time of the directory and the model's files.
    pub(crate) fn last_use(&self) -> Option<SystemTime> {
        self.dir.last_use()
    }

    /// Locks the directory unless it is leased, by a lock or a link, or a process has one of its files open or mapped.
    /// If the filesystem cannot tell, the model counts as in use.
    pub(crate) fn lock_if_unused(&self) -> Option<File> {
        let mut probe = self.locks.probe();
        let lock = self.run_probe(&mut probe, self.layout.files());
        probe.lock_handed_out = lock.is_some();
        lock
    }

    /// Records a use if the directory is leased or one of these files is open.
    pub(crate) fn sample_use(&self, files: Range<usize>) {
        let mut probe = self.locks.probe();
        if self.run_probe(&mut probe, &self.layout.files()[files]).is_none() {
            self.note_use();
        }
    }

    fn run_probe(&self, probe: &mut Probe, files: &[ManifestFile]) -> Option<File> {
        let leases = Leases::of(self.plumbing.own.parent()?);
        if leases.holder(&naming::final_path(self.model())).ok()?.is_some() {
            return None;
        }
        let commit_dir = self.if_published(|copy| copy.commit_dir.clone()).flatten();
        if let Some(dir) = commit_dir.and_then(|path| File::open(path).ok()) {
            dir.try_lock().ok()?;
        }
        let dir = tree::open(self.dir.handle(), ".", false).ok()?;
        let (maybe_ours, start) = (std::mem::take(&mut probe.lock_handed_out), Instant::now());
        while dir.try_lock().is_err() {
            if !maybe_ours || start.elapsed() > OWN_LOCK_TIMEOUT {
                return None;
            }
            std::thread::sleep(OWN_LOCK_POLL);
        }
        self.plumbing.descriptors.close_artifact(self.id);
        let in_use = files
            .iter()
            .any(|file| match tree::open(self.dir.handle(), &file.path, false) {
                Ok(file) => is_open_elsewhere(&file),
                Err(error) => error.kind() != io::ErrorKind::NotFound,
            });
        (!in_use && !self.dir.is_mapped_through_overlay()).then_some(dir)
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
