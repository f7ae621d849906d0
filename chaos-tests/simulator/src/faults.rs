//! The faults that the simulator chooses from at random.

use crate::{
    cluster::{Cluster, HTTP_PORT, NODES, RPC_PORT},
    interpose::IS_DNS_DOWN,
    network::{Filter, Host},
};
use rand::{
    RngExt,
    rngs::StdRng,
    seq::{IndexedRandom, SliceRandom},
};
use std::{sync::atomic::Ordering::Relaxed, time::Duration};

pub const MTU: usize = 1400;

#[derive(Clone, Debug)]
pub enum Fault {
    Kill(Vec<Host>),
    /// The hosts close no connection, and lose their unsynced writes.
    PowerLoss(Vec<Host>),
    Terminate(Host),
    Freeze(Host),
    Cut(Vec<(Host, Host)>),
    /// Drops the packets from the first host of each pair to the second.
    CutOneWay(Vec<(Host, Host)>),
    /// Drops the packets that match the filter, in both directions.
    CutPartly(Vec<(Host, Host)>, Filter),
    Latency(Host, Duration),
    SlowDisk(Vec<Host>, Duration),
    HungDisk(Host),
    /// Offsets the host's wall clock by this many seconds.
    ClockJump(Host, i64),
    DnsOutage,
    Transfer(Host),
    NodeRestart(Host),
    /// The node restarts with another disk.
    NewDisk(Host),
}

/// Draws a fault, given the masters in random order.
pub type Generator = fn(&[Host], &mut StdRng) -> Fault;

pub const GENERATORS: &[Generator] = &[
    |masters, _| Fault::Kill(vec![masters[0]]),
    |masters, rng| Fault::Kill(some_of(masters, rng)),
    |masters, rng| Fault::PowerLoss(some_of(masters, rng)),
    |masters, _| Fault::Terminate(masters[0]),
    |masters, _| Fault::Freeze(masters[0]),
    |masters, rng| Fault::Cut(links(&masters[..1], &some_of(&masters[1..], rng))),
    |masters, rng| {
        let (left, right) = masters.split_at(rng.random_range(1..=masters.len().div_ceil(2)));
        Fault::Cut(links(left, right))
    },
    |masters, rng| {
        Fault::CutOneWay(
            links(masters, masters)
                .into_iter()
                .filter(|_| rng.random_bool(0.25))
                .collect(),
        )
    },
    |masters, rng| Fault::Cut(links(&masters[..1], &some_of(&Vec::from_iter(NODES), rng))),
    |masters, rng| {
        cut_partly(
            masters,
            Filter::Port(*[RPC_PORT, HTTP_PORT].choose(rng).unwrap()),
            rng,
        )
    },
    |masters, rng| cut_partly(masters, Filter::NewConnections, rng),
    |masters, rng| cut_partly(masters, Filter::Larger(MTU), rng),
    |masters, rng| Fault::Latency(masters[0], Duration::from_millis(rng.random_range(5..=50))),
    |masters, rng| {
        Fault::SlowDisk(
            some_of(masters, rng),
            Duration::from_millis(rng.random_range(20..=300)),
        )
    },
    |masters, _| Fault::HungDisk(masters[0]),
    |masters, rng| Fault::ClockJump(masters[0], *[-3600, -20, 20, 3600].choose(rng).unwrap()),
    |_, _| Fault::DnsOutage,
    |masters, _| Fault::Transfer(masters[masters.len() - 1]),
    |_, rng| Fault::NodeRestart(rng.random_range(NODES)),
    |_, rng| Fault::NewDisk(rng.random_range(NODES)),
];

/// Returns faults that leave only a bare majority intact, which excludes the leader. Each other master is killed, or
/// loses some of its links.
pub fn around_majority(mut masters: Vec<Host>, leader: Option<Host>, rng: &mut StdRng) -> Vec<Fault> {
    masters.shuffle(rng);
    masters.sort_by_key(|host| Some(*host) == leader);
    let minority = &masters[masters.len() / 2 + 1..];
    Vec::from_iter(minority.iter().map(|&host| match rng.random_bool(0.3) {
        true => Fault::Kill(vec![host]),
        false => Fault::Cut(links(&[host], &some_of(&masters, rng))),
    }))
}

/// Impairs one follower's links to the other followers, which Raft needs only after an election.
pub fn between_followers(mut masters: Vec<Host>, leader: Option<Host>, rng: &mut StdRng) -> Fault {
    masters.retain(|host| Some(*host) != leader);
    masters.shuffle(rng);
    let (one, others) = masters.split_at(masters.len().min(1));
    let filters = [
        Filter::Port(RPC_PORT),
        Filter::NewConnections,
        Filter::Larger(MTU),
    ];
    Fault::CutPartly(links(one, others), *filters.choose(rng).unwrap())
}

fn cut_partly(masters: &[Host], filter: Filter, rng: &mut StdRng) -> Fault {
    Fault::CutPartly(links(&masters[..1], &some_of(&masters[1..], rng)), filter)
}

/// A random subset of `hosts`, which is empty only if `hosts` is.
fn some_of(hosts: &[Host], rng: &mut StdRng) -> Vec<Host> {
    let count = rng.random_range(1..=hosts.len().max(1));
    hosts.sample(rng, count).copied().collect()
}

pub fn links(from: &[Host], to: &[Host]) -> Vec<(Host, Host)> {
    let all = from.iter().flat_map(|from| to.iter().map(|to| (*from, *to)));
    all.filter(|(from, to)| from != to).collect()
}

/// Shuffles the masters. In half of the cases, the leader is then moved to the front.
pub fn shuffle(mut masters: Vec<Host>, leader: Option<Host>, rng: &mut StdRng) -> Vec<Host> {
    masters.shuffle(rng);
    if rng.random() {
        masters.sort_by_key(|host| Some(*host) != leader);
    }
    masters
}

impl Fault {
    pub fn draw(
        generators: &[Generator],
        masters: Vec<Host>,
        leader: Option<Host>,
        rng: &mut StdRng,
    ) -> Self {
        generators.choose(rng).expect("a seed has some faults")(&shuffle(masters, leader, rng), rng)
    }

    pub fn name(&self) -> String {
        format!("{self:?}")
            .chars()
            .take_while(char::is_ascii_alphabetic)
            .collect()
    }

    /// Whether this fault kills or stops the host's process.
    pub fn stops(&self, host: Host) -> bool {
        match self {
            Self::Kill(hosts) | Self::PowerLoss(hosts) => hosts.contains(&host),
            Self::Terminate(stopped) => *stopped == host,
            _ => false,
        }
    }

    /// Whether this fault stops or freezes the host's process, so that it is not expected to respond.
    pub fn silences(&self, host: Host) -> bool {
        self.stops(host) || matches!(self, Self::Freeze(frozen) if *frozen == host)
    }

    /// Whether the host does not count towards a healthy majority.
    pub fn disables(&self, host: Host) -> bool {
        self.silences(host) || matches!(self, Self::HungDisk(hung) if *hung == host)
    }
}

/// Sets the state of the network, disks, clocks and processes to the lasting effects of exactly these faults.
pub fn apply(faults: &[Fault], cluster: &mut Cluster) {
    let Cluster {
        setup,
        network,
        disks,
        processes,
        ..
    } = cluster;
    network.cut.clear();
    network.filters.clear();
    network.latency.clear();
    disks
        .values()
        .for_each(|disk| *disk.latency.lock() = Duration::ZERO);
    processes
        .values_mut()
        .for_each(|process| (process.is_frozen, process.clock_error_s) = (false, 0));
    IS_DNS_DOWN.store(false, Relaxed);
    let both_ways =
        |links: Vec<(Host, Host)>| links.into_iter().flat_map(|(from, to)| [(from, to), (to, from)]);
    let slow_down = |host: &Host, time: Duration| {
        let mut latency = disks[host].latency.lock();
        *latency = time.max(*latency);
    };
    for fault in faults {
        match fault {
            Fault::PowerLoss(hosts) => network
                .cut
                .extend(both_ways(links(hosts, &Vec::from_iter(setup.hosts())))),
            Fault::Cut(links) => network.cut.extend(both_ways(links.clone())),
            Fault::CutOneWay(links) => network.cut.extend(links),
            Fault::CutPartly(links, filter) => network
                .filters
                .extend(both_ways(links.clone()).map(|link| (link, *filter))),
            Fault::Latency(host, time) => _ = network.latency.insert(*host, *time),
            Fault::SlowDisk(hosts, time) => hosts.iter().for_each(|host| slow_down(host, *time)),
            Fault::HungDisk(host) => slow_down(host, Duration::MAX),
            Fault::Freeze(host) => {
                _ = processes
                    .entry(*host)
                    .and_modify(|process| process.is_frozen = true)
            }
            Fault::ClockJump(host, error_s) => {
                _ = processes
                    .entry(*host)
                    .and_modify(|process| process.clock_error_s = *error_s)
            }
            Fault::DnsOutage => IS_DNS_DOWN.store(true, Relaxed),
            Fault::Kill(_)
            | Fault::Terminate(_)
            | Fault::Transfer(_)
            | Fault::NodeRestart(_)
            | Fault::NewDisk(_) => {}
        }
    }
}
