//! Standby calls: tells the nodes of another leader as soon as this master replaces that leader.

use crate::{consensus::health::Contact, context::MasterContext};
use mooncake_proto::{
    hello::PeerInfo,
    pb::session::{TakeoverRequest, TakeoverResponse, standby_server},
};
use std::{sync::Arc, time::Duration};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

/// How long a standby call is held open. The node's next call shows that it still reaches this master.
const HOLD: Duration = Duration::from_secs(5);

pub(super) struct Standby {
    pub ctx: Arc<MasterContext>,
    pub cancel: CancellationToken,
    /// One permit for each call that is held.
    pub capacity: Semaphore,
}

#[tonic::async_trait]
impl standby_server::Standby for Standby {
    async fn await_takeover(
        &self,
        request: Request<TakeoverRequest>,
    ) -> Result<Response<TakeoverResponse>, Status> {
        let _permit = (self.capacity.try_acquire())
            .map_err(|_| Status::resource_exhausted("too many nodes are waiting"))?;
        let (consensus, session) = (&self.ctx.consensus, request.get_ref());
        if session.disk_id != consensus.identity().disk_id {
            return Err(Status::failed_precondition(
                "this address now belongs to another master",
            ));
        }
        if let Some(peer) = request.extensions().get::<PeerInfo>() {
            consensus.health().heard_node(&peer.node_id, Contact::Standby);
        }
        // Count only nodes of this recovery epoch: until its first policy, a node that has changed epochs still calls
        // its earlier masters.
        if session.recovery_epoch == consensus.lineage().epoch() {
            consensus.succession().record_node();
        }
        let mut leadership = consensus.leadership();
        let takeover = async {
            let leads = leadership
                .wait_for(|now| now.is_serving && now.term > session.term)
                .await
                .is_ok();
            // The terms of different recovery epochs are unrelated.
            leads && consensus.state().recovery_epoch() == session.recovery_epoch
        };
        let mut response = TakeoverResponse::default();
        tokio::select! {
            true = takeover => response.is_leader = true,
            () = tokio::time::sleep(HOLD) => {}
            () = self.cancel.cancelled() => return Err(Status::unavailable("this master is stopping")),
        }
        Ok(Response::new(response))
    }
}
