//! Chooses how many TCP connections a transfer may have to each peer. Has no clock and does no I/O.
//!
//! More connections help where the network caps each flow. On a saturated link they only delay each block. So every
//! change is a trial, judged by the throughput of the whole transfer: bandwidth taken from another peer is no gain.
//! The first trial widens only one peer, the *lead*, which is the seed if that has requests queued. The others get
//! connections once a trial has shown that they help.

/// A sample lasts at least this long, and until each connection could deliver a block, and one more.
const MIN_SAMPLE_US: u64 = 90_000;
const MAX_SAMPLE_US: u64 = 3_000_000;
/// Throughput, relative to that before the trial, at which more connections are kept. A trial that can add little needs
/// only half of what it can add.
const KEEP_MORE: f64 = 1.4;
const KEEP_FEWER: f64 = 0.95;
/// Connections kept for each that a trial showed to be in use. Flows share paths, and pause between blocks.
const HEADROOM: f64 = 1.4;
/// A trial quadruples the connections, or doubles them if that would exceed this many over all peers.
const MAX_QUADRUPLED: usize = 96;
/// The pause after a series of trials quadruples between these bounds, and lasts at least so many samples.
const MIN_PAUSE_US: u64 = 2_000_000;
const MAX_PAUSE_US: u64 = 60_000_000;
const MIN_PAUSE_SAMPLES: u64 = 16;
/// No trial starts this close to the end of a transfer.
const MIN_REMAINING_US: f64 = 1_000_000.0;
const MIN_REMAINING_BLOCKS: u32 = 128;
/// With this many peers, a first trial also needs a sign that flows are capped: see [`Tuner::arrived`].
const MANY_PEERS: usize = 8;

/// The state of a transfer at one tick.
#[derive(Clone, Copy, Debug)]
pub(super) struct Observed {
    pub(super) now_us: u64,
    /// Received so far from all peers, and from the lead, in blocks. Partial blocks count.
    pub(super) total: f64,
    pub(super) lead: f64,
    pub(super) missing_blocks: u32,
    pub(super) peers: usize,
    /// Open connections over all peers.
    pub(super) connections: usize,
    /// Upper bound on connections per peer.
    pub(super) max: usize,
    /// Requests are queued at the lead. Otherwise the network is not the bottleneck.
    pub(super) backlog: bool,
    /// Connections are still being opened or drained.
    pub(super) settling: bool,
}

/// Throughput in blocks per microsecond, at one width.
#[derive(Clone, Copy, Debug)]
struct Sample {
    width: usize,
    total: f64,
    lead: f64,
    took_us: u64,
}

#[derive(Debug, Default)]
pub(super) struct Tuner {
    /// Connections to the lead, less one.
    extra: usize,
    /// The start of the current sample.
    start: Option<Observed>,
    /// The rates at which single blocks arrived during it.
    block_rates: Vec<f64>,
    /// The sample before the current trial.
    baseline: Option<Sample>,
    try_fewer: bool,
    pause_us: u64,
    next_trial_us: u64,
}

impl Tuner {
    /// Connections to the lead.
    pub(super) fn width(&self) -> usize {
        self.extra + 1
    }

    /// The most connections to any other peer.
    pub(super) fn width_of_others(&self) -> usize {
        match self.baseline {
            Some(Sample { width: 1, .. }) => 1,
            _ => self.width(),
        }
    }

    /// Discards the measurements, because another peer has become the lead.
    pub(super) fn restart(&mut self) {
        self.start = None;
        if let Some(before) = self.baseline.take() {
            self.extra = before.width - 1;
        }
    }

    /// A whole block took this long from its first byte to its last. Under a cap, all take about equally long. If many
    /// are much faster than the lead's connection, that is slow because it shares a link.
    pub(super) fn arrived(&mut self, took_us: u64) {
        if self.start.is_some() && self.extra == 0 {
            self.block_rates.push(1.0 / took_us.max(1) as f64);
        }
    }

    pub(super) fn observe(&mut self, seen: Observed) {
        if self.width() > seen.max {
            (self.extra, self.baseline) = (seen.max - 1, None);
        }
        if seen.settling || (!seen.backlog && self.extra == 0 && self.baseline.is_none()) {
            self.start = None;
            return;
        }
        let Some(start) = self.start else {
            self.block_rates.clear();
            self.start = Some(seen);
            return;
        };
        let (took_us, blocks) = (seen.now_us - start.now_us, seen.total - start.total);
        let is_enough = blocks >= (seen.connections + 1) as f64;
        if took_us >= if is_enough { MIN_SAMPLE_US } else { MAX_SAMPLE_US } {
            let sample = Sample {
                width: self.width(),
                total: blocks / took_us as f64,
                lead: (seen.lead - start.lead) / took_us as f64,
                took_us,
            };
            let next = self.decide(sample, seen).clamp(1, seen.max);
            if next != sample.width {
                tracing::debug!(?sample, seen.connections, next, "connections per peer changed");
            }
            (self.extra, self.start) = (next - 1, None);
        }
    }

    fn decide(&mut self, now: Sample, seen: Observed) -> usize {
        if now.total <= 0.0 {
            self.baseline = None;
            return 1;
        }
        if let Some(settled) = self
            .baseline
            .take()
            .and_then(|before| conclude(before, now, seen))
        {
            self.try_fewer = !self.try_fewer;
            self.pause_us = (self.pause_us * 4)
                .max(MIN_PAUSE_SAMPLES * now.took_us)
                .clamp(MIN_PAUSE_US, MAX_PAUSE_US);
            self.next_trial_us = seen.now_us + self.pause_us;
            return settled;
        }
        let ends_soon = seen.missing_blocks < MIN_REMAINING_BLOCKS.max((now.total * MIN_REMAINING_US) as u32);
        let faster = self
            .block_rates
            .iter()
            .filter(|rate| **rate > 2.0 * now.lead)
            .count();
        let is_shared = seen.peers >= MANY_PEERS && 4 * faster > self.block_rates.len();
        if seen.now_us < self.next_trial_us || ends_soon || is_shared {
            return now.width;
        }
        self.try_fewer = now.width > 1 && (self.try_fewer || now.width == seen.max || !seen.backlog);
        let next = match now.width {
            width if self.try_fewer => width.div_ceil(2),
            // Enough to add half to the throughput of equal peers.
            1 => (1 + seen.peers / 2).max(4),
            width if 4 * width * seen.peers <= MAX_QUADRUPLED => 4 * width,
            width => 2 * width,
        };
        self.baseline = (next.min(seen.max) != now.width).then_some(now);
        next
    }
}

/// The width to stay at after a trial. `None`: the trial succeeded, and the next may go further.
fn conclude(before: Sample, now: Sample, seen: Observed) -> Option<usize> {
    let (gain, growth) = (now.total / before.total, now.width as f64 / before.width as f64);
    if now.width < before.width {
        return match gain < KEEP_FEWER {
            true => Some(before.width),
            false => (now.width == 1).then_some(1),
        };
    }
    if before.width == 1 {
        let can_add = (growth - 1.0) * before.lead / before.total;
        if gain < KEEP_MORE.min(1.0 + can_add / 2.0) || now.lead < KEEP_MORE * before.lead {
            return Some(1);
        }
    }
    // In the first trial, only the lead's throughput can follow its connections.
    let gain = if before.width == 1 {
        now.lead / before.lead
    } else {
        gain
    };
    let needed = (before.width as f64 * gain * HEADROOM).ceil() as usize;
    match gain * KEEP_FEWER > 1.0 {
        false => Some(before.width),
        true => (needed < now.width || now.width == seen.max).then_some(needed.min(now.width)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs five minutes in ticks of 50 ms, and returns the connections over all peers at each. One flow carries 2.4
    /// blocks a second. `link` says how many flows fill the link at a tick.
    fn simulate(peers: usize, backlog: bool, link: impl Fn(u64) -> usize) -> Vec<usize> {
        let (mut tuner, mut total, mut lead) = (Tuner::default(), 0.0, 0.0);
        let step = |tick| {
            let connections = tuner.width() + (peers - 1) * tuner.width_of_others();
            let per_flow = 0.12 * (link(tick) as f64 / connections as f64).min(1.0);
            total += per_flow * connections as f64;
            lead += per_flow * tuner.width() as f64;
            // Flows that share a link run in bursts.
            tuner.arrived((50_000.0 / 0.12) as u64);
            tuner.observe(Observed {
                now_us: tick * 50_000,
                total,
                lead,
                missing_blocks: 1 << 20,
                peers,
                connections,
                max: 256,
                backlog,
                settling: false,
            });
            connections
        };
        (0..6000).map(step).collect()
    }

    #[test]
    fn fills_a_link_whose_flows_are_capped_without_far_more_connections() {
        for (peers, link) in [(1, 8), (1, 40), (1, 160), (3, 40), (8, 40), (24, 80)] {
            let counts = simulate(peers, true, |_| link);
            let within = counts[100..]
                .iter()
                .filter(|&&count| (link..=2 * link).contains(&count));
            assert!(
                within.count() > 5500,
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
            assert!(counts.iter().filter(|&&count| count > peers).count() < 400);
        }
        assert!(simulate(8, true, |_| 1).iter().all(|&count| count == 8));
        assert!(simulate(1, false, |_| 8).iter().all(|&count| count == 1));
    }

    #[test]
    fn releases_connections_when_the_cap_is_lifted_or_the_transfer_stalls() {
        for later in [1, 0] {
            let counts = simulate(1, true, |tick| if tick < 100 { 8 } else { later });
            assert!(
                counts[3000..].iter().filter(|&&count| count > 1).count() < 150,
                "{later}"
            );
        }
    }
}
