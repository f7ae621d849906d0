//! The broadcast benchmark's results and missed targets, as a table or as JSON lines. The report can be printed at any
//! point during a run.

use super::{Measured, Payload, Peer, Setup, Subject, Usage};
use crate::{
    report::{cores, load_average, machine_line, median_and_worst, right, size_text, table},
    testbed::DirectIo,
};
use comfy_table::{Cell, Table};
use serde_json::{Value, json};
use std::time::{Duration, Instant};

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
    began: Instant,
    load_before: f64,
    direct_io: DirectIo,
    measured: Vec<(Measured, Option<Usage>)>,
}

/// All runs with the same tool, number of targets and chunk size.
struct Row<'a> {
    subject: Subject,
    followers: usize,
    chunk_bytes: Option<u64>,
    runs: Vec<&'a Measured>,
    usage: Vec<Usage>,
}

impl Report {
    /// Creates an empty report.
    pub fn new(setup: Setup, machine: Machine) -> Self {
        Self {
            setup,
            machine,
            began: Instant::now(),
            load_before: load_average(),
            direct_io: DirectIo::Auto,
            measured: Vec::new(),
        }
    }

    /// Records the nodes' `--direct-io`, which determines the limits that apply.
    pub fn with_direct_io(self, direct_io: DirectIo) -> Self {
        Self { direct_io, ..self }
    }

    /// Adds a result, with the usage of the target nodes if it is known.
    pub fn record(&mut self, measured: Measured, usage: Option<Usage>) {
        self.measured.push((measured, usage));
    }

    /// Groups the results into rows, sorted by the number of targets so that the tools to compare are adjacent.
    fn rows(&self) -> Vec<Row<'_>> {
        let key = |m: &Measured| (m.followers, m.subject, m.chunk_bytes);
        let mut keys: Vec<_> = self.measured.iter().map(|(m, _)| key(m)).collect();
        keys.sort_unstable();
        keys.dedup();
        keys.into_iter()
            .map(|(followers, subject, chunk_bytes)| {
                let runs = self.measured.iter();
                let runs = runs.filter(|(m, _)| key(m) == (followers, subject, chunk_bytes));
                Row {
                    subject,
                    followers,
                    chunk_bytes,
                    runs: runs.clone().map(|(m, _)| m).collect(),
                    usage: runs.filter_map(|(_, usage)| *usage).collect(),
                }
            })
            .collect()
    }

    /// Returns one message for each exceeded limit. It is also empty if nothing with a limit was measured.
    pub fn broken(&self) -> Vec<String> {
        let mut broken = Vec::new();
        let rows = self.rows();
        for row in rows.iter().filter(|row| !matches!(row.subject, Subject::Peer(_))) {
            self.check_alone(row, &mut broken);
            if self.setup.weights.is_some() {
                check_beats_all(row, &rows, &mut broken);
            } else if row.subject == Subject::Mooncake {
                // Skip this comparison under a flow cap, where the number of peers determines how many flows a node
                // starts with.
                if !self.has_small_files() && self.setup.flow_bits_per_s.is_none() {
                    check_flat(row, &rows, &mut broken);
                }
                check_peers(row, &rows, &mut broken);
            } else if self.setup.seeds == 1 {
                check_disturbed(row, &rows, &mut broken);
            }
        }
        broken
    }

    fn has_small_files(&self) -> bool {
        self.setup.files > 1 && self.setup.size_bytes / self.setup.files < SMALL_FILE_BYTES
    }

    fn check_alone(&self, row: &Row<'_>, broken: &mut Vec<String>) {
        let setup = &self.setup;
        let mut check = |what: &str, value: Option<f64>, limit: f64| {
            if let Some(value) = value
                && value > limit
            {
                broken.push(format!(
                    "{}: {what}: {value:.3}, at most {limit:.3} is wanted",
                    row.name()
                ));
            }
        };
        let (median, worst) = (row.median(Measured::ratio), row.worst(Measured::ratio));
        if row.subject == Subject::Mooncake && !self.has_small_files() {
            if let Some(work) = &setup.weights {
                if setup.compression != "off" && setup.link_bits_per_s <= SLOW_LINK_BITS_PER_S {
                    let bytes = row.median(|m| Some(m.received_bytes as f64 / setup.size_bytes as f64));
                    check("the bytes into a follower (link)", bytes, work.targets.0);
                    check("the median ratio", median, work.targets.1);
                }
            } else if setup.seeds > 1 {
                check(
                    "the median ratio",
                    median,
                    1.0 / (SEED_EFFICIENCY * f64::from(setup.seeds)),
                );
            } else if let Some(cap) = setup.flow_bits_per_s {
                check(
                    "the median ratio",
                    median,
                    capped_flow_limit(setup.link_bits_per_s, cap),
                );
            } else if setup.slow.is_some() {
                check(
                    "the median ratio of those with the usual link",
                    median,
                    RATIO_BESIDE_SLOW,
                );
            } else {
                let limit = if setup.files > 1 { RATIO_SHARDED } else { RATIO };
                check("the median ratio", median, limit);
                if setup.source_bits_per_s.is_none() {
                    check("the worst ratio", worst, WORST_RATIO);
                }
            }
        }
        let size = setup.size_bytes as f64;
        let copies = |of: fn(&Measured) -> Option<u64>| row.worst(|m| Some(of(m)? as f64 / size));
        // Check the seed's output only if it has its own link rate. At the normal rate, it cannot send more than one
        // copy in that time.
        if setup.seed_link_bits_per_s.is_some() && row.subject == Subject::Mooncake {
            let blocks = copies(|m| Some(m.payload?.sent_bytes));
            check("the copies out of the seed (blocks)", blocks, SEED_COPIES);
            let link = copies(|m| Some(m.sent_bytes));
            check("the copies out of the seed (link)", link, SEED_COPIES);
        }
        if row.subject == Subject::Mooncake {
            let blocks = copies(|m| Some(m.payload?.received_bytes));
            check("the copies into a follower (blocks)", blocks, RECEIVED_COPIES);
        }
        let link = copies(|m| Some(m.received_bytes)).filter(|_| !self.has_small_files());
        check("the copies into a follower (link)", link, RECEIVED_COPIES);
        // Skip the check with a base or a slow target: a node must read its base from the disk, and also the blocks
        // that a slow or late target requests.
        let relays_from_memory = row.subject == Subject::Mooncake
            && row.followers > 1
            && setup.base().is_none()
            && setup.slow.is_none();
        if relays_from_memory && self.direct_io == DirectIo::On && !self.machine.memory {
            let share = row.disk_read_share(size);
            check(
                "the share that a target read from its disk",
                share,
                DISK_READ_SHARE,
            );
        }
        let elections: u64 = row.runs.iter().filter_map(|m| m.elections).sum();
        if elections > 0 {
            broken.push(format!("{}: {elections} elections, none is wanted", row.name()));
        }
    }

    /// Formats the report as text with a table.
    pub fn text(&self) -> String {
        let setup = &self.setup;
        let mut text = format!("{}\n", self.table());
        let bound = match setup.source_bits_per_s {
            Some(_) => "one download from the capped source, without followers",
            None => "S/B, B of one plain TCP stream on the same testbed",
        };
        text += &format!(
            "bound: {bound}. s: median until the last follower has it. ratio, worst: to the bound, of the same run.\n\
             copies: bytes by size; link: as the links carried them, headers included; blocks: as the nodes count \
             their payload.\n\
             disk reads: the most that one target read from its disk, as a share of the size. connections: the most data \
             connections that one target had open, in both directions.\n",
        );
        if setup.slow.is_some() {
            text += "slow ones: s until the last of those with a slower link has it; they are in no other column.\n";
        }
        text += &format!(
            "size {} MiB; links {} Mbit/s; folders {}; direct I/O {}; the disk takes {:.0} MB/s.\n",
            setup.size_bytes >> 20,
            setup.link_bits_per_s / 1_000_000,
            if self.machine.memory {
                "in memory"
            } else {
                "on the disk"
            },
            self.direct_io.name(),
            self.machine.disk_bytes_per_s / 1e6,
        );
        text += &machine_line(self.load_before, self.began);
        for what in self.broken() {
            text += &format!("DOES NOT HOLD: {what}\n");
        }
        text
    }

    fn table(&self) -> Table {
        let slow = self.setup.slow.is_some() || self.setup.without_base() > 0;
        let joined = self.setup.join;
        let mut header = vec![
            "tool",
            "followers",
            "chunk",
            "runs",
            "bound s",
            "s",
            "ratio",
            "worst",
            "out of seed, link",
            "into one, link",
            "out of seed, blocks",
            "into one, blocks",
            "elections",
            "disk reads",
            "connections",
        ];
        header.extend(slow.then_some("slow ones"));
        header.extend(joined.then_some("joined, ratio"));
        let mut table = table(&header);
        let size = self.setup.size_bytes as f64;
        let number = |value: Option<f64>, digits: usize| match value {
            Some(value) => format!("{value:.digits$}"),
            None => "–".to_owned(),
        };
        for row in self.rows() {
            let times = match row.runs.len() {
                all if all == self.setup.runs => all.to_string(),
                some => format!("{some} of {}", self.setup.runs),
            };
            let payload = |of: fn(&Payload) -> u64| {
                let copies = row.runs.iter().filter_map(|m| m.payload.as_ref());
                median_and_worst(copies.map(|p| of(p) as f64 / size)).map(|(_, worst)| worst)
            };
            let elections: Vec<u64> = row.runs.iter().filter_map(|m| m.elections).collect();
            let mut numbers = vec![
                row.followers.to_string(),
                row.chunk_bytes.map_or("–".into(), size_text),
                times,
                number(row.median(|m| Some(m.bound.as_secs_f64())), 2),
                number(row.median(|m| Some(m.makespan.as_secs_f64())), 2),
                number(row.median(Measured::ratio), 3),
                number(row.worst(Measured::ratio), 3),
                number(row.worst(|m| Some(m.sent_bytes as f64 / size)), 2),
                number(row.worst(|m| Some(m.received_bytes as f64 / size)), 3),
                number(payload(|p| p.sent_bytes), 2),
                number(payload(|p| p.received_bytes), 3),
                match elections.is_empty() {
                    true => "–".into(),
                    false => elections.iter().sum::<u64>().to_string(),
                },
                number(row.disk_read_share(size), 3),
                row.peak_connections().map_or("–".into(), |n| n.to_string()),
            ];
            if slow {
                numbers.push(number(row.median(|m| Some(m.slow?.as_secs_f64())), 2));
            }
            if joined {
                numbers.push(number(row.median(Measured::joined_ratio), 3));
            }
            let mut cells = vec![Cell::new(row.subject.name())];
            cells.extend(numbers.into_iter().map(right));
            table.add_row(cells);
        }
        table
    }

    /// Formats the report as JSON: one object that describes the run, and one for each row.
    pub fn json_lines(&self) -> Vec<Value> {
        let setup = &self.setup;
        let size = setup.size_bytes as f64;
        let mut lines = vec![json!({
            "kind": "run",
            "tool": "broadcast",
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
            "disk_bytes_per_s": self.machine.disk_bytes_per_s,
            "cores": cores(),
            "load_average_before": self.load_before,
            "load_average_after": load_average(),
            "took_s": self.began.elapsed().as_secs_f64(),
            "does_not_hold": self.broken(),
        })];
        for row in self.rows() {
            let each = |of: &dyn Fn(&Measured) -> Option<f64>| {
                row.runs.iter().filter_map(|m| of(m)).collect::<Vec<_>>()
            };
            lines.push(json!({
                "kind": "broadcast",
                "tool": row.subject.name(),
                "followers": row.followers,
                "chunk_bytes": row.chunk_bytes,
                "runs": row.runs.len(),
                "bound_s": row.median(|m| Some(m.bound.as_secs_f64())),
                "makespan_s": row.median(|m| Some(m.makespan.as_secs_f64())),
                "worst_makespan_s": row.worst(|m| Some(m.makespan.as_secs_f64())),
                "ratio": row.median(Measured::ratio),
                "worst_ratio": row.worst(Measured::ratio),
                "seed_copies": row.worst(|m| Some(m.sent_bytes as f64 / size)),
                "received_copies": row.worst(|m| Some(m.received_bytes as f64 / size)),
                "seed_block_copies": row.worst(|m| Some(m.payload?.sent_bytes as f64 / size)),
                "received_block_copies": row.worst(|m| Some(m.payload?.received_bytes as f64 / size)),
                "elections": row.runs.iter().filter_map(|m| m.elections).reduce(|a, b| a + b),
                "disk_read_share": row.disk_read_share(size),
                "peak_connections": row.peak_connections(),
                "slow_makespan_s": row.median(|m| Some(m.slow?.as_secs_f64())),
                "joined_ratio": row.median(Measured::joined_ratio),
                "all_bounds_s": each(&|m| Some(m.bound.as_secs_f64())),
                "all_makespans_s": each(&|m| Some(m.makespan.as_secs_f64())),
            }));
        }
        lines
    }
}

impl Measured {
    fn ratio(&self) -> Option<f64> {
        over(self.makespan, self.bound)
    }

    fn joined_ratio(&self) -> Option<f64> {
        over(self.joined?, self.bound)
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

impl Row<'_> {
    fn name(&self) -> String {
        let chunk = self.chunk_bytes.map(size_text).unwrap_or_default();
        format!(
            "{}, followers {}, chunk {chunk}",
            self.subject.name(),
            self.followers
        )
    }

    fn median(&self, of: impl Fn(&Measured) -> Option<f64>) -> Option<f64> {
        median_and_worst(self.runs.iter().filter_map(|m| of(m))).map(|(median, _)| median)
    }

    fn worst(&self, of: impl Fn(&Measured) -> Option<f64>) -> Option<f64> {
        median_and_worst(self.runs.iter().filter_map(|m| of(m))).map(|(_, worst)| worst)
    }

    fn disk_read_share(&self, size_bytes: f64) -> Option<f64> {
        let most = self.usage.iter().map(|usage| usage.disk_read_bytes).max()?;
        Some(most as f64 / size_bytes)
    }

    fn peak_connections(&self) -> Option<usize> {
        self.usage.iter().map(|usage| usage.connections).max()
    }

    fn makespan(&self) -> Option<f64> {
        self.median(|m| Some(m.makespan.as_secs_f64()))
    }
}

/// Checks that the row's time is within [`FLAT`] times that of the same setup with one target.
fn check_flat(row: &Row<'_>, rows: &[Row<'_>], broken: &mut Vec<String>) {
    let one = rows
        .iter()
        .find(|r| r.subject == row.subject && r.chunk_bytes == row.chunk_bytes && r.followers == 1);
    if let Some(one) = one.and_then(Row::makespan)
        && let Some(all) = row.makespan()
        && all > FLAT * one
    {
        broken.push(format!(
            "{}: takes {:.3} times as long as one follower, at most {FLAT} is wanted",
            row.name(),
            all / one
        ));
    }
}

/// Compares Mooncake's time with the other tools'. Two are exempt because they verify nothing: the socat chain, which
/// is the lower bound, and nginx with one target, which is a plain download.
fn check_peers(row: &Row<'_>, rows: &[Row<'_>], broken: &mut Vec<String>) {
    for peer in rows.iter().filter(|peer| peer.followers == row.followers) {
        let allowed = match peer.subject {
            Subject::Peer(Peer::Aria2) => 1.0,
            Subject::Peer(Peer::Nginx) if row.followers > 1 => 1.0,
            Subject::Peer(Peer::Rsync) => TIMES_RSYNC,
            _ => continue,
        };
        if let (Some(theirs), Some(ours)) = (peer.makespan(), row.makespan())
            && ours >= allowed * theirs
        {
            broken.push(format!(
                "{}: takes {ours:.2} s, {} takes {theirs:.2} s",
                row.name(),
                peer.subject.name()
            ));
        }
    }
}

/// With real weights, every other tool must take more time and more bytes.
fn check_beats_all(row: &Row<'_>, rows: &[Row<'_>], broken: &mut Vec<String>) {
    let bytes = |row: &Row<'_>| row.median(|m| Some(m.received_bytes as f64));
    let peers = rows
        .iter()
        .filter(|peer| matches!(peer.subject, Subject::Peer(_)));
    for peer in peers.filter(|peer| peer.followers == row.followers) {
        if peer.makespan() <= row.makespan() || bytes(peer) <= bytes(row) {
            broken.push(format!(
                "{}: {} takes no more time or bytes",
                row.name(),
                peer.subject.name()
            ));
        }
    }
}

/// Checks that a run with a killed or joining node takes at most [`DISTURBED`] times as long as the undisturbed run.
fn check_disturbed(row: &Row<'_>, rows: &[Row<'_>], broken: &mut Vec<String>) {
    let calm = rows.iter().find(|r| {
        r.subject == Subject::Mooncake && r.chunk_bytes == row.chunk_bytes && r.followers == row.followers
    });
    if let Some(calm) = calm.and_then(Row::makespan)
        && let Some(disturbed) = row.makespan()
        && disturbed > DISTURBED * calm
    {
        broken.push(format!(
            "{}: takes {:.3} times as long as undisturbed, at most {DISTURBED} is wanted",
            row.name(),
            disturbed / calm
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
        report.broken()
    }

    #[test]
    fn median_and_worst_ratios_have_separate_limits() {
        let runs = |ratios: [f64; 3]| ratios.map(|r| measured(Subject::Mooncake, 8, r));
        assert_eq!(broken(|_| {}, &runs([1.02, 1.09, 1.14])), Vec::<String>::new());
        assert!(broken(|_| {}, &runs([1.02, 1.11, 1.12]))[0].contains("median ratio: 1.110"));
        assert!(broken(|_| {}, &runs([1.02, 1.03, 1.2]))[0].contains("worst ratio: 1.200"));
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
            assert_eq!(report.json_lines()[1]["peak_connections"], 7);
            report.broken().len()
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
            all.len() == 1 && all[0].contains("1.060 times as long as one"),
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
        assert!(wide[0].contains("out of the seed (blocks): 2.000"), "{wide:?}");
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
                into.len() == 1 && into[0].contains("into a follower (link): 1.021"),
                "{into:?}"
            );
        }
        let much = [carried(Subject::Mooncake, most.0 + 1, SIZE)];
        let out = broken(wide_link, &much);
        assert!(
            out.len() == 1 && out[0].contains("out of the seed (link): 1.151"),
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
        let text = report.text();
        for wanted in ["2 of 3", "1 of 3", "aria2", "4 MiB", "in memory"] {
            assert!(text.contains(wanted), "{wanted}: {text}");
        }
        let lines = report.json_lines();
        assert_eq!(lines.len(), 3);
        assert_eq!(lines[1]["tool"], "mooncake");
        assert_eq!(lines[1]["ratio"], 1.0);
        assert_eq!(lines[1]["worst_ratio"], 1.1);
        assert_eq!(lines[2]["chunk_bytes"], Value::Null);
        assert_eq!(lines[2]["makespan_s"], 14.0);
    }
}
