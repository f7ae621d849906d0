//! Runs the leader's task assignments and reports their outcomes.
//!
//! A task stages one model version: it downloads it from the source or replicates it from peers, checks it against the
//! seal (the committed root digest), and moves it to its final directory. Each assignment carries a fencing token,
//! which rises with every attempt.
//!
//! Guarantees:
//! - Each model version has one task at a time. A later attempt starts after the earlier one has stopped.
//! - An assignment with a lower fencing token than one already accepted changes nothing, even after a restart.
//! - A repeated assignment (after a reconnect, or from the next leader) restarts nothing while its outcome is kept.
//!   Outcomes are kept for [`MAX_OUTCOMES`] model versions.
//! - A task continues while no master is reachable, and its outcome is kept ([`Reports`]).
//!
//! Assignments do not survive a restart, but verified blocks do. The master sees them in the local inventory and
//! resends the assignment.

mod decide;
mod order;
mod reclaim;
mod reports;
mod requests;
mod run;
mod share;
#[cfg(test)]
mod tests;
mod transfer;
mod usage;
mod worker;

pub(crate) use decide::TaskKind;
pub(crate) use order::{Assignment, OrderError, Payload, Redacted};
pub(crate) use reports::{Cursor, Outcome, Reports, Totals, wire_failure};
pub(crate) use run::{MAX_BEGINS, MAX_PUBLISHES, store_failure};
pub(crate) use transfer::{AcquireJob, Boxed, FetchJob, Transfer};

use crate::{catalog::Publisher, rate::Rate, store::Store};
use futures_util::FutureExt;
use mooncake_proto::ids::ModelRef;
use parking_lot::Mutex;
use requests::{MAX_CHECKS, MAX_SUMMARIES};
use run::{MAX_FENCE_SYNCS, MAX_REMOVALS, Shared};
use std::{collections::HashMap, sync::Arc};
use tokio::sync::Semaphore;
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use worker::{Inbox, Worker};

/// The executor's maximum number of concurrent blocking calls.
pub(crate) fn blocking_calls(limits: &crate::budget::Limits) -> usize {
    let fixed = MAX_BEGINS + MAX_PUBLISHES + MAX_FENCE_SYNCS + MAX_REMOVALS + 3 * MAX_CHECKS + 1;
    fixed + limits.rehashes() + limits.local_copies() + limits.signature_readers()
}

/// Beyond this many workers, the oldest idle one is dropped, since each takes some kilobytes. Nothing is lost: the
/// store keeps its model's fencing token and blocks, and the reports keep its outcome.
const MAX_WORKERS: usize = 128;

struct Handle {
    inbox: Arc<Inbox>,
    stop: CancellationToken,
    /// Sequence number of the worker's latest assignment.
    last_used: u64,
}

#[derive(Default)]
struct Workers {
    by_model: HashMap<ModelRef, Handle>,
    sequence: u64,
}

/// A handle to the executor, cheap to clone.
#[derive(Clone)]
pub(crate) struct Executor {
    shared: Arc<Shared>,
    /// Locked across lookup and push, so that no assignment goes to a worker that is being dropped.
    workers: Arc<Mutex<Workers>>,
    stop: CancellationToken,
    tasks: TaskTracker,
    /// The runtime for tasks. Assignments arrive from the session's runtime.
    runtime: tokio::runtime::Handle,
}

impl Executor {
    /// Starts the executor, whose tasks will run on the current runtime. `download_limit` must be the limiter that
    /// `transfer` uses.
    ///
    /// With a `publisher`, deletions remove a model's links first, and eviction leaves linked models alone. If it has
    /// trusted keys, tasks stage only signed models.
    pub(crate) fn start(
        store: Store,
        transfer: Arc<dyn Transfer>,
        reports: Arc<Reports>,
        publisher: Option<Arc<Publisher>>,
        download_limit: Arc<Rate>,
    ) -> Self {
        let limits = store.resources().limits;
        let shared = Shared {
            store,
            transfer,
            reports,
            downloads: Semaphore::new(mooncake_proto::MAX_ACQUISITIONS),
            begins: Semaphore::new(MAX_BEGINS),
            rehashes: Semaphore::new(limits.rehashes()),
            publishes: Semaphore::new(MAX_PUBLISHES),
            fence_syncs: Semaphore::new(MAX_FENCE_SYNCS),
            removals: Semaphore::new(MAX_REMOVALS),
            local_copies: Semaphore::new(limits.local_copies()),
            checks: Arc::new(Semaphore::new(MAX_CHECKS)),
            deletions: Arc::new(Semaphore::new(MAX_CHECKS)),
            inspections: Arc::new(Semaphore::new(MAX_CHECKS)),
            summaries: Semaphore::new(MAX_SUMMARIES),
            reclaimer: Default::default(),
            publisher,
            download_limit,
        };
        Self {
            shared: Arc::new(shared),
            workers: Arc::default(),
            stop: CancellationToken::new(),
            tasks: TaskTracker::new(),
            runtime: tokio::runtime::Handle::current(),
        }
    }

    /// Queues an assignment. Never blocks on a disk or on a task.
    pub(crate) fn assign(&self, assignment: Assignment) {
        if self.stop.is_cancelled() {
            return;
        }
        let mut workers = self.workers.lock();
        workers.sequence += 1;
        let last_used = workers.sequence;
        if let Some(handle) = workers.by_model.get_mut(&assignment.model) {
            handle.last_used = last_used;
            handle.inbox.push(assignment);
            return;
        }
        if workers.by_model.len() >= MAX_WORKERS {
            let idle = workers
                .by_model
                .iter()
                .filter(|(_, h)| h.inbox.is_idle())
                .min_by_key(|(_, h)| h.last_used);
            if let Some(oldest) = idle.map(|(m, _)| m.clone())
                && let Some(handle) = workers.by_model.remove(&oldest)
            {
                handle.stop.cancel();
            }
        }
        let (inbox, stop) = (Arc::new(Inbox::default()), self.stop.child_token());
        let worker = Worker::new(
            self.shared.clone(),
            assignment.model.clone(),
            inbox.clone(),
            stop.clone(),
        );
        self.tasks.spawn_on(worker.run().boxed(), &self.runtime);
        let model = assignment.model.clone();
        inbox.push(assignment);
        workers.by_model.insert(
            model,
            Handle {
                inbox,
                stop,
                last_used,
            },
        );
    }

    pub(crate) fn reclaimer(&self) -> &reclaim::Reclaimer {
        &self.shared.reclaimer
    }

    /// The progress and outcomes of tasks.
    pub(crate) fn reports(&self) -> &Arc<Reports> {
        &self.shared.reports
    }

    /// Whether a task for the model is running or waiting, so that its staging must not expire.
    pub(crate) fn wants(&self, model: &ModelRef) -> bool {
        matches!(
            self.shared.reports.outcome(model),
            Some(Outcome::Running | Outcome::Acquired(_))
        ) || self
            .workers
            .lock()
            .by_model
            .get(model)
            .is_some_and(|h| !h.inbox.is_idle())
    }

    /// Stops every task and waits until none touches the store. Verified blocks are kept.
    pub(crate) async fn shutdown(&self) {
        self.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }
}
