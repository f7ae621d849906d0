//! Makes many files durable in about the time of one sync.

use super::{
    descriptors::Access,
    error::{StoreError, io_error},
    local_copy::LocalCopy,
    version::Version,
};
use std::{
    fs::File,
    io,
    sync::{Arc, LazyLock},
    thread,
};

/// The number of concurrent syncs. The filesystem merges them into few journal commits and cache flushes.
const SYNC_THREADS: usize = 32;
/// Above this many files, one `syncfs` is cheaper, even though it also waits for other programs' writes.
const SYNCFS_FILES: usize = 256;

/// `syncfs` reports write-back errors since Linux 5.8.
static SYNCFS_REPORTS_ERRORS: LazyLock<bool> = LazyLock::new(|| {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    release
        .split('.')
        .map_while(|part| part.parse::<u32>().ok())
        .ge([5, 8])
});

impl LocalCopy {
    /// Has the effect of calling `sync` on each of these files.
    pub(super) fn sync_files(
        &self,
        files: &[Arc<Version>],
        sync: fn(&File) -> io::Result<()>,
    ) -> Result<(), StoreError> {
        if files.len() > SYNCFS_FILES && self.can_syncfs() {
            return rustix::fs::syncfs(self.dir.handle())
                .map_err(|error| io_error("sync", self.directory())(error.into()));
        }
        let sync_all = |files: &[Arc<Version>]| {
            files.iter().try_for_each(|version| {
                // Prefer the cached descriptor, because the one that wrote the data reports write-back errors most
                // reliably.
                let open = || self.dir.open_version(version, false).map(Into::into);
                let file = self
                    .context
                    .descriptors
                    .get(version.id, Access::Read)
                    .map_or_else(open, Ok);
                file.and_then(|file| sync(&file))
                    .map_err(|error| io_error("sync", self.file_path(version.index))(error))
            })
        };
        let mut shares = files.chunks(files.len().div_ceil(SYNC_THREADS).max(1));
        let own = shares.next().unwrap_or_default();
        thread::scope(|scope| {
            let spawn = |share| {
                (
                    share,
                    thread::Builder::new().spawn_scoped(scope, move || sync_all(share)),
                )
            };
            let threads: Vec<_> = shares.map(spawn).collect();
            sync_all(own)?;
            threads.into_iter().try_for_each(|(share, thread)| match thread {
                Ok(thread) => thread
                    .join()
                    .unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
                Err(_) => sync_all(share),
            })
        })
    }

    /// Whether `syncfs` is reliable here. On FUSE and network filesystems, it may return before the data is durable.
    fn can_syncfs(&self) -> bool {
        let local = [
            libc::EXT4_SUPER_MAGIC,
            libc::XFS_SUPER_MAGIC,
            libc::BTRFS_SUPER_MAGIC,
            libc::TMPFS_MAGIC,
        ];
        *SYNCFS_REPORTS_ERRORS
            && rustix::fs::fstatfs(self.dir.handle()).is_ok_and(|fs| local.contains(&fs.f_type))
    }
}
