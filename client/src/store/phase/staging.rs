//! The state of a copy until it is first published.

use super::Rescan;
use crate::{bits::Bits, store::space::Unallocated};
use std::time::{Duration, Instant};

/// How long after a rescan the next task may rely on it instead of reading the blocks again. A running transfer can be
/// idle for as long.
const RESCAN_VALID_FOR: Duration = Duration::from_secs(600);
/// How long a download limits its concurrent writes after a reader had to wait for the disk.
const YIELD_FOR: Duration = Duration::from_secs(3);
/// The number of concurrent writes during that time. Uploads read more blocks ahead, and so get most of the disk's
/// bandwidth.
const YIELDING_WRITES: usize = 2;

#[derive(Debug)]
pub(crate) struct Staging {
    pub(crate) rescan: Rescan,
    /// Whether whole blocks bypass the page cache. Cleared if the file system refuses that.
    pub(crate) is_direct: bool,
    /// Blocks that are verified but not yet journaled, with their lengths.
    unjournaled: Vec<(u32, u32)>,
    /// The blocks of sparse files that have no disk space yet. `None` until the copy's space is reserved.
    unallocated: Option<Unallocated>,
    /// Blocks of earlier tasks that the commit must read from the disk.
    inherited: Bits,
    /// When a reader last had to wait for a block to be read from the disk.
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

    /// Called when a new task takes over the `held` blocks. Each is read from the disk once for that task: by the
    /// rescan if it is the first task after a recent restart, and otherwise by the commit.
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

    /// Notes that the current task has written the block or read it from the disk, so it is no longer inherited.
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
    fn existing_blocks_need_a_recheck_unless_the_task_is_the_first_after_a_recent_rescan() {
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
