//! The accounting of a pool: which buffers are lent, which are idle, and which must be evicted before a new one is
//! allocated. This module does no I/O.

use std::collections::VecDeque;

/// Tracks the buffers ("pieces") of one pool, and keeps their total size within a limit. `S` is the type of a piece.
/// `G` is its group, such as a device: pieces of different groups are not interchangeable.
#[derive(Debug)]
pub(crate) struct Ledger<G, S> {
    max_bytes: usize,
    lent_bytes: usize,
    idle_bytes: usize,
    /// The idle pieces, with the most recently returned one at the back.
    idle: VecDeque<Idle<G, S>>,
    peak_bytes: usize,
    lent: u64,
}

#[derive(Debug)]
struct Idle<G, S> {
    group: G,
    size: usize,
    piece: S,
}

/// The result of [`Ledger::lend`]. The caller must drop the evicted pieces before it allocates a new one.
#[derive(Debug)]
pub(crate) struct Lent<S> {
    /// An idle piece of the requested size. If this is `None`, the caller allocates one, and calls [`Ledger::failed`]
    /// if it cannot.
    pub found: Option<S>,
    /// The idle pieces that were evicted to stay within the limit.
    pub evicted: Vec<S>,
}

impl<G: PartialEq, S> Ledger<G, S> {
    /// Creates a ledger whose lent and idle pieces total at most `max_bytes`.
    pub(crate) fn new(max_bytes: usize) -> Self {
        Self {
            max_bytes,
            lent_bytes: 0,
            idle_bytes: 0,
            idle: VecDeque::new(),
            peak_bytes: 0,
            lent: 0,
        }
    }

    /// Lends a piece of exactly `size` bytes. The caller must ensure that the lent pieces alone stay within the limit.
    pub(crate) fn lend(&mut self, group: &G, size: usize) -> Lent<S> {
        assert!(
            self.lent_bytes + size <= self.max_bytes,
            "{size} bytes beside {} lent ones of {}",
            self.lent_bytes,
            self.max_bytes
        );
        if let Some(piece) = self.lend_idle(group, size) {
            return Lent {
                found: Some(piece),
                evicted: Vec::new(),
            };
        }
        self.lent_bytes += size;
        self.lent += 1;
        let mut evicted = Vec::new();
        while self.lent_bytes + self.idle_bytes > self.max_bytes {
            let idle = self
                .idle
                .pop_front()
                .expect("what is lent alone is within the bound");
            self.idle_bytes -= idle.size;
            evicted.push(idle.piece);
        }
        self.peak_bytes = self.peak_bytes.max(self.bytes());
        Lent { found: None, evicted }
    }

    /// Lends an idle piece of exactly `size` bytes, if there is one.
    pub(crate) fn lend_idle(&mut self, group: &G, size: usize) -> Option<S> {
        let at = self
            .idle
            .iter()
            .rposition(|i| i.group == *group && i.size == size)?;
        self.lend_at(at, size)
    }

    /// Lends the most recently used idle piece of `size` bytes that `accept` takes, from any group.
    pub(crate) fn lend_idle_if(&mut self, size: usize, mut accept: impl FnMut(&mut S) -> bool) -> Option<S> {
        let at = self
            .idle
            .iter_mut()
            .rposition(|i| i.size == size && accept(&mut i.piece))?;
        self.lend_at(at, size)
    }

    fn lend_at(&mut self, at: usize, size: usize) -> Option<S> {
        let idle = self.idle.remove(at)?;
        self.idle_bytes -= size;
        self.lent_bytes += size;
        self.lent += 1;
        Some(idle.piece)
    }

    /// Releases the `size` bytes that `lend` reserved for a piece that could not be allocated.
    pub(crate) fn failed(&mut self, size: usize) {
        self.lent_bytes -= size;
    }

    /// Takes back a lent piece. If `keep` is true it becomes idle, and otherwise it is returned for the caller to drop.
    pub(crate) fn give_back(&mut self, group: G, size: usize, piece: S, keep: bool) -> Option<S> {
        self.lent_bytes -= size;
        if !keep {
            return Some(piece);
        }
        self.idle_bytes += size;
        self.idle.push_back(Idle { group, size, piece });
        None
    }

    /// Removes the idle pieces that `which` selects.
    pub(crate) fn forget_if(&mut self, which: impl Fn(&S) -> bool) -> Vec<S> {
        self.take_idle(|idle| which(&idle.piece))
    }

    /// Removes and returns all idle pieces.
    pub(crate) fn forget_idle(&mut self) -> Vec<S> {
        self.take_idle(|_| true)
    }

    fn take_idle(&mut self, which: impl Fn(&Idle<G, S>) -> bool) -> Vec<S> {
        let (taken, kept) = self.idle.drain(..).partition(which);
        let taken: VecDeque<Idle<G, S>> = taken;
        self.idle = kept;
        self.idle_bytes = self.idle.iter().map(|i| i.size).sum();
        taken.into_iter().map(|i| i.piece).collect()
    }

    /// The total size of the lent and idle pieces.
    pub(crate) fn bytes(&self) -> usize {
        self.lent_bytes + self.idle_bytes
    }

    /// The highest value that `bytes` has reached.
    pub(crate) fn peak_bytes(&self) -> usize {
        self.peak_bytes
    }

    /// The number of times that a piece has been lent.
    pub(crate) fn lent(&self) -> u64 {
        self.lent
    }

    /// Whether nothing is lent.
    pub(crate) fn is_quiet(&self) -> bool {
        self.lent_bytes == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn new(ledger: &mut Ledger<u8, u32>, group: u8, size: usize, name: u32) -> (u32, Vec<u32>) {
        let lent = ledger.lend(&group, size);
        (lent.found.unwrap_or(name), lent.evicted)
    }

    #[test]
    fn idle_buffer_is_reused_only_for_the_same_device_and_size() {
        let mut ledger = Ledger::new(100);
        assert_eq!(new(&mut ledger, 1, 40, 1), (1, vec![]));
        assert_eq!(ledger.lend_idle(&1, 40), None);
        assert_eq!(ledger.give_back(1, 40, 1, true), None);
        assert_eq!(ledger.lend_idle(&2, 40), None, "of another device");
        assert_eq!(ledger.lend_idle(&1, 20), None, "of another size");
        assert_eq!(new(&mut ledger, 1, 40, 2), (1, vec![]), "the same again");
        assert_eq!(new(&mut ledger, 1, 40, 3), (3, vec![]), "nothing is idle");
        assert_eq!((ledger.bytes(), ledger.peak_bytes(), ledger.lent()), (80, 80, 3));
    }

    #[test]
    fn longest_idle_buffers_are_evicted_to_fit_a_new_buffer() {
        let mut ledger = Ledger::new(100);
        for name in 1..=3 {
            new(&mut ledger, 1, 30, name);
        }
        for name in 1..=3 {
            ledger.give_back(1, 30, name, true);
        }
        assert_eq!(new(&mut ledger, 1, 50, 4), (4, vec![1, 2]), "50 + 30 fit");
        assert_eq!(ledger.bytes(), 80);
        // An idle piece of another device cannot be reused, so it is evicted.
        assert_eq!(new(&mut ledger, 2, 30, 5), (5, vec![3]));
        assert_eq!((ledger.bytes(), ledger.peak_bytes()), (80, 90));
    }

    #[test]
    fn failed_allocation_and_discarded_buffer_release_their_bytes() {
        let mut ledger = Ledger::<u8, u32>::new(100);
        assert!(ledger.lend(&1, 100).found.is_none());
        ledger.failed(100);
        assert!(ledger.is_quiet());
        assert_eq!(new(&mut ledger, 1, 100, 7), (7, vec![]));
        assert_eq!(
            ledger.give_back(1, 100, 7, false),
            Some(7),
            "it is not to be kept"
        );
        assert_eq!(ledger.bytes(), 0);
    }

    #[test]
    fn removing_idle_buffers_subtracts_their_bytes_from_the_total() {
        let mut ledger = Ledger::new(100);
        for (group, name) in [(1, 1), (2, 2), (1, 3)] {
            new(&mut ledger, group, 20, name);
        }
        for (group, name) in [(1, 1), (2, 2), (1, 3)] {
            ledger.give_back(group, 20, name, true);
        }
        assert_eq!(ledger.forget_if(|name| *name != 2), [1, 3]);
        assert_eq!(ledger.bytes(), 20);
        assert_eq!(ledger.forget_idle(), [2]);
        assert_eq!(ledger.bytes(), 0);
    }

    #[test]
    #[should_panic(expected = "60 bytes beside 60 lent ones of 100")]
    fn lending_more_than_the_limit_panics() {
        let mut ledger = Ledger::<u8, u32>::new(100);
        ledger.lend(&1, 60);
        ledger.lend(&1, 60);
    }
}
