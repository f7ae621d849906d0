//! Each node's transfer slots: its `--max-transfers`, and its [`MAX_ACQUISITIONS`] downloads.
//!
//! Slots go to the best-ranked transfers that can proceed, except that a transfer that cannot resume never yields its
//! slot. A blocked transfer holds no slot but keeps running, so that its node notices when it can proceed. The
//! lowest-ranked transfer is then stopped for it.
//!
//! A blocked download still counts as one of the node's downloads, because it can hold a connection and a buffer. It
//! gives way to another download only if its source has asked for a long pause, because the leader then knows when to
//! restart it.

use super::{
    Observed, REPORT_LAG_MS, Session,
    peers::holds_sealed,
    ranks::{Level, Rank, Ranks},
    stalls::{IDLE_MS, StallTimer},
};
use mooncake_model_files::awaited::Key;
use mooncake_proto::{
    MAX_ACQUISITIONS,
    api::PlacementState,
    ids::{ModelRef, NodeId},
};
use mooncake_state::{ModelVersion, Placement, State, TaskKind, Transfers};
use std::collections::{BTreeMap, BTreeSet};

/// By node: the rank levels of its transfers, omitting those at level 0.
pub(crate) type Levels = BTreeMap<NodeId, Vec<(Key, Level)>>;

/// A new session takes this long to show which of its running transfers are blocked, and which are repairs.
const RECONNECT_MS: u64 = IDLE_MS + 1_000;

/// A model version that a node is fetching, or is about to.
#[derive(Clone, Copy, Debug)]
pub(super) struct Transfer<'a> {
    pub model: &'a ModelRef,
    pub rank: Rank,
    /// Whether the transfer lacks some bytes, and is neither blocked nor between two attempts.
    pub needs_slot: bool,
    pub is_download: bool,
    pub can_yield: bool,
    /// Whether the node has not reported on the transfer yet, so that it may still turn out to be able to yield.
    pub is_new: bool,
    /// Whether the transfer can yield, and its source has asked for a long pause.
    pub is_paused: bool,
    /// Whether some node has the model or downloads it, so that the transfer can finish without another one starting
    /// first.
    pub is_supplied: bool,
    /// Whether the transfer is about to allocate its disk space.
    pub needs_space: bool,
    /// The transfer's size if the node's last measurement of free space may not include it, or else 0.
    pub unreported_bytes: u64,
}

/// The transfers that have begun, including those that this round starts.
pub(super) struct TransferSlots<'a> {
    state: &'a State,
    observed: &'a Observed,
    /// By node, best rank first.
    transfers: BTreeMap<&'a NodeId, Vec<Transfer<'a>>>,
}

impl<'a> TransferSlots<'a> {
    /// `models` must include every wanted model on which a transfer has begun.
    pub fn new(
        state: &'a State,
        models: impl Iterator<Item = &'a ModelRef>,
        observed: &'a Observed,
        ranks: &Ranks<'_>,
        now_ms: u64,
    ) -> Self {
        let mut transfers = BTreeMap::<_, Vec<_>>::new();
        for (model, version) in models.filter_map(|it| Some((it, state.model_version(it)?))) {
            let (mut targets, extra_seeds) = (None, extra_seeds(state, version).unwrap_or_default());
            let seed = version
                .acquiring
                .as_ref()
                .and_then(|seed| observed.timer(model, seed));
            let is_available = state.is_available(version);
            let is_supplied = is_available || version.acquiring.is_some();
            for (node, placement) in &version.placements {
                let is_running = placement.state == PlacementState::Acquiring;
                let has_begun = is_running || (placement.failures > 0 && state.is_under_way(model, node));
                let Some(session) = has_begun.then(|| observed.sessions.get(node)).flatten() else {
                    continue;
                };
                let is_download = placement.kind == TaskKind::Acquire;
                let rank = match is_download || extra_seeds.contains(node) {
                    true => ranks.of_model(state, model),
                    false => {
                        let targets = targets.get_or_insert_with(|| ranks.of_targets(state, model));
                        targets.get(node).copied()
                    }
                };
                let Some(rank) = rank else { continue };
                let sent = session
                    .sent
                    .get(model)
                    .filter(|sent| sent.fence == placement.fence);
                let timer = sent.map(|sent| &sent.standstill);
                let is_fetching = is_running && !placement.whole && !session.has_every_byte(model, version);
                let is_known = placement.authorised_ms >= session.opened_ms
                    || now_ms >= session.opened_ms + RECONNECT_MS;
                let is_repair = session.summary.damaged.contains_key(model);
                // Never preempt the extra download of an isolated network, because the placement planner starts it only
                // a few times.
                let can_resume = !is_download || (!is_available && can_resume(state, placement, timer));
                let can_yield = is_fetching && is_known && can_resume && !is_repair;
                let is_blocked = timer.is_some_and(|timer| timer.is_blocked(seed, now_ms));
                // A blocked transfer without a supplier holds no slot even if it cannot yield. It could otherwise keep
                // the slot from the very download that it waits for.
                let needs_slot = is_fetching && !(is_blocked && (can_yield || !is_supplied));
                let is_recent = placement.authorised_ms + REPORT_LAG_MS > now_ms;
                transfers.entry(node).or_default().push(Transfer {
                    model,
                    rank,
                    needs_slot,
                    is_download: is_download && is_running && !placement.whole,
                    can_yield,
                    is_new: timer.is_none_or(|timer| timer.wait.is_none()),
                    is_paused: can_yield && timer.is_some_and(|it| it.has_long_pause(now_ms)),
                    is_supplied,
                    needs_space: is_fetching && !is_blocked && !session.holdings.contains_key(model),
                    unreported_bytes: if is_recent { version.total_size_bytes } else { 0 },
                });
            }
        }
        transfers
            .values_mut()
            .for_each(|all| all.sort_by_key(|transfer| transfer.rank));
        Self {
            state,
            observed,
            transfers,
        }
    }

    /// The node's transfers, best rank first.
    pub fn on(&self, node: &NodeId) -> &[Transfer<'a>] {
        self.transfers.get(node).map_or(&[], Vec::as_slice)
    }

    /// Adds the transfer behind those of equal rank. It replaces any other transfer of its model on the node.
    pub fn add(&mut self, node: &'a NodeId, transfer: Transfer<'a>) {
        let transfers = self.transfers.entry(node).or_default();
        transfers.retain(|other| other.model != transfer.model);
        transfers.insert(
            transfers.partition_point(|other| other.rank <= transfer.rank),
            transfer,
        );
    }

    fn limit(&self, node: &NodeId) -> usize {
        self.observed
            .max_transfers(self.state, node)
            .unwrap_or(usize::MAX)
    }

    /// Whether the transfer has started before, or is a repair.
    fn has_begun(&self, node: &NodeId, model: &ModelRef) -> bool {
        self.on(node).iter().any(|other| other.model == model)
            || self.observed.sessions[node].summary.damaged.contains_key(model)
    }

    /// Whether the queued transfer would get a slot, and a download slot too if it needs one. A transfer that has begun
    /// and has the best rank never waits for lower ranks.
    pub fn has_slot(&self, node: &NodeId, queued: &Transfer<'_>) -> bool {
        let others = || self.on(node).iter().filter(|other| other.model != queued.model);
        let is_ahead = |other: &&Transfer<'_>| other.rank <= queued.rank;
        let staying = || others().filter(|other| is_ahead(other) || !other.can_yield);
        let can_transfer = staying().filter(|other| other.needs_slot).count() < self.limit(node)
            || (self.has_begun(node, queued.model)
                && !others().filter(is_ahead).any(|other| other.needs_slot));
        let downloads = staying().filter(|other| other.is_download && !other.is_paused);
        can_transfer && (!queued.is_download || downloads.count() < MAX_ACQUISITIONS)
    }

    /// Whether a queued transfer may start.
    pub fn admits(&self, node: &NodeId, queued: &Transfer<'_>) -> bool {
        let (limit, session) = (self.limit(node), &self.observed.sessions[node]);
        if !queued.is_download && (!queued.needs_slot || limit == usize::MAX) {
            return true;
        }
        let others = || self.on(node).iter().filter(|other| other.model != queued.model);
        let overtakes = others().filter(|other| other.is_supplied).count() >= limit
            || (queued.is_download && others().filter(|other| other.is_download).count() >= MAX_ACQUISITIONS);
        // A transfer may overtake others only if it fits beside them: they keep their space, which becomes evictable
        // only when they complete.
        let fits = || {
            let needed_bytes = others().fold(queued.unreported_bytes, |sum, it| {
                sum.saturating_add(it.unreported_bytes)
            });
            session.holdings.contains_key(queued.model)
                || session
                    .summary
                    .space
                    .is_none_or(|space| space.free_bytes >= needed_bytes)
        };
        self.has_slot(node, queued) && (!overtakes || self.has_begun(node, queued.model) || fits())
    }

    /// The transfers to stop, each with its node.
    pub fn over_limit(&self) -> Vec<(&'a ModelRef, &'a NodeId)> {
        let nodes = self.transfers.iter();
        let stops = nodes.flat_map(|(&node, all)| {
            over_limit(all, self.limit(node))
                .into_iter()
                .map(move |model| (model, node))
        });
        stops.collect()
    }

    /// The levels to send to the nodes. Nodes whose transfers are all at one level are left out.
    pub fn levels(&self) -> Levels {
        let level = |transfer: &Transfer<'_>| transfer.rank.level();
        let nodes = self.transfers.iter();
        let mixed = nodes.filter(|(_, all)| all.first().map(level) != all.last().map(level));
        let levels = mixed.map(|(&node, all)| {
            let ranked = all.iter().filter(|transfer| level(transfer) != 0);
            let ranked = ranked.map(|transfer| (Key::of_version(transfer.model), level(transfer)));
            (node.clone(), ranked.collect())
        });
        levels.collect()
    }
}

/// Chooses which of one node's transfers to stop. They are sorted by rank, best first.
fn over_limit<'a>(transfers: &[Transfer<'a>], limit: usize) -> BTreeSet<&'a ModelRef> {
    // The best rank is never stopped. It runs even beside lower ranks that took its slot and cannot yield.
    let lowest = |running: &[&Transfer<'a>], limit: usize| {
        let candidates = running.iter().skip(1).rev().filter(|it| it.can_yield);
        Vec::from_iter(
            candidates
                .take(running.len().saturating_sub(limit))
                .map(|it| it.model),
        )
    };
    let mut downloads = Vec::from_iter(transfers.iter().filter(|it| it.is_download));
    downloads.sort_by_key(|it| it.is_paused);
    let mut stopped = BTreeSet::from_iter(lowest(&downloads, MAX_ACQUISITIONS));

    let mut holders = Vec::from_iter(
        transfers
            .iter()
            .filter(|it| it.needs_slot && !stopped.contains(it.model)),
    );
    stopped.extend(lowest(&holders, limit));
    holders.retain(|it| !stopped.contains(it.model));

    // Stop a blocked transfer that would not get a slot once it is unblocked.
    for blocked in transfers
        .iter()
        .skip(1)
        .filter(|it| it.can_yield && !it.needs_slot)
    {
        let ahead = holders
            .iter()
            .filter(|it| it.rank <= blocked.rank || !(it.can_yield || it.is_new));
        if ahead.count() >= limit {
            stopped.insert(blocked.model);
        }
    }
    stopped
}

/// Whether a stopped download would continue where it was. Only its node knows what its source supports.
fn can_resume(state: &State, download: &Placement, timer: Option<&StallTimer>) -> bool {
    let job = download.job.as_ref().and_then(|id| state.job(id));
    timer.is_some_and(StallTimer::can_resume) && job.is_none_or(|job| state.has_readable_sources(job))
}

/// The nodes that may be reading a share of the running download.
fn extra_seeds<'a>(state: &'a State, version: &ModelVersion) -> Option<&'a [NodeId]> {
    let download = version.placements.get(version.acquiring.as_ref()?)?;
    let options = state.job_options(download.job.as_ref()?)?;
    (options.extra_seeds > 0).then_some(&options.spare_seeds)
}

impl Session {
    pub(super) fn has_every_byte(&self, model: &ModelRef, version: &ModelVersion) -> bool {
        self.holdings
            .get(model)
            .is_some_and(|held| holds_sealed(version, held))
    }
}

impl Observed {
    fn max_transfers(&self, state: &State, node: &NodeId) -> Option<usize> {
        let session = self.sessions.get(node)?;
        let limit = session.summary.capabilities.max_transfers?.get() as usize;
        (state.node(node)?.incarnation == session.incarnation).then_some(limit)
    }

    /// Returns the node's transfer limit and its number of unfinished transfers, including blocked ones. `None` if it
    /// has no limit.
    pub fn transfers(&self, state: &State, node: &NodeId) -> Option<Transfers> {
        let most = self.max_transfers(state, node)?;
        let lacks_bytes = |model: &&ModelRef| {
            let version = state.model_version(model);
            version.is_some_and(|version| !self.sessions[node].has_every_byte(model, version))
        };
        let running = state.under_way_on(node).filter(lacks_bytes).count();
        Some(Transfers { most, running })
    }
}
