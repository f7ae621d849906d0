//! The rules of a rollout to engines (`docs/rollouts.md`), as a function without a clock or I/O.

use super::queue::Queue;
use mooncake_proto::{
    api::{
        EngineAvailability::{Reloading, Starting, Unavailable},
        EngineReport, EngineStatus,
    },
    ids::{ModelRef, NodeId},
    mesh::hash_id,
};
use mooncake_state::{
    Reloads,
    log::{
        EngineId,
        EngineOutcome::{self, Down, Failed, Lost, Reloaded, Serving},
        ReloadSlot,
    },
};
use std::{
    collections::{BTreeMap, BTreeSet},
    mem::take,
    time::{Duration, Instant},
};

/// The slots of a pin must fit into one log entry.
const MAX_SLOTS: usize = 512;
const MAX_FOREIGN_SLOTS: usize = 64;
/// Further engines of a pin are judged only by their reload. A pin with that many recognizes no replacements.
const MAX_WATCHED_ENGINES: usize = 8192;
/// An engine that is down has crashed, unless its `follow` is stopped within this time, as in a scale-down.
const GRACE: Duration = Duration::from_secs(10);
/// A version becomes the good one once all engines have served it for this long. A killed `follow` shows within that time.
const PROBATION: Duration = Duration::from_secs(30);
/// The same if an engine has failed or gone down with it.
const LONG_PROBATION: Duration = Duration::from_secs(600);
/// An engine tries the good version, [`GRACE`] apart, until this many consecutive loads have failed.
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
    /// Every node in service has had the time to report its engines.
    pub is_complete: bool,
    pub node: &'a dyn Fn(&NodeId) -> NodeRole,
    pub now: Instant,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum NodeRole {
    Target,
    /// A target that is offline, or has yet to report its engines.
    Unreported,
    /// It is cordoned, draining or no longer selected, so its engines may lag or disappear.
    Leaving,
    Removed,
}

/// What one round leaves for the next. A new leader starts without it.
#[derive(Default)]
pub(super) struct Memory {
    queue: Queue,
    /// Since when engines have been down or failed.
    troubled_since: BTreeMap<EngineId, Instant>,
    all_serve_since: Option<(ModelRef, Instant)>,
}

/// The pin's next reloads.
pub(super) fn decide(observed: &Observed<'_>, memory: &mut Memory) -> Reloads {
    let mut next = observed.reloads.clone();
    memory.queue.observe(&next, observed.current, &observed.engines);
    if observed.is_complete && (1..MAX_WATCHED_ENGINES).contains(&next.members.len()) {
        replace_vanished(&observed.engines, &mut next);
    }
    judge_engines(observed, memory, &mut next);
    judge_version(observed, memory, &mut next);
    match next.limit.is_limited() {
        true => grant_slots(observed, memory, &mut next),
        false => next.reloaded.clear(),
    }
    if next.slots.iter().all(|slot| slot.is_foreign) && next.reloaded.is_empty() {
        next.members.clear();
    } else if observed.is_complete && next.members.is_empty() {
        let started = running(&observed.engines).filter(|(_, it)| it.availability() != Starting);
        let (mut members, _) = budget(&next, &observed.engines);
        members.extend(started.map(|(id, _)| id.clone()));
        next.members = members.iter().take(MAX_WATCHED_ENGINES).map(hash).collect();
    }
    next
}

/// The engines that use the budget, and its size.
pub(super) fn budget(reloads: &Reloads, engines: &Engines<'_>) -> (BTreeSet<EngineId>, usize) {
    let is_available = |id: &EngineId| engines.get(id).is_some_and(|report| report.is_serving());
    let mut counted = BTreeSet::from_iter(reloads.slots.iter().filter(|slot| !slot.is_foreign).map(holder));
    counted.extend(reloads.reloaded.iter().filter(|id| !is_available(id)).cloned());
    // A reload without a ticket began before the limit was set, or its `follow` predates limits.
    let unasked = running(engines).filter(|(_, it)| it.availability() == Reloading && it.ticket.is_none());
    counted.extend(unasked.map(|(id, _)| id.clone()));
    let others = running(engines).filter(|(id, it)| it.is_serving() && !counted.contains(id));
    let size = reloads.limit.of(others.count() + counted.len());
    (counted, size.clamp(1, MAX_SLOTS))
}

pub(super) fn holder(slot: &ReloadSlot) -> EngineId {
    (slot.node.clone(), slot.engine.clone())
}

fn running<'a>(engines: &'a Engines<'a>) -> impl Iterator<Item = (&'a EngineId, &'a EngineReport)> {
    let reports = engines.iter().map(|(id, report)| (id, *report));
    reports.filter(|(_, report)| !report.has_stopped)
}

fn hash((node, name): &EngineId) -> u32 {
    hash_id(&format!("{node} {name}")) as u32
}

/// Forgets one counted engine that has vanished for each new engine that is available.
fn replace_vanished(engines: &Engines<'_>, next: &mut Reloads) {
    let (counted, _) = budget(next, engines);
    for id in counted.iter().filter(|id| !engines.contains_key(id)) {
        let mut new = running(engines).filter(|(id, it)| it.is_serving() && !next.reloaded.contains(id));
        if !new.any(|(id, _)| next.members.insert(hash(id))) {
            break;
        }
        next.slots.retain(|slot| holder(slot) != *id);
        next.reloaded.remove(id);
        next.engines.remove(id);
    }
}

/// Ends the slots of finished reloads, and updates the outcomes, the reloaded engines and the stop.
fn judge_engines(observed: &Observed<'_>, memory: &mut Memory, next: &mut Reloads) {
    let (is_limited, now) = (next.limit.is_limited(), observed.now);
    let (mut outcomes, mut reloaded) = (take(&mut next.engines), take(&mut next.reloaded));
    let mut troubled_since = take(&mut memory.troubled_since);
    next.slots.retain(|slot| is_limited && !slot.is_foreign);
    let mut slots = BTreeMap::from_iter(next.slots.drain(..).map(|slot| (holder(&slot), slot)));
    let known = slots.keys().chain(outcomes.keys()).chain(&reloaded);
    for id in BTreeSet::from_iter(known.chain(observed.engines.keys()).cloned()) {
        let (report, role) = (observed.engines.get(&id).copied(), (observed.node)(&id.0));
        if role == NodeRole::Removed || (report.is_none() && observed.foreign.contains_key(&id)) {
            continue;
        }
        let (mut is_reloaded, mut has_had_turn) = (reloaded.remove(&id), false);
        match (slots.remove(&id), report) {
            (Some(slot), None) if slot.is_started || role != NodeRole::Target => next.slots.push(slot),
            (Some(mut slot), Some(report)) if report.ticket == Some(slot.ticket) => {
                slot.is_started |= report.status == EngineStatus::Loading;
                is_reloaded |= slot.is_started;
                next.slots.push(slot);
            }
            (Some(slot), Some(report)) if report.unused_ticket != Some(slot.ticket) => {
                (is_reloaded, has_had_turn) = (true, !slot.is_inherited && observed.wants(report));
            }
            _ => {}
        }
        let (before, since) = (outcomes.remove(&id), troubled_since.remove(&id).unwrap_or(now));
        let is_watched = role != NodeRole::Leaving && next.engines.len() < MAX_WATCHED_ENGINES;
        let outcome = match report {
            Some(report) => observed.outcome(report, before, now - since >= GRACE, has_had_turn),
            None => before,
        };
        let outcome = outcome.filter(|outcome| is_watched || matches!(outcome, Failed(_)));
        is_reloaded |= matches!(outcome, Some(Reloaded | Down));
        if is_reloaded && !report.is_some_and(|report| observed.releases(report, role)) {
            next.reloaded.insert(id.clone());
        }
        if let Some(Failed(why)) = outcome.as_ref().filter(|_| is_limited && !observed.is_good()) {
            let cause = format!("engine {} on {}: {why}", id.1, id.0);
            next.failure.get_or_insert(cause);
        }
        if matches!(outcome, Some(Down | Failed(_))) {
            memory.troubled_since.insert(id.clone(), since);
        }
        next.engines.extend(outcome.map(|outcome| (id, outcome)));
    }
}

impl Observed<'_> {
    /// Whether the current version is the good one, so that a failure is the engine's fault.
    fn is_good(&self) -> bool {
        self.reloads.good.as_ref() == Some(self.current)
    }

    fn wants(&self, report: &EngineReport) -> bool {
        report.wanted.as_ref() == Some(self.current)
    }

    fn has(&self, report: &EngineReport) -> bool {
        report.model_ref.as_ref() == Some(self.current)
    }

    /// Whether a reload would not be the reason if the engine were unavailable from now on.
    fn releases(&self, report: &EngineReport, role: NodeRole) -> bool {
        let has_good = report.model_ref.is_some() && report.model_ref == self.reloads.good;
        let is_unaffected = has_good || report.is_reloaded == Some(false) || role == NodeRole::Leaving;
        report.has_stopped || report.is_asleep() || (report.is_serving() && is_unaffected)
    }

    /// How the engine has fared with the current version. `is_overdue`: it has been down or failed for [`GRACE`].
    fn outcome(
        &self,
        report: &EngineReport,
        before: Option<EngineOutcome>,
        is_overdue: bool,
        has_had_turn: bool,
    ) -> Option<EngineOutcome> {
        let responds = report.status != EngineStatus::Unreachable;
        // An older `follow` calls a merely slow engine unreachable too, but then keeps its version.
        let is_slow = report.availability.is_none() && report.model_ref.is_some();
        let is_down = !responds && !is_slow && report.availability() == Unavailable;
        let has_lost_it = is_down || !self.has(report);
        let may_retry = !report.has_failed || (is_overdue && report.failed_loads < MAX_FAILED_LOADS);
        match before {
            Some(Failed(_)) => before.filter(|_| !(self.is_good() && may_retry)),
            _ if has_had_turn && report.has_failed => Some(Failed(report.detail.clone())),
            _ if self.is_good() || report.has_stopped => None,
            Some(Down) if is_overdue || responds => Some(Failed(WENT_DOWN.into())),
            Some(Reloaded) if has_lost_it || report.is_reloaded == Some(false) => Some(Down),
            Some(Serving) if has_lost_it => Some(Lost),
            None if has_had_turn && is_down => Some(Down),
            None if has_lost_it || !responds => None,
            None if report.is_reloaded.unwrap_or(has_had_turn) => Some(Reloaded),
            _ => before.or(Some(Serving)),
        }
    }
}

/// Decides whether the current version is rejected, finished or good.
fn judge_version(observed: &Observed<'_>, memory: &mut Memory, next: &mut Reloads) {
    let (engines, current, outcomes) = (&observed.engines, observed.current, &next.engines);
    let serves = |report: &EngineReport| observed.has(report) && report.is_serving();
    let survivors = running(engines).filter(|(_, report)| serves(report)).count();
    let has_failure = next.failure.is_some() || outcomes.values().any(|it| matches!(it, Failed(_)));
    let is_refused = |it: &EngineReport| it.has_failed || it.status == EngineStatus::Failed;
    if survivors > 0 || observed.is_good() || outcomes.values().any(EngineOutcome::is_serving) {
        next.rejected.remove(current);
    } else if has_failure || running(engines).any(|(_, it)| observed.wants(it) && is_refused(it)) {
        next.rejected.insert(current.clone());
    }
    // Engines that are starting, or were down before the rollout, have no version.
    let is_behind = running(engines).any(|((node, _), it)| {
        let has_died_loading = it.has_failed && it.status == EngineStatus::Unreachable;
        let has_other = (it.model_ref.is_some() || it.is_serving() || has_died_loading) && !observed.has(it);
        (has_other || it.ticket.is_some() || it.availability() == Reloading)
            && !it.is_asleep()
            && (observed.node)(node) != NodeRole::Leaving
    });
    // One engine that never returns must not keep the rollout open for ever.
    let reports = || outcomes.keys().map(|id| engines.get(id).copied());
    let casualties = reports().filter(|report| !report.is_some_and(serves)).count();
    let all_serve = !is_behind && observed.is_complete && survivors > casualties;
    // A supervisor may have stopped `follow` because its engine had crashed.
    let has_left_down = |it: &&EngineReport| it.has_stopped && it.status == EngineStatus::Unreachable;
    let is_doubted = has_failure
        || !next.slots.is_empty()
        || outcomes.values().any(|outcome| !outcome.is_serving())
        || (observed.is_complete && reports().any(|report| report.is_none()))
        || engines.values().any(|it| has_left_down(it) && observed.wants(it));
    // It stays finished if all engines are stopped, or have yet to report to a new leader.
    next.is_finished = (next.is_finished || all_serve) && !(observed.is_good() || is_behind || is_doubted);
    let probation = match next.good {
        _ if is_doubted => LONG_PROBATION,
        Some(_) => PROBATION,
        None => Duration::ZERO,
    };
    let earlier = memory.all_serve_since.take().filter(|(it, _)| it == current);
    if all_serve || next.is_finished {
        let since = earlier.map_or(observed.now, |(_, since)| since);
        memory.all_serve_since = Some((current.clone(), since));
        if observed.now - since >= probation {
            next.good = Some(current.clone());
        }
    }
}

fn grant_slots(observed: &Observed<'_>, memory: &mut Memory, next: &mut Reloads) {
    let (counted, size) = budget(next, &observed.engines);
    let holders = BTreeSet::from_iter(next.slots.iter().map(holder));
    let queued = running(&observed.engines).filter(|(id, report)| {
        // An older `follow` asks for a slot even for its first load, which on a cordoned node is of an earlier version.
        let is_first = report.model_ref.is_none() && !report.has_failed;
        (observed.wants(report) || is_first)
            && (next.failure.is_none() || (is_first && report.wanted == next.good))
            && report.status != EngineStatus::Loading
            && !holders.contains(id)
            && !matches!(next.engines.get(id), Some(Failed(_)))
    });
    let (mut outside, mut queued): (Vec<_>, Vec<_>) =
        queued.partition(|(_, it)| observed.is_good() && !it.is_serving() && !it.has_failed);
    memory.queue.sort(&mut queued, &observed.reloads.slots);
    let slot =
        |(id, it): (&EngineId, &EngineReport)| Some(ReloadSlot::new(id.0.clone(), id.1.clone(), it.ticket?));
    let is_any_missing = counted.iter().any(|id| !observed.engines.contains_key(id));
    let mut free = size.saturating_sub(counted.len());
    for slot in queued.into_iter().filter_map(slot) {
        // Reloading an engine that is already counted costs nothing.
        let cost = usize::from(!counted.contains(&holder(&slot)));
        if cost <= free && next.slots.len() < MAX_SLOTS {
            free -= cost;
            next.slots.push(slot);
            // `decide` lists the members again, unless a new engine may be the replacement of a missing one.
            next.members.retain(|_| is_any_missing);
        }
    }
    next.slots.sort_by_cached_key(holder);
    // Neither another team's engines nor broken ones that return to the good version may hold up the rest.
    outside.extend(running(&observed.foreign).filter(|(_, report)| !report.has_failed));
    for mut slot in outside.into_iter().filter_map(slot).take(MAX_FOREIGN_SLOTS) {
        slot.is_foreign = true;
        next.slots.push(slot);
    }
}

#[cfg(test)]
mod tests;
