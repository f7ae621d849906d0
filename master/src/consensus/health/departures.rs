//! Whether a restore or recovery has replaced this master's cluster.
//!
//! A node that has joined the new cluster keeps reporting that to its former masters. A master is **superseded** while more
//! of its nodes report that than still reach it. So a cluster that has the nodes is never stopped, and nothing is stored.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

/// A node repeats its report several times within this.
const REPORT_TTL: Duration = Duration::from_secs(15);

/// The nodes that have a session in a later recovery epoch.
pub(super) struct Departures {
    /// Bounded by the nodes in the state.
    reports: HashMap<String, Instant>,
    fleet_size: usize,
    started: Instant,
}

impl Default for Departures {
    fn default() -> Self {
        Self {
            reports: HashMap::new(),
            fleet_size: 0,
            started: Instant::now(),
        }
    }
}

impl Departures {
    pub(super) fn record(&mut self, node: &str, fleet_size: usize, now: Instant) {
        self.reports.insert(node.into(), now);
        self.fleet_size = fleet_size;
    }

    /// How many nodes have left, if this master is superseded. `contacts` are the nodes that have reached it lately.
    pub(super) fn superseding<'a>(
        &mut self,
        contacts: impl Iterator<Item = &'a str>,
        now: Instant,
    ) -> Option<usize> {
        self.reports.retain(|_, at| now.duration_since(*at) < REPORT_TTL);
        let departed = Some(self.reports.len()).filter(|count| *count > 0)?;
        // After a start, the other nodes may not have called yet.
        let remaining = match now.duration_since(self.started) < REPORT_TTL {
            true => self.fleet_size.saturating_sub(departed),
            false => contacts.filter(|node| !self.reports.contains_key(*node)).count(),
        };
        (departed > remaining).then_some(departed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn master_is_superseded_only_while_most_running_nodes_report_a_successor() {
        for (departed, contacts, uptime_s, expected) in [
            ("", "", 60, None),
            ("a", "b c", 60, None),
            ("a", "b", 60, None),
            ("a", "a", 60, Some(1)),
            ("a b", "c", 60, Some(2)),
            ("a", "", 1, None),
            ("a b", "", 1, Some(2)),
        ] {
            let mut departures = Departures::default();
            let now = departures.started + Duration::from_secs(uptime_s);
            departed
                .split_whitespace()
                .for_each(|node| departures.record(node, 3, now));
            assert_eq!(
                departures.superseding(contacts.split_whitespace(), now),
                expected,
                "{departed}; {contacts}"
            );
            assert_eq!(
                departures.superseding(contacts.split_whitespace(), now + REPORT_TTL),
                None
            );
        }
    }
}
