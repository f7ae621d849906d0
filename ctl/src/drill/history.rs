//! The requests of one round, and what they prove.
//!
//! Each register has one writer at a time, and every write has a new, higher value. So a read must return the last value
//! that was acknowledged before it began, or a later one. A write whose outcome is unknown may or may not take effect, but not
//! after its caller's next write was acknowledged.

use serde::Serialize;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// The responding master's term and applied log index.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Position {
    pub term: u64,
    pub index: u64,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Outcome {
    Acknowledged(Position),
    /// The write was not sent, or a master responded that it had not applied it.
    Refused,
    Unknown,
}

#[derive(Debug)]
pub(super) struct Write {
    pub register: usize,
    pub value: u64,
    pub ended: Duration,
    pub outcome: Outcome,
}

#[derive(Debug)]
pub(super) enum Seen {
    /// The value of each register, or 0 for a missing one, and the log position of the response.
    Values(Vec<u64>, Position),
    Error,
    Hung,
}

#[derive(Debug)]
pub(super) struct Read {
    pub began: Duration,
    pub ended: Duration,
    pub seen: Seen,
}

/// The requests of one round, in the order in which they ended. Times are measured from the start of the round.
#[derive(Debug, Default)]
pub(super) struct History {
    pub writes: Vec<Write>,
    pub reads: Vec<Read>,
    /// The values that earlier rounds wrote with an unknown outcome.
    pub earlier_unknown: BTreeSet<u64>,
    /// When the last request was sent.
    pub ended: Duration,
    pub last_error: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(super) struct Summary {
    pub acknowledged_writes: usize,
    pub refused_writes: usize,
    pub unknown_writes: usize,
    /// Writes that were acknowledged and then undone, or refused and yet applied.
    pub lost_or_doubled_writes: usize,
    /// Writes that their callers abandoned, and that were applied after a later write was acknowledged.
    pub late_writes: usize,
    pub successful_reads: usize,
    pub failed_reads: usize,
    pub stale_reads: usize,
    pub hung_reads: usize,
    pub longest_gap_ms: u64,
    pub last_error: Option<String>,
}

impl History {
    pub(super) fn unknown_values(&self) -> BTreeSet<u64> {
        let unknown = self
            .writes
            .iter()
            .filter(|write| matches!(write.outcome, Outcome::Unknown));
        unknown
            .map(|write| write.value)
            .chain(self.earlier_unknown.iter().copied())
            .collect()
    }

    pub(super) fn summary(&self) -> Summary {
        let (mut summary, mut refused) = (Summary::default(), BTreeSet::new());
        let (mut acknowledged, mut write_times) = (BTreeMap::new(), Vec::new());
        for write in &self.writes {
            match write.outcome {
                Outcome::Acknowledged(at) => {
                    acknowledged.insert((write.register, write.ended), (write.value, at));
                    write_times.push(write.ended);
                }
                Outcome::Refused => _ = refused.insert(write.value),
                Outcome::Unknown => summary.unknown_writes += 1,
            }
        }
        let (unknown, mut damaged, mut read_times) = (self.unknown_values(), BTreeSet::new(), Vec::new());
        let mut late = BTreeSet::new();
        for read in &self.reads {
            let (values, seen_at) = match &read.seen {
                Seen::Values(values, at) => (values, at),
                Seen::Error => {
                    summary.failed_reads += 1;
                    continue;
                }
                Seen::Hung => {
                    summary.hung_reads += 1;
                    continue;
                }
            };
            read_times.push(read.ended);
            let mut is_stale = false;
            for (register, value) in values.iter().enumerate() {
                let last = acknowledged
                    .range((register, Duration::ZERO)..(register, read.began))
                    .next_back();
                match last.map(|(_, last)| last) {
                    // A refused value must never be read, unless only its retry was refused and the first attempt's
                    // outcome is unknown.
                    _ if refused.contains(value) && !unknown.contains(value) => _ = damaged.insert(*value),
                    // A master that is further along the log, or a later leader, must have the write.
                    Some((due, at))
                        if value < due && (seen_at.index >= at.index || seen_at.term > at.term) =>
                    {
                        match unknown.contains(value) {
                            true => late.insert(*value),
                            false => damaged.insert(*due),
                        };
                    }
                    Some((due, _)) => is_stale |= value < due,
                    None => {}
                }
            }
            summary.stale_reads += usize::from(is_stale);
        }
        let gap = self.longest_gap(&write_times).max(self.longest_gap(&read_times));
        Summary {
            acknowledged_writes: write_times.len(),
            refused_writes: refused.len(),
            lost_or_doubled_writes: damaged.len(),
            late_writes: late.len(),
            successful_reads: read_times.len(),
            longest_gap_ms: gap.as_millis() as u64,
            last_error: self.last_error.clone(),
            ..summary
        }
    }

    /// Returns the longest time without a success. It counts only from the first success, because the first request may
    /// have waited for a name server.
    fn longest_gap(&self, successes: &[Duration]) -> Duration {
        let last = self
            .ended
            .saturating_sub(successes.last().copied().unwrap_or_default());
        successes
            .windows(2)
            .map(|pair| pair[1].saturating_sub(pair[0]))
            .fold(last, Duration::max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Summarizes a history in which register 0 gets the values 1 to 3 at seconds 1 to 3, at log indexes 10 to 30 of
    /// term 1. `second` is the outcome of the second write. A read begins at 2.5 s.
    fn summary(second: Outcome, value: u64, (term, index): (u64, u64)) -> Summary {
        let acknowledged = |index| Outcome::Acknowledged(Position { term: 1, index });
        let writes = (1..)
            .zip([acknowledged(10), second, acknowledged(30)])
            .map(|(value, outcome)| Write {
                register: 0,
                value,
                ended: Duration::from_secs(value),
                outcome,
            });
        let read = Read {
            began: Duration::from_millis(2500),
            ended: Duration::from_secs(4),
            seen: Seen::Values(vec![value], Position { term, index }),
        };
        let history = History {
            writes: writes.collect(),
            reads: vec![read],
            ended: Duration::from_secs(4),
            ..History::default()
        };
        history.summary()
    }

    #[test]
    fn reads_distinguish_lost_writes_duplicated_writes_and_stale_reads() {
        let acknowledged = Outcome::Acknowledged(Position { term: 1, index: 20 });
        for (what, second, value, position, expected) in [
            ("current", acknowledged, 2, (1, 20), (0, 0)),
            ("concurrent write", acknowledged, 3, (1, 30), (0, 0)),
            ("stale", acknowledged, 1, (1, 15), (0, 1)),
            ("lost in a failover", acknowledged, 1, (2, 15), (1, 0)),
            (
                "the first write was applied again",
                acknowledged,
                1,
                (1, 25),
                (1, 0),
            ),
            ("register is gone", acknowledged, 0, (2, 25), (1, 0)),
            ("unknown, not applied", Outcome::Unknown, 1, (2, 25), (0, 0)),
            ("unknown, applied", Outcome::Unknown, 2, (2, 35), (0, 0)),
            ("refused, not applied", Outcome::Refused, 1, (2, 25), (0, 0)),
            ("refused, yet applied", Outcome::Refused, 2, (2, 25), (1, 0)),
        ] {
            let found = summary(second, value, position);
            assert_eq!(
                (found.lost_or_doubled_writes, found.stale_reads),
                expected,
                "{what}"
            );
        }
    }

    #[test]
    fn abandoned_write_counts_as_late_only_if_read_after_a_newer_write_was_acknowledged() {
        let late_writes = |read_began_s| {
            let acknowledged = |index| Outcome::Acknowledged(Position { term: 2, index });
            // The caller gives up on the value 1, resends it, and moves on to 2.
            let attempts = (1..).zip([
                (1, Outcome::Unknown),
                (1, acknowledged(10)),
                (2, acknowledged(20)),
            ]);
            let writes = attempts.map(|(ended_s, (value, outcome))| Write {
                register: 0,
                value,
                ended: Duration::from_secs(ended_s),
                outcome,
            });
            let read = Read {
                began: Duration::from_secs(read_began_s),
                ended: Duration::from_secs(5),
                seen: Seen::Values(vec![1], Position { term: 2, index: 30 }),
            };
            let history = History {
                writes: writes.collect(),
                reads: vec![read],
                ..History::default()
            };
            let summary = history.summary();
            assert_eq!(summary.lost_or_doubled_writes, 0);
            summary.late_writes
        };
        assert_eq!([2, 4].map(late_writes), [0, 1]);
    }

    #[test]
    fn availability_gap_spans_failed_writes_and_lasts_to_the_end_of_the_round() {
        assert_eq!(summary(Outcome::Unknown, 1, (1, 10)).longest_gap_ms, 2000);
        let silent = History {
            ended: Duration::from_secs(9),
            ..History::default()
        };
        assert_eq!(silent.summary().longest_gap_ms, 9000);
    }
}
