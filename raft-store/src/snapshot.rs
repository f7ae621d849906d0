//! The snapshot directory, which holds at most one valid snapshot and replaces it atomically.
//!
//! A replacement creates a partial file, writes it, syncs it, renames it, syncs the directory, and then removes the
//! older files. Guaranteed: a crash between any two steps leaves either the old or the new snapshot complete, and the
//! new one is durable before the old one is removed. Partial and older files that a crash leaves behind are removed at
//! the next start, after the newest snapshot has been checked.
//!
//! If the newest snapshot is damaged, it is refused even when an older one exists, because the log may have been purged
//! up to the newest.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};

use crate::error::OpenError;
use crate::private_dir::create_private_dir;
use crate::snapshot_file::{self, Encoder, SnapshotData, SnapshotFileError, SnapshotReceiver};
use crate::types::{Snapshot, SnapshotMeta};

const SUFFIX: &str = ".snap";
const PARTIAL_SUFFIX: &str = ".partial";

/// A larger incoming snapshot is refused before any of it is written. Its state must fit in memory, and the state
/// machine limits itself to about a quarter of this.
pub const MAX_SNAPSHOT_BYTES: u64 = 8 * 1024 * 1024 * 1024;

/// One step of replacing a snapshot. Tests inject a crash before each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Create,
    Write,
    SyncFile,
    Rename,
    SyncDirectory,
    RemoveOld,
    Done,
}

#[cfg(test)]
pub(crate) type StepHook = Box<dyn Fn(Step) + Send + Sync>;

/// A snapshot was finished after its store had closed.
#[derive(Debug, thiserror::Error)]
#[error("the Raft store is closed")]
pub(crate) struct Closed;

/// The snapshot directory of one store.
pub(crate) struct Snapshots {
    /// When the write of a locally built snapshot started, while it is in progress.
    pub(crate) writing_since: Mutex<Option<std::time::Instant>>,
    /// The store's asynchronous engine, if it has one, which delays snapshot writes too.
    pub(crate) engine: Option<std::sync::Arc<dyn crate::engine::AsyncEngine>>,
    directory: PathBuf,
    /// The newest snapshot. The lock is held only to clone or swap it, so it may be taken on an async thread.
    current: Mutex<Option<Snapshot>>,
    /// Held on a blocking thread from a replacement's rename onwards, so that a locally built snapshot and a received
    /// one cannot interleave their steps. Lock it before `current`. The value is `false` once the store is closed.
    replacing: Mutex<bool>,
    /// Files that a crash left behind. They are removed once the store has passed its checks.
    leftovers: Mutex<Vec<PathBuf>>,
    next_partial: AtomicU64,
    #[cfg(test)]
    pub(crate) hook: Mutex<Option<StepHook>>,
}

/// The snapshot's file name, which sorts by term and then index. The numbers have a fixed width, and the index is
/// stored plus one, so that 0 means that nothing was applied.
fn file_name(meta: &SnapshotMeta) -> String {
    let (term, next) = match &meta.last_log_id {
        Some(id) => (id.committed_leader_id().term, id.index().saturating_add(1)),
        None => (0, 0),
    };
    format!("snapshot-{term:020}-{next:020}{SUFFIX}")
}

fn sync_directory(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}

impl Snapshots {
    /// Opens or creates the directory, and checks the newest snapshot. Removes nothing: see [`tidy`](Self::tidy).
    pub(crate) fn open(directory: &Path) -> Result<Self, OpenError> {
        let failed = |what| {
            move |error| OpenError::Directory {
                path: directory.to_owned(),
                what,
                error,
            }
        };
        create_private_dir(directory).map_err(failed("creating the snapshot directory"))?;
        let (mut whole, mut leftovers) = (Vec::new(), Vec::new());
        for entry in fs::read_dir(directory).map_err(failed("listing the snapshots"))? {
            let path = entry.map_err(failed("listing the snapshots"))?.path();
            match path.file_name().and_then(|name| name.to_str()) {
                Some(name) if name.ends_with(SUFFIX) => whole.push(path),
                Some(name) if name.ends_with(PARTIAL_SUFFIX) => leftovers.push(path),
                // The store did not create this file, so it does not remove it.
                _ => {
                    tracing::warn!(path = %path.display(), "ignoring an unknown file in the snapshot directory")
                }
            }
        }
        whole.sort();
        let current = match whole.pop() {
            None => None,
            Some(path) => Some(Self::check(&path)?),
        };
        leftovers.append(&mut whole);
        // The directory's own entry must be durable too, before a snapshot in it is relied on.
        for directory in [Some(directory), directory.parent()].into_iter().flatten() {
            sync_directory(directory).map_err(failed("syncing the snapshot directory"))?;
        }
        Ok(Self {
            writing_since: Mutex::default(),
            engine: None,
            directory: directory.to_owned(),
            current: Mutex::new(current),
            replacing: Mutex::new(true),
            leftovers: Mutex::new(leftovers),
            next_partial: AtomicU64::new(0),
            #[cfg(test)]
            hook: Mutex::new(None),
        })
    }

    /// Removes what a crash left behind: partial files, and snapshots older than the newest.
    pub(crate) fn tidy(&self) -> Result<(), OpenError> {
        for path in std::mem::take(&mut *self.leftovers.lock()) {
            tracing::info!(path = %path.display(), "removing an older or unfinished snapshot");
            fs::remove_file(&path).map_err(|error| OpenError::Directory {
                path,
                what: "removing an older or unfinished snapshot",
                error,
            })?;
        }
        Ok(())
    }

    fn check(path: &Path) -> Result<Snapshot, OpenError> {
        let record = || match path.file_name() {
            Some(name) => format!("snapshot {}", name.display()),
            None => "snapshot".to_owned(),
        };
        let damaged = |detail: String| OpenError::Damaged {
            path: path.to_owned(),
            record: record(),
            detail,
        };
        let opened = SnapshotData::open(path, false).map_err(|error| damaged(error.to_string()))?;
        let meta = opened.verify().map_err(|error| match error {
            SnapshotFileError::Newer(found) => {
                let known = snapshot_file::VERSION.into();
                OpenError::Newer {
                    path: path.to_owned(),
                    record: record(),
                    found: found.into(),
                    known,
                }
            }
            other => damaged(other.to_string()),
        })?;
        let expected = file_name(&meta);
        if path.file_name().is_none_or(|name| name != expected.as_str()) {
            return Err(damaged(format!(
                "its content belongs to a file called {expected}"
            )));
        }
        Ok(Snapshot {
            meta,
            snapshot: opened,
        })
    }

    /// The newest snapshot.
    pub(crate) fn current(&self) -> Option<Snapshot> {
        self.current.lock().clone()
    }

    /// Writes a new snapshot and makes it the current one. Blocking. If a newer snapshot was received meanwhile, that
    /// one stays current and is returned.
    pub(crate) fn store(&self, meta: &SnapshotMeta, state: &Encoder) -> io::Result<Snapshot> {
        let partial = self.partial_path();
        let file = {
            let _open = self.begin_replacement()?;
            self.step(Step::Create);
            File::options().write(true).create_new(true).open(&partial)?
        };
        // Write without the lock, so that neither a received snapshot nor closing the store waits for the encoding.
        self.step(Step::Write);
        let written = snapshot_file::write(&file, meta, state).and_then(|()| {
            self.step(Step::SyncFile);
            file.sync_all()
        });
        // If the store has closed meanwhile, leave the partial file alone: the next store owns that name, and removes
        // it.
        let _replacing = self.begin_replacement()?;
        let newer = self.newer(meta);
        if written.is_err() || newer.is_some() {
            // Remove the partial file, since the disk may be full. Ignore a failure here, so that the write's error is
            // reported.
            let _ = fs::remove_file(&partial);
        }
        written?;
        newer.map_or_else(|| self.publish(&partial, meta), Ok)
    }

    /// Makes a received snapshot, or another store's, the current one. Blocking. The caller must have checked `data`,
    /// and `meta` must be its metadata.
    pub(crate) fn adopt(&self, meta: &SnapshotMeta, data: &SnapshotData) -> io::Result<()> {
        let ours = data.path().parent() == Some(self.directory.as_path());
        if !(ours && data.is_partial()) {
            // This is either the current snapshot, which needs no work, or another store's file, which is copied and
            // not moved.
            return if ours {
                Ok(())
            } else {
                let data = data.clone();
                let copy = move |to: &mut dyn io::Write| io::copy(&mut data.state()?.1, to).map(drop);
                self.store(meta, &copy).map(drop)
            };
        }
        let _replacing = self.begin_replacement()?;
        if self.newer(meta).is_some() {
            return Ok(());
        }
        self.step(Step::SyncFile);
        File::open(data.path())?.sync_all()?;
        self.publish(data.path(), meta).map(drop)
    }

    /// Waits for a running replacement and refuses later ones, because another store may open the directory next.
    /// Blocking.
    pub(crate) fn close(&self) {
        *self.replacing.lock() = false;
    }

    fn begin_replacement(&self) -> io::Result<MutexGuard<'_, bool>> {
        Some(self.replacing.lock())
            .filter(|is_open| **is_open)
            .ok_or_else(|| io::Error::other(Closed))
    }

    fn newer(&self, meta: &SnapshotMeta) -> Option<Snapshot> {
        self.current()
            .filter(|current| current.meta.last_log_id > meta.last_log_id)
    }

    /// Renames a durable partial file and makes it the current snapshot. The caller holds `replacing`.
    fn publish(&self, partial: &Path, meta: &SnapshotMeta) -> io::Result<Snapshot> {
        let path = self.directory.join(file_name(meta));
        self.step(Step::Rename);
        fs::rename(partial, &path)?;
        self.step(Step::SyncDirectory);
        sync_directory(&self.directory)?;
        self.step(Step::RemoveOld);
        let new = Snapshot {
            meta: meta.clone(),
            snapshot: SnapshotData::open(&path, false)?,
        };
        let old = self.current.lock().replace(new.clone());
        if let Some(old) = old
            && old.snapshot.path() != path
            && let Err(error) = fs::remove_file(old.snapshot.path())
        {
            // This only wastes space, and the next start removes the file.
            tracing::warn!(path = %old.snapshot.path().display(), %error, "an older snapshot could not be removed");
        }
        self.step(Step::Done);
        Ok(new)
    }

    /// Begins to receive a snapshot of `size_bytes`.
    pub(crate) fn receive(&self, size_bytes: u64) -> io::Result<SnapshotReceiver> {
        if size_bytes > MAX_SNAPSHOT_BYTES {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                format!("a snapshot of {size_bytes} bytes is above the limit of {MAX_SNAPSHOT_BYTES}"),
            ));
        }
        SnapshotReceiver::create(self.partial_path(), size_bytes)
    }

    /// Returns an unused path for a partial file. A counter suffices, because old partial files are removed at startup.
    fn partial_path(&self) -> PathBuf {
        let number = self.next_partial.fetch_add(1, Ordering::Relaxed);
        self.directory.join(format!("{number}{PARTIAL_SUFFIX}"))
    }

    #[cfg(not(test))]
    fn step(&self, _: Step) {}

    #[cfg(test)]
    fn step(&self, step: Step) {
        if let Some(hook) = &*self.hook.lock() {
            hook(step);
        }
    }
}
