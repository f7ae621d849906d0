//! The status of the masters, and requests that change their membership.

use crate::ids::NodeId;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use utoipa::ToSchema;

/// A master that has not responded to its leader for this long counts as down.
pub const ALIVE_WITHIN: Duration = Duration::from_secs(3);
/// A master that is more than this many entries behind the leader's log is not ready, and counts as failed.
pub const MAX_READY_LAG: u64 = 1000;
/// A voter that has been silent for this long counts as failed in the failure tolerance.
pub const TOLERANCE_SILENCE: Duration = Duration::from_secs(1);
/// Two wall clocks agree if they differ by at most this much.
pub const MAX_CLOCK_SKEW: Duration = Duration::from_secs(30);

/// One master's view of the members and the log.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ClusterStatus {
    /// The cluster's id.
    pub cluster_id: String,
    /// The id of the responding master.
    pub served_by: u64,
    /// The Raft term.
    pub term: u64,
    /// The leader, if one is known.
    pub leader_id: Option<u64>,
    /// Applied log index on the answering master.
    pub applied_index: u64,
    /// Last log index on the answering master.
    pub last_log_index: u64,
    /// The term of its last log entry, or 0 for an empty log. Of two logs, the one with the higher term has more
    /// acknowledged entries. If the terms are equal, the one with the higher index has.
    #[serde(default)]
    pub last_log_term: u64,
    /// Determines which log entries and encodings the masters may write.
    pub cluster_version: u32,
    /// Raised by restore and by recovery after quorum loss.
    pub recovery_epoch: u64,
    /// The masters.
    pub members: Vec<MemberView>,
    /// The state machine's digest on the answering master at `applied_index`, hex.
    pub state_digest: Option<String>,
}

/// The response of `GET /api/v1/cluster` and `GET /api/v1/cluster/members`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ClusterReport {
    /// The members and the log position.
    #[serde(flatten)]
    pub status: ClusterStatus,
    /// Whether the responding master knows that a majority acknowledged a leader in the last 3 s.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub has_quorum: Option<bool>,
    /// Losses of redundancy. The leader reports on every master, and a follower only on itself.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<MasterProblem>,
    /// The masters that run with `--max-cluster-version`. The leader reports on every master, and a follower on itself and
    /// the leader.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub version_holds: Vec<VersionHold>,
    /// How many more voters can stop without costing the quorum. Only a leader with a quorum reports it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure_tolerance: Option<u32>,
    /// The nodes that have a session. Only the leader reports it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connected_nodes: Option<u64>,
    /// The nodes that are running, but cannot reach the leader. Only the leader reports them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cut_off_nodes: Vec<CutOffNode>,
    /// The connected nodes that accept no connections from other nodes, as behind NAT. Only the leader reports them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub outbound_only_nodes: Vec<NodeId>,
    /// The state digest of each member that responded, if `/api/v1/cluster/members` was asked for them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub member_digests: Vec<MemberDigest>,
}

/// The digest of one master's state. It is equal on masters at the same applied index.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MemberDigest {
    /// The master's id.
    pub id: u64,
    /// The last log entry that the digest covers.
    pub applied_index: u64,
    /// SHA-256, in hexadecimal.
    pub state_digest: String,
}

/// A node that reaches another master, but not the leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CutOffNode {
    /// `host:port`.
    pub node_id: NodeId,
    /// A master that it reaches.
    pub reaches_master: u64,
}

/// A master that keeps the cluster version from rising.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VersionHold {
    /// The master's id.
    pub id: u64,
    /// The highest version that it allows.
    pub max_cluster_version: u32,
}

impl ClusterReport {
    /// The voters that count towards the failure tolerance. The masters in `stopping` do not.
    pub fn healthy_voters(&self, stopping: &[u64]) -> Vec<u64> {
        let status = &self.status;
        let voters = status.members.iter().filter(|member| member.role != "learner");
        let is_healthy = |member: &&MemberView| {
            let is_sick = |problem: &MasterProblem| problem.id == member.id && problem.code.is_sickness();
            let keeps_up = member.lag.is_some_and(|lag| lag <= MAX_READY_LAG)
                && (member.silent_ms).is_some_and(|ms| Duration::from_millis(ms) < TOLERANCE_SILENCE);
            (keeps_up || member.id == status.served_by)
                && !stopping.contains(&member.id)
                && !self.problems.iter().any(is_sick)
        };
        voters.filter(is_healthy).map(|member| member.id).collect()
    }
}

/// The response to a report that a master has only to record. It has no fields.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Recorded {}

/// A reason why the cluster tolerates fewer failures than it should.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct MasterProblem {
    /// The master's id; for `too_few_voters`, the leader's.
    pub id: u64,
    /// The kind of problem.
    pub code: MasterProblemCode,
    /// What was observed.
    pub cause: String,
    /// What to do.
    pub remedy: String,
}

impl MasterProblem {
    /// Creates a problem of master `id`, with the standard remedy for `code`.
    pub fn new(id: u64, code: MasterProblemCode, cause: String) -> Self {
        let remedy = code.remedy().into();
        Self {
            id,
            code,
            cause,
            remedy,
        }
    }
}

/// The kind of a master's problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum MasterProblemCode {
    /// It does not respond to the leader.
    MasterUnreachable,
    /// Its disk completes no write.
    MasterDiskStalled,
    /// It has stopped applying the log, planning or serving.
    MasterStuck,
    /// It lacks log entries that it had acknowledged.
    MasterLostEntries,
    /// It responds, but its log does not advance.
    MasterNotReplicating,
    /// Its RPC port responds, but its HTTP port does not.
    MasterHttpUnreachable,
    /// There are two voters, and both are needed.
    TooFewVoters,
    /// Another recovery epoch of its cluster has nodes too, or another cluster's leader takes it for a member.
    ClusterSplit = 8,
    /// It cannot connect to another master, although both respond to the leader.
    MasterLinkDown = 9,
    /// It has no nodes, and nodes have joined a later recovery epoch, so it refuses requests and nodes.
    MasterSuperseded = 10,
    /// A code from a later release.
    #[serde(other)]
    Other = 7, // Released programs use this discriminant.
}

impl MasterProblemCode {
    /// The code's name in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::MasterUnreachable => "master_unreachable",
            Self::MasterDiskStalled => "master_disk_stalled",
            Self::MasterStuck => "master_stuck",
            Self::MasterLostEntries => "master_lost_entries",
            Self::MasterNotReplicating => "master_not_replicating",
            Self::MasterHttpUnreachable => "master_http_unreachable",
            Self::TooFewVoters => "too_few_voters",
            Self::ClusterSplit => "cluster_split",
            Self::MasterLinkDown => "master_link_down",
            Self::MasterSuperseded => "master_superseded",
            Self::Other => "other",
        }
    }

    /// Whether the master is known to be faulty, and not just absent.
    pub fn is_sickness(self) -> bool {
        !matches!(
            self,
            Self::MasterUnreachable | Self::TooFewVoters | Self::ClusterSplit | Self::MasterLinkDown
        )
    }

    /// What an operator should do.
    pub fn remedy(self) -> &'static str {
        match self {
            Self::MasterUnreachable => {
                "Read its log and start it, or check the network to its RPC port. If it exits with code 3, run \
                 `mooncakectl cluster replace ID NEW_RPC_ADDRESS`"
            }
            Self::MasterDiskStalled => {
                "Check the disk of its data directory, and its log. It rejoins when writes succeed again. Otherwise \
                 run `mooncakectl cluster replace ID NEW_RPC_ADDRESS`"
            }
            Self::MasterStuck => {
                "Check its CPU and memory. If they are fine, kill it, start it again and report the bug"
            }
            Self::MasterLostEntries => {
                "Its disk was rolled back or loses writes. Start a master with a new id and an empty data \
                 directory, and run `mooncakectl cluster replace ID NEW_RPC_ADDRESS`"
            }
            Self::MasterNotReplicating => {
                "Read its log, and check its disk and its link to the leader, including the MTU"
            }
            Self::MasterHttpUnreachable => {
                "Check its HTTP address, the firewall between the masters, and its limit of open files"
            }
            Self::TooFewVoters => "Add a third voter with `mooncakectl cluster add RPC_ADDRESS --promote`",
            Self::ClusterSplit => {
                "Two clusters are running, and each keeps its nodes. Back up both with --stale, and stop the masters of \
                 one. If you keep the lower recovery epoch, then run `mooncake_master recover` there to regain all nodes"
            }
            Self::MasterLinkDown => {
                "Check the firewall, routes and MTU between their RPC ports, and their certificates and CA files. An \
                 election may need that link"
            }
            Self::MasterSuperseded => {
                "If the recovery was a mistake, stop the recovered masters and run `mooncake_master recover` here. \
                 Otherwise, save this master's writes with `mooncakectl cluster snapshot save --stale`, stop it, and \
                 delete its data directory"
            }
            Self::Other => "Run `mooncakectl cluster status`",
        }
    }
}

/// One master.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct MemberView {
    /// Its Raft id.
    pub id: u64,
    /// Where masters and clients dial it.
    pub rpc_address: String,
    /// Its HTTP API.
    pub http_address: String,
    /// The random id of its disk.
    pub disk_id: String,
    /// `leader`, `follower`, or `learner`.
    pub role: String,
    /// How many entries it is behind the leader's log. Only the leader reports it.
    pub lag: Option<u64>,
    /// The time since it last responded to the leader. Only the leader reports it, and not for itself or for a master
    /// that has never responded to it.
    #[serde(default)]
    pub silent_ms: Option<u64>,
}

/// Body of `POST /api/v1/cluster/add`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AddMember {
    /// `host:port` of the new master's RPC port, as the other masters and the nodes reach it.
    pub rpc_address: String,
    /// The id that the new master must have. Default: any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<u64>,
}

/// Body of `POST /api/v1/cluster/set-address`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SetAddress {
    /// The master's id.
    pub id: u64,
    /// New `host:port` of its RPC port.
    pub rpc_address: String,
    /// New `host:port` of its HTTP port.
    pub http_address: String,
}

/// Body of `POST /api/v1/cluster/promote` and `POST /api/v1/cluster/remove`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct MemberId {
    /// The master's id.
    pub id: u64,
}

/// Body of `POST /api/v1/cluster/transfer`. At least one field is required, so that a retry cannot transfer leadership
/// twice.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TransferLeadership {
    /// The master that is to lead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<u64>,
    /// The master that must give up leadership. Without `to`, the most up-to-date follower takes over.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<u64>,
}

/// The response to a change of membership or leadership.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct MembershipAnswer {
    /// False if the cluster was already as requested, as after a retry.
    pub changed: bool,
    /// The master that the request was about.
    pub id: u64,
    /// For a person: what was done, or why nothing had to be.
    pub detail: String,
    /// The cluster afterwards.
    pub cluster: ClusterStatus,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The report of leader 1. Each follower is given as its role, its lag in entries, and its silence in milliseconds.
    fn report(followers: &[(&str, u64, Option<u64>)]) -> ClusterReport {
        let all = [("leader", 0, None)].into_iter().chain(followers.iter().copied());
        let members = (1..).zip(all).map(|(id, (role, lag, silent_ms))| {
            serde_json::json!({
                "id": id, "rpc_address": "", "http_address": "", "disk_id": "", "role": role, "lag": lag, "silent_ms": silent_ms,
            })
        });
        serde_json::from_value(serde_json::json!({
            "cluster_id": "", "served_by": 1, "leader_id": 1, "term": 1, "applied_index": 0, "last_log_index": 0,
            "cluster_version": 1, "recovery_epoch": 0, "members": Vec::from_iter(members),
        }))
        .unwrap()
    }

    #[test]
    fn healthy_voters_exclude_learners_and_lagging_silent_sick_or_stopping_masters() {
        let healthy = ("follower", 0, Some(40));
        assert_eq!(report(&[]).healthy_voters(&[]), [1]);
        for other in [
            ("learner", 0, Some(40)),
            ("follower", 0, Some(1000)),
            ("follower", 0, None),
            ("follower", MAX_READY_LAG + 1, Some(40)),
        ] {
            assert_eq!(report(&[healthy, other]).healthy_voters(&[]), [1, 2], "{other:?}");
        }
        let mut report = report(&[healthy; 2]);
        assert_eq!(report.healthy_voters(&[]), [1, 2, 3]);
        assert_eq!(report.healthy_voters(&[3]), [1, 2]);
        report.problems = vec![MasterProblem::new(
            2,
            MasterProblemCode::MasterDiskStalled,
            String::new(),
        )];
        assert_eq!(report.healthy_voters(&[]), [1, 3]);
    }
}
