//! The invariants that a whole run must satisfy, one per file.
//!
//! [`check`] applies [`INVARIANTS`] to the run's [`Evidence`]. A checker never repairs, guesses or waits. It skips what
//! it cannot decide, and its module documentation lists those cases. Each checker has unit tests with a history that it
//! accepts and one that it rejects. `tests/sabotage` shows that the checkers detect bugs injected into the product.

pub mod acknowledged;
pub mod answers;
pub mod completed;
pub mod convergence;
pub mod digests;
pub mod downloads;
pub mod elections;
pub mod idempotency;
pub mod last_copy;
pub mod leaders;
pub mod linear;
pub mod log;
pub mod monotone;
pub mod one_version;
pub mod outcomes;
pub mod refused;
pub mod replay;
pub mod staged;
pub mod stale_reports;
pub mod state;
pub mod terminal;
#[cfg(test)]
pub(crate) mod testing;

pub use convergence::Convergence;
pub use downloads::Served;
pub use leaders::Elected;
pub use replay::{Asked, Replay};

use crate::history::{
    CopiesSeen, Event, FolderSeen, MasterSeen, Op, PoolEvent, ProtectedSeen, Record, Standstill,
};
use anyhow::Result;
use std::{collections::BTreeMap, fmt, path::PathBuf};

/// The most violations of one invariant that are described. Further ones are only counted.
const MAX_SHOWN: usize = 20;

/// One invariant.
pub struct Invariant {
    /// A short name, for reports.
    pub name: &'static str,
    /// What the invariant says, and why it matters.
    pub reason: &'static str,
    check: fn(&Evidence, &mut Findings),
}

/// All invariants.
pub const INVARIANTS: &[Invariant] = &[
    Invariant {
        name: "acknowledged",
        reason: "a job that was answered with 200 or 201 is never lost: its caller has gone home",
        check: acknowledged::check,
    },
    Invariant {
        name: "refused",
        reason: "an answer that says that nothing was done is true: its caller does it elsewhere",
        check: refused::check,
    },
    Invariant {
        name: "idempotency",
        reason: "a repeated create is the same job, and another body under its id is a conflict: callers repeat blindly",
        check: idempotency::check,
    },
    Invariant {
        name: "terminal",
        reason: "terminal states absorb: what was reported as ended is acted upon",
        check: terminal::check,
    },
    Invariant {
        name: "outcomes",
        reason: "a job completes with no lost copy, and fails only on its own sources: its caller starts engines",
        check: outcomes::check,
    },
    Invariant {
        name: "linear",
        reason: "a read sees every write that was acknowledged before it began: callers talk to each other",
        check: linear::check,
    },
    Invariant {
        name: "monotone",
        reason: "status, state and attempt never go backwards for one caller, whichever master answers",
        check: monotone::check,
    },
    Invariant {
        name: "answers",
        reason: "every answer is what the committed log says at the index that the answer names",
        check: answers::check,
    },
    Invariant {
        name: "leaders",
        reason: "one leader per term: two would acknowledge different histories",
        check: leaders::check,
    },
    Invariant {
        name: "elections",
        reason: "a term rises only when something befell the masters: an election nobody needed is time without writes",
        check: elections::check,
    },
    Invariant {
        name: "digests",
        reason: "all masters hold the same log and compute the same state from it: any of them may lead next",
        check: digests::check,
    },
    Invariant {
        name: "state",
        reason: "the replicated state satisfies its own invariants at every step of the log",
        check: state::check,
    },
    Invariant {
        name: "stale_reports",
        reason: "a report of an attempt that is over changes nothing: its node was given up",
        check: stale_reports::check,
    },
    Invariant {
        name: "downloads",
        reason: "one download attempt per artifact at a time, and each byte of the source at most once per attempt: it is paid for",
        check: downloads::check,
    },
    Invariant {
        name: "staged",
        reason: "a staged folder is whole, byte for byte, when it is said to be: a server loads it",
        check: staged::check,
    },
    Invariant {
        name: "one_version",
        reason: "a newly completed placement equals one version of the source, whatever happened to earlier copies",
        check: one_version::check,
    },
    Invariant {
        name: "completed",
        reason: "completed if and only if every requested placement is staged: it is the signal to go live",
        check: completed::check,
    },
    Invariant {
        name: "last_copy",
        reason: "the product never removes the last intact copy of a protected model: its source may be gone",
        check: last_copy::check,
    },
    Invariant {
        name: "drained",
        reason: "a drained node has no last intact copy of a protected model: its disk is discarded next",
        check: last_copy::check_drained,
    },
    Invariant {
        name: "convergence",
        reason: "soon after everything is healed, everything is well again without anybody's help",
        check: convergence::check,
    },
];

/// Everything that is known of a run.
#[derive(Default)]
pub struct Evidence {
    /// The callers' requests and their outcomes.
    pub ops: Vec<Op>,
    /// The injections and healings of faults.
    pub events: Vec<Event>,
    /// The masters' responses to probes.
    pub masters: Vec<MasterSeen>,
    /// The times at which the whole machine stalled.
    pub standstills: Vec<Standstill>,
    /// The results of hashing staged directories.
    pub directories: Vec<FolderSeen>,
    /// The copies that jobs staged after the workload had damaged, replaced or deleted their model.
    pub copies: Vec<CopiesSeen>,
    /// The finished operations on the [pool](crate::workload::Pool) of nodes with pins and small stores.
    pub pool: Vec<PoolEvent>,
    /// The copies of protected models.
    pub protected: Vec<ProtectedSeen>,
    /// The elections that the masters logged.
    pub elected: Vec<Elected>,
    /// The number of reports that were sent on purpose for attempts that had already ended.
    pub stale_sent: u64,
    /// The number of snapshots that masters received and installed.
    pub installed: u64,
    /// The number of times that the masters declared a real node down. The workload's fake node is not counted.
    pub nodes_down: u64,
    /// How often the source served each file.
    pub served: Vec<Served>,
    /// The replay of the committed log. If it is `None`, the checks that need the log are skipped.
    pub replay: Option<Replay>,
    /// The recovery times after each healing, and at the end.
    pub convergence: Vec<Convergence>,
}

impl Evidence {
    /// Groups a history's records by kind.
    pub fn of(records: impl IntoIterator<Item = Record>) -> Self {
        let mut evidence = Self::default();
        for record in records {
            match record {
                Record::Op(op) => evidence.ops.push(op),
                Record::Event(event) => evidence.events.push(event),
                Record::Master(seen) => evidence.masters.push(seen),
                Record::Folder(seen) => evidence.directories.push(seen),
                Record::Copies(seen) => evidence.copies.push(seen),
                Record::StaleReport(_) => evidence.stale_sent += 1,
                Record::Standstill(still) => evidence.standstills.push(still),
                Record::Pool(event) => evidence.pool.push(event),
                Record::Protected(seen) => evidence.protected.push(seen),
            }
        }
        evidence
    }

    /// The highest log index that any response or probe showed as applied. Everything up to it is committed.
    pub fn applied_index(&self) -> u64 {
        let answers = self.ops.iter().filter_map(|op| op.answer()?.applied_index);
        let masters = self.masters.iter().map(|m| m.applied_index);
        answers.chain(masters).max().unwrap_or(0)
    }

    /// The digests and wait reasons that a replay must compute for the checkers.
    pub fn asks(&self) -> Asked {
        let mut asked = Asked::default();
        let digests = self.masters.iter().filter(|m| m.digest.is_some());
        asked.digests = digests.map(|m| m.applied_index).collect();
        for op in &self.ops {
            if let (Some(seen), Some(index)) = (op.seen(), op.answer().and_then(|a| a.applied_index)) {
                asked.waits.entry(index).or_default().insert(seen.job.clone());
            }
        }
        asked
    }

    /// Reads the logs of the stopped masters, given as Raft id and data directory, and replays the committed entries.
    pub async fn replay(&mut self, disks: &[(u64, PathBuf)], cluster_id: &str) -> Result<()> {
        let mut logs = Vec::new();
        for (id, directory) in disks {
            logs.push((*id, log::read(directory, cluster_id, *id).await?));
        }
        let (committed, asked) = (self.applied_index(), self.asks());
        let replay = tokio::task::spawn_blocking(move || {
            let merged = log::merge(logs, committed);
            if let Some(file) = std::env::var_os("MOONCAKE_SAVE_LOGS") {
                merged.append_to(file.as_ref())?;
            }
            let mut replay = Replay::of(merged.base, &merged.entries, committed, &asked);
            replay.log_conflicts = merged.conflicts;
            anyhow::Ok(replay)
        });
        self.replay = Some(replay.await??);
        Ok(())
    }

    /// Whether the log shows that the operation's job had expired by the time of the response.
    pub(crate) fn met_expired_job(&self, op: &Op) -> bool {
        let index = op.answer().and_then(|answer| answer.applied_index);
        let known = self.replay.as_ref().zip(op.kind.job()).zip(index);
        known.is_some_and(|((replay, job), index)| replay.has_expired(job, index))
    }

    /// The operations, grouped by job id.
    pub(crate) fn by_job(&self) -> BTreeMap<&str, Vec<&Op>> {
        let mut jobs: BTreeMap<&str, Vec<&Op>> = BTreeMap::new();
        for op in &self.ops {
            if let Some(job) = op.kind.job() {
                jobs.entry(job).or_default().push(op);
            }
        }
        jobs
    }
}

/// A broken invariant.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct Violation {
    /// [`Invariant::name`].
    pub invariant: &'static str,
    /// The number of violations.
    pub count: u64,
    /// Descriptions of the first violations.
    pub what: Vec<String>,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} is broken {} times:", self.invariant, self.count)?;
        self.what.iter().try_for_each(|what| write!(f, "\n  - {what}"))
    }
}

/// What one checker found.
#[derive(Default)]
pub struct Findings {
    count: u64,
    what: Vec<String>,
}

impl Findings {
    /// Records one violation.
    pub fn add(&mut self, what: impl Into<String>) {
        self.count += 1;
        if self.what.len() < MAX_SHOWN {
            self.what.push(what.into());
        }
    }
}

/// Runs all checkers, and returns the invariants that were violated.
pub fn check(evidence: &Evidence) -> Vec<Violation> {
    INVARIANTS
        .iter()
        .filter_map(|invariant| {
            let mut findings = Findings::default();
            (invariant.check)(evidence, &mut findings);
            (findings.count > 0).then_some(Violation {
                invariant: invariant.name,
                count: findings.count,
                what: findings.what,
            })
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invariant_names_are_unique_and_empty_evidence_has_no_violations() {
        let names: std::collections::BTreeSet<_> = INVARIANTS.iter().map(|i| i.name).collect();
        assert_eq!(names.len(), INVARIANTS.len());
        assert_eq!(check(&Evidence::default()), vec![]);
    }

    #[test]
    fn all_violations_are_counted_but_only_the_first_are_described() {
        let mut findings = Findings::default();
        (0..100).for_each(|i| findings.add(i.to_string()));
        assert_eq!((findings.count, findings.what.len()), (100, MAX_SHOWN));
    }
}
