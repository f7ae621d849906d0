//! Reports CPU seconds per GiB and throughput, and Mooncake's ratios to the floor, as text or JSON.

use super::{Options, Sample, Setup, Subject, floor::DIRECT_STREAMS_FACTOR, store};
use crate::report::{cores, load_average, median_and_worst, right, size_text, table};
use comfy_table::Cell;
use serde_json::{Value, json};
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
const RSS_MIB: u64 = 256;
const GIB: f64 = (1u64 << 30) as f64;

/// One run of all subjects.
pub type Samples = BTreeMap<Subject, Sample>;

/// The results so far. The report can be printed at any point during a run.
#[derive(Debug)]
pub struct Report {
    setup: Setup,
    options: Options,
    runs: usize,
    load_before: f64,
    measured: Vec<Samples>,
}

impl Report {
    /// Creates an empty report for `runs` planned runs.
    pub fn new(setup: Setup, runs: usize) -> Self {
        Self {
            setup,
            options: Options::default(),
            runs,
            load_before: load_average(),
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

    /// CPU and throughput of a variant of the product, relative to the product with the first chunk size.
    fn variant_ratios(&self, variant: Subject) -> Option<(f64, f64)> {
        self.ratios(variant, self.products().next()?)
    }

    /// The product's time until the end of the first read, relative to the baseline's.
    fn first_read_ratio(&self) -> Option<f64> {
        // The baseline's relative throughput is the product's relative time.
        Some(self.variant_ratios(Subject::Baseline)?.1)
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

    fn median(&self, side: Subject, of: impl Fn(&Sample) -> f64) -> Option<f64> {
        let samples = self.measured.iter().filter_map(|m| m.get(&side));
        median_and_worst(samples.map(of)).map(|(median, _)| median)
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

    /// Returns one message for each missed target.
    pub fn broken(&self) -> Vec<String> {
        let (max_cpu, min_throughput) = self.limits();
        let mut broken = Vec::new();
        for side in self.products() {
            let name = side.name();
            let samples = self.measured.iter().filter_map(|m| m.get(&side));
            let rss_mib = samples.map(|s| s.peak_rss_bytes >> 20).max().unwrap_or(0);
            if rss_mib > RSS_MIB {
                broken.push(format!(
                    "{name}: the receiver had {rss_mib} MiB resident, at most {RSS_MIB} is wanted"
                ));
            }
            let Some((cpu, throughput)) = self.floor_ratios(side) else {
                continue;
            };
            if cpu > max_cpu {
                broken.push(format!(
                    "{name}: the receiver's CPU is {cpu:.2} times the floor's, at most {max_cpu} is wanted"
                ));
            }
            if throughput < min_throughput {
                broken.push(format!(
                    "{name}: the throughput is {throughput:.2} times the floor's, at least {min_throughput} is wanted"
                ));
            }
            if let Some((cpu, _)) = self.ratios(side, Subject::Store)
                && self.is_direct()
                && cpu >= 1.0
            {
                broken.push(format!(
                    "{name}: the receiver's CPU is {cpu:.2} times Mooncake Store's; the target is below 1"
                ));
            }
            if let Some((_, throughput)) = self.ratios(side, Subject::Xrdcp)
                && self.is_direct()
                && throughput <= 1.0
            {
                broken.push(format!(
                    "{name}: the throughput is {throughput:.2} times xrdcp's; the target is above 1"
                ));
            }
        }
        if let Some(cpu) = self.tls_cpu_ratio().filter(|cpu| *cpu > TLS_CPU) {
            broken.push(format!(
                "with TLS, both ends take {cpu:.2} times the cipher floor's CPU; the target is {TLS_CPU}"
            ));
        }
        if let Some((_, throughput)) = self.variant_ratios(Subject::Tls)
            && throughput < TLS_THROUGHPUT
        {
            broken.push(format!(
                "TLS has {throughput:.2} times the plaintext throughput; the target is {TLS_THROUGHPUT}"
            ));
        }
        if let Some((_, throughput)) = self.variant_ratios(Subject::Delayed)
            && throughput < DELAYED_THROUGHPUT
        {
            broken.push(format!(
                "with delays, the throughput is {throughput:.2} times the undelayed one; the target is {DELAYED_THROUGHPUT}"
            ));
        }
        if let Some(ratio) = self.first_read_ratio()
            && ratio > FIRST_READ
        {
            broken.push(format!(
                "the first read ends after {ratio:.3} times the baseline's time; the target is {FIRST_READ}"
            ));
        }
        broken
    }

    /// Formats the report as text with a table.
    pub fn text(&self) -> String {
        let mut table = table(&[
            "receiver",
            "runs",
            "user",
            "system",
            "softirq",
            "CPU s/GiB",
            "s",
            "MiB/s",
            "RSS MiB",
            "sender's CPU",
            "RSS",
        ]);
        let number = |n: Option<f64>, digits: usize| n.map_or("–".into(), |n| format!("{n:.digits$}"));
        for side in self.sides() {
            let gib = self.gib(side);
            let samples = || self.measured.iter().filter_map(|m| m.get(&side));
            let per_gib = |what: fn(&Sample) -> f64| number(self.median(side, what).map(|s| s / gib), 3);
            let mib = |bytes: Option<u64>| bytes.map_or("–".into(), |bytes| (bytes >> 20).to_string());
            let took = self.median(side, |s| s.took_s);
            let sender = median_and_worst(samples().filter_map(|s| Some(s.sender?.cpu_s / gib)));
            let runs = match samples().count() {
                all if all == self.runs => all.to_string(),
                some => format!("{some} of {}", self.runs),
            };
            let numbers = [
                runs,
                per_gib(|s| s.cpu.user_s),
                per_gib(|s| s.cpu.system_s),
                per_gib(|s| s.cpu.softirq_s),
                per_gib(|s| s.cpu.total_s()),
                number(took, 2),
                number(took.map(|s| gib * 1024.0 / s), 0),
                mib(samples().map(|s| s.peak_rss_bytes).max()),
                number(sender.map(|(median, _)| median), 3),
                mib(samples().filter_map(|s| Some(s.sender?.peak_rss_bytes)).max()),
            ];
            let mut cells = vec![Cell::new(side.name())];
            cells.extend(numbers.map(right));
            table.add_row(cells);
        }
        let (max_cpu, min_throughput) = self.limits();
        let mut text = format!("{table}\n");
        for side in self.products() {
            if let Some((cpu, throughput)) = self.floor_ratios(side) {
                let floor = if self.is_direct() { "better floor" } else { "floor" };
                text += &format!(
                    "{} by the {floor}: CPU {cpu:.2} (at most {max_cpu} is wanted), throughput {throughput:.2} (at least \
                     {min_throughput})\n",
                    side.name()
                );
            }
            for peer in [Subject::Store, Subject::Xrdcp] {
                if let Some((cpu, throughput)) = self.ratios(side, peer) {
                    let (side, peer) = (side.name(), peer.tool());
                    text += &format!("{side} by {peer}: CPU {cpu:.2}, throughput {throughput:.2}\n");
                }
            }
        }
        if let Some((_, throughput)) = self.variant_ratios(Subject::Delayed) {
            text += &format!(
                "with {:?} per write and {:?} per sync: throughput {throughput:.2} (at least {DELAYED_THROUGHPUT})\n",
                self.options.write_delay, self.options.sync_delay
            );
        }
        if let Some(ratio) = self.first_read_ratio() {
            text += &format!(
                "time until the end of the first read, relative to the baseline: {ratio:.3} (at most {FIRST_READ})\n"
            );
        }
        if let Some((cpu, throughput)) = self.variant_ratios(Subject::Tls) {
            text += &format!(
                "TLS relative to plaintext: CPU {cpu:.2}, throughput {throughput:.2} (at least {TLS_THROUGHPUT})\n"
            );
        }
        if let Some(cpu) = self.tls_cpu_ratio() {
            text +=
                &format!("TLS relative to the cipher floor: CPU of both ends {cpu:.2} (at most {TLS_CPU})\n");
        }
        text += &format!(
            "medians, seconds of CPU per GiB; softirq is that of the whole machine; RSS is the largest of all runs. {} MiB; the \
             floor has {} streams, the direct floor {}; direct I/O {}; folders {}.\n{} cores; load average {:.2} before, {:.2} after.\n",
            self.setup.size_bytes >> 20,
            self.setup.streams,
            self.setup.streams * DIRECT_STREAMS_FACTOR,
            self.options.direct_io.name(),
            if self.setup.memory {
                "in memory"
            } else {
                "on the disk"
            },
            cores(),
            self.load_before,
            load_average(),
        );
        if let Some(rate) = self.options.disk_bytes_per_s {
            text += &format!("the receiver's disk is throttled to {}/s.\n", size_text(rate));
        }
        if self.sides().contains(&Subject::Store) {
            text += &format!(
                "mooncake store: its get over TCP from memory into memory, of at most {}; it checks no digest and writes no file.\n",
                size_text(store::MAX_BYTES)
            );
        }
        for what in self.broken() {
            text += &format!("DOES NOT HOLD: {what}\n");
        }
        text
    }

    /// Formats the report as JSON: one object per run and subject, and one with the ratios for each chunk size.
    pub fn json_lines(&self) -> Vec<Value> {
        let mut lines = Vec::new();
        for (side, sample) in self.measured.iter().flatten() {
            let gib = self.gib(*side);
            lines.push(json!({
                "kind": "loopback",
                "tool": side.tool(),
                "followers": 1,
                "size_bytes": side.size_bytes(&self.setup),
                "chunk_bytes": side.chunk_bytes(),
                "user_s_per_gib": sample.cpu.user_s / gib,
                "system_s_per_gib": sample.cpu.system_s / gib,
                "softirq_s_per_gib": sample.cpu.softirq_s / gib,
                "cpu_s_per_gib": sample.cpu.total_s() / gib,
                "makespan_s": sample.took_s,
                "peak_rss_bytes": sample.peak_rss_bytes,
                "sender_cpu_s_per_gib": sample.sender.map(|s| s.cpu_s / gib),
                "sender_peak_rss_bytes": sample.sender.map(|s| s.peak_rss_bytes),
            }));
        }
        for side in self.products() {
            let (floor, store) = (self.floor_ratios(side), self.ratios(side, Subject::Store));
            let throughput = |ratios: Option<(f64, f64)>| ratios.map(|(_, throughput)| throughput);
            lines.push(json!({
                "kind": "compared",
                "tool": side.tool(),
                "runs": self.measured.len(),
                "size_bytes": self.setup.size_bytes,
                "chunk_bytes": side.chunk_bytes(),
                "streams": self.setup.streams,
                "folders": if self.setup.memory { "memory" } else { "disk" },
                "cpu_ratio": floor.map(|(cpu, _)| cpu),
                "throughput_ratio": throughput(floor),
                "cpu_ratio_to_store": store.map(|(cpu, _)| cpu),
                "throughput_ratio_to_store": throughput(store),
                "tls_cpu_ratio": self.tls_cpu_ratio(),
                "tls_throughput_ratio": throughput(self.variant_ratios(Subject::Tls)),
                "throughput_ratio_to_xrdcp": throughput(self.ratios(side, Subject::Xrdcp)),
                "delayed_throughput_ratio": throughput(self.variant_ratios(Subject::Delayed)),
                "first_read_ratio": self.first_read_ratio(),
                "direct_io": self.options.direct_io.name(),
                "disk_limit_bytes_per_s": self.options.disk_bytes_per_s,
                "write_delay_s": self.options.write_delay.as_secs_f64(),
                "sync_delay_s": self.options.sync_delay.as_secs_f64(),
                "cores": cores(),
                "load_average_before": self.load_before,
                "load_average_after": load_average(),
                "does_not_hold": self.broken(),
            }));
        }
        lines
    }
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

    #[test]
    fn report_compares_mooncake_medians_with_those_of_the_minimal_receiver() {
        let good = (sample(2.0, 1.0), sample(2.2, 1.8));
        let outlier = (sample(2.0, 1.0), sample(9.0, 9.0));
        let all = report(&[good, outlier, good]);
        assert_eq!(all.broken(), Vec::<String>::new());
        let text = all.text();
        assert!(
            text.contains("3 of 5") && text.contains("CPU 1.40") && text.contains("throughput 0.91"),
            "{text}"
        );
        let lines = all.json_lines();
        assert_eq!(lines.len(), 7);
        assert_eq!(lines[0]["cpu_s_per_gib"], 1.0);
        assert_eq!(
            (&lines[0]["tool"], &lines[1]["tool"]),
            (&json!("floor"), &json!("mooncake"))
        );
        assert_eq!(lines[6]["cpu_ratio"], 1.4);
        assert_eq!(lines[6]["cpu_ratio_to_store"], Value::Null);
        assert_eq!(report(&[outlier]).broken().len(), 2);
        let whole_chunk = Sample {
            peak_rss_bytes: 1 << 30,
            ..good.1
        };
        assert!(report(&[(good.0, whole_chunk)]).broken()[0].contains("1024 MiB resident"));
        assert_eq!(report(&[]).broken().len(), 0);
        assert!(report(&[]).text().contains("0 of 5"));
    }

    /// The missed targets when the floor and the product each take 2 s and 2 CPU seconds.
    fn missed(direct_io: DirectIo, size_gib: u64, other: Subject, took_s: f64, cpu_s: f64) -> Vec<String> {
        let mut report = report(&[(sample(2.0, 1.0), sample(2.0, 1.0))]);
        report.options.direct_io = direct_io;
        report.setup.size_bytes = size_gib << 30;
        report.measured[0].insert(other, sample(took_s, cpu_s - 1.0));
        report.broken()
    }

    #[test]
    fn direct_io_cpu_and_throughput_are_compared_with_the_better_baseline_transfer() {
        let missed = |mode, took_s, cpu_s| missed(mode, 2, Subject::DirectFloor, took_s, cpu_s);
        assert!(missed(DirectIo::On, 1.91, 1.55).is_empty());
        assert!(missed(DirectIo::On, 9.0, 1.5)[0].contains("CPU is 1.33"));
        assert!(missed(DirectIo::On, 1.88, 9.0)[0].contains("throughput is 0.94"));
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
        let broken = all.broken();
        assert!(
            broken.len() == 1 && broken[0].contains("chunks of 1 GiB: the throughput"),
            "{broken:?}"
        );
        assert!(
            all.text().contains("0.250") && all.text().contains("77"),
            "{}",
            all.text()
        );
        let lines = all.json_lines();
        assert_eq!(lines.len(), 5);
        assert_eq!(lines[2]["sender_cpu_s_per_gib"], 0.25);
        assert_eq!(
            (&lines[3]["cpu_ratio"], &lines[4]["chunk_bytes"]),
            (&json!(1.0), &json!(1 << 30))
        );
    }

    #[test]
    fn mooncake_store_is_reported_but_sets_no_target_without_direct_io() {
        let mut asked = report(&[(sample(2.0, 1.0), sample(2.0, 1.0))]);
        assert!(!asked.text().contains("mooncake store"));
        asked.measured[0].insert(Subject::Store, sample(0.5, 3.0));
        let text = asked.text();
        assert!(
            text.contains("by mooncake store: CPU 0.50, throughput 0.25"),
            "{text}"
        );
        let lines = asked.json_lines();
        assert_eq!(lines[2]["tool"], "mooncake store");
        assert_eq!(lines[3]["cpu_ratio_to_store"], 0.5);
        assert_eq!(lines[3]["throughput_ratio_to_store"], 0.25);
        assert_eq!(asked.broken(), Vec::<String>::new());
    }
}
