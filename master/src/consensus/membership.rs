//! Membership changes: add, promote, remove, change addresses.
//!
//! Guaranteed: one change runs at a time. The checks (liveness, lag, a remaining live quorum, connectivity between
//! voters) hold for the exact membership being changed, or the change is refused. Every request is idempotent. A
//! started change continues if its caller leaves, and the next leader completes one interrupted by a leader's death
//! ([`super::upkeep`]).
//!
//! Not guaranteed: that a voter that just responded is still alive at commit; that the id of a long-removed master is
//! not reused for another disk, since it is not recorded.

use futures_util::FutureExt;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use mooncake_proto::{api::ALIVE_WITHIN, pb::raft as pb};
use mooncake_raft_store::{LogId, Node, NodeId, TypeConfig};
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::{ChangeMembers, Precondition};

use super::Master;
use super::handle::{Handle, Member, SETTLE, leader_of};
use super::membership_rules::{
    Judged, Removal, awaits_response, judge_move, judge_new, judge_promotion, judge_reach, judge_removal,
    living_voters, settled,
};
use super::transfer::TransferError;
use crate::address::{MemberAddress, check_address};

/// How long a new master may take to identify itself.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a change may take before its outcome is called unknown: two log entries, each on a quorum's disks.
const CHANGE_DEADLINE: Duration = Duration::from_secs(10);

type Change = ChangeMembers<NodeId, Node>;
/// The lock guard that allows only one membership change at a time.
type OneChange = tokio::sync::OwnedMutexGuard<()>;

/// The result of a change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Changed {
    /// The affected master.
    pub id: NodeId,
    /// False if the membership was already as requested.
    pub changed: bool,
    /// Human-readable summary.
    pub detail: String,
}

/// Why the membership was not changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// This master is not the leader.
    #[error("this master is not the leader")]
    NotLeader {
        /// The leader, if known.
        leader: Option<Master>,
    },
    /// Another change is running.
    #[error("another change of the membership is under way; see the cluster's status and retry the request")]
    InProgress,
    /// No such master.
    #[error("master {0} is not a member of this cluster")]
    NotFound(NodeId),
    /// The request conflicts with the cluster.
    #[error("{0}")]
    Conflict(String),
    /// A master is unreachable.
    #[error("{0}")]
    Unreachable(String),
    /// A master's log is too far behind, or the master is not ready for the change yet.
    #[error("{0}")]
    Behind(String),
    /// The change would leave too few working voters for a quorum, so writes would stop.
    #[error("{0}")]
    QuorumAtRisk(String),
    /// The change may have committed.
    #[error("{0}")]
    OutcomeUnknown(String),
    /// This master is shutting down.
    #[error("this master is shutting down")]
    Stopped,
}

impl Handle {
    async fn who_is_at(&self, rpc_address: &str) -> Result<pb::ProbeResponse, ChangeError> {
        check_address(rpc_address)
            .map_err(|why| ChangeError::Conflict(format!("the address '{rpc_address}': {why}")))?;
        self.inner.peers.ask(rpc_address, PROBE_TIMEOUT).await.map_err(|why| {
            ChangeError::Unreachable(format!(
                "no master responds at {rpc_address}: {why}. Is mooncake_master started there, is this its RPC port, \
                 and do both masters have the same --cluster-id and --cluster-secret-file?"
            ))
        })
    }

    /// Adds the master at `rpc_address` as a learner, which receives the log but does not vote.
    pub async fn add_learner(
        &self,
        rpc_address: &str,
        expected: Option<NodeId>,
    ) -> Result<Changed, ChangeError> {
        let one = self.one_change()?;
        self.leads()?;
        let answer = self.who_is_at(rpc_address).await?;
        let (members, at) = self.members();
        let cluster_version = self.state().cluster_version();
        match judge_new(rpc_address, expected, &answer, &members, cluster_version)? {
            Judged::Member(id) => Ok(Changed {
                id,
                changed: false,
                detail: format!("master {id} is a member already"),
            }),
            Judged::New(id, node) => {
                let detail = format!("master {id} at {rpc_address} was added as a learner and gets the log");
                self.change(ChangeMembers::AddNodes([(id, node)].into()), at, one)
                    .await?;
                Ok(Changed {
                    id,
                    changed: true,
                    detail,
                })
            }
        }
    }

    /// Stores new addresses for a member, which must already respond at them.
    pub async fn set_address(&self, id: NodeId, address: &MemberAddress) -> Result<Changed, ChangeError> {
        let MemberAddress { rpc, http } = address;
        check_dialable(rpc)?;
        check_dialable(http)?;
        let one = self.one_change()?;
        self.leads()?;
        let (members, at) = self.members();
        let member = members
            .iter()
            .find(|member| member.id == id)
            .ok_or(ChangeError::NotFound(id))?;
        let changed = (&member.rpc_address, &member.http_address) != (rpc, http);
        if changed {
            judge_move(member, address, &self.who_is_at(rpc).await?, &members)?;
            mooncake_proto::dns::connect(http, PROBE_TIMEOUT)
                .await
                .map_err(|error| {
                    ChangeError::Unreachable(format!(
                        "cannot connect to {http}: {error}. Check the --http-address of master {id}"
                    ))
                })?;
            let node = Node {
                rpc_address: rpc.clone(),
                http_address: http.clone(),
                disk_id: member.disk_id.clone(),
            };
            self.change(ChangeMembers::SetNodes([(id, node)].into()), at, one)
                .await?;
        }
        let when = if changed { "now" } else { "already" };
        let detail = format!("master {id} is {when} at {rpc} (RPC) and {http} (HTTP)");
        Ok(Changed { id, changed, detail })
    }

    /// Promotes a learner to a voter.
    pub async fn promote(&self, id: NodeId) -> Result<Changed, ChangeError> {
        let one = self.one_change()?;
        self.leads()?;
        let me = self.identity().node_id;
        self.settle(SETTLE, |members| settled(members, me)).await;
        let (members, at) = self.members();
        if !judge_promotion(id, &members, me)? {
            return Ok(Changed {
                id,
                changed: false,
                detail: format!("master {id} votes already"),
            });
        }
        self.check_reach(id, &members).await?;
        self.change(ChangeMembers::AddVoterIds([id].into()), at, one)
            .await?;
        Ok(Changed {
            id,
            changed: true,
            detail: format!("master {id} votes from now on"),
        })
    }

    /// Removes a voter or a learner. To remove itself, the leader transfers leadership and returns
    /// [`ChangeError::NotLeader`]; the next leader removes it.
    pub async fn remove(&self, id: NodeId) -> Result<Changed, ChangeError> {
        let one = self.one_change()?;
        self.leads()?;
        let me = self.identity().node_id;
        self.settle(SETTLE, |members| settled(members, me)).await;
        // Wait for a fresh response from each remaining voter. One that has just died could make the change impossible
        // to commit, which would stop all writes.
        let asked = Instant::now();
        self.settle(ALIVE_WITHIN, |members| {
            !awaits_response(members, id, asked.elapsed())
        })
        .await;
        self.leads()?;
        let (members, at) = self.members();
        let change: Change = match judge_removal(id, &members, me)? {
            Removal::Done => {
                return Ok(Changed {
                    id,
                    changed: false,
                    detail: format!("master {id} is not a member"),
                });
            }
            Removal::TransferFirst => {
                drop(one);
                return Err(match self.transfer_leader(None).await {
                    Ok(next) => {
                        tracing::info!(leader = next.id, "transferred leadership in order to be removed");
                        ChangeError::NotLeader { leader: Some(next) }
                    }
                    Err(TransferError::NotLeader { leader }) => ChangeError::NotLeader { leader },
                    Err(TransferError::Stopped) => ChangeError::Stopped,
                    Err(why) => ChangeError::QuorumAtRisk(format!(
                        "master {id} leads and has to transfer leadership before it is removed, which failed: {why}. \
                         Nothing was changed"
                    )),
                });
            }
            Removal::Learner => ChangeMembers::RemoveNodes([id].into()),
            Removal::Voter => ChangeMembers::RemoveVoters([id].into()),
        };
        self.change(change, at, one).await?;
        Ok(Changed {
            id,
            changed: true,
            detail: format!("master {id} is no member any more"),
        })
    }

    fn one_change(&self) -> Result<OneChange, ChangeError> {
        std::sync::Arc::clone(&self.inner.changing)
            .try_lock_owned()
            .map_err(|_| ChangeError::InProgress)
    }

    fn leads(&self) -> Result<(), ChangeError> {
        let now = self.inner.leadership.borrow().clone();
        match now.is_serving {
            true => Ok(()),
            false => Err(ChangeError::NotLeader { leader: now.leader }),
        }
    }

    /// The log id of the membership in force here, committed or not.
    pub(crate) fn membership_at(&self) -> Option<LogId> {
        *self.stored_membership().log_id()
    }

    /// The members, and the log id of the membership that names them.
    fn members(&self) -> (Vec<Member>, Option<LogId>) {
        let at = self.membership_at();
        // Read the members after the log id, so that a concurrent change fails the precondition.
        (self.cluster().members, at)
    }

    /// Checks connectivity both ways between the new voter and every live one. This leader's own connectivity is not
    /// enough: any of them may lead next.
    async fn check_reach(&self, id: NodeId, members: &[Member]) -> Result<(), ChangeError> {
        let me = self.identity().node_id;
        let Some(new) = members.iter().find(|member| member.id == id) else {
            return Err(ChangeError::NotFound(id));
        };
        let voters: Vec<_> = living_voters(members, me).collect();
        let others = voters.iter().filter(|voter| voter.id != me);
        let ways = others.map(|voter| (*voter, vec![new]));
        let ways = ways.chain([(new, voters.clone())]);
        let asked = futures_util::future::join_all(ways.map(async |(from, to)| {
            let addresses = to.iter().map(|member| member.rpc_address.clone()).collect();
            let answer = self
                .inner
                .peers
                .probe(&from.rpc_address, PROBE_TIMEOUT, addresses)
                .await
                .map(tonic::Response::into_inner)
                .map_err(|why| {
                    ChangeError::Behind(format!(
                        "master {} does not say whether it reaches {}: {why}",
                        from.id,
                        to.iter()
                            .map(|member| format!("master {}", member.id))
                            .collect::<Vec<_>>()
                            .join(", ")
                    ))
                })?;
            to.iter()
                .try_for_each(|to| judge_reach(from.id, to, &answer.reach))
        }))
        .await;
        asked.into_iter().collect()
    }

    async fn change(&self, change: Change, at: Option<LogId>, one: OneChange) -> Result<(), ChangeError> {
        let raft = self.inner.raft.clone();
        tracing::info!(%change, "changing the membership");
        let unchanged = Precondition::LastMembershipLogId {
            last_membership_log_id: at,
        };
        // A separate task, so that neither a cancelled caller nor another change interrupts the two steps.
        let task = self.inner.runtime.spawn(
            async move {
                let done = raft.change_membership_if(change, false, [unchanged]).await;
                drop(one);
                done
            }
            .boxed(),
        );
        match tokio::time::timeout(CHANGE_DEADLINE, task).await {
            Ok(Ok(Ok(_))) => Ok(()),
            Ok(Ok(Err(error))) => Err(classify(error, self.membership_at() != at)),
            Ok(Err(error)) => Err(ChangeError::OutcomeUnknown(error.to_string())),
            Err(_) => Err(ChangeError::OutcomeUnknown(format!(
                "no quorum of masters confirmed the new membership within {} s; it may still be confirmed",
                CHANGE_DEADLINE.as_secs()
            ))),
        }
    }
}

fn check_dialable(address: &str) -> Result<(), ChangeError> {
    check_address(address).map_err(ChangeError::Conflict)?;
    match address.parse::<SocketAddr>() {
        Ok(parsed) if parsed.ip().is_unspecified() => Err(ChangeError::Conflict(format!(
            "{address} is a wildcard address. Give one that other hosts can connect to"
        ))),
        _ => Ok(()),
    }
}

/// Converts openraft's error. `moved` means that the effective membership is no longer the one that the change started
/// from.
fn classify(error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>, moved: bool) -> ChangeError {
    match error {
        // The first of two steps may be done, and the leadership was lost before the second.
        RaftError::APIError(ClientWriteError::ForwardToLeader(_)) if moved => ChangeError::OutcomeUnknown(
            "this master lost the leadership while it changed the membership: the next leader completes the change, or \
             drops it"
                .into(),
        ),
        RaftError::APIError(ClientWriteError::ForwardToLeader(forward)) => ChangeError::NotLeader {
            leader: leader_of(&forward),
        },
        RaftError::APIError(ClientWriteError::ChangeMembershipError(
            ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_),
        )) => ChangeError::InProgress,
        RaftError::APIError(ClientWriteError::ChangeMembershipError(error)) => {
            ChangeError::Conflict(error.to_string())
        }
        // If the second step failed, the first remains and `upkeep` completes it.
        RaftError::APIError(ClientWriteError::PreconditionFailed(_)) => ChangeError::InProgress,
        RaftError::APIError(other) => ChangeError::OutcomeUnknown(other.to_string()),
        RaftError::Fatal(fatal) => ChangeError::OutcomeUnknown(fatal.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};
    use std::net::TcpListener;

    use openraft::EntryPayload;
    use openraft::errors::ForwardToLeader;

    use super::*;
    use crate::address::MemberAddress;
    use crate::consensus::{Consensus, Options, Timers};
    use openraft::async_runtime::watch::WatchReceiver as _;

    /// The timeout of each wait. It is so long that only a hang exceeds it.
    const PATIENCE: Duration = Duration::from_secs(60);

    #[test]
    fn leader_loss_between_steps_gives_unknown_outcome() {
        let lost = || RaftError::APIError(ClientWriteError::ForwardToLeader(ForwardToLeader::empty()));
        assert_eq!(classify(lost(), false), ChangeError::NotLeader { leader: None });
        std::assert_matches!(classify(lost(), true), ChangeError::OutcomeUnknown(why) if why.contains("next leader"));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn next_leader_completes_an_interrupted_change() {
        let directory = tempfile::tempdir().unwrap();
        let listeners: BTreeMap<NodeId, TcpListener> = (1..=3)
            .map(|id| (id, TcpListener::bind("127.0.0.1:0").unwrap()))
            .collect();
        let address = |(id, listener): (&NodeId, &TcpListener)| {
            let rpc = listener.local_addr().unwrap().to_string();
            // The HTTP address is a placeholder that is never bound or dialled.
            let http = format!("127.0.0.1:{id}");
            (*id, MemberAddress { rpc, http })
        };
        let initial_cluster: BTreeMap<_, _> = listeners.iter().map(address).collect();
        let mut masters = BTreeMap::new();
        for (id, listener) in listeners {
            let options = Options {
                cluster_id: "test".into(),
                node_id: id,
                data_dir: directory.path().join(id.to_string()),
                secret: None,
                timers: Timers {
                    heartbeat_ms: 200,
                    election_min_ms: 1500,
                    election_max_ms: 3000,
                },
                snapshot_every: 10_000,
                snapshot_keep: 2_000,
                address: initial_cluster[&id].clone(),
                initial_cluster: initial_cluster.clone(),
                bootstrap: true,
            };
            masters.insert(id, Consensus::start(options, listener).await.unwrap());
        }
        let serves = masters.iter().map(|(id, (consensus, _))| {
            let mut leadership = consensus.handle().leadership();
            Box::pin(async move { leadership.wait_for(|now| now.is_serving).await.map(|_| *id) })
        });
        let first = tokio::time::timeout(PATIENCE, futures_util::future::select_all(serves));
        let leader = first.await.unwrap().0.unwrap();
        let (old, _sessions) = masters.remove(&leader).unwrap();

        // Performs openraft's first step only, while keeping this leader's upkeep from completing it.
        let handle = old.handle();
        let _one = std::sync::Arc::clone(&handle.inner.changing).lock_owned().await;
        let before = handle.stored_membership();
        let nodes: BTreeMap<_, _> = before.nodes().map(|(id, node)| (*id, node.clone())).collect();
        let rest: BTreeSet<_> = masters.keys().copied().collect();
        let voters = vec![BTreeSet::from([1, 2, 3]), rest.clone()];
        let joint = mooncake_raft_store::Membership::new(voters, nodes).unwrap();
        let guard = Precondition::LastMembershipLogId {
            last_membership_log_id: *before.log_id(),
        };
        handle
            .inner
            .raft
            .append_membership(joint, EntryPayload::Blank, [guard])
            .await
            .unwrap();
        old.shutdown().await.unwrap();

        for (consensus, _) in masters.values() {
            let mut metrics = consensus.handle().inner.raft.metrics();
            let uniform = async {
                loop {
                    let seen = metrics.borrow_watched().committed_membership_config.clone();
                    let named: BTreeSet<_> = seen.nodes().map(|(id, _)| *id).collect();
                    if seen.membership().get_joint_config().len() == 1 && named == rest {
                        return;
                    }
                    metrics.changed().await.unwrap();
                }
            };
            tokio::time::timeout(PATIENCE, uniform)
                .await
                .expect("the change is completed");
        }
        for (_, (consensus, _)) in masters {
            consensus.shutdown().await.unwrap();
        }
    }
}
