//! The serving end of an RDMA connection. Blocks are copied into slabs of registered memory, and stay there until the
//! peer has read them.

use super::{
    super::{
        BlockGate, BlockSource, Frame, FrameReceiver, FrameSender, NO_PROGRESS_TIMEOUT, Room, Sent,
        block_time, frame::Kind, tcp::stalled,
    },
    Fabric, TRIAL_ID,
    frames::{Frames, Writer},
};
use futures_util::future::{BoxFuture, select_all};
use mooncake_proto::pb::peer as pb;
use mooncake_rdma::{
    Lease, Rdma, Room as SlabRoom, Server,
    connection::NotGranted,
    pool::{MIN_SLAB_BYTES, slab_bytes},
    rail::PortPair,
};
use mooncake_runtime::task::{spawn, spawn_blocking};
use parking_lot::Mutex;
use prost::{Message, bytes::Bytes};
use std::{
    io,
    os::unix::fs::FileExt,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// How often to check for expired grants, a silent peer and a stalled pool.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a peer with no outstanding grants waits for a pool that hands out no memory, before it falls back to TCP.
/// This equals the minimum time that a peer is given to read a granted block ([`block_time`]).
const POOL_STALL_TIMEOUT: Duration = NO_PROGRESS_TIMEOUT;

/// Limits one peer's outstanding grants (blocks offered for an RDMA read), both in number and in bytes.
#[derive(Clone, Debug)]
pub(super) struct Credits {
    blocks: Arc<Semaphore>,
    /// The byte limit, with one permit per [`MIN_SLAB_BYTES`].
    units: Arc<Semaphore>,
}

impl Credits {
    pub(super) fn new(rdma: &Rdma, depth: u32) -> Self {
        Self::of(depth, rdma.granted_bytes_per_peer())
    }

    fn of(depth: u32, bytes: usize) -> Self {
        Self {
            blocks: Arc::new(Semaphore::new(depth as usize)),
            units: Arc::new(Semaphore::new(bytes / MIN_SLAB_BYTES)),
        }
    }

    async fn take(&self, len: u32) -> Credit {
        let units = u32::try_from(slab_bytes(len as usize) / MIN_SLAB_BYTES).expect("a slab has few units");
        let block = self.blocks.clone().acquire_owned().await.expect("never closed");
        let units = self
            .units
            .clone()
            .acquire_many_owned(units)
            .await
            .expect("never closed");
        Credit {
            _block: block,
            _units: units,
        }
    }
}

/// Permission for one grant, held until the peer has read the block.
#[derive(Debug)]
struct Credit {
    _block: OwnedSemaphorePermit,
    _units: OwnedSemaphorePermit,
}

/// The capacity reserved for one grant: one of the peer's credits, and a slab of registered memory.
pub(crate) struct GrantRoom {
    credit: Credit,
    slab: Lease,
    rail: usize,
    _filling: Arc<()>,
}

/// The serving end of one rail, which is a connected pair of RDMA ports.
pub(super) struct Rail {
    pub(super) server: Server,
    ports: PortPair,
    mbps: u32,
    /// The peer's trial read failed.
    failed: AtomicBool,
    /// Counts the blocks that are being prepared for this rail: each holds a clone of the `Arc`.
    filling: Arc<()>,
}

impl Rail {
    pub(super) fn new(server: Server, ports: PortPair, mbps: u32) -> Self {
        Self {
            server,
            ports,
            mbps,
            failed: AtomicBool::new(false),
            filling: Arc::default(),
        }
    }

    /// A cost that is proportional to the time this rail would need to deliver one more block.
    fn cost(&self) -> u64 {
        (((self.server.granted() + Arc::strong_count(&self.filling)) as u64) << 32)
            / u64::from(self.mbps.max(1))
    }
}

/// State shared by both halves of the connection.
pub(super) struct Serving {
    fabric: Arc<Fabric>,
    node_id: String,
    rails: Vec<Rail>,
    /// Rotates among rails of equal cost.
    next_rail: AtomicUsize,
    credits: Credits,
    /// Makes the check for a reused request id atomic with the grant.
    granting: Mutex<()>,
    since: Instant,
    /// The pool's total count of slabs handed out, as last observed, and when that count was seen to change. The lock
    /// is held briefly.
    lent: Mutex<(u64, tokio::time::Instant)>,
    /// Why RDMA failed, if it has. Kept for callers that were not waiting at the time.
    failure: OnceLock<String>,
}

impl Serving {
    pub(super) fn new(fabric: Arc<Fabric>, node_id: String, rails: Vec<Rail>, credits: Credits) -> Self {
        Self {
            fabric,
            node_id,
            rails,
            next_rail: AtomicUsize::new(0),
            credits,
            granting: Mutex::default(),
            since: Instant::now(),
            lent: Mutex::new((0, tokio::time::Instant::now())),
            failure: OnceLock::new(),
        }
    }

    pub(super) fn halves(self, frames: Frames, writer: Arc<Writer>) -> (GrantSender, AckReceiver) {
        let serving = Arc::new(self);
        let sender = GrantSender {
            serving: serving.clone(),
            writer,
        };
        (sender, AckReceiver { serving, frames })
    }

    fn servers(&self) -> impl Iterator<Item = &Server> {
        self.rails.iter().map(|rail| &rail.server)
    }

    fn choose_rail(&self) -> io::Result<usize> {
        let (first, count) = (self.next_rail.fetch_add(1, Ordering::Relaxed), self.rails.len());
        (0..count)
            .map(|i| (first + i) % count)
            .filter(|at| !self.rails[*at].failed.load(Ordering::Relaxed))
            .min_by_key(|at| self.rails[*at].cost())
            .ok_or_else(|| invalid("reported every rail as failed".into()))
    }

    fn disable_rails(&self, set_up: Bytes) -> io::Result<()> {
        let set_up =
            pb::RdmaSetUp::decode(set_up).map_err(|e| invalid(format!("sent an invalid set-up: {e}")))?;
        for number in set_up.failed_rails {
            let rail = self
                .rails
                .get(number as usize)
                .ok_or_else(|| invalid(format!("reported unknown rail {number} as failed")))?;
            if !rail.failed.swap(true, Ordering::Relaxed) {
                self.fabric.record_accepted(&self.node_id, rail.ports, false);
            }
        }
        Ok(())
    }

    /// Releases a grant that the peer has read. The trial read is granted on every rail, and a block on only one.
    fn done(&self, id: u64) -> io::Result<()> {
        if id == TRIAL_ID {
            for rail in self
                .rails
                .iter()
                .filter(|rail| !rail.failed.load(Ordering::Relaxed))
            {
                self.fabric.record_accepted(&self.node_id, rail.ports, true);
            }
        }
        match self.servers().filter(|server| server.done(id).is_ok()).count() {
            0 => Err(io::Error::new(io::ErrorKind::InvalidData, NotGranted(id))),
            _ => Ok(()),
        }
    }

    /// Waits until the device of any rail is removed, and returns its name.
    async fn removed_device(&self) -> &str {
        let (_, rail, _) = select_all(self.servers().map(|s| Box::pin(s.device().gone().cancelled()))).await;
        &self.rails[rail].server.device().name().name
    }

    /// Records an RDMA failure at this end, and returns it as an error.
    fn broken(&self, why: &str) -> io::Error {
        // Both halves and detached tasks may detect the same failure. Record it only once.
        if self.failure.set(why.to_owned()).is_ok() {
            self.fabric
                .failed(&self.node_id, why, self.since.elapsed(), false);
        }
        io::Error::new(io::ErrorKind::ConnectionAborted, why.to_owned())
    }

    /// Reserves a credit and memory for a block of `len` bytes. A waiting caller holds nothing that other peers need.
    /// Cancel safe.
    async fn reserve(self: Arc<Self>, len: u32) -> io::Result<GrantRoom> {
        if let Some(why) = self.failure.get() {
            return Err(io::Error::new(io::ErrorKind::ConnectionAborted, why.clone()));
        }
        let credit = self.credits.take(len).await;
        let room = self.reserve_memory(len).await?;
        let rail = self.choose_rail()?;
        let _filling = self.rails[rail].filling.clone();
        // Use a separate task: the driver may take longer than the caller waits, and its result must not be lost.
        let slab = spawn(self.register(room, rail))
            .await
            .map_err(io::Error::other)??;
        Ok(GrantRoom {
            credit,
            slab,
            rail,
            _filling,
        })
    }

    /// Reserves memory in the pool that all peers share in FIFO order. If the pool hands out nothing for a long time,
    /// its memory is leaked or held by peers that do not read. This then fails, because falling back to TCP is better
    /// than responding `busy` forever.
    async fn reserve_memory(&self, len: u32) -> io::Result<SlabRoom> {
        let pool = self.fabric.rdma.serving();
        let stuck = async {
            // Do not time out while this peer has outstanding grants, because it may be causing the delay itself.
            while self.servers().any(|s| s.granted() > 0) || self.last_lent().elapsed() < POOL_STALL_TIMEOUT {
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            room = pool.room(len as usize) => Ok(room),
            () = stuck => {
                let (s, all) = (POOL_STALL_TIMEOUT.as_secs(), pool.max_bytes() >> 10);
                Err(self.broken(&format!(
                    "none of the {all} KiB of RDMA send memory was free for {s} s: other peers hold it, or a device \
                     did not release it; give this node more --rdma-memory, or restart it"
                )))
            }
        }
    }

    /// When this connection last saw the pool lend memory to any peer.
    fn last_lent(&self) -> tokio::time::Instant {
        let (count, _) = self.fabric.rdma.serving().lent();
        let mut lent = self.lent.lock();
        if lent.0 != count {
            *lent = (count, tokio::time::Instant::now());
        }
        lent.1
    }

    async fn register(self: Arc<Self>, room: SlabRoom, rail: usize) -> io::Result<Lease> {
        let taken = self.fabric.take(room, self.rails[rail].server.device()).await;
        taken.map_err(|why| self.broken(&why))
    }
}

/// The sending half, which grants blocks. Its clones fill slabs concurrently.
#[derive(Clone)]
pub(super) struct GrantSender {
    serving: Arc<Serving>,
    writer: Arc<Writer>,
}

impl GrantSender {
    async fn block(&mut self, id: u64, source: Box<dyn BlockSource>, room: Room) -> io::Result<Sent> {
        let serving = &self.serving;
        let Some(GrantRoom {
            credit,
            mut slab,
            rail,
            _filling,
        }) = room.0
        else {
            return Ok(Sent::NoRoom);
        };
        // `source` holds an upload slot, so the number of slots bounds these blocking threads.
        let filled = spawn_blocking(move || fill(&mut slab, &*source).map(|len| (slab, len)));
        let (mut slab, len) = match filled.await? {
            Ok(filled) => filled,
            Err(sent) => return Ok(sent),
        };
        damage(slab.bytes_mut(len as usize));
        let at = {
            let _granting = serving.granting.lock();
            if serving.servers().any(|server| server.grants(id)) {
                return Err(invalid(format!(
                    "reused request id {id}, whose block it has not acknowledged yet"
                )));
            }
            serving.rails[rail]
                .server
                .grant(id, slab, block_time(len), Box::new(credit))
        };
        let grant = pb::RdmaGrant {
            address: at.address,
            key: advertised_key(at.key),
            length: len,
            rail: rail as u32,
        };
        self.writer
            .write(Kind::Granted, id, &grant.encode_to_vec())
            .await?;
        Ok(Sent::Done)
    }
}

/// Copies the block into the slab, and returns its length. Blocking.
fn fill(slab: &mut Lease, source: &dyn BlockSource) -> Result<u32, Sent> {
    if let Some(bytes) = source.in_memory().filter(|bytes| bytes.len() <= slab.len()) {
        slab.bytes_mut(bytes.len()).copy_from_slice(&bytes);
        return Ok(bytes.len() as u32);
    }
    let (file, offset, len) = source.open().map_err(Sent::Unreadable)?;
    if len as usize > slab.len() {
        return Err(Sent::NoRoom);
    }
    let read = file.read_exact_at(slab.bytes_mut(len as usize), offset);
    read.map(|()| len).map_err(Sent::Unreadable)
}

/// The remote key to send to the peer. A failpoint can corrupt it.
fn advertised_key(key: u32) -> u32 {
    fail::fail_point!("rdma::wrong_key", |_| key ^ 0x5a5a_5a00);
    key
}

/// A failpoint that corrupts a block, to test that the receiver detects it.
fn damage(_bytes: &mut [u8]) {
    fail::fail_point!("rdma::damage", |_| {
        if let Some(first) = _bytes.first_mut() {
            *first ^= 1;
        }
    });
}

impl FrameSender for GrantSender {
    fn send_control(&mut self, message: Bytes) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move { self.writer.write(Kind::Control, 0, &message).await })
    }

    fn fork(&self) -> Option<Box<dyn FrameSender>> {
        Some(Box::new(self.clone()))
    }

    fn room(&self, len: u32) -> BoxFuture<'static, io::Result<Room>> {
        let serving = self.serving.clone();
        Box::pin(async move { Ok(Room(Some(serving.reserve(len).await?))) })
    }

    fn send_block(
        &mut self,
        id: u64,
        block: Box<dyn BlockSource>,
        room: Room,
    ) -> BoxFuture<'_, io::Result<Sent>> {
        Box::pin(self.block(id, block, room))
    }
}

/// The receiving half, which releases grants as the peer acknowledges them.
pub(super) struct AckReceiver {
    serving: Arc<Serving>,
    frames: Frames,
}

impl AckReceiver {
    async fn frame(&mut self) -> io::Result<Frame> {
        self.frames.reset_idle_timer();
        let serving = &self.serving;
        let mut check = tokio::time::interval(CHECK_INTERVAL);
        loop {
            tokio::select! {
                biased;
                frame = self.frames.next() => {
                    let (header, body) = frame?;
                    match header.kind {
                        Kind::Control => return Ok(Frame::Control(body)),
                        Kind::Done => serving.done(header.id)?,
                        Kind::SetUp if serving.rails[0].server.grants(TRIAL_ID) => serving.disable_rails(body)?,
                        other => return Err(invalid(format!("sent a {other:?} frame to the serving node"))),
                    }
                }
                device = serving.removed_device() => {
                    return Err(self.serving.broken(&format!("{device} was removed")));
                }
                _ = check.tick() => {
                    if self.frames.silent_for() >= NO_PROGRESS_TIMEOUT {
                        return Err(stalled());
                    }
                    if serving.servers().filter_map(Server::deadline).any(|deadline| deadline <= Instant::now()) {
                        return Err(self.serving.broken("the peer did not read a block over RDMA in time"));
                    }
                }
            }
        }
    }
}

fn invalid(what: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the peer {what}"))
}

impl FrameReceiver for AckReceiver {
    fn receive<'a>(&'a mut self, _gate: &'a dyn BlockGate) -> BoxFuture<'a, io::Result<Frame>> {
        Box::pin(self.frame())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    #[tokio::test]
    async fn credits_limit_blocks_and_bytes_per_peer() {
        let (small, large) = (MIN_SLAB_BYTES as u32, 4 * MIN_SLAB_BYTES as u32);
        let credits = Credits::of(3, 6 * MIN_SLAB_BYTES);
        let first = credits.take(large).await;
        let second = credits.take(1).await;
        let third = credits.take(small).await;
        assert!(credits.take(1).now_or_never().is_none(), "three blocks");
        drop(third);
        assert!(
            credits.take(large).now_or_never().is_none(),
            "one unit of six is free"
        );
        assert!(credits.take(small).now_or_never().is_some());
        drop(first);
        assert!(credits.take(large).now_or_never().is_some());
        drop(second);
        assert_eq!(
            (
                credits.blocks.available_permits(),
                credits.units.available_permits()
            ),
            (3, 6)
        );
    }
}
