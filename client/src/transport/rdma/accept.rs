//! RDMA connection set-up on the serving side. It pairs the offered ports with local ones, and grants a trial read on
//! each pair (a *rail*).

use super::{
    Fabric, Halves, TRIAL_BYTES, TRIAL_ID, endpoints,
    frames::{Frames, Writer},
    from_wire, plain,
    serving::{Credits, Rail, Serving},
    set_up, shown, to_wire, trial_room, working,
};
use crate::{
    memory::Pool,
    transport::{Connection, RDMA, block_time, frame::Kind},
};
use futures_util::future::join_all;
use mooncake_proto::{hello::PeerInfo, pb::peer as pb};
use mooncake_rdma::{
    Pairing, Room, SetUpError,
    rail::{PortPair, RailEnd},
};
use prost::Message;
use std::{
    io,
    sync::Arc,
    time::{Duration, Instant},
};

/// A connected rail, its local endpoint, and the grant for its trial read.
type Answered = (Rail, pb::RdmaEndpoint, pb::RdmaGrant);

enum Refusal {
    /// RDMA is unavailable for a reason that is unrelated to the choice of ports.
    Unavailable(String),
    /// None of the offered ports could be connected.
    Failed(String),
}

impl Fabric {
    /// Sets up a connection that a peer dialled, after the handshake.
    pub(in crate::transport) async fn accepted(
        self: &Arc<Self>,
        (read, write): Halves,
        peer: PeerInfo,
        buffers: Pool,
    ) -> io::Result<Connection> {
        let (mut frames, writer) = (Frames::new(read), Writer::new(write));
        let offered = set_up(&mut frames).await?;
        if offered.endpoint.is_none() {
            let why = format!("the peer says: {}", shown(&offered.why_not));
            return Ok(plain(frames, writer, peer, buffers, Instant::now(), &why));
        }
        let (rails, said) = self.answer(&peer.node_id, &offered).await;
        writer.write(Kind::SetUp, 0, &said.encode_to_vec()).await?;
        if rails.is_empty() {
            return Ok(plain(
                frames,
                writer,
                peer,
                buffers,
                Instant::now(),
                &said.why_not,
            ));
        }
        let ways: Vec<_> = rails.iter().map(|rail| rail.server.describe()).collect();
        tracing::info!(node = %peer.node_id, rails = rails.len(), by = %ways.join("; "), "serving by RDMA");
        let credits = Credits::new(&self.rdma, said.depth);
        let serving = Serving::new(self.clone(), peer.node_id.clone(), rails, credits);
        let (sender, receiver) = serving.halves(frames, Arc::new(writer));
        Ok(Connection {
            transport: RDMA,
            better_from: None,
            sender: Box::new(sender),
            receiver: Box::new(receiver),
            peer,
        })
    }

    /// Connects rails for a peer's offer. Returns them with the response message, which gives the reason if there are
    /// none.
    pub(super) async fn answer(&self, node_id: &str, offered: &pb::RdmaSetUp) -> (Vec<Rail>, pb::RdmaSetUp) {
        let mut said = pb::RdmaSetUp {
            depth: offered.depth.min(self.rdma.config().depth).max(1),
            ..Default::default()
        };
        let mut rails = Vec::new();
        match self.answer_rails(node_id, offered).await {
            Ok((answered, some_failed)) => {
                said.pairing_failed = some_failed;
                for (rail, endpoint, trial) in answered {
                    if rails.is_empty() {
                        (said.endpoint, said.trial) = (Some(endpoint), Some(trial));
                    } else {
                        said.more_endpoints.push(endpoint);
                        said.more_trials.push(trial);
                    }
                    rails.push(rail);
                }
            }
            Err(Refusal::Unavailable(why)) => said.why_not = shown(&why),
            Err(Refusal::Failed(why)) => {
                self.failed(node_id, &why, Duration::ZERO, false);
                (said.why_not, said.pairing_failed) = (shown(&why), true);
            }
        }
        (rails, said)
    }

    /// Records whether a rail of an accepted connection worked.
    pub(super) fn record_accepted(&self, node_id: &str, ports: PortPair, worked: bool) {
        let now = Instant::now();
        self.accepted_rails
            .lock()
            .peer(node_id, now)
            .record(ports, worked, now);
    }

    /// Pairs the offered ports with local ones, using the results of earlier pairings with this peer. If every possible
    /// pair has failed, forgets those failures and tries again.
    fn choose_rails(&self, node_id: &str, offers: &[RailEnd]) -> Result<Vec<Pairing>, SetUpError> {
        let (mut history, now) = (self.accepted_rails.lock(), Instant::now());
        let peer = history.peer(node_id, now);
        match self.rdma.choose_rails(offers, |ports| peer.state(ports, now)) {
            Err(SetUpError::NoMatch(_)) => {
                peer.forget_failures();
                self.rdma.choose_rails(offers, |ports| peer.state(ports, now))
            }
            chosen => chosen,
        }
    }

    /// Returns the rails that could be connected, and whether any other rail failed to connect.
    async fn answer_rails(
        &self,
        node_id: &str,
        offered: &pb::RdmaSetUp,
    ) -> Result<(Vec<Answered>, bool), Refusal> {
        if let Some((_, why)) = self.own_rests.lock().resting(node_id, Instant::now()) {
            return Err(Refusal::Unavailable(format!("it failed before: {why}")));
        }
        let ends: Result<Vec<_>, _> = endpoints(offered).map(from_wire).collect();
        let ends = ends.map_err(|why| Refusal::Unavailable(format!("the offer has {why}")))?;
        let pairings = self.choose_rails(node_id, &ends).map_err(|error| match error {
            SetUpError::Nothing(_) => Refusal::Unavailable(error.to_string()),
            _ => Refusal::Failed(error.to_string()),
        })?;
        let rooms = join_all(pairings.iter().map(|_| trial_room(self.rdma.serving()))).await;
        let rooms = working(node_id, rooms).map_err(Refusal::Unavailable)?;
        let rails = pairings.into_iter().zip(rooms).map(|(pairing, room)| async move {
            let ports = pairing.ports();
            let answered = self.answer_rail(pairing, room).await;
            answered.inspect_err(|_| self.record_accepted(node_id, ports, false))
        });
        let rails = join_all(rails).await;
        let some_failed = rails.iter().any(Result::is_err);
        Ok((working(node_id, rails).map_err(Refusal::Failed)?, some_failed))
    }

    async fn answer_rail(&self, pairing: Pairing, trial_room: Room) -> Result<Answered, String> {
        let (rdma, offer, mbps) = (self.rdma.clone(), pairing.offer as u32, pairing.mbps);
        let ports = pairing.ports();
        let answered = self.blocking(move || rdma.answer_rail(&pairing)).await;
        let (server, own) = answered.map_err(|e| e.to_string())?.map_err(|e| e.to_string())?;
        let slab = self.take(trial_room, server.device()).await?;
        let at = server.grant(TRIAL_ID, slab, block_time(TRIAL_BYTES), Box::new(()));
        let trial = pb::RdmaGrant {
            address: at.address,
            key: at.key,
            length: TRIAL_BYTES,
            ..Default::default()
        };
        let endpoint = pb::RdmaEndpoint {
            offer,
            ..to_wire(&own)
        };
        Ok((Rail::new(server, ports, mbps), endpoint, trial))
    }
}
