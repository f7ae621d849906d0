//! `control-plane`: measures the masters' request rates and scalability, without transferring model data.

use anyhow::Result;
use clap::{Parser, builder::PossibleValuesParser};
use indicatif::ProgressBar;
use mooncake_chaos::{
    arguments::parse_duration,
    control_plane::{Report, fleet, rates, scale},
    failover::etcd_is_there,
    process,
    report::{exit_code, print_if_interrupted},
};
use parking_lot::Mutex;
use std::{process::ExitCode, sync::Arc, time::Duration};

/// Creates and reads jobs as fast as three masters answer, in turn with puts and ranges of a 3-member etcd on the same
/// machine; then simulates nodes over real sessions, idle and with one job for all of them; then times commands, routes
/// and starts at the usual size and at ten times that.
///
/// Exit code 0: nothing failed, no node's session ended before its time, the idle leader takes at most 0.2 of a core per
/// 1,000 nodes, the job at most 20 log entries per target, heartbeat p99 is at most 50 ms while pins are updated, there was no
/// election, ten times the size costs at most 12 times as much, and a listing of a large fleet at most 1 s; 2: one of these does not hold; 1: it could not be measured. Needs root and Debian's
/// iproute2, nftables, haproxy and etcd-server. Measure on a machine that does nothing else.
#[derive(Parser)]
#[command(version)]
struct Arguments {
    /// Callers at once, each of whom asks again as soon as it is answered.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=4096))]
    callers: u16,
    /// How long each kind of request is asked in one round.
    #[arg(long, default_value = "10s", value_parser = parse_duration)]
    lasts: Duration,
    /// Of each kind, in turn with etcd.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=100))]
    rounds: u16,
    /// Simulated nodes.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u16).range(1..=4096))]
    nodes: u16,
    /// Chunks of the model that goes to all of them.
    #[arg(long, default_value_t = 4096, value_parser = clap::value_parser!(u32).range(1..=65_536))]
    chunks: u32,
    /// How long the nodes do nothing.
    #[arg(long, default_value = "30s", value_parser = parse_duration)]
    idle: Duration,
    /// How long each node works at its part of the job.
    #[arg(long, default_value = "20s", value_parser = parse_duration)]
    task: Duration,
    /// After the job, stage this many models on every node, and measure the idle leader again.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=1000))]
    models: u16,
    /// Then create this many pins for all nodes and update all of them, with an idle phase after each step.
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u16).range(0..=1000))]
    pins: u16,
    /// What to multiply by ten, in one cluster each.
    #[arg(long, value_delimiter = ',', default_values = &scale::SIZES[1..], value_parser = PossibleValuesParser::new(&scale::SIZES[1..]))]
    scale: Vec<String>,
    /// Only one part of it.
    #[arg(long)]
    only: Option<Part>,
    /// JSON instead of tables: one object per line.
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Part {
    /// Creates and reads beside etcd.
    Rates,
    /// The simulated nodes.
    Nodes,
    /// Commands, routes and starts at several sizes.
    Scale,
}

impl Arguments {
    fn runs(&self, part: Part) -> bool {
        self.only.is_none_or(|only| only == part)
    }
}

fn main() -> ExitCode {
    exit_code(measure(&Arguments::parse()))
}

fn measure(arguments: &Arguments) -> Result<bool> {
    etcd_is_there(arguments.runs(Part::Rates), "--only nodes")?;
    process::build_product()?;
    let plan = rates::Plan {
        callers: arguments.callers.into(),
        lasts: arguments.lasts,
        rounds: arguments.rounds.into(),
    };
    let fleet_plan = fleet::Plan {
        nodes: arguments.nodes.into(),
        chunks: arguments.chunks.into(),
        idle: arguments.idle,
        task: arguments.task,
        models: arguments.models.into(),
        pins: arguments.pins.into(),
    };
    let report = Arc::new(Mutex::new(Report::new(plan, fleet_plan)));
    let json = arguments.json;
    print_if_interrupted({
        let report = Arc::clone(&report);
        move || {
            report.lock().summary().print(json);
        }
    });
    let runtime = tokio::runtime::Runtime::new()?;
    let done = runtime.block_on(all(arguments, plan, fleet_plan, &report));
    let holds = report.lock().summary().print(json);
    done?;
    Ok(holds)
}

async fn all(
    arguments: &Arguments,
    plan: rates::Plan,
    fleet_plan: fleet::Plan,
    report: &Mutex<Report>,
) -> Result<()> {
    if arguments.runs(Part::Rates) {
        let bar = ProgressBar::new((plan.rounds * rates::Kind::ALL.len() * 2) as u64);
        rates::all(plan, report, || bar.inc(1)).await?;
        bar.finish_and_clear();
    }
    if arguments.runs(Part::Nodes) {
        let bar = ProgressBar::new_spinner();
        bar.enable_steady_tick(Duration::from_millis(200));
        fleet::run(fleet_plan, report, |what| bar.set_message(what.to_owned())).await?;
        bar.finish_and_clear();
    }
    if arguments.runs(Part::Scale) {
        for size in scale::SIZES[..1]
            .iter()
            .copied()
            .chain(arguments.scale.iter().map(String::as_str))
        {
            let measured = scale::Measured::of(size).await?;
            report.lock().scale.extend(measured);
        }
    }
    Ok(())
}
