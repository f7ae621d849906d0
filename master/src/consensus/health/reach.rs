//! Which nodes reach this master, and whether another would be a better leader for the fleet.
//!
//! A leader is **bypassed** if clearly more nodes reach another voter. A node is **cut off** if it reaches another master but
//! not the leader.

use mooncake_proto::pb::raft::HealthReport;
use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

/// A node with a session sends heartbeats more often than this.
const SILENCE: Duration = Duration::from_secs(3);
/// A running node contacts every master that it can reach within this time.
const CONTACT_TTL: Duration = Duration::from_secs(8);
/// More nodes than this are not counted, nor are longer ids, which are not validated yet.
const MAX_NODES: usize = 1 << 14;
const MAX_ID_BYTES: usize = 300;
/// The most nodes that a health report names.
const MAX_REPORTED: usize = 4096;
/// Another voter must be reached by more than this percentage of the leader's nodes. A few nodes cause no election in a
/// large fleet, and every transfer gains nodes, so leadership cannot go in circles.
const MARGIN_PERCENT: usize = 125;
const UNFIT_FOR: Duration = Duration::from_secs(600);

/// Why a node contacted a master.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Contact {
    /// It has no session, and is looking for the leader.
    Search,
    /// It has a session here.
    Session,
    /// It has a session elsewhere, and waits for this master to take over.
    Standby,
    /// It has ended its session, because it is shutting down.
    Goodbye,
}

/// Each node's last contact with this master.
#[derive(Default)]
pub(super) struct NodeContacts(HashMap<String, (Contact, Instant)>);

/// The nodes that reach another master, from its health report.
#[derive(Clone, Debug, Default)]
pub(super) struct Reach {
    pub count: usize,
    /// Those that have no session.
    pub searching: Vec<String>,
}

impl Reach {
    pub(super) fn of(report: HealthReport) -> Self {
        Self {
            count: report.node_count as usize,
            searching: report.searching_nodes,
        }
    }
}

impl NodeContacts {
    pub(super) fn record(&mut self, node: &str, contact: Contact, now: Instant) {
        if let Some(last) = self.0.get_mut(node) {
            *last = (contact, now);
        } else if self.0.len() < MAX_NODES && node.len() <= MAX_ID_BYTES {
            self.0.insert(node.into(), (contact, now));
        }
    }

    /// Forgets old contacts.
    pub(super) fn expire(&mut self, now: Instant) {
        self.0.retain(|_, (_, at)| now.duration_since(*at) < CONTACT_TTL);
    }

    /// This master's own reach.
    pub(super) fn reach(&self) -> Reach {
        let searching = self
            .0
            .iter()
            .filter(|(_, (contact, _))| *contact == Contact::Search);
        Reach {
            count: self.0.len(),
            searching: Vec::from_iter(searching.take(MAX_REPORTED).map(|(node, _)| node.clone())),
        }
    }

    /// The nodes that look for this leader at the other master, and do not arrive here.
    pub(super) fn cut_off<'a>(&self, other: &'a Reach, now: Instant) -> impl Iterator<Item = &'a String> {
        other
            .searching
            .iter()
            .filter(move |node| match self.0.get(*node) {
                // It was refused and pauses between its attempts, or it has stopped since its search.
                Some((Contact::Search | Contact::Goodbye, _)) => false,
                Some((_, at)) => now.duration_since(*at) >= SILENCE,
                None => true,
            })
    }

    /// Whether clearly more nodes reach the other master than this leader.
    pub(super) fn is_bypassed(&self, other: &Reach, now: Instant) -> bool {
        let connected = self
            .0
            .values()
            .filter(|(_, at)| now.duration_since(*at) < SILENCE);
        let connected = connected.count();
        // The other master still counts the nodes that have just stopped, so the numbers alone prove nothing.
        100 * other.count > MARGIN_PERCENT * connected
            && (connected == 0 || self.cut_off(other, now).next().is_some())
    }
}

/// Whether this master may take over from a bypassed leader. One that does so and then resigns claims no nodes for
/// [`UNFIT_FOR`], or leadership would go back and forth.
#[derive(Default)]
pub(super) struct Candidacy {
    /// The term after that of the last bypassed leader.
    takeover_term: Option<u64>,
    unfit_since: Option<Instant>,
}

impl Candidacy {
    pub(super) fn record_bypassed_leader(&mut self, term: u64) {
        self.takeover_term = term.checked_add(1);
    }

    pub(super) fn record_resignation(&mut self, term: u64, now: Instant) {
        if self.takeover_term == Some(term) {
            self.unfit_since = Some(now);
        }
    }

    pub(super) fn is_unfit(&self, now: Instant) -> bool {
        self.unfit_since
            .is_some_and(|since| now.duration_since(since) < UNFIT_FOR)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A leader that has lost all but `connected` of eight nodes, and the time.
    fn leader(connected: usize) -> (NodeContacts, Instant) {
        let (mut heard, start) = (NodeContacts::default(), Instant::now());
        for node in 0..8 {
            let at = if node < connected { start + SILENCE } else { start };
            heard.record(&node.to_string(), Contact::Session, at);
        }
        (heard, start + SILENCE)
    }

    /// A follower at which the first `standby` of eight nodes wait, and the last `searching` look for the leader.
    fn follower(standby: usize, searching: usize) -> Reach {
        let (mut heard, now) = (NodeContacts::default(), Instant::now());
        (0..standby).for_each(|node| heard.record(&node.to_string(), Contact::Standby, now));
        (8 - searching..8).for_each(|node| heard.record(&node.to_string(), Contact::Search, now));
        heard.reach()
    }

    #[test]
    fn leader_is_bypassed_if_clearly_more_nodes_reach_another_voter() {
        for (connected, standby, searching, expected) in [
            (0, 0, 0, false),
            (0, 0, 1, true),
            (1, 0, 7, true),
            (4, 0, 4, false),
            (4, 4, 4, true),
            (6, 6, 2, true),
            (7, 7, 1, false),
            (4, 8, 0, false),
        ] {
            let ((heard, now), other) = (leader(connected), follower(standby, searching));
            assert_eq!(
                heard.is_bypassed(&other, now),
                expected,
                "{connected} {standby} {searching}"
            );
        }
    }

    #[test]
    fn only_a_resignation_after_a_takeover_makes_a_master_unfit() {
        let (mut candidacy, now) = (Candidacy::default(), Instant::now());
        candidacy.record_resignation(2, now);
        candidacy.record_bypassed_leader(3);
        candidacy.record_resignation(5, now);
        assert!(!candidacy.is_unfit(now));
        candidacy.record_bypassed_leader(6);
        candidacy.record_resignation(7, now);
        assert!(candidacy.is_unfit(now));
        assert!(!candidacy.is_unfit(now + UNFIT_FOR));
    }

    #[test]
    fn connected_refused_and_stopped_nodes_are_not_cut_off() {
        let ((mut heard, now), other) = (leader(6), follower(0, 3));
        heard.record("6", Contact::Search, now - SILENCE);
        assert_eq!(Vec::from_iter(heard.cut_off(&other, now)), ["7"]);
        heard.record("7", Contact::Goodbye, now - SILENCE);
        assert_eq!(heard.cut_off(&other, now).count(), 0);
    }

    #[test]
    fn node_counts_once_and_until_its_contact_expires() {
        let (mut heard, start) = (NodeContacts::default(), Instant::now());
        for (node, at) in [("a", start), ("b", start), ("b", start + SILENCE)] {
            heard.record(node, Contact::Search, at);
        }
        assert_eq!(heard.reach().count, 2);
        heard.expire(start + CONTACT_TTL);
        assert_eq!(heard.reach().count, 1);
        heard.expire(start + CONTACT_TTL + SILENCE);
        assert_eq!(heard.reach().count, 0);
    }
}
