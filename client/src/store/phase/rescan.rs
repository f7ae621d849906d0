//! The queue of journaled blocks that must be read again after a restart.

use crate::store::journal::Recorded;
use mooncake_proto::manifest::BlockMap;
use std::{collections::BTreeMap, time::Instant};

/// Any number of threads take steps from it. Whoever finishes the last one ends it.
#[derive(Debug, Default)]
pub(crate) struct Rescan {
    /// All journaled blocks, in ascending order.
    blocks: Vec<u32>,
    waiting: BTreeMap<u32, Recorded>,
    running_steps: usize,
    damaged: Vec<u32>,
    total_bytes: u64,
    read_bytes: u64,
    intact_bytes: u64,
    ended_at: Option<Instant>,
}

/// A damaged journal can name a block that does not exist.
fn size(map: &BlockMap, block: u32) -> u64 {
    map.locate(block).map_or(0, |range| range.len.into())
}

impl Rescan {
    pub(crate) fn new(journaled: BTreeMap<u32, Recorded>, map: &BlockMap, now: Instant) -> Self {
        Self {
            blocks: journaled.keys().copied().collect(),
            total_bytes: journaled.keys().map(|&block| size(map, block)).sum(),
            ended_at: journaled.is_empty().then_some(now),
            waiting: journaled,
            ..Self::default()
        }
    }

    pub(crate) fn blocks(&self) -> &[u32] {
        &self.blocks
    }

    pub(crate) fn total_bytes(&self) -> u64 {
        self.total_bytes
    }

    pub(crate) fn read_bytes(&self) -> u64 {
        self.read_bytes
    }

    /// The journaled bytes that are not held yet. Damaged ones are included, so that reported progress falls only once.
    pub(crate) fn unconfirmed_bytes(&self) -> u64 {
        self.total_bytes - self.intact_bytes
    }

    pub(super) fn ended_at(&self) -> Option<Instant> {
        self.ended_at
    }

    /// Takes about `bytes` of blocks. Empty if other threads have the last ones.
    pub(crate) fn start_step(&mut self, bytes: u64, map: &BlockMap) -> Vec<(u32, Recorded)> {
        let (mut step, mut taken) = (Vec::new(), 0);
        while taken < bytes
            && let Some((block, recorded)) = self.waiting.pop_first()
        {
            taken += size(map, block);
            step.push((block, recorded));
        }
        self.running_steps += usize::from(!step.is_empty());
        step
    }

    pub(crate) fn record(&mut self, block: u32, is_intact: bool, map: &BlockMap) {
        self.read_bytes += size(map, block);
        match is_intact {
            true => self.intact_bytes += size(map, block),
            false => self.damaged.push(block),
        }
    }

    /// After the last step, returns the damaged blocks. The caller journals their loss, and then calls [`Self::end`].
    pub(crate) fn finish_step(&mut self) -> Option<Vec<u32>> {
        self.running_steps -= 1;
        (self.running_steps == 0 && self.waiting.is_empty()).then(|| std::mem::take(&mut self.damaged))
    }

    pub(crate) fn end(&mut self, now: Instant) {
        (self.blocks, self.ended_at) = (Vec::new(), Some(now));
    }
}
