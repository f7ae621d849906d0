//! Lanes: additional TCP connections to a peer that carry only blocks.
//!
//! To the peer a lane is an ordinary data connection, so older nodes serve it too. Losing a lane does not end the
//! session: its requests are made again.

use super::{Done, Fetch, Session, tuner::Observed};
use crate::{
    swarm::{link::Link, words::PeerIndex},
    transport::TCP,
};
use std::{
    sync::Arc,
    time::{Duration, Instant},
};

/// Lanes fill a transfer up to this many connections over all peers: one less than a peer's default upload slots.
const MAX_FLOWS: usize = 15;
/// How long no lane is opened to a peer after one was refused or lost.
const RETRY_AFTER: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(super) struct Lanes {
    /// Each with its subscription.
    open: Vec<(Arc<Link>, u32)>,
    /// Lanes beyond this number get no new requests, and close when idle.
    wanted: usize,
    dialling: usize,
    failed_at: Option<Instant>,
}

impl Session {
    fn routes(&self) -> impl Iterator<Item = (&Arc<Link>, u32)> {
        let lanes = self.lanes.open.iter().take(self.lanes.wanted);
        let ready = lanes.filter(|(link, _)| link.is_ready_lane());
        std::iter::once((&self.link, self.subscription)).chain(ready.map(|(link, id)| (link, *id)))
    }

    /// The least loaded connection and its subscription.
    pub(super) fn route(&self) -> (Arc<Link>, u32) {
        let best = self.routes().min_by_key(|(link, _)| link.outstanding());
        let (link, subscription) = best.expect("the first connection is always a route");
        (link.clone(), subscription)
    }
}

impl Fetch {
    /// Opens and closes lanes as the tuner decides.
    pub(super) fn tune_lanes(&mut self) {
        let over_tcp = || self.sessions.values().filter(|s| s.link.transport() == TCP);
        self.tuner.observe(Observed {
            now_us: self.now_us(),
            missing_blocks: self.chooser.missing(),
            max: (MAX_FLOWS / self.sessions.len().max(1)).max(1),
            backlog: over_tcp().any(|s| s.requests.len() > s.routes().count()),
            settling: over_tcp().any(|s| s.lanes.dialling > 0 || s.lanes.open.len() > s.lanes.wanted),
        });
        for (&peer, session) in self
            .sessions
            .iter_mut()
            .filter(|(_, s)| s.link.transport() == TCP)
        {
            let lanes = &mut session.lanes;
            lanes.wanted = self.tuner.connections() - 1;
            if lanes.open.extract_if(.., |(link, _)| !link.alive()).count() > 0 {
                lanes.failed_at = Some(Instant::now());
            }
            let surplus = lanes.wanted.min(lanes.open.len())..;
            lanes
                .open
                .extract_if(surplus, |(link, _)| link.outstanding() == 0)
                .for_each(drop);
            while lanes.open.len() + lanes.dialling < lanes.wanted
                && !session.requests.is_empty()
                && lanes.failed_at.is_none_or(|at| at.elapsed() >= RETRY_AFTER)
                && let Some(listed) = self.listed.get(&session.node_id)
            {
                lanes.dialling += 1;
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

    pub(super) fn lane_dialled(&mut self, peer: PeerIndex, link: Option<Arc<Link>>) {
        let Some(Session { lanes, coding, .. }) = self.sessions.get_mut(&peer) else {
            return;
        };
        lanes.dialling -= 1;
        if let Some(link) = link
            && let Ok(subscription) = link.subscribe(
                &self.artifact,
                coding.offer().as_slice(),
                peer,
                self.events.clone(),
            )
        {
            lanes.open.push((link, subscription));
            self.chooser.set_connections(peer, 1 + lanes.open.len());
        } else {
            lanes.failed_at = Some(Instant::now());
        }
    }
}
