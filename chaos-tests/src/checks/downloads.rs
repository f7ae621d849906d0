//! Checks that each model version has one authorized download attempt at a time, apart from those for other networks,
//! and that an attempt reads each byte of the source at most once.
//!
//! The bytes of interrupted requests are not counted, because they may never have arrived. Each fault of the attempt's
//! node or of the source that overlaps an attempt allows one more read, because it can make the attempt lose data. For
//! example, a killed client loses what it had not journaled.
//!
//! Attempts are located by log indexes, and faults by times. Responses and probes of the masters relate the two. If
//! they leave open whether a fault overlapped an attempt, it is assumed that it did.
//!
//! The read counts are not checked if the log could not be read from its beginning.
//!
//! Also not counted: the downloads of disturbed models, which have their own sources, and requests for only a file's
//! first byte, with which a node checks its access before it evicts anything.

use super::{Evidence, Findings, replay::Attempt};
use crate::history::{Concern, Event, Phase};
use serde::{Deserialize, Serialize};

/// How often the source served one file, counting only complete responses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Served {
    /// The `model_id` of the file's model.
    pub model: String,
    /// The file's path at the source.
    pub path: String,
    /// The most times that any one byte of the file was served.
    pub times: u64,
}

/// The largest number of these half-open ranges that cover the same byte.
pub fn most_covered(ranges: &[(u64, u64)]) -> u64 {
    let mut ends: Vec<(u64, i64)> = ranges
        .iter()
        .filter(|(a, b)| a < b)
        .flat_map(|&(a, b)| [(a, 1), (b, -1)])
        .collect();
    // At the same offset, range ends sort before range starts, so adjacent ranges do not overlap.
    ends.sort_unstable();
    let (mut now, mut most) = (0i64, 0i64);
    for (_, step) in ends {
        now += step;
        most = most.max(now);
    }
    most as u64
}

pub(super) fn check(evidence: &Evidence, findings: &mut Findings) {
    let Some(replay) = &evidence.replay else { return };
    for overlap in &replay.overlapping_downloads {
        findings.add(overlap);
    }
    if replay.first_index > 0 {
        return;
    }
    let faults = Faults::of(evidence);
    for served in &evidence.served {
        let attempts = replay.downloads.get(&served.model).map_or(&[][..], Vec::as_slice);
        let excused = faults.met(attempts);
        if served.times > (attempts.len() + excused.len()) as u64 {
            findings.add(format!(
                "{} of {}: a byte was served {} times for the authorised attempts {attempts:?}; excused by {excused:?}",
                served.path, served.model, served.times
            ));
        }
    }
}

/// The injected faults that can make a client lose data that it has received.
struct Faults<'a> {
    faults: Vec<Fault<'a>>,
}

struct Fault<'a> {
    name: &'a str,
    concerns: &'a [Concern],
    /// An index known to be applied when the fault was injected. An attempt that had ended by then did not overlap the
    /// fault.
    after: u64,
    /// An upper bound on the committed index when the fault was healed. An attempt authorized after it did not overlap
    /// the fault.
    before: u64,
}

impl<'a> Faults<'a> {
    fn of(evidence: &'a Evidence) -> Self {
        let of_clients = |e: &&Event| e.concerns.iter().any(|c| *c != Concern::Masters);
        let injected = evidence
            .events
            .iter()
            .filter(|e| e.phase == Phase::Injected)
            .filter(of_clients);
        let faults = injected.map(|event| {
            let healed = evidence
                .events
                .iter()
                .filter(|e| e.phase == Phase::Healed && e.name == event.name && e.at_us >= event.at_us)
                .map(|e| e.at_us)
                .min();
            Fault {
                name: &event.name,
                concerns: &event.concerns,
                after: surely_applied(evidence, event.at_us),
                before: healed.map_or(u64::MAX, |at| surely_not_surpassed(evidence, at)),
            }
        });
        Self {
            faults: faults.collect(),
        }
    }

    /// The name of each fault, once for each of these attempts that it overlapped.
    fn met(&self, attempts: &[Attempt]) -> Vec<&str> {
        let met = |(fault, attempt): &(&Fault, &Attempt)| {
            let concerned = fault.concerns.iter().any(|c| match c {
                Concern::Node(node) => *node == attempt.node,
                Concern::Source => true,
                Concern::Masters | Concern::Disk(_) => false,
            });
            concerned && attempt.from <= fault.before && attempt.to.is_none_or(|to| to > fault.after)
        };
        let pairs = self
            .faults
            .iter()
            .flat_map(|fault| attempts.iter().map(move |attempt| (fault, attempt)));
        pairs.filter(met).map(|(fault, _)| fault.name).collect()
    }
}

/// The highest index that a response or probe showed as applied before this time.
fn surely_applied(evidence: &Evidence, at_us: u64) -> u64 {
    let answers = evidence.ops.iter().filter(|op| op.returned_us <= at_us);
    let answers = answers.filter_map(|op| op.answer()?.applied_index);
    let looks = evidence.masters.iter().filter(|m| m.at_us <= at_us);
    answers.chain(looks.map(|m| m.applied_index)).max().unwrap_or(0)
}

/// An upper bound on the index committed at this time: the lowest index in a linearizable response to a request sent
/// afterwards.
fn surely_not_surpassed(evidence: &Evidence, at_us: u64) -> u64 {
    let later = evidence.ops.iter().filter(|op| op.invoked_us >= at_us);
    let read = |op: &crate::history::Op| {
        let answer = op.answer()?;
        let good = (200..300).contains(&answer.status) && op.kind.stale_from().is_none();
        answer.applied_index.filter(|_| good)
    };
    later.filter_map(read).min().unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checks::testing::*;

    const NAME: &str = "downloads";

    fn served(times: u64) -> Vec<Served> {
        vec![Served {
            model: "m-a".into(),
            path: "model.bin".into(),
            times,
        }]
    }

    /// A run with reads at several times, and two download attempts by node 0: one from index 6 to 7, and one from
    /// index 8 on. The source served a byte `times` times.
    fn run(times: u64) -> Run {
        let mut run = Run::new();
        let mut log = Log::new(2);
        log.create("a", 0, &[0, 1]);
        let report = log.acquire("a");
        log.fail(&report);
        log.acquire("a");
        for (at, index) in [
            (50, 5),
            (100, 6),
            (200, 6),
            (300, 7),
            (400, 7),
            (500, 8),
            (600, 8),
        ] {
            run.read("a", at, at + 10, index);
        }
        run.replay(log);
        run.evidence.served = served(times);
        run
    }

    fn fault(run: &mut Run, concern: Concern, from: u64, to: u64) {
        for (at_us, phase) in [(from, Phase::Injected), (to, Phase::Healed)] {
            run.evidence.events.push(Event {
                at_us,
                name: "fault".into(),
                phase,
                concerns: vec![concern.clone()],
                detail: String::new(),
            });
        }
    }

    #[test]
    fn source_byte_may_be_served_once_per_attempt() {
        assert_eq!(run(2).broken(NAME), 0);
        assert_eq!(run(3).broken(NAME), 1);
    }

    #[test]
    fn only_overlapping_fault_of_seed_or_source_allows_an_extra_read() {
        let broken = |concern: Concern, from, to| {
            let mut run = run(3);
            fault(&mut run, concern, from, to);
            run.broken(NAME)
        };
        let seed = || Concern::Node(node(0).0);
        assert_eq!(
            broken(seed(), 120, 130),
            0,
            "of its node, during the first attempt"
        );
        assert_eq!(broken(Concern::Source, 120, 130), 0, "of the source");
        assert_eq!(broken(Concern::Node(node(1).0), 120, 130), 1, "of another node");
        assert_eq!(broken(Concern::Masters, 120, 130), 1, "of a master");
        assert_eq!(
            broken(Concern::Disk(node(0).0), 120, 130),
            1,
            "its node is named, too"
        );
        assert_eq!(broken(seed(), 320, 330), 1, "between both attempts");
        assert_eq!(broken(seed(), 320, 505), 0, "until the second one had begun");
        assert_eq!(broken(seed(), 20, 30), 1, "before both");
    }

    #[test]
    fn source_fault_spanning_two_attempts_allows_one_extra_read_each() {
        for (times, broken) in [(4, 0), (5, 1)] {
            let mut run = run(times);
            fault(&mut run, Concern::Source, 120, 550);
            assert_eq!(run.broken(NAME), broken, "{times}");
        }
    }

    #[test]
    fn read_counts_are_not_checked_when_replay_starts_at_a_snapshot() {
        let mut run = run(9);
        run.evidence.replay.as_mut().unwrap().first_index = 5;
        assert_eq!(run.broken(NAME), 0);
    }

    #[test]
    fn concurrent_downloads_of_one_version_are_a_violation() {
        let mut run = run(1);
        let replay = run.evidence.replay.as_mut().unwrap();
        replay.overlapping_downloads.push("two".into());
        assert_eq!(run.broken(NAME), 1);
    }

    #[test]
    fn bytes_served_without_authorized_attempt_are_a_violation() {
        let mut run = Run::new();
        run.replay(Log::new(1));
        run.evidence.served = served(1);
        assert_eq!(run.broken(NAME), 1);
    }

    #[test]
    fn most_covered_returns_the_maximum_number_of_overlapping_byte_ranges() {
        assert_eq!(most_covered(&[]), 0);
        assert_eq!(most_covered(&[(0, 4), (4, 8)]), 1);
        assert_eq!(most_covered(&[(0, 5), (4, 8), (4, 5), (6, 6)]), 3);
    }
}
