//! Limits on work that takes much time or memory.

use crate::problem::ApiError;
use mooncake_proto::api::ProblemCode;
use mooncake_runtime::task::spawn_blocking;
use std::sync::Arc;
use tokio::sync::Semaphore;

pub(crate) const MAX_BACKUPS: usize = 2;

/// Up to this size, parsing costs less than a hop to another thread.
const INLINE_PARSE_BYTES: usize = 32 << 10;
const SMALL_PARSE_BYTES: usize = 1 << 20;

/// How much of each kind of work one master does concurrently.
pub(crate) struct WorkSlots {
    small_parses: Arc<Semaphore>,
    /// Large parses of a body, listing or manifest. Each needs several times the input's size in memory.
    pub large_parses: Arc<Semaphore>,
    /// Listings of sources. Each can be as large as a request body.
    pub listings: Arc<Semaphore>,
    /// Listings for pulls. They have their own slots, so that pulls do not queue behind slow buckets.
    pub pull_listings: Arc<Semaphore>,
    /// Requests that list pins. Each visits every node for every pin.
    pub pin_lists: Arc<Semaphore>,
    pub pin_metrics: Arc<Semaphore>,
    /// Overviews. With one slot, open dashboards can occupy one core at most.
    pub overviews: Arc<Semaphore>,
    /// Object lookups. Each may decode every manifest, of up to about 100 MB.
    pub object_lookups: Arc<Semaphore>,
    /// Inspections of a model's copies. Each calls every node that has the model, and a node serves a limited number of
    /// calls.
    pub inspections: Arc<Semaphore>,
    /// Cluster status requests. Each may compute the digest of the state.
    pub statuses: Arc<Semaphore>,
    /// Requests for the members' digests. Each makes every member compute the digest of its state.
    pub member_digests: Arc<Semaphore>,
    /// Backups. Each holds a thread and a copy of the state until its caller has received it.
    pub backups: Arc<Semaphore>,
    pub backup_encodings: Arc<Semaphore>,
    /// Writes of the record of the latest backup. Each replaces the same file.
    pub backup_records: Arc<Semaphore>,
    /// Requests that wait for the leader to check a token. They must not use up all request slots.
    pub unknown_tokens: Arc<Semaphore>,
}

impl Default for WorkSlots {
    fn default() -> Self {
        let slots = |count| Arc::new(Semaphore::new(count));
        Self {
            small_parses: slots(4),
            large_parses: slots(1),
            listings: slots(8),
            pull_listings: slots(8),
            pin_lists: slots(2),
            pin_metrics: slots(1),
            overviews: slots(1),
            object_lookups: slots(2),
            inspections: slots(2),
            statuses: slots(2),
            member_digests: slots(1),
            backups: slots(MAX_BACKUPS),
            backup_encodings: slots(1),
            backup_records: slots(1),
            unknown_tokens: slots(128),
        }
    }
}

impl WorkSlots {
    /// Runs `work`, whose time and memory grow with `bytes`, where it does not hold up smaller requests.
    pub async fn parse<T: Send + 'static>(
        &self,
        bytes: usize,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        if bytes <= INLINE_PARSE_BYTES {
            return Ok(work());
        }
        let slots = if bytes <= SMALL_PARSE_BYTES {
            &self.small_parses
        } else {
            &self.large_parses
        };
        at_most(slots.clone(), "parser", work).await
    }
}

/// Runs `work` on a blocking thread. It holds one of `slots` until it ends, even if the caller gives up. The admission of
/// requests bounds how many callers wait.
pub(crate) async fn at_most<T: Send + 'static>(
    slots: Arc<Semaphore>,
    what: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, ApiError> {
    let permit = slots.acquire_owned().await.expect("never closed");
    let done = spawn_blocking(move || {
        let _permit = permit;
        work()
    });
    done.await
        .map_err(|e| ApiError::new(ProblemCode::Internal, format!("the {what} failed: {e}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;

    #[tokio::test]
    async fn work_keeps_its_slot_after_its_caller_is_canceled() {
        let slots = Arc::new(Semaphore::new(1));
        let (began, has_begun) = tokio::sync::oneshot::channel();
        let (end, ended) = mpsc::channel::<()>();
        let caller = tokio::spawn(at_most(slots.clone(), "test", move || {
            let _ = began.send(());
            let _ = ended.recv();
        }));
        has_begun.await.unwrap();
        caller.abort();
        assert!(caller.await.unwrap_err().is_cancelled());
        assert_eq!(slots.available_permits(), 0, "the work goes on");
        drop(end);
        // The slot is free only now.
        assert_eq!(at_most(slots.clone(), "test", || 7).await.unwrap(), 7);
    }

    #[tokio::test]
    async fn a_panic_is_an_internal_error_and_releases_the_slot() {
        let slots = Arc::new(Semaphore::new(1));
        let failed: Result<(), _> = at_most(slots.clone(), "test", || panic!("on purpose")).await;
        let error = failed.unwrap_err();
        assert_eq!(error.problem().code, ProblemCode::Internal);
        assert_eq!(slots.available_permits(), 1);
    }
}
