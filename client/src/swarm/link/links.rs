//! This node's pool of outgoing links, one per peer, and their upgrade to faster ones.

use super::{Link, Received, Role};
use crate::{
    memory::Pool,
    transport::{ConnectError, Connection, PeerAddress, TCP, Transport, rdma::Fabric},
};
use mooncake_runtime::task::spawn;
use parking_lot::Mutex;
use std::{
    collections::HashMap,
    sync::{Arc, Weak, atomic::Ordering},
    time::{Duration, Instant},
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Maximum outgoing primary links. All fetches from a peer share one.
const MAX_LINKS: usize = 1024;
/// How often to check whether RDMA is usable again, and the initial back-off after a failed upgrade dial.
const UPGRADE_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum back-off between upgrade dials. It doubles with each failure.
const UPGRADE_BACKOFF_MAX: Duration = Duration::from_secs(60);
/// How long a new link stays open after the old one closes, for fetches that have not redialled yet.
const UPGRADE_LINGER: Duration = Duration::from_secs(10);

type SharedLink = Arc<tokio::sync::Mutex<Weak<Link>>>;

/// The pool of outgoing links.
pub(in crate::swarm) struct Links {
    transport: Arc<dyn Transport>,
    lane_transport: Arc<dyn Transport>,
    lanes: Arc<Semaphore>,
    rdma: Option<Arc<Fabric>>,
    buffers: Pool,
    /// The links by node id and address. The outer lock covers only the lookup. An entry's lock is held across a dial,
    /// so that concurrent fetches from one peer share the connection.
    entries: Mutex<HashMap<(String, String), SharedLink>>,
    open: Arc<Semaphore>,
    received: Arc<Received>,
}

impl Links {
    pub(in crate::swarm) fn new(
        transport: Arc<dyn Transport>,
        lane_transport: Arc<dyn Transport>,
        max_lanes: usize,
        rdma: Option<Arc<Fabric>>,
        buffers: Pool,
    ) -> Arc<Self> {
        Arc::new(Self {
            lane_transport,
            lanes: Arc::new(Semaphore::new(max_lanes)),
            transport,
            rdma,
            buffers,
            entries: Mutex::default(),
            open: Arc::new(Semaphore::new(MAX_LINKS)),
            received: Arc::default(),
        })
    }

    pub(in crate::swarm) fn received(&self) -> &Received {
        &self.received
    }

    /// Handles a corrupt block received on `link`. If it uses RDMA, a device may be at fault: closes the link, makes
    /// the next one use TCP, and returns `true`.
    pub(in crate::swarm) fn fall_back(&self, link: &Link, why: &str) -> bool {
        let Some(rdma) = self.rdma.as_ref().filter(|_| link.transport() != TCP) else {
            return false;
        };
        rdma.damaged(&link.shared.node_id, why);
        link.abandon(why);
        true
    }

    /// The link to a peer, dialled if there is none.
    pub(in crate::swarm) async fn get(
        self: &Arc<Self>,
        peer: &PeerAddress,
    ) -> Result<Arc<Link>, ConnectError> {
        let entry = {
            let mut entries = self.entries.lock();
            // Forget entries that nobody uses, so that the map does not grow with every peer ever seen.
            entries
                .retain(|_, s| Arc::strong_count(s) > 1 || s.try_lock().is_ok_and(|l| l.strong_count() > 0));
            entries
                .entry((peer.node_id.clone(), peer.data_address.clone()))
                .or_default()
                .clone()
        };
        let mut open = entry.lock().await;
        if let Some(link) = open.upgrade().filter(|link| link.alive()) {
            return Ok(link);
        }
        let permit = self.permit()?;
        let rest = || self.rdma.as_ref()?.rests_until(&peer.node_id);
        let before = rest();
        let connection = match self.dial(peer).await {
            // A new RDMA back-off means that RDMA failed, not the peer. Dial again, which now uses TCP.
            Err(_) if rest() > before => self.dial(peer).await?,
            dialled => dialled?,
        };
        let better_from = connection.better_from;
        let link = Link::start(connection, Role::Primary, permit, self.received.clone());
        *open = Arc::downgrade(&link);
        if let (Some(from), Some(rdma)) = (better_from, &self.rdma) {
            let search = Search {
                links: self.clone(),
                rdma: rdma.clone(),
                peer: peer.clone(),
                entry: entry.clone(),
                old: Arc::downgrade(&link),
            };
            spawn(search.run(from));
        }
        Ok(link)
    }

    /// A permit to open a lane, or `None` if the node has reached its limit on lanes.
    pub(in crate::swarm) fn lane_permit(&self) -> Option<OwnedSemaphorePermit> {
        self.lanes.clone().try_acquire_owned().ok()
    }

    /// Dials an additional TCP connection that only the caller uses.
    pub(in crate::swarm) async fn lane(
        &self,
        peer: &PeerAddress,
        permit: OwnedSemaphorePermit,
    ) -> Result<Arc<Link>, ConnectError> {
        let connection = self.lane_transport.connect(peer, self.buffers.clone()).await?;
        Ok(Link::start(connection, Role::Lane, permit, self.received.clone()))
    }

    fn permit(&self) -> Result<OwnedSemaphorePermit, ConnectError> {
        let permit = self.open.clone().try_acquire_owned();
        permit.map_err(|_| ConnectError::TooMany { limit: MAX_LINKS })
    }

    async fn dial(&self, peer: &PeerAddress) -> Result<Connection, ConnectError> {
        self.transport.connect(peer, self.buffers.clone()).await
    }
}

/// Looks for a faster link to a peer: RDMA instead of TCP, or more rails (pairs of RDMA ports). It dials in the
/// background while the current link stays in use, and ends when that link closes or no better one is expected.
struct Search {
    links: Arc<Links>,
    rdma: Arc<Fabric>,
    peer: PeerAddress,
    entry: SharedLink,
    old: Weak<Link>,
}

impl Search {
    async fn run(mut self, from: Instant) {
        let mut next = Some(from);
        while let Some(from) = next {
            let Some((closed, transport)) = self.old.upgrade().map(|old| (old.stop.clone(), old.transport()))
            else {
                return;
            };
            let mbps = (transport != TCP).then(|| self.rdma.latest_mbps(&self.peer.node_id));
            let Some((connection, permit)) =
                closed.run_until_cancelled(self.find(from, mbps)).await.flatten()
            else {
                return;
            };
            next = connection.better_from;
            let better = Link::start(connection, Role::Primary, permit, self.links.received.clone());
            if !self.replace(&better).await {
                return;
            }
            // Keep the new link open until the users of the old one have moved to it.
            spawn(async move {
                closed.cancelled().await;
                tokio::time::sleep(UPGRADE_LINGER).await;
                drop(better);
            });
        }
    }

    /// Makes `better` the peer's link. Returns `false` if the old link has been lost or replaced in the meantime.
    async fn replace(&mut self, better: &Arc<Link>) -> bool {
        let mut open = self.entry.lock().await;
        let Some(old) = self.old.upgrade().filter(|_| open.ptr_eq(&self.old)) else {
            return false;
        };
        self.old = Arc::downgrade(better);
        *open = self.old.clone();
        old.superseded.store(true, Ordering::Relaxed);
        true
    }

    /// Dials until it gets an RDMA connection faster than `mbps`, the current link's speed (`None` for TCP). Returns
    /// `None` once no faster connection is expected.
    async fn find(&self, mut from: Instant, mbps: Option<u64>) -> Option<(Connection, OwnedSemaphorePermit)> {
        let mut pause = UPGRADE_INTERVAL;
        loop {
            tokio::time::sleep_until(from.into()).await;
            from = Instant::now() + UPGRADE_INTERVAL;
            if !self.rdma.is_usable() {
                continue;
            }
            if let Some(until) = self.rdma.rests_until(&self.peer.node_id) {
                from = until;
                continue;
            }
            let Ok(permit) = self.links.permit() else { continue };
            match self.links.dial(&self.peer).await {
                Ok(connection) if connection.transport == TCP => {
                    from = connection.better_from.unwrap_or(from).max(from);
                }
                Ok(connection)
                    if mbps.is_none_or(|mbps| self.rdma.latest_mbps(&self.peer.node_id) > mbps) =>
                {
                    return Some((connection, permit));
                }
                Ok(connection) => from = connection.better_from?.max(from),
                // If the peer is gone, the users of the old link notice that themselves.
                Err(error) => {
                    tracing::debug!(node = %self.peer.node_id, %error, "cannot open an RDMA connection");
                    from = Instant::now() + pause;
                    pause = (2 * pause).min(UPGRADE_BACKOFF_MAX);
                }
            }
        }
    }
}
