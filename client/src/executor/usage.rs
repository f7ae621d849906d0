//! Samples which copies are in use. The inventory carries the results to the leader.

use super::{Executor, run::Shared};
use crate::task::{TaskFailure, blocking};
use std::{
    sync::Arc,
    time::{Duration, Instant},
};

/// The least time between two periodic samples.
const MIN_PAUSE: Duration = Duration::from_secs(3);
/// A store with many files is sampled less often, so that this takes at most about 1% of a core.
const PAUSE_FACTOR: u32 = 100;
/// A sample that a stalled disk has delayed must not postpone the next one for hours.
const MAX_PAUSE: Duration = Duration::from_secs(300);

impl Executor {
    /// Never returns.
    pub(crate) async fn keep_sampling_usage(self) {
        loop {
            let began = Instant::now();
            let _ = self.shared.sample_usage(String::new()).await;
            tokio::time::sleep((began.elapsed() * PAUSE_FACTOR).clamp(MIN_PAUSE, MAX_PAUSE)).await;
        }
    }
}

impl Shared {
    /// Samples the versions of `model_id`, or every version if that is empty.
    pub(super) async fn sample_usage(self: &Arc<Self>, model_id: String) -> Result<(), TaskFailure> {
        let (this, slot) = (self.clone(), self.inspections.clone().acquire_owned().await);
        blocking(move || {
            let _slot = slot;
            this.publisher.as_ref().inspect(|publisher| publisher.catch_up());
            let (linked, mut copies) = (this.linked_versions(), this.store.artifacts());
            copies.retain(|copy| {
                copy.is_published() && (model_id.is_empty() || copy.model().model_id == model_id)
            });
            for copy in copies {
                copy.sample_usage(linked.contains(copy.model()));
            }
        })
        .await
    }
}
