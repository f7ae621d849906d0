//! The order in which nodes are chosen to receive a model or to download it.

use super::Reports;
use crate::scheduler::{Inbound, REPORT_LAG_MS};
use mooncake_proto::source::Scheme;
use mooncake_proto::{
    api::{JobStatus, PlacementState},
    ids::{ModelRef, NodeId},
};
use mooncake_state::{Job, Node, PinSettings, State};
use std::{
    cell::OnceCell,
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

/// Only this many nodes of a pool rank ahead of other nodes as seeds, so that a large pool cannot crowd out a gateway.
const MAX_TARGET_SEEDS: usize = 24;
/// The maximum number of proven seeds, which have recently completed a download. It is less than the number of seeds
/// that a job tries when each fails slowly, so that a retry also reaches a new node.
const MAX_PROVEN_SEEDS: usize = 3;
/// How many of the newest jobs are searched for proven seeds.
const MAX_REMEMBERED_JOBS: usize = 1_000;

pub(crate) struct Ranking<'a> {
    state: &'a State,
    reports: &'a Reports,
    load: OnceCell<BTreeMap<&'a NodeId, Load>>,
    evictable: OnceCell<BTreeMap<&'a NodeId, u64>>,
    /// Recent jobs whose seed completed its download, newest first.
    downloads: OnceCell<Vec<&'a Job>>,
}

/// The download for which a seed is being chosen.
#[derive(Default)]
pub(crate) struct Download<'a> {
    /// `None` until the source is listed.
    pub model: Option<&'a ModelRef>,
    pub size_bytes: u64,
    pub targets: &'a [NodeId],
    /// Nodes to try first, such as one that has listed the source.
    pub preferred: &'a [NodeId],
    /// The number of consecutive jobs whose seeds failed at this download. See [`seed_failures`].
    pub failed_jobs: u32,
    /// The nodes that these settings match come before others.
    pub pool: Option<&'a PinSettings>,
}

/// The nodes to ask whether they may read a source.
#[derive(Clone, Debug, Default)]
pub(crate) struct Candidates {
    /// The candidate seeds, best first.
    pub nodes: Vec<NodeId>,
    proven: BTreeSet<NodeId>,
    /// The candidates that accept no connections, so that their download would serve no other node.
    outbound_only: BTreeSet<NodeId>,
}

impl Candidates {
    /// Orders the candidates that may read the source. The best stays first, and the proven seeds are its first spares.
    pub fn arrange(&self, mut allowed: Vec<NodeId>) -> Vec<NodeId> {
        if let Some((_, spares)) = allowed.split_first_mut() {
            spares.sort_by_key(|node| (self.outbound_only.contains(node), !self.proven.contains(node)));
        }
        allowed
    }
}

/// The work that unfinished jobs still have for a node.
#[derive(Clone, Copy, Default)]
pub(crate) struct Load {
    pub bytes: u64,
    /// The number of model versions that the node is fetching or is queued for.
    pub transfers: u32,
    downloads: usize,
}

impl<'a> Ranking<'a> {
    pub fn new(state: &'a State, reports: &'a Reports) -> Self {
        Self {
            state,
            reports,
            load: OnceCell::new(),
            evictable: OnceCell::new(),
            downloads: OnceCell::new(),
        }
    }

    /// Nodes that are in service, or about to be: one that has just reconnected can still be recorded as suspected.
    pub fn usable(&self) -> impl Iterator<Item = (&'a NodeId, &'a Node)> + use<'a> {
        let (state, reports) = (self.state, self.reports);
        state.nodes().filter(move |(id, _)| {
            state.is_in_service(id) || (!state.is_draining(id) && reports.nodes.contains_key(*id))
        })
    }

    /// A sort key for receivers. Connected nodes come first, then nodes that have the model, then nodes that can make
    /// space for it, then nodes with the most free space.
    pub fn as_receiver(
        &self,
        model: &ModelRef,
        size_bytes: u64,
        node: &NodeId,
    ) -> (Reverse<(bool, bool, bool)>, Reverse<u64>) {
        let connected = self.reports.nodes.contains_key(node);
        let tier = (
            connected,
            self.state.is_staged(model, node),
            self.fits(node, size_bytes),
        );
        (Reverse(tier), Reverse(self.free_bytes(node)))
    }

    /// Whether the node could make space for a new copy of this size.
    pub(super) fn fits(&self, node: &NodeId, size_bytes: u64) -> bool {
        let report = self.reports.nodes.get(node);
        match report.is_some_and(|report| report.capabilities.never_evicts) {
            true => self.free_bytes(node) >= size_bytes,
            false => self.can_free(node, self.free_bytes(node), size_bytes),
        }
    }

    /// Whether eviction could give the node `needed_bytes` of free space. This estimate ignores which copies are in
    /// use.
    pub(super) fn can_free(&self, node: &NodeId, free_bytes: u64, needed_bytes: u64) -> bool {
        free_bytes >= needed_bytes || {
            let evictable = self.evictable.get_or_init(|| evictable_bytes(self.state));
            evictable
                .get(node)
                .is_some_and(|bytes| *bytes >= needed_bytes - free_bytes)
        }
    }

    /// Ranks every usable node as a seed: the preferred nodes, then the targets, then the pool, and among equals the
    /// nodes with space and few downloads. A cordoned node is included only if it is a target. A node that accepts no
    /// connections comes last.
    ///
    /// A job tries only the first few seeds, and a node's configuration does not tell whether it has credentials or a
    /// route. So the proven seeds are always among those few.
    pub fn seeds(&self, download: &Download<'_>) -> Candidates {
        let targets = BTreeSet::from_iter(download.targets);
        let nodes = self.usable().map(|(id, _)| id);
        let mut nodes =
            Vec::from_iter(nodes.filter(|id| targets.contains(id) || !self.state.is_cordoned(id)));
        let is_in_pool = |id: &NodeId| {
            let pool = download.pool.zip(self.state.node(id));
            targets.contains(id) || pool.is_some_and(|(pool, node)| pool.matches(id, &node.about.labels))
        };
        nodes.sort_by_cached_key(|&node| {
            let preference = download.preferred.iter().position(|other| other == node);
            let fits = self.fits(node, download.size_bytes);
            let downloads = self.load(node).downloads;
            (
                preference.unwrap_or(usize::MAX),
                !targets.contains(node),
                !is_in_pool(node),
                !fits,
                downloads,
            )
        });
        let ranked = nodes.len().min(MAX_TARGET_SEEDS);
        nodes[ranked..].sort_by_key(|node| is_in_pool(node));
        rotate(&mut nodes, download.failed_jobs);
        let proven = self.proven_seeds(download);
        nodes[if download.failed_jobs == 0 { ranked } else { 0 }..]
            .sort_by_key(|node| !proven.contains(*node));
        let is_outbound_only = |node: &&NodeId| self.is_outbound_only(node, download.targets);
        let outbound_only = nodes.iter().copied().filter(is_outbound_only).cloned().collect();
        nodes.sort_by_key(is_outbound_only);
        let nodes = nodes.into_iter().cloned().collect();
        Candidates {
            nodes,
            proven,
            outbound_only,
        }
    }

    /// Whether a download on the node could not serve the other `targets`, because it accepts no connections.
    pub fn is_outbound_only(&self, node: &NodeId, targets: &[NodeId]) -> bool {
        self.reports.inbound(node) >= Inbound::Silent && targets != std::slice::from_ref(node)
    }

    /// Returns the proven seeds: the most preferred node, and the nodes that most recently completed a download.
    /// Downloads of another version of the same model count first.
    fn proven_seeds(&self, download: &Download<'_>) -> BTreeSet<NodeId> {
        let state = self.state;
        let downloads = self.downloads.get_or_init(|| {
            let jobs = state.jobs_newest_first(None).take(MAX_REMEMBERED_JOBS);
            let has_downloaded =
                |job: &&Job| job.position(&job.seed).is_some_and(|at| job.views[at].acquired);
            jobs.map(|(_, job)| job).filter(has_downloaded).collect()
        });
        let is_related = |job: &&&Job| {
            download
                .model
                .is_some_and(|model| model.model_id == job.model.model_id)
        };
        let jobs = downloads.iter().filter(is_related).chain(downloads);
        let mut proven = BTreeSet::new();
        for node in download
            .preferred
            .first()
            .into_iter()
            .chain(jobs.map(|job| &job.seed))
        {
            if proven.len() < MAX_PROVEN_SEEDS && state.is_in_service(node) {
                proven.insert(node.clone());
            }
        }
        proven
    }

    /// Accounts for a job that is planned but not committed.
    pub(super) fn assign(&mut self, node: &NodeId, bytes: u64, downloads: usize) {
        self.load(node);
        if let Some(load) = self.load.get_mut().and_then(|all| all.get_mut(node)) {
            load.bytes = load.bytes.saturating_add(bytes);
            load.downloads += downloads;
        }
    }

    /// The node's free space as last reported, minus what its queued transfers will take.
    pub(super) fn free_bytes(&self, node: &NodeId) -> u64 {
        self.reported_free_bytes(node)
            .saturating_sub(self.load(node).bytes)
    }

    pub(super) fn reported_free_bytes(&self, node: &NodeId) -> u64 {
        let space = self.reports.nodes.get(node).and_then(|report| report.space);
        space.map_or(0, |space| space.free_bytes)
    }

    fn load(&self, node: &NodeId) -> Load {
        let all = self.load.get_or_init(|| loads(self.state));
        all.get(node).copied().unwrap_or_default()
    }
}

/// Whether the source is a local path. Another node may have different files at that path, so the node that listed it
/// stays the seed even if another has a better base.
pub(crate) fn is_path(source: &str) -> bool {
    Scheme::of(source) == Some(Scheme::File)
}

/// Counts how many of the model's last `unsuccessful_jobs` jobs ended because a seed failed. Only those are a reason to
/// try another seed, unlike a cancellation or a missed deadline. A job that is no longer stored counts as a seed
/// failure.
pub(super) fn seed_failures(state: &State, model: &ModelRef, unsuccessful_jobs: u32) -> u32 {
    let ended = state.jobs_of(model).rev().filter(|(_, job)| !job.is_live());
    let blameless = ended.take(unsuccessful_jobs as usize).filter(|(_, job)| {
        job.status == JobStatus::Canceled || job.deadline_ms.is_some_and(|ms| job.finished_ms() >= Some(ms))
    });
    unsuccessful_jobs - blameless.count() as u32
}

/// A job gives up after some seeds, so each retry starts elsewhere: at 1/2 of the list, then 1/4, 3/4, 1/8 and so on.
fn rotate(candidates: &mut [&NodeId], failed_jobs: u32) {
    let shift = (u64::from(failed_jobs.reverse_bits()) * candidates.len() as u64) >> u32::BITS;
    candidates.rotate_left(shift as usize);
}

/// The size of the copies on each node that no pin keeps there, and that are not protected last copies.
pub(crate) fn evictable_bytes(state: &State) -> BTreeMap<&NodeId, u64> {
    let mut all = BTreeMap::<_, u64>::new();
    for (model, version) in state.model_versions() {
        if version.placements.len() < 2 && !state.is_expendable(model) {
            continue;
        }
        let pins = Vec::from_iter(state.pins_of(model));
        for (node, placement) in &version.placements {
            if placement.state == PlacementState::Staged
                && !pins.iter().any(|(name, pin)| state.keeps_on(name, pin, node))
            {
                let bytes = all.entry(node).or_default();
                *bytes = bytes.saturating_add(version.total_size_bytes);
            }
        }
    }
    all
}

pub(crate) fn loads(state: &State) -> BTreeMap<&NodeId, Load> {
    let mut all: BTreeMap<_, _> = state.nodes().map(|(id, _)| (id, Load::default())).collect();
    for model in state.wanted_models() {
        let Some(version) = state.model_version(model) else {
            continue;
        };
        let (mut receivers, mut fetching) = (BTreeSet::new(), BTreeSet::new());
        for (_, job) in state.live_jobs_of(model) {
            let is_recent = |ms: u64| ms + REPORT_LAG_MS > state.time_ms();
            let views = job.targets.iter().zip(&job.views);
            let unreported = views.filter(|(_, view)| {
                view.state != PlacementState::Failed && view.acquiring_ms.is_none_or(is_recent)
            });
            receivers.extend(unreported.map(|(node, _)| node));
            let open = job
                .nodes()
                .zip(&job.views)
                .filter(|(_, view)| !view.is_finished());
            fetching.extend(open.map(|(node, _)| node));
            if let Some(load) = all.get_mut(&job.seed).filter(|_| !job.seeded) {
                load.downloads += 1;
            }
        }
        for node in fetching {
            all.entry(node).and_modify(|load| load.transfers += 1);
        }
        for node in receivers {
            if let Some(load) = all.get_mut(node) {
                load.bytes = load.bytes.saturating_add(version.total_size_bytes);
            }
        }
    }
    all
}
