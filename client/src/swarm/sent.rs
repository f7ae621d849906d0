//! Tracks which blocks of one model this node sent to which peer, so that every block is uploaded once before any is
//! uploaded twice. Pure; the caller supplies the clock.
//!
//! A peer sets `unless_sent` when it requests a block that only this node has. If the block is queued for another peer,
//! or was just sent to one, the request is declined, because that peer can soon forward it. This reservation expires
//! when the other peer disconnects, or [`HOLD_MS`] after the block should have arrived.

use super::slots::Rank;
use std::collections::{HashMap, VecDeque, hash_map::Entry};

/// How long a block's recipient has to announce it before the block is served to another peer. Much longer than
/// verification plus a batch of announcements, but short compared with a stalled transfer.
pub const HOLD_MS: u64 = 1000;
/// The upper bound on a block's estimated time in transit. A block counts as sent once the socket has accepted it. On a
/// slow connection it then waits behind the previous block, so the estimate is twice the connection's time per block.
const MAX_TRANSIT_MS: u64 = 2000;

/// Identifies one connection of this node. Never reused.
pub type ConnectionId = u64;

#[derive(Clone, Copy, Debug)]
enum UploadState {
    /// Requested and not yet sent.
    Queued,
    /// Sent to the peer. The reservation expires at `until_ms`.
    Sent { until_ms: u64 },
}

/// The upload log of one model.
#[derive(Debug, Default)]
pub struct SentLog {
    blocks: HashMap<u32, (ConnectionId, UploadState)>,
    /// When each connection last sent a block.
    connected: HashMap<ConnectionId, Option<u64>>,
    /// The reservation expiry (in ms) and the block of each recent upload, in the order of sending.
    order: VecDeque<(u64, u32)>,
    /// How many times each block has been sent or queued, indexed by block.
    copies: Vec<u16>,
}

impl SentLog {
    /// Records that a peer subscribed.
    pub fn connect(&mut self, who: ConnectionId) {
        self.connected.entry(who).or_default();
    }

    /// Records that a peer disconnected, which voids its reservations.
    pub fn disconnect(&mut self, who: ConnectionId) {
        self.connected.remove(&who);
    }

    /// Reserves `block` for `who` and returns its rank, or `None` if another peer is expected to forward it.
    pub fn admit(&mut self, who: ConnectionId, block: u32, unless_sent: bool, now_ms: u64) -> Option<Rank> {
        if unless_sent
            && let Some((other, state)) = self.blocks.get(&block)
            && *other != who
            && self.connected.contains_key(other)
        {
            match state {
                UploadState::Queued => return None,
                UploadState::Sent { until_ms } if now_ms < *until_ms => return None,
                UploadState::Sent { .. } => {}
            }
        }
        self.blocks.insert(block, (who, UploadState::Queued));
        let at = block as usize;
        if self.copies.len() <= at {
            self.copies.resize(at + 1, 0);
        }
        self.copies[at] = self.copies[at].saturating_add(1);
        Some(if self.copies[at] == 1 {
            Rank::First
        } else {
            Rank::Again
        })
    }

    /// Records that the block was sent to `who`.
    pub fn sent(&mut self, who: ConnectionId, block: u32, now_ms: u64) {
        self.forget(now_ms);
        let previous_ms = self.connected.get_mut(&who).and_then(|last| last.replace(now_ms));
        let transit_ms = 2 * previous_ms.map_or(0, |then| now_ms.saturating_sub(then));
        let until_ms = now_ms + transit_ms.min(MAX_TRANSIT_MS) + HOLD_MS;
        self.blocks.insert(block, (who, UploadState::Sent { until_ms }));
        self.order.push_back((until_ms, block));
    }

    /// Removes expired reservations.
    fn forget(&mut self, now_ms: u64) {
        while let Some((until_ms, block)) = self.order.front().copied()
            && now_ms >= until_ms
        {
            self.order.pop_front();
            if let Entry::Occupied(entry) = self.blocks.entry(block)
                && let (_, UploadState::Sent { until_ms }) = entry.get()
                && now_ms >= *until_ms
            {
                entry.remove();
            }
        }
    }

    /// Cancels the reservation of a block that will not be sent to `who`.
    pub fn dropped(&mut self, who: ConnectionId, block: u32) {
        if let Some(copies) = self.copies.get_mut(block as usize) {
            *copies = copies.saturating_sub(1);
        }
        if matches!(self.blocks.get(&block), Some((w, UploadState::Queued)) if *w == who) {
            self.blocks.remove(&block);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_sent_to_one_peer_is_declined_to_others_until_its_reservation_expires() {
        let mut log = SentLog::default();
        (1..=3).for_each(|c| log.connect(c));
        assert!(log.admit(1, 7, true, 0).is_some());
        assert!(log.admit(2, 7, true, 1).is_none(), "queued for 1");
        assert!(log.admit(1, 7, true, 1).is_some(), "1 itself may ask again");
        log.sent(1, 7, 10);
        assert!(
            log.admit(2, 7, true, 10 + HOLD_MS - 1).is_none(),
            "1 will announce it"
        );
        assert!(log.admit(2, 7, true, 10 + HOLD_MS).is_some(), "the hold expired");
        log.dropped(2, 7);
        assert!(log.admit(3, 7, true, 11 + HOLD_MS).is_some(), "2 will not get it");
        assert!(
            log.admit(2, 7, false, 12 + HOLD_MS).is_some(),
            "served without `unless_sent`"
        );
    }

    #[test]
    fn block_reservation_is_extended_by_the_transit_time_of_a_slow_connection() {
        for (gap_ms, transit_ms) in [(1, 2), (600, 1200), (60_000, MAX_TRANSIT_MS)] {
            let mut log = SentLog::default();
            log.connect(1);
            log.sent(1, 0, 0);
            log.sent(1, 7, gap_ms);
            let expiry_ms = gap_ms + transit_ms + HOLD_MS;
            assert!(log.admit(2, 7, true, expiry_ms - 1).is_none());
            assert!(log.admit(2, 7, true, expiry_ms).is_some());
        }
    }

    #[test]
    fn block_reserved_for_a_peer_is_served_to_others_once_that_peer_disconnects() {
        let mut log = SentLog::default();
        log.connect(1);
        log.connect(2);
        assert!(log.admit(1, 0, true, 0).is_some());
        log.sent(1, 0, 0);
        log.disconnect(1);
        assert_eq!(log.admit(2, 0, true, 1), Some(Rank::Again));
    }
}
