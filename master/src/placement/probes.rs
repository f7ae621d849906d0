//! Finds out which nodes accept no connections, by asking other nodes to connect to them.
//!
//! Each session is probed once. A node that fails is probed again with a back-off, and one that has passed only when a
//! task reports it as unreachable.

use super::{backoff_ms, networks::proximity};
use crate::{context::MasterContext, scheduler::Inbound};
use futures_util::{StreamExt, stream::FuturesUnordered};
use mooncake_proto::{failure::Code, ids::NodeId, mesh::hash_id};
use mooncake_state::State;
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::{sleep, timeout};

/// The number of witnesses: nodes that are asked to connect in one probe. Half are the nearest nodes, and the others
/// differ from probe to probe.
const MAX_WITNESSES: usize = 8;
/// The maximum number of nodes among which the witnesses are chosen.
const MAX_COMPARED: usize = 128;
const MAX_CONCURRENT_PROBES: usize = 64;
/// How long the nearest witness tries alone. All witnesses then try for `ALL_WITNESSES` before the node counts as
/// [`Inbound::Silent`].
const FIRST_WITNESS: Duration = Duration::from_millis(250);
const ALL_WITNESSES: Duration = Duration::from_millis(750);
const FIRST_RETRY_MS: u64 = 1_000;
const MAX_RETRY_MS: u64 = 30_000;
/// The minimum pause between two scans of the sessions.
const MIN_PAUSE: Duration = Duration::from_millis(10);

/// The latest probe of a node.
struct Probe {
    /// The [`crate::scheduler::Session::opened_ms`] of the session that was probed.
    session_ms: u64,
    /// The earliest time of the next probe, or `u64::MAX` while this one runs.
    next_ms: u64,
    is_open: bool,
    /// The number of consecutive probes that failed, or in which no witness could try.
    failures: u32,
}

/// Runs for one term of leadership.
pub(crate) async fn run(ctx: &MasterContext) {
    let (mut probes, mut running) = (BTreeMap::<NodeId, Probe>::new(), FuturesUnordered::new());
    loop {
        let (state, now_ms) = (ctx.consensus.state().state, ctx.now_ms());
        let (due, dialers) = {
            let facts = ctx.sessions.facts();
            let sessions = &facts.observed.sessions;
            probes.retain(|id, probe| {
                sessions
                    .get(id)
                    .is_some_and(|session| session.opened_ms == probe.session_ms)
            });
            let routes = sessions.values().flat_map(|session| session.routes.values());
            let reported = BTreeSet::from_iter(routes.flat_map(|route| &route.unreachable));
            let is_due = |id| {
                probes
                    .get(id)
                    .is_none_or(|probe| probe.next_ms <= now_ms && (!probe.is_open || reported.contains(id)))
            };
            let connected = sessions.iter().filter(|(id, _)| facts.is_connected(id));
            let due = connected
                .clone()
                .filter(|(id, _)| is_due(*id))
                .take(MAX_CONCURRENT_PROBES - running.len());
            let due = Vec::from_iter(due.map(|(id, session)| (id.clone(), session.opened_ms)));
            let dialers = connected.take_while(|_| !due.is_empty());
            let dialers = Vec::from_iter(dialers.map(|(id, _)| id.clone()));
            (due, dialers)
        };
        for (node, session_ms) in due {
            let failures = probes.get(&node).map(|probe| probe.failures);
            let witnesses = witnesses(&state, &node, &dialers, failures.unwrap_or(0));
            if witnesses.is_empty() {
                continue;
            }
            let (next_ms, is_open, is_first) = (u64::MAX, false, failures.is_none());
            probes.insert(
                node.clone(),
                Probe {
                    session_ms,
                    next_ms,
                    is_open,
                    failures: failures.unwrap_or(0),
                },
            );
            let state = state.clone();
            running.push(async move {
                let is_open = probe(ctx, &state, (&node, session_ms), &witnesses, is_first).await;
                (node, session_ms, is_open)
            });
        }
        drop(state);
        let wake = async {
            sleep(MIN_PAUSE).await;
            let _ = timeout(
                Duration::from_millis(FIRST_RETRY_MS),
                ctx.sessions.reprobe.notified(),
            )
            .await;
        };
        let mut wake = std::pin::pin!(wake);
        loop {
            let (node, session_ms, is_open) = tokio::select! {
                Some(result) = running.next() => result,
                () = &mut wake => break,
            };
            if running.len() + 1 == MAX_CONCURRENT_PROBES {
                ctx.sessions.reprobe.notify_one();
            }
            if let Some(probe) = probes
                .get_mut(&node)
                .filter(|probe| probe.session_ms == session_ms)
            {
                probe.failures = if is_open { 0 } else { probe.failures + 1 };
                let pause_ms = if is_open {
                    MAX_RETRY_MS
                } else {
                    backoff_ms(probe.failures, FIRST_RETRY_MS, MAX_RETRY_MS)
                };
                (probe.is_open, probe.next_ms) = (is_open, ctx.now_ms() + pause_ms);
            }
        }
    }
}

/// Returns the nodes that are asked to connect to `node`, nearest first. `dialers` must be sorted.
fn witnesses(state: &State, node: &NodeId, dialers: &[NodeId], round: u32) -> Vec<NodeId> {
    // Compare only nodes with similar ids, which are the likeliest to share a network. Comparing all nodes would take
    // quadratic time after a failover.
    let at = dialers.partition_point(|other| other < node);
    let similar = dialers
        .iter()
        .skip(at.saturating_sub(MAX_COMPARED / 2))
        .take(MAX_COMPARED);
    let (mut others, own) = (
        Vec::from_iter(similar.filter(|other| *other != node)),
        hash_id(&node.0),
    );
    // The hash spreads the work over nodes that are equally near.
    others.sort_by_cached_key(|other| (Reverse(proximity(state, node, other)), hash_id(&other.0) ^ own));
    if let Some(rest @ [_, ..]) = others.get_mut(MAX_WITNESSES / 2..) {
        rest.rotate_left(round as usize * (MAX_WITNESSES / 2) % rest.len());
    }
    others.into_iter().take(MAX_WITNESSES).cloned().collect()
}

/// Probes the node, and records the result in its session. Returns whether a witness connected.
async fn probe(
    ctx: &MasterContext,
    state: &State,
    (node, session_ms): (&NodeId, u64),
    witnesses: &[NodeId],
    is_first: bool,
) -> bool {
    let record = |inbound| {
        let mut facts = ctx.sessions.facts_mut();
        let session = facts
            .observed
            .sessions
            .get_mut(node)
            .filter(|session| session.opened_ms == session_ms);
        let before = session.map_or(inbound, |session| {
            std::mem::replace(&mut session.summary.inbound, inbound)
        });
        if before != inbound {
            ctx.sessions.replan.notify_one();
            match (before, inbound) {
                (_, Inbound::Closed) => {
                    tracing::warn!(%node, "the node accepts no connections from other nodes")
                }
                (Inbound::Closed, _) => tracing::info!(%node, "the node accepts connections again"),
                _ => {}
            }
        }
    };
    let attempts = witnesses.iter().enumerate().map(|(at, witness)| async move {
        if at > 0 {
            sleep(FIRST_WITNESS).await;
        }
        ctx.sessions.dial(state, witness, node).await
    });
    let verdict = async {
        let (mut attempts, mut verdict) = (FuturesUnordered::from_iter(attempts), None);
        while let Some(result) = attempts.next().await {
            match result {
                Ok(()) => return Some(Inbound::Open),
                // A refused handshake still proves that the node accepts connections.
                Err(error) if error.is(Code::PeerRefused) => return Some(Inbound::Open),
                Err(error) if error.is(Code::PeerUnreachable) => verdict = Some(Inbound::Closed),
                // The witness did not attempt the connection, so this says nothing about the node.
                Err(_) => {}
            }
        }
        verdict
    };
    let mut verdict = std::pin::pin!(verdict);
    if is_first {
        record(Inbound::Probing);
    }
    let verdict = match timeout(FIRST_WITNESS + ALL_WITNESSES, &mut verdict).await {
        Ok(verdict) => verdict,
        Err(_) => {
            if is_first {
                record(Inbound::Silent);
            }
            verdict.await
        }
    };
    if let Some(inbound) = verdict.or(is_first.then_some(Inbound::Open)) {
        record(inbound);
    }
    verdict == Some(Inbound::Open)
}
