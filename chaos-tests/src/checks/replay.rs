//! Replays the committed log on the pure state machine, to compute what every response must agree with.

use super::log::{Base, LogEntry};
use crate::history::JobSeen;
use mooncake_proto::{
    api::{JobStatus, PlacementState},
    ids::{JobId, ModelRef, NodeId},
};
use mooncake_state::{
    DeleteScope, Reply, ReportId, State, TaskKind, invariants,
    log::{Entry, Mutation},
};
use std::collections::{BTreeMap, BTreeSet};

/// The number of entries between two checks of the state's invariants. Each check takes time linear in the state's
/// size.
const INVARIANTS_EVERY: u64 = 64;

/// The results of replaying the committed log.
#[derive(Clone, Debug, Default)]
pub struct Replay {
    /// The first index at which the state is known. It is 0 unless the masters had purged their logs.
    pub first_index: u64,
    /// The last index of the committed log.
    pub last_index: u64,
    /// For each job id, the log index and resulting status of each change.
    pub jobs: BTreeMap<String, Vec<(u64, JobSeen)>>,
    /// The creation time in milliseconds, id and log index of each job, newest first.
    created: Vec<(u64, String, u64)>,
    /// The index at which each job exceeded the retention and was removed.
    expired: BTreeMap<String, u64>,
    /// The state's digest at each index in [`Asked::digests`].
    pub digests: BTreeMap<u64, String>,
    /// The `waiting_for` of each index and job in [`Asked::waits`].
    pub waits: BTreeMap<(u64, String), Option<String>>,
    /// Download attempts that were authorised, by `model_id`.
    pub downloads: BTreeMap<String, Vec<Attempt>>,
    /// Descriptions of concurrent downloads of one model version.
    pub overlapping_downloads: Vec<String>,
    /// The number of reports for attempts that had already ended.
    pub stale_reports: u64,
    /// Descriptions of the stale reports that changed the state.
    pub stale_changes: Vec<String>,
    /// Violations of the state's invariants, and changes to jobs that the state machine did not announce.
    pub state_faults: Vec<String>,
    /// Descriptions of the wrong job outcomes that [`super::outcomes`] found.
    pub false_outcomes: Vec<String>,
    /// Descriptions of where two masters' logs differ. The caller that read the logs fills this in.
    pub log_conflicts: Vec<String>,
    /// The number of evictions that relied on another copy.
    pub evictions: u64,
    /// The number of evictions of versions that a pin no longer kept.
    pub expendable_evictions: u64,
    /// The number of applied commands, by name.
    pub commands: BTreeMap<&'static str, u64>,
}

/// One authorised download.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attempt {
    /// The node that downloads.
    pub node: String,
    /// The index at which it was authorised.
    pub from: u64,
    /// The index at which the attempt ended, or `None` if it was still running at the end of the log.
    pub to: Option<u64>,
}

/// The values that a replay must record along the way.
#[derive(Clone, Debug, Default)]
pub struct Asked {
    /// The indexes at which to record the state's digest.
    pub digests: BTreeSet<u64>,
    /// For each index, the jobs whose `waiting_for` to record. That field can change while the job's version does not.
    pub waits: BTreeMap<u64, BTreeSet<String>>,
}

impl Replay {
    /// Applies the entries after `base`, or all if there is none, up to and including `last_index`.
    pub fn of(base: Option<Base>, entries: &[LogEntry], last_index: u64, asked: &Asked) -> Self {
        let mut replay = Self::default();
        let mut state = State::new();
        let mut running = BTreeSet::new();
        if let Some(base) = base {
            (replay.first_index, replay.last_index) = (base.index, base.index);
            state = base.state;
            replay.begin_at(&state, &mut running);
            let seen = asked.waits.values().flatten();
            let expired = seen.filter(|job| state.past_job(&JobId((*job).clone())).is_some());
            replay.expired = expired.map(|job| (job.clone(), 0)).collect();
            replay.answer(&state, base.index, asked);
        }
        let first = replay.first_index;
        let mut checked = state.clone();
        let behind = entries.iter().skip_while(|e| first > 0 && e.index <= first);
        for entry in behind.take_while(|e| e.index <= last_index) {
            replay.last_index = entry.index;
            if let Some(command) = &entry.command {
                replay.apply(&mut state, entry.index, command);
                replay.follow_downloads(&state, entry.index, &mut running);
            }
            replay.answer(&state, entry.index, asked);
            // Also check at every deletion. A deleted version may be sealed again, so no comparison of two states may
            // span both the deletion and the new seal.
            let deletes = entry.command.as_ref().and_then(deleted_by);
            if entry.index % INVARIANTS_EVERY == 0 || deletes.is_some() {
                replay.look_at(&checked, &state, entry.index, deletes);
                checked = state.clone();
            }
        }
        replay.look_at(&checked, &state, replay.last_index, None);
        replay.nothing_changed_unannounced(&state);
        replay.created.sort_by(|a, b| (b.0, &b.1).cmp(&(a.0, &a.1)));
        replay
    }

    /// Records every job as it is in the Raft snapshot. The index of its creation and its earlier changes are unknown.
    fn begin_at(&mut self, state: &State, running: &mut BTreeSet<(ModelRef, NodeId, u64)>) {
        let index = self.first_index;
        for (id, job) in state.jobs() {
            self.created.push((job.created_ms(), id.0.clone(), index));
            self.jobs.extend(
                state
                    .job_snapshot(id, &())
                    .map(|snapshot| (id.0.clone(), vec![(index, JobSeen::of(&snapshot))])),
            );
        }
        self.follow_downloads(state, index, running);
    }

    fn answer(&mut self, state: &State, index: u64, asked: &Asked) {
        if asked.digests.contains(&index) {
            self.digests.insert(index, state.digest().to_string());
        }
        for job in asked.waits.get(&index).into_iter().flatten() {
            if let Some(snapshot) = state.job_snapshot(&JobId(job.clone()), &()) {
                self.waits.insert((index, job.clone()), snapshot.waiting_for);
            }
        }
    }

    /// Notes which downloads began and ended with the entry at `index`.
    fn follow_downloads(
        &mut self,
        state: &State,
        index: u64,
        running: &mut BTreeSet<(ModelRef, NodeId, u64)>,
    ) {
        let downloading = state
            .model_versions()
            .filter(|(_, version)| version.acquiring.is_some());
        let now = BTreeSet::from_iter(downloading.flat_map(|(model, version)| {
            let download = |node: &NodeId| {
                (
                    model.clone(),
                    node.clone(),
                    version.placements[node].fence.attempt,
                )
            };
            version.downloaders().map(download)
        }));
        for (model, node, _) in running.difference(&now) {
            let mut attempts = self.downloads.get_mut(&model.model_id).into_iter().flatten();
            if let Some(attempt) = attempts.rfind(|attempt| attempt.node == node.0 && attempt.to.is_none()) {
                attempt.to = Some(index);
            }
        }
        for (model, node, _) in now.difference(running) {
            let attempts = self.downloads.entry(model.model_id.clone()).or_default();
            attempts.push(Attempt {
                node: node.0.clone(),
                from: index,
                to: None,
            });
        }
        *running = now;
    }

    fn apply(&mut self, state: &mut State, index: u64, entry: &Entry) {
        let command = &entry.mutation;
        *self.commands.entry(command.name()).or_default() += 1;
        let report = report_of(command);
        let is_prune = matches!(command, Mutation::Prune { .. });
        let before = (report.is_some() || is_prune).then(|| state.clone());
        // Detect new jobs from the command, because a pin's job is created without `Reply::Job`.
        let new_job = command
            .created()
            .filter(|create| state.job(&create.job).is_none());
        let applied = state.apply_entry(index, entry.clone());
        let judge = |id| super::outcomes::judge(id, before.as_ref(), command, state);
        self.false_outcomes.extend(applied.jobs.iter().filter_map(judge));
        if let (true, Some(before)) = (is_prune, &before) {
            self.record_expiries(index, before, state);
        }
        if let (Some(report), Some(before)) = (report, before)
            && is_stale(report, &before)
        {
            self.stale_reports += 1;
            self.stale_changes
                .extend(judge_report(index, report, &before, state));
        }
        if applied.reply == Reply::Done {
            self.count_eviction(command);
        }
        if let (Mutation::AuthoriseAcquire { model, .. }, Reply::Done) = (command, &applied.reply) {
            self.overlapping_downloads.extend(overlap(index, model, state));
        }
        if let Some(create) = new_job
            && let Some(job) = state.job(&create.job)
        {
            self.created.push((job.created_ms(), create.job.0.clone(), index));
        }
        for id in &applied.jobs {
            if let Some(snapshot) = state.job_snapshot(id, &()) {
                let timeline = self.jobs.entry(id.0.clone()).or_default();
                timeline.push((index, JobSeen::of(&snapshot)));
            }
        }
    }

    /// A job that is removed within the retention does not count as expired, so the checkers report it as lost.
    fn record_expiries(&mut self, index: u64, before: &State, after: &State) {
        let limits = after.limits();
        let finished = after.jobs().filter(|(_, job)| job.finished_ms().is_some());
        let is_full = finished.count() as u64 >= limits.max_terminal_jobs;
        let is_due = |ended_ms: u64| is_full || ended_ms.saturating_add(limits.job_ttl_ms) <= after.time_ms();
        for (id, job) in before.jobs() {
            if after.job(id).is_none() && job.finished_ms().is_some_and(is_due) {
                self.expired.insert(id.0.clone(), index);
            }
        }
    }

    /// Whether the job had exceeded the retention once the entry at `index` was applied.
    pub(super) fn has_expired(&self, job: &str, index: u64) -> bool {
        self.expired.get(job).is_some_and(|at| *at <= index)
    }

    fn count_eviction(&mut self, mutation: &Mutation) {
        match mutation {
            Mutation::DeleteModel {
                scope: DeleteScope::Evict { .. },
                ..
            } => self.evictions += 1,
            Mutation::EvictExpendable { .. } => self.expendable_evictions += 1,
            _ => {}
        }
    }

    fn look_at(&mut self, before: &State, after: &State, index: u64, deleted: Option<&ModelRef>) {
        for (model, version) in before.model_versions() {
            if version.seal.is_some() && after.model_version(model).is_none() && deleted != Some(model) {
                self.state_faults
                    .push(format!("index {index}: {model} disappeared without a deletion"));
            }
        }
        let broken = invariants::check(after).and_then(|()| invariants::check_step(before, after));
        if let Err(what) = broken {
            self.state_faults.push(format!("index {index}: {what}"));
        }
    }

    /// Checks that the state machine announced every change to a job. Long polls wake only for announced changes, and
    /// would miss any other.
    fn nothing_changed_unannounced(&mut self, state: &State) {
        for (id, _) in state.jobs() {
            let now = state.job_snapshot(id, &()).map(|s| JobSeen::of(&s));
            if now.as_ref() != self.job_at(id.as_str(), u64::MAX) {
                self.state_faults
                    .push(format!("job {id} changed without a new version: {now:?}"));
            }
        }
    }

    /// The job as it was once the entry at `index` was applied, or as it was last if it has expired.
    pub fn job_at(&self, job: &str, index: u64) -> Option<&JobSeen> {
        let timeline = self.jobs.get(job)?;
        let upto = timeline.partition_point(|(at, _)| *at <= index);
        Some(&timeline.get(upto.checked_sub(1)?)?.1)
    }

    /// The list of jobs as it was once the entry at `index` was applied.
    pub fn newest_first(&self, index: u64) -> impl Iterator<Item = (&str, JobStatus)> {
        self.created
            .iter()
            .filter(move |(_, job, at)| *at <= index && !self.has_expired(job, index))
            .filter_map(move |(_, job, _)| Some((job.as_str(), self.job_at(job, index)?.status)))
    }

    /// Ids of jobs that had not ended at the end of the log.
    pub fn live_jobs(&self) -> impl Iterator<Item = JobId> {
        self.jobs
            .iter()
            .filter(|(_, t)| t.last().is_some_and(|(_, j)| !j.status.is_terminal()))
            .map(|(id, _)| JobId(id.clone()))
    }
}

fn deleted_by(entry: &Entry) -> Option<&ModelRef> {
    match &entry.mutation {
        Mutation::DeleteModel { model, .. } | Mutation::ForgetModel { model, .. } => Some(model),
        _ => None,
    }
}

/// The id of the node's report in this mutation, if the mutation reports on an attempt.
fn report_of(mutation: &Mutation) -> Option<&ReportId> {
    match mutation {
        Mutation::Seal { report, .. }
        | Mutation::ReportStaged { report, .. }
        | Mutation::ReportFailed { report, .. }
        | Mutation::StopTask { report, .. }
        | Mutation::ReportHeld { report, .. }
        | Mutation::ReportLost { report, .. }
        | Mutation::ConfirmCopy { report, .. }
        | Mutation::RecordUnusableCopy { report, .. } => Some(report),
        _ => None,
    }
}

/// Whether the report's generation, incarnation or fencing token differs from the records in `before`.
fn is_stale(report: &ReportId, before: &State) -> bool {
    let version = before.model_version(&report.model);
    let node = before.node(&report.node);
    let (Some(version), Some(node)) = (version, node) else {
        return true;
    };
    let fence = version
        .placements
        .get(&report.node)
        .map_or_else(Default::default, |p| p.fence);
    version.generation != report.generation || node.incarnation != report.incarnation || fence != report.fence
}

/// Describes the violation if a stale report changed the state.
pub(super) fn judge_report(index: u64, report: &ReportId, before: &State, after: &State) -> Option<String> {
    (before.digest() != after.digest())
        .then(|| format!("index {index}: {report:?} is stale and changed the state"))
}

fn overlap(index: u64, model: &ModelRef, state: &State) -> Option<String> {
    let running: Vec<_> = state
        .model_version(model)?
        .placements
        .iter()
        .filter(|(_, p)| p.kind == TaskKind::Acquire && p.state == PlacementState::Acquiring && !p.whole)
        .map(|(node, p)| (node.as_str(), p.fence))
        .collect();
    (running.len() > 1).then(|| format!("index {index}: {model} is downloaded by {running:?} at once"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checks::testing::{Log, node};

    #[test]
    fn replay_records_job_status_and_download_attempts_by_index() {
        let mut log = Log::new(3);
        log.create("a", 0, &[0, 1, 2]);
        let made = log.index();
        let report = log.acquire("a");
        log.seal(&report);
        log.stage(&report);
        let staged = log.index();
        let replay = log.replay(&Asked {
            digests: BTreeSet::from([made]),
            ..Default::default()
        });
        assert!(replay.job_at("a", made - 1).is_none());
        let statuses: Vec<_> = (made..=staged)
            .map(|i| replay.job_at("a", i).unwrap().status)
            .collect();
        assert_eq!(
            statuses,
            [
                JobStatus::Planned,
                JobStatus::Seeding,
                JobStatus::Replicating,
                JobStatus::Replicating
            ]
        );
        let first = &replay.job_at("a", staged).unwrap().placements[0];
        assert_eq!(first.state, PlacementState::Staged);
        // The attempt is authorized by the entry after the job's creation, and ends with the seal.
        let attempt = Attempt {
            node: node(0).0,
            from: made + 1,
            to: Some(made + 2),
        };
        assert_eq!(replay.downloads, [("m-a".to_owned(), vec![attempt])].into());
        assert_eq!(replay.digests.keys().collect::<Vec<_>>(), [&made]);
        assert_eq!(replay.live_jobs().collect::<Vec<_>>(), [JobId("a".into())]);
        assert_eq!(replay.state_faults, Vec::<String>::new());
    }

    #[test]
    fn replay_stops_at_last_committed_index() {
        let mut log = Log::new(1);
        log.create("a", 0, &[0]);
        let made = log.index();
        log.create("b", 0, &[0]);
        let replay = Replay::of(None, &log.entries, made, &Asked::default());
        assert_eq!(replay.last_index, made);
        assert!(replay.job_at("b", u64::MAX).is_none());
        assert_eq!(replay.newest_first(made).count(), 1);
    }

    #[test]
    fn replay_from_snapshot_matches_replay_from_start() {
        let mut log = Log::new(2);
        log.create("a", 0, &[0, 1]);
        let report = log.acquire("a");
        let base = Base {
            index: log.index(),
            term: 1,
            state: log.state.clone(),
        };
        log.seal(&report);
        log.create("b", 1, &[1]);
        let (whole, last) = (log.replay(&Asked::default()), log.index());
        let behind = Replay::of(Some(base.clone()), &log.entries, last, &Asked::default());
        assert_eq!((behind.first_index, behind.last_index), (base.index, last));
        for index in base.index..=last {
            for job in ["a", "b"] {
                assert_eq!(behind.job_at(job, index), whole.job_at(job, index));
            }
            let (b, w): (Vec<_>, Vec<_>) = (
                behind.newest_first(index).collect(),
                whole.newest_first(index).collect(),
            );
            assert_eq!(b, w);
        }
        assert_eq!(behind.state_faults, Vec::<String>::new());
        assert!(behind.job_at("a", base.index - 1).is_none(), "not known");
        assert_eq!(whole.downloads["m-a"][0].to, behind.downloads["m-a"][0].to);
    }
}
