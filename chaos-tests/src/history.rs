//! The history of a run: the callers' requests and responses, and the observations of the masters and the nodes' disks.
//!
//! All times come from one monotonic clock. An operation is recorded when it returns, together with its start time, so
//! two records show whether one ended before the other began. Records are kept in memory, and are also written to a
//! JSONL file that [`History::load`] reads.
//!
//! The order of the records is not guaranteed. Sort them by time where order matters.

mod pool;

pub use pool::{PoolEvent, PoolOperation, ProtectedSeen};

use anyhow::{Context, Result};
use mooncake_proto::{
    api::{JobDetails, JobList, JobStatus, PlacementState, ProblemCode, TaskState},
    digest::Digest,
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    fs::File,
    io::{BufRead, BufReader, Write},
    path::Path,
    time::Instant,
};

/// The number of hex digits in [`JobSeen::rest`]. 64 bits make a collision within one run negligible.
const REST_DIGITS: usize = 16;

/// One line of a history.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Record {
    /// A caller's operation.
    Op(Op),
    /// The injection or healing of a fault.
    Event(Event),
    /// A master's response to a probe.
    Master(MasterSeen),
    /// The result of hashing a staged directory.
    Folder(FolderSeen),
    /// The copies of a job that has just ended.
    Copies(CopiesSeen),
    /// A report that was resent after its attempt had ended.
    StaleReport(StaleReport),
    /// A stall of the whole machine.
    Standstill(Standstill),
    /// An operation on the pool.
    Pool(PoolEvent),
    /// The copies of a protected model.
    Protected(ProtectedSeen),
}

/// A stall of the machine: an interval in which a thread of this program was due but did not run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Standstill {
    /// When the thread last ran before the stall, in microseconds since the history began.
    pub from_us: u64,
    /// When the thread ran again, in microseconds since the history began.
    pub to_us: u64,
}

/// One operation of one caller.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Op {
    /// The caller's number. Each caller runs one operation at a time.
    pub caller: u32,
    /// The name of the endpoint that got the request, such as `lb` (the load balancer) or `m1`.
    pub endpoint: String,
    /// The request.
    pub kind: Kind,
    /// When the request was sent, in microseconds since the history began.
    pub invoked_us: u64,
    /// When the response arrived or the request failed, in microseconds since the history began.
    pub returned_us: u64,
    /// The response, or the reason why there was none.
    pub outcome: Outcome,
}

/// A caller's request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case")]
pub enum Kind {
    /// POST a job.
    Create {
        /// The job's id.
        job: String,
        /// A label for the request body. Two creates of one job with the same label sent the same body.
        body: String,
    },
    /// GET a job.
    Read {
        /// The job's id.
        job: String,
        /// The `min_index` of a read with `consistency=stale`. `None` for a linearizable read.
        stale_from: Option<u64>,
        /// Whether the read waits for a change.
        long_poll: bool,
    },
    /// Cancel a job.
    Cancel {
        /// The job's id.
        job: String,
    },
    /// List the newest jobs.
    List {
        /// The `min_index` of a stale read. `None` for a linearizable read.
        stale_from: Option<u64>,
        /// The maximum number of jobs requested.
        limit: usize,
    },
}

/// The outcome of an operation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// An HTTP response arrived.
    Answer(Answer),
    /// No response arrived, for this reason, so the request's effect is unknown.
    NoAnswer(String),
}

/// An HTTP response.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Answer {
    /// HTTP status.
    pub status: u16,
    /// The id of the master that served it. `None` if the load balancer itself responded.
    pub served_by: Option<u64>,
    /// That master's term.
    pub term: Option<u64>,
    /// The log index at which the response was read.
    pub applied_index: Option<u64>,
    /// What the job in the body is waiting for. It is kept apart from [`JobSeen`], because it also depends on other
    /// jobs.
    #[serde(default)]
    pub waiting_for: Option<String>,
    /// The body.
    pub body: Body,
}

/// The parts of a response's body that the checkers use.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Body {
    /// A job's status.
    Job(JobSeen),
    /// A list of jobs, newest first.
    List(Vec<LineSeen>),
    /// A problem document.
    Problem(ProblemCode),
    /// The start of a body that could not be parsed.
    Other(String),
}

/// A job's status, without the fields that may differ between two reads at the same log index.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobSeen {
    /// The job's id.
    pub job: String,
    /// The job's overall status.
    pub status: JobStatus,
    /// The job's version.
    pub version: u64,
    /// The job's placements.
    pub placements: Vec<PlacementSeen>,
    /// A digest of all other recorded fields of the job's status.
    pub rest: String,
}

/// One placement of [`JobSeen`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlacementSeen {
    /// The node's id.
    pub node: String,
    /// The placement's state.
    pub state: PlacementState,
    /// The number of the latest attempt.
    pub attempt: u64,
    /// Whether the node is one of the job's targets, and not only its seed.
    pub requested: bool,
    /// The final directory, while the copy is staged and not lost.
    pub local_path: Option<String>,
}

/// One entry in a list of jobs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LineSeen {
    /// Job id.
    pub job: String,
    /// The job's status.
    pub status: JobStatus,
}

/// The injection or healing of a fault, or the recovery from it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Event {
    /// The event's time, in microseconds since the history began.
    pub at_us: u64,
    /// The fault's name.
    pub name: String,
    /// Whether the fault was injected, healed or recovered from.
    pub phase: Phase,
    /// The parts of the cluster that the fault affects.
    #[serde(default)]
    pub concerns: Vec<Concern>,
    /// A human-readable description.
    pub detail: String,
}

/// A part of the cluster that an [`Event`] affects.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Concern {
    /// The masters: their processes, disks, clocks, network or membership.
    Masters,
    /// The client with this node id: its process, or what it receives.
    Node(String),
    /// The disk of the client with this node id. It is unreadable until the fault is healed.
    Disk(String),
    /// The source, or the data received from it.
    Source,
}

/// The stage of a fault that an [`Event`] marks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// The fault is active from now on.
    Injected,
    /// The fault was removed.
    Healed,
    /// All masters were seen healthy after the healing.
    Well,
}

/// A master's response to a probe. All of its fields describe the same instant.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct MasterSeen {
    /// The time of the response, in microseconds since the history began.
    pub at_us: u64,
    /// The master's Raft id.
    pub id: u64,
    /// The master's current term.
    pub term: u64,
    /// The leader of that term, if it knew one.
    pub leader: Option<u64>,
    /// The index of the last entry that the master had applied.
    pub applied_index: u64,
    /// The state's digest at `applied_index`, if asked for.
    pub digest: Option<String>,
}

/// The result of hashing a staged directory.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct FolderSeen {
    /// The time of the audit, in microseconds since the history began.
    pub at_us: u64,
    /// The id of the node that has the directory.
    pub node: String,
    /// The directory's path.
    pub path: String,
    /// The attempt that staged it.
    pub attempt: u64,
    /// What is wrong with the directory. `None` if it has exactly the model's files, byte for byte.
    pub fault: Option<String>,
}

/// A report that was resent after its attempt had ended.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StaleReport {
    /// When it was sent, in microseconds since the history began.
    pub at_us: u64,
    /// The number of the attempt that had ended.
    pub attempt: u64,
}

/// Relative paths, each with its size and SHA-256.
pub type Files = BTreeMap<String, (u64, String)>;

/// The copies of a job that has just ended.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CopiesSeen {
    /// When the copies had been read, in microseconds since the history began.
    pub at_us: u64,
    /// Job id.
    pub job: String,
    /// The disturbance that preceded or accompanied the job, if any.
    pub after: Option<Disturbance>,
    /// The versions of the source that the manifest allows.
    pub versions: Vec<Files>,
    /// The content of each staged placement by node, or why it could not be read.
    pub found: BTreeMap<String, Result<Files, String>>,
}

/// What [`crate::workload::Churn`] does to a model.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Disturbance {
    /// A staged directory is removed.
    FolderRemoved,
    /// A staged file is removed.
    FileRemoved,
    /// A staged file is shortened.
    FileTruncated,
    /// One byte of a staged file is overwritten.
    FileEdited,
    /// One byte changes but the modification time does not. A verification follows.
    SilentCorruption,
    /// The source is replaced after a half-finished job was canceled.
    SourceChangedBetweenJobs,
    /// The source is replaced in mid-download.
    SourceChangedDuringJob,
    /// A delete and a create are sent concurrently.
    DeleteRacingCreate,
}

impl Disturbance {
    /// Every variant.
    pub const ALL: [Self; 8] = [
        Self::FolderRemoved,
        Self::FileRemoved,
        Self::FileTruncated,
        Self::FileEdited,
        Self::SilentCorruption,
        Self::SourceChangedBetweenJobs,
        Self::SourceChangedDuringJob,
        Self::DeleteRacingCreate,
    ];
}

impl JobSeen {
    /// Extracts the recorded fields from a job's status. Live progress figures are left out.
    pub fn of(snapshot: &JobDetails) -> Self {
        let mut rest = snapshot.clone();
        let placements = std::mem::take(&mut rest.placements)
            .into_iter()
            .map(|mut p| {
                if p.state != PlacementState::Staged {
                    p.staged_bytes = 0;
                }
                p.transports.clear();
                rest.placements.push(p.clone());
                PlacementSeen {
                    node: p.node_id.0,
                    state: p.state,
                    attempt: p.attempt,
                    requested: p.requested,
                    local_path: p.local_path.filter(|_| p.last_error.is_none()),
                }
            })
            .collect();
        rest.waiting_for = None; // It depends on other jobs; see `Answer::waiting_for`.
        // The HTTP handler adds these, so a replayed state lacks them.
        (rest.transfer, rest.origin, rest.waiting) = Default::default();
        // Ignore the label, which changes with the model's names, and the traffic, which a node can report after the
        // job has ended.
        rest.model_label.clear();
        if let Some(cost) = &mut rest.cost {
            (cost.source_bytes, cost.peer_bytes, cost.cross_zone_bytes) = Default::default();
        }
        rest.progress.bytes_staged = 0;
        rest.progress.bytes_per_second = 0;
        for task in &mut rest.tasks {
            task.objects_done = 0;
            if task.state == TaskState::Running {
                task.state = TaskState::Pending;
            }
        }
        let json = serde_json::to_vec(&rest).expect("a snapshot encodes");
        let mut rest = Digest::sha256(&json).to_string();
        rest.truncate(REST_DIGITS);
        Self {
            job: snapshot.job_id.0.clone(),
            status: snapshot.status,
            version: snapshot.version,
            placements,
            rest,
        }
    }
}

impl Body {
    /// Parses the body of a response to an operation of this kind. If it is a job's status, also returns its
    /// `waiting_for`.
    pub fn parse(kind: &Kind, status: u16, bytes: &[u8]) -> (Self, Option<String>) {
        if (200..300).contains(&status)
            && !matches!(kind, Kind::List { .. })
            && let Ok(snapshot) = serde_json::from_slice::<JobDetails>(bytes)
        {
            return (Self::Job(JobSeen::of(&snapshot)), snapshot.waiting_for);
        }
        (Self::without_job(kind, status, bytes), None)
    }

    fn without_job(kind: &Kind, status: u16, bytes: &[u8]) -> Self {
        let other = || {
            let text = String::from_utf8_lossy(bytes);
            Self::Other(text.chars().take(200).collect())
        };
        if !(200..300).contains(&status) {
            let problem: Result<mooncake_proto::api::Problem, _> = serde_json::from_slice(bytes);
            return problem.map_or_else(|_| other(), |p| Self::Problem(p.code));
        }
        match kind {
            Kind::List { .. } => serde_json::from_slice::<JobList>(bytes).map_or_else(
                |_| other(),
                |list| {
                    let line = |l: mooncake_proto::api::JobEntry| LineSeen {
                        job: l.job_id.0,
                        status: l.status,
                    };
                    Self::List(list.jobs.into_iter().map(line).collect())
                },
            ),
            _ => other(),
        }
    }
}

impl Kind {
    /// The id of the job that the request is about. `None` for a list.
    pub fn job(&self) -> Option<&str> {
        match self {
            Self::Create { job, .. } | Self::Read { job, .. } | Self::Cancel { job } => Some(job),
            Self::List { .. } => None,
        }
    }

    /// The `min_index` of a stale read. `None` for a linearizable request, which includes every write.
    pub fn stale_from(&self) -> Option<u64> {
        match self {
            Self::Read { stale_from, .. } | Self::List { stale_from, .. } => *stale_from,
            Self::Create { .. } | Self::Cancel { .. } => None,
        }
    }
}

impl Op {
    /// The response, if one arrived.
    pub fn answer(&self) -> Option<&Answer> {
        match &self.outcome {
            Outcome::Answer(answer) => Some(answer),
            Outcome::NoAnswer(_) => None,
        }
    }

    /// The job status in the response.
    pub fn seen(&self) -> Option<&JobSeen> {
        match &self.answer()?.body {
            Body::Job(seen) => Some(seen),
            _ => None,
        }
    }

    /// The error code in the response, if a master sent it.
    pub fn problem(&self) -> Option<ProblemCode> {
        let answer = self.answer()?;
        answer.served_by?;
        match answer.body {
            Body::Problem(code) => Some(code),
            _ => None,
        }
    }

    /// Whether this is a create or cancel that got 200 or 201.
    pub fn is_acknowledged_write(&self) -> bool {
        let write = matches!(self.kind, Kind::Create { .. } | Kind::Cancel { .. });
        write && self.answer().is_some_and(|a| matches!(a.status, 200 | 201))
    }
}

/// Counts the faults of one node's disk, from the events with [`Concern::Disk`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskTrouble {
    /// The number of times that the disk became unavailable.
    pub injected: u64,
    /// The number of times that the disk was restored.
    pub healed: u64,
}

impl DiskTrouble {
    /// Whether the disk is currently unavailable.
    pub fn is_active(self) -> bool {
        self.injected > self.healed
    }
}

/// A history being written.
pub struct History {
    began: Instant,
    inner: Mutex<Inner>,
}

struct Inner {
    records: Vec<Record>,
    disks: BTreeMap<String, DiskTrouble>,
    file: Option<File>,
    failed: Option<std::io::Error>,
}

impl History {
    /// Creates an empty history. Every record is also written to `file`, if given.
    pub fn new(file: Option<&Path>) -> Result<Self> {
        let open =
            |path: &Path| File::create(path).with_context(|| format!("cannot create {}", path.display()));
        let inner = Inner {
            records: Vec::new(),
            disks: BTreeMap::new(),
            file: file.map(open).transpose()?,
            failed: None,
        };
        Ok(Self {
            began: Instant::now(),
            inner: Mutex::new(inner),
        })
    }

    /// The microseconds since the history began.
    pub fn now_us(&self) -> u64 {
        self.began.elapsed().as_micros() as u64
    }

    /// Adds a record. A failure to write the file is reported later, by [`History::records`].
    pub fn record(&self, record: Record) {
        let mut line = serde_json::to_vec(&record).expect("a record encodes");
        line.push(b'\n');
        let mut inner = self.inner.lock();
        if let Some(file) = &mut inner.file
            && let Err(e) = file.write_all(&line)
        {
            inner.failed.get_or_insert(e);
        }
        if let Record::Event(event) = &record {
            for concern in &event.concerns {
                if let Concern::Disk(node) = concern {
                    let trouble = inner.disks.entry(node.clone()).or_default();
                    match event.phase {
                        Phase::Injected => trouble.injected += 1,
                        Phase::Healed => trouble.healed += 1,
                        Phase::Well => {}
                    }
                }
            }
        }
        inner.records.push(record);
    }

    /// How often this node's disk has become unavailable, and been restored, so far.
    pub fn disk_trouble(&self, node: &str) -> DiskTrouble {
        self.inner.lock().disks.get(node).copied().unwrap_or_default()
    }

    /// Adds an event with the current time.
    pub fn event(&self, name: &str, phase: Phase, concerns: Vec<Concern>, detail: impl Into<String>) {
        self.record(Record::Event(Event {
            at_us: self.now_us(),
            name: name.to_owned(),
            phase,
            concerns,
            detail: detail.into(),
        }));
    }

    /// The number of records.
    pub fn len(&self) -> usize {
        self.inner.lock().records.len()
    }

    /// Whether there are no records.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Calls `look` with the records so far, without copying them.
    pub fn with<T>(&self, look: impl FnOnce(&[Record]) -> T) -> T {
        look(&self.inner.lock().records)
    }

    /// Returns a copy of all records so far. Fails if the file could not be written.
    pub fn records(&self) -> Result<Vec<Record>> {
        let mut inner = self.inner.lock();
        if let Some(e) = inner.failed.take() {
            return Err(e).context("the history's file could not be written");
        }
        Ok(inner.records.clone())
    }

    /// Reads the file of a history.
    pub fn load(path: &Path) -> Result<Vec<Record>> {
        let file = File::open(path).with_context(|| format!("cannot open {}", path.display()))?;
        let lines = BufReader::new(file).lines().enumerate();
        lines
            .map(|(n, line)| {
                serde_json::from_str(&line?).with_context(|| format!("{}: line {}", path.display(), n + 1))
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mooncake_state::LiveProgress;

    #[test]
    fn loading_the_history_file_returns_the_recorded_records() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("history.jsonl");
        let history = History::new(Some(&path)).unwrap();
        history.event(
            "kill-leader",
            Phase::Injected,
            vec![Concern::Masters, Concern::Node("n".into())],
            "master 1",
        );
        history.record(Record::Op(Op {
            caller: 1,
            endpoint: "lb".into(),
            kind: Kind::Read {
                job: "j".into(),
                stale_from: Some(7),
                long_poll: false,
            },
            invoked_us: 1,
            returned_us: 2,
            outcome: Outcome::Answer(Answer {
                status: 404,
                served_by: Some(1),
                term: Some(2),
                applied_index: Some(9),
                waiting_for: None,
                body: Body::Problem(ProblemCode::JobNotFound),
            }),
        }));
        assert_eq!(History::load(&path).unwrap(), history.records().unwrap());
    }

    #[test]
    fn job_seen_ignores_live_progress_but_not_other_fields() {
        struct Half;
        impl mooncake_state::Live for Half {
            fn progress(
                &self,
                _: &mooncake_proto::ids::ModelRef,
                _: &mooncake_proto::ids::NodeId,
            ) -> Option<LiveProgress> {
                Some(LiveProgress {
                    verified_bytes: 7,
                    objects_done: 1,
                    bytes_per_second: 3,
                    running: true,
                })
            }
        }
        let mut log = crate::checks::testing::Log::new(2);
        log.create("a", 0, &[0, 1]);
        log.acquire("a");
        let state = &log.state;
        let id = mooncake_proto::ids::JobId("a".into());
        let (dead, live) = (
            state.job_snapshot(&id, &()).unwrap(),
            state.job_snapshot(&id, &Half).unwrap(),
        );
        assert_ne!(dead, live);
        assert_eq!(JobSeen::of(&dead), JobSeen::of(&live));
        let mut other = dead.clone();
        other.last_error = Some("x".into());
        assert_ne!(JobSeen::of(&dead), JobSeen::of(&other));
    }

    /// The seed's other downloads change what a job waits for, while the job's version stays the same.
    #[test]
    fn job_wait_reason_can_change_while_the_job_version_stays_the_same() {
        const MOST: usize = mooncake_proto::MAX_ACQUISITIONS;
        let mut log = crate::checks::testing::Log::new(1);
        let jobs: Vec<_> = (0..=MOST).map(|i| format!("job-{i}")).collect();
        jobs.iter().for_each(|job| log.create(job, 0, &[0]));
        let id = mooncake_proto::ids::JobId(jobs[MOST].clone());
        let before = log.state.job_snapshot(&id, &()).unwrap();
        for job in &jobs[..MOST] {
            log.acquire(job);
        }
        let after = log.state.job_snapshot(&id, &()).unwrap();
        assert_eq!((before.version, &before.waiting_for), (after.version, &None));
        assert!(after.waiting_for.is_some());
        assert_eq!(JobSeen::of(&before), JobSeen::of(&after));
    }

    #[test]
    fn load_balancer_error_page_is_not_parsed_as_a_problem_code() {
        let kind = Kind::Cancel { job: "j".into() };
        let (body, _) = Body::parse(&kind, 503, b"<html>no server is available</html>");
        std::assert_matches!(body, Body::Other(_));
    }
}
