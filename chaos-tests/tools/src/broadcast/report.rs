//! The broadcast benchmark's measurements and their targets.

use super::{Measured, Peer, Setup, Subject, Usage};
use crate::{
    report::{
        Measurement, Row, Start, Summary, Target,
        Target::{AtMost, Below},
        median, size_text,
    },
    testbed::DirectIo,
};
use serde_json::json;
use std::{collections::BTreeMap, time::Duration};

/// The limits on the median and the worst ratio of the distribution time to its lower bound.
const RATIO: f64 = 1.10;
const WORST_RATIO: f64 = 1.15;
/// The limit on the median ratio of the targets with the normal link rate, when other targets have slower links.
const RATIO_BESIDE_SLOW: f64 = 1.15;
/// The limit on the time with many targets, relative to the time with one.
const FLAT: f64 = 1.05;
/// The limit on the other targets' time when a node is killed or joins, relative to an undisturbed run.
const DISTURBED: f64 = 1.05;
/// The most copies of the model that the seed may send, when its link is fast enough for several.
const SEED_COPIES: f64 = 1.15;
/// The most copies of the model that each target may receive.
const RECEIVED_COPIES: f64 = 1.02;

/// The limit on the median ratio to the lower bound, for a model in several files.
const RATIO_SHARDED: f64 = 1.07;
/// The share of the link rate that must be used although each flow is capped.
const CAPPED_FLOW_SHARE: f64 = 0.85;
/// The limit on the median ratio to the lower bound, when filling the link takes at least [`MANY_FLOWS`] capped flows.
const RATIO_MANY_FLOWS: f64 = 1.25;
const MANY_FLOWS: u64 = 40;
/// The share of the model that a target that serves other nodes may read back from its disk with direct I/O.
const DISK_READ_SHARE: f64 = 0.05;
/// The required speedup per seed. Four seeds must be 3.3 times as fast as one.
const SEED_EFFICIENCY: f64 = 0.825;
/// Below this file size the file system is the bottleneck, so the reference is rsync instead of the link.
const SMALL_FILE_BYTES: u64 = 256 << 10;
const TIMES_RSYNC: f64 = 2.0;
/// The limits for real weights apply only to links up to this rate.
const SLOW_LINK_BITS_PER_S: u64 = 200_000_000;

/// The properties of the machine that ran the benchmark.
#[derive(Clone, Copy, Debug)]
pub struct Machine {
    /// The disk's write rate, including syncs.
    pub disk_bytes_per_s: f64,
    /// Whether the stores were in memory instead of on the disk.
    pub memory: bool,
}

/// The results of a broadcast benchmark so far.
#[derive(Debug)]
pub struct Report {
    setup: Setup,
    machine: Machine,
    start: Start,
    direct_io: DirectIo,
    /// The runs are sorted by the number of targets first, so that the tools to compare are adjacent.
    groups: BTreeMap<Key, Runs>,
}

/// The parameters that distinguish the rows of the report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    followers: usize,
    subject: Subject,
    chunk_bytes: Option<u64>,
}

/// All runs with the same [`Key`].
#[derive(Debug, Default)]
struct Runs {
    measured: Vec<Measured>,
    usage: Vec<Usage>,
}

/// The limits on the results of one of Mooncake's rows. `None` means that the setup has no such limit.
#[derive(Default)]
struct Limits {
    ratio: Option<f64>,
    worst_ratio: Option<f64>,
    /// The median number of copies that a target receives over its link.
    median_received: Option<f64>,
    /// The most copies that a target receives over its link, and as blocks.
    received: Option<f64>,
    received_blocks: Option<f64>,
    seed_copies: Option<f64>,
    disk_read_share: Option<f64>,
}

impl Report {
    /// Creates an empty report.
    pub fn new(setup: Setup, machine: Machine) -> Self {
        Self {
            setup,
            machine,
            start: Start::now(),
            direct_io: DirectIo::Auto,
            groups: BTreeMap::new(),
        }
    }

    /// Records the nodes' `--direct-io`, which determines the limits that apply.
    pub fn with_direct_io(self, direct_io: DirectIo) -> Self {
        Self { direct_io, ..self }
    }

    /// Adds a result, with the usage of the target nodes if it is known.
    pub fn record(&mut self, measured: Measured, usage: Option<Usage>) {
        let key = Key {
            followers: measured.followers,
            subject: measured.subject,
            chunk_bytes: measured.chunk_bytes,
        };
        let runs = self.groups.entry(key).or_default();
        runs.measured.push(measured);
        runs.usage.extend(usage);
    }

    /// Returns the results so far, with their targets.
    pub fn summary(&self) -> Summary {
        let setup = &self.setup;
        let parameters = json!({
            "tool": "broadcast",
            "planned_runs": setup.runs,
            "size_bytes": setup.size_bytes,
            "files": setup.files,
            "real_weights": setup.weights.is_some(),
            "compression": setup.compression,
            "direct_io": self.direct_io.name(),
            "seeds": setup.seeds,
            "source_per_node": setup.source_per_node,
            "flow_bits_per_s": setup.flow_bits_per_s,
            "link_bits_per_s": setup.link_bits_per_s,
            "seed_link_bits_per_s": setup.seed_link_bits_per_s,
            "slow_followers": setup.slow.map(|slow| slow.followers),
            "slow_link_bits_per_s": setup.slow.map(|slow| slow.link_bits_per_s),
            "source_bits_per_s": setup.source_bits_per_s,
            "folders": if self.machine.memory { "memory" } else { "disk" },
            "disk_bytes_per_s": self.machine.disk_bytes_per_s.round(),
        });
        let mut summary = Summary::new(self.start, parameters);
        for (key, runs) in &self.groups {
            summary.rows.push(self.row(*key, runs));
        }
        for (key, runs) in self.groups.iter().filter(|(key, _)| key.is_mooncake()) {
            summary.rows.extend(self.comparisons(*key, runs));
        }
        let bound = match setup.source_bits_per_s {
            Some(_) => "one download from the capped source, without followers",
            None => "the size divided by the rate of one plain TCP stream on the same testbed",
        };
        summary.notes.push(format!(
            "bound: {bound}. makespan: the median time until the last follower has the model.\n\
             ratio: a run's makespan divided by its bound. Followers with a slower link count only in slow makespan.\n\
             copies: the most bytes over a link, including headers, divided by the size. block copies: the same for \
             the payload that the nodes count.\n\
             disk read share, peak connections: the most of any one follower; connections count in both directions."
        ));
        summary
    }

    fn has_small_files(&self) -> bool {
        self.setup.files > 1 && self.setup.size_bytes / self.setup.files < SMALL_FILE_BYTES
    }

    /// Chooses the limits that apply to one of Mooncake's rows in this setup.
    fn limits(&self, key: Key) -> Limits {
        let setup = &self.setup;
        let mut limits = Limits {
            received: (!self.has_small_files()).then_some(RECEIVED_COPIES),
            ..Limits::default()
        };
        if key.subject != Subject::Mooncake {
            return limits;
        }
        limits.received_blocks = Some(RECEIVED_COPIES);
        // Limit the seed's output only if it has its own link rate. At the normal rate, it cannot send more than one
        // copy in that time.
        limits.seed_copies = setup.seed_link_bits_per_s.and(Some(SEED_COPIES));
        // Allow disk reads with a base or a slow target: a node must read its base from the disk, and also the blocks
        // that a slow or late target requests.
        let relays_from_memory = key.followers > 1 && setup.base().is_none() && setup.slow.is_none();
        if relays_from_memory && self.direct_io == DirectIo::On && !self.machine.memory {
            limits.disk_read_share = Some(DISK_READ_SHARE);
        }
        if self.has_small_files() {
            return limits;
        }
        if let Some(work) = &setup.weights {
            if setup.compression != "off" && setup.link_bits_per_s <= SLOW_LINK_BITS_PER_S {
                limits.median_received = Some(work.targets.0);
                limits.ratio = Some(work.targets.1);
            }
        } else if setup.seeds > 1 {
            limits.ratio = Some(1.0 / (SEED_EFFICIENCY * f64::from(setup.seeds)));
        } else if let Some(cap) = setup.flow_bits_per_s {
            limits.ratio = Some(capped_flow_limit(setup.link_bits_per_s, cap));
        } else if setup.slow.is_some() {
            limits.ratio = Some(RATIO_BESIDE_SLOW);
        } else {
            limits.ratio = Some(if setup.files > 1 { RATIO_SHARDED } else { RATIO });
            limits.worst_ratio = setup.source_bits_per_s.is_none().then_some(WORST_RATIO);
        }
        limits
    }

    fn row(&self, key: Key, runs: &Runs) -> Row {
        let limits = self.limits(key);
        let size = self.setup.size_bytes as f64;
        let limited =
            |name, value, limit: Option<f64>| Measurement::new(name, value).target(limit.map(AtMost));
        let copies = |bytes: fn(&Measured) -> Option<u64>| runs.worst(|m| Some(bytes(m)? as f64 / size));
        let (sent, sent_blocks) = (
            copies(|m| Some(m.sent_bytes)),
            copies(|m| Some(m.payload?.sent_bytes)),
        );
        let received = copies(|m| Some(m.received_bytes));
        let received_blocks = copies(|m| Some(m.payload?.received_bytes));
        let median_received = limits
            .median_received
            .and(runs.received_bytes())
            .map(|bytes| bytes / size);
        let disk_reads = runs.usage.iter().map(|usage| usage.disk_read_bytes).max();
        let disk_read_share = disk_reads.map(|bytes| bytes as f64 / size);
        let connections = runs.usage.iter().map(|usage| usage.connections as u64).max();
        let elections = runs
            .measured
            .iter()
            .filter_map(|m| m.elections)
            .reduce(|a, b| a + b);
        let each = |time: fn(&Measured) -> Duration| {
            Vec::from_iter(runs.measured.iter().map(|m| time(m).as_secs_f64()))
        };
        key.row("broadcast")
            .with([
                Measurement::count("runs", runs.measured.len() as u64),
                Measurement::new("bound_s", runs.median(|m| Some(m.bound.as_secs_f64()))),
                Measurement::new("makespan_s", runs.makespan()),
                limited("ratio", runs.median(Measured::ratio), limits.ratio),
                limited("worst_ratio", runs.worst(Measured::ratio), limits.worst_ratio),
                limited("seed_copies", sent, limits.seed_copies),
                limited("received_copies", received, limits.received),
                limited("median_received_copies", median_received, limits.median_received),
                limited("seed_block_copies", sent_blocks, limits.seed_copies),
                limited("received_block_copies", received_blocks, limits.received_blocks),
                Measurement::count("elections", elections).target(Target::ZERO),
                limited("disk_read_share", disk_read_share, limits.disk_read_share),
                Measurement::count("peak_connections", connections),
                Measurement::new("slow_makespan_s", runs.median(|m| Some(m.slow?.as_secs_f64()))),
                Measurement::new("joined_ratio", runs.median(|m| over(m.joined?, m.bound))),
            ])
            .json_only("worst_makespan_s", runs.worst(|m| Some(m.makespan.as_secs_f64())))
            .json_only("all_bounds_s", each(|m| m.bound))
            .json_only("all_makespans_s", each(|m| m.makespan))
            .judged_if(key.is_mooncake())
    }

    /// Compares one of Mooncake's rows with each row that sets a target for it.
    fn comparisons(&self, key: Key, ours: &Runs) -> impl Iterator<Item = Row> {
        self.groups.iter().filter_map(move |(other, theirs)| {
            let target = self.relative_target(key, *other)?;
            let time_ratio = ours.makespan()? / theirs.makespan()?;
            let bytes_ratio = ours.received_bytes()? / theirs.received_bytes()?;
            let row = key.row("compared").label("against", other.subject.name());
            Some(
                row.label("its_followers", other.followers).with([
                    Measurement::new("time_ratio", time_ratio).target(target),
                    Measurement::new("bytes_ratio", bytes_ratio)
                        .target(self.setup.weights.is_some().then_some(target)),
                ]),
            )
        })
    }

    /// The target for the time of `ours` divided by the time of `other`, if the two are comparable.
    fn relative_target(&self, ours: Key, other: Key) -> Option<Target> {
        let is_rival = !other.is_mooncake() && other.followers == ours.followers;
        if self.setup.weights.is_some() {
            // With real weights, every other tool must take more time, and also more bytes.
            return is_rival.then_some(Below(1.0));
        }
        if ours.subject == Subject::Disturbed {
            let undisturbed = Key {
                subject: Subject::Mooncake,
                ..ours
            };
            return (other == undisturbed && self.setup.seeds == 1).then_some(AtMost(DISTURBED));
        }
        if ours.followers != 1 && other == (Key { followers: 1, ..ours }) {
            // Skip this comparison under a flow cap, where the number of peers determines how many flows a node starts
            // with.
            let is_comparable = !self.has_small_files() && self.setup.flow_bits_per_s.is_none();
            return is_comparable.then_some(AtMost(FLAT));
        }
        // Two tools are exempt because they verify nothing: the socat chain, which is the lower bound, and nginx with
        // one target, which is a plain download.
        match other.subject {
            _ if !is_rival => None,
            Subject::Peer(Peer::Aria2) => Some(Below(1.0)),
            Subject::Peer(Peer::Nginx) if ours.followers > 1 => Some(Below(1.0)),
            Subject::Peer(Peer::Rsync) => Some(Below(TIMES_RSYNC)),
            _ => None,
        }
    }
}

impl Measured {
    fn ratio(&self) -> Option<f64> {
        over(self.makespan, self.bound)
    }
}

/// The highest median ratio to the bound when each flow is capped. Rates are in bits per second.
fn capped_flow_limit(link: u64, cap: u64) -> f64 {
    match cap.saturating_mul(MANY_FLOWS) <= link {
        true => RATIO_MANY_FLOWS,
        false => 1.0 / CAPPED_FLOW_SHARE,
    }
}

fn over(a: Duration, b: Duration) -> Option<f64> {
    let ratio = a.as_secs_f64() / b.as_secs_f64();
    ratio.is_finite().then_some(ratio)
}

impl Key {
    fn is_mooncake(self) -> bool {
        !matches!(self.subject, Subject::Peer(_))
    }

    fn row(self, kind: &'static str) -> Row {
        Row::new(kind)
            .label("tool", self.subject.name())
            .label("followers", self.followers)
            .label("chunk", self.chunk_bytes.map(size_text))
            .json_only("chunk_bytes", self.chunk_bytes)
    }
}

impl Runs {
    fn median(&self, of: impl Fn(&Measured) -> Option<f64>) -> Option<f64> {
        median(self.measured.iter().filter_map(of))
    }

    fn worst(&self, of: impl Fn(&Measured) -> Option<f64>) -> Option<f64> {
        self.measured.iter().filter_map(of).max_by(f64::total_cmp)
    }

    fn makespan(&self) -> Option<f64> {
        self.median(|m| Some(m.makespan.as_secs_f64()))
    }

    fn received_bytes(&self) -> Option<f64> {
        self.median(|m| Some(m.received_bytes as f64))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broadcast::Payload;

    const SIZE: u64 = 1000;

    fn report(setup: impl FnOnce(&mut Setup)) -> Report {
        let mut all = Setup {
            size_bytes: SIZE,
            followers: vec![1, 8],
            chunks: vec![4 << 20],
            link_bits_per_s: 200_000_000,
            seed_link_bits_per_s: None,
            slow: None,
            source_bits_per_s: None,
            files: 1,
            weights: None,
            compression: "auto".into(),
            seeds: 1,
            source_per_node: false,
            flow_bits_per_s: None,
            kill: false,
            join: false,
            peers: Peer::ALL.to_vec(),
            runs: 3,
        };
        setup(&mut all);
        let machine = Machine {
            disk_bytes_per_s: 1e9,
            memory: true,
        };
        Report::new(all, machine)
    }

    fn measured(subject: Subject, followers: usize, ratio: f64) -> Measured {
        Measured {
            subject,
            followers,
            chunk_bytes: (!matches!(subject, Subject::Peer(_))).then_some(4 << 20),
            bound: Duration::from_secs(10),
            makespan: Duration::from_secs_f64(10.0 * ratio),
            slow: None,
            joined: None,
            sent_bytes: SIZE,
            received_bytes: SIZE,
            payload: Some(Payload {
                sent_bytes: SIZE,
                received_bytes: SIZE,
            }),
            elections: Some(0),
        }
    }

    /// The exceeded limits for these results, after `setup` has modified the default setup.
    fn broken(setup: impl FnOnce(&mut Setup), all: &[Measured]) -> Vec<String> {
        let mut report = report(setup);
        all.iter().cloned().for_each(|m| report.record(m, None));
        report.summary().missed()
    }

    #[test]
    fn median_and_worst_ratios_have_separate_limits() {
        let runs = |ratios: [f64; 3]| ratios.map(|r| measured(Subject::Mooncake, 8, r));
        assert_eq!(broken(|_| {}, &runs([1.02, 1.09, 1.14])), Vec::<String>::new());
        assert!(broken(|_| {}, &runs([1.02, 1.11, 1.12]))[0].contains(": ratio is 1.110"));
        assert!(broken(|_| {}, &runs([1.02, 1.03, 1.2]))[0].contains("worst_ratio is 1.200"));
        let beside_slow = |s: &mut Setup| {
            s.slow = Some(super::super::Slow {
                followers: 2,
                link_bits_per_s: 50_000_000,
            });
        };
        assert!(broken(beside_slow, &runs([1.12; 3])).is_empty());
        assert_eq!(broken(beside_slow, &runs([1.16; 3])).len(), 1);
    }

    #[test]
    fn time_ratio_limit_depends_on_file_count_per_flow_rate_limit_and_seed_count() {
        let limit_between = |setup: fn(&mut Setup), ratios: [f64; 2]| {
            let failures = ratios.map(|r| broken(setup, &[measured(Subject::Mooncake, 4, r)]).len());
            assert_eq!(failures, [0, 1], "{ratios:?}");
        };
        limit_between(|s| (s.files, s.size_bytes) = (128, 1 << 30), [1.06, 1.08]);
        limit_between(|s| s.flow_bits_per_s = Some(5_000_001), [1.17, 1.18]);
        limit_between(|s| s.flow_bits_per_s = Some(5_000_000), [1.24, 1.26]);
        limit_between(|s| s.seeds = 4, [0.30, 0.31]);
    }

    #[test]
    fn time_is_not_compared_with_the_single_target_run_under_a_per_flow_rate_limit() {
        let eight = measured(Subject::Mooncake, 8, 1.2);
        let all = [measured(Subject::Mooncake, 1, 1.0), eight];
        assert!(broken(|s| s.flow_bits_per_s = Some(5_000_000), &all).is_empty());
    }

    #[test]
    fn disk_reads_are_limited_only_with_direct_io_and_several_targets() {
        let failures = |direct_io, memory, followers, disk_read_bytes| {
            let mut report = report(|_| {}).with_direct_io(direct_io);
            report.machine.memory = memory;
            let usage = Usage {
                disk_read_bytes,
                connections: 7,
            };
            report.record(measured(Subject::Mooncake, followers, 1.0), Some(usage));
            assert_eq!(report.summary().json_lines()[1]["peak_connections"], 7);
            report.summary().missed().len()
        };
        assert_eq!(failures(DirectIo::On, false, 4, 50), 0);
        assert_eq!(failures(DirectIo::On, false, 4, 51), 1);
        assert_eq!(failures(DirectIo::On, false, 1, 51), 0);
        assert_eq!(failures(DirectIo::On, true, 4, 51), 0);
        assert_eq!(failures(DirectIo::Auto, false, 4, 51), 0);
    }

    #[test]
    fn many_targets_may_take_at_most_5_percent_longer_than_one() {
        let one = measured(Subject::Mooncake, 1, 1.00);
        assert!(broken(|_| {}, &[one.clone(), measured(Subject::Mooncake, 8, 1.05)]).is_empty());
        let all = broken(|_| {}, &[one, measured(Subject::Mooncake, 8, 1.06)]);
        assert!(
            all.len() == 1 && all[0].contains("its_followers=1: time_ratio is 1.060"),
            "{all:?}"
        );
    }

    #[test]
    fn mooncake_time_is_checked_only_against_comparable_tools() {
        let with = |peer, followers, ratio| {
            let ours = measured(Subject::Mooncake, followers, 1.05);
            broken(|_| {}, &[ours, measured(Subject::Peer(peer), followers, ratio)]).len()
        };
        assert_eq!(with(Peer::Aria2, 1, 1.04), 1);
        assert_eq!(with(Peer::Aria2, 8, 1.06), 0);
        assert_eq!(with(Peer::Nginx, 8, 1.04), 1);
        assert_eq!(with(Peer::Nginx, 1, 1.00), 0);
        assert_eq!(with(Peer::Rsync, 8, 0.6), 0);
        assert_eq!(with(Peer::Rsync, 8, 0.5), 1);
        assert_eq!(with(Peer::Socat, 8, 1.00), 0);
    }

    #[test]
    fn excess_block_copies_and_elections_are_reported() {
        let mut one = measured(Subject::Mooncake, 8, 1.0);
        one.elections = Some(1);
        one.payload = Some(Payload {
            sent_bytes: SIZE * 2,
            received_bytes: SIZE * 103 / 100,
        });
        let usual = broken(|_| {}, &[one.clone()]);
        assert_eq!(usual.len(), 2, "{usual:?}");
        let wide_link = |s: &mut Setup| s.seed_link_bits_per_s = Some(800_000_000);
        let wide = broken(wide_link, &[one]);
        assert!(wide[0].contains("seed_block_copies is 2.000"), "{wide:?}");
    }

    #[test]
    fn excess_bytes_on_links_are_reported_only_for_mooncake() {
        let carried = |subject, sent_bytes, received_bytes| Measured {
            sent_bytes,
            received_bytes,
            ..measured(subject, 8, 1.0)
        };
        let wide_link = |s: &mut Setup| s.seed_link_bits_per_s = Some(800_000_000);
        let most = (SIZE * 115 / 100, SIZE * 102 / 100);
        for subject in [Subject::Mooncake, Subject::Disturbed] {
            let fine = broken(wide_link, &[carried(subject, most.0, most.1)]);
            assert_eq!(fine, Vec::<String>::new());
            let into = broken(|_| {}, &[carried(subject, SIZE, most.1 + 1)]);
            assert!(
                into.len() == 1 && into[0].contains("received_copies is 1.021"),
                "{into:?}"
            );
        }
        let much = [carried(Subject::Mooncake, most.0 + 1, SIZE)];
        let out = broken(wide_link, &much);
        assert!(
            out.len() == 1 && out[0].contains("seed_copies is 1.151"),
            "{out:?}"
        );
        assert!(
            broken(|_| {}, &much).is_empty(),
            "the usual link cannot carry more"
        );
        let peer = [carried(Subject::Peer(Peer::Aria2), SIZE * 8, SIZE * 2)];
        assert!(broken(wide_link, &peer).is_empty(), "others may do as they like");
    }

    #[test]
    fn killing_a_target_may_slow_the_others_by_at_most_5_percent() {
        let calm = measured(Subject::Mooncake, 8, 1.0);
        let fine = [calm.clone(), measured(Subject::Disturbed, 8, 1.04)];
        assert!(broken(|s| s.kill = true, &fine).is_empty());
        let slow = [calm, measured(Subject::Disturbed, 8, 1.06)];
        assert_eq!(broken(|s| s.kill = true, &slow).len(), 1);
    }

    #[test]
    fn report_shows_completed_and_planned_runs_per_row() {
        let mut report = report(|_| {});
        report.record(measured(Subject::Mooncake, 8, 1.1), None);
        report.record(measured(Subject::Mooncake, 8, 1.0), None);
        report.record(measured(Subject::Peer(Peer::Aria2), 8, 1.4), None);
        let text = report.summary().text();
        for wanted in ["planned_runs=3", "aria2", "4 MiB", "folders=memory"] {
            assert!(text.contains(wanted), "{wanted}: {text}");
        }
        let lines = report.summary().json_lines();
        assert_eq!(lines.len(), 4);
        assert_eq!([&lines[1]["runs"], &lines[2]["runs"]], [2, 1]);
        assert_eq!(lines[1]["tool"], "mooncake");
        assert_eq!(lines[1]["ratio"], 1.0);
        assert_eq!(lines[1]["worst_ratio"], 1.1);
        assert!(lines[2]["chunk_bytes"].is_null());
        assert_eq!(lines[2]["makespan_s"], 14.0);
    }
}
