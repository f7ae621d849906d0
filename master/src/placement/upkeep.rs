//! Work on existing copies: checks for jobs, deletions, repairs, and keeping the state in step with the disks.

use super::{
    Round,
    action::{Action, ActionLane, Call, Check, NewJob, Owner, Purge},
    backoff_ms,
    departures::MAX_PLANNER_JOBS,
    is_available, job_on,
    keepers::{CHECK_VALID_MS, Cover, REREAD_VALID_MS, Recency},
    rank::{Download, seed_failures},
};
use crate::{
    caller::Access,
    scheduler::{Held, OTHER_CONTENT, holds_other_content, holds_sealed},
};
use mooncake_proto::{
    api::{JobStatus, PlacementState},
    codec,
    digest::Digest,
    ids::{JobId, ModelRef, NodeId},
    manifest::PRIORITY_RANGE,
};
use mooncake_state::{ModelVersion, Purpose, State, Tombstone, log::Mutation};
use std::collections::{BTreeMap, BTreeSet};

/// The delay after a failed repair doubles from the first value up to the second. A canceled repair waits for the
/// second value.
const FIRST_REPAIR_RETRY_MS: u64 = 10_000;
const MAX_REPAIR_RETRY_MS: u64 = 3_600_000;
/// The maximum number of manifests that are fetched from nodes concurrently. Each can be as large as a request body.
const MAX_ADOPTIONS: usize = 4;
/// The id prefix of the jobs that give a pushed version its second copy.
pub(super) const SECOND_COPY_PREFIX: &str = "second-copy";

/// What one of the planner's own jobs is for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject {
    Repair(ModelRef, NodeId),
    Drain(ModelRef),
    SecondCopy(ModelRef),
}

/// The planner's latest job for each subject.
#[derive(Default)]
pub(super) struct Retries(BTreeMap<Subject, Attempt>);

struct Attempt {
    job: JobId,
    /// Consecutive jobs that failed before this one.
    failures: u32,
    /// The targets of this job and of the failed jobs before it, if they are still registered. Each has the number of
    /// failures that preceded its latest job.
    tried: BTreeMap<NodeId, u32>,
}

pub(super) struct Failure {
    /// Consecutive failed jobs.
    pub count: u32,
    pub tried: BTreeMap<NodeId, u32>,
    pub at_ms: u64,
    pub canceled: bool,
    pub error: String,
}

impl Retries {
    pub fn last_failure(&self, state: &State, subject: &Subject) -> Option<Failure> {
        let attempt = self.0.get(subject)?;
        let job = state.job(&attempt.job)?;
        let mut error = format!("job {}: {}", attempt.job, job.last_error.as_ref()?);
        // Disclose the whole cause: only drains and node removals show this error, and scoped tokens can call neither.
        Access::default().disclose(&mut error, state.cause(&attempt.job, None));
        Some(Failure {
            error,
            count: attempt.failures.saturating_add(1),
            tried: attempt.tried.clone(),
            at_ms: job.finished_ms()?,
            canceled: job.status == JobStatus::Canceled,
        })
    }
}

/// The model version to which a damaged copy can be restored: it must be sealed, and have the same content as the copy.
pub(super) fn repairable<'a>(state: &'a State, model: &ModelRef, held: &Held) -> Option<&'a ModelVersion> {
    let version = state.model_version(model);
    version.filter(|version| version.seal.is_some() && !holds_other_content(version, held))
}

/// Whether the deletion is an eviction that must not take the model's last copy.
pub(super) fn needs_keeper(state: &State, model: &ModelRef, tombstone: &Tombstone) -> bool {
    tombstone.eviction && state.model_version(model).is_some() && !state.is_expendable(model)
}

impl Round<'_> {
    /// Starts the checks of existing copies that jobs wait for. One check serves all jobs that wait for a copy. There
    /// is no limit per round: rounds get longer with the backlog, so a fixed limit would never catch up with it.
    pub(super) fn check_for_jobs(&mut self) {
        let state = self.state;
        let mut due = BTreeMap::<_, Vec<JobId>>::new();
        for (id, job) in state.wanted_models().flat_map(|model| state.live_jobs_of(model)) {
            for (node, is_target) in state.pending_checks(job) {
                let reread = is_target && state.rereads(id);
                due.entry((node, reread, &job.model))
                    .or_default()
                    .push(id.clone());
            }
        }
        for (lane, started) in &self.memory.running {
            if let ActionLane::Call(node, Call::Reread, model) = lane
                && started.for_jobs
                && !due.contains_key(&(node, true, model))
            {
                self.plan.cancel.push(lane.clone());
            }
        }
        for ((node, reread, model), jobs) in due {
            let call = if reread { Call::Reread } else { Call::Check };
            if let Some(copy) = state.report_id(model, node) {
                let lane = ActionLane::Call(node.clone(), call, model.clone());
                self.start(lane, Action::Check(Check { copy, reread, jobs }));
            }
        }
    }

    /// Tells nodes to carry out their committed deletions. An eviction can wait for its node for days, so its keeper is
    /// checked again first. If there is no keeper, the eviction is withdrawn, and the copy is recorded again from the
    /// node's inventory.
    pub(super) fn delete(&mut self) {
        let (state, reports, now_ms) = (self.state, self.reports, self.now_ms);
        for (node, model, tombstone) in state.tombstones() {
            let lane = ActionLane::Call(node.clone(), Call::Purge, model.clone());
            let Some(report) = reports.ready(node).filter(|_| !self.is_busy(&lane)) else {
                continue;
            };
            let recency = Recency {
                first_asked_ms: now_ms,
                started_ms: 0,
                finished_ms: now_ms.saturating_sub(CHECK_VALID_MS),
            };
            let purge = Purge {
                node: node.clone(),
                model: model.clone(),
                tombstone: *tombstone,
            };
            // A lease can delay a deletion indefinitely. If a pin wants the same content on the node again, withdraw
            // the deletion, so that it does not block the pin.
            let undeletable = report
                .unsettled
                .get(model)
                .filter(|_| report.deletion_errors.contains_key(model));
            let is_pinned_again = undeletable.is_some_and(|held| {
                state.pins_of(model).any(|(_, pin)| {
                    let version = pin.version(model);
                    state.is_selected(pin, node)
                        && version.is_some_and(|v| v.content.manifest == held.manifest)
                })
            });
            if is_pinned_again {
                self.start(lane, Action::Commit(vec![purge.confirmation().at(now_ms)]));
                continue;
            }
            match needs_keeper(state, model, tombstone).then(|| self.cover(model, node, recency)) {
                None | Some(Cover::Verified(_)) => self.start(lane, Action::Purge(purge)),
                Some(Cover::Unverified { keeper, reread }) => self.verify(model, keeper, reread),
                Some(Cover::Unknown) => {}
                Some(Cover::Missing(_)) => {
                    self.start(lane, Action::Commit(vec![purge.confirmation().at(now_ms)]))
                }
            }
        }
    }

    /// Gives every published copy a placement. Intact copies of known models get theirs from [`crate::scheduler`].
    pub(super) fn record_unknown_copies(&mut self) {
        let (state, reports) = (self.state, self.reports);
        let inspected = self.memory.running.keys().filter_map(|lane| match lane {
            ActionLane::Call(_, Call::Inspect, model) => Some(model.clone()),
            _ => None,
        });
        let mut adopting: BTreeSet<_> = inspected.collect();
        let mut unusable = BTreeMap::<_, Vec<_>>::new();
        for (node, report) in reports.nodes.iter().filter(|(_, report)| report.is_ready) {
            for (model, held) in report
                .unsettled
                .iter()
                .filter(|(model, _)| !state.is_deleting(model, node))
            {
                if state.can_adopt(model, held.manifest) {
                    let lane = ActionLane::Call(node.clone(), Call::Inspect, model.clone());
                    if adopting.len() < MAX_ADOPTIONS
                        && !self.is_busy(&lane)
                        && adopting.insert(model.clone())
                    {
                        let (node, model) = (node.clone(), model.clone());
                        self.start(lane, Action::Adopt { node, model });
                    }
                    continue;
                }
                let Some(version) = state
                    .model_version(model)
                    .filter(|a| !a.placements.contains_key(node))
                else {
                    continue;
                };
                let reason = match report.damaged.get(model) {
                    _ if holds_other_content(version, held) => OTHER_CONTENT,
                    Some(damage) => &damage.reason,
                    None => continue,
                };
                if let Some(report) = state.report_id(model, node) {
                    let reason = reason.to_owned();
                    let change = Mutation::RecordUnusableCopy { report, reason };
                    unusable.entry(model).or_default().push(change.at(self.now_ms));
                }
            }
        }
        for (model, commands) in unusable {
            self.start(ActionLane::Model(model.clone()), Action::Commit(commands));
        }
    }

    pub(super) fn failed_to_adopt(&self, node: &NodeId, model: &ModelRef) -> bool {
        let inspect = ActionLane::Call(node.clone(), Call::Inspect, model.clone());
        self.memory.paused.contains_key(&inspect)
    }

    /// Whether a node in service has an intact copy that the state does not record yet.
    pub(super) fn awaits_record(&self, model: &ModelRef) -> bool {
        let state = self.state;
        self.reports.nodes.iter().any(|(node, report)| {
            let held = report.unsettled.get(model).zip(state.model_version(model));
            held.is_some_and(|(held, version)| holds_sealed(version, held))
                && state.is_in_service(node)
                && !state.is_staged(model, node)
                && !state.is_deleting(model, node)
        })
    }

    pub(super) fn repair(&mut self) {
        let (state, reports) = (self.state, self.reports);
        for (node, report) in &reports.nodes {
            for (model, held) in report
                .unsettled
                .iter()
                .filter(|(model, _)| report.damaged.contains_key(*model))
            {
                let version = repairable(state, model, held);
                let placement = version.and_then(|version| version.placements.get(node));
                let available = is_available(state, model);
                let lane = ActionLane::Repair(node.clone(), model.clone());
                if !placement
                    .is_some_and(|p| matches!(p.state, PlacementState::Planned | PlacementState::Failed))
                    || job_on(state, model, node).is_some()
                    || (!available && state.is_expendable(model))
                    || self.is_busy(&lane)
                {
                    continue;
                }
                let subject = Subject::Repair(model.clone(), node.clone());
                let failure = self.memory.retries.last_failure(state, &subject);
                if let Some(failure) = &failure {
                    let count = if failure.canceled { u32::MAX } else { failure.count };
                    if !self.has_passed(
                        failure.at_ms + backoff_ms(count, FIRST_REPAIR_RETRY_MS, MAX_REPAIR_RETRY_MS),
                    ) {
                        continue;
                    }
                }
                if let Some(mut job) = self.derive_job(subject, node) {
                    job.candidates = self.ranking.seeds(&Download {
                        model: Some(model),
                        size_bytes: version.map_or(0, |version| version.total_size_bytes),
                        targets: &job.create.targets,
                        preferred: std::slice::from_ref(&job.create.seed),
                        failed_jobs: failure
                            .map_or(0, |failure| seed_failures(self.state, model, failure.count)),
                        pool: None,
                    });
                    job.keep_seed = available;
                    job.options.existing_copies = true;
                    self.start(lane, Action::Start(vec![job]));
                }
            }
        }
    }

    /// Builds one of the planner's own jobs, which have the highest priority. Returns `None` while too many of them are
    /// unfinished.
    pub(super) fn derive_job(&mut self, subject: Subject, target: &NodeId) -> Option<NewJob> {
        let state = self.state;
        let attempts = self.memory.retries.0.values();
        let unfinished = attempts.filter(|attempt| state.job(&attempt.job).is_none_or(|job| job.is_live()));
        if unfinished.count() >= MAX_PLANNER_JOBS {
            return None;
        }
        let (purpose, prefix, model) = match &subject {
            Subject::Repair(model, _) => (Purpose::Repair, "repair", model),
            Subject::Drain(model) => (Purpose::Drain, "drain", model),
            Subject::SecondCopy(model) => (Purpose::Repair, SECOND_COPY_PREFIX, model),
        };
        let (id, digest) = self.job_id(prefix, 16, model, target);
        let (create, options) =
            state.derive_job(id.clone(), digest, model, vec![target.clone()], self.now_ms)?;
        let failure = self.memory.retries.last_failure(state, &subject);
        let (failures, mut tried) =
            failure.map_or((0, BTreeMap::new()), |failure| (failure.count, failure.tried));
        tried.retain(|node, _| state.node(node).is_some());
        tried.insert(target.clone(), failures);
        self.ranking
            .assign(target, state.model_version(model)?.total_size_bytes, 0);
        let job = id;
        self.memory
            .retries
            .0
            .insert(subject, Attempt { job, failures, tried });
        Some(NewJob {
            owner: Owner::Planner(purpose),
            create,
            priority: *PRIORITY_RANGE.end(),
            options,
            candidates: Default::default(),
            keep_seed: true,
        })
    }

    /// An unused job id, and a request digest for it.
    pub(super) fn job_id(
        &self,
        prefix: &str,
        digits: usize,
        model: &ModelRef,
        target: &NodeId,
    ) -> (JobId, Digest) {
        let mut digest = Digest::sha256(&codec::encode(1, &(prefix, model, target, self.now_ms)));
        loop {
            let id = JobId(format!("{prefix}-{:.digits$}", digest.to_string()));
            if self.state.job(&id).is_none() && self.state.past_job(&id).is_none() {
                return (id, digest);
            }
            digest = Digest::sha256(digest.as_bytes());
        }
    }

    /// Forgets models that no node has, and the planner's records that no longer matter.
    pub(super) fn sweep(&mut self) {
        let (state, reports, now_ms) = (self.state, self.reports, self.now_ms);
        // Keep the checks that a drain relies on for as long as its node is departing.
        let departing = self.plan.departures.values().map(|departure| departure.since_ms);
        let departing = departing.chain(reports.departures.values().map(|inquiry| inquiry.first_ms));
        let oldest_ms = departing.fold(now_ms, u64::min).saturating_sub(REREAD_VALID_MS);
        let checks = &mut self.memory.checks;
        checks.retain(|model, node, finished_ms| finished_ms >= oldest_ms && state.is_staged(model, node));
        let is_starting = self
            .memory
            .running
            .keys()
            .any(|lane| matches!(lane, ActionLane::Model(_) | ActionLane::Repair(..)));
        self.memory
            .retries
            .0
            .retain(|_, attempt| match state.job(&attempt.job) {
                Some(job) => job
                    .finished_ms()
                    .is_none_or(|ms| job.last_error.is_some() && ms + 2 * MAX_REPAIR_RETRY_MS > now_ms),
                None => is_starting,
            });
        for (model, version) in state
            .model_versions()
            .filter(|(_, version)| version.seal.is_some())
        {
            // In the state, a damaged copy looks like a placement without data. Only the node's report tells them
            // apart.
            let is_empty = |node| {
                reports
                    .ready(node)
                    .is_some_and(|report| !report.unsettled.contains_key(model))
            };
            // Keep the model until its last job expires, because that job can still be retried.
            let expired = |since_ms: u64| since_ms.saturating_add(state.limits().job_ttl_ms) <= now_ms;
            if state.can_forget(model)
                && version.placements.keys().all(is_empty)
                && !reports
                    .nodes
                    .values()
                    .any(|report| report.unsettled.contains_key(model))
                && (state.is_expendable(model) || version.unwanted_since_ms.is_some_and(expired))
            {
                let change = Mutation::ForgetModel {
                    model: model.clone(),
                    generation: version.generation,
                };
                self.start(
                    ActionLane::Model(model.clone()),
                    Action::Commit(vec![change.at(now_ms)]),
                );
            }
        }
    }
}
