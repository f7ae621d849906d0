//! Reads the committed log from the disks of stopped masters.
//!
//! Masters that were started with [`KEEP_THE_LOG`] have the whole log. Others have only their last snapshot and the
//! later entries, so [`merge`] starts at the earliest snapshot from which the log continues without a gap.

use anyhow::{Context, Result};
use mooncake_raft_store::{Entry, LogId, Offline, OpenOptions, Store};
use mooncake_state::{State, log};
use openraft::{EntryPayload, storage::RaftLogReader, storage::RaftLogStorage};
use std::{
    fs::File,
    io::{BufWriter, Write},
    path::Path,
};

/// Arguments of a master that never removes an entry from its log.
pub const KEEP_THE_LOG: [&str; 2] = ["--snapshot-every", "1000000000"];
/// Arguments that make a master purge its log soon enough that a follower that was down for a few seconds needs a
/// snapshot. That happens once it lags by two snapshot intervals. A few seconds of the log remain to be checked.
pub const TAKE_SNAPSHOTS: [&str; 4] = ["--snapshot-every", "150", "--snapshot-keep", "20"];
/// Additional arguments for one of those masters, so that its snapshot is older and more of the log can be checked.
pub const KEEP_LONGER: [&str; 2] = ["--snapshot-every", "600"];

/// One entry of the Raft log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogEntry {
    /// The entry's index in the log.
    pub index: u64,
    /// The term of the leader that wrote it.
    pub term: u64,
    /// The state machine command. `None` for Raft's own entries (blank or membership).
    pub command: Option<log::Entry>,
}

impl LogEntry {
    /// Decodes the command in a Raft entry.
    pub fn decode(entry: &Entry) -> Result<Self> {
        let command = match &entry.payload {
            EntryPayload::Normal(command) => Some(log::Entry::decode(&command.0)?),
            EntryPayload::Blank | EntryPayload::Membership(_) => None,
        };
        Ok(Self {
            index: entry.log_id.index(),
            term: entry.log_id.committed_leader_id().term,
            command,
        })
    }
}

/// A Raft snapshot, from which a replay starts.
#[derive(Clone, Debug)]
pub struct Base {
    /// The index of the last entry that the snapshot includes.
    pub index: u64,
    /// The term of that entry.
    pub term: u64,
    /// The state after that entry.
    pub state: State,
}

/// What is on one master's disk.
#[derive(Clone, Debug, Default)]
pub struct DiskLog {
    /// The master's snapshot, if it has taken or received one.
    pub base: Option<Base>,
    /// The master's log entries, including any that the snapshot also covers.
    pub entries: Vec<LogEntry>,
}

impl DiskLog {
    /// The term and index of the last entry, or of the snapshot if that is later.
    fn end(&self) -> Option<(u64, u64)> {
        let entry = self.entries.last().map(|e| (e.term, e.index));
        entry.max(self.base.as_ref().map(|b| (b.term, b.index)))
    }

    fn at(&self, index: u64) -> Option<&LogEntry> {
        let first = self.entries.first()?.index;
        self.entries.get(usize::try_from(index.checked_sub(first)?).ok()?)
    }
}

/// Reads the snapshot and log in the data directory of master `node_id`, which must be stopped.
pub async fn read(directory: &Path, cluster_id: &str, node_id: u64) -> Result<DiskLog> {
    let options = OpenOptions {
        cluster_id: cluster_id.to_owned(),
        node_id,
    };
    let path = directory.to_owned();
    let (base, store) = tokio::task::spawn_blocking(move || -> Result<_> {
        // Read the snapshot before opening the store, because each locks the directory.
        let base = base(&path)?;
        Ok((base, Store::open(path, options)?))
    })
    .await??;
    let mut log = store.take_log_store().context("the log is taken")?;
    let state = log.get_log_state().await?;
    let mut at = state.last_purged_log_id.map_or(0, |id: LogId| id.index() + 1);
    let end = state.last_log_id.map_or(0, |id: LogId| id.index() + 1);
    let mut reader = log.get_log_reader().await;
    let mut entries = Vec::new();
    while at < end {
        let piece = reader.limited_get_log_entries(at, end).await?;
        let Some(last) = piece.last() else { break };
        at = last.log_id.index() + 1;
        for entry in piece {
            let decoded = LogEntry::decode(&entry);
            entries
                .push(decoded.with_context(|| format!("entry {} of {}", entry.log_id, directory.display()))?);
        }
    }
    drop((reader, log));
    store.close().await?;
    Ok(DiskLog { base, entries })
}

fn base(directory: &Path) -> Result<Option<Base>> {
    let Some((meta, mut bytes)) = Offline::open(directory)?.snapshot()? else {
        return Ok(None);
    };
    let last = meta.last_log_id.context("a snapshot of nothing")?;
    Ok(Some(Base {
        index: last.index(),
        term: last.committed_leader_id().term,
        state: State::read_snapshot(&mut bytes)
            .with_context(|| format!("the snapshot in {}", directory.display()))?,
    }))
}

/// The log that results from merging several masters' disks.
#[derive(Clone, Debug, Default)]
pub struct Merged {
    /// The snapshot from which the entries continue. `None` if they start at the beginning of the log.
    pub base: Option<Base>,
    /// The entries, without gaps.
    pub entries: Vec<LogEntry>,
    /// Descriptions of where the masters' logs differ within the committed range.
    pub conflicts: Vec<String>,
}

impl Merged {
    /// Appends the log to a file for `scripts/test-replay.sh`.
    pub(super) fn append_to(&self, path: &Path) -> Result<()> {
        let mut file = BufWriter::new(File::options().create(true).append(true).open(path)?);
        let hex = |bytes: Vec<u8>| String::from_iter(bytes.iter().map(|byte| format!("{byte:02x}")));
        let (first, state) = self
            .base
            .as_ref()
            .map_or((0, State::new()), |base| (base.index + 1, base.state.clone()));
        writeln!(file, "snapshot {}", hex(state.encode_snapshot()))?;
        for entry in self.entries.iter().filter(|entry| entry.index >= first) {
            if let Some(command) = &entry.command {
                writeln!(
                    file,
                    "{} {}",
                    entry.index,
                    hex(command.encode().expect("it was in a log"))
                )?;
            }
        }
        Ok(file.flush()?)
    }
}

/// Merges the masters' logs into one that has every committed entry. It takes the most up-to-date log, as an election
/// would, and prepends the earlier entries that others still have. Differences up to index `committed` are conflicts.
pub fn merge(mut logs: Vec<(u64, DiskLog)>, committed: u64) -> Merged {
    logs.sort_by_key(|(_, log)| log.end());
    let Some((best, newest)) = logs.pop() else {
        return Merged::default();
    };
    let mut conflicts = Vec::new();
    for (other, log) in &logs {
        let pairs = log.entries.iter().filter_map(|a| Some((a, newest.at(a.index)?)));
        let differs = pairs
            .take_while(|(a, _)| a.index <= committed)
            .find(|(a, b)| a != b);
        if let Some((a, b)) = differs {
            conflicts.push(format!(
                "entry {} has term {} on master {other} and term {} on master {best}{}",
                a.index,
                a.term,
                b.term,
                if a.term == b.term {
                    ", with other content"
                } else {
                    ""
                }
            ));
        }
    }
    let last = newest.end().map_or(0, |(_, index)| index);
    if last < committed {
        conflicts.push(format!(
            "index {committed} was applied by a master, and the longest log (of master {best}) ends at {last}"
        ));
    }
    let mut entries = newest.entries;
    if entries.is_empty() {
        return Merged {
            base: newest.base,
            entries,
            conflicts,
        };
    }
    let mut bases: Vec<Base> = newest.base.into_iter().collect();
    logs.sort_by_key(|(_, log)| std::cmp::Reverse(log.entries.first().map(|e| e.index)));
    for (_, log) in logs {
        // By Raft's log matching property, two logs with the same term at one index are identical up to that index.
        if let Some(first) = entries.first()
            && let Some(same) = log.at(first.index)
            && same.term == first.term
        {
            let first = first.index;
            let before = log.entries.into_iter().take_while(|e| e.index < first);
            entries = before.chain(entries).collect();
        }
        bases.extend(log.base);
    }
    let first = entries.first().map_or(0, |e| e.index);
    // A complete log starts at index 0 in openraft, and at index 1 in the unit tests.
    let base = match first <= 1 {
        true => None,
        false => bases
            .into_iter()
            .filter(|b| b.index + 1 >= first)
            .min_by_key(|b| b.index),
    };
    Merged {
        base,
        entries,
        conflicts,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mooncake_raft_store::log_id;

    fn entry(index: u64, term: u64) -> LogEntry {
        LogEntry {
            index,
            term,
            command: None,
        }
    }

    /// Entries from index `first` on.
    fn log_from(first: u64, terms: &[u64]) -> DiskLog {
        DiskLog {
            base: None,
            entries: (first..).zip(terms).map(|(i, t)| entry(i, *t)).collect(),
        }
    }

    fn log(terms: &[u64]) -> DiskLog {
        log_from(1, terms)
    }

    /// Gives `log` a snapshot at this index and term.
    fn behind(index: u64, term: u64, mut log: DiskLog) -> DiskLog {
        let state = State::new();
        log.base = Some(Base { index, term, state });
        log
    }

    fn indexes(merged: &Merged) -> Vec<u64> {
        merged.entries.iter().map(|e| e.index).collect()
    }

    #[test]
    fn merge_picks_most_up_to_date_log_and_reports_committed_differences() {
        // The second log is longer, but its last entries were never committed.
        let logs = || vec![(1, log(&[1, 1, 3])), (2, log(&[1, 1, 2, 2])), (3, log(&[1]))];
        let merged = merge(logs(), 2);
        assert_eq!(merged.entries, log(&[1, 1, 3]).entries);
        assert!(merged.conflicts.is_empty() && merged.base.is_none());
        let conflicts = merge(logs(), 3).conflicts;
        assert_eq!(conflicts.len(), 1, "{conflicts:?}");
        let conflicts = merge(logs(), 4).conflicts;
        assert!(conflicts.iter().any(|c| c.contains("ends at 3")), "{conflicts:?}");
    }

    #[test]
    fn different_entries_with_same_index_and_term_are_a_conflict() {
        let mut other = log(&[1, 1]);
        other.entries[1].command = Some(log::Mutation::Prune {}.at(1));
        let conflicts = merge(vec![(1, log(&[1, 1])), (2, other)], 2).conflicts;
        assert!(conflicts[0].contains("other content"), "{conflicts:?}");
    }

    #[test]
    fn purged_logs_are_joined_and_begin_at_the_earliest_snapshot_without_a_gap() {
        let newest = behind(7, 1, log_from(7, &[1, 2, 2]));
        // This log starts and ends earlier than `newest`.
        let other = behind(5, 1, log_from(4, &[1, 1, 1, 1]));
        // This snapshot is unusable, because a gap follows it.
        let old = behind(2, 1, log_from(3, &[]));
        let merged = merge(vec![(1, newest.clone()), (2, other), (3, old)], 9);
        assert_eq!(indexes(&merged), [4, 5, 6, 7, 8, 9]);
        assert_eq!(merged.base.map(|b| b.index), Some(5));
        assert_eq!(merged.conflicts, Vec::<String>::new());

        // Entries that differ where the logs overlap are still a conflict.
        let stale = behind(5, 1, log_from(6, &[1, 1, 1]));
        let merged = merge(vec![(1, newest), (2, stale)], 9);
        assert_eq!(indexes(&merged), [6, 7, 8, 9]);
        assert_eq!(merged.conflicts.len(), 1, "{:?}", merged.conflicts);
    }

    #[test]
    fn merge_prefers_newer_snapshot_without_entries_to_older_log() {
        let snapshot = behind(9, 3, DiskLog::default());
        let merged = merge(vec![(1, snapshot), (2, log(&[1, 1]))], 9);
        assert_eq!(merged.base.map(|b| b.index), Some(9));
        assert_eq!(merged.conflicts, Vec::<String>::new());
    }

    #[tokio::test]
    async fn a_stopped_masters_log_is_read() {
        let dir = tempfile::tempdir().unwrap();
        let options = OpenOptions {
            cluster_id: "c".into(),
            node_id: 1,
        };
        let store = Store::open(dir.path(), options).unwrap();
        let mut writer = store.take_log_store().unwrap();
        let tick = log::Mutation::Prune {}.at(5);
        let payloads = [
            EntryPayload::Blank,
            EntryPayload::Normal(mooncake_raft_store::Command(tick.encode().unwrap())),
        ];
        let entries = (1..)
            .zip(payloads)
            .map(|(index, payload)| mooncake_raft_store::Entry {
                log_id: log_id(7, index),
                payload,
            });
        let entries: Vec<_> = entries.collect();
        writer
            .append(entries, openraft::storage::IOFlushed::noop())
            .await
            .unwrap();
        drop(writer);
        store.close().await.unwrap();
        let mut ticked = entry(2, 7);
        ticked.command = Some(tick);
        let read = read(dir.path(), "c", 1).await.unwrap();
        assert_eq!(read.entries, [entry(1, 7), ticked]);
        assert!(read.base.is_none());
    }
}
