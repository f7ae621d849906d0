//! The server end of data connections: announces and sends the blocks that this node has verified.
//!
//! Guaranteed: only verified blocks are sent, and every request gets one response. At most `max_uploads` blocks are
//! sent concurrently, first copies before others ([`super::slots`]), with connections alternating block by block (a
//! batch of short blocks counts as one). A block holds its slot for at most its transport's time limit plus its
//! wait for the upload limit. A request that gets no slot within [`BUSY_AFTER`] is declined as `busy`.
//!
//! Not guaranteed: that the disk still returns the bytes that were verified. The receiver checks them.

mod answers;
mod batch;
mod encoded;
mod queue;
mod slot_queue;
mod waits;

pub use answers::ANNOUNCE_INTERVAL;

use super::{
    SwarmConfig,
    coding::{Base, Coding, ModelEncoder},
    fetch::MAX_SUSPECTED_BLOCKS,
    sent::{ConnectionId, SentLog},
    slots::next_of,
};
use crate::{
    budget::Limits,
    memory::Pool,
    rate::Rate,
    store::{LocalCopy, Store},
    transport::{
        Connection, FEATURE_BLOCKS_ONLY, Frame, FrameReceiver, FrameSender, NoBlocks, RDMA, Room, Sent,
        rdma::Fabric, tcp,
    },
};
use encoded::Fallback;
use futures_util::FutureExt;
use mooncake_proto::{
    digest::{Algorithm, Digest},
    hello::HelloConfig,
    ids::ModelRef,
    pb::{peer as pb, session::DigestAlgorithm},
};
use parking_lot::Mutex;
use pb::peer_message::Body;
use prost::{Message, bytes::Bytes};
use queue::{Active, Queued, Reservation, Upload, unreadable};
use slot_queue::{SlotQueue, UploadSlot};
use std::{
    collections::{HashMap, VecDeque},
    io,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc},
    task::JoinSet,
};
use tokio_util::sync::CancellationToken;
use waits::{Balance, room};

/// Maximum data connections, not counting lanes. Each peer opens one or two.
const MAX_CONNECTIONS: usize = 2048;
/// Maximum connections per peer besides its lanes: its primary link, and a few more while it restarts.
const MAX_LINKS_PER_NODE: usize = 8;
/// Maximum pending handshakes, so that silent, unauthenticated clients cannot exhaust the process's resources.
const MAX_HANDSHAKES: usize = 256;
/// Maximum subscriptions per connection, as each costs a task. The master assigns a node far fewer concurrent
/// transfers.
const MAX_SUBSCRIPTIONS: usize = 4096;
/// Control messages queued per connection before their senders block.
const CONTROL_QUEUE: usize = 64;
/// Queued blocks of one connection that are read from the disk in advance.
const READ_AHEAD_BLOCKS: usize = 3;
/// How long a request waits for an upload slot before it is declined as busy.
pub const BUSY_AFTER: Duration = Duration::from_secs(2);

/// The maximum number of root digests of complete copies computed concurrently, over all subscriptions. Each
/// computation hashes up to 32 MiB.
pub(super) const MAX_SEALS: usize = 2;

/// Counters of a server.
#[derive(Debug, Default)]
pub(crate) struct ServeStats {
    /// Block bytes sent.
    pub uploaded_bytes: AtomicU64,
    /// The part of `uploaded_bytes` offered to peers for RDMA reads.
    pub uploaded_by_rdma_bytes: AtomicU64,
    /// Blocks sent.
    pub uploaded_blocks: AtomicU64,
    /// Blocks being sent now.
    pub uploads_active: AtomicUsize,
    /// Peak number of concurrent uploads.
    pub uploads_peak: AtomicUsize,
    /// Requests declined as busy.
    pub declined_busy: AtomicU64,
}

type Logs = Mutex<HashMap<Digest, Weak<Mutex<SentLog>>>>;

/// Serves this node's blocks to its peers.
pub(super) struct Server {
    store: Store,
    hello: Arc<HelloConfig>,
    buffers: Pool,
    rdma: Option<Arc<Fabric>>,
    uploads: Arc<SlotQueue>,
    next_ticket: AtomicU64,
    /// Permits for accepted lanes. Lanes have their own limit, so that they never keep a peer's primary connection out.
    pub(super) lanes: Semaphore,
    max_connections_per_node: usize,
    early_encodings: Arc<Semaphore>,
    rate: Rate,
    coding: Arc<Coding>,
    seals: Arc<Semaphore>,
    /// The upload logs by manifest digest. This lock and each log's lock are held briefly, never across an await.
    logs: Logs,
    /// Open connections per node id.
    nodes: Mutex<HashMap<String, usize>>,
    next_connection: AtomicU64,
    started: Instant,
    pub(super) stats: ServeStats,
}

/// The state of one subscription. `copy` is `None` while this node does not have it.
struct Served {
    copy: Option<Arc<LocalCopy>>,
    log: Arc<Mutex<SentLog>>,
    stop: CancellationToken,
    /// The base that both ends have, and its number in the subscription.
    base: Option<(u32, Arc<Base>)>,
    /// The encoder for `copy`, created by the first request that needs it.
    encoder: Option<Arc<ModelEncoder>>,
}

/// The state shared by one connection's tasks. Its locks are held briefly, never across an await.
struct Peer {
    id: ConnectionId,
    /// Identifies the connection's latest request for an upload slot.
    ticket: AtomicU64,
    node_id: String,
    /// Whether blocks are sent over RDMA.
    by_rdma: bool,
    /// Whether the connection is a lane, which gets no block announcements. See [`FEATURE_BLOCKS_ONLY`].
    blocks_only: bool,
    control: mpsc::Sender<Bytes>,
    /// Block requests waiting to be served.
    queue: Mutex<VecDeque<Queued>>,
    /// Notified when a request is added to `queue`.
    pushed: Notify,
    subscriptions: Mutex<HashMap<u32, Served>>,
}

impl Peer {
    /// Length of the next block to send, or 0 if the queue is empty.
    fn next_len(&self) -> u32 {
        let queue = self.queue.lock();
        let next = next_of(queue.iter().map(|q| q.rank));
        next.and_then(|at| queue.get(at)).map_or(0, Queued::len)
    }

    /// Queues checks of a block reported as corrupt, and of the base blocks that it was encoded against.
    fn check(&self, bad: &pb::BadBlock) {
        let subscriptions = self.subscriptions.lock();
        let Some(served) = subscriptions.get(&bad.subscription) else {
            return;
        };
        served.copy.iter().for_each(|copy| copy.suspect(bad.block));
        if let Some((_, base)) = &served.base {
            let blocks = bad.base_blocks.iter().take(MAX_SUSPECTED_BLOCKS);
            blocks.for_each(|block| base.copy.suspect(*block));
        }
    }

    /// Dequeues the next request to serve.
    fn next(&self) -> Option<Queued> {
        let mut queue = self.queue.lock();
        let at = next_of(queue.iter().map(|q| q.rank))?;
        queue.remove(at)
    }
}

impl Server {
    pub(super) fn new(
        store: Store,
        hello: Arc<HelloConfig>,
        buffers: Pool,
        rdma: Option<Arc<Fabric>>,
        config: &SwarmConfig,
        limits: &Limits,
        coding: Arc<Coding>,
    ) -> Self {
        Self {
            store,
            hello,
            buffers,
            rdma,
            uploads: Arc::new(SlotQueue::new(limits.upload_slots, config.max_slots())),
            next_ticket: AtomicU64::new(1),
            lanes: Semaphore::new(limits.accepted_lanes),
            max_connections_per_node: MAX_LINKS_PER_NODE + limits.accepted_lanes / 2,
            early_encodings: Arc::new(Semaphore::new(limits.early_encodings())),
            rate: Rate::new(config.upload),
            coding,
            seals: Arc::new(Semaphore::new(MAX_SEALS)),
            logs: Mutex::default(),
            nodes: Mutex::default(),
            next_connection: AtomicU64::new(0),
            started: Instant::now(),
            stats: ServeStats::default(),
        }
    }

    /// How many connections are open.
    #[cfg(test)]
    pub(super) fn connected(&self) -> usize {
        self.nodes.lock().values().sum()
    }

    /// How many connections were ever served.
    #[cfg(test)]
    pub(super) fn connections_ever(&self) -> u64 {
        self.next_connection.load(Ordering::Relaxed)
    }

    fn now_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }

    fn log(&self, manifest: Digest) -> Arc<Mutex<SentLog>> {
        let mut logs = self.logs.lock();
        logs.retain(|_, l| l.strong_count() > 0);
        if let Some(log) = logs.get(&manifest).and_then(Weak::upgrade) {
            return log;
        }
        let log = Arc::new(Mutex::new(SentLog::default()));
        logs.insert(manifest, Arc::downgrade(&log));
        log
    }

    /// Accepts and serves until `cancel`; then every connection is closed.
    pub(super) async fn run(self: Arc<Self>, listener: TcpListener, cancel: CancellationToken) {
        let connections = Arc::new(Semaphore::new(MAX_CONNECTIONS));
        let handshakes = Arc::new(Semaphore::new(MAX_HANDSHAKES));
        let mut tasks = JoinSet::new();
        loop {
            let accepted = tokio::select! {
                () = cancel.cancelled() => break,
                _ = tasks.join_next(), if !tasks.is_empty() => continue,
                accepted = listener.accept() => accepted,
            };
            match accepted {
                Ok((stream, from)) => {
                    let (Ok(slot), Ok(handshake)) = (
                        connections.clone().try_acquire_owned(),
                        handshakes.clone().try_acquire_owned(),
                    ) else {
                        tracing::warn!(%from, limit = MAX_CONNECTIONS, "refused a data connection: too many are open");
                        continue;
                    };
                    let (server, stop) = (self.clone(), cancel.child_token());
                    tasks.spawn(
                        async move {
                            tokio::select! {
                                () = stop.cancelled() => {}
                                () = server.accept(stream, from, slot, handshake) => {}
                            }
                        }
                        .boxed(),
                    );
                }
                Err(error) => {
                    // Out of file descriptors, or a connection reset in the backlog. Neither is fatal for the listener.
                    tracing::warn!(%error, "cannot accept a data connection");
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            }
        }
        tasks.shutdown().await;
    }

    async fn accept(
        self: Arc<Self>,
        stream: TcpStream,
        from: std::net::SocketAddr,
        slot: OwnedSemaphorePermit,
        handshake: OwnedSemaphorePermit,
    ) {
        let connection =
            match tcp::accept(stream, &self.hello, self.buffers.clone(), self.rdma.as_ref()).await {
                Ok(connection) => connection,
                Err(error) => {
                    tracing::warn!(%from, %error, "refused a data connection");
                    return;
                }
            };
        drop(handshake);
        let node_id = connection.peer.node_id.clone();
        let (_slot, _lane) = match connection.peer.features & FEATURE_BLOCKS_ONLY {
            0 => (Some(slot), None),
            _ => {
                drop(slot);
                let Ok(lane) = self.lanes.try_acquire() else {
                    tracing::debug!(node = %node_id, "refused an additional connection: too many are open");
                    return;
                };
                (None, Some((lane, self.uploads.add_lane())))
            }
        };
        {
            let mut nodes = self.nodes.lock();
            let count = nodes.entry(node_id.clone()).or_default();
            if *count >= self.max_connections_per_node {
                tracing::warn!(node = %node_id, limit = self.max_connections_per_node, "refused a data connection: this node has too many open");
                return;
            }
            *count += 1;
        }
        let counted = ConnectionCount {
            server: &self,
            node_id: &node_id,
        };
        self.clone().serve(connection).await;
        drop(counted);
    }

    async fn serve(self: Arc<Self>, connection: Connection) {
        let Connection {
            peer: info,
            transport,
            sender,
            receiver,
            ..
        } = connection;
        let (control, control_queue) = mpsc::channel(CONTROL_QUEUE);
        let peer = Arc::new(Peer {
            id: self.next_connection.fetch_add(1, Ordering::Relaxed),
            ticket: AtomicU64::new(0),
            node_id: info.node_id,
            by_rdma: transport == RDMA,
            blocks_only: info.features & FEATURE_BLOCKS_ONLY != 0,
            control,
            queue: Mutex::default(),
            pushed: Notify::new(),
            subscriptions: Mutex::default(),
        });
        let _disconnect = DisconnectGuard(&peer);
        // Dropping this set aborts the announcers.
        let mut announcers = JoinSet::new();
        let result = tokio::select! {
            result = self.read(&peer, receiver, &mut announcers) => result,
            result = self.write(&peer, sender, control_queue) => result,
        };
        if let Err(error) = result
            && error.kind() != io::ErrorKind::UnexpectedEof
        {
            tracing::debug!(node = %peer.node_id, %error, "data connection closed");
        }
    }

    async fn read(
        self: &Arc<Self>,
        peer: &Arc<Peer>,
        mut receiver: Box<dyn FrameReceiver>,
        announcers: &mut JoinSet<()>,
    ) -> io::Result<()> {
        loop {
            let Frame::Control(bytes) = receiver.receive(&NoBlocks).await? else {
                return Err(misbehaved("sent a block"));
            };
            while announcers.try_join_next().is_some() {}
            let message = pb::PeerMessage::decode(bytes).map_err(|e| misbehaved(e.to_string()))?;
            match message.body {
                Some(Body::Subscribe(subscribe)) => self.subscribe(peer, subscribe, announcers)?,
                Some(Body::Unsubscribe(u)) => peer.unsubscribe(u.subscription).await?,
                Some(Body::Request(request)) => {
                    if let Err(reason) = self.admit(peer, &request) {
                        peer.decline(request.request, reason).await?;
                    }
                }
                Some(Body::Cancel(cancel)) => {
                    let canceled = {
                        let mut queue = peer.queue.lock();
                        let at = queue.iter().position(|q| q.request == cancel.request);
                        at.and_then(|at| queue.remove(at)).is_some()
                    };
                    if canceled {
                        peer.decline(cancel.request, pb::DeclineReason::Canceled).await?;
                    }
                }
                Some(Body::FetchDigests(fetch)) => match peer.digests(&fetch) {
                    Some(digests) => {
                        let response = pb::Digests {
                            request: fetch.request,
                            first: fetch.first,
                            digests,
                        };
                        peer.send(Body::Digests(response)).await?;
                    }
                    None => peer.decline(fetch.request, pb::DeclineReason::NotHeld).await?,
                },
                Some(Body::BadBlock(bad)) => peer.check(&bad),
                Some(Body::Ping(ping)) => {
                    peer.send(Body::Pong(pb::Pong {
                        sequence: ping.sequence,
                    }))
                    .await?
                }
                // A message type from a newer version. It needs no response.
                None => {}
                Some(_) => return Err(misbehaved("sent a message that only the serving node may send")),
            }
        }
    }

    fn subscribe(
        self: &Arc<Self>,
        peer: &Arc<Peer>,
        subscribe: pb::Subscribe,
        announcers: &mut JoinSet<()>,
    ) -> io::Result<()> {
        let wanted = Wanted::parse(&subscribe)?;
        let log = self.log(wanted.manifest_digest);
        let (stop, base) = (
            CancellationToken::new(),
            self.coding.common_base(&subscribe.bases),
        );
        {
            let mut subscriptions = peer.subscriptions.lock();
            if subscriptions.len() >= MAX_SUBSCRIPTIONS || subscriptions.contains_key(&subscribe.subscription)
            {
                return Err(misbehaved(
                    "opened too many subscriptions, or reused a subscription id",
                ));
            }
            let served = Served {
                copy: None,
                log: log.clone(),
                stop: stop.clone(),
                base,
                encoder: None,
            };
            subscriptions.insert(subscribe.subscription, served);
        }
        log.lock().connect(peer.id);
        let (server, peer) = (self.clone(), peer.clone());
        announcers.spawn(
            async move {
                tokio::select! {
                    () = stop.cancelled() => {}
                    // An error means that the connection closed, which its reader also detects.
                    _ = server.announce(&peer, subscribe.subscription, wanted) => {}
                }
            }
            .boxed(),
        );
        Ok(())
    }

    async fn write(
        self: &Arc<Self>,
        peer: &Arc<Peer>,
        mut sender: Box<dyn FrameSender>,
        mut control: mpsc::Receiver<Bytes>,
    ) -> io::Result<()> {
        let mut balance: Balance = 0;
        // Uploads running concurrently with this loop, bounded by the transport's capacity and the upload slots.
        let mut forked = JoinSet::<io::Result<()>>::new();
        loop {
            while let Some(ended) = forked.try_join_next() {
                ended??;
            }
            // Control messages go before blocks: they are small, and the peer is waiting for them.
            while let Ok(message) = control.try_recv() {
                sender.send_control(message).await?;
            }
            let rank = peer.queue.lock().iter().map(|q| q.rank).min();
            let Some(rank) = rank else {
                tokio::select! {
                    message = control.recv() => match message {
                        Some(message) => sender.send_control(message).await?,
                        None => return Ok(()),
                    },
                    Some(ended) = forked.join_next() => ended??,
                    () = peer.pushed.notified() => {}
                }
                continue;
            };
            // Reserve transport capacity first, so as not to hold a contended slot while waiting for it.
            let room = room(peer, &mut sender, &mut control).await?;
            let slot = match &room {
                Some(_) => self.slot(peer, rank, &mut sender, &mut control).await?,
                None => None,
            };
            if slot.is_some() {
                self.wait_for_rate(peer, &mut balance, &mut sender, &mut control)
                    .await?;
            }
            // Dequeue only now: during the waits, the request may have been canceled or outranked.
            let Some(mut next) = peer.next() else { continue };
            match slot {
                Some(slot) if self.can_batch(peer, &next) => {
                    self.upload_batch(peer, &mut sender, next, slot).await?
                }
                Some(slot) => {
                    let active = Active::new(self, slot);
                    match self.encode(&mut next).await {
                        Ok(encoded) => {
                            self.encode_ahead(peer);
                            balance -= Balance::from(encoded.len);
                            self.uploads.watch(sender.send_batch(encoded.frame)).await?;
                            let saved = &self.coding.sent_saved_bytes;
                            saved.fetch_add((next.len() - encoded.len).into(), Ordering::Relaxed);
                            self.count_sent(peer, next.reservation, encoded.len);
                        }
                        Err(Fallback::Raw) => {
                            balance -= Balance::from(next.len());
                            let held = (active, room.unwrap_or_default());
                            if let Some(mut sender) = sender.fork() {
                                let (server, peer) = (self.clone(), peer.clone());
                                forked.spawn(
                                    async move { server.upload(&peer, &mut sender, next, held).await }
                                        .boxed(),
                                );
                            } else {
                                self.upload(peer, &mut sender, next, held).await?;
                            }
                        }
                        Err(Fallback::Busy) => {
                            let request = next.request;
                            drop((next, active));
                            self.busy(&mut sender, request).await?;
                        }
                    }
                }
                None => {
                    let request = next.request;
                    drop(next);
                    self.busy(&mut sender, request).await?;
                }
            }
        }
    }

    async fn upload(
        self: &Arc<Self>,
        peer: &Peer,
        sender: &mut Box<dyn FrameSender>,
        next: Queued,
        (active, room): (Active, Room),
    ) -> io::Result<()> {
        let len = next.len();
        let Queued {
            request,
            block,
            expected,
            copy,
            reservation,
            ..
        } = next;
        let ahead = |queued: &Queued| (queued.copy.clone(), queued.block);
        let upcoming = peer
            .queue
            .lock()
            .iter()
            .take(READ_AHEAD_BLOCKS)
            .map(ahead)
            .collect();
        let upload = Upload {
            upcoming,
            copy: copy.clone(),
            block,
            expected,
            _active: active,
        };
        let sent = self
            .uploads
            .watch(sender.send_block(request, Box::new(upload), room))
            .await;
        // `sendfile` does not distinguish disk errors from network errors, so have the block checked after any error.
        if matches!(sent, Err(_) | Ok(Sent::Unreadable(_))) {
            copy.suspect(block);
        }
        match sent? {
            Sent::Done => {
                self.count_sent(peer, reservation, len);
                Ok(())
            }
            // The block is larger than the one that capacity was reserved for. This is rare, and the peer retries.
            Sent::NoRoom => {
                drop(reservation);
                self.busy(sender, request).await
            }
            Sent::Unreadable(error) => {
                drop(reservation);
                let reason = unreadable(&copy, block, expected, &error);
                sender.send_control(decline(request, reason)).await
            }
        }
    }

    fn count_sent(&self, peer: &Peer, reservation: Reservation, len: u32) {
        reservation.mark_sent(self.now_ms());
        self.stats.uploaded_bytes.fetch_add(len.into(), Ordering::Relaxed);
        if peer.by_rdma {
            let bytes = &self.stats.uploaded_by_rdma_bytes;
            bytes.fetch_add(len.into(), Ordering::Relaxed);
        }
        self.stats.uploaded_blocks.fetch_add(1, Ordering::Relaxed);
    }

    /// Announces the state and the verified blocks of a local copy for as long as the peer is subscribed.
    async fn announce(&self, peer: &Peer, subscription: u32, wanted: Wanted) -> io::Result<()> {
        let mut changed = self.store.changed();
        loop {
            changed.borrow_and_update();
            let found = self.store.find(&wanted.model).filter(|a| wanted.matches(a));
            peer.serve_from(subscription, found.clone());
            if let Some(copy) = found {
                peer.announce_copy(subscription, &copy, &self.seals).await?;
                peer.serve_from(subscription, None);
            } else {
                peer.status(subscription, pb::HoldingState::Unknown, None).await?;
                if changed.changed().await.is_err() {
                    return Ok(());
                }
            }
        }
    }
}

/// Decrements a node's connection count on drop.
struct ConnectionCount<'a> {
    server: &'a Server,
    node_id: &'a str,
}

impl Drop for ConnectionCount<'_> {
    fn drop(&mut self) {
        let mut nodes = self.server.nodes.lock();
        if let Some(count) = nodes.get_mut(self.node_id) {
            *count -= 1;
            if *count == 0 {
                nodes.remove(self.node_id);
            }
        }
    }
}

/// Removes a connection from the upload logs on drop, however it ends.
struct DisconnectGuard<'a>(&'a Peer);

impl Drop for DisconnectGuard<'_> {
    fn drop(&mut self) {
        for served in self.0.subscriptions.lock().values() {
            served.log.lock().disconnect(self.0.id);
        }
        // Release the queued blocks' reservations now, not when the last task drops the connection.
        let waited = std::mem::take(&mut *self.0.queue.lock());
        drop(waited);
    }
}

/// The model that a subscription asks for, with the manifest and block layout that the local copy must match.
struct Wanted {
    model: ModelRef,
    manifest_digest: Digest,
    block_size: u32,
    algorithm: Algorithm,
}

impl Wanted {
    fn parse(s: &pb::Subscribe) -> io::Result<Self> {
        let algorithm = DigestAlgorithm::try_from(s.algorithm as i32)
            .ok()
            .and_then(|a| a.try_into().ok());
        Ok(Self {
            model: ModelRef {
                model_id: s.model_id.clone(),
                revision: s.revision.clone(),
                format: s.format.clone(),
                provider: s.provider.clone(),
            },
            manifest_digest: Digest::try_from(s.manifest_digest.as_ref())
                .map_err(|e| misbehaved(e.to_string()))?,
            block_size: s.block_size_bytes,
            algorithm: algorithm.ok_or_else(|| misbehaved("named an unknown digest algorithm"))?,
        })
    }

    fn matches(&self, copy: &LocalCopy) -> bool {
        copy.manifest_digest() == self.manifest_digest
            && copy.blocks().block_size() == self.block_size
            && copy.algorithm() == self.algorithm
    }
}

fn misbehaved(what: impl Into<String>) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!("the peer broke the protocol: it {}", what.into()),
    )
}

fn encode(body: Body) -> Bytes {
    pb::PeerMessage { body: Some(body) }.encode_to_vec().into()
}

fn decline(request: u64, reason: pb::DeclineReason) -> Bytes {
    encode(Body::Declined(pb::Declined {
        request,
        reason: reason.into(),
    }))
}
