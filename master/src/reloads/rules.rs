//! The rules of a rollout to engines (`docs/rollouts.md`), as a function without a clock or I/O.

use super::queue::Queue;
use mooncake_proto::{
    api::{EngineReport, EngineStatus},
    ids::{ModelRef, NodeId},
};
use mooncake_state::{
    Reloads,
    log::{
        EngineId,
        EngineOutcome::{self, Down, Failed, Lost, LostAfterReload, Reloaded, Serving},
        Slot,
    },
};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

/// The slots of a pin must fit into one log entry.
const MAX_SLOTS: usize = 512;
const MAX_FOREIGN_SLOTS: usize = 64;
/// Further engines of a pin are judged only by their reload.
const MAX_WATCHED_ENGINES: usize = 8192;
/// An engine that is down or silent pauses the rollout for this long, and then stops it. That allows for a failover, a
/// node's restart, and a `follow` that is stopped just after its engine.
const GRACE: Duration = Duration::from_secs(10);
/// A version becomes the good one once all engines have served it for this long. A killed `follow` shows within that time.
const PROBATION: Duration = Duration::from_secs(30);
/// The same if an engine has failed or gone down with it.
const LONG_PROBATION: Duration = Duration::from_secs(600);
/// A load is hung after twice the usual time, and this at least.
const MIN_HUNG: Duration = Duration::from_secs(15);

/// Until a reload has been timed, engines are assumed to read this many bytes per millisecond.
const ASSUMED_LOAD_RATE: u64 = 200_000;
/// An engine tries the good version until this many consecutive loads have failed.
const MAX_FAILED_LOADS: u32 = 3;
const WENT_DOWN: &str = "it went down with the new version";
const LOST: &str = "it stopped reporting or responding after it was given the version";

pub(super) type Engines<'a> = BTreeMap<EngineId, &'a EngineReport>;

/// What the leader knows about a pin in one round.
pub(super) struct Observed<'a> {
    pub reloads: &'a Reloads,
    pub current: &'a ModelRef,
    pub size_bytes: u64,
    pub own: Vec<(&'a NodeId, &'a EngineReport)>,
    /// The engines of other teams.
    pub foreign: Vec<(&'a NodeId, &'a EngineReport)>,
    /// Every node in service has had the time to report its engines.
    pub is_complete: bool,
    pub node: &'a dyn Fn(&NodeId) -> NodeRole,
    pub now: Instant,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum NodeRole {
    Target,
    /// It is cordoned, draining or no longer selected, so its engines may lag or disappear.
    Leaving,
    Removed,
}

/// What one round leaves for the next. A new leader starts its timers, and its count of departures, from zero.
#[derive(Default)]
pub(super) struct Memory {
    queue: Queue,
    timers: BTreeMap<Timer, Instant>,
    /// The engines that were already down when their `follow` was stopped, and the version that they had been given.
    departed: BTreeMap<EngineId, ModelRef>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    Silent(EngineId),
    Failed(EngineId),
    /// With the ticket of its slot.
    Reloading(EngineId, Option<u64>),
    AllServe(ModelRef),
}

/// How long conditions have held. One that a round does not ask about has ended.
struct Timers<'a> {
    earlier: BTreeMap<Timer, Instant>,
    running: &'a mut BTreeMap<Timer, Instant>,
    now: Instant,
}

impl Timers<'_> {
    fn elapsed(&mut self, timer: Timer) -> Duration {
        let since = self.earlier.get(&timer).copied().unwrap_or(self.now);
        self.running.insert(timer, since);
        self.now - since
    }
}

/// The pin's next reloads.
pub(super) fn decide(observed: &Observed<'_>, memory: &mut Memory) -> Reloads {
    let (reloads, current) = (observed.reloads, observed.current);
    memory
        .departed
        .retain(|_, version| version == current && reloads.failure.is_none());
    let mut round = Round {
        observed,
        departed: &mut memory.departed,
        engines: by_id(observed),
        is_good: reloads.good.as_ref() == Some(current),
        timers: Timers {
            earlier: std::mem::take(&mut memory.timers),
            running: &mut memory.timers,
            now: observed.now,
        },
        next: reloads.clone(),
        is_paused: false,
    };
    memory.queue.observe(reloads, current, &round.engines);
    round.judge_engines();
    round.judge_version();
    if reloads.limit.is_limited() {
        round.grant_slots(&memory.queue);
    }
    round.next
}

/// Why the engine counts as failed, if it does.
pub(super) fn failure(outcome: &EngineOutcome) -> Option<&str> {
    match outcome {
        Serving | Reloaded | Down => None,
        Lost | LostAfterReload => Some(LOST),
        Failed(why) => Some(why),
    }
}

/// An engine has two reports for a while after its token was replaced. This takes the more relevant one.
fn by_id<'a>(observed: &Observed<'a>) -> Engines<'a> {
    let tickets = BTreeSet::from_iter(observed.reloads.slots.iter().map(|slot| Some(slot.ticket)));
    let mut reports = observed.own.clone();
    reports.sort_by_cached_key(|(_, report)| {
        let is_current = [&report.wanted, &report.model_ref].map(|it| it.as_ref() == Some(observed.current));
        (
            !report.has_stopped,
            tickets.contains(&report.ticket),
            is_current[0],
            report.ticket.is_some(),
            is_current[1],
        )
    });
    reports
        .into_iter()
        .map(|(node, report)| ((node.clone(), report.name.clone()), report))
        .collect()
}

fn holder(slot: &Slot) -> EngineId {
    (slot.node.clone(), slot.engine.clone())
}

struct Round<'a> {
    observed: &'a Observed<'a>,
    engines: Engines<'a>,
    /// The current version is the good one, so a failure is the engine's fault.
    is_good: bool,
    timers: Timers<'a>,
    departed: &'a mut BTreeMap<EngineId, ModelRef>,
    next: Reloads,
    /// An engine that was given the version is down or silent.
    is_paused: bool,
}

impl Round<'_> {
    fn wants(&self, report: &EngineReport) -> bool {
        report.wanted.as_ref() == Some(self.observed.current)
    }

    fn has(&self, report: &EngineReport) -> bool {
        report.model_ref.as_ref() == Some(self.observed.current)
    }

    fn running(&self) -> impl Iterator<Item = (&EngineId, &&EngineReport)> {
        self.engines.iter().filter(|(_, report)| !report.has_stopped)
    }

    /// A load that takes this long counts as hung.
    fn hung_after(&self) -> Duration {
        let load_ms = match self.next.load_ms {
            0 => self.observed.size_bytes / ASSUMED_LOAD_RATE,
            timed => timed,
        };
        MIN_HUNG.max(Duration::from_millis(load_ms).saturating_mul(2))
    }

    /// Ends the slots of finished reloads, and updates each engine's outcome and the failure.
    fn judge_engines(&mut self) {
        let (reloads, is_limited) = (self.observed.reloads, self.next.limit.is_limited());
        let slots = reloads.slots.iter().filter(|slot| is_limited && !slot.is_foreign);
        let slots = BTreeMap::from_iter(slots.map(|slot| (holder(slot), slot)));
        let ids = self
            .engines
            .keys()
            .chain(slots.keys())
            .chain(reloads.engines.keys());
        let ids = BTreeSet::from_iter(ids.cloned());
        (self.next.slots, self.next.engines) = Default::default();
        for id in ids {
            if let Some(outcome) = self.judge_engine(&id, slots.get(&id).copied()) {
                self.next.engines.insert(id, outcome);
            }
        }
        let first_failure = |reloads: &Reloads| {
            let mut outcomes = reloads.engines.iter();
            outcomes.find_map(|((node, name), outcome)| {
                Some(format!("engine {name} on {node}: {}", failure(outcome)?))
            })
        };
        // Before cluster version 18, only the text was stored.
        let inherited = reloads
            .failure
            .clone()
            .filter(|text| first_failure(reloads).is_none() && !text.ends_with(LOST));
        self.next.failure = first_failure(&self.next)
            .or(inherited)
            .filter(|_| is_limited && !self.is_good);
    }

    /// Returns the engine's outcome, and keeps its slot if it may still be reloading.
    fn judge_engine(&mut self, id: &EngineId, slot: Option<&Slot>) -> Option<EngineOutcome> {
        let (report, before) = (
            self.engines.get(id).copied(),
            self.observed.reloads.engines.get(id),
        );
        let mut foreign = self.observed.foreign.iter();
        match (before, report) {
            _ if (self.observed.node)(&id.0) == NodeRole::Removed => None,
            // The pin was given to another team.
            (_, None) if foreign.any(|(node, report)| (*node, &report.name) == (&id.0, &id.1)) => None,
            // With the good version, the outcome only delays and limits the engine's own attempts.
            (Some(Failed(_)), Some(report)) if self.is_good => {
                let may_retry = report.failed_loads < MAX_FAILED_LOADS
                    && self.timers.elapsed(Timer::Failed(id.clone())) >= GRACE;
                before.filter(|_| report.has_failed && !may_retry).cloned()
            }
            (Some(Failed(_)), _) => before.cloned(),
            (_, Some(report)) if report.has_stopped => self.judge_stopped(id, report, slot),
            (_, Some(report)) if report.status != EngineStatus::Unreachable => {
                self.judge_responding(id, report, slot)
            }
            _ => self.judge_silent(id, report, slot),
        }
    }

    /// Some supervisors stop `follow` because its engine has crashed, and others stop the engine first on purpose. So that
    /// order always delays the good version, but stops the rollout only if it repeats, accounts for half of the engines that
    /// were reached, and others still wait for their turn.
    fn judge_stopped(
        &mut self,
        id: &EngineId,
        report: &EngineReport,
        slot: Option<&Slot>,
    ) -> Option<EngineOutcome> {
        let outcomes = &self.observed.reloads.engines;
        let was_given = outcomes.contains_key(id) || slot.is_some_and(|slot| slot.is_started);
        let may_have_crashed = was_given
            && report.status == EngineStatus::Unreachable
            && (self.observed.node)(&id.0) == NodeRole::Target;
        if self.is_good || !may_have_crashed {
            return None;
        }
        let current = self.observed.current;
        let has_repeated = self.departed.insert(id.clone(), current.clone()).is_some();
        if has_repeated {
            self.timers.earlier.remove(&Timer::AllServe(current.clone()));
        }
        if self.running().all(|(_, report)| report.ticket.is_none()) {
            return None;
        }
        let survivors = outcomes
            .iter()
            .filter(|(other, outcome)| *other != id && outcome.is_serving());
        (self.departed.len() >= survivors.count().max(2)).then(|| Failed(WENT_DOWN.into()))
    }

    fn judge_responding(
        &mut self,
        id: &EngineId,
        report: &EngineReport,
        slot: Option<&Slot>,
    ) -> Option<EngineOutcome> {
        let (outcomes, is_loading) = (
            &self.observed.reloads.engines,
            report.status == EngineStatus::Loading,
        );
        let before = outcomes.get(id);
        if let Some(slot) = slot.filter(|_| before != Some(&Down)) {
            // A `follow` that has restarted finishes or undoes the reload without the ticket.
            if report.ticket == Some(slot.ticket) || (is_loading && (slot.is_started || report.is_paused)) {
                self.next.slots.push(Slot {
                    is_started: is_loading && self.wants(report),
                    ..slot.clone()
                });
                return None;
            } else if report.has_failed && self.wants(report) {
                return Some(Failed(report.detail.clone()));
            }
            let took = self
                .timers
                .elapsed(Timer::Reloading(id.clone(), Some(slot.ticket)));
            // SGLang goes on loading after its `follow` was killed, and shows the old version until it has finished.
            let may_be_loading = slot.is_started && report.is_reloaded.is_some() && self.wants(report);
            if report.status == EngineStatus::Loaded {
                self.next.load_ms = (self.next.load_ms / 8 * 7).max(took.as_millis() as u64);
            } else if may_be_loading && took < self.hung_after() {
                self.is_paused |= !self.is_good;
                self.next.slots.push(slot.clone());
                return None;
            }
        }
        let has_begun = slot.is_some_and(|slot| slot.is_started);
        let was_reloaded = matches!(before, Some(Reloaded | LostAfterReload));
        let has_restarted = before == Some(&Down)
            || is_loading
            || (report.model_ref.is_some() && !self.has(report))
            || (report.is_reloaded == Some(false) && (has_begun || was_reloaded));
        if self.is_good {
            None
        } else if (before.is_some() || has_begun) && has_restarted {
            Some(Failed(WENT_DOWN.into()))
        } else {
            let has_loaded = self.has(report) && report.status == EngineStatus::Loaded;
            let is_reloaded = was_reloaded || (has_loaded && report.is_reloaded == Some(true));
            (before.is_some_and(EngineOutcome::is_serving)
                || (has_loaded && outcomes.len() < MAX_WATCHED_ENGINES))
                .then_some(if is_reloaded { Reloaded } else { Serving })
        }
    }

    /// For an engine that does not respond, or has no report.
    fn judge_silent(
        &mut self,
        id: &EngineId,
        report: Option<&EngineReport>,
        slot: Option<&Slot>,
    ) -> Option<EngineOutcome> {
        let before = self.observed.reloads.engines.get(id);
        // During a failover, a whole reload can go unseen, so only `follow` can tell that a slot was never used.
        let may_be_used = |slot: &Slot| {
            report.is_some_and(|it| {
                it.unused_ticket != Some(slot.ticket) && (it.wanted.is_none() || self.wants(it))
            })
        };
        let has_begun = |slot: &Slot| slot.is_started || (!slot.is_inherited && may_be_used(slot));
        let was_given = !self.is_good && (before.is_some() || slot.is_some_and(has_begun));
        let is_overdue = matches!(before, Some(Lost | LostAfterReload))
            || self.timers.elapsed(Timer::Silent(id.clone())) >= GRACE;
        // An engine that is only slow to respond keeps its version in its report.
        let is_down = before == Some(&Down) || report.is_some_and(|report| report.model_ref.is_none());
        if !was_given || (is_overdue && (self.observed.node)(&id.0) == NodeRole::Leaving) {
            self.next
                .slots
                .extend(slot.filter(|_| report.is_none() && !is_overdue).cloned());
            return None;
        }
        let outcome = match (is_down, is_overdue) {
            (true, true) => return Some(Failed(WENT_DOWN.into())),
            (true, false) => Some(Down),
            (false, true) if matches!(before, Some(Reloaded | LostAfterReload)) => Some(LostAfterReload),
            (false, true) => Some(Lost),
            (false, false) => before.cloned(),
        };
        self.is_paused = true;
        self.next.slots.extend(slot.cloned());
        outcome
    }

    /// Decides whether the current version is rejected, finished or good.
    fn judge_version(&mut self) {
        let (current, outcomes) = (self.observed.current, &self.next.engines);
        let has_failure = self.next.failure.is_some() || outcomes.values().any(|it| failure(it).is_some());
        let serves = |report: &EngineReport| self.has(report) && report.is_serving();
        let is_served = outcomes.values().any(EngineOutcome::is_serving)
            || self
                .running()
                .any(|(id, report)| serves(report) && !outcomes.contains_key(id));
        let is_refused = self.running().any(|(_, report)| {
            self.wants(report) && (report.has_failed || report.status == EngineStatus::Failed)
        });
        // Engines that are starting, or were down before the rollout, have no version.
        let is_behind = self.running().any(|((node, _), report)| {
            let has_died_loading = report.has_failed && report.status == EngineStatus::Unreachable;
            let is_asleep = report.is_paused && report.status == EngineStatus::Waiting;
            (report.model_ref.is_some() || report.is_serving() || has_died_loading)
                && !is_asleep
                && !self.has(report)
                && (self.observed.node)(node) == NodeRole::Target
        });
        // One engine that never returns must not keep the rollout open for ever.
        let casualties = outcomes
            .keys()
            .filter(|id| !self.engines.get(id).is_some_and(|report| serves(report)));
        let survivors = self.running().filter(|(_, report)| serves(report)).count();
        let all_serve = !is_behind && self.observed.is_complete && survivors > casualties.count();
        let is_down = outcomes.values().any(|outcome| *outcome == Down);

        let next = &mut self.next;
        if is_served || self.is_good {
            next.rejected.remove(current);
        } else if has_failure || is_refused {
            next.rejected.insert(current.clone());
        }
        // It stays finished if all engines are stopped, or have yet to report to a new leader.
        next.is_finished |= all_serve && !self.is_paused;
        let is_doubted = has_failure || !self.departed.is_empty();
        next.is_finished &= !(self.is_good || is_behind || is_down || is_doubted);
        let probation = match next.good {
            _ if is_doubted || self.is_paused => LONG_PROBATION,
            Some(_) => PROBATION,
            None => Duration::ZERO,
        };
        if (all_serve || next.is_finished)
            && self.timers.elapsed(Timer::AllServe(current.clone())) >= probation
        {
            next.good = Some(current.clone());
        }
    }

    fn grant_slots(&mut self, queue: &Queue) {
        let limit = self.next.limit.of(self.running().count()).max(1);
        let holders = BTreeMap::from_iter(
            self.next
                .slots
                .iter()
                .map(|slot| (holder(slot), Some(slot.clone()))),
        );
        let free = limit
            .saturating_sub(self.reloading(holders.clone(), limit))
            .min(MAX_SLOTS.saturating_sub(holders.len()));
        let mut queued = Vec::from_iter(
            self.running()
                .filter(|(id, report)| {
                    // On a cordoned node, an engine with unknown weights still needs the version that the node links.
                    (self.wants(report) || (report.model_ref.is_none() && !report.has_failed))
                        && report.status != EngineStatus::Loading
                        && !holders.contains_key(id)
                        && self.next.engines.get(id).and_then(failure).is_none()
                })
                .map(|(id, report)| (id, *report)),
        );
        // An older `follow` asks for a slot even for its first load.
        let starts_with_good =
            |report: &EngineReport| report.model_ref.is_none() && report.wanted == self.next.good;
        queued.retain(|(_, report)| {
            (self.next.failure.is_none() && !self.is_paused) || starts_with_good(report)
        });
        queue.sort(&mut queued, &self.observed.reloads.slots);
        let slot = |node: &NodeId, report: &EngineReport| {
            Some(Slot::new(node.clone(), report.name.clone(), report.ticket?))
        };
        let granted = Vec::from_iter(
            queued
                .into_iter()
                .filter_map(|((node, _), report)| slot(node, report))
                .take(free),
        );
        self.next.slots.extend(granted);
        self.next.slots.sort_by_cached_key(holder);
        // Another team's engines must not hold up the pin's own, so each gets one attempt as soon as it asks.
        let foreign = self
            .observed
            .foreign
            .iter()
            .filter(|(_, report)| !report.has_failed);
        let foreign = foreign.filter_map(|(node, report)| {
            Some(Slot {
                is_foreign: true,
                ..slot(node, report)?
            })
        });
        self.next.slots.extend(foreign.take(MAX_FOREIGN_SLOTS));
    }

    /// How many reloads count against the limit, given those that have a slot.
    fn reloading(&mut self, mut reloads: BTreeMap<EngineId, Option<Slot>>, limit: usize) -> usize {
        for (id, report) in self.running() {
            // It began before the limit was set, or its `follow` predates limits.
            let was_serving = report.model_ref.is_some() && !report.is_paused;
            if report.status == EngineStatus::Loading && was_serving && report.model_ref != report.wanted {
                reloads.entry(id.clone()).or_default();
            }
        }
        let (mut count, mut ages) = (0, Vec::new());
        for (id, slot) in reloads {
            // Silence has its own time limit.
            let Some(report) = self
                .engines
                .get(&id)
                .filter(|report| report.status != EngineStatus::Unreachable)
            else {
                count += 1;
                continue;
            };
            let is_abandoned = report.wanted.is_some() && !self.wants(report);
            let age = self
                .timers
                .elapsed(Timer::Reloading(id, slot.as_ref().map(|slot| slot.ticket)));
            match is_abandoned || self.is_good || slot.is_some_and(|slot| slot.is_inherited) {
                true => ages.push(age),
                false => count += 1,
            }
        }
        // If loads are only slower than expected, passing over them must not take one engine after another out of service.
        let usual = self.hung_after();
        let patience = |passed: usize| usual.saturating_mul(2u32.saturating_pow((passed / limit) as u32));
        ages.sort();
        let hung = ages
            .iter()
            .rev()
            .enumerate()
            .take_while(|(passed, age)| **age >= patience(*passed));
        count + ages.len() - hung.count()
    }
}

#[cfg(test)]
mod tests;
