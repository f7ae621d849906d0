//! Opens a new connection to every other member each second, and sends it a full packet.
//!
//! A new leader needs both. The connections that are already open show neither a changed certificate or firewall, nor a
//! wrong MTU. The response also shows whether a restored or recovered master has taken the member's place.

use crate::consensus::{
    Handle,
    service::{Service, purpose_is_raft},
};
use mooncake_proto::pb::raft::{LinkRequest, LinkResponse, link_client::LinkClient, link_server};
use mooncake_raft_store::{Node, NodeId, sabotage};
use mooncake_runtime::backoff;
use openraft::async_runtime::watch::WatchReceiver as _;
use std::time::Duration;
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};
use tonic::{Request, Response, Status};

/// More than a jumbo frame holds.
const PADDING_BYTES: usize = 9216;
const INTERVAL: Duration = Duration::from_secs(1);
const FIRST_RETRY: Duration = Duration::from_millis(100);
const TIMEOUT: Duration = Duration::from_secs(3);

/// Never returns.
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
    let ignores_epochs = sabotage::is_broken("ignore_epochs");
    let trusts_open_links = sabotage::is_broken("trust_open_links");
    let mut failures = 0u32;
    loop {
        let mut found = timeout(TIMEOUT, test(&handle, &node.rpc_address))
            .await
            .ok()
            .flatten();
        if let Some(other) = found.take_if(|found| found.disk_id != node.disk_id)
            && !ignores_epochs
        {
            handle
                .lineage()
                .record_replacement(&other, handle.stored_membership().membership());
        }
        if let Some(member) = &found {
            handle.lineage().record_member(member);
        }
        failures = if found.is_some() {
            0
        } else {
            failures.saturating_add(1)
        };
        if let Some(link) = handle.health().0.lock().new_links.get_mut(&id) {
            *link = found.or(trusts_open_links.then(LinkResponse::default));
        }
        sleep(match failures {
            0 => INTERVAL,
            _ => backoff::delay(failures, FIRST_RETRY, INTERVAL),
        })
        .await;
    }
}

pub(crate) async fn test(handle: &Handle, address: &str) -> Option<LinkResponse> {
    let mut client = LinkClient::new(handle.inner.peers.connect(address).await.ok()?);
    let padding = vec![0; PADDING_BYTES].into();
    Some(client.test(LinkRequest { padding }).await.ok()?.into_inner())
}

#[tonic::async_trait]
impl link_server::Link for Service {
    async fn test(&self, request: Request<LinkRequest>) -> Result<Response<LinkResponse>, Status> {
        purpose_is_raft(&request)?;
        let lineage = &self.shared.lineage;
        let has_served = self.raft.metrics().borrow_watched().vote.committed;
        Ok(Response::new(LinkResponse {
            disk_id: self.shared.identity.disk_id.clone(),
            identity: lineage.identity(),
            served_epoch: if has_served { lineage.epoch() } else { 0 },
            successor_epoch: lineage.successor_epoch(),
        }))
    }
}
