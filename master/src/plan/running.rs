//! The transfers that each node is running, with their levels.

use super::{
    Observed, Session,
    ranks::{Level, Rank, Ranks},
};
use mooncake_files::awaited::Key;
use mooncake_proto::{
    api::PlacementState,
    ids::{ModelRef, NodeId},
};
use mooncake_state::{State, TaskKind};
use std::collections::BTreeMap;

/// By node: the levels other than 0 of its transfers.
pub(crate) type Levels = BTreeMap<NodeId, Vec<(Key, Level)>>;

#[derive(Default)]
pub(super) struct Running<'a> {
    nodes: BTreeMap<&'a NodeId, Transfers<'a>>,
}

#[derive(Default)]
struct Transfers<'a> {
    ranks: Vec<(Rank, &'a ModelRef)>,
    /// The highest level that has yet to take its space.
    unallocated: Option<Level>,
    /// The size of all that jobs want on the node, once it was needed.
    wanted_bytes: Option<u64>,
    is_contested: bool,
}

impl<'a> Running<'a> {
    pub fn new(state: &'a State, observed: &Observed, ranks: &Ranks<'_>) -> Self {
        let mut running = Self::default();
        for model in state.wanted_models() {
            let (mut targets, placements) = (
                None,
                state
                    .artifact(model)
                    .into_iter()
                    .flat_map(|artifact| &artifact.placements),
            );
            let extra_seeds = extra_seeds(state, model).unwrap_or_default();
            for (node, placement) in placements.filter(|(_, p)| p.state == PlacementState::Acquiring) {
                let rank = match placement.kind == TaskKind::Acquire || extra_seeds.contains(node) {
                    true => state
                        .live_jobs_of(model)
                        .map(|(_, job)| ranks.of_download(job))
                        .min(),
                    false => targets
                        .get_or_insert_with(|| ranks.of_targets(state, model))
                        .get(node)
                        .copied(),
                };
                if let Some((rank, session)) = rank.zip(observed.sessions.get(node)) {
                    running.nodes.entry(node).or_default().ranks.push((rank, model));
                    let wait = session
                        .sent
                        .get(model)
                        .and_then(|sent| sent.standstill.wait.as_ref());
                    if !session.holdings.contains_key(model)
                        && wait.is_none_or(|wait| !wait.reason.is_blocked())
                    {
                        running.claim_space(node, rank.level());
                    }
                }
            }
        }
        running
    }

    pub fn on(&self, node: &NodeId) -> &[(Rank, &'a ModelRef)] {
        self.nodes.get(node).map_or(&[], |transfers| &transfers.ranks)
    }

    /// True only for the first caller, which has the best rank of those that want one of the node's slots.
    pub fn contest(&mut self, node: &NodeId) -> bool {
        self.nodes
            .get_mut(node)
            .is_some_and(|transfers| !std::mem::replace(&mut transfers.is_contested, true))
    }

    /// Records that a transfer at this level is about to take space.
    pub fn claim_space(&mut self, node: &'a NodeId, level: Level) {
        let transfers = self.nodes.entry(node).or_default();
        transfers.unallocated = transfers.unallocated.max(Some(level));
    }

    /// Whether a transfer at this level could take the space that a higher one needs.
    pub fn must_leave_space(
        &mut self,
        state: &State,
        node: &NodeId,
        session: &Session,
        level: Level,
    ) -> bool {
        let transfers = self
            .nodes
            .get_mut(node)
            .filter(|transfers| transfers.unallocated > Some(level));
        transfers.zip(session.space).is_some_and(|(transfers, space)| {
            let sizes = state.live_jobs_on(node).map(|(_, job)| job.total_size_bytes);
            *transfers
                .wanted_bytes
                .get_or_insert_with(|| sizes.fold(0, u64::saturating_add))
                > space.free_bytes
        })
    }

    /// Leaves out the nodes whose transfers are all at one level.
    pub fn levels(&self) -> Levels {
        let differ = |pair: &[(Rank, _)]| pair[0].0.level() != pair[1].0.level();
        let mixed = self
            .nodes
            .iter()
            .filter(|(_, transfers)| transfers.ranks.windows(2).any(differ));
        let levels = mixed.map(|(&node, transfers)| {
            let ranked = transfers.ranks.iter().filter(|(rank, _)| rank.level() != 0);
            (
                node.clone(),
                ranked
                    .map(|(rank, model)| (Key::of_version(model), rank.level()))
                    .collect(),
            )
        });
        levels.collect()
    }
}

/// The nodes that may be reading a share of the model's running download.
fn extra_seeds<'a>(state: &'a State, model: &ModelRef) -> Option<&'a [NodeId]> {
    let artifact = state.artifact(model)?;
    let download = artifact.placements.get(artifact.acquiring.as_ref()?)?;
    let options = state.job_options(download.job.as_ref()?)?;
    (options.extra_seeds > 0).then_some(&options.spare_seeds)
}
