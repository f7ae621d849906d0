//! A pin's engines as the API and the metrics show them.

use super::{by_id, failure, is_complete, is_foreign, reports, rules::budget};
use crate::context::MasterContext;
use mooncake_proto::{
    api::{EngineAvailability, EngineGroup, EngineHealth, EngineIds, EngineReport, EngineStatus},
    ids::{ModelRef, NodeId},
    mesh::hash_id,
};
use mooncake_state::{Pin, State, log::EngineId};
use std::collections::{BTreeMap, BTreeSet};

/// Groups per pin, and nodes that each names.
const MAX_GROUPS: usize = 64;
const MAX_NAMED_NODES: usize = 16;
const VANISHED: &str = "it has vanished since its reload began, and uses the budget until an engine replaces it or its node is removed";

#[derive(Default)]
pub(crate) struct PinEngines {
    pub groups: Vec<EngineGroup>,
    pub health: Option<EngineHealth>,
    pub ids: EngineIds,
}

impl PinEngines {
    /// By pin.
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
                let casualties = blocking_casualties(state, name, pin, &reports, &unreported);
                (
                    name.clone(),
                    Self::new(state, name, &pin.current.content.model, reports, casualties),
                )
            });
        pins.collect()
    }

    fn new(
        state: &State,
        pin: &str,
        current: &ModelRef,
        reports: Vec<(NodeId, EngineReport)>,
        mut casualties: BTreeSet<EngineId>,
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
        health.budget_spent = !casualties.is_empty();
        for (node, mut report) in reports {
            casualties.remove(&(node.clone(), report.name.clone()));
            // JavaScript's numbers have 53 bits.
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
                let has_trouble = matches!(report.status, EngineStatus::Failed | EngineStatus::Unreachable)
                    || (report.availability == Some(EngineAvailability::Unavailable) && !report.is_asleep());
                health.following += 1;
                health.serving += u64::from(report.is_serving());
                health.outdated += u64::from(report.is_serving() && !has_current);
                health.down += u64::from(has_trouble && !report.is_serving());
            }
            // Its node links the good version again, so its own report no longer mentions the failure.
            if let Some(why) =
                why.filter(|_| (is_loaded || report.status == EngineStatus::Waiting) && !has_current)
            {
                show_failure(&mut report, why);
            }
            engines.add(node, &report);
        }
        let failed = failed.into_iter().map(|(id, why)| (id, Some(why)));
        for ((node, name), why) in failed.chain(casualties.into_iter().map(|id| (id, None))) {
            let mut report = EngineReport::new(pin.to_owned(), name);
            match why {
                Some(why) => show_failure(&mut report, why),
                None => (report.status, report.detail) = (EngineStatus::Unreachable, VANISHED.into()),
            }
            engines.add(node, &report);
            (health.following, health.down) = (health.following + 1, health.down + 1);
        }
        health.degraded = reloads.failure.is_some()
            || health.budget_spent
            || (health.down > 0 && health.down == health.following);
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

/// The engines that have spent the budget, if others wait for it and no turn will end by itself. A stopped rollout is shown
/// as that instead.
fn blocking_casualties(
    state: &State,
    name: &str,
    pin: &Pin,
    reports: &[(NodeId, EngineReport)],
    unreported: &BTreeSet<&NodeId>,
) -> BTreeSet<EngineId> {
    use EngineAvailability::{Available, Reloading};
    let reloads = state.reloads(name);
    if !reloads.limit.is_limited() || reloads.failure.is_some() || !is_complete(state, pin, unreported) {
        return BTreeSet::new();
    }
    let [engines, _] = by_id(state, reports);
    let (mut counted, size) = budget(reloads, &engines);
    let mut others = engines.iter().filter(|(id, _)| !counted.contains(id));
    let is_awaited = others.any(|(_, it)| it.ticket.is_some() && it.status != EngineStatus::Loading);
    let is_on_time =
        |it: &&EngineReport| matches!(it.availability(), Available | Reloading) || it.has_stopped;
    counted.retain(|id| !engines.get(id).is_some_and(is_on_time));
    if is_awaited && counted.len() >= size {
        counted
    } else {
        BTreeSet::new()
    }
}
