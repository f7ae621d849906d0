//! Connection set-up on the fetching side: offer ports, connect the rails that the peer chose, and test each with a read.

use super::{
    Fabric, Halves, TRIAL_ID, endpoints,
    fetching::{BlockReceiver, Rail, RequestSender},
    frames::{Frames, Writer},
    from_wire,
    history::FAILURE_LIFETIME,
    plain, rests, set_up, shown, to_wire, trial_room, working,
};
use crate::{
    memory::Pool,
    transport::{Connection, RDMA, frame::Kind},
};
use futures_util::future::join_all;
use mooncake_proto::{hello::PeerInfo, pb::peer as pb};
use mooncake_rdma::{Offer, Reader, Remote, Room, SetUpError, rail::PortPair};
use prost::Message;
use std::{
    io,
    sync::Arc,
    time::{Duration, Instant},
};
use tokio_util::sync::CancellationToken;

/// The timeout of a trial read. Network cards give up after about four seconds.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(8);
/// How much longer a trial read may take once another rail has passed its trial. It allows for one retransmission.
const TRIAL_GRACE: Duration = Duration::from_secs(1);
/// The pause between two set-ups in a search for working rails. It lets the peer read the results of the previous one.
const SEARCH_PAUSE: Duration = Duration::from_millis(250);

/// An offered port, and memory for its trial read.
type Offered = (Offer, Room);

/// How long to wait before another set-up that may find more rails, or `None` if every offered port already has a rail.
fn search_delay(new_failures: bool, unused_ports: bool) -> Option<Duration> {
    match (new_failures, unused_ports) {
        (true, _) => Some(SEARCH_PAUSE),
        (false, true) => Some(FAILURE_LIFETIME + SEARCH_PAUSE),
        (false, false) => None,
    }
}

impl Fabric {
    /// Sets up a connection that this node dialled, after the handshake.
    pub(in crate::transport) async fn dialled(
        self: &Arc<Self>,
        (read, write): Halves,
        peer: PeerInfo,
        buffers: Pool,
    ) -> io::Result<Connection> {
        let (mut frames, writer) = (Frames::new(read), Writer::new(write));
        let node_id = &peer.node_id.clone();
        let (offers, said) = match self.offer(&peer).await {
            Ok(offered) => offered,
            Err((until, why)) => {
                let said = pb::RdmaSetUp {
                    why_not: shown(&why),
                    ..Default::default()
                };
                writer.write(Kind::SetUp, 0, &said.encode_to_vec()).await?;
                return Ok(plain(frames, writer, peer, buffers, until, &why));
            }
        };
        writer.write(Kind::SetUp, 0, &said.encode_to_vec()).await?;
        // After any error here, the next connection uses TCP.
        let answer = set_up(&mut frames).await.inspect_err(|error| {
            self.failed(node_id, &error.to_string(), Duration::ZERO, true);
        })?;
        if answer.endpoint.is_none() {
            let why = format!("the peer says: {}", shown(&answer.why_not));
            // A refusal does not count as a fallback, but it starts a back-off.
            let until = self
                .rests
                .lock()
                .failed(node_id, &why, Duration::ZERO, Instant::now());
            return Ok(plain(frames, writer, peer, buffers, until, &why));
        }
        let tried = self.connect_rails(offers, &answer).await;
        let failed_rails: Vec<_> = (0..)
            .zip(&tried)
            .filter_map(|(n, rail)| rail.is_err().then_some(n))
            .collect();
        let new_failures = self.record_dialled(node_id, &said, &answer, &failed_rails);
        let reported = match failed_rails.is_empty() {
            true => Ok(()),
            false => {
                let report = pb::RdmaSetUp {
                    failed_rails,
                    ..Default::default()
                };
                writer.write(Kind::SetUp, 0, &report.encode_to_vec()).await
            }
        };
        // The peer has switched to RDMA, so this connection cannot fall back to TCP.
        let rails = working(node_id, tried).map_err(|why| {
            // Keep the back-off at its minimum while the peer still has untried pairs of ports.
            let lasted = if new_failures {
                rests::FORGIVEN_AFTER
            } else {
                Duration::ZERO
            };
            self.failed(node_id, &why, lasted, true);
            io::Error::other(format!("cannot set up RDMA: {why}"))
        })?;
        reported?;
        writer.write(Kind::Done, TRIAL_ID, &[]).await?;
        let (rails, ways): (Vec<_>, Vec<_>) = rails.into_iter().unzip();
        tracing::info!(node = %node_id, rails = rails.len(), by = %ways.join("; "), "fetching by RDMA");
        let unused_ports = rails.len() < endpoints(&said).count();
        let delay = search_delay(new_failures || answer.pairing_failed, unused_ports);
        let writer = Arc::new(writer);
        Ok(Connection {
            transport: RDMA,
            better_from: delay.map(|delay| Instant::now() + delay),
            sender: Box::new(RequestSender::new(writer.clone())),
            receiver: Box::new(BlockReceiver::new(
                self.clone(),
                node_id.clone(),
                (frames, writer),
                (rails, said.depth),
            )),
            peer,
        })
    }

    /// Records the result of each rail that the peer chose. Returns whether any of them is a new failure.
    fn record_dialled(
        &self,
        node_id: &str,
        offered: &pb::RdmaSetUp,
        answer: &pb::RdmaSetUp,
        failed_rails: &[u32],
    ) -> bool {
        let (mut history, now) = (self.dialled_rails.lock(), Instant::now());
        let peer = history.peer(node_id, now);
        let (mut new_failures, mut mbps) = (false, 0);
        for (number, theirs) in (0..).zip(endpoints(answer)) {
            let Some(ours) = endpoints(offered).nth(theirs.offer as usize) else {
                continue;
            };
            let worked = !failed_rails.contains(&number);
            new_failures |= peer.record(PortPair::new(ours.position, theirs.position), worked, now);
            if worked {
                // Count at least 1 Mbit/s, so that a rail of unknown speed ranks above no rail.
                mbps += u64::from(ours.mbps.min(theirs.mbps).max(1));
            }
        }
        peer.latest_mbps = mbps;
        new_failures
    }

    /// Returns the ports to offer and the message that offers them. The error holds the time of the next attempt and
    /// the cause.
    async fn offer(&self, peer: &PeerInfo) -> Result<(Vec<Offered>, pb::RdmaSetUp), (Instant, String)> {
        let (node_id, now) = (&*peer.node_id, Instant::now());
        let failures = {
            let rests = self.rests.lock();
            if let Some((until, why)) = rests.resting(node_id, now) {
                return Err((until, format!("it failed before: {why}")));
            }
            rests.failures(node_id, now)
        };
        let soon = |why| (now + rests::FIRST, why);
        let failed = |why: String| (self.failed(node_id, &why, Duration::ZERO, true), why);
        // Check before queueing a driver call, because a hung driver blocks the queue.
        self.rdma.check().map_err(|e| soon(e.to_string()))?;
        let rdma = self.rdma.clone();
        let offers = self.blocking(move || rdma.offer_rails(failures));
        let offers = match offers.await.map_err(|e| failed(e.to_string()))? {
            Ok(offers) => offers,
            // The cause is local and may be brief, so it does not extend the back-off for this peer.
            Err(error @ SetUpError::Nothing(_)) => return Err(soon(error.to_string())),
            Err(error) => return Err(failed(error.to_string())),
        };
        let rooms = join_all(offers.iter().map(|_| trial_room(self.rdma.receiving()))).await;
        let rooms = working(node_id, rooms).map_err(soon)?;
        let offers: Vec<_> = offers.into_iter().zip(rooms).collect();
        let mut endpoints: Vec<_> = offers
            .iter()
            .map(|(offer, _)| to_wire(&offer.rail_end()))
            .collect();
        let said = pb::RdmaSetUp {
            endpoint: Some(endpoints.remove(0)),
            more_endpoints: endpoints,
            depth: offers.iter().map(|(offer, _)| offer.depth()).min().unwrap_or(1),
            ..Default::default()
        };
        Ok((offers, said))
    }

    /// Connects and tests the peer's rails concurrently. Returns each with its description, in the peer's order.
    async fn connect_rails(
        &self,
        offers: Vec<Offered>,
        answer: &pb::RdmaSetUp,
    ) -> Vec<Result<(Rail, String), String>> {
        let mut offers: Vec<_> = offers.into_iter().map(Some).collect();
        let mut trials = answer.trial.iter().chain(&answer.more_trials);
        let one_works = &CancellationToken::new();
        let mut rails = Vec::new();
        for (number, end) in (0..).zip(endpoints(answer)) {
            let offered = offers.get_mut(end.offer as usize).and_then(Option::take);
            let trial = trials.next();
            rails.push(async move {
                let (offer, room) = offered.ok_or_else(|| {
                    format!("the peer chose offer {}, which is unknown or taken", end.offer)
                })?;
                let end = from_wire(end).map_err(|why| format!("the peer offers {why}"))?;
                let trial = trial.ok_or("the peer granted no trial read")?;
                let way = offer.describe();
                let connected = self.blocking(move || offer.connect_rail(&end)).await;
                let mut reader = connected.map_err(|e| e.to_string())?.map_err(|e| e.to_string())?;
                let tried = self.trial_read(&mut reader, room, trial, one_works).await;
                tried.map_err(|why| format!("the trial read on {way} failed: {why}"))?;
                one_works.cancel();
                Ok((Rail { number, reader }, way))
            });
        }
        drop(offers);
        join_all(rails).await
    }

    async fn trial_read(
        &self,
        reader: &mut Reader,
        room: Room,
        trial: &pb::RdmaGrant,
        one_works: &CancellationToken,
    ) -> Result<(), String> {
        let slab = self.take(room, reader.device()).await?;
        let from = Remote {
            address: trial.address,
            key: trial.key,
        };
        let begun = reader.begin(slab, trial.length, from, TRIAL_TIMEOUT);
        begun.map_err(|e| e.to_string())?;
        let late = async {
            one_works.cancelled().await;
            tokio::time::sleep(TRIAL_GRACE).await;
        };
        tokio::select! {
            biased;
            read = reader.next() => read.map(drop).map_err(|error| format!(
                "{error}; check that no firewall blocks RoCE (UDP port 4791), and that the switches pass frames as \
                 large as the interfaces' MTU"
            )),
            () = late => Err("no response; check this port's network, or exclude it with --rdma-device".into()),
        }
    }
}
