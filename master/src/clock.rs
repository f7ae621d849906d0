//! Cluster time: the time that the leader stamps on commands, and on which grace periods and deadlines run.
//!
//! Time in the log never goes back, so a single stamp from a clock that is far ahead would be permanent. A leader
//! therefore adopts a wall clock only if a majority of the voters agree with it. Voters report their wall clocks in
//! their vote and append responses, so this costs no round trip.
//!
//! Guaranteed: a leader's time is set before it serves, is never behind the log, and never decreases within a term.
//! It follows the monotonic clock, so setting a wall clock has no effect before the next term. Without an agreeing
//! majority it continues from the previous leader's time or from the log, and steps forward once if a majority
//! agrees later.
//!
//! Not guaranteed: correct time if a majority of the voters, or the only one, have the same wrong clock.

use mooncake_proto::api::{ALIVE_WITHIN, MAX_CLOCK_SKEW};
use mooncake_raft_store::NodeId;
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Instant, SystemTime, UNIX_EPOCH},
};

/// Wall clocks by master, in milliseconds since the epoch, all for the same instant.
type WallClocks = BTreeMap<NodeId, u64>;

/// A wall clock that a majority of every voter set agrees with, preferably that of `me`. There are two sets while
/// the membership changes.
fn agreed_ms(me: NodeId, clocks: &WallClocks, voter_sets: &[BTreeSet<NodeId>]) -> Option<u64> {
    let has_majority = |candidate: &u64| {
        let agrees = |id: &&NodeId| {
            let skew_ms = clocks.get(id).map(|clock| clock.abs_diff(*candidate));
            skew_ms.is_some_and(|ms| u128::from(ms) <= MAX_CLOCK_SKEW.as_millis())
        };
        voter_sets
            .iter()
            .all(|voters| voters.iter().filter(agrees).count() > voters.len() / 2)
    };
    let candidates = clocks.get(&me).into_iter().chain(clocks.values());
    candidates.copied().find(has_majority)
}

/// The time at which a term starts. `previous_ms` is the previous leader's time, if this master knows it.
fn start_ms(agreed_ms: Option<u64>, previous_ms: Option<u64>, log_ms: u64, clocks: &WallClocks) -> u64 {
    // A new cluster has no time to continue from. Take the earliest clock, because the time can later step forward but
    // never back.
    let first_ms = clocks.values().copied().min().filter(|_| log_ms == 0);
    agreed_ms.or(previous_ms).or(first_ms).unwrap_or(0).max(log_ms)
}

/// A time that was read at an instant, and advances with the monotonic clock from there.
#[derive(Clone, Copy)]
struct Reading {
    ms: u64,
    at: Instant,
}

impl Reading {
    fn new(ms: u64) -> Self {
        Self {
            ms,
            at: Instant::now(),
        }
    }

    fn now_ms(self) -> u64 {
        self.ms.saturating_add(self.at.elapsed().as_millis() as u64)
    }
}

/// A master's cluster time. See the module docs.
pub(crate) struct Clock {
    me: NodeId,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The cluster time. `None` until this master leads or a leader reports its time.
    time: Option<Reading>,
    /// The last term that this master led.
    led_term: u64,
    /// Whether no majority has agreed on the time in `led_term` yet.
    provisional: bool,
    /// Each master's last reported wall clock, with the term of the request.
    reports: BTreeMap<NodeId, (u64, Reading)>,
}

impl State {
    /// The wall clocks of this master and of those that reported recently in this term. Old reports are ignored: a
    /// clock that has since been corrected must not form a majority with one that is wrong now.
    fn wall_clocks(&self, me: NodeId) -> WallClocks {
        self.reports
            .iter()
            .filter(|(_, (term, reading))| *term == self.led_term && reading.at.elapsed() < ALIVE_WITHIN)
            .map(|(id, (_, reading))| (*id, reading.now_ms()))
            .chain([(me, wall_ms())])
            .collect()
    }
}

impl Clock {
    pub(crate) fn new(me: NodeId) -> Self {
        Self {
            me,
            state: Mutex::default(),
        }
    }

    /// Cluster time in milliseconds since the epoch. Always known once this master has served as leader.
    pub(crate) fn now_ms(&self) -> Option<u64> {
        self.state.lock().time.map(Reading::now_ms)
    }

    /// Records the wall clock in a response to this master's request of `term`.
    pub(crate) fn record(&self, from: NodeId, term: u64, wall_ms: Option<u64>) {
        if let Some(ms) = wall_ms {
            self.state.lock().reports.insert(from, (term, Reading::new(ms)));
        }
    }

    /// Adopts the cluster time that the leader of `term` sent, which was received `at`.
    pub(crate) fn follow(&self, term: u64, ms: u64, at: Instant) {
        let mut state = self.state.lock();
        if term > state.led_term {
            state.time = Some(Reading { ms, at });
        }
    }

    /// Sets the time for a term that this master is about to serve. `log_ms` is the latest time in the log.
    pub(crate) fn lead(&self, term: u64, voter_sets: &[BTreeSet<NodeId>], log_ms: u64) {
        let mut state = self.state.lock();
        state.led_term = term;
        let clocks = state.wall_clocks(self.me);
        let agreed = agreed_ms(self.me, &clocks, voter_sets);
        let ms = start_ms(agreed, state.time.map(Reading::now_ms), log_ms, &clocks);
        state.time = Some(Reading::new(ms));
        state.provisional = agreed.is_none();
        drop(state);
        if agreed.is_none() {
            tracing::warn!(
                term,
                wall_clocks_ms = ?clocks,
                cluster_time_ms = ms,
                "no majority of the masters has reported the same time yet; cluster time continues from its last \
                 value. If this persists, run `mooncakectl doctor`"
            );
        } else if agreed != clocks.get(&self.me).copied() {
            tracing::warn!(
                term,
                wall_clocks_ms = ?clocks,
                "this master's clock differs from the majority's and is ignored. Enable NTP on this host"
            );
        }
    }

    /// Whether the last term that this master led still waits for a majority to agree on the time.
    pub(crate) fn is_provisional(&self) -> bool {
        self.state.lock().provisional
    }

    /// Ends a provisional time if a majority agrees now. Returns whether it did; the time may have stepped forward.
    pub(crate) fn confirm(&self, voter_sets: &[BTreeSet<NodeId>]) -> bool {
        let mut state = self.state.lock();
        let agreed = agreed_ms(self.me, &state.wall_clocks(self.me), voter_sets);
        let Some(agreed) = agreed.filter(|_| state.provisional) else {
            return false;
        };
        let before = state.time.map_or(0, Reading::now_ms);
        state.time = Some(Reading::new(agreed.max(before)));
        state.provisional = false;
        drop(state);
        tracing::info!(
            step_ms = agreed.saturating_sub(before),
            "a majority of the masters agrees on the time"
        );
        true
    }
}

/// This host's wall clock, in milliseconds since the epoch.
pub(crate) fn wall_ms() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |d| d.as_millis() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_800_000_000_000;
    const YEAR: u64 = 365 * 86_400_000;
    const SKEW: u64 = MAX_CLOCK_SKEW.as_millis() as u64;

    /// The clocks of masters 1, 2 and so on.
    fn clocks(ms: &[u64]) -> WallClocks {
        (1..).zip(ms.iter().copied()).collect()
    }

    fn voters(count: u64) -> [BTreeSet<NodeId>; 1] {
        [(1..=count).collect()]
    }

    #[test]
    fn time_is_agreed_only_by_a_majority_of_voters() {
        for (count, known, expected) in [
            (1, &[NOW + YEAR][..], Some(NOW + YEAR)),
            (3, &[NOW + YEAR; 3], Some(NOW + YEAR)),
            (3, &[NOW + YEAR, NOW, NOW], Some(NOW)),
            (3, &[NOW - YEAR, NOW, NOW], Some(NOW)),
            (3, &[NOW, NOW + YEAR, NOW], Some(NOW)),
            (3, &[NOW, NOW + SKEW], Some(NOW)),
            (3, &[NOW, NOW + SKEW + 1], None),
            (3, &[NOW + YEAR, NOW], None),
            (3, &[NOW + YEAR], None),
            (3, &[NOW + YEAR, NOW + 2 * YEAR, NOW], None),
            (4, &[NOW + YEAR, NOW + YEAR, NOW, NOW], None),
            (5, &[NOW + YEAR, NOW + YEAR, NOW, NOW, NOW], Some(NOW)),
            // The second and third are learners.
            (1, &[NOW, NOW + YEAR, NOW + YEAR], Some(NOW)),
        ] {
            let agreed = agreed_ms(1, &clocks(known), &voters(count));
            assert_eq!(agreed, expected, "{count} voters, {known:?}");
        }
    }

    #[test]
    fn leader_uses_its_own_wall_clock_if_a_majority_agrees_with_it() {
        let known = clocks(&[NOW - 5, NOW + 5, NOW]);
        assert_eq!(agreed_ms(3, &known, &voters(3)), Some(NOW));
    }

    #[test]
    fn agreeing_on_the_time_in_a_joint_membership_needs_a_majority_of_both_voter_sets() {
        let sets = [BTreeSet::from([1]), BTreeSet::from([1, 2, 3])];
        assert_eq!(agreed_ms(1, &clocks(&[NOW + YEAR, NOW, NOW]), &sets), None);
        assert_eq!(agreed_ms(1, &clocks(&[NOW, NOW]), &sets), Some(NOW));
    }

    #[test]
    fn new_leaders_clock_starts_at_the_agreed_or_previous_time_and_never_behind_the_log() {
        let known = clocks(&[NOW + YEAR, NOW]);
        for (agreed, previous, log, expected) in [
            (Some(NOW), None, NOW - YEAR, NOW),
            (Some(NOW), Some(NOW + 9), NOW - 9, NOW),
            (Some(NOW - YEAR), None, NOW, NOW),
            (None, Some(NOW - 1), NOW - 9, NOW - 1),
            (None, Some(NOW - 9), NOW - 1, NOW - 1),
            (None, None, NOW - 9, NOW - 9),
            (None, None, 0, NOW),
        ] {
            let start = start_ms(agreed, previous, log, &known);
            assert_eq!(start, expected, "{agreed:?} {previous:?} {log}");
        }
    }

    #[test]
    fn leaders_provisional_clock_is_corrected_once_and_only_by_reports_from_its_term() {
        let years = |clock: &Clock| clock.now_ms().map(|ms| ms / YEAR);
        let clock = Clock::new(1);
        clock.record(2, 4, Some(1000 * YEAR));
        clock.record(3, 5, Some(1000 * YEAR));
        clock.lead(5, &voters(3), YEAR);
        assert!(clock.is_provisional() && !clock.confirm(&voters(3)));
        clock.follow(4, 900 * YEAR, Instant::now());
        assert_eq!(years(&clock), Some(1), "a deposed leader is ignored");

        clock.record(2, 5, Some(1000 * YEAR));
        assert!(clock.confirm(&voters(3)) && !clock.is_provisional());
        assert_eq!(years(&clock), Some(1000));

        for id in [2, 3] {
            clock.record(id, 5, Some(2000 * YEAR));
        }
        assert!(!clock.confirm(&voters(3)));
        assert_eq!(years(&clock), Some(1000));
    }
}
