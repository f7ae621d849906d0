//! Runs the real masters under random faults, deterministically and in virtual time. See `docs/internals/testing.md`.
//!
//! # Checks
//! Some bursts of faults stay for 15 s, as does the healed cluster at the end. The first three checks apply to the last 5 s
//! of those periods.
//! - `majority_serves`: A job is accepted, a write passes the load balancer, and every node that knows a serving master
//!   has a session, provided that a majority runs, has had working disks for 15 s, and all reach each other.
//! - `leadership_settles`: Under the same condition, no election follows another within 20 s.
//! - `ready_serves`: Every master that stays ready completes a write, in the 5 s window or in the 2 s before that
//!   window.
//! - `requests_end`: A running master responds to every such write within 12 s.
//! - `nodes_stay`: No node joins the unrelated cluster, even while all masters are down.
//! - `tolerance_holds`: A write passes the load balancer after as many masters are killed as the failure tolerance
//!   allows.
//! - `one_cluster`: After a restore or recovery that a node has joined, only the new master is ready and takes writes, and
//!   it has every running node. A copy that no node has joined stops serving once it finds the working cluster.
//! - `copy_harmless`: A mistaken recovery or stray restore stops no master of a working cluster, and takes no node that
//!   reaches that cluster.
//! - `links_stay`: After a restore of a backup from the middle of a rollout, no node's link moves until the pin is confirmed.
//! - `split_named`: If two recovery epochs have nodes, both report it.
//! - `keeps_running`, `panic`: No master exits unless it was stopped or removed, and no task panics.
//! - `linear`: Jobs are linearizable, and no master shows an older pin, accepts a revoked token, or refuses a new one.
//! - `download_stays`, `pause_holds`: No log entry moves a download from a source that is merely slow, or reads a source
//!   during its pause.
//! - `download_moves`: Every download has a live job with its source and seed. A download that is paused or timing out
//!   does not block another job throughout the 5 s window.
//! - `slot_limit`, `slot_order`: No node exceeds its transfer limit throughout the 5 s window, and no download waits
//!   that long behind a lower rank or a blocked transfer. These two checks, and the blocking in `download_moves`, apply
//!   only while links and disks work.
//! - `reload_limit`: No healthy engine begins a reload while others that are loading, or unhealthy after a reload, fill
//!   the limit. Only unavailable engines load outside it, and no more of them than the limit.
//! - `rollout_stops`: No turn is granted for a version after it has failed, unless it is the good one.
//! - `good_version`: A healthy engine has served the good version, which is not stopped.
//! - `rollout_converges`: After healing, a rollback or a sound version reaches every engine that can load. The operator
//!   resumes only if the pin shows that it is degraded.
//! - `convergence`: After healing, all masters are ready and count towards the tolerance, all nodes have sessions, and
//!   all jobs end.

mod budget;
mod callers;
mod cluster;
mod disk;
mod engines;
mod faults;
mod interpose;
mod liveness;
mod network;
mod node;
mod process;
mod scenario;
mod scheduling;
mod sockets;
mod timeline;

use anyhow::{Context, Result, ensure};
use clap::Parser;
use parking_lot::Mutex;
use scenario::Outcome;
use std::{
    collections::BTreeMap,
    ops::RangeInclusive,
    path::Path,
    process::{Command, ExitCode, Stdio},
    thread,
    time::Duration,
};

/// The simulation of one seed is considered stuck, and is killed, after this many seconds of real time.
const SEED_TIMEOUT_S: u32 = 600;

/// Run the masters under random faults in virtual time. Exits with code 1 if a seed fails.
#[derive(Parser)]
struct Options {
    /// One seed, or FIRST..LAST, both included
    #[arg(long, default_value = "1..100", value_parser = parse_seeds)]
    seeds: RangeInclusive<u64>,
    /// Run the remaining seeds after a failure
    #[arg(long)]
    keep_going: bool,
    /// Run each seed in two processes, and fail if any packet differs
    #[arg(long)]
    twice: bool,
    /// Print the whole timeline, with this log filter, such as `info` or `mooncake_master=debug`
    #[arg(long, value_name = "FILTER")]
    log: Option<String>,
    /// Simulate the first seed in this process and directory
    #[arg(long, hide = true)]
    child: bool,
}

fn parse_seeds(text: &str) -> Result<RangeInclusive<u64>> {
    let (first, last) = text.split_once("..").unwrap_or((text, text));
    let seeds = first.parse()?..=last.parse()?;
    ensure!(!seeds.is_empty(), "the first seed is above the last");
    Ok(seeds)
}

#[derive(Default)]
struct Totals {
    passed: u64,
    failed: Vec<u64>,
    simulated: Duration,
    faults: BTreeMap<String, u64>,
}

fn main() -> Result<ExitCode> {
    let options = Options::parse();
    if options.child {
        // SAFETY: `alarm` takes no pointers, and only sets this process's timer.
        unsafe { libc::alarm(SEED_TIMEOUT_S) };
        let outcome = scenario::run(*options.seeds.start(), options.log.as_deref())?;
        println!("{}", serde_json::to_string(&outcome)?);
        return Ok(ExitCode::SUCCESS);
    }
    let (seeds, totals) = (Mutex::new(options.seeds.clone()), Mutex::new(Totals::default()));
    let next_seed = || {
        seeds
            .lock()
            .next()
            .filter(|_| options.keep_going || totals.lock().failed.is_empty())
    };
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                while let Some(seed) = next_seed() {
                    let result = check(seed, &options);
                    totals.lock().add(seed, result);
                }
            });
        }
    });
    let totals = totals.into_inner();
    totals.print();
    Ok(ExitCode::from(u8::from(!totals.failed.is_empty())))
}

fn check(seed: u64, options: &Options) -> Result<Outcome> {
    let outcome = simulate(seed, options)?;
    ensure!(
        !options.twice || simulate(seed, options)?.trace == outcome.trace,
        "two runs sent different packets"
    );
    Ok(outcome)
}

/// Simulates one seed in a child process, because libraries keep counters and random state in statics.
fn simulate(seed: u64, options: &Options) -> Result<Outcome> {
    let dir = tempfile::tempdir_in(Path::new("/dev/shm")).or_else(|_| tempfile::tempdir())?;
    let inherited = ["MOONCAKE_SABOTAGE", "LD_LIBRARY_PATH", "RUST_BACKTRACE"];
    let output = Command::new("/proc/self/exe")
        .args(["--child", "--seeds", &seed.to_string()])
        .args(options.log.iter().flat_map(|filter| ["--log", filter]))
        .env_clear()
        .envs(
            inherited
                .into_iter()
                .filter_map(|name| Some((name, std::env::var_os(name)?))),
        )
        .current_dir(&dir)
        .stderr(Stdio::inherit())
        .output()?;
    serde_json::from_slice(&output.stdout)
        .ok()
        .with_context(|| format!("the simulation ended with {}", output.status))
}

impl Totals {
    fn add(&mut self, seed: u64, result: Result<Outcome>) {
        let failure = result.map_or_else(
            |error| Some(format!("{error:#}")),
            |outcome| {
                self.simulated += outcome.simulated;
                outcome
                    .faults
                    .into_iter()
                    .for_each(|name| *self.faults.entry(name).or_default() += 1);
                outcome.failure
            },
        );
        let Some(failure) = failure else {
            self.passed += 1;
            return;
        };
        self.failed.push(seed);
        let program = std::env::args().next().unwrap_or_default();
        println!("seed {seed} FAILED: {failure}\nrepeat it with: {program} --seeds {seed} --log info\n");
    }

    fn print(&self) {
        // SAFETY: all zeros is a valid `rusage`. `getrusage` writes only to this local variable, which outlives the
        // call.
        let usage = unsafe {
            let mut usage: libc::rusage = std::mem::zeroed();
            libc::getrusage(libc::RUSAGE_CHILDREN, &mut usage);
            usage
        };
        let cpu_s: f64 = [usage.ru_utime, usage.ru_stime]
            .iter()
            .map(|time| time.tv_sec as f64 + time.tv_usec as f64 / 1e6)
            .sum();
        let faults = Vec::from_iter(self.faults.iter().map(|(name, count)| format!("{count} {name}")));
        let simulated_s = self.simulated.as_secs_f64();
        println!(
            "{} faults: {}",
            self.faults.values().sum::<u64>(),
            faults.join(", ")
        );
        println!(
            "{:.2} simulated hours, {:.0} simulated seconds per core-second",
            simulated_s / 3600.0,
            simulated_s / cpu_s
        );
        println!("{} seeds passed, {} failed", self.passed, self.failed.len());
    }
}
