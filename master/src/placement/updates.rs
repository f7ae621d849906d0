//! Makes the updates of different pins run one after another on a node that has no space for all of them.
//!
//! A pending version is never evicted, and a pin switches only when all its nodes have it. Updates that took the last
//! space on different nodes would therefore wait for each other forever. Ordering the updates makes that rare. It
//! cannot rule it out, because space is an estimate and the order can change, so a deadlock is also detected and ended.

use super::{
    Round,
    pin_status::{failures, progress, selected},
};
use crate::scheduler::REPORT_LAG_MS;
use mooncake_proto::{api::PlacementState, ids::NodeId};
use mooncake_state::{Pin, PinVersion, State};
use std::{cell::OnceCell, collections::BTreeMap, ptr};

/// An update stops going ahead of later ones once this many consecutive jobs have failed on one of its nodes.
const YIELD_AFTER_FAILURES: u32 = 3;

/// The pins that have a pending version, unless it is held.
pub(super) struct Updates<'a> {
    oldest_first: Vec<Update<'a>>,
    total_bytes: u64,
    /// The pin that must switch early to end a deadlock, if any. See [`Round::ends_deadlock`].
    deadlocked: OnceCell<Option<&'a Pin>>,
}

struct Update<'a> {
    name: &'a str,
    pin: &'a Pin,
    version: &'a PinVersion,
    is_failing: OnceCell<bool>,
}

impl<'a> Updates<'a> {
    fn of(state: &'a State) -> Self {
        let updates = state
            .pins()
            .filter(|(name, pin)| !state.rollout(name).terms.holds(pin))
            .filter_map(|(name, pin)| {
                Some(Update {
                    name,
                    pin,
                    version: pin.pending.as_ref()?,
                    is_failing: OnceCell::new(),
                })
            });
        let mut oldest_first = Vec::from_iter(updates);
        oldest_first.sort_by_key(|update| update.pin.generation);
        let sizes = oldest_first
            .iter()
            .map(|update| update.version.content.total_size_bytes);
        Self {
            total_bytes: sizes.fold(0, u64::saturating_add),
            oldest_first,
            deadlocked: OnceCell::new(),
        }
    }
}

impl Update<'_> {
    /// Whether the update has its files on the node, or began to transfer them before `before_ms`.
    fn has_begun(&self, state: &State, node: &NodeId, before_ms: Option<u64>) -> bool {
        let job = self.version.job_on(node);
        let view = job.and_then(|job| state.job(&job.id)?.views.get(job.view as usize));
        let running_since_ms = view.and_then(|view| {
            view.acquiring_ms
                .filter(|_| view.effective_state() == PlacementState::Acquiring)
        });
        state.is_staged(&self.version.content.model, node)
            || running_since_ms.is_some_and(|ms| Some(ms) < before_ms)
    }

    fn failures(&self, state: &State, node: &NodeId) -> u32 {
        let (pin, version) = (self.pin, self.version);
        failures(&progress(state, pin, version, node), pin, version, node)
    }

    fn is_failing(&self, state: &State) -> bool {
        *self.is_failing.get_or_init(|| {
            let mut nodes = selected(state, self.name, self.pin).0.into_iter();
            nodes.any(|node| self.failures(state, node) >= YIELD_AFTER_FAILURES)
        })
    }
}

/// By update, and for each node that it waits for: the other updates that have taken the space there.
type Waits = BTreeMap<usize, Vec<Vec<usize>>>;

/// Returns the oldest update in a deadlock: it waits only for updates that cannot finish either, and one of those waits
/// for it.
fn oldest_in_cycle(mut waits: Waits) -> Option<usize> {
    loop {
        let is_in_cycle = |update: &usize| {
            let is_stuck = |holders: &Vec<usize>| holders.iter().any(|holder| waits.contains_key(holder));
            waits[update].iter().all(is_stuck)
                && waits.values().flatten().flatten().any(|other| other == update)
        };
        match waits.keys().copied().find(|update| !is_in_cycle(update)) {
            Some(update) => waits.remove(&update),
            None => return waits.into_keys().next(),
        };
    }
}

impl<'a> Round<'a> {
    /// Whether the pin must switch before all its nodes have the update, to end a deadlock. Switching releases the
    /// pin's oldest version, whose space lets the other updates finish. Nodes keep their link until they have the new
    /// version.
    pub(super) fn ends_deadlock(&mut self, pin: &Pin) -> bool {
        if self.memory.full.is_empty() {
            return false;
        }
        let state = self.state;
        self.updates.get_or_insert_with(|| Updates::of(state));
        let updates = self.updates.as_ref().expect("just inserted");
        let all = &updates.oldest_first;
        let deadlocked = updates.deadlocked.get_or_init(|| {
            let waits = (0..all.len()).filter_map(|at| Some((at, self.waits_for_space(&all[at], all)?)));
            oldest_in_cycle(waits.collect()).map(|at| all[at].pin)
        });
        deadlocked.is_some_and(|deadlocked| ptr::eq(deadlocked, pin))
    }

    /// Returns the update's entry in [`Waits`], or `None` if it waits for nothing, or for anything besides space.
    fn waits_for_space(&self, update: &Update<'_>, all: &[Update<'_>]) -> Option<Vec<Vec<usize>>> {
        let (state, content) = (self.state, &update.version.content);
        let holders_on = |node: &NodeId| {
            if !self.memory.full.contains(node) || update.failures(state, node) == 0 {
                return None;
            }
            let holds = |at: &usize| {
                state.is_staged(&all[*at].version.content.model, node)
                    && state.is_selected(all[*at].pin, node)
            };
            let holders = Vec::from_iter((0..all.len()).filter(holds));
            let sizes = holders.iter().map(|at| all[*at].version.content.total_size_bytes);
            let free_bytes = sizes.fold(self.ranking.reported_free_bytes(node), u64::saturating_add);
            self.ranking
                .can_free(node, free_bytes, content.total_size_bytes)
                .then_some(holders)
        };
        let nodes = selected(state, update.name, update.pin).0.into_iter();
        let lagging = nodes
            .filter(|node| state.predates_change(update.pin, node) && !state.is_staged(&content.model, node));
        let waits: Vec<_> = lagging.map(holders_on).collect::<Option<_>>()?;
        (!waits.is_empty()).then_some(waits)
    }

    /// Whether this pin's update must wait because the node has no space for both it and the older updates of other
    /// pins. An update that keeps failing delays no other.
    pub(super) fn awaits_earlier_update(&mut self, pin: &Pin, node: &NodeId) -> bool {
        let state = self.state;
        let updates = self.updates.get_or_insert_with(|| Updates::of(state));
        let free_bytes = self.ranking.reported_free_bytes(node);
        let Some((own, record)) = pin.pending.as_ref().zip(state.node(node)) else {
            return false;
        };
        if free_bytes >= updates.total_bytes.saturating_add(own.content.total_size_bytes) {
            return false;
        }
        // The reported free space already accounts for transfers that began before `reported_ms`, unless one of them is
        // still asking for space.
        let report = self
            .reports
            .ready(node)
            .filter(|report| report.space_request.is_none());
        let reported_ms = report.map(|_| self.now_ms.saturating_sub(REPORT_LAG_MS));
        let mut needed_bytes = own.content.total_size_bytes;
        let earlier = updates
            .oldest_first
            .iter()
            .take_while(|update| update.pin.generation < pin.generation);
        let mut is_counted_twice = false;
        let waits = earlier
            .filter(|update| update.pin.selects(node, &record.about.labels))
            .any(|update| {
                let content = &update.version.content;
                if content.model == own.content.model || update.is_failing(state) {
                    return false;
                }
                if !update.has_begun(state, node, reported_ms) {
                    is_counted_twice |=
                        reported_ms.is_some() && update.has_begun(state, node, Some(u64::MAX));
                    needed_bytes = needed_bytes.saturating_add(content.total_size_bytes);
                }
                !self.ranking.can_free(node, free_bytes, needed_bytes)
            });
        if waits && is_counted_twice {
            self.has_passed(self.now_ms + 1_000);
        }
        waits
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deadlock_detection_picks_the_oldest_pin_update_in_a_wait_cycle_and_none_otherwise() {
        let oldest = |waits: &[(usize, &[&[usize]])]| {
            let nodes = |nodes: &[&[usize]]| nodes.iter().map(|holders| holders.to_vec()).collect();
            oldest_in_cycle(waits.iter().map(|(at, on)| (*at, nodes(on))).collect())
        };
        assert_eq!(oldest(&[(0, &[&[1]]), (1, &[&[0]])]), Some(0));
        assert_eq!(oldest(&[(0, &[&[1]]), (1, &[&[2]]), (2, &[&[0, 3]])]), Some(0));
        // Update 0 waits behind the cycle.
        assert_eq!(oldest(&[(0, &[&[1]]), (1, &[&[2]]), (2, &[&[1]])]), Some(1));
        // Update 2 can still finish.
        assert_eq!(oldest(&[(0, &[&[1]]), (1, &[&[2]])]), None);
        assert_eq!(oldest(&[(0, &[&[1], &[2]]), (1, &[&[0]])]), None);
    }
}
