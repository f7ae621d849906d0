//! The loopback benchmark's measurements and their targets.

use super::{Options, Sample, Setup, Subject, floor::DIRECT_STREAMS_FACTOR, store};
use crate::report::{
    Measurement, Row, Start, Summary, Target,
    Target::{Above, AtLeast, AtMost, Below},
    median, size_text,
};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};

/// The highest allowed ratio of the CPU time of Mooncake's receiver to the floor's.
const CPU: f64 = 1.5;
/// The lowest allowed ratio of Mooncake's throughput to the floor's.
const THROUGHPUT: f64 = 0.9;
/// The CPU and throughput limits with `--memory`.
const IN_MEMORY: (f64, f64) = (1.15, THROUGHPUT);
/// The CPU and throughput limits with direct I/O, relative to the better floor.
const DIRECT: (f64, f64) = (1.3, 0.95);
/// The minimum throughput with delayed writes and syncs, relative to that without delays.
const DELAYED_THROUGHPUT: f64 = 0.8;
/// The maximum time until the end of the first read, relative to the baseline release.
const FIRST_READ: f64 = 1.05;
/// The minimum throughput with TLS, relative to plaintext.
const TLS_THROUGHPUT: f64 = 0.7;
/// The maximum CPU time of both ends with TLS, relative to the cipher floor.
const TLS_CPU: f64 = 1.2;
/// The maximum resident memory of Mooncake's receiver, for any model and chunk size.
const RSS_MIB: f64 = 256.0;
const GIB: f64 = (1u64 << 30) as f64;

/// One run of all subjects.
pub type Samples = BTreeMap<Subject, Sample>;

/// The results so far. The report can be printed at any point during a run.
#[derive(Debug)]
pub struct Report {
    setup: Setup,
    options: Options,
    runs: usize,
    start: Start,
    measured: Vec<Samples>,
}

impl Report {
    /// Creates an empty report for `runs` planned runs.
    pub fn new(setup: Setup, runs: usize) -> Self {
        Self {
            setup,
            options: Options::default(),
            runs,
            start: Start::now(),
            measured: Vec::new(),
        }
    }

    /// Records the options, which select the targets.
    pub fn with_options(self, options: Options) -> Self {
        Self { options, ..self }
    }

    /// Adds one run of all subjects.
    pub fn record(&mut self, samples: Samples) {
        self.measured.push(samples);
    }

    fn gib(&self, side: Subject) -> f64 {
        side.size_bytes(&self.setup) as f64 / GIB
    }

    fn products(&self) -> impl Iterator<Item = Subject> {
        self.setup
            .chunks
            .iter()
            .map(|&chunk_bytes| Subject::Product { chunk_bytes })
    }

    fn sides(&self) -> BTreeSet<Subject> {
        let planned = self.options.subjects_by_testbed(&self.setup, false).concat();
        let measured = self.measured.iter().flat_map(|samples| samples.keys().copied());
        measured.chain(planned).collect()
    }

    fn tls_cpu_ratio(&self) -> Option<f64> {
        let both_ends = |side| {
            self.median(side, |s| {
                s.cpu.total_s() + s.sender.map_or(0.0, |sender| sender.cpu_s)
            })
        };
        Some(both_ends(Subject::Tls)? / both_ends(Subject::CipherFloor)?)
    }

    fn is_direct(&self) -> bool {
        self.options.is_direct(&self.setup)
    }

    fn limits(&self) -> (f64, f64) {
        if self.setup.memory {
            IN_MEMORY
        } else if self.is_direct() {
            DIRECT
        } else {
            (CPU, THROUGHPUT)
        }
    }

    fn samples(&self, side: Subject) -> impl Iterator<Item = &Sample> {
        self.measured.iter().filter_map(move |samples| samples.get(&side))
    }

    fn median(&self, side: Subject, of: impl Fn(&Sample) -> f64) -> Option<f64> {
        median(self.samples(side).map(of))
    }

    /// Median CPU per GiB and throughput of `side`, relative to `other`. `None` if either was not measured.
    fn ratios(&self, side: Subject, other: Subject) -> Option<(f64, f64)> {
        let cpu = |side| self.median(side, |s| s.cpu.total_s() / self.gib(side));
        let took = |side| self.median(side, |s| s.took_s / self.gib(side));
        Some((cpu(side)? / cpu(other)?, took(other)? / took(side)?))
    }

    /// [`Self::ratios`] to the buffered floor. With direct I/O, each ratio is to the floor that is better in that respect.
    fn floor_ratios(&self, side: Subject) -> Option<(f64, f64)> {
        let (cpu, throughput) = self.ratios(side, Subject::Floor)?;
        Some(match self.ratios(side, Subject::DirectFloor) {
            Some(direct) if self.is_direct() => (cpu.max(direct.0), throughput.min(direct.1)),
            _ => (cpu, throughput),
        })
    }

    /// Returns the results so far, with their targets.
    pub fn summary(&self) -> Summary {
        let parameters = json!({
            "planned_runs": self.runs,
            "size_bytes": self.setup.size_bytes,
            "streams": self.setup.streams,
            "direct_floor_streams": self.setup.streams * DIRECT_STREAMS_FACTOR,
            "folders": if self.setup.memory { "memory" } else { "disk" },
            "direct_io": self.options.direct_io.name(),
            "disk_limit_bytes_per_s": self.options.disk_bytes_per_s,
            "write_delay_s": self.options.write_delay.as_secs_f64(),
            "sync_delay_s": self.options.sync_delay.as_secs_f64(),
        });
        let mut summary = Summary::new(self.start, parameters);
        summary
            .rows
            .extend(self.sides().into_iter().map(|side| self.row(side)));
        for product in self.products() {
            summary.rows.extend(self.product_comparisons(product));
        }
        if let Some(product) = self.products().next() {
            summary.rows.extend(self.variant_comparisons(product));
        }
        summary.notes.push(
            "Times are medians, and softirq is that of the whole machine. RSS is the largest of all runs."
                .into(),
        );
        if self.sides().contains(&Subject::Store) {
            summary.notes.push(format!(
                "mooncake store: its get over TCP from memory into memory, of at most {}; it checks no digest and \
                 writes no file.",
                size_text(store::MAX_BYTES)
            ));
        }
        summary
    }

    fn row(&self, side: Subject) -> Row {
        let gib = self.gib(side);
        let per_gib = |name, seconds: fn(&Sample) -> f64| {
            Measurement::new(name, self.median(side, |s| seconds(s) / gib))
        };
        let took_s = self.median(side, |s| s.took_s);
        let rss_mib = self.samples(side).map(|s| s.peak_rss_bytes >> 20).max();
        let senders = || self.samples(side).filter_map(|s| s.sender);
        Row::new("loopback")
            .label("receiver", side.name())
            .with([
                Measurement::count("runs", self.samples(side).count() as u64),
                per_gib("user_s_per_gib", |s| s.cpu.user_s),
                per_gib("system_s_per_gib", |s| s.cpu.system_s),
                per_gib("softirq_s_per_gib", |s| s.cpu.softirq_s),
                per_gib("cpu_s_per_gib", |s| s.cpu.total_s()),
                Measurement::new("makespan_s", took_s),
                Measurement::new("mib_per_s", took_s.map(|s| gib * 1024.0 / s)),
                Measurement::count("peak_rss_mib", rss_mib).target(AtMost(RSS_MIB)),
                Measurement::new("sender_cpu_s_per_gib", median(senders().map(|s| s.cpu_s / gib))),
                Measurement::count(
                    "sender_peak_rss_mib",
                    senders().map(|s| s.peak_rss_bytes >> 20).max(),
                ),
            ])
            .json_only("tool", side.tool())
            .json_only("chunk_bytes", side.chunk_bytes())
            .json_only("size_bytes", side.size_bytes(&self.setup))
            .json_only("samples", json!(Vec::from_iter(self.samples(side))))
            .judged_if(matches!(side, Subject::Product { .. }))
    }

    /// Compares Mooncake with the floor and with the other tools. Those tools set targets only with direct I/O.
    fn product_comparisons(&self, product: Subject) -> impl Iterator<Item = Row> {
        let (max_cpu, min_throughput) = self.limits();
        let floor = if self.is_direct() { "better floor" } else { "floor" };
        let to_floor = self.floor_ratios(product).map(|ratios| {
            let targets = (Some(AtMost(max_cpu)), Some(AtLeast(min_throughput)));
            comparison(product, floor).with(ratio_measurements(ratios, targets))
        });
        let to_store = self.compare(product, Subject::Store, (Some(Below(1.0)), None));
        let to_xrdcp = self.compare(product, Subject::Xrdcp, (None, Some(Above(1.0))));
        let to_tools = [to_store, to_xrdcp].into_iter().flatten();
        to_floor
            .into_iter()
            .chain(to_tools.map(|row| row.judged_if(self.is_direct())))
    }

    /// Compares the runs with TLS, with delays and of another release with `product`, which has the same chunk size.
    fn variant_comparisons(&self, product: Subject) -> impl Iterator<Item = Row> {
        let tls = self.compare(Subject::Tls, product, (None, Some(AtLeast(TLS_THROUGHPUT))));
        let cipher = self.tls_cpu_ratio().map(|ratio| {
            let cpu = Measurement::new("both_ends_cpu_ratio", ratio).target(AtMost(TLS_CPU));
            comparison(Subject::Tls, Subject::CipherFloor.tool()).with([cpu])
        });
        let delayed = self.compare(
            Subject::Delayed,
            product,
            (None, Some(AtLeast(DELAYED_THROUGHPUT))),
        );
        // The baseline's relative throughput is the product's relative time.
        let baseline = self.ratios(Subject::Baseline, product).map(|(_, ratio)| {
            let time = Measurement::new("first_read_ratio", ratio).target(AtMost(FIRST_READ));
            comparison(product, Subject::Baseline.tool()).with([time])
        });
        [tls, cipher, delayed, baseline].into_iter().flatten()
    }

    fn compare(&self, side: Subject, other: Subject, targets: RatioTargets) -> Option<Row> {
        let ratios = self.ratios(side, other)?;
        Some(comparison(side, other.tool()).with(ratio_measurements(ratios, targets)))
    }
}

/// The targets for the relative CPU time and for the relative throughput.
type RatioTargets = (Option<Target>, Option<Target>);

fn comparison(side: Subject, against: &str) -> Row {
    Row::new("compared")
        .label("receiver", side.name())
        .label("against", against)
}

fn ratio_measurements((cpu, throughput): (f64, f64), targets: RatioTargets) -> [Measurement; 2] {
    [
        Measurement::new("cpu_ratio", cpu).target(targets.0),
        Measurement::new("throughput_ratio", throughput).target(targets.1),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        loopback::{Cpu, Sender},
        testbed::DirectIo,
    };

    const CHUNK: Subject = Subject::Product { chunk_bytes: 4 << 20 };

    fn sample(took_s: f64, user_s: f64) -> Sample {
        Sample {
            took_s,
            cpu: Cpu {
                user_s,
                system_s: 0.5,
                softirq_s: 0.5,
            },
            peak_rss_bytes: 30 << 20,
            sender: None,
        }
    }

    fn report(runs: &[(Sample, Sample)]) -> Report {
        let setup = Setup {
            size_bytes: 2 << 30,
            chunks: vec![4 << 20],
            streams: 2,
            memory: false,
        };
        let mut report = Report::new(setup, 5);
        for (floor, product) in runs {
            report.record(Samples::from([(Subject::Floor, *floor), (CHUNK, *product)]));
        }
        report
    }

    /// The first JSON line in which `field` has this value.
    fn line(report: &Report, field: &str, value: &str) -> serde_json::Value {
        let mut lines = report.summary().json_lines().into_iter();
        lines.find(|line| line[field] == value).expect("a matching line")
    }

    #[test]
    fn report_compares_mooncake_medians_with_those_of_the_minimal_receiver() {
        let good = (sample(2.0, 1.0), sample(2.2, 1.8));
        let outlier = (sample(2.0, 1.0), sample(9.0, 9.0));
        let all = report(&[good, outlier, good]);
        assert_eq!(all.summary().missed(), Vec::<String>::new());
        let floor = line(&all, "tool", "floor");
        assert_eq!([&floor["runs"], &floor["cpu_s_per_gib"]], [3.0, 1.0]);
        let compared = line(&all, "against", "floor");
        assert_eq!(
            [&compared["cpu_ratio"], &compared["throughput_ratio"]],
            [1.4, 2.0 / 2.2]
        );
        assert_eq!(report(&[outlier]).summary().missed().len(), 2);
        let whole_chunk = Sample {
            peak_rss_bytes: 1 << 30,
            ..good.1
        };
        assert!(report(&[(good.0, whole_chunk)]).summary().missed()[0].contains("peak_rss_mib is 1024"));
        assert_eq!(report(&[]).summary().missed().len(), 0);
        assert_eq!(line(&report(&[]), "tool", "floor")["runs"], 0);
    }

    /// The missed targets when the floor and the product each take 2 s and 2 CPU seconds.
    fn missed(direct_io: DirectIo, size_gib: u64, other: Subject, took_s: f64, cpu_s: f64) -> Vec<String> {
        let mut report = report(&[(sample(2.0, 1.0), sample(2.0, 1.0))]);
        report.options.direct_io = direct_io;
        report.setup.size_bytes = size_gib << 30;
        report.measured[0].insert(other, sample(took_s, cpu_s - 1.0));
        report.summary().missed()
    }

    #[test]
    fn direct_io_cpu_and_throughput_are_compared_with_the_better_baseline_transfer() {
        let missed = |mode, took_s, cpu_s| missed(mode, 2, Subject::DirectFloor, took_s, cpu_s);
        assert!(missed(DirectIo::On, 1.91, 1.55).is_empty());
        assert!(missed(DirectIo::On, 9.0, 1.5)[0].contains("cpu_ratio is 1.33"));
        assert!(missed(DirectIo::On, 1.88, 9.0)[0].contains("throughput_ratio is 0.94"));
        assert!(missed(DirectIo::Auto, 1.0, 1.0).is_empty());
    }

    #[test]
    fn direct_io_must_beat_store_in_cpu_per_gib_and_xrdcp_in_throughput() {
        assert_eq!(missed(DirectIo::On, 2, Subject::Store, 1.0, 2.1).len(), 0);
        assert_eq!(missed(DirectIo::On, 2, Subject::Store, 1.0, 1.9).len(), 1);
        assert_eq!(missed(DirectIo::On, 20, Subject::Store, 1.0, 1.9).len(), 0);
        assert_eq!(missed(DirectIo::On, 2, Subject::Xrdcp, 2.1, 1.0).len(), 0);
        assert_eq!(missed(DirectIo::On, 2, Subject::Xrdcp, 1.9, 9.0).len(), 1);
        assert_eq!(missed(DirectIo::Off, 2, Subject::Xrdcp, 1.9, 9.0).len(), 0);
    }

    #[test]
    fn tls_delayed_and_baseline_runs_are_compared_with_plain_mooncake() {
        for (subject, passing_s, failing_s) in [
            (Subject::Tls, 2.8, 2.9),
            (Subject::Delayed, 2.4, 2.6),
            (Subject::Baseline, 1.91, 1.9),
        ] {
            let failures = [passing_s, failing_s].map(|s| missed(DirectIo::Auto, 2, subject, s, 2.0).len());
            assert_eq!(failures, [0, 1], "{subject:?}");
        }
    }

    #[test]
    fn slow_transfer_misses_the_throughput_target_only_for_its_own_chunk_size() {
        let mut all = report(&[(sample(2.0, 1.0), sample(2.0, 1.0))]);
        all.setup.chunks.push(1 << 30);
        let large = Subject::Product { chunk_bytes: 1 << 30 };
        let sender = Sender {
            cpu_s: 0.5,
            peak_rss_bytes: 77 << 20,
        };
        let slow = Sample {
            sender: Some(sender),
            ..sample(9.0, 1.0)
        };
        all.measured[0].insert(large, slow);
        let broken = all.summary().missed();
        assert!(
            broken.len() == 1 && broken[0].contains("chunks of 1 GiB, against=floor: throughput_ratio"),
            "{broken:?}"
        );
        let row = line(&all, "receiver", &large.name());
        assert_eq!(
            [&row["sender_cpu_s_per_gib"], &row["sender_peak_rss_mib"]],
            [0.25, 77.0]
        );
    }

    #[test]
    fn mooncake_store_is_reported_but_sets_no_target_without_direct_io() {
        let mut asked = report(&[(sample(2.0, 1.0), sample(2.0, 1.0))]);
        assert!(!asked.summary().text().contains("mooncake store"));
        asked.measured[0].insert(Subject::Store, sample(0.5, 3.0));
        let compared = line(&asked, "against", "mooncake store");
        assert_eq!(
            [&compared["cpu_ratio"], &compared["throughput_ratio"]],
            [0.5, 0.25]
        );
        assert_eq!(asked.summary().missed(), Vec::<String>::new());
    }
}
