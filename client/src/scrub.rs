//! Background checks of published models. They only find damage: the leader sees it in the inventory and starts the
//! repair.

use crate::store::{Depth, LocalCopy, Sampler, Store};
use mooncake_runtime::task::spawn_blocking;
use std::{
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};
use tokio_util::sync::CancellationToken;

/// The scrubber's concurrent blocking calls: one for each of its three loops.
pub(crate) const BLOCKING_CALLS: usize = 3;
/// How often file metadata is sampled, unless the scrub interval is shorter.
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);
/// The lowest automatic rate, in bytes per second.
const MIN_AUTO_RATE: u64 = 32 << 20;
/// The number of files whose metadata is checked per sweep, over all models.
const SWEEP_FILES: usize = 4096;
/// The longest that a rate-limited read sleeps before it checks the shutdown signal again.
const SLEEP_STEP: Duration = Duration::from_millis(100);

#[derive(Clone)]
pub(crate) struct Scrubber {
    pub(crate) store: Store,
    /// The read rate in bytes per second; 0 disables the periodic checks. With `None`, the rate rises with the store's
    /// size.
    pub(crate) rate: Option<u64>,
    /// Time between two full reads of a model.
    pub(crate) interval: Duration,
    pub(crate) sampler: Arc<Sampler>,
    pub(crate) stop: CancellationToken,
}

impl Scrubber {
    pub(crate) async fn run(self) {
        let period = self.interval.clamp(SLEEP_STEP, SWEEP_INTERVAL);
        let tick = || tokio::time::sleep(period);
        let loops = futures_util::future::join3(
            self.repeat(|| self.store.suspected(), Self::check_suspects),
            self.repeat(tick, Self::sweep),
            self.repeat(tick, Self::scrub),
        );
        self.stop.run_until_cancelled(loops).await;
    }

    async fn repeat<F: Future>(&self, wait: impl Fn() -> F, pass: fn(&Self)) {
        loop {
            wait().await;
            let this = self.clone();
            let _ = spawn_blocking(move || pass(&this)).await;
        }
    }

    fn until_stopped<T>(&self, items: Vec<T>) -> impl Iterator<Item = T> {
        items.into_iter().take_while(|_| !self.stop.is_cancelled())
    }

    fn check_suspects(&self) {
        for copy in self.until_stopped(self.store.copies()) {
            self.store.suspect_clones(&copy);
            if let Err(error) = copy.check_suspects() {
                tracing::warn!(model = %copy.model(), %error, "cannot check a reported block");
            }
        }
    }

    fn sweep(&self) {
        let samples = self.sampler.next(self.store.copies(), SWEEP_FILES);
        for (copy, files) in self.until_stopped(samples) {
            if self.rate != Some(0)
                && let Err(error) = self.store.start_check(copy.model(), files, Depth::Changed)
            {
                tracing::warn!(model = %copy.model(), %error, "cannot check a published model");
            }
        }
    }

    fn scrub(&self) {
        let mut copies = self.store.copies();
        copies.retain(|copy| copy.is_published() && self.rate != Some(0));
        let store_bytes = copies.iter().map(|copy| copy.manifest().total_size_bytes).sum();
        let rate = self.rate.unwrap_or_else(|| auto_rate(store_bytes, self.interval));
        copies.sort_by_cached_key(|copy| copy.last_reread());
        for copy in self.until_stopped(copies) {
            if !copy.last_reread().elapsed().is_ok_and(|age| age < self.interval) {
                self.reread(&copy, rate);
            }
        }
    }

    /// Rereads a copy at the given rate. If a block is bad, the store reads the whole copy at full speed, because
    /// damage tends to cluster.
    fn reread(&self, copy: &Arc<LocalCopy>, bytes_per_second: u64) {
        let (began, mut last_read) = (SystemTime::now(), Instant::now());
        let is_wanted = || !self.stop.is_cancelled() && copy.closed().is_none();
        let read = |block| {
            let bytes = copy.blocks().locate(block)?.len;
            let due = last_read + Duration::from_secs_f64(f64::from(bytes) / bytes_per_second as f64);
            while let Some(left) = due.checked_duration_since(Instant::now())
                && is_wanted()
            {
                std::thread::sleep(left.min(SLEEP_STEP));
            }
            last_read = is_wanted().then(Instant::now)?;
            let warn =
                |error: &_| tracing::warn!(model = %copy.model(), %error, "cannot scrub a published model");
            copy.scrub_block(block).inspect_err(warn).ok()
        };
        if (0..copy.blocks().len()).try_for_each(read).is_some() {
            copy.scrubbed(began);
        }
    }
}

/// The rate that reads the whole store in half of the interval, which leaves time for restarts and new models.
fn auto_rate(store_bytes: u64, interval: Duration) -> u64 {
    MIN_AUTO_RATE.max((2.0 * store_bytes as f64 / interval.as_secs_f64()) as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_automatic_rate_covers_a_large_store_within_the_interval() {
        let week = Duration::from_secs(7 * 86_400);
        let rates = [0, 1 << 40, 100 << 40].map(|bytes| auto_rate(bytes, week) >> 20);
        assert_eq!(rates, [32, 32, 346]);
    }
}
