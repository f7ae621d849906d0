//! `distribution`: measures how much repeated leader kills slow down a distribution.

use anyhow::Result;
use clap::Parser;
use indicatif::{ProgressBar, ProgressStyle};
use mooncake_chaos::{
    arguments::{parse_duration, parse_size},
    distribution::{Distributed, Setup, distribute, prepare},
    process,
    report::{Measurement, Row, Start, Summary, Target, exit_code, median, print_if_interrupted},
    testbed::parse_rate,
};
use parking_lot::Mutex;
use serde_json::json;
use std::{process::ExitCode, sync::Arc, time::Duration};

/// The highest allowed ratio of the median time with leader kills to the median time without.
const RATIO: f64 = 1.05;

/// Distributes a model to nodes over shaped links, in turn without faults and with the leading master killed -9 (and
/// started again) every few seconds, and compares the medians.
///
/// Exit code 0: with kills it takes at most 1.05 times as long, no byte is fetched twice, the leader was killed in each
/// run that is to have kills, and there was no election in the others; 2: one of them does not hold; 1: it could not be
/// measured. Needs root, Debian's iproute2, nftables and haproxy, and below the temporary folder
/// (TMPDIR) the size of the model once for the source and once for each client.
#[derive(Parser)]
#[command(version)]
struct Arguments {
    /// Of the model.
    #[arg(long, default_value = "2GiB", value_parser = parse_size)]
    size: u64,
    /// Targets; the first is the seed.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u8).range(1..=100))]
    clients: u8,
    /// From one kill to the next.
    #[arg(long, default_value = "5s", value_parser = parse_duration)]
    kill_every: Duration,
    /// Rate of every link, both ways; low enough that the network is what takes the time, not this machine.
    #[arg(long, default_value = "300mbit", value_parser = parse_rate)]
    link: u64,
    /// So many runs without kills, and as many with.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
    pairs: u8,
    /// JSON instead of the table: one object per row and line.
    #[arg(long)]
    json: bool,
}

#[derive(Default)]
struct Results {
    at_rest: Vec<Distributed>,
    killed: Vec<Distributed>,
}

#[tokio::main]
async fn main() -> ExitCode {
    exit_code(measure(&Arguments::parse()).await)
}

async fn measure(arguments: &Arguments) -> Result<bool> {
    process::build_product()?;
    let setup = Setup {
        size_bytes: arguments.size,
        clients: arguments.clients.into(),
        link_bits_per_s: arguments.link,
    };
    let directory = tempfile::Builder::new().prefix("mooncake-model-").tempdir()?;
    let results = Arc::new(Mutex::new(Results::default()));
    let (start, json) = (Start::now(), arguments.json);
    print_if_interrupted({
        let (results, directory) = (Arc::clone(&results), directory.path().to_owned());
        move || {
            let _ = std::fs::remove_dir_all(directory);
            results.lock().summary(start, &setup).print(json);
        }
    });
    let done = all(arguments, &setup, directory.path(), &results).await;
    let holds = results.lock().summary(start, &setup).print(json);
    done?;
    Ok(holds)
}

async fn all(
    arguments: &Arguments,
    setup: &Setup,
    directory: &std::path::Path,
    results: &Mutex<Results>,
) -> Result<()> {
    let prepared = prepare(directory, setup)?;
    let total = setup.size_bytes * setup.clients as u64;
    for pair in 1..=arguments.pairs {
        for kill_every in [None, Some(arguments.kill_every)] {
            let style = ProgressStyle::with_template("{prefix} {bar:30} {bytes}/{total_bytes} {msg}")?;
            let bar = ProgressBar::new(total).with_style(style);
            let what = if kill_every.is_some() {
                "with kills"
            } else {
                "at rest"
            };
            bar.set_prefix(format!("pair {pair} of {}, {what}", arguments.pairs));
            let progress = |bytes, kills| {
                bar.set_position(bytes);
                bar.set_message(format!("{kills} kills"));
            };
            let one = distribute(setup, &prepared, kill_every, progress).await?;
            bar.finish_and_clear();
            let mut results = results.lock();
            match kill_every {
                None => results.at_rest.push(one),
                Some(_) => results.killed.push(one),
            }
        }
    }
    Ok(())
}

impl Results {
    fn summary(&self, start: Start, setup: &Setup) -> Summary {
        let parameters = json!({
            "size_bytes": setup.size_bytes,
            "clients": setup.clients,
            "link_bits_per_s": setup.link_bits_per_s,
        });
        let mut summary = Summary::new(start, parameters);
        for (masters, runs) in [("at rest", &self.at_rest), ("leader killed", &self.killed)] {
            summary
                .rows
                .extend(runs.iter().map(|run| run_row(masters, run, setup)));
        }
        let bound = Measurement::new("bound_s", setup.bound().as_secs_f64());
        summary.rows.push(self.comparison().with([bound]));
        summary.notes.push(
            "bound: the size divided by the link rate. unreadable: the time for which the job's status could not be \
             read.\nratio: the median time with leader kills, divided by the median time without."
                .into(),
        );
        summary
    }

    /// Compares the runs with and without leader kills. This row has all the targets.
    fn comparison(&self) -> Row {
        let median_s = |runs: &[Distributed]| median(runs.iter().map(|run| run.took.as_secs_f64()));
        let medians = median_s(&self.killed).zip(median_s(&self.at_rest));
        let ratio = medians.map(|(killed, at_rest)| killed / at_rest);
        let twice: u64 = self
            .at_rest
            .iter()
            .chain(&self.killed)
            .map(Distributed::twice_bytes)
            .sum();
        let elections: u64 = self.at_rest.iter().map(|run| run.terms).sum();
        let too_short = self.killed.iter().filter(|run| run.kills == 0).count();
        Row::new("compared").with([
            Measurement::count("pairs", self.killed.len() as u64),
            Measurement::new("ratio", ratio).require(Target::AtMost(RATIO)),
            Measurement::count("fetched_twice_bytes", twice).target(Target::ZERO),
            Measurement::count("elections_at_rest", elections).target(Target::ZERO),
            Measurement::count("runs_ended_before_first_kill", too_short as u64)
                .target(Target::ZERO)
                .explain(Some("choose a shorter --kill-every or a larger --size")),
        ])
    }
}

fn run_row(masters: &str, run: &Distributed, setup: &Setup) -> Row {
    Row::new("distribution").label("masters", masters).with([
        Measurement::new("took_s", run.took.as_secs_f64()),
        Measurement::new("to_bound", run.took.div_duration_f64(setup.bound())),
        Measurement::count("kills", run.kills as u64),
        Measurement::count("terms", run.terms),
        Measurement::count("source_again_bytes", run.source_again_bytes),
        Measurement::count("refetched_bytes", run.refetched_bytes),
        Measurement::count("duplicate_bytes", run.duplicate_bytes),
        Measurement::count("longest_unreadable_ms", run.longest_unreadable.as_millis() as u64),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(took_s: f64, kills: usize, terms: u64) -> Distributed {
        Distributed {
            took: Duration::from_secs_f64(took_s),
            kills,
            terms,
            source_again_bytes: 0,
            refetched_bytes: 0,
            duplicate_bytes: 0,
            longest_unreadable: Duration::ZERO,
        }
    }

    #[test]
    fn slowdown_duplicate_bytes_elections_and_runs_without_kills_each_miss_a_target() {
        let results = |at_rest, killed| Results {
            at_rest: vec![at_rest],
            killed: vec![killed],
        };
        let missed = |at_rest, killed| results(at_rest, killed).comparison().missed();
        assert!(missed(run(10.0, 0, 0), run(10.5, 2, 2)).is_empty());
        let mut twice = run(10.0, 2, 2);
        twice.duplicate_bytes = 1;
        for (at_rest, killed, wanted) in [
            (run(10.0, 0, 0), run(10.6, 2, 2), "ratio is 1.060"),
            (run(10.0, 0, 0), twice, "fetched_twice_bytes is 1"),
            (run(10.0, 0, 1), run(10.0, 2, 2), "elections_at_rest is 1"),
            (run(10.0, 0, 0), run(10.0, 0, 0), "--kill-every"),
        ] {
            let missed = missed(at_rest, killed);
            assert_eq!(missed.len(), 1, "{missed:?}");
            assert!(missed[0].contains(wanted), "{wanted}: {missed:?}");
        }
        assert_eq!(Results::default().comparison().missed().len(), 1);
    }
}
