//! The simulator's event queue. Events come out in time order, and simultaneous events in insertion order.
//!
//! Nearly all events are due within milliseconds of being scheduled. So time is divided into slots: events in
//! near-future slots are stored unsorted, and only the current slot is a heap. With thousands of nodes there are
//! hundreds of thousands of pending events, but each insertion or removal involves only a few hundred.

use std::{
    cmp::Reverse,
    collections::{BinaryHeap, binary_heap::PeekMut},
};

/// A slot lasts 2^16 ns, which is shorter than a network latency.
const SLOT_SHIFT: u32 = 16;
/// The number of near-future slots. They cover 134 ms, more than the time between two ticks of a node.
const SLOTS: u64 = 2048;

#[derive(Debug)]
struct Entry<E> {
    at_ns: u64,
    sequence: u64,
    event: E,
}

impl<E> PartialEq for Entry<E> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}
impl<E> Eq for Entry<E> {}
impl<E> PartialOrd for Entry<E> {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}
impl<E> Ord for Entry<E> {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.at_ns, self.sequence).cmp(&(other.at_ns, other.sequence))
    }
}

#[derive(Debug)]
pub(super) struct Agenda<E> {
    sequence: u64,
    /// The number of the current slot.
    slot: u64,
    /// The events of the current slot.
    on: BinaryHeap<Reverse<Entry<E>>>,
    /// The events of the near-future slots, indexed by slot number modulo [`SLOTS`].
    next: Vec<Vec<Entry<E>>>,
    /// The total number of events in `next`.
    in_next: usize,
    /// The events that were beyond the near-future slots when they were scheduled.
    later: BinaryHeap<Reverse<Entry<E>>>,
    /// Empty vectors from past slots, kept to reuse their allocations.
    spare: Vec<Vec<Entry<E>>>,
}

impl<E> Agenda<E> {
    pub(super) fn new() -> Self {
        Self {
            sequence: 0,
            slot: 0,
            on: BinaryHeap::new(),
            next: (0..SLOTS).map(|_| Vec::new()).collect(),
            in_next: 0,
            later: BinaryHeap::new(),
            spare: Vec::new(),
        }
    }

    pub(super) fn note(&mut self, at_ns: u64, event: E) {
        self.sequence += 1;
        let entry = Entry {
            at_ns,
            sequence: self.sequence,
            event,
        };
        let slot = at_ns >> SLOT_SHIFT;
        if slot <= self.slot {
            self.on.push(Reverse(entry));
        } else if slot < self.slot + SLOTS {
            let into = &mut self.next[(slot % SLOTS) as usize];
            if into.capacity() == 0 {
                *into = self.spare.pop().unwrap_or_default();
            }
            into.push(entry);
            self.in_next += 1;
        } else {
            self.later.push(Reverse(entry));
        }
    }

    /// Removes the earliest event, and returns it with its time in ns.
    pub(super) fn take(&mut self) -> Option<(u64, E)> {
        loop {
            if let Some(Reverse(entry)) = self.on.pop() {
                return Some((entry.at_ns, entry.event));
            }
            self.slot = match (self.in_next, self.later.peek()) {
                (0, None) => return None,
                (0, Some(Reverse(first))) => first.at_ns >> SLOT_SHIFT,
                _ => self.slot + 1,
            };
            let mut now = std::mem::take(&mut self.next[(self.slot % SLOTS) as usize]);
            self.in_next -= now.len();
            self.on.extend(now.drain(..).map(Reverse));
            if now.capacity() > 0 {
                self.spare.push(now);
            }
            while let Some(first) = self.later.peek_mut()
                && first.0.at_ns >> SLOT_SHIFT <= self.slot
            {
                self.on.push(PeekMut::pop(first));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    proptest! {
        #[test]
        fn events_come_out_in_time_order_and_then_in_insertion_order(
            noted in prop::collection::vec((0usize..4, prop::sample::select(vec![0u64, 1, 1 << 16, 1 << 20, 1 << 27, 1 << 31])), 0..200)
        ) {
            let (mut agenda, mut set, mut now, mut number) = (Agenda::new(), BTreeSet::new(), 0, 0u64);
            for (takes, after) in noted {
                number += 1;
                agenda.note(now + after, number);
                set.insert((now + after, number));
                for _ in 0..takes / 2 {
                    let next = agenda.take();
                    prop_assert_eq!(next, set.pop_first());
                    now = next.map_or(now, |(at, _)| at);
                }
            }
            while let Some(next) = set.pop_first() {
                prop_assert_eq!(agenda.take(), Some(next));
            }
            prop_assert_eq!(agenda.take(), None);
        }
    }
}
