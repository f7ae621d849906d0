//! Carries turmoil's packets between hosts, with latency and cut links.
//!
//! A packet on a cut link is retried with TCP's backoff. turmoil's own retransmission is off, because it counts steps instead
//! of time and does not acknowledge duplicates.

use crate::interpose::now;
use futures_util::FutureExt;
use rand::{RngExt, rngs::StdRng};
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet, VecDeque},
    hash::{DefaultHasher, Hash},
    io,
    net::{IpAddr, SocketAddr},
    rc::Rc,
    time::Duration,
};
use turmoil_net::{EnterGuard, HostId, KernelConfig, Net, Packet, Transport, shim::tokio::net::TcpListener};

/// A simulated host, identified by the last byte of its IP address. For a master, this is also its id.
pub type Host = u8;

const FIRST_RETRY: Duration = Duration::from_millis(200);
const FIRST_SYN_RETRY: Duration = Duration::from_secs(1);
/// The size of the socket buffers. It exceeds what any connection carries, because turmoil does not probe a closed TCP
/// window.
const BUFFER_BYTES: usize = 1 << 30;

pub fn ip(host: Host) -> IpAddr {
    [10, 0, 0, host].into()
}

pub fn name(host: Host) -> String {
    format!("host{host}")
}

pub fn resolve(name: &str) -> Option<IpAddr> {
    name.strip_prefix("host")?.parse().ok().map(ip)
}

fn host_of(ip: IpAddr) -> Host {
    match ip {
        IpAddr::V4(ip) => ip.octets()[3],
        IpAddr::V6(_) => 0,
    }
}

thread_local! {
    /// All listeners. They outlive their processes, because turmoil has no `SO_REUSEADDR`. A port counts as open while
    /// a process also holds the `Rc`.
    static LISTENERS: RefCell<BTreeMap<SocketAddr, Rc<TcpListener>>> = const { RefCell::new(BTreeMap::new()) };
}

pub fn listen(address: SocketAddr) -> io::Result<Rc<TcpListener>> {
    if let Some(listener) = LISTENERS.with_borrow(|all| all.get(&address).cloned()) {
        // Discard the connections that the previous process did not accept.
        while let Some(Ok(_)) = listener.accept().now_or_never() {}
        return Ok(listener);
    }
    let listener = Rc::new(
        TcpListener::bind(address)
            .now_or_never()
            .expect("binding never waits")?,
    );
    LISTENERS.with_borrow_mut(|all| all.insert(address, listener.clone()));
    Ok(listener)
}

/// The packets that are in flight in one direction of a connection, each with its time of arrival.
#[derive(Default)]
struct Flow {
    packets: VecDeque<(Duration, Packet)>,
    retries: u32,
}

/// The source and destination of a flow.
type Ends = (Host, u16, Host, u16);

/// The packets that a partly cut link loses.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Filter {
    Port(u16),
    NewConnections,
    /// Packets with a payload of more than this many bytes, as on a link with a wrong MTU.
    Larger(usize),
}

impl Filter {
    fn drops(self, packet: &Packet) -> bool {
        let Transport::Tcp(segment) = &packet.payload else {
            return false;
        };
        match self {
            Self::Port(port) => segment.dst_port == port,
            Self::NewConnections => segment.flags.syn && !segment.flags.ack,
            Self::Larger(bytes) => segment.payload.len() > bytes,
        }
    }
}

pub struct Network {
    stack: EnterGuard,
    hosts: BTreeMap<Host, HostId>,
    rng: StdRng,
    flows: BTreeMap<Ends, Flow>,
    /// When each flow's first packet is due.
    schedule: BTreeSet<(Duration, Ends)>,
    /// The links that lose every packet, as source and destination.
    pub cut: BTreeSet<(Host, Host)>,
    pub filters: Vec<((Host, Host), Filter)>,
    /// The delay of each host's link, in each direction.
    pub latency: BTreeMap<Host, Duration>,
    /// A hash of every packet and its time, used to check that two runs are identical.
    pub trace: DefaultHasher,
}

impl Network {
    pub fn new(hosts: impl Iterator<Item = Host>, rng: StdRng) -> Self {
        let config = KernelConfig::default().mtu(60_000).retx_threshold(u32::MAX);
        let mut net = Net::with_config(config.send_buf_cap(BUFFER_BYTES).recv_buf_cap(BUFFER_BYTES));
        Self {
            hosts: hosts.map(|host| (host, net.add_host(ip(host)))).collect(),
            stack: net.enter(),
            rng,
            flows: BTreeMap::new(),
            schedule: BTreeSet::new(),
            cut: BTreeSet::new(),
            filters: Vec::new(),
            latency: BTreeMap::new(),
            trace: DefaultHasher::new(),
        }
    }

    pub fn id(&self, host: Host) -> HostId {
        self.hosts[&host]
    }

    /// The links that lose any packets.
    pub fn impaired(&self) -> BTreeSet<(Host, Host)> {
        self.filters
            .iter()
            .map(|(link, _)| link)
            .chain(&self.cut)
            .copied()
            .collect()
    }

    /// Takes the packets that the hosts have queued, and schedules their arrival.
    pub fn transmit(&mut self) {
        let mut packets = Vec::new();
        self.stack.egress_all(&mut packets);
        packets.into_iter().for_each(|packet| self.send(packet));
    }

    fn send(&mut self, packet: Packet) {
        let Transport::Tcp(segment) = &packet.payload else {
            return;
        };
        let ends @ (from, _, to, _) = (
            host_of(packet.src),
            segment.src_port,
            host_of(packet.dst),
            segment.dst_port,
        );
        (now(), ends, &segment.payload).hash(&mut self.trace);
        let latency = self
            .latency
            .get(&from)
            .max(self.latency.get(&to))
            .copied()
            .unwrap_or_default();
        let arrival = now() + latency + Duration::from_micros(self.rng.random_range(1..1500));
        let flow = self.flows.entry(ends).or_default();
        if flow.packets.is_empty() {
            self.schedule.insert((arrival, ends));
        }
        flow.packets.push_back((arrival, packet));
    }

    /// Delivers the packets that are due. Returns whether there were any.
    pub fn deliver(&mut self) -> bool {
        let mut has_delivered = false;
        while let Some(&(due, ends @ (from, _, to, _))) = self.schedule.first()
            && due <= now()
        {
            self.schedule.pop_first();
            let mut flow = self.flows.remove(&ends).expect("it is scheduled");
            let (_, packet) = flow.packets.pop_front().expect("no flow is empty");
            let is_syn =
                matches!(&packet.payload, Transport::Tcp(segment) if segment.flags.syn && !segment.flags.ack);
            let is_filtered = self
                .filters
                .iter()
                .any(|(link, filter)| *link == (from, to) && filter.drops(&packet));
            if !self.cut.contains(&(from, to)) && !is_filtered {
                (flow.retries, has_delivered) = (0, true);
                self.arrive(packet);
            } else if !is_syn || flow.retries < 2 {
                // Retransmit the packet later. A SYN is retried only twice, because every program has given up by the
                // third retry.
                let delay = if is_syn { FIRST_SYN_RETRY } else { FIRST_RETRY } * (1 << flow.retries);
                flow.packets.push_front((now() + delay, packet));
                flow.retries += 1;
            }
            if let Some((next, _)) = flow.packets.front() {
                self.schedule.insert((*next, ends));
                self.flows.insert(ends, flow);
            }
        }
        has_delivered
    }

    /// Delivers a packet. If the process that listened on its port has ended, the connection is reset.
    fn arrive(&mut self, mut packet: Packet) {
        let Transport::Tcp(segment) = &mut packet.payload else {
            return;
        };
        let port = SocketAddr::new(packet.dst, segment.dst_port);
        if !segment.flags.rst && LISTENERS.with_borrow(|all| all.get(&port).map(Rc::strong_count)) == Some(1)
        {
            (segment.flags.rst, segment.flags.syn) = (true, false);
            let mut reset = segment.clone();
            (reset.src_port, reset.dst_port) = (segment.dst_port, segment.src_port);
            self.send(Packet {
                src: packet.dst,
                dst: packet.src,
                ttl: packet.ttl,
                payload: Transport::Tcp(reset),
            });
        }
        self.stack.deliver(packet);
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for (address, listener) in LISTENERS.take() {
            self.stack.set_current(self.id(host_of(address.ip())));
            drop(listener);
        }
    }
}
