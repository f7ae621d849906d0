//! A pin's engines as the API and the metrics show them.

use super::{
    failure, is_foreign, observe, reports,
    rules::{NodeState, Observed, holder, turns},
};
use crate::context::MasterContext;
use mooncake_proto::{
    api::{
        EngineAvailability, EngineGroup, EngineHealth, EngineIds, EngineReport, EngineStatus, VanishedEngine,
    },
    ids::{ModelRef, NodeId},
    mesh::hash_id,
};
use mooncake_state::{State, log::EngineId};
use std::collections::BTreeMap;

/// The maximum number of engine groups per pin, and (below) of nodes that each group names.
const MAX_GROUPS: usize = 64;
const MAX_NAMED_NODES: usize = 16;

#[derive(Default)]
pub(crate) struct PinEngines {
    pub groups: Vec<EngineGroup>,
    pub health: Option<EngineHealth>,
    pub ids: EngineIds,
    pub vanished: Vec<VanishedEngine>,
}

impl PinEngines {
    /// Collects the engines of the wanted pins, by pin name.
    pub(crate) fn collect(
        ctx: &MasterContext,
        state: &State,
        is_wanted: impl Fn(&str) -> bool,
    ) -> BTreeMap<String, Self> {
        let (mut reports, unreported) = reports(ctx, state, &is_wanted);
        let pins = state
            .pins()
            .filter(|(name, _)| is_wanted(name))
            .map(|(name, pin)| {
                let reports = reports.remove(name).unwrap_or_default();
                let (is_spent, vanished) = observe(state, name, pin, &reports, &unreported, |observed| {
                    (is_budget_spent(observed), vanished(observed))
                });
                let engines = Self::new(state, name, &pin.current.content.model, reports, is_spent);
                (name.clone(), Self { vanished, ..engines })
            });
        pins.collect()
    }

    fn new(
        state: &State,
        pin: &str,
        current: &ModelRef,
        reports: Vec<(NodeId, EngineReport)>,
        is_budget_spent: bool,
    ) -> Self {
        let (reloads, mut engines, mut health) =
            (state.reloads(pin), Self::default(), EngineHealth::default());
        let outcomes = reloads.engines.iter().filter(|_| reloads.failure.is_some());
        let mut failed =
            BTreeMap::from_iter(outcomes.filter_map(|(id, outcome)| Some((id.clone(), failure(outcome)?))));
        let show_failure = |report: &mut EngineReport, why: &str| {
            (report.status, report.wanted, report.detail) =
                (EngineStatus::Failed, Some(current.clone()), why.into());
        };
        let mut unavailable = 0;
        for (node, mut report) in reports {
            // The hash is cut to 53 bits, so that a JavaScript number holds it exactly.
            let id = hash_id(&format!("{node} {}", report.name)) >> 11;
            let (is_loaded, has_current) = (
                report.status == EngineStatus::Loaded,
                report.model_ref.as_ref() == Some(current),
            );
            engines
                .ids
                .loaded
                .extend(((is_loaded || report.has_stopped) && has_current).then_some(id));
            let is_own = !is_foreign(state, &report);
            let why = is_own
                .then(|| failed.remove(&(node.clone(), report.name.clone())))
                .flatten();
            if report.has_stopped {
                continue;
            }
            engines.ids.following.push(id);
            if is_own {
                let is_unavailable =
                    report.availability() == EngineAvailability::Unavailable && !report.is_asleep();
                let is_not_up = report.availability() == EngineAvailability::Starting
                    && report.status == EngineStatus::Unreachable;
                unavailable += u64::from(is_unavailable);
                health.following += 1;
                health.serving += u64::from(report.is_serving());
                health.outdated += u64::from(report.is_serving() && !has_current);
                health.down += u64::from(is_unavailable || is_not_up);
            }
            // Show the recorded failure: the engine's node links the good version again, so its own report no longer
            // mentions it.
            if let Some(why) =
                why.filter(|_| (is_loaded || report.status == EngineStatus::Waiting) && !has_current)
            {
                show_failure(&mut report, why);
            }
            engines.add(node, &report);
        }
        for ((node, name), why) in failed {
            let mut report = EngineReport::new(pin.to_owned(), name);
            show_failure(&mut report, why);
            engines.add(node, &report);
            (health.following, health.down) = (health.following + 1, health.down + 1);
        }
        health.budget_spent = is_budget_spent;
        health.degraded = reloads.failure.is_some()
            || is_budget_spent
            || (unavailable > 0 && unavailable == health.following);
        engines.health = (health.following > 0 || health.degraded).then_some(health);
        engines
    }

    fn add(&mut self, node: NodeId, report: &EngineReport) {
        let is_alike = |group: &EngineGroup| {
            (group.status, group.availability, &group.model_ref, &group.wanted)
                == (
                    report.status,
                    report.availability,
                    &report.model_ref,
                    &report.wanted,
                )
        };
        if self.groups.len() < MAX_GROUPS && !self.groups.iter().any(is_alike) {
            self.groups.push(EngineGroup::like(report));
        }
        if let Some(group) = self.groups.iter_mut().find(|group| is_alike(group)) {
            group.count += 1;
            if group.nodes.len() < MAX_NAMED_NODES && group.nodes.last() != Some(&node) {
                group.nodes.push(node);
            }
        }
    }
}

/// Whether engines wait for a turn while dead or vanished engines use up the limit. False for a stopped rollout, which
/// is shown as stopped instead.
fn is_budget_spent(observed: &Observed<'_>) -> bool {
    use EngineAvailability::{Available, Reloading};
    let reloads = observed.reloads;
    if !reloads.has_turns() || reloads.failure.is_some() || !observed.is_complete {
        return false;
    }
    let (counted, limit) = observed.count(reloads);
    let may_end = |it: &EngineReport| {
        it.status == EngineStatus::Loading || matches!(it.availability(), Available | Reloading)
    };
    let is_stuck = |id: &&EngineId| !observed.report(id).is_some_and(may_end);
    counted.iter().filter(is_stuck).count() >= limit
        && observed.asking(reloads).any(|(id, _)| !counted.contains(id))
}

/// The engines that have an open turn, but no `follow` that could close it.
fn vanished(observed: &Observed<'_>) -> Vec<VanishedEngine> {
    let holders = turns(observed.reloads).map(holder);
    let gone =
        holders.filter(|id| observed.report(id).is_none() && (observed.node)(&id.0) != NodeState::Awaited);
    gone.map(|(node_id, name)| VanishedEngine { node_id, name })
        .collect()
}
