//! The leader's part of the rollout rules (`docs/reference/reloads.md#turns`), as a function without a clock or I/O.
//!
//! The leader infers nothing about an engine. It counts the open turns (permissions to reload), and acts on the
//! verdicts that `follow` reports.

use super::{good::Promotion, queue::Queue};
use mooncake_proto::{
    api::{
        EngineAvailability::{Reloading, Unavailable},
        EngineReport, EngineStatus,
    },
    ids::{ModelRef, NodeId},
};
use mooncake_state::{
    Reloads,
    log::{EngineId, EngineOutcome::Failed, ReloadSlot},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    mem::take,
    time::Instant,
};

/// The maximum number of open turns per pin, because a pin's slots must fit into one log entry.
const MAX_TURNS: usize = 512;
/// The maximum number of slots in each of the two queues outside the limit: that of unavailable engines, and that of
/// other teams' engines.
const MAX_OUTSIDE_SLOTS: usize = 64;
/// The maximum number of a pin's engines that are watched after their reload. Further engines are judged only during
/// their turns.
const MAX_WATCHED_ENGINES: usize = 8192;
/// An engine whose failures do not stop the rollout gets another slot until this many consecutive loads have failed.
const MAX_FAILED_LOADS: u32 = 3;
const WENT_DOWN: &str = "it went down or failed its health check with the new version";

pub(super) type Engines<'a> = BTreeMap<EngineId, &'a EngineReport>;

/// What the leader knows about a pin in one round.
pub(super) struct Observed<'a> {
    pub reloads: &'a Reloads,
    pub current: &'a ModelRef,
    pub engines: Engines<'a>,
    /// The engines of other teams.
    pub foreign: Engines<'a>,
    /// Whether every node in service has had time to report its engines.
    pub is_complete: bool,
    pub node: &'a dyn Fn(&NodeId) -> NodeState,
    pub now: Instant,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum NodeState {
    /// All of the node's engines have reported.
    Reported,
    /// The node has yet to report its engines, as after a failover.
    Awaited,
    Down,
    Removed,
}

/// What the rules remember from one round to the next. A new leader starts without it.
#[derive(Default)]
pub(super) struct Memory {
    queue: Queue,
    promotion: Promotion,
}

/// Computes the pin's next reload state.
pub(super) fn decide(observed: &Observed<'_>, memory: &mut Memory) -> Reloads {
    let mut next = observed.reloads.clone();
    memory.queue.observe(&next, observed.current, &observed.engines);
    next.members.clear();
    // An engine's failure that has not stopped the rollout is forgotten once `follow` no longer reports it.
    next.engines.retain(|id, outcome| {
        let is_current = next.failure.is_some() || observed.report(id).is_some_and(|it| it.has_failed);
        matches!(outcome, Failed(_)) && is_current && (observed.node)(&id.0) != NodeState::Removed
    });
    if !next.has_turns() {
        (next.slots, next.reloaded) = Default::default();
    }
    observed.close_turns(&mut next);
    let is_over =
        observed.is_complete && turns(&next).next().is_none() && observed.asking(&next).next().is_none();
    observed.watch(&mut next, is_over);
    observed.note_rejection(&mut next);
    memory.promotion.decide(observed, &mut next, is_over);
    if next.has_turns() {
        observed.grant(&mut next, &memory.queue);
    }
    next
}

pub(super) fn holder(slot: &ReloadSlot) -> EngineId {
    (slot.node.clone(), slot.engine.clone())
}

/// The slots that are open turns. The other slots do not count against the limit.
pub(super) fn turns(reloads: &Reloads) -> impl Iterator<Item = &ReloadSlot> {
    reloads.slots.iter().filter(|slot| !slot.is_foreign)
}

/// Whether the engine's last health check has failed, or it is unavailable for a reason other than sleep.
pub(super) fn is_down(report: &EngineReport) -> bool {
    (report.status == EngineStatus::Unreachable || report.availability() == Unavailable)
        && !report.is_asleep()
}

pub(super) fn is_healthy(report: &EngineReport) -> bool {
    report.is_serving() && !is_down(report)
}

impl<'a> Observed<'a> {
    /// The pin's own engines whose `follow` has not stopped.
    pub(super) fn running(&self) -> impl Iterator<Item = (&EngineId, &'a EngineReport)> {
        let reports = self.engines.iter().map(|(id, report)| (id, *report));
        reports.filter(|(_, report)| !report.has_stopped)
    }

    pub(super) fn report(&self, id: &EngineId) -> Option<&'a EngineReport> {
        self.engines.get(id).copied().filter(|report| !report.has_stopped)
    }

    fn wants(&self, report: &EngineReport) -> bool {
        report.wanted.as_ref() == Some(self.current)
    }

    /// The engines that have an unused ticket for the current version, and may be given a slot for it.
    pub(super) fn asking(&self, reloads: &Reloads) -> impl Iterator<Item = (&EngineId, &'a EngineReport)> {
        let granted = BTreeSet::from_iter(reloads.slots.iter().map(|slot| slot.ticket));
        self.running().filter(move |(id, report)| {
            let is_new = report.ticket.is_some_and(|ticket| !granted.contains(&ticket));
            is_new
                && report.ticket == report.unused_ticket
                && self.wants(report)
                && !reloads.engines.contains_key(id)
        })
    }

    /// The engines that count against the limit, and the limit.
    pub(super) fn count(&self, reloads: &Reloads) -> (BTreeSet<EngineId>, usize) {
        let mut counted = BTreeSet::from_iter(turns(reloads).map(holder));
        let counts = |id: &&EngineId| {
            self.report(id)
                .map_or((self.node)(&id.0) == NodeState::Awaited, is_down)
        };
        counted.extend(reloads.reloaded.iter().filter(counts).cloned());
        // A load that runs without a turn began before the limit was set, or before all turns were closed.
        let holders = BTreeSet::from_iter(reloads.slots.iter().map(holder));
        let loading = self
            .running()
            .filter(|(id, it)| it.availability() == Reloading && !holders.contains(id));
        counted.extend(loading.map(|(id, _)| id.clone()));
        let others = self
            .running()
            .filter(|(id, it)| is_healthy(it) && !counted.contains(id));
        let limit = reloads.limit.of(others.count() + counted.len());
        (counted, limit.clamp(1, MAX_TURNS))
    }

    /// Closes the turns that have ended (rule 2 in `docs/reference/reloads.md#turns`). An engine whose turn closes
    /// after its verdict is watched from then on.
    fn close_turns(&self, next: &mut Reloads) {
        for mut slot in take(&mut next.slots) {
            let (id, node) = (holder(&slot), (self.node)(&slot.node));
            let is_open = match self.engines.get(&id) {
                _ if node == NodeState::Removed => false,
                None => {
                    !slot.is_foreign
                        && !self.foreign.contains_key(&id)
                        && (slot.is_started || node != NodeState::Reported)
                }
                Some(report) if report.ticket == Some(slot.ticket) => {
                    slot.is_started |= report.unused_ticket != report.ticket;
                    true
                }
                Some(report)
                    if report.unused_ticket == Some(slot.ticket)
                        && (report.has_stopped || !slot.is_started) =>
                {
                    false
                }
                Some(report) => {
                    if report.unused_ticket != Some(slot.ticket) {
                        self.heed_verdict(next, &id, report, !slot.is_foreign);
                    }
                    let has_ended =
                        is_healthy(report) || report.is_asleep() || (report.has_stopped && !is_down(report));
                    if has_ended && !slot.is_foreign && next.reloaded.len() < MAX_WATCHED_ENGINES {
                        next.reloaded.insert(id);
                    }
                    !has_ended && !slot.is_foreign
                }
            };
            next.slots.extend(is_open.then_some(slot));
        }
    }

    /// Watches the engines that have reloaded until their version is the good one (rule 3 in
    /// `docs/reference/reloads.md#turns`). `is_over` says that no engine wants or holds a turn.
    fn watch(&self, next: &mut Reloads, is_over: bool) {
        let has_ended = is_over && next.good.as_ref() == Some(self.current);
        let holders = BTreeSet::from_iter(turns(next).map(holder));
        for id in take(&mut next.reloaded) {
            let report = self.report(&id);
            if let Some(report) = report.filter(|_| !holders.contains(&id)) {
                self.heed_verdict(next, &id, report, true);
            }
            let is_awaited = (self.node)(&id.0) == NodeState::Awaited;
            if report.map_or(is_awaited, |report| !has_ended || is_down(report)) {
                next.reloaded.insert(id);
            }
        }
    }

    /// Records an engine's failure, and stops the rollout for it (rule 4 in `docs/reference/reloads.md#turns`).
    /// `was_available` says whether the engine was available before its reload.
    fn heed_verdict(&self, next: &mut Reloads, id: &EngineId, report: &EngineReport, was_available: bool) {
        let stops = was_available && next.good.as_ref() != Some(self.current);
        if !report.has_failed || !self.wants(report) || !(stops || report.failed_loads >= MAX_FAILED_LOADS) {
            return;
        }
        let why = match report.status {
            EngineStatus::Failed => &report.detail,
            _ => WENT_DOWN,
        };
        next.engines
            .entry(id.clone())
            .or_insert_with(|| Failed(why.into()));
        if stops {
            next.failure
                .get_or_insert_with(|| format!("engine {} on {}: {why}", id.1, id.0));
        }
    }

    /// Marks the current version as rejected while it has failed and no engine serves it. If its rollout is also
    /// stopped, nodes then link the good version.
    fn note_rejection(&self, next: &mut Reloads) {
        let serves =
            |report: &EngineReport| report.is_serving() && report.model_ref.as_ref() == Some(self.current);
        let refuses =
            |it: &EngineReport| self.wants(it) && (it.has_failed || it.status == EngineStatus::Failed);
        if next.good.as_ref() == Some(self.current) || self.running().any(|(_, report)| serves(report)) {
            next.rejected.remove(self.current);
        } else if self.is_complete && (next.failure.is_some() || self.running().any(|(_, it)| refuses(it))) {
            next.rejected.insert(self.current.clone());
        }
    }

    /// Grants slots to waiting engines, within the limit (rules 2 and 5 in `docs/reference/reloads.md#turns`).
    fn grant(&self, next: &mut Reloads, queue: &Queue) {
        let (mut counted, limit) = self.count(next);
        let mut asking = Vec::from_iter(self.asking(next).filter(|_| next.failure.is_none()));
        queue.sort(&mut asking, &self.reloads.slots);
        let mut slots = BTreeMap::from_iter(next.slots.drain(..).map(|slot| (holder(&slot), slot)));
        let mut outside = slots.values().filter(|slot| slot.is_foreign).count();
        let new_slot = |id: &EngineId, it: &EngineReport| {
            ReloadSlot::new(id.0.clone(), id.1.clone(), it.ticket.unwrap_or(0))
        };
        for (id, report) in asking {
            let mut slot = new_slot(id, report);
            // An engine that already counts against the limit needs no further capacity. Its turn stays open even if it
            // does not use this ticket.
            slot.is_started = counted.contains(id);
            slot.is_foreign = !slot.is_started && report.availability() == Unavailable;
            let has_capacity = match (slot.is_started, slot.is_foreign) {
                (true, _) => slots.contains_key(id) || slots.len() - outside < MAX_TURNS,
                (_, true) => outside < limit.min(MAX_OUTSIDE_SLOTS),
                _ => counted.len() < limit,
            };
            if has_capacity {
                outside += usize::from(slot.is_foreign);
                counted.extend((!slot.is_foreign).then(|| id.clone()));
                slots.insert(id.clone(), slot);
            }
        }
        next.slots.extend(slots.into_values());
        // Another team's engines can neither delay nor stop the rollout to the pin's own engines.
        let may_load = |it: &EngineReport| it.ticket.is_some() && !(it.has_failed && it.failed_loads > 0);
        let foreign = self.foreign.iter().filter(|(_, report)| may_load(report));
        for (id, report) in foreign.take(MAX_OUTSIDE_SLOTS) {
            let mut slot = new_slot(id, report);
            slot.is_foreign = true;
            next.slots.push(slot);
        }
    }
}

#[cfg(test)]
mod tests;
