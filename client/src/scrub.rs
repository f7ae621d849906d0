//! Background checks of published models. They only find damage: the leader sees it in the inventory and starts the
//! repair.

use crate::store::{Artifact, Depth, Sampler, Store};
use std::{
    cell::Cell,
    ops::Range,
    sync::Arc,
    time::{Duration, Instant},
};
use tokio_util::sync::CancellationToken;

/// One for each of the three loops.
pub(crate) const BLOCKING_CALLS: usize = 3;
/// How often file metadata and use are sampled, unless the scrub interval is shorter.
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);
/// Files per sweep, over all models.
const SWEEP_FILES: usize = 4096;
/// Longest sleep of a rate-limited read between two looks at the shutdown signal.
const SLEEP_STEP: Duration = Duration::from_millis(100);

#[derive(Clone)]
pub(crate) struct Scrubber {
    pub(crate) store: Store,
    /// 0 disables the periodic checks.
    pub(crate) bytes_per_second: u64,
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
            let _ = tokio::task::spawn_blocking(move || pass(&this)).await;
        }
    }

    fn until_stopped<T>(&self, items: Vec<T>) -> impl Iterator<Item = T> {
        items.into_iter().take_while(|_| !self.stop.is_cancelled())
    }

    /// A job is waiting, and damage tends to cluster: one bad block triggers a full read at full speed.
    fn check_suspects(&self) {
        for artifact in self.until_stopped(self.store.artifacts()) {
            match artifact.check_suspects() {
                Ok(true) => self.reread(&artifact, u64::MAX),
                Ok(false) => {}
                Err(error) => {
                    tracing::warn!(model = %artifact.model(), %error, "cannot check a reported block")
                }
            }
        }
    }

    fn sweep(&self) {
        let samples = self.sampler.next(self.store.artifacts(), SWEEP_FILES);
        for (artifact, files) in self.until_stopped(samples) {
            if self.bytes_per_second > 0 {
                self.check(&artifact, files.clone(), Depth::Changed, self.bytes_per_second);
            }
            if self.store.evicts() && artifact.is_published() {
                artifact.sample_use(files);
            }
        }
    }

    fn scrub(&self) {
        for artifact in self.until_stopped(self.store.artifacts()) {
            let is_recent = artifact
                .last_reread()
                .elapsed()
                .is_ok_and(|age| age < self.interval);
            if self.bytes_per_second > 0 && !is_recent {
                self.reread(&artifact, self.bytes_per_second);
            }
        }
    }

    fn reread(&self, artifact: &Arc<Artifact>, bytes_per_second: u64) {
        let files = 0..artifact.manifest().files.len();
        self.check(artifact, files, Depth::Full, bytes_per_second);
    }

    fn check(&self, artifact: &Arc<Artifact>, files: Range<usize>, depth: Depth, bytes_per_second: u64) {
        let last_read = Cell::new(Instant::now());
        let is_wanted = || !self.stop.is_cancelled() && artifact.closed().is_none();
        let pace = |bytes: u64| {
            let due = last_read.get() + Duration::from_secs_f64(bytes as f64 / bytes_per_second as f64);
            while let Some(left) = due.checked_duration_since(Instant::now())
                && is_wanted()
            {
                std::thread::sleep(left.min(SLEEP_STEP));
            }
            last_read.set(Instant::now());
            is_wanted()
        };
        if let Err(error) = self.store.check_range(artifact.clone(), files, depth, &pace)
            && is_wanted()
        {
            tracing::warn!(model = %artifact.model(), %error, "cannot check a published model");
        }
    }
}
