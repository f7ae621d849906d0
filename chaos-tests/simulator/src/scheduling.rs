//! Slow and failing sources, `--max-transfers`, and the checks of the rules for downloads and slots.

use crate::{disk::CommittedLog, timeline};
use anyhow::Result;
use mooncake_proto::{
    SOURCE_TIMEOUT,
    api::{NodeStatus, PlacementState, WaitReason},
    ids::{ModelRef, NodeId},
    pb::session as pb,
    pb::session::{NodeFrame, node_frame::Body},
};
use mooncake_state::{
    Fence, Job, State,
    log::{Mutation, StopReason},
};
use mooncake_testbed::simulated_node::Mishap;
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// The host names of the slow or failing sources, each with the deadline of its jobs in seconds (0 for no deadline).
pub const UNRELIABLE: [(&str, u64); 5] = [
    ("expired", 3),
    ("flaky", 3),
    ("slow", 0),
    ("stalled", 50),
    ("limited", 25),
];
/// The name prefix of models that have one job and one node, and whose rank depends only on the job's priority.
pub const RANKED: &str = "ranked-";
/// The pause that the source `limited` asks for.
const PAUSE: Duration = Duration::from_secs(60);

/// What each node has reported, by node id.
static NODES: Mutex<BTreeMap<String, Reported>> = Mutex::new(BTreeMap::new());

#[derive(Default)]
struct Reported {
    /// The node's `--max-transfers`, or 0 for no limit.
    limit: u32,
    tasks: BTreeMap<ModelRef, Task>,
}

struct Task {
    fence: Fence,
    reason: Option<WaitReason>,
    /// The task was already backing off in its first report, which identifies the rate-limited source.
    is_limited: bool,
}

/// Chooses a random `--max-transfers` for a node that is starting.
pub fn draw_limit(node: &str) -> u32 {
    let limit = [0, 1, 1, 2, 3][rand::random_range(..5usize)];
    let tasks = BTreeMap::new();
    NODES.lock().insert(node.into(), Reported { limit, tasks });
    limit
}

fn host(url: &str) -> &str {
    url.split('/').nth(2).unwrap_or_default()
}

pub fn mishap(source: Option<&str>) -> Mishap {
    const NEVER: u64 = 1 << 20;
    let host = source.map_or("", host);
    let (delay_s, blocked_s) = match host {
        "slow" => (8, 0..0),
        "long" => (20, 0..0),
        "hiccup" => (16, 1..9),
        "stalled" => (NEVER, SOURCE_TIMEOUT.as_secs()..NEVER),
        "limited" => (NEVER, 0..NEVER),
        _ => (rand::random_bool(0.3).into(), 0..0),
    };
    let failure = |code: &str, retryable| pb::Failure {
        code: code.into(),
        message: format!("cannot read {}", source.unwrap_or_default()),
        retryable,
        ..Default::default()
    };
    Mishap {
        delay: Duration::from_secs(delay_s),
        blocked: Duration::from_secs(blocked_s.start)..Duration::from_secs(blocked_s.end),
        failure: match host {
            "expired" => Some(failure("source_forbidden", false)),
            "flaky" => rand::random_bool(0.5).then(|| failure("source_unavailable", true)),
            _ => None,
        },
        loses_copy: rand::random_bool(0.1),
    }
}

/// Records a node's task reports, and fills in `can_resume` and `source_pause_s`. A source that refuses its first
/// request is reported as asking for a pause.
pub fn observe(node: &str, mut frame: NodeFrame) -> NodeFrame {
    if let Some(Body::Reports(batch)) = &mut frame.body {
        for report in &mut batch.reports {
            let model = ModelRef::from(report.model.clone().unwrap_or_default());
            let fence = Fence::from(report.fence.unwrap_or_default());
            let reason = report.wait.as_ref().map(|wait| WaitReason::named(&wait.reason));
            let mut nodes = NODES.lock();
            let tasks = &mut nodes.entry(node.into()).or_default().tasks;
            let earlier = tasks.get(&model).filter(|task| task.fence == fence);
            let is_limited =
                earlier.map_or(reason == Some(WaitReason::SourceBackoff), |task| task.is_limited);
            report.can_resume = true;
            if is_limited {
                report.source_pause_s = PAUSE.as_secs() as u32;
            }
            tasks.insert(
                model,
                Task {
                    fence,
                    reason,
                    is_limited,
                },
            );
        }
    }
    frame
}

/// Applies the committed log to its own copy of the state, and checks the scheduling rules.
#[derive(Default)]
pub struct Auditor {
    state: State,
    next_index: u64,
    /// For each source URL that asked for a pause and so lost its download: the end of the pause, in cluster
    /// milliseconds.
    pauses: BTreeMap<String, u64>,
    pub rollouts: crate::budget::Decisions,
}

impl Auditor {
    /// Applies the new log entries, and checks the rules that must hold after each one.
    pub fn catch_up(&mut self, log: &CommittedLog) -> Result<()> {
        for entry in log.entries_from(self.next_index)? {
            if entry.index > self.next_index.max(1) {
                // Stop at a gap. A master that installed a snapshot has recorded later entries before the missing ones.
                break;
            }
            self.next_index = entry.index + 1;
            let Some(command) = entry.command else { continue };
            let moved = match &command.mutation {
                Mutation::StopTask {
                    report,
                    reason: StopReason::SourceStalled,
                    ..
                } => Some(report),
                _ => None,
            };
            let moved = moved.and_then(|report| self.source(&report.model, &report.node));
            if self
                .state
                .apply_entry(entry.index, command.clone())
                .reply
                .is_refusal()
            {
                continue;
            }
            self.rollouts.observe(entry.index, &command.mutation, &self.state);
            let time_ms = self.state.time_ms();
            match moved {
                Some(url) if host(&url) == "limited" => {
                    // Enforce only half of the pause, because the clocks of successive leaders differ.
                    self.pauses.insert(url, time_ms + PAUSE.as_millis() as u64 / 2);
                }
                Some(url) if !matches!(host(&url), "limited" | "stalled") => {
                    timeline::fail(
                        "download_stays",
                        format!("entry {} moves a download from {url}", entry.index),
                    );
                }
                _ => {}
            }
            if let Mutation::AuthoriseAcquire { model, node, .. } = &command.mutation
                && let Some(url) = self.source(model, node)
                && self.pauses.get(&url).is_some_and(|end_ms| time_ms < *end_ms)
            {
                timeline::fail(
                    "pause_holds",
                    format!("entry {} reads {url} during its pause", entry.index),
                );
            }
            self.check_owners(entry.index);
        }
        Ok(())
    }

    /// The URL that the node is downloading the model from.
    fn source(&self, model: &ModelRef, node: &NodeId) -> Option<String> {
        let sources = self.state.model_version(model)?.placements.get(node)?.sources?;
        self.state.first_source(&sources)
    }

    fn check_owners(&self, index: u64) {
        let state = &self.state;
        for (model, version) in state
            .wanted_models()
            .filter_map(|it| Some((it, state.model_version(it)?)))
        {
            let Some(seed) = &version.acquiring else { continue };
            let is_owner =
                |job: &Job| job.seed == *seed && Some(job.sources) == version.placements[seed].sources;
            if !state.live_jobs_of(model).any(|(_, job)| is_owner(job)) {
                timeline::fail(
                    "download_moves",
                    format!("after entry {index}, no job has the download of {model}"),
                );
            }
        }
    }

    /// Returns the scheduling problems that the leader should correct now, each as a check's name and a description.
    /// `leader_age` is the time since the election.
    pub fn overdue(&self, leader_age: Duration) -> BTreeSet<(&'static str, String)> {
        let (state, nodes, mut overdue) = (&self.state, NODES.lock(), BTreeSet::new());
        // The wait reason that the current attempt last reported.
        let wait = |model: &ModelRef, node: &NodeId| {
            let placement = state.model_version(model)?.placements.get(node)?;
            let task = nodes.get(&node.0)?.tasks.get(model)?;
            task.reason.filter(|_| task.fence == placement.fence)
        };
        let limit = |node: &NodeId| {
            nodes
                .get(&node.0)
                .map(|it| it.limit as usize)
                .filter(|limit| *limit > 0)
        };
        let could_start = |job: &Job| {
            let (node, placement) = (
                &job.seed,
                state
                    .model_version(&job.model)
                    .and_then(|it| it.placements.get(&job.seed)),
            );
            // Compare only `RANKED` models. A caller may be waiting for any other model, which outranks every priority.
            let is_lower = |model: &ModelRef| {
                model.model_id.starts_with(RANKED)
                    && state
                        .live_jobs_of(model)
                        .all(|(_, it)| it.priority < job.priority)
            };
            let is_ahead = |model: &&ModelRef| {
                **model != job.model
                    && !is_lower(model)
                    && wait(model, node).is_none_or(|reason| !reason.is_blocked())
            };
            state.node(node).is_some_and(|node| node.status == NodeStatus::Up)
                && job.may_download()
                && placement.is_none_or(|it| it.not_before_ms <= state.time_ms())
                && limit(node).is_none_or(|limit| running(state, node).filter(is_ahead).count() < limit)
        };
        for (node, _) in state.nodes() {
            // A replication that receives nothing counts as blocked, so only downloads are sure to hold slots.
            let downloads = Vec::from_iter(
                running(state, node).filter(|model| wait(model, node) == Some(WaitReason::Source)),
            );
            if limit(node).is_some_and(|limit| downloads.len() > limit) {
                overdue.insert((
                    "slot_limit",
                    format!("node {node} is over its limit with {downloads:?}"),
                ));
            }
        }
        for (model, version) in state
            .wanted_models()
            .filter_map(|it| Some((it, state.model_version(it)?)))
        {
            let mut jobs = state.live_jobs_of(model);
            match &version.acquiring {
                None if model.model_id.starts_with(RANKED) && version.seal.is_none() => {
                    let queued = jobs.find(|(_, job)| could_start(job));
                    overdue.extend(queued.map(|(id, _)| {
                        (
                            "slot_order",
                            format!("job {id} waits although no higher rank has its slot"),
                        )
                    }));
                }
                Some(seed) if wait(model, seed) == Some(WaitReason::SourceBackoff) => {
                    let url = self.source(model, seed).unwrap_or_default();
                    let must_move =
                        host(&url) == "limited" || (host(&url) == "stalled" && leader_age > SOURCE_TIMEOUT);
                    let works = |job: &Job| {
                        state
                            .first_source(&job.sources)
                            .is_some_and(|url| host(&url) == "source")
                    };
                    let other = jobs.find(|(_, job)| must_move && works(job) && could_start(job));
                    overdue
                        .extend(other.map(|(id, _)| ("download_moves", format!("{url} holds up job {id}"))));
                }
                _ => {}
            }
        }
        overdue
    }
}

/// The models that the node is fetching.
fn running<'a>(state: &'a State, node: &'a NodeId) -> impl Iterator<Item = &'a ModelRef> {
    state.models_on(node).filter(move |model| {
        let placement = state
            .model_version(model)
            .and_then(|version| version.placements.get(node));
        placement.is_some_and(|it| it.state == PlacementState::Acquiring && !it.whole)
    })
}
