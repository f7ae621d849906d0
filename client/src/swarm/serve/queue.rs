//! A peer's block requests, from admission until they are sent.

use super::{Peer, Server, encoded::Encoding, slot_queue::UploadSlot};
use crate::{
    store::{LocalCopy, Reader},
    swarm::{
        sent::{ConnectionId, SentLog},
        slots::Rank,
    },
    transport::BlockSource,
};
use mooncake_proto::{digest::Digest, pb::peer as pb};
use parking_lot::Mutex;
use prost::bytes::Bytes;
use std::{
    fs::File,
    io,
    sync::{Arc, atomic::Ordering},
};

/// Maximum queued requests per connection: the full windows of 16 transfers.
const MAX_QUEUED_REQUESTS: usize = 8192;

impl Server {
    /// Queues a request, or returns the reason to decline it.
    pub(super) fn admit(&self, peer: &Peer, request: &pb::Request) -> Result<(), pb::DeclineReason> {
        let (copy, log, is_separate, encoding) = {
            let mut subscriptions = peer.subscriptions.lock();
            let served = subscriptions
                .get_mut(&request.subscription)
                .ok_or(pb::DeclineReason::NotHeld)?;
            let copy = served.copy.clone().ok_or(pb::DeclineReason::NotHeld)?;
            let encoding = self.encoding(served, &copy, request).filter(|_| !peer.by_rdma);
            let separate = served.separate_log(encoding.as_ref());
            // Nothing removes a peer from the separate log on disconnect, but its reservations there still expire.
            separate.iter().for_each(|log| log.lock().connect(peer.id));
            let is_separate = separate.is_some();
            (
                copy,
                separate.unwrap_or(served.log.clone()),
                is_separate,
                encoding,
            )
        };
        let expected = match request.expected.is_empty() {
            true => None,
            false => {
                Some(Digest::try_from(request.expected.as_ref()).map_err(|_| pb::DeclineReason::NotHeld)?)
            }
        };
        if !holds(&copy, request.block, expected) {
            return Err(pb::DeclineReason::NotHeld);
        }
        let mut queue = peer.queue.lock();
        if queue.len() >= MAX_QUEUED_REQUESTS {
            return Err(pb::DeclineReason::Busy);
        }
        let reserved = Reservation::new(log, (peer.id, request.block), request.unless_sent, self.now_ms());
        let (reservation, rank) = reserved.ok_or(pb::DeclineReason::SentElsewhere)?;
        let rank = if is_separate { Rank::Again } else { rank };
        let (request, subscription, block) = (request.request, request.subscription, request.block);
        queue.push_back(Queued {
            rank,
            request,
            subscription,
            block,
            expected,
            copy,
            reservation,
            encoding,
        });
        drop(queue);
        self.uploads.improve(peer.ticket.load(Ordering::Relaxed), rank);
        peer.pushed.notify_one();
        Ok(())
    }
}

/// A block reserved for a peer in the [`SentLog`]. Dropping it unsent (canceled, declined, unreadable or disconnected)
/// removes the reservation.
pub(super) struct Reservation {
    log: Arc<Mutex<SentLog>>,
    who: ConnectionId,
    block: u32,
    is_sent: bool,
}

impl Reservation {
    /// Reserves `block` for `who` and returns its rank, or `None` if another peer is expected to forward it.
    pub(super) fn new(
        log: Arc<Mutex<SentLog>>,
        (who, block): (ConnectionId, u32),
        unless_sent: bool,
        now_ms: u64,
    ) -> Option<(Self, Rank)> {
        let rank = log.lock().admit(who, block, unless_sent, now_ms)?;
        let is_sent = false;
        Some((
            Self {
                log,
                who,
                block,
                is_sent,
            },
            rank,
        ))
    }

    /// Records that the block was sent.
    pub(super) fn mark_sent(mut self, now_ms: u64) {
        self.is_sent = true;
        self.log.lock().sent(self.who, self.block, now_ms);
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if !self.is_sent {
            self.log.lock().dropped(self.who, self.block);
        }
    }
}

/// A request waiting for an upload slot.
pub(super) struct Queued {
    pub(super) rank: Rank,
    pub(super) request: u64,
    pub(super) subscription: u32,
    pub(super) block: u32,
    pub(super) expected: Option<Digest>,
    pub(super) copy: Arc<LocalCopy>,
    pub(super) reservation: Reservation,
    pub(super) encoding: Option<Encoding>,
}

impl Queued {
    pub(super) fn len(&self) -> u32 {
        self.copy.blocks().locate(self.block).map_or(0, |r| r.len)
    }
}

/// A block being sent. Holds the upload slot until the sending thread is done with it.
pub(super) struct Upload {
    pub(super) copy: Arc<LocalCopy>,
    pub(super) block: u32,
    pub(super) expected: Option<Digest>,
    /// The next blocks in its connection's queue, which the disk reads while this one is sent.
    pub(super) upcoming: Vec<(Arc<LocalCopy>, u32)>,
    pub(super) _active: Active,
}

/// Holds an upload slot and counts as an active upload.
pub(super) struct Active {
    server: Arc<Server>,
    _slot: UploadSlot,
}

impl Active {
    pub(super) fn new(server: &Arc<Server>, slot: UploadSlot) -> Self {
        let active = server.stats.uploads_active.fetch_add(1, Ordering::Relaxed) + 1;
        server.stats.uploads_peak.fetch_max(active, Ordering::Relaxed);
        Self {
            server: server.clone(),
            _slot: slot,
        }
    }
}

impl BlockSource for Upload {
    fn open(&self) -> io::Result<(Arc<File>, u64, u32)> {
        if !holds(&self.copy, self.block, self.expected) {
            return Err(io::ErrorKind::NotFound.into());
        }
        self.upcoming
            .iter()
            .for_each(|(copy, block)| copy.read_ahead(*block));
        self.copy.block_file(self.block)
    }

    fn in_memory(&self) -> Option<Bytes> {
        let bytes = self.copy.recent(self.block, Reader::Peer);
        bytes.filter(|_| holds(&self.copy, self.block, self.expected))
    }
}

impl Drop for Active {
    fn drop(&mut self) {
        self.server.stats.uploads_active.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Whether the block is held and still has the digest announced to the peer. Data from a source may fail its checksum
/// and be downloaded again while requests are queued.
pub(super) fn holds(copy: &LocalCopy, block: u32, expected: Option<Digest>) -> bool {
    copy.digest(block)
        .is_some_and(|own| expected.is_none_or(|expected| expected == own))
}

/// The reason to give for a block that could not be read.
pub(super) fn unreadable(
    copy: &LocalCopy,
    block: u32,
    expected: Option<Digest>,
    error: &io::Error,
) -> pb::DeclineReason {
    match holds(copy, block, expected) {
        true => {
            tracing::warn!(model = %copy.model(), block, %error, "a verified block cannot be read");
            pb::DeclineReason::Unreadable
        }
        false => pb::DeclineReason::NotHeld,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_that_was_queued_but_never_sent_keeps_the_priority_of_an_unsent_block() {
        let log = Arc::new(Mutex::new(SentLog::default()));
        let ask = |who, at| Reservation::new(log.clone(), (who, 7), false, at);
        (1..=3).for_each(|who| log.lock().connect(who));
        // The connection closes while the request is queued.
        drop(ask(1, 0).expect("nobody has it"));
        log.lock().disconnect(1);
        let (second, rank) = ask(2, 1).expect("served");
        assert_eq!(rank, Rank::First, "it is the first copy that leaves");
        second.mark_sent(2);
        let (_, rank) = ask(3, 3).expect("served");
        assert_eq!(rank, Rank::Again);
    }
}
