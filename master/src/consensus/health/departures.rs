//! Whether a restore or recovery has replaced this master's cluster.
//!
//! A node that has joined the new cluster keeps reporting that to its former masters. A master is **superseded** while more
//! of its nodes report that than still reach it. So a cluster that has the nodes is never stopped, and nothing is stored.
//! Reports do not expire on a superseded master, because the nodes also fall silent while the new cluster is down.

use super::Contact;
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
    /// How many nodes have left, while this master is superseded.
    superseded_by: Option<usize>,
}

impl Default for Departures {
    fn default() -> Self {
        Self {
            reports: HashMap::new(),
            fleet_size: 0,
            started: Instant::now(),
            superseded_by: None,
        }
    }
}

impl Departures {
    pub(super) fn record(&mut self, node: &str, fleet_size: usize, now: Instant) {
        self.reports.insert(node.into(), now);
        self.fleet_size = fleet_size;
    }

    /// The node has a session in this cluster again.
    pub(super) fn forget(&mut self, node: &str) {
        self.reports.remove(node);
    }

    pub(super) fn superseded_by(&self) -> Option<usize> {
        self.superseded_by
    }

    /// Updates and returns [`Self::superseded_by`]. `contacts` are the nodes that have reached it lately.
    /// Older nodes contact only the leader, so its sessions count too.
    pub(super) fn evaluate<'a>(
        &mut self,
        contacts: impl Iterator<Item = (&'a str, Contact)>,
        leader_sessions: usize,
        now: Instant,
    ) -> Option<usize> {
        let was_superseded = self.superseded_by.take().is_some();
        if !was_superseded {
            self.reports.retain(|_, at| now.duration_since(*at) < REPORT_TTL);
        }
        let departed = Some(self.reports.len()).filter(|count| *count > 0)?;
        // A node that is searching may be one that has left without a report.
        let contacts = contacts.filter(|(_, contact)| !was_superseded || *contact != Contact::Search);
        // After a start, the other nodes may not have called yet.
        let remaining = match now.duration_since(self.started) < REPORT_TTL {
            true => self.fleet_size.saturating_sub(departed),
            false => contacts
                .filter(|(node, _)| !self.reports.contains_key(*node))
                .count(),
        };
        self.superseded_by = (departed > remaining.max(leader_sessions)).then_some(departed);
        self.superseded_by
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn master_is_superseded_once_most_running_nodes_report_a_successor() {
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
            let sessions = || contacts.split_whitespace().map(|node| (node, Contact::Session));
            let now = departures.started + Duration::from_secs(uptime_s);
            departed
                .split_whitespace()
                .for_each(|node| departures.record(node, 3, now));
            assert_eq!(
                departures.evaluate(sessions(), 0, now),
                expected,
                "{departed}; {contacts}"
            );
            assert_eq!(
                departures.evaluate(sessions(), 0, now + REPORT_TTL),
                expected,
                "after the reports have stopped"
            );
        }
    }

    #[test]
    fn superseded_master_serves_again_when_it_has_nodes() {
        let mut departures = Departures::default();
        let now = departures.started + REPORT_TTL;
        departures.record("a", 2, now);
        for (contact, leader_sessions, expected) in [
            (None, 1, None),
            (Some(Contact::Search), 0, None),
            (None, 0, Some(1)),
            (Some(Contact::Search), 0, Some(1)),
            (Some(Contact::Standby), 0, None),
            (None, 0, Some(1)),
        ] {
            let contacts = contact.map(|contact| ("b", contact)).into_iter();
            assert_eq!(departures.evaluate(contacts, leader_sessions, now), expected);
        }
        departures.forget("a");
        assert_eq!(departures.evaluate([].into_iter(), 0, now), None);
    }

    #[test]
    fn reports_expire_on_a_serving_master() {
        let mut departures = Departures::default();
        let now = departures.started + REPORT_TTL;
        departures.record("a", 2, now);
        assert_eq!(departures.evaluate([].into_iter(), 1, now), None);
        assert_eq!(departures.evaluate([].into_iter(), 0, now + REPORT_TTL), None);
    }
}
