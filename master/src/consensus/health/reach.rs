//! How many nodes reach each master. A node tries the followers only while it has no session with the leader.

use mooncake_proto::pb::raft::HealthReport;
use std::{
    collections::HashMap,
    hash::BuildHasher,
    time::{Duration, Instant},
};

/// A node with a session sends heartbeats more often than this.
const SILENCE: Duration = Duration::from_secs(3);
/// A node without one tries every master within this time.
const ROUND: Duration = Duration::from_secs(8);
/// More nodes than this are not counted.
const MAX_NODES: usize = 1 << 16;
/// Another voter must be reached by more than this multiple of the leader's nodes, so that an even split causes no elections.
const MARGIN: usize = 2;

/// When each node last reached this master, by a hash of its id, which is not validated yet and may be long.
#[derive(Default)]
pub(super) struct HeardNodes(HashMap<u64, Instant>);

impl HeardNodes {
    pub(super) fn record(&mut self, node: &str, now: Instant) {
        let key = self.0.hasher().hash_one(node);
        if self.0.len() < MAX_NODES || self.0.contains_key(&key) {
            self.0.insert(key, now);
        }
    }

    /// Forgets the nodes that have been silent for a round, and returns the time since any other was heard.
    pub(super) fn expire(&mut self, now: Instant) -> Option<Duration> {
        self.0.retain(|_, at| now.duration_since(*at) < ROUND);
        self.0.values().max().map(|at| now.duration_since(*at))
    }

    /// The nodes that were heard in the last round.
    pub(super) fn count(&self) -> usize {
        self.0.len()
    }

    /// Whether clearly more nodes reach another voter, which counts `other`, than keep a session with this leader.
    pub(super) fn is_bypassed(&self, other: usize, now: Instant) -> bool {
        let connected = self.0.values().filter(|at| now.duration_since(**at) < SILENCE);
        other > MARGIN * connected.count()
    }
}

/// The count of a master of release 0.3.0, which reports only whether any node has reached it.
pub(super) fn least_count(report: &HealthReport) -> usize {
    let silence = report.node_silence_ms.map(Duration::from_millis);
    usize::from(silence.is_some_and(|silence| silence < ROUND))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leader_is_bypassed_if_clearly_more_nodes_reach_another_voter() {
        let start = Instant::now();
        for (connected, other, expected) in [
            (0, 0, false),
            (0, 1, true),
            (1, 2, false),
            (1, 7, true),
            (4, 4, false),
            (7, 1, false),
        ] {
            let (mut heard, now) = (HeardNodes::default(), start + SILENCE);
            (0..8).for_each(|node| heard.record(&node.to_string(), start));
            (0..connected).for_each(|node| heard.record(&node.to_string(), now));
            assert_eq!(heard.is_bypassed(other, now), expected, "{connected} {other}");
        }
    }

    #[test]
    fn node_counts_once_and_for_one_round() {
        let (mut heard, start) = (HeardNodes::default(), Instant::now());
        for (node, at) in [("a", start), ("b", start), ("b", start + SILENCE)] {
            heard.record(node, at);
        }
        assert_eq!(heard.count(), 2);
        assert_eq!(heard.expire(start + ROUND), Some(ROUND - SILENCE));
        assert_eq!(heard.count(), 1);
        assert_eq!(heard.expire(start + ROUND + SILENCE), None);
    }

    #[test]
    fn older_master_counts_as_one_node_while_any_reaches_it() {
        let count = |node_silence_ms| {
            least_count(&HealthReport {
                node_silence_ms,
                ..Default::default()
            })
        };
        assert_eq!([None, Some(4_000), Some(60_000)].map(count), [0, 1, 0]);
    }
}
