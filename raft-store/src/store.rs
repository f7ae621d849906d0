//! Opens and checks a master's data directory.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::database::{DROP_SYNC, Database};
use crate::engine::AsyncEngine;
use crate::error::{Fatal, OpenError};
use crate::log_store::{Log, LogStore, VoteSync};
use crate::machine::StateMachine;
use crate::meta::{self, Identity};
use crate::offline;
use crate::records;
use crate::sabotage;
use crate::snapshot::Snapshots;
use crate::snapshot_file::SnapshotReceiver;
use crate::state_machine::StateMachineStore;
use crate::tail::Tail;
use crate::types::{LogId, NodeId, Vote};
use crate::writer::{Writer, WriterThread};

pub(crate) const SNAPSHOT_DIRECTORY: &str = "snapshots";

/// The identity of the master that opens the data directory.
#[derive(Clone, Debug)]
pub struct OpenOptions {
    /// The cluster that this process was started for.
    pub cluster_id: String,
    /// This master's Raft node id.
    pub node_id: NodeId,
}

/// A master's data directory, open and checked.
///
/// Keep it for as long as openraft uses its log store and state machine, and [`close`](Self::close) it after
/// `Raft::shutdown`. Otherwise, dropping the last of the store, its log store and its readers blocks until the database
/// is closed.
pub struct Store {
    identity: Identity,
    pristine: bool,
    only_vote: bool,
    fatal: Fatal,
    log: Arc<Log>,
    snapshots: Arc<Snapshots>,
    /// Taken by the first caller: two log stores would break the order of writes.
    log_store: Mutex<Option<LogStore>>,
}

/// Counters since the store was opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteCounts {
    /// The number of group commits.
    pub writes: u64,
    /// The number of group commits that were synced before they were acknowledged.
    pub syncs: u64,
}

impl Store {
    /// Opens or creates the store, and checks the identity, the vote, every log record after the purge point, and the
    /// newest snapshot. Blocks while it reads all of that.
    ///
    /// Fails, with a message that gives the remedy, if the directory belongs to another cluster or node id, has damaged
    /// or missing data, was written by a newer release, or is open in another process.
    pub fn open(path: impl AsRef<Path>, options: OpenOptions) -> Result<Self, OpenError> {
        Self::open_with(path.as_ref(), options, sabotage::is_broken(DROP_SYNC))
    }

    pub(crate) fn open_with(path: &Path, options: OpenOptions, drop_sync: bool) -> Result<Self, OpenError> {
        Self::open_between(path, options, drop_sync, || {})
    }

    /// Opens the store, and calls `between` after the first check for offline work and before locking the database.
    /// Tests use it to simulate another process.
    pub(crate) fn open_between(
        path: &Path,
        options: OpenOptions,
        drop_sync: bool,
        between: impl FnOnce(),
    ) -> Result<Self, OpenError> {
        // Check for unfinished offline work before creating anything, and again under the database's lock, which
        // offline work holds from before its first change until after its last.
        offline::check_finished(path)?;
        between();
        let (database, created) = Database::open(path, drop_sync)?;
        offline::check_finished(path)?;
        let snapshot_directory = path.join(SNAPSHOT_DIRECTORY);
        if created && has_snapshots(&snapshot_directory) {
            return Err(OpenError::Damaged {
                path: path.to_owned(),
                record: "the database".into(),
                detail: format!(
                    "it is missing, but {} holds snapshots",
                    snapshot_directory.display()
                ),
            });
        }
        Self::load(path, options, database, None)
    }

    /// Opens a store whose log is in `engine`. Its snapshots are in `path`. Needs a Tokio runtime.
    pub fn on_engine(
        path: &Path,
        options: OpenOptions,
        engine: Arc<dyn AsyncEngine>,
    ) -> Result<Self, OpenError> {
        let database = Database::new(engine.clone(), path, sabotage::is_broken(DROP_SYNC));
        Self::load(path, options, database, Some(engine))
    }

    fn load(
        path: &Path,
        options: OpenOptions,
        database: Database,
        engine: Option<Arc<dyn AsyncEngine>>,
    ) -> Result<Self, OpenError> {
        let (identity, meta) = meta::load(&database, &options.cluster_id, options.node_id)?;
        let last = records::verify(&database, &meta)?;
        let mut snapshots = Snapshots::open(&path.join(SNAPSHOT_DIRECTORY))?;
        snapshots.engine.clone_from(&engine);
        let snapshot = snapshots.current();
        let covered = snapshot.as_ref().and_then(|snapshot| snapshot.meta.last_log_id);
        check_whole(path, meta.purged, last, meta.committed, covered)?;
        snapshots.tidy()?;

        let fatal = Fatal::new();
        let has_log = last.is_some() || meta.purged.is_some() || snapshot.is_some();
        let pristine = meta.vote.is_none() && !has_log;
        let only_vote = meta.vote.is_some() && !has_log;
        tracing::info!(
            path = %path.display(), cluster_id = %identity.cluster_id, node_id = identity.node_id, disk_id = %identity.disk_id,
            vote = ?meta.vote, purged = ?meta.purged, last = ?last, committed = ?meta.committed, snapshot = ?covered, pristine,
            "Raft store opened and checked"
        );
        let database = Arc::new(database);
        let tail = Arc::new(Tail::new(&meta, last));
        let (queue, writer) = Writer::spawn(Arc::clone(&database), Arc::clone(&tail), fatal.clone(), engine)
            .map_err(|error| OpenError::Directory {
                path: path.to_owned(),
                what: "starting the writer thread",
                error,
            })?;
        let writer = WriterThread::new(writer);
        let log = Arc::new(Log::new(database, tail, fatal.clone(), queue, writer));
        Ok(Self {
            identity,
            pristine,
            only_vote,
            fatal,
            log_store: Mutex::new(Some(LogStore::new(Arc::clone(&log)))),
            log,
            snapshots: Arc::new(snapshots),
        })
    }

    /// The cluster and master that the data directory belongs to.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Whether the store had no vote, log or snapshot when it was opened. Only such a store may be used for a new
    /// member or a bootstrap.
    pub fn is_pristine(&self) -> bool {
        self.pristine
    }

    /// Whether the store had a vote but no log or snapshot when it was opened. That means that its master stopped
    /// during a bootstrap, or while it was being added to a cluster.
    pub fn holds_only_a_vote(&self) -> bool {
        self.only_vote
    }

    /// Returns the log store for `Raft::new`. There is only one, so later calls return `None`.
    pub fn take_log_store(&self) -> Option<LogStore> {
        self.log_store.lock().take()
    }

    /// Returns the state machine for `Raft::new`, restored from the newest snapshot. Other code uses its
    /// [`reader`](StateMachineStore::reader). Call this once. Blocking.
    pub fn state_machine<M: StateMachine>(&self, machine: M) -> Result<StateMachineStore<M>, OpenError> {
        StateMachineStore::open(machine, Arc::clone(&self.snapshots), self.fatal.clone())
    }

    /// Begins to receive a snapshot of `size_bytes` from another master. Blocking.
    pub fn receive_snapshot(&self, size_bytes: u64) -> std::io::Result<SnapshotReceiver> {
        self.snapshots.receive(size_bytes)
    }

    /// Returns a handle with which the RPC server can do what [`receive_snapshot`](Self::receive_snapshot) does.
    pub fn snapshot_inbox(&self) -> SnapshotInbox {
        SnapshotInbox {
            snapshots: Arc::clone(&self.snapshots),
        }
    }

    /// Returns a handle that tracks the end of the log.
    pub fn log_end(&self) -> LogEnd {
        LogEnd {
            tail: Arc::clone(&self.log.tail),
            vote_sync: Arc::clone(&self.log.vote_sync),
        }
    }

    /// Returns a handle for checking that the disk still works.
    pub fn disk_probe(&self) -> crate::DiskProbe {
        crate::DiskProbe {
            database_dir: self.log.database.path().join(crate::database::DB_DIRECTORY),
            snapshots: Arc::downgrade(&self.snapshots),
        }
    }

    /// Returns the handle that reports the first storage failure. The caller should wait on it, and then end the
    /// process.
    pub fn fatal(&self) -> Fatal {
        self.fatal.clone()
    }

    /// The number of writes and syncs since the store was opened.
    pub fn write_counts(&self) -> WriteCounts {
        let (writes, syncs) = self.log.database.counts();
        WriteCounts { writes, syncs }
    }

    /// Waits until all queued operations are durable, stops the writer and closes the database. Call this after
    /// `Raft::shutdown` has dropped the log store and its readers; otherwise the last of them closes the database. A
    /// snapshot that is still being encoded is discarded.
    pub async fn close(self) -> std::io::Result<()> {
        // Take the writer before the first await, so that a caller that gives up on a hung disk does not block in
        // `drop`.
        let writer = self.log.writer.take();
        let flushed = self.log.barrier().await;
        // Close the snapshots before the database, whose lock keeps other stores out of the directory.
        let snapshots = Arc::clone(&self.snapshots);
        tokio::task::spawn_blocking(move || snapshots.close())
            .await
            .map_err(std::io::Error::other)?;
        drop(self);
        // The writer exits when the last sender is dropped, which openraft's tasks may still hold for a moment.
        if let Some(writer) = writer {
            tokio::task::spawn_blocking(move || writer.join())
                .await
                .map_err(std::io::Error::other)?
                .map_err(|_| std::io::Error::other("the Raft log's writer thread panicked"))?;
        }
        flushed
    }
}

/// A live view of the end of a store's log. It is cheap to clone, and does not keep the store open.
#[derive(Clone)]
pub struct LogEnd {
    vote_sync: VoteSync,
    tail: Arc<Tail>,
}

impl LogEnd {
    /// When the latest write of a vote started and became durable. `None` before the first one.
    pub fn last_vote_sync(&self) -> Option<Range<Instant>> {
        self.vote_sync.lock().clone()
    }

    /// Whether `leader` is the vote on this disk, and its log up to `upto` is known to be on this disk too. If so, no
    /// vote or entry of a later term was acknowledged before this call.
    pub fn is_durable(&self, leader: &Vote, upto: Option<LogId>) -> bool {
        self.tail.is_durable(leader, upto)
    }

    /// Calls `observer` with the duration of each synced write from now on. Only the first call has an effect.
    pub fn observe_syncs(&self, observer: impl Fn(Duration) + Send + Sync + 'static) {
        let _ = self.tail.sync_observer.set(Box::new(observer));
    }

    /// When the write that is in progress started.
    pub fn writing_since(&self) -> Option<Instant> {
        self.tail.writing_since()
    }

    /// How long the write that is in progress has taken so far; zero if there is none.
    pub fn current_write_time(&self) -> Duration {
        self.tail
            .writing_since()
            .map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// The id of the last entry, even if it has been purged after a snapshot. Of two masters of one cluster, the one
    /// whose last entry is greater (by term, then by index) holds everything that the other could have acknowledged.
    pub fn last(&self) -> Option<LogId> {
        let (purged, last) = self.tail.bounds();
        last.max(purged)
    }
}

impl std::fmt::Debug for LogEnd {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("LogEnd").field(&self.last()).finish()
    }
}

/// Receives snapshots into a store's directory. Cheap to clone.
#[derive(Clone)]
pub struct SnapshotInbox {
    snapshots: Arc<Snapshots>,
}

impl SnapshotInbox {
    /// Begins to receive a snapshot of `size_bytes` from another master. Blocking.
    pub fn receive(&self, size_bytes: u64) -> std::io::Result<SnapshotReceiver> {
        self.snapshots.receive(size_bytes)
    }
}

fn has_snapshots(directory: &Path) -> bool {
    std::fs::read_dir(directory).is_ok_and(|mut entries| entries.next().is_some())
}

/// Checks that the snapshot, the log and the committed index are consistent, with no entries missing between them.
pub(crate) fn check_whole(
    path: &Path,
    purged: Option<LogId>,
    last: Option<LogId>,
    committed: Option<LogId>,
    snapshot: Option<LogId>,
) -> Result<(), OpenError> {
    let damaged = |record: &str, detail| {
        Err(OpenError::Damaged {
            path: path.to_owned(),
            record: record.into(),
            detail,
        })
    };
    let index = |id: Option<LogId>| id.map(|id| id.index());
    if index(purged) > index(snapshot) {
        let have = snapshot.map_or("there is none".to_owned(), |id| {
            format!("the newest one ends at {id}")
        });
        let upto = purged.map(|id| id.to_string()).unwrap_or_default();
        return damaged(
            "the snapshot",
            format!("the log was purged up to {upto}, so a snapshot up to there must exist, but {have}"),
        );
    }
    if index(committed) > index(last).max(index(snapshot)) {
        let upto = committed.map(|id| id.to_string()).unwrap_or_default();
        return damaged(
            "the log",
            format!("entries up to {upto} were committed, but log and snapshot end before"),
        );
    }
    Ok(())
}
