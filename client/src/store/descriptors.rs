//! Bounds how many data files are open. The least recently used one is closed first.

use parking_lot::Mutex;
use std::{
    collections::HashMap,
    fs::File,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

/// What a descriptor is for. One that allows [`Access::Write`] also serves reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    Read,
    Write,
    /// Writes with `O_DIRECT`.
    Direct,
}

/// Files are opened and closed outside the lock, because closing a deleted file frees its space.
#[derive(Debug)]
pub(crate) struct Descriptors {
    /// The most files that may be open, across all models.
    max_open: usize,
    /// By the id of the file's version, and whether the descriptor is direct.
    open: Mutex<HashMap<(u64, bool), Open>>,
    /// The counter that supplies version ids and times of use.
    counter: AtomicU64,
}

#[derive(Debug)]
struct Open {
    file: Arc<File>,
    artifact: u64,
    is_writable: bool,
    used_at: u64,
}

impl Descriptors {
    pub(super) fn new(max_open: usize) -> Arc<Self> {
        Arc::new(Self {
            max_open,
            open: Mutex::default(),
            counter: AtomicU64::new(0),
        })
    }

    pub(super) fn next_id(&self) -> u64 {
        self.counter.fetch_add(1, Ordering::Relaxed)
    }

    pub(super) fn get(&self, version: u64, access: Access) -> Option<Arc<File>> {
        let mut all = self.open.lock();
        let open = all.get_mut(&(version, access == Access::Direct));
        let open = open.filter(|open| open.is_writable || access == Access::Read)?;
        open.used_at = self.next_id();
        Some(open.file.clone())
    }

    pub(super) fn insert(&self, artifact: u64, version: u64, file: Arc<File>, access: Access) {
        let key = (version, access == Access::Direct);
        let open = Open {
            file,
            artifact,
            is_writable: access != Access::Read,
            used_at: self.next_id(),
        };
        let mut all = self.open.lock();
        // The descriptor that wrote the data is the surest to see a write-back error.
        if all.get(&key).is_some_and(|known| known.is_writable) {
            return;
        }
        let replaced = all.insert(key, open);
        let oldest = (all.len() > self.max_open).then(|| all.iter().min_by_key(|(_, open)| open.used_at));
        let oldest = oldest.flatten().map(|(key, _)| *key);
        let evicted = oldest.and_then(|key| all.remove(&key));
        drop(all);
        drop((replaced, evicted));
    }

    pub(super) fn close_version(&self, version: u64) {
        let closed = [false, true].map(|is_direct| self.open.lock().remove(&(version, is_direct)));
        drop(closed);
    }

    /// Files that are being read close with their last reader.
    pub(crate) fn close_artifact(&self, artifact: u64) {
        let closed = Vec::from_iter(self.open.lock().extract_if(|_, open| open.artifact == artifact));
        drop(closed);
    }
}
