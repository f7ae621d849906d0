//! Background work that each round of the controller asks for again, for as long as it is needed.

use futures_util::FutureExt;
use mooncake_runtime::{backoff, task::spawn};
use std::{
    collections::HashMap,
    hash::{DefaultHasher, Hash, Hasher},
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::Semaphore,
    task::{JoinHandle, unconstrained},
    time::{Instant, timeout},
};

/// The delay after the first failure. It doubles with each further one.
const FIRST_RETRY: Duration = Duration::from_secs(1);

#[derive(Clone, Copy)]
pub(crate) struct Limits {
    pub concurrency: usize,
    pub timeout: Duration,
    pub max_retry: Duration,
    /// After a success, work with the same input is not repeated for this long.
    pub rest: Duration,
}

/// The tasks of one kind of work, with at most one for each subject, such as a Pin or a Node.
pub(crate) struct Tasks {
    action: &'static str,
    limits: Limits,
    slots: Arc<Semaphore>,
    tasks: HashMap<String, Task>,
}

struct Task {
    input: u64,
    is_wanted: bool,
    running: Option<JoinHandle<anyhow::Result<()>>>,
    next_start: Instant,
    failures: u32,
    error: Option<anyhow::Error>,
}

impl Drop for Task {
    fn drop(&mut self) {
        self.running.iter().for_each(JoinHandle::abort);
    }
}

impl Tasks {
    /// `action` follows the word "cannot" in error messages, such as "label the Node".
    pub(crate) fn new(action: &'static str, limits: Limits) -> Self {
        Self {
            action,
            limits,
            slots: Arc::new(Semaphore::new(limits.concurrency)),
            tasks: HashMap::new(),
        }
    }

    /// Starts `work` unless it is running or not due. A new `input` cancels the running work and forgets its failures.
    /// Returns the last error while the retry is not due.
    pub(crate) fn want<F>(
        &mut self,
        subject: &str,
        input: impl Hash,
        work: impl FnOnce() -> F,
    ) -> Option<&anyhow::Error>
    where
        F: Future<Output = anyhow::Result<()>> + Send + 'static,
    {
        let (mut hasher, now, limits) = (DefaultHasher::new(), Instant::now(), self.limits);
        input.hash(&mut hasher);
        let input = hasher.finish();
        if self.tasks.get(subject).is_none_or(|task| task.input != input) {
            let task = Task {
                input,
                is_wanted: true,
                running: None,
                next_start: now,
                failures: 0,
                error: None,
            };
            self.tasks.insert(subject.to_owned(), task);
        }
        let task = self.tasks.get_mut(subject)?;
        task.is_wanted = true;
        if let Some(finished) = task.running.take_if(|handle| handle.is_finished()) {
            // Tokio would report a finished task as pending once this round has used up its budget of polls.
            task.error = unconstrained(finished)
                .now_or_never()?
                .unwrap_or_else(|panic| Err(panic.into()))
                .err();
            task.failures = task.error.as_ref().map_or(0, |_| task.failures.saturating_add(1));
            let mut pause = limits.rest;
            if let Some(error) = &task.error {
                pause = backoff::delay(task.failures, FIRST_RETRY, limits.max_retry);
                tracing::warn!(subject, retry_in = ?pause, "cannot {}: {error:#}", self.action);
            }
            task.next_start = now + pause;
        }
        if task.running.is_none() && now >= task.next_start {
            let (slots, work) = (self.slots.clone(), work());
            task.error = None;
            task.running = Some(spawn(async move {
                let _slot = slots.acquire().await?;
                timeout(limits.timeout, work).await?
            }));
        }
        task.error.as_ref()
    }

    /// Ends a round: cancels and forgets the work that the round did not ask for.
    pub(crate) fn sweep(&mut self) {
        self.tasks.retain(|_, task| std::mem::take(&mut task.is_wanted));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use parking_lot::Mutex;
    use tokio::time::sleep;

    const LIMITS: Limits = Limits {
        concurrency: 1,
        timeout: Duration::from_secs(100),
        max_retry: Duration::from_secs(4),
        rest: Duration::from_secs(10),
    };

    /// Runs 20 rounds of one second, and returns the seconds at which work of `duration_s` ends. `input` gives each
    /// round's input, or `None` if the round does not want the work.
    async fn ends(input: impl Fn(u64) -> Option<u64>, duration_s: u64, fails: bool) -> Vec<u64> {
        let (mut tasks, start) = (Tasks::new("test", LIMITS), Instant::now());
        let ends = Arc::new(Mutex::new(Vec::new()));
        for second in 0..20 {
            let ends = ends.clone();
            let work = async move {
                sleep(Duration::from_secs(duration_s)).await;
                ends.lock().push(start.elapsed().as_secs());
                anyhow::ensure!(!fails);
                Ok(())
            };
            if let Some(input) = input(second) {
                tasks.want("subject", input, || work);
            }
            tasks.sweep();
            sleep(Duration::from_secs(1)).await;
        }
        ends.lock().clone()
    }

    #[tokio::test(start_paused = true)]
    async fn task_is_repeated_after_a_pause_on_success_and_with_backoff_on_failure() {
        assert_eq!(ends(|_| Some(0), 0, false).await, [0, 11]);
        assert_eq!(ends(|_| Some(0), 0, true).await, [0, 2, 5, 10, 15]);
        assert_eq!(
            ends(|second| Some(second / 12), 0, true).await,
            [0, 2, 5, 10, 12, 14, 17]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn work_that_is_outdated_or_unwanted_is_canceled() {
        assert_eq!(ends(|second| Some(second.min(3)), 10, false).await, [13]);
        assert!(
            ends(|second| (second < 3).then_some(0), 10, false)
                .await
                .is_empty()
        );
    }

    #[tokio::test(start_paused = true)]
    async fn every_error_is_returned_when_1000_tasks_fail_between_two_controller_rounds() {
        let mut tasks = Tasks::new("test", LIMITS);
        for expected in [0, 1000] {
            let fail = |node: &u32| {
                tasks
                    .want(&node.to_string(), 0, || async { anyhow::bail!("refused") })
                    .is_some()
            };
            assert_eq!((0..1000).filter(fail).count(), expected);
            sleep(Duration::from_secs(1)).await;
        }
    }
}
