//! In-process fake RDMA devices, for tests on hosts without real ones. They implement the libibverbs calls that this
//! crate makes. Both ends of a connection are in one process, and a read is a memory copy. Tests can inject the
//! failures of real devices, but the fakes model neither a card's speed nor the order of its operations.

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

/// The fake devices of all tests in this process, including unplugged ones. Each test selects its own by name.
static DEVICES: Mutex<Vec<Arc<State>>> = Mutex::new(Vec::new());
static NEXT_DEVICE: AtomicU64 = AtomicU64::new(1);
static NEXT_BIRTH: AtomicU64 = AtomicU64::new(1);

/// The hardware and cabling that a fake device imitates.
#[derive(Clone, Debug, Default)]
pub struct Card {
    /// Makes it an InfiniBand card with this LID.
    pub lid: Option<u16>,
    /// Whether the card requires a global route header on every packet that it sends or receives.
    pub grh_required: bool,
    /// Reads succeed only between cards on the same network.
    pub network: u32,
    /// Whether the link runs at 100 Gbit/s instead of 400 Gbit/s.
    pub slow: bool,
    /// The partition table.
    pub pkeys: Vec<u16>,
    /// Registration with relaxed ordering fails.
    pub rejects_relaxed_ordering: bool,
}

/// What a fake device was asked to do.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    /// The number of memory registrations.
    pub registrations: usize,
    /// The number of registrations that requested relaxed ordering.
    pub relaxed_registrations: usize,
    /// Bytes read from peers.
    pub bytes_read: u64,
    /// The service level of the most recently connected queue pair.
    pub service_level: u8,
    /// The partition key index of the most recently initialized queue pair.
    pub pkey_index: u16,
}

#[derive(Default)]
struct State {
    number: u64,
    card: Mutex<Card>,
    usage: Mutex<Usage>,
    /// Pending asynchronous events.
    events: Mutex<Vec<i32>>,
    /// The GID of each port.
    ports: Vec<[u8; 16]>,
    /// A number that is unique to each time the device is plugged in, or 0 while it is unplugged.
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

/// The settings of a test node that uses only the named device, with the smallest memory pools.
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

/// A fake device with one port for each address that it was created with. Dropping this removes the device.
pub struct FakeDevice(Arc<State>);

impl FakeDevice {
    /// Creates a device with one port, on the default network that all fake devices share.
    pub fn new() -> Self {
        Self::with_ports(&[Ipv4Addr::new(10, 0, 0, 1).to_ipv6_mapped().octets()])
    }

    /// Creates a device with one port for each of these RoCE v2 addresses.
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

    /// Creates a device with one port that behaves like `card`.
    pub fn with_card(card: Card) -> Self {
        let device = Self::new();
        *device.0.card.lock() = card;
        device
    }

    /// What the device has been asked to do so far.
    pub fn usage(&self) -> Usage {
        *self.0.usage.lock()
    }

    /// Changes the card and queues an asynchronous event of this `ibv_event_type`.
    pub fn raise(&self, event: i32, change: impl FnOnce(&mut Card)) {
        change(&mut self.0.card.lock());
        self.0.events.lock().push(event);
    }

    /// Starts a node that uses this device, with the smallest memory pools.
    pub fn start(&self) -> Arc<Rdma> {
        start(std::slice::from_ref(self), |_| {})
    }

    /// Plugs the device in, or unplugs it. Either way, calls on contexts that were opened earlier fail afterwards.
    pub fn plug(&self, is_in: bool) {
        let birth = if is_in { NEXT_BIRTH.fetch_add(1, SeqCst) } else { 0 };
        self.0.birth.store(birth, SeqCst);
    }

    /// Makes calls fail with `EIO`, like those to a card whose firmware has stopped.
    pub fn fail(&self, fails: bool) {
        self.0.fails.store(fails, SeqCst);
    }

    /// Makes memory registration fail with `errno`, or succeed again if `errno` is 0.
    pub fn refuse_memory(&self, errno: i32) {
        self.0.refuses.store(errno, SeqCst);
    }

    /// Makes memory registration and deregistration block until this is called with `false`.
    pub fn stall_memory(&self, stalls: bool) {
        *self.0.stalls.lock() = stalls;
        self.0.goes_on.notify_all();
    }

    /// Makes this device's reads get no response, as if a firewall dropped RoCE packets. The reads fail immediately,
    /// whereas a real card would retry for seconds.
    pub fn deafen(&self, is_deaf: bool) {
        self.0.is_deaf.store(is_deaf, SeqCst);
    }

    /// Makes this device's reads hang, without a completion or an error.
    pub fn swallow_reads(&self, swallows: bool) {
        self.0.swallows.store(swallows, SeqCst);
    }

    /// Makes this device flip one bit in each read, and still report success.
    pub fn damage_reads(&self, damages: bool) {
        self.0.damages.store(damages, SeqCst);
    }

    /// Makes destroying this device's queue pairs fail with `EBUSY`.
    pub fn keep_pairs(&self, keeps: bool) {
        self.0.keeps_pairs.store(keeps, SeqCst);
    }

    /// The number of times that the device's completion queues were polled.
    pub fn polls(&self) -> usize {
        self.0.polls.load(SeqCst)
    }

    /// The number of verbs objects that were created on this device and not yet destroyed.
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
