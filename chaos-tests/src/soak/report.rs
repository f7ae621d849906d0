//! The report of a soak test, as JSON or Markdown.

use super::{PoolReport, RoundOptions};
use crate::{
    checks::{Convergence, Evidence, Violation},
    history::{Disturbance, Event, Kind, Op, Outcome, Phase},
    workload::WRITER,
};
use mooncake_proto::api::ProblemCode;
use mooncake_testing::benchmark::percentile;
use serde::Serialize;
use std::{collections::BTreeMap, fmt::Write};

/// Upper bounds of the histogram's bars, in milliseconds.
const BARS_MS: [u64; 8] = [100, 200, 300, 500, 1000, 2000, 5000, u64::MAX];

/// The `detail` text of the event that records a fault's healing, if that fault had no effect.
pub(super) const MET_NOTHING: &str = "met nothing";

/// The results of one round.
#[derive(Clone, Debug, Serialize)]
pub struct RoundReport {
    /// The round's random seed.
    pub seed: u64,
    /// Broken invariants.
    pub violations: Vec<Violation>,
    /// The number of requests that the callers sent.
    pub requests: u64,
    /// The number of jobs in the replayed log.
    pub jobs: u64,
    /// Creates and cancels that were acknowledged.
    pub acknowledged_writes: u64,
    /// Creates and cancels whose outcome their callers do not know.
    pub unknown_outcomes: u64,
    /// Acknowledged jobs that were lost.
    pub lost_writes: u64,
    /// The statistics of each kind of fault, by name.
    pub nemeses: BTreeMap<String, NemesisReport>,
    /// The longest time between two acknowledged writes of the fixed-rate writer.
    pub longest_gap_ms: u64,
    /// Bytes that the source served more than once, for whatever reason.
    pub duplicate_bytes: u64,
    /// The number of directories that were hashed when they became `staged`.
    pub folders: u64,
    /// Copies that were hashed after each kind of disturbance.
    pub disturbances: BTreeMap<Disturbance, u64>,
    /// The counts of pin updates, evictions, drains and replaced nodes.
    pub pool: PoolReport,
    /// Elections that masters logged.
    pub elections: u64,
    /// Whether the round had a short grace period, so that faults made the masters declare nodes down.
    pub short_grace: bool,
    /// The snapshot statistics, if this round's masters purged their logs.
    pub snapshots: Option<SnapshotReport>,
    /// The number of commands in the replayed log, by name.
    pub commands: BTreeMap<&'static str, u64>,
    /// The number of reports in the log for attempts that had already ended.
    pub stale_reports: u64,
    /// The number of such stale reports that were sent on purpose, whether or not they reached the log.
    pub stale_sent: u64,
    /// The number of times that a real node stayed disconnected for longer than the grace period.
    pub nodes_down: u64,
    /// The number of times that the whole machine stalled.
    pub standstills: u64,
    /// The recovery times after each healing, and at the end.
    pub convergence: Vec<Convergence>,
}

/// The statistics of a round whose masters took snapshots and purged their logs.
#[derive(Clone, Debug, Serialize)]
pub struct SnapshotReport {
    /// The number of snapshots that masters received and installed.
    pub installed: u64,
    /// The log index at which the replay began.
    pub replayed_from: u64,
    /// The log index at which the replay ended.
    pub replayed_to: u64,
}

/// The statistics of one kind of fault.
#[derive(Clone, Debug, Default, Serialize)]
pub struct NemesisReport {
    /// The number of injections.
    pub count: u64,
    /// The number of injections that had no effect, because there was no download to damage.
    pub met_nothing: u64,
    /// The time from each injection to the first acknowledgement of a write that was sent after it.
    pub next_write_ms: Vec<u64>,
}

/// The results of a whole soak test.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Report {
    /// All rounds.
    pub rounds: Vec<RoundReport>,
    /// The seed and error of each round that could not be checked.
    pub errors: Vec<(u64, String)>,
    /// The total duration in seconds.
    pub took_s: u64,
}

/// Summarizes one round's evidence.
pub(super) fn summarise(
    options: &RoundOptions,
    evidence: &Evidence,
    violations: Vec<Violation>,
    duplicate_bytes: u64,
) -> RoundReport {
    let writes = || {
        evidence
            .ops
            .iter()
            .filter(|op| matches!(op.kind, Kind::Create { .. } | Kind::Cancel { .. }))
    };
    let lost = violations.iter().find(|v| v.invariant == "acknowledged");
    let replay = evidence.replay.as_ref();
    let copies_after = |kind| {
        let jobs = evidence.copies.iter().filter(|seen| seen.after == Some(kind));
        (kind, jobs.map(|seen| seen.found.len() as u64).sum())
    };
    RoundReport {
        seed: options.seed,
        short_grace: options.short_grace,
        requests: evidence.ops.len() as u64,
        jobs: replay.map_or(0, |r| r.jobs.len() as u64),
        acknowledged_writes: writes().filter(|op| op.is_acknowledged_write()).count() as u64,
        unknown_outcomes: writes().filter(|op| is_unknown(op)).count() as u64,
        lost_writes: lost.map_or(0, |v| v.count),
        nemeses: nemeses(&evidence.events, &evidence.ops),
        longest_gap_ms: longest_gap_us(&evidence.ops) / 1000,
        duplicate_bytes,
        folders: evidence.directories.len() as u64,
        disturbances: Disturbance::ALL.map(copies_after).into(),
        pool: PoolReport::of(evidence),
        elections: evidence.elected.len() as u64,
        snapshots: options.snapshots.then(|| SnapshotReport {
            installed: evidence.installed,
            replayed_from: replay.map_or(0, |r| r.first_index),
            replayed_to: replay.map_or(0, |r| r.last_index),
        }),
        commands: replay.map(|r| r.commands.clone()).unwrap_or_default(),
        stale_reports: replay.map_or(0, |r| r.stale_reports),
        stale_sent: evidence.stale_sent,
        nodes_down: evidence.nodes_down,
        standstills: evidence.standstills.len() as u64,
        convergence: evidence.convergence.clone(),
        violations,
    }
}

/// Whether the operation's outcome is unknown: it got no response, an `OutcomeUnknown` error, or a 5xx from the load
/// balancer.
fn is_unknown(op: &Op) -> bool {
    match &op.outcome {
        Outcome::NoAnswer(_) => true,
        Outcome::Answer(a) => {
            op.problem() == Some(ProblemCode::OutcomeUnknown) || (a.served_by.is_none() && a.status >= 500)
        }
    }
}

/// The fixed-rate writer's acknowledged creates, sorted by the time they were sent.
fn written(ops: &[Op]) -> Vec<&Op> {
    let mut written: Vec<&Op> = ops
        .iter()
        .filter(|op| op.caller == WRITER && op.is_acknowledged_write())
        .collect();
    written.sort_by_key(|op| op.invoked_us);
    written
}

fn longest_gap_us(ops: &[Op]) -> u64 {
    let mut ends: Vec<u64> = written(ops).iter().map(|op| op.returned_us).collect();
    ends.sort_unstable();
    ends.windows(2).map(|w| w[1] - w[0]).max().unwrap_or(0)
}

fn nemeses(events: &[Event], ops: &[Op]) -> BTreeMap<String, NemesisReport> {
    let written = written(ops);
    let mut out: BTreeMap<String, NemesisReport> = BTreeMap::new();
    for event in events.iter().filter(|e| e.phase == Phase::Injected) {
        let report = out.entry(event.name.clone()).or_default();
        report.count += 1;
        let from = written.partition_point(|op| op.invoked_us <= event.at_us);
        let next = written[from..]
            .iter()
            .map(|op| op.returned_us - event.at_us)
            .min();
        report.next_write_ms.extend(next.map(|us| us / 1000));
    }
    for event in events
        .iter()
        .filter(|e| e.phase == Phase::Healed && e.detail == MET_NOTHING)
    {
        out.entry(event.name.clone()).or_default().met_nothing += 1;
    }
    out
}

impl Report {
    /// Whether the soak test passed: it had at least one round, every round finished without a violation, and every
    /// required case was exercised.
    pub fn is_good(&self) -> bool {
        !self.rounds.is_empty()
            && self.errors.is_empty()
            && self.not_tried().is_empty()
            && self.rounds.iter().all(|r| r.violations.is_empty())
    }

    /// The cases that the soak test should have exercised but did not, so that it proves nothing about them.
    fn not_tried(&self) -> Vec<String> {
        let mut not_tried = Vec::new();
        // Require events in the log only if some round kept its whole log. With purged logs, the replay misses most of
        // a round.
        let whole = self.rounds.iter().any(|r| r.snapshots.is_none());
        if whole && self.sum(|r| r.stale_reports) == 0 {
            not_tried.push("no report of an attempt that was over reached the log".into());
        }
        if self.rounds.iter().any(|r| r.short_grace) && self.sum(|r| r.nodes_down) == 0 {
            not_tried.push("no node was away for longer than the grace".into());
        }
        for (name, all) in self.by_nemesis() {
            if all.count == all.met_nothing {
                not_tried.push(format!("no {name} met anything"));
            }
        }
        for kind in Disturbance::ALL {
            if self.copies_after(kind) == 0 {
                not_tried.push(format!("no copy was staged after {kind:?}"));
            }
        }
        for (what, count, from_log) in self.pool_counts() {
            if count == 0 && (whole || !from_log) {
                not_tried.push(format!("no {what}"));
            }
        }
        not_tried
    }

    fn pool_counts(&self) -> Vec<(&'static str, u64, bool)> {
        PoolReport::totals(&Vec::from_iter(self.rounds.iter().map(|r| &r.pool)))
    }

    fn copies_after(&self, kind: Disturbance) -> u64 {
        self.sum(|r| r.disturbances.get(&kind).copied().unwrap_or(0))
    }

    fn sum(&self, of: impl Fn(&RoundReport) -> u64) -> u64 {
        self.rounds.iter().map(of).sum()
    }

    /// Formats the report as Markdown.
    pub fn markdown(&self) -> String {
        let mut out = String::new();
        let violations = self.sum(|r| r.violations.len() as u64);
        let _ = writeln!(
            out,
            "# Soak: {}\n",
            if self.is_good() { "passed" } else { "FAILED" }
        );
        let _ = writeln!(out, "| what | |\n|---|---|");
        let longest = self.rounds.iter().map(|r| r.longest_gap_ms).max().unwrap_or(0);
        let slowest = self
            .rounds
            .iter()
            .flat_map(|r| r.convergence.iter().filter_map(|c| c.took_ms))
            .max()
            .unwrap_or(0);
        for (what, value) in [
            ("rounds (seeds)", self.rounds.len().to_string()),
            ("rounds that could not be judged", self.errors.len().to_string()),
            ("took", format!("{} min", self.took_s / 60)),
            ("violated invariants", violations.to_string()),
            ("requests", self.sum(|r| r.requests).to_string()),
            ("jobs", self.sum(|r| r.jobs).to_string()),
            (
                "acknowledged writes",
                self.sum(|r| r.acknowledged_writes).to_string(),
            ),
            (
                "acknowledged writes lost",
                self.sum(|r| r.lost_writes).to_string(),
            ),
            ("unknown outcomes", self.sum(|r| r.unknown_outcomes).to_string()),
            ("longest time without a write", format!("{longest} ms")),
            (
                "slowest convergence after a fault or its healing",
                format!("{slowest} ms"),
            ),
            (
                "rounds with snapshots and purged logs",
                self.sum(|r| r.snapshots.is_some().into()).to_string(),
            ),
            (
                "snapshots installed",
                self.sum(|r| r.snapshots.as_ref().map_or(0, |s| s.installed))
                    .to_string(),
            ),
            ("elections", self.sum(|r| r.elections).to_string()),
            (
                "times the machine stood still",
                self.sum(|r| r.standstills).to_string(),
            ),
            (
                "nodes that were away for longer than the grace",
                self.sum(|r| r.nodes_down).to_string(),
            ),
            ("stale reports sent", self.sum(|r| r.stale_sent).to_string()),
            (
                "stale reports in the log, fenced off",
                self.sum(|r| r.stale_reports).to_string(),
            ),
            ("staged folders hashed", self.sum(|r| r.folders).to_string()),
            ("bytes served again", self.sum(|r| r.duplicate_bytes).to_string()),
        ] {
            let _ = writeln!(out, "| {what} | {value} |");
        }
        for kind in Disturbance::ALL {
            let _ = writeln!(
                out,
                "| copies hashed after {kind:?} | {} |",
                self.copies_after(kind)
            );
        }
        for (what, count, _) in self.pool_counts() {
            let _ = writeln!(out, "| {what} | {count} |");
        }
        for what in self.not_tried() {
            let _ = writeln!(out, "\nNot tried: {what}.");
        }
        self.nemesis_table(&mut out);
        self.histogram(&mut out);
        for round in self.rounds.iter().filter(|r| !r.violations.is_empty()) {
            let _ = writeln!(out, "\n## Seed {}\n", round.seed);
            for violation in &round.violations {
                let _ = writeln!(out, "{violation}\n");
            }
        }
        for (seed, error) in &self.errors {
            let _ = writeln!(out, "\n## Seed {seed} could not be judged\n\n{error}");
        }
        out
    }

    fn by_nemesis(&self) -> BTreeMap<&str, NemesisReport> {
        let mut all: BTreeMap<&str, NemesisReport> = BTreeMap::new();
        for (name, one) in self.rounds.iter().flat_map(|r| &r.nemeses) {
            let sum = all.entry(name).or_default();
            sum.count += one.count;
            sum.met_nothing += one.met_nothing;
            sum.next_write_ms.extend(&one.next_write_ms);
        }
        all.values_mut().for_each(|all| all.next_write_ms.sort_unstable());
        all
    }

    fn nemesis_table(&self, out: &mut String) {
        let _ = writeln!(
            out,
            "\n## Faults\n\nTime from the injection to the acknowledgement of the next write sent (one is sent every 100 ms), in ms.\n\n\
             | fault | times | met nothing | p50 | p99 | max |\n|---|---:|---:|---:|---:|---:|"
        );
        for (name, all) in self.by_nemesis() {
            let (count, met_nothing, next) = (all.count, all.met_nothing, all.next_write_ms);
            let max = next.last().copied().unwrap_or(0);
            let (p50, p99) = (percentile(&next, 0.5), percentile(&next, 0.99));
            let _ = writeln!(
                out,
                "| {name} | {count} | {met_nothing} | {p50} | {p99} | {max} |"
            );
        }
    }

    fn histogram(&self, out: &mut String) {
        let leaderless = ["kill-leader", "freeze-leader", "isolate-leader"];
        let all: Vec<(&str, Vec<u64>)> = self
            .by_nemesis()
            .into_iter()
            .filter(|(name, _)| leaderless.contains(name))
            .map(|(name, all)| (name, all.next_write_ms))
            .collect();
        if all.is_empty() {
            return;
        }
        let names: Vec<_> = all.iter().map(|(name, _)| *name).collect();
        let _ = writeln!(
            out,
            "\n## Failover\n\n| next write within | {} |",
            names.join(" | ")
        );
        let _ = writeln!(out, "|---|{}", "---:|".repeat(names.len()));
        let mut from = 0;
        for bar in BARS_MS {
            let counts: Vec<_> = all
                .iter()
                .map(|(_, next)| {
                    next.iter()
                        .filter(|ms| (from..bar).contains(ms))
                        .count()
                        .to_string()
                })
                .collect();
            let label = match bar {
                u64::MAX => format!("{from} ms and more"),
                _ => format!("{from}–{bar} ms"),
            };
            let _ = writeln!(out, "| {label} | {} |", counts.join(" | "));
            from = bar;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        checks::testing::Run,
        history::{CopiesSeen, PoolOperation},
    };
    use std::{path::PathBuf, time::Duration};

    /// Like the real `summarise`, but counts every kind of pool operation once.
    fn summarise(
        options: &RoundOptions,
        evidence: &Evidence,
        violations: Vec<Violation>,
        bytes: u64,
    ) -> RoundReport {
        RoundReport {
            pool: PoolReport {
                operations: PoolOperation::ALL.map(|(operation, _)| (operation, 1)).into(),
                audits: 1,
                evictions: 1,
                expendable_evictions: 1,
            },
            ..super::summarise(options, evidence, violations, bytes)
        }
    }

    #[test]
    fn missing_drains_and_evictions_are_reported_as_not_tried() {
        let mut round = summarise(&options(1, false, false), &evidence(), vec![], 0);
        round.stale_reports = 1;
        round.pool.operations.remove(&PoolOperation::Drain);
        round.pool.expendable_evictions = 0;
        let report = Report {
            rounds: vec![round],
            ..Report::default()
        };
        assert_eq!(
            report.not_tried(),
            ["no finished drains", "no evictions of expendable versions"]
        );
    }

    fn write(run: &mut Run, from_ms: u64, to_ms: u64) {
        run.caller = WRITER;
        run.create(&format!("w-{from_ms}"), from_ms * 1000, to_ms * 1000, from_ms);
    }

    fn evidence() -> Evidence {
        let mut run = Run::new();
        for at in [0, 100, 200, 900, 1000] {
            write(&mut run, at, at + 10);
        }
        // This write is sent before the fault and acknowledged after it, possibly by the old leader.
        write(&mut run, 250, 400);
        run.evidence.events.push(Event {
            at_us: 300_000,
            name: "kill-leader".into(),
            phase: Phase::Injected,
            concerns: vec![],
            detail: String::new(),
        });
        run.evidence
            .copies
            .extend(Disturbance::ALL.map(|kind| CopiesSeen {
                at_us: 0,
                job: "churn".into(),
                after: Some(kind),
                versions: vec![],
                found: [("n".into(), Ok(BTreeMap::new()))].into(),
            }));
        run.evidence
    }

    fn options(seed: u64, snapshots: bool, short_grace: bool) -> RoundOptions {
        RoundOptions {
            seed,
            length: Duration::ZERO,
            masters: 3,
            clients: 4,
            clocks: false,
            snapshots,
            short_grace,
            converge_within: Duration::ZERO,
            out: PathBuf::new(),
            progress: |_| (),
        }
    }

    fn healed(evidence: &mut Evidence, detail: &str) {
        evidence.events.push(Event {
            at_us: 400_000,
            name: "kill-leader".into(),
            phase: Phase::Healed,
            concerns: vec![],
            detail: detail.into(),
        });
    }

    #[test]
    fn fault_that_never_had_an_effect_is_reported_as_not_tried() {
        let round = |detail| {
            let mut evidence = evidence();
            healed(&mut evidence, detail);
            let mut report = summarise(&options(1, false, false), &evidence, vec![], 0);
            report.stale_reports = 1;
            report
        };
        let mut report = Report {
            rounds: vec![round(MET_NOTHING)],
            ..Report::default()
        };
        assert!(!report.is_good());
        assert!(
            report
                .markdown()
                .contains("Not tried: no kill-leader met anything")
        );
        report.rounds.push(round(""));
        assert!(report.is_good());
        let text = report.markdown();
        assert!(
            text.contains("| kill-leader | 2 | 1 | 610 | 610 | 610 |"),
            "{text}"
        );
    }

    #[test]
    fn soak_fails_if_no_node_went_down_in_a_round_with_a_short_grace_period() {
        let mut round = summarise(&options(1, false, true), &evidence(), vec![], 0);
        round.stale_reports = 1;
        let mut report = Report {
            rounds: vec![round],
            ..Report::default()
        };
        assert!(!report.is_good());
        assert!(report.markdown().contains("Not tried: no node was away"));
        report.rounds[0].nodes_down = 1;
        assert!(report.is_good());
    }

    #[test]
    fn soak_report_lists_a_fault_as_untested_if_no_copy_was_staged_after_it() {
        let mut evidence = evidence();
        evidence.copies[0].found.clear();
        let report = Report {
            rounds: vec![summarise(&options(1, true, false), &evidence, vec![], 0)],
            ..Report::default()
        };
        assert_eq!(report.not_tried(), ["no copy was staged after FolderRemoved"]);
    }

    #[test]
    fn next_write_time_counts_only_writes_sent_after_the_fault() {
        let report = summarise(&options(1, false, false), &evidence(), vec![], 0);
        assert_eq!(report.nemeses["kill-leader"].next_write_ms, [610]);
        assert_eq!(report.longest_gap_ms, 510);
        assert_eq!((report.acknowledged_writes, report.unknown_outcomes), (6, 0));
    }

    #[test]
    fn soak_fails_without_rounds_without_stale_reports_or_after_an_error() {
        assert!(!Report::default().is_good());
        let mut report = Report {
            rounds: vec![
                summarise(&options(1, false, false), &evidence(), vec![], 0),
                summarise(
                    &options(2, true, false),
                    &Evidence {
                        installed: 3,
                        ..Evidence::default()
                    },
                    vec![],
                    0,
                ),
            ],
            ..Report::default()
        };
        assert!(!report.is_good(), "no stale report came");
        assert!(report.markdown().contains("Not tried: no report"));
        report.rounds[0].stale_reports = 1;
        assert!(report.is_good());
        let text = report.markdown();
        assert!(
            text.contains("| kill-leader | 1 | 0 | 610 | 610 | 610 |"),
            "{text}"
        );
        assert!(text.contains("| 500–1000 ms | 1 |"), "{text}");
        assert!(
            text.contains("| rounds with snapshots and purged logs | 1 |"),
            "{text}"
        );
        assert!(text.contains("| snapshots installed | 3 |"), "{text}");
        report.errors.push((2, "the disk is full".into()));
        assert!(!report.is_good() && report.markdown().contains("the disk is full"));
    }
}
