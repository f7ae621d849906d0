//! The client end of a data connection, shared by all fetches from that peer.
//!
//! A fetch subscribes, then receives events and requests blocks. Each request gets exactly one response, and holds a
//! budget permit for the block's bytes, so memory is reserved for everything that may arrive. The connection closes
//! when the last fetch drops its `Arc`.

mod links;

pub(super) use links::Links;

use super::{announced::PeerIndex, chooser::Decline};
use crate::{
    memory::BATCHED_BLOCK_BYTES,
    store::LocalCopy,
    transport::{
        BlockGate, Connection, Frame, FrameReceiver, FrameSender, PING_INTERVAL, RDMA, TCP,
        buffer::BlockBuffer,
        frame::{Batch, Kind},
    },
};
use mooncake_proto::{
    digest::{Algorithm, Digest},
    pb::peer as pb,
};
use mooncake_runtime::task::spawn;
use parking_lot::Mutex;
use pb::peer_message::Body;
use prost::{Message, bytes::Bytes};
use std::{
    collections::HashMap,
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio_util::sync::{CancellationToken, DropGuard};

/// Maximum digests in one frame.
pub(super) const DIGESTS_PER_FRAME: u32 = 4096;
/// Maximum queued messages that share one write.
const MESSAGES_PER_WRITE: usize = 256;
/// How long a connection stays open for the peer to read a report of a corrupt block.
const REPORT_LINGER: Duration = Duration::from_secs(1);

/// What a link reports to a subscribed fetch.
#[derive(Debug)]
pub(super) enum Event {
    /// Whether the peer has the model, and the root of its digest list if it has every block.
    Status {
        peer: PeerIndex,
        known: bool,
        own_root: Option<Digest>,
        /// The 1-based number of the offered base that the peer has too, or 0. See [`pb::Status::base`].
        base: u32,
    },
    /// The peer verified these blocks.
    Have {
        peer: PeerIndex,
        blocks: Vec<(u32, Digest)>,
    },
    /// A requested block.
    Block {
        peer: PeerIndex,
        block: u32,
        bytes: BlockBuffer,
        /// The name of the connection's transport.
        by: &'static str,
        permit: OwnedSemaphorePermit,
    },
    /// A block request was declined.
    Declined {
        peer: PeerIndex,
        block: u32,
        why: Decline,
    },
    /// Part of the peer's digest list, or `None` if the peer declined.
    Digests {
        peer: PeerIndex,
        first: u32,
        digests: Option<Vec<Digest>>,
    },
    /// The connection closed. Only the events of the peer's lanes can follow.
    Down { peer: PeerIndex, why: String },
}

#[derive(Debug)]
enum Pending {
    Block {
        block: u32,
        len: u32,
        accepts_compressed: bool,
        permit: OwnedSemaphorePermit,
    },
    Digests {
        first: u32,
        count: u32,
    },
}

#[derive(Debug)]
struct Subscription {
    peer: PeerIndex,
    blocks: u32,
    algorithm: Algorithm,
    events: mpsc::Sender<Event>,
    /// Counts the bytes of blocks as they arrive.
    arrived: Arc<AtomicU64>,
}

#[derive(Debug, Default)]
struct State {
    next_request: u64,
    next_subscription: u32,
    subscriptions: HashMap<u32, Subscription>,
    /// Outstanding requests by id, each with its subscription.
    pending: HashMap<u64, (u32, Pending)>,
    /// Why the link closed. Set once; no requests or subscriptions are accepted afterwards.
    dead: Option<String>,
    /// Whether the peer has found the model, and so accepts requests. Used only for lanes.
    ready: bool,
    /// The shortest time in which any fetch has received a block from the peer.
    min_latency: Option<Duration>,
}

impl State {
    /// The subscription that made a request, unless it has ended.
    fn requester(&self, id: u64) -> Option<&Subscription> {
        self.subscriptions.get(&self.pending.get(&id)?.0)
    }
}

/// Block bytes received from peers, by transport.
#[derive(Debug, Default)]
pub(crate) struct Received {
    /// The bytes received over TCP.
    pub tcp_bytes: AtomicU64,
    /// The bytes received over RDMA.
    pub rdma_bytes: AtomicU64,
}

impl Received {
    fn add(&self, transport: &str, bytes: usize) {
        let counter = if transport == RDMA {
            &self.rdma_bytes
        } else {
            &self.tcp_bytes
        };
        counter.fetch_add(bytes as u64, Ordering::Relaxed);
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    /// The main connection to a peer. All fetches share it, and it carries announcements as well as blocks.
    Primary,
    /// An additional connection. It belongs to one fetch, and reports only the outcome of block requests.
    Lane,
}

#[derive(Debug)]
struct Shared {
    role: Role,
    node_id: String,
    transport: &'static str,
    received: Arc<Received>,
    /// The lock is held briefly, and never across an await.
    state: Mutex<State>,
}

impl BlockGate for Shared {
    fn due(&self, id: u64) -> Option<u32> {
        match self.state.lock().pending.get(&id) {
            Some((_, Pending::Block { len, .. })) => Some(*len),
            _ => None,
        }
    }

    fn algorithm(&self, id: u64) -> Option<Algorithm> {
        Some(self.state.lock().requester(id)?.algorithm)
    }

    fn arrived(&self, id: u64, bytes: usize) {
        if let Some(subscription) = self.state.lock().requester(id) {
            subscription.arrived.fetch_add(bytes as u64, Ordering::Relaxed);
        }
    }

    fn accepts_compressed(&self, id: u64) -> bool {
        let state = self.state.lock();
        matches!(
            state.pending.get(&id),
            Some((
                _,
                Pending::Block {
                    accepts_compressed: true,
                    ..
                }
            ))
        )
    }
}

/// One connection to one peer.
#[derive(Debug)]
pub(super) struct Link {
    shared: Arc<Shared>,
    /// The queue of messages to send. The work in progress bounds it: a request (holding a budget permit) and one
    /// cancel per block, the parts of one digest list per fetch, and a subscribe and unsubscribe per dial, which backs
    /// off. If the peer stops reading, `NO_PROGRESS_TIMEOUT` closes the link and this queue.
    outgoing: mpsc::UnboundedSender<Bytes>,
    /// A faster link to the same peer now exists.
    superseded: AtomicBool,
    stop: CancellationToken,
    _stop: DropGuard,
}

/// The link is closed. Subscribers are notified by [`Event::Down`].
#[derive(Debug)]
pub(super) struct Closed;

impl Link {
    fn start(
        connection: Connection,
        role: Role,
        slot: OwnedSemaphorePermit,
        received: Arc<Received>,
    ) -> Arc<Self> {
        let shared = Arc::new(Shared {
            role,
            node_id: connection.peer.node_id.clone(),
            transport: connection.transport,
            received,
            state: Mutex::default(),
        });
        // See `Link::outgoing` for what bounds this queue.
        let (outgoing, queue) = mpsc::unbounded_channel();
        let stop = CancellationToken::new();
        let ended = stop.child_token();
        let Connection { sender, receiver, .. } = connection;
        let (reader, writer) = (shared.clone(), shared.clone());
        let write_ended = ended.clone();
        spawn(async move {
            let why = tokio::select! {
                () = write_ended.cancelled() => return,
                result = write(sender, queue, writer.transport == TCP) => result,
            };
            // Only the reader tells the subscribers, so that no block follows `Event::Down`.
            let why = why.err().map_or_else(|| "closed".into(), |e| e.to_string());
            writer.state.lock().dead.get_or_insert(why);
            write_ended.cancel();
        });
        spawn(async move {
            let _slot = slot;
            reader.fail(read(&reader, receiver, &ended).await).await;
            ended.cancel();
        });
        Arc::new(Self {
            shared,
            superseded: AtomicBool::new(false),
            outgoing,
            _stop: stop.clone().drop_guard(),
            stop,
        })
    }

    pub(super) fn alive(&self) -> bool {
        self.shared.state.lock().dead.is_none()
    }

    pub(super) fn is_ready_lane(&self) -> bool {
        let state = self.shared.state.lock();
        state.ready && state.dead.is_none()
    }

    /// Records a block's latency. Returns the lowest latency so far if several fetches share the link, and `None`
    /// otherwise.
    pub(super) fn shared_latency(&self, latency: Duration) -> Option<Duration> {
        let mut state = self.shared.state.lock();
        state.min_latency = Some(state.min_latency.map_or(latency, |min| min.min(latency)));
        state.min_latency.filter(|_| state.subscriptions.len() > 1)
    }

    /// The number of requests that have no response yet.
    pub(super) fn outstanding(&self) -> usize {
        self.shared.state.lock().pending.len()
    }

    /// Whether [`Links::get`] now returns a faster RDMA link to the same peer. This link keeps working.
    pub(super) fn is_superseded(&self) -> bool {
        self.superseded.load(Ordering::Relaxed)
    }

    /// The name of the transport that carries the blocks.
    pub(super) fn transport(&self) -> &'static str {
        self.shared.transport
    }

    /// Closes the link to an unresponsive peer for every fetch that shares it, and releases the budget of its
    /// outstanding requests. The link is not reused, and the other fetches receive [`Event::Down`].
    pub(super) fn abandon(&self, why: &str) {
        let pending = {
            let mut state = self.shared.state.lock();
            state.dead.get_or_insert_with(|| why.to_owned());
            std::mem::take(&mut state.pending)
        };
        drop(pending);
        // The reader exits and notifies the subscribers.
        self.stop.cancel();
    }

    fn send(&self, body: Body) {
        // A closed queue means that the link is dead, which the reader reports to the subscribers.
        let _ = self.outgoing.send(encode(body));
    }

    /// Subscribes to the peer's announcements for a model, and returns the subscription id. Events are tagged with
    /// `peer`.
    pub(super) fn subscribe(
        &self,
        copy: &LocalCopy,
        bases: &[pb::Base],
        peer: PeerIndex,
        events: mpsc::Sender<Event>,
        arrived: Arc<AtomicU64>,
    ) -> Result<u32, Closed> {
        let subscription = {
            let mut state = self.shared.state.lock();
            if state.dead.is_some() {
                return Err(Closed);
            }
            state.next_subscription += 1;
            let id = state.next_subscription;
            state.subscriptions.insert(
                id,
                Subscription {
                    peer,
                    blocks: copy.blocks().len(),
                    algorithm: copy.algorithm(),
                    events,
                    arrived,
                },
            );
            id
        };
        let model = copy.model();
        self.send(Body::Subscribe(pb::Subscribe {
            subscription,
            model_id: model.model_id.clone(),
            revision: model.revision.clone(),
            format: model.format.clone(),
            provider: model.provider.clone(),
            generation: copy.generation(),
            manifest_digest: copy.manifest_digest().as_bytes().to_vec().into(),
            block_size_bytes: copy.blocks().block_size(),
            algorithm: mooncake_proto::pb::session::DigestAlgorithm::from(copy.algorithm()) as u32,
            bases: bases.to_vec(),
        }));
        Ok(subscription)
    }

    /// Stops events. Outstanding blocks may still arrive and are dropped.
    pub(super) fn unsubscribe(&self, subscription: u32) {
        self.shared.state.lock().subscriptions.remove(&subscription);
        self.send(Body::Unsubscribe(pb::Unsubscribe { subscription }));
    }

    /// Asks the peer to check its copy of a block that arrived corrupt.
    pub(super) fn report_bad_block(self: &Arc<Self>, subscription: u32, block: u32, base_blocks: Vec<u32>) {
        self.send(Body::BadBlock(pb::BadBlock {
            subscription,
            block,
            base_blocks,
        }));
        // The fetch disconnects from this peer next. Closing the connection now would discard the report.
        let link = self.clone();
        spawn(async move {
            tokio::time::sleep(REPORT_LINGER).await;
            drop(link);
        });
    }

    /// Requests a block of `len` bytes that was announced as `expected`. Returns the request id.
    pub(super) fn request(
        &self,
        subscription: u32,
        (block, expected): (u32, &Digest),
        len: u32,
        unless_sent: bool,
        (encoding, is_delta): (pb::Encoding, bool),
        permit: OwnedSemaphorePermit,
    ) -> Result<u64, Closed> {
        let accepts_compressed = encoding != pb::Encoding::Raw;
        let request = self.register(
            subscription,
            Pending::Block {
                block,
                len,
                accepts_compressed,
                permit,
            },
        )?;
        self.send(Body::Request(pb::Request {
            request,
            subscription,
            block,
            unless_sent,
            expected: expected.as_bytes().to_vec().into(),
            encoding: encoding.into(),
            is_delta,
        }));
        Ok(request)
    }

    /// Requests `count` digests, starting at block `first`.
    pub(super) fn fetch_digests(&self, subscription: u32, first: u32, count: u32) -> Result<(), Closed> {
        let request = self.register(subscription, Pending::Digests { first, count })?;
        self.send(Body::FetchDigests(pb::FetchDigests {
            request,
            subscription,
            first,
            count,
        }));
        Ok(())
    }

    fn register(&self, subscription: u32, pending: Pending) -> Result<u64, Closed> {
        let mut state = self.shared.state.lock();
        if state.dead.is_some() {
            return Err(Closed);
        }
        state.next_request += 1;
        let request = state.next_request;
        state.pending.insert(request, (subscription, pending));
        Ok(request)
    }

    /// Cancels a request. It still gets a response.
    pub(super) fn cancel(&self, request: u64) {
        self.send(Body::Cancel(pb::Cancel { request }));
    }
}

fn encode(body: Body) -> Bytes {
    pb::PeerMessage { body: Some(body) }.encode_to_vec().into()
}

async fn write(
    mut sender: Box<dyn FrameSender>,
    mut queue: mpsc::UnboundedReceiver<Bytes>,
    can_batch: bool,
) -> io::Result<()> {
    let mut ping = tokio::time::interval(PING_INTERVAL);
    ping.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut sequence = 0;
    loop {
        tokio::select! {
            message = queue.recv() => match message {
                Some(first) if can_batch && !queue.is_empty() => {
                    let mut batch = Batch::default();
                    std::iter::once(first)
                        .chain(std::iter::from_fn(|| queue.try_recv().ok()))
                        .take(MESSAGES_PER_WRITE)
                        .for_each(|message| batch.push(Kind::Control, 0, &message));
                    sender.send_batch(batch).await?;
                }
                Some(message) => sender.send_control(message).await?,
                None => return Ok(()),
            },
            _ = ping.tick() => {
                sequence += 1;
                sender.send_control(encode(Body::Ping(pb::Ping { sequence }))).await?;
            }
        }
    }
}

/// Reads until the link is closed, the connection fails or the peer violates the protocol, and returns which.
///
/// `closed` cancels only the wait for a frame, never its handling: handling a response removes its request, so the
/// response must reach the fetch.
async fn read(shared: &Shared, mut receiver: Box<dyn FrameReceiver>, closed: &CancellationToken) -> String {
    loop {
        let Some(frame) = closed.run_until_cancelled(receiver.receive(shared)).await else {
            return "closed".into();
        };
        let handled = match frame {
            Ok(Frame::Block { id, bytes }) => {
                let len = bytes.len();
                shared.received.add(shared.transport, len);
                let handled = shared.block(id, bytes).await;
                if len > BATCHED_BLOCK_BYTES as usize {
                    // Yield, so that the fetch, which is woken on this thread, starts the write and the next request
                    // now.
                    tokio::task::yield_now().await;
                }
                handled
            }
            Ok(Frame::Control(bytes)) => match pb::PeerMessage::decode(bytes) {
                Ok(message) => shared.control(message).await,
                Err(e) => Err(misbehaved(format!("sent a message that cannot be read: {e}"))),
            },
            Err(e) => Err(e),
        };
        if let Err(e) = handled {
            return e.to_string();
        }
    }
}

fn misbehaved(what: impl std::fmt::Display) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!("the peer broke the protocol: it {what}"),
    )
}

/// Parses concatenated 32-byte digests.
pub(super) fn parse_digests(bytes: &[u8]) -> io::Result<Vec<Digest>> {
    let (digests, []) = bytes.as_chunks() else {
        return Err(misbehaved(format!("sent {} bytes of digests", bytes.len())));
    };
    Ok(digests.iter().copied().map(Digest::new).collect())
}

impl Shared {
    async fn block(&self, id: u64, bytes: BlockBuffer) -> io::Result<()> {
        let to = {
            let mut state = self.state.lock();
            let Some((subscription, Pending::Block { block, permit, .. })) = state.pending.remove(&id) else {
                return Err(misbehaved(format!(
                    "responded to request {id}, which is not outstanding"
                )));
            };
            // Drop the block if its fetch has ended.
            state
                .subscriptions
                .get(&subscription)
                .map(|s| (s.events.clone(), s.peer, block, permit))
        };
        if let Some((events, peer, block, permit)) = to {
            let _ = events
                .send(Event::Block {
                    peer,
                    block,
                    bytes,
                    by: self.transport,
                    permit,
                })
                .await;
        }
        Ok(())
    }

    /// Returns `None` if the subscription has ended; its messages are then dropped.
    fn subscriber(&self, subscription: u32) -> Option<(mpsc::Sender<Event>, PeerIndex, u32)> {
        self.state
            .lock()
            .subscriptions
            .get(&subscription)
            .map(|s| (s.events.clone(), s.peer, s.blocks))
    }

    async fn control(&self, message: pb::PeerMessage) -> io::Result<()> {
        let (events, event) = match message.body {
            Some(Body::Status(status)) => {
                let Some((events, peer, _)) = self.subscriber(status.subscription) else {
                    return Ok(());
                };
                let known = matches!(
                    status.state(),
                    pb::HoldingState::Partial | pb::HoldingState::Whole
                );
                if self.role == Role::Lane {
                    self.state.lock().ready = known;
                    return Ok(());
                }
                let own_root = Digest::try_from(status.own_root.as_ref()).ok();
                (
                    events,
                    Event::Status {
                        peer,
                        known,
                        own_root,
                        base: status.base,
                    },
                )
            }
            Some(Body::Have(_)) if self.role == Role::Lane => return Ok(()),
            Some(Body::Digests(_)) if self.role == Role::Lane => {
                return Err(misbehaved("sent digests on a blocks-only connection"));
            }
            Some(Body::Have(have)) => {
                let Some((events, peer, blocks)) = self.subscriber(have.subscription) else {
                    return Ok(());
                };
                let mut list = Vec::new();
                for run in have.runs {
                    let digests = parse_digests(&run.digests)?;
                    if u64::from(run.first) + digests.len() as u64 > u64::from(blocks) {
                        return Err(misbehaved(format!(
                            "announced a block past the last one ({blocks} blocks)"
                        )));
                    }
                    list.extend((run.first..).zip(digests));
                }
                (events, Event::Have { peer, blocks: list })
            }
            Some(Body::Declined(declined)) => {
                let pending = self.state.lock().pending.remove(&declined.request);
                let Some((subscription, pending)) = pending else {
                    return Err(misbehaved(format!(
                        "declined request {}, which is not outstanding",
                        declined.request
                    )));
                };
                let Some((events, peer, _)) = self.subscriber(subscription) else {
                    return Ok(());
                };
                match pending {
                    Pending::Digests { first, .. } => (
                        events,
                        Event::Digests {
                            peer,
                            first,
                            digests: None,
                        },
                    ),
                    Pending::Block { block, .. } => {
                        let why = match declined.reason() {
                            pb::DeclineReason::Busy => Decline::Busy,
                            pb::DeclineReason::SentElsewhere => Decline::SentElsewhere,
                            pb::DeclineReason::Canceled => Decline::Canceled,
                            // A lane can lag behind the announcements, so only the primary link retracts a block.
                            _ if self.role == Role::Lane => {
                                self.state.lock().dead = Some(
                                    "the additional connection lags behind the peer's \
                                    announcements"
                                        .into(),
                                );
                                Decline::Canceled
                            }
                            pb::DeclineReason::NotHeld
                            | pb::DeclineReason::Unreadable
                            | pb::DeclineReason::Unspecified => Decline::NotHeld,
                        };
                        (events, Event::Declined { peer, block, why })
                    }
                }
            }
            Some(Body::Digests(response)) => {
                let pending = self.state.lock().pending.remove(&response.request);
                let Some((subscription, Pending::Digests { first, count })) = pending else {
                    return Err(misbehaved(format!(
                        "responded to request {}, which is not outstanding",
                        response.request
                    )));
                };
                let digests = parse_digests(&response.digests)?;
                if response.first != first || digests.len() != count as usize {
                    return Err(misbehaved("sent other digests than were asked for"));
                }
                let Some((events, peer, _)) = self.subscriber(subscription) else {
                    return Ok(());
                };
                (
                    events,
                    Event::Digests {
                        peer,
                        first,
                        digests: Some(digests),
                    },
                )
            }
            Some(Body::Pong(_)) => return Ok(()),
            // Ignore message types from newer versions.
            None => return Ok(()),
            Some(other) => {
                return Err(misbehaved(format!(
                    "sent a message that only the fetching node may send: \
                {other:?}"
                )));
            }
        };
        let _ = events.send(event).await;
        Ok(())
    }

    async fn fail(&self, mut why: String) {
        let (subscriptions, pending) = {
            let mut state = self.state.lock();
            // Keep the first reason.
            why = state.dead.get_or_insert(why).clone();
            (
                std::mem::take(&mut state.subscriptions),
                std::mem::take(&mut state.pending),
            )
        };
        if !subscriptions.is_empty() {
            tracing::debug!(node = %self.node_id, %why, "data connection closed");
        }
        if self.role == Role::Lane {
            for (subscription, pending) in pending.into_values() {
                if let (Some(s), Pending::Block { block, .. }) = (subscriptions.get(&subscription), pending) {
                    let (peer, why) = (s.peer, Decline::Canceled);
                    let _ = s.events.send(Event::Declined { peer, block, why }).await;
                }
            }
            return;
        }
        for s in subscriptions.into_values() {
            let _ = s
                .events
                .send(Event::Down {
                    peer: s.peer,
                    why: why.clone(),
                })
                .await;
        }
    }
}

#[cfg(test)]
mod tests;
