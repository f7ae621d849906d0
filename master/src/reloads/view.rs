//! A pin's engines as the API and the metrics show them.

use super::{is_foreign, reports, rules::failure};
use crate::context::MasterContext;
use mooncake_proto::{
    api::{EngineGroup, EngineHealth, EngineIds, EngineReport, EngineStatus},
    ids::{ModelRef, NodeId},
    mesh::hash_id,
};
use mooncake_state::State;
use std::collections::BTreeMap;

/// Groups per pin, and nodes that each names.
const MAX_GROUPS: usize = 64;
const MAX_NAMED_NODES: usize = 16;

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
        let mut reports = reports(ctx, &is_wanted);
        let pins = state
            .pins()
            .filter(|(name, _)| is_wanted(name))
            .map(|(name, pin)| {
                let reports = reports.remove(name).unwrap_or_default();
                (
                    name.clone(),
                    Self::new(state, name, &pin.current.content.model, reports),
                )
            });
        pins.collect()
    }

    fn new(state: &State, pin: &str, current: &ModelRef, reports: Vec<(NodeId, EngineReport)>) -> Self {
        let (reloads, mut engines, mut health) =
            (state.reloads(pin), Self::default(), EngineHealth::default());
        let outcomes = reloads.engines.iter().filter(|_| reloads.failure.is_some());
        let mut failed =
            BTreeMap::from_iter(outcomes.filter_map(|(id, outcome)| Some((id.clone(), failure(outcome)?))));
        let show_failure = |report: &mut EngineReport, why: &str| {
            (report.status, report.wanted, report.detail) =
                (EngineStatus::Failed, Some(current.clone()), why.into());
        };
        for (node, mut report) in reports {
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
                let has_trouble = matches!(report.status, EngineStatus::Failed | EngineStatus::Unreachable);
                health.following += 1;
                health.serving += u64::from(report.is_serving());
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
        for ((node, name), why) in failed {
            let mut report = EngineReport::new(pin.to_owned(), name);
            show_failure(&mut report, why);
            engines.add(node, &report);
            (health.following, health.down) = (health.following + 1, health.down + 1);
        }
        health.degraded = reloads.failure.is_some() || (health.down > 0 && health.down == health.following);
        engines.health = (health.following > 0 || health.degraded).then_some(health);
        engines
    }

    fn add(&mut self, node: NodeId, report: &EngineReport) {
        let is_alike = |group: &EngineGroup| {
            (group.status, &group.model_ref, &group.wanted)
                == (report.status, &report.model_ref, &report.wanted)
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
