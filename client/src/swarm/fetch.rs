//! The event loop that fetches one model from peers: it feeds their messages to the chooser, and sends the requests
//! that the chooser picks. One task owns the state. Links, connection attempts and writers report to that task, and it
//! never blocks on any one of them.

mod contacts;
mod decoding;
mod lanes;
mod tuner;
mod writes;

pub(super) use decoding::MAX_SUSPECTED_BLOCKS;

use super::{
    Inner,
    announced::{AnnouncedDigests, Change, PeerIndex},
    bits::Bits,
    chooser::{Chooser, Decline, hash_id},
    coding::{Base, Savings},
    link::{Event, Link},
    repair::ListState,
};
use crate::{
    downlink::Flow,
    resources::ByteBudget,
    store::LocalCopy,
    task::{TaskFailure, TransferCounters, quiet},
    transport::{ConnectError, PeerAddress, RDMA, buffer::BlockBuffer},
};
use contacts::Listed;
use futures_util::future::BoxFuture;
use mooncake_proto::{api::WaitReason, digest::Digest, failure::Code, labels::Distance, manifest::Seal};
use std::{
    collections::{BTreeMap, HashMap},
    io,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};
use tokio::{
    sync::{OwnedSemaphorePermit, mpsc, watch},
    task::JoinSet,
    time::MissedTickBehavior,
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

/// The number of events that can be queued before the links block. Each may hold 295 KB of digests (blocks count
/// against the buffer budget instead), and the loop drains the whole queue when it wakes.
const EVENT_QUEUE: usize = 64;
/// How often stalls, retries and deferred blocks are checked while blocks are missing.
const TICK: Duration = Duration::from_millis(50);
/// A tick or a write delayed this long means that this node itself has stalled.
const OWN_STALL: Duration = Duration::from_secs(3);
/// How often a fetch that makes no progress logs a warning.
pub(crate) const REPORT_EVERY: Duration = Duration::from_secs(30);

/// The reason reported for a stalled peer.
const DELIVERED_NOTHING: &str = "the peer delivered nothing that it was asked for";

/// A peer that sent invalid data or stalled.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BadSource {
    /// The peer's node id.
    pub node_id: String,
    /// Human-readable explanation.
    pub reason: String,
}

/// Callback for each bad peer, as it is detected. Must not block.
pub(crate) type BadSources = Arc<dyn Fn(BadSource) + Send + Sync>;

/// A subscription to the model at one connected peer.
pub(super) struct Session {
    pub(super) node_id: String,
    pub(super) seed: bool,
    distance: Distance,
    pub(super) link: Arc<Link>,
    pub(super) subscription: u32,
    lanes: lanes::Lanes,
    /// The bytes of blocks received from this peer over TCP so far, on all its connections.
    arrived: Arc<AtomicU64>,
    /// Outstanding requests, by block.
    requests: HashMap<u32, Request>,
    coding: decoding::PeerCoding,
    /// The root of the peer's digest list, once it holds every block.
    pub(super) own_root: Option<Digest>,
    /// When the peer first declined a block that it had announced.
    declined_at: Option<Instant>,
    /// The connections are closed, but blocks from the extra connections (lanes) may still be on their way to the event
    /// queue.
    is_closing: bool,
}

/// A request that has no response yet.
struct Request {
    link: Weak<Link>,
    id: u64,
    sent_at: Instant,
    /// The digest that the peer had announced.
    digest: Digest,
    base: Option<Arc<Base>>,
}

/// The result of one of the fetch's background tasks.
pub(super) enum Done {
    Dialled {
        address: PeerAddress,
        link: Result<Arc<Link>, ConnectError>,
    },
    Lane {
        peer: PeerIndex,
        link: Option<Arc<Link>>,
    },
    Written(writes::Outcome),
    BatchWritten(Vec<writes::Outcome>),
    Undecodable(decoding::Failure),
    OwnRoot(Option<Seal>),
    Forgot {
        blocks: Vec<u32>,
        result: io::Result<()>,
    },
    ListChecked {
        peer: PeerIndex,
        list: Vec<Digest>,
        root: Digest,
    },
}

/// The state of one fetch.
pub(super) struct Fetch {
    pub(super) swarm: Arc<Inner>,
    pub(super) copy: Arc<LocalCopy>,
    counters: Arc<TransferCounters>,
    bad_sources: BadSources,
    pub(super) chooser: Chooser,
    pub(super) announced: AnnouncedDigests,
    pub(super) sessions: BTreeMap<PeerIndex, Session>,
    listed: BTreeMap<String, Listed>,
    next_peer: PeerIndex,
    widening: lanes::Widening,
    events: mpsc::Sender<Event>,
    /// Blocks accepted at least once in this fetch, even if discarded later.
    taken: Bits,
    /// The number of entries of [`LocalCopy::added`] that have been processed.
    seen: usize,
    pub(super) tasks: JoinSet<Done>,
    /// Tracks blocking disk work, which continues even if its task is aborted.
    pub(super) on_disk: TaskTracker,
    /// The number of blocks that are received but not yet written. `writing_bytes` is their total size.
    pub(super) writing: usize,
    writing_bytes: u64,
    batch: writes::Batch,
    decoding: decoding::Decoding,
    /// Blocks that are being rehashed, or copied from other local models.
    resumed: Vec<u32>,
    pub(super) list: ListState,
    pub(super) seal: Option<Seal>,
    started: Instant,
    last_progress: Instant,
    /// When the lack of progress was last logged.
    last_report: Instant,
    /// Bytes requested but not yet charged to the download limit. Negative after a charged request is declined.
    owed: i64,
    flow: Flow,
    /// The total of TCP bytes that has been reported to `flow`.
    metered_bytes: u64,
    /// Whether this fetch has canceled its outstanding requests to leave the link to a higher-ranked transfer.
    has_withdrawn: bool,
}

impl Fetch {
    pub(super) fn new(
        swarm: Arc<Inner>,
        copy: Arc<LocalCopy>,
        counters: Arc<TransferCounters>,
        savings: Arc<Savings>,
        bad_sources: BadSources,
    ) -> Self {
        let blocks = copy.blocks().len();
        // Use the mean block size, because windows count requests and each small file is a short block.
        let mean_block_bytes = copy.manifest().total_size_bytes / u64::from(blocks.max(1));
        let mut chooser = Chooser::new(
            hash_id(&swarm.hello.node_id),
            blocks,
            mean_block_bytes.max(1) as u32,
        )
        .with_window_bytes(swarm.config.buffer_bytes as u64 / 2)
        .with_stripes(swarm.resources.limits.cores / 2)
        .with_urgent(decoding::header_blocks(&copy));
        let resumed = copy.local_blocks();
        resumed.iter().for_each(|&block| chooser.verifying_locally(block));
        Self {
            flow: swarm.resources.downlink.open(copy.model()),
            metered_bytes: 0,
            has_withdrawn: false,
            decoding: decoding::Decoding::new(&swarm, &copy, savings),
            swarm,
            copy,
            counters,
            bad_sources,
            chooser,
            announced: AnnouncedDigests::new(blocks),
            sessions: BTreeMap::new(),
            listed: BTreeMap::new(),
            next_peer: 0,
            widening: Default::default(),
            // A placeholder. `work` creates the real channel and keeps its receiver.
            events: mpsc::channel(1).0,
            taken: Bits::new(blocks),
            seen: 0,
            tasks: JoinSet::new(),
            on_disk: TaskTracker::new(),
            writing: 0,
            writing_bytes: 0,
            batch: Default::default(),
            resumed,
            list: ListState::default(),
            seal: None,
            started: Instant::now(),
            last_progress: Instant::now(),
            last_report: Instant::now(),
            owed: 0,
        }
    }

    fn now_us(&self) -> u64 {
        self.started.elapsed().as_micros() as u64
    }

    fn block_len(&self, block: u32) -> u32 {
        self.copy.blocks().locate(block).map_or(0, |range| range.len)
    }

    /// Runs the fetch. Once this returns, none of its tasks touches the local copy.
    pub(super) async fn run(
        mut self,
        peers: watch::Receiver<Vec<PeerAddress>>,
        seal: watch::Receiver<Option<Seal>>,
        cancel: CancellationToken,
    ) -> Result<(), TaskFailure> {
        let result = self.work(peers, seal, cancel).await;
        self.tasks.shutdown().await;
        quiet(&self.on_disk, &self.copy, self.swarm.config.drain_timeout).await;
        result
    }

    async fn work(
        &mut self,
        mut peers: watch::Receiver<Vec<PeerAddress>>,
        mut seal: watch::Receiver<Option<Seal>>,
        cancel: CancellationToken,
    ) -> Result<(), TaskFailure> {
        let (events, mut inbox) = mpsc::channel(EVENT_QUEUE);
        self.events = events;
        let mut tick = tokio::time::interval(TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut slow_tick = tokio::time::interval(Duration::from_secs(1));
        slow_tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // Each request needs a permit from the node's window.
        let mut permit: Option<OwnedSemaphorePermit> = None;
        let mut waiting: Option<BoxFuture<'static, OwnedSemaphorePermit>> = None;
        // A watch channel whose sender was dropped keeps its last value.
        let (mut peers_open, mut seal_open) = (true, true);
        self.list_peers(&peers.borrow_and_update().clone());
        self.take_seal(*seal.borrow_and_update())?;
        let (mut ticked, mut position) = (Instant::now(), self.swarm.position.subscribe());
        loop {
            // Checked on every iteration, so that a peer that floods the loop cannot hide the stalls of other peers.
            if !self.chooser.whole() && ticked.elapsed() >= TICK {
                if position.borrow_and_update().has_changed() {
                    Vec::from_iter(self.sessions.keys().copied())
                        .into_iter()
                        .for_each(|peer| self.locate(peer));
                }
                self.tick(ticked.elapsed());
                ticked = Instant::now();
            }
            self.sync_with_store();
            self.meter();
            self.write_batch();
            if self.resumed.is_empty() && self.advance_proof()? {
                return Ok(());
            }
            self.pump(&mut permit, &mut waiting);
            tokio::select! {
                biased;
                () = cancel.cancelled() => return Err(TaskFailure::canceled()),
                changed = peers.changed(), if peers_open => match changed {
                    Ok(()) => self.list_peers(&peers.borrow_and_update().clone()),
                    Err(_) => peers_open = false,
                },
                changed = seal.changed(), if seal_open => match changed {
                    Ok(()) => self.take_seal(*seal.borrow_and_update())?,
                    Err(_) => seal_open = false,
                },
                Some(done) = self.tasks.join_next() => match done {
                    Ok(done) => self.done(done)?,
                    Err(e) => return Err(TaskFailure::transient(Code::InternalError, format!("a task of the transfer of {} failed: {e}", self.copy.model()))),
                },
                Some(event) = inbox.recv() => {
                    self.event(event);
                    // Drain the queue before choosing new requests.
                    while let Ok(event) = inbox.try_recv() {
                        self.event(event);
                    }
                    self.end_closed_sessions();
                }
                got = async { waiting.as_mut().expect("guarded").await }, if waiting.is_some() => {
                    permit = Some(got);
                    waiting = None;
                }
                // The tick only wakes the loop, which runs the periodic checks at its start.
                _ = tick.tick(), if !self.chooser.whole() || !self.resumed.is_empty() => {}
                _ = slow_tick.tick() => self.slow_tick()?,
            }
        }
    }

    /// Leaves the link to a higher-ranked transfer, and cancels the outstanding requests if the flow says so. Peers
    /// decline those that they have not begun to serve. Blocks that still arrive are accepted.
    fn yield_link(&mut self) {
        self.chooser.yielded();
        self.last_report = Instant::now();
        if self.flow.should_withdraw() && !std::mem::replace(&mut self.has_withdrawn, true) {
            for (&peer, session) in &self.sessions {
                session
                    .requests
                    .keys()
                    .for_each(|&block| self.cancel(peer, block));
            }
        }
    }

    fn meter(&mut self) {
        let arrived_bytes = self.widening.arrived_bytes(&self.sessions);
        self.flow
            .received(arrived_bytes - std::mem::replace(&mut self.metered_bytes, arrived_bytes));
        if self.chooser.missing() == 0 {
            self.flow.completed();
        }
    }

    /// Sends requests while there are blocks to request and the budget allows.
    fn pump(
        &mut self,
        permit: &mut Option<OwnedSemaphorePermit>,
        waiting: &mut Option<BoxFuture<'static, OwnedSemaphorePermit>>,
    ) {
        let block_size = self.copy.blocks().block_size() as usize;
        if self.is_write_queue_full() {
            // Release the permit, because other fetches may need it while the writes drain.
            *permit = None;
            return;
        }
        loop {
            if permit.is_none() {
                if waiting.is_some() || self.chooser.missing() == 0 || self.sessions.is_empty() {
                    if self.chooser.missing() == 0 {
                        *waiting = None;
                    }
                    return;
                }
                let budget = self.swarm.resources.window.clone();
                let download = self.swarm.config.download.clone();
                let owed = match download.is_limited() {
                    true => u64::try_from(self.owed).unwrap_or(0),
                    false => 0,
                };
                let pays = owed > 0 || download.is_owed();
                match (!pays).then(|| budget.try_take(block_size)) {
                    Some(Some(got)) => *permit = Some(got),
                    _ => {
                        self.owed = self.owed.saturating_sub_unsigned(owed);
                        // The limiter owns the debt from here on, because this fetch may end before it is settled.
                        let debt = download.debt(owed);
                        *waiting = Some(Box::pin(async move {
                            debt.settle().await;
                            budget.take(block_size).await
                        }));
                        return;
                    }
                }
            }
            if !self.flow.may_request() {
                self.yield_link();
                *permit = None;
                return;
            }
            let Some(pick) = self.chooser.next(self.now_us()) else {
                // Other fetches may need the permit.
                *permit = None;
                return;
            };
            let Some(expected) = self.announced.expected(pick.block) else {
                // Unreachable, as every holder announced a digest. If it happens, get the block from another peer.
                debug_assert!(false, "block {} is asked for and was not announced", pick.block);
                let now_us = self.now_us();
                self.chooser
                    .declined(pick.peer, pick.block, Decline::NotHeld, now_us);
                continue;
            };
            let (len, (encoding, base)) = (self.block_len(pick.block), self.encoding(pick.peer, pick.block));
            let mut paid = permit.take().expect("just acquired");
            // Buffers come in powers of two.
            ByteBudget::shrink(&mut paid, len.next_power_of_two() as usize);
            let session = self
                .sessions
                .get_mut(&pick.peer)
                .expect("the chooser knows the sessions' peers only");
            let wanted = (pick.block, &expected);
            let (link, subscription) = session.route();
            match link.request(
                subscription,
                wanted,
                len,
                pick.unless_sent,
                (encoding, base.is_some()),
                paid,
            ) {
                Ok(id) => {
                    let request = Request {
                        link: Arc::downgrade(&link),
                        id,
                        sent_at: Instant::now(),
                        digest: expected,
                        base,
                    };
                    session.requests.insert(pick.block, request);
                    self.owed = self.owed.saturating_add(len.into());
                    self.flow.requested(len.into());
                    self.has_withdrawn = false;
                }
                Err(_) => {
                    let (is_lane, now_us) = (!Arc::ptr_eq(&link, &session.link), self.now_us());
                    self.chooser
                        .declined(pick.peer, pick.block, Decline::Canceled, now_us);
                    if !is_lane {
                        // `Event::Down` ends the session, after the blocks that are still in the inbox.
                        return;
                    }
                }
            }
        }
    }

    // ---- peer events -------------------------------------------------------------------------------------

    pub(super) fn apply(&mut self, block: u32, change: Change) {
        for peer in change.unusable {
            if self.chooser.retract(peer, block) {
                self.cancel(peer, block);
            }
        }
        let now_us = self.now_us();
        for peer in change.usable {
            self.chooser.announce(peer, block, now_us);
        }
    }

    fn event(&mut self, event: Event) {
        match event {
            Event::Status {
                peer,
                known,
                own_root,
                base,
            } => {
                self.set_base(peer, base);
                let Some(session) = self.sessions.get_mut(&peer) else {
                    return;
                };
                let node_id = session.node_id.clone();
                session.own_root = own_root;
                if !known {
                    self.chooser.retract_all(peer);
                    for (block, change) in self.announced.leave(peer, false) {
                        self.apply(block, change);
                    }
                }
                if let Some(listed) = self.listed.get_mut(&node_id) {
                    (listed.failures, listed.has_responded) = (0, true);
                }
            }
            Event::Have { peer, blocks } => {
                let Some(session) = self.sessions.get(&peer) else {
                    return;
                };
                let seed = session.seed;
                for (block, digest) in blocks {
                    let change = self.announced.announce(peer, seed, block, digest);
                    self.apply(block, change);
                }
            }
            Event::Block {
                peer,
                block,
                bytes,
                by,
                permit,
            } => {
                let len = bytes.len() as u64;
                self.counters.add_fetched(len);
                let distance = self.sessions.get(&peer).map(|session| session.distance);
                if let Some(distance) = distance {
                    self.swarm.bytes_by_distance[distance as usize].fetch_add(len, Relaxed);
                }
                self.copy.traffic.add(|traffic| {
                    traffic.peer_bytes += len;
                    if distance == Some(mooncake_proto::labels::Distance::Elsewhere) {
                        traffic.cross_zone_bytes += len;
                    }
                });
                if by == RDMA {
                    self.flow.received(len);
                    self.counters.add_rdma(len);
                } else {
                    self.count_arrival(peer, block, &bytes);
                    let share = len as f64 / f64::from(self.copy.blocks().block_size());
                    if share >= 0.5 {
                        self.widening
                            .tuner
                            .arrived(bytes.arrival_time().div_f64(share).as_micros() as u64);
                    }
                }
                if !self.take(peer, block, bytes, permit) {
                    self.counters.add_duplicate(len);
                }
            }
            Event::Declined { peer, block, why } => {
                if let Some(session) = self.sessions.get_mut(&peer) {
                    if session.requests.remove(&block).is_some() {
                        self.owed = self.owed.saturating_sub(self.block_len(block).into());
                    }
                    if why == Decline::NotHeld {
                        self.note_declined(peer);
                        let change = self.announced.retract(peer, block);
                        self.apply(block, change);
                    }
                    let now_us = self.now_us();
                    self.chooser.declined(peer, block, why, now_us);
                }
            }
            Event::Digests { peer, first, digests } => self.list_part(peer, first, digests),
            Event::Down { peer, why } => {
                if let Some(session) = self.sessions.get_mut(&peer) {
                    tracing::info!(model = %self.copy.model(), node = %session.node_id, %why, "lost a peer; dialling it again");
                    if let Some(listed) = self.listed.get_mut(&session.node_id) {
                        let error = format!("lost the connection to {}: {why}", session.node_id);
                        listed.last_error = Some((WaitReason::PeerConnection, error));
                    }
                    session.close();
                }
            }
        }
    }

    fn end_closed_sessions(&mut self) {
        while let Some((&peer, _)) = self
            .sessions
            .iter()
            .find(|(_, s)| s.is_closing && s.requests.is_empty())
        {
            self.leave(peer, false);
        }
    }

    /// Starts verifying and writing a received block. Returns `false` if it is discarded instead.
    fn take(
        &mut self,
        peer: PeerIndex,
        block: u32,
        bytes: BlockBuffer,
        permit: OwnedSemaphorePermit,
    ) -> bool {
        let Some(session) = self.sessions.get_mut(&peer) else {
            return false;
        };
        let Some(Request {
            digest: announced,
            base,
            sent_at,
            ..
        }) = session.requests.remove(&block)
        else {
            return false;
        };
        self.chooser
            .set_shared_latency(peer, session.link.shared_latency(sent_at.elapsed()));
        let now_us = self.now_us();
        // The block was requested under the peer's announced digest. Discard it if another digest is now expected.
        if self.announced.expected(block) != Some(announced) {
            self.chooser.declined(peer, block, Decline::Canceled, now_us);
            return false;
        }
        let len = self.block_len(block);
        let delivery = self.chooser.delivered(peer, block, len.into(), now_us);
        for other in delivery.cancel {
            self.cancel(other, block);
        }
        if !delivery.wanted {
            return false;
        }
        if !self.taken.set(block) {
            self.counters.add_refetched(bytes.len() as u64);
        }
        #[cfg(test)]
        let announced = match self.swarm.config.trust_anything {
            true => self.copy.algorithm().digest(&bytes),
            false => announced,
        };
        let is_intact = bytes
            .known_digest(self.copy.algorithm())
            .map(|digest| digest == announced);
        self.chooser.queued(block, is_intact);
        self.writing += 1;
        self.writing_bytes += u64::from(len);
        let received = writes::Received {
            peer,
            block,
            digest: announced,
            _budget: permit,
        };
        match bytes.len() < len as usize {
            true => self.decode(received, bytes, base),
            false => self.write(received, bytes),
        }
        true
    }

    fn cancel(&self, peer: PeerIndex, block: u32) {
        if let Some(session) = self.sessions.get(&peer)
            && let Some(request) = session.requests.get(&block)
            && let Some(link) = request.link.upgrade()
        {
            link.cancel(request.id);
        }
    }

    // ---- task results ------------------------------------------------------------------------------------

    fn done(&mut self, done: Done) -> Result<(), TaskFailure> {
        match done {
            Done::Dialled { address, link } => self.dialled(address, link),
            Done::Lane { peer, link } => self.lane_dialed(peer, link),
            Done::Written(outcome) => self.written(outcome)?,
            Done::BatchWritten(outcomes) => self.batch_written(outcomes)?,
            Done::Undecodable(failure) => self.decoding_failed(failure),
            Done::OwnRoot(seal) => self.own_root(seal),
            Done::Forgot { blocks, result } => self.forgot(blocks, result)?,
            Done::ListChecked { peer, list, root } => self.list_checked(peer, list, root),
        }
        Ok(())
    }

    /// Tells the chooser about blocks added to the store, by any writer.
    fn sync_with_store(&mut self) {
        // Check this before reading the added blocks: a rehash that has finished has already added all its valid
        // blocks.
        let rehashed = !self.resumed.is_empty() && !self.copy.is_reading_locally();
        let fresh = self.copy.added(self.seen);
        self.seen += fresh.len();
        for block in fresh {
            if !self.chooser.have().get(block) && self.copy.has(block) {
                self.chooser.obtained(block);
            }
        }
        if rehashed {
            for block in std::mem::take(&mut self.resumed) {
                if !self.chooser.have().get(block) {
                    self.chooser.failed(block);
                }
            }
        }
    }

    fn tick(&mut self, since_last: Duration) {
        // While this process or its disk is stalled, a lack of deliveries is not the peers' fault.
        let disk_works = self.writing == 0 || self.last_progress.elapsed() < OWN_STALL;
        let was_listening = disk_works && since_last < OWN_STALL;
        let now_us = self.now_us();
        for (&peer, session) in &self.sessions {
            self.chooser.arrived(peer, session.arrived_bytes(), now_us);
        }
        for stall in self.chooser.tick(now_us) {
            for block in &stall.cancel {
                self.cancel(stall.peer, *block);
            }
            if let Some(session) = self.sessions.get(&stall.peer) {
                let (model, node) = (self.copy.model(), &session.node_id);
                if stall.drop {
                    tracing::warn!(%model, %node, "a peer delivers nothing; leaving it for now");
                    if was_listening {
                        let (node_id, reason) = (node.clone(), DELIVERED_NOTHING.to_owned());
                        (self.bad_sources)(BadSource { node_id, reason });
                    }
                    // Close the link. Otherwise the peer's outstanding requests would hold memory budget for as long as
                    // it responds to pings.
                    session.link.abandon(DELIVERED_NOTHING);
                    self.leave(stall.peer, false);
                } else {
                    tracing::info!(%model, %node, blocks = stall.cancel.len(), "a peer is stalled; asking others");
                }
            }
        }
        self.await_own_zone();
        self.avoid_costly_peers();
        self.tune_lanes();
        self.dial_due();
    }

    fn slow_tick(&mut self) -> Result<(), TaskFailure> {
        if let Some(why) = self.copy.closed() {
            let message = format!(
                "transfer of {}: the local copy was closed: {why}",
                self.copy.model()
            );
            return Err(TaskFailure::transient(Code::StagingClosed, message));
        }
        self.note_obstacle();
        self.resubscribe();
        self.renew();
        self.dial_due();
        self.list_overdue();
        if self.chooser.missing() as usize + self.writing > 0
            && self.last_progress.max(self.last_report).elapsed() >= REPORT_EVERY
        {
            self.last_report = Instant::now();
            let errors: Vec<_> = self
                .listed
                .iter()
                .filter_map(|(node, l)| Some(format!("{node}: {}", l.last_error.as_ref()?.1)))
                .take(8)
                .collect();
            tracing::warn!(
                model = %self.copy.model(),
                have = self.chooser.have().ones(), blocks = self.copy.blocks().len(),
                connected = self.sessions.len(), listed = self.listed.len(), ?errors,
                "no block came for {} s; waiting for peers", REPORT_EVERY.as_secs()
            );
        }
        Ok(())
    }
}

impl Drop for Fetch {
    fn drop(&mut self) {
        self.copy.activity.set_peer_obstacle(None);
        for session in self.sessions.values() {
            session.link.unsubscribe(session.subscription);
        }
    }
}
