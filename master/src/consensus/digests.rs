//! Collects the members' state digests, so that `doctor` can compare them through one endpoint.

use super::Handle;
use futures_util::future::join_all;
use mooncake_proto::{
    api::MemberDigest,
    pb::raft::{ProbeRequest, raft_client::RaftClient},
};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(3);

/// Asks every member for its state digest. Omits the members that do not respond in time.
pub(crate) async fn member_digests(handle: &Handle) -> Vec<MemberDigest> {
    let members = handle.inner.shared.addresses.borrow().clone();
    let digests = members.into_iter().map(|(id, node)| async move {
        let mut client = RaftClient::new(handle.inner.peers.connect(&node.rpc_address).await.ok()?);
        let request = ProbeRequest {
            with_state_digest: true,
            ..Default::default()
        };
        let found = client.probe(request).await.ok()?.into_inner();
        (found.disk_id == node.disk_id).then_some(MemberDigest {
            id,
            applied_index: found.applied_index,
            state_digest: found.state_digest,
        })
    });
    let digests = join_all(digests.map(|digest| tokio::time::timeout(TIMEOUT, digest))).await;
    digests.into_iter().flatten().flatten().collect()
}
