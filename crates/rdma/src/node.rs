//! A node's RDMA: its devices, its two pools, and the making of connections.

use crate::{
    choice::{Endpoint, Gid, Mtu, best_ranked},
    device::{Device, DeviceError},
    host::{Host, KERNEL},
    keeper::{self, Graveyard},
    pool::Pool,
    preflight::{Report, UsableWay},
    queue::Way,
    rail::{self, MAX_RAILS, PairState, PortInfo, PortPair, RailEnd},
    reader::Offer,
    server::Server,
    slab::Purpose,
};
use parking_lot::Mutex;
use std::{
    cmp::Reverse,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};
use tokio::sync::watch;

/// The operator's RDMA settings.
#[derive(Clone, Debug)]
pub struct Config {
    /// Names of the devices to use; empty: all.
    pub devices: Vec<String>,
    /// Only this port of each.
    pub port: Option<u8>,
    /// Only this entry of the GID tables.
    pub gid_index: Option<u32>,
    /// At most this path MTU.
    pub mtu: Option<Mtu>,
    /// Of the packets.
    pub traffic_class: u8,
    /// Most bytes of registered memory, half of them to serve from and half to receive into.
    pub memory_bytes: usize,
    /// Blocks under way on one connection.
    pub depth: u32,
    /// How long to look for completions before sleeping until one comes.
    pub spin: Duration,
    /// Service level of outgoing packets, 0 to 15.
    pub service_level: u8,
    /// InfiniBand partition key; the membership bit is ignored. `None`: the first entry of each port's table.
    pub pkey: Option<u16>,
    /// Do not request PCIe relaxed ordering for registered memory.
    pub strict_ordering: bool,
}

impl Config {
    /// Whether the device of this name is to be used.
    pub fn wants(&self, device: &str) -> bool {
        self.devices.is_empty() || self.devices.iter().any(|d| d == device)
    }
}

/// Why there is no connection by RDMA.
#[derive(Debug, thiserror::Error)]
pub enum SetUpError {
    /// Nothing is usable now.
    #[error("no RDMA device is usable: {0}")]
    Nothing(String),
    /// The peer's address fits none of this node's.
    #[error("no RDMA port of this node is on the network of the peer's {0:?}")]
    NoMatch(Gid),
    /// The peer's numbers make no sense.
    #[error("the peer offers {0}")]
    Peer(String),
    /// The device would not.
    #[error(transparent)]
    Device(#[from] DeviceError),
}

/// A usable port of an open device.
#[derive(Clone, Debug)]
pub(crate) struct OpenWay {
    pub(crate) device: Arc<Device>,
    pub(crate) way: UsableWay,
    pub(crate) info: PortInfo,
}

/// A peer's port and the local port chosen for it.
#[derive(Debug)]
pub struct Pairing {
    /// Index of the peer's offer.
    pub offer: usize,
    /// Speed of the slower port in Mbit/s; 0 if unknown.
    pub mbps: u32,
    peer: RailEnd,
    local: OpenWay,
    gid: Gid,
}

impl Pairing {
    /// The peer's port and the local one.
    pub fn ports(&self) -> PortPair {
        PortPair::new(self.peer.port.position, self.local.info.position)
    }
}

/// See the module.
pub struct Rdma {
    host: &'static Host,
    config: Config,
    serving: Arc<Pool>,
    receiving: Arc<Pool>,
    /// Short sections.
    ways: Mutex<Vec<OpenWay>>,
    /// When the keeper last said which there are. Short sections.
    looked: Mutex<Instant>,
    report: watch::Sender<Arc<Report>>,
    /// Which way the next connection takes: in turn.
    next: AtomicUsize,
    graveyard: Graveyard,
}

impl std::fmt::Debug for Rdma {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Rdma")
            .field("config", &self.config)
            .finish_non_exhaustive()
    }
}

impl Rdma {
    /// Looks at the devices, once before this returns unless a driver takes longer than [`keeper::LOOK_TIMEOUT`], and
    /// follows them from then on. That there is none is not an error: one may come. Blocks.
    pub fn start(config: Config) -> std::io::Result<Arc<Self>> {
        Self::start_on(&KERNEL, config)
    }

    pub(crate) fn start_on(host: &'static Host, config: Config) -> std::io::Result<Arc<Self>> {
        let (graveyard, inbox) = keeper::channel();
        let half = config.memory_bytes / 2;
        let rdma = Arc::new(Self {
            host,
            serving: Pool::new(Purpose::Serve, half, graveyard.clone()),
            receiving: Pool::new(Purpose::Receive, half, graveyard.clone()),
            ways: Mutex::default(),
            looked: Mutex::new(Instant::now()),
            report: watch::Sender::default(),
            next: AtomicUsize::new(0),
            config,
            graveyard,
        });
        if !keeper::start(&rdma, inbox)? {
            rdma.notice_hang();
        }
        Ok(rdma)
    }

    /// As given.
    pub fn config(&self) -> &Config {
        &self.config
    }

    pub(crate) fn host(&self) -> &'static Host {
        self.host
    }

    /// How things were at the last look.
    pub fn report(&self) -> Arc<Report> {
        self.report.borrow().clone()
    }

    /// The same, and how they will be.
    pub fn reports(&self) -> watch::Receiver<Arc<Report>> {
        self.report.subscribe()
    }

    /// Memory that peers read.
    pub fn serving(&self) -> &Arc<Pool> {
        &self.serving
    }

    /// Memory that is read into.
    pub fn receiving(&self) -> &Arc<Pool> {
        &self.receiving
    }

    /// Most bytes that one peer may have granted at a time: a quarter of what is served from, so that a few that are slow
    /// do not hold up the others; but one of the largest blocks.
    pub fn granted_bytes_per_peer(&self) -> usize {
        (self.serving.max_bytes() / 4).max(crate::pool::MAX_SLAB_BYTES)
    }

    /// Why no connection can be made now, if none can. Does not block, whatever the drivers do.
    pub fn check(&self) -> Result<(), SetUpError> {
        self.ways().map(drop)
    }

    fn ways(&self) -> Result<Vec<OpenWay>, SetUpError> {
        self.notice_hang();
        let ways = self.ways.lock();
        let alive = ways.iter().filter(|w| !w.device.gone().is_cancelled());
        let ways: Vec<_> = alive.cloned().collect();
        match ways.is_empty() {
            true => Err(SetUpError::Nothing(self.report().to_string())),
            false => Ok(ways),
        }
    }

    /// One end of a new connection, to be offered to a peer with which RDMA failed so often of late; the ports that it is
    /// likeliest to reach take turns. Blocks; must be called in a runtime.
    pub fn offer(&self, failures: u32) -> Result<Offer, SetUpError> {
        self.offer_on(self.next_way(&self.ways()?, failures))
    }

    /// An offer on every usable port, or on the fastest [`MAX_RAILS`]. `failures` with this peer vary which ports are
    /// omitted. Fails only if no port works. Blocks; must be called in a runtime.
    pub fn offer_rails(&self, failures: u32) -> Result<Vec<Offer>, SetUpError> {
        let mut ways = self.ways()?;
        ways.sort_by_key(|w| (Reverse(w.info.mbps), w.way.gid.rank()));
        let ways = rail::ports_to_offer(ways, failures);
        let (mut offers, mut failure) = (Vec::new(), None);
        for way in &ways {
            match self.offer_on(way) {
                Ok(offer) => offers.push(offer),
                Err(error) => failure = Some(error),
            }
        }
        match failure {
            Some(error) if offers.is_empty() => return Err(error),
            Some(error) => tracing::warn!(%error, "cannot offer an RDMA port; using the others"),
            None => {}
        }
        Ok(offers)
    }

    fn next_way<'a>(&self, ways: &'a [OpenWay], failures: u32) -> &'a OpenWay {
        let best = best_ranked(ways, |w| w.way.gid, failures);
        best[self.next.fetch_add(1, Ordering::Relaxed) % best.len()]
    }

    fn offer_on(&self, OpenWay { device, way, info }: &OpenWay) -> Result<Offer, SetUpError> {
        let limits = (self.config.depth, way.largest_message);
        Ok(Offer::new(
            device,
            self.way(way, way.gid),
            *info,
            limits,
            self.config.spin,
            self.graveyard.clone(),
        )?)
    }

    /// The other end of what a peer offered, and what it must know. Blocks.
    pub fn answer(&self, offer: &Endpoint) -> Result<(Server, Endpoint), SetUpError> {
        let end = RailEnd {
            endpoint: *offer,
            port: PortInfo::default(),
        };
        let pairings = self.choose_rails(&[end], |_| PairState::Untried)?;
        let (server, own) = self.answer_rail(&pairings[0])?;
        Ok((server, own.endpoint))
    }

    /// Chooses a local port for as many of the offered ones as possible, at least one. `state` gives the results of earlier
    /// connections from this peer. Does not block.
    pub fn choose_rails(
        &self,
        offers: &[RailEnd],
        state: impl Fn(PortPair) -> PairState,
    ) -> Result<Vec<Pairing>, SetUpError> {
        if !(1..=MAX_RAILS).contains(&offers.len()) {
            return Err(SetUpError::Peer(format!(
                "{} ports, expected 1 to {MAX_RAILS}",
                offers.len()
            )));
        }
        for offer in offers {
            offer.endpoint.check().map_err(SetUpError::Peer)?;
        }
        let mut ways = self.ways()?;
        if offers.len() == 1 {
            // Random, because two nodes that both take turns could miss each other on every retry.
            let start = crate::random_24_bits() as usize % ways.len();
            ways.rotate_left(start);
        }
        let mut order: Vec<_> = (0..offers.len()).collect();
        order.sort_by_key(|at| offers[*at].port.position);
        let offered: Vec<_> = order
            .iter()
            .map(|at| (offers[*at].endpoint.gid, offers[*at].port))
            .collect();
        let local: Vec<_> = ways.iter().map(|w| (&w.way.gids[..], w.info)).collect();
        let pairs = rail::pair(&offered, &local, state);
        if pairs.is_empty() {
            return Err(SetUpError::NoMatch(offers[0].endpoint.gid));
        }
        let pairings = pairs.into_iter().map(|(at, port, gid)| {
            let (peer, local) = (offers[order[at]], ways[port].clone());
            Pairing {
                offer: order[at],
                mbps: peer.port.mbps.min(local.info.mbps),
                peer,
                local,
                gid,
            }
        });
        Ok(pairings.collect())
    }

    /// Connects one rail, and returns the end to send to the peer. Blocks.
    pub fn answer_rail(&self, pairing: &Pairing) -> Result<(Server, RailEnd), DeviceError> {
        let OpenWay { device, way, info } = &pairing.local;
        let way = self.way(way, pairing.gid);
        let (server, endpoint) = Server::new(device, way, &pairing.peer, self.graveyard.clone())?;
        Ok((
            server,
            RailEnd {
                endpoint,
                port: *info,
            },
        ))
    }

    fn way(&self, way: &UsableWay, gid: Gid) -> Way {
        Way {
            port: way.port,
            gid,
            lid: way.lid,
            mtu: way.mtu,
            traffic_class: self.config.traffic_class,
        }
    }

    /// While the keeper hangs in a driver nobody would end a connection or see a device go: there is no way until its next look.
    fn notice_hang(&self) {
        let looked = self.looked.lock();
        if looked.elapsed() >= keeper::LOOK_TIMEOUT {
            self.publish(Vec::new(), Report::unanswered(keeper::LOOK_TIMEOUT));
        }
    }

    pub(crate) fn set_ways(&self, ways: Vec<OpenWay>, report: Report) {
        *self.looked.lock() = Instant::now();
        self.publish(ways, report);
    }

    fn publish(&self, ways: Vec<OpenWay>, report: Report) {
        *self.ways.lock() = ways;
        self.report.send_if_modified(|last| {
            let is_news = **last != report;
            if is_news {
                *last = Arc::new(report);
            }
            is_news
        });
    }

    pub(crate) fn forget(&self, device: &Arc<Device>) {
        self.ways.lock().retain(|w| !Arc::ptr_eq(&w.device, device));
        self.serving.forget_stale();
        self.receiving.forget_stale();
    }

    pub(crate) fn forget_idle(&self) {
        self.serving.forget_idle();
        self.receiving.forget_idle();
    }

    /// Slabs ever lent, and whether none is now.
    pub(crate) fn lent(&self) -> (u64, bool) {
        let (a, b) = (self.serving.lent(), self.receiving.lent());
        (a.0 + b.0, a.1 && b.1)
    }
}
