//! Counts the operations and evictions on the soak test's [pool](crate::workload::Pool) of nodes that hold pins.

use crate::{checks::Evidence, history::PoolOperation};
use serde::Serialize;
use std::collections::BTreeMap;

/// The pool's counts for one round of the soak test.
#[derive(Clone, Debug, Default, Serialize)]
pub struct PoolReport {
    /// The number of finished operations, by kind.
    pub operations: BTreeMap<PoolOperation, u64>,
    /// The number of times that the copies of a protected model were hashed.
    pub audits: u64,
    /// The number of evictions in the replayed log that were allowed because another node had a copy.
    pub evictions: u64,
    /// The number of evictions in the replayed log of versions that a pin no longer keeps.
    pub expendable_evictions: u64,
}

impl PoolReport {
    pub(super) fn of(evidence: &Evidence) -> Self {
        let replay = evidence.replay.as_ref();
        let mut operations = BTreeMap::new();
        for event in &evidence.pool {
            *operations.entry(event.operation).or_default() += 1;
        }
        Self {
            operations,
            audits: evidence.protected.len() as u64,
            evictions: replay.map_or(0, |r| r.evictions),
            expendable_evictions: replay.map_or(0, |r| r.expendable_evictions),
        }
    }

    /// Returns the report's rows: a name, the sum over all rounds, and whether the count comes from the Raft log.
    pub(super) fn totals(rounds: &[&Self]) -> Vec<(&'static str, u64, bool)> {
        let sum = |of: &dyn Fn(&Self) -> u64| rounds.iter().map(|round| of(round)).sum();
        let count = |operation| sum(&|r| r.operations.get(&operation).copied().unwrap_or(0));
        let mut rows = Vec::from(PoolOperation::ALL.map(|(operation, name)| (name, count(operation), false)));
        rows.extend([
            ("audits of a protected model", sum(&|r| r.audits), false),
            (
                "evictions that relied on another copy",
                sum(&|r| r.evictions),
                true,
            ),
            (
                "evictions of expendable versions",
                sum(&|r| r.expendable_evictions),
                true,
            ),
        ]);
        rows
    }
}
