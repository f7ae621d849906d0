//! The first start of a cluster.
//!
//! Guaranteed: masters form a cluster only if started with `--bootstrap` on empty disks, and only when all of
//! `--initial-cluster` respond, list the same members and are empty. The lowest id initialises it; the others wait. A
//! disk that already belongs to a cluster is left unchanged. A master with a new disk is refused if the others' cluster
//! exists: it would be a wiped master under its old id. A master waiting to be added or to bootstrap is also refused
//! once a leader addresses it by its former disk id.
//!
//! Not guaranteed: detecting that a *single* master, or *all* masters together, were wiped: no master is left that
//! could report it.

use std::collections::BTreeMap;
use std::time::Duration;

use mooncake_proto::pb::raft as pb;
use mooncake_raft_store::{Node, NodeId, StoredMembership};
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{InitializeError, RaftError};

use super::MasterRaft;
use super::peers::{Lane, Peers, describe};
use super::shared::{Shared, TakenFor};
use crate::address::MemberAddress;

/// The probe interval while masters are missing.
const RETRY: Duration = Duration::from_millis(250);
/// The remedy for an interrupted bootstrap.
pub(crate) const REMAKE: &str = "If this cluster never had a leader (every master says that its data directory is \
     empty, or has a vote but no log), stop them all, delete their data directories and start them again with \
     --bootstrap";
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// The interval between log messages about missing masters.
const REPORT_EVERY: Duration = Duration::from_secs(10);

/// Why this master cannot join its configured cluster. Retrying does not help.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BootstrapError {
    /// The existing cluster has this master's id with a different disk id.
    #[error(
        "master {by} (disk {by_disk}) says that this cluster exists and that master {id} has disk {known}, but this \
         data directory holds the new disk {found}. A wiped master must come back as a new id: remove master {id} \
         from the cluster, and start this one with a new --node-id and an empty --data-dir, or put its old data \
         directory back. (If master {by} is left over from before a restore or a recovery, stop that one instead and \
         delete its data directory)"
    )]
    Wiped {
        /// This master's id.
        id: NodeId,
        /// The disk id in the membership.
        known: String,
        /// The local disk id.
        found: String,
        /// The id of the master that reported the mismatch.
        by: NodeId,
        /// The disk id of the reporting master.
        by_disk: String,
    },
    /// The other masters belong to a cluster that has no member with this master's id.
    #[error(
        "master {by} belongs to a cluster that does not have master {id}: --bootstrap makes new clusters only. Start \
         this master without --bootstrap and add it to that cluster"
    )]
    NotAMember {
        /// This master's id.
        id: NodeId,
        /// The id of the master that reported its cluster's membership.
        by: NodeId,
    },
    /// A master with an unexpected id responded at an `--initial-cluster` address.
    #[error(
        "--initial-cluster says that master {wanted} is at {address}, but master {found} responds there: correct the addresses"
    )]
    WrongMaster {
        /// The configured id.
        wanted: NodeId,
        /// The responder's id.
        found: NodeId,
        /// The probed address.
        address: String,
    },
    /// Raft failed to initialise.
    #[error("initialising the cluster failed: {0}")]
    Raft(String),
    /// Consensus stopped.
    #[error("this master is shutting down")]
    Stopped,
}

/// The result of one round of probes.
#[derive(Debug, PartialEq, Eq)]
enum Judgement {
    /// Not all masters are ready, so probe again. Holds the reason, for logging.
    Wait(String),
    /// All these members responded and have empty disks.
    Ready(BTreeMap<NodeId, Node>),
}

/// Whether a master that started with an empty disk has received a membership.
pub(super) fn knows_a_cluster(membership: &StoredMembership) -> bool {
    membership.nodes().next().is_some()
}

/// Probes the other masters and bootstraps the cluster. Returns once this master has a membership.
pub(crate) async fn run(
    raft: &MasterRaft,
    peers: &Peers,
    shared: &Shared,
    members: &BTreeMap<NodeId, MemberAddress>,
) -> Result<(), BootstrapError> {
    let id = shared.identity.node_id;
    let lowest = members.keys().next().copied();
    let mut metrics = raft.metrics();
    let mut taken_for = shared.taken_for.subscribe();
    let mut reported: Option<tokio::time::Instant> = None;
    loop {
        if knows_a_cluster(&metrics.borrow_watched().membership_config) {
            shared.bootstrapping.send_replace(false);
            tracing::info!("this master is a member of the cluster now");
            return Ok(());
        }
        // If no `--initial-cluster` master is still a member, only a leader's call can reveal a wiped disk.
        wiped(shared, &mut taken_for)?;
        let others = members.iter().filter(|(other, _)| **other != id);
        let probes =
            futures_util::future::join_all(others.map(|(other, address)| async move {
                (*other, address, probe(peers, *other, address).await)
            }))
            .await;
        match judge(&shared.identity, members, &shared.initial_cluster, &probes)? {
            Judgement::Ready(nodes) if lowest == Some(id) => {
                tracing::info!(
                    members = nodes.len(),
                    "all masters responded and are empty: initialising the cluster"
                );
                match raft.initialize(nodes).await {
                    // `NotAllowed`: a leader's vote or log arrived meanwhile, which the loop will notice.
                    Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {}
                    Err(RaftError::APIError(error)) => return Err(BootstrapError::Raft(error.to_string())),
                    Err(RaftError::Fatal(_)) => return Err(BootstrapError::Stopped),
                }
            }
            Judgement::Ready(_) => {}
            Judgement::Wait(what) => {
                if reported.is_none_or(|at| at.elapsed() > REPORT_EVERY) {
                    tracing::info!("waiting for the other masters of --initial-cluster: {what}");
                    reported = Some(tokio::time::Instant::now());
                }
            }
        }
        // Wakes when the membership arrives, or after `RETRY`.
        if let Ok(Err(_)) = tokio::time::timeout(RETRY, metrics.changed()).await {
            return Err(BootstrapError::Stopped);
        }
    }
}

/// Waits until this master, whose disk is empty, has been added to a cluster.
pub(crate) async fn wait_to_be_added(raft: &MasterRaft, shared: &Shared) -> Result<(), BootstrapError> {
    let mut metrics = raft.metrics();
    let mut taken_for = shared.taken_for.subscribe();
    loop {
        if knows_a_cluster(&metrics.borrow_watched().membership_config) {
            return Ok(());
        }
        wiped(shared, &mut taken_for)?;
        tokio::select! {
            changed = metrics.changed() => changed.map_err(|_| BootstrapError::Stopped)?,
            _ = taken_for.changed() => {}
        }
    }
}

/// Fails if a leader addressed this master by another disk id.
fn wiped(
    shared: &Shared,
    taken_for: &mut tokio::sync::watch::Receiver<Option<TakenFor>>,
) -> Result<(), BootstrapError> {
    match taken_for.borrow_and_update().clone() {
        None => Ok(()),
        Some(taken_for) => Err(BootstrapError::Wiped {
            id: shared.identity.node_id,
            known: taken_for.disk_id,
            found: shared.identity.disk_id.clone(),
            by: taken_for.by,
            by_disk: taken_for.by_disk,
        }),
    }
}

type Probe<'a> = (NodeId, &'a MemberAddress, Result<pb::ProbeResponse, String>);

async fn probe(peers: &Peers, id: NodeId, address: &MemberAddress) -> Result<pb::ProbeResponse, String> {
    let mut client = peers.client(id, &address.rpc, Lane::Control);
    match tokio::time::timeout(PROBE_TIMEOUT, client.probe(pb::ProbeRequest::default())).await {
        Ok(Ok(response)) => {
            peers.succeeded(id, Lane::Control);
            Ok(response.into_inner())
        }
        Ok(Err(status)) => {
            let (text, refused) = describe(&status);
            if refused {
                peers.failed(id, &address.rpc, Lane::Control, true, &text);
            }
            Err(text)
        }
        Err(_) => Err(format!("no response within {} s", PROBE_TIMEOUT.as_secs())),
    }
}

fn judge(
    me: &super::Identity,
    members: &BTreeMap<NodeId, MemberAddress>,
    own_list: &[pb::Node],
    probes: &[Probe<'_>],
) -> Result<Judgement, BootstrapError> {
    // Check for a wiped disk first, because `--initial-cluster` is often out of date by the time a disk is lost.
    for answer in probes.iter().filter_map(|(_, _, answer)| answer.as_ref().ok()) {
        if let Some(known) = member(answer, me.node_id).filter(|known| known.disk_id != me.disk_id) {
            return Err(BootstrapError::Wiped {
                id: me.node_id,
                known: known.disk_id.clone(),
                found: me.disk_id.clone(),
                by: answer.node_id,
                by_disk: answer.disk_id.clone(),
            });
        }
    }
    let mut nodes = BTreeMap::new();
    if let Some(own) = members.get(&me.node_id) {
        nodes.insert(me.node_id, node(own, &me.disk_id));
    }
    let mut waiting = Vec::new();
    for (id, address, answer) in probes {
        let answer = match answer {
            Ok(answer) => answer,
            Err(error) => {
                waiting.push(format!("master {id} at {} ({error})", address.rpc));
                continue;
            }
        };
        if answer.node_id != *id {
            return Err(BootstrapError::WrongMaster {
                wanted: *id,
                found: answer.node_id,
                address: address.rpc.clone(),
            });
        }
        if answer.initialised {
            if member(answer, me.node_id).is_none() {
                return Err(BootstrapError::NotAMember {
                    id: me.node_id,
                    by: *id,
                });
            }
            waiting.push(format!(
                "master {id} already belongs to the cluster, whose leader has yet to send this master the log"
            ));
            continue;
        }
        if !answer.bootstrapping {
            waiting.push(format!(
                "master {id} runs, but without --bootstrap, or its data directory has a vote and no log, because an \
                 earlier bootstrap was interrupted. {REMAKE}"
            ));
            continue;
        }
        if answer.initial_cluster != own_list {
            waiting.push(format!(
                "master {id} was started with another --initial-cluster: give every master the same list"
            ));
            continue;
        }
        nodes.insert(*id, node(address, &answer.disk_id));
    }
    Ok(match waiting.is_empty() {
        true => Judgement::Ready(nodes),
        false => Judgement::Wait(waiting.join("; ")),
    })
}

/// The entry for master `id` in the membership that the probed master reported.
fn member(answer: &pb::ProbeResponse, id: NodeId) -> Option<&pb::Node> {
    let membership = answer.membership.as_ref().filter(|_| answer.initialised)?;
    membership.nodes.iter().find(|node| node.id == id)
}

fn node(address: &MemberAddress, disk_id: &str) -> Node {
    Node {
        rpc_address: address.rpc.clone(),
        http_address: address.http.clone(),
        disk_id: disk_id.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members() -> BTreeMap<NodeId, MemberAddress> {
        (1..=3)
            .map(|n| {
                (
                    n,
                    MemberAddress {
                        rpc: format!("h{n}:1"),
                        http: format!("h{n}:2"),
                    },
                )
            })
            .collect()
    }

    fn me() -> crate::consensus::Identity {
        crate::consensus::Identity {
            cluster_id: "c".into(),
            node_id: 1,
            disk_id: "d1".into(),
        }
    }

    fn pristine(id: NodeId) -> pb::ProbeResponse {
        pb::ProbeResponse {
            node_id: id,
            disk_id: format!("d{id}"),
            bootstrapping: true,
            ..Default::default()
        }
    }

    fn initialised(id: NodeId, disks: &[(NodeId, &str)]) -> pb::ProbeResponse {
        let nodes = disks.iter().map(|(id, disk)| pb::Node {
            id: *id,
            disk_id: (*disk).into(),
            ..Default::default()
        });
        pb::ProbeResponse {
            node_id: id,
            initialised: true,
            membership: Some(pb::Membership {
                configs: vec![],
                nodes: nodes.collect(),
            }),
            ..Default::default()
        }
    }

    fn judged(answers: [Result<pb::ProbeResponse, String>; 2]) -> Result<Judgement, BootstrapError> {
        let members = members();
        let probes: Vec<Probe<'_>> = [2, 3]
            .into_iter()
            .zip(answers)
            .map(|(id, answer)| (id, &members[&id], answer))
            .collect();
        judge(&me(), &members, &[], &probes)
    }

    #[test]
    fn bootstrap_requires_all_masters_present_and_empty() {
        let Ok(Judgement::Ready(nodes)) = judged([Ok(pristine(2)), Ok(pristine(3))]) else {
            panic!()
        };
        assert_eq!(
            nodes
                .values()
                .map(|node| node.disk_id.as_str())
                .collect::<Vec<_>>(),
            ["d1", "d2", "d3"]
        );

        let wait = |answers| match judged(answers) {
            Ok(Judgement::Wait(what)) => what,
            other => panic!("{other:?}"),
        };
        assert!(wait([Ok(pristine(2)), Err("connection refused".into())]).contains("master 3"));
        let without_flag = pb::ProbeResponse {
            bootstrapping: false,
            ..pristine(2)
        };
        let why = wait([Ok(without_flag), Ok(pristine(3))]);
        assert!(why.contains("without --bootstrap"), "{why}");
        assert!(
            why.contains("a vote and no log") && why.contains("delete their data directories"),
            "{why}"
        );
        let other_list = pb::ProbeResponse {
            initial_cluster: vec![pb::Node::default()],
            ..pristine(2)
        };
        assert!(wait([Ok(other_list), Ok(pristine(3))]).contains("another --initial-cluster"));
        let known = initialised(3, &[(1, "d1"), (2, "d2"), (3, "d3")]);
        assert!(wait([Ok(pristine(2)), Ok(known)]).contains("the log"));
    }

    #[test]
    fn wiped_disk_is_reported_after_another_master_was_replaced() {
        let disks = [(1, "old"), (3, "d3"), (4, "d4")];
        for (answers, teller) in [
            ([Ok(initialised(4, &disks)), Err("down".into())], 4),
            ([Ok(pristine(4)), Ok(initialised(3, &disks))], 3),
        ] {
            let refused = judged(answers);
            std::assert_matches!(refused, Err(BootstrapError::Wiped { by, .. }) if by == teller);
        }
    }

    #[test]
    fn wiped_disk_is_refused_even_if_another_master_does_not_respond() {
        let known = initialised(3, &[(1, "old"), (2, "d2"), (3, "d3")]);
        let refused = judged([Err("down".into()), Ok(known)]).unwrap_err();
        std::assert_matches!(refused, BootstrapError::Wiped { .. });
        assert!(refused.to_string().contains("must come back as a new id"));

        let foreign = initialised(2, &[(2, "d2"), (3, "d3")]);
        assert_eq!(
            judged([Ok(foreign), Ok(pristine(3))]),
            Err(BootstrapError::NotAMember { id: 1, by: 2 })
        );
        std::assert_matches!(
            judged([Ok(pristine(3)), Ok(pristine(3))]),
            Err(BootstrapError::WrongMaster {
                wanted: 2,
                found: 3,
                ..
            })
        );
    }
}
