//! Decides whether a transfer's link is faster than the codec. It is pure: the caller brings the clock.
//!
//! A transfer's rate does not tell, because its source, disk or cores may limit it. So this also looks at how long
//! each block takes from its first byte to its last.

/// What a core can spare for the codec, in bytes per microsecond on the wire: a part of its speed.
const RATE_PER_CORE: f64 = 200.0;
/// A transfer has too few connections to use more cores.
const MAX_CORES: usize = 8;
/// Below this rate the codec takes a few percent of a core, however fast the blocks arrive.
const HARMLESS_RATE: f64 = 50.0;
/// A shorter block can arrive in one burst on any link.
const MIN_TIMED_BYTES: u64 = 32 << 10;
/// Several times what a traffic shaper lets through at once.
const MIN_SAMPLE_BYTES: u64 = 2 << 20;
const HALF_LIFE_US: u64 = 500_000;

#[derive(Debug)]
pub(in crate::swarm) struct LinkSpeed {
    codec_rate: f64,
    since_us: Option<u64>,
    bytes: u64,
    /// Of these, in blocks that arrived faster than the codec works.
    fast_bytes: u64,
    is_fast: bool,
}

impl LinkSpeed {
    pub(in crate::swarm) fn new(cores: usize) -> Self {
        Self {
            codec_rate: RATE_PER_CORE * cores.min(MAX_CORES) as f64,
            since_us: None,
            bytes: 0,
            fast_bytes: 0,
            is_fast: false,
        }
    }

    pub(in crate::swarm) fn arrived(&mut self, wire_bytes: u64, took_us: u64, now_us: u64) {
        let span_us = now_us - *self.since_us.get_or_insert(now_us.saturating_sub(took_us));
        self.bytes += wire_bytes;
        if wire_bytes >= MIN_TIMED_BYTES && wire_bytes as f64 > self.codec_rate * took_us as f64 {
            self.fast_bytes += wire_bytes;
        }
        let rate = self.bytes as f64 / span_us.max(1) as f64;
        self.is_fast = self.bytes >= MIN_SAMPLE_BYTES
            && (rate > self.codec_rate || (rate > HARMLESS_RATE && 2 * self.fast_bytes > self.bytes));
        if span_us > 2 * HALF_LIFE_US {
            (self.bytes, self.fast_bytes) = (self.bytes / 2, self.fast_bytes / 2);
            self.since_us = Some(now_us - span_us / 2);
        }
    }

    pub(in crate::swarm) fn is_fast(&self) -> bool {
        self.is_fast
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_link_that_outruns_the_codec_is_fast() {
        const BLOCK: u64 = 256 << 10;
        let (mut speed, mut now_us) = (LinkSpeed::new(2), 0);
        // Bytes per microsecond of each block and of the whole transfer. Each case follows the one before.
        for (case, bytes, block_rate, rate, is_fast) in [
            ("200 Mbit/s", BLOCK, 25, 25, false),
            ("a fast link and busy cores", BLOCK, 3000, 150, true),
            ("1 Gbit/s", BLOCK, 125, 125, false),
            ("many flows on a fast link", BLOCK, 100, 1000, true),
            ("a fast link and a slow source", BLOCK, 3000, 20, false),
            ("small deltas", 20 << 10, 3000, 100, false),
        ] {
            for _ in 0..5_000_000 * rate / bytes {
                now_us += bytes / rate;
                speed.arrived(bytes, bytes / block_rate, now_us);
            }
            assert_eq!(speed.is_fast(), is_fast, "{case}");
        }
    }
}
