//! The progress and outcomes of tasks, for the session to send.
//!
//! An outcome is resent to every master that the node registers with, however long the outage, until a later
//! assignment, revocation or deletion supersedes it. Beyond [`MAX_OUTCOMES`] the oldest are dropped. Outcomes do not
//! survive a restart: the node then reports its local inventory, and the master resends its assignments.

use super::decide::{Current, Phase, TaskKind};
use crate::{
    activity::{self, Progress},
    rate::Rate,
    store::{Fence, LocalCopy},
    swarm::coding::Savings,
    task::{TaskFailure, TransferCounters},
};
use mooncake_proto::{
    api::{NodeTransfer, NodeTransfers, WaitReason},
    ids::ModelRef,
    manifest::Seal,
    pb::session as pb,
    scope::Scope,
};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet, HashMap, VecDeque},
    path::PathBuf,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};
use tokio::sync::watch;

/// The limit on kept outcomes, and on revoked attempts, of about 1 KiB each. A node is not expected to finish more
/// tasks during one outage of the masters.
pub(crate) const MAX_OUTCOMES: usize = 4096;
/// The limit on unsent refusals. Each responds to one assignment, so only a faulty master causes more. The newest are
/// kept.
const MAX_REFUSALS: usize = 256;
/// The limit on failed peers in one report, so that peers sending corrupt blocks cannot fill the frame.
pub(crate) const MAX_BAD_SOURCES: usize = 64;

/// The state that a running task shares with its transfer and its reports.
#[derive(Debug, Default)]
pub(crate) struct Live {
    /// The local copy, set once the store has created or resumed it.
    pub copy: OnceLock<Arc<LocalCopy>>,
    /// The byte counts of this attempt.
    pub counters: Arc<TransferCounters>,
    pub(crate) savings: Arc<Savings>,
    /// Records the source's failures before the local copy exists. See [`activity::BEFORE_FILES`].
    pub(crate) before_files: Arc<activity::Activity>,
    /// The task is copying files from other models on this node.
    pub(crate) is_copying: AtomicBool,
    /// The highest count seen so far of the bytes that the store has reread after a restart.
    rescanned_bytes: AtomicU64,
    /// The download limit that all tasks share.
    limit: Arc<Rate>,
    /// The scope of the token that requested the model.
    pub(crate) scope: Option<Arc<Scope>>,
    /// Identifies the bucket directory that the model comes from. Set only by a task that reads the source. See
    /// [`Transfer::bucket_location`](super::Transfer::bucket_location).
    pub(super) bucket_location: OnceLock<String>,
    /// The peers that the transfer gave up on, newest last. The lock is held only to add an entry or to clone the list.
    bad_sources: Mutex<VecDeque<pb::BadSource>>,
}

impl Live {
    pub(super) fn new(limit: Arc<Rate>, scope: Option<Scope>, bases: Vec<ModelRef>) -> Self {
        Self {
            savings: Arc::new(Savings {
                candidates: bases,
                ..Savings::default()
            }),
            limit,
            scope: scope.map(Arc::new),
            ..Self::default()
        }
    }

    /// The number of bytes read for verification. It only grows, which tells the leader that the task has not stalled.
    fn checked_bytes(&self) -> u64 {
        if let Some((read, _)) = self.copy.get().and_then(|copy| copy.rescan_progress()) {
            self.rescanned_bytes.fetch_max(read, Ordering::Relaxed);
        }
        self.counters.checked() + self.rescanned_bytes.load(Ordering::Relaxed)
    }

    /// Records a peer that the transfer gave up on.
    pub(crate) fn bad_source(&self, source: String, reason: String) {
        let mut bad = self.bad_sources.lock();
        bad.retain(|b| b.source != source);
        if bad.len() == MAX_BAD_SOURCES {
            bad.pop_front();
        }
        bad.push_back(pb::BadSource { source, reason });
    }
}

/// The state of a task.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Outcome {
    /// In progress.
    Running,
    /// Downloaded and verified, and waiting for the seal to be committed.
    Acquired(Seal),
    /// Published.
    Staged(Seal, PathBuf),
    /// The attempt failed.
    Failed(TaskFailure),
}

impl Outcome {
    /// The name used in logs and metric labels.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Acquired(_) => "acquired",
            Self::Staged(..) => "staged",
            Self::Failed(_) => "failed",
        }
    }

    fn is_final(&self) -> bool {
        matches!(self, Self::Staged(..) | Self::Failed(_))
    }
}

#[derive(Debug)]
struct Entry {
    generation: u64,
    fence: Fence,
    kind: TaskKind,
    outcome: Outcome,
    /// The running task's state. It is dropped when the task ends, so that a report does not keep the local copy open.
    live: Option<Arc<Live>>,
    /// The final report, once `live` is gone.
    final_report: Option<Box<pb::TaskReport>>,
    /// [`Inner::version`] at the last change of outcome. See [`Cursor`].
    version: u64,
}

impl Entry {
    /// What the task is currently waiting for, or `None` once it has ended.
    fn wait(&self) -> Option<pb::Wait> {
        let live = self.live.as_ref().filter(|_| !self.outcome.is_final())?;
        let Some(copy) = live.copy.get() else {
            let starting = || match live.counters.checked() {
                0 => activity::wait(WaitReason::Starting, "preparing the files"),
                _ => activity::wait(
                    WaitReason::Verifying,
                    "checking the copy that the node already has",
                ),
            };
            return Some(live.before_files.obstacle().unwrap_or_else(starting));
        };
        if let Some((read, total)) = copy.rescan_progress() {
            let detail = format!(
                "resuming: reread {} of the {} MiB that the node already has",
                read >> 20,
                total.div_ceil(1 << 20)
            );
            return Some(activity::wait(WaitReason::Verifying, &detail));
        }
        if copy.resources().downlink.is_yielding(copy.model()) {
            return Some(activity::wait(
                WaitReason::Queued,
                "yielding the link to a model of higher rank",
            ));
        }
        Some(copy.activity.wait(Progress {
            from_source: self.kind == TaskKind::Acquire,
            fetched_bytes: live.counters.load().0,
            checked_bytes: live.counters.checked(),
            is_verifying: copy.have_count() == copy.blocks().len()
                || copy.is_reading_locally()
                || live.is_copying.load(Ordering::Relaxed),
            is_limited: live.limit.is_reached(),
        }))
    }

    fn report(&self, model: &ModelRef, private_detail: &str) -> pb::TaskReport {
        if let Some(final_report) = &self.final_report {
            return (**final_report).clone();
        }
        let live = self.live.as_deref();
        let (fetched_bytes, refetched_bytes) = live.map_or((0, 0), |l| l.counters.load());
        let mut report = pb::TaskReport {
            model: Some(model.clone().into()),
            generation: self.generation,
            fence: Some(self.fence.into()),
            kind: match self.kind {
                TaskKind::Acquire => pb::TaskKind::Acquire,
                TaskKind::Replicate => pb::TaskKind::Replicate,
            } as i32,
            outcome: pb::TaskOutcome::Running as i32,
            wait: self.wait(),
            can_resume: true,
            source_pause_s: live.map_or(0, |l| l.before_files.pause_s()),
            fetched_bytes,
            refetched_bytes,
            checked_bytes: live.map_or(0, Live::checked_bytes),
            rdma_bytes: live.map_or(0, |l| l.counters.rdma()),
            saved_bytes: live.map_or(0, |l| l.savings.bytes.load(std::sync::atomic::Ordering::Relaxed)),
            base: live.and_then(|l| l.savings.base.get()).cloned().map(Into::into),
            bad_sources: live.map_or_default(|l| l.bad_sources.lock().iter().cloned().collect()),
            ..Default::default()
        };
        if let Some(copy) = live.and_then(|l| l.copy.get()) {
            report.verified_bytes = copy.stored_bytes();
            report.verified_blocks = copy.have_count().into();
            report.objects_done = copy.objects_done();
            report.unreachable_peers = copy.activity.unreachable_peers();
            report.source_pause_s = report.source_pause_s.max(copy.activity.pause_s());
            report.can_resume = copy
                .activity
                .can_resume(fetched_bytes, copy.manifest().total_size_bytes);
        }
        let outcome = match &self.outcome {
            Outcome::Running => pb::TaskOutcome::Running,
            Outcome::Acquired(seal) => {
                report.seal = Some((*seal).into());
                report.bucket_location = live
                    .and_then(|l| l.bucket_location.get())
                    .cloned()
                    .unwrap_or_default();
                let copy = live.and_then(|l| l.copy.get());
                report.extra_digests_checked =
                    copy.is_some_and(|it| it.matches_extra_digests.load(Ordering::Relaxed));
                // This node computed and checked every block's digest, after verifying the declared checksums.
                report.checksum_verified = true;
                pb::TaskOutcome::Acquired
            }
            Outcome::Staged(seal, path) => {
                report.seal = Some((*seal).into());
                report.local_path = path.to_string_lossy().into_owned();
                report.checksum_verified = true;
                pb::TaskOutcome::Staged
            }
            Outcome::Failed(failure) => {
                report.failure = Some(pb::Failure {
                    private_detail: private_detail.to_owned(),
                    ..wire_failure(failure)
                });
                pb::TaskOutcome::Failed
            }
        };
        report.outcome = outcome as i32;
        // Taking the traffic counters is safe here, because a final report is built only once.
        if self.outcome.is_final() {
            let copy = live.and_then(|live| live.copy.get());
            report.traffic = copy.map_or(Some(pb::Traffic::default()), |it| it.traffic.take());
        }
        report
    }
}

/// Longest message of a failure, in bytes: a report must fit a frame with many others.
const MAX_FAILURE_MESSAGE_BYTES: usize = 4096;

pub(crate) fn wire_failure(failure: &TaskFailure) -> pb::Failure {
    let mut message = failure.message.clone();
    if message.len() > MAX_FAILURE_MESSAGE_BYTES {
        message.truncate(message.floor_char_boundary(MAX_FAILURE_MESSAGE_BYTES));
        message.push('…');
    }
    pb::Failure {
        code: failure.code.clone(),
        message,
        retryable: failure.retryable,
        ..Default::default()
    }
}

/// The latest task of each model version, indexed so that a report does not read the thousands that ended earlier.
#[derive(Debug, Default)]
struct Entries {
    all: BTreeMap<ModelRef, Entry>,
    running: BTreeSet<ModelRef>,
    /// The tasks that have ended, keyed by [`Entry::version`].
    ended: BTreeMap<u64, ModelRef>,
}

impl Entries {
    /// Inserts an entry, and returns the one that it replaces.
    fn insert(&mut self, model: &ModelRef, entry: Entry) -> Option<Entry> {
        let old = self.remove(model);
        if entry.outcome.is_final() {
            self.ended.insert(entry.version, model.clone());
        } else {
            self.running.insert(model.clone());
        }
        self.all.insert(model.clone(), entry);
        old
    }

    fn remove(&mut self, model: &ModelRef) -> Option<Entry> {
        let entry = self.all.remove(model)?;
        self.running.remove(model);
        self.ended.remove(&entry.version);
        Some(entry)
    }

    fn running(&self) -> impl Iterator<Item = (&ModelRef, &Entry)> {
        self.running.iter().map(|model| (model, &self.all[model]))
    }

    fn ended_after(&self, version: u64) -> impl Iterator<Item = (&ModelRef, &Entry)> {
        let models = self.ended.range(version + 1..);
        models.map(|(_, model)| (model, &self.all[model]))
    }
}

#[derive(Debug, Default)]
struct Inner {
    entries: Entries,
    refusals: VecDeque<pb::TaskReport>,
    /// Revoked attempts, which must not start again. Each has the `version` at which it was revoked, so that the oldest
    /// can be dropped.
    revoked: HashMap<ModelRef, (u64, Current)>,
    version: u64,
    /// The bytes of tasks that have ended or left `entries`.
    past_bytes: Moved,
    outcomes: BTreeMap<(TaskKind, &'static str), u64>,
}

impl Inner {
    /// Keeps the byte counts of a task that ends or is removed.
    fn keep_counts(&mut self, live: Option<&Live>) {
        let Some(live) = live else { return };
        self.past_bytes.add(&live.counters);
    }
}

/// Transferred payload bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Moved {
    /// The bytes received from sources and peers.
    pub fetched_bytes: u64,
    /// The part of `fetched_bytes` that was fetched again.
    pub refetched_bytes: u64,
    /// The part of `fetched_bytes` that was discarded as duplicate.
    pub duplicate_bytes: u64,
}

impl Moved {
    fn add(&mut self, counters: &TransferCounters) {
        let (fetched, refetched) = counters.load();
        self.fetched_bytes += fetched;
        self.refetched_bytes += refetched;
        self.duplicate_bytes += counters.duplicate();
    }
}

/// Counts since the start of the process, for metrics.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Totals {
    /// The bytes of all tasks.
    pub moved: Moved,
    /// How many times tasks have reached each outcome, by task kind and outcome name.
    pub outcomes: BTreeMap<(TaskKind, &'static str), u64>,
    /// Tasks that have not ended, by kind.
    pub running: BTreeMap<TaskKind, u64>,
}

/// All reports of this node. Shared by the executor, which writes, and the session, which sends.
#[derive(Debug)]
pub(crate) struct Reports {
    /// The lock is held briefly. A local copy's locks may be taken while holding it, never the other way round.
    inner: Mutex<Inner>,
    /// Incremented when an outcome changes, so that the session sends it immediately.
    changed: watch::Sender<u64>,
}

impl Default for Reports {
    fn default() -> Self {
        Self {
            inner: Mutex::default(),
            changed: watch::Sender::new(0),
        }
    }
}

/// What one session has sent. For a new cursor, every report is due.
#[derive(Debug, Default)]
pub(crate) struct Cursor {
    version: u64,
    sent: HashMap<ModelRef, pb::TaskReport>,
}

impl Reports {
    /// Records the start of a task, which replaces the model version's earlier report.
    pub(crate) fn start(
        &self,
        model: &ModelRef,
        generation: u64,
        fence: Fence,
        kind: TaskKind,
        live: Arc<Live>,
    ) {
        let mut inner = self.inner.lock();
        inner.version += 1;
        let entry = Entry {
            generation,
            fence,
            kind,
            outcome: Outcome::Running,
            live: Some(live),
            final_report: None,
            version: inner.version,
        };
        *inner.outcomes.entry((kind, Outcome::Running.name())).or_default() += 1;
        inner.revoked.remove(model);
        if let Some(old) = inner.entries.insert(model, entry) {
            inner.keep_counts(old.live.as_deref());
        }
        self.notify(inner);
    }

    /// Sets the outcome of the task with the token `fence`. Does nothing if the model version has another task by now.
    /// `private_detail` is appended to a failure's message, but only for callers without a team scope.
    pub(crate) fn record(&self, model: &ModelRef, fence: Fence, outcome: Outcome, private_detail: &str) {
        let mut inner = self.inner.lock();
        if inner.entries.all.get(model).is_none_or(|e| e.fence != fence) {
            return;
        }
        let mut entry = inner.entries.remove(model).expect("it was just found");
        inner.version += 1;
        entry.outcome = outcome;
        entry.version = inner.version;
        entry.final_report = None;
        let counted = (entry.kind, entry.outcome.name());
        if entry.outcome.is_final() {
            entry.final_report = Some(Box::new(entry.report(model, private_detail)));
            let live = entry.live.take();
            inner.keep_counts(live.as_deref());
        }
        *inner.outcomes.entry(counted).or_default() += 1;
        inner.entries.insert(model, entry);
        if inner.entries.ended.len() > MAX_OUTCOMES
            && let Some(model) = inner.entries.ended.values().next().cloned()
        {
            tracing::warn!(%model, "too many outcomes are kept: the oldest is dropped");
            inner.entries.remove(&model);
        }
        self.notify(inner);
    }

    /// Marks the model version's report to be sent again.
    pub(crate) fn repeat(&self, model: &ModelRef) {
        let mut inner = self.inner.lock();
        inner.version += 1;
        if let Some(mut entry) = inner.entries.remove(model) {
            entry.version = inner.version;
            inner.entries.insert(model, entry);
        }
        self.notify(inner);
    }

    /// Drops the model version's report, and remembers the revoked attempt if there was one.
    pub(crate) fn forget(&self, model: &ModelRef, revoked: Option<Current>) {
        let mut inner = self.inner.lock();
        if let Some(old) = inner.entries.remove(model) {
            inner.keep_counts(old.live.as_deref());
        }
        let Some(revoked) = revoked else { return };
        inner.version += 1;
        let version = inner.version;
        inner.revoked.insert(model.clone(), (version, revoked));
        if inner.revoked.len() > MAX_OUTCOMES {
            let oldest = inner.revoked.iter().min_by_key(|(_, (version, _))| *version);
            if let Some(oldest) = oldest.map(|(m, _)| m.clone()) {
                inner.revoked.remove(&oldest);
            }
        }
    }

    /// The model version's latest task, if it has ended or was revoked.
    pub(crate) fn settled(&self, model: &ModelRef) -> Option<Current> {
        let inner = self.inner.lock();
        let ended = inner.entries.all.get(model).filter(|e| e.outcome.is_final());
        let ended = ended.map(|e| Current {
            generation: e.generation,
            fence: e.fence,
            kind: e.kind,
            phase: Phase::Ended,
        });
        ended.or_else(|| inner.revoked.get(model).map(|(_, revoked)| *revoked))
    }

    /// Reports a refused assignment. It is sent once, to the current master.
    pub(crate) fn refuse(
        &self,
        model: &ModelRef,
        generation: u64,
        fence: Fence,
        kind: TaskKind,
        failure: &TaskFailure,
    ) {
        let entry = Entry {
            generation,
            fence,
            kind,
            outcome: Outcome::Failed(failure.clone()),
            live: None,
            final_report: None,
            version: 0,
        };
        let mut inner = self.inner.lock();
        if inner.refusals.len() == MAX_REFUSALS {
            inner.refusals.pop_front();
        }
        inner.refusals.push_back(entry.report(model, ""));
        self.notify(inner);
    }

    fn notify(&self, inner: parking_lot::MutexGuard<'_, Inner>) {
        drop(inner);
        self.changed.send_modify(|n| *n += 1);
    }

    /// Fires when an outcome changed.
    pub(crate) fn changed(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    /// The outcome of the model version's latest task.
    pub(crate) fn outcome(&self, model: &ModelRef) -> Option<Outcome> {
        self.inner
            .lock()
            .entries
            .all
            .get(model)
            .map(|e| e.outcome.clone())
    }

    /// Lists the tasks that have not ended. The pins of each transfer are not filled in.
    pub(crate) fn transfers(&self) -> NodeTransfers {
        let mut all = NodeTransfers::default();
        all.transfers
            .extend(self.inner.lock().entries.running().filter_map(|(model, entry)| {
                let wait = entry.wait()?;
                let mut transfer =
                    NodeTransfer::new(model.clone(), WaitReason::named(&wait.reason), wait.detail);
                if let Some(copy) = entry.live.as_ref()?.copy.get() {
                    (transfer.staged_bytes, transfer.total_bytes) =
                        (copy.stored_bytes(), copy.manifest().total_size_bytes);
                }
                Some(transfer)
            }));
        all
    }

    /// The cumulative byte and task counts, for metrics.
    pub(crate) fn totals(&self) -> Totals {
        let inner = self.inner.lock();
        let mut totals = Totals {
            moved: inner.past_bytes,
            outcomes: inner.outcomes.clone(),
            running: BTreeMap::new(),
        };
        for (_, entry) in inner.entries.running() {
            if let Some(live) = &entry.live {
                totals.moved.add(&live.counters);
            }
            *totals.running.entry(entry.kind).or_default() += 1;
        }
        totals
    }

    /// The outcomes and progress that have changed since `cursor`, and whether any task is still running, in which
    /// case the caller should poll again soon.
    pub(crate) fn take_due(&self, cursor: &mut Cursor) -> (Vec<pb::TaskReport>, bool) {
        let mut inner = self.inner.lock();
        let mut out: Vec<_> = inner.refusals.drain(..).collect();
        let entries = &inner.entries;
        for (model, entry) in entries.ended_after(cursor.version).chain(entries.running()) {
            let is_new = entry.version > cursor.version;
            let report = entry.report(model, "");
            let sent = cursor.sent.get(model);
            if !is_new && sent == Some(&report) {
                continue;
            }
            let mut update = report.clone();
            // Send each failed peer once per session, because the master counts the mentions.
            if let Some(sent) = sent {
                update.bad_sources.retain(|b| !sent.bad_sources.contains(b));
            }
            out.push(update);
            cursor.sent.insert(model.clone(), report);
        }
        cursor.sent.retain(|model, _| entries.running.contains(model));
        cursor.version = inner.version;
        (out, !entries.running.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::executor::tests::{fence, model};
    use mooncake_proto::digest::Algorithm;

    fn seal() -> Seal {
        Seal {
            block_size_bytes: 1 << 18,
            algorithm: Algorithm::Blake3,
            root: Algorithm::Blake3.digest(b""),
        }
    }

    fn failed() -> Outcome {
        Outcome::Failed(TaskFailure::permanent("disk_full", "the disk is full"))
    }

    #[test]
    fn task_progress_is_sent_only_on_change_and_its_outcome_once_per_master_session() {
        let reports = Reports::default();
        let (mut first, m) = (Cursor::default(), model("a"));
        let live = Arc::<Live>::default();
        reports.start(&m, 1, fence(1), TaskKind::Replicate, live.clone());
        assert_eq!(reports.take_due(&mut first).0.len(), 1);
        assert_eq!(
            reports.take_due(&mut first),
            (Vec::new(), true),
            "nothing changed"
        );
        live.counters.add_fetched(5);
        live.bad_source("n1".into(), "corrupt block".into());
        let (due, _) = reports.take_due(&mut first);
        assert_eq!((due[0].fetched_bytes, due[0].bad_sources.len()), (5, 1));
        live.counters.add_refetched(1);
        live.bad_source("n2".into(), "corrupt block".into());
        let (due, _) = reports.take_due(&mut first);
        assert_eq!(due[0].bad_sources.len(), 1, "each is sent once");
        assert_eq!(
            reports.take_due(&mut Cursor::default()).0[0].bad_sources.len(),
            2,
            "to each master"
        );

        reports.record(&m, fence(1), Outcome::Staged(seal(), "/x".into()), "");
        for cursor in [&mut first, &mut Cursor::default()] {
            let (due, live) = reports.take_due(cursor);
            assert_eq!((due.len(), live), (1, false));
            assert_eq!(
                (due[0].outcome(), due[0].local_path.as_str()),
                (pb::TaskOutcome::Staged, "/x")
            );
            assert_eq!(due[0].fetched_bytes, 5, "the last numbers stay");
            assert!(reports.take_due(cursor).0.is_empty());
        }
        let totals = reports.totals();
        assert_eq!(
            (totals.moved.fetched_bytes, totals.running.len()),
            (5, 0),
            "counted once, after the end too"
        );
        assert_eq!(totals.outcomes[&(TaskKind::Replicate, "staged")], 1);
        reports.repeat(&m);
        assert_eq!(reports.take_due(&mut first).0.len(), 1);
        reports.forget(&m, None);
        assert!(reports.take_due(&mut Cursor::default()).0.is_empty());
    }

    #[test]
    fn outcome_of_an_earlier_attempt_is_ignored_once_a_later_attempt_has_started() {
        let reports = Reports::default();
        let m = model("a");
        reports.start(&m, 1, fence(1), TaskKind::Acquire, Arc::default());
        reports.record(&m, fence(1), failed(), "");
        reports.start(&m, 1, fence(2), TaskKind::Acquire, Arc::default());
        reports.record(&m, fence(1), failed(), "");
        let (due, live) = reports.take_due(&mut Cursor::default());
        assert_eq!(
            (due.len(), due[0].outcome(), live),
            (1, pb::TaskOutcome::Running, true)
        );
    }

    #[test]
    fn oldest_task_outcome_is_dropped_when_the_limit_is_exceeded() {
        let reports = Reports::default();
        for n in 0..MAX_OUTCOMES + 10 {
            let m = model(&n.to_string());
            reports.start(&m, 1, fence(1), TaskKind::Acquire, Arc::default());
            reports.record(&m, fence(1), failed(), "");
        }
        assert_eq!(reports.take_due(&mut Cursor::default()).0.len(), MAX_OUTCOMES);
        assert_eq!(reports.outcome(&model("0")), None, "the oldest is dropped");
    }

    #[test]
    fn refusing_a_stale_assignment_is_reported_once_and_leaves_the_current_task_running() {
        let reports = Reports::default();
        let m = model("a");
        reports.start(&m, 1, fence(2), TaskKind::Acquire, Arc::default());
        let stale = TaskFailure::retryable("stale_fence", "x");
        reports.refuse(&m, 1, fence(1), TaskKind::Acquire, &stale);
        let (due, _) = reports.take_due(&mut Cursor::default());
        assert_eq!(due.len(), 2);
        assert_eq!(due[0].outcome(), pb::TaskOutcome::Failed);
        assert_eq!(due[1].outcome(), pb::TaskOutcome::Running);
        assert_eq!(
            reports.take_due(&mut Cursor::default()).0.len(),
            1,
            "a refusal is sent once"
        );
    }

    #[test]
    fn long_messages_are_truncated_at_a_character_boundary() {
        let failure = TaskFailure::permanent("x", "é".repeat(5000));
        let wire = wire_failure(&failure);
        assert!(wire.message.len() <= MAX_FAILURE_MESSAGE_BYTES + '…'.len_utf8());
    }
}
