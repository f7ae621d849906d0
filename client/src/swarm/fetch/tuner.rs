//! Chooses each peer's *width*: the number of TCP connections that may carry its blocks. Does no I/O, and the caller
//! supplies the clock.
//!
//! More connections help where the network caps each flow. On a saturated link they only delay each block.
//!
//! 1. A *trial* opens more connections to one peer, the *lead*, which is the seed if the seed has requests queued. The
//!    trial succeeds if the whole transfer gets faster, since bandwidth taken from other flows is no gain. Among many
//!    peers, one adds too little to show in the total. So the trial also succeeds if blocks arrived at a steady rate
//!    before it, and each connection keeps that rate. Either way, the trial has found a per-flow *cap* and its rate. A
//!    node that starts its trial late finds the seed saturated by the connections of other nodes. So if its peers
//!    already use extra connections, its trial widens all peers.
//! 2. After a successful trial, each peer's width follows its throughput. The width grows while the connections run at
//!    the cap, and shrinks when they run far below it.

use std::collections::VecDeque;

/// A sample lasts at least this long, and until each connection has delivered about a block.
const MIN_SAMPLE_US: u64 = 90_000;
const MAX_SAMPLE_US: u64 = 3_000_000;
/// A trial of more connections succeeds if it multiplies the throughput by at least this factor.
const MIN_GAIN: f64 = 1.4;
/// Connections count as limited by the per-flow cap if they reach this share of it on average.
const AT_CAP: f64 = 0.85;
/// Extra connections that run far below the cap are closed if the total throughput is below this multiple of what one
/// capped flow per peer would deliver.
const SINGLE_SUFFICES: f64 = 1.25;
/// The ratio of connections opened to connections that the throughput needs. The extra ones make up for flows that
/// share a path or pause between blocks.
const HEADROOM: f64 = 1.4;
/// The maximum number of connections, over all peers, that are opened before throughput shows a need for them.
const MAX_UNMEASURED: usize = 96;
/// The shortest and longest pause after a failed trial. The pause quadruples with each failure.
const MIN_PAUSE_US: u64 = 2_000_000;
const MAX_PAUSE_US: u64 = 60_000_000;
/// How long a measured per-flow cap stays valid, in sample durations. It is then measured again, because it may have
/// been lifted.
const CAP_SAMPLES: u64 = 500;
/// No trial starts if less than this time, or fewer than `MIN_REMAINING_BLOCKS` blocks, remain in the transfer.
const MIN_REMAINING_US: f64 = 1_000_000.0;
const MIN_REMAINING_BLOCKS: u32 = 128;
/// With at least this many peers, a trial is skipped and counted as failed if blocks arrive at unsteady rates. That
/// stops applying once the pause between trials is at its longest.
const MANY_PEERS: usize = 8;
/// If peers have this many additional connections each open to this node, they are assumed to have found a per-flow
/// cap.
const WIDENED_LANES: usize = 3;
/// The minimum and maximum number of recent blocks whose arrival rates are compared.
const TIMED_BLOCKS: std::ops::Range<usize> = 4..32;

/// The measurements of one peer and its transfer at one tick. Amounts are in blocks, including fractions of blocks.
#[derive(Clone, Copy, Debug)]
pub(super) struct Observed {
    pub(super) now_us: u64,
    pub(super) is_lead: bool,
    /// The blocks received so far from this peer. `total` counts those from all peers.
    pub(super) received: f64,
    pub(super) total: f64,
    pub(super) missing_blocks: u32,
    pub(super) peers: usize,
    /// The number of additional connections that other nodes have open to this node.
    pub(super) served_lanes: usize,
    /// The number of connections to this peer that have outstanding requests.
    pub(super) busy: usize,
    /// The maximum number of connections to this peer.
    pub(super) max: usize,
    /// Whether requests are queued at the peer. If not, the network is not the bottleneck.
    pub(super) backlog: bool,
    /// Whether many of the connections to this peer are still being opened.
    pub(super) settling: bool,
}

impl Observed {
    /// This peer's share of [`MAX_UNMEASURED`].
    fn max_unmeasured(&self) -> usize {
        MAX_UNMEASURED / self.peers.max(1)
    }
}

/// One throughput measurement, in blocks per microsecond: from all peers, from this peer, and per connection to it.
#[derive(Clone, Copy, Debug)]
struct Sample {
    total: f64,
    peer: f64,
    flow: f64,
    took_us: u64,
}

#[derive(Clone, Copy, Debug, Default)]
enum Phase {
    #[default]
    Single,
    Trial {
        before: Sample,
        was_steady: bool,
        width: usize,
    },
    Capped {
        cap: f64,
        /// The minimum width of every peer. A peer with fewer connections than the others would lose its share of busy
        /// links.
        width: usize,
        until_us: u64,
    },
}

/// The tuner's state for one peer.
#[derive(Debug, Default)]
pub(super) struct Meter {
    /// The observation at the start of the current sample.
    start: Option<Observed>,
    /// The peer's number of connections. Set only while a per-flow cap is known.
    width: Option<usize>,
}

impl Meter {
    /// The peer's width while a per-flow cap is known, which is at least `least`.
    fn capped_width(&self, least: usize) -> usize {
        self.width.unwrap_or(least).max(least)
    }

    /// Returns a sample whenever one is complete. A sample is discarded unless `is_valid` was true for its whole
    /// duration.
    fn sample(&mut self, seen: Observed, is_valid: bool) -> Option<Sample> {
        if !is_valid {
            self.start = None;
            return None;
        }
        let start = *self.start.get_or_insert(seen);
        let (took_us, blocks) = (seen.now_us - start.now_us, seen.received - start.received);
        let flows = ((start.busy + seen.busy) as f64 / 2.0).max(1.0);
        let has_enough_blocks = blocks >= AT_CAP * flows;
        if took_us < MIN_SAMPLE_US || (took_us < MAX_SAMPLE_US && !has_enough_blocks) {
            return None;
        }
        self.start = None;
        Some(Sample {
            total: (seen.total - start.total) / took_us as f64,
            peer: blocks / took_us as f64,
            flow: blocks / took_us as f64 / flows,
            took_us,
        })
    }
}

/// Tunes the number of connections per peer for one transfer.
#[derive(Debug, Default)]
pub(super) struct Tuner {
    phase: Phase,
    /// The rates at which the latest blocks arrived, in blocks per microsecond, newest first.
    block_rates: VecDeque<f64>,
    pause_us: u64,
    next_trial_us: u64,
}

impl Tuner {
    pub(super) fn is_in_trial(&self) -> bool {
        matches!(self.phase, Phase::Trial { .. })
    }

    /// Ends the current trial, if any. Called when the peer that it measures has disconnected.
    pub(super) fn abort_trial(&mut self) {
        if self.is_in_trial() {
            self.phase = Phase::Single;
        }
    }

    /// Records that a full-size block took `took_us` from its first byte to its last.
    pub(super) fn arrived(&mut self, took_us: u64) {
        self.block_rates.truncate(TIMED_BLOCKS.end - 1);
        self.block_rates.push_front(1.0 / took_us.max(1) as f64);
    }

    /// Processes one observation of a peer, and returns the number of connections that the peer may use.
    pub(super) fn observe(&mut self, meter: &mut Meter, seen: Observed) -> usize {
        let is_measured = match self.phase {
            Phase::Single => seen.is_lead && seen.backlog && seen.busy == 1,
            Phase::Trial { .. } => seen.is_lead,
            Phase::Capped { .. } => seen.backlog,
        };
        let sample = meter.sample(seen, is_measured && !seen.settling);
        self.phase = match (self.phase, sample) {
            (Phase::Capped { cap, .. }, Some(now))
                if now.flow < cap / 2.0 && now.total < SINGLE_SUFFICES * cap * seen.peers as f64 =>
            {
                self.pause(seen)
            }
            (Phase::Capped { until_us, .. }, _) if seen.now_us >= until_us => Phase::Single,
            (Phase::Capped { cap, width, .. }, Some(now)) => {
                meter.width = Some(follow(cap, meter.capped_width(width), now, seen));
                self.phase
            }
            (
                Phase::Trial {
                    before,
                    was_steady,
                    width,
                },
                Some(now),
            ) => {
                let kept_rate = was_steady && now.flow >= AT_CAP * before.flow;
                if now.peer >= MIN_GAIN * before.peer && (kept_rate || now.total >= MIN_GAIN * before.total) {
                    tracing::debug!(?before, ?now, "flows are capped; opening more connections");
                    meter.width = Some(follow(before.flow, width, now, seen));
                    let least = ((HEADROOM * width as f64) as usize).min(seen.max_unmeasured());
                    Phase::Capped {
                        cap: before.flow,
                        width: least.clamp(1, seen.max),
                        until_us: seen.now_us + CAP_SAMPLES * before.took_us,
                    }
                } else {
                    self.pause(seen)
                }
            }
            (Phase::Single, Some(now)) => self.consider_trial(now, seen),
            (phase, None) => phase,
        };
        if sample.is_some() {
            tracing::trace!(?sample, ?meter.width, phase = ?self.phase, "measured a peer");
        }
        if let Phase::Capped { width, .. } = self.phase {
            return meter.capped_width(width);
        }
        if meter.width.take().is_some() {
            meter.start = None;
        }
        match self.phase {
            Phase::Trial { width, .. } if seen.is_lead => width,
            Phase::Trial { width, .. } if seen.served_lanes >= WIDENED_LANES * seen.peers => {
                width.min(seen.max_unmeasured()).max(1)
            }
            _ => 1,
        }
    }

    fn consider_trial(&mut self, now: Sample, seen: Observed) -> Phase {
        let ends_soon = seen.missing_blocks < MIN_REMAINING_BLOCKS.max((now.total * MIN_REMAINING_US) as u32);
        let needs_sign = seen.peers >= MANY_PEERS && self.pause_us < MAX_PAUSE_US;
        if now.peer <= 0.0 || seen.max == 1 || seen.now_us < self.next_trial_us || ends_soon {
            return Phase::Single;
        }
        match is_steady(self.block_rates.iter().copied().collect()) {
            // Wait for more blocks, because a few may have the same rate by chance.
            _ if needs_sign && self.block_rates.len() < MANY_PEERS => Phase::Single,
            Some(false) if needs_sign => self.pause(seen),
            was_steady => Phase::Trial {
                before: now,
                was_steady: was_steady == Some(true),
                // Add enough connections that, if all flows share one link, each slows down by a third.
                width: (1 + seen.peers / 2).max(4).min(seen.max),
            },
        }
    }

    fn pause(&mut self, seen: Observed) -> Phase {
        self.pause_us = (self.pause_us * 4).clamp(MIN_PAUSE_US, MAX_PAUSE_US);
        self.next_trial_us = seen.now_us + self.pause_us;
        Phase::Single
    }
}

/// Whether the blocks' rates suggest a per-flow cap: most are close to the median, and none is much faster. On a shared
/// link the rates scatter. Returns `None` if there are too few rates to tell.
fn is_steady(mut rates: Vec<f64>) -> Option<bool> {
    (rates.len() >= TIMED_BLOCKS.start).then_some(())?;
    rates.sort_by(f64::total_cmp);
    let median = rates[rates.len() / 2];
    let near = rates
        .iter()
        .filter(|rate| (0.9..1.1).contains(&(**rate / median)))
        .count();
    Some(2 * near > rates.len() && rates[rates.len() - 1] < 1.5 * median)
}

/// Computes a peer's next number of connections from its throughput, given the per-flow `cap`.
fn follow(cap: f64, width: usize, now: Sample, seen: Observed) -> usize {
    // Count at most `width` flows, because new connections start with a burst that says nothing about the link.
    let needed = (HEADROOM * (now.peer / cap).min(width as f64)).ceil() as usize;
    let next = if now.flow >= AT_CAP * cap && 4 * width * seen.peers <= MAX_UNMEASURED {
        4 * width
    } else if needed > width || 5 * needed < 4 * width {
        // One slow sample must not close most of the connections.
        needed.max(2 * width / 3)
    } else {
        width
    };
    next.clamp(1, seen.max)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates 1,000 s in ticks of 50 ms, and returns the total number of connections at each tick. One flow carries
    /// 2.4 blocks a second. `link` gives the number of flows that saturate the link at a tick.
    fn simulate(peers: usize, backlog: bool, link: impl Fn(u64) -> usize) -> Vec<usize> {
        let (mut tuner, mut total) = (Tuner::default(), 0.0);
        let mut all = Vec::from_iter((0..peers).map(|_| (Meter::default(), 1, 0.0)));
        let step = |tick| {
            let connections: usize = all.iter().map(|(_, width, _)| width).sum();
            let per_flow = 0.12 * (link(tick) as f64 / connections as f64).min(1.0);
            total += per_flow * connections as f64;
            let scatter = if connections > link(tick) { 1 + tick % 3 } else { 1 };
            tuner.arrived(400_000 * scatter);
            for (index, (meter, width, received)) in all.iter_mut().enumerate() {
                *received += per_flow * *width as f64;
                let seen = Observed {
                    now_us: tick * 50_000,
                    is_lead: index == 0,
                    received: *received,
                    total,
                    missing_blocks: 1 << 20,
                    peers,
                    served_lanes: 0,
                    busy: *width,
                    max: 256,
                    backlog,
                    settling: false,
                };
                *width = tuner.observe(meter, seen);
            }
            connections
        };
        (0..20_000).map(step).collect()
    }

    #[test]
    fn capped_flows_get_enough_connections_to_fill_the_link_and_at_most_double() {
        for (peers, link) in [(1, 8), (1, 40), (1, 160), (3, 40), (8, 40), (24, 80)] {
            let counts = simulate(peers, true, |_| link);
            let within = counts[100..]
                .iter()
                .filter(|&&count| (link..=2 * link).contains(&count));
            assert!(
                within.count() > 19_000,
                "{peers} peers, {link} flows: {:?}",
                &counts[..200]
            );
        }
    }

    #[test]
    fn keeps_one_connection_per_peer_where_more_do_not_help() {
        for peers in [1, 4] {
            let counts = simulate(peers, true, |_| 1);
            assert!(counts.iter().all(|&count| count <= peers + 3));
            assert!(counts.iter().filter(|&&count| count > peers).count() < 1000);
        }
        let counts = simulate(8, true, |_| 1);
        assert!(counts[..2000].iter().all(|&count| count == 8) && counts.iter().all(|&count| count <= 12));
        assert!(simulate(1, false, |_| 8).iter().all(|&count| count == 1));
    }

    #[test]
    fn connection_count_trial_covers_all_peers_only_if_many_extra_connections_are_inbound() {
        let before = Sample {
            total: 8e-6,
            peer: 1e-6,
            flow: 1e-6,
            took_us: 1_000_000,
        };
        for (served_lanes, expected) in [(0, 1), (10, 1), (49, 5)] {
            let mut tuner = Tuner {
                phase: Phase::Trial {
                    before,
                    was_steady: true,
                    width: 5,
                },
                ..Default::default()
            };
            let seen = Observed {
                now_us: 0,
                is_lead: false,
                received: 0.0,
                total: 0.0,
                missing_blocks: 1 << 20,
                peers: 8,
                served_lanes,
                busy: 1,
                max: 256,
                backlog: true,
                settling: false,
            };
            assert_eq!(tuner.observe(&mut Meter::default(), seen), expected);
        }
    }

    #[test]
    fn steady_block_rates_distinguish_a_flow_cap_from_a_shared_link() {
        assert_eq!(is_steady(vec![1.33, 1.3, 1.0, 1.35, 0.6, 1.31, 1.33]), Some(true));
        assert_eq!(is_steady(vec![1.5, 0.7, 1.0, 1.5, 1.0, 1.3]), Some(false));
        assert_eq!(is_steady(vec![1.1, 1.0, 1.0, 1.05, 4.5]), Some(false));
        assert_eq!(is_steady(vec![1.0; 3]), None);
    }

    #[test]
    fn extra_connections_close_when_a_single_flow_fills_the_link_or_the_transfer_stalls() {
        for later in [1, 0] {
            let counts = simulate(1, true, |tick| if tick < 100 { 8 } else { later });
            assert!(
                counts[12_000..].iter().filter(|&&count| count > 1).count() < 400,
                "{later}"
            );
        }
    }
}
