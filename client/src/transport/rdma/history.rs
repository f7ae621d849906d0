//! Records which pairs of RDMA ports worked or failed with each peer. Does no I/O, and the caller supplies the clock.
//!
//! The serving side uses this history to pair ports. The dialling side keeps its own history to distinguish new
//! failures from repeated ones, because another set-up may find more rails after a new failure.

use mooncake_rdma::rail::{PairState, PortPair};
use std::{
    collections::HashMap,
    hash::Hash,
    time::{Duration, Instant},
};

/// How long a pair of ports is skipped after it failed, so that a dead port does not delay each connection. Meanwhile a
/// second connection tries other pairs, which finds the rails of hosts that are cabled in different orders.
pub(super) const FAILURE_LIFETIME: Duration = Duration::from_secs(5 * 60);
/// How long a pair of ports that worked stays preferred without being used.
const SUCCESS_LIFETIME: Duration = Duration::from_secs(24 * 60 * 60);
const MAX_PEERS: usize = 1024;
/// The limit on remembered pairs per peer. It covers every combination of 16 offered and 32 local ports.
const MAX_PAIRS_PER_PEER: usize = 512;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Worked,
    /// The pair worked and then failed once. It gets one more attempt, so that a brief outage does not exclude a good
    /// rail.
    Interrupted,
    Failed,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    outcome: Outcome,
    expires: Instant,
}

/// The results of recent attempts with one peer, by pair of ports.
#[derive(Debug)]
pub(super) struct PeerHistory {
    pairs: HashMap<PortPair, Entry>,
    /// Combined speed of the working rails of the latest connection that this node dialled, in Mbit/s.
    pub(super) latest_mbps: u64,
    used: Instant,
}

impl PeerHistory {
    fn outcome(&self, ports: PortPair, now: Instant) -> Option<Outcome> {
        let entry = self.pairs.get(&ports).filter(|entry| now < entry.expires)?;
        Some(entry.outcome)
    }

    pub(super) fn state(&self, ports: PortPair, now: Instant) -> PairState {
        match self.outcome(ports, now) {
            None => PairState::Untried,
            Some(Outcome::Worked | Outcome::Interrupted) => PairState::Working,
            Some(Outcome::Failed) => PairState::Failed,
        }
    }

    /// Records the result of an attempt. Returns `true` for a new failure, which is a failure of a pair that was not
    /// already marked as failed.
    pub(super) fn record(&mut self, ports: PortPair, worked: bool, now: Instant) -> bool {
        let before = self.outcome(ports, now);
        let (outcome, lifetime) = match (worked, before) {
            (true, _) => (Outcome::Worked, SUCCESS_LIFETIME),
            (false, Some(Outcome::Worked)) => (Outcome::Interrupted, SUCCESS_LIFETIME),
            (false, _) => (Outcome::Failed, FAILURE_LIFETIME),
        };
        if self.pairs.len() >= MAX_PAIRS_PER_PEER && !self.pairs.contains_key(&ports) {
            remove_earliest(&mut self.pairs, |entry| entry.expires);
        }
        let expires = now + lifetime;
        self.pairs.insert(ports, Entry { outcome, expires });
        !worked && before != Some(Outcome::Failed)
    }

    pub(super) fn forget_failures(&mut self) {
        self.pairs.retain(|_, entry| entry.outcome != Outcome::Failed);
    }
}

/// The histories of the most recently used peers.
#[derive(Debug, Default)]
pub(super) struct History {
    peers: HashMap<String, PeerHistory>,
}

impl History {
    pub(super) fn peer(&mut self, node_id: &str, now: Instant) -> &mut PeerHistory {
        if self.peers.len() >= MAX_PEERS && !self.peers.contains_key(node_id) {
            remove_earliest(&mut self.peers, |peer| peer.used);
        }
        let peer = self
            .peers
            .entry(node_id.to_owned())
            .or_insert_with(|| PeerHistory {
                pairs: HashMap::new(),
                latest_mbps: 0,
                used: now,
            });
        peer.used = now;
        peer
    }
}

fn remove_earliest<K: Clone + Eq + Hash, V>(map: &mut HashMap<K, V>, time: impl Fn(&V) -> Instant) {
    let earliest = map.iter().min_by_key(|(_, value)| time(value));
    if let Some(key) = earliest.map(|(key, _)| key.clone()) {
        map.remove(&key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_first_failure_of_a_pair_counts_as_new_and_failures_expire() {
        let (mut history, ports, now) = (History::default(), PortPair::new(0, 1), Instant::now());
        let peer = history.peer("a", now);
        assert!(peer.record(ports, false, now));
        assert!(!peer.record(ports, false, now));
        assert_eq!(peer.state(ports, now), PairState::Failed);
        assert_eq!(peer.state(ports, now + FAILURE_LIFETIME), PairState::Untried);
        assert_eq!(history.peer("b", now).state(ports, now), PairState::Untried);
    }

    #[test]
    fn working_port_pair_is_marked_failed_after_two_consecutive_failures() {
        let (mut history, ports, now) = (History::default(), PortPair::new(0, 1), Instant::now());
        let peer = history.peer("a", now);
        for (worked, state) in [
            (true, PairState::Working),
            (false, PairState::Working),
            (true, PairState::Working),
            (false, PairState::Working),
            (false, PairState::Failed),
        ] {
            assert_eq!(peer.record(ports, worked, now), !worked);
            assert_eq!(peer.state(ports, now), state);
        }
    }

    #[test]
    fn history_is_bounded_and_keeps_working_pairs_and_recent_peers() {
        let (mut history, good, now) = (History::default(), PortPair::new(0, 0), Instant::now());
        let later = now + Duration::from_secs(1);
        let peer = history.peer("a", later);
        for port in 0..2 * MAX_PAIRS_PER_PEER as u32 {
            peer.record(PortPair::new(port, 0), port == 0, now);
        }
        assert_eq!(peer.pairs.len(), MAX_PAIRS_PER_PEER);
        for n in 0..MAX_PEERS + 10 {
            history.peer(&n.to_string(), now);
        }
        assert_eq!(history.peers.len(), MAX_PEERS);
        assert_eq!(history.peer("a", later).state(good, later), PairState::Working);
    }
}
