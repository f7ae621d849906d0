//! The long polls that wait for a job or a pin to change.

use mooncake_proto::ids::JobId;
use parking_lot::Mutex;
use std::{collections::HashMap, sync::Arc};
use tokio::sync::{Notify, watch};

/// A log index, and a pin's rollout version at that index. The version is `None` if the pin does not exist.
pub(crate) type Seen = (u64, Option<u64>);
/// Long polls by pin. The task that serves them runs exactly while this is not empty.
pub(crate) type PinWatchers = Mutex<HashMap<String, watch::Sender<Seen>>>;

/// Long polls by job. An entry lives as long as someone waits.
#[derive(Default)]
pub(crate) struct JobWaiters {
    /// The lock is taken once for each changed job and twice by each poll, and is never held across an await.
    jobs: Mutex<HashMap<JobId, Arc<Notify>>>,
}

/// A long poll's registration. Create it *before* reading the job, so that no change is missed in between.
pub(crate) struct Waiting<'a> {
    all: &'a JobWaiters,
    job: JobId,
    notify: Arc<Notify>,
}

impl JobWaiters {
    pub(crate) fn register(&self, job: &JobId) -> Waiting<'_> {
        let notify = self.jobs.lock().entry(job.clone()).or_default().clone();
        Waiting {
            all: self,
            job: job.clone(),
            notify,
        }
    }

    pub(crate) fn wake(&self, job: &JobId) {
        if let Some(notify) = self.jobs.lock().get(job) {
            notify.notify_waiters();
        }
    }

    pub(crate) fn wake_all(&self) {
        self.jobs
            .lock()
            .values()
            .for_each(|notify| notify.notify_waiters());
    }
}

impl Waiting<'_> {
    /// Resolves at the first change after the returned future was enabled.
    pub(crate) fn notified(&self) -> tokio::sync::futures::Notified<'_> {
        self.notify.notified()
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let mut jobs = self.all.jobs.lock();
        // Only the map and this registration hold a reference, so no other poll waits for the job.
        if Arc::strong_count(&self.notify) == 2 {
            jobs.remove(&self.job);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::pin::pin;

    #[tokio::test]
    async fn job_waiter_is_woken_and_its_entry_is_removed_when_the_last_waiter_is_dropped() {
        let waiters = JobWaiters::default();
        let job = JobId::parse("a").unwrap();
        let one = waiters.register(&job);
        let two = waiters.register(&job);
        {
            let mut first = pin!(one.notified());
            first.as_mut().enable();
            waiters.wake(&job);
            first.await;
        }
        drop(two);
        assert_eq!(waiters.jobs.lock().len(), 1);
        drop(one);
        assert!(waiters.jobs.lock().is_empty());
    }
}
