//! Per-peer back-off after RDMA failures. Does no I/O, and the caller supplies the clock.

use mooncake_runtime::backoff;
use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

/// The back-off after a first failure. It doubles with each further one, up to [`LONGEST`].
pub(crate) const FIRST: Duration = Duration::from_secs(2);
/// The longest back-off.
pub(crate) const LONGEST: Duration = Duration::from_secs(60);
/// Earlier failures are forgotten after a connection has lasted this long.
pub(crate) const FORGIVEN_AFTER: Duration = Duration::from_secs(60);
/// Maximum peers remembered, which exceeds the number of links of a node.
const MAX_PEERS: usize = 4096;

#[derive(Debug)]
struct Rest {
    failures: u32,
    until: Instant,
    why: String,
}

/// The back-off of each peer with recent failures.
#[derive(Debug, Default)]
pub(crate) struct Rests {
    peers: HashMap<String, Rest>,
}

impl Rests {
    /// Records the failure of a connection that had worked for `lasted`. Returns the end of the back-off.
    pub(crate) fn failed(&mut self, peer: &str, why: &str, lasted: Duration, now: Instant) -> Instant {
        if self.peers.len() >= MAX_PEERS && !self.peers.contains_key(peer) {
            self.make_room(now);
        }
        let before = if lasted < FORGIVEN_AFTER {
            self.failures(peer, now)
        } else {
            0
        };
        let failures = before.saturating_add(1);
        let rest = backoff::delay(failures, FIRST, LONGEST);
        let until = now + rest;
        let why = why.to_owned();
        self.peers.insert(peer.to_owned(), Rest { failures, until, why });
        until
    }

    /// The number of recent failures with `peer`.
    pub(crate) fn failures(&self, peer: &str, now: Instant) -> u32 {
        let recent = self.peers.get(peer).filter(|r| now < r.until + FORGIVEN_AFTER);
        recent.map_or(0, |r| r.failures)
    }

    /// The end and the cause of the current back-off, if there is one.
    pub(crate) fn resting(&self, peer: &str, now: Instant) -> Option<(Instant, &str)> {
        let rest = self.peers.get(peer).filter(|r| now < r.until)?;
        Some((rest.until, &rest.why))
    }

    fn make_room(&mut self, now: Instant) {
        self.peers.retain(|_, r| now < r.until + FORGIVEN_AFTER);
        if self.peers.len() < MAX_PEERS {
            return;
        }
        let soonest = self.peers.iter().min_by_key(|(_, r)| r.until);
        if let Some(peer) = soonest.map(|(peer, _)| peer.clone()) {
            self.peers.remove(&peer);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const S: Duration = Duration::from_secs(1);

    #[test]
    fn back_off_doubles_up_to_a_limit_and_resets_after_success_or_time() {
        let start = Instant::now();
        let mut rests = Rests::default();
        assert_eq!(rests.resting("a", start), None);
        let mut now = start;
        let mut waited = Vec::new();
        for _ in 0..8 {
            let until = rests.failed("a", "no reply", S, now);
            waited.push((until - now).as_secs());
            assert_eq!(rests.resting("a", until - S), Some((until, "no reply")));
            assert_eq!(rests.resting("a", until), None, "it may be tried again");
            assert_eq!(rests.resting("b", now), None, "another peer");
            now = until;
        }
        assert_eq!(waited, [2, 4, 8, 16, 32, 60, 60, 60]);
        assert_eq!(
            rests.failed("a", "x", FORGIVEN_AFTER, now) - now,
            FIRST,
            "it had worked"
        );
        let until = rests.failed("a", "x", S, now);
        assert_eq!(until - now, 2 * FIRST);
        let later = until + FORGIVEN_AFTER;
        // The failure count selects which ports are offered, so its reset lets the best port be tried again.
        assert_eq!([until, later].map(|at| rests.failures("a", at)), [2, 0]);
        assert_eq!(rests.failed("a", "x", S, later) - later, FIRST, "long ago");
    }

    #[test]
    fn number_of_remembered_peers_is_bounded() {
        let now = Instant::now();
        let mut rests = Rests::default();
        for n in 0..MAX_PEERS {
            rests.failed(&n.to_string(), "x", Duration::ZERO, now);
        }
        rests.failed("0", "x", Duration::ZERO, now);
        rests.failed("new", "x", Duration::ZERO, now);
        assert_eq!(rests.peers.len(), MAX_PEERS);
        assert!(rests.resting("new", now).is_some() && rests.resting("0", now).is_some());
        let later = now + FORGIVEN_AFTER + LONGEST;
        rests.failed("last", "x", Duration::ZERO, later);
        assert_eq!(rests.peers.len(), 1, "the old ones are of no use any more");
    }
}
