//! Supervises the tasks that must run for as long as the node does.

use anyhow::anyhow;
use futures_util::FutureExt;
use std::collections::HashMap;
use tokio::task::{Id, JoinSet};
use tokio_util::sync::CancellationToken;

/// The node's background tasks. Dropping this aborts them.
#[derive(Default)]
pub(super) struct Tasks {
    running: JoinSet<anyhow::Result<()>>,
    names: HashMap<Id, &'static str>,
    /// Canceled when the node stops.
    pub(super) stop: CancellationToken,
}

impl Tasks {
    /// Runs `task` until the node stops, and then drops it.
    pub(super) fn spawn(&mut self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_fallible(name, async {
            task.await;
            Ok(())
        });
    }

    /// [`Self::spawn`] for a task that can say why the node cannot continue.
    pub(super) fn spawn_fallible(
        &mut self,
        name: &'static str,
        task: impl Future<Output = anyhow::Result<()>> + Send + 'static,
    ) {
        let task = self.stop.clone().run_until_cancelled_owned(task);
        let handle = self.running.spawn(async { task.await.unwrap_or(Ok(())) }.boxed());
        self.names.insert(handle.id(), name);
    }

    /// Runs a task that watches [`Self::stop`] itself, so that it can finish its requests.
    pub(super) fn spawn_draining(
        &mut self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        let handle = self.running.spawn(
            async {
                task.await;
                Ok(())
            }
            .boxed(),
        );
        self.names.insert(handle.id(), name);
    }

    /// Waits until a task ends, fails or panics. The error names it.
    pub(super) async fn failed(&mut self) -> anyhow::Error {
        let (id, cause) = match self.running.join_next_with_id().await {
            Some(Ok((id, Ok(())))) => (id, anyhow!("it exited unexpectedly")),
            Some(Ok((id, Err(error)))) => (id, error),
            Some(Err(panic)) => (panic.id(), panic.into()),
            None => std::future::pending().await,
        };
        cause.context(format!("the node's task '{}' failed", self.names[&id]))
    }

    /// Waits until every task has ended, after [`Self::stop`] was canceled.
    pub(super) async fn join(&mut self) {
        while self.running.join_next().await.is_some() {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::pending;

    #[tokio::test]
    async fn a_task_that_panics_ends_or_fails_is_reported_by_name() {
        let mut tasks = Tasks::default();
        tasks.spawn("healthy", pending());

        tasks.spawn("scrub", async { panic!("injected bug") });
        let error = format!("{:#}", tasks.failed().await);
        assert!(
            error.contains("'scrub'") && error.contains("injected bug"),
            "{error}"
        );

        tasks.spawn_draining("port", async {});
        let error = format!("{:#}", tasks.failed().await);
        assert_eq!(error, "the node's task 'port' failed: it exited unexpectedly");

        tasks.spawn_fallible("watch", async { Err(anyhow!("the store is gone")) });
        let error = format!("{:#}", tasks.failed().await);
        assert_eq!(error, "the node's task 'watch' failed: the store is gone");
    }

    #[tokio::test]
    async fn shutdown_drops_ordinary_tasks_but_waits_for_tasks_that_stop_gracefully() {
        let mut tasks = Tasks::default();
        let (stop, (drained, mut has_drained)) = (tasks.stop.clone(), tokio::sync::oneshot::channel());
        tasks.spawn("endless", pending());
        tasks.spawn_draining("port", async move {
            stop.cancelled().await;
            tokio::task::yield_now().await;
            drained.send(()).unwrap();
        });
        tasks.stop.cancel();
        tasks.join().await;
        assert_eq!(has_drained.try_recv(), Ok(()));
    }
}
