//! A test helper that holds a copy's journal lock, so that writes block once the unjournaled limit is reached.

use super::{LocalCopy, Store};
use std::{
    sync::{Arc, mpsc},
    thread::JoinHandle,
    time::Duration,
};

/// Only a failing test waits this long.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Holds the lock on a thread of its own, because the guard must not be kept across an await.
pub(crate) struct HeldJournal {
    release: mpsc::Sender<()>,
    holder: JoinHandle<()>,
}

impl HeldJournal {
    /// Returns once the lock is held.
    pub(crate) fn of(copy: &Arc<LocalCopy>) -> Self {
        let copy = copy.clone();
        let (locked, lock) = mpsc::channel();
        let (release, until) = mpsc::channel::<()>();
        let holder = std::thread::spawn(move || {
            let journal = copy.locks.journal();
            locked.send(()).unwrap();
            let _ = until.recv();
            drop(journal);
        });
        lock.recv().unwrap();
        Self { release, holder }
    }

    pub(crate) fn release(self) {
        self.release.send(()).unwrap();
        self.holder.join().unwrap();
    }
}

/// Waits until a write is blocked on the unjournaled limit or, if `wait` is false, until none is.
pub(crate) async fn writers_wait(store: &Store, wait: bool) {
    let changed = async {
        while (store.waiting_writers() > 0) != wait {
            tokio::task::yield_now().await;
        }
    };
    let in_time = tokio::time::timeout(TIMEOUT, changed).await;
    assert!(in_time.is_ok(), "a write waits: {}, not {wait}", !wait);
}
