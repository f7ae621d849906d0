//! Tells a node which cluster this master belongs to.

use crate::context::MasterContext;
use mooncake_proto::{
    hello::PeerInfo,
    ids::NodeId,
    pb::session::{IdentifyRequest, MasterIdentity, identity_server},
};
use std::sync::Arc;
use tonic::{Request, Response, Status};

pub(super) struct Identity(pub Arc<MasterContext>);

#[tonic::async_trait]
impl identity_server::Identity for Identity {
    async fn identify(&self, request: Request<IdentifyRequest>) -> Result<Response<MasterIdentity>, Status> {
        let consensus = &self.0.consensus;
        let (state, membership) = (consensus.state(), consensus.stored_membership());
        let knows_node = request.extensions().get::<PeerInfo>().is_some_and(|peer| {
            let node = NodeId::parse(&peer.node_id).ok().and_then(|id| state.node(&id));
            node.is_some_and(|node| node.store_id == peer.instance_id)
        });
        if let Some(other) = request.get_ref().session_epoch {
            let afterlife = 2 * self.0.options.session_timeout;
            consensus
                .succession()
                .record_session(state.recovery_epoch(), other, afterlife);
        }
        let leader = consensus.leadership().borrow().leader.clone();
        let leader = leader.filter(|_| consensus.has_quorum());
        Ok(Response::new(MasterIdentity {
            disk_id: consensus.identity().disk_id.clone(),
            member_disk_ids: membership.nodes().map(|(_, node)| node.disk_id.clone()).collect(),
            recovery_epoch: state.recovery_epoch(),
            knows_node,
            identity: consensus.lineage().identity(),
            is_leader: leader
                .as_ref()
                .is_some_and(|leader| leader.id == consensus.identity().node_id),
            leader_address: leader.map(|leader| leader.rpc_address).unwrap_or_default(),
            is_superseded: consensus.superseded().is_some(),
            has_nodes: consensus.succession().has_nodes(),
        }))
    }
}
