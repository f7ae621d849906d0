//! The in-memory end of the log: entries that are not durable yet, and the most recently written ones.
//!
//! openraft requires entries to be readable when `append` returns, before they are durable. It also reads every entry
//! again soon, to replicate and apply it. Both are served from memory.

use std::collections::VecDeque;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use openraft::EntryPayload;
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};

use crate::meta::Meta;
use crate::types::{Entry, LogId, Vote};

/// The maximum bytes of durable entries that stay in memory. Entries for a follower that is further behind are read
/// from disk.
const MAX_DURABLE_BYTES: usize = 8 * 1024 * 1024;
/// The estimated memory that an entry takes in addition to its command.
const ENTRY_OVERHEAD_BYTES: usize = 96;

pub(crate) fn entry_bytes(entry: &Entry) -> usize {
    ENTRY_OVERHEAD_BYTES
        + match &entry.payload {
            EntryPayload::Normal(command) => command.0.len(),
            EntryPayload::Membership(membership) => 256 * membership.nodes().count(),
            EntryPayload::Blank => 0,
        }
}

/// The log's bounds, its most recent entries, the vote and the committed log id.
pub(crate) struct Tail {
    /// Held only briefly, and never across I/O or an `.await`, because the writer thread, the readers and the Raft core
    /// all take it.
    state: RwLock<State>,
    /// Write-locked while entries are removed from disk and memory, and read-locked while the disk is read, so that a
    /// reader never sees a half-done removal. Taken only on blocking threads, and before `state`.
    cuts: RwLock<()>,
    /// A callback that receives the duration of each synced write.
    pub(crate) sync_observer: OnceLock<Box<dyn Fn(Duration) + Send + Sync>>,
}

struct State {
    /// First index of a log that was never purged.
    first: u64,
    purged: Option<LogId>,
    last: Option<LogId>,
    vote: Option<Vote>,
    committed: Option<LogId>,
    /// Index of the first entry in `entries`; they are contiguous up to `last`.
    first_cached: u64,
    entries: VecDeque<Entry>,
    cached_bytes: usize,
    /// All entries below this index are durable.
    durable_end: u64,
    /// When the write that is in progress started.
    writing_since: Option<Instant>,
}

/// A requested range of entries, split into the part to read from disk and the part that is in memory.
pub(crate) struct Window {
    /// The first index to read: the start of the requested range, clamped to what the log holds.
    pub(crate) start: u64,
    /// The entries `start..disk_end` must be read from disk. That range is empty if all are in memory.
    pub(crate) disk_end: u64,
    pub(crate) cached: Vec<Entry>,
}

fn next_index(id: Option<&LogId>) -> u64 {
    id.map_or(0, |id| id.index().saturating_add(1))
}

impl Tail {
    pub(crate) fn new(meta: &Meta, last: Option<LogId>) -> Self {
        let next = next_index(last.as_ref());
        Self {
            cuts: RwLock::new(()),
            sync_observer: OnceLock::new(),
            state: RwLock::new(State {
                first: meta.first.unwrap_or(0),
                purged: meta.purged,
                last,
                vote: meta.vote,
                committed: meta.committed,
                first_cached: next,
                entries: VecDeque::new(),
                cached_bytes: 0,
                durable_end: next,
                writing_since: None,
            }),
        }
    }

    /// Keeps entries from being removed, while they are read from the disk.
    pub(crate) fn hold(&self) -> RwLockReadGuard<'_, ()> {
        self.cuts.read()
    }

    /// Keeps readers off the disk, while entries are removed.
    pub(crate) fn cut(&self) -> RwLockWriteGuard<'_, ()> {
        self.cuts.write()
    }

    /// Returns the ids of the last purged entry and of the last entry.
    pub(crate) fn bounds(&self) -> (Option<LogId>, Option<LogId>) {
        let state = self.state.read();
        (state.purged, state.last)
    }

    pub(crate) fn vote(&self) -> Option<Vote> {
        self.state.read().vote
    }

    pub(crate) fn set_vote(&self, vote: Vote) {
        self.state.write().vote = Some(vote);
    }

    /// See [`LogEnd::is_durable`](crate::LogEnd::is_durable).
    pub(crate) fn is_durable(&self, leader: &Vote, upto: Option<LogId>) -> bool {
        let state = self.state.read();
        // A log that ends in the leader's term is a prefix of the leader's log, so comparing indexes is enough.
        let is_prefix = state
            .last
            .is_some_and(|last| last.committed_leader_id().term == leader.leader_id.term);
        state.vote == Some(*leader) && is_prefix && next_index(upto.as_ref()) <= state.durable_end
    }

    pub(crate) fn writing_since(&self) -> Option<Instant> {
        self.state.read().writing_since
    }

    pub(crate) fn set_writing_since(&self, since: Option<Instant>) {
        self.state.write().writing_since = since;
    }

    pub(crate) fn committed(&self) -> Option<LogId> {
        self.state.read().committed
    }

    pub(crate) fn set_committed(&self, committed: Option<LogId>) {
        self.state.write().committed = committed;
    }

    /// Adds entries, which must follow the last one. If they are the first of a log that was never purged, returns
    /// their first index, which must be stored. Such a log may start at any index, although openraft starts at 0.
    pub(crate) fn append(&self, entries: Vec<Entry>) -> Result<Option<u64>, String> {
        let mut state = self.state.write();
        let mut last = state.last;
        for entry in &entries {
            let id = entry.log_id;
            if let Some(last) = &last {
                if Some(id.index()) != last.index().checked_add(1) {
                    return Err(format!(
                        "entry {id} does not follow the last one, {last}: the log would have a hole"
                    ));
                }
                if id.committed_leader_id() < last.committed_leader_id() {
                    return Err(format!("entry {id} has a lower term than the last one, {last}"));
                }
            }
            last = Some(id);
        }
        let Some(first) = entries.first().map(|entry| entry.log_id.index()) else {
            return Ok(None);
        };
        let begins = state.last.is_none();
        if begins {
            state.first = first;
            state.first_cached = first;
            state.durable_end = first;
        }
        state.last = last;
        for entry in entries {
            state.cached_bytes += entry_bytes(&entry);
            state.entries.push_back(entry);
        }
        Ok(begins.then_some(first))
    }

    /// Records that all entries up to index `last` are durable.
    pub(crate) fn flushed(&self, last: u64) {
        let mut state = self.state.write();
        state.durable_end = state.durable_end.max(last.saturating_add(1));
        while state.cached_bytes > MAX_DURABLE_BYTES && state.first_cached < state.durable_end {
            state.drop_first();
        }
    }

    /// Records that all entries from index `from` on were removed from disk, which makes `last` the last entry.
    pub(crate) fn truncated(&self, from: u64, last: Option<LogId>) {
        let mut state = self.state.write();
        while state
            .entries
            .back()
            .is_some_and(|entry| entry.log_id.index() >= from)
        {
            if let Some(entry) = state.entries.pop_back() {
                state.cached_bytes -= entry_bytes(&entry);
            }
        }
        state.last = last;
        state.durable_end = state.durable_end.min(from);
        state.first_cached = state.first_cached.min(from);
    }

    /// Hides the entries up to `upto` from readers, ahead of their purge. The log must contain `upto`.
    pub(crate) fn hide(&self, upto: LogId) {
        self.state.write().purged = Some(upto);
    }

    /// Records that all entries up to `upto` were removed from disk.
    pub(crate) fn purged(&self, upto: LogId) {
        let mut state = self.state.write();
        while state
            .entries
            .front()
            .is_some_and(|entry| entry.log_id.index() <= upto.index())
        {
            state.drop_first();
        }
        state.purged = state.purged.max(Some(upto));
        if next_index(state.last.as_ref()) <= upto.index() {
            state.last = Some(upto);
        }
        // If the log ends at the purge point, the purge point's log id becomes its last log id.
        if state.last.is_some_and(|last| last.index() == upto.index()) {
            state.last = Some(upto);
        }
        if state.entries.is_empty() {
            let next = next_index(state.last.as_ref());
            state.first_cached = next;
            state.durable_end = next;
        }
    }

    /// Splits `start..end` into the part that must be read from disk, and a copy of the cached entries up to
    /// `limit_bytes`.
    pub(crate) fn window(&self, start: u64, end: u64, limit_bytes: usize) -> Window {
        let state = self.state.read();
        let start = match &state.purged {
            Some(purged) => start.max(purged.index().saturating_add(1)),
            None => start.max(state.first),
        };
        let end = end.min(next_index(state.last.as_ref()));
        let disk_end = state.first_cached.clamp(start, end.max(start));
        let mut cached = Vec::new();
        let mut bytes = 0;
        let skip = usize::try_from(disk_end.saturating_sub(state.first_cached)).unwrap_or(usize::MAX);
        for entry in state.entries.iter().skip(skip) {
            bytes += entry_bytes(entry);
            if entry.log_id.index() >= end || (bytes > limit_bytes && !cached.is_empty()) {
                break;
            }
            cached.push(entry.clone());
        }
        Window {
            start,
            disk_end,
            cached,
        }
    }
}

impl State {
    fn drop_first(&mut self) {
        if let Some(entry) = self.entries.pop_front() {
            self.cached_bytes -= entry_bytes(&entry);
            self.first_cached += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::log_id;

    #[test]
    fn only_synced_entries_of_the_accepted_leader_are_durable() {
        let tail = Tail::new(&Meta::default(), None);
        let append = |term, index| {
            let entry = Entry {
                log_id: log_id(term, index),
                payload: EntryPayload::Blank,
            };
            tail.append(vec![entry]).unwrap();
        };
        let leader = Vote::new_committed(2, 1);
        append(1, 0);
        tail.flushed(0);
        tail.set_vote(leader);
        assert!(!tail.is_durable(&leader, Some(log_id(2, 0))), "the logs conflict");

        append(2, 1);
        assert!(tail.is_durable(&leader, None));
        assert!(tail.is_durable(&leader, Some(log_id(1, 0))));
        assert!(!tail.is_durable(&leader, Some(log_id(2, 1))), "not synced yet");
        tail.flushed(1);
        assert!(tail.is_durable(&leader, Some(log_id(2, 1))));
        assert!(!tail.is_durable(&leader, Some(log_id(2, 2))), "not received");

        tail.set_vote(Vote::new(3, 2));
        assert!(!tail.is_durable(&leader, None), "it voted for a successor");
    }
}
