//! Notices when this whole process has not run for seconds, as after `SIGSTOP` or heavy swapping.
//!
//! The callers of the writes that waited meanwhile may have given up and sent newer ones, which a late write would undo. A
//! load balancer need not pass on that a caller has left, so such writes are refused.
//!
//! The ticks have a thread of their own that otherwise sleeps, so load on the other threads does not look like a stall.

use parking_lot::Mutex;
use std::{
    pin::pin,
    task::Poll,
    time::{Duration, Instant},
};

const TICK: Duration = Duration::from_millis(100);
/// The shortest pause that counts as a stall. API callers are advised to use a timeout that is twice as long.
const MIN_STALL: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(crate) struct Stalls(Mutex<Timeline>);

#[derive(Default)]
struct Timeline {
    /// When this process was last seen to run. `None` before the first tick.
    running: Option<Instant>,
    /// When the latest stall ended.
    resumed: Option<Instant>,
}

impl Timeline {
    /// Records that the process runs at `now`. Returns the length of the stall that this ends, if any.
    fn observe(&mut self, now: Instant) -> Option<Duration> {
        let pause = now - self.running.replace(now)?;
        (pause >= MIN_STALL).then(|| {
            self.resumed = Some(now);
            pause
        })
    }
}

impl Stalls {
    pub(crate) async fn tick(&self) -> ! {
        loop {
            self.latest_end();
            tokio::time::sleep(TICK).await;
        }
    }

    /// When the latest stall ended. This also records that the process is running now, because a request may run before
    /// the first tick after a stall.
    fn latest_end(&self) -> Option<Instant> {
        let mut timeline = self.0.lock();
        if let Some(stall) = timeline.observe(Instant::now()) {
            let stall_ms = stall.as_millis() as u64;
            tracing::warn!(
                stall_ms,
                "this process has stalled; refusing the writes that arrived before now"
            );
        }
        timeline.resumed
    }

    /// Whether a stall has ended after `time`.
    pub(crate) fn ended_after(&self, time: Instant) -> bool {
        self.latest_end().is_some_and(|end| end > time)
    }
}

/// Runs `work`, but drops it instead of resuming it once `is_late` holds.
pub(crate) async fn unless<T>(is_late: impl Fn() -> bool, work: impl Future<Output = T>) -> Option<T> {
    let mut work = pin!(work);
    std::future::poll_fn(|cx| match is_late() {
        true => Poll::Ready(None),
        false => work.as_mut().poll(cx).map(Some),
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_long_process_pause_is_a_stall_but_many_short_pauses_are_not() {
        let (mut timeline, mut now) = (Timeline::default(), Instant::now());
        for _ in 0..100 {
            now += MIN_STALL - TICK;
            assert_eq!(timeline.observe(now), None);
        }
        now += MIN_STALL;
        assert_eq!(timeline.observe(now), Some(MIN_STALL));
        assert_eq!(timeline.observe(now + TICK), None);
        assert_eq!(timeline.resumed, Some(now));
    }
}
