//! Chooses the number of TCP connections per peer. Has no clock and does no I/O.
//!
//! More connections help where the network caps each flow. On a saturated link they only delay each block. So every
//! change is a trial, judged by the throughput of the whole transfer: bandwidth taken from another peer is no gain.

/// A sample lasts at least this long, and until each connection could deliver [`SAMPLE_BLOCKS`].
const SAMPLE_US: u64 = 90_000;
const SAMPLE_BLOCKS: u64 = 4;
const MAX_SAMPLE_US: u64 = 3_000_000;
/// Throughput, relative to that before the trial, at which more or fewer connections are kept.
const KEEP_MORE: f64 = 1.4;
const KEEP_FEWER: f64 = 0.95;
/// The pause after a failed trial quadruples between these bounds.
const MIN_PAUSE_US: u64 = 2_000_000;
const MAX_PAUSE_US: u64 = 60_000_000;
/// No trial starts this close to the end of a transfer.
const MIN_REMAINING_US: f64 = 1_000_000.0;
const MIN_REMAINING_BLOCKS: u32 = 128;

/// The state of a transfer at one tick.
#[derive(Clone, Copy, Debug)]
pub(super) struct Observed {
    pub(super) now_us: u64,
    pub(super) missing_blocks: u32,
    /// Upper bound on connections per peer.
    pub(super) max: usize,
    /// Requests are queued at a peer. Otherwise the network is not the bottleneck.
    pub(super) backlog: bool,
    /// Connections are still being opened or drained.
    pub(super) settling: bool,
}

#[derive(Debug, Default)]
pub(super) struct Tuner {
    /// Connections per peer, less one.
    extra: usize,
    /// Start of the sample, and the blocks that were missing then.
    start: Option<(u64, u32)>,
    /// Connections and blocks per microsecond before the current trial.
    baseline: Option<(usize, f64)>,
    try_fewer: bool,
    pause_us: u64,
    next_trial_us: u64,
}

impl Tuner {
    pub(super) fn connections(&self) -> usize {
        self.extra + 1
    }

    pub(super) fn observe(&mut self, seen: Observed) {
        if self.connections() > seen.max {
            (self.extra, self.baseline) = (seen.max - 1, None);
        }
        if seen.settling || (!seen.backlog && self.extra == 0 && self.baseline.is_none()) {
            self.start = None;
            return;
        }
        let (since_us, missing) = *self.start.get_or_insert((seen.now_us, seen.missing_blocks));
        let (elapsed_us, blocks) = (
            seen.now_us - since_us,
            missing.saturating_sub(seen.missing_blocks),
        );
        let enough = u64::from(blocks) >= SAMPLE_BLOCKS * self.connections() as u64;
        if elapsed_us >= if enough { SAMPLE_US } else { MAX_SAMPLE_US } {
            self.start = None;
            let next = self.decide(f64::from(blocks) / elapsed_us as f64, seen);
            if next != self.connections() {
                tracing::debug!(blocks, elapsed_us, next, "connections per peer changed");
            }
            self.extra = next - 1;
        }
    }

    fn decide(&mut self, rate: f64, seen: Observed) -> usize {
        let current = self.connections();
        if rate == 0.0 {
            self.baseline = None;
            return 1;
        }
        if let Some((before, rate_before)) = self.baseline.take() {
            let grew = current > before;
            let failed = rate < rate_before * if grew { KEEP_MORE } else { KEEP_FEWER };
            if failed || current == 1 || current == seen.max {
                self.try_fewer = grew;
                self.pause_us = (self.pause_us * 4).clamp(MIN_PAUSE_US, MAX_PAUSE_US);
                self.next_trial_us = seen.now_us + self.pause_us;
                return if failed { before } else { current };
            }
        }
        let ends_soon = seen.missing_blocks < MIN_REMAINING_BLOCKS.max((rate * MIN_REMAINING_US) as u32);
        if seen.now_us < self.next_trial_us || ends_soon {
            return current;
        }
        self.try_fewer = current > 1 && (self.try_fewer || current == seen.max || !seen.backlog);
        let next = match self.try_fewer {
            true => current.div_ceil(2),
            false => (current * 4).min(seen.max),
        };
        self.baseline = (next != current).then_some((current, rate));
        next
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The connections at each 50 ms tick of five minutes. `useful` says how many fill the link at a tick.
    fn simulate(backlog: bool, useful: impl Fn(u64) -> usize) -> Vec<usize> {
        let (mut tuner, mut missing_blocks) = (Tuner::default(), 1 << 20);
        let step = |tick| {
            missing_blocks -= 3 * tuner.connections().min(useful(tick)) as u32;
            tuner.observe(Observed {
                now_us: tick * 50_000,
                missing_blocks,
                max: 15,
                backlog,
                settling: false,
            });
            tuner.connections()
        };
        (0..6000).map(step).collect()
    }

    #[test]
    fn fills_a_link_whose_flows_are_capped() {
        let counts = simulate(true, |_| 8);
        assert!(counts[8] >= 8);
        assert!(counts.iter().filter(|&&n| n < 8).count() < 60);
    }

    #[test]
    fn keeps_one_connection_where_more_do_not_help() {
        assert!(simulate(true, |_| 1).iter().filter(|&&n| n > 1).count() < 60);
        assert!(simulate(false, |_| 8).iter().all(|&n| n == 1));
    }

    #[test]
    fn releases_connections_when_the_cap_is_lifted_or_the_transfer_stalls() {
        for later in [1, 0] {
            let counts = simulate(true, |tick| if tick < 100 { 8 } else { later });
            assert!(counts[3000..].iter().filter(|&&n| n > 1).count() < 30, "{later}");
        }
    }
}
