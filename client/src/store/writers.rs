//! Detects other programs' writes to a file that this node is writing too. Timestamps cannot show who wrote.
//!
//! inotify does not name the writer either, but it can ignore descriptors whose name has been unlinked. So the node
//! writes through such a descriptor, and every event comes from another program. Any failure here only costs a reread.

use super::tree;
use rustix::fs::{
    AtFlags, CWD,
    inotify::{self, CreateFlags, WatchFlags},
};
use std::{
    fs::File,
    io,
    os::fd::{AsRawFd, OwnedFd},
    sync::Arc,
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The maximum number of inotify watches. All of a user's programs may share as few as 8,192.
const MAX_WATCHES: usize = 2048;

/// The inotify instance of one store.
#[derive(Debug)]
pub(super) struct WriteWatches {
    inotify: Option<Arc<OwnedFd>>,
    slots: Arc<Semaphore>,
}

/// A one-shot watch on one file. The kernel removes it at its first event, so no event queue has to be read.
#[derive(Debug)]
pub(super) struct WriteWatch {
    inotify: Arc<OwnedFd>,
    id: Option<i32>,
    _slot: OwnedSemaphorePermit,
}

fn path_of(file: &File) -> String {
    format!("/proc/self/fd/{}", file.as_raw_fd())
}

impl WriteWatches {
    pub(super) fn new() -> Self {
        let inotify = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).inspect_err(|error| {
            tracing::warn!(%error, "cannot use inotify, so new files are read once more. Check fs.inotify.max_user_instances");
        });
        Self {
            inotify: inotify.ok().map(Arc::new),
            slots: Arc::new(Semaphore::new(MAX_WATCHES)),
        }
    }

    pub(super) fn start(&self, file: &File) -> Option<WriteWatch> {
        let (inotify, _slot) = (
            self.inotify.clone()?,
            self.slots.clone().try_acquire_owned().ok()?,
        );
        // A write through a mapping shows only when the file is closed.
        let events = WatchFlags::MODIFY | WatchFlags::CLOSE_WRITE;
        let flags = WatchFlags::ONESHOT | WatchFlags::EXCL_UNLINK | WatchFlags::MASK_CREATE;
        let id = Some(inotify::add_watch(&inotify, path_of(file), events | flags).ok()?);
        Some(WriteWatch { inotify, id, _slot })
    }
}

impl WriteWatch {
    /// Ends the watch, and returns whether no other program has written to the file since the watch started.
    pub(super) fn end(&mut self) -> bool {
        self.id.take().is_some_and(|id| {
            let was_there = inotify::remove_watch(&self.inotify, id).is_ok();
            // Frees the kernel's memory for events.
            let _ = rustix::io::read(&self.inotify, &mut [0; 1024]);
            was_there
        })
    }
}

impl Drop for WriteWatch {
    fn drop(&mut self) {
        self.end();
    }
}

/// Opens `file` for writes that its watch ignores. It briefly has the second name `name` in `dir`.
pub(super) fn open_unwatched(file: &File, dir: &File, name: &str) -> io::Result<File> {
    let unlink = || rustix::fs::unlinkat(dir, name, AtFlags::empty());
    // A crash may have left the second name behind.
    let _ = unlink();
    rustix::fs::linkat(CWD, path_of(file), dir, name, AtFlags::SYMLINK_FOLLOW)?;
    let opened = tree::open(dir, name, true);
    unlink()?;
    opened
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{fs, os::unix::fs::FileExt};

    #[test]
    fn write_watch_detects_outside_writes_and_ignores_the_nodes_own() {
        for is_disturbed in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("file");
            let other = File::create(&path).unwrap();
            let mut watch = WriteWatches::new().start(&other).unwrap();
            for _ in 0..2 {
                let own = open_unwatched(&other, &File::open(&dir).unwrap(), "second").unwrap();
                own.write_all_at(b"own", 0).unwrap();
            }
            assert_eq!(fs::read(path).unwrap(), b"own");
            if is_disturbed {
                other.write_all_at(b"x", 0).unwrap();
            }
            assert_eq!(watch.end(), !is_disturbed);
            assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
        }
    }
}
