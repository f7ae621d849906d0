//! Measures a fetch's receive rate, in total and from relays, and decides when a seed should assist slow relays. Pure:
//! the caller supplies the clock.

/// The length of one sample. It covers many blocks on a fast link, and is short compared with a transfer.
const SPAN_US: u64 = 250_000;
/// The relays are fast enough, and the seed is left to other nodes, if they deliver this fraction of the peak rate.
const ENOUGH: f64 = 0.8;
/// A seed assists if relays alone deliver less than this fraction of the peak rate. It is far below [`ENOUGH`], because
/// healthy relays also have slow moments, and assisting makes the seed send blocks twice.
const SHORT: f64 = 0.4;
/// How long relays must be slow before a seed assists. One sample counts for at most half of this, because a long one
/// may only mean that no peer had a block, or that this process stalled.
const SHORT_US: u64 = 1_000_000;
/// How long a seed assists the first time. The period doubles up to [`RELIEF_MAX_US`]. Between periods, relays deliver
/// alone, because only that shows whether they are still slow.
const RELIEF_US: u64 = 1_000_000;
const RELIEF_MAX_US: u64 = 16_000_000;
/// Up to this many blocks from a seed can arrive within a small part of one sample period. The sample then understates
/// the seed's rate.
const FEW_BLOCKS: u32 = 32;

/// The receive rates of one fetch.
#[derive(Debug)]
pub(super) struct Intake {
    from_us: u64,
    bytes: u64,
    relayed_bytes: u64,
    /// The peak receive rate of any sample, in bytes/µs.
    peak: f64,
    /// The rate from relays in the last sample, in bytes/µs.
    relayed: f64,
    /// The rate of a seed's first blocks, in bytes/µs, until the relays' rate has been compared with it.
    probed: Option<f64>,
    /// The number of blocks that did not come from relays.
    unrelayed: u32,
    /// How long relays have delivered alone and too slowly.
    short_us: u64,
    /// The time left in the current period of assistance.
    relief_us: u64,
    next_relief_us: u64,
}

impl Default for Intake {
    fn default() -> Self {
        Self {
            from_us: 0,
            bytes: 0,
            relayed_bytes: 0,
            peak: 0.0,
            relayed: 0.0,
            probed: None,
            unrelayed: 0,
            short_us: 0,
            relief_us: 0,
            next_relief_us: RELIEF_US,
        }
    }
}

impl Intake {
    /// Records a received block. `relay` is false for a seed, and for any other peer that assists.
    pub(super) fn delivered(&mut self, bytes: u64, relay: bool, now_us: u64) {
        let span_us = now_us.saturating_sub(self.from_us);
        if span_us >= SPAN_US {
            let rate = |bytes: u64| bytes as f64 / span_us as f64;
            self.peak = self.peak.max(rate(self.bytes));
            self.relayed = rate(self.relayed_bytes);
            self.judge(self.bytes == self.relayed_bytes, span_us);
            (self.from_us, self.bytes, self.relayed_bytes) = (now_us, 0, 0);
        }
        self.bytes += bytes;
        self.unrelayed = self.unrelayed.saturating_add(u32::from(!relay));
        self.relayed_bytes += if relay { bytes } else { 0 };
    }

    /// Records the rate of a seed's first blocks, in bytes/µs. If the seed sends few further blocks and the relays are
    /// far slower, the seed assists for one period, which measures how fast this node can receive.
    pub(super) fn probed(&mut self, rate: f64) {
        self.probed = Some(rate);
    }

    /// Evaluates a finished sample. A sample that includes blocks from a seed says nothing about the relays' speed,
    /// because they shared the link with the seed.
    fn judge(&mut self, relays_alone: bool, span_us: u64) {
        if !relays_alone {
            self.relief_us = self.relief_us.saturating_sub(span_us);
        } else if self.unrelayed <= FEW_BLOCKS
            && self.probed.take().is_some_and(|rate| self.relayed < SHORT * rate)
        {
            self.relief_us = RELIEF_US;
        } else if self.relayed >= SHORT * self.peak {
            (self.short_us, self.relief_us, self.next_relief_us) = (0, 0, RELIEF_US);
        } else if self.relief_us == 0 {
            self.short_us += span_us.min(SHORT_US / 2);
            if self.short_us >= SHORT_US {
                (self.short_us, self.relief_us) = (0, self.next_relief_us);
                self.next_relief_us = (2 * self.next_relief_us).min(RELIEF_MAX_US);
            }
        }
    }

    /// The rate from relays in the last sample, in bytes/µs.
    pub(super) fn relayed_rate(&self) -> f64 {
        self.relayed
    }

    /// Whether relays alone deliver nearly the peak rate.
    pub(super) fn relays_suffice(&self) -> bool {
        self.peak > 0.0 && self.relayed >= ENOUGH * self.peak
    }

    /// Whether a seed should assist now.
    pub(super) fn needs_relief(&self) -> bool {
        self.relief_us > 0
    }
}
