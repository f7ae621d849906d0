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
//! guaranteed: that a peer which answers pings reads what it asked for; after [`block_time`] its connection is closed.

mod fetching;
mod frames;
pub mod rests;
mod serving;

pub(super) use serving::GrantRoom;

use super::{Connection, RDMA, block_time, buffer::BufferPool, frame::Kind, tcp};
use fetching::Fetching;
use frames::{Frames, Writer};
use mooncake_proto::{hello::PeerInfo, pb::peer as pb};
use mooncake_rdma::{
    Endpoint, Gid, GidKind, Lease, Mtu, Offer, Pool, Rdma, Reader, Remote, Room as SlabRoom, Server,
    SetUpError, device::Device,
};
use parking_lot::Mutex;
use prost::Message;
use rests::Rests;
use serving::{Credits, Serving};
use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};
use tokio::{
    net::tcp::{OwnedReadHalf, OwnedWriteHalf},
    sync::Semaphore,
    time::timeout,
};

/// Longest wait for the peer's set up: it makes its end of the connection meanwhile, a few calls of its card's driver.
const SET_UP_TIMEOUT: Duration = Duration::from_secs(10);
/// Longest wait for a call of a card's driver, and for its turn. One that hangs must not keep a connection from being a plain
/// one.
const KERNEL_TIMEOUT: Duration = Duration::from_secs(4);
/// Calls that may block in the kernel at once, for set-ups and for memory: each takes a thread.
pub const MAX_KERNEL_CALLS: usize = 8;
/// What is read before a connection is used. Several packets, of the largest size that the ports bear: what is wrong with a
/// network is often that it drops those.
const TRIAL_BYTES: u32 = 64 << 10;
/// Longest wait for that: cards give up after about four seconds.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(8);
/// Longest wait for memory for it, of either end: at one that is busy others have their turn first.
const TRIAL_ROOM_TIMEOUT: Duration = Duration::from_secs(1);
/// The request that it answers: those of blocks begin with 1.
const TRIAL_ID: u64 = 0;
/// Longest reason of a peer that is shown.
const MAX_SHOWN_CHARS: usize = 256;

type Halves = (OwnedReadHalf, OwnedWriteHalf);

/// This node's RDMA, as its data connections use it.
#[derive(Debug)]
pub struct Fabric {
    rdma: Arc<Rdma>,
    /// Peers that this node fetches from. Short sections.
    rests: Mutex<Rests>,
    /// Peers that this node serves, where the fault was this node's. Short sections.
    own_rests: Mutex<Rests>,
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
            kernel: Arc::new(Semaphore::new(MAX_KERNEL_CALLS)),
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

    /// An end to be offered to the peer, and room to try it out; or until when not, and why.
    async fn offer(&self, node_id: &str) -> Result<(Offer, SlabRoom), (Instant, String)> {
        let now = Instant::now();
        let failures = {
            let rests = self.rests.lock();
            if let Some((until, why)) = rests.resting(node_id, now) {
                return Err((until, format!("it failed before: {why}")));
            }
            rests.failures(node_id, now)
        };
        // Before a turn in the kernel is waited for: a driver that hangs keeps them all.
        self.rdma
            .check()
            .map_err(|e| (now + rests::FIRST, e.to_string()))?;
        let room = match trial_room(self.rdma.receiving()).await {
            Ok(room) => room,
            Err(why) => return Err((now + rests::FIRST, why)),
        };
        let rdma = self.rdma.clone();
        let why = match self.blocking(move || rdma.offer(failures)).await {
            Ok(Ok(offer)) => return Ok((offer, room)),
            // Others have nothing to do with it, and it may be over soon.
            Ok(Err(error @ SetUpError::Nothing(_))) => return Err((now + rests::FIRST, error.to_string())),
            Ok(Err(error)) => error.to_string(),
            Err(error) => error.to_string(),
        };
        Err((self.failed(node_id, &why, Duration::ZERO, true), why))
    }

    /// Goes on with a connection that this node dialled, to fetch by it.
    pub(super) async fn dialled(
        self: &Arc<Self>,
        (read, write): Halves,
        peer: PeerInfo,
        buffers: Arc<BufferPool>,
    ) -> io::Result<Connection> {
        let (mut frames, writer) = (Frames::new(read), Writer::new(write));
        let (offer, refusal) = match self.offer(&peer.node_id).await {
            Ok(offer) => (Some(offer), None),
            Err(refusal) => (None, Some(refusal)),
        };
        let said = pb::RdmaSetUp {
            endpoint: offer.as_ref().map(|(o, _)| to_wire(&o.endpoint())),
            why_not: refusal.as_ref().map(|(_, why)| shown(why)).unwrap_or_default(),
            depth: offer.as_ref().map_or(0, |(o, _)| o.depth()),
            tries: offer.is_some(),
            trial: None,
            ..Default::default()
        };
        writer.write(Kind::SetUp, 0, &said.encode_to_vec()).await?;
        let Some((offer, room)) = offer else {
            let (until, why) = refusal.unwrap_or((Instant::now(), String::new()));
            return Ok(plain(frames, writer, peer, buffers, until, &why));
        };
        // Whatever comes between: the next connection is to be a plain one.
        let answer = set_up(&mut frames).await.inspect_err(|error| {
            self.failed(&peer.node_id, &error.to_string(), Duration::ZERO, true);
        })?;
        let Some(endpoint) = &answer.endpoint else {
            let why = format!("the peer says: {}", shown(&answer.why_not));
            // Not a failure; but neither is it to be asked again and again.
            let until = self
                .rests
                .lock()
                .failed(&peer.node_id, &why, Duration::ZERO, Instant::now());
            return Ok(plain(frames, writer, peer, buffers, until, &why));
        };
        let connected = match from_wire(endpoint) {
            Ok(endpoint) => {
                let depth = offer.depth();
                let way = offer.describe();
                match self.blocking(move || offer.connect(&endpoint)).await {
                    Ok(Ok(reader)) => Ok((reader, depth, way)),
                    Ok(Err(error)) => Err(error.to_string()),
                    Err(error) => Err(error.to_string()),
                }
            }
            Err(why) => Err(format!("the peer offers {why}")),
        };
        let tried = match connected {
            Ok((reader, depth, way)) => match self.try_out(reader, room, answer.trial).await {
                Ok(reader) => Ok((reader, depth, way)),
                Err(why) => Err(format!("a read to try it out, by {way}: {why}")),
            },
            Err(why) => Err(why),
        };
        let (reader, depth, way) = tried.map_err(|why| {
            // The other end believes in it: this connection cannot become a plain one any more.
            self.failed(&peer.node_id, &why, Duration::ZERO, true);
            io::Error::other(format!("cannot set up RDMA: {why}"))
        })?;
        if answer.trial.is_some() {
            writer.write(Kind::Done, TRIAL_ID, &[]).await?;
        }
        tracing::info!(node = %peer.node_id, by = %way, "fetching by RDMA");
        let writer = Arc::new(writer);
        Ok(Connection {
            transport: RDMA,
            better_from: None,
            sender: Box::new(fetching::Asking::new(writer.clone())),
            receiver: Box::new(Fetching::new(
                self.clone(),
                peer.node_id.clone(),
                (frames, writer),
                (reader, depth),
                buffers,
            )),
            peer,
        })
    }

    /// Reads what the peer has given for that; one of an earlier version gives nothing.
    async fn try_out(
        &self,
        mut reader: Reader,
        room: SlabRoom,
        trial: Option<pb::RdmaGrant>,
    ) -> Result<Reader, String> {
        let Some(trial) = trial else { return Ok(reader) };
        let slab = self.take(room, reader.device()).await?;
        let from = Remote {
            address: trial.address,
            key: trial.key,
        };
        let begun = reader.begin(slab, trial.length, from, TRIAL_TIMEOUT);
        begun.map_err(|e| e.to_string())?;
        match reader.next().await {
            Ok(_) => Ok(reader),
            Err(error) => Err(format!(
                "{error}; does a firewall stop RoCE (UDP port 4791), or a switch frames as large as the interfaces' MTU?"
            )),
        }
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

    /// Goes on with a connection that a peer dialled, to serve it.
    pub(super) async fn accepted(
        self: &Arc<Self>,
        (read, write): Halves,
        peer: PeerInfo,
        buffers: Arc<BufferPool>,
    ) -> io::Result<Connection> {
        let (mut frames, writer) = (Frames::new(read), Writer::new(write));
        let offered = set_up(&mut frames).await?;
        let Some(endpoint) = &offered.endpoint else {
            let why = format!("the peer says: {}", shown(&offered.why_not));
            return Ok(plain(frames, writer, peer, buffers, Instant::now(), &why));
        };
        let answered = self.answer(&peer.node_id, endpoint, offered.tries).await;
        let depth = match offered.depth {
            0 => 1,
            depth => depth.min(self.rdma.config().depth),
        };
        let said = pb::RdmaSetUp {
            endpoint: answered.as_ref().ok().map(|(_, own, _)| to_wire(own)),
            why_not: answered.as_ref().err().map(|why| shown(why)).unwrap_or_default(),
            depth,
            tries: false,
            trial: answered.as_ref().ok().and_then(|(.., trial)| *trial),
            ..Default::default()
        };
        writer.write(Kind::SetUp, 0, &said.encode_to_vec()).await?;
        let server = match answered {
            Ok((server, ..)) => Arc::new(server),
            Err(why) => return Ok(plain(frames, writer, peer, buffers, Instant::now(), &why)),
        };
        tracing::info!(node = %peer.node_id, by = %server.describe(), "serving by RDMA");
        let credits = Credits::new(&self.rdma, depth);
        let serving = Serving::new(self.clone(), peer.node_id.clone(), server, credits);
        let (sender, receiver) = serving.halves(frames, Arc::new(writer));
        Ok(Connection {
            transport: RDMA,
            better_from: None,
            sender: Box::new(sender),
            receiver: Box::new(receiver),
            peer,
        })
    }

    /// The end that answers a peer's, with something to read for one that `tries`; or why there is none.
    async fn answer(
        &self,
        node_id: &str,
        offered: &pb::RdmaEndpoint,
        tries: bool,
    ) -> Result<(Server, Endpoint, Option<pb::RdmaGrant>), String> {
        if let Some((_, why)) = self.own_rests.lock().resting(node_id, Instant::now()) {
            return Err(format!("it failed before: {why}"));
        }
        let offered = from_wire(offered).map_err(|why| format!("the offer has {why}"))?;
        self.rdma.check().map_err(|e| e.to_string())?;
        let rdma = self.rdma.clone();
        let answered = match self.blocking(move || rdma.answer(&offered)).await {
            Ok(Ok(answered)) => Ok(answered),
            Ok(Err(error @ SetUpError::Nothing(_))) => return Err(error.to_string()),
            Ok(Err(error)) => Err(error.to_string()),
            Err(error) => Err(error.to_string()),
        };
        let answered = match answered {
            Ok((server, own)) if tries => match trial_room(self.rdma.serving()).await {
                Ok(room) => self
                    .trial(&server, room)
                    .await
                    .map(|trial| (server, own, Some(trial))),
                // Nobody's fault, and over soon.
                Err(why) => return Err(why),
            },
            Ok((server, own)) => Ok((server, own, None)),
            Err(why) => Err(why),
        };
        answered.inspect_err(|why| {
            self.failed(node_id, why, Duration::ZERO, false);
        })
    }

    /// Something for a peer to read before it relies on the connection. An error is of a device that would have no memory for
    /// blocks either.
    async fn trial(&self, server: &Server, room: SlabRoom) -> Result<pb::RdmaGrant, String> {
        let slab = self.take(room, server.device()).await?;
        let at = server.grant(TRIAL_ID, slab, block_time(TRIAL_BYTES), Box::new(()));
        Ok(pb::RdmaGrant {
            address: at.address,
            key: at.key,
            length: TRIAL_BYTES,
            rail: 0,
        })
    }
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

fn to_wire(e: &Endpoint) -> pb::RdmaEndpoint {
    pb::RdmaEndpoint {
        queue_pair: e.queue_pair,
        first_packet: e.first_packet,
        gid: e.gid.raw.to_vec().into(),
        gid_kind: e.gid.kind.number(),
        lid: e.lid.into(),
        mtu: e.mtu.number(),
        reads: e.reads.into(),
        ..Default::default()
    }
}

/// Checked; the text says what is wrong.
fn from_wire(e: &pb::RdmaEndpoint) -> Result<Endpoint, String> {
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
    Ok(endpoint)
}

/// On a host without devices, or with some that are called otherwise.
#[cfg(test)]
pub(crate) fn without_device() -> Arc<Fabric> {
    let config = mooncake_rdma::fake::config("no such device");
    Fabric::new(Rdma::start(config).unwrap())
}

#[cfg(test)]
mod tests;
