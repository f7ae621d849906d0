//! Upload slot scheduling. Pure.
//!
//! The first copy of a block to leave this node has priority over repeat copies, so that new blocks spread first.
//! Requests of equal rank are served in FIFO order. This is the part of BitTorrent's super-seeding that does not hide
//! blocks, applied on every node. Choking, which rewards peers for uploading, is useless among one owner's nodes.
//!
//! Guaranteed: at most `max` slots are taken; a connection holds or waits for one at a time. Not guaranteed: that a
//! repeat copy gets a slot while first copies keep arriving. The server declines it after a timeout, and by then other
//! peers have the block.

use super::sent::ConnectionId;
use std::collections::{BTreeMap, BTreeSet};

/// The priority of an upload, which depends on whether this node has sent the block before.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rank {
    /// This node has not sent or queued the block before.
    First,
    /// This node has already sent or queued the block.
    Again,
}

/// The upload slots of one node.
#[derive(Debug)]
pub struct UploadSlots {
    max: usize,
    taken: BTreeSet<ConnectionId>,
    /// Ordered by rank, then by arrival.
    waiting: BTreeSet<(Rank, u64, ConnectionId)>,
    waits: BTreeMap<ConnectionId, (Rank, u64)>,
    /// Sequence number of the latest queued request.
    asked: u64,
}

impl UploadSlots {
    /// Creates `max` free slots.
    pub fn new(max: usize) -> Self {
        Self {
            max,
            taken: BTreeSet::new(),
            waiting: BTreeSet::new(),
            waits: BTreeMap::new(),
            asked: 0,
        }
    }

    /// Number of slots in use.
    pub fn taken(&self) -> usize {
        self.taken.len()
    }

    /// Requests a slot for `who`. Returns `true` if one was free. Otherwise `who` is queued until
    /// [`UploadSlots::give_back`] returns it.
    pub fn ask(&mut self, who: ConnectionId, rank: Rank) -> bool {
        assert!(
            !self.taken.contains(&who) && !self.waits.contains_key(&who),
            "connection {who} asks for a second slot"
        );
        if self.taken.len() < self.max {
            self.taken.insert(who);
            return true;
        }
        self.asked += 1;
        self.waits.insert(who, (rank, self.asked));
        self.waiting.insert((rank, self.asked, who));
        false
    }

    /// Promotes `who` to `rank`, if it is queued with a lower priority.
    pub fn improve(&mut self, who: ConnectionId, rank: Rank) {
        if let Some((before, asked)) = self.waits.get_mut(&who)
            && rank < *before
        {
            self.waiting.remove(&(*before, *asked, who));
            self.waiting.insert((rank, *asked, who));
            *before = rank;
        }
    }

    /// Removes `who` from the queue. Returns whether it was queued.
    pub fn withdraw(&mut self, who: ConnectionId) -> bool {
        let Some((rank, asked)) = self.waits.remove(&who) else {
            return false;
        };
        self.waiting.remove(&(rank, asked, who))
    }

    /// Releases the slot of `who`. Returns the connection that gets it next.
    pub fn give_back(&mut self, who: ConnectionId) -> Option<ConnectionId> {
        assert!(self.taken.remove(&who), "connection {who} had no slot");
        self.admit()
    }

    /// Changes the number of slots. Uploads that are running keep theirs.
    pub(super) fn resize(&mut self, max: usize) {
        self.max = max;
    }

    /// Gives a free slot, if there is one, to the first waiter.
    pub(super) fn admit(&mut self) -> Option<ConnectionId> {
        if self.taken.len() >= self.max {
            return None;
        }
        let (_, _, next) = self.waiting.pop_first()?;
        self.waits.remove(&next);
        self.taken.insert(next);
        Some(next)
    }
}

/// The index of the next request to serve: the first one with the lowest rank.
pub fn next_of(ranks: impl Iterator<Item = Rank>) -> Option<usize> {
    let lowest = ranks.enumerate().min_by_key(|(at, rank)| (*rank, *at));
    lowest.map(|(at, _)| at)
}
