//! The bookkeeping of a connection: the state transitions of a queue pair, the reads in flight at the reading end, and
//! the memory that the serving end has granted. This module does no I/O and needs no device.

use std::{
    collections::{BTreeMap, VecDeque},
    time::{Duration, Instant},
};

/// The maximum size of one RDMA read. It is large enough to make the cost of a work request negligible, and small
/// enough not to delay responses to other peers. It is also below every device's limit (8 MiB on soft-RoCE).
pub(crate) const MAX_READ_BYTES: u32 = 1 << 20;
/// The maximum number of blocks in flight on one connection.
pub const MAX_DEPTH: u32 = 64;

/// The state of a queue pair. Each state is reached only from the previous one, except [`Phase::Failed`], which can
/// follow any other. That state is final: the queue pair is then drained and destroyed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The queue pair was just created.
    Reset,
    /// The queue pair is bound to a port.
    Initialized,
    /// The queue pair is connected to its peer, and serves the peer's reads.
    ReadyToReceive,
    /// The queue pair can also post reads of its own.
    ReadyToSend,
    /// The queue pair had an error, or is being shut down.
    Failed,
}

impl Phase {
    /// Whether the transition from this state to `next` is allowed.
    pub(crate) fn may_become(self, next: Self) -> bool {
        match next {
            Self::Reset => false,
            Self::Initialized => self == Self::Reset,
            Self::ReadyToReceive => self == Self::Initialized,
            Self::ReadyToSend => self == Self::ReadyToReceive,
            Self::Failed => self != Self::Failed,
        }
    }
}

/// The part of a block that one work request reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Part {
    /// The part's offset in the block, in bytes.
    pub offset: u32,
    /// The part's length in bytes.
    pub len: u32,
    /// Whether this is the block's last part, which alone requests a completion. A queue pair finishes reads in the
    /// order in which they were posted, so this one completion covers the whole block.
    pub last: bool,
}

/// Splits a block of `len` bytes into reads of at most `most` bytes.
pub fn parts(len: u32, most: u32) -> impl Iterator<Item = Part> {
    let most = most.clamp(1, MAX_READ_BYTES);
    (0..len).step_by(most as usize).map(move |offset| Part {
        offset,
        len: most.min(len - offset),
        last: len - offset <= most,
    })
}

/// The device reported the completion of a read other than the oldest one in flight.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the device completed read {got} out of order; expected {due:?}")]
pub struct OutOfOrder {
    got: u64,
    due: Option<u64>,
}

/// The reads in flight on one queue pair. `T` is a read's destination buffer, which is kept here until the read ends.
#[derive(Debug)]
pub struct Reads<T> {
    depth: usize,
    next: u64,
    /// The number of the latest read whose completion, successful or not, was taken from the completion queue.
    completed: u64,
    /// The number, deadline and buffer of each read in flight, in the order of posting.
    under_way: VecDeque<(u64, Instant, T)>,
}

impl<T> Reads<T> {
    /// Creates an empty list that allows at most `depth` concurrent reads.
    pub fn new(depth: u32) -> Self {
        Self {
            depth: depth.clamp(1, MAX_DEPTH) as usize,
            next: 1,
            completed: 0,
            under_way: VecDeque::new(),
        }
    }

    /// Whether another read may start.
    pub fn has_room(&self) -> bool {
        self.under_way.len() < self.depth
    }

    /// The number of reads in flight.
    pub fn len(&self) -> usize {
        self.under_way.len()
    }

    /// Whether no read is in flight.
    pub fn is_empty(&self) -> bool {
        self.under_way.is_empty()
    }

    /// The number that identifies the next read.
    pub(crate) fn next_number(&self) -> u64 {
        self.next
    }

    /// Records a new read into the buffer `into`, which must finish by `deadline`.
    pub fn begin(&mut self, deadline: Instant, into: T) {
        assert!(self.has_room(), "a read beyond {}", self.depth);
        self.under_way.push_back((self.next, deadline, into));
        self.next += 1;
    }

    /// Records that the completion of read `number` was taken from the queue. The caller handles its result later.
    pub fn completed(&mut self, number: u64) {
        self.completed = self.completed.max(number);
    }

    /// Whether every expected completion has been taken. Completions arrive in order, even after the queue pair has
    /// failed, so it is enough to check for the last one.
    pub(crate) fn are_drained(&self) -> bool {
        self.under_way.is_empty() || self.completed + 1 == self.next
    }

    /// Removes read `number`, which has succeeded, and returns its buffer. Fails unless it is the oldest read.
    pub fn ended(&mut self, number: u64) -> Result<T, OutOfOrder> {
        let due = self.under_way.front().map(|(n, ..)| *n);
        if due != Some(number) {
            return Err(OutOfOrder { got: number, due });
        }
        let (.., into) = self.under_way.pop_front().expect("just seen");
        Ok(into)
    }

    /// The deadline of the oldest read in flight.
    pub fn deadline(&self) -> Option<Instant> {
        self.under_way.front().map(|(_, deadline, _)| *deadline)
    }

    /// Returns the buffers of the remaining reads. They may be reused only once the device has stopped writing to them.
    pub(crate) fn into_rest(self) -> impl Iterator<Item = T> {
        self.under_way.into_iter().map(|(.., into)| into)
    }
}

/// The peer acknowledged a request id that has no open grant.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the peer acknowledged an RDMA read for request {0}, which has no block waiting to be read")]
pub struct NotGranted(pub u64);

/// The buffers that a peer may currently read, by request id. `T` is a buffer, which is kept here until the peer
/// acknowledges the read.
#[derive(Debug)]
pub struct Grants<T> {
    granted: BTreeMap<u64, (Instant, T)>,
}

impl<T> Default for Grants<T> {
    fn default() -> Self {
        Self {
            granted: BTreeMap::new(),
        }
    }
}

impl<T> Grants<T> {
    /// Lets the peer read `memory` for request `id`, until `now + within`. Panics if `id` is already granted, because
    /// that would be a bug on this node.
    pub fn grant(&mut self, id: u64, now: Instant, within: Duration, memory: T) {
        let before = self.granted.insert(id, (now + within, memory));
        assert!(before.is_none(), "request {id} is granted twice");
    }

    /// Whether request `id` has an open grant.
    pub fn contains(&self, id: u64) -> bool {
        self.granted.contains_key(&id)
    }

    /// Ends the grant for request `id`, which the peer has acknowledged, and returns its buffer.
    pub fn done(&mut self, id: u64) -> Result<T, NotGranted> {
        let (_, memory) = self.granted.remove(&id).ok_or(NotGranted(id))?;
        Ok(memory)
    }

    /// The earliest deadline of the open grants.
    pub fn deadline(&self) -> Option<Instant> {
        self.granted.values().map(|(deadline, _)| *deadline).min()
    }

    /// The number of open grants.
    pub fn len(&self) -> usize {
        self.granted.len()
    }

    /// Whether no grant is open.
    pub fn is_empty(&self) -> bool {
        self.granted.is_empty()
    }

    /// Removes all grants and returns their buffers. They may be reused only once the peer can no longer read them.
    pub(crate) fn take_all(&mut self) -> Vec<T> {
        std::mem::take(&mut self.granted)
            .into_values()
            .map(|(_, memory)| memory)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queue_pair_can_only_advance_to_the_next_phase_or_fail() {
        use Phase::*;
        let all = [Reset, Initialized, ReadyToReceive, ReadyToSend, Failed];
        for (at, from) in all.into_iter().enumerate() {
            let reachable: Vec<_> = all.into_iter().filter(|next| from.may_become(*next)).collect();
            let expected: Vec<_> = match from {
                Failed => vec![],
                ReadyToSend => vec![Failed],
                _ => vec![all[at + 1], Failed],
            };
            assert_eq!(reachable, expected, "{from:?}");
        }
    }

    #[test]
    fn a_block_is_cut_into_reads_without_gaps() {
        for (len, most, sizes) in [
            (1, 1 << 20, vec![1]),
            (1 << 20, 1 << 20, vec![1 << 20]),
            ((1 << 20) + 1, 1 << 20, vec![1 << 20, 1]),
            (4 << 20, 8 << 20, vec![1 << 20; 4]),
            (10, 4, vec![4, 4, 2]),
        ] {
            let cut: Vec<_> = parts(len, most).collect();
            assert_eq!(cut.iter().map(|p| p.len).collect::<Vec<_>>(), sizes);
            let mut at = 0;
            for (i, part) in cut.iter().enumerate() {
                assert_eq!(part.offset, at);
                assert_eq!(part.last, i + 1 == cut.len());
                at += part.len;
            }
            assert_eq!(at, len);
        }
        assert_eq!(parts(0, 4).count(), 0);
    }

    #[test]
    fn rdma_read_that_completes_out_of_order_is_rejected() {
        let now = Instant::now();
        let mut reads = Reads::new(2);
        assert_eq!((reads.next_number(), reads.deadline()), (1, None));
        reads.begin(now, "a");
        assert_eq!(reads.next_number(), 2);
        reads.begin(now + Duration::from_secs(1), "b");
        assert!(!reads.has_room());
        assert_eq!(reads.ended(2), Err(OutOfOrder { got: 2, due: Some(1) }));
        assert_eq!(reads.deadline(), Some(now));
        assert_eq!(reads.ended(1), Ok("a"));
        assert_eq!(reads.deadline(), Some(now + Duration::from_secs(1)));
        assert!(reads.has_room());
        reads.begin(now, "c");
        assert_eq!(reads.ended(2), Ok("b"));
        assert_eq!(reads.len(), 1);
        assert_eq!(reads.into_rest().collect::<Vec<_>>(), ["c"]);
        let mut none = Reads::<()>::new(1);
        assert_eq!(none.ended(7), Err(OutOfOrder { got: 7, due: None }));
    }

    #[test]
    fn rdma_reads_count_as_drained_only_once_every_started_read_has_completed() {
        let now = Instant::now();
        let mut reads = Reads::new(4);
        assert!(reads.are_drained(), "none ever began");
        for _ in 0..3 {
            reads.begin(now, ());
        }
        // When the first read fails, the others fail with it, and nobody calls `ended` for them.
        reads.completed(1);
        assert!(!reads.are_drained());
        reads.completed(2);
        reads.completed(3);
        assert!(reads.are_drained());
        assert_eq!(
            reads.len(),
            3,
            "their memory is kept until the queue pair is gone"
        );
        reads.begin(now, ());
        assert!(!reads.are_drained());
    }

    #[test]
    fn granted_memory_is_kept_until_the_peer_acknowledges_it() {
        let now = Instant::now();
        let second = Duration::from_secs(1);
        let mut grants = Grants::default();
        grants.grant(7, now, 3 * second, "a");
        grants.grant(8, now, second, "b");
        assert_eq!(grants.deadline(), Some(now + second), "the sooner one");
        assert_eq!(grants.done(9), Err(NotGranted(9)));
        assert_eq!(grants.done(8), Ok("b"));
        assert_eq!(grants.done(8), Err(NotGranted(8)), "not twice");
        assert!(grants.contains(7) && !grants.contains(8));
        assert_eq!(grants.deadline(), Some(now + 3 * second));
        assert_eq!(grants.take_all(), ["a"]);
        assert!(grants.is_empty());
    }

    #[test]
    #[should_panic(expected = "a read beyond 1")]
    fn starting_a_read_beyond_the_concurrency_limit_panics() {
        let mut reads = Reads::new(1);
        reads.begin(Instant::now(), ());
        reads.begin(Instant::now(), ());
    }
}
