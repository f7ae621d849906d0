//! Closed-loop request rates: a fixed number of callers each send the next request as soon as they get a response.
//! Mooncake and etcd are both running and are measured alternately, so that the machine's state is the same for both.
//!
//! Both are called directly, without a load balancer, using their clients' own protocol: HTTP/1.1 with JSON for
//! Mooncake, and gRPC for etcd (whose JSON gateway would be the bottleneck). Each caller has one long-lived connection
//! to one member, assigned round-robin.

use super::Report;
use crate::{
    failover::{Asker, Etcd, Mooncake, Subject},
    report::{ms, percentile},
};
use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

/// The time before each measurement starts, in which connections are opened and caches warm up.
const WARM_UP: Duration = Duration::from_secs(1);
/// The number of members in each cluster.
const MEMBERS: usize = 3;
/// Mooncake's name in the report.
pub const MOONCAKE: &str = "mooncake, HTTP";
/// The name of etcd in the report.
pub const ETCD: &str = "etcd (100/1000 ms), gRPC";
/// The timeout for a cluster's first successful response.
const GIVE_UP: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(100);

/// The kind of request that is measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// Creates a job. For etcd, puts a value of the same size.
    Create,
    /// A linearizable read of a job's status. For etcd, a linearizable range of one key.
    Read,
    /// A read of what the contacted member has applied. For etcd, a serializable range.
    StaleRead,
}

impl Kind {
    /// All kinds, in the order in which a round measures them.
    pub const ALL: [Self; 3] = [Self::Create, Self::Read, Self::StaleRead];

    /// The name shown in the report.
    pub fn name(self) -> &'static str {
        match self {
            Self::Create => "creates / puts",
            Self::Read => "reads, linearizable",
            Self::StaleRead => "reads, stale",
        }
    }
}

/// The parameters of the request-rate benchmark.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    /// The number of concurrent callers.
    pub callers: usize,
    /// The duration of one measurement.
    pub lasts: Duration,
    /// The number of times that each measurement is repeated.
    pub rounds: usize,
}

/// The results of all rounds of one request kind on one system.
#[derive(Clone, Debug, Default)]
pub struct Measured {
    /// The latencies of the successful requests, sorted.
    pub latencies: Vec<Duration>,
    /// The number of failed requests.
    pub failed: u64,
    /// The error of the first failed request.
    pub first_failure: Option<String>,
    /// The successful requests per second, for each round.
    pub rates: Vec<f64>,
}

impl Measured {
    /// Merges in the results of other rounds, or of the callers of one round.
    pub fn add(&mut self, others: impl IntoIterator<Item = Self>) {
        for other in others {
            self.latencies.extend(other.latencies);
            self.failed += other.failed;
            self.first_failure = self.first_failure.take().or(other.first_failure);
            self.rates.extend(other.rates);
        }
        self.latencies.sort_unstable();
    }

    /// The latency at quantile `p` (0 to 1), in milliseconds.
    pub fn ms_at(&self, p: f64) -> f64 {
        ms(percentile(&self.latencies, p))
    }
}

/// The results, by request kind and system name.
pub type Rates = BTreeMap<(Kind, &'static str), Measured>;

/// Runs all rounds. After each measurement, adds its result to `report` and calls `progress`.
pub async fn all(plan: Plan, report: &Mutex<Report>, mut progress: impl FnMut()) -> Result<()> {
    ensure!(plan.callers > 0 && plan.rounds > 0, "nothing to ask");
    let mut mooncake = Mooncake::start().await?;
    let mut etcd = Etcd::start(None).await?;
    mooncake.settled().await?;
    etcd.settled().await?;
    let value_bytes = mooncake.body_bytes(&series(0, Kind::Create));
    for round in 0..plan.rounds {
        for kind in Kind::ALL {
            for whom in order(round) {
                let name = whom.name();
                let askers = match whom {
                    Whom::Mooncake => of_mooncake(&mooncake, plan, round, kind).await,
                    Whom::Etcd => of_etcd(&etcd, plan, round, kind, value_bytes).await,
                };
                let askers = askers.with_context(|| format!("{name}, {}", kind.name()))?;
                let measured = one(plan, askers).await?;
                report.lock().add_rate(kind, name, measured);
                progress();
            }
        }
    }
    mooncake.finish();
    etcd.finish();
    Ok(())
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Whom {
    Mooncake,
    Etcd,
}

impl Whom {
    /// The name shown in the report.
    fn name(self) -> &'static str {
        match self {
            Self::Mooncake => MOONCAKE,
            Self::Etcd => ETCD,
        }
    }
}

/// Alternates which system goes first, because the second is affected by the disk state that the first leaves.
fn order(round: usize) -> [Whom; 2] {
    match round % 2 {
        0 => [Whom::Mooncake, Whom::Etcd],
        _ => [Whom::Etcd, Whom::Mooncake],
    }
}

/// The prefix of the job ids or keys of one measurement.
fn series(round: usize, kind: Kind) -> String {
    format!("rates-{round}-{}-", kind as u8)
}

/// Builds the callers for Mooncake. A read measurement creates its own job just before, because the masters keep only
/// the last 10,000 finished jobs and one create measurement makes more than that.
async fn of_mooncake(mooncake: &Mooncake, plan: Plan, round: usize, kind: Kind) -> Result<Vec<Asker>> {
    let series = series(round, kind);
    if kind == Kind::Create {
        return mooncake.creators(plan.callers, &series);
    }
    let job = format!("{series}read");
    retried(|| mooncake.make(&job)).await?;
    mooncake.readers(plan.callers, &job, kind == Kind::StaleRead)
}

async fn of_etcd(etcd: &Etcd, plan: Plan, round: usize, kind: Kind, bytes: usize) -> Result<Vec<Asker>> {
    let series = series(round, kind);
    if kind == Kind::Create {
        return etcd.putters(plan.callers, &series, bytes);
    }
    // Before the clock starts, put key 0 of this series through each member, and read it from each.
    let key = format!("{series}0");
    for put in etcd.putters(MEMBERS, &series, bytes)? {
        retried(|| put(0)).await?;
    }
    for read in etcd.readers(MEMBERS, &key, true)? {
        retried(|| read(0)).await?;
    }
    etcd.readers(plan.callers, &key, kind == Kind::StaleRead)
}

/// Retries the request until it succeeds, for at most [`GIVE_UP`].
async fn retried<F: Future<Output = Result<()>>>(ask: impl Fn() -> F) -> Result<()> {
    let deadline = Instant::now() + GIVE_UP;
    while let Err(error) = ask().await {
        ensure!(Instant::now() < deadline, "not within {GIVE_UP:?}: {error:#}");
        tokio::time::sleep(POLL).await;
    }
    Ok(())
}

/// Runs one measurement, with one caller per element of `askers`. Requests sent during [`WARM_UP`] are counted only if
/// they fail.
async fn one(plan: Plan, askers: Vec<Asker>) -> Result<Measured> {
    let numbers = Arc::new(AtomicU64::new(0));
    let began = Instant::now() + WARM_UP;
    let callers = askers.into_iter().map(|ask| {
        let numbers = Arc::clone(&numbers);
        tokio::spawn(async move {
            let mut seen = Measured::default();
            loop {
                let sent = Instant::now();
                if sent >= began + plan.lasts {
                    return seen;
                }
                match ask(numbers.fetch_add(1, Ordering::Relaxed)).await {
                    Ok(()) if sent >= began => seen.latencies.push(sent.elapsed()),
                    Ok(()) => {}
                    Err(error) => {
                        seen.failed += 1;
                        seen.first_failure.get_or_insert_with(|| format!("{error:#}"));
                    }
                }
            }
        })
    });
    let mut seen = Vec::new();
    for caller in callers.collect::<Vec<_>>() {
        seen.push(caller.await?);
    }
    let mut measured = Measured::default();
    measured.add(seen);
    let rate = measured.latencies.len() as f64 / began.elapsed().as_secs_f64();
    measured.rates.push(rate);
    Ok(measured)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mooncake_and_etcd_alternate_in_going_first() {
        assert_eq!(order(0)[0], Whom::Mooncake);
        assert_eq!(order(1)[0], Whom::Etcd);
        assert_eq!(order(2), order(0));
    }

    #[test]
    fn merging_rounds_combines_latencies_failures_and_rates() {
        let of = |ms: &[u64], failure: Option<&str>| Measured {
            latencies: ms.iter().map(|ms| Duration::from_millis(*ms)).collect(),
            failed: u64::from(failure.is_some()),
            first_failure: failure.map(str::to_owned),
            rates: vec![1.0],
        };
        let mut sum = Measured::default();
        sum.add([of(&[5, 1], None)]);
        sum.add([of(&[3], Some("first")), of(&[], Some("second"))]);
        assert_eq!(sum.ms_at(0.5), 3.0);
        assert_eq!((sum.failed, sum.rates.len()), (2, 3));
        assert_eq!(sum.first_failure.as_deref(), Some("first"));
    }
}
