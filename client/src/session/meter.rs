//! Measures the round-trip time of heartbeats between this node and its master.
//!
//! A master echoes each heartbeat immediately, on the stream of its own heartbeats, so the time includes both processes'
//! queues and the network. A heartbeat that gets no response is not counted.

use parking_lot::Mutex;
use prometheus_client::metrics::histogram::Histogram;
use std::{collections::VecDeque, sync::Arc, time::Instant};

/// The upper bounds of the histogram's buckets, in seconds. Operators mainly want to know whether round trips stay
/// below 0.1 s, and by what margin.
const BUCKETS: [f64; 12] = [
    0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0,
];
/// The limit on heartbeats that await a response. A session times out before this many go unanswered.
const MAX_WAITING: usize = 64;

/// The heartbeat round-trip times of all sessions of this process. Clones share the same data.
#[derive(Clone, Debug)]
pub(crate) struct RoundTrips {
    seconds: Histogram,
    /// The sequence number and send time of each heartbeat that awaits a response. Only the session's thread takes the
    /// lock, and briefly.
    waiting: Arc<Mutex<VecDeque<(u64, Instant)>>>,
}

impl Default for RoundTrips {
    fn default() -> Self {
        Self {
            seconds: Histogram::new(BUCKETS),
            waiting: Arc::default(),
        }
    }
}

impl RoundTrips {
    /// The histogram of round-trip times, for `/metrics`.
    pub(crate) fn seconds(&self) -> Histogram {
        self.seconds.clone()
    }

    /// Forgets the unanswered heartbeats of the previous session. Called when a new session begins.
    pub(super) fn restart(&self) {
        self.waiting.lock().clear();
    }

    pub(super) fn sent(&self, sequence: u64, at: Instant) {
        let mut waiting = self.waiting.lock();
        if waiting.len() == MAX_WAITING {
            waiting.pop_front();
        }
        waiting.push_back((sequence, at));
    }

    pub(super) fn answered(&self, sequence: u64, at: Instant) {
        let mut waiting = self.waiting.lock();
        // Responses come in order, so any earlier ones were lost.
        while let Some(&(first, sent)) = waiting.front() {
            if first > sequence {
                return;
            }
            waiting.pop_front();
            if first == sequence {
                self.seconds
                    .observe(at.saturating_duration_since(sent).as_secs_f64());
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use prometheus_client::{encoding::text::encode, registry::Registry};
    use std::time::Duration;

    fn text(trips: &RoundTrips) -> String {
        let (mut registry, mut text) = (Registry::default(), String::new());
        registry.register("t", "t", trips.seconds());
        encode(&mut text, &registry).unwrap();
        text
    }

    #[test]
    fn each_response_is_counted_once_and_timed_from_its_own_heartbeat() {
        let trips = RoundTrips::default();
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        for (sequence, ms) in [(1, 0), (2, 1_000), (3, 2_000)] {
            trips.sent(sequence, at(ms));
        }
        // The response to heartbeat 1 is lost, and that to 2 is timed from heartbeat 2. Duplicate, late and unknown
        // responses are ignored.
        for sequence in [2, 2, 1, 7] {
            trips.answered(sequence, at(1_030));
        }
        let seen = text(&trips);
        for line in ["le=\"0.02\"} 0", "le=\"0.05\"} 1", "t_count 1"] {
            assert!(seen.contains(line), "{line}: {seen}");
        }
        trips.sent(8, at(3_000));
        trips.restart();
        trips.answered(8, at(3_001));
        assert!(
            text(&trips).contains("t_count 1"),
            "a response from the previous session"
        );
        for sequence in 0..1_000 {
            trips.sent(sequence, at(0));
        }
        assert_eq!(trips.waiting.lock().len(), MAX_WAITING);
    }
}
