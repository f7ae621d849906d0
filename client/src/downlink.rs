//! Divides the node's inbound link among its transfers, by the priority levels (ranks) that the leader assigns to them.
//!
//! A transfer yields by making no new requests, so it loses nothing and keeps serving its peers. It yields only to
//! transfers on this node that are receiving bytes, so nodes cannot wait for each other in a cycle. Transfers of equal
//! level share the link freely.

mod allowance;

use allowance::Allowance;
use mooncake_model_files::awaited::Key;
use mooncake_proto::ids::ModelRef;
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    ops::{Bound, Range},
    sync::Arc,
    time::{Duration, Instant},
};

/// The shortest and longest duration of one measurement of the link's rates. Within these bounds, a measurement ends
/// once [`SAMPLE_BYTES`] have arrived.
const SAMPLE_TIME: Range<Duration> = Duration::from_millis(250)..Duration::from_secs(1);
const SAMPLE_BYTES: u64 = 3 << 20;
/// How often a yielding transfer checks whether it may request again. Unused allowance accumulates for at most twice
/// this time.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
const MAX_STREAM_PAUSE: Duration = Duration::from_millis(500);
/// A transfer counts as yielding for this long after it was last held back.
const YIELDING_FOR: Duration = Duration::from_secs(2);

/// A handle to the node's inbound link, cheap to clone. No other lock is taken while its lock is held.
#[derive(Clone, Debug, Default)]
pub(crate) struct Downlink(Arc<Mutex<Shared>>);

#[derive(Debug, Default)]
struct Shared {
    levels: BTreeMap<Key, i8>,
    transfers: BTreeMap<Key, Transfer>,
    /// One gate for each level that has a receiving transfer and is not the lowest level.
    gates: BTreeMap<i8, Gate>,
}

#[derive(Debug, Default)]
struct Transfer {
    /// The number of open [`Flow`]s. A node that is one of several seeds has two: one from the source and one from
    /// peers.
    flows: usize,
    /// Whether the transfer has started to receive bytes and is not yet complete.
    is_receiving: bool,
    yielded_at: Option<Instant>,
}

/// Limits the transfers below one level.
#[derive(Debug)]
struct Gate {
    allowance: Allowance,
    sample_start: Instant,
    /// The bytes received during the current sample by transfers at or above this level. `lower_bytes` counts those
    /// below it.
    higher_bytes: u64,
    lower_bytes: u64,
    /// The bytes that the lower levels may still request. A request can make this negative.
    credit_bytes: f64,
    credited_at: Instant,
}

impl Gate {
    fn new(now: Instant) -> Self {
        Self {
            allowance: Allowance::default(),
            sample_start: now,
            higher_bytes: 0,
            lower_bytes: 0,
            credit_bytes: 0.0,
            credited_at: now,
        }
    }

    fn advance(&mut self, now: Instant) {
        let elapsed = now - self.sample_start;
        let has_enough = self.higher_bytes + self.lower_bytes >= SAMPLE_BYTES;
        if elapsed
            >= if has_enough {
                SAMPLE_TIME.start
            } else {
                SAMPLE_TIME.end
            }
        {
            let rate = |bytes: &mut u64| std::mem::take(bytes) as f64 / elapsed.as_secs_f64();
            let (higher, lower) = (rate(&mut self.higher_bytes), rate(&mut self.lower_bytes));
            self.allowance.update(higher, lower, elapsed);
            tracing::debug!(higher, lower, allowance = ?self.allowance, "sampled the link");
            self.sample_start = now;
        }
        let seconds = (now - std::mem::replace(&mut self.credited_at, now)).as_secs_f64();
        self.credit_bytes = match self.allowance.rate().filter(|rate| *rate > 0.0) {
            Some(rate) => (self.credit_bytes + rate * seconds).min(rate * 2.0 * RETRY_INTERVAL.as_secs_f64()),
            None => 0.0,
        };
    }

    fn is_limited(&self) -> bool {
        self.allowance.rate().is_some()
    }
}

impl Shared {
    fn level(&self, key: Key) -> i8 {
        self.levels.get(&key).copied().unwrap_or(0)
    }

    fn update_gates(&mut self) {
        let mut earlier = std::mem::take(&mut self.gates);
        if self.levels.is_empty() {
            return;
        }
        let lowest = self.transfers.keys().map(|key| self.level(*key)).min();
        for (key, transfer) in &self.transfers {
            let level = self.level(*key);
            if transfer.is_receiving && Some(level) > lowest {
                self.gates.entry(level).or_insert_with(|| {
                    earlier
                        .remove(&level)
                        .unwrap_or_else(|| Gate::new(Instant::now()))
                });
            }
        }
    }

    fn set_receiving(&mut self, key: Key, is_receiving: bool) {
        let transfer = self.transfers.get_mut(&key).expect("it has a flow");
        if std::mem::replace(&mut transfer.is_receiving, is_receiving) != is_receiving {
            self.update_gates();
        }
    }

    fn gates_above(&mut self, key: Key) -> impl Iterator<Item = &mut Gate> {
        let above = (Bound::Excluded(self.level(key)), Bound::Unbounded);
        self.gates.range_mut(above).map(|(_, gate)| {
            gate.advance(Instant::now());
            gate
        })
    }

    fn may_request(&mut self, key: Key) -> bool {
        let must_yield = self
            .gates_above(key)
            .any(|gate| gate.is_limited() && gate.credit_bytes <= 0.0);
        if must_yield {
            self.transfers.get_mut(&key).expect("it has a flow").yielded_at = Some(Instant::now());
        }
        !must_yield
    }
}

impl Downlink {
    /// Replaces the priority levels. A model version that is not listed has level 0.
    pub(crate) fn set_levels(&self, levels: Vec<(Key, i8)>) {
        let mut shared = self.0.lock();
        shared.levels = levels.into_iter().collect();
        shared.update_gates();
    }

    pub(crate) fn open(&self, model: &ModelRef) -> Flow {
        let (key, mut shared) = (Key::of_version(model), self.0.lock());
        shared.transfers.entry(key).or_default().flows += 1;
        shared.update_gates();
        Flow {
            link: self.clone(),
            key,
        }
    }

    pub(crate) fn is_yielding(&self, model: &ModelRef) -> bool {
        let (key, shared) = (Key::of_version(model), self.0.lock());
        let yielded_at = shared
            .transfers
            .get(&key)
            .and_then(|transfer| transfer.yielded_at);
        yielded_at.is_some_and(|at| at.elapsed() < YIELDING_FOR)
    }
}

/// One transfer's use of the link.
#[derive(Debug)]
pub(crate) struct Flow {
    link: Downlink,
    key: Key,
}

impl Flow {
    /// The maximum size of one request while a higher level limits this transfer's rate, or `None` if there is no
    /// limit.
    pub(crate) fn max_request_bytes(&self) -> Option<u64> {
        let mut shared = self.link.0.lock();
        let rates = shared
            .gates_above(self.key)
            .filter_map(|gate| gate.allowance.rate());
        rates
            .map(|rate| (rate * SAMPLE_TIME.start.as_secs_f64()) as u64)
            .min()
    }

    /// Whether the transfer may make a request now. If not, it should check again after about [`RETRY_INTERVAL`].
    pub(crate) fn may_request(&self) -> bool {
        self.link.0.lock().may_request(self.key)
    }

    /// Whether this transfer should cancel its outstanding requests, because a higher level is waiting for them to end.
    pub(crate) fn should_withdraw(&self) -> bool {
        self.link
            .0
            .lock()
            .gates_above(self.key)
            .any(|gate| gate.allowance.is_draining())
    }

    pub(crate) fn requested(&self, bytes: u64) {
        self.link
            .0
            .lock()
            .gates_above(self.key)
            .for_each(|gate| gate.credit_bytes -= bytes as f64);
    }

    /// Waits until the transfer may make a request.
    pub(crate) async fn ready(&self) {
        while !self.may_request() {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Waits until the transfer may make a request, and counts `bytes` as requested.
    pub(crate) async fn admit(&self, bytes: u64) {
        self.ready().await;
        self.requested(bytes);
    }

    /// Like [`Self::admit`], but waits at most [`MAX_STREAM_PAUSE`]. Use it for a stream that its sender would close
    /// during a long pause.
    pub(crate) async fn slow_down(&self, bytes: u64) {
        let _ = tokio::time::timeout(MAX_STREAM_PAUSE, self.admit(bytes)).await;
    }

    pub(crate) fn received(&self, bytes: u64) {
        if bytes == 0 {
            return;
        }
        let mut shared = self.link.0.lock();
        let own = shared.level(self.key);
        for (level, gate) in &mut shared.gates {
            match own >= *level {
                true => gate.higher_bytes += bytes,
                false => gate.lower_bytes += bytes,
            }
            gate.advance(Instant::now());
        }
        shared.set_receiving(self.key, true);
    }

    /// Records that the transfer has every block, so that lower levels stop yielding to it while its task finishes.
    pub(crate) fn completed(&self) {
        self.link.0.lock().set_receiving(self.key, false);
    }
}

impl Drop for Flow {
    fn drop(&mut self) {
        let mut shared = self.link.0.lock();
        let transfer = shared.transfers.get_mut(&self.key).expect("it has a flow");
        transfer.flows -= 1;
        if transfer.flows == 0 {
            shared.transfers.remove(&self.key);
            shared.update_gates();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transfer_pauses_only_while_a_higher_priority_transfer_is_receiving() {
        let models = ["high", "equal", "low"].map(|id| ModelRef {
            model_id: id.into(),
            revision: "r".into(),
            format: "f".into(),
            provider: "p".into(),
        });
        let link = Downlink::default();
        link.set_levels(vec![(Key::of_version(&models[2]), -1)]);
        let [high, equal, low] = models.each_ref().map(|model| link.open(model));
        assert!(low.may_request());
        high.received(1);
        assert!(equal.may_request() && !low.may_request() && link.is_yielding(&models[2]));
        high.completed();
        assert!(low.may_request());
        equal.received(1);
        drop(equal);
        assert!(low.may_request());
    }
}
