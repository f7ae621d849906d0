//! Checks the connections between followers. Raft uses them only in an election, which is too late to find that one is
//! down.

use super::exchange;
use crate::consensus::{Handle, peers::Lane};
use futures_util::future::join_all;
use mooncake_raft_store::NodeId;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

const INTERVAL: Duration = Duration::from_secs(1);
/// A follower reports a link that has failed for this long.
pub(super) const DOWN_AFTER: Duration = Duration::from_secs(2);

/// While this master follows, checks that it reaches the other followers. Never returns.
pub(crate) async fn run(handle: Handle) {
    let (handle, me) = (&handle, handle.identity().node_id);
    loop {
        let (view, membership) = (handle.leadership().borrow().clone(), handle.stored_membership());
        let (leader, started) = (view.leader.map(|leader| leader.id), Instant::now());
        let followers = membership
            .nodes()
            .filter(|(id, _)| !view.is_leader && **id != me && Some(**id) != leader);
        let checks = followers.map(|(&id, node)| async move {
            let response = timeout(exchange::TIMEOUT, exchange::ask(handle, view.term, id, node)).await;
            let has_failed = !matches!(response, Ok(Some(_)));
            match has_failed {
                true => handle.inner.peers.late(id, Lane::Control),
                false => handle.inner.peers.succeeded(id, Lane::Control),
            }
            has_failed.then_some(id)
        });
        let failed = Vec::from_iter(join_all(checks).await.into_iter().flatten());
        {
            let failing = &mut handle.health().0.lock().failing_links;
            *failing = failed
                .iter()
                .map(|id| (*id, *failing.get(id).unwrap_or(&started)))
                .collect();
        }
        sleep(if failed.is_empty() {
            INTERVAL
        } else {
            exchange::INTERVAL
        })
        .await;
    }
}

/// Every subset of the masters. A cluster has at most nine members.
fn subsets(masters: &[NodeId]) -> impl Iterator<Item = Vec<NodeId>> {
    let subset = |mask: u32| {
        masters
            .iter()
            .enumerate()
            .filter(move |(at, _)| mask >> at & 1 == 1)
    };
    (0..1 << masters.len()).map(move |mask| subset(mask).map(|(_, id)| *id).collect())
}

/// The subsets of `masters` whose members all reach each other, given the links that are `down`.
pub(super) fn connected_sets(
    masters: &[NodeId],
    down: &[(NodeId, NodeId)],
) -> impl Iterator<Item = Vec<NodeId>> {
    subsets(masters).filter(|set| {
        !down
            .iter()
            .any(|(from, to)| set.contains(from) && set.contains(to))
    })
}

/// The number of `healthy` voters that may fail, in any combination, while `quorum` of the rest still all reach each
/// other.
///
/// It is not enough that one voter reaches a quorum, because another may have the longer log.
pub(super) fn tolerance(healthy: &[NodeId], quorum: usize, down: &[(NodeId, NodeId)]) -> u32 {
    let quorums = Vec::from_iter(connected_sets(healthy, down).filter(|set| set.len() == quorum));
    let is_fatal = |failed: &Vec<NodeId>| {
        quorums
            .iter()
            .all(|quorum| quorum.iter().any(|id| failed.contains(id)))
    };
    let fewest = subsets(healthy)
        .filter(is_fatal)
        .map(|failed| failed.len() as u32)
        .min();
    fewest.unwrap_or(0).saturating_sub(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_tolerance_counts_only_failures_that_leave_a_fully_connected_quorum() {
        for (healthy, quorum, down, expected) in [
            (1, 1, &[][..], 0),
            (1, 2, &[], 0),
            (3, 2, &[], 1),
            (3, 2, &[(2, 3)], 0),
            (3, 2, &[(2, 4)], 1),
            (5, 3, &[], 2),
            (5, 3, &[(4, 5)], 1),
            (4, 3, &[(3, 4)], 0),
            (5, 3, &[(2, 4), (2, 5), (3, 4), (3, 5)], 0),
        ] {
            assert_eq!(
                tolerance(&Vec::from_iter(1..=healthy), quorum, down),
                expected,
                "{healthy} {down:?}"
            );
        }
    }
}
