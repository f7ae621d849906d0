//! What the leader knows beyond the replicated state: which nodes are connected, what they report, and how to call them.
//!
//! Node sessions write it. The scheduler, the planner, intake and the HTTP API read it, and so need not know the sessions
//! or each other.

mod calls;
pub(crate) mod convert;
mod facts;
mod inquiry;
mod reports;

pub(crate) use calls::{CallError, Calls};
pub(crate) use facts::{Claim, Violation, Waits};
pub(crate) use inquiry::{Departure, Inquiry};
pub(crate) use reports::{NodeReport, Reports};

use crate::scheduler::Peer;
use facts::Facts;
use futures_util::future::join_all;
use mooncake_proto::{
    digest::Digest,
    failure::Code,
    ids::{ModelRef, NodeId},
    pb::session as pb,
    pb::session::{master_frame, request},
};
use mooncake_state::{PinContent, State};
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use prost::Message;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::{
    sync::{Notify, watch},
    time::timeout,
};

/// The maximum number of nodes with access that are collected for one download: the seed and its spares.
pub(crate) const MAX_SEED_CANDIDATES: usize = 32;
/// The number of nodes that are asked concurrently whether they may read a source, and (below) how long each may take.
const PROBE_BATCH: usize = 32;
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// By node and pin name: the earlier version to link, on a node that cannot get the current one.
pub(crate) type Fallbacks = BTreeMap<NodeId, BTreeMap<String, PinContent>>;

/// The sessions of this master.
#[derive(Default)]
pub struct Sessions {
    /// The sessions and the reconciler write this, and requests and the planner read it. Nobody holds the lock across an
    /// await.
    facts: RwLock<Facts>,
    /// The reconciler holds this lock exclusively while it plans from `facts`, which can take long. Sessions wait here
    /// instead of on the blocking lock of `facts`, so that their threads stay free for heartbeats.
    pub(crate) planning: tokio::sync::RwLock<()>,
    /// Holds the hashes of the admin tokens, and is notified of every change of the nodes' policy.
    pub(crate) policy: watch::Sender<Vec<Digest>>,
    /// Wakes one node's session when only its own policy may have changed.
    pub(crate) renamed: parking_lot::Mutex<BTreeMap<NodeId, std::sync::Weak<Notify>>>,
    /// Wakes the placement planner.
    pub(crate) replan: Notify,
    /// Shortens the planner's pause, because a caller waits for its next plan.
    pub(crate) plan_awaited: Notify,
    /// Wakes the task that tests which nodes accept connections.
    pub(crate) reprobe: Notify,
    /// Wakes the task that schedules the reloads of engines.
    pub(crate) engines_changed: Notify,
    /// The planner's latest results for departing nodes.
    departures: watch::Sender<BTreeMap<NodeId, Departure>>,
}

impl Sessions {
    pub(crate) fn facts(&self) -> RwLockReadGuard<'_, Facts> {
        self.facts.read()
    }

    pub(crate) fn facts_mut(&self) -> RwLockWriteGuard<'_, Facts> {
        self.facts.write()
    }

    /// Has the sessions of these nodes check their policy, and send it if it has changed.
    pub(crate) fn resend_policy<'a>(&self, nodes: impl IntoIterator<Item = &'a NodeId>) {
        let sessions = self.renamed.lock();
        let wakers = nodes.into_iter().filter_map(|node| sessions.get(node)?.upgrade());
        wakers.for_each(|waker| waker.notify_one());
    }

    /// Sends a request to a node and waits until it responds or its session ends.
    pub(crate) async fn call(&self, node: &NodeId, request: request::Body) -> calls::CallResult {
        let calls = self.facts().calls(node).ok_or(CallError::Disconnected)?;
        calls.call(request).await
    }

    /// The first candidates that may read the source, and why the others that were asked may not.
    pub(crate) async fn with_access(
        &self,
        candidates: &[NodeId],
        source: &str,
    ) -> (Vec<NodeId>, Vec<(NodeId, CallError)>) {
        let (mut seeds, mut errors) = (Vec::new(), Vec::new());
        for batch in candidates.chunks(PROBE_BATCH) {
            let probe = |node| {
                timeout(
                    PROBE_TIMEOUT,
                    self.call(node, request::Body::Access(source.to_owned())),
                )
            };
            for (node, result) in batch.iter().zip(join_all(batch.iter().map(probe)).await) {
                match result.unwrap_or(Err(CallError::Disconnected)) {
                    Ok(_) => seeds.push(node.clone()),
                    Err(error) => errors.push((node.clone(), error)),
                }
            }
            if seeds.len() >= MAX_SEED_CANDIDATES {
                break;
            }
        }
        seeds.truncate(MAX_SEED_CANDIDATES);
        (seeds, errors)
    }

    /// Sends a request to a node that is not down. A node that is reconnecting, as after a change of leader, gets until
    /// `deadline`.
    pub(crate) async fn call_until(
        &self,
        node: &NodeId,
        request: request::Body,
        deadline: tokio::time::Instant,
    ) -> Option<Vec<u8>> {
        const RETRY_PAUSE: Duration = Duration::from_millis(100);
        let call = async {
            loop {
                match self.call(node, request.clone()).await {
                    Err(CallError::Disconnected) => tokio::time::sleep(RETRY_PAUSE).await,
                    result => return result.ok(),
                }
            }
        };
        tokio::time::timeout_at(deadline, call).await.ok()?
    }

    /// Has the nodes with these versions report their use now. Returns those that did so within `max_wait`.
    pub(crate) async fn sample_usage(
        &self,
        state: &State,
        models: &[ModelRef],
        max_wait: Duration,
    ) -> BTreeSet<NodeId> {
        let ids = BTreeSet::from_iter(models.iter().map(|model| &model.model_id));
        let only_id = ids
            .first()
            .filter(|_| ids.len() == 1)
            .map_or_default(|id| id.to_string());
        let versions = models.iter().filter_map(|model| state.model_version(model));
        let mut nodes = BTreeSet::from_iter(versions.flat_map(|version| version.placements.keys()));
        nodes.retain(|node| !state.is_down(node));
        let (request, deadline) = (
            request::Body::SampleUsage(only_id),
            tokio::time::Instant::now() + max_wait,
        );
        let responses = join_all(
            nodes
                .iter()
                .map(|node| self.call_until(node, request.clone(), deadline)),
        )
        .await;
        let sampled = nodes
            .into_iter()
            .zip(responses)
            .filter(|(_, response)| response.is_some());
        sampled.map(|(node, _)| node.clone()).collect()
    }

    /// Asks a node to connect to another's data port.
    pub(crate) async fn dial(&self, state: &State, from: &NodeId, to: &NodeId) -> Result<(), CallError> {
        let peer = Peer::new(to, state.node(to).ok_or(CallError::Disconnected)?, false);
        self.call(from, request::Body::Dial((&peer).into()))
            .await
            .map(drop)
    }

    /// Whether any of these nodes is connected and has trusted keys.
    pub(crate) fn requires_signatures<'a>(&self, nodes: impl IntoIterator<Item = &'a NodeId>) -> bool {
        let facts = self.facts();
        let mut sessions = nodes
            .into_iter()
            .filter_map(|node| facts.observed.sessions.get(node));
        sessions.any(|session| session.summary.capabilities.requires_signatures)
    }

    /// Asks a node about its published copy.
    pub(crate) async fn inspect(
        &self,
        node: &NodeId,
        model: &ModelRef,
        with_manifest: bool,
    ) -> Result<pb::CopyInfo, CallError> {
        let model = Some(model.clone().into());
        let data = self
            .call(node, request::Body::Inspect(pb::Inspect { model, with_manifest }))
            .await?;
        pb::CopyInfo::decode(&*data)
            .map_err(|_| CallError::failed(Code::InternalError, "its response is unreadable"))
    }

    /// Responds to the node's request for space.
    pub(crate) async fn respond(&self, node: &NodeId, response: pb::Reclaimed) {
        self.facts_mut().close_space_request(node, response.id);
        let calls = self.facts().calls(node);
        if let Some(calls) = calls {
            calls.send(master_frame::Body::Reclaimed(response)).await;
        }
    }

    /// Has the planner check again whether the node can leave, and waits for the result for at most `max_wait`. Returns
    /// `None` if the planner has not even begun by then.
    pub(crate) async fn check_departure(
        &self,
        node: &NodeId,
        now_ms: u64,
        max_wait: Duration,
    ) -> Option<Departure> {
        let deadline = tokio::time::Instant::now() + max_wait;
        {
            let inquiries = &mut self.facts_mut().departures;
            inquiries.insert(node.clone(), Inquiry::poll(inquiries.get(node).copied(), now_ms));
        }
        loop {
            let since_ms = self.facts().departures.get(node)?.since_ms;
            let mut results = self.departures.subscribe();
            self.replan.notify_one();
            self.plan_awaited.notify_one();
            let current =
                |all: &BTreeMap<NodeId, Departure>| all.get(node).filter(|d| d.since_ms >= since_ms).cloned();
            // A result that predates this poll may miss a copy that was staged or lost since.
            let checked = async {
                results.changed().await?;
                results
                    .wait_for(|all| current(all).is_some_and(|d| d.checking.is_empty()))
                    .await
                    .map(drop)
            };
            let _ = tokio::time::timeout_at(deadline, checked).await;
            let departure = current(&self.departures.borrow())?;
            if self.facts_mut().departures.get_mut(node)?.accept(&departure) {
                return Some(departure);
            }
        }
    }

    /// Drops the inquiry about the node's departure, because the node is back in service or was removed.
    pub(crate) fn forget_departure(&self, node: &NodeId) {
        self.facts_mut().departures.remove(node);
    }

    /// Publishes a plan's departures to the callers that wait for them, and its fallback links to the sessions.
    pub(crate) fn publish(
        &self,
        state: &State,
        departures: BTreeMap<NodeId, Departure>,
        fallbacks: Fallbacks,
        now_ms: u64,
    ) {
        let mut facts = self.facts_mut();
        facts
            .departures
            .retain(|node, inquiry| state.is_draining(node) || !inquiry.has_ended(now_ms));
        let links_changed = facts.fallbacks != fallbacks;
        facts.fallbacks = fallbacks;
        drop(facts);
        if links_changed {
            self.policy.send_modify(|_| {});
        }
        self.departures.send_replace(departures);
    }

    /// Hashes of the tokens in `--admin-token-file`. Empty if tokens are disabled.
    pub(crate) fn admin_tokens(&self) -> watch::Ref<'_, Vec<Digest>> {
        self.policy.borrow()
    }

    /// Sets the SHA-256 of each admin token. With at least one, nodes require tokens.
    pub fn set_admin_tokens(&self, hashes: Vec<Digest>) {
        self.policy.send_replace(hashes);
    }

    /// The number of nodes that are connected.
    pub(crate) fn count(&self) -> usize {
        self.facts.read().count()
    }
}
