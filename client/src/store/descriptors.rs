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

/// The access mode of a descriptor. A descriptor for [`Access::Write`] also serves reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    Read,
    Write,
    /// Writes with `O_DIRECT`.
    Direct,
}

/// The cache of open data files. Files are opened and closed outside its lock, because closing a deleted file frees its
/// space, which can be slow.
#[derive(Debug)]
pub(crate) struct Descriptors {
    /// The most files that may be open, across all models.
    max_open: usize,
    /// The open files, keyed by the id of the file's version and by whether the descriptor uses direct I/O.
    open: Mutex<HashMap<(u64, bool), Open>>,
    /// The counter that supplies version ids and times of use.
    counter: AtomicU64,
}

#[derive(Debug)]
struct Open {
    file: Arc<File>,
    copy: u64,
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

    pub(super) fn insert(&self, copy: u64, version: u64, file: Arc<File>, access: Access) {
        let key = (version, access == Access::Direct);
        let open = Open {
            file,
            copy,
            is_writable: access != Access::Read,
            used_at: self.next_id(),
        };
        let mut all = self.open.lock();
        // Keep a cached writable descriptor, because the one that wrote the data reports write-back errors most
        // reliably.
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

    /// Closes all cached descriptors of a copy. A file that is being read closes when its last reader is done.
    pub(crate) fn close_copy(&self, copy: u64) {
        let closed = Vec::from_iter(self.open.lock().extract_if(|_, open| open.copy == copy));
        drop(closed);
    }
}
