//! The leader asks every master for its health, and each follower asks the leader.

use super::{links, reach::Reach};
use crate::consensus::{
    Handle, Timers,
    peers::Lane,
    service::{Caller, Service},
    version, wire,
};
use mooncake_proto::pb::raft::{HealthReport, HealthRequest, health_client::HealthClient, health_server};
use mooncake_raft_store::{Node, NodeId};
use mooncake_runtime::task::spawn;
use openraft::async_runtime::watch::WatchReceiver as _;
use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};
use tokio::{task::JoinHandle, time::timeout};
use tonic::{Request, Response, Status};

pub(super) const INTERVAL: Duration = Duration::from_millis(250);
pub(super) const TIMEOUT: Duration = Duration::from_secs(1);
/// A response that takes longer than this indicates a distant or overloaded master.
const PROMPT: Duration = Duration::from_millis(Timers::DEFAULT.heartbeat_ms);

pub(crate) async fn run(handle: Handle) {
    let mut checks = BTreeMap::<NodeId, JoinHandle<()>>::new();
    loop {
        tokio::time::sleep(INTERVAL).await;
        checks.retain(|_, check| !check.is_finished());
        let view = handle.inner.leadership.borrow().clone();
        let membership = handle.stored_membership();
        for (&id, node) in membership
            .nodes()
            .filter(|(id, _)| **id != handle.identity().node_id)
        {
            if view.is_leader || view.leader.as_ref().is_some_and(|leader| leader.id == id) {
                checks.entry(id).or_insert_with(|| {
                    spawn(check(
                        handle.clone(),
                        view.term,
                        id,
                        node.clone(),
                        !view.is_leader,
                    ))
                });
            }
        }
    }
}

async fn check(handle: Handle, term: u64, id: NodeId, node: Node, is_leader: bool) {
    let started = Instant::now();
    let report = timeout(TIMEOUT, ask(&handle, term, id, &node))
        .await
        .ok()
        .flatten();
    let now = Instant::now();
    let state = &mut *handle.health().0.lock();
    // Record a slow leader, unless it never responded and has been replaced: then it was gone, not slow.
    if is_leader && now - started > PROMPT && (report.is_some() || state.in_term(term).is_some()) {
        state.slow = Some(now);
    }
    if let (Some(state), Some(response)) = (state.in_term(term), report) {
        let peer = state.peers.entry(id).or_default();
        peer.hold = version::hold_of(&response);
        peer.report = Some((response.get_ref().clone(), now));
        peer.is_stopping = response.get_ref().is_stopping;
        peer.unreachable
            .clone_from(&response.get_ref().unreachable_masters);
        peer.blocked.clone_from(&response.get_ref().blocked_masters);
        peer.commit_stall_ms = response.get_ref().commit_stall_ms;
        peer.awaits_http = response.get_ref().awaits_http;
        peer.reach = Reach::of(response.into_inner());
    }
}

pub(crate) async fn ask(
    handle: &Handle,
    term: u64,
    id: NodeId,
    node: &Node,
) -> Option<Response<HealthReport>> {
    let inner = &handle.inner;
    let lost = handle.health().with_peer(term, id, |peer| peer.lost);
    let request = HealthRequest {
        route: Some(inner.peers.route(id, node)),
        lost: lost.as_ref().map(wire::log_id_to_pb),
        term,
        is_bypassed: handle.health().is_bypassed(),
    };
    let channel = inner
        .peers
        .channel(id, &inner.shared.rpc_address(id, node), Lane::Control);
    HealthClient::new(channel).check(request).await.ok()
}

#[tonic::async_trait]
impl health_server::Health for Service {
    async fn check(&self, request: Request<HealthRequest>) -> Result<Response<HealthReport>, Status> {
        Service::check(self, &request, request.get_ref().route.as_ref(), Caller::Any)?;
        let (
            HealthRequest {
                lost,
                term,
                route,
                is_bypassed,
            },
            shared,
        ) = (request.into_inner(), &self.shared);
        // Read the log before the term: only a later leader can have legitimately removed the entry, and that leader's
        // term is recorded before the removal.
        if let Some(lost) = lost.as_ref().map(wire::log_id_from_pb)
            && shared.log_end.last() < Some(lost)
            && self
                .raft
                .metrics()
                .borrow_watched()
                .current_term
                .max(shared.newest_leader.borrow().0)
                <= term
        {
            let id = shared.identity.node_id;
            shared.dismissed.send_replace(Some(format!(
                "master {id} has lost log entry {}, which it had acknowledged: its disk was rolled back or loses writes, \
                 so it must not vote. Replace it with `mooncakectl cluster replace {id} NEW_RPC_ADDRESS`",
                lost.index()
            )));
        }
        let mut state = shared.health.0.lock();
        if is_bypassed {
            state.candidacy.record_bypassed_leader(term);
        }
        let caller = route.and_then(|route| state.peers.get(&route.from_id));
        let reach = state.nodes.reach();
        let is_unfit = state.candidacy.is_unfit(Instant::now());
        let down = state
            .failing_links
            .iter()
            .filter(|(_, since)| since.elapsed() >= links::DOWN_AFTER);
        Ok(shared.versions.response(HealthReport {
            unreachable_masters: down.map(|(id, _)| *id).collect(),
            http_failing_ms: caller.map_or(0, super::Peer::http_failing_ms),
            blocked_masters: state.blocked().collect(),
            commit_stall_ms: state.commit_stall_ms,
            awaits_http: !state.is_http_reached,
            is_stopping: state.is_stopping,
            has_resigned: state.has_resigned(),
            node_count: if is_unfit { 0 } else { reach.count as u32 },
            searching_nodes: reach.searching,
            ..state.own.clone()
        }))
    }
}
