//! Jobs: requests to stage one model version on some nodes.

use crate::{BlobRef, CreateJob, State, TaskKind};
use mooncake_proto::{
    api::{JobKind, JobOrigin, JobStatus, NodeStatus, PIN_JOB_PREFIX, PUSH_SOURCE, PlacementState, Warning},
    digest::Digest,
    failure::Code,
    ids::{JobId, ModelRef, NodeId},
    manifest::Sources,
    scope::Scope,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Attempts per placement in jobs that the cluster derives from a model.
const DERIVED_JOB_ATTEMPTS: u32 = 3;
/// The failure code for a node that is down.
pub(crate) const NODE_DOWN: &str = "node_down";

record! {
    /// All that is stored about a job, until it is pruned.
    pub(crate) struct JobRecord {
        1 => job: Job as "crate::format::job_with_priority",
        default {
            2 => options: Option<JobOptions>,
            3 => intent: Option<JobIntent>,
            /// Who started the job. `None` if the job predates cluster version 7.
            4 => creator: Option<Creator>,
            /// The team or scope that the job belongs to. Set only if a scoped token created the job.
            5 => owner: Option<Owner>,
            /// The cause of the job's error.
            6 => cause: Option<Cause>,
            /// The causes of its placements' errors.
            7 => node_causes: BTreeMap<NodeId, Cause>,
            /// How many of the job's downloads have failed or were moved, since the last one that made progress.
            8 => failed_downloads: u32,
            /// The attempt number of the last such download, which may be older than the job.
            9 => last_failed_download: u64,
            /// For a job without `most_bytes`: how many bytes of each lost copy had been fetched again when its last
            /// attempt failed.
            10 => refetched_bytes: BTreeMap<NodeId, u64>,
            /// The most verified bytes that each node had when an attempt failed, since it last lost a staged copy.
            /// `None` if the job predates cluster version 20.
            11 => most_bytes: Option<BTreeMap<NodeId, u64>>,
            /// The end of a pause that the job's sources have requested.
            12 => source_paused_until_ms: u64,
            /// The traffic that the job's nodes have reported, by their index in `job.views`.
            13 => tallies: BTreeMap<u32, crate::cost::Tally>,
        }
    }
}

impl JobRecord {
    pub fn note_failed_download(&mut self, attempt: u64) {
        self.failed_downloads += 1;
        self.last_failed_download = attempt;
    }

    /// Sets the cause of the job's error, or of its error on `node`.
    pub(crate) fn set_cause(&mut self, node: Option<&NodeId>, cause: Option<Cause>) {
        match (node, cause) {
            (None, cause) => self.cause = cause,
            (Some(node), Some(cause)) => drop(self.node_causes.insert(node.clone(), cause)),
            (Some(node), None) => drop(self.node_causes.remove(node)),
        }
    }
}

/// One request to stage one model version on some nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    /// The request's digest, which tells a retry from a different request with the same job id.
    pub request_digest: Digest,
    /// The model version to stage.
    pub model: ModelRef,
    /// The model's [`crate::ModelVersion::generation`] when the job was created.
    pub generation: u64,
    /// The manifest's digest.
    pub manifest: Digest,
    /// The digest of the source list, which says where the seed reads each file. That blob is kept while the job is live.
    pub sources: Digest,
    /// The node that downloads from the source.
    pub seed: NodeId,
    /// The targets in the caller's order; if the seed is not among them it comes last in `views`.
    pub targets: Vec<NodeId>,
    /// The replica count as the request stated it.
    pub target_replica_count: u64,
    /// The maximum number of attempts per placement.
    pub max_attempts: u32,
    /// The time at which the job fails if it is still live.
    pub deadline_ms: Option<u64>,
    /// Warnings for the caller.
    pub warnings: Vec<Warning>,
    /// The total size of the manifest's files.
    pub total_size_bytes: u64,
    /// The number of objects (chunks) in the manifest.
    pub objects: u64,
    /// The job's current status.
    pub status: JobStatus,
    /// Why the job failed, or `canceled`.
    pub last_error: Option<String>,
    /// When each status was reached.
    pub transitions: BTreeMap<JobStatus, u64>,
    /// Whether, at some point during this job, the model was sealed and a live node had all of it. The job then no
    /// longer needs its seed.
    pub seeded: bool,
    /// The job's view of each placement: the targets, then the seed if it is not a target.
    pub views: Vec<View>,
    /// The log index of the last change that a caller can see.
    pub version: u64,
    /// Higher values get a node's bandwidth, transfer slots and disk space first. Default: 0. This struct is encoded by
    /// position and predates the field, so snapshots store it separately.
    #[serde(skip)]
    pub priority: i8,
}

/// One placement as one job sees it. Frozen once it has failed or the job is terminal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct View {
    /// The placement's state for this job. It never goes back.
    pub state: PlacementState,
    /// The latest attempt number, or 0 if there was no attempt.
    pub attempt: u64,
    /// Whether that attempt downloads or replicates. `None` if no task ran.
    pub kind: Option<TaskKind>,
    /// The download was sealed, so its task counts as done even if the copy is not yet published.
    pub acquired: bool,
    /// The number of attempts that failed while this job needed them.
    pub failures: u32,
    /// Verified bytes as recorded in the log. While the task runs, the leader has a newer figure.
    pub staged_bytes: u64,
    /// The final directory, once staged.
    pub local_path: Option<String>,
    /// The node verified every byte, the copy is not lost, and no checksum is in doubt.
    pub checksum_verified: bool,
    /// Why the placement, or its latest attempt, failed. A staged placement has an error only while its copy is lost.
    pub last_error: Option<String>,
    /// When the placement became `planned`.
    pub planned_ms: u64,
    /// When the placement became `acquiring`.
    pub acquiring_ms: Option<u64>,
    /// When the placement became `staged` or `failed`.
    pub finished_ms: Option<u64>,
}

impl Job {
    /// The nodes of `views`, in order.
    pub fn nodes(&self) -> impl Iterator<Item = &NodeId> {
        self.targets
            .iter()
            .chain((self.views.len() > self.targets.len()).then_some(&self.seed))
    }

    /// Whether the node is a target or the seed, and its placement has not finished.
    pub fn is_open(&self, node: &NodeId) -> bool {
        self.position(node)
            .is_some_and(|at| !self.views[at].is_finished())
    }

    /// Whether the job waits for the model to be on the node, as a target or as the seed of the first copy.
    pub fn waits_for(&self, node: &NodeId) -> bool {
        self.is_open(node) && (!self.seeded || self.is_target(node))
    }

    /// Whether the node is one of the job's targets.
    pub fn is_target(&self, node: &NodeId) -> bool {
        self.position(node).is_some_and(|at| self.is_requested(at))
    }

    /// Whether the job's seed may download: for the first copy, or again when all copies are gone.
    pub fn may_download(&self) -> bool {
        self.seeded || self.is_open(&self.seed)
    }

    /// The node's index in `views`.
    pub fn position(&self, node: &NodeId) -> Option<usize> {
        self.nodes().position(|n| n == node)
    }

    /// Whether view `at` belongs to a target, rather than to a seed that is not a target.
    pub fn is_requested(&self, at: usize) -> bool {
        at < self.targets.len()
    }

    /// Whether the job has not ended.
    pub fn is_live(&self) -> bool {
        !self.status.is_terminal()
    }

    /// When the job was created.
    pub fn created_ms(&self) -> u64 {
        self.transitions
            .get(&JobStatus::Planned)
            .copied()
            .unwrap_or_default()
    }

    /// When the job ended, if it has.
    pub fn finished_ms(&self) -> Option<u64> {
        self.status
            .is_terminal()
            .then(|| self.transitions.get(&self.status).copied())
            .flatten()
    }
}

impl View {
    /// Whether the job no longer waits for the placement: it has failed, or is staged and not lost.
    pub fn is_finished(&self) -> bool {
        matches!(
            self.effective_state(),
            PlacementState::Staged | PlacementState::Failed
        )
    }

    /// Whether the copy was staged, is known to be gone or damaged, and has not been staged again.
    pub(crate) fn is_lost(&self) -> bool {
        self.state == PlacementState::Staged && self.last_error.is_some()
    }

    /// The state that decisions go by. Callers see `state`, which stays `staged` while a lost copy is fetched again.
    pub fn effective_state(&self) -> PlacementState {
        if self.is_lost() {
            PlacementState::Acquiring
        } else {
            self.state
        }
    }
}

/// What remains of a pruned job, so that a retry of its request is still recognized.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PastJob {
    /// See [`Job::request_digest`].
    pub request_digest: Digest,
    /// When the job ended.
    pub finished_ms: u64,
}

/// Options of a job, kept until it is pruned.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobOptions {
    /// Targets reread every byte before they count as staged.
    pub reread: bool,
    /// Set for verification and repair. The job is refused if a target's copy was deleted in the meantime.
    pub existing_copies: bool,
    /// The job is refused unless the model still has this generation.
    pub generation: Option<u64>,
    /// Nodes that take over, in this order, if the seed goes down.
    pub spare_seeds: Vec<NodeId>,
    /// How many of the spare seeds that are also targets each download a share of the source.
    pub extra_seeds: u32,
}

/// Why a job exists and how its nodes were chosen. Kept until the job is pruned.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobIntent {
    /// Who requested the job.
    pub purpose: Purpose,
    /// The labels that selected the job's targets. `None` if the caller named the targets.
    pub selector: Option<BTreeMap<String, String>>,
    /// The number of matching nodes to select. `None` selects all of them.
    pub count: Option<u32>,
    /// The caller did not name the seed.
    pub any_seed: bool,
    /// The node that listed the job's source, or else the first target that the caller named.
    pub preferred_seed: Option<NodeId>,
}

impl From<Purpose> for JobIntent {
    fn from(purpose: Purpose) -> Self {
        Self {
            purpose,
            ..Self::default()
        }
    }
}

/// Who requested a job. Limits on new jobs do not apply to repairs and drains.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Purpose {
    /// A caller or a pin.
    #[default]
    Requested,
    /// The planner, to repair a damaged copy.
    Repair,
    /// The planner, to preserve a model that a draining node has.
    Drain,
    /// An engine, through a node's hub endpoint.
    Pull,
}

/// Who started a job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Creator {
    /// The name of the token that created the job.
    pub(crate) by: Option<String>,
    /// The pin that the job stages or uploads a version for.
    pub(crate) pin: Option<String>,
}

/// Whom a job belongs to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Owner {
    Team(String),
    /// The scope of a token without a team.
    Models(Scope),
}

/// What is known about an error besides its message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cause {
    /// The name of a [`Code`], which may be from a later release.
    pub code: String,
    /// Text that continues the error message. It is stored separately because it can name any team's models or sources.
    pub private_detail: String,
}

impl Cause {
    /// Whether the failure was caused by a node going down.
    pub fn is_node_down(&self) -> bool {
        self.code == NODE_DOWN
    }

    /// Creates a cause from its code and private detail.
    pub fn new(code: impl Into<String>, private_detail: impl Into<String>) -> Self {
        Self {
            code: code.into(),
            private_detail: private_detail.into(),
        }
    }

    /// Whether the cause has this code.
    pub fn is(&self, code: Code) -> bool {
        self.code == code.name()
    }
}

impl State {
    /// The job with this id.
    pub fn job(&self, id: &JobId) -> Option<&Job> {
        self.data.jobs.get(id).map(|record| &record.job)
    }

    /// All jobs, by id.
    pub fn jobs(&self) -> impl Iterator<Item = (&JobId, &Job)> {
        self.data.jobs.iter().map(|(id, record)| (id, &record.job))
    }

    /// The jobs of a model version that are not pruned yet, oldest first.
    pub fn jobs_of(&self, model: &ModelRef) -> impl DoubleEndedIterator<Item = (&JobId, &Job)> {
        let ids = self.index.created_by_model.get(model).into_iter().flatten();
        ids.map(|(_, id)| (id, &self.data.jobs[id].job))
    }

    /// What is kept of a job that was pruned.
    pub fn past_job(&self, id: &JobId) -> Option<&PastJob> {
        self.data.past_jobs.get(id)
    }

    /// Jobs, newest first, starting after the cursor `(created_ms, id)`, or with the newest if there is no cursor.
    pub fn jobs_newest_first(&self, after: Option<(u64, JobId)>) -> impl Iterator<Item = (&JobId, &Job)> {
        use std::ops::Bound::{Excluded, Unbounded};
        let end = after.map_or(Unbounded, Excluded);
        self.index
            .created
            .range((Unbounded, end))
            .rev()
            .map(|(_, id)| (id, &self.data.jobs[id].job))
    }

    /// The live jobs for this model version, by id.
    pub fn live_jobs_of(&self, model: &ModelRef) -> impl Iterator<Item = (&JobId, &Job)> {
        let ids = self.index.live_by_model.get(model).into_iter().flatten();
        ids.map(|id| (id, &self.data.jobs[id].job))
    }

    /// The live jobs that have the node as a target or seed.
    pub fn live_jobs_on(&self, node: &NodeId) -> impl Iterator<Item = (&JobId, &Job)> {
        let ids = self.index.live_by_node.get(node).into_iter().flatten();
        ids.map(|id| (id, &self.data.jobs[id].job))
    }

    /// One of the version's live jobs that has the node as a target or seed.
    pub fn live_job_for(&self, model: &ModelRef, node: &NodeId) -> Option<&Job> {
        // Iterate over the smaller set. Either can be large: a node may have a long queue, and a pull creates one job
        // for each node.
        let mut sets = [
            self.index.live_by_node.get(node)?,
            self.index.live_by_model.get(model)?,
        ];
        sets.sort_by_key(|ids| ids.len());
        let [smaller, larger] = sets;
        let id = smaller.iter().find(|id| larger.contains(*id))?;
        Some(&self.data.jobs[id].job)
    }

    /// The old and the new form of each job that has changed since `earlier`. The cost grows only with their number.
    pub fn changed_jobs<'a>(&'a self, earlier: &'a Self) -> impl Iterator<Item = &'a Job> {
        use imbl::ordmap::DiffItem::{Add, Remove, Update};
        let records = earlier
            .data
            .jobs
            .diff(&self.data.jobs)
            .flat_map(|change| match change {
                Add(_, record) | Remove(_, record) => [Some(record), None],
                Update { old, new } => [Some(old.1), Some(new.1)],
            });
        records.flatten().map(|record| &record.job)
    }

    /// Number of live jobs.
    pub fn live_job_count(&self) -> usize {
        self.data.jobs.len() - self.index.terminal.len()
    }

    /// The earliest deadline of a live job, which is when the leader must propose `ExpireJobs`.
    pub fn next_deadline_ms(&self) -> Option<u64> {
        self.index.deadlines.get_min().map(|(at, _)| *at)
    }

    /// The number of jobs in each status.
    pub fn count_jobs(&self) -> BTreeMap<JobStatus, u64> {
        let mut counts = BTreeMap::new();
        for (_, job) in self.jobs() {
            *counts.entry(job.status).or_default() += 1;
        }
        counts
    }

    /// The live jobs that `ExpireJobs` would fail at `now_ms`.
    pub fn overdue_jobs(&self, now_ms: u64) -> impl Iterator<Item = &JobId> {
        let deadlines = self.index.deadlines.iter();
        deadlines.map_while(move |(at, id)| (*at <= now_ms).then_some(id))
    }

    /// Jobs that have ended since `earlier`.
    pub fn jobs_ended_since<'a>(&'a self, earlier: &'a Self) -> impl Iterator<Item = (&'a JobId, &'a Job)> {
        let newest_first = self.index.terminal.iter().rev();
        newest_first
            .take_while(|(at, _)| *at >= earlier.time_ms())
            .filter(|entry| !earlier.index.terminal.contains(*entry))
            .map(|(_, id)| (id, &self.data.jobs[id].job))
    }

    /// The live jobs that could not finish without the node: it is an open target, the seed, or the only supplier.
    pub fn jobs_relying_on<'a>(&'a self, node: &'a NodeId) -> impl Iterator<Item = (&'a JobId, &'a Job)> {
        self.live_jobs_on(node).filter(move |(_, job)| {
            job.waits_for(node)
                || (self.is_staged(&job.model, node) && self.other_copies(&job.model, node).next().is_none())
        })
    }

    /// The job's options, if it was created with any.
    pub fn job_options(&self, id: &JobId) -> Option<&JobOptions> {
        self.data.jobs.get(id)?.options.as_ref()
    }

    /// Whether the job's targets must reread every byte.
    pub fn rereads(&self, id: &JobId) -> bool {
        self.job_options(id).is_some_and(|options| options.reread)
    }

    /// Whether a node can read the job's sources by itself, unlike those of a push.
    pub fn has_readable_sources(&self, job: &Job) -> bool {
        self.first_source(&job.sources)
            .is_some_and(|url| url != PUSH_SOURCE)
    }

    /// A sort key for the jobs that could download a model, of which the lowest goes next. Jobs whose download has not
    /// failed come first, then those whose download failed longest ago, and last those whose sources are not readable.
    pub fn download_order(&self, id: &JobId) -> impl Ord + std::fmt::Debug + use<> {
        let record = self
            .data
            .jobs
            .get(id)
            .filter(|record| self.has_readable_sources(&record.job));
        (record.is_none(), record.map(|record| record.last_failed_download))
    }

    /// What a new job inherits from the model's live jobs: the attempt number of its sources' last failed download, so
    /// that they do not count as untried, and the end of any pause.
    pub(crate) fn download_history(&self, create: &CreateJob, sources: Digest) -> (u64, u64) {
        // Most jobs are for a model that needs no download.
        if self
            .model_version(&create.model)
            .is_none_or(|version| self.is_available(version))
        {
            return (0, 0);
        }
        let records = || {
            self.live_jobs_of(&create.model)
                .map(|(id, _)| &self.data.jobs[id])
        };
        let twin =
            records().find(|it| it.job.sources == sources && self.shares_downloads_on(&it.job, &create.seed));
        let paused = records()
            .filter(|it| it.source_paused_until_ms > 0 && self.share_pauses(&it.job.sources, &sources));
        (
            twin.map_or(0, |record| record.last_failed_download),
            paused
                .map(|record| record.source_paused_until_ms)
                .max()
                .unwrap_or(0),
        )
    }

    /// Whether a pause of one source list applies to the other: their first URLs differ at most in the query, which holds a
    /// URL's signature.
    pub fn share_pauses(&self, a: &Digest, b: &Digest) -> bool {
        let place = |sources| Sources::first(self.blob(sources)?)?.split('?').next();
        place(a) == place(b)
    }

    /// How many of the job's downloads have failed or were moved, since the last one that made progress.
    pub fn failed_downloads(&self, id: &JobId) -> u32 {
        self.data.jobs.get(id).map_or(0, |record| record.failed_downloads)
    }

    /// The end of the latest pause that the job's sources have asked for, or 0.
    pub fn source_paused_until_ms(&self, id: &JobId) -> u64 {
        self.data
            .jobs
            .get(id)
            .map_or(0, |record| record.source_paused_until_ms)
    }

    /// The job's intent, if it was created with one.
    pub fn job_intent(&self, id: &JobId) -> Option<&JobIntent> {
        self.data.jobs.get(id)?.intent.as_ref()
    }

    fn creator(&self, id: &JobId) -> Option<&Creator> {
        self.data.jobs.get(id)?.creator.as_ref()
    }

    /// Why the job exists.
    pub fn job_kind(&self, id: &JobId) -> JobKind {
        let is_of_pin = match self.creator(id) {
            Some(record) => record.pin.is_some(),
            // Earlier cluster versions recorded nothing but the id.
            None => id.as_str().starts_with(PIN_JOB_PREFIX),
        };
        match self
            .job_intent(id)
            .map_or(Purpose::Requested, |intent| intent.purpose)
        {
            Purpose::Repair => JobKind::Repair,
            Purpose::Drain => JobKind::Drain,
            Purpose::Pull => JobKind::Pull,
            Purpose::Requested if is_of_pin => JobKind::Pin,
            Purpose::Requested if self.rereads(id) => JobKind::Verify,
            Purpose::Requested => JobKind::Distribute,
        }
    }

    /// The job's kind and creator.
    pub fn job_origin(&self, id: &JobId) -> JobOrigin {
        let mut origin = JobOrigin {
            kind: Some(self.job_kind(id)),
            ..Default::default()
        };
        if let Some(record) = self.creator(id) {
            (origin.created_by, origin.pin) = (record.by.clone(), record.pin.clone());
        }
        origin
    }

    /// The cause of the job's `last_error`, or of the error of its placement on `node`. `None` unless the error comes
    /// from a failed task or check, at cluster version 8 or later.
    pub fn cause(&self, job: &JobId, node: Option<&NodeId>) -> Option<&Cause> {
        let record = self.data.jobs.get(job)?;
        node.map_or(record.cause.as_ref(), |node| record.node_causes.get(node))
    }

    /// Whether the job failed on the node only because that node, or the seed, went down.
    pub fn was_interrupted(&self, job: &JobId, node: &NodeId) -> bool {
        self.cause(job, Some(node)).is_some_and(Cause::is_node_down)
    }

    /// The nodes that have yet to check an existing copy for a live job, each with whether it is a target.
    pub fn pending_checks<'a>(&'a self, job: &'a Job) -> impl Iterator<Item = (&'a NodeId, bool)> {
        let views = job.nodes().zip(&job.views).enumerate();
        views
            .filter(|(_, (node, view))| !view.is_finished() && self.is_staged(&job.model, node))
            .map(|(at, (node, _))| (node, job.is_requested(at)))
    }

    /// The node that downloaded the model, and so has access to its source. `None` if that node is not up, or if its
    /// copy was deleted, because using it as the seed would recreate that copy.
    pub fn original_seed(&self, model: &ModelRef) -> Option<&NodeId> {
        let seed = &self.origin(model)?.seed;
        (self.node(seed)?.status == NodeStatus::Up
            && self.model_version(model)?.placements.contains_key(seed))
        .then_some(seed)
    }

    /// A job for a model that the cluster already knows, using the sources it was downloaded from.
    pub fn derive_job(
        &self,
        job: JobId,
        request_digest: Digest,
        model: &ModelRef,
        targets: Vec<NodeId>,
        now_ms: u64,
    ) -> Option<(Box<CreateJob>, JobOptions)> {
        let version = self.model_version(model)?;
        let origin = self.origin(model);
        let create = CreateJob {
            job,
            request_digest,
            model: model.clone(),
            manifest: BlobRef::Stored(version.manifest),
            sources: match origin {
                Some(origin) => BlobRef::Stored(origin.sources),
                // A model that was staged before cluster version 3 has no recorded sources, so only peers can supply
                // it.
                None => BlobRef::Inline(
                    Sources(vec![String::new(); version.files as usize])
                        .encode()
                        .into(),
                ),
            },
            block_size_bytes: version.block_size_bytes,
            algorithm: version.algorithm,
            seed: self.original_seed(model).or(targets.first())?.clone(),
            target_replica_count: targets.len() as u64,
            targets,
            max_attempts: DERIVED_JOB_ATTEMPTS,
            deadline_ms: None,
            warnings: Vec::new(),
            now_ms,
        };
        let options = JobOptions {
            generation: Some(version.generation),
            ..JobOptions::default()
        };
        Some((Box::new(create), options))
    }
}
