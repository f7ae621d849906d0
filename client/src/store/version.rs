//! One inode of one of a model's files, and what is known about its bytes.
//!
//! Verification results belong to a [`Version`], never to a path or a block number. A file that is replaced gets a new
//! version with no verified block, and a thread that still holds the old version cannot affect the new one. A version's
//! descriptors close when its last holder drops it.

use super::{
    descriptors::Descriptors,
    records::DirectoryIdentity,
    writers::{self, WriteWatch, WriteWatches},
};
use crate::bits::Bits;
use parking_lot::{Mutex, RwLock};
use std::{
    fs::{File, Metadata},
    io,
    ops::Range,
    os::unix::fs::{FileExt, MetadataExt},
    path::Path,
    sync::{Arc, OnceLock, atomic::AtomicU32},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

/// The coarsest timestamp resolution of any filesystem.
const COARSE_TICK: Duration = Duration::from_secs(2);

/// The metadata of a regular file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Stamp {
    pub(super) identity: DirectoryIdentity,
    pub(super) size_bytes: u64,
    /// The modification time, in nanoseconds since the Unix epoch.
    pub(super) mtime_ns: i64,
    ctime: (i64, i64),
    pub(super) links: u64,
}

impl Stamp {
    /// `None` for anything but a regular file.
    pub(super) fn of(meta: &Metadata) -> Option<Self> {
        meta.is_file().then(|| Self {
            identity: DirectoryIdentity::of(meta),
            size_bytes: meta.len(),
            mtime_ns: (meta.mtime().saturating_mul(1_000_000_000)).saturating_add(meta.mtime_nsec()),
            ctime: (meta.ctime(), meta.ctime_nsec()),
            links: meta.nlink(),
        })
    }

    pub(super) fn of_open(file: &File) -> io::Result<Self> {
        Self::of(&file.metadata()?).ok_or_else(|| io::Error::other("it is not a regular file"))
    }

    /// Whether the file is unchanged since `known`. A new change time is accepted if the link count changed too,
    /// because adding or removing a hard link, as the hub cache does, also sets it.
    pub(super) fn follows(self, known: Self) -> bool {
        self.is_renamed(known) && (self.ctime == known.ctime || self.links != known.links)
    }

    /// The modification time, if the filesystem seems to keep only whole seconds.
    fn coarse_mtime(self) -> Option<SystemTime> {
        let since_epoch = Duration::from_nanos(self.mtime_ns.try_into().ok()?);
        (since_epoch.subsec_nanos() == 0 && self.ctime.1 == 0).then(|| UNIX_EPOCH + since_epoch)
    }

    /// Whether a write at `now` could leave the stamp unchanged, because the filesystem's timestamps are coarse.
    fn is_racy(self, now: SystemTime) -> bool {
        self.coarse_mtime()
            .is_some_and(|mtime| (mtime..mtime + COARSE_TICK).contains(&now))
    }

    /// Whether this stamp differs from `known` only in what a rename or `chmod` would change.
    pub(super) fn is_renamed(self, known: Self) -> bool {
        (self.identity, self.size_bytes, self.mtime_ns) == (known.identity, known.size_bytes, known.mtime_ns)
    }
}

#[derive(Debug)]
pub(super) struct Version {
    pub(super) id: u64,
    /// The file's index in the manifest.
    pub(super) index: usize,
    pub(super) identity: DirectoryIdentity,
    /// Whether the file was staged for a final directory that already exists, and so is renamed into it individually.
    pub(super) is_merged: bool,
    pub(super) blocks: Range<u32>,
    /// For [`PublishedFile`](super::PublishedFile): the CRC of each piece that has been verified, or else 0.
    pub(super) crcs: OnceLock<Box<[AtomicU32]>>,
    /// The verified blocks. Changes only under the copy's state lock. A leaf lock.
    verified: Mutex<Bits>,
    /// The last known metadata. This lock is held across an `fstat`, so it is never taken under the state lock.
    watch: Mutex<Watch>,
    /// The watch for other writers. Direct writes take this lock shared, and buffered writes exclusively. Taken before
    /// `watch`.
    writing: RwLock<Option<WriteWatch>>,
    descriptors: Arc<Descriptors>,
}

#[derive(Debug)]
struct Watch {
    /// The file's metadata after this node last wrote or examined it.
    stamp: Stamp,
    /// The stamp was taken while a write could still go unnoticed.
    is_racy: bool,
    writers: u32,
    /// For a file in staging: whether its verified blocks must be read again before it is published.
    is_doubted: bool,
}

impl Watch {
    /// Stores a new stamp, and returns whether the file may have changed. A racy stamp may have hidden a write, so the
    /// first stamp after it that is not racy also counts as a change.
    fn restamp(&mut self, stamp: Stamp, now: SystemTime) -> bool {
        let (known, was_racy) = (self.stamp, self.is_racy);
        (self.stamp, self.is_racy) = (stamp, stamp.is_racy(now));
        !stamp.follows(known) || (was_racy && !self.is_racy)
    }
}

impl Version {
    pub(super) fn new(
        descriptors: &Arc<Descriptors>,
        index: usize,
        blocks: Range<u32>,
        stamp: Stamp,
        is_merged: bool,
    ) -> Arc<Self> {
        Arc::new(Self {
            id: match super::crash::broken("version::reuse_descriptors") && is_merged {
                true => u64::MAX - index as u64,
                false => descriptors.next_id(),
            },
            crcs: OnceLock::new(),
            index,
            identity: stamp.identity,
            is_merged,
            verified: Mutex::new(Bits::new(blocks.len() as u32)),
            blocks,
            watch: Mutex::new(Watch {
                stamp,
                is_racy: stamp.is_racy(SystemTime::now()),
                writers: 0,
                is_doubted: false,
            }),
            writing: RwLock::default(),
            descriptors: descriptors.clone(),
        })
    }

    pub(super) fn has(&self, block: u32) -> bool {
        self.verified.lock().get(block - self.blocks.start)
    }

    pub(super) fn is_whole(&self) -> bool {
        self.verified.lock().ones() as usize == self.blocks.len()
    }

    /// Marks a block as verified or not. Only [`State::set_verified`](super::state::State::set_verified) may call this.
    pub(super) fn set(&self, block: u32, is_verified: bool) {
        self.verified
            .lock()
            .assign(block - self.blocks.start, is_verified);
    }

    pub(super) fn stamp(&self) -> Stamp {
        self.watch.lock().stamp
    }

    /// Whether a write after its last stamp could have gone unnoticed.
    pub(super) fn is_racy(&self) -> bool {
        self.watch.lock().is_racy
    }

    /// Takes the file's current stamp, and returns whether the file may have changed.
    pub(super) fn restamp(&self, stamp: Stamp) -> bool {
        self.watch.lock().restamp(stamp, SystemTime::now())
    }

    /// If the filesystem's timestamps are coarse, sets the modification time back by one tick, so that any later write
    /// changes it. Such timestamps cannot reveal earlier outside writes either, so the version is marked for a reread.
    pub(super) fn backdate(&self, file: &File) -> io::Result<()> {
        let Some(mtime) = self.stamp().coarse_mtime() else {
            return Ok(());
        };
        self.set_doubted(true);
        self.change(file, || file.set_modified(mtime - COARSE_TICK))
    }

    pub(super) fn is_doubted(&self) -> bool {
        self.watch.lock().is_doubted
    }

    pub(super) fn set_doubted(&self, is_doubted: bool) {
        self.watch.lock().is_doubted = is_doubted;
    }

    /// Starts watching for other writers. Call it before the first write. A single-block file is not watched, because
    /// rereading it costs no more.
    pub(super) fn watch_writers(&self, file: &File, watches: &WriteWatches) {
        *self.writing.write() = (self.blocks.len() > 1).then(|| watches.start(file)).flatten();
    }

    /// Ends the watch, and returns whether it shows that only this node has written to the file.
    pub(super) fn had_one_writer(&self) -> bool {
        self.writing.write().take().is_some_and(|mut watch| watch.end())
    }

    /// If the file is watched, a descriptor for this node's own writes.
    pub(super) fn open_writer(
        &self,
        staging: &Path,
        open: impl FnOnce() -> io::Result<File>,
    ) -> Option<File> {
        let watch = self.writing.write();
        watch.as_ref()?;
        let (file, dir, name) = (
            open().ok()?,
            File::open(staging).ok()?,
            format!("writer-{}", self.index),
        );
        let writer = self
            .change(&file, || writers::open_unwatched(&file, &dir, &name))
            .ok()?;
        (Stamp::of_open(&writer).ok()?.identity == self.identity).then_some(writer)
    }

    /// Writes through the page cache, one call at a time, because concurrent writers would only spin on the file
    /// system's inode lock. It also excludes direct writes, because the kernel cannot invalidate a page that becomes
    /// dirty during one.
    pub(super) fn write(&self, file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
        let _exclusive = self.writing.write();
        self.change(file, || file.write_all_at(bytes, offset))
    }

    /// Writes to a descriptor with `O_DIRECT`, in parallel with other such writes.
    pub(super) fn write_direct(&self, file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
        let _shared = self.writing.read();
        self.change(file, || file.write_all_at(bytes, offset))
    }

    /// Runs one of this node's own changes to the file. If another process has changed the file since the last one, the
    /// version is marked for a reread.
    pub(super) fn change<T>(&self, file: &File, change: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        {
            let mut watch = self.watch.lock();
            let now = Stamp::of_open(file)?;
            // While another of our writes is running, the times change anyway, so only the size can reveal an outside
            // change.
            watch.is_doubted |= match watch.writers {
                0 => !now.follows(watch.stamp),
                _ => now.size_bytes != watch.stamp.size_bytes,
            };
            watch.writers += 1;
        }
        let result = change();
        let mut watch = self.watch.lock();
        watch.writers -= 1;
        if watch.writers == 0 {
            let now = Stamp::of_open(file)?;
            watch.is_doubted |= now.size_bytes != watch.stamp.size_bytes;
            watch.restamp(now, SystemTime::now());
        }
        result
    }
}

impl Drop for Version {
    fn drop(&mut self) {
        if !(super::crash::broken("version::reuse_descriptors") && self.is_merged) {
            self.descriptors.close_version(self.id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_with_whole_second_timestamps_seen_in_the_second_it_changed_is_rechecked_once() {
        let fine = Stamp::of_open(&tempfile::tempfile().unwrap()).unwrap();
        let stamp = |nanos| Stamp {
            mtime_ns: 100_000_000_000 + nanos,
            ctime: (100, nanos),
            ..fine
        };
        for (nanos, expected) in [(0, [false, true, false]), (7, [false; 3])] {
            let mut watch = Watch {
                stamp: fine,
                is_racy: false,
                writers: 0,
                is_doubted: false,
            };
            let mut look = |second| watch.restamp(stamp(nanos), UNIX_EPOCH + Duration::from_secs(second));
            assert!(look(100));
            assert_eq!([101, 102, 103].map(look), expected);
        }
    }

    #[test]
    fn file_is_marked_for_a_reread_only_if_something_other_than_the_store_changed_it() {
        let file = tempfile::tempfile().unwrap();
        file.set_len(100).unwrap();
        let version = Version::new(
            &Descriptors::new(8),
            0,
            0..1,
            Stamp::of_open(&file).unwrap(),
            false,
        );
        let write = || version.change(&file, || file.write_all_at(b"own", 0));
        version.change(&file, write).unwrap();
        write().unwrap();
        assert!(!version.is_doubted());

        file.set_modified(std::time::UNIX_EPOCH).unwrap();
        write().unwrap();
        assert!(version.is_doubted());

        version.set_doubted(false);
        let truncate_between_writers = || file.set_len(50).and_then(|()| write());
        version.change(&file, truncate_between_writers).unwrap();
        assert!(version.is_doubted());
    }
}
