//! Publishes leadership changes.

use mooncake_runtime::task;
use std::sync::{Arc, atomic::Ordering};
use std::time::{Duration, Instant};

use mooncake_raft_store::{NodeId, StoredMembership, TypeConfig};
use mooncake_state::MIN_CLUSTER_VERSION;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::{Instant as _, RaftMetrics, ServerState};
use tokio::sync::watch;

use super::{Master, MasterRaft, StateReader, shared::Shared};

/// This master's view of the leadership.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    /// The newest term this master knows of.
    pub term: u64,
    /// The leader of that term, if it is known. Known does not mean alive.
    pub leader: Option<Master>,
    /// Whether this master was elected in `term`. That alone proves nothing: a deposed leader that is partitioned
    /// believes it too.
    pub is_leader: bool,
    /// This master leads and has applied the first entry of its own term, so its state holds all that was acknowledged
    /// before. That state is at [`MIN_CLUSTER_VERSION`] or later. Only then may the leader's work begin.
    pub is_serving: bool,
}

/// A master's addresses in the membership.
pub(crate) fn master(membership: &StoredMembership, id: NodeId) -> Option<Master> {
    membership.get_node(&id).map(|node| Master {
        id,
        rpc_address: node.rpc_address.clone(),
        http_address: node.http_address.clone(),
    })
}

fn of(metrics: &RaftMetrics<TypeConfig>, cluster_version: u32) -> Leadership {
    let is_leader = metrics.state == ServerState::Leader;
    let own_term_applied = metrics
        .last_applied
        .as_ref()
        .is_some_and(|id| id.committed_leader_id().term == metrics.current_term);
    Leadership {
        term: metrics.current_term,
        leader: metrics
            .current_leader
            .and_then(|id| master(&metrics.membership_config, id)),
        is_leader,
        is_serving: is_leader && own_term_applied && cluster_version >= MIN_CLUSTER_VERSION,
    }
}

/// The outputs of the watcher task.
pub(crate) struct Watches {
    pub(crate) leadership: watch::Receiver<Leadership>,
    /// Set to the reason if openraft stops by itself. The process must then exit.
    pub(crate) stopped: watch::Receiver<Option<Arc<str>>>,
}

/// Spawns a task that derives [`Leadership`] from openraft's metrics until Raft stops.
pub(crate) fn spawn(raft: &MasterRaft, reader: StateReader, shared: Arc<Shared>) -> Watches {
    let mut metrics = raft.metrics();
    let mut addresses = shared.addresses.subscribe();
    let mut newest_leader = shared.newest_leader.subscribe();
    let (leadership_tx, leadership) = watch::channel(Leadership::default());
    let (stopped_tx, stopped) = watch::channel(None);
    task::spawn(async move {
        let mut elected: Option<(u64, Instant)> = None;
        let mut served_term = None;
        loop {
            let (mut now, running, acked, membership) = {
                let metrics = metrics.borrow_watched();
                let acked = metrics.last_quorum_acked.map(|at| at.elapsed());
                let membership = Arc::clone(&metrics.membership_config);
                (
                    of(&metrics, shared.cluster_version.load(Ordering::Acquire)),
                    metrics.running_state.clone(),
                    acked,
                    membership,
                )
            };
            let (term, id) = *newest_leader.borrow_and_update();
            if term > now.term || (term == now.term && now.leader.is_none()) {
                now = Leadership {
                    term,
                    leader: master(&membership, id),
                    ..Leadership::default()
                };
            }
            if let Some(leader) = &mut now.leader
                && let Some(node) = addresses.borrow().get(&leader.id)
            {
                leader.rpc_address.clone_from(&node.rpc_address);
                leader.http_address.clone_from(&node.http_address);
            }
            // On a leader, quorum confirmation counts as leader contact, even after it steps down.
            if let Some(at) = acked.and_then(|ago| Instant::now().checked_sub(ago)) {
                shared.heard_leader(at);
                shared.saw_quorum(at.elapsed());
            }
            if let Err(fatal) = running {
                let text: Arc<str> = fatal.to_string().into();
                stopped_tx.send_replace(Some(text));
                return;
            }
            // Start the cluster clock before `is_serving` is published, so that even the term's first command uses it.
            if now.is_serving && served_term != Some(now.term) {
                served_term = Some(now.term);
                let log_ms = reader.read().machine.state().time_ms();
                shared
                    .clock
                    .lead(now.term, membership.membership().get_joint_config(), log_ms);
            }
            leadership_tx.send_if_modified(|last| {
                if *last == now {
                    return false;
                }
                log_change(last, &now, &mut elected);
                if now.is_leader && !last.is_leader {
                    shared.heard_leader(Instant::now());
                    shared.saw_quorum(Duration::ZERO);
                }
                *last = now;
                true
            });
            let gone = tokio::select! {
                changed = metrics.changed() => changed.is_err(),
                _ = addresses.changed() => false,
                _ = newest_leader.changed() => false,
            };
            if gone {
                stopped_tx.send_if_modified(|stopped| {
                    stopped.get_or_insert_with(|| "the Raft task has exited".into());
                    true
                });
                return;
            }
        }
    });
    Watches { leadership, stopped }
}

fn log_change(last: &Leadership, now: &Leadership, elected: &mut Option<(u64, Instant)>) {
    let leader = now.leader.as_ref().map(|master| master.id);
    if now.is_leader && !last.is_leader {
        *elected = Some((now.term, Instant::now()));
        tracing::info!(term = now.term, "this master was elected leader");
    }
    if now.is_serving && !last.is_serving {
        let since = elected
            .filter(|(term, _)| *term == now.term)
            .map(|(_, at)| at.elapsed().as_millis() as u64);
        tracing::info!(
            term = now.term,
            after_ms = since,
            "serving as leader: all previously acknowledged writes are applied"
        );
    }
    if last.is_leader && !now.is_leader {
        tracing::info!(term = now.term, leader, "this master is no longer the leader");
    }
    let known = |l: &Leadership| l.leader.as_ref().map(|master| master.id);
    if !now.is_leader && known(last) != known(now) {
        match &now.leader {
            Some(master) => tracing::info!(
                term = now.term,
                leader = master.id,
                rpc = master.rpc_address,
                "following"
            ),
            None => tracing::info!(term = now.term, "no leader is known"),
        }
    }
}
