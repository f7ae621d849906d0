//! Block transfer by RDMA. The serving side grants access to a block in its registered memory, and the fetching side reads
//! it. `peer.proto` defines the messages, and the `mooncake-rdma` crate wraps the verbs.
//!
//! A connection starts over TCP with the usual handshake, so only authenticated peers learn a queue pair or a key. The two
//! sides then exchange set-up messages; if either cannot use RDMA, blocks travel over the same TCP connection. The fetching
//! side tests each rail (a pair of ports) with a trial read, and `history` keeps the results for later connections. After a
//! failure, RDMA to that peer backs off ([`rests`]) and new connections use TCP.
//!
//! Guaranteed: a missing, failing or removed device costs at most one connection, and the next one uses TCP. Registered
//! memory stays within its limit, and one connection within [`Rdma::granted_bytes_per_peer`]. Not guaranteed: that a peer
//! which responds to pings reads the blocks it requested; its connection is closed after [`super::block_time`].
//!
//! A block that fails its digest ends the RDMA connection. A device may be at fault, so a peer is penalized only for
//! corrupt blocks over TCP.

mod accept;
mod dial;
mod fetching;
mod frames;
mod history;
pub(crate) mod rests;
mod serving;

pub(super) use serving::GrantRoom;

use super::{Connection, frame::Kind, tcp};
use crate::memory;
use frames::{Frames, Writer};
use history::History;
use mooncake_proto::{hello::PeerInfo, pb::peer as pb};
use mooncake_rdma::{
    Endpoint, Gid, GidKind, Lease, Mtu, Pool, Rdma, Room as SlabRoom,
    device::Device,
    rail::{PortInfo, RailEnd},
};
use mooncake_runtime::task::spawn_blocking;
use mooncake_tls::WriteHalf;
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

/// The timeout for the peer's set-up message. The peer needs a few driver calls to prepare it.
const SET_UP_TIMEOUT: Duration = Duration::from_secs(10);
/// Longest wait for a driver call, including its time in the queue. A hung driver must not prevent the fallback to TCP.
const KERNEL_TIMEOUT: Duration = Duration::from_secs(4);
/// The maximum number of concurrent driver calls, for connection set-up and for registering memory.
const MAX_DRIVER_CALLS: usize = 8;
/// The maximum number of calls that may block in the kernel concurrently. Each takes a thread.
pub(crate) const MAX_KERNEL_CALLS: usize = MAX_DRIVER_CALLS;
/// Size of a trial read. It spans several packets of the largest MTU, which misconfigured networks often drop.
const TRIAL_BYTES: u32 = 64 << 10;
/// Longest wait for registered memory for a trial read, on either side.
const TRIAL_ROOM_TIMEOUT: Duration = Duration::from_secs(1);
/// Request id of the trial read. Block requests start at 1.
const TRIAL_ID: u64 = 0;
/// Maximum length of a peer's text in logs and errors.
const MAX_SHOWN_CHARS: usize = 256;

type Halves = (tcp::Reader, WriteHalf);

/// The RDMA state that this node's data connections share: the devices, and the back-offs and history for each peer.
#[derive(Debug)]
pub(crate) struct Fabric {
    rdma: Arc<Rdma>,
    /// Back-off for peers that this node fetches from.
    rests: Mutex<Rests>,
    /// Back-off for peers that this node serves, after a local failure.
    own_rests: Mutex<Rests>,
    /// The results of each pair of ports on the connections that this node dialled.
    dialled_rails: Mutex<History>,
    /// The results of each pair of ports on the connections that this node accepted.
    accepted_rails: Mutex<History>,
    kernel: Arc<Semaphore>,
    fallbacks: AtomicU64,
}

impl Fabric {
    /// Creates the RDMA state that all connections of a node share.
    pub(crate) fn new(rdma: Arc<Rdma>) -> Arc<Self> {
        Arc::new(Self {
            rdma,
            rests: Mutex::default(),
            own_rests: Mutex::default(),
            dialled_rails: Mutex::default(),
            accepted_rails: Mutex::default(),
            kernel: Arc::new(Semaphore::new(MAX_DRIVER_CALLS)),
            fallbacks: AtomicU64::new(0),
        })
    }

    /// The RDMA devices and their pools of registered memory.
    pub(crate) fn rdma(&self) -> &Arc<Rdma> {
        &self.rdma
    }

    /// Whether a device can be used now.
    pub(crate) fn is_usable(&self) -> bool {
        self.rdma.check().is_ok()
    }

    /// How often RDMA failed, in set-up or in use, so that TCP was used instead.
    pub(crate) fn fallbacks(&self) -> u64 {
        self.fallbacks.load(Ordering::Relaxed)
    }

    /// Runs a driver call on a blocking thread. Fails after [`KERNEL_TIMEOUT`], and drops a result that arrives later.
    async fn blocking<T: Send + 'static>(&self, call: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
        let kernel = self.kernel.clone();
        let done = async {
            let turn = kernel.acquire_owned().await.map_err(io::Error::other)?;
            let called = spawn_blocking(move || {
                let result = call();
                drop(turn);
                result
            });
            called.await.map_err(io::Error::other)
        };
        timeout(KERNEL_TIMEOUT, done).await.unwrap_or_else(|_| {
            let s = KERNEL_TIMEOUT.as_secs();
            let what = format!("the device's driver did not respond within {s} s");
            Err(io::Error::new(io::ErrorKind::TimedOut, what))
        })
    }

    /// The end of the current back-off for fetching from this peer, if there is one.
    pub(crate) fn rests_until(&self, node_id: &str) -> Option<Instant> {
        let rests = self.rests.lock();
        rests.resting(node_id, Instant::now()).map(|(until, _)| until)
    }

    /// Combined speed in Mbit/s of the rails of the latest RDMA connection that this node dialled to the peer.
    pub(crate) fn latest_mbps(&self, node_id: &str) -> u64 {
        self.dialled_rails
            .lock()
            .peer(node_id, Instant::now())
            .latest_mbps
    }

    /// Reports a corrupt block from this peer. RDMA backs off, as after any failure.
    pub(crate) fn damaged(&self, node_id: &str, why: &str) {
        self.failed(node_id, why, Duration::ZERO, true);
    }

    /// Records a failure while `fetching` from the peer or serving it. Returns the end of the back-off.
    fn failed(&self, node_id: &str, why: &str, lasted: Duration, fetching: bool) -> Instant {
        let now = Instant::now();
        let rests = if fetching { &self.rests } else { &self.own_rests };
        let until = rests.lock().failed(node_id, why, lasted, now);
        self.fallbacks.fetch_add(1, Ordering::Relaxed);
        let rest_s = (until - now).as_secs();
        tracing::warn!(node = %node_id, %why, rest_s, "RDMA failed; blocks go over TCP for now");
        until
    }

    /// Turns reserved capacity into a slab, registering memory if no idle slab fits.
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

/// Reserves registered memory for a trial read.
async fn trial_room(pool: &Arc<Pool>) -> Result<SlabRoom, String> {
    let room = timeout(TRIAL_ROOM_TIMEOUT, pool.room(TRIAL_BYTES as usize)).await;
    room.map_err(|_| "all of its registered memory is in use at the moment".to_owned())
}

/// Continues the connection with blocks over TCP.
fn plain(
    frames: Frames,
    writer: Writer,
    peer: PeerInfo,
    buffers: memory::Pool,
    better_from: Instant,
    why: &str,
) -> Connection {
    tracing::info!(node = %peer.node_id, %why, "blocks go over TCP");
    let mut connection = tcp::connection((frames.into_reader(), writer.into_half()), peer, buffers);
    connection.better_from = Some(better_from);
    connection
}

async fn set_up(frames: &mut Frames) -> io::Result<pb::RdmaSetUp> {
    let invalid = |what: String| io::Error::new(io::ErrorKind::InvalidData, what);
    let (header, body) = timeout(SET_UP_TIMEOUT, frames.next()).await.map_err(|_| {
        io::Error::new(
            io::ErrorKind::TimedOut,
            "the peer did not send its RDMA set-up message in time",
        )
    })??;
    if header.kind != Kind::SetUp {
        return Err(invalid(format!(
            "the peer sent a {:?} frame before its RDMA set-up message",
            header.kind
        )));
    }
    pb::RdmaSetUp::decode(body)
        .map_err(|e| invalid(format!("cannot decode the peer's RDMA set-up message: {e}")))
}

/// All endpoints of a set-up message, in order.
fn endpoints(set_up: &pb::RdmaSetUp) -> impl Iterator<Item = &pb::RdmaEndpoint> {
    set_up.endpoint.iter().chain(&set_up.more_endpoints)
}

/// Sanitizes a peer's text for logs and errors: truncates it, and replaces control characters with spaces.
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

/// Validates a peer's endpoint. The error names the invalid field.
fn from_wire(e: &pb::RdmaEndpoint) -> Result<RailEnd, String> {
    let endpoint = Endpoint {
        queue_pair: e.queue_pair,
        first_packet: e.first_packet,
        gid: Gid {
            // The index in the peer's GID table is not needed here.
            index: 0,
            kind: GidKind::from_number(e.gid_kind)
                .ok_or_else(|| format!("a GID of unknown kind {}", e.gid_kind))?,
            raw: e
                .gid
                .as_ref()
                .try_into()
                .map_err(|_| format!("a GID of {} bytes", e.gid.len()))?,
        },
        lid: e.lid.try_into().map_err(|_| format!("a LID of {}", e.lid))?,
        mtu: Mtu::from_number(e.mtu).ok_or_else(|| format!("an unknown MTU code {}", e.mtu))?,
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

/// A fabric that finds no device, even on a host that has some.
#[cfg(test)]
pub(crate) fn without_device() -> Arc<Fabric> {
    let config = mooncake_rdma::fake::config("no such device");
    Fabric::new(Rdma::start(config).unwrap())
}

#[cfg(test)]
mod tests;
