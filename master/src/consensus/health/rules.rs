//! The rules for when a master counts as sick, and when a leader resigns.

use mooncake_proto::{
    api::{MasterProblem, MasterProblemCode as Code},
    pb::raft::HealthReport,
};
use mooncake_raft_store::NodeId;
use std::collections::{BTreeMap, BTreeSet};

/// The interval between samples.
pub(super) const TICK_MS: u64 = 100;
/// A leader with the default timers resigns after its disk or state machine has stalled for this long.
const RESIGN_MS: u64 = 2_000;
/// A leader resigns after this shorter time if a write to its log hangs: the followers write the same entries, which
/// shows whether their disks are faster. A master with slower syncs than this could not be elected either.
const LOG_RESIGN_MS: u64 = 900;
/// A master whose disk or state machine stalls for this long is sick, because no write can succeed through it.
pub(super) const SICK_MS: u64 = crate::consensus::PROPOSE_DEADLINE.as_millis() as u64;
/// The limit for all other kinds of stall. When masters are compared, longer stalls are capped at this value.
pub(super) const STUCK_MS: u64 = 10_000;
/// A successor's stalls must be shorter than the leader's by this factor.
pub(super) const MARGIN: u64 = 4;

/// Measures how long one piece of work has been pending. It counts samples instead of reading a clock, so a freeze of
/// the whole process does not count as a stall.
pub(super) struct Stall<T>(Option<T>, u64);

impl<T> Default for Stall<T> {
    fn default() -> Self {
        Self(None, 0)
    }
}

impl<T: PartialEq> Stall<T> {
    /// Takes a sample, and returns for how many milliseconds the same work has been pending. `pending` identifies the
    /// work, and is `None` when there is none.
    pub fn sample(&mut self, pending: Option<T>) -> u64 {
        let is_same = pending.is_some() && pending == self.0;
        *self = Self(pending, if is_same { self.1 + TICK_MS } else { 0 });
        self.1
    }

    /// The result of the latest sample.
    pub fn ms(&self) -> u64 {
        self.1
    }
}

/// Tracks a leader's stall across elections until something is committed, because the same leader may be re-elected.
#[derive(Default)]
pub(super) struct Outage {
    term: u64,
    committed: Option<u64>,
    /// The latest stall duration. `inherited_ms` is its value when the current term began.
    ms: u64,
    inherited_ms: u64,
}

impl Outage {
    /// Returns the outage's duration in milliseconds. `stall_ms` is the current leader's stall.
    pub fn sample(&mut self, term: u64, committed: Option<u64>, stall_ms: u64) -> u64 {
        if committed != self.committed {
            self.inherited_ms = 0;
        } else if term != self.term {
            self.inherited_ms = self.ms;
        }
        (self.term, self.committed, self.ms) = (term, committed, stall_ms.max(self.inherited_ms));
        self.ms
    }
}

/// The longest of the stalls that a master has at this moment.
pub(super) fn longest_stall_ms(report: &HealthReport) -> u64 {
    report
        .disk_stall_ms
        .max(report.apply_stall_ms)
        .max(report.work_stall_ms)
}

/// Returns the next `recent_stall_ms`. It decays slowly, so that work which is slow on every master does not make them
/// resign one after another.
pub(super) fn fade(recent_ms: u64, stall_ms: u64) -> u64 {
    recent_ms.saturating_sub(TICK_MS / 2).max(stall_ms).min(STUCK_MS)
}

/// Finds the first component that has stalled beyond its limit. Returns the problem code, a description of what it has
/// failed to do, and the stall in milliseconds.
fn stalled(report: &HealthReport, limit_ms: u64) -> Option<(Code, &'static str, u64)> {
    let parts = [
        (
            Code::MasterDiskStalled,
            "completed a write to its disk",
            report.disk_stall_ms,
            limit_ms,
        ),
        (
            Code::MasterStuck,
            "applied a committed log entry",
            report.apply_stall_ms,
            limit_ms,
        ),
        (
            Code::MasterStuck,
            "made progress in planning or serving",
            report.work_stall_ms,
            limit_ms.max(STUCK_MS),
        ),
    ];
    parts
        .into_iter()
        .find_map(|(code, what, ms, limit_ms)| (ms >= limit_ms).then_some((code, what, ms)))
}

pub(super) fn sickness(id: NodeId, report: &HealthReport) -> Option<MasterProblem> {
    let (code, what, ms) = stalled(report, SICK_MS)?;
    Some(MasterProblem::new(
        id,
        code,
        format!("master {id} has not {what} for {} s", ms / 1000),
    ))
}

/// What a leader knows of its own health and the other voters'.
pub(super) struct LeaderView<'a> {
    pub own: HealthReport,
    /// How long the leader's current write to the log has taken.
    pub log_stall_ms: u64,
    /// How long the leader has made no progress towards a commit, beyond the time that the slowest link would need.
    pub commit_stall_ms: u64,
    /// The links between masters that are down, as (caller, callee) pairs.
    pub down_links: Vec<(NodeId, NodeId)>,
    /// The current reports of the other voters that have not lost log entries.
    pub others: BTreeMap<NodeId, HealthReport>,
    /// The voters that the leader cannot reach, although a follower can. They count as possible successors once the
    /// leader is sick.
    pub reached_by_others: BTreeSet<NodeId>,
    /// Whether the leader reaches the other voters' HTTP ports.
    pub reaches_http: bool,
    /// The voter sets: one normally, and two during a membership change.
    pub voters: &'a [BTreeSet<NodeId>],
}

impl LeaderView<'_> {
    /// Returns what the leader has failed to do and for how many milliseconds, if a much healthier quorum can replace
    /// it without its vote. Stalls shorter than `min_ms` never count.
    pub fn reason_to_resign(&self, min_ms: u64) -> Option<(&'static str, u64)> {
        let limit_ms = RESIGN_MS.max(min_ms);
        let http_ms = self.others.values().map(|other| other.http_failing_ms).min()?;
        let (what, ms) = match stalled(&self.own, limit_ms) {
            Some((_, what, ms)) => (what, ms),
            None if self.log_stall_ms >= LOG_RESIGN_MS.max(min_ms) => {
                ("completed a write to its log", self.log_stall_ms)
            }
            None if self.commit_stall_ms >= SICK_MS.max(min_ms) => {
                ("committed a log entry", self.commit_stall_ms)
            }
            None if self.reaches_http && http_ms >= limit_ms.max(STUCK_MS) => {
                ("been reached at its HTTP port", http_ms)
            }
            None => return None,
        };
        self.has_successors(ms).then_some((what, ms))
    }

    /// Whether a quorum of the other voters all reach each other, and have stalled for much less than `ms`.
    fn has_successors(&self, ms: u64) -> bool {
        self.has_other_quorum(ms, |other| other.recent_stall_ms)
    }

    /// Whether the other voters could commit without this leader now, regardless of their earlier stalls.
    pub fn is_replaceable(&self) -> bool {
        self.has_other_quorum(SICK_MS, longest_stall_ms)
    }

    fn has_other_quorum(&self, ms: u64, stall_ms: impl Fn(&HealthReport) -> u64) -> bool {
        let healthy = self
            .others
            .iter()
            .filter(|(_, other)| stall_ms(other) <= ms.min(STUCK_MS) / MARGIN);
        let unreached = self.reached_by_others.iter().filter(|_| ms >= SICK_MS);
        let better = Vec::from_iter(healthy.map(|(id, _)| id).chain(unreached).copied());
        super::links::connected_sets(&better, &self.down_links).any(|set| {
            let is_majority = |voters: &BTreeSet<NodeId>| {
                set.iter().filter(|id| voters.contains(id)).count() > voters.len() / 2
            };
            self.voters.iter().all(is_majority)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leaders_stall_outlasts_an_election_but_not_a_commit() {
        let mut outage = Outage::default();
        for (term, committed, stall_ms, expected) in [
            (1, 7, 6000, 6000),
            (1, 7, 0, 0),
            (1, 7, 6000, 6000),
            (2, 7, 0, 6000),
            (3, 7, 0, 6000),
            (3, 8, 6000, 6000),
            (4, 9, 0, 0),
        ] {
            assert_eq!(
                outage.sample(term, Some(committed), stall_ms),
                expected,
                "{term} {committed}"
            );
        }
    }

    #[test]
    fn leader_is_replaceable_only_while_the_other_voters_disks_work() {
        let voters = [BTreeSet::from([1, 2, 3])];
        let mut view = view([0; 3], &[STUCK_MS; 2], &voters);
        assert!(view.is_replaceable() && !view.has_successors(STUCK_MS));
        view.others
            .values_mut()
            .for_each(|other| other.disk_stall_ms = SICK_MS);
        assert!(!view.is_replaceable());
    }

    /// The view of leader 1. `own` has its disk, apply and work stalls, and `others` the recent stalls of masters 2 and
    /// up.
    fn view<'a>(own: [u64; 3], others: &[u64], voters: &'a [BTreeSet<NodeId>]) -> LeaderView<'a> {
        let [disk_stall_ms, apply_stall_ms, work_stall_ms] = own;
        let report = |&recent_stall_ms| HealthReport {
            recent_stall_ms,
            ..Default::default()
        };
        LeaderView {
            own: HealthReport {
                disk_stall_ms,
                apply_stall_ms,
                work_stall_ms,
                ..Default::default()
            },
            log_stall_ms: 0,
            commit_stall_ms: 0,
            down_links: Vec::new(),
            others: (2..).zip(others.iter().map(report)).collect(),
            reaches_http: true,
            reached_by_others: BTreeSet::new(),
            voters,
        }
    }

    #[test]
    fn a_leader_resigns_only_for_a_much_healthier_quorum() {
        let (three, alone) = ([[1, 2, 3].into()], [[1].into()]);
        let joint = [[1, 2, 3].into(), [1, 2, 3, 4].into()];
        let former_leader = (0..STUCK_MS / TICK_MS).fold(fade(0, 60_000), |recent, _| fade(recent, 0));
        for (own, others, voters, resigns) in [
            ([1_900, 1_900, 9_900], &[0, 0][..], &three[..], false),
            ([2_000, 0, 0], &[0, 500], &three, true),
            ([0, 2_000, 0], &[0, 0], &three, true),
            ([0, 0, 10_000], &[0, 0], &three, true),
            ([2_000, 0, 0], &[1_000, 1_000], &three, false),
            ([900_000, 0, 0], &[STUCK_MS, STUCK_MS], &three, false),
            ([0, 0, 60_000], &[former_leader, 0], &three, false),
            ([9_000, 0, 0], &[0], &three, false),
            ([9_000, 0, 0], &[], &alone, false),
            ([9_000, 0, 0], &[0, 0], &joint, false),
            ([9_000, 0, 0], &[0, 0, 0], &joint, true),
        ] {
            let reason = view(own, others, voters).reason_to_resign(0);
            assert_eq!(reason.is_some(), resigns, "{own:?} {others:?} {voters:?}");
        }
    }

    #[test]
    fn leader_resigns_sooner_for_a_hung_log_write_unless_followers_are_slow_too() {
        let voters = [[1, 2, 3].into()];
        for (log_stall_ms, others, min_ms, resigns) in [
            (800, [0, 0], 0, false),
            (900, [0, 200], 0, true),
            (900, [0, 300], 0, false),
            (900, [0, 0], 2_000, false),
        ] {
            let view = LeaderView {
                log_stall_ms,
                ..view([log_stall_ms, 0, 0], &others, &voters)
            };
            assert_eq!(
                view.reason_to_resign(min_ms).is_some(),
                resigns,
                "{log_stall_ms} {others:?}"
            );
        }
    }

    #[test]
    fn leader_resigns_for_an_unreachable_http_port_only_if_the_others_ports_work() {
        let voters = [[1, 2, 3].into()];
        for (failing, reaches_http, resigns) in [(2, true, true), (1, true, false), (2, false, false)] {
            let mut view = LeaderView {
                reaches_http,
                ..view([0; 3], &[0, 0], &voters)
            };
            view.others
                .values_mut()
                .take(failing)
                .for_each(|other| other.http_failing_ms = STUCK_MS);
            assert_eq!(view.reason_to_resign(0).is_some(), resigns);
        }
    }

    #[test]
    fn leader_that_cannot_commit_resigns_only_if_the_other_voters_could_commit_without_it() {
        let voters = [[1, 2, 3].into()];
        for (commit_stall_ms, others, down_links, resigns) in [
            (SICK_MS, [0, 0], vec![(1, 2), (3, 1)], true),
            (SICK_MS - TICK_MS, [0, 0], vec![], false),
            (SICK_MS, [0, 0], vec![(2, 3)], false),
            (SICK_MS, [0, SICK_MS], vec![], false),
        ] {
            let view = LeaderView {
                commit_stall_ms,
                down_links,
                ..view([0; 3], &others, &voters)
            };
            assert_eq!(
                view.reason_to_resign(0).is_some(),
                resigns,
                "{others:?} {:?}",
                view.down_links
            );
        }
    }

    #[test]
    fn stall_timer_resets_when_idle_or_when_work_progresses() {
        let mut stall = Stall::default();
        let samples = [None, None, Some(1), Some(1), Some(1), Some(2), None];
        assert_eq!(
            samples.map(|pending| stall.sample(pending) / TICK_MS),
            [0, 0, 0, 1, 2, 0, 0]
        );
    }

    #[test]
    fn sick_leader_resigns_even_if_only_a_follower_reaches_part_of_the_new_quorum() {
        let voters = [[1, 2, 3].into()];
        for (stall_ms, resigns) in [(SICK_MS - TICK_MS, false), (SICK_MS, true)] {
            let view = LeaderView {
                reached_by_others: [3].into(),
                ..view([stall_ms, 0, 0], &[0], &voters)
            };
            assert_eq!(view.reason_to_resign(0).is_some(), resigns);
        }
    }
}
