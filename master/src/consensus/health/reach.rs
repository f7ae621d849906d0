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
/// Limits on the number of tracked nodes and on the length of their ids, which are not validated yet at this point.
const MAX_NODES: usize = 1 << 14;
const MAX_ID_BYTES: usize = 300;
/// The most nodes that a health report names.
const MAX_REPORTED: usize = 4096;
/// For a leadership transfer, the number of nodes that reach another voter must exceed this percentage of those that
/// reach the leader. So a few nodes cause no election in a large fleet, and leadership cannot cycle, because every
/// transfer gains nodes.
const MARGIN_PERCENT: usize = 125;
const UNFIT_FOR: Duration = Duration::from_secs(600);

/// Why a node contacted a master.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Contact {
    /// The node has no session, and is looking for the leader.
    Search,
    /// The node has a session with this master.
    Session,
    /// The node has a session with another master, and waits for this one to take over.
    Standby,
    /// The node has ended its session, because it is shutting down.
    Goodbye,
}

/// Each node's last contact with this master.
#[derive(Default)]
pub(super) struct NodeContacts(HashMap<String, (Contact, Instant)>);

/// The nodes that reach another master, from its health report.
#[derive(Clone, Debug, Default)]
pub(super) struct Reach {
    pub count: usize,
    /// The ids of the nodes that have no session and are looking for the leader.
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

    /// The nodes that reach this master.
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

    /// The nodes that ask the `other` master for the leader, but do not reach this leader.
    pub(super) fn cut_off<'a>(&self, other: &'a Reach, now: Instant) -> impl Iterator<Item = &'a String> {
        other
            .searching
            .iter()
            .filter(move |node| match self.0.get(*node) {
                // The node does reach this leader: it was refused and is pausing between attempts, or it has shut down
                // since.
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
        // The other master still counts nodes that have just stopped, so the counts alone prove nothing. Also require a
        // node that is cut off, or that no node is connected.
        100 * other.count > MARGIN_PERCENT * connected
            && (connected == 0 || self.cut_off(other, now).next().is_some())
    }
}

/// Whether this master may take over from a bypassed leader. If it takes over and then resigns, it reports no nodes for
/// [`UNFIT_FOR`], so that leadership does not go back and forth.
#[derive(Default)]
pub(super) struct Candidacy {
    /// The term in which this master would take over: the last bypassed leader's term plus one.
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

    /// Returns the contacts of a leader that has lost all but `connected` of eight nodes, and the current time.
    fn leader(connected: usize) -> (NodeContacts, Instant) {
        let (mut heard, start) = (NodeContacts::default(), Instant::now());
        for node in 0..8 {
            let at = if node < connected { start + SILENCE } else { start };
            heard.record(&node.to_string(), Contact::Session, at);
        }
        (heard, start + SILENCE)
    }

    /// Returns the reach of a follower. Of eight nodes, the first `standby` have a standby call there, and the last
    /// `searching` are looking for the leader.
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
    fn master_is_temporarily_unfit_to_lead_only_if_it_resigns_right_after_ousting_a_leader() {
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
