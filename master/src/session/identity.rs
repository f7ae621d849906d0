//! Tells a node which cluster this master belongs to.

use crate::context::MasterContext;
use mooncake_proto::{
    hello::PeerInfo,
    ids::NodeId,
    wire::session::{IdentifyRequest, MasterIdentity, identity_server},
};
use std::sync::Arc;
use tonic::{Request, Response, Status};

pub(super) struct Identity(pub Arc<MasterContext>);

#[tonic::async_trait]
impl identity_server::Identity for Identity {
    async fn identify(&self, request: Request<IdentifyRequest>) -> Result<Response<MasterIdentity>, Status> {
        let consensus = &self.0.consensus;
        let (state, membership) = (consensus.state(), consensus.stored_membership());
        let known = request.extensions().get::<PeerInfo>().filter(|peer| {
            let node = NodeId::parse(&peer.node_id).ok().and_then(|id| state.node(&id));
            node.is_some_and(|node| node.store_id == peer.instance_id)
        });
        if let Some(peer) = known
            && request.get_ref().successor_epoch > state.recovery_epoch()
        {
            consensus
                .health()
                .record_departure(&peer.node_id, state.node_count());
        }
        Ok(Response::new(MasterIdentity {
            disk_id: consensus.identity().disk_id.clone(),
            member_disk_ids: membership.nodes().map(|(_, node)| node.disk_id.clone()).collect(),
            recovery_epoch: state.recovery_epoch(),
            knows_node: known.is_some(),
        }))
    }
}
