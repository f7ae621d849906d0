//! How much comes in altogether, how much of it from relays, and whether a seed should help them out. Pure; the caller
//! brings the clock.

/// Over which rates are measured: many blocks on any link that is worth sharing out, short beside a transfer.
const SPAN_US: u64 = 250_000;
/// What relays must bring of the most that ever came in, so that the seed can be left to others.
const ENOUGH: f64 = 0.8;
/// What they bring at most, alone, where a seed helps out. Well below, for relays of which all is well bring less than
/// they could now and then, and what the seed sends instead is what it is there to send only once.
const SHORT: f64 = 0.4;
/// For so long, before it does; one span, however long, counts as half of it at most: then nobody may have had anything to
/// give, or this process stood still.
const SHORT_US: u64 = 1_000_000;
/// For how long a seed helps out, the first time; each time twice as long as before, up to the most. In between relays are
/// alone again, for nothing else tells whether they still fall short.
const RELIEF_US: u64 = 1_000_000;
const RELIEF_MAX_US: u64 = 16_000_000;
/// Blocks of a seed that may all come within a small part of a span, so that no span shows its rate.
const FEW_BLOCKS: u32 = 32;

/// See the module.
#[derive(Debug)]
pub(super) struct Intake {
    from_us: u64,
    bytes: u64,
    relayed_bytes: u64,
    /// Bytes per microsecond: the most of any span, and what relays brought in the last one.
    peak: f64,
    relayed: f64,
    /// A seed's rate by its first blocks, until relays were compared with it; and how many blocks were not relays'.
    probed: Option<f64>,
    unrelayed: u32,
    /// For how long relays were alone and did not suffice.
    short_us: u64,
    /// For how long a seed helps out yet, and for how long it will the next time.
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
    /// A block came, from a relay, or from a seed or whoever else helps out.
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

    /// The first blocks of a seed came at `rate` bytes per microsecond. If no more than a few follow, and relays bring far less,
    /// it helps out once, which shows what this node can take in.
    pub(super) fn probed(&mut self, rate: f64) {
        self.probed = Some(rate);
    }

    /// After a span. One in which seeds sent says nothing about relays: what seeds send takes its part of the link.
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

    /// In bytes per microsecond, during the last span.
    pub(super) fn relayed_rate(&self) -> f64 {
        self.relayed
    }

    /// Whether relays alone bring about as much as this node was ever seen to take in.
    pub(super) fn relays_suffice(&self) -> bool {
        self.peak > 0.0 && self.relayed >= ENOUGH * self.peak
    }

    /// Whether relays alone were seen to bring clearly less than this node can take in, so that a seed may help out.
    pub(super) fn needs_relief(&self) -> bool {
        self.relief_us > 0
    }
}
