//! Chooses each peer's *width*: how many TCP connections may carry its blocks. It has no clock and does no I/O.
//!
//! More connections help where the network caps each flow. On a saturated link they only delay each block.
//!
//! 1. A trial widens one peer, the *lead*, which is the seed if that has requests queued. It succeeds if the whole
//!    transfer gets faster, since bandwidth taken from other flows is no gain. One of many peers adds too little for
//!    that. So the trial also succeeds if blocks arrived at one steady rate before it, and each connection keeps that
//!    rate. Either way, it has found a cap and its rate. A node that is late to its trial finds the seed saturated by
//!    the others' connections. So if its peers have already widened, the trial widens all of them.
//! 2. From then on, each peer's width follows its throughput. It grows while the connections run at the cap, and
//!    shrinks when they run far below it.

use std::collections::VecDeque;

/// A sample lasts at least this long, and until each connection has delivered about a block.
const MIN_SAMPLE_US: u64 = 90_000;
const MAX_SAMPLE_US: u64 = 3_000_000;
/// Throughput, relative to that before a trial, at which it succeeds.
const MIN_GAIN: f64 = 1.4;
/// Connections that reach this share of the cap on average are limited by it.
const AT_CAP: f64 = 0.85;
/// Up to this multiple of one capped flow per peer, slow connections are closed again.
const SINGLE_SUFFICES: f64 = 1.25;
/// Connections for each that the throughput needs. Flows share paths, and pause between blocks.
const HEADROOM: f64 = 1.4;
/// The most connections, over all peers, that are opened before throughput shows a need for them.
const MAX_UNMEASURED: usize = 96;
/// The pause after a failed trial quadruples between these bounds.
const MIN_PAUSE_US: u64 = 2_000_000;
const MAX_PAUSE_US: u64 = 60_000_000;
/// A cap may be lifted, so it is measured again after the time of this many samples.
const CAP_SAMPLES: u64 = 500;
/// No trial starts this close to the end of a transfer.
const MIN_REMAINING_US: f64 = 1_000_000.0;
const MIN_REMAINING_BLOCKS: u32 = 128;
/// With this many peers, blocks at unsteady rates count as a failed trial, until the pause is at its longest.
const MANY_PEERS: usize = 8;
/// Additional connections per peer, opened to this node, which show that the peers have found a cap.
const WIDENED_LANES: usize = 3;
/// Blocks whose rates are compared.
const TIMED_BLOCKS: std::ops::Range<usize> = 4..32;

/// One peer and its transfer at one tick. Amounts are in blocks, and partial ones count.
#[derive(Clone, Copy, Debug)]
pub(super) struct Observed {
    pub(super) now_us: u64,
    pub(super) is_lead: bool,
    /// Received so far from this peer, and from all.
    pub(super) received: f64,
    pub(super) total: f64,
    pub(super) missing_blocks: u32,
    pub(super) peers: usize,
    /// Additional connections that other nodes have open to this one.
    pub(super) served_lanes: usize,
    /// Connections that have requests.
    pub(super) busy: usize,
    /// Upper bound on the width.
    pub(super) max: usize,
    /// Requests are queued at the peer. Otherwise the network is not the bottleneck.
    pub(super) backlog: bool,
    /// Many of its connections are still being opened.
    pub(super) settling: bool,
}

impl Observed {
    /// This peer's share of [`MAX_UNMEASURED`].
    fn max_unmeasured(&self) -> usize {
        MAX_UNMEASURED / self.peers.max(1)
    }
}

/// Rates in blocks per microsecond: of all peers, of this one, and of one of its connections.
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
        /// The least for every peer. One that had fewer connections than others would lose its share of busy links.
        width: usize,
        until_us: u64,
    },
}

/// What the tuner keeps for each peer.
#[derive(Debug, Default)]
pub(super) struct Meter {
    /// The start of the current sample.
    start: Option<Observed>,
    /// Set only under a cap.
    width: Option<usize>,
}

impl Meter {
    /// The peer's width under a cap that gives every peer at least `least`.
    fn capped_width(&self, least: usize) -> usize {
        self.width.unwrap_or(least).max(least)
    }

    /// Returns a sample whenever one is complete. One that is not `is_valid` throughout is discarded.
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

/// The state of one transfer.
#[derive(Debug, Default)]
pub(super) struct Tuner {
    phase: Phase,
    /// The rates at which the latest blocks arrived.
    block_rates: VecDeque<f64>,
    pause_us: u64,
    next_trial_us: u64,
}

impl Tuner {
    pub(super) fn is_in_trial(&self) -> bool {
        matches!(self.phase, Phase::Trial { .. })
    }

    /// Ends a trial whose lead has left.
    pub(super) fn abort_trial(&mut self) {
        if self.is_in_trial() {
            self.phase = Phase::Single;
        }
    }

    /// A whole block took this long from its first byte to its last.
    pub(super) fn arrived(&mut self, took_us: u64) {
        self.block_rates.truncate(TIMED_BLOCKS.end - 1);
        self.block_rates.push_front(1.0 / took_us.max(1) as f64);
    }

    /// Returns the peer's width.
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
            // A few blocks may have one rate by chance.
            _ if needs_sign && self.block_rates.len() < MANY_PEERS => Phase::Single,
            Some(false) if needs_sign => self.pause(seen),
            was_steady => Phase::Trial {
                before: now,
                was_steady: was_steady == Some(true),
                // Enough that flows which share a link slow down by a third.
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

/// Whether blocks arrive as under a cap: most at one rate, and none much faster. On a shared link their rates scatter.
/// `None` if there are too few to tell.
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

/// A peer's next width under a known cap.
fn follow(cap: f64, width: usize, now: Sample, seen: Observed) -> usize {
    // New connections start with a burst, which says nothing about the link.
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

    /// Runs 1,000 s in ticks of 50 ms, and returns the connections over all peers at each. One flow carries 2.4
    /// blocks a second. `link` says how many flows fill the link at a tick.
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
    fn fills_a_link_whose_flows_are_capped_without_far_more_connections() {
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
    fn trial_widens_every_peer_once_they_have_widened() {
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
    fn measured_rates_tell_a_cap_from_a_shared_link() {
        assert_eq!(is_steady(vec![1.33, 1.3, 1.0, 1.35, 0.6, 1.31, 1.33]), Some(true));
        assert_eq!(is_steady(vec![1.5, 0.7, 1.0, 1.5, 1.0, 1.3]), Some(false));
        assert_eq!(is_steady(vec![1.1, 1.0, 1.0, 1.05, 4.5]), Some(false));
        assert_eq!(is_steady(vec![1.0; 3]), None);
    }

    #[test]
    fn releases_connections_when_one_fills_the_link_or_the_transfer_stalls() {
        for later in [1, 0] {
            let counts = simulate(1, true, |tick| if tick < 100 { 8 } else { later });
            assert!(
                counts[12_000..].iter().filter(|&&count| count > 1).count() < 400,
                "{later}"
            );
        }
    }
}
