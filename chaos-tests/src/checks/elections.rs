//! Checks that there is no election without a fault: the term may rise only during a fault of the masters, or shortly
//! after one.
//!
//! Such a fault lasts from its injection until all masters were seen healthy after its healing. Probes of the masters
//! ([`MasterSeen`]) bound when a term began: after a probe that showed a lower term, and before the first that showed
//! this one. It is a violation if no such fault overlaps that interval.
//!
//! A stall of the whole machine also counts as a fault of the masters, although it was not injected. See
//! [`Standstill`](crate::history::Standstill).
//!
//! An election is accepted if the probes cannot prove that it happened outside a fault. A false violation is possible
//! if the machine stalled all threads of a master, but not the thread that watches for stalls.

use super::{Evidence, Findings};
use crate::history::{Concern, MasterSeen, Phase};
use std::collections::BTreeMap;

/// How long elections are still excused after all masters were seen healthy. One second (four of the longest election
/// timeouts) is for a leader that was lost while the masters were being checked one after the other. Two more are for
/// the age of a probe, which its timeout bounds.
pub const SETTLED_AFTER_US: u64 = 3_000_000;

/// How long elections are still excused after a machine stall. By then, an election that it caused is decided, because
/// the longest timeout is half a second.
const STANDSTILL_OVER_US: u64 = 1_000_000;

/// The half-open time intervals, in microseconds, in which an election is excused.
fn disturbed(evidence: &Evidence) -> Vec<(u64, u64)> {
    let mut events: Vec<_> = evidence
        .events
        .iter()
        .filter(|e| e.concerns.contains(&Concern::Masters))
        .collect();
    events.sort_by_key(|e| e.at_us);
    let mut times = Vec::new();
    let mut since = None;
    for event in events {
        match event.phase {
            Phase::Injected => {
                since.get_or_insert(event.at_us);
            }
            Phase::Healed => {}
            Phase::Well => {
                if let Some(from) = since.take() {
                    times.push((from, event.at_us + SETTLED_AFTER_US));
                }
            }
        }
    }
    times.extend(since.map(|from| (from, u64::MAX)));
    let stills = evidence.standstills.iter();
    times.extend(stills.map(|still| (still.from_us, still.to_us + STANDSTILL_OVER_US)));
    times
}

/// For each term after the initial ones, the time interval in which it began.
fn rises(masters: &[MasterSeen]) -> BTreeMap<u64, (u64, u64)> {
    let mut looks: Vec<_> = masters.iter().collect();
    looks.sort_by_key(|m| m.at_us);
    let mut last: BTreeMap<u64, (u64, u64)> = BTreeMap::new();
    let mut rises: BTreeMap<u64, (u64, u64)> = BTreeMap::new();
    for look in looks {
        if let Some((at_us, term)) = last.insert(look.id, (look.at_us, look.term)) {
            for risen in term + 1..=look.term {
                // Any master may have reached the term first, so take the earliest bounds over all masters.
                let (from, to) = rises.entry(risen).or_insert((at_us, look.at_us));
                (*from, *to) = ((*from).min(at_us), (*to).min(look.at_us));
            }
        } else if let Some((_, to)) = rises.get_mut(&look.term) {
            *to = (*to).min(look.at_us);
        }
    }
    rises
}

pub(super) fn check(evidence: &Evidence, findings: &mut Findings) {
    let disturbed = disturbed(evidence);
    for (term, (from, to)) in rises(&evidence.masters) {
        let excused = disturbed.iter().any(|&(begin, end)| begin <= to && from < end);
        if !excused {
            findings.add(format!(
                "term {term} began between {from} and {to} µs, and nothing befell the masters then"
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        checks::testing::*,
        history::{Event, Standstill},
    };

    const NAME: &str = "elections";
    const SECOND: u64 = 1_000_000;

    fn look(run: &mut Run, at_us: u64, id: u64, term: u64) {
        run.master(id, term, None, 1, None);
        if let Some(last) = run.evidence.masters.last_mut() {
            last.at_us = at_us;
        }
    }

    fn event(run: &mut Run, at_us: u64, phase: Phase, concern: Concern) {
        run.evidence.events.push(Event {
            at_us,
            name: "fault".into(),
            phase,
            concerns: vec![concern],
            detail: String::new(),
        });
    }

    /// A run in which the term rises between seconds 10 and 11.
    fn risen() -> Run {
        let mut run = Run::new();
        for at in 0..20 {
            for id in 1..=3 {
                look(&mut run, at * SECOND + id, id, if at > 10 { 8 } else { 7 });
            }
        }
        run
    }

    /// The number of violations in `risen()` with a fault that is injected at second 5, and is healed and recovered
    /// from at the given seconds.
    fn run(concern: Concern, healed: u64, well: u64) -> u64 {
        let mut run = risen();
        event(&mut run, 5 * SECOND, Phase::Injected, concern.clone());
        event(&mut run, healed * SECOND, Phase::Healed, concern.clone());
        event(&mut run, well * SECOND, Phase::Well, concern);
        run.broken(NAME)
    }

    #[test]
    fn election_during_or_shortly_after_master_fault_is_accepted() {
        assert_eq!(run(Concern::Masters, 15, 16), 0, "active");
        assert_eq!(run(Concern::Masters, 6, 15), 0, "not well yet");
        let shortly = 10 - SETTLED_AFTER_US / SECOND + 1;
        assert_eq!(run(Concern::Masters, shortly, shortly), 0, "shortly after");
    }

    #[test]
    fn election_without_master_fault_is_a_violation() {
        assert_eq!(run(Concern::Masters, 5, 5), 1, "long over");
        assert_eq!(run(Concern::Node("n".into()), 15, 16), 1, "not of the masters");
        assert_eq!(run(Concern::Source, 15, 16), 1, "not of the masters");
    }

    #[test]
    fn election_during_machine_stall_is_accepted() {
        let stood_still = |from: u64, to: u64| {
            let mut run = risen();
            run.evidence.standstills.push(Standstill {
                from_us: from * SECOND,
                to_us: to * SECOND,
            });
            run.broken(NAME)
        };
        assert_eq!(stood_still(10, 11), 0);
        assert_eq!(stood_still(7, 8), 1, "long over");
        assert_eq!(stood_still(12, 13), 1, "not yet");
    }

    #[test]
    fn master_learning_of_existing_term_late_is_not_an_election() {
        let mut run = Run::new();
        event(&mut run, 0, Phase::Injected, Concern::Masters);
        event(&mut run, 2 * SECOND, Phase::Well, Concern::Masters);
        for (at, id, term) in [(0, 1, 1), (0, 2, 1), (1, 1, 2), (20, 2, 2), (21, 3, 2)] {
            look(&mut run, at * SECOND, id, term);
        }
        assert_eq!(run.broken(NAME), 0);
        // A rise to a new term does count as an election.
        look(&mut run, 22 * SECOND, 3, 3);
        assert_eq!(run.broken(NAME), 1);
    }
}
