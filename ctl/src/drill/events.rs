//! What the drill observes of the cluster in one round. The caller supplies the observations and the time.

use mooncake_proto::api::{ClusterReport, JobDetails};
use std::time::{Duration, Instant};

/// The nodes of one leader.
#[derive(Clone, Default)]
pub(super) struct Attendance {
    pub leader: u64,
    pub connected: u64,
    /// The nodes that reach another master, but not this one.
    pub cut_off: Vec<String>,
}

impl Attendance {
    pub(super) fn of(report: &ClusterReport) -> Self {
        Self {
            leader: report.status.served_by,
            connected: report.connected_nodes.unwrap_or(0),
            cut_off: report
                .cut_off_nodes
                .iter()
                .map(|node| node.node_id.to_string())
                .collect(),
        }
    }
}

/// How the round's job went. Times count from the fault.
pub(super) struct JobEvents {
    pub created: JobDetails,
    pub size_bytes: u64,
    /// The response to the same request after the fault, and the job's status after that.
    pub retried: Result<JobDetails, String>,
    pub last: JobDetails,
    pub callers: usize,
    /// When each caller learned of the job's end, in that order.
    pub informed_after: Vec<Duration>,
}

pub(super) struct Events {
    pub leader: u64,
    pub term: u64,
    pub tolerance: Option<u32>,
    /// The masters that the endpoints led to before the fault.
    pub reached: Vec<u64>,
    pub nodes_before: u64,
    /// Set if the master whose turn it was did not get all nodes, even before the fault.
    pub unreached: Option<Attendance>,
    pub command_error: Option<String>,
    /// When the old leader was last seen to serve. A command may take long to strike, or to return.
    pub faulted: Instant,
    pub healed: Option<Instant>,
    /// The first leader of a later term.
    pub successor: Option<u64>,
    /// Of the successor, until it had as many nodes as the old one, or the fault was healed.
    pub nodes_after: Option<Attendance>,
    pub reconnected: Option<Instant>,
    /// Since when the cluster has tolerated as many failures as before.
    pub recovered: Option<Instant>,
    /// When the latest observation was asked for.
    observed: Instant,
    /// The error says why no job was tested.
    pub job: Result<JobEvents, String>,
}

impl Events {
    /// `before` is the leader's last view before the fault.
    pub(super) fn new(before: &ClusterReport, now: Instant) -> Self {
        Self {
            leader: before.status.served_by,
            term: before.status.term,
            tolerance: before.failure_tolerance,
            reached: Vec::new(),
            nodes_before: before.connected_nodes.unwrap_or(0),
            unreached: None,
            command_error: None,
            faulted: now,
            healed: None,
            successor: None,
            nodes_after: None,
            reconnected: None,
            recovered: None,
            observed: now,
            job: Err(String::new()),
        }
    }

    /// Takes a leader's view that was asked for at `asked`.
    pub(super) fn observe(&mut self, report: &ClusterReport, asked: Instant, now: Instant) {
        if asked < self.observed {
            return;
        }
        self.observed = asked;
        if report.status.term <= self.term {
            self.faulted = asked;
        } else if self.successor.is_none() {
            (self.successor, self.recovered) = (Some(report.status.served_by), None);
        }
        // Nodes that leave later are not the failover's fault.
        if self.successor.is_some() && self.reconnected.is_none() && self.healed.is_none() {
            let nodes = Attendance::of(report);
            self.reconnected = (nodes.connected >= self.nodes_before).then_some(now);
            // A leader that the nodes cannot reach hands over, and the next one is not to blame for their delay.
            if self.successor == Some(nodes.leader) {
                self.nodes_after = Some(nodes);
            }
        }
        self.recovered = (report.failure_tolerance >= self.tolerance).then(|| self.recovered.unwrap_or(now));
    }

    /// Whether the cluster has been seen whole since the fault was healed.
    pub(super) fn has_recovered(&self) -> bool {
        self.recovered.is_some() && self.healed.is_some_and(|healed| self.observed >= healed)
    }

    pub(super) fn since_fault(&self, time: Instant) -> Duration {
        time.saturating_duration_since(self.faulted)
    }
}

/// The voter that takes the next fault: one of those that have taken the fewest, and the leader if it is among them.
pub(super) fn next_victim(voters: impl Iterator<Item = u64>, leader: u64, earlier: &[u64]) -> u64 {
    let faults = |voter: u64| earlier.iter().filter(|other| **other == voter).count();
    voters
        .min_by_key(|voter| (faults(*voter), *voter != leader))
        .unwrap_or(leader)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_master_takes_the_fault_in_turn_although_two_keep_winning_the_elections() {
        let mut victims = Vec::new();
        for leader in [2, 1, 2, 1, 2, 1] {
            victims.push(next_victim(1..=3, leader, &victims));
        }
        assert_eq!(victims, [2, 1, 3, 1, 2, 3]);
    }
}
