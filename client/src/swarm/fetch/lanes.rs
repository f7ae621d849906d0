//! Lanes: additional TCP connections to a peer that carry only blocks.
//!
//! To the peer, a lane is an ordinary data connection. Losing a lane does not end the session: its blocks are requested
//! again.

use super::{
    Done, Fetch, Request, Session,
    tuner::{Meter, Observed, Tuner},
};
use crate::{
    swarm::{announced::PeerIndex, link::Link},
    transport::TCP,
};
use futures_util::FutureExt;
use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

/// How long no lane is opened to a peer after one was refused or lost.
const RETRY_AFTER: Duration = Duration::from_secs(30);
/// The maximum number of concurrent lane dials to one peer, because a peer handles a limited number of handshakes at a
/// time.
const MAX_DIALS: usize = 24;
/// The maximum number of lanes to open per outstanding request. Lanes are opened ahead of demand, but only in
/// proportion to it.
const MAX_LANES_PER_REQUEST: usize = 8;
/// A lane that has had no request for this long is closed.
const MAX_IDLE: Duration = Duration::from_secs(5);

struct Lane {
    link: Arc<Link>,
    subscription: u32,
    busy_at: Instant,
}

/// The lanes (additional TCP connections) to one peer.
#[derive(Default)]
pub(super) struct Lanes {
    meter: Meter,
    open: Vec<Lane>,
    /// Lanes beyond this number get no new requests, and close when idle.
    allowed: usize,
    dialing: usize,
    failed_at: Option<Instant>,
}

impl Lanes {
    fn is_opening(&self) -> bool {
        self.dialing > 0 || self.open.iter().any(|lane| !lane.link.is_ready_lane())
    }

    /// Drops the lanes that are dead, idle or no longer allowed.
    fn prune(&mut self, now: Instant) {
        if self.open.extract_if(.., |lane| !lane.link.alive()).count() > 0 {
            self.failed_at = Some(now);
        }
        let mut kept = 0;
        self.open.retain_mut(|lane| {
            if lane.link.outstanding() > 0 {
                lane.busy_at = now;
            }
            let keep = lane.busy_at == now || (kept < self.allowed && now - lane.busy_at < MAX_IDLE);
            kept += usize::from(keep);
            keep
        });
    }
}

impl Session {
    /// The connections that get requests, with their subscriptions. Once two lanes are ready, the primary connection
    /// carries only control messages, so that announcements do not wait behind blocks.
    fn routes(&self) -> impl Iterator<Item = (&Arc<Link>, u32)> {
        let lanes = self.lanes.open.iter().take(self.lanes.allowed);
        let ready = lanes.filter(|lane| lane.link.is_ready_lane());
        let first = ready
            .clone()
            .nth(1)
            .is_none()
            .then_some((&self.link, self.subscription));
        first
            .into_iter()
            .chain(ready.map(|lane| (&lane.link, lane.subscription)))
    }

    /// The least loaded connection and its subscription.
    pub(super) fn route(&mut self) -> (Arc<Link>, u32) {
        let best = self.routes().min_by_key(|(link, _)| link.outstanding());
        let (link, subscription) = best.expect("there is always a route");
        let link = link.clone();
        if let Some(lane) = self
            .lanes
            .open
            .iter_mut()
            .find(|lane| Arc::ptr_eq(&lane.link, &link))
        {
            lane.busy_at = Instant::now();
        }
        (link, subscription)
    }

    /// The number of requests that wait behind another request on their connection.
    fn backlog(&self) -> usize {
        self.requests.len().saturating_sub(self.busy())
    }

    /// The number of connections with outstanding requests.
    fn busy(&self) -> usize {
        let lanes = self
            .lanes
            .open
            .iter()
            .filter(|lane| lane.link.outstanding() > 0)
            .count();
        let is_first = |request: &Request| request.link.as_ptr() == Arc::as_ptr(&self.link);
        lanes + usize::from(self.requests.values().any(is_first))
    }

    /// Handles the loss of the primary connection. Closes the lanes too, which still report the outcome of each of
    /// their requests.
    pub(super) fn close(&mut self) {
        self.is_closing = true;
        self.lanes.open.clear();
        self.requests
            .retain(|_, request| request.link.as_ptr() != Arc::as_ptr(&self.link));
    }

    pub(super) fn arrived_bytes(&self) -> u64 {
        self.arrived.load(Ordering::Relaxed)
    }
}

/// The state with which one transfer tunes its number of connections per peer.
#[derive(Default)]
pub(super) struct Widening {
    pub(super) tuner: Tuner,
    lead: Option<PeerIndex>,
    /// The bytes received from peers that have since disconnected.
    departed_bytes: u64,
}

impl Widening {
    /// The total bytes that the transfer has received over TCP.
    pub(super) fn arrived_bytes(&self, sessions: &BTreeMap<PeerIndex, Session>) -> u64 {
        self.departed_bytes + sessions.values().map(Session::arrived_bytes).sum::<u64>()
    }

    pub(super) fn left(&mut self, session: &Session) {
        self.departed_bytes += session.arrived_bytes();
    }

    /// Chooses the lead, the peer on which the tuner tries more connections. Among the peers with queued requests, it
    /// prefers a seed, then the current lead, then the one that has sent the most. The lead does not change during a
    /// trial.
    fn choose_lead(&mut self, sessions: &BTreeMap<PeerIndex, Session>) {
        if !self.lead.is_some_and(|lead| sessions.contains_key(&lead)) {
            self.tuner.abort_trial();
        }
        if !self.tuner.is_in_trial() {
            let candidates = sessions
                .iter()
                .filter(|(_, s)| s.link.transport() == TCP && s.backlog() > 0);
            let best =
                candidates.max_by_key(|(peer, s)| (s.seed, Some(**peer) == self.lead, s.arrived_bytes()));
            self.lead = best.map(|(peer, _)| *peer);
        }
    }
}

impl Fetch {
    /// Opens and closes lanes as the tuner allows.
    pub(super) fn tune_lanes(&mut self) {
        let (now, now_us, limits) = (Instant::now(), self.now_us(), self.swarm.resources.limits);
        let (peers, block_bytes) = (self.sessions.len(), f64::from(self.copy.blocks().block_size()));
        let total_bytes = self.widening.arrived_bytes(&self.sessions);
        // A peer's window is half of the node's, and a connection needs two requests to stay busy.
        let max_in_window = (limits.window_bytes as f64 / 4.0 / block_bytes) as usize;
        let served_lanes = limits.accepted_lanes - self.swarm.server.lanes.available_permits();
        self.widening.choose_lead(&self.sessions);
        for (&peer, session) in self
            .sessions
            .iter_mut()
            .filter(|(_, s)| s.link.transport() == TCP && !s.is_closing)
        {
            // The lead peer or a seed may take half of the node's lanes, and the other peers share the rest.
            let is_lead = Some(peer) == self.widening.lead;
            let max = max_in_window
                .min(limits.lanes / 2 / if is_lead || session.seed { 1 } else { peers })
                .max(1);
            let seen = Observed {
                now_us,
                is_lead,
                received: session.arrived_bytes() as f64 / block_bytes,
                total: total_bytes as f64 / block_bytes,
                missing_blocks: self.chooser.missing(),
                peers,
                served_lanes,
                busy: session.busy(),
                max,
                backlog: session.backlog() > 0,
                settling: session.lanes.is_opening()
                    && 4 * session.routes().count() < 3 * session.lanes.allowed,
            };
            let lanes = &mut session.lanes;
            let width = self.widening.tuner.observe(&mut lanes.meter, seen).min(max);
            lanes.allowed = if width == 1 { 0 } else { width };
            // A lane that was closed as idle opens again only when the others are in use.
            let wanted = match session.requests.len() > lanes.open.len() {
                true => lanes.allowed.min(MAX_LANES_PER_REQUEST * session.requests.len()),
                false => 0,
            };
            lanes.prune(now);
            while lanes.open.len() + lanes.dialing < wanted
                && lanes.dialing < MAX_DIALS
                && lanes.failed_at.is_none_or(|at| now - at >= RETRY_AFTER)
                && let Some(listed) = self.listed.get(&session.node_id)
                && let Some(permit) = self.swarm.links.lane_permit()
            {
                lanes.dialing += 1;
                let (links, address) = (self.swarm.links.clone(), listed.address.clone());
                self.tasks.spawn(
                    async move {
                        let link = links.lane(&address, permit).await;
                        let link = link
                            .inspect_err(
                                |error| tracing::debug!(%error, "cannot open an additional connection"),
                            )
                            .ok();
                        Done::Lane { peer, link }
                    }
                    .boxed(),
                );
            }
            self.chooser.set_connections(peer, session.routes().count());
        }
    }

    pub(super) fn lane_dialed(&mut self, peer: PeerIndex, link: Option<Arc<Link>>) {
        let Some(Session {
            lanes,
            coding,
            arrived,
            is_closing: false,
            ..
        }) = self.sessions.get_mut(&peer)
        else {
            return;
        };
        lanes.dialing -= 1;
        if let Some(link) = link
            && let Ok(subscription) = link.subscribe(
                &self.copy,
                coding.offer().as_slice(),
                peer,
                self.events.clone(),
                arrived.clone(),
            )
        {
            let busy_at = Instant::now();
            lanes.open.push(Lane {
                link,
                subscription,
                busy_at,
            });
        } else {
            lanes.failed_at = Some(Instant::now());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::swarm::{
        link::Event,
        tests::{Node, model_of},
    };

    #[tokio::test]
    async fn block_received_on_an_extra_connection_is_kept_after_the_primary_connection_closes() {
        let (manifest, bytes, _) = model_of(1);
        let (holder, node) = (
            Node::start("a", &manifest).await,
            Node::start("b", &manifest).await,
        );
        holder.fill(&bytes, [0]);
        let (swarm, address) = (node.swarm.inner.clone(), holder.peer(true));
        let mut fetch = Fetch::new(
            swarm.clone(),
            node.copy.clone(),
            Arc::default(),
            Arc::default(),
            Arc::new(drop),
        );
        let (events, mut inbox) = tokio::sync::mpsc::channel(16);
        fetch.events = events;
        fetch.list_peers(std::slice::from_ref(&address));
        let dialed = fetch.tasks.join_next().await.unwrap().unwrap();
        fetch.done(dialed).unwrap();
        // With two lanes, the primary connection gets no request.
        let lanes = &mut fetch.sessions.get_mut(&0).unwrap().lanes;
        (lanes.allowed, lanes.dialing) = (2, 2);
        for _ in 0..2 {
            let permit = swarm.links.lane_permit().unwrap();
            fetch.lane_dialed(0, Some(swarm.links.lane(&address, permit).await.unwrap()));
        }
        while fetch.sessions[&0].lanes.is_opening() {
            tokio::task::yield_now().await;
        }
        let block = loop {
            match inbox.recv().await.unwrap() {
                block @ Event::Block { .. } => break block,
                other => fetch.event(other),
            }
            fetch.pump(&mut None, &mut None);
        };

        for event in [
            Event::Down {
                peer: 0,
                why: "reset".into(),
            },
            block,
        ] {
            fetch.event(event);
            fetch.end_closed_sessions();
        }
        assert_eq!((fetch.writing, fetch.sessions.len()), (1, 0));
    }
}
