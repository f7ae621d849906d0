//! Connections between nodes, which carry control messages and blocks.
//!
//! A [`Transport`] opens a [`Connection`] to a peer, and the swarm works with any transport. Frames keep their order. A
//! connection has two halves that run concurrently, which allows pipelining: one task feeds the [`FrameSender`] while
//! another drains the [`FrameReceiver`].
//!
//! TCP ([`tcp`]) is always available. If both ends support RDMA ([`rdma`]), blocks use it and everything else stays on
//! the TCP connection: `send_block` sends the block's address in registered memory, and `receive` reads it straight
//! into its buffer and acknowledges the read.
//!
//! Guaranteed: the peer passed the handshake (purpose `Data`) and is the requested node. Frame sizes are checked before
//! memory is allocated. A half fails if it stalls for [`NO_PROGRESS_TIMEOUT`] (a TLS sender for twice that), or if a block is slower than the
//! transport's minimum rate. Not guaranteed: integrity (receivers check digests), or confidentiality without TLS or over RDMA.

pub(crate) mod buffer;
pub mod frame;
pub(crate) mod rdma;
pub(crate) mod status;
pub(crate) mod tcp;

use crate::memory::Pool;
use buffer::BlockBuffer;
use futures_util::future::BoxFuture;
use mooncake_proto::{
    api::WaitReason,
    digest::Algorithm,
    hello::{HelloError, PeerInfo},
};
use prost::bytes::Bytes;
use std::{collections::BTreeMap, fs::File, io, sync::Arc, time::Duration};

/// How long a connection may transfer nothing in a direction where bytes are expected. Pings are sent every
/// [`PING_INTERVAL`], so three can be missed before the connection is closed.
pub const NO_PROGRESS_TIMEOUT: Duration = Duration::from_secs(15);
/// How often the dialing end pings: twice within the 10 s after which common middleboxes and failure detection may
/// treat a connection as dead.
pub(crate) const PING_INTERVAL: Duration = Duration::from_secs(4);

/// The minimum rate of a block over RDMA. A slower receiver occupies registered memory that other peers need.
pub(crate) const LEAST_BYTES_PER_S: u64 = 1 << 20;

/// The time limit for a block of `len` bytes over RDMA: one stall, plus the transfer at the minimum rate.
pub(crate) fn block_time(len: u32) -> Duration {
    NO_PROGRESS_TIMEOUT + Duration::from_secs_f64(f64::from(len) / LEAST_BYTES_PER_S as f64)
}

/// Handshake feature bit: the dialling node wants no `Have` messages on this connection, because it gets them on
/// another.
pub(crate) const FEATURE_BLOCKS_ONLY: u64 = 1 << 8;

pub(crate) use mooncake_proto::transport::{RDMA, TCP};

/// A peer's address and role, from the master's task assignment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PeerAddress {
    /// The node id that the peer must present in the handshake.
    pub node_id: String,
    /// The `host:port` of the peer's data port.
    pub data_address: String,
    /// Labels such as `rack` and `zone`.
    pub labels: BTreeMap<String, String>,
    /// Whether the peer is a seed: it downloads from the source, or has the only complete copy. Its digests take
    /// precedence over those of other peers.
    pub seed: bool,
}

impl From<mooncake_proto::pb::session::Peer> for PeerAddress {
    fn from(p: mooncake_proto::pb::session::Peer) -> Self {
        Self {
            node_id: p.node_id,
            data_address: p.data_address,
            labels: p.labels.into_iter().collect(),
            seed: p.seed,
        }
    }
}

/// Why connecting to a peer failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectError {
    /// The connection could not be established.
    #[error("cannot connect to {node_id} at {address}: {source}")]
    Dial {
        /// The peer's node id.
        node_id: String,
        /// The address that was dialed.
        address: String,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The handshake failed.
    #[error("{node_id} at {address}: {source}")]
    Hello {
        /// The peer's node id.
        node_id: String,
        /// The address that was dialed.
        address: String,
        /// The handshake error.
        source: HelloError,
    },
    /// The wrong node responded: the address is stale, or is this node's own.
    #[error("{address} should be {node_id} but says that it is {found}: the address is out of date")]
    WrongNode {
        /// The expected node id.
        node_id: String,
        /// The address that was dialed.
        address: String,
        /// The node id in the handshake.
        found: String,
    },
    /// This node has reached its limit on data connections.
    #[error("this node has {limit} data connections open already")]
    TooMany {
        /// The maximum number of connections.
        limit: usize,
    },
}

impl ConnectError {
    /// The wait reason to report for this error. It distinguishes a peer that refuses the handshake from one that
    /// cannot be reached.
    pub(crate) fn wait_reason(&self) -> WaitReason {
        let Self::Hello {
            source: HelloError::Refused { code, .. },
            ..
        } = self
        else {
            return WaitReason::PeerConnection;
        };
        match code.as_str() {
            "bad_certificate" | "key_revoked" | "tls_required" | "wrong_identity" => {
                WaitReason::PeerCertificate
            }
            _ => WaitReason::PeerRefused,
        }
    }
}

/// A block to be sent. It is opened on the sending thread, because opening may wait for the disk.
pub(crate) trait BlockSource: Send {
    /// The block's file, offset and length. Fails if the block is not held.
    fn open(&self) -> io::Result<(Arc<File>, u64, u32)>;
    /// The block's bytes, if they are in memory. Must not block.
    fn in_memory(&self) -> Option<Bytes> {
        None
    }
}

/// The outcome of [`FrameSender::send_block`].
#[derive(Debug)]
pub(crate) enum Sent {
    /// The whole block was sent.
    Done,
    /// The block could not be opened. Nothing was sent, and the connection is still usable.
    Unreadable(io::Error),
    /// The reserved capacity is too small for the block. Nothing was sent, and the connection is still usable.
    NoRoom,
}

/// Capacity reserved for sending one block, until it is used or dropped. TCP needs none.
#[derive(Default)]
pub(crate) struct Room(Option<rdma::GrantRoom>);

impl std::fmt::Debug for Room {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Room").field(&self.0.is_some()).finish()
    }
}

/// The sending half of a connection. The connection is unusable after an error.
pub(crate) trait FrameSender: Send {
    /// Sends one encoded `PeerMessage`.
    fn send_control(&mut self, message: Bytes) -> BoxFuture<'_, io::Result<()>>;
    /// Reserves capacity to send a block of `len` bytes without waiting for the peer. This is separate from sending so
    /// that control messages, which the peer may be waiting for, can be sent in the meantime.
    fn room(&self, _len: u32) -> BoxFuture<'static, io::Result<Room>> {
        Box::pin(std::future::ready(Ok(Room::default())))
    }
    /// Sends one block in response to request `id`. Over RDMA, this grants the block and the peer then reads it.
    fn send_block(
        &mut self,
        id: u64,
        block: Box<dyn BlockSource>,
        room: Room,
    ) -> BoxFuture<'_, io::Result<Sent>>;
    /// Another handle to this connection, if its transport can send several blocks concurrently.
    fn fork(&self) -> Option<Box<dyn FrameSender>> {
        None
    }
    /// Sends several frames in one write. Only [`TCP`] connections support it.
    fn send_batch(&mut self, _batch: frame::Batch) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(std::future::ready(Err(io::ErrorKind::Unsupported.into())))
    }
}

/// One received frame.
#[derive(Debug)]
pub(crate) enum Frame {
    /// An encoded `PeerMessage`.
    Control(Bytes),
    /// A block's bytes.
    Block {
        /// The id of the request that this block responds to.
        id: u64,
        /// The block's content.
        bytes: BlockBuffer,
    },
}

/// Decides whether to accept a block frame before memory is allocated for it.
pub(crate) trait BlockGate: Send + Sync {
    /// The exact length expected for request `id`, or `None` if no such request is outstanding.
    fn due(&self, id: u64) -> Option<u32>;
    /// Whether the request allows a compressed block, which is shorter.
    fn accepts_compressed(&self, _id: u64) -> bool {
        false
    }
    /// The algorithm to hash the raw block with while it arrives.
    fn algorithm(&self, _id: u64) -> Option<Algorithm> {
        None
    }
    /// Called for each piece of the block that arrives over TCP.
    fn arrived(&self, _id: u64, _bytes: usize) {}
}

/// A gate that rejects all blocks, for the serving side.
#[derive(Debug)]
pub(crate) struct NoBlocks;

impl BlockGate for NoBlocks {
    fn due(&self, _id: u64) -> Option<u32> {
        None
    }
}

/// The receiving half of a connection. The connection is unusable after an error.
pub(crate) trait FrameReceiver: Send {
    /// Receives the next frame. Not cancel safe: dropping the future can leave a frame partly read.
    fn receive<'a>(&'a mut self, gate: &'a dyn BlockGate) -> BoxFuture<'a, io::Result<Frame>>;
}

/// An open connection that has passed the handshake.
pub(crate) struct Connection {
    /// The peer's identity and features, from the handshake.
    pub peer: PeerInfo,
    /// The transport that carries the connection's blocks: [`TCP`] or [`RDMA`].
    pub transport: &'static str,
    /// If both ends support a better transport than this connection uses, the earliest time at which a new connection
    /// may try it.
    pub better_from: Option<std::time::Instant>,
    /// The sending half.
    pub sender: Box<dyn FrameSender>,
    /// The receiving half.
    pub receiver: Box<dyn FrameReceiver>,
}

impl std::fmt::Debug for Connection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Connection")
            .field("peer", &self.peer)
            .field("transport", &self.transport)
            .finish()
    }
}

/// Makes connections.
pub(crate) trait Transport: Send + Sync {
    /// Dials `peer` and performs the handshake.
    fn connect<'a>(
        &'a self,
        peer: &'a PeerAddress,
        buffers: Pool,
    ) -> BoxFuture<'a, Result<Connection, ConnectError>>;
}
