//! Supplies isolated targets, which reach no node that has their model. Such a target gets a supplier that it does
//! reach, or else its network gets another download from the source.
//!
//! A model's targets are handled one at a time, and each first tries the downloads that are already running. So a
//! network gets one download, although the leader never learns which nodes form it.

use super::{
    Download, Round,
    action::{Action, ActionLane, Outcome},
    has_fault,
};
use crate::scheduler::{Inbound, Obstacle};
use mooncake_proto::{
    MAX_ACQUISITIONS,
    api::{PUSH_SOURCE, PlacementState},
    ids::{JobId, ModelRef, NodeId},
    labels::{Distance, Location},
};
use mooncake_state::{
    Fence, ModelVersion, State, TaskKind,
    log::{Entry, Mutation},
};
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

/// The maximum number of nodes that a target is asked to connect to concurrently.
pub(super) const MAX_DIALS: usize = 32;
/// The maximum number of downloads that one node may start for one job.
const MAX_DOWNLOADS: u32 = 3;

/// What the planner remembers about the isolated targets of each model.
#[derive(Default)]
pub(super) struct Networks {
    /// Since when each target has been isolated, or when it was last handled.
    since_ms: BTreeMap<ModelRef, BTreeMap<NodeId, u64>>,
    /// The target and the job of each model's running action.
    handling: BTreeMap<ModelRef, (NodeId, JobId)>,
    /// The results of the searches so far, for each live job.
    searches: BTreeMap<JobId, Searches>,
}

/// The results of the searches for a node that can read one job's source.
#[derive(Default)]
struct Searches {
    /// The number of searches that started no download.
    fruitless: u32,
    /// The nodes that have started a download.
    readers: BTreeMap<NodeId, Reader>,
}

#[derive(Default)]
struct Reader {
    downloads: u32,
    /// Whether the source has given this node content that differs from the seal.
    got_other_content: bool,
}

impl Networks {
    /// The number of the job's searches that started no download. The job with the fewest is tried next, because a
    /// network may be able to read only one job's source.
    fn fruitless_searches(&self, job: &JobId) -> u32 {
        self.searches.get(job).map_or(0, |searches| searches.fruitless)
    }

    pub fn finish(&mut self, model: &ModelRef, outcome: &Outcome, now_ms: u64) {
        let Some((target, job)) = self.handling.remove(model) else {
            return;
        };
        let searches = self.searches.entry(job).or_default();
        match outcome {
            Outcome::Downloads(node) => searches.readers.entry(node.clone()).or_default().downloads += 1,
            _ => searches.fruitless += 1,
        }
        // Whatever the outcome, restart this target's wait, so that the other targets are handled next.
        let since_ms = self
            .since_ms
            .get_mut(model)
            .and_then(|targets| targets.get_mut(&target));
        if let Some(since_ms) = since_ms {
            *since_ms = now_ms;
        }
    }
}

/// The search for a node that can supply one isolated target.
#[derive(Clone, Debug)]
pub(super) struct Supply {
    pub model: ModelRef,
    pub target: NodeId,
    /// The fencing token of the target's replication.
    pub fence: Fence,
    pub job: JobId,
    /// Nodes that have or are getting the model, best first. The first that the target reaches becomes its peer.
    pub suppliers: Vec<NodeId>,
    /// Nodes to which the source gave content that differs from the seal. If the target is or reaches one of them,
    /// another download in its network would get the same wrong content.
    pub misled: Vec<NodeId>,
    /// The source, and the candidates to download it if the target reaches no supplier. The first candidate is chosen
    /// that may read the source, and that is the target or is reachable from it.
    pub readers: Result<(String, Vec<NodeId>), Obstacle>,
}

impl Supply {
    /// Authorizes the download on `reader`. `None` if the model or the node has gone.
    pub fn authorization(&self, state: &State, reader: &NodeId, now_ms: u64) -> Option<Entry> {
        let version = state.model_version(&self.model)?;
        let authorization = Mutation::AuthoriseNetworkDownload {
            model: self.model.clone(),
            generation: version.generation,
            attempt: version.attempts + 1,
            node: reader.clone(),
            incarnation: state.node(reader)?.incarnation,
            job: self.job.clone(),
        };
        let is_waiting = replication(version, &self.target) == Some(self.fence);
        is_waiting.then(|| authorization.at(now_ms))
    }
}

/// The fencing token of the node's running replication.
fn replication(version: &ModelVersion, node: &NodeId) -> Option<Fence> {
    let placement = version.placements.get(node)?;
    (placement.state == PlacementState::Acquiring && placement.kind == TaskKind::Replicate)
        .then_some(placement.fence)
}

/// How likely two nodes are to share a network: their distance, then the length of their addresses' common prefix.
pub(super) fn proximity(state: &State, a: &NodeId, b: &NodeId) -> (Reverse<Distance>, usize) {
    let Some((a, b)) = state
        .node(a)
        .zip(state.node(b))
        .map(|(a, b)| (&a.about, &b.about))
    else {
        return (Reverse(Distance::Elsewhere), 0);
    };
    let addresses = a.data_address.bytes().zip(b.data_address.bytes());
    (
        Reverse(Location::of(&a.labels).distance(&Location::of(&b.labels))),
        addresses.take_while(|(a, b)| a == b).count(),
    )
}

impl Round<'_> {
    pub(super) fn supply_networks(&mut self) {
        let (state, reports, now_ms) = (self.state, self.reports, self.now_ms);
        let memory = &mut self.memory.networks;
        memory.searches.retain(|id, Searches { readers, .. }| {
            let Some(job) = state.job(id).filter(|job| job.is_live()) else {
                return false;
            };
            let fault = state.source_fault(&job.model, &job.sources);
            if let Some(fault) = fault.filter(|fault| fault.job == *id && fault.wrong_content > 0) {
                readers.entry(fault.node.clone()).or_default().got_other_content = true;
            }
            true
        });
        let mut earlier = std::mem::take(&mut memory.since_ms);
        for (model, isolated) in &reports.isolated {
            let earlier = earlier.remove(model).unwrap_or_default();
            let since_ms = |node: &NodeId| (node.clone(), earlier.get(node).copied().unwrap_or(now_ms));
            let since_ms = BTreeMap::from_iter(isolated.iter().map(since_ms));
            // Until the seal, nothing could prove that a second download has the same content.
            if let Some(version) = state
                .model_version(model)
                .filter(|version| state.is_available(version))
                && !self.is_busy(&ActionLane::Network(model.clone()))
                && !has_fault!(self, NetworksShareOneDownload)
            {
                let patience_ms = self.memory.config.isolation_ms;
                let waiting = since_ms
                    .iter()
                    .filter(|(node, _)| replication(version, node).is_some());
                // A target that accepts connections goes first, because its download also serves the others.
                let due =
                    waiting.filter(|(_, since_ms)| self.has_passed(since_ms.saturating_add(patience_ms)));
                let first = due.min_by_key(|(node, since_ms)| (reports.inbound(node), **since_ms));
                if let Some(supply) =
                    first.and_then(|(target, _)| self.supply(model, version, target, isolated))
                {
                    let handling = (supply.target.clone(), supply.job.clone());
                    self.memory.networks.handling.insert(model.clone(), handling);
                    self.start(ActionLane::Network(model.clone()), Action::Supply(supply));
                }
            }
            self.memory.networks.since_ms.insert(model.clone(), since_ms);
        }
    }

    fn supply(
        &mut self,
        model: &ModelRef,
        version: &ModelVersion,
        target: &NodeId,
        isolated: &BTreeSet<NodeId>,
    ) -> Option<Supply> {
        let (state, reports) = (self.state, self.reports);
        let is_supplier = |node: &NodeId| {
            version.placements.get(node).is_some_and(|placement| {
                let is_running = placement.state == PlacementState::Acquiring;
                placement.whole
                    || (is_running && (placement.kind == TaskKind::Acquire || !isolated.contains(node)))
            })
        };
        let suppliers = version
            .placements
            .keys()
            .filter(|node| is_supplier(node) && reports.ready(node).is_some());
        let mut suppliers = Vec::from_iter(suppliers.cloned());
        // Prefer nodes that downloaded from the source: each did so for its own network, which may be the target's.
        suppliers.sort_by_cached_key(|node| {
            let has_downloaded = version.placements[node].kind == TaskKind::Acquire;
            Reverse((has_downloaded, proximity(state, target, node)))
        });
        suppliers.truncate(MAX_DIALS);

        let jobs = state.live_jobs_of(model).filter(|(_, job)| job.waits_for(target));
        let jobs = Vec::from_iter(jobs.filter(|(id, _)| self.has_passed(state.source_paused_until_ms(id))));
        let sources = jobs.into_iter().map(|(id, job)| {
            let source = match state.first_source(&job.sources) {
                None => Err(Obstacle::NoSource),
                Some(source) if source == PUSH_SOURCE => Err(Obstacle::Pushed),
                Some(source) => Ok(source),
            };
            (id, source)
        });
        let memory = &self.memory.networks;
        let (job, source) = sources.min_by_key(|(id, source)| {
            (
                source.is_err(),
                memory.fruitless_searches(id),
                state.download_order(id),
            )
        })?;

        let earlier = memory.searches.get(job).map(|searches| &searches.readers);
        let downloads = |node: &NodeId| {
            earlier
                .and_then(|readers| readers.get(node))
                .map_or(0, |reader| reader.downloads)
        };
        let misled = earlier
            .into_iter()
            .flatten()
            .filter(|(_, reader)| reader.got_other_content);
        let misled = misled.map(|(node, _)| node.clone()).take(MAX_DIALS).collect();
        let size_bytes = version.total_size_bytes;
        let is_reader = |node: &NodeId| {
            let has_capacity = || {
                replication(version, node).is_some()
                    || (self.ranking.fits(node, size_bytes) && !self.would_queue(model, node))
            };
            !is_supplier(node)
                && (node == target || reports.inbound(node) != Inbound::Closed)
                && reports.ready(node).is_some()
                && !state.is_deleting(model, node)
                && downloads(node) < MAX_DOWNLOADS
                && state.downloads_on(node) < MAX_ACQUISITIONS
                && has_capacity()
        };
        let readers = source.map(|source| {
            let targets = Vec::from_iter(isolated.iter().cloned());
            let download = Download {
                model: Some(model),
                size_bytes,
                targets: &targets,
                ..Download::default()
            };
            let mut readers = self.ranking.seeds(&download).nodes;
            readers.retain(is_reader);
            // Downloading on a node that is not a target leaves an extra copy, but that is better than one download on
            // each target behind NAT.
            readers.sort_by_cached_key(|node| {
                let serves_only_itself = reports.inbound(node) == Inbound::Closed && isolated.len() > 1;
                (
                    downloads(node),
                    serves_only_itself,
                    node != target,
                    !isolated.contains(node),
                    Reverse(proximity(state, target, node)),
                )
            });
            (source, readers)
        });
        Some(Supply {
            model: model.clone(),
            target: target.clone(),
            fence: replication(version, target)?,
            job: job.clone(),
            suppliers,
            misled,
            readers,
        })
    }
}
