//! The failover benchmark's measurements and their targets.

use super::{Cost, Event, Fault, HandOver};
use crate::report::{Measurement, Row, Start, Summary, Target, ms, percentile};
use serde_json::{Value, json};
use std::{
    fs::File,
    io::Write,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

/// The target failover times after the leader is killed. Its host refuses connections immediately, so detection is
/// fast.
const KILLED: Targets = Targets {
    p50: Duration::from_millis(150),
    p99: Duration::from_millis(700),
};
/// The target failover times after the leader is frozen or cut off, which only a timeout can detect.
const SILENT: Targets = Targets {
    p50: Duration::from_millis(250),
    p99: Duration::from_millis(1200),
};
/// The limit on the p99 write latency during a planned leadership transfer. No write may fail.
const HAND_OVER_P99: Duration = Duration::from_millis(100);

/// The limits on the time until a new job has completed. With a hung disk, the limit applies to the p99. After a kill,
/// a freeze or a cut-off, it applies to the median.
const HUNG_DISK: Duration = Duration::from_secs(5);
const JOB_AFTER_KILL: Duration = Duration::from_millis(300);
const JOB_AFTER_SILENCE: Duration = Duration::from_secs(1);

/// The limit on the time from a fault until every long poll has returned.
const SLOWEST_POLL: Duration = Duration::from_secs(5);

const LEGEND: &str = "\
    Times run from the fault to the first acknowledged write that was sent after it, in a higher term.\n\
    blocked log: the longest pause between writes. job: from the fault until a new job has completed on a node.\n\
    poll max: from the fault until the slowest long poll has learned of the end of a running job.\n\
    more terms: terms beyond one per fault (split votes). on return: elections that the healed member caused. \
    at rest: elections without any fault.";

/// The recovery times after one fault, measured from the fault.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Times {
    /// The time until a write was acknowledged.
    pub write: Duration,
    /// The time until a new job had completed.
    pub job: Option<Duration>,
    /// The time until the last long poll had seen the end of a job that began before the fault.
    pub poll: Option<Duration>,
}

struct Targets {
    p50: Duration,
    p99: Duration,
}

impl Event {
    fn targets(self) -> Targets {
        match self {
            Self::Lost(Fault::Kill) => KILLED,
            Self::Lost(Fault::Freeze | Fault::CutOff) => SILENT,
            Self::HungDisk => Targets {
                p50: HUNG_DISK,
                p99: HUNG_DISK,
            },
            Self::BlockedLog => Targets {
                p50: HAND_OVER_P99,
                p99: HAND_OVER_P99,
            },
        }
    }
}

/// The results of a failover benchmark so far.
#[derive(Debug)]
pub struct Report {
    start: Start,
    interval: Duration,
    /// The planned number of faults of each kind, per cluster.
    planned: Vec<(Event, usize)>,
    clusters: Vec<Cluster>,
    costs: Vec<(HandOver, Cost)>,
    /// The file to which each sample is appended immediately, if one was requested.
    samples: Option<File>,
}

#[derive(Debug, Default)]
struct Cluster {
    name: String,
    faults: Vec<Samples>,
    /// Whether the benchmark's targets apply to this cluster.
    judged: bool,
    /// The number of elections while no fault was active.
    at_rest: u64,
    error: Option<String>,
}

/// The results of one kind of fault in one cluster.
#[derive(Debug)]
struct Samples {
    fault: Event,
    /// The times from each fault until a write was acknowledged.
    writes: Vec<Duration>,
    /// The times from each fault until a new job had completed.
    jobs: Vec<Duration>,
    slowest_poll: Option<Duration>,
    /// The number of extra terms until the first acknowledgement, beyond the one that each fault needs.
    more_terms: u64,
    /// The number of further terms between the first acknowledgement and the former leader's return.
    on_return: u64,
}

/// Converts the time to seconds since the Unix epoch, as written in the samples file.
fn unix_s(at: SystemTime) -> f64 {
    at.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64()
}

impl Report {
    /// Creates an empty report. Samples are appended to the `samples` file as JSON lines.
    pub fn new(planned: &[(Fault, usize)], interval: Duration, samples: Option<File>) -> Self {
        Self {
            start: Start::now(),
            interval,
            planned: planned
                .iter()
                .map(|&(fault, count)| (Event::Lost(fault), count))
                .filter(|(_, count)| *count > 0)
                .collect(),
            clusters: Vec::new(),
            costs: Vec::new(),
            samples,
        }
    }

    /// Adds the rows of [`Plan::with_sickness`](super::Plan::with_sickness).
    pub fn with_sickness(mut self, count: usize) -> Self {
        if count > 0 {
            self.planned
                .extend([(Event::HungDisk, count), (Event::BlockedLog, count)]);
        }
        self
    }

    pub(super) fn add_cluster(&mut self, name: &str, judged: bool) {
        if self.cluster(name).is_some() {
            return;
        }
        let empty = |(fault, _): &(Event, usize)| Samples {
            fault: *fault,
            writes: Vec::new(),
            jobs: Vec::new(),
            slowest_poll: None,
            more_terms: 0,
            on_return: 0,
        };
        self.clusters.push(Cluster {
            name: name.to_owned(),
            faults: self.planned.iter().map(empty).collect(),
            judged,
            ..Cluster::default()
        });
    }

    fn cluster(&mut self, name: &str) -> Option<&mut Cluster> {
        self.clusters.iter_mut().find(|c| c.name == name)
    }

    pub(super) fn at_rest(&mut self, name: &str, terms: u64) {
        if let Some(cluster) = self.cluster(name) {
            cluster.at_rest += terms;
        }
    }

    pub(super) fn out(&mut self, name: &str, error: String) {
        if let Some(cluster) = self.cluster(name) {
            cluster.error = Some(error);
        }
    }

    pub(super) fn sample(
        &mut self,
        name: &str,
        fault: Event,
        Times { write, job, poll }: Times,
        more_terms: u64,
        on_return: u64,
    ) {
        let Some(row) = self
            .cluster(name)
            .and_then(|c| c.faults.iter_mut().find(|r| r.fault == fault))
        else {
            return;
        };
        row.writes.push(write);
        row.slowest_poll = row.slowest_poll.max(poll);
        row.jobs.extend(job);
        row.more_terms += more_terms;
        row.on_return += on_return;
        let line = json!({
            "cluster": name,
            "fault": fault.name(),
            "ms": ms(write),
            "job_ms": job.map(ms),
            "poll_ms": poll.map(ms),
            "more_terms": more_terms,
            "terms_on_return": on_return,
            "unix_s": unix_s(SystemTime::now()) as u64,
        });
        self.write_sample(&line);
    }

    fn write_sample(&mut self, line: &Value) {
        if let Some(file) = &mut self.samples
            && let Err(error) = writeln!(file, "{line}")
        {
            eprintln!("warning: samples are not written to the file any more: {error}");
            self.samples = None;
        }
    }

    /// Records the results of Mooncake's planned leadership transfers.
    pub fn cost(&mut self, how: HandOver, cost: Cost) {
        for one in &cost.each {
            self.write_sample(&json!({
                "hand_over": how.name(),
                "master": one.master + 1,
                "unix_s": unix_s(one.began),
                "ms": ms(one.took),
                "slowest_write_ms": one.slowest.map(|(_, took)| ms(took)),
                "slowest_write_unix_s": one.slowest.map(|(sent, _)| unix_s(sent)),
            }));
        }
        self.costs.push((how, cost));
    }

    /// The errors of the clusters that dropped out of the run.
    pub fn errors(&self) -> Vec<String> {
        self.clusters.iter().filter_map(|c| c.error.clone()).collect()
    }

    /// Returns the results so far, with their targets.
    pub fn summary(&self) -> Summary {
        let mut summary = Summary::new(self.start, json!({"interval_s": self.interval.as_secs_f64()}));
        // Order the rows by fault, so that the clusters to compare are adjacent.
        for (index, (_, planned)) in self.planned.iter().enumerate() {
            for cluster in &self.clusters {
                summary
                    .rows
                    .push(self.fault_row(cluster, &cluster.faults[index], *planned));
            }
        }
        summary.rows.extend(self.clusters.iter().map(Cluster::row));
        summary
            .rows
            .extend(self.costs.iter().map(|(how, cost)| hand_over_row(*how, cost)));
        if !self.planned.is_empty() {
            summary.notes.push(LEGEND.to_owned());
        }
        for error in self.errors() {
            summary.notes.push(format!("OUT OF THE RUN: {error}"));
        }
        summary
    }

    fn fault_row(&self, cluster: &Cluster, samples: &Samples, planned: usize) -> Row {
        let Samples {
            fault, writes, jobs, ..
        } = samples;
        let targets = fault.targets();
        let (job_p50, job_p99) = match fault {
            Event::Lost(Fault::Kill) => (Some(JOB_AFTER_KILL), None),
            Event::Lost(_) => (Some(JOB_AFTER_SILENCE), None),
            Event::HungDisk => (None, Some(HUNG_DISK)),
            Event::BlockedLog => (None, None),
        };
        let etcd_ms = self.median_of_etcd(*fault).filter(|_| cluster.judged);
        let to_etcd = quantile_ms(writes, 0.5)
            .zip(etcd_ms)
            .map(|(ours, etcd)| ours / etcd);
        Row::new("lost")
            .label("fault", fault.name())
            .label("cluster", cluster.name.as_str())
            .with([
                Measurement::count("times", writes.len() as u64),
                Measurement::count("planned", planned as u64),
                Measurement::new("p50_ms", quantile_ms(writes, 0.5)).require(within(targets.p50)),
                Measurement::new("p99_ms", quantile_ms(writes, 0.99)).require(within(targets.p99)),
                Measurement::new("max_ms", quantile_ms(writes, 1.0)),
                Measurement::new("p50_to_etcd", to_etcd)
                    .target((*fault == Event::HungDisk).then_some(Target::AtMost(1.0))),
                Measurement::new("job_p50_ms", quantile_ms(jobs, 0.5)).target(job_p50.map(within)),
                Measurement::new("job_p99_ms", quantile_ms(jobs, 0.99)).target(job_p99.map(within)),
                Measurement::new("poll_max_ms", samples.slowest_poll.map(ms)).target(within(SLOWEST_POLL)),
                Measurement::count("more_terms", samples.more_terms)
                    .target((*fault == Event::BlockedLog).then_some(Target::ZERO)),
                Measurement::count("terms_on_return", samples.on_return),
            ])
            .json_only("samples_ms", Vec::from_iter(writes.iter().copied().map(ms)))
            .judged_if(cluster.judged)
    }

    /// The median time in milliseconds of the first baseline cluster, which is etcd with its default timers if that ran.
    fn median_of_etcd(&self, fault: Event) -> Option<f64> {
        let etcd = self.clusters.iter().find(|cluster| !cluster.judged)?;
        let samples = etcd.faults.iter().find(|samples| samples.fault == fault)?;
        quantile_ms(&samples.writes, 0.5)
    }
}

impl Cluster {
    fn row(&self) -> Row {
        Row::new("cluster")
            .label("cluster", self.name.as_str())
            .with([Measurement::count("elections_at_rest", self.at_rest).target(Target::ZERO)])
            .json_only("error", self.error.clone())
            .judged_if(self.judged)
    }
}

fn hand_over_row(how: HandOver, cost: &Cost) -> Row {
    Row::new("planned")
        .label("hand_over", how.name())
        .with([
            Measurement::count("times", cost.count as u64),
            Measurement::count("writes", cost.writes),
            Measurement::count("repeated", cost.repeated),
            Measurement::count("failed", cost.failed.len() as u64)
                .target(Target::ZERO)
                .explain(cost.failed.first()),
            Measurement::new("p99_during_ms", quantile_ms(&cost.during, 0.99)).require(within(HAND_OVER_P99)),
            Measurement::new("max_during_ms", quantile_ms(&cost.during, 1.0)),
            Measurement::new("p99_otherwise_ms", quantile_ms(&cost.otherwise, 0.99)),
        ])
        .json_only("failures", cost.failed.clone())
}

/// Returns quantile `p` of the times in milliseconds. It uses the nearest rank, so the p99 of fewer than a hundred
/// samples is their maximum, and having few samples never makes a target more lenient.
fn quantile_ms(times: &[Duration], p: f64) -> Option<f64> {
    let mut sorted = times.to_vec();
    sorted.sort();
    (!sorted.is_empty()).then(|| ms(percentile(&sorted, p)))
}

/// The target for a time that is measured in milliseconds.
fn within(limit: Duration) -> Target {
    Target::AtMost(ms(limit))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(ms: u64) -> Times {
        Times {
            write: Duration::from_millis(ms),
            ..Times::default()
        }
    }

    #[test]
    fn interrupted_run_reports_sample_counts_and_failed_clusters() {
        let mut report = Report::new(
            &[(Fault::Kill, 300), (Fault::Freeze, 0)],
            Duration::from_secs(10),
            None,
        );
        for name in ["a", "b"] {
            report.add_cluster(name, true);
        }
        for took in [300, 100, 200] {
            report.sample("a", Event::Lost(Fault::Kill), write(took), 1, 0);
        }
        report.at_rest("a", 2);
        report.out("b", "b does not settle".into());
        let text = report.summary().text();
        assert!(text.contains("OUT OF THE RUN: b does not settle"), "{text}");
        assert!(!text.contains("SIGSTOP"), "{text}");
        let lines = report.summary().json_lines();
        assert_eq!(lines.len(), 5);
        assert_eq!([&lines[1]["times"], &lines[1]["planned"]], [3, 300]);
        assert_eq!(lines[1]["p50_ms"], 200.0);
        assert_eq!(lines[1]["more_terms"], 3);
        assert_eq!(lines[3]["elections_at_rest"], 2);
        assert_eq!(lines[2]["times"], 0);
    }

    /// Adds `count` samples of a leader kill. The first two take `worst_ms`, and the others `usual_ms`.
    fn killed(report: &mut Report, name: &str, count: usize, usual_ms: u64, worst_ms: u64) {
        for i in 0..count {
            let took = if i < 2 { worst_ms } else { usual_ms };
            report.sample(name, Event::Lost(Fault::Kill), write(took), 0, 0);
        }
    }

    fn report(judged: bool) -> Report {
        let mut report = Report::new(&[(Fault::Kill, 100)], Duration::from_secs(10), None);
        report.add_cluster("a", judged);
        report
    }

    #[test]
    fn slow_failovers_and_failed_writes_miss_targets_for_mooncake_but_not_for_etcd() {
        let mut good = report(true);
        killed(&mut good, "a", 100, 150, 700);
        good.cost(HandOver::Stop, cost(&[], 100));
        assert_eq!(good.summary().missed(), [""; 0]);

        let mut bad = report(true);
        killed(&mut bad, "a", 100, 151, 701);
        bad.at_rest("a", 1);
        bad.cost(HandOver::Stop, cost(&["503"], 101));
        let missed = bad.summary().missed();
        let wanted = [
            "p50_ms is 151",
            "p99_ms is 701",
            "elections_at_rest is 1",
            "failed is 1, but must be = 0: 503",
            "p99_during_ms is 101",
        ];
        assert_eq!(missed.len(), wanted.len(), "{missed:?}");
        for (line, wanted) in missed.iter().zip(wanted) {
            assert!(line.contains(wanted), "{wanted}: {line}");
        }
        assert!(missed[0].starts_with("fault=kill -9, cluster=a:"));

        let mut yardstick = report(false);
        killed(&mut yardstick, "a", 100, 1000, 2000);
        yardstick.at_rest("a", 4);
        assert_eq!(yardstick.summary().missed(), [""; 0]);
    }

    #[test]
    fn report_misses_its_target_if_recovery_from_a_hung_disk_or_frozen_master_is_too_slow() {
        for (hung_ms, job_ms, poll_ms, misses) in [
            (1500, 1000, 5000, 0),
            (1501, 1000, 5000, 1),
            (1500, 1001, 5000, 1),
            (1500, 1000, 5001, 1),
        ] {
            let mut report =
                Report::new(&[(Fault::Freeze, 1)], Duration::from_secs(10), None).with_sickness(1);
            report.add_cluster("a", true);
            report.add_cluster("etcd", false);
            report.sample("etcd", Event::HungDisk, write(1500), 0, 0);
            report.sample("a", Event::HungDisk, write(hung_ms), 0, 0);
            report.sample("a", Event::BlockedLog, write(1), 0, 0);
            let [job, poll] = [job_ms, poll_ms].map(|ms| Some(Duration::from_millis(ms)));
            let times = Times {
                job,
                poll,
                ..write(200)
            };
            report.sample("a", Event::Lost(Fault::Freeze), times, 0, 0);
            assert_eq!(
                report.summary().missed().len(),
                misses,
                "{:?}",
                report.summary().missed()
            );
        }
    }

    #[test]
    fn p99_of_few_samples_is_their_maximum_and_no_samples_miss_the_target() {
        let mut few = report(true);
        killed(&mut few, "a", 5, 100, 700);
        assert_eq!(few.summary().missed(), [""; 0]);
        killed(&mut few, "a", 1, 100, 701);
        let missed = few.summary().missed();
        assert!(
            missed.len() == 1 && missed[0].contains("p99_ms is 701"),
            "{missed:?}"
        );

        let missed = report(true).summary().missed();
        let none = |line: &String| line.contains("has no value");
        assert!(missed.len() == 2 && missed.iter().all(none), "{missed:?}");
    }

    /// A hundred writes during a leadership transfer, of which two take `worst_ms`.
    fn cost(failed: &[&str], worst_ms: u64) -> Cost {
        let mut during = vec![Duration::from_millis(10); 98];
        during.extend([Duration::from_millis(worst_ms); 2]);
        Cost {
            count: 1,
            writes: (during.len() + failed.len()) as u64,
            failed: failed.iter().map(|&f| f.to_owned()).collect(),
            during,
            ..Cost::default()
        }
    }
}
