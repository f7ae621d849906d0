//! A master's database in memory. It can be slow, hang, and lose its unsynced writes.

use crate::timeline;
use futures_util::{FutureExt, future::BoxFuture};
use mooncake_raft_store::{
    decode_entry, decode_log_id,
    engine::{AsyncEngine, Change, Engine, Family, Records},
};
use mooncake_testbed::checks::log::LogEntry;
use parking_lot::Mutex;
use std::{collections::BTreeMap, io, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

/// The size of the version and checksum that precede each stored value.
const FRAME_BYTES: usize = 5;
/// The interval at which a blocked write checks whether its disk has recovered.
const POLL: Duration = Duration::from_millis(100);

type Table = BTreeMap<(Family, Vec<u8>), Vec<u8>>;

/// The stored form of every entry that a master of one cluster has committed, by index. It is never purged.
#[derive(Default)]
pub struct CommittedLog(Mutex<BTreeMap<u64, Vec<u8>>>);

impl CommittedLog {
    pub fn entries(&self) -> anyhow::Result<Vec<LogEntry>> {
        self.entries_from(0)
    }

    pub fn entries_from(&self, index: u64) -> anyhow::Result<Vec<LogEntry>> {
        let decode = |record: &Vec<u8>| LogEntry::decode(&decode_entry(&record[FRAME_BYTES..])?);
        self.0
            .lock()
            .range(index..)
            .map(|(_, record)| decode(record))
            .collect()
    }
}

#[derive(Default)]
pub struct Disk {
    /// The time that each sync takes, in addition to a jitter of a few milliseconds. `Duration::MAX` means that it
    /// hangs.
    pub latency: Mutex<Duration>,
    content: Mutex<Content>,
    log: Arc<CommittedLog>,
}

#[derive(Clone, Default)]
struct Content {
    current: Table,
    durable: Table,
    unsynced: Vec<Change>,
    /// The entries before this index have been copied to the shared `CommittedLog`.
    reported: u64,
}

fn apply(table: &mut Table, change: Change) {
    match change {
        Change::Put(family, key, value) => drop(table.insert((family, key), value)),
        Change::Delete(family, keys) => table.retain(|(of, key), _| *of != family || !keys.contains(key)),
    }
}

impl Disk {
    pub fn new(log: Arc<CommittedLog>) -> Self {
        Self {
            log,
            ..Self::default()
        }
    }

    /// Copies this disk for a new cluster. The copy has its own `CommittedLog`, because the two clusters' logs will
    /// diverge.
    pub fn fork(&self) -> Self {
        Self {
            content: Mutex::new(self.content.lock().clone()),
            ..Self::default()
        }
    }

    pub fn lose_power(&self) {
        let content = &mut *self.content.lock();
        content.unsynced.clear();
        content.current.clone_from(&content.durable);
    }

    fn report_committed(&self, content: &mut Content, committed: &[u8]) -> Option<()> {
        let last = decode_log_id(&committed[FRAME_BYTES..]).ok()??;
        let record = |index: u64| content.current.get(&(Family::Log, index.to_be_bytes().into()));
        // After a snapshot is installed, the log may lack the last committed entry, and the entries before it may be
        // uncommitted ones of a former leader. Record nothing in that case.
        decode_entry(&record(last.index())?[FRAME_BYTES..])
            .ok()
            .filter(|entry| entry.log_id == last)?;
        for (index, record) in
            (content.reported..=last.index()).filter_map(|index| Some((index, record(index)?)))
        {
            if self.log.0.lock().entry(index).or_insert_with(|| record.clone()) != record {
                timeline::fail(
                    "digests",
                    format!("two different entries were committed at index {index}"),
                );
            }
        }
        content.reported = last.index() + 1;
        Some(())
    }
}

impl Engine for Disk {
    fn write(&self, batch: Vec<Change>, sync: bool) -> io::Result<()> {
        let content = &mut *self.content.lock();
        // Record committed entries before each change, because a purge in this batch may remove entries that the batch
        // also commits.
        let committed = batch.iter().find_map(|change| match change {
            Change::Put(Family::Meta, key, value) if key == b"committed" => Some(value),
            _ => None,
        });
        for change in &batch {
            if let Some(committed) = committed {
                self.report_committed(content, committed);
            }
            apply(&mut content.current, change.clone());
        }
        content.unsynced.extend(batch);
        if sync {
            content
                .unsynced
                .drain(..)
                .for_each(|change| apply(&mut content.durable, change));
        }
        Ok(())
    }

    fn scan(&self, family: Family, from: &[u8]) -> Records<'_> {
        let content = self.content.lock();
        let records = content
            .current
            .range((family, from.to_vec())..)
            .take_while(|((of, _), _)| *of == family);
        Box::new(
            Vec::from_iter(records.map(|((_, key), value)| Ok((key[..].into(), value[..].into()))))
                .into_iter(),
        )
    }
}

impl AsyncEngine for Disk {
    fn delay(&self, sync: bool) -> BoxFuture<'_, ()> {
        let (started, jitter) = (Instant::now(), Duration::from_micros(rand::random_range(1..3000)));
        let left = move || {
            self.latency
                .lock()
                .saturating_add(jitter)
                .checked_sub(started.elapsed())
        };
        async move {
            while sync && let Some(left) = left() {
                sleep(left.min(POLL)).await;
            }
        }
        .boxed()
    }
}
