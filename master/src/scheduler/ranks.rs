//! The rank of a model version on a node. A version that only draining nodes have comes first, then one that an engine
//! on the node waits for, then the higher priority, then the older job. The rank decides which transfer gets the node's
//! bandwidth, transfer slots and free space.

use super::wanted::WantedNames;
use mooncake_model_files::awaited::{Key, Waiter};
use mooncake_proto::{
    ids::{ModelRef, NodeId},
    manifest::PRIORITY_RANGE,
    names::Reading,
};
use mooncake_state::{Job, Pin, State};
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

/// A rank without the job's age. Higher levels go first, and transfers at the same level share the bandwidth.
pub(crate) type Level = i8;
/// Bonuses that are added to a job's priority. Each exceeds the whole range of the criteria that rank below it.
const AWAITED: Level = 32;
const ONLY_COPY: Level = 64;

/// A transfer's rank. The best rank sorts first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    level: Reverse<Level>,
    created_ms: u64,
}

impl Rank {
    pub fn level(self) -> Level {
        self.level.0
    }

    /// Whether a drain or an engine waits for the transfer.
    pub fn is_urgent(self) -> bool {
        self.level() > *PRIORITY_RANGE.end()
    }
}

/// A snapshot of the conditions that raise a version's rank above its job's priority.
#[derive(Default)]
pub(crate) struct Ranks<'a> {
    /// The versions that only draining nodes have.
    only_copies: BTreeSet<&'a ModelRef>,
    /// The versions that engines wait for. For each waiting node: whether all of its waiters have scoped tokens.
    awaited: BTreeMap<&'a ModelRef, BTreeMap<&'a NodeId, bool>>,
}

impl<'a> Ranks<'a> {
    /// `models` must include every wanted model that some node has.
    pub fn new(
        state: &'a State,
        models: impl Iterator<Item = &'a ModelRef>,
        wanted: &WantedNames,
        waiters: impl Iterator<Item = (&'a NodeId, Vec<Waiter>)>,
    ) -> Self {
        let mut ranks = Self {
            only_copies: models
                .filter(|model| is_only_on_draining_nodes(state, model))
                .collect(),
            awaited: BTreeMap::new(),
        };
        let mut pins = BTreeMap::new();
        for (name, pin) in state.pins() {
            pins.insert(Key::of_pin(name), (name, pin));
            for (model, nodes) in &state.rollout(name).in_use {
                nodes.iter().for_each(|node| ranks.add(state, model, node, false));
            }
        }
        for (node, mut waiters) in waiters.filter(|(_, waiters)| !waiters.is_empty()) {
            // A waiter for a pin also reports the models that have the pin's name. It will get the pin's version, so
            // ignore those models.
            let mut shadowed = BTreeSet::new();
            for waiter in &waiters {
                if let Some((name, pin)) = pins.get(&waiter.key) {
                    ranks.add(state, next_link(state, name, pin, node), node, waiter.is_scoped);
                    if state.is_selected(pin, node) {
                        let keys = Reading::all(name).into_iter().map(|it| Key::of_reading(&it));
                        shadowed.extend(keys.map(|key| Waiter::new(key, waiter.is_scoped)));
                    }
                }
            }
            waiters.retain(|waiter| !shadowed.contains(waiter));
            for waiter in waiters {
                for model in wanted.on(state, node, waiter.key) {
                    ranks.add(state, model, node, waiter.is_scoped);
                }
            }
        }
        ranks
    }

    fn add(&mut self, state: &State, model: &'a ModelRef, node: &'a NodeId, is_scoped: bool) {
        if !state.is_staged(model, node) {
            *self.awaited.entry(model).or_default().entry(node).or_insert(true) &= is_scoped;
        }
    }

    /// The versions that an engine waits for.
    pub(super) fn awaited(&self) -> impl Iterator<Item = &'a ModelRef> {
        self.awaited.keys().copied()
    }

    /// Returns a node on which an engine waits for the version, preferably one whose waiter has no scoped token.
    pub fn waiting_node(&self, model: &ModelRef) -> Option<&'a NodeId> {
        let nodes = self.awaited.get(model)?;
        let (node, _) = nodes
            .iter()
            .find(|(_, is_scoped)| !**is_scoped)
            .or(nodes.first_key_value())?;
        Some(node)
    }

    pub fn level(&self, model: &ModelRef, node: &NodeId, priority: i8) -> Level {
        let level = match self.awaited.get(model).and_then(|nodes| nodes.get(node)) {
            None => priority,
            // A waiter with a scoped token gets only the highest priority that it could request in a job.
            Some(true) => *PRIORITY_RANGE.end(),
            Some(false) => AWAITED + priority,
        };
        level
            + if self.only_copies.contains(model) {
                ONLY_COPY
            } else {
                0
            }
    }

    fn of_target(&self, job: &Job, node: &NodeId) -> Rank {
        Rank {
            level: Reverse(self.level(&job.model, node, job.priority)),
            created_ms: job.created_ms(),
        }
    }

    /// A download has the best rank of the nodes that depend on it.
    pub(super) fn of_download(&self, job: &Job) -> Rank {
        self.of_target(job, self.waiting_node(&job.model).unwrap_or(&job.seed))
    }

    /// The rank of the version's download, whichever job it belongs to. `None` without a live job.
    pub(super) fn of_model(&self, state: &State, model: &ModelRef) -> Option<Rank> {
        state
            .live_jobs_of(model)
            .map(|(_, job)| self.of_download(job))
            .min()
    }

    /// The version's rank on each node on which a job still needs it.
    pub(super) fn of_targets<'s>(&self, state: &'s State, model: &ModelRef) -> BTreeMap<&'s NodeId, Rank> {
        let mut ranks = BTreeMap::new();
        for (_, job) in state.live_jobs_of(model) {
            for (node, _) in job
                .targets
                .iter()
                .zip(&job.views)
                .filter(|(_, view)| !view.is_finished())
            {
                let rank = self.of_target(job, node);
                ranks
                    .entry(node)
                    .and_modify(|best| *best = rank.min(*best))
                    .or_insert(rank);
            }
        }
        ranks
    }
}

fn is_only_on_draining_nodes(state: &State, model: &ModelRef) -> bool {
    let placements = state
        .model_version(model)
        .into_iter()
        .flat_map(|version| &version.placements);
    let mut holders = placements
        .filter(|(node, placement)| state.is_holder(node, placement))
        .peekable();
    holders.peek().is_some()
        && holders.all(|(node, _)| state.is_draining(node))
        && !state.is_expendable(model)
}

/// The version that the node will link next for the pin: the current one, or an update or a fallback if the node gets
/// that instead.
fn next_link<'a>(state: &State, name: &str, pin: &'a Pin, node: &NodeId) -> &'a ModelRef {
    let current = &state.linked_version(name, pin).content.model;
    let others = pin
        .pending
        .iter()
        .chain(&pin.previous)
        .map(|version| &version.content.model);
    let is_coming =
        |model: &&ModelRef| state.is_staged(model, node) || state.live_job_for(model, node).is_some();
    [current]
        .into_iter()
        .chain(others)
        .find(is_coming)
        .unwrap_or(current)
}
