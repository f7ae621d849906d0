//! Decides which master to dial next, and how long to pause first. Does no I/O.
//!
//! Every address is retried for ever. A few consecutive redirects are followed immediately. After a lost session the
//! masters are tried in turn without a pause, the lost one last. A failed round or a short-lived session is followed by
//! a growing pause, with jitter so that a thousand nodes do not reconnect together.

use mooncake_runtime::backoff;
use std::time::Duration;

const FIRST_PAUSE: Duration = Duration::from_millis(50);
/// The longest pause while masters cannot be reached.
const LONGEST_PAUSE: Duration = Duration::from_secs(2);
/// The longest pause while masters respond that there is no leader yet. An election takes well under a second, and the
/// node should register soon after it.
const LONGEST_PAUSE_IN_ELECTION: Duration = Duration::from_millis(250);
/// The pause after every responding master refused the node. It is long, because a refusal needs an operator.
const PAUSE_WHEN_REFUSED: Duration = Duration::from_secs(5);
/// A session that is shorter than this counts as failed. Each session costs the masters a commit, so consecutive short
/// ones are separated by growing pauses.
const LEAST_SESSION: Duration = Duration::from_secs(5);
/// The number of consecutive redirects that are followed without a pause. More indicate a redirect loop during an
/// election.
const MAX_REDIRECTS: u32 = 3;
/// The number of rounds (about one election's worth) in which a lost leader is skipped while the others report no
/// leader. A frozen master still accepts connections, so each attempt at it would waste seconds.
const SUSPECT_SKIPS: u32 = 8;
/// For this long after losing its session, a node joins no other cluster while a master of its own cluster responds.
/// Otherwise a wrongly restored master could capture the node permanently during an election.
const MEMBER_PATIENCE: Duration = Duration::from_secs(10);
/// The limit on master addresses learned from the leader. A cluster has at most a handful of masters.
const MAX_LEARNED: usize = 64;

/// How a connection attempt or a session ended. It determines the next attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ended {
    /// The node was registered, and then the connection broke, fell silent or was closed.
    Lost,
    /// The master named the leader's address.
    Redirected(String),
    /// The master responds, but knows no leader.
    NoLeader,
    /// The master cannot be reached, or does not respond.
    Unreachable,
    /// The master refuses this node.
    Refused,
}

/// Chooses the master to dial next, and the pause before dialing it.
#[derive(Debug)]
pub struct Dialer {
    configured: Vec<String>,
    learned: Vec<String>,
    /// Whether a master of the node's own cluster has responded in this round. `members_respond` records the same for
    /// the previous round.
    met_member: bool,
    members_respond: bool,
    /// The time spent looking for the leader since the last session.
    searched: Duration,
    /// The index of the next address to dial in the rotation.
    cursor: usize,
    hint: Option<String>,
    /// The address of the master that was lost last, and how many more times it may be skipped.
    suspect: Option<(String, u32)>,
    /// The address dialled last.
    dialled: String,
    redirects: u32,
    /// The number of failed attempts in the current round over all addresses.
    attempts: usize,
    rounds: u32,
    met_election: bool,
    /// A master reported no leader in this round or the last.
    in_election: bool,
    met_refusal: bool,
    /// A master refused the node in the last round.
    was_refused: bool,
    pause: Option<Duration>,
    /// The number of consecutive short-lived sessions. `short_pause` is the pause due after the latest one.
    short_sessions: u32,
    short_pause: Option<Duration>,
}

impl Dialer {
    /// Creates a dialer for `masters`, which must not be empty. `start` selects the first address, so that the nodes of
    /// a cluster spread over the masters.
    pub fn new(masters: Vec<String>, start: usize) -> Self {
        assert!(
            !masters.is_empty(),
            "the configuration demands at least one master"
        );
        Self {
            cursor: start % masters.len(),
            configured: masters,
            learned: Vec::new(),
            met_member: false,
            members_respond: true,
            searched: Duration::ZERO,
            hint: None,
            suspect: None,
            dialled: String::new(),
            redirects: 0,
            attempts: 0,
            rounds: 0,
            met_election: false,
            in_election: false,
            met_refusal: false,
            was_refused: false,
            pause: None,
            short_sessions: 0,
            short_pause: None,
        }
    }

    /// All known master addresses: first the configured ones, then the learned ones.
    pub(crate) fn addresses(&self) -> Vec<String> {
        let learned = self.learned.iter().filter(|a| !self.configured.contains(a));
        self.configured.iter().chain(learned).cloned().collect()
    }

    /// Whether the node's own cluster may still be running, in which case the node must not join another.
    pub(super) fn expects_members(&self) -> bool {
        (self.met_member || self.members_respond) && self.searched < MEMBER_PATIENCE
    }

    /// Whether to skip addresses that are known to be dead. That is the case while a master of the node's cluster is
    /// likely to accept it soon, because dialing them would only delay that.
    pub(super) fn skips_dead_addresses(&self) -> bool {
        self.expects_members() && !self.was_refused
    }

    pub(super) fn met_member(&mut self) {
        self.met_member = true;
    }

    /// Whether the next address comes from a redirect.
    pub(super) fn has_redirect(&self) -> bool {
        self.hint.is_some()
    }

    /// The next address and the pause before it. `jitter` is in 0..1.
    pub fn next(&mut self, jitter: f64) -> (String, Duration) {
        let pause = self
            .pause
            .take()
            .max(self.short_pause.take())
            .map_or(Duration::ZERO, |p| p.mul_f64(0.5 + jitter.clamp(0.0, 1.0)));
        let address = match self.hint.take() {
            Some(hint) => hint,
            None => self.in_turn(),
        };
        self.searched += pause;
        address.clone_into(&mut self.dialled);
        (address, pause)
    }

    fn in_turn(&mut self) -> String {
        let all = self.addresses();
        let mut turn = || {
            let address = all[self.cursor % all.len()].clone();
            self.cursor = (self.cursor + 1) % all.len();
            address
        };
        let address = turn();
        match &mut self.suspect {
            Some((suspect, skips))
                if *suspect == address && *skips > 0 && self.in_election && all.len() > 1 =>
            {
                *skips -= 1;
                turn()
            }
            _ => address,
        }
    }

    /// Adds master addresses to those learned at the last registration.
    pub(super) fn learn(&mut self, masters: Vec<String>) {
        for address in masters {
            if !self.learned.contains(&address) && self.learned.len() < MAX_LEARNED {
                self.learned.push(address);
            }
        }
    }

    /// Records a registration.
    pub fn registered(&mut self, address: &str, masters: &[String]) {
        self.learned = masters
            .iter()
            .filter(|a| !a.is_empty())
            .take(MAX_LEARNED)
            .cloned()
            .collect();
        if !self.learned.iter().any(|a| a == address) {
            self.learned.push(address.to_owned());
        }
        self.redirects = 0;
        self.attempts = 0;
        self.rounds = 0;
        self.met_election = false;
        self.in_election = false;
        (self.met_refusal, self.was_refused) = (false, false);
        self.suspect = None;
        (self.members_respond, self.searched) = (true, Duration::ZERO);
        // If this master is lost, the others are tried first.
        let all = self.addresses();
        if let Some(at) = all.iter().position(|a| a == address) {
            self.cursor = (at + 1) % all.len();
        }
    }

    /// Records a session's duration, however it ended.
    pub(crate) fn lasted(&mut self, lasted: Duration) {
        if lasted >= LEAST_SESSION {
            self.short_sessions = 0;
            return;
        }
        self.short_pause = Some(grown(self.short_sessions, LONGEST_PAUSE));
        self.short_sessions = self.short_sessions.saturating_add(1);
    }

    /// Records the duration of an attempt that got no session. The time is deducted from the rounds in which the lost
    /// leader is skipped, so that a slow address does not keep the node from a leader that has recovered.
    pub(super) fn failed_after(&mut self, elapsed: Duration) {
        self.searched += elapsed;
        if let Some((_, skips)) = &mut self.suspect {
            *skips = skips.saturating_sub(elapsed.div_duration_f64(LONGEST_PAUSE_IN_ELECTION) as u32);
        }
    }

    /// Records how an attempt or a session ended, which determines the next address and pause.
    pub fn ended(&mut self, ended: &Ended) {
        match ended {
            Ended::Lost => {
                self.suspect = Some((std::mem::take(&mut self.dialled), SUSPECT_SKIPS));
                return;
            }
            // A redirect to the lost leader means that this master has not noticed the loss yet, so treat it as an
            // election.
            Ended::Redirected(to)
                if self
                    .suspect
                    .as_ref()
                    .is_some_and(|(s, skips)| s == to && *skips > 0) =>
            {
                self.met_election = true;
                self.in_election = true;
            }
            Ended::Redirected(to) => {
                self.redirects += 1;
                if self.redirects <= MAX_REDIRECTS {
                    self.hint = Some(to.clone());
                    return;
                }
                self.redirects = 0;
                self.met_election = true;
                // There were too many redirects in a row. This one may be right, so follow it, but after a pause.
                self.hint = Some(to.clone());
                self.pause = Some(self.grown(LONGEST_PAUSE_IN_ELECTION));
                self.rounds = self.rounds.saturating_add(1);
                return;
            }
            Ended::NoLeader => {
                self.met_election = true;
                self.in_election = true;
            }
            Ended::Refused => self.met_refusal = true,
            Ended::Unreachable => {}
        }
        self.attempts += 1;
        if self.attempts < self.addresses().len() {
            return;
        }
        self.pause = Some(match (self.met_election, self.met_refusal) {
            (true, _) => self.grown(LONGEST_PAUSE_IN_ELECTION),
            (false, true) => PAUSE_WHEN_REFUSED,
            (false, false) => self.grown(LONGEST_PAUSE),
        });
        self.rounds = self.rounds.saturating_add(1);
        self.attempts = 0;
        self.redirects = 0;
        self.in_election = std::mem::take(&mut self.met_election);
        self.members_respond = std::mem::take(&mut self.met_member);
        self.was_refused = std::mem::take(&mut self.met_refusal);
    }

    fn grown(&self, longest: Duration) -> Duration {
        grown(self.rounds, longest)
    }
}

fn grown(rounds: u32, longest: Duration) -> Duration {
    backoff::delay(rounds.saturating_add(1), FIRST_PAUSE, longest)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dialer() -> Dialer {
        Dialer::new(["a:1", "b:1", "c:1"].map(str::to_owned).into(), 0)
    }

    /// Returns the next address and the pause in ms. A jitter of 0.5 leaves the pause unchanged.
    fn next(dialer: &mut Dialer) -> (String, u64) {
        let (address, pause) = dialer.next(0.5);
        (address, pause.as_millis() as u64)
    }

    #[test]
    fn node_stops_expecting_its_cluster_after_it_is_unreachable_or_leaderless_for_too_long() {
        for (ended, attempts) in [(Ended::Unreachable, 2..3), (Ended::NoLeader, 120..130)] {
            let mut dialer = dialer();
            let last = (0..200).position(|_| {
                dialer.next(0.5);
                if ended == Ended::NoLeader {
                    dialer.met_member();
                }
                dialer.ended(&ended);
                !dialer.expects_members()
            });
            assert!(attempts.contains(&last.unwrap()), "{ended:?}: {last:?}");
        }
    }

    /// The refusal may come from a master that a recovery has superseded, and its successor may be at an address that
    /// was dead a moment ago.
    #[test]
    fn dead_addresses_are_dialed_again_after_every_master_refuses_the_node() {
        let mut dialer = dialer();
        for _ in 0..3 {
            assert!(dialer.skips_dead_addresses());
            dialer.next(0.5);
            dialer.met_member();
            dialer.ended(&Ended::Refused);
        }
        assert!(dialer.expects_members() && !dialer.skips_dead_addresses());
    }

    #[test]
    fn every_master_is_tried_before_the_first_pause_and_pauses_grow_to_a_bound() {
        let mut d = dialer();
        let mut pauses = Vec::new();
        for _ in 0..10 {
            for (n, want) in ["a:1", "b:1", "c:1"].iter().enumerate() {
                let (address, pause) = next(&mut d);
                assert_eq!(address, *want);
                if n == 0 {
                    pauses.push(pause)
                } else {
                    assert_eq!(pause, 0)
                }
                d.ended(&Ended::Unreachable);
            }
        }
        assert_eq!(pauses, [0, 50, 100, 200, 400, 800, 1600, 2000, 2000, 2000]);
    }

    #[test]
    fn lost_master_is_tried_last_and_redirects_are_followed_immediately() {
        let mut d = dialer();
        assert_eq!(next(&mut d).0, "a:1");
        d.registered("a:1", &["a:1".into(), "b:1".into(), "d:1".into()]);
        d.ended(&Ended::Lost);
        let order: Vec<_> = (0..4)
            .map(|_| {
                let (address, pause) = next(&mut d);
                assert_eq!(pause, 0);
                d.ended(&Ended::Unreachable);
                address
            })
            .collect();
        assert_eq!(order, ["b:1", "c:1", "d:1", "a:1"]);
        next(&mut d);
        d.ended(&Ended::Redirected("x:9".into()));
        assert_eq!(next(&mut d), ("x:9".into(), 0));
        d.registered("x:9", &[]);
        assert!(d.addresses().contains(&"x:9".to_owned()));
    }

    #[test]
    fn short_sessions_cause_growing_pauses() {
        let mut d = dialer();
        let mut session = |lasted_ms, ended: &Ended| {
            let (address, pause) = next(&mut d);
            d.registered(&address, &[]);
            d.lasted(Duration::from_millis(lasted_ms));
            d.ended(ended);
            pause
        };
        let redirected = Ended::Redirected("b:1".into());
        let mut pauses: Vec<_> = (0..8).map(|_| session(1, &Ended::Lost)).collect();
        assert_eq!(pauses, [0, 50, 100, 200, 400, 800, 1600, 2000]);
        pauses = (0..3).map(|_| session(4999, &redirected)).collect();
        assert_eq!(pauses, [2000; 3], "nor in circles");
        session(5000, &Ended::Lost);
        pauses = (0..2).map(|_| session(1, &Ended::Lost)).collect();
        assert_eq!(pauses, [0, 50], "a session that held clears it");
    }

    #[test]
    fn pauses_stay_short_during_an_election() {
        let mut d = dialer();
        let mut longest = 0;
        for n in 0..60 {
            longest = longest.max(next(&mut d).1);
            d.ended(if n % 3 == 0 {
                &Ended::NoLeader
            } else {
                &Ended::Unreachable
            });
        }
        assert_eq!(longest, 250);
    }

    #[test]
    fn lost_leader_is_skipped_during_the_election_and_retried_later() {
        let mut d = dialer();
        assert_eq!(next(&mut d).0, "a:1");
        d.registered("a:1", &[]);
        d.ended(&Ended::Lost);
        // The other masters still redirect to the frozen leader.
        let mut dialled = Vec::new();
        for _ in 0..7 {
            dialled.push(next(&mut d).0);
            d.ended(&Ended::Redirected("a:1".into()));
        }
        assert!(!dialled.contains(&"a:1".to_owned()), "{dialled:?}");
        // The lost leader is retried eventually, because it may have recovered.
        for _ in 0..20 {
            dialled.push(next(&mut d).0);
            d.ended(&Ended::NoLeader);
        }
        assert!(dialled.contains(&"a:1".to_owned()), "{dialled:?}");
    }

    #[test]
    fn the_lost_master_is_tried_again_when_the_others_stop_responding() {
        let mut d = dialer();
        next(&mut d);
        d.registered("a:1", &[]);
        d.ended(&Ended::Lost);
        next(&mut d);
        d.ended(&Ended::NoLeader);
        let mut paused_ms = 0;
        while let (address, pause) = next(&mut d)
            && address != "a:1"
        {
            paused_ms += pause;
            d.ended(&Ended::Unreachable);
        }
        assert!(paused_ms <= 150, "{paused_ms}");
    }

    #[test]
    fn address_that_times_out_does_not_prolong_skipping_the_lost_leader() {
        let mut d = dialer();
        next(&mut d);
        d.registered("a:1", &[]);
        d.ended(&Ended::Lost);
        assert_eq!(next(&mut d).0, "b:1");
        d.ended(&Ended::Redirected("a:1".into()));
        assert_eq!(next(&mut d).0, "c:1");
        d.failed_after(Duration::from_secs(2));
        d.ended(&Ended::Unreachable);
        assert_eq!(next(&mut d).0, "a:1");
    }

    #[test]
    fn redirect_loops_cause_a_pause() {
        let mut d = dialer();
        let mut pauses = Vec::new();
        for _ in 0..9 {
            pauses.push(next(&mut d).1);
            d.ended(&Ended::Redirected("b:1".into()));
        }
        assert_eq!(pauses, [0, 0, 0, 0, 50, 0, 0, 0, 100]);
    }

    #[test]
    fn long_pause_applies_only_if_all_masters_refuse() {
        let mut d = dialer();
        for _ in 0..3 {
            assert_eq!(next(&mut d).1, 0);
            d.ended(&Ended::Refused);
        }
        assert_eq!(next(&mut d).1, 5000);
        d.ended(&Ended::Refused);
        d.ended(&Ended::NoLeader);
        d.ended(&Ended::Unreachable);
        assert!(next(&mut d).1 <= 250);
    }

    #[test]
    fn jitter_varies_the_pause_by_half_in_each_direction() {
        for (jitter, want) in [(0.0, 25), (1.0, 75)] {
            let mut d = dialer();
            (0..3).for_each(|_| {
                d.next(0.0);
                d.ended(&Ended::Unreachable);
            });
            assert_eq!(d.next(jitter).1.as_millis(), want);
        }
    }
}
