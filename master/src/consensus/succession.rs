//! Whether a restore or recovery has replaced this master's cluster.
//!
//! A restored or recovered cluster is **on trial** until a node joins it, and replaces no other masters meanwhile. Once
//! a node has joined, it **supersedes** the masters of earlier recovery epochs that have no nodes. If those have nodes
//! too, the cluster is **split**: both sides keep running and report it, because a mistaken recovery then looks the
//! same as a deliberate one.
//!
//! Only the end of the trial is stored. So restarting superseded masters makes them serve again if their successor has
//! stopped.

use mooncake_proto::pb::raft::LinkResponse;
use parking_lot::Mutex;
use std::{
    fs::{self, File},
    path::PathBuf,
    time::{Duration, Instant},
};
use tokio::sync::Notify;

/// For this long after a node's last contact, its cluster counts as having nodes. That outlasts a failover.
const NODE_MEMORY: Duration = Duration::from_secs(15);

fn is_recent(at: Instant) -> bool {
    at.elapsed() < NODE_MEMORY
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Trial {
    /// This master does not know of any node that has joined its epoch.
    Open,
    Passed,
    /// The former cluster still works, so this master is shutting down.
    Failed,
}

/// This master's status relative to other recovery epochs of the same cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Standing {
    Alone,
    /// This cluster has no nodes, and the given later epoch has replaced it.
    Superseded(u64),
    /// Both this cluster and the given other epoch have nodes.
    Split(u64),
}

impl Standing {
    /// Derives the status from the reports of this master and of the members that it reaches.
    pub(super) fn of(epoch: u64, reports: &[&LinkResponse]) -> Self {
        let each = || reports.iter();
        if each().any(|report| report.has_nodes) {
            let mut others = each().filter_map(|report| report.other_epoch);
            return others
                .find(|other| *other != epoch)
                .map_or(Self::Alone, Self::Split);
        }
        let successor = each().map(|report| report.successor_epoch).max();
        successor
            .filter(|later| *later > epoch)
            .map_or(Self::Alone, Self::Superseded)
    }
}

pub(crate) struct Succession {
    started: Instant,
    /// The file that keeps this master on trial across a restart.
    trial_file: Option<PathBuf>,
    /// Tells a master that was added to a restored or recovered cluster that it is on trial too.
    pub(super) member_on_trial: Notify,
    known: Mutex<Known>,
}

struct Known {
    trial: Trial,
    /// When a node last had a session or a standby call with this master.
    node_contact: Option<Instant>,
    /// The highest recovery epoch known to have passed its trial. Reset to 0 whenever this cluster has nodes.
    successor_epoch: u64,
    /// The other epoch that was last found to have nodes, and when.
    other_epoch: Option<(u64, Instant)>,
    /// Whether a node has reported a session in an earlier epoch so long after this master's start that the earlier
    /// cluster must still have a quorum.
    has_working_predecessor: bool,
}

impl Succession {
    pub(super) fn new(trial: Trial, trial_file: Option<PathBuf>) -> Self {
        Self {
            started: Instant::now(),
            trial_file,
            member_on_trial: Notify::new(),
            known: Mutex::new(Known {
                trial,
                node_contact: None,
                successor_epoch: 0,
                other_epoch: None,
                has_working_predecessor: false,
            }),
        }
    }

    pub(super) fn trial(&self) -> Trial {
        self.known.lock().trial
    }

    /// Marks the trial as failed. Returns false if it has already passed because a node joined.
    pub(super) fn fail_trial(&self) -> bool {
        self.end_trial(Trial::Failed)
    }

    /// Ends the trial, unless it has already ended. Returns whether its final result equals `result`.
    fn end_trial(&self, result: Trial) -> bool {
        match &mut self.known.lock().trial {
            open @ Trial::Open => *open = result,
            earlier => return *earlier == result,
        }
        // A node that has joined refuses the earlier epoch's masters permanently, so store the result before the node
        // is admitted.
        if let Some(file) = self.trial_file.as_ref().filter(|_| result == Trial::Passed) {
            let sync = |()| File::open(file.with_file_name("."))?.sync_all();
            if let Err(error) = fs::remove_file(file).and_then(sync) {
                tracing::warn!(%error, file = %file.display(), "cannot delete the list of former members");
            }
        }
        true
    }

    pub(super) fn has_working_predecessor(&self) -> bool {
        self.known.lock().has_working_predecessor
    }

    /// Records that a node is with this cluster. Returns false if the trial has failed, so that the node must not join.
    pub(crate) fn record_node(&self) -> bool {
        {
            let mut known = self.known.lock();
            (known.node_contact, known.successor_epoch) = (Some(Instant::now()), 0);
        }
        self.end_trial(Trial::Passed)
    }

    /// Records another member's report. Here and in the methods below, `epoch` is this master's recovery epoch.
    pub(super) fn record_member(&self, epoch: u64, member: &LinkResponse) {
        if member.served_epoch == epoch && epoch > 0 {
            self.end_trial(Trial::Passed);
        }
        if member.is_on_trial {
            self.member_on_trial.notify_one();
        }
        if member.has_nodes {
            self.known.lock().successor_epoch = 0;
        }
    }

    /// Records that a node has joined the recovery epoch `other` of this cluster, and whether that epoch has nodes now.
    pub(super) fn record_epoch(&self, epoch: u64, other: u64, has_nodes: bool) {
        let mut known = self.known.lock();
        known.successor_epoch = known.successor_epoch.max(other);
        if has_nodes && other != epoch {
            known.other_epoch = Some((other, Instant::now()));
        }
    }

    /// Records a node's report of a session in the recovery epoch `other`. `afterlife` is how long a session can last
    /// without a quorum.
    pub(crate) fn record_session(&self, epoch: u64, other: u64, afterlife: Duration) {
        self.record_epoch(epoch, other, true);
        self.known.lock().has_working_predecessor |= other < epoch && self.started.elapsed() > afterlife;
    }

    pub(crate) fn has_nodes(&self) -> bool {
        self.known.lock().node_contact.is_some_and(is_recent)
    }

    /// Reports this master's own observations. It forwards nothing that other members have reported.
    pub(super) fn report(&self, epoch: u64) -> LinkResponse {
        let has_nodes = self.has_nodes();
        let known = self.known.lock();
        LinkResponse {
            is_on_trial: known.trial == Trial::Open && self.trial_file.is_some(),
            served_epoch: if known.trial == Trial::Passed { epoch } else { 0 },
            successor_epoch: if has_nodes { 0 } else { known.successor_epoch },
            has_nodes,
            other_epoch: known
                .other_epoch
                .and_then(|(other, at)| is_recent(at).then_some(other)),
            ..LinkResponse::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Standing::*, *};

    fn standing(epoch: u64, masters: &[&Succession]) -> Standing {
        let reports = Vec::from_iter(masters.iter().map(|master| master.report(epoch)));
        Standing::of(epoch, &Vec::from_iter(&reports))
    }

    #[test]
    fn later_recovery_epoch_supersedes_a_cluster_only_if_it_has_no_nodes() {
        let [witness, other] = [(); 2].map(|()| Succession::new(Trial::Open, None));
        witness.record_epoch(3, 0, false);
        assert_eq!(standing(3, &[&witness, &other]), Alone);
        witness.record_epoch(3, 7, true);
        assert_eq!(standing(3, &[&witness, &other]), Superseded(7));
        other.record_node();
        assert_eq!(standing(3, &[&witness, &other]), Split(7));

        // If the nodes leave later, the successor must be found again.
        witness.record_member(3, &other.report(3));
        assert_eq!(standing(3, &[&witness]), Alone);
    }

    #[test]
    fn nodes_in_both_an_earlier_and_the_current_recovery_epoch_are_reported_as_a_split() {
        let master = Succession::new(Trial::Open, None);
        master.record_session(7, 0, Duration::MAX);
        assert_eq!(standing(7, &[&master]), Alone);
        assert!(!master.has_working_predecessor());
        master.record_node();
        assert_eq!(standing(7, &[&master]), Split(0));
    }

    #[test]
    fn recovered_cluster_counts_as_in_service_only_if_a_node_joins_before_its_trial_fails() {
        let [first, added, late] = [(); 3].map(|()| Succession::new(Trial::Open, None));
        added.record_member(7, &first.report(7));
        assert_eq!(added.report(7).served_epoch, 0);
        assert!(first.record_node() && !first.fail_trial());
        added.record_member(7, &first.report(7));
        assert_eq!(added.report(7).served_epoch, 7);

        assert!(late.fail_trial() && !late.record_node());
        assert_eq!(late.report(7).served_epoch, 0);
    }
}
