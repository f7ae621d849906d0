//! Starts and stops the parts of a master that run beside consensus.

use crate::{consensus::Change, context::MasterContext, resources::Resources, threads::Threads};
use futures_util::{FutureExt as _, TryFutureExt as _};
use mooncake_proto::hello::HelloStream;
use std::{io, panic::AssertUnwindSafe, sync::Arc, time::Duration};
use tokio::sync::watch;
use tokio_stream::Stream;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

/// Threads for node sessions: one may be busy with reported state while the other handles heartbeats.
const SESSION_THREADS: usize = 2;
/// How long shutdown waits for work in progress.
const STOP_TIME: Duration = Duration::from_secs(10);

impl MasterContext {
    async fn watch_changes(self: Arc<Self>, cancel: CancellationToken) {
        use tokio::sync::broadcast::error::RecvError;
        let mut changes = self.consensus.changes();
        loop {
            let event = tokio::select! {
                event = changes.recv() => event,
                () = cancel.cancelled() => return,
            };
            match event {
                Ok(Change::Jobs(jobs)) => jobs.iter().for_each(|job| self.waiters.wake(job)),
                // Only the leader counts ended jobs, so that the sum over all masters has each job once.
                Ok(Change::Ended(jobs)) => {
                    if self.consensus.leadership().borrow().is_serving {
                        jobs.iter()
                            .for_each(|(status, took)| self.metrics.job_ended(*status, *took));
                    }
                }
                Ok(Change::Everything) | Err(RecvError::Lagged(_)) => self.waiters.wake_all(),
                Err(RecvError::Closed) => return,
            }
            self.wake.notify_one();
        }
    }

    async fn watch_leader(self: Arc<Self>, cancel: CancellationToken) {
        let mut watch = self.consensus.leadership();
        let mut before = None;
        loop {
            let leader = watch.borrow_and_update().leader.as_ref().map(|l| l.id);
            if leader.is_some() && leader != before {
                self.metrics.leader_changes.inc();
                before = leader;
            }
            tokio::select! {
                changed = watch.changed() => if changed.is_err() { return },
                () = self.confirm_clock() => {}
                () = cancel.cancelled() => return,
            }
        }
    }
}

/// Everything that runs on one master beside consensus.
pub struct Serving {
    ctx: Arc<MasterContext>,
    /// Stops accepting HTTP connections.
    http: CancellationToken,
    /// Stops sessions, reconciler and watchers.
    rest: CancellationToken,
    tasks: TaskTracker,
    /// The first part that ended unexpectedly.
    failed: watch::Receiver<Option<Arc<str>>>,
    /// The threads of the sessions, and the one that notices stalls.
    _threads: [Threads; 2],
}

/// Runs an essential part, and reports to [`Serving::failed`] if it returns or panics before `stop`. A leader without a
/// reconciler would accept jobs and never run them.
async fn vital(
    what: &'static str,
    part: impl Future<Output = Result<(), String>>,
    stop: CancellationToken,
    failed: watch::Sender<Option<Arc<str>>>,
) {
    let outcome = AssertUnwindSafe(part).catch_unwind().await;
    if stop.is_cancelled() {
        return;
    }
    let why = match outcome {
        Ok(Ok(())) => format!("{what} ended"),
        Ok(Err(error)) => format!("{what} ended: {error}"),
        Err(_) => format!("{what} panicked; the log above says where"),
    };
    failed.send_if_modified(|first| {
        let is_first = first.is_none();
        if is_first {
            *first = Some(why.into());
        }
        is_first
    });
}

impl Serving {
    /// Starts the HTTP port, the node sessions, the reconciler and the wakers of long polls.
    pub fn start<S>(ctx: Arc<MasterContext>, http: std::net::TcpListener, sessions: S) -> io::Result<Self>
    where
        S: Stream<Item = io::Result<HelloStream>> + Send + 'static,
    {
        Self::new(ctx, http, sessions, &Resources::default())
    }

    pub(crate) fn new(
        ctx: Arc<MasterContext>,
        http: std::net::TcpListener,
        sessions: impl Stream<Item = io::Result<HelloStream>> + Send + 'static,
        resources: &Resources,
    ) -> io::Result<Self> {
        let threads = Threads::start("sessions", SESSION_THREADS, resources)?;
        for runtime in [tokio::runtime::Handle::current(), threads.handle().clone()] {
            ctx.consensus.health().watch_runtime(runtime);
        }
        http.set_nonblocking(true)?;
        let listener = tokio::net::TcpListener::from_std(http)?;
        let (http, rest) = (ctx.stopping.clone(), CancellationToken::new());
        let tasks = TaskTracker::new();
        let (failing, failed) = watch::channel(None);
        let port = crate::http::serve(ctx.clone(), listener, http.clone());
        tasks.spawn(vital("the HTTP port", port.map(Ok), http.clone(), failing.clone()).boxed());
        let served = crate::session::serve(ctx.clone(), sessions, rest.clone());
        tasks.spawn_on(
            vital(
                "the node sessions' port",
                served.map_err(|error| error.to_string()),
                rest.clone(),
                failing.clone(),
            )
            .boxed(),
            threads.handle(),
        );
        tasks.spawn(
            vital(
                "the task that watches state changes",
                ctx.clone().watch_changes(rest.clone()).map(Ok),
                rest.clone(),
                failing.clone(),
            )
            .boxed(),
        );
        tasks.spawn(
            vital(
                "the task that watches the leadership",
                ctx.clone().watch_leader(rest.clone()).map(Ok),
                rest.clone(),
                failing.clone(),
            )
            .boxed(),
        );
        let enforcement = rest
            .clone()
            .run_until_cancelled_owned(crate::keys::enforce(ctx.clone()));
        tasks.spawn(
            vital(
                "the enforcement of revocations",
                enforcement.map(|_| Ok(())),
                rest.clone(),
                failing.clone(),
            )
            .boxed(),
        );
        tasks.spawn(
            rest.clone()
                .run_until_cancelled_owned(crate::http::probe_masters(ctx.clone()))
                .boxed(),
        );
        let reconciler = crate::reconciler::run(ctx.clone(), rest.clone());
        tasks.spawn(
            vital(
                "the reconciler",
                reconciler.map(Ok),
                rest.clone(),
                failing.clone(),
            )
            .boxed(),
        );
        tasks.close();
        let (ticker, ticking) = (Threads::start("stalls", 1, resources)?, ctx.clone());
        let ticks = async move { ticking.stalls.tick().await };
        ticker
            .handle()
            .spawn(rest.clone().run_until_cancelled_owned(ticks));
        Ok(Self {
            ctx,
            http,
            rest,
            tasks,
            failed,
            _threads: [threads, ticker],
        })
    }

    /// Waits until a part ends unexpectedly, and returns which and why. The process must then exit.
    pub fn failed(&self) -> impl Future<Output = Arc<str>> + use<> {
        let mut failed = self.failed.clone();
        async move {
            match failed.wait_for(Option::is_some).await.map(|why| why.clone()) {
                Ok(Some(why)) => why,
                // All parts stopped normally.
                _ => std::future::pending().await,
            }
        }
    }

    /// The shared context.
    pub fn context(&self) -> &Arc<MasterContext> {
        &self.ctx
    }

    /// Stops accepting connections, finishes open requests (long polls return immediately) and ends the sessions,
    /// within a time limit.
    pub async fn stop(&self) {
        self.http.cancel();
        self.rest.cancel();
        if tokio::time::timeout(STOP_TIME, self.tasks.wait()).await.is_err() {
            tracing::warn!(
                "requests were still under way after {} s: they are cut off",
                STOP_TIME.as_secs()
            );
        }
    }
}

impl Drop for Serving {
    fn drop(&mut self) {
        self.http.cancel();
        self.rest.cancel();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn unexpected_task_exit_is_reported() {
        let run = async |part: futures_util::future::BoxFuture<'static, Result<(), String>>,
                         stopped: bool| {
            let (failing, failed) = watch::channel(None);
            let stop = CancellationToken::new();
            if stopped {
                stop.cancel();
            }
            vital("the part", part, stop, failing).await;
            failed.borrow().as_deref().map(str::to_owned)
        };
        let text = run(async { panic!("on purpose") }.boxed(), false).await;
        assert!(text.unwrap().contains("the part panicked"));
        let text = run(async { Err("no port".to_owned()) }.boxed(), false).await;
        assert_eq!(text.unwrap(), "the part ended: no port");
        assert_eq!(
            run(async { Ok(()) }.boxed(), false).await.unwrap(),
            "the part ended"
        );
        assert_eq!(run(async { Ok(()) }.boxed(), true).await, None, "it was stopped");
    }
}
