//! Leadership transfer.
//!
//! The leader pauses proposals until the target has synced the whole log, and keeps sending heartbeats meanwhile. Only
//! then does it give up leadership, so a target with a slow disk wins its election, and a target with a hung disk
//! causes no election at all.

use std::time::{Duration, Instant};

use mooncake_raft_store::NodeId;
use openraft::async_runtime::watch::WatchReceiver as _;

use super::Master;
use super::handle::{Handle, MAX_READY_LAG, Member, SETTLE, known};

/// A follower that was silent for this long is not a candidate for a transfer of leadership.
const TRANSFER_MAX_SILENCE: Duration = Duration::from_secs(1);

/// The longest pause of proposals: two syncs on the slowest disk that can lead.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// The time that an election's four vote syncs take on the slowest disk that can lead.
const ELECTION_SYNCS: Duration = Duration::from_secs(4);

/// Why leadership was not transferred.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TransferError {
    /// This master is not the leader.
    #[error("this master is not the leader{}", known(.leader))]
    NotLeader {
        /// The leader, if known.
        leader: Option<Master>,
    },
    /// No voter is eligible.
    #[error(
        "no suitable voter: it must respond, have nearly the whole log, and reach a majority of the masters"
    )]
    NoCandidate,
    /// The target does not respond.
    #[error("master {id} {}", silence(.silent))]
    Unreachable {
        /// The target.
        id: NodeId,
        /// Time since its last response to this leader, if any.
        silent: Option<Duration>,
    },
    /// The target's log is too far behind.
    #[error("master {id} is {} log entries behind, the limit is {MAX_READY_LAG}", entries(.lag))]
    Behind {
        /// The target.
        id: NodeId,
        /// The lag in entries, if known.
        lag: Option<u64>,
    },
    /// A master other than the target was elected.
    #[error("master {} was elected, not master {wanted}", .leader.id)]
    Elsewhere {
        /// The target.
        wanted: NodeId,
        /// The new leader.
        leader: Master,
    },
    /// The id is not a voter, or is this master.
    #[error("master {0} is not another voter of this cluster")]
    BadTarget(NodeId),
    /// The old leader may remain, or the election is still running.
    #[error("leadership did not move within {} ms", .0.as_millis())]
    TimedOut(Duration),
    /// This master is shutting down.
    #[error("this master is shutting down")]
    Stopped,
}

/// Formats how long a master has been silent.
pub(super) fn silence(silent: &Option<Duration>) -> String {
    match silent {
        Some(silent) => format!("has not responded for {} s", silent.as_secs()),
        None => "has not responded to this leader yet: is it started, and does its disk work?".into(),
    }
}

/// Formats a master's lag.
pub(super) fn entries(lag: &Option<u64>) -> String {
    lag.map_or_else(|| "an unknown number of".into(), |lag| lag.to_string())
}

impl Handle {
    /// Transfers leadership to `to`, or to the voter with the least lag, and waits for the new leader. Writes are
    /// refused meanwhile, for about one election round trip, so an ineligible target is rejected first.
    pub async fn transfer_leader(&self, to: Option<NodeId>) -> Result<Master, TransferError> {
        let mut watch = self.leadership();
        let before = watch.borrow_and_update().clone();
        if !before.is_leader {
            return Err(TransferError::NotLeader {
                leader: before.leader,
            });
        }
        let me = self.identity().node_id;
        // A newly elected leader has no responses from the other masters yet, and they may not have reached each other,
        // so wait briefly for an eligible target.
        let settled = |_: &[Member]| {
            !matches!(
                self.choose_target(to),
                Err(TransferError::Unreachable { silent: None, .. }
                    | TransferError::Behind { .. }
                    | TransferError::NoCandidate)
            )
        };
        self.settle(SETTLE, settled).await;
        let target = self.choose_target(to)?;
        let pause = async {
            let paused = self.inner.proposing.write().await;
            self.await_catch_up(target).await;
            paused
        };
        let paused = tokio::time::timeout(CATCH_UP_TIMEOUT, pause).await;
        let now = watch.borrow().clone();
        if !now.is_leader {
            return Err(TransferError::NotLeader { leader: now.leader });
        }
        judge_target(Some(target), &self.cluster().members, me)?;
        // Pausing can also time out because proposals wait for the local disk. That must not prevent the transfer, so
        // fail only if the target is behind.
        if paused.is_err() && self.is_behind(target) {
            return Err(TransferError::TimedOut(CATCH_UP_TIMEOUT));
        }
        tracing::info!(to = target, "transferring leadership");
        *self.inner.shared.transfer.lock() = Some((now.term, Instant::now()));
        self.inner
            .raft
            .trigger()
            .transfer_leader(target)
            .await
            .map_err(|_| TransferError::Stopped)?;
        drop(paused);
        // The followers' election timers are the fallback: the leader sends no heartbeats from here on.
        let limit = self.inner.election_timeout * 4 + ELECTION_SYNCS;
        let moved = watch.wait_for(|now| {
            now.term > before.term && now.leader.as_ref().is_some_and(|leader| leader.id != me)
        });
        match tokio::time::timeout(limit, moved).await {
            Ok(Ok(now)) => match now.leader.clone() {
                Some(leader) => arrived(to, leader),
                None => Err(TransferError::TimedOut(limit)),
            },
            Ok(Err(_)) => Err(TransferError::Stopped),
            Err(_) => Err(TransferError::TimedOut(limit)),
        }
    }

    /// Chooses or validates the target. Only a voter that reaches a majority can win, and one that is shutting down is
    /// the last choice.
    fn choose_target(&self, to: Option<NodeId>) -> Result<NodeId, TransferError> {
        let (me, mut members) = (self.identity().node_id, self.cluster().members);
        judge_target(to, &members, me)?;
        let voters = Vec::from_iter(self.stored_membership().voter_ids());
        members.retain(|member| self.health().can_take_over(member.id, &voters));
        let any = judge_target(to, &members, me).map_err(|_| TransferError::NoCandidate);
        let stopping = self.health().stopping(me);
        members.retain(|member| !stopping.contains(&member.id));
        judge_target(to, &members, me).or(any)
    }

    fn is_behind(&self, id: NodeId) -> bool {
        self.cluster()
            .members
            .iter()
            .any(|member| member.id == id && member.lag > Some(0))
    }

    async fn await_catch_up(&self, id: NodeId) {
        let mut metrics = self.inner.raft.metrics();
        while self.is_behind(id) && metrics.changed().await.is_ok() {}
    }
}

/// Chooses or validates the transfer's target.
fn judge_target(to: Option<NodeId>, members: &[Member], me: NodeId) -> Result<NodeId, TransferError> {
    let voters = || members.iter().filter(|member| member.is_voter && member.id != me);
    let fit = |member: &Member| {
        let (id, silent, lag) = (member.id, member.silent, member.lag);
        if silent.is_none_or(|silent| silent >= TRANSFER_MAX_SILENCE) {
            return Err(TransferError::Unreachable { id, silent });
        }
        if lag.is_none_or(|lag| lag > MAX_READY_LAG) {
            return Err(TransferError::Behind { id, lag });
        }
        Ok(id)
    };
    match to {
        Some(id) => voters()
            .find(|member| member.id == id)
            .ok_or(TransferError::BadTarget(id))
            .and_then(fit),
        None => voters()
            .filter(|member| fit(member).is_ok())
            .min_by_key(|member| (member.lag, member.id))
            .map(|member| member.id)
            .ok_or(TransferError::NoCandidate),
    }
}

/// Checks that the requested master was elected.
fn arrived(wanted: Option<NodeId>, leader: Master) -> Result<Master, TransferError> {
    match wanted {
        Some(wanted) if wanted != leader.id => Err(TransferError::Elsewhere { wanted, leader }),
        _ => Ok(leader),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: NodeId, silent_ms: Option<u64>, lag: u64) -> Member {
        Member {
            id,
            rpc_address: format!("h{id}:1"),
            http_address: format!("h{id}:2"),
            disk_id: format!("d{id}"),
            is_voter: true,
            lag: Some(lag),
            silent: silent_ms.map(Duration::from_millis),
        }
    }

    #[test]
    fn transfer_requires_an_eligible_target() {
        let members = [
            member(1, None, 0),
            member(2, Some(10), 7),
            member(3, Some(9_000), 0),
            member(4, Some(10), MAX_READY_LAG + 1),
            member(5, None, 0),
            Member {
                is_voter: false,
                ..member(6, Some(0), 0)
            },
        ];
        let to = |to| judge_target(to, &members, 1);
        assert_eq!(to(Some(2)), Ok(2));
        assert_eq!(to(None), Ok(2), "the only one that is fit");
        for bad in [1, 6, 9] {
            assert_eq!(to(Some(bad)), Err(TransferError::BadTarget(bad)));
        }
        for (id, says) in [
            (3, "master 3 has not responded for 9 s"),
            (4, "master 4 is 1001 log entries behind"),
            (5, "is it started"),
        ] {
            let why = to(Some(id)).unwrap_err();
            assert!(why.to_string().contains(says), "{why}");
            std::assert_matches!(
                (id, why),
                (4, TransferError::Behind { .. }) | (3 | 5, TransferError::Unreachable { .. })
            );
        }
        assert_eq!(
            judge_target(None, &members[2..], 1),
            Err(TransferError::NoCandidate)
        );
    }

    #[test]
    fn transfer_fails_if_another_master_is_elected() {
        let leader = Master {
            id: 3,
            rpc_address: String::new(),
            http_address: String::new(),
        };
        assert_eq!(arrived(None, leader.clone()), Ok(leader.clone()));
        assert_eq!(arrived(Some(3), leader.clone()), Ok(leader.clone()));
        let why = arrived(Some(2), leader.clone()).unwrap_err();
        assert_eq!(why, TransferError::Elsewhere { wanted: 2, leader });
        assert!(
            why.to_string().contains("master 3 was elected, not master 2"),
            "{why}"
        );
    }
}
