//! Samples which copies are in use. The inventory carries the results to the leader.

use super::{Executor, run::Shared};
use crate::{
    store::Sampled,
    task::{TaskFailure, blocking},
};
use mooncake_proto::pb::session as pb;
use mooncake_runtime::pacing::Pacing;
use std::{
    sync::Arc,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

/// Sampling a large store takes at most about 1% of a core. The maximum keeps a sample that a stalled disk has delayed
/// from postponing the next one for hours.
const PACING: Pacing = Pacing {
    factor: 100,
    min: Duration::from_secs(3),
    max: Duration::from_secs(300),
};

impl Executor {
    /// Periodically samples which copies are in use. Never returns.
    pub(crate) async fn keep_sampling_usage(self) {
        loop {
            let began = Instant::now();
            let _ = self
                .shared
                .sample_usage(String::new(), Sampled::LargestFiles)
                .await;
            tokio::time::sleep(PACING.pause_after(began.elapsed())).await;
        }
    }
}

impl Shared {
    /// Samples the versions of `model_id`, or every version if that is empty.
    pub(super) async fn sample_usage(
        self: &Arc<Self>,
        model_id: String,
        sampled: Sampled,
    ) -> Result<(), TaskFailure> {
        let (this, slot) = (self.clone(), self.inspections.clone().acquire_owned().await);
        blocking(move || {
            let _slot = slot;
            this.publisher.as_ref().inspect(|publisher| publisher.catch_up());
            let mut copies = this.store.copies();
            copies.retain(|copy| {
                copy.is_published() && (model_id.is_empty() || copy.model().model_id == model_id)
            });
            for copy in copies {
                copy.sample_usage(sampled, this.is_linked(copy.model()));
            }
        })
        .await
    }
}

/// Converts the time of a prune to this node's clock. The request gives both a wall-clock time and an age. The earlier
/// result is used, because a later time could hide a use of the copy after the prune.
pub(super) fn local_time(prune: pb::PruneTime, now: SystemTime) -> SystemTime {
    let now = now.duration_since(UNIX_EPOCH).unwrap_or_default();
    let by_age = now.saturating_sub(Duration::from_millis(prune.age_ms));
    UNIX_EPOCH + by_age.min(Duration::from_millis(prune.wall_clock_ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prune_time_on_the_local_clock_is_not_moved_later_by_request_delay_or_a_slow_clock() {
        let at = |ms| UNIX_EPOCH + Duration::from_millis(ms);
        let prune = pb::PruneTime {
            wall_clock_ms: 50_000,
            age_ms: 2_000,
        };
        assert_eq!(local_time(prune, at(52_000)), at(50_000));
        // The request has waited for a minute in a frozen node's socket.
        assert_eq!(local_time(prune, at(112_000)), at(50_000));
        // The node's clock is 30 s behind.
        assert_eq!(local_time(prune, at(22_000)), at(20_000));
    }
}
