//! `failover`: measures how long writes stop when the leader is lost, compared with etcd on the same machine.

use anyhow::{Context, Result, bail, ensure};
use clap::{Parser, ValueEnum};
use indicatif::{ProgressBar, ProgressStyle};
use mooncake_chaos::{
    failover,
    failover::{Counts, Etcd, Event, Fault, HandOver, Mooncake, Plan, Report, Subject, hand_over},
    process,
    report::{exit_code, print_if_interrupted},
};
use parking_lot::Mutex;
use std::{fs::File, path::PathBuf, process::ExitCode, sync::Arc, time::Duration};

/// Loses the leader again and again under load through HAProxy, and says for how long no write was acknowledged.
///
/// Mooncake's three masters, a 3-member etcd with its default timers and one with 50/500 ms are up at once, each member
/// in a network namespace of its own; they lose their leaders in turn, one at a time. Needs root, and Debian's iproute2,
/// nftables, haproxy and etcd-server. Ctrl-C prints what was measured so far and removes all of it.
///
/// Exit code 0: all was measured, and Mooncake holds what is promised of it: without writes for at most 0.15 s (p50) and
/// 0.7 s (p99) after a kill, 0.25 and 1.2 s after a freeze or a cut-off, 0.1 s with a blocked log; a new job completed
/// within 0.3 s (p50) of a kill, 1 s (p50) of a freeze or a cut-off and 5 s of a hung disk; every long poll back
/// within 5 s; no longer without writes after a
/// hung disk than etcd (p50); no election without a fault, no failed write in a
/// planned hand-over and p99 at most 0.1 s; 2: something of this does not hold; 1: it could not be measured. A p99 of
/// less than 100 samples is the largest of them.
#[derive(Parser)]
#[command(version)]
struct Arguments {
    /// How often each leader is killed -9.
    #[arg(long, default_value_t = 100)]
    kills: usize,
    /// How often each is frozen (SIGSTOP), and how often each is cut off.
    #[arg(long, default_value_t = 30)]
    silences: usize,
    /// How often each leader's disk hangs, and how often its log blocks.
    #[arg(long, default_value_t = 10)]
    sicknesses: usize,
    /// Seconds from one fault of a cluster to its next.
    #[arg(long, default_value_t = 10.0)]
    interval_s: f64,
    /// Whom to measure.
    #[arg(long, value_enum, value_delimiter = ',', default_values = ["mooncake", "etcd", "etcd-fast"])]
    subjects: Vec<Whom>,
    /// How often the leader hands over (SIGTERM; transfer), and how many restarts the rolling restart has; Mooncake only.
    #[arg(long, default_value_t = 30)]
    hand_overs: usize,
    /// Writes per second during hand-overs.
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    writes_per_s: u32,
    /// Write every sample to this file as it comes, one JSON object per line.
    #[arg(long, value_name = "FILE")]
    samples: Option<PathBuf>,
    /// JSON instead of the table: one object per row and line, with every sample.
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Whom {
    Mooncake,
    Etcd,
    EtcdFast,
}

#[tokio::main]
async fn main() -> ExitCode {
    let arguments = Arguments::parse();
    exit_code(measure(&arguments).await)
}

/// Runs the benchmark and prints the report. Returns whether all targets were met.
async fn measure(arguments: &Arguments) -> Result<bool> {
    let counts = Counts {
        kills: arguments.kills,
        silences: arguments.silences,
    };
    if !(arguments.interval_s.is_finite() && (0.0..=3600.0).contains(&arguments.interval_s)) {
        bail!("--interval-s {}: 0 to 3600 seconds", arguments.interval_s);
    }
    let plan = Plan::with_sickness(
        counts,
        arguments.sicknesses,
        Duration::from_secs_f64(arguments.interval_s),
    );
    let wants = |whom| arguments.subjects.contains(&whom);
    let hand_overs = if wants(Whom::Mooncake) {
        arguments.hand_overs
    } else {
        0
    };
    if plan.is_empty() && hand_overs == 0 {
        bail!("nothing to measure: give --kills, --silences, --sicknesses or --hand-overs a number above 0");
    }
    let samples = arguments
        .samples
        .as_ref()
        .map(|path| File::create(path).with_context(|| format!("--samples {}", path.display())))
        .transpose()?;
    failover::etcd_is_there(wants(Whom::Etcd) || wants(Whom::EtcdFast), "--subjects mooncake")?;
    process::build_product()?;

    let planned = Fault::ALL.map(|fault| match fault {
        Fault::Kill => (fault, counts.kills),
        Fault::Freeze | Fault::CutOff => (fault, counts.silences),
    });
    let report = Arc::new(Mutex::new(
        Report::new(&planned, plan.interval, samples).with_sickness(arguments.sicknesses),
    ));
    let json = arguments.json;
    print_if_interrupted({
        let report = Arc::clone(&report);
        move || {
            report.lock().summary().print(json);
        }
    });
    let [hung, rest] = plan.split();
    let mut done = all(arguments, Event::BlockedLog, &rest, hand_overs, &report).await;
    if done.is_ok() && !hung.is_empty() {
        done = all(arguments, Event::HungDisk, &hung, 0, &report).await;
    }
    let report = report.lock();
    let holds = report.summary().print(json);
    done?;
    ensure!(
        report.errors().is_empty(),
        "a cluster fell out of the run, see above"
    );
    Ok(holds)
}

async fn all(
    arguments: &Arguments,
    sickness: Event,
    plan: &Plan,
    hand_overs: usize,
    report: &Mutex<Report>,
) -> Result<()> {
    let wants = |whom| arguments.subjects.contains(&whom);
    let mut mooncake = match wants(Whom::Mooncake) {
        true => Some(Mooncake::start_for(sickness).await?),
        false => None,
    };
    let mut etcds = Vec::new();
    if !plan.is_empty() {
        for (whom, timers_ms) in [(Whom::Etcd, None), (Whom::EtcdFast, Some((50, 500)))] {
            if wants(whom) {
                etcds.push(Etcd::start_for(sickness, timers_ms).await?);
            }
        }
        let mut subjects: Vec<&mut dyn Subject> = Vec::new();
        subjects.extend(mooncake.as_mut().map(|m| m as &mut dyn Subject));
        subjects.extend(etcds.iter_mut().map(|e| e as &mut dyn Subject));
        let bar = bar(plan.len() * subjects.len(), "faults")?;
        let progress = |name: &str, fault: Event, took: Duration| {
            bar.set_message(format!("{name}, {}: {} ms", fault.name(), took.as_millis()));
            bar.inc(1);
        };
        failover::run_events(&mut subjects, plan, report, progress).await;
        bar.finish_and_clear();
    }
    let out = !report.lock().errors().is_empty();
    for etcd in etcds {
        etcd.finish();
    }
    let Some(mut mooncake) = mooncake else {
        return Ok(());
    };
    if hand_overs > 0 && !out {
        for how in HandOver::ALL {
            let bar = bar(hand_overs, how.name())?;
            let cost = hand_over(&mut mooncake, how, hand_overs, arguments.writes_per_s, || {
                bar.inc(1)
            })
            .await?;
            bar.finish_and_clear();
            report.lock().cost(how, cost);
        }
    }
    // Keep the logs if the cluster dropped out of the run or missed a target. The samples show where to look in them.
    if !out && !report.lock().summary().has_bad_value() {
        mooncake.finish();
    }
    Ok(())
}

fn bar(count: usize, what: &str) -> Result<ProgressBar> {
    let style = ProgressStyle::with_template("{prefix} {bar:30} {pos}/{len} {eta} {msg}")?;
    let bar = ProgressBar::new(count as u64).with_style(style);
    bar.set_prefix(what.to_owned());
    bar.tick();
    Ok(bar)
}
