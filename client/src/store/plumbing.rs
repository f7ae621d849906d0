//! What every artifact of one store shares: the folder's lock, open files, and the budget of bytes that
//! are not yet journaled, with the thread that works it off.

use super::{artifact::Artifact, checker::Checkers, descriptors::Descriptors, types::StoreConfig};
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

/// Pending bytes from which the flusher does not wait for the interval: large enough that a sync is shared
/// by several blocks, and a quarter of the default budget, so that writers seldom wait.
pub(super) const FLUSH_BATCH_BYTES: u64 = 16 << 20;
/// How soon an artifact whose journal was in use (it is being published, say) is looked at again: often enough for
/// writers that wait for its bytes, seldom enough to cost nothing.
const LOCKED_RETRY: Duration = Duration::from_millis(20);

#[derive(Debug)]
pub(crate) struct Plumbing {
    pub(crate) config: StoreConfig,
    /// `<root>/.mooncake`.
    pub(crate) own: PathBuf,
    /// Holds the `flock`; released when the last artifact and the store are gone.
    pub(super) lock: File,
    pub(crate) descriptors: Arc<Descriptors>,
    pub(super) checkers: Checkers,
    /// Short sections, never across I/O; nothing else is taken while it is held.
    budget: Mutex<Budget>,
    /// With `budget`: bytes were journaled.
    freed: Condvar,
    /// With `budget`: the flusher has something to do.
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
    dirty: Vec<Arc<Artifact>>,
    dirty_since: Option<Instant>,
    stopped: bool,
}

impl Drop for Plumbing {
    /// Closing is not enough: a child process shares the descriptor until its exec.
    fn drop(&mut self) {
        let _ = self.lock.unlock();
    }
}

impl Plumbing {
    pub(crate) fn new(config: StoreConfig, own: PathBuf, lock: File) -> Self {
        Self {
            config,
            own,
            lock,
            descriptors: Arc::default(),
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

    pub(crate) fn next_id(&self) -> u64 {
        self.next_id.fetch_add(1, Ordering::Relaxed)
    }

    pub(crate) fn bump(&self) {
        self.changed.send_modify(|n| *n += 1);
    }

    /// Waits until `bytes` more may be unjournaled. One block larger than the whole budget goes alone.
    /// `false`: the store is shutting down, nobody would journal them.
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

    /// `bytes` of a reservation were journaled, or not written after all.
    pub(crate) fn release(&self, bytes: u64) {
        if bytes > 0 {
            self.budget.lock().unjournaled_bytes -= bytes;
            self.freed.notify_all();
        }
    }

    /// `artifact` has verified blocks to journal.
    pub(crate) fn dirty(&self, artifact: &Arc<Artifact>) {
        let mut budget = self.budget.lock();
        // Otherwise the flusher already waits for the right deadline.
        let wake = budget.dirty_since.is_none() || self.is_urgent(&budget);
        budget.dirty_since.get_or_insert_with(Instant::now);
        if !budget.dirty.iter().any(|a| Arc::ptr_eq(a, artifact)) {
            budget.dirty.push(artifact.clone());
        }
        if wake {
            self.work.notify_one();
        }
    }

    /// Whether to flush without waiting for the interval.
    fn is_urgent(&self, budget: &Budget) -> bool {
        let batch_bytes = FLUSH_BATCH_BYTES.min(self.config.unjournaled_limit_bytes / 4);
        budget.stopped || budget.waiting_writers > 0 || budget.unjournaled_bytes >= batch_bytes
    }

    /// Writers that wait for others' bytes to be journaled.
    #[cfg(test)]
    pub(crate) fn waiting_writers(&self) -> usize {
        self.budget.lock().waiting_writers
    }

    /// Ends the flusher after it has worked off what is pending.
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
    pub(crate) fn run_flusher(&self) {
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
            let mut dirty = std::mem::take(&mut budget.dirty);
            budget.dirty_since = None;
            let stopped = budget.stopped;
            parking_lot::MutexGuard::unlocked(&mut budget, || {
                // A failure closed the artifact: whoever writes to it next is told. One whose journal is in use,
                // for as long as a publish syncs its files, must not keep the others waiting.
                dirty.retain(|artifact| {
                    if stopped {
                        let _ = artifact.flush();
                        return false;
                    }
                    artifact.try_flush().is_none()
                });
            });
            if !dirty.is_empty() {
                not_before = Instant::now() + LOCKED_RETRY;
                budget.dirty_since.get_or_insert(not_before);
                for artifact in dirty {
                    if !budget.dirty.iter().any(|a| Arc::ptr_eq(a, &artifact)) {
                        budget.dirty.push(artifact);
                    }
                }
            }
        }
    }
}
