//! CPU seconds per GiB and throughput, the product's by the floor's, for people and for programs.

use super::{Sample, Setup};
use crate::report::{cores, load_average, median_and_worst, right, size_text, table};
use comfy_table::Cell;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// CPU of the product's receiver by that of the floor's.
const CPU: f64 = 1.5;
/// Throughput of the product by that of the floor.
const THROUGHPUT: f64 = 0.9;
/// Both limits with `--memory`.
const IN_MEMORY: (f64, f64) = (1.15, THROUGHPUT);
/// Throughput with TLS, relative to plaintext.
const TLS_THROUGHPUT: f64 = 0.7;
/// Resident memory of the product's receiver, whatever the sizes of model and chunks.
const RSS_MIB: u64 = 256;
const GIB: f64 = (1u64 << 30) as f64;

/// Who takes the file in.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Side {
    /// The least that there is to do.
    Floor,
    /// The product, with a manifest in chunks of this size.
    Product {
        /// Of the manifest.
        chunk_bytes: u64,
    },
    /// Mooncake Store, if it was asked for.
    Store,
    /// The product over TLS, with the first chunk size.
    Tls,
}

impl Side {
    pub(super) fn all(setup: &Setup, with_store: bool) -> Vec<Self> {
        let products = setup
            .chunks
            .iter()
            .map(|&chunk_bytes| Self::Product { chunk_bytes });
        let all = std::iter::once(Self::Floor).chain(products);
        all.chain(with_store.then_some(Self::Store)).collect()
    }

    fn tool(self) -> &'static str {
        match self {
            Self::Floor => "floor",
            Self::Product { .. } => "mooncake",
            Self::Store => "mooncake store",
            Self::Tls => "mooncake over TLS",
        }
    }

    fn chunk_bytes(self) -> Option<u64> {
        match self {
            Self::Product { chunk_bytes } => Some(chunk_bytes),
            Self::Floor | Self::Store | Self::Tls => None,
        }
    }

    pub(super) fn name(self) -> String {
        match self.chunk_bytes() {
            Some(bytes) => format!("{}, chunks of {}", self.tool(), size_text(bytes)),
            None => self.tool().to_owned(),
        }
    }
}

/// One run.
pub type Measured = BTreeMap<Side, Sample>;

/// Complete at every moment.
#[derive(Debug)]
pub struct Report {
    setup: Setup,
    runs: usize,
    load_before: f64,
    measured: Vec<Measured>,
}

impl Report {
    /// Nothing yet of so many runs.
    pub fn new(setup: Setup, runs: usize) -> Self {
        Self {
            setup,
            runs,
            load_before: load_average(),
            measured: Vec::new(),
        }
    }

    /// One more.
    pub fn add(&mut self, measured: Measured) {
        self.measured.push(measured);
    }

    fn gib(&self) -> f64 {
        self.setup.size_bytes as f64 / GIB
    }

    fn products(&self) -> impl Iterator<Item = Side> {
        self.sides()
            .into_iter()
            .filter(|side| side.chunk_bytes().is_some())
    }

    fn sides(&self) -> Vec<Side> {
        let has = |side: &Side| self.measured.iter().any(|m| m.contains_key(side));
        let mut sides = Side::all(&self.setup, has(&Side::Store));
        sides.extend(Some(Side::Tls).filter(has));
        sides
    }

    /// CPU and throughput with TLS, relative to plaintext.
    fn tls_ratios(&self) -> Option<(f64, f64)> {
        self.ratios(Side::Tls, self.products().next()?)
    }

    fn limits(&self) -> (f64, f64) {
        if self.setup.memory {
            IN_MEMORY
        } else {
            (CPU, THROUGHPUT)
        }
    }

    fn median(&self, side: Side, of: impl Fn(&Sample) -> f64) -> Option<f64> {
        let samples = self.measured.iter().filter_map(|m| m.get(&side));
        median_and_worst(samples.map(of)).map(|(median, _)| median)
    }

    /// CPU of the one by that of the other, and its throughput by that of the other, of the medians; `None` where one was
    /// not measured.
    fn ratios(&self, side: Side, other: Side) -> Option<(f64, f64)> {
        let cpu = |s: &Sample| s.cpu.total_s();
        let took = |s: &Sample| s.took_s;
        Some((
            self.median(side, cpu)? / self.median(other, cpu)?,
            self.median(other, took)? / self.median(side, took)?,
        ))
    }

    /// What is not as it must be.
    pub fn broken(&self) -> Vec<String> {
        let (max_cpu, min_throughput) = self.limits();
        let mut broken = Vec::new();
        for side in self.products() {
            let Some((cpu, throughput)) = self.ratios(side, Side::Floor) else {
                continue;
            };
            let name = side.name();
            let samples = self.measured.iter().filter_map(|m| m.get(&side));
            let rss_mib = samples.map(|s| s.peak_rss_bytes >> 20).max().unwrap_or(0);
            if rss_mib > RSS_MIB {
                broken.push(format!(
                    "{name}: the receiver had {rss_mib} MiB resident, at most {RSS_MIB} is wanted"
                ));
            }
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
        }
        if let Some((_, throughput)) = self.tls_ratios()
            && throughput < TLS_THROUGHPUT
        {
            broken.push(format!(
                "TLS has {throughput:.2} times the plaintext throughput; the target is {TLS_THROUGHPUT}"
            ));
        }
        broken
    }

    /// For people.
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
        let gib = self.gib();
        let number = |n: Option<f64>, digits: usize| n.map_or("–".into(), |n| format!("{n:.digits$}"));
        for side in self.sides() {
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
            if let Some((cpu, throughput)) = self.ratios(side, Side::Floor) {
                text += &format!(
                    "{} by the floor: CPU {cpu:.2} (at most {max_cpu} is wanted), throughput {throughput:.2} (at least \
                     {min_throughput})\n",
                    side.name()
                );
            }
            if let Some((cpu, throughput)) = self.ratios(side, Side::Store) {
                let (side, store) = (side.name(), Side::Store.tool());
                text += &format!("{side} by {store}: CPU {cpu:.2}, throughput {throughput:.2}\n");
            }
        }
        if let Some((cpu, throughput)) = self.tls_ratios() {
            text += &format!(
                "TLS relative to plaintext: CPU {cpu:.2}, throughput {throughput:.2} (at least {TLS_THROUGHPUT})\n"
            );
        }
        text += &format!(
            "medians, seconds of CPU per GiB; softirq is that of the whole machine; RSS is the largest of all runs. {} MiB; the \
             floor has {} streams; folders {}.\n{} cores; load average {:.2} before, {:.2} after.\n",
            self.setup.size_bytes >> 20,
            self.setup.streams,
            if self.setup.memory {
                "in memory"
            } else {
                "on the disk"
            },
            cores(),
            self.load_before,
            load_average(),
        );
        if self.sides().contains(&Side::Store) {
            text += "mooncake store: its get over TCP from memory into memory; it checks no digest and writes no file.\n";
        }
        for what in self.broken() {
            text += &format!("DOES NOT HOLD: {what}\n");
        }
        text
    }

    /// For programs: one object per run and side, and one for each size of chunks that compares.
    pub fn json_lines(&self) -> Vec<Value> {
        let gib = self.gib();
        let mut lines = Vec::new();
        for (side, sample) in self.measured.iter().flatten() {
            lines.push(json!({
                "kind": "loopback",
                "tool": side.tool(),
                "followers": 1,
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
            let (floor, store) = (self.ratios(side, Side::Floor), self.ratios(side, Side::Store));
            lines.push(json!({
                "kind": "compared",
                "tool": side.tool(),
                "runs": self.measured.len(),
                "size_bytes": self.setup.size_bytes,
                "chunk_bytes": side.chunk_bytes(),
                "streams": self.setup.streams,
                "folders": if self.setup.memory { "memory" } else { "disk" },
                "cpu_ratio": floor.map(|(cpu, _)| cpu),
                "throughput_ratio": floor.map(|(_, throughput)| throughput),
                "cpu_ratio_to_store": store.map(|(cpu, _)| cpu),
                "throughput_ratio_to_store": store.map(|(_, throughput)| throughput),
                "tls_throughput_ratio": self.tls_ratios().map(|(_, throughput)| throughput),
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
    use crate::loopback::{Cpu, Sender};

    const CHUNK: Side = Side::Product { chunk_bytes: 4 << 20 };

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
            report.add(Measured::from([(Side::Floor, *floor), (CHUNK, *product)]));
        }
        report
    }

    #[test]
    fn medians_by_the_floor() {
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

    #[test]
    fn each_size_of_chunks_is_judged() {
        let mut all = report(&[(sample(2.0, 1.0), sample(2.0, 1.0))]);
        all.setup.chunks.push(1 << 30);
        let large = Side::Product { chunk_bytes: 1 << 30 };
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
    fn who_was_asked_for_has_a_row_and_no_say() {
        let mut asked = report(&[(sample(2.0, 1.0), sample(2.0, 1.0))]);
        assert!(!asked.text().contains("mooncake store"));
        asked.measured[0].insert(Side::Store, sample(0.5, 3.0));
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
