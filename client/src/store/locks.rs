//! The locks of one local copy, and the order in which a thread may take them.
//!
//! A thread takes the store's `Inner::models` and `Inner::space` first, and then a copy's locks in the order of [`Rank`].
//! It may skip any of them. Unit tests panic when a thread takes one copy's locks in another order.
//!
//! A thread holds locks of two copies only while it replaces a handle: it then takes the old handle's locks first, and no
//! other thread can reach the new one yet.

use super::{journal::Journal, state::State, usage::Probe};
use mooncake_proto::api::ModelSummary;
use parking_lot::{Condvar, Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::ops::{Deref, DerefMut};

/// The lock order, outermost first. The methods of [`Locks`] say what each lock protects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Commit,
    Journal,
    Directory,
    Summary,
    Probe,
    Seal,
    State,
}

/// A summary, with the value of [`State::replacements`] when it was computed.
type CachedSummary = Option<(u64, ModelSummary)>;

/// A token for the directory lock, which protects data on disk. A function takes it to require that lock.
#[derive(Debug)]
pub(super) struct FinalDirectory(());

pub(super) type DirectoryGuard<'a> = Guard<MutexGuard<'a, FinalDirectory>>;
pub(super) type JournalGuard<'a> = Guard<MutexGuard<'a, Option<Journal>>>;
pub(super) type StateGuard<'a> = Guard<MutexGuard<'a, State>>;

#[derive(Debug)]
pub(super) struct Locks {
    commit: Mutex<()>,
    journal: Mutex<Option<Journal>>,
    directory: Mutex<FinalDirectory>,
    summary: Mutex<CachedSummary>,
    probe: RwLock<Probe>,
    seal: Mutex<()>,
    state: Mutex<State>,
    /// Condition variable for `state`.
    idle: Condvar,
}

impl Locks {
    pub(super) fn new(journal: Option<Journal>, state: State) -> Self {
        Self {
            commit: Mutex::default(),
            journal: Mutex::new(journal),
            directory: Mutex::new(FinalDirectory(())),
            summary: Mutex::default(),
            probe: RwLock::default(),
            seal: Mutex::default(),
            state: Mutex::new(state),
            idle: Condvar::new(),
        }
    }

    /// Held for a whole commit, and while a repair is discarded.
    pub(super) fn commit(&self) -> Guard<MutexGuard<'_, ()>> {
        self.take(Rank::Commit, || self.commit.lock())
    }

    /// Serializes the I/O of flushing, forgetting, finishing a rescan and a commit's renames, so that the journal records
    /// events in the order they happened. The journal is `None` once the copy is published or closed.
    pub(super) fn journal(&self) -> JournalGuard<'_> {
        self.take(Rank::Journal, || self.journal.lock())
    }

    pub(super) fn try_journal(&self) -> Option<JournalGuard<'_>> {
        let guard = self.journal.try_lock()?;
        Some(self.take(Rank::Journal, || guard))
    }

    /// Held while a published file is compared with its version or replaced, and while the published record is written.
    pub(super) fn directory(&self) -> DirectoryGuard<'_> {
        self.take(Rank::Directory, || self.directory.lock())
    }

    /// Keeps every other thread from writing the copy's journal or records, and from renaming its files.
    pub(super) fn journal_and_directory(&self) -> (JournalGuard<'_>, DirectoryGuard<'_>) {
        (self.journal(), self.directory())
    }

    /// Held while the summary is computed, so that concurrent callers share one computation.
    pub(super) fn summary(&self) -> Guard<MutexGuard<'_, CachedSummary>> {
        self.take(Rank::Summary, || self.summary.lock())
    }

    /// Held while the node probes whether another process uses the model.
    pub(super) fn probe(&self) -> Guard<RwLockWriteGuard<'_, Probe>> {
        self.take(Rank::Probe, || self.probe.write())
    }

    /// Held, for one block at a time, while the node itself has a file open. A probe would mistake that for a use of
    /// the model.
    pub(super) fn exclude_probes(&self) -> Guard<RwLockReadGuard<'_, Probe>> {
        self.take(Rank::Probe, || self.probe.read())
    }

    /// Held while the root digest is computed, which copies the digest list (up to 32 MiB), so that concurrent callers
    /// share one computation.
    pub(super) fn seal(&self) -> Guard<MutexGuard<'_, ()>> {
        self.take(Rank::Seal, || self.seal.lock())
    }

    /// Held briefly, and never across I/O.
    pub(super) fn state(&self) -> StateGuard<'_> {
        self.take(Rank::State, || self.state.lock())
    }

    /// Releases `state` until the next [`Self::notify_idle`].
    pub(super) fn wait_idle(&self, state: &mut StateGuard<'_>) {
        self.idle.wait(&mut state.guard);
    }

    /// Signals that a writer or the rescan has released a block, that the rescan has advanced, or that the copy is closed.
    pub(super) fn notify_idle(&self) {
        self.idle.notify_all();
    }

    fn take<G>(&self, _rank: Rank, lock: impl FnOnce() -> G) -> Guard<G> {
        Guard {
            #[cfg(test)]
            _order: order::Entry::new(self, _rank),
            guard: lock(),
        }
    }
}

/// One held lock.
#[must_use]
pub(super) struct Guard<G> {
    guard: G,
    #[cfg(test)]
    _order: order::Entry,
}

impl<G: Deref> Deref for Guard<G> {
    type Target = G::Target;

    fn deref(&self) -> &G::Target {
        &self.guard
    }
}

impl<G: DerefMut> DerefMut for Guard<G> {
    fn deref_mut(&mut self) -> &mut G::Target {
        &mut self.guard
    }
}

#[cfg(test)]
mod order {
    use super::Rank;
    use std::cell::RefCell;

    thread_local! {
        /// The locks that this thread holds, each with the address of the `Locks` that it belongs to.
        static HELD: RefCell<Vec<(usize, Rank)>> = const { RefCell::new(Vec::new()) };
    }

    /// Lists a lock as held until it is dropped.
    pub(super) struct Entry((usize, Rank));

    impl Entry {
        pub(super) fn new<T>(locks: &T, rank: Rank) -> Self {
            let address = std::ptr::from_ref(locks).addr();
            HELD.with_borrow_mut(|held| {
                for &(_, earlier) in held.iter().filter(|(other, _)| *other == address) {
                    assert!(earlier < rank, "{rank:?} was locked after {earlier:?}");
                }
                held.push((address, rank));
            });
            Self((address, rank))
        }
    }

    impl Drop for Entry {
        fn drop(&mut self) {
            HELD.with_borrow_mut(|held| held.retain(|entry| *entry != self.0));
        }
    }

    #[test]
    #[should_panic(expected = "Journal was locked after Directory")]
    fn wrong_lock_order_is_detected_among_the_locks_of_one_model_copy() {
        let copies = [0u8; 2];
        drop(Entry::new(&copies[0], Rank::State));
        let _other = Entry::new(&copies[1], Rank::State);
        let _directory = Entry::new(&copies[0], Rank::Directory);
        let _journal = Entry::new(&copies[0], Rank::Journal);
    }
}
