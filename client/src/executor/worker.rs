//! The worker for one model version. It handles assignments in sequence, and runs at most one task.

use super::{
    decide::{Action, Ask, Current, Head, Phase, Refusal, decide},
    order::{Assignment, Payload, enqueue},
    reports::{Live, Outcome},
    run::{Failure, MAX_RECLAIMS, Shared, Task, Work},
};
use crate::{
    store::{Fence, FenceError},
    task::{TaskFailure, blocking, internal},
    transport::PeerAddress,
};
use mooncake_proto::{ids::ModelRef, manifest::Seal};
use mooncake_runtime::task::spawn;
use parking_lot::Mutex;
use std::{collections::VecDeque, path::PathBuf, sync::Arc};
use tokio::{
    sync::{Notify, watch},
    task::JoinHandle,
};
use tokio_util::sync::CancellationToken;

type Obeyed = Result<Result<(), FenceError>, TaskFailure>;

/// The number of bytes that must be freed, if a lack of space is why a fencing token could not be stored.
fn shortage_bytes(result: &Obeyed) -> Option<u64> {
    match result {
        Ok(Err(FenceError::Store(error))) => error.shortage_bytes(),
        _ => None,
    }
}

#[derive(Debug, Default)]
struct Queue {
    assignments: VecDeque<Assignment>,
    /// The worker has no task and is handling no assignment, so it can be dropped.
    idle: bool,
}

/// The assignments that wait for a worker.
#[derive(Debug, Default)]
pub(super) struct Inbox {
    /// The lock is held only for a push or a pop.
    queue: Mutex<Queue>,
    pushed: Notify,
}

impl Inbox {
    pub(super) fn push(&self, assignment: Assignment) {
        let stale = enqueue(&mut self.queue.lock().assignments, assignment);
        match stale {
            Some(assignment) => log_stale(&assignment),
            None => self.pushed.notify_one(),
        }
    }

    /// Whether the worker can be dropped without losing anything.
    pub(super) fn is_idle(&self) -> bool {
        let queue = self.queue.lock();
        queue.idle && queue.assignments.is_empty()
    }

    /// Waits for the next assignment.
    async fn pop(&self, has_task: bool) -> Assignment {
        loop {
            let pushed = self.pushed.notified();
            {
                let mut queue = self.queue.lock();
                if let Some(assignment) = queue.assignments.pop_front() {
                    queue.idle = false;
                    return assignment;
                }
                // Most workers never get another assignment, so free the queue's memory.
                queue.assignments = VecDeque::new();
                queue.idle = !has_task;
            }
            pushed.await;
        }
    }
}

fn log_stale(assignment: &Assignment) {
    tracing::warn!(
        model = %assignment.model, fence = %assignment.fence, term = assignment.term,
        "refused a stale task assignment, probably from a former leader: a later attempt is already assigned"
    );
}

type TaskResult = Result<(Seal, PathBuf), Failure>;

struct Running {
    cancel: CancellationToken,
    peers: watch::Sender<Vec<PeerAddress>>,
    seal: watch::Sender<Option<Seal>>,
    handle: JoinHandle<TaskResult>,
}

pub(super) struct Worker {
    shared: Arc<Shared>,
    model: ModelRef,
    inbox: Arc<Inbox>,
    /// The parent of every task's cancellation token.
    stop: CancellationToken,
    accepted_fence: Fence,
    current: Option<Current>,
    running: Option<Running>,
}

impl Worker {
    pub(super) fn new(
        shared: Arc<Shared>,
        model: ModelRef,
        inbox: Arc<Inbox>,
        stop: CancellationToken,
    ) -> Self {
        // Restore the latest task's state, because an earlier worker for this model version may have been dropped.
        let current = shared.reports.settled(&model);
        Self {
            shared,
            model,
            inbox,
            stop,
            accepted_fence: Fence::default(),
            current,
            running: None,
        }
    }

    /// Runs until shutdown, or until the executor drops this worker for another.
    pub(super) async fn run(mut self) {
        loop {
            let busy = self.running.is_some();
            let inbox = self.inbox.clone();
            let ended = async {
                match &mut self.running {
                    Some(running) => (&mut running.handle).await,
                    None => std::future::pending().await,
                }
            };
            // `pop` is cancel safe: it removes an assignment only when it completes.
            tokio::select! {
                biased;
                () = self.stop.cancelled() => break,
                result = ended => {
                    self.running = None;
                    self.finish(result.unwrap_or_else(|e| Err(internal(&e.to_string()).into())));
                }
                assignment = inbox.pop(busy) => self.handle(assignment).await,
            }
        }
        // The task has already been canceled, because its token is a child of `stop`. Wait for it to end.
        self.stop_running().await;
    }

    async fn handle(&mut self, assignment: Assignment) {
        let head = assignment.head();
        let action = decide(self.current.as_ref(), self.accepted_fence, &head);
        tracing::debug!(model = %self.model, fence = %assignment.fence, ask = ?head.ask, ?action, "task assignment");
        if action.obeys() && !self.persist_fence(&assignment).await {
            return;
        }
        if matches!(action, Action::Start | Action::Replace) {
            return self.start(assignment).await;
        }
        match (action, assignment.payload) {
            (Action::Update, Payload::Acquire(a)) => self.update_seal(a.expected_seal),
            (Action::Update, Payload::Replicate(r)) => {
                self.update_peers(r.peers);
                self.update_seal(r.seal);
                self.shared.reports.repeat(&self.model);
            }
            (Action::Repeat, _) => self.shared.reports.repeat(&self.model),
            (Action::TakePeers, Payload::PeersChanged(peers)) => self.update_peers(peers),
            (Action::TakeSeal, Payload::Sealed(seal)) => self.update_seal(Some(seal)),
            (Action::Stop, Payload::Revoke(reason)) => {
                let was_running = self.stop_running().await;
                self.revoked(assignment.fence);
                if was_running {
                    tracing::info!(model = %self.model, fence = %assignment.fence, "task revoked: {reason}; verified blocks are kept");
                } else {
                    // A new leader revokes as a precaution, even if nothing is running.
                    tracing::debug!(model = %self.model, fence = %assignment.fence, "revoked: {reason}");
                }
            }
            (Action::Remove, Payload::Delete(reason)) => {
                self.stop_running().await;
                self.revoked(assignment.fence);
                let (store, model) = (self.shared.store.clone(), self.model.clone());
                let _slot = self.shared.removals.acquire().await.expect("never closed");
                match blocking(move || store.remove_staging(&model)).await {
                    Ok(Ok(())) => {
                        tracing::info!(model = %self.model, fence = %assignment.fence, "staging removed: {reason}")
                    }
                    Ok(Err(error)) => {
                        tracing::warn!(model = %self.model, %error, "staging could not be removed")
                    }
                    Err(error) => {
                        tracing::error!(model = %self.model, %error, "staging could not be removed")
                    }
                }
            }
            (Action::Refuse(refusal), _) => self.refuse(&head, refusal),
            // `Ignore`, and pairs that `decide` never produces.
            _ => {}
        }
    }

    /// Persists the assignment's fencing token. Returns `false` if the assignment must not be carried out.
    async fn persist_fence(&mut self, assignment: &Assignment) -> bool {
        let fence = assignment.fence;
        let mut result = self.obey(fence).await;
        // On a disk that is completely full, a task needs space before it can even start.
        if matches!(assignment.head().ask, Ask::Task(_)) && shortage_bytes(&result).is_some() {
            let retries = async {
                let _reclaiming = self.shared.reclaimer.lock.lock().await;
                for _ in 0..MAX_RECLAIMS {
                    result = self.obey(fence).await;
                    let Some(bytes) = shortage_bytes(&result) else {
                        break;
                    };
                    // Request the space as a best effort, because the leader answers such a request even if the job is
                    // canceled meanwhile.
                    if !self.shared.reclaim(bytes, true).await.unwrap_or(false) {
                        break;
                    }
                }
            };
            self.stop.run_until_cancelled(retries).await;
        }
        let failure = match result {
            Ok(Ok(())) => {
                self.accepted_fence = self.accepted_fence.max(fence);
                return true;
            }
            Ok(Err(FenceError::Stale { highest, .. })) => {
                self.accepted_fence = self.accepted_fence.max(highest);
                self.refuse(&assignment.head(), Refusal::StaleFence);
                return false;
            }
            Ok(Err(FenceError::Store(e))) => super::run::store_failure(&e),
            Err(failure) => failure,
        };
        tracing::error!(
            model = %self.model, %fence, code = %failure.code,
            "cannot store the fencing token: {}", failure.message
        );
        if let Ask::Task(kind) = assignment.head().ask {
            self.shared
                .reports
                .refuse(&self.model, assignment.generation, fence, kind, &failure);
        }
        false
    }

    async fn obey(&self, fence: Fence) -> Obeyed {
        let (store, model) = (self.shared.store.clone(), self.model.clone());
        let _slot = self.shared.fence_syncs.acquire().await.expect("never closed");
        blocking(move || store.obey(&model, fence)).await
    }

    fn refuse(&self, head: &Head, refusal: Refusal) {
        let Head {
            generation,
            fence,
            ask,
        } = *head;
        let floor = self
            .current
            .map_or(self.accepted_fence, |c| self.accepted_fence.max(c.fence));
        let why = match refusal {
            Refusal::StaleFence => {
                format!("its fencing token {fence} is below {floor}, which this node has already accepted")
            }
            Refusal::StaleGeneration => {
                "this node was assigned a later generation of the model version with the same fencing token"
                    .to_owned()
            }
            Refusal::Revoked => format!("attempt {fence} has already been revoked"),
        };
        tracing::warn!(model = %self.model, %fence, "refused a task assignment: {why}");
        let code = match refusal {
            Refusal::StaleFence | Refusal::StaleGeneration => "stale_fence",
            // The master revoked the attempt itself, and expects no report.
            Refusal::Revoked => return,
        };
        if let Ask::Task(kind) = ask {
            let failure = TaskFailure::retryable(
                code,
                format!("the task assignment for {} was refused: {why}", self.model),
            );
            self.shared
                .reports
                .refuse(&self.model, generation, fence, kind, &failure);
        }
    }

    async fn start(&mut self, assignment: Assignment) {
        let (generation, fence) = (assignment.generation, assignment.fence);
        let work = match assignment.payload {
            Payload::Acquire(download) => Work::Download(download),
            Payload::Replicate(replication) => Work::Replicate(replication),
            // `decide` never starts a task for the other payloads.
            _ => return,
        };
        if self.stop_running().await {
            tracing::info!(model = %self.model, %fence, "stopped the running attempt to start a later one");
        }
        let kind = work.kind();
        let (peers, seal) = match &work {
            Work::Download(a) => (Vec::new(), a.expected_seal),
            Work::Replicate(r) => (r.peers.iter().cloned().map(PeerAddress::from).collect(), r.seal),
        };
        let (peers, seal) = (watch::Sender::new(peers), watch::Sender::new(seal));
        let cancel = self.stop.child_token();
        let limit = self.shared.download_limit.clone();
        let live = Arc::new(Live::new(limit, assignment.scope, assignment.bases));
        self.shared
            .reports
            .start(&self.model, generation, fence, kind, live.clone());
        let task = Task {
            share: assignment.share,
            origin: assignment.origin,
            is_repair: false,
            bucket_copies: assignment.bucket_copies,
            reuse: Default::default(),
            shared: self.shared.clone(),
            model: self.model.clone(),
            generation,
            fence,
            live,
            peers: peers.subscribe(),
            seal: seal.subscribe(),
            cancel: cancel.clone(),
        };
        tracing::info!(model = %self.model, %fence, kind = kind.name(), peers = peers.borrow().len(), "task starts");
        self.current = Some(Current {
            generation,
            fence,
            kind,
            phase: Phase::Running,
        });
        self.running = Some(Running {
            cancel,
            peers,
            seal,
            handle: spawn(task.run(work)),
        });
    }

    fn finish(&mut self, result: TaskResult) {
        let Some(current) = &mut self.current else { return };
        let (fence, kind) = (current.fence, current.kind.name());
        current.phase = Phase::Ended;
        match result {
            Ok((seal, path)) => {
                tracing::info!(model = %self.model, %fence, kind, path = %path.display(), "staged");
                self.shared
                    .reports
                    .record(&self.model, fence, Outcome::Staged(seal, path), "");
            }
            // Shutdown is not a failure. Any other cancellation must be reported, or the master would wait forever.
            Err(Failure { public, .. }) if public.is_canceled() && self.stop.is_cancelled() => {}
            Err(Failure {
                public: failure,
                private_detail,
            }) => {
                let detail = self.shared.private_detail(&failure).unwrap_or(private_detail);
                tracing::warn!(model = %self.model, %fence, kind, code = %failure.code, retryable = failure.retryable, "task failed: {}{detail}", failure.message);
                self.shared
                    .reports
                    .record(&self.model, fence, Outcome::Failed(failure), &detail);
            }
        }
    }

    /// Stops the task, and waits until it no longer touches the local copy. Returns whether one was running.
    async fn stop_running(&mut self) -> bool {
        let Some(running) = self.running.take() else {
            return false;
        };
        running.cancel.cancel();
        if let Err(e) = running.handle.await {
            tracing::error!(model = %self.model, error = %e, "the stopped task had panicked");
        }
        true
    }

    fn revoked(&mut self, fence: Fence) {
        if let Some(current) = &mut self.current {
            current.fence = fence;
            current.phase = Phase::Revoked;
        }
        self.shared.reports.forget(&self.model, self.current);
    }

    fn update_peers(&self, peers: Vec<mooncake_proto::pb::session::Peer>) {
        let Some(running) = &self.running else { return };
        let peers: Vec<_> = peers.into_iter().map(PeerAddress::from).collect();
        running.peers.send_if_modified(|now| {
            let changed = *now != peers;
            *now = peers;
            changed
        });
    }

    fn update_seal(&self, seal: Option<Seal>) {
        let (Some(running), Some(seal)) = (&self.running, seal) else {
            return;
        };
        running.seal.send_if_modified(|now| {
            let changed = *now != Some(seal);
            *now = Some(seal);
            changed
        });
    }
}
