//! The fetching end of an RDMA connection.
//!
//! For each block that the peer grants (offers for an RDMA read), this end waits for memory, reads the block, and
//! acknowledges it immediately. Several reads run concurrently, each on the rail that its grant names. Rails complete
//! independently of each other.

use super::{
    super::{
        BlockGate, BlockSource, Frame, FrameReceiver, FrameSender, NO_PROGRESS_TIMEOUT, Room, Sent,
        block_time, buffer::BlockBuffer, frame::Kind, tcp::stalled,
    },
    Fabric,
    frames::{Frames, Writer},
};
use futures_util::future::{BoxFuture, select_all};
use mooncake_proto::pb::peer as pb;
use mooncake_rdma::{Lease, Reader, ReaderError, Remote};
use prost::{Message, bytes::Bytes};
use std::{
    collections::VecDeque,
    io,
    sync::Arc,
    time::{Duration, Instant},
};

/// If a connection closes after its pending reads have stalled for this long, RDMA is blamed: a higher layer noticed
/// the stall before the NIC timed out. One cause is a firewall that passes TCP but drops RoCE packets.
const SUSPECT_AFTER: Duration = Duration::from_secs(3);
/// How often to check for a silent peer.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum wait for registered memory. Shorter than the peer's wait for a read ([`block_time`]), so that the failure is
/// recorded on the node that caused it.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(10);

/// The sending half, which sends only control messages.
pub(super) struct RequestSender {
    writer: Arc<Writer>,
}

impl RequestSender {
    pub(super) fn new(writer: Arc<Writer>) -> Self {
        Self { writer }
    }
}

impl FrameSender for RequestSender {
    fn send_control(&mut self, message: Bytes) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move { self.writer.write(Kind::Control, 0, &message).await })
    }

    fn send_block(
        &mut self,
        _id: u64,
        _block: Box<dyn BlockSource>,
        _room: Room,
    ) -> BoxFuture<'_, io::Result<Sent>> {
        let what = "the fetching end of a connection cannot send blocks";
        Box::pin(std::future::ready(Err(io::Error::new(
            io::ErrorKind::Unsupported,
            what,
        ))))
    }
}

#[derive(Clone, Copy, Debug)]
struct Granted {
    id: u64,
    len: u32,
    at: Remote,
    /// Index into [`BlockReceiver::rails`].
    rail: usize,
}

/// A rail that passed its trial read.
pub(super) struct Rail {
    /// The rail's number in the peer's grants.
    pub(super) number: u32,
    pub(super) reader: Reader,
}

/// The next read to complete, and the index of its rail. Cancel safe.
async fn next_read(rails: &mut [Rail]) -> (Result<Lease, ReaderError>, usize) {
    let (read, rail, _) = select_all(rails.iter_mut().map(|rail| Box::pin(rail.reader.next()))).await;
    (read, rail)
}

type Memory = io::Result<Lease>;

/// The receiving half, which reads granted blocks.
pub(super) struct BlockReceiver {
    fabric: Arc<Fabric>,
    node_id: String,
    frames: Frames,
    writer: Arc<Writer>,
    rails: Vec<Rail>,
    /// Grants whose reads have not started. The peer may have at most `depth` grants outstanding.
    granted: VecDeque<Granted>,
    depth: usize,
    /// The pending allocation for the first entry of `granted`.
    memory: Option<BoxFuture<'static, Memory>>,
    /// Reads in progress with their start times, oldest first.
    reading: VecDeque<(Granted, Instant)>,
    since: Instant,
    /// When a read last completed.
    arrived: Instant,
    /// Whether an RDMA failure has already been recorded.
    broken: bool,
}

impl BlockReceiver {
    pub(super) fn new(
        fabric: Arc<Fabric>,
        node_id: String,
        (frames, writer): (Frames, Arc<Writer>),
        (rails, depth): (Vec<Rail>, u32),
    ) -> Self {
        Self {
            fabric,
            node_id,
            frames,
            writer,
            rails,
            granted: VecDeque::new(),
            depth: depth as usize,
            memory: None,
            reading: VecDeque::new(),
            since: Instant::now(),
            arrived: Instant::now(),
            broken: false,
        }
    }

    async fn frame(&mut self, gate: &dyn BlockGate) -> io::Result<Frame> {
        self.frames.reset_idle_timer();
        let mut check = tokio::time::interval(CHECK_INTERVAL);
        loop {
            if self.memory.is_none()
                && let Some(next) = self.granted.front()
                && self.rails[next.rail].reader.has_room()
            {
                self.memory = Some(self.memory_for(*next));
            }
            let Self {
                rails,
                frames,
                memory,
                ..
            } = self;
            tokio::select! {
                biased;
                // Polled even with no read in progress, because it also reports the removal of a device.
                (read, rail) = next_read(rails) => {
                    let slab = read.map_err(|e| self.broken(e.into()))?;
                    return self.arrived(rail, slab).await;
                }
                got = async { memory.as_mut().expect("guarded").await }, if memory.is_some() => {
                    self.memory = None;
                    let got = got.map_err(|e| self.broken(e))?;
                    self.begin(got)?;
                }
                frame = frames.next() => {
                    let (header, body) = frame?;
                    match header.kind {
                        Kind::Control => return Ok(Frame::Control(body)),
                        Kind::Granted => self.granted(header.id, &body, gate)?,
                        other => return Err(invalid(format!("sent a {other:?} frame to the fetching node"))),
                    }
                }
                _ = check.tick() => {
                    if self.frames.silent_for() >= NO_PROGRESS_TIMEOUT {
                        return Err(stalled());
                    }
                }
            }
        }
    }

    fn granted(&mut self, id: u64, body: &[u8], gate: &dyn BlockGate) -> io::Result<()> {
        let grant = pb::RdmaGrant::decode(body)
            .map_err(|e| invalid(format!("sent a grant that cannot be read: {e}")))?;
        let due = gate.due(id);
        if due != Some(grant.length) {
            return Err(invalid(format!(
                "granted {} bytes for request {id}, expected {due:?}",
                grant.length
            )));
        }
        if self.granted.len() + self.reading.len() >= self.depth {
            return Err(invalid(format!(
                "granted more than {} blocks concurrently",
                self.depth
            )));
        }
        let rail = self.rails.iter().position(|rail| rail.number == grant.rail);
        let rail = rail.ok_or_else(|| invalid(format!("granted a block on unknown rail {}", grant.rail)))?;
        self.granted.push_back(Granted {
            rail,
            id,
            len: grant.length,
            at: Remote {
                address: grant.address,
                key: grant.key,
            },
        });
        Ok(())
    }

    /// Allocates a slab for a grant. Later grants wait until one is free, but control messages do not.
    fn memory_for(&self, Granted { len, rail, .. }: Granted) -> BoxFuture<'static, Memory> {
        let (fabric, device) = (self.fabric.clone(), self.rails[rail].reader.device().clone());
        Box::pin(async move {
            let room = tokio::time::timeout(MEMORY_TIMEOUT, fabric.rdma.receiving().room(len as usize));
            let room = room.await.map_err(|_| {
                io::Error::other(format!(
                    "no RDMA receive buffer was free for {} s: the disk is slow, or a device did not release its \
                     buffers; give this node more --rdma-memory, or restart it",
                    MEMORY_TIMEOUT.as_secs()
                ))
            })?;
            fabric.take(room, &device).await.map_err(io::Error::other)
        })
    }

    fn begin(&mut self, slab: Lease) -> io::Result<()> {
        let next = self.granted.pop_front().expect("memory is for the first one");
        let begun = self.rails[next.rail]
            .reader
            .begin(slab, next.len, next.at, block_time(next.len));
        begun.map_err(|e| self.broken(e.into()))?;
        self.reading.push_back((next, Instant::now()));
        Ok(())
    }

    async fn arrived(&mut self, rail: usize, slab: Lease) -> io::Result<Frame> {
        let oldest = self.reading.iter().position(|(block, ..)| block.rail == rail);
        let (block, _) = oldest
            .and_then(|at| self.reading.remove(at))
            .expect("one for each read that is under way");
        self.arrived = Instant::now();
        // Acknowledge before the block is verified, because the peer is waiting to reuse its memory.
        self.writer.write(Kind::Done, block.id, &[]).await?;
        Ok(Frame::Block {
            id: block.id,
            bytes: BlockBuffer::registered(slab, block.len as usize),
        })
    }

    /// Records an RDMA failure, which starts a back-off for this peer.
    fn broken(&mut self, error: io::Error) -> io::Error {
        self.broken = true;
        self.fabric
            .failed(&self.node_id, &error.to_string(), self.since.elapsed(), true);
        error
    }
}

impl Drop for BlockReceiver {
    fn drop(&mut self) {
        let Some((.., began)) = self.reading.front() else {
            return;
        };
        let silent = began.max(&self.arrived).elapsed();
        if !self.broken && silent >= SUSPECT_AFTER {
            let ms = silent.as_millis();
            let why = format!("no RDMA read had completed for {ms} ms when the connection was closed");
            self.fabric
                .failed(&self.node_id, &why, self.since.elapsed(), true);
        }
    }
}

fn invalid(what: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the peer {what}"))
}

impl FrameReceiver for BlockReceiver {
    fn receive<'a>(&'a mut self, gate: &'a dyn BlockGate) -> BoxFuture<'a, io::Result<Frame>> {
        Box::pin(self.frame(gate))
    }
}
