//! Decides whether a transfer's link is faster than the codec. It is pure: the caller brings the clock.
//!
//! A transfer's rate does not tell, because its source, disk or cores may limit it. So this also looks at how long
//! each block takes from its first byte to its last. Small deltas arrive in one burst on any link, so a large transfer
//! of them asks for a few whole blocks once.

use super::are_small_deltas;

/// What a core can spare for the codec, in bytes per microsecond on the wire: a part of its speed.
const RATE_PER_CORE: f64 = 200.0;
/// The share of the bytes that must arrive faster than the codec works.
const FAST_SHARE: f64 = 0.5;
/// Below this rate the link may be slow, so it takes a larger share: on busy cores, up to half of a slow link's blocks
/// are complete before they are read, and so seem fast.
const LOW_RATE: f64 = 50.0;
const FAST_SHARE_AT_LOW_RATE: f64 = 0.8;
/// A shorter block can arrive in one burst on any link.
const MIN_TIMED_BYTES: u64 = 32 << 10;
/// Several times what a traffic shaper lets through at once.
const MIN_SAMPLE_BYTES: u64 = 2 << 20;
/// Up to this size, small deltas are kept on any link: the sample would be a large part of the transfer.
const MAX_UNPROBED_BYTES: u64 = 256 * MIN_SAMPLE_BYTES;
const HALF_LIFE_US: u64 = 500_000;

#[derive(Debug)]
pub(in crate::swarm) struct LinkSpeed {
    codec_rate: f64,
    since_us: Option<u64>,
    bytes: u64,
    /// Of these, in blocks that arrived faster than the codec works.
    fast_bytes: u64,
    is_fast: bool,
    /// What is still to be requested whole although deltas are small. `None` in a small transfer.
    probe_bytes: Option<u64>,
}

impl LinkSpeed {
    pub(in crate::swarm) fn new(codec_cores: usize, model_bytes: u64) -> Self {
        Self {
            codec_rate: RATE_PER_CORE * codec_cores as f64,
            since_us: None,
            bytes: 0,
            fast_bytes: 0,
            is_fast: false,
            probe_bytes: (model_bytes > MAX_UNPROBED_BYTES).then_some(MIN_SAMPLE_BYTES),
        }
    }

    pub(in crate::swarm) fn arrived(&mut self, wire_bytes: u64, block_bytes: u64, took_us: u64, now_us: u64) {
        if are_small_deltas(Some(wire_bytes as f64 / block_bytes as f64)) {
            return;
        }
        let span_us = now_us - *self.since_us.get_or_insert(now_us.saturating_sub(took_us));
        self.bytes += wire_bytes;
        if wire_bytes >= MIN_TIMED_BYTES && wire_bytes as f64 > self.codec_rate * took_us as f64 {
            self.fast_bytes += wire_bytes;
        }
        let rate = self.bytes as f64 / span_us.max(1) as f64;
        let share = if rate > LOW_RATE {
            FAST_SHARE
        } else {
            FAST_SHARE_AT_LOW_RATE
        };
        self.is_fast = self.bytes >= MIN_SAMPLE_BYTES
            && (rate > self.codec_rate || self.fast_bytes as f64 > share * self.bytes as f64);
        if span_us > 2 * HALF_LIFE_US {
            (self.bytes, self.fast_bytes) = (self.bytes / 2, self.fast_bytes / 2);
            self.since_us = Some(now_us - span_us / 2);
        }
    }

    /// Whether to request the next block without compression. `delta_share` is what recent deltas took of their blocks'
    /// length, if this block can be one.
    pub(in crate::swarm) fn prefers_raw(&mut self, delta_share: Option<f64>, block_bytes: u64) -> bool {
        if !are_small_deltas(delta_share) {
            return self.is_fast;
        }
        self.probe_bytes.as_mut().is_some_and(|left| {
            let is_probe = *left > 0;
            *left = left.saturating_sub(block_bytes);
            is_probe || self.is_fast
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_link_that_outruns_the_codec_is_fast() {
        const BLOCK: u64 = 256 << 10;
        let (mut speed, mut now_us) = (LinkSpeed::new(2, 0), 0);
        // Of every ten blocks, this many arrive in one burst. The rate is in bytes per microsecond. Each case follows
        // the one before.
        for (case, bytes, bursts, rate, is_fast) in [
            ("200 Mbit/s", BLOCK, 0, 25, false),
            ("a fast link and busy cores", BLOCK, 6, 150, true),
            ("1 Gbit/s", BLOCK, 0, 125, false),
            ("many flows on a fast link", BLOCK, 0, 1000, true),
            ("200 Mbit/s and busy cores", BLOCK, 6, 25, false),
            ("a fast link and saturated cores", BLOCK, 9, 35, true),
            ("small deltas", 20 << 10, 10, 100, false),
        ] {
            for block in 0..5_000_000 * rate / bytes {
                now_us += bytes / rate;
                let block_rate = if block % 10 < bursts { 3000 } else { rate.min(125) };
                speed.arrived(bytes, bytes, bytes / block_rate, now_us);
            }
            assert_eq!(speed.prefers_raw(None, BLOCK), is_fast, "{case}");
        }
    }

    #[test]
    fn a_large_node_compresses_at_50_gbit_but_not_at_100() {
        for (bytes_per_us, is_raw) in [(6_250, false), (12_500, true)] {
            let (mut speed, block) = (LinkSpeed::new(32, 0), 4 << 20);
            for number in 1..10_000 {
                speed.arrived(block, block, block / 1_000, 5_000 + number * block / bytes_per_us);
            }
            assert_eq!(speed.prefers_raw(None, block), is_raw);
        }
    }

    #[test]
    fn small_deltas_give_way_only_in_a_large_transfer_whose_probe_was_fast() {
        const BLOCK: u64 = 1 << 20;
        // The rate is in bytes per microsecond.
        for (model_bytes, rate, raw_blocks) in [(1 << 30, 3000, 100), (1 << 30, 125, 2), (256 << 20, 3000, 0)]
        {
            let mut speed = LinkSpeed::new(2, model_bytes);
            let is_raw = |block: &u64| {
                let is_raw = speed.prefers_raw(Some(0.04), BLOCK);
                let (wire_bytes, took_us) = if is_raw {
                    (BLOCK, BLOCK / rate)
                } else {
                    (48 << 10, 10)
                };
                speed.arrived(wire_bytes, BLOCK, took_us, block * 10_000);
                is_raw
            };
            assert_eq!(
                (1..=100).filter(is_raw).count(),
                raw_blocks,
                "{model_bytes} at {rate}"
            );
        }
    }
}
