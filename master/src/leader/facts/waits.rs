//! Says why each unfinished placement is waiting. It is derived on request from the state and the nodes' reports, so it
//! costs no log entry, and nothing while nobody asks.

use super::Facts;
use crate::scheduler::{Inbound, Obstacle, Sent, Session};
use mooncake_proto::{
    MAX_ACQUISITIONS,
    api::{NO_PEER_SENDS, PlacementState, Wait, WaitReason as Reason},
    ids::{JobId, NodeId},
};
use mooncake_state::{Job, Live, ModelVersion, State, TaskKind, View};
use std::collections::HashMap;

/// A node that has at least this fraction of the seed's bytes is held up by the seed rather than by its peers.
const CAUGHT_UP: f64 = 0.9;
/// How many of a transfer's jobs are compared to find the oldest.
const MAX_JOBS_COMPARED: usize = 16;

/// Computes the reasons for which placements wait, at one instant.
pub(crate) struct Waits<'a> {
    state: &'a State,
    /// The reported state. `None` on a follower, which therefore knows no reasons.
    facts: Option<&'a Facts>,
    now_ms: u64,
    /// A cache of each node's slot usage, because computing that reads all of the node's models.
    slots: HashMap<NodeId, SlotUsage<'a>>,
}

#[derive(Clone, Copy)]
struct SlotUsage<'a> {
    has_transfer_slot: bool,
    has_download_slot: bool,
    oldest_job: Option<&'a JobId>,
}

/// A borrowed form of a [`Wait`], which needs no allocation.
#[derive(Clone, Copy)]
struct Cause<'a> {
    reason: Reason,
    /// The start of the message. `rest` follows it, or else the peer's id.
    text: &'a str,
    rest: Option<&'a str>,
    peer: Option<&'a NodeId>,
    behind: Option<&'a JobId>,
}

impl<'a> Cause<'a> {
    fn new(reason: Reason, text: &'a str) -> Self {
        Self {
            reason,
            text,
            rest: None,
            peer: None,
            behind: None,
        }
    }

    fn about(self, peer: &'a NodeId) -> Self {
        Self {
            peer: Some(peer),
            ..self
        }
    }

    fn seed(seed: &'a NodeId) -> Self {
        Self::new(Reason::Seed, "waiting for the download on seed ").about(seed)
    }
}

impl<'a> Waits<'a> {
    pub(crate) fn new(state: &'a State, facts: Option<&'a Facts>, now_ms: u64) -> Self {
        Self {
            state,
            facts,
            now_ms,
            slots: HashMap::new(),
        }
    }

    /// Returns one wait for each unfinished placement of the job, the most important first.
    pub(crate) fn all(&mut self, job: &Job) -> impl Iterator<Item = Wait> + use<> {
        let causes = self.causes(job);
        let mut waits = Vec::from_iter(
            causes
                .into_iter()
                .map(|(at, cause)| self.describe(job, at, cause)),
        );
        waits.sort_by_key(|wait| wait.reason);
        waits.into_iter()
    }

    /// The first of [`Waits::all`].
    pub(crate) fn main(&mut self, job: &Job) -> Option<Wait> {
        let (at, cause) = self
            .causes(job)
            .into_iter()
            .min_by_key(|(_, cause)| cause.reason)?;
        Some(self.describe(job, at, cause))
    }

    /// The reason of each unfinished placement.
    pub(crate) fn reasons(&mut self, job: &Job) -> Vec<Reason> {
        self.causes(job).iter().map(|(_, cause)| cause.reason).collect()
    }

    fn describe(&self, job: &Job, (node, view): (&NodeId, &View), cause: Cause<'_>) -> Wait {
        let rest = cause.rest.or(cause.peer.map(NodeId::as_str)).unwrap_or_default();
        let mut wait = Wait::new(node.clone(), cause.reason, format!("{}{rest}", cause.text));
        (wait.peer, wait.behind_job) = (cause.peer.cloned(), cause.behind.cloned());
        let session = self.facts.and_then(|facts| facts.session(node));
        let sent = session.and_then(|session| session.sent.get(&job.model));
        // The stall timer does not run while the node frees space.
        let sent = sent.filter(|_| cause.reason != Reason::Space);
        let since_ms = sent.map_or(view.acquiring_ms.unwrap_or(view.planned_ms), |sent| {
            sent.standstill.since_ms()
        });
        wait.idle_s = self.now_ms.saturating_sub(since_ms.max(view.planned_ms)) / 1000;
        wait
    }

    fn causes<'j>(&mut self, job: &'j Job) -> Vec<((&'j NodeId, &'j View), Cause<'j>)>
    where
        'a: 'j,
    {
        let version = self.state.model_version(&job.model).filter(|_| job.is_live());
        let Some((facts, version)) = self.facts.zip(version) else {
            return Vec::new();
        };
        // The node whose download the others wait for.
        let seed =
            (!self.state.is_available(version)).then(|| version.acquiring.as_ref().unwrap_or(&job.seed));
        let open = job
            .nodes()
            .zip(&job.views)
            .filter(|(_, view)| !view.is_finished());
        open.map(|(node, view)| ((node, view), self.cause(facts, job, version, seed, node)))
            .collect()
    }

    fn cause<'j>(
        &mut self,
        facts: &'a Facts,
        job: &'j Job,
        version: &'a ModelVersion,
        seed: Option<&'j NodeId>,
        node: &NodeId,
    ) -> Cause<'j>
    where
        'a: 'j,
    {
        let (state, model) = (self.state, &job.model);
        let Some(session) = facts.session(node).filter(|_| facts.is_connected(node)) else {
            let text = match facts.observed.cut_off.contains_key(node) {
                true => "the node is running and reaches another master, but cannot reach the leader",
                false => "the node is not connected to the leader",
            };
            return Cause::new(Reason::NodeOffline, text);
        };
        if state.is_deleting(model, node) {
            let mut cause = Cause::new(Reason::Deleting, "deleting the previous copy");
            if let Some(error) = facts.deletion_error(model, node) {
                (cause.text, cause.rest) = ("cannot delete the previous copy yet: ", Some(error.as_str()));
            }
            return cause;
        }
        let other_seed = seed.filter(|seed| *seed != node);
        match version.placements.get(node) {
            Some(placement) if placement.state == PlacementState::Staged => {
                return Cause::new(Reason::Verifying, "checking the copy that the node already has");
            }
            Some(placement) if placement.state == PlacementState::Acquiring => {
                let sent = session
                    .sent
                    .get(model)
                    .filter(|sent| sent.fence == placement.fence);
                return running(facts, job, node, (placement.kind, sent), other_seed);
            }
            Some(placement) if placement.not_before_ms > self.now_ms => {
                let mut cause = Cause::new(Reason::Retry, "trying again after: ");
                cause.rest = placement.last_error.as_deref();
                return cause;
            }
            _ => {}
        }
        // A seed that is no target has nothing to do while another job's seed downloads.
        let is_only_seed = || *node == job.seed && !job.targets.contains(node);
        if let Some(seed) = other_seed
            && (version.acquiring.is_none() || is_only_seed())
        {
            return Cause::seed(seed);
        }
        let is_paused = |(id, other): (&JobId, &Job)| {
            other.sources == job.sources && state.source_paused_until_ms(id) > self.now_ms
        };
        if seed == Some(node) && state.live_jobs_of(model).any(is_paused) {
            let mut cause = Cause::new(Reason::SourceBackoff, "the source has asked for a pause");
            if let Some(error) = version
                .placements
                .get(node)
                .and_then(|it| it.last_error.as_deref())
            {
                (cause.text, cause.rest) = ("the source has asked for a pause: ", Some(error));
            }
            return cause;
        }
        let slots = self.slots(facts, node);
        let text = if !slots.has_download_slot && seed == Some(node) {
            "queued: the node is running as many downloads as it can"
        } else if !slots.has_transfer_slot {
            "queued: the node has reached its --max-transfers"
        } else if let Some(request) = session
            .summary
            .space_request
            .as_ref()
            .filter(|request| !request.best_effort)
        {
            return Cause::new(Reason::Space, request.explanation());
        } else {
            return Cause::new(Reason::Starting, "starting");
        };
        Cause {
            behind: slots.oldest_job,
            ..Cause::new(Reason::Queued, text)
        }
    }

    fn slots(&mut self, facts: &Facts, node: &NodeId) -> SlotUsage<'a> {
        let state = self.state;
        if let Some(slots) = self.slots.get(node) {
            return *slots;
        }
        *self.slots.entry(node.clone()).or_insert_with(|| {
            // Thousands of long polls can ask concurrently, so this must not read every job of the node.
            let jobs = state.under_way_on(node).flat_map(|model| {
                let jobs = state.live_jobs_of(model);
                jobs.filter(|(_, job)| job.position(node).is_some())
                    .take(MAX_JOBS_COMPARED)
            });
            SlotUsage {
                has_transfer_slot: facts
                    .transfers(state, node)
                    .is_none_or(|transfers| !transfers.is_full()),
                has_download_slot: state.downloads_on(node) < MAX_ACQUISITIONS,
                oldest_job: jobs.min_by_key(|(_, job)| job.created_ms()).map(|(id, _)| id),
            }
        })
    }
}

/// Why a running transfer waits: the node's own reason, unless the leader knows a deeper cause. `seed` is set while
/// another node downloads the model.
fn running<'a>(
    facts: &'a Facts,
    job: &Job,
    node: &NodeId,
    (kind, sent): (TaskKind, Option<&'a Sent>),
    seed: Option<&'a NodeId>,
) -> Cause<'a> {
    let progress = |node| facts.progress(&job.model, node).unwrap_or_default();
    let own = progress(node);
    let reported = sent.and_then(|sent| sent.standstill.wait.as_ref());
    let cause = match (reported, kind) {
        (Some(wait), _) => Cause {
            peer: wait.peer.as_ref(),
            rest: Some(""),
            ..Cause::new(wait.reason, &wait.detail)
        },
        _ if !own.running => Cause::new(Reason::Starting, "starting"),
        (None, TaskKind::Acquire) => Cause::new(Reason::Source, "downloading from the source"),
        (None, TaskKind::Replicate) => Cause::new(Reason::Peers, "receiving from peers"),
    };
    if cause.reason == Reason::PeerConnection
        && let Some(text) = network_cause(facts, job, node, cause.peer)
    {
        return Cause {
            text,
            rest: Some(cause.text),
            ..cause
        };
    }
    let request = facts
        .session(node)
        .and_then(|session| session.summary.space_request.as_ref());
    let has_begun = reported.map_or(own.verified_bytes > 0, |wait| wait.reason != Reason::Starting);
    if let Some(request) = request.filter(|_| !has_begun) {
        return Cause::new(Reason::Space, request.explanation());
    }
    if let Some(seed) = seed {
        let share = match cause.reason {
            Reason::Peers => CAUGHT_UP,
            Reason::Disk | Reason::DownloadLimit | Reason::Source | Reason::SourceBackoff => f64::INFINITY,
            _ => 1.0,
        };
        if own.verified_bytes as f64 >= progress(seed).verified_bytes as f64 * share {
            // The seed of another job is not listed in this job, so include the seed's own reason here.
            let session = facts.session(seed).filter(|_| job.position(seed).is_none());
            let wait = session.and_then(|session| session.sent.get(&job.model)?.standstill.wait.as_ref());
            return wait.map_or(Cause::seed(seed), |wait| Cause {
                text: "waiting for the seed of another job: ",
                rest: Some(&wait.detail),
                ..Cause::seed(seed)
            });
        }
    }
    let sent = sent.filter(|_| cause.reason == Reason::Peers);
    let is_yielding = |peer: &&NodeId| {
        let task = facts
            .session(peer)
            .and_then(|session| session.sent.get(&job.model));
        task.is_some_and(|task| task.standstill.is_yielding())
    };
    let idle_peers = sent
        .filter(|_| cause.text == NO_PEER_SENDS)
        .into_iter()
        .flat_map(|sent| &sent.peers);
    if let Some(relay) = idle_peers.map(|peer| &peer.node).find(is_yielding) {
        return Cause::new(Reason::Queued, "a model of higher rank comes first on relay ").about(relay);
    }
    let limiter = sent.and_then(|sent| limiter(&facts.observed.sessions, job, sent, own.bytes_per_second));
    limiter.map_or(cause, |peer| {
        Cause::new(Reason::UploadLimit, "limited by --upload-limit on node ").about(peer)
    })
}

/// The leader's explanation of a connection problem, to be put before the node's own error.
fn network_cause(facts: &Facts, job: &Job, node: &NodeId, peer: Option<&NodeId>) -> Option<&'static str> {
    let sessions = &facts.observed.sessions;
    let obstacle = sessions
        .get(node)?
        .routes
        .get(&job.model)
        .and_then(|route| route.obstacle);
    obstacle.map(Obstacle::explanation).or_else(|| {
        (sessions.get(peer?)?.summary.inbound == Inbound::Closed)
            .then_some("the peer accepts no connections, as behind NAT or a firewall: ")
    })
}

/// Returns a peer whose `--upload-limit` explains this rate. That requires that all peers which supply the model have
/// limits, and that the node gets at least half of an equal share of their sum.
fn limiter<'a>(
    sessions: &std::collections::BTreeMap<NodeId, Session>,
    job: &Job,
    sent: &'a Sent,
    bytes_per_second: u64,
) -> Option<&'a NodeId> {
    let (mut supplier, mut supply, mut receivers) = (None, 0u64, 1);
    for peer in &sent.peers {
        let Some(session) = sessions.get(&peer.node) else {
            continue;
        };
        match session.sent.get(&job.model).and_then(|sent| sent.running) {
            Some(TaskKind::Replicate) => receivers += 1,
            _ if session.summary.capabilities.upload_limit == 0 => return None,
            _ => {
                (supplier, supply) = (
                    Some(&peer.node),
                    supply.saturating_add(session.summary.capabilities.upload_limit),
                )
            }
        }
    }
    supplier.filter(|_| bytes_per_second >= supply / receivers / 2)
}
