//! Samples which copies are in use. The inventory carries the results to the leader.

use super::{Executor, run::Shared};
use crate::{
    store::Sampled,
    task::{TaskFailure, blocking},
};
use mooncake_proto::pb::session as pb;
use std::{
    sync::Arc,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

/// The least time between two periodic samples.
const MIN_PAUSE: Duration = Duration::from_secs(3);
/// A store with many models is sampled less often, so that this takes at most about 1% of a core.
const PAUSE_FACTOR: u32 = 100;
/// A sample that a stalled disk has delayed must not postpone the next one for hours.
const MAX_PAUSE: Duration = Duration::from_secs(300);

impl Executor {
    /// Never returns.
    pub(crate) async fn keep_sampling_usage(self) {
        loop {
            let began = Instant::now();
            let _ = self
                .shared
                .sample_usage(String::new(), Sampled::LargestFiles)
                .await;
            tokio::time::sleep((began.elapsed() * PAUSE_FACTOR).clamp(MIN_PAUSE, MAX_PAUSE)).await;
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
            let mut copies = this.store.artifacts();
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

/// The time of a prune by this node's clock. Of its two forms the earlier one counts, because a later time would hide a use.
pub(super) fn local_time(prune: pb::PruneTime, now: SystemTime) -> SystemTime {
    let now = now.duration_since(UNIX_EPOCH).unwrap_or_default();
    let by_age = now.saturating_sub(Duration::from_millis(prune.age_ms));
    UNIX_EPOCH + by_age.min(Duration::from_millis(prune.wall_clock_ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neither_a_delayed_request_nor_a_slow_clock_makes_a_prune_seem_later() {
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
