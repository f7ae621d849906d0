//! Whether a published model is in use, and when it last was. Eviction and pruning depend on both.
//!
//! The node's own reads (checks, local copies, probes) are not a use: they leave access times alone, and never have a
//! file open while a probe runs.

use super::{LocalCopy, Store, StoreError, naming, tree, version::Version};
use mooncake_model_files::lease::{Exclusion, Leases};
use mooncake_proto::{ids::ModelRef, manifest::ManifestFile, pb::session as pb};
use rustix::fs::OFlags;
use std::{
    cmp::Reverse,
    fs::File,
    io,
    os::fd::AsRawFd,
    path::PathBuf,
    time::{Duration, Instant, SystemTime},
};

/// How long a probe waits for the directory lock that the previous probe returned, and how often it retries.
const OWN_LOCK_TIMEOUT: Duration = Duration::from_secs(1);
const OWN_LOCK_POLL: Duration = Duration::from_millis(5);
/// Linux's `fcntl` command that chooses the signal for a broken lease. The libc crate lacks it for glibc.
const F_SETSIG: libc::c_int = 10;
/// The number of files that are probed in one batch. The node's own reads of the copy wait during a batch.
const FILES_PER_PROBE: usize = 256;

/// Which files a sample of a copy's use looks at.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Sampled {
    AllFiles,
    /// The largest files, at most [`FILES_PER_PROBE`], so that an idle node's work does not grow with its file count.
    LargestFiles,
}

/// Why a probe could not confirm that a copy is unused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Busy {
    InUse,
    /// The filesystem does not show whether a file is open.
    Unknown,
}

#[derive(Debug, Default)]
pub(super) struct Probe {
    /// The last probe returned the directory lock, and its caller may still hold it.
    lock_handed_out: bool,
}

impl Store {
    /// Blocks new [leases](Leases) on the model, or returns the reason why it cannot be removed now. Blocking.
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

    /// Sets the directory of links to this copy's files. A lock on that directory also counts as a lease on the copy.
    pub(crate) fn set_commit_dir(&self, path: PathBuf) {
        self.if_published(|copy| copy.commit_dir = Some(path));
    }

    /// Records a use as the directory's access time. Best effort.
    pub(crate) fn note_use(&self) {
        self.dir.note_use();
    }

    /// The latest access time of the directory and the model's files.
    pub(crate) fn last_use(&self) -> Option<SystemTime> {
        self.dir.last_use(self.layout.files())
    }

    /// Locks the directory unless it is leased, by a lock or a link, or a process has one of its files open or mapped.
    /// If the filesystem cannot tell, the model counts as in use.
    pub(crate) fn lock_if_unused(&self) -> Option<File> {
        let mut probe = self.locks.probe();
        let dir = self.lock_unless_leased(&mut probe)?;
        self.probe_files(self.layout.files()).ok()?;
        probe.lock_handed_out = !self.dir.is_mapped_through_overlay();
        probe.lock_handed_out.then_some(dir)
    }

    /// Finds out whether the copy is in use and when it last was, for [`Self::usage`]. Blocking.
    pub(crate) fn sample_usage(&self, sampled: Sampled, is_linked: bool) {
        let mut files = Vec::from_iter(self.layout.files());
        if matches!(sampled, Sampled::LargestFiles) && files.len() > FILES_PER_PROBE {
            files.select_nth_unstable_by_key(FILES_PER_PROBE, |file| Reverse(file.size_bytes));
            files.truncate(FILES_PER_PROBE);
        }
        let probe_all = || {
            self.lock_unless_leased(&mut self.locks.probe())
                .ok_or(Busy::InUse)?;
            for files in files.chunks(FILES_PER_PROBE) {
                let _probe = self.locks.probe();
                self.probe_files(files.iter().copied())?;
            }
            match self.dir.is_mapped_through_overlay() {
                true => Err(Busy::InUse),
                false => Ok(()),
            }
        };
        let in_use = match probe_all() {
            Ok(()) => Some(false),
            Err(Busy::InUse) => Some(true),
            Err(Busy::Unknown) => None,
        };
        if in_use == Some(true) {
            self.note_use();
        }
        self.set_usage(in_use, self.dir.last_use(files), is_linked);
    }

    /// The latest sample, which the inventory reports.
    pub(crate) fn usage(&self) -> Option<pb::Usage> {
        self.if_published(|copy| copy.usage).flatten()
    }

    pub(super) fn set_usage(&self, in_use: Option<bool>, last_use: Option<SystemTime>, is_linked: bool) {
        let since_epoch = last_use.and_then(|time| time.duration_since(SystemTime::UNIX_EPOCH).ok());
        // Never go back in time, because an earlier sample may have examined more files.
        let known_ms = self.usage().map_or(0, |usage| usage.last_use_ms);
        let last_use_ms = known_ms.max(since_epoch.unwrap_or_default().as_millis() as u64);
        let usage = Some(pb::Usage {
            in_use,
            // Report no time while the copy is in use, so that continued use causes no further reports.
            last_use_ms: if in_use == Some(true) { 0 } else { last_use_ms },
            is_linked,
        });
        if self.if_published(|copy| std::mem::replace(&mut copy.usage, usage) != usage) == Some(true) {
            self.context.bump();
        }
    }

    fn lock_unless_leased(&self, probe: &mut Probe) -> Option<File> {
        let leases = Leases::of(self.context.own.parent()?);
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
        Some(dir)
    }

    /// Fails if a process has one of these files open. The caller holds the probe lock.
    fn probe_files<'a>(&self, files: impl IntoIterator<Item = &'a ManifestFile>) -> Result<(), Busy> {
        self.context.descriptors.close_copy(self.id);
        files
            .into_iter()
            .try_for_each(|file| match tree::open(self.dir.handle(), &file.path, false) {
                Ok(file) => check_closed(&file),
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
                Err(_) => Err(Busy::Unknown),
            })
    }
}

/// The kernel grants a write lease only on a file that nobody else has open or mapped. Unlike a scan of `/proc`, this
/// sees other users and containers. The lease ends when `file` is closed.
fn check_closed(file: &File) -> Result<(), Busy> {
    let fd = file.as_raw_fd();
    // SAFETY: `fd` belongs to the borrowed `file`, so it stays open, and both commands take an integer, not a pointer.
    // An open during the lease signals this process: SIGURG is ignored by default, whereas SIGIO would terminate it.
    let is_leased = unsafe {
        libc::fcntl(fd, F_SETSIG, libc::SIGURG) == 0 && libc::fcntl(fd, libc::F_SETLEASE, libc::F_WRLCK) == 0
    };
    if is_leased {
        return Ok(());
    }
    // NFS also refuses with EAGAIN whenever the server has not delegated the file.
    let is_nfs = || rustix::fs::fstatfs(file).is_ok_and(|fs| fs.f_type == rustix::fs::NFS_SUPER_MAGIC);
    match io::Error::last_os_error().kind() == io::ErrorKind::WouldBlock && !is_nfs() {
        true => Err(Busy::InUse),
        false => Err(Busy::Unknown),
    }
}
