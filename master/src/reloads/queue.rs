//! The order in which waiting engines get a slot.

use super::rules::{Engines, holder, turns};
use mooncake_proto::{api::EngineReport, ids::ModelRef};
use mooncake_state::{
    Reloads,
    log::{EngineId, ReloadSlot},
};
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

/// For each consecutive failed load, an engine waits this many versions longer, since another failure would stop the others.
const FAILURE_PENALTY: u32 = 3;
const MAX_PENALTY: u32 = 100;

/// The counts by which waiting engines are ordered. They are kept only in the leader's memory, so they restart after a
/// failover.
#[derive(Default)]
pub(super) struct Queue {
    /// The pin's version in the last round, and whether a failure had stopped its reloads.
    offered: Option<ModelRef>,
    was_stopped: bool,
    /// The number of versions that each engine has missed since its last slot.
    missed: BTreeMap<EngineId, u32>,
}

impl Queue {
    /// Updates the counts at the start of a round.
    pub(super) fn observe(&mut self, reloads: &Reloads, current: &ModelRef, engines: &Engines<'_>) {
        if let Some(replaced) = self.offered.as_ref().filter(|offered| *offered != current) {
            self.missed = engines
                .iter()
                .filter(|(_, report)| report.model_ref.as_ref() != Some(replaced))
                .map(|(id, report)| {
                    // A stopped version does not count as missed for an engine with failed loads. Otherwise broken
                    // engines that stop each other's rollouts would overtake the healthy ones.
                    let counts = !self.was_stopped || report.failed_loads == 0;
                    let missed = self.missed_by(id).saturating_add(counts.into());
                    (id.clone(), missed)
                })
                .collect();
        }
        (self.offered, self.was_stopped) = (Some(current.clone()), reloads.failure.is_some());
        for slot in turns(reloads) {
            self.missed.remove(&holder(slot));
        }
    }

    fn missed_by(&self, id: &EngineId) -> u32 {
        self.missed.get(id).copied().unwrap_or(0)
    }

    /// An interrupted reload goes first, so that a version which kills `follow` does not spread. Then come the engines that
    /// have missed the most versions, so that frequent switches starve none.
    pub(super) fn sort(&self, queued: &mut [(&EngineId, &EngineReport)], granted: &[ReloadSlot]) {
        let started = granted
            .iter()
            .filter(|slot| slot.is_started && !slot.is_inherited);
        let started = BTreeSet::from_iter(started.map(holder));
        queued.sort_by_cached_key(|&(id, report)| {
            let failures = report.failed_loads;
            let is_interrupted = failures == 0 && started.contains(id);
            let penalty = failures.saturating_mul(FAILURE_PENALTY).min(MAX_PENALTY);
            let priority = self.missed_by(id).saturating_sub(penalty);
            (!is_interrupted, Reverse(priority), failures, id)
        });
    }
}
