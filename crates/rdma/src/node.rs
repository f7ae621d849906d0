//! The RDMA state of a node: its devices, its two memory pools, and connection setup.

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
    /// The names of the devices to use. If this is empty, all devices are used.
    pub devices: Vec<String>,
    /// If set, only this port of each device is used.
    pub port: Option<u8>,
    /// If set, only this entry of each GID table is used.
    pub gid_index: Option<u32>,
    /// An upper limit for the path MTU.
    pub mtu: Option<Mtu>,
    /// The traffic class of outgoing packets.
    pub traffic_class: u8,
    /// The maximum number of bytes of registered memory. Half is for serving blocks, and half for receiving them.
    pub memory_bytes: usize,
    /// The maximum number of blocks in flight on one connection.
    pub depth: u32,
    /// How long to busy-poll for completions before sleeping until one arrives.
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

/// Why an RDMA connection could not be set up.
#[derive(Debug, thiserror::Error)]
pub enum SetUpError {
    /// No local port is currently usable.
    #[error("no RDMA device is usable: {0}")]
    Nothing(String),
    /// No local port can communicate with the peer's address.
    #[error("no RDMA port of this node is on the network of the peer's {0:?}")]
    NoMatch(Gid),
    /// The peer's offer is invalid.
    #[error("the peer offers {0}")]
    Peer(String),
    /// A call to the local device failed.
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

/// A node's RDMA devices and memory pools, from which it creates connections.
pub struct Rdma {
    host: &'static Host,
    config: Config,
    serving: Arc<Pool>,
    receiving: Arc<Pool>,
    /// The usable ports. The lock is held only briefly.
    ways: Mutex<Vec<OpenWay>>,
    /// When the keeper thread last finished a scan. The lock is held only briefly.
    looked: Mutex<Instant>,
    report: watch::Sender<Arc<Report>>,
    /// The round-robin counter that selects the port for the next offer.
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
    /// Starts the thread that scans for devices, and blocks until its first scan ends or [`keeper::LOOK_TIMEOUT`]
    /// passes. Finding no device is not an error, because one may be added later.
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

    /// The settings that this was started with.
    pub fn config(&self) -> &Config {
        &self.config
    }

    pub(crate) fn host(&self) -> &'static Host {
        self.host
    }

    /// The preflight report of the latest device scan.
    pub fn report(&self) -> Arc<Report> {
        self.report.borrow().clone()
    }

    /// Subscribes to the preflight report and its changes.
    pub fn reports(&self) -> watch::Receiver<Arc<Report>> {
        self.report.subscribe()
    }

    /// The pool of memory that peers read from.
    pub fn serving(&self) -> &Arc<Pool> {
        &self.serving
    }

    /// The pool of memory that this node reads blocks into.
    pub fn receiving(&self) -> &Arc<Pool> {
        &self.receiving
    }

    /// The maximum number of bytes granted to one peer at a time. It is a quarter of the serving pool, so that a few
    /// slow peers cannot block the others, but at least the size of the largest block.
    pub fn granted_bytes_per_peer(&self) -> usize {
        (self.serving.max_bytes() / 4).max(crate::pool::MAX_SLAB_BYTES)
    }

    /// Fails with the reason if no port is currently usable. This never blocks, even if a driver hangs.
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

    /// Creates the reading end of a new connection, to offer to a peer. The ports that the peer is most likely to reach
    /// are used round-robin. `failures` is the number of recent RDMA failures with that peer, and moves the choice to
    /// other ports. Blocks; must be called in a runtime.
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

    /// Creates the serving end for a peer's offer, and returns it with the endpoint to send to the peer. Blocks.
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
            // Start at a random port. If both nodes went round-robin, they could pick mismatched ports on every retry.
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

    /// Marks all ports as unusable until the next scan if the keeper thread hangs in a driver. Meanwhile, nothing would
    /// clean up closed connections or notice a removed device.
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

    /// The number of slabs that both pools have ever lent, and whether none is lent now.
    pub(crate) fn lent(&self) -> (u64, bool) {
        let (a, b) = (self.serving.lent(), self.receiving.lent());
        (a.0 + b.0, a.1 && b.1)
    }
}
