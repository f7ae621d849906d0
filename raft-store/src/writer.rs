//! The single writer thread. It commits operations in groups, with one sync per group.
//!
//! Guaranteed: everything acknowledged is durable. Votes, log entries, truncations and purges are all acknowledged in
//! call order. After the first failure, nothing is acknowledged any more, even if it would have succeeded.
//!
//! Not guaranteed: durability of the committed index, which is synced only with the next group. It merely speeds up
//! recovery, so losing its latest value in a power loss is harmless.

use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Instant;

use openraft::storage::IOFlushed;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};

use crate::database::Database;
use crate::engine::AsyncEngine;
use crate::error::Fatal;
use crate::tail::Tail;
use crate::types::{LogId, TypeConfig, Vote};
use crate::{meta, records};

/// The maximum number of queued operations. openraft pipelines its appends, and waits once the queue is full, which
/// applies backpressure to a leader with a slow disk.
pub(crate) const MAX_QUEUED_OPS: usize = 1024;
/// The maximum number of operations per sync. A larger group would only delay its first operation.
const MAX_GROUP_OPS: usize = 256;
/// The maximum bytes per sync, so that writing a group takes far less time than an election.
const MAX_GROUP_BYTES: usize = 8 * 1024 * 1024;

/// An operation in the writer's queue.
pub(crate) enum Op {
    Append {
        /// The index to store as the log's first, if the log was empty and never purged.
        first: Option<u64>,
        /// Each entry's index and framed record, in order.
        records: Vec<(u64, Vec<u8>)>,
        callback: IOFlushed<TypeConfig>,
        /// The entries' share of the limit on unflushed bytes. It is released when they are durable.
        room: OwnedSemaphorePermit,
    },
    Vote {
        vote: Vote,
        done: oneshot::Sender<io::Result<()>>,
    },
    /// Removes all entries from this index on.
    Truncate {
        from: u64,
        /// The last entry that stays.
        last: Option<LogId>,
        done: oneshot::Sender<io::Result<()>>,
    },
    Purge {
        upto: LogId,
        done: oneshot::Sender<io::Result<()>>,
    },
    /// Saves the committed log id. No caller waits for this, and it forces no sync.
    Committed { committed: Option<LogId> },
    /// Completes when all earlier operations are durable.
    Barrier { done: oneshot::Sender<io::Result<()>> },
}

impl Op {
    fn size_bytes(&self) -> usize {
        match self {
            Op::Append { records, .. } => records.iter().map(|(_, record)| record.len()).sum(),
            _ => 0,
        }
    }

    fn needs_sync(&self) -> bool {
        !matches!(self, Op::Committed { .. })
    }
}

/// An acknowledgement to send once its group is durable.
enum Reply {
    Flushed {
        callback: IOFlushed<TypeConfig>,
        last: u64,
        room: OwnedSemaphorePermit,
    },
    Voted {
        vote: Vote,
        done: oneshot::Sender<io::Result<()>>,
    },
    Truncated {
        from: u64,
        last: Option<LogId>,
        done: oneshot::Sender<io::Result<()>>,
    },
    Purged {
        upto: LogId,
        done: oneshot::Sender<io::Result<()>>,
    },
    Done(oneshot::Sender<io::Result<()>>),
}

/// Reports a panic of the writer as the store's fatal failure, because no operation would ever complete again.
struct PanicGuard<'a>(&'a Fatal);

impl Drop for PanicGuard<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.set("the Raft log's writer thread panicked");
        }
    }
}

/// Joins the writer thread on drop, so every sender must be dropped first.
///
/// The thread keeps the database open. If the process exits while it closes RocksDB, RocksDB's static destructors have
/// already run and it aborts.
pub(crate) struct WriterThread(parking_lot::Mutex<Option<JoinHandle<()>>>);

impl WriterThread {
    pub(crate) fn new(thread: Option<JoinHandle<()>>) -> Self {
        Self(thread.into())
    }

    /// Makes the caller responsible for joining.
    pub(crate) fn take(&self) -> Option<JoinHandle<()>> {
        self.0.lock().take()
    }
}

impl Drop for WriterThread {
    fn drop(&mut self) {
        // An acknowledgement runs a waker, which could drop the last handle on the writer thread itself.
        if let Some(thread) = self.take()
            && thread.thread().id() != std::thread::current().id()
        {
            // Ignore the result, because `PanicGuard` has already reported any panic.
            let _ = thread.join();
        }
    }
}

pub(crate) struct Writer {
    database: Arc<Database>,
    tail: Arc<Tail>,
    fatal: Fatal,
}

impl Writer {
    /// Starts the writer, as a task if the engine is asynchronous and as a thread otherwise. It exits once every sender
    /// is dropped and the queue is drained.
    pub(crate) fn spawn(
        database: Arc<Database>,
        tail: Arc<Tail>,
        fatal: Fatal,
        engine: Option<Arc<dyn AsyncEngine>>,
    ) -> io::Result<(mpsc::Sender<Op>, Option<JoinHandle<()>>)> {
        let (sender, receiver) = mpsc::channel(MAX_QUEUED_OPS);
        let writer = Self {
            database,
            tail,
            fatal,
        };
        if let Some(engine) = engine {
            tokio::spawn(writer.run_task(receiver, engine));
            return Ok((sender, None));
        }
        let thread = std::thread::Builder::new()
            .name("raft-log-writer".into())
            .spawn(move || writer.run(receiver))?;
        Ok((sender, Some(thread)))
    }

    fn run(self, mut queue: mpsc::Receiver<Op>) {
        let _guard = PanicGuard(&self.fatal);
        let mut carried = None;
        while let Some(first) = carried.take().or_else(|| queue.blocking_recv()) {
            self.commit(self.begin_group(first, &mut queue, &mut carried));
        }
    }

    async fn run_task(self, mut queue: mpsc::Receiver<Op>, engine: Arc<dyn AsyncEngine>) {
        let mut carried = queue.recv().await;
        while let Some(first) = carried.take() {
            let group = self.begin_group(first, &mut queue, &mut carried);
            engine.delay(group.iter().any(Op::needs_sync)).await;
            self.commit(group);
            if carried.is_none() {
                carried = queue.recv().await;
            }
        }
    }

    /// Collects the queued operations for one write. One that does not fit is left in `carried`.
    fn begin_group(&self, first: Op, queue: &mut mpsc::Receiver<Op>, carried: &mut Option<Op>) -> Vec<Op> {
        let mut bytes = first.size_bytes();
        let mut group = vec![first];
        while group.len() < MAX_GROUP_OPS {
            let Ok(op) = queue.try_recv() else { break };
            bytes += op.size_bytes();
            if bytes > MAX_GROUP_BYTES {
                *carried = Some(op);
                break;
            }
            group.push(op);
        }
        self.tail.set_writing_since(Some(Instant::now()));
        group
    }

    fn commit(&self, group: Vec<Op>) {
        let sync = group.iter().any(Op::needs_sync);
        let cuts = group
            .iter()
            .any(|op| matches!(op, Op::Truncate { .. } | Op::Purge { .. }));
        let mut batch = Vec::new();
        let mut replies = Vec::with_capacity(group.len());
        let mut committed = None;
        for op in group {
            match op {
                Op::Append {
                    first,
                    records,
                    callback,
                    room,
                } => {
                    if let Some(first) = first {
                        meta::put_first(&mut batch, first);
                    }
                    let mut last = 0;
                    for (index, record) in records {
                        records::put(&mut batch, index, record);
                        last = index;
                    }
                    replies.push(Reply::Flushed { callback, last, room });
                }
                Op::Vote { vote, done } => {
                    meta::put_vote(&mut batch, &vote);
                    replies.push(Reply::Voted { vote, done });
                }
                Op::Truncate { from, last, done } => {
                    records::delete_from(&mut batch, from);
                    replies.push(Reply::Truncated { from, last, done });
                }
                Op::Purge { upto, done } => {
                    records::delete_upto(&mut batch, upto.index());
                    meta::put_purged(&mut batch, &upto);
                    replies.push(Reply::Purged { upto, done });
                }
                // Only the group's last committed id is written. It goes at the end of the batch, so that it never
                // precedes the entries that it refers to.
                Op::Committed { committed: value } => committed = Some(value),
                Op::Barrier { done } => replies.push(Reply::Done(done)),
            }
        }
        if let Some(committed) = committed {
            meta::put_committed(&mut batch, committed.as_ref());
        }
        let held = cuts.then(|| self.tail.cut());
        // After a failure the disk's content is unknown, so every later write is refused without being attempted.
        let began = Instant::now();
        let result = self.fatal.check().and_then(|()| {
            self.database.write(batch, sync).map_err(|error| {
                self.fatal.set(format!(
                    "writing the Raft log in {}: {error}",
                    self.database.path().display()
                ))
            })
        });
        if let Some(observe) = self.tail.sync_observer.get().filter(|_| sync) {
            observe(began.elapsed());
        }
        // Update the in-memory tail to match the disk, in call order, before sending any acknowledgement.
        if result.is_ok() {
            for reply in &replies {
                match reply {
                    Reply::Flushed { last, .. } => self.tail.flushed(*last),
                    Reply::Voted { vote, .. } => self.tail.set_vote(*vote),
                    Reply::Truncated { from, last, .. } => self.tail.truncated(*from, *last),
                    Reply::Purged { upto, .. } => self.tail.purged(*upto),
                    Reply::Done(_) => {}
                }
            }
        }
        drop(held);
        for reply in replies {
            let result = match &result {
                Ok(()) => Ok(()),
                Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
            };
            match reply {
                Reply::Flushed { callback, room, .. } => {
                    drop(room);
                    callback.io_completed(result);
                }
                // The caller may have stopped waiting, so ignore a failed send.
                Reply::Voted { done, .. }
                | Reply::Truncated { done, .. }
                | Reply::Purged { done, .. }
                | Reply::Done(done) => drop(done.send(result)),
            }
        }
        self.tail.set_writing_since(None);
    }
}

#[cfg(test)]
mod tests {
    use openraft::EntryPayload;
    use openraft::type_config::TypeConfigExt as _;
    use tokio::sync::Semaphore;

    use super::*;
    use crate::meta::Meta;
    use crate::types::{Entry, log_id};

    #[test]
    fn queued_appends_share_one_sync_and_are_acknowledged_in_order() {
        const APPENDS: u64 = 200;
        let directory = tempfile::tempdir().unwrap();
        let (database, _) = Database::open(directory.path(), false).unwrap();
        let (database, tail) = (Arc::new(database), Arc::new(Tail::new(&Meta::default(), None)));
        let room = Arc::new(Semaphore::new(Semaphore::MAX_PERMITS));
        let (queue, thread) =
            Writer::spawn(Arc::clone(&database), Arc::clone(&tail), Fatal::new(), None).unwrap();

        // Hold the read lock, which blocks the purge and so makes the appends queue up behind it.
        let held = tail.hold();
        let (done, mut purged) = oneshot::channel();
        queue
            .blocking_send(Op::Purge {
                upto: log_id(1, 9),
                done,
            })
            .unwrap();
        let mut waiting = Vec::new();
        for index in 10..10 + APPENDS {
            let entry = Entry {
                log_id: log_id(1, index),
                payload: EntryPayload::Blank,
            };
            let (signal, flushed) = TypeConfig::oneshot();
            let op = Op::Append {
                first: None,
                records: vec![records::seal(&entry)],
                callback: IOFlushed::signal(signal),
                room: Arc::clone(&room).try_acquire_many_owned(1).unwrap(),
            };
            queue.blocking_send(op).unwrap();
            waiting.push(flushed);
        }
        assert!(
            purged.try_recv().is_err() && waiting[0].try_recv().is_err(),
            "acknowledged too early"
        );
        assert_eq!(database.counts(), (0, 0));
        drop(held);
        waiting.pop().unwrap().blocking_recv().unwrap().unwrap();
        purged.try_recv().unwrap().unwrap();
        for mut flushed in waiting {
            flushed
                .try_recv()
                .expect("an earlier call was overtaken")
                .unwrap();
        }
        let (writes, syncs) = database.counts();
        assert!(
            writes <= 2 && syncs == writes,
            "{writes} writes and {syncs} syncs for {APPENDS} appends"
        );
        assert_eq!(
            records::read(&database, 10, 10 + APPENDS, usize::MAX)
                .unwrap()
                .len() as u64,
            APPENDS
        );
        drop(queue);
        thread.unwrap().join().unwrap();
    }

    #[test]
    fn after_a_failure_nothing_is_written_or_acknowledged() {
        let directory = tempfile::tempdir().unwrap();
        let (database, _) = Database::open(directory.path(), false).unwrap();
        let (database, tail, fatal) = (
            Arc::new(database),
            Arc::new(Tail::new(&Meta::default(), None)),
            Fatal::new(),
        );
        let (queue, thread) =
            Writer::spawn(Arc::clone(&database), Arc::clone(&tail), fatal.clone(), None).unwrap();
        fatal.set("the disk is gone");
        let (done, answer) = oneshot::channel();
        queue
            .blocking_send(Op::Vote {
                vote: Vote::new(4, 1),
                done,
            })
            .unwrap();
        let error = answer.blocking_recv().unwrap().unwrap_err();
        assert!(error.to_string().contains("the disk is gone"), "{error}");
        assert_eq!(tail.vote(), None);
        assert_eq!(database.counts(), (0, 0));
        drop(queue);
        thread.unwrap().join().unwrap();
    }
}
