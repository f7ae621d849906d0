//! One simulated node. It has a real session and sends periodic heartbeats, but finishes tasks after a set time without
//! moving data. It sends the same reports as a real client, and as often: its inventory when a task begins and ends,
//! progress every [`PROGRESS`], and the outcome. It responds to the leader's requests immediately.

use crate::session::NodeSession;
use anyhow::{Context, Result, bail};
use mooncake_proto::{
    api::WaitReason,
    failure::Code,
    manifest::Sources,
    pb::session::{
        self as pb, TaskKind, TaskOutcome, master_frame::Body as Down, node_frame::Body as Up, order::Body,
        request,
    },
};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;

/// The interval between progress reports, as in `mooncake_client` (`PROGRESS_INTERVAL`).
const PROGRESS: Duration = Duration::from_millis(200);
/// A heartbeat that has had no response for this long is included in a phase's samples, with its current age.
const OVERDUE: Duration = Duration::from_secs(1);
/// The most heartbeats that may await a response. Beyond that, the oldest is recorded with its current age.
const MAX_UNANSWERED: usize = 64;

/// The free space that a node always reports: enough for two versions of 1,000 models.
pub const FREE_BYTES: u64 = 1 << 46;

/// The counters that all nodes of a fleet share.
#[derive(Default)]
pub struct Counts {
    /// The number of frames that the nodes have sent to the leader.
    pub up: AtomicU64,
    /// The number of frames that the nodes have received from the leader.
    pub down: AtomicU64,
    /// The number of pin links by revision, summed over each node's latest policy.
    pub links: Mutex<BTreeMap<String, usize>>,
    /// Heartbeats of all nodes.
    pub heartbeats: Mutex<Vec<Arc<Mutex<Heartbeats>>>>,
}

/// Heartbeats of one node.
#[derive(Default)]
pub struct Heartbeats {
    unanswered: VecDeque<(u64, Instant)>,
    /// The round-trip times in microseconds since the last [`Heartbeats::take`]. For an abandoned heartbeat, this is
    /// its age when it was abandoned.
    took_us: Vec<u64>,
}

impl Heartbeats {
    fn sent(&mut self, sequence: u64) {
        self.unanswered.push_back((sequence, Instant::now()));
        if self.unanswered.len() > MAX_UNANSWERED {
            self.give_up_first();
        }
    }

    /// Records the response to heartbeat number `answers`, which also acknowledges all earlier ones.
    fn answered(&mut self, answers: u64) {
        while self
            .unanswered
            .front()
            .is_some_and(|(first, _)| *first <= answers)
        {
            self.give_up_first();
        }
    }

    /// Stops waiting for the oldest heartbeat, and records its current age as its round-trip time.
    fn give_up_first(&mut self) {
        if let Some((_, sent)) = self.unanswered.pop_front() {
            self.took_us.push(sent.elapsed().as_micros() as u64);
        }
    }

    /// Returns the round-trip times since the last call, in microseconds. Heartbeats that have waited longer than
    /// [`OVERDUE`] are included with their current age, so that an unresponsive master does not look fast.
    pub fn take(&mut self) -> Vec<u64> {
        let mut took = std::mem::take(&mut self.took_us);
        let waiting = self.unanswered.iter().map(|(_, sent)| sent.elapsed());
        took.extend(
            waiting
                .filter(|age| *age >= OVERDUE)
                .map(|age| age.as_micros() as u64),
        );
        took
    }
}

/// The size of the simulated model, and the time to transfer it.
#[derive(Clone, Copy, Debug)]
pub struct Work {
    /// The size of the model.
    pub bytes: u64,
    /// The size of one block.
    pub block_bytes: u32,
    /// The number of objects (chunks) in the model.
    pub objects: u64,
    /// The duration of a task. On a real node, this depends on the link.
    pub takes: Duration,
}

/// The delay or failure that is injected into one task.
#[derive(Default)]
pub struct Mishap {
    /// The time added to the task's duration.
    pub delay: Duration,
    /// The interval, measured from the task's start, in which it reports that its source or peers are failing. It is
    /// part of `delay`.
    pub blocked: Range<Duration>,
    /// How the task fails after the delay, if it does.
    pub failure: Option<pb::Failure>,
    /// The copy disappears right after it was reported as staged.
    pub loses_copy: bool,
}

struct Task {
    mishap: Mishap,
    order: pb::Order,
    kind: TaskKind,
    manifest_digest: Vec<u8>,
    began: Instant,
    seal: Option<pb::Seal>,
    /// The task has all of its bytes, and has reported that in the current session.
    has_every_byte: bool,
}

/// A node that reports tasks as done without moving any data.
pub struct Node<'a> {
    /// Chooses what goes wrong with each task. For a download, the argument is the first source URL.
    pub mishap: fn(Option<&str>) -> Mishap,
    /// The first source of each source list, by its digest.
    sources: BTreeMap<Vec<u8>, String>,
    id: String,
    session: NodeSession,
    work: Work,
    counts: &'a Counts,
    staged: Vec<pb::Holding>,
    tasks: Vec<Task>,
    /// This node's share of [`Counts::links`].
    links: BTreeMap<String, usize>,
}

/// A made-up seal. Any 32 bytes serve as the root digest, because no data exists.
fn seal(work: Work) -> pb::Seal {
    pb::Seal {
        block_size_bytes: work.block_bytes,
        algorithm: pb::DigestAlgorithm::Blake3 as i32,
        root: vec![7; 32].into(),
    }
}

impl<'a> Node<'a> {
    /// A node with an empty disk, on an open session.
    pub fn new(id: String, session: NodeSession, work: Work, counts: &'a Counts) -> Self {
        Self {
            mishap: |_| Mishap::default(),
            sources: BTreeMap::new(),
            id,
            session,
            work,
            counts,
            staged: Vec::new(),
            tasks: Vec::new(),
            links: BTreeMap::new(),
        }
    }

    /// Replaces the session, after a failover.
    pub fn reconnect(&mut self, session: NodeSession) {
        self.session = session;
        self.tasks.iter_mut().for_each(|task| task.has_every_byte = false);
    }

    /// Sends the node's full inventory.
    pub async fn report_inventory(&self) -> Result<()> {
        let partial = self
            .tasks
            .iter()
            .map(|task| self.holding(task, pb::HoldingState::Partial));
        self.report(partial.chain(self.staged.clone()).collect()).await
    }

    /// Runs the node until `stop` is canceled. Fails if the master ends the session first.
    pub async fn run(&mut self, stop: CancellationToken) -> Result<()> {
        let every = Duration::from_millis(u64::from(self.session.welcome.heartbeat_interval_ms));
        let mut heartbeats = tokio::time::interval(every);
        heartbeats.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut progress = tokio::time::interval(PROGRESS);
        progress.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let beats = Arc::new(Mutex::new(Heartbeats::default()));
        self.counts.heartbeats.lock().push(Arc::clone(&beats));
        let mut sequence = 0;
        loop {
            tokio::select! {
                () = stop.cancelled() => return Ok(()),
                _ = heartbeats.tick() => {
                    sequence += 1;
                    beats.lock().sent(sequence);
                    self.send(Up::Heartbeat(pb::Heartbeat { sequence, free_bytes: FREE_BYTES, answers: 0 })).await?;
                }
                _ = progress.tick(), if !self.tasks.is_empty() => {
                    for mut task in std::mem::take(&mut self.tasks) {
                        if self.go_on(&mut task).await? {
                            // Only the first job is measured, so later tasks finish immediately.
                            self.work.takes = Duration::from_nanos(1);
                            if task.mishap.loses_copy || task.mishap.failure.is_some() {
                                self.report(vec![self.holding(&task, pb::HoldingState::Absent)]).await?;
                            } else {
                                self.staged.push(self.holding(&task, pb::HoldingState::Staged));
                            }
                        } else {
                            self.tasks.push(task);
                        }
                    }
                }
                frame = self.session.next() => {
                    let frame = frame.with_context(|| format!("node {}", self.id))?;
                    self.counts.down.fetch_add(1, Ordering::Relaxed);
                    match frame {
                        Down::Heartbeat(beat) => beats.lock().answered(beat.answers),
                        Down::Order(order) => self.obey(order).await?,
                        Down::Redirect(_) | Down::Refused(_) => bail!("node {}: the master sent it away", self.id),
                        Down::Request(request) => self.respond(request).await?,
                        Down::Policy(policy) => self.link(policy.pins),
                        Down::BlobPart(part) => {
                            self.sources.extend(Sources::first(&part.data).map(|url| (part.digest.to_vec(), url.into())));
                        }
                        Down::Ranks(_) | Down::Revocations(_) | Down::Welcome(_) | Down::Reclaimed(_) | Down::Pulled(_) => {}
                    }
                }
            }
        }
    }

    async fn send(&self, body: Up) -> Result<()> {
        self.counts.up.fetch_add(1, Ordering::Relaxed);
        self.session.send(body).await
    }

    async fn respond(&mut self, request: pb::Request) -> Result<()> {
        let code = match request.body {
            Some(request::Body::Cancel(_)) => return Ok(()),
            Some(
                request::Body::Access(_)
                | request::Body::Dial(_)
                | request::Body::SampleUsage(_)
                | request::Body::Fit(_),
            ) => None,
            Some(request::Body::Check(check)) => {
                let is_staged = self.staged.iter().any(|copy| copy.model == check.model);
                (!is_staged).then_some(Code::CopyLost.name())
            }
            Some(request::Body::Purge(purge)) => {
                self.staged.retain(|copy| copy.model != purge.model);
                self.report(vec![pb::Holding {
                    model: purge.model,
                    state: pb::HoldingState::Absent as i32,
                    fence: purge.fence,
                    ..Default::default()
                }])
                .await?;
                None
            }
            Some(request::Body::List(_) | request::Body::Inspect(_)) | None => Some("unsupported"),
        };
        let failure = code.map(|code| pb::Failure {
            code: code.into(),
            message: "a simulated node has no such files".into(),
            retryable: false,
            ..Default::default()
        });
        self.send(Up::Response(pb::Response {
            id: request.id,
            failure,
            ..Default::default()
        }))
        .await
    }

    fn link(&mut self, pins: Vec<pb::PinLink>) {
        let earlier = std::mem::take(&mut self.links);
        for model in pins.into_iter().filter_map(|pin| pin.model) {
            *self.links.entry(model.revision).or_default() += 1;
        }
        let mut all = self.counts.links.lock();
        for (revision, count) in earlier {
            *all.entry(revision).or_default() -= count;
        }
        for (revision, count) in &self.links {
            *all.entry(revision.clone()).or_default() += count;
        }
    }

    async fn obey(&mut self, order: pb::Order) -> Result<()> {
        let (kind, manifest_digest, seal) = match &order.body {
            Some(Body::Acquire(acquire)) => (TaskKind::Acquire, acquire.manifest_digest.to_vec(), None),
            Some(Body::Replicate(replicate)) => (
                TaskKind::Replicate,
                replicate.manifest_digest.to_vec(),
                replicate.seal.clone(),
            ),
            Some(Body::Sealed(sealed)) => {
                if let Some(task) = self.tasks.iter_mut().find(|task| task.order.model == order.model) {
                    task.seal.clone_from(&sealed.seal);
                }
                return Ok(());
            }
            Some(Body::Revoke(_)) => {
                self.tasks.retain(|task| task.order.model != order.model);
                return Ok(());
            }
            _ => return Ok(()),
        };
        let source = match &order.body {
            Some(Body::Acquire(acquire)) => self.sources.get(&*acquire.sources_digest),
            _ => None,
        };
        let new = Task {
            mishap: (self.mishap)(source.map(String::as_str)),
            order,
            kind,
            manifest_digest,
            began: Instant::now(),
            seal,
            has_every_byte: false,
        };
        self.report(vec![self.holding(&new, pb::HoldingState::Partial)])
            .await?;
        self.tasks.retain(|task| task.order.model != new.order.model);
        self.staged.retain(|copy| copy.model != new.order.model);
        self.tasks.push(new);
        Ok(())
    }

    /// Reports the progress that the task would have made by now. Returns whether the task has ended.
    async fn go_on(&self, task: &mut Task) -> Result<bool> {
        let done = task.began.elapsed().as_secs_f64() / (self.work.takes + task.mishap.delay).as_secs_f64();
        let outcome = match (done >= 1.0, task.kind, &task.seal) {
            (true, ..) if task.mishap.failure.is_some() => TaskOutcome::Failed,
            (true, _, Some(_)) => TaskOutcome::Staged,
            (true, TaskKind::Acquire, None) if !task.has_every_byte => TaskOutcome::Acquired,
            // The task has reported all of its bytes and is waiting for the seal, so there is nothing to report.
            (true, _, None) if task.has_every_byte => return Ok(false),
            _ => TaskOutcome::Running,
        };
        task.has_every_byte = done >= 1.0;
        let is_blocked = task.mishap.blocked.contains(&task.began.elapsed());
        let reason = match (task.kind, is_blocked) {
            (TaskKind::Acquire, true) => WaitReason::SourceBackoff,
            (TaskKind::Acquire, false) => WaitReason::Source,
            (_, true) => WaitReason::PeerConnection,
            (_, false) => WaitReason::Peers,
        };
        let share = |of: u64| (of as f64 * done.min(1.0)) as u64;
        let report = pb::TaskReport {
            model: task.order.model.clone(),
            generation: task.order.generation,
            fence: task.order.fence,
            kind: task.kind as i32,
            outcome: outcome as i32,
            verified_bytes: share(self.work.bytes),
            verified_blocks: share(self.work.bytes.div_ceil(self.work.block_bytes.into())),
            objects_done: share(self.work.objects),
            seal: (outcome != TaskOutcome::Running).then(|| seal(self.work)),
            local_path: match outcome {
                TaskOutcome::Staged => self.path(),
                _ => String::new(),
            },
            checksum_verified: outcome != TaskOutcome::Running,
            failure: task.mishap.failure.clone(),
            wait: (outcome == TaskOutcome::Running).then(|| pb::Wait {
                reason: reason.as_str().into(),
                ..Default::default()
            }),
            ..Default::default()
        };
        let reports = vec![report];
        self.send(Up::Reports(pb::ReportBatch { reports })).await?;
        if outcome == TaskOutcome::Staged {
            self.report(vec![self.holding(task, pb::HoldingState::Staged)])
                .await?;
        }
        Ok(matches!(outcome, TaskOutcome::Staged | TaskOutcome::Failed))
    }

    fn holding(&self, task: &Task, state: pb::HoldingState) -> pb::Holding {
        let staged = state == pb::HoldingState::Staged;
        pb::Holding {
            model: task.order.model.clone(),
            generation: task.order.generation,
            manifest_digest: task.manifest_digest.clone().into(),
            state: state as i32,
            verified_bytes: if staged { self.work.bytes } else { 0 },
            seal: staged.then(|| seal(self.work)),
            local_path: if staged { self.path() } else { String::new() },
            fence: task.order.fence,
            usage: staged.then_some(pb::Usage {
                in_use: Some(false),
                last_use_ms: 1,
                is_linked: false,
            }),
            ..Default::default()
        }
    }

    async fn report(&self, holdings: Vec<pb::Holding>) -> Result<()> {
        let holdings = pb::Holdings {
            holdings,
            inventory_complete: true,
        };
        self.send(Up::Holdings(holdings)).await
    }

    fn path(&self) -> String {
        format!("/models/{}", self.id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "current_thread")]
    async fn heartbeat_without_response_is_still_counted_in_samples() {
        let mut beats = Heartbeats::default();
        beats.sent(1);
        beats.sent(2);
        assert!(beats.take().is_empty(), "they were sent a moment ago");
        beats.answered(2);
        assert_eq!(beats.take().len(), 2);
        for sequence in 3..=3 + MAX_UNANSWERED as u64 {
            beats.sent(sequence);
        }
        assert_eq!(beats.take().len(), 1, "one more than are waited for");
        let long_ago = Instant::now()
            .checked_sub(OVERDUE * 2)
            .expect("the machine is up longer");
        beats.unanswered.push_front((0, long_ago));
        let took = beats.take();
        assert_eq!(took.len(), 1, "{took:?}");
        assert!(took[0] >= 2_000_000, "{took:?}");
    }
}
