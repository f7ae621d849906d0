//! Adapts the number and length of the concurrent requests of one download or listing.
//!
//! Object stores cap the rate of each connection, so more connections help. On a saturated link they only delay each
//! block, and with it the peers. So the limit is raised as a trial, and the new limit is kept only if throughput rises
//! too.

use super::{
    failure::RequestError,
    limits::{MIN_PART_BYTES, OWN_CONNECTIONS, SHARED_CONNECTIONS},
};
use parking_lot::Mutex;
use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

const INITIAL: usize = OWN_CONNECTIONS + SHARED_CONNECTIONS;
/// A throughput sample lasts until each connection could deliver [`SAMPLE_BYTES`], within these bounds.
const SAMPLE_TIME: std::ops::Range<Duration> = Duration::from_millis(250)..Duration::from_secs(2);
const SAMPLE_BYTES: u64 = 1 << 20;
/// The maximum number of samples between two trials.
const MAX_HOLD: u32 = 64;
/// The number of samples without a trial after the download has yielded to a higher-ranked transfer.
const YIELD_HOLD: u32 = 2;
/// Throttled responses within this time count as one signal.
const THROTTLE_INTERVAL: Duration = Duration::from_millis(500);
/// The number of recent requests whose median rate counts as the usual rate.
const RATE_SAMPLES: usize = 9;
/// The target duration of a request, which is how long a higher-ranked transfer may have to wait for it. A request also
/// lasts at least `REQUEST_LATENCIES` times the source's latency, during which the connection is idle.
const REQUEST_TIME: Duration = Duration::from_secs(2);
const REQUEST_LATENCIES: u32 = 20;

/// The node's limit on concurrent source requests. Each further concurrent download or listing may add one of its own.
#[derive(Clone, Debug)]
pub(super) struct ConnectionSlots {
    pub(super) max: usize,
    /// The number of files that one download writes concurrently. See [`Connections::line`].
    streams: usize,
    /// The slots for requests that use the shared buffers.
    shared: Arc<Semaphore>,
    /// The slots for requests that have a buffer of their own.
    extra: Arc<Semaphore>,
}

impl ConnectionSlots {
    pub(super) fn new(max: usize, streams: usize) -> Self {
        Self {
            max,
            streams,
            shared: Arc::new(Semaphore::new(max.min(INITIAL) - OWN_CONNECTIONS)),
            extra: Arc::new(Semaphore::new(max.saturating_sub(INITIAL))),
        }
    }
}

/// Chooses the connection limit from throughput samples. The caller passes in the time.
#[derive(Debug)]
struct Controller {
    limit: usize,
    max: usize,
    /// Start of the current sample.
    since: Instant,
    bytes: u64,
    /// Whether the limit was reached during the sample. If not, the sample cannot show whether the limit is right.
    saturated: bool,
    /// The limit and throughput before the current trial.
    baseline: Option<(usize, f64)>,
    /// The number of samples until the next trial, and the value that it gets after the next failed trial.
    hold: u32,
    next_hold: u32,
    throttled_at: Option<Instant>,
    /// Bytes per second in the last sample.
    throughput: f64,
    /// The shortest wait for a response.
    latency: Option<Duration>,
}

impl Controller {
    fn new(max: usize, now: Instant) -> Self {
        Self {
            limit: INITIAL.min(max),
            max,
            since: now,
            bytes: 0,
            saturated: false,
            baseline: None,
            hold: 0,
            next_hold: 0,
            throttled_at: None,
            throughput: 0.0,
            latency: None,
        }
    }

    fn received(&mut self, bytes: u64, active: usize, now: Instant) {
        self.bytes += bytes;
        self.saturated |= active >= self.limit;
        let elapsed = now - self.since;
        let enough = self.bytes >= self.limit as u64 * SAMPLE_BYTES;
        let length = if enough {
            SAMPLE_TIME.start
        } else {
            SAMPLE_TIME.end
        };
        if elapsed < length {
            return;
        }
        self.throughput = self.bytes as f64 / elapsed.as_secs_f64();
        if self.saturated || self.baseline.is_some() {
            self.sampled(self.throughput);
        }
        (self.since, self.bytes, self.saturated) = (now, 0, false);
    }

    fn sampled(&mut self, rate: f64) {
        // 1 if throughput grew in proportion to the connections, 0 if it did not grow.
        let scaling = |limit: usize, before: f64| (rate / before).log(self.limit as f64 / limit as f64);
        let factor = match self.baseline.take() {
            Some((limit, before)) if scaling(limit, before) < 0.3 => return self.retreat(limit),
            Some((limit, before)) if scaling(limit, before) > 0.7 => 4,
            None if self.hold > 0 => {
                self.hold -= 1;
                return;
            }
            _ => 2,
        };
        if self.saturated && self.limit < self.max {
            self.baseline = Some((self.limit, rate));
            self.limit = (self.limit * factor).min(self.max);
        }
    }

    fn yielded(&mut self) {
        if let Some((limit, _)) = self.baseline.take() {
            self.limit = limit;
        }
        self.hold = self.hold.max(YIELD_HOLD);
    }

    fn responded(&mut self, latency: Duration) {
        self.latency = Some(self.latency.unwrap_or(latency).min(latency));
    }

    fn request_bytes(&self, active: usize) -> u64 {
        let time = REQUEST_TIME.max(self.latency.unwrap_or_default() * REQUEST_LATENCIES);
        let bytes = self.throughput * time.as_secs_f64() / active.max(1) as f64;
        (bytes as u64).max(MIN_PART_BYTES)
    }

    fn retreat(&mut self, limit: usize) {
        (self.limit, self.baseline, self.hold) = (limit, None, self.next_hold);
        self.next_hold = (self.next_hold * 4).clamp(2, MAX_HOLD);
    }

    fn was_just_reduced(&self, now: Instant) -> bool {
        self.throttled_at.is_some_and(|at| now - at < THROTTLE_INTERVAL)
    }

    fn widen(&mut self, now: Instant) {
        if !self.was_just_reduced(now) {
            self.limit = self.max.min(self.limit + 1);
        }
    }

    fn reduce(&mut self, floor: usize, now: Instant) {
        if self.limit > floor && !self.was_just_reduced(now) {
            self.retreat((self.limit / 2).max(floor));
            (self.throttled_at, self.since, self.bytes) = (Some(now), now, 0);
        }
    }
}

/// The requests of one download or listing.
#[derive(Debug)]
pub(super) struct Connections {
    node: ConnectionSlots,
    own: Arc<Semaphore>,
    /// Admits waiters in order, so that files arrive front to back.
    queue: tokio::sync::Mutex<()>,
    /// The per-file request queues. See [`Self::line`].
    lines: Vec<Line>,
    next_line: AtomicUsize,
    /// Chooses the connection limit. A leaf lock.
    controller: Mutex<Controller>,
    /// Slots in use. Also signals a change of the limit.
    active: watch::Sender<usize>,
    /// The rates of recent requests in bytes per second, oldest first. A leaf lock.
    rates: Mutex<VecDeque<f64>>,
}

/// A queue for the requests of one or more files. A request holds this lock while it waits for a slot.
pub(super) type Line = tokio::sync::Mutex<()>;

/// The right to have one request in progress.
pub(super) struct ConnectionSlot {
    permit: Arc<OwnedSemaphorePermit>,
    is_extra: bool,
    active: watch::Sender<usize>,
}

impl ConnectionSlot {
    /// Runs a request, and also returns whether another one was in progress at any moment of it.
    pub(super) async fn detect_overlap<T>(&self, request: impl Future<Output = T>) -> (T, bool) {
        let mut active = self.active.subscribe();
        let had_others = *active.borrow_and_update() > 1;
        let result = request.await;
        (result, had_others || active.has_changed().unwrap_or(false))
    }

    /// Returns the permit for a dedicated buffer, if this slot has one. Slots beyond the initial ones have one buffer
    /// each and take none from the shared pool, so that they cannot starve other downloads. The buffer keeps the permit
    /// until it is written.
    pub(super) fn buffer_permit(&self) -> Option<Arc<OwnedSemaphorePermit>> {
        self.is_extra.then(|| self.permit.clone())
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        self.active.send_modify(|active| *active -= 1);
    }
}

impl Connections {
    pub(super) fn new(node: &ConnectionSlots) -> Self {
        let mut controller = Controller::new(node.max, Instant::now());
        controller.limit = node.streams.clamp(controller.limit, node.max);
        Self {
            lines: Vec::from_iter((0..node.streams).map(|_| Line::default())),
            next_line: AtomicUsize::new(0),
            node: node.clone(),
            own: Arc::new(Semaphore::new(OWN_CONNECTIONS)),
            queue: tokio::sync::Mutex::default(),
            controller: Mutex::new(controller),
            active: watch::Sender::new(0),
            rates: Mutex::default(),
        }
    }

    /// Starts at the node's maximum limit. This suits requests that are bound by latency instead of bandwidth.
    pub(super) fn at_maximum(mut self) -> Self {
        self.controller.get_mut().limit = self.node.max;
        self
    }

    /// Records the rate of a request, and returns the usual rate of the earlier ones.
    pub(super) fn compare_rate(&self, bytes_per_second: f64) -> f64 {
        let mut rates = self.rates.lock();
        let mut sorted = Vec::from(rates.clone());
        sorted.sort_by(f64::total_cmp);
        if rates.len() == RATE_SAMPLES {
            rates.pop_front();
        }
        rates.push_back(bytes_per_second);
        sorted.get(sorted.len() / 2).copied().unwrap_or_default()
    }

    /// Assigns the next file to a request queue, round-robin. Only the first request of each queue waits for a slot, so
    /// the queues get slots in rotation.
    ///
    /// Buffered writes to one file use one core. With a single queue, one shard would get all connections until it is
    /// done.
    pub(super) fn line(&self) -> &Line {
        &self.lines[self.next_line.fetch_add(1, Ordering::Relaxed) % self.lines.len()]
    }

    pub(super) async fn take(&self) -> ConnectionSlot {
        let _first = self.queue.lock().await;
        drop(
            self.active
                .subscribe()
                .wait_for(|&active| active < self.limit())
                .await,
        );
        let permit = tokio::select! {
            biased;
            own = self.own.clone().acquire_owned() => own,
            shared = self.node.shared.clone().acquire_owned() => shared,
            extra = self.node.extra.clone().acquire_owned() => extra,
        };
        self.active.send_modify(|active| *active += 1);
        let permit = permit.expect("never closed");
        ConnectionSlot {
            is_extra: Arc::ptr_eq(permit.semaphore(), &self.node.extra),
            permit: Arc::new(permit),
            active: self.active.clone(),
        }
    }

    pub(super) fn limit(&self) -> usize {
        self.controller.lock().limit
    }

    /// Whether the source has refused requests, and more slots are in use than the limit now allows.
    pub(super) fn is_overloaded(&self) -> bool {
        let active = *self.active.borrow();
        let controller = self.controller.lock();
        controller.throttled_at.is_some() && active > controller.limit
    }

    /// Notes that the download has yielded to a higher-ranked transfer. This ends any trial, because more connections
    /// would only take bandwidth from that transfer.
    pub(super) fn yielded(&self) {
        self.controller.lock().yielded();
    }

    /// Records how long a request waited for its response to begin.
    pub(super) fn responded(&self, latency: Duration) {
        self.controller.lock().responded(latency);
    }

    /// The maximum number of bytes that the next request should ask for.
    pub(super) fn request_bytes(&self) -> u64 {
        let active = *self.active.borrow();
        self.controller.lock().request_bytes(active)
    }

    /// Counts payload bytes.
    pub(super) fn received(&self, bytes: u64) {
        let active = *self.active.borrow();
        let mut controller = self.controller.lock();
        let before = controller.limit;
        controller.received(bytes, active, Instant::now());
        let limit = controller.limit;
        drop(controller);
        if limit != before {
            tracing::debug!(before, limit, "source connection limit changed");
            self.active.send_modify(|_| ());
        }
    }

    /// Raises the limit by one, after a latency-bound request has succeeded.
    pub(super) fn widen(&self) {
        self.controller.lock().widen(Instant::now());
    }

    /// Halves the limit after a failed request: down to one if the source is throttling, else to the initial limit.
    pub(super) fn failed(&self, error: &RequestError) {
        if let RequestError::Transient { .. } = error {
            let floor = if error.is_throttling() { 1 } else { INITIAL };
            self.controller.lock().reduce(floor, Instant::now());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the limit after every 10 ms of virtual time. Each connection delivers 2 MiB/s, and `useful` connections
    /// saturate the link.
    fn simulate(controller: &mut Controller, useful: usize, seconds: u32) -> Vec<usize> {
        let start = controller.since;
        let step = |tick| {
            let bytes = controller.limit.min(useful) as u64 * (2 << 20) / 100;
            controller.received(bytes, controller.limit, start + Duration::from_millis(10) * tick);
            controller.limit
        };
        (1..=seconds * 100).map(step).collect()
    }

    #[tokio::test]
    async fn connection_slots_rotate_among_files_when_several_streams_are_allowed() {
        for (streams, expected) in [(1, [0; 6]), (3, [0, 1, 2, 0, 1, 2])] {
            let connections = Connections::new(&ConnectionSlots::new(INITIAL, streams));
            let busy = futures_util::future::join_all((0..INITIAL).map(|_| connections.take())).await;
            let (connections, order) = (&connections, &Mutex::new(Vec::new()));
            let requests = (0..3).flat_map(|file| {
                let line = connections.line();
                (0..INITIAL).map(move |_| async move {
                    let _first = line.lock().await;
                    let _slot = connections.take().await;
                    order.lock().push(file);
                })
            });
            tokio::join!(biased; futures_util::future::join_all(requests), async { drop(busy) });
            assert_eq!(order.lock()[..INITIAL], expected);
        }
    }

    #[test]
    fn yielding_to_a_higher_priority_transfer_delays_raising_the_connection_limit() {
        let start = Instant::now();
        let mut controller = Controller::new(128, start);
        let limits = [1, 2, 3, 4].map(|second| {
            controller.received(second << 30, 128, start + Duration::from_secs(second));
            if second == 1 {
                controller.yielded();
            }
            controller.limit
        });
        assert_eq!(limits, [INITIAL, INITIAL, INITIAL, 2 * INITIAL]);
    }

    #[tokio::test]
    async fn connections_above_the_limit_count_as_overload_only_after_the_source_throttles() {
        let connections = Connections::new(&ConnectionSlots::new(INITIAL, 1));
        let (_first, second) = (connections.take().await, connections.take().await);
        connections.controller.lock().retreat(1);
        assert!(!connections.is_overloaded());
        connections.widen();
        connections.controller.lock().reduce(1, Instant::now());
        assert!(connections.is_overloaded());
        drop(second);
        assert!(!connections.is_overloaded());
    }

    #[test]
    fn request_size_targets_two_seconds_or_twenty_times_the_latency() {
        let start = Instant::now();
        let mut controller = Controller::new(4, start);
        assert_eq!(controller.request_bytes(1), MIN_PART_BYTES);
        controller.received(16 << 20, 4, start + Duration::from_secs(1));
        controller.responded(Duration::from_millis(500));
        assert_eq!(controller.request_bytes(4), 40 << 20);
        controller.responded(Duration::from_millis(10));
        controller.responded(Duration::from_secs(3));
        assert_eq!(
            [1, 4, 8].map(|active| controller.request_bytes(active) >> 20),
            [32, 8, 4]
        );
    }

    #[test]
    fn connection_limit_grows_to_the_maximum_while_throughput_rises() {
        for max in [1, 20, 128] {
            let limits = simulate(&mut Controller::new(max, Instant::now()), 1000, 20);
            assert!(limits[200..].iter().all(|&limit| limit == max), "{max}");
        }
    }

    #[test]
    fn limit_stays_low_on_a_saturated_link() {
        let limits = simulate(&mut Controller::new(128, Instant::now()), 4, 300);
        assert_eq!(limits.iter().max(), Some(&(2 * INITIAL)));
        assert!(limits.iter().filter(|&&limit| limit > INITIAL).count() < limits.len() / 10);
    }

    #[test]
    fn successes_raise_the_limit_only_after_the_throttling_has_passed() {
        let now = Instant::now();
        let mut controller = Controller::new(4, now);
        controller.reduce(1, now);
        let later = now + THROTTLE_INTERVAL;
        let limits = [now, later, later, later].map(|at| {
            controller.widen(at);
            controller.limit
        });
        assert_eq!(limits, [2, 3, 4, 4]);
    }

    #[test]
    fn limit_halves_once_per_burst_of_throttling_and_recovers() {
        let mut controller = Controller::new(128, Instant::now());
        simulate(&mut controller, 1000, 3);
        for expected in [64, 32, 16, 8, 4, 2, 1, 1] {
            let now = controller.since + THROTTLE_INTERVAL;
            (0..10).for_each(|_| controller.reduce(1, now));
            assert_eq!(controller.limit, expected);
        }
        assert_eq!(simulate(&mut controller, 1000, 60).last(), Some(&128));
    }
}
