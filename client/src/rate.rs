//! The rate limiter for `--upload-limit` and `--download-limit`.
//!
//! Guaranteed: in any interval, the bytes that pass do not exceed the rate times the interval, plus one burst
//! ([`Limit::burst_bytes`]), plus one block per running transfer. That block is extra because a transfer waits only
//! after requesting it ([`Debt`]); if the transfer ends first, the next caller waits in its place. Waiters share the
//! rate by bytes, in turns of [`TURN_UNITS`], however large their requests are. Not guaranteed: an even flow within a
//! burst (a block is sent as fast as the link allows), that control messages are counted, or an accuracy better than a
//! few percent at tens of GiB/s (the limiter counts in nanoseconds).

use governor::{Quota, RateLimiter, clock::Clock, state::InMemoryState, state::NotKeyed};
use mooncake_proto::manifest::BLOCK_SIZE_RANGE;
use std::{
    num::NonZeroU32,
    str::FromStr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};
use tokio::sync::Mutex;

/// The unit in which the limiter counts. Its counters are only 32 bits wide, and byte precision is not needed.
const UNIT_BYTES: u64 = 1024;
/// The number of units that one waiter is granted before the next waiter is served.
const TURN_UNITS: u32 = 64;
/// The lowest limit that can be configured. Below it, the largest block takes so long that its receiver considers this
/// node stalled (the chooser's `STALL_US`).
pub(crate) const LEAST: Limit = Limit(2 << 20);
/// The highest limit that can be configured. It is faster than any node's network, and fits the limiter's counters.
const MOST: Limit = Limit(100 << 30);

/// A rate limit in bytes per second.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Limit(pub u64);

impl Limit {
    /// The bytes that may pass without delay after an idle period: the largest block or a tenth of a second's worth,
    /// whichever is more.
    pub(crate) fn burst_bytes(self) -> u64 {
        u64::from(*BLOCK_SIZE_RANGE.end()).max(self.0 / 10)
    }
}

impl std::fmt::Display for Limit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} bytes per second", self.0)
    }
}

impl FromStr for Limit {
    type Err = String;

    /// Parses a rate such as `500MiB/s`, and checks its range. See [`mooncake_runtime::units::rate`].
    fn from_str(text: &str) -> Result<Self, String> {
        let limit = Limit(mooncake_runtime::units::rate(text)?);
        match (LEAST..=MOST).contains(&limit) {
            true => Ok(limit),
            false => Err(format!(
                "must be {} MiB/s to {} GiB/s",
                LEAST.0 >> 20,
                MOST.0 >> 30
            )),
        }
    }
}

/// Makes the limiter use tokio's clock, which tests can pause.
#[derive(Clone, Debug)]
struct RuntimeClock;

impl Clock for RuntimeClock {
    type Instant = Instant;

    fn now(&self) -> Instant {
        tokio::time::Instant::now().into_std()
    }
}

#[derive(Debug)]
struct Bucket {
    /// Serves the waiters in FIFO order.
    turn: Mutex<()>,
    limiter: RateLimiter<NotKeyed, InMemoryState, RuntimeClock>,
    /// The units that have passed without a wait, because their [`Debt`] was dropped. The next waiter pays for them.
    owed_units: AtomicU64,
    /// When the limit last delayed a caller. No other lock is taken while this one is held.
    delayed_at: parking_lot::Mutex<Option<Instant>>,
}

impl Bucket {
    /// Waits until `units`, but at most [`TURN_UNITS`], may pass. Returns the number of units granted.
    async fn pass(&self, units: u64) -> u64 {
        let most = u32::try_from(units).unwrap_or(u32::MAX).min(TURN_UNITS);
        let Some(part) = NonZeroU32::new(most) else {
            return 0;
        };
        while let Err(early) = self.limiter.check_n(part).expect("a turn is less than a burst") {
            *self.delayed_at.lock() = Some(Instant::now());
            tokio::time::sleep(early.wait_time_from(RuntimeClock.now())).await;
        }
        part.get().into()
    }
}

/// A rate limiter for bytes, which several transfers can share.
#[derive(Debug, Default)]
pub struct Rate {
    /// `None` if the rate is unlimited.
    bucket: Option<Bucket>,
}

impl Rate {
    /// Creates a limiter. With `None`, it never delays anything.
    pub fn new(limit: Option<Limit>) -> Self {
        let units = |bytes: u64| {
            let units = u32::try_from(bytes / UNIT_BYTES).unwrap_or(u32::MAX);
            NonZeroU32::new(units).unwrap_or(NonZeroU32::MIN)
        };
        let bucket = limit.map(|limit| {
            let quota = Quota::per_second(units(limit.0)).allow_burst(units(limit.burst_bytes()));
            Bucket {
                turn: Mutex::new(()),
                limiter: RateLimiter::direct_with_clock(quota, RuntimeClock),
                owed_units: AtomicU64::new(0),
                delayed_at: Default::default(),
            }
        });
        Self { bucket }
    }

    /// Whether there is a limit at all.
    pub(crate) fn is_limited(&self) -> bool {
        self.bucket.is_some()
    }

    /// Whether the limit has delayed anything in the last second.
    pub(crate) fn is_reached(&self) -> bool {
        let delayed_at = self.bucket.as_ref().and_then(|bucket| *bucket.delayed_at.lock());
        delayed_at.is_some_and(|at| at.elapsed() < Duration::from_secs(1))
    }

    /// Waits until `bytes` more may pass.
    pub async fn wait(&self, bytes: u64) {
        self.wait_units(&mut bytes.div_ceil(UNIT_BYTES)).await;
    }

    /// Records that `bytes` pass now, and returns the debt to wait for afterwards.
    pub(crate) fn debt(self: &Arc<Self>, bytes: u64) -> Debt {
        Debt {
            rate: self.clone(),
            units: bytes.div_ceil(UNIT_BYTES),
        }
    }

    /// Whether a dropped [`Debt`] is unpaid. The next waiter pays it first, even if it asks for zero bytes.
    pub(crate) fn is_owed(&self) -> bool {
        let owed = self.bucket.as_ref().map(|b| b.owed_units.load(Ordering::Relaxed));
        owed.is_some_and(|units| units > 0)
    }

    /// Waits for any unpaid debt, and then for `rest` units. `rest` is decremented as units are granted.
    async fn wait_units(&self, rest: &mut u64) {
        let Some(bucket) = &self.bucket else {
            return;
        };
        while *rest > 0 || self.is_owed() {
            let _turn = bucket.turn.lock().await;
            // Only the holder of `turn` subtracts from `owed_units`, so it cannot underflow.
            while self.is_owed() {
                let passed = bucket.pass(bucket.owed_units.load(Ordering::Relaxed)).await;
                bucket.owed_units.fetch_sub(passed, Ordering::Relaxed);
            }
            *rest -= bucket.pass(*rest).await;
        }
    }
}

/// Bytes that have passed before the limiter granted them. Whatever is still unpaid on drop is charged to the next
/// waiter.
#[derive(Debug)]
#[must_use = "dropped, it is left to others"]
pub(crate) struct Debt {
    rate: Arc<Rate>,
    units: u64,
}

impl Debt {
    /// Waits until the limiter has granted all of the debt.
    pub(crate) async fn settle(mut self) {
        let rate = self.rate.clone();
        rate.wait_units(&mut self.units).await;
    }
}

impl Drop for Debt {
    fn drop(&mut self) {
        if let Some(bucket) = &self.rate.bucket {
            bucket.owed_units.fetch_add(self.units, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::Instant;

    #[test]
    fn limits_are_parsed_and_invalid_ones_rejected() {
        assert_eq!("100MiB".parse(), Ok(Limit(100 << 20)));
        assert_eq!("2gib".parse(), Ok(Limit(2 << 30)));
        assert_eq!("4194304".parse(), Ok(Limit(4 << 20)));
        for wrong in ["", "fast", "1000", "1MiB", "100Mb", "-1MiB", "99999999999GiB"] {
            assert!(wrong.parse::<Limit>().is_err(), "{wrong}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn bytes_charged_to_a_canceled_rate_limit_wait_delay_the_next_waiter() {
        let limit = Limit(64 << 20);
        let rate = Arc::new(Rate::new(Some(limit)));
        let began = Instant::now();
        rate.wait(limit.burst_bytes()).await;
        // Three debts: one dropped unpaid, one dropped halfway, and one paid in full.
        drop(rate.debt(4 << 20));
        let begun = rate.debt(8 << 20).settle();
        assert!(
            tokio::time::timeout(Duration::from_millis(80), begun)
                .await
                .is_err()
        );
        assert!(rate.is_owed());
        rate.debt(4 << 20).settle().await;
        assert!(!rate.is_owed());
        let least = Duration::from_secs_f64((16 << 20) as f64 / limit.0 as f64);
        assert!(began.elapsed() >= least.mul_f64(0.99), "{:?}", began.elapsed());
        // No part of a debt is paid twice.
        assert!(began.elapsed() < least.mul_f64(1.1), "{:?}", began.elapsed());
        drop(Arc::new(Rate::default()).debt(1));
    }

    #[tokio::test(start_paused = true)]
    async fn throughput_is_limited_to_the_rate_plus_one_burst() {
        let limit = Limit(64 << 20);
        let rate = Rate::new(Some(limit));
        let bytes = limit.burst_bytes() + (16 << 20);
        let began = Instant::now();
        // Wait concurrently for amounts both larger and smaller than a burst.
        tokio::join!(rate.wait(bytes / 2), rate.wait(bytes / 4), rate.wait(bytes / 4));
        let least = Duration::from_secs_f64((16 << 20) as f64 / limit.0 as f64);
        assert!(began.elapsed() >= least.mul_f64(0.99), "{:?}", began.elapsed());
        // The rate is shared by bytes, so a small request does not wait until an earlier large one has finished.
        let (much, little) = (rate.wait(32 << 20), rate.wait(1 << 20));
        tokio::pin!(much, little);
        tokio::select! {
            biased;
            () = &mut much => panic!("first come, all served"),
            () = &mut little => {}
        }
        // Without a limit, even the largest request returns immediately.
        Rate::default().wait(u64::MAX).await;
    }
}
