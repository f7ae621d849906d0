//! Decides whether a transfer's link is faster than the codec. Does no I/O, and the caller supplies the clock.
//!
//! The transfer's overall rate is not enough to decide, because the source, the disk or the CPU may limit it. So this
//! module also measures the time from each block's first byte to its last. Small deltas arrive in one burst on any
//! link, so a large transfer of small deltas requests a few whole blocks once, as a probe.

use super::are_small_deltas;

/// The codec throughput assumed per core, in wire bytes per microsecond. It is below the codec's full speed, because
/// the core has other work.
const RATE_PER_CORE: f64 = 200.0;
/// The link counts as fast if more than this share of the bytes arrives faster than the codec can process them.
const FAST_SHARE: f64 = 0.5;
/// Below this overall rate, in bytes per microsecond, the link may be slow, so `FAST_SHARE_AT_LOW_RATE` applies. On
/// busy cores, up to half of a slow link's blocks arrive completely before they are read, and so seem fast.
const LOW_RATE: f64 = 50.0;
const FAST_SHARE_AT_LOW_RATE: f64 = 0.8;
/// The minimum size of a block that can count as fast. A shorter one can arrive in one burst on any link.
const MIN_TIMED_BYTES: u64 = 32 << 10;
/// The bytes needed before a link can count as fast. This is several times the burst size of a traffic shaper.
const MIN_SAMPLE_BYTES: u64 = 2 << 20;
/// Models up to this size use small deltas on any link, because the probe would be a large part of the transfer.
const MAX_UNPROBED_BYTES: u64 = 256 * MIN_SAMPLE_BYTES;
const HALF_LIFE_US: u64 = 500_000;

#[derive(Debug)]
pub(in crate::swarm) struct LinkSpeed {
    codec_rate: f64,
    since_us: Option<u64>,
    bytes: u64,
    /// The part of `bytes` that came in blocks that arrived faster than the codec can process them.
    fast_bytes: u64,
    is_fast: bool,
    /// The bytes still to be requested uncompressed to probe the link, although deltas are small. `None` if the model
    /// is too small to probe.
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

    /// Whether to request the next block without compression. If the block can be sent as a delta, `delta_share` is the
    /// ratio of encoded size to block size of recent deltas.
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
    fn link_counts_as_fast_only_if_it_is_faster_than_the_codec() {
        const BLOCK: u64 = 256 << 10;
        let (mut speed, mut now_us) = (LinkSpeed::new(2, 0), 0);
        // `bursts` of every ten blocks arrive in one burst, and `rate` is in bytes per microsecond. Each case continues
        // from the state that the previous one left.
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
    fn node_with_32_cores_compresses_at_50_gbit_but_not_at_100() {
        for (bytes_per_us, is_raw) in [(6_250, false), (12_500, true)] {
            let (mut speed, block) = (LinkSpeed::new(32, 0), 4 << 20);
            for number in 1..10_000 {
                speed.arrived(block, block, block / 1_000, 5_000 + number * block / bytes_per_us);
            }
            assert_eq!(speed.prefers_raw(None, block), is_raw);
        }
    }

    #[test]
    fn raw_blocks_replace_small_deltas_only_in_a_large_transfer_on_a_fast_link() {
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
