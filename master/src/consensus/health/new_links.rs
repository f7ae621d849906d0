//! Opens a new connection to every other member each second, and sends it a full packet.
//!
//! A new leader needs both new connections and full packets to work. The connections that are already open reveal
//! neither a changed certificate or firewall, nor a wrong MTU. The response also shows whether a restored or recovered
//! master has taken the member's place, and the request shows the caller's current certificate.

use crate::consensus::{
    Handle,
    service::{Service, purpose_is_raft},
    shared::Shared,
};
use mooncake_proto::pb::raft::{LinkRequest, LinkResponse, link_client::LinkClient, link_server};
use mooncake_raft_store::{Membership, Node, NodeId, sabotage};
use mooncake_runtime::backoff;
use mooncake_tls::Certificate;
use openraft::async_runtime::watch::WatchReceiver as _;
use std::{sync::Arc, time::Duration};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};
use tonic::{Request, Response, Status};

/// The padding of a test request, which is larger than a jumbo frame.
const PADDING_BYTES: usize = 9216;
const INTERVAL: Duration = Duration::from_secs(1);
const FIRST_RETRY: Duration = Duration::from_millis(100);
const TIMEOUT: Duration = Duration::from_secs(3);

/// How another member uses TLS.
#[derive(Clone, Debug)]
pub(crate) struct MemberTls {
    /// The member's certificate, or `None` if it connects in plaintext.
    pub certificate: Option<Arc<Certificate>>,
    pub is_required: bool,
}

/// How member `id` uses TLS. `None` if it has not connected to this master recently.
pub(crate) fn member_tls(handle: &Handle, id: NodeId) -> Option<MemberTls> {
    let (seen, tls) = handle.inner.shared.member_tls.lock().get(&id)?.clone();
    (seen.elapsed() < INTERVAL + TIMEOUT).then_some(tls)
}

/// Keeps testing new connections to every other member. Never returns.
pub(crate) async fn run(handle: Handle) {
    let mut members = handle.inner.shared.addresses.subscribe();
    loop {
        let mut others = members.borrow_and_update().clone();
        others.remove(&handle.identity().node_id);
        {
            let links = &mut handle.health().0.lock().new_links;
            *links = others
                .keys()
                .map(|id| (*id, links.remove(id).flatten()))
                .collect();
        }
        let _tests = JoinSet::from_iter(
            others
                .into_iter()
                .map(|(id, node)| watch(handle.clone(), id, node)),
        );
        let _ = members.changed().await;
    }
}

async fn watch(handle: Handle, id: NodeId, node: Node) {
    let shared = &handle.inner.shared;
    let trusts_open_links = sabotage::is_broken("trust_open_links");
    let mut failures = 0u32;
    loop {
        let mut found = timeout(TIMEOUT, test(&handle, &node.rpc_address))
            .await
            .ok()
            .flatten();
        if let Some(other) = found.take_if(|found| found.disk_id != node.disk_id) {
            record_outsider(shared, &other, handle.stored_membership().membership());
        }
        if let Some(member) = &found {
            shared.lineage.record_member(member);
            shared.succession.record_member(shared.lineage.epoch(), member);
        }
        failures = if found.is_some() {
            0
        } else {
            failures.saturating_add(1)
        };
        if let Some(link) = handle.health().0.lock().new_links.get_mut(&id) {
            *link = found.or(trusts_open_links.then(LinkResponse::default));
        }
        shared.tested_members.send_if_modified(|tested| tested.insert(id));
        sleep(match failures {
            0 => INTERVAL,
            _ => backoff::delay(failures, FIRST_RETRY, INTERVAL),
        })
        .await;
    }
}

/// Waits, at most for [`TIMEOUT`], until every member's address has been tested once. A test may find a restored or
/// recovered master there.
pub(crate) async fn first_round(handle: &Handle) {
    let (membership, me) = (handle.stored_membership(), handle.identity().node_id);
    let mut tested = handle.inner.shared.tested_members.subscribe();
    let all = tested.wait_for(|tested| membership.nodes().all(|(id, _)| *id == me || tested.contains(id)));
    let _ = timeout(TIMEOUT, all).await;
}

pub(crate) async fn test(handle: &Handle, address: &str) -> Option<LinkResponse> {
    let mut client = LinkClient::new(handle.inner.peers.connect(address).await.ok()?);
    let request = LinkRequest {
        padding: vec![0; PADDING_BYTES].into(),
        caller: Some(describe(&handle.inner.shared)),
        requires_tls: handle.inner.peers.requires_tls(),
    };
    Some(client.test(request).await.ok()?.into_inner())
}

fn describe(shared: &Shared) -> LinkResponse {
    LinkResponse {
        disk_id: shared.identity.disk_id.clone(),
        identity: shared.lineage.identity(),
        ..shared.succession.report(shared.lineage.epoch())
    }
}

/// Records the recovery epoch of a master that is not a member, if it belongs to another epoch of this cluster.
fn record_outsider(shared: &Shared, other: &LinkResponse, membership: &Membership) {
    let is_member = membership.nodes().any(|(_, node)| node.disk_id == other.disk_id);
    if !is_member && shared.lineage.is_relative(other, membership) && !sabotage::is_broken("ignore_epochs") {
        let epoch = shared.lineage.epoch();
        shared
            .succession
            .record_epoch(epoch, other.served_epoch, other.has_nodes);
    }
}

#[tonic::async_trait]
impl link_server::Link for Service {
    async fn test(&self, request: Request<LinkRequest>) -> Result<Response<LinkResponse>, Status> {
        let peer = purpose_is_raft(&request)?;
        let membership = self.raft.metrics().borrow_watched().membership_config.clone();
        if let Some(caller) = &request.get_ref().caller {
            record_outsider(&self.shared, caller, membership.membership());
        }
        let is_caller = |(id, node): &(&NodeId, &Node)| {
            id.to_string() == peer.node_id && node.disk_id == peer.instance_id
        };
        if let Some((id, _)) = membership.nodes().find(is_caller) {
            let tls = MemberTls {
                certificate: peer.certificate.clone(),
                is_required: request.get_ref().requires_tls,
            };
            self.shared.member_tls.lock().insert(*id, (Instant::now(), tls));
        }
        Ok(Response::new(describe(&self.shared)))
    }
}
