//! Devices that are in this process only, for tests on hosts that have none: the library's calls as far as this crate makes
//! them, with both ends of a connection in one process, where a read copies memory. What goes wrong with real devices can be
//! made to happen. Nothing here says how fast anything is, or in what order a card does things.

mod verbs;

use crate::{
    host::Host,
    memlock::Memlock,
    node::{Config, Rdma},
};
use parking_lot::{Condvar, Mutex};
use std::{
    net::Ipv4Addr,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI32, AtomicU64, AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

static HOST: Host = UNLIMITED;
pub(crate) const UNLIMITED: Host = Host {
    verbs: || Ok(&verbs::VERBS),
    present: || Ok(()),
    has_device: || true,
    birth: |node| {
        DEVICES
            .lock()
            .iter()
            .find(|d| d.node() == node)
            .map_or(0, |d| d.birth())
    },
    gid_type: |_, _, _| "RoCE v2\n".into(),
    memlock: || Memlock::Unlimited,
};

/// Those that are plugged in, or were: of all tests of the process, which tell them apart by name.
static DEVICES: Mutex<Vec<Arc<State>>> = Mutex::new(Vec::new());
static NEXT_DEVICE: AtomicU64 = AtomicU64::new(1);
static NEXT_BIRTH: AtomicU64 = AtomicU64::new(1);

/// The hardware and cabling that a fake device imitates.
#[derive(Clone, Debug, Default)]
pub struct Card {
    /// Makes it an InfiniBand card with this LID.
    pub lid: Option<u16>,
    /// It neither sends nor receives packets without a global route header.
    pub grh_required: bool,
    /// Reads succeed only between cards on the same network.
    pub network: u32,
    /// 100 Gbit/s instead of 400.
    pub slow: bool,
    /// The partition table.
    pub pkeys: Vec<u16>,
    /// Registration with relaxed ordering fails.
    pub rejects_relaxed_ordering: bool,
}

/// What a fake device was asked to do.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    /// Memory registrations.
    pub registrations: usize,
    /// Those with relaxed ordering.
    pub relaxed_registrations: usize,
    /// Bytes read from peers.
    pub bytes_read: u64,
    /// Of the last queue pair.
    pub service_level: u8,
    /// Of the last queue pair.
    pub pkey_index: u16,
}

#[derive(Default)]
struct State {
    number: u64,
    card: Mutex<Card>,
    usage: Mutex<Usage>,
    /// Pending asynchronous events.
    events: Mutex<Vec<i32>>,
    /// An address for each port.
    ports: Vec<[u8; 16]>,
    /// 0 while it is not plugged in.
    birth: AtomicU64,
    objects: AtomicUsize,
    swallows: AtomicBool,
    is_deaf: AtomicBool,
    damages: AtomicBool,
    fails: AtomicBool,
    keeps_pairs: AtomicBool,
    polls: AtomicUsize,
    refuses: AtomicI32,
    stalls: Mutex<bool>,
    goes_on: Condvar,
}

impl State {
    fn name(&self) -> String {
        format!("fake{:06}", self.number)
    }

    fn node(&self) -> String {
        format!("uverbs{}", self.number)
    }

    fn birth(&self) -> u64 {
        self.birth.load(SeqCst)
    }

    fn wait_while_stalled(&self) {
        self.goes_on.wait_while(&mut self.stalls.lock(), |stalls| *stalls);
    }
}

/// Of a node in a test that uses only the device of this name, with the least memory.
pub fn config(device: &str) -> Config {
    Config {
        devices: vec![device.to_owned()],
        port: None,
        gid_index: None,
        mtu: None,
        traffic_class: 0,
        memory_bytes: 0,
        depth: 4,
        spin: Duration::ZERO,
        service_level: 0,
        pkey: None,
        strict_ordering: false,
    }
}

/// Starts a node on `devices`, with [`config`] as changed by `change`.
pub fn start(devices: &[FakeDevice], change: impl FnOnce(&mut Config)) -> Arc<Rdma> {
    let mut config = config("");
    config.devices = devices.iter().map(|d| d.0.name()).collect();
    change(&mut config);
    Rdma::start_on(&HOST, config).expect("a thread can be started")
}

/// A device with one port for each address that it was made with. It is gone when this is dropped.
pub struct FakeDevice(Arc<State>);

impl FakeDevice {
    /// One port on a network that all of them share.
    pub fn new() -> Self {
        Self::with_ports(&[Ipv4Addr::new(10, 0, 0, 1).to_ipv6_mapped().octets()])
    }

    /// A port for each of these RoCE v2 addresses.
    pub fn with_ports(ports: &[[u8; 16]]) -> Self {
        let state = Arc::new(State {
            number: NEXT_DEVICE.fetch_add(1, SeqCst),
            ports: ports.to_vec(),
            birth: AtomicU64::new(NEXT_BIRTH.fetch_add(1, SeqCst)),
            ..State::default()
        });
        DEVICES.lock().push(state.clone());
        Self(state)
    }

    /// One port that behaves like `card`.
    pub fn with_card(card: Card) -> Self {
        let device = Self::new();
        *device.0.card.lock() = card;
        device
    }

    /// What it was asked to do so far.
    pub fn usage(&self) -> Usage {
        *self.0.usage.lock()
    }

    /// Changes the card and queues an asynchronous event of this `ibv_event_type`.
    pub fn raise(&self, event: i32, change: impl FnOnce(&mut Card)) {
        change(&mut self.0.card.lock());
        self.0.events.lock().push(event);
    }

    /// A node that uses this device, with the least memory.
    pub fn start(&self) -> Arc<Rdma> {
        start(std::slice::from_ref(self), |_| {})
    }

    /// It is taken away, and what is open of it gives errors; or it comes back.
    pub fn plug(&self, is_in: bool) {
        let birth = if is_in { NEXT_BIRTH.fetch_add(1, SeqCst) } else { 0 };
        self.0.birth.store(birth, SeqCst);
    }

    /// Every call gives an I/O error, as of a card whose firmware has stopped.
    pub fn fail(&self, fails: bool) {
        self.0.fails.store(fails, SeqCst);
    }

    /// Registering memory fails with this error number; 0: it does not.
    pub fn refuse_memory(&self, errno: i32) {
        self.0.refuses.store(errno, SeqCst);
    }

    /// Registering memory, and ending a registration, take until this is called with `false`.
    pub fn stall_memory(&self, stalls: bool) {
        *self.0.stalls.lock() = stalls;
        self.0.goes_on.notify_all();
    }

    /// No answer comes to what it reads, as where a firewall lets no RoCE through. It gives up at once; a card would after
    /// seconds.
    pub fn deafen(&self, is_deaf: bool) {
        self.0.is_deaf.store(is_deaf, SeqCst);
    }

    /// What it is to read never comes, and it does not notice.
    pub fn swallow_reads(&self, swallows: bool) {
        self.0.swallows.store(swallows, SeqCst);
    }

    /// A bit of everything that it reads is flipped, and it does not notice.
    pub fn damage_reads(&self, damages: bool) {
        self.0.damages.store(damages, SeqCst);
    }

    /// Its queue pairs cannot be destroyed.
    pub fn keep_pairs(&self, keeps: bool) {
        self.0.keeps_pairs.store(keeps, SeqCst);
    }

    /// How often it was asked for completions.
    pub fn polls(&self) -> usize {
        self.0.polls.load(SeqCst)
    }

    /// What was made of it and not destroyed.
    pub fn objects(&self) -> usize {
        self.0.objects.load(SeqCst)
    }
}

impl Default for FakeDevice {
    fn default() -> Self {
        Self::new()
    }
}

impl Drop for FakeDevice {
    fn drop(&mut self) {
        self.stall_memory(false);
        self.plug(false);
        DEVICES.lock().retain(|d| !Arc::ptr_eq(d, &self.0));
    }
}
