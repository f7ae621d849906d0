//! Blocks by RDMA: the one who serves says where in its registered memory a block is, the one who fetches reads it from
//! there (`peer.proto` has the messages, the crate `mooncake-rdma` the verbs).
//!
//! A connection begins as one over TCP, with the same hello: only who passed it learns of a queue pair or a key. Both ends
//! then say whether they can; if not, blocks go over the connection itself, so that a failed set-up costs one exchange.
//! Before a connection by RDMA is used at all, the one who fetches reads something by it: a network that lets the set-up
//! through and not the reads is found out then. After a failure RDMA rests with that peer, longer each time ([`rests`]), and
//! connections in the meantime are plain ones.
//!
//! Guaranteed: a device that is missing, fails or is taken away costs a connection at most, never more: the next one goes
//! over TCP. Registered memory stays within its bound, and one connection within [`Rdma::granted_bytes_per_peer`]. Not
//! guaranteed: that a peer which answers pings reads what it asked for; after [`super::block_time`] its connection is closed.

mod accept;
mod dial;
mod fetching;
mod frames;
pub mod rests;
mod serving;

pub(super) use serving::GrantRoom;

use super::{Connection, buffer::BufferPool, frame::Kind, tcp};
use frames::{Frames, Writer};
use mooncake_proto::{hello::PeerInfo, pb::peer as pb};
use mooncake_rdma::{
    Endpoint, Gid, GidKind, Lease, Mtu, Pool, Rdma, Room as SlabRoom,
    device::Device,
    rail::{PortInfo, RailEnd},
};
use mooncake_tls::{ReadHalf, WriteHalf};
use parking_lot::Mutex;
use prost::Message;
use rests::Rests;
use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};
use tokio::{sync::Semaphore, time::timeout};

/// Longest wait for the peer's set up: it makes its end of the connection meanwhile, a few calls of its card's driver.
const SET_UP_TIMEOUT: Duration = Duration::from_secs(10);
/// Longest wait for a call of a card's driver, and for its turn. One that hangs must not keep a connection from being a plain
/// one.
const KERNEL_TIMEOUT: Duration = Duration::from_secs(4);
/// Concurrent driver calls, for set-ups and for memory.
const MAX_DRIVER_CALLS: usize = 8;
/// Calls that may block in the kernel concurrently: each takes a thread.
pub const MAX_KERNEL_CALLS: usize = MAX_DRIVER_CALLS;
/// What is read before a connection is used. Several packets, of the largest size that the ports bear: what is wrong with a
/// network is often that it drops those.
const TRIAL_BYTES: u32 = 64 << 10;
/// Longest wait for memory for it, of either end: at one that is busy others have their turn first.
const TRIAL_ROOM_TIMEOUT: Duration = Duration::from_secs(1);
/// The request that it answers: those of blocks begin with 1.
const TRIAL_ID: u64 = 0;
/// Longest reason of a peer that is shown.
const MAX_SHOWN_CHARS: usize = 256;

type Halves = (ReadHalf, WriteHalf);

/// This node's RDMA, as its data connections use it.
#[derive(Debug)]
pub struct Fabric {
    rdma: Arc<Rdma>,
    /// Peers that this node fetches from. Short sections.
    rests: Mutex<Rests>,
    /// Peers that this node serves, where the fault was this node's. Short sections.
    own_rests: Mutex<Rests>,
    /// Counts, per peer, the recent set-ups in which no rail connected.
    failed_pairings: Mutex<Rests>,
    kernel: Arc<Semaphore>,
    fallbacks: AtomicU64,
}

impl Fabric {
    /// For all connections of a node.
    pub fn new(rdma: Arc<Rdma>) -> Arc<Self> {
        Arc::new(Self {
            rdma,
            rests: Mutex::default(),
            own_rests: Mutex::default(),
            kernel: Arc::new(Semaphore::new(MAX_DRIVER_CALLS)),
            failed_pairings: Mutex::default(),
            fallbacks: AtomicU64::new(0),
        })
    }

    /// The devices and pools.
    pub fn rdma(&self) -> &Arc<Rdma> {
        &self.rdma
    }

    /// Whether a device can be used now.
    pub fn is_usable(&self) -> bool {
        self.rdma.check().is_ok()
    }

    /// How often RDMA failed, in set-up or in use, so that TCP was used instead.
    pub fn fallbacks(&self) -> u64 {
        self.fallbacks.load(Ordering::Relaxed)
    }

    /// Runs what may block in the kernel, in turn; an error is of that, or of [`KERNEL_TIMEOUT`]. What comes after that is
    /// dropped.
    async fn blocking<T: Send + 'static>(&self, call: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
        let kernel = self.kernel.clone();
        let done = async {
            let turn = kernel.acquire_owned().await.map_err(io::Error::other)?;
            let called = tokio::task::spawn_blocking(move || {
                let result = call();
                drop(turn);
                result
            });
            called.await.map_err(io::Error::other)
        };
        timeout(KERNEL_TIMEOUT, done).await.unwrap_or_else(|_| {
            let s = KERNEL_TIMEOUT.as_secs();
            let what = format!("the device's driver did not answer within {s} s");
            Err(io::Error::new(io::ErrorKind::TimedOut, what))
        })
    }

    /// Until when RDMA is not to be tried with a peer that this node fetches from, if it is not.
    pub fn rests_until(&self, node_id: &str) -> Option<Instant> {
        let rests = self.rests.lock();
        rests.resting(node_id, Instant::now()).map(|(until, _)| until)
    }

    /// What was read from this peer is not what it should be: RDMA rests with it, as after any failure.
    pub fn damaged(&self, node_id: &str, why: &str) {
        self.failed(node_id, why, Duration::ZERO, true);
    }

    /// RDMA with this peer failed on the way in (`fetching`) or out. Until when it rests.
    fn failed(&self, node_id: &str, why: &str, lasted: Duration, fetching: bool) -> Instant {
        let now = Instant::now();
        let rests = if fetching { &self.rests } else { &self.own_rests };
        let until = rests.lock().failed(node_id, why, lasted, now);
        self.fallbacks.fetch_add(1, Ordering::Relaxed);
        let rest_s = (until - now).as_secs();
        tracing::warn!(node = %node_id, %why, rest_s, "RDMA failed; blocks go over TCP for now");
        until
    }

    /// The slab that there is room for. Waits for the driver, but not for ever.
    async fn take(&self, room: SlabRoom, device: &Arc<Device>) -> Result<Lease, String> {
        let room = match room.take_idle(device) {
            Ok(slab) => return Ok(slab),
            Err(room) => room,
        };
        let own = device.clone();
        match self.blocking(move || room.take(&own)).await {
            Ok(taken) => taken.map_err(|e| e.to_string()),
            Err(e) => Err(format!("{}: registering memory: {e}", device.name().name)),
        }
    }
}

/// The rails that work, or the first error if none does.
fn working<T>(node_id: &str, rails: Vec<Result<T, String>>) -> Result<Vec<T>, String> {
    let errors: Vec<_> = rails.iter().filter_map(|rail| rail.as_ref().err()).collect();
    if let Some(&why) = errors.first() {
        if errors.len() == rails.len() {
            return Err(why.clone());
        }
        tracing::warn!(node = %node_id, failed = errors.len(), %why, "some RDMA rails failed; using the others");
    }
    Ok(rails.into_iter().flatten().collect())
}

/// Room for what a connection is tried out with.
async fn trial_room(pool: &Arc<Pool>) -> Result<SlabRoom, String> {
    let room = timeout(TRIAL_ROOM_TIMEOUT, pool.room(TRIAL_BYTES as usize)).await;
    room.map_err(|_| "all of its registered memory is in use at the moment".to_owned())
}

/// The connection as it is, for blocks too.
fn plain(
    frames: Frames,
    writer: Writer,
    peer: PeerInfo,
    buffers: Arc<BufferPool>,
    better_from: Instant,
    why: &str,
) -> Connection {
    tracing::info!(node = %peer.node_id, %why, "blocks go over TCP");
    let mut connection = tcp::connection((frames.into_half(), writer.into_half()), peer, buffers);
    connection.better_from = Some(better_from);
    connection
}

async fn set_up(frames: &mut Frames) -> io::Result<pb::RdmaSetUp> {
    let invalid = |what: String| io::Error::new(io::ErrorKind::InvalidData, what);
    let (header, body) = timeout(SET_UP_TIMEOUT, frames.next()).await.map_err(|_| {
        io::Error::new(
            io::ErrorKind::TimedOut,
            "the peer does not say how blocks are to go",
        )
    })??;
    if header.kind != Kind::SetUp {
        return Err(invalid(format!(
            "the peer sent a {:?} frame before it said how blocks are to go",
            header.kind
        )));
    }
    pb::RdmaSetUp::decode(body).map_err(|e| invalid(format!("the peer's set up cannot be read: {e}")))
}

/// A peer's text, of bounded length and without control characters.
fn shown(text: &str) -> String {
    let clean = text.chars().map(|c| if c.is_control() { ' ' } else { c });
    clean.take(MAX_SHOWN_CHARS).collect()
}

fn to_wire(RailEnd { endpoint: e, port }: &RailEnd) -> pb::RdmaEndpoint {
    pb::RdmaEndpoint {
        queue_pair: e.queue_pair,
        first_packet: e.first_packet,
        gid: e.gid.raw.to_vec().into(),
        gid_kind: e.gid.kind.number(),
        lid: e.lid.into(),
        mtu: e.mtu.number(),
        reads: e.reads.into(),
        grh_required: port.grh_required,
        mbps: port.mbps,
        position: port.position,
        offer: 0,
    }
}

/// Checked; the text says what is wrong.
fn from_wire(e: &pb::RdmaEndpoint) -> Result<RailEnd, String> {
    let endpoint = Endpoint {
        queue_pair: e.queue_pair,
        first_packet: e.first_packet,
        gid: Gid {
            // Where it is in the peer's table is the peer's matter.
            index: 0,
            kind: GidKind::from_number(e.gid_kind).ok_or_else(|| format!("a GID of kind {}", e.gid_kind))?,
            raw: e
                .gid
                .as_ref()
                .try_into()
                .map_err(|_| format!("a GID of {} bytes", e.gid.len()))?,
        },
        lid: e.lid.try_into().map_err(|_| format!("a LID of {}", e.lid))?,
        mtu: Mtu::from_number(e.mtu).ok_or_else(|| format!("an MTU of number {}", e.mtu))?,
        reads: u8::try_from(e.reads).unwrap_or(u8::MAX),
    };
    endpoint.check()?;
    let port = PortInfo {
        mbps: e.mbps,
        position: e.position,
        grh_required: e.grh_required,
    };
    Ok(RailEnd { endpoint, port })
}

/// On a host without devices, or with some that are called otherwise.
#[cfg(test)]
pub(crate) fn without_device() -> Arc<Fabric> {
    let config = mooncake_rdma::fake::config("no such device");
    Fabric::new(Rdma::start(config).unwrap())
}

#[cfg(test)]
mod tests;
