//! The failover benchmark's results, as tables or as JSON lines. The report can be printed at any point during a run.

use super::{Cost, Event, Fault, HandOver};
use crate::report::{cores, load_average, machine_line, ms, percentile, right, table};
use comfy_table::{Cell, Table};
use serde_json::{Value, json};
use std::{
    fs::File,
    io::Write,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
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

/// The result of checking the measurements against the targets.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Verdict {
    /// One message for each target that was missed, or that has no sample.
    pub missed: Vec<String>,
}

impl Verdict {
    /// Checks quantile `p` of `sorted` against `target`. It uses the nearest rank, so the p99 of fewer than a hundred
    /// samples is their maximum, and having few samples never makes the check more lenient.
    fn percentile(&mut self, what: &str, sorted: &[Duration], p: f64, target: Duration) {
        let name = format!("p{:.0}", p * 100.0);
        if sorted.is_empty() {
            self.missed.push(format!("{what}: {name} of no sample at all"));
            return;
        }
        let took = percentile(sorted, p);
        if took > target {
            let (took, target) = (ms(took), ms(target));
            self.missed
                .push(format!("{what}: {name} {took:.0} ms, not at most {target:.0} ms"));
        }
    }
}

/// The results of a failover benchmark so far.
#[derive(Debug)]
pub struct Report {
    began: Instant,
    load_before: f64,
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
    rows: Vec<Row>,
    /// Whether the benchmark's targets apply to this cluster.
    judged: bool,
    /// The number of elections while no fault was active.
    at_rest: u64,
    error: Option<String>,
}

#[derive(Debug)]
struct Row {
    fault: Event,
    samples: Vec<Duration>,
    /// The times from each fault until a new job had completed, sorted.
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
            began: Instant::now(),
            load_before: load_average(),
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
        let row = |(fault, _): &(Event, usize)| Row {
            fault: *fault,
            samples: Vec::new(),
            jobs: Vec::new(),
            slowest_poll: None,
            more_terms: 0,
            on_return: 0,
        };
        self.clusters.push(Cluster {
            name: name.to_owned(),
            rows: self.planned.iter().map(row).collect(),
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
            .and_then(|c| c.rows.iter_mut().find(|r| r.fault == fault))
        else {
            return;
        };
        row.samples.push(write);
        row.slowest_poll = row.slowest_poll.max(poll);
        row.jobs.extend(job);
        row.jobs.sort();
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

    /// Formats the report as text with tables.
    pub fn text(&self) -> String {
        let mut text = String::new();
        if !self.planned.is_empty() {
            text += &format!("{}\n", self.lost_table());
            text += &format!(
                "Milliseconds from the fault to the first acknowledged write that was sent after it, in a higher term. \
                 Faults of one cluster at least {} s apart.\n\
                 blocked log: the longest pause between writes; job: from the fault until a new job has completed on a node.\n\
                 poll max: from the fault until the slowest long poll has learned of the end of a running job.\n\
                 more terms: terms beyond one per fault (split votes); on return: elections that the healed member \
                 caused; at rest: elections without any fault.\n",
                self.interval.as_secs_f64()
            );
        }
        if !self.costs.is_empty() {
            text += &format!("{}\n", self.costs_table());
        }
        text += &machine_line(self.load_before, self.began);
        let verdict = self.verdict();
        for what in &verdict.missed {
            text += &format!("DOES NOT HOLD: {what}\n");
        }
        for error in self.errors() {
            text += &format!("OUT OF THE RUN: {error}\n");
        }
        text
    }

    /// Checks the measurements against the targets.
    pub fn verdict(&self) -> Verdict {
        let mut verdict = Verdict::default();
        for cluster in self.clusters.iter().filter(|cluster| cluster.judged) {
            let name = &cluster.name;
            for row in &cluster.rows {
                let (what, sorted) = (format!("{name}, {}", row.fault.name()), row.sorted());
                let targets = row.fault.targets();
                verdict.percentile(&what, &sorted, 0.5, targets.p50);
                verdict.percentile(&what, &sorted, 0.99, targets.p99);
                if let (Event::HungDisk, Some(median)) = (row.fault, self.median_of_etcd(row.fault)) {
                    verdict.percentile(&format!("{what}, against etcd"), &sorted, 0.5, median);
                }
                if let Some(poll) = row.slowest_poll {
                    verdict.percentile(&format!("{what}, long polls"), &[poll], 1.0, SLOWEST_POLL);
                }
                let job = format!("{what}, new job");
                match row.fault {
                    Event::BlockedLog if row.more_terms > 0 => {
                        verdict.missed.push(format!("{what}: an election"))
                    }
                    _ if row.jobs.is_empty() => {}
                    Event::Lost(Fault::Kill) => verdict.percentile(&job, &row.jobs, 0.5, JOB_AFTER_KILL),
                    Event::Lost(_) => verdict.percentile(&job, &row.jobs, 0.5, JOB_AFTER_SILENCE),
                    Event::HungDisk => verdict.percentile(&job, &row.jobs, 0.99, HUNG_DISK),
                    _ => {}
                }
            }
            if cluster.at_rest > 0 {
                let elections = cluster.at_rest;
                verdict
                    .missed
                    .push(format!("{name}: {elections} elections without a fault"));
            }
        }
        for (how, cost) in &self.costs {
            if let Some(first) = cost.failed.first() {
                verdict.missed.push(format!(
                    "{}: {} of {} writes failed, the first: {first}",
                    how.name(),
                    cost.failed.len(),
                    cost.writes
                ));
            }
            let what = format!("{}, writes during it", how.name());
            verdict.percentile(&what, &cost.during, 0.99, HAND_OVER_P99);
        }
        verdict
    }

    /// The median time of the first baseline cluster, which is etcd with its default timers if that ran.
    fn median_of_etcd(&self, fault: Event) -> Option<Duration> {
        let etcd = self.clusters.iter().find(|cluster| !cluster.judged)?;
        let sorted = etcd.rows.iter().find(|row| row.fault == fault)?.sorted();
        (!sorted.is_empty()).then(|| percentile(&sorted, 0.5))
    }

    /// Formats the report as JSON: one object that describes the run, and one for each row.
    pub fn json_lines(&self) -> Vec<Value> {
        let verdict = self.verdict();
        let mut lines = vec![json!({
            "kind": "run",
            "cores": cores(),
            "load_average_before": self.load_before,
            "load_average_after": load_average(),
            "took_s": self.began.elapsed().as_secs_f64(),
            "interval_s": self.interval.as_secs_f64(),
            "errors": self.errors(),
            "does_not_hold": verdict.missed,
        })];
        for (cluster, row, planned) in self.rows() {
            let sorted = row.sorted();
            lines.push(json!({
                "kind": "lost",
                "cluster": cluster.name,
                "fault": row.fault.name(),
                "planned": planned,
                "times": sorted.len(),
                "p50_ms": ms(percentile(&sorted, 0.5)),
                "p99_ms": ms(percentile(&sorted, 0.99)),
                "max_ms": ms(percentile(&sorted, 1.0)),
                "job_p50_ms": row.job(0.5).map(ms),
                "job_p99_ms": row.job(0.99).map(ms),
                "poll_max_ms": row.slowest_poll.map(ms),
                "more_terms": row.more_terms,
                "terms_on_return": row.on_return,
                "elections_at_rest": cluster.at_rest,
                "samples_ms": row.samples.iter().map(|s| ms(*s)).collect::<Vec<_>>(),
            }));
        }
        for (how, cost) in &self.costs {
            lines.push(json!({
                "kind": "planned",
                "cluster": "mooncake",
                "hand_over": how.name(),
                "times": cost.count,
                "writes": cost.writes,
                "repeated": cost.repeated,
                "failed": cost.failed,
                "p99_during_ms": ms(percentile(&cost.during, 0.99)),
                "max_during_ms": ms(percentile(&cost.during, 1.0)),
                "p99_otherwise_ms": ms(percentile(&cost.otherwise, 0.99)),
            }));
        }
        lines
    }

    fn rows(&self) -> impl Iterator<Item = (&Cluster, &Row, usize)> {
        // Order the rows by fault, so that the clusters to compare are adjacent.
        self.planned.iter().flat_map(|(fault, planned)| {
            self.clusters.iter().flat_map(move |cluster| {
                let rows = cluster.rows.iter().filter(move |row| row.fault == *fault);
                rows.map(move |row| (cluster, row, *planned))
            })
        })
    }

    fn lost_table(&self) -> Table {
        let mut table = table(&[
            "leader",
            "cluster",
            "times",
            "p50 ms",
            "p99 ms",
            "max ms",
            "job p50",
            "job p99",
            "poll max",
            "more terms",
            "on return",
            "at rest",
        ]);
        for (cluster, row, planned) in self.rows() {
            let sorted = row.sorted();
            let whole = |p| percentile(&sorted, p).as_millis().to_string();
            let optional =
                |took: Option<Duration>| took.map_or("-".into(), |took| took.as_millis().to_string());
            let times = match sorted.len() {
                all if all == planned => all.to_string(),
                some => format!("{some} of {planned}"),
            };
            let numbers = [
                times,
                whole(0.5),
                whole(0.99),
                whole(1.0),
                optional(row.job(0.5)),
                optional(row.job(0.99)),
                optional(row.slowest_poll),
                row.more_terms.to_string(),
                row.on_return.to_string(),
                cluster.at_rest.to_string(),
            ];
            let mut cells = vec![Cell::new(row.fault.name()), Cell::new(&cluster.name)];
            cells.extend(numbers.map(right));
            table.add_row(cells);
        }
        table
    }

    fn costs_table(&self) -> Table {
        let mut table = table(&[
            "planned, mooncake",
            "times",
            "writes",
            "by repeat",
            "failed",
            "p99 ms during",
            "max ms during",
            "p99 ms otherwise",
        ]);
        for (how, cost) in &self.costs {
            let whole = |sorted: &[Duration], p| percentile(sorted, p).as_millis().to_string();
            let numbers = [
                cost.count.to_string(),
                cost.writes.to_string(),
                cost.repeated.to_string(),
                cost.failed.len().to_string(),
                whole(&cost.during, 0.99),
                whole(&cost.during, 1.0),
                whole(&cost.otherwise, 0.99),
            ];
            let mut cells = vec![Cell::new(how.name())];
            cells.extend(numbers.map(right));
            table.add_row(cells);
        }
        table
    }
}

impl Row {
    fn job(&self, p: f64) -> Option<Duration> {
        (!self.jobs.is_empty()).then(|| percentile(&self.jobs, p))
    }

    fn sorted(&self) -> Vec<Duration> {
        let mut sorted = self.samples.clone();
        sorted.sort();
        sorted
    }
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
        let text = report.text();
        for wanted in ["3 of 300", "0 of 300", "OUT OF THE RUN: b does not settle"] {
            assert!(text.contains(wanted), "{wanted}: {text}");
        }
        assert!(!text.contains("SIGSTOP"), "{text}");
        let lines = report.json_lines();
        assert_eq!(lines.len(), 3);
        assert_eq!(lines[1]["p50_ms"], 200.0);
        assert_eq!(lines[1]["more_terms"], 3);
        assert_eq!(lines[1]["elections_at_rest"], 2);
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
        assert_eq!(good.verdict(), Verdict::default());

        let mut bad = report(true);
        killed(&mut bad, "a", 100, 151, 701);
        bad.at_rest("a", 1);
        bad.cost(HandOver::Stop, cost(&["503"], 101));
        let verdict = bad.verdict();
        let wanted = [
            "p50 151",
            "p99 701",
            "1 elections without",
            "1 of 101 writes failed, the first: 503",
            "p99 101",
        ];
        assert_eq!(verdict.missed.len(), wanted.len(), "{verdict:?}");
        for (line, wanted) in verdict.missed.iter().zip(wanted) {
            assert!(line.contains(wanted), "{wanted}: {line}");
        }
        assert!(bad.text().contains("DOES NOT HOLD: a, kill -9: p50"));

        let mut yardstick = report(false);
        killed(&mut yardstick, "a", 100, 1000, 2000);
        yardstick.at_rest("a", 4);
        assert_eq!(yardstick.verdict(), Verdict::default());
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
            assert_eq!(report.verdict().missed.len(), misses, "{:?}", report.verdict());
        }
    }

    #[test]
    fn p99_of_few_samples_is_their_maximum_and_no_samples_miss_the_target() {
        let mut few = report(true);
        killed(&mut few, "a", 5, 100, 700);
        assert_eq!(few.verdict(), Verdict::default());
        killed(&mut few, "a", 1, 100, 701);
        let missed = few.verdict().missed;
        assert!(missed.len() == 1 && missed[0].contains("p99 701"), "{missed:?}");

        let missed = report(true).verdict().missed;
        let none = |line: &String| line.contains("of no sample at all");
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
