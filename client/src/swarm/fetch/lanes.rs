//! Lanes: additional TCP connections to a peer that carry only blocks.
//!
//! To the peer a lane is an ordinary data connection, so older nodes serve it too. Losing a lane does not end the
//! session: its requests are made again.

use super::{
    Done, Fetch, Session,
    tuner::{Observed, Tuner},
};
use crate::{
    swarm::{link::Link, words::PeerIndex},
    transport::TCP,
};
use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

/// Lanes to a peer that does not take many: with the first connection, one less than its upload slots.
const MAX_LANES_TO_OLD_PEER: usize = 14;
/// How long no lane is opened to a peer after one was refused or lost.
const RETRY_AFTER: Duration = Duration::from_secs(30);
/// Lanes being dialed to one peer, which handles a limited number of handshakes at a time.
const MAX_DIALS: usize = 24;
/// A lane that has had no request for this long is closed.
const MAX_IDLE: Duration = Duration::from_secs(5);

struct Lane {
    link: Arc<Link>,
    subscription: u32,
    busy_at: Instant,
}

/// The lanes of one session.
#[derive(Default)]
pub(super) struct Lanes {
    open: Vec<Lane>,
    /// Lanes beyond this number get no new requests, and close when idle.
    allowed: usize,
    dialing: usize,
    failed_at: Option<Instant>,
}

impl Lanes {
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
    fn routes(&self) -> impl Iterator<Item = (&Arc<Link>, u32)> {
        let lanes = self.lanes.open.iter().take(self.lanes.allowed);
        let ready = lanes.filter(|lane| lane.link.is_ready_lane());
        std::iter::once((&self.link, self.subscription))
            .chain(ready.map(|lane| (&lane.link, lane.subscription)))
    }

    /// The least loaded connection and its subscription.
    pub(super) fn route(&mut self) -> (Arc<Link>, u32) {
        let best = self.routes().min_by_key(|(link, _)| link.outstanding());
        let (link, subscription) = best.expect("the first connection is always a route");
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

    /// Requests that wait behind another on their connection.
    fn backlog(&self) -> usize {
        self.requests.len().saturating_sub(1 + self.lanes.open.len())
    }

    fn arrived_bytes(&self) -> u64 {
        self.arrived.load(Ordering::Relaxed)
    }
}

/// One transfer's search for the right number of connections.
#[derive(Default)]
pub(super) struct Widening {
    pub(super) tuner: Tuner,
    lead: Option<PeerIndex>,
    /// Received from peers that have left.
    departed_bytes: u64,
}

impl Widening {
    pub(super) fn left(&mut self, session: &Session) {
        self.departed_bytes += session.arrived_bytes();
    }

    /// A seed with a backlog, or else the busiest peer with one. Once it has lanes it stays, unless it has no requests.
    fn choose_lead<'a>(&mut self, sessions: &'a BTreeMap<PeerIndex, Session>) -> Option<&'a Session> {
        let current = self.lead.and_then(|lead| sessions.get(&lead));
        let stays = current.is_some_and(|lead| match lead.lanes.allowed {
            0 => lead.seed && lead.backlog() > 0,
            _ => !lead.requests.is_empty(),
        });
        let candidates = sessions
            .iter()
            .filter(|(_, s)| s.link.transport() == TCP && s.backlog() > 0);
        let best = candidates.max_by_key(|(peer, s)| (s.seed, Some(**peer) == self.lead, s.arrived_bytes()));
        match best {
            Some((&peer, session)) if !stays && Some(peer) != self.lead => {
                self.lead = Some(peer);
                self.tuner.restart();
                Some(session)
            }
            _ => current,
        }
    }
}

impl Fetch {
    /// Opens and closes lanes as the tuner allows.
    pub(super) fn tune_lanes(&mut self) {
        let (now, limits) = (Instant::now(), self.swarm.resources.limits);
        let (now_us, block_bytes) = (self.now_us(), f64::from(self.artifact.blocks().block_size()));
        let Some(lead) = self.widening.choose_lead(&self.sessions) else {
            return;
        };
        let total_bytes =
            self.widening.departed_bytes + self.sessions.values().map(Session::arrived_bytes).sum::<u64>();
        // A peer's window is half of the node's, and a connection needs two requests to stay busy.
        let max_in_window = (limits.window_bytes as f64 / 4.0 / block_bytes) as usize;
        self.widening.tuner.observe(Observed {
            now_us,
            total: total_bytes as f64 / block_bytes,
            lead: lead.arrived_bytes() as f64 / block_bytes,
            missing_blocks: self.chooser.missing(),
            peers: self.sessions.len(),
            connections: self
                .sessions
                .values()
                .map(|session| session.routes().count())
                .sum(),
            max: max_in_window.clamp(1, limits.lanes / 2 + 1),
            backlog: lead.backlog() > 0,
            settling: lead.lanes.dialing > 0 || lead.lanes.open.len() > lead.lanes.allowed,
        });
        for (&peer, session) in self
            .sessions
            .iter_mut()
            .filter(|(_, s)| s.link.transport() == TCP)
        {
            // The lead gets its lanes all at once, so that a trial measures them. Others get one per queued request.
            let (width, demand) = match Some(peer) == self.widening.lead {
                true => (
                    self.widening.tuner.width(),
                    if session.requests.is_empty() { 0 } else { MAX_DIALS },
                ),
                false => (self.widening.tuner.width_of_others(), session.backlog()),
            };
            let lanes = &mut session.lanes;
            lanes.allowed = match session.link.takes_many_lanes() {
                true => width - 1,
                false => (width - 1).min(MAX_LANES_TO_OLD_PEER),
            };
            lanes.prune(now);
            while lanes.open.len() + lanes.dialing < lanes.allowed
                && lanes.dialing < demand.min(MAX_DIALS)
                && lanes.failed_at.is_none_or(|at| now - at >= RETRY_AFTER)
                && let Some(listed) = self.listed.get(&session.node_id)
            {
                lanes.dialing += 1;
                let (links, address) = (self.swarm.links.clone(), listed.address.clone());
                self.tasks.spawn(async move {
                    let link = links.lane(&address).await;
                    let link = link
                        .inspect_err(|error| tracing::debug!(%error, "no additional connection"))
                        .ok();
                    Done::Lane { peer, link }
                });
            }
            self.chooser.set_connections(peer, session.routes().count());
        }
    }

    pub(super) fn lane_dialed(&mut self, peer: PeerIndex, link: Option<Arc<Link>>) {
        let Some(Session {
            lanes,
            coding,
            arrived,
            ..
        }) = self.sessions.get_mut(&peer)
        else {
            return;
        };
        lanes.dialing -= 1;
        if let Some(link) = link
            && let Ok(subscription) = link.subscribe(
                &self.artifact,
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
            self.chooser.set_connections(peer, 1 + lanes.open.len());
        } else {
            lanes.failed_at = Some(Instant::now());
        }
    }
}
