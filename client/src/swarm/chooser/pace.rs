//! Sizes the window of outstanding requests to one peer from the path's bandwidth-delay product. Pure; the caller
//! supplies the clock.
//!
//! Guaranteed: the window stays between [`WINDOW_MIN`] and the configured maximum. A latency sample expires after two
//! periods of [`PROBE_US`], and the window never grows because of queueing that this node causes.

/// Initial window, in requests.
const WINDOW_START: u32 = 4;
/// Minimum window: one block being sent while the next one waits.
pub(super) const WINDOW_MIN: u32 = 2;
/// A window covers at least two full blocks of the smallest size, however short the model's files are.
const WINDOW_MIN_BYTES: f64 = (512 << 10) as f64;
/// Period of latency measurement. After each, the window shrinks for one round trip to measure the unloaded latency.
const PROBE_US: u64 = 10_000_000;
/// A rate sample covers this many blocks or `MEASURE_US`, and at least `MEASURE_MIN_US` to smooth out bursts.
const MEASURE_BLOCKS: f64 = 4.0;
const MEASURE_MIN_US: u64 = 5_000;
const MEASURE_US: u64 = 100_000;
/// The latency, in microseconds, that is added for task scheduling at both ends. Without it, the window of a
/// low-latency path would drain whenever a task waits for a core.
const HOPS_US: f64 = 5_000.0;
/// Weight of the newest sample in the smoothed latency.
const SMOOTHING: f64 = 0.2;

/// Measurements of one request that returned a block.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    /// Length of the block.
    pub(super) bytes: u64,
    /// When the request was sent.
    pub(super) asked_at_us: u64,
    /// The number of requests outstanding at the peer before this one was sent. `outstanding` is the number after its
    /// response.
    pub(super) depth: usize,
    pub(super) outstanding: usize,
}

/// The rate, latency and window estimates for one peer.
#[derive(Debug)]
pub(super) struct Pace {
    block_size: f64,
    window: u32,
    window_max: u32,
    /// Parallel connections to the peer; each needs [`WINDOW_MIN`] requests to stay busy.
    pub(super) connections: u32,
    /// Whether the transfer is nearly finished. Parallel connections then get one request each, because a block queued
    /// behind another would keep the whole transfer waiting while other connections are idle.
    pub(super) is_ending: bool,
    /// An upper bound on the latency used to size the window, set while other fetches share the connection. Without it,
    /// each fetch would mistake the others' queues for path latency, and lengthen its own queue in response.
    pub(super) shared_latency_us: Option<f64>,
    /// The estimated delivery rate, in bytes per microsecond.
    rate: f64,
    /// Minimum time from request to block, in the current and the previous period (see [`PROBE_US`]).
    min_latency_us: [f64; 2],
    span_from_us: u64,
    /// Smoothed time from request to block, including queueing; 0 until a block arrives.
    usual_latency_us: f64,
    /// Whether the unloaded latency is being measured. The window stays at its minimum until a request completes that
    /// did not queue behind other requests of this node.
    probing: bool,
    measured_bytes: u64,
    measured_from_us: u64,
    /// The time of the delivery that left no requests outstanding, while the peer is idle.
    idle_since_us: Option<u64>,
}

impl Pace {
    pub(super) fn new(block_size: u64, window_max: u32) -> Self {
        Self {
            block_size: block_size as f64,
            window: WINDOW_START.min(window_max),
            window_max,
            connections: 1,
            is_ending: false,
            shared_latency_us: None,
            rate: 0.0,
            min_latency_us: [f64::INFINITY; 2],
            span_from_us: 0,
            usual_latency_us: 0.0,
            probing: false,
            measured_bytes: 0,
            measured_from_us: 0,
            idle_since_us: None,
        }
    }

    /// Maximum outstanding requests.
    pub(super) fn window(&self) -> u32 {
        if self.is_ending && self.connections > 1 {
            return self.connections.min(self.window_max);
        }
        self.window
            .max(self.connections * WINDOW_MIN)
            .max(if self.probing {
                0
            } else {
                (WINDOW_MIN_BYTES / self.block_size) as u32
            })
            .min(self.window_max)
    }

    /// The delivery rate in bytes per microsecond, or `None` before the first sample.
    pub(super) fn rate(&self) -> Option<f64> {
        (self.rate > 0.0).then_some(self.rate)
    }

    /// Time from request to block without self-induced queueing, once a block has arrived.
    pub(super) fn base_latency_us(&self) -> Option<f64> {
        let base = self.min_latency_us[0].min(self.min_latency_us[1]);
        base.is_finite().then_some(base)
    }

    /// Smoothed time from request to block, including queueing, once a block has arrived.
    pub(super) fn usual_latency_us(&self) -> Option<f64> {
        (self.usual_latency_us > 0.0).then_some(self.usual_latency_us)
    }

    /// Called on a request to an idle peer, to exclude the idle time from the rate sample.
    pub(super) fn resume(&mut self, now_us: u64) {
        match self.idle_since_us.take() {
            Some(since_us) => self.measured_from_us += now_us - since_us,
            None => (self.measured_bytes, self.measured_from_us) = (0, now_us),
        }
    }

    /// Backs off after the peer declined a request as busy.
    pub(super) fn halve(&mut self) {
        self.window = (self.window / 2).max(WINDOW_MIN);
    }

    /// Restarts from the minimum window after the peer stalled.
    pub(super) fn reset(&mut self) {
        self.window = WINDOW_MIN;
    }

    /// Updates the estimates and the window after a block arrived.
    pub(super) fn record(&mut self, sample: Sample, now_us: u64) {
        let latency = (now_us - sample.asked_at_us).max(1) as f64;
        self.usual_latency_us = match self.usual_latency_us() {
            Some(usual) => usual + SMOOTHING * (latency - usual),
            None => latency,
        };
        if now_us > self.span_from_us + PROBE_US {
            // Expire old samples and probe. Latency measured behind this node's own queue would let the window, and
            // with it the queue, grow without bound.
            self.probing = self.span_from_us > 0;
            self.min_latency_us = [f64::INFINITY, self.min_latency_us[0]];
            self.span_from_us = now_us;
        }
        self.min_latency_us[0] = self.min_latency_us[0].min(latency);
        self.probing &= sample.depth > 1;
        self.measured_bytes += sample.bytes;
        let span = now_us - self.measured_from_us;
        let enough = self.measured_bytes as f64 >= MEASURE_BLOCKS * self.block_size || span > MEASURE_US;
        // Parallel connections finish their blocks together, which looks like a far higher rate over a shorter span.
        let covers_a_block = self.connections == 1 || span as f64 >= self.base_latency_us().unwrap_or(0.0);
        if span >= MEASURE_MIN_US && enough && covers_a_block {
            let now_rate = self.measured_bytes as f64 / span as f64;
            // The estimate rises immediately. It falls slowly, and only if enough requests were outstanding to show the
            // path's capacity.
            let busy = sample.outstanding as u32 + 1 >= self.window / 2;
            if now_rate > self.rate {
                self.rate = now_rate;
            } else if busy {
                self.rate += 0.3 * (now_rate - self.rate);
            }
            (self.measured_bytes, self.measured_from_us) = (0, now_us);
        }
        self.idle_since_us = (sample.outstanding == 0).then_some(now_us);
        if self.probing {
            self.window = WINDOW_MIN;
        } else if self.rate > 0.0
            && let Some(base) = self.base_latency_us()
        {
            let base = self.shared_latency_us.map_or(base, |shared| shared.min(base));
            let wanted = ((2.0 * base + HOPS_US) * self.rate / self.block_size).ceil() as u32 + 1;
            self.window = wanted.clamp(WINDOW_MIN, self.window_max);
        }
    }
}
