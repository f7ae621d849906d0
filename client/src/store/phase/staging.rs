//! What a copy needs until it is first published.

use super::Rescan;
use crate::{bits::Bits, store::space::Unallocated};
use std::time::{Duration, Instant};

/// For how long a rescan's reads spare the next task its own. A running transfer can be idle for as long.
const RESCAN_VALID_FOR: Duration = Duration::from_secs(600);
/// For how long a download keeps the disk's queue short after a reader had to wait.
const YIELD_FOR: Duration = Duration::from_secs(3);
/// Its concurrent writes meanwhile. Uploads read more blocks ahead, and so get most of the disk.
const YIELDING_WRITES: usize = 2;

#[derive(Debug)]
pub(crate) struct Staging {
    pub(crate) rescan: Rescan,
    /// Whether whole blocks bypass the page cache. Cleared if the file system refuses that.
    pub(crate) is_direct: bool,
    /// Blocks that are verified but not yet journaled, with their lengths.
    unjournaled: Vec<(u32, u32)>,
    /// `None` until the space is reserved.
    unallocated: Option<Unallocated>,
    /// Blocks of earlier tasks that the commit must read from the disk.
    inherited: Bits,
    /// When a reader last needed a block that was still on its way from the disk.
    reader_waited_at: Option<Instant>,
}

impl Staging {
    pub(crate) fn new(rescan: Rescan, is_direct: bool) -> Self {
        Self {
            rescan,
            is_direct,
            unjournaled: Vec::new(),
            unallocated: None,
            inherited: Bits::new(0),
            reader_waited_at: None,
        }
    }

    pub(crate) fn note_waiting_reader(&mut self, now: Instant) {
        self.reader_waited_at = Some(now);
    }

    /// How many of the model's write `slots` one write from the source takes. A download that is ahead of its readers
    /// gains nothing by delaying them.
    pub(crate) fn source_write_cost(&self, slots: usize, now: Instant) -> usize {
        match self.reader_waited_at.is_some_and(|at| now - at < YIELD_FOR) {
            true => (slots / YIELDING_WRITES).max(1),
            false => 1,
        }
    }

    pub(crate) fn push_unjournaled(&mut self, block: u32, len: u32) {
        self.unjournaled.push((block, len));
    }

    /// Removes the selected blocks, and returns them with the sum of their lengths.
    pub(crate) fn take_unjournaled(&mut self, select: impl Fn(u32) -> bool) -> (Vec<u32>, u64) {
        let (mut blocks, mut bytes) = (Vec::new(), 0);
        for (block, len) in self.unjournaled.extract_if(.., |(block, _)| select(*block)) {
            blocks.push(block);
            bytes += u64::from(len);
        }
        (blocks, bytes)
    }

    /// Whether the files exist and their space is reserved.
    pub(crate) fn is_prepared(&self) -> bool {
        self.unallocated.is_some()
    }

    pub(crate) fn set_prepared(&mut self, unallocated: Unallocated) {
        self.unallocated = Some(unallocated);
    }

    pub(crate) fn unallocated_bytes(&self) -> u64 {
        self.unallocated.as_ref().map_or(0, Unallocated::bytes)
    }

    pub(crate) fn count_allocated(&mut self, block: u32, len: u32) {
        if let Some(unallocated) = &mut self.unallocated {
            unallocated.remove(block, len);
        }
    }

    /// A task takes over the `held` blocks. Each is read from the disk once for it: by the rescan if this is the first task
    /// since a recent restart, and otherwise by the commit.
    pub(crate) fn resume(&mut self, held: &Bits, now: Instant) {
        let is_rescan_old = self
            .rescan
            .ended_at()
            .is_some_and(|at| now - at >= RESCAN_VALID_FOR);
        if self.is_prepared() || is_rescan_old {
            self.inherited = held.clone();
        }
    }

    pub(crate) fn is_inherited(&self, block: u32) -> bool {
        self.inherited.get(block)
    }

    /// The current task has written the block, or read it from the disk.
    pub(crate) fn confirm(&mut self, block: u32) {
        if self.is_inherited(block) {
            self.inherited.clear(block);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn download_yields_the_disk_only_while_readers_wait() {
        let (start, mut staging) = (Instant::now(), Staging::new(Rescan::default(), true));
        assert_eq!(staging.source_write_cost(16, start), 1);
        staging.note_waiting_reader(start);
        assert_eq!(
            [16, 1].map(|slots| staging.source_write_cost(slots, start)),
            [8, 1]
        );
        assert_eq!(staging.source_write_cost(16, start + YIELD_FOR), 1);
    }

    #[test]
    fn only_the_first_task_after_a_recent_rescan_relies_on_it() {
        let (start, mut held) = (Instant::now(), Bits::new(2));
        held.set(0);
        for (is_first, idle, expected) in [
            (true, Duration::ZERO, false),
            (true, RESCAN_VALID_FOR, true),
            (false, Duration::ZERO, true),
        ] {
            let mut staging = Staging::new(Rescan::default(), false);
            staging.rescan.end(start);
            if !is_first {
                staging.set_prepared(Unallocated::new(2));
            }
            staging.resume(&held, start + idle);
            assert_eq!([0, 1].map(|block| staging.is_inherited(block)), [expected, false]);
        }
    }
}
