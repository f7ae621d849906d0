//! What all copies of a store share: the directory's lock, open files, recent blocks, and the budget of bytes that are
//! not yet journaled, with the thread that journals them.

use super::{
    bulk, checker::Checkers, descriptors::Descriptors, local_copy::LocalCopy, manifests::WholeManifests,
    recent::RecentBlocks, types::StoreConfig, writers::WriteWatches,
};
use crate::resources::Resources;
use parking_lot::{Condvar, Mutex};
use std::{
    fs::File,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};
use tokio::sync::{Notify, watch};

/// A flush starts early once the pending bytes reach the unjournaled limit divided by this. Writers use the rest of the
/// limit during the sync.
const FLUSH_BATCH_DIVISOR: u64 = 8;
/// The delay before retrying a flush whose journal was locked, for example by a commit. Short enough for writers that
/// wait for the budget, and long enough that polling costs next to nothing.
const LOCKED_RETRY: Duration = Duration::from_millis(20);

#[derive(Debug)]
pub(crate) struct StoreContext {
    pub(crate) config: StoreConfig,
    /// `<root>/.mooncake`.
    pub(crate) own: PathBuf,
    /// Holds the store's `flock`, which is released when the store and its last copy are dropped.
    pub(super) lock: File,
    pub(crate) descriptors: Arc<Descriptors>,
    pub(super) resources: Arc<Resources>,
    pub(super) recent: Arc<RecentBlocks>,
    pub(super) manifests: WholeManifests,
    pub(super) watches: WriteWatches,
    pub(super) checkers: Checkers,
    /// A leaf lock. Held briefly, and never across I/O.
    budget: Mutex<Budget>,
    /// Condition variable for `budget`. Signaled when reserved bytes are released.
    freed: Condvar,
    /// Condition variable for `budget`. Wakes the flusher.
    work: Condvar,
    pub(crate) changed: watch::Sender<u64>,
    next_id: AtomicU64,
    /// Held while the parents of a final directory are created and filled, or removed because they are empty.
    pub(super) parents: Mutex<()>,
    /// Signals that a block waits for a check.
    pub(super) suspected: Notify,
    pub(super) reread_bytes: AtomicU64,
    pub(super) checked_files: AtomicU64,
    pub(super) damaged_files: AtomicU64,
}

#[derive(Debug, Default)]
struct Budget {
    unjournaled_bytes: u64,
    waiting_writers: usize,
    dirty: Vec<Arc<LocalCopy>>,
    dirty_since: Option<Instant>,
    stopped: bool,
}

impl Drop for StoreContext {
    /// Unlocks explicitly. Closing the file is not enough, because a forked child shares it until its `exec`.
    fn drop(&mut self) {
        let _ = self.lock.unlock();
    }
}

impl StoreContext {
    pub(crate) fn new(config: StoreConfig, own: PathBuf, lock: File, resources: Arc<Resources>) -> Self {
        Self {
            recent: RecentBlocks::new(resources.window.clone(), resources.limits.window_bytes),
            descriptors: Descriptors::new(resources.limits.open_files),
            resources,
            manifests: WholeManifests::default(),
            watches: WriteWatches::new(),
            config,
            own,
            lock,
            checkers: Checkers::default(),
            budget: Mutex::default(),
            freed: Condvar::new(),
            work: Condvar::new(),
            changed: watch::Sender::new(0),
            next_id: AtomicU64::new(0),
            parents: Mutex::default(),
            suspected: Notify::new(),
            reread_bytes: AtomicU64::new(0),
            checked_files: AtomicU64::new(0),
            damaged_files: AtomicU64::new(0),
        }
    }

    pub(super) fn next_id(&self) -> u64 {
        self.next_id.fetch_add(1, Ordering::Relaxed)
    }

    pub(super) fn bump(&self) {
        self.changed.send_modify(|n| *n += 1);
    }

    /// Waits until `bytes` fit in the unjournaled budget, and reserves them. A block larger than the whole budget waits
    /// until nothing else is reserved. Returns `false` if the store is shutting down and would not journal them.
    #[must_use]
    pub(crate) fn reserve(&self, bytes: u64) -> bool {
        let mut budget = self.budget.lock();
        while !budget.stopped
            && budget.unjournaled_bytes > 0
            && budget.unjournaled_bytes + bytes > self.config.unjournaled_limit_bytes
        {
            budget.waiting_writers += 1;
            self.work.notify_one();
            self.freed.wait(&mut budget);
            budget.waiting_writers -= 1;
        }
        if !budget.stopped {
            budget.unjournaled_bytes += bytes;
        }
        !budget.stopped
    }

    /// Releases reserved bytes that were journaled, or not written after all.
    pub(crate) fn release(&self, bytes: u64) {
        if bytes > 0 {
            self.budget.lock().unjournaled_bytes -= bytes;
            self.freed.notify_all();
        }
    }

    /// Queues `copy` for the flusher, because it has verified blocks to journal.
    pub(super) fn dirty(&self, copy: &Arc<LocalCopy>) {
        let mut budget = self.budget.lock();
        // Wake the flusher only for the first pending block or an urgent flush. Otherwise its deadline is already
        // right.
        let wake = budget.dirty_since.is_none() || self.is_urgent(&budget);
        budget.dirty_since.get_or_insert_with(Instant::now);
        if !budget.dirty.iter().any(|a| Arc::ptr_eq(a, copy)) {
            budget.dirty.push(copy.clone());
        }
        if wake {
            self.work.notify_one();
        }
    }

    /// Whether to flush without waiting for the interval.
    fn is_urgent(&self, budget: &Budget) -> bool {
        let batch_bytes = self.config.unjournaled_limit_bytes / FLUSH_BATCH_DIVISOR;
        budget.stopped || budget.waiting_writers > 0 || budget.unjournaled_bytes >= batch_bytes
    }

    /// The number of writers that are waiting for the budget.
    #[cfg(test)]
    pub(crate) fn waiting_writers(&self) -> usize {
        self.budget.lock().waiting_writers
    }

    /// Stops the checkers, and the flusher once it has flushed all pending blocks.
    pub(crate) fn stop(&self) {
        self.budget.lock().stopped = true;
        self.work.notify_all();
        self.freed.notify_all();
        self.checkers.stop();
    }

    pub(crate) fn stopped(&self) -> bool {
        self.budget.lock().stopped
    }

    /// The flusher thread.
    pub(super) fn run_flusher(&self) {
        let mut not_before = Instant::now();
        let mut budget = self.budget.lock();
        loop {
            let Some(since) = budget.dirty_since else {
                if budget.stopped {
                    return;
                }
                self.work.wait(&mut budget);
                continue;
            };
            let due = if self.is_urgent(&budget) {
                not_before
            } else {
                (since + self.config.flush_interval).max(not_before)
            };
            if !budget.stopped && Instant::now() < due {
                self.work.wait_until(&mut budget, due);
                continue;
            }
            let dirty = std::mem::take(&mut budget.dirty);
            budget.dirty_since = None;
            let stopped = budget.stopped;
            let dirty = parking_lot::MutexGuard::unlocked(&mut budget, || flush_all(dirty, stopped));
            if !dirty.is_empty() {
                not_before = Instant::now() + LOCKED_RETRY;
                budget.dirty_since.get_or_insert(not_before);
                for copy in dirty {
                    if !budget.dirty.iter().any(|a| Arc::ptr_eq(a, &copy)) {
                        budget.dirty.push(copy);
                    }
                }
            }
        }
    }
}

/// Flushes the copies concurrently. Unless this is the last flush, it skips and returns those whose journal is locked,
/// so that a long commit does not delay the others. A failure closes its copy, whose next writer gets the error.
fn flush_all(copies: Vec<Arc<LocalCopy>>, is_last: bool) -> Vec<Arc<LocalCopy>> {
    let skipped = Mutex::new(Vec::new());
    let workers = copies
        .first()
        .map_or(1, |copy| copy.resources().limits.disk_workers());
    let Ok(()) = bulk::in_parallel(workers, &copies, |local_copy, _| {
        if is_last {
            let _ = local_copy.flush();
        } else if local_copy.try_flush().is_none() {
            skipped.lock().push(local_copy.clone());
        }
        Ok::<_, !>(())
    });
    skipped.into_inner()
}
