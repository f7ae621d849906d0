//! `overload`: checks how the masters behave under more requests than they can handle.

use anyhow::{Result, ensure};
use clap::Parser;
use indicatif::ProgressBar;
use mooncake_chaos::{
    failover::{
        Load, Outcome, generator,
        generator::{NOT_SENT, UNANSWERED},
        overload,
    },
    process,
    report::{
        Measurement, Row, Start, Summary, Target,
        Target::{AtLeast, AtMost, Exactly},
        exit_code, mib, ms,
    },
};
use serde_json::json;
use std::{process::ExitCode, time::Duration};

const MEMORY_LIMIT_BYTES: u64 = 3 << 29;
const HEARTBEAT_LIMIT: Duration = Duration::from_millis(100);
/// The fraction of the planned writes that the generator may fail to send. Above it, the reported load would overstate
/// the real one.
const NOT_SENT_LIMIT: f64 = 0.01;

/// Opens thousands of long polls and writes at a high rate, then writes far beyond what three masters can take.
///
/// Two phases, each with a cluster of its own; the generator is a process of its own on one core. In both must hold: no
/// election, no node suspected or down, each master's peak memory at most 1.5 GiB, heartbeats go on, every write is
/// answered, every 429 and 503 has Retry-After, all polls are held. In the first besides: 99 of 100 heartbeats within
/// 100 ms, no poll refused, at most 1 % of the writes not sent. In the second besides: some writes are refused, and some
/// acknowledged. Exit code 0: all of this holds; 2: something does not; 1: it could not be measured. Needs root and
/// Debian's iproute2, nftables and haproxy.
#[derive(Parser)]
#[command(version)]
struct Arguments {
    /// Long polls open at once.
    #[arg(long, default_value_t = 10_000)]
    polls: usize,
    /// Writes offered per second in the first phase.
    #[arg(long, default_value_t = 2_000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    writes_per_s: u32,
    /// How long the first phase takes; 0: no first phase.
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// Writes offered per second in the second phase; more than masters and generator can do.
    #[arg(long, default_value_t = 8_000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    beyond_per_s: u32,
    /// How long the second phase takes; 0: no second phase.
    #[arg(long, default_value_t = 20)]
    beyond_seconds: u64,
    /// The core of the generator.
    #[arg(long, default_value_t = 0)]
    core: usize,
    /// JSON instead of text: two lines per phase, with its load and its results.
    #[arg(long)]
    json: bool,
}

fn main() -> ExitCode {
    if std::env::args()
        .nth(1)
        .is_some_and(|first| first == generator::FLAG)
    {
        return match generator::main() {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => {
                eprintln!("error: {error:#}");
                ExitCode::FAILURE
            }
        };
    }
    exit_code(measure(&Arguments::parse()))
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Offered,
    Beyond,
}

impl Phase {
    fn name(self) -> &'static str {
        match self {
            Self::Offered => "offered",
            Self::Beyond => "beyond",
        }
    }
}

/// Runs both phases and prints their results. Returns whether all checks passed.
fn measure(arguments: &Arguments) -> Result<bool> {
    ensure!(
        arguments.seconds + arguments.beyond_seconds > 0,
        "nothing to do: --seconds or --beyond-seconds must be at least 1"
    );
    let cores = std::thread::available_parallelism()?.get();
    ensure!(
        arguments.core < cores,
        "--core {}: this machine has the cores 0 to {}",
        arguments.core,
        cores - 1
    );
    process::build_product()?;
    let phases = [
        (Phase::Offered, arguments.writes_per_s, arguments.seconds),
        (Phase::Beyond, arguments.beyond_per_s, arguments.beyond_seconds),
    ];
    let mut holds = true;
    for (phase, writes_per_s, seconds) in phases.into_iter().filter(|(_, _, seconds)| *seconds > 0) {
        let load = Load {
            polls: arguments.polls,
            writes_per_s,
            lasts: Duration::from_secs(seconds),
            core: arguments.core,
        };
        let parameters = json!({"polls": load.polls, "writes_per_s": writes_per_s, "offered_s": seconds});
        let mut summary = Summary::new(Start::now(), parameters);
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let bar = ProgressBar::new(seconds);
        let outcome = runtime.block_on(overload(load, || bar.inc(1)))?;
        bar.finish_and_clear();
        summary.rows.push(row(phase, load, &outcome));
        summary
            .notes
            .push(format!("Writes by status: {:?}", outcome.generated.writes));
        summary.notes.push(
            "Heartbeat times are the upper bounds of histogram buckets, and are absent beyond the last one."
                .into(),
        );
        holds &= summary.print(arguments.json);
    }
    Ok(holds)
}

/// Returns the measurements of one phase, with their targets.
fn row(phase: Phase, load: Load, outcome: &Outcome) -> Row {
    let generated = &outcome.generated;
    let (before, after) = outcome.terms;
    let memory = outcome
        .peak_memory_bytes
        .iter()
        .zip(1..)
        .map(|(bytes, master): (_, u32)| {
            Measurement::new(format!("master_{master}_peak_mib"), mib(*bytes))
                .target(AtMost(mib(MEMORY_LIMIT_BYTES)))
        });
    Row::new("overload")
        .label("phase", phase.name())
        .with(write_measurements(phase, outcome))
        .with([
            Measurement::count("without_retry_after", generated.without_retry_after).target(Target::ZERO),
            Measurement::count("polls_held", generated.polls_held as u64).target(Exactly(load.polls as f64)),
            Measurement::count("polls_refused", generated.polls_refused)
                .target((phase == Phase::Offered).then_some(Target::ZERO)),
            Measurement::count("elections", after.abs_diff(before)).target(Target::ZERO),
            Measurement::count("nodes_suspected_or_down", outcome.nodes_lost).target(Target::ZERO),
        ])
        .with(heartbeat_measurements(phase, outcome))
        .with([
            Measurement::count("probe_reads", outcome.reads.len() as u64),
            Measurement::count("probe_reads_failed", outcome.reads_failed),
            Measurement::new("p50_probe_read_ms", ms(outcome.read_at(0.5))),
            Measurement::new("p99_probe_read_ms", ms(outcome.read_at(0.99))),
            Measurement::count("probe_writes", outcome.writes.len() as u64),
            Measurement::count("probe_writes_refused", outcome.writes_refused),
            Measurement::new("p50_probe_write_ms", ms(outcome.write_at(0.5))),
            Measurement::new("p99_probe_write_ms", ms(outcome.write_at(0.99))),
        ])
        .with(memory)
        .json_only("writes", json!(generated.writes))
        .json_only("terms", vec![before, after])
}

fn write_measurements(phase: Phase, outcome: &Outcome) -> [Measurement; 5] {
    let generated = &outcome.generated;
    let writes = |status: &str| generated.writes.get(status).copied().unwrap_or(0);
    let all: u64 = generated.writes.values().sum();
    let expected: u64 = ["201", "429", "503", NOT_SENT, UNANSWERED]
        .map(writes)
        .iter()
        .sum();
    [
        Measurement::count("writes_acknowledged", generated.acknowledged_us.len() as u64)
            .target(AtLeast(1.0)),
        Measurement::count("writes_refused", writes("429") + writes("503"))
            .target((phase == Phase::Beyond).then_some(AtLeast(1.0)))
            .explain(Some("offer more writes with --beyond-per-s")),
        Measurement::count("writes_unanswered", writes(UNANSWERED)).target(Target::ZERO),
        Measurement::count("writes_not_sent", writes(NOT_SENT))
            .target((phase == Phase::Offered).then_some(AtMost(all as f64 * NOT_SENT_LIMIT)))
            .explain(Some("the generator offered less load than was requested")),
        Measurement::count("writes_with_other_status", all - expected).target(Target::ZERO),
    ]
}

fn heartbeat_measurements(phase: Phase, outcome: &Outcome) -> [Measurement; 6] {
    let at_most = |p| outcome.heartbeats.at_most(p).map(ms);
    // Nine in ten of the heartbeats that were due must have had a response.
    let minimum = (outcome.heartbeats_due * 9).div_ceil(10);
    [
        Measurement::count("heartbeats", outcome.heartbeats.count()).target(AtLeast(minimum as f64)),
        Measurement::count("heartbeats_due", outcome.heartbeats_due),
        Measurement::new("p50_heartbeat_at_most_ms", at_most(0.5)),
        Measurement::new("p99_heartbeat_at_most_ms", at_most(0.99))
            .require((phase == Phase::Offered).then_some(AtMost(ms(HEARTBEAT_LIMIT)))),
        Measurement::new("max_heartbeat_at_most_ms", at_most(1.0)),
        Measurement::new(
            "max_heartbeat_after_at_most_ms",
            outcome.heartbeats_after.at_most(1.0).map(ms),
        ),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load() -> Load {
        Load {
            polls: 10,
            writes_per_s: 100,
            lasts: Duration::from_secs(1),
            core: 0,
        }
    }

    fn outcome(polls_held: usize, writes: &[(&str, u64)]) -> Outcome {
        let mut outcome = Outcome::default();
        outcome.generated.polls_held = polls_held;
        outcome.generated.acknowledged_us = vec![1];
        outcome.generated.writes = writes.iter().map(|(s, n)| ((*s).to_owned(), *n)).collect();
        outcome
    }

    #[test]
    fn offered_phase_limits_unsent_writes_and_beyond_phase_requires_refused_writes() {
        let missed = |phase, outcome: &Outcome| {
            // The test data has no heartbeats, so ignore the first phase's heartbeat check.
            let mut missed = row(phase, load(), outcome).missed();
            missed.retain(|what| !what.contains("p99_heartbeat"));
            missed
        };
        let sent = outcome(10, &[("201", 99), (NOT_SENT, 1)]);
        assert!(missed(Phase::Offered, &sent).is_empty());
        assert_eq!(missed(Phase::Beyond, &sent).len(), 1, "none was refused");
        let less = outcome(10, &[("201", 98), (NOT_SENT, 2)]);
        assert_eq!(missed(Phase::Offered, &less).len(), 1);
        let refused = outcome(10, &[("201", 9), ("429", 1), (NOT_SENT, 90)]);
        assert!(missed(Phase::Beyond, &refused).is_empty());
        let few = outcome(9, &[("201", 100)]);
        assert_eq!(
            missed(Phase::Offered, &few),
            ["phase=offered: polls_held is 9, but must be = 10"]
        );
        let lost = outcome(10, &[("201", 9), ("429", 1), (UNANSWERED, 1)]);
        assert_eq!(missed(Phase::Beyond, &lost).len(), 1);
    }
}
