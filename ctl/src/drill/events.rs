//! What the drill observes of the cluster in one round. The caller supplies the observations and the time.

use mooncake_proto::api::{ClusterReport, JobDetails};
use std::time::{Duration, Instant};

/// How many nodes are connected to one leader.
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

/// How the round's job went. Times are measured from the fault.
pub(super) struct JobEvents {
    pub created: JobDetails,
    pub size_bytes: u64,
    /// The response to a retry of the create request after the fault. `last` is the job's status after that retry.
    pub retried: Result<JobDetails, String>,
    pub last: JobDetails,
    pub callers: usize,
    /// How long after the fault each caller learned of the job's end, earliest first.
    pub informed_after: Vec<Duration>,
}

pub(super) struct Events {
    pub leader: u64,
    pub term: u64,
    pub tolerance: Option<u32>,
    /// The ids of the masters that responded at the endpoints before the fault.
    pub reached: Vec<u64>,
    pub nodes_before: u64,
    /// Set if some nodes did not connect to this round's leader even before the fault.
    pub unreached: Option<Attendance>,
    pub command_error: Option<String>,
    /// When the old leader was last seen serving. This counts as the time of the fault, because a `--fault` command may
    /// take long to have its effect, or to return.
    pub faulted: Instant,
    pub healed: Option<Instant>,
    /// The first leader of a later term.
    pub successor: Option<u64>,
    /// The successor's nodes. This is updated until it has as many as the old leader had, or the fault is healed.
    pub nodes_after: Option<Attendance>,
    pub reconnected: Option<Instant>,
    /// Since when the cluster has tolerated as many failures as before.
    pub recovered: Option<Instant>,
    /// When the latest observation was requested.
    observed: Instant,
    /// The outcome of the round's job, or why no job was tested.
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

    /// Records a leader's view that was requested at `asked`.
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
        // Stop counting once the nodes have reconnected. Nodes that leave later did not leave because of the failover.
        if self.successor.is_some() && self.reconnected.is_none() && self.healed.is_none() {
            let nodes = Attendance::of(report);
            self.reconnected = (nodes.connected >= self.nodes_before).then_some(now);
            // Record only the first successor. If the nodes cannot reach it, it transfers leadership, and the next
            // leader is not the cause of their delay.
            if self.successor == Some(nodes.leader) {
                self.nodes_after = Some(nodes);
            }
        }
        self.recovered = (report.failure_tolerance >= self.tolerance).then(|| self.recovered.unwrap_or(now));
    }

    /// Whether the cluster has been seen with its original failure tolerance since the fault was healed.
    pub(super) fn has_recovered(&self) -> bool {
        self.recovered.is_some() && self.healed.is_some_and(|healed| self.observed >= healed)
    }

    pub(super) fn since_fault(&self, time: Instant) -> Duration {
        time.saturating_duration_since(self.faulted)
    }
}

/// Chooses the voter that gets the next fault: one of those that have had the fewest, preferably the leader.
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
    fn faults_rotate_over_all_masters_although_two_keep_winning_the_elections() {
        let mut victims = Vec::new();
        for leader in [2, 1, 2, 1, 2, 1] {
            victims.push(next_victim(1..=3, leader, &victims));
        }
        assert_eq!(victims, [2, 1, 3, 1, 2, 3]);
    }
}
