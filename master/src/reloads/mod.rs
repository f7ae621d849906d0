//! Decides which engines of a pin may reload, so that at most its `max_reloading` do, and a failure stops the rest.
//!
//! An engine reports a ticket to ask for a **slot**. The slot is committed before the engine's node hears of it, so a new
//! leader knows every reload that may be running. It ends when the engine reports without that ticket.

mod queue;

use self::queue::Queue;
use crate::{context::MasterContext, leader::ABSENCE_GRACE, proposals::propose_all};
use mooncake_proto::{
    api::{EngineReport, EngineStatus},
    ids::{ModelRef, NodeId},
};
use mooncake_state::{
    Reloads,
    log::{Mutation, Slot},
};
use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};
use tokio::time::{sleep, timeout};

/// The slots of a pin must fit into one log entry.
const MAX_SLOTS: usize = 512;
const MAX_FOREIGN_SLOTS: usize = 64;
/// The least and the most time between two rounds.
const MIN_PAUSE: Duration = Duration::from_millis(20);
const MAX_PAUSE: Duration = Duration::from_millis(250);

type Engine = (NodeId, EngineReport);

fn holder<'a>(slot: &Slot, engines: &'a [Engine]) -> Option<&'a EngineReport> {
    let named = engines
        .iter()
        .filter(|(node, report)| *node == slot.node && report.name == slot.engine);
    // Two tokens can report under one name.
    named
        .map(|(_, report)| report)
        .max_by_key(|report| report.ticket == Some(slot.ticket))
}

/// The next slots and failure. `is_gone` tells whether a slot's engine has been missing for longer than the grace period.
fn decide(
    reloads: &Reloads,
    current: &ModelRef,
    engines: &[Engine],
    queue: &Queue,
    is_gone: impl Fn(&Slot) -> bool,
) -> (Vec<Slot>, Option<String>) {
    if !reloads.limit.is_limited() {
        return Default::default();
    }
    let wants_current = |report: &EngineReport| report.wanted.as_ref() == Some(current);
    let (mut slots, mut failure, mut is_unclear) = (Vec::new(), reloads.failure.clone(), false);
    for slot in reloads.slots.iter().filter(|slot| !slot.is_foreign) {
        match holder(slot, engines) {
            // A `follow` that has restarted finishes the reload without the ticket.
            Some(report) if report.ticket == Some(slot.ticket) || report.status == EngineStatus::Loading => {
                slots.push(Slot {
                    is_started: slot.is_started
                        || (report.status == EngineStatus::Loading && wants_current(report)),
                    ..slot.clone()
                })
            }
            Some(report) if report.has_failed && wants_current(report) => {
                failure.get_or_insert(format!(
                    "engine {} on {}: {}",
                    slot.engine, slot.node, report.detail
                ));
            }
            // The load may have killed both the engine and its `follow`.
            Some(report) if slot.is_started && report.status == EngineStatus::Unreachable => {
                slots.push(slot.clone())
            }
            Some(_) => {}
            None if is_gone(slot) && !slot.is_started => {}
            None => {
                is_unclear = true;
                slots.push(slot.clone());
            }
        }
    }
    if failure.is_some() || is_unclear {
        return (slots, failure);
    }
    let has_slot = |(node, report): &Engine| {
        let is_own = |slot: &Slot| {
            report
                .ticket
                .map_or(slot.engine == report.name, |ticket| slot.ticket == ticket)
        };
        slots.iter().any(|slot| slot.node == *node && is_own(slot))
    };
    // An engine loads without a slot if it is out of service anyway, or if its `follow` is an older release.
    let (loading, idle): (Vec<_>, Vec<_>) = engines
        .iter()
        .filter(|engine| !has_slot(engine))
        .partition(|(_, report)| report.status == EngineStatus::Loading);
    let free = reloads
        .limit
        .of(engines.iter().filter(|(_, report)| !report.has_stopped).count())
        .min(MAX_SLOTS)
        .saturating_sub(slots.len() + loading.len());
    // A node that is out of service links an earlier version, which an engine that starts there still needs.
    let is_first_load = |report: &EngineReport| report.model_ref.is_none() && !report.has_failed;
    let queued = idle
        .into_iter()
        .filter(|(_, report)| wants_current(report) || is_first_load(report));
    let mut queued = Vec::from_iter(queued.filter(|(_, report)| report.ticket.is_some()));
    queue.sort(&mut queued, &reloads.slots);
    let requests = queued
        .into_iter()
        .filter_map(|(node, report)| Some(Slot::new(node.clone(), report.name.clone(), report.ticket?)));
    slots.extend(requests.take(free));
    (slots, failure)
}

/// Whether the current version looks bad: an engine could not load it, or was lost while it tried, and none has it.
fn is_rejected(reloads: &Reloads, current: &ModelRef, engines: &[Engine]) -> bool {
    let reports = || engines.iter().map(|(_, report)| report);
    let wanting = || reports().filter(|report| report.wanted.as_ref() == Some(current));
    let any_is = |status| wanting().any(|report| report.status == status);
    let has_failed = any_is(EngineStatus::Failed) || wanting().any(|report| report.has_failed);
    let is_refused = any_is(EngineStatus::NeedsRestart);
    // One engine may refuse every version because of its own settings, so wait for the first load's result.
    let is_undecided =
        is_refused && !has_failed && reloads.failure.is_none() && any_is(EngineStatus::Loading);
    reloads.limit.is_limited()
        && !is_undecided
        && (reloads.rejected.contains(current) || has_failed || is_refused)
        && reports().all(|report| report.model_ref.as_ref() != Some(current))
}

/// Another team's engines may follow a pin, but must not hold up its own. So each gets one attempt as soon as it asks.
fn foreign_slots(reloads: &Reloads, engines: &[Engine]) -> Vec<Slot> {
    let slots = engines
        .iter()
        .filter(|(_, report)| reloads.limit.is_limited() && !report.has_failed)
        .filter_map(|(node, report)| {
            let slot = Slot::new(node.clone(), report.name.clone(), report.ticket?);
            Some(Slot {
                is_foreign: true,
                ..slot
            })
        });
    slots.take(MAX_FOREIGN_SLOTS).collect()
}

/// How an engine is shown that disappeared while it was loading.
fn lost(pin: &str, current: &ModelRef, slot: &Slot) -> Engine {
    let mut report = EngineReport::new(pin.to_owned(), slot.engine.clone());
    (report.status, report.wanted) = (EngineStatus::Failed, Some(current.clone()));
    report.detail = format!(
        "it stopped reporting while it was loading. Start its `follow` again, or else run `mooncakectl pin update {pin} --resume-reloads`"
    );
    (slot.node.clone(), report)
}

/// What the driver remembers about a pin from its last round.
#[derive(Default)]
struct Seen {
    revision: u64,
    is_stopped: bool,
    lagging: Vec<(NodeId, bool)>,
    /// By ticket.
    missing_since: BTreeMap<u64, Instant>,
    queue: Queue,
}

/// Runs for one term of leadership.
pub(crate) async fn run(ctx: &MasterContext) {
    let mut pins = BTreeMap::<String, Seen>::new();
    loop {
        let changes = round(ctx, &mut pins);
        let is_idle = changes.is_empty();
        let entries = changes.into_iter().map(|change| change.at(ctx.now_ms()));
        if is_idle || propose_all(ctx, entries.collect()).await.effective == 0 {
            sleep(MIN_PAUSE).await;
            let _ = timeout(MAX_PAUSE, ctx.sessions.engines_changed.notified()).await;
        }
    }
}

/// Wakes the sessions whose gates have changed, and returns what is to be committed.
fn round(ctx: &MasterContext, pins: &mut BTreeMap<String, Seen>) -> Vec<Mutation> {
    let (state, mut earlier) = (ctx.consensus.state().state, std::mem::take(pins));
    let is_ordered = |name: &str| {
        let reloads = state.reloads(name);
        reloads.limit.is_limited() || !reloads.slots.is_empty() || !reloads.lagging.is_empty()
    };
    let ordered = BTreeMap::from_iter(
        state
            .pins()
            .filter(|(name, _)| is_ordered(name))
            .map(|(name, pin)| (&**name, pin)),
    );
    if ordered.is_empty() && earlier.is_empty() {
        return Vec::new();
    }
    let mut engines = BTreeMap::<_, Vec<Engine>>::new();
    for (node, report) in ctx.sessions.facts().engine_reports() {
        if let Some((name, _)) = ordered.get_key_value(&*report.pin) {
            engines
                .entry(*name)
                .or_default()
                .push((node.clone(), report.clone()));
        }
    }
    let (mut changes, mut all_lost) = (Vec::new(), Vec::new());
    for (name, pin) in ordered {
        let (reloads, current) = (state.reloads(name), &pin.current.content.model);
        let (before, engines) = (
            earlier.remove(name).unwrap_or_default(),
            engines.remove(name).unwrap_or_default(),
        );
        let missing = reloads
            .slots
            .iter()
            .filter(|slot| holder(slot, &engines).is_none());
        let since = |slot: &Slot| {
            before
                .missing_since
                .get(&slot.ticket)
                .copied()
                .unwrap_or_else(Instant::now)
        };
        let mut seen = Seen {
            revision: reloads.revision,
            is_stopped: reloads.failure.is_some(),
            lagging: Vec::from_iter(
                state
                    .lagging_nodes(name, pin)
                    .map(|node| (node.clone(), state.will_catch_up(node))),
            ),
            missing_since: missing.map(|slot| (slot.ticket, since(slot))).collect(),
            queue: before.queue,
        };
        if seen.lagging != before.lagging || seen.is_stopped != before.is_stopped {
            ctx.sessions.resend_policy(engines.iter().map(|(node, _)| node));
        }
        if seen.revision != before.revision {
            ctx.sessions.resend_policy(
                reloads
                    .slots
                    .iter()
                    .filter(|slot| !slot.is_started)
                    .map(|slot| &slot.node),
            );
        }
        let is_gone = |slot: &Slot| {
            seen.missing_since
                .get(&slot.ticket)
                .is_some_and(|since| since.elapsed() >= ABSENCE_GRACE)
        };
        let gone = reloads
            .slots
            .iter()
            .filter(|slot| slot.is_started && is_gone(slot));
        let lost = Vec::from_iter(gone.map(|slot| lost(name, current, slot)));
        let is_foreign = |report: &EngineReport| {
            let teams = state.team_of_pin(name).zip(state.membership(&report.caller));
            teams.is_some_and(|(owner, member)| *owner != member.team)
        };
        let (foreign, mut own): (Vec<_>, Vec<_>) =
            engines.into_iter().partition(|(_, report)| is_foreign(report));
        seen.queue.observe(reloads, current, &own);
        let (mut slots, failure) = decide(reloads, current, &own, &seen.queue, is_gone);
        slots.extend(foreign_slots(reloads, &foreign));
        own.extend_from_slice(&lost);
        all_lost.extend(lost);
        let rejected = is_rejected(reloads, current, &own).then(|| current.clone());
        if (&slots, &failure) != (&reloads.slots, &reloads.failure)
            || rejected.is_some() != reloads.rejected.contains(current)
        {
            let (name, revision) = (name.to_owned(), reloads.revision);
            changes.push(Mutation::SetReloads {
                name,
                revision,
                slots,
                failure,
                rejected,
            });
        }
        pins.insert(name.to_owned(), seen);
    }
    if ctx.sessions.facts().lost_engines != all_lost {
        ctx.sessions.facts_mut().lost_engines = all_lost;
    }
    changes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version(revision: &str) -> ModelRef {
        ModelRef {
            model_id: "m".into(),
            revision: revision.into(),
            format: "f".into(),
            provider: "p".into(),
        }
    }

    /// Engine `i` waits for version 2 with ticket `i`.
    struct Fleet {
        reloads: Reloads,
        engines: Vec<Engine>,
        queue: Queue,
        current: ModelRef,
    }

    impl Fleet {
        fn new(limit: &str, count: u64) -> Self {
            let engine = |ticket| {
                let mut report = EngineReport::new("chat".into(), "e".into());
                (report.wanted, report.ticket) = (Some(version("2")), Some(ticket));
                report.model_ref = Some(version("0"));
                (NodeId(format!("n{ticket}")), report)
            };
            let mut reloads = Reloads::default();
            reloads.limit = limit.parse().unwrap();
            Self {
                reloads,
                engines: (0..count).map(engine).collect(),
                queue: Queue::default(),
                current: version("2"),
            }
        }

        fn tickets(&mut self, is_gone: bool) -> Vec<u64> {
            self.queue.observe(&self.reloads, &self.current, &self.engines);
            (self.reloads.slots, self.reloads.failure) =
                decide(&self.reloads, &self.current, &self.engines, &self.queue, |_| {
                    is_gone
                });
            self.reloads.slots.iter().map(|slot| slot.ticket).collect()
        }

        fn finish(&mut self, engine: usize, has_failed: bool) {
            let report = &mut self.engines[engine].1;
            (report.status, report.ticket, report.has_failed) = (EngineStatus::Loaded, None, has_failed);
        }

        /// Switches to a new version, which lasts for at most `loads` loads. Returns the engines that tried it.
        fn switch_and_load(&mut self, loads: usize, fails: impl Fn(usize) -> bool) -> Vec<usize> {
            self.current.revision.push('+');
            (self.reloads.slots, self.reloads.failure) = Default::default();
            for (ticket, (_, report)) in (0..).zip(&mut self.engines) {
                report.wanted = Some(self.current.clone());
                (report.ticket, report.has_failed) = (Some(ticket), false);
            }
            let mut order = Vec::new();
            while let [ticket] = self.tickets(false)[..]
                && order.len() < loads
            {
                let engine = ticket as usize;
                self.finish(engine, fails(engine));
                let report = &mut self.engines[engine].1;
                match report.has_failed {
                    true => report.failed_loads += 1,
                    false => (report.failed_loads, report.model_ref) = (0, report.wanted.clone()),
                }
                order.push(engine);
            }
            if self.reloads.failure.is_some() {
                assert!(self.tickets(false).is_empty());
            }
            order
        }
    }

    #[test]
    fn a_share_is_rounded_down_but_is_at_least_one() {
        for (limit, engines, slots) in [
            ("10%", 29, 2),
            ("10%", 3, 1),
            ("3", 2, 2),
            ("100%", 5, 0),
            ("9999", 600, MAX_SLOTS),
        ] {
            assert_eq!(
                Fleet::new(limit, engines).tickets(false).len(),
                slots,
                "{limit} of {engines}"
            );
        }
    }

    #[test]
    fn a_slot_moves_on_after_a_success_and_a_failure_stops_the_rest_for_good() {
        let mut fleet = Fleet::new("2", 6);
        assert_eq!(fleet.tickets(false), [0, 1]);
        fleet.finish(0, false);
        assert_eq!(fleet.tickets(false), [1, 2]);
        fleet.finish(1, false);
        fleet.finish(2, true);
        assert!(fleet.tickets(false).is_empty());
        fleet.engines.remove(2);
        assert!(fleet.tickets(true).is_empty() && fleet.reloads.failure.is_some());
    }

    #[test]
    fn an_engine_that_disappears_stops_the_rest_only_if_it_was_loading() {
        let mut fleet = Fleet::new("2", 5);
        fleet.tickets(false);
        fleet.engines[1].1.status = EngineStatus::Loading;
        fleet.tickets(false);
        fleet.engines.remove(0);
        assert_eq!(
            (fleet.tickets(false), fleet.tickets(true)),
            (vec![0, 1], vec![1, 2])
        );

        let killed = fleet.engines.remove(0);
        fleet.finish(0, false);
        assert_eq!(fleet.tickets(true), [1]);
        // It returns without its ticket, and first puts the engine back into service.
        fleet.engines.push(killed);
        fleet.engines[3].1.ticket = None;
        assert_eq!(fleet.tickets(false), [1, 3]);
        fleet.finish(3, true);
        assert!(fleet.tickets(false) == [3] && fleet.reloads.failure.is_some());
    }

    #[test]
    fn another_version_gets_no_slot_and_its_failure_stops_nothing() {
        let mut fleet = Fleet::new("1", 3);
        fleet.tickets(false);
        fleet.finish(0, true);
        fleet.engines[..2]
            .iter_mut()
            .for_each(|(_, report)| report.wanted = Some(version("1")));
        assert_eq!(fleet.tickets(false), [2]);
    }

    #[test]
    fn engines_take_turns_when_switches_outpace_them() {
        let mut fleet = Fleet::new("1", 3);
        let order = Vec::from_iter((0..7).flat_map(|_| fleet.switch_and_load(1, |_| false)));
        assert_eq!(order, [0, 1, 2, 0, 1, 2, 0]);
    }

    #[test]
    fn neither_bad_versions_nor_broken_engines_starve_an_engine() {
        for (bad_every, broken) in [(1000, 0..0), (2, 0..0), (7, 0..0), (1000, 4..5), (5, 0..2)] {
            let (mut fleet, mut successes) = (Fleet::new("1", 10), [0; 10]);
            for step in 0..200 {
                let fails = |engine| step % bad_every == 0 || broken.contains(&engine);
                for engine in fleet.switch_and_load(3, fails) {
                    successes[engine] += u32::from(!fails(engine));
                }
            }
            assert!(
                (0..10).all(|engine| broken.contains(&engine) || successes[engine] >= 10),
                "{bad_every}, {broken:?}: {successes:?}"
            );
        }
    }

    #[test]
    fn a_broken_engine_whose_restarts_erase_its_failures_starves_no_other() {
        let mut fleet = Fleet::new("1", 4);
        for expected in [&[0, 1][..], &[1], &[2, 3, 0, 1]] {
            assert_eq!(fleet.switch_and_load(4, |engine| engine == 1), expected);
            fleet.engines[1].1.failed_loads = 0;
        }
    }

    #[test]
    fn a_repaired_engine_gets_a_turn_however_often_it_has_failed() {
        let mut fleet = Fleet::new("1", 4);
        fleet.engines[0].1.failed_loads = u32::MAX;
        let turn = (0..110).find(|_| fleet.switch_and_load(1, |_| false) == [0]);
        assert!(matches!(turn, Some(100..)), "{turn:?}");
    }

    #[test]
    fn broken_engines_stay_last_while_the_fleet_keeps_up() {
        let mut fleet = Fleet::new("1", 8);
        for step in 0..30 {
            let order = fleet.switch_and_load(8, |engine| engine < 6);
            assert!(step < 6 || order.starts_with(&[6, 7]), "{step}: {order:?}");
        }
    }

    #[test]
    fn a_load_that_kills_the_engine_and_its_follow_reaches_no_other_engine() {
        let mut fleet = Fleet::new("1", 3);
        for (status, ticket, expected) in [
            (EngineStatus::Waiting, Some(0), 0),
            (EngineStatus::Loading, Some(0), 0),
            (EngineStatus::Unreachable, None, 0),
            (EngineStatus::Waiting, Some(9), 9),
            (EngineStatus::Loaded, None, 1),
        ] {
            (fleet.engines[0].1.status, fleet.engines[0].1.ticket) = (status, ticket);
            assert_eq!(fleet.tickets(false), [expected], "{status:?}");
        }
    }

    #[test]
    fn a_failure_that_stops_nothing_is_not_retried() {
        let mut fleet = Fleet::new("1", 1);
        for (has_failed, ticket, slots) in [(false, 0, 1), (true, 9, 0)] {
            let report = &mut fleet.engines[0].1;
            (report.model_ref, report.wanted) = (None, Some(version("1")));
            (report.has_failed, report.ticket) = (has_failed, Some(ticket));
            assert_eq!(fleet.tickets(false).len(), slots);
            assert_eq!(foreign_slots(&fleet.reloads, &fleet.engines).len(), slots);
        }
    }

    #[test]
    fn a_version_is_rejected_from_a_failure_until_an_engine_has_it() {
        let (mut fleet, current) = (Fleet::new("1", 2), version("2"));
        let verdict = |fleet: &Fleet| is_rejected(&fleet.reloads, &current, &fleet.engines);
        assert!(!verdict(&fleet));
        for status in [EngineStatus::Failed, EngineStatus::NeedsRestart] {
            fleet.engines[0].1.status = status;
            assert!(verdict(&fleet));
        }
        assert!(
            !is_rejected(&Reloads::default(), &current, &fleet.engines),
            "without a limit"
        );

        fleet.reloads.rejected.insert(current.clone());
        assert!(is_rejected(&fleet.reloads, &current, &[]), "after a failover");
        assert!(!is_rejected(&fleet.reloads, &version("3"), &fleet.engines));
        fleet.engines[1].1.model_ref = Some(current.clone());
        assert!(
            !verdict(&fleet),
            "one broken engine says nothing about the version"
        );
    }

    #[test]
    fn a_refusal_does_not_reject_a_version_during_its_first_load_but_a_failure_does() {
        let mut fleet = Fleet::new("2", 3);
        let verdict = |fleet: &Fleet| is_rejected(&fleet.reloads, &fleet.current, &fleet.engines);
        fleet.reloads.rejected.insert(fleet.current.clone());
        fleet.engines[0].1.status = EngineStatus::NeedsRestart;
        fleet.engines[1].1.status = EngineStatus::Loading;
        assert!(!verdict(&fleet));
        fleet.finish(2, true);
        assert!(verdict(&fleet));
        let slot = Slot::new(NodeId("n2".into()), "e".into(), 2);
        fleet.engines[2] = lost("chat", &fleet.current, &slot);
        assert!(verdict(&fleet));
    }

    #[test]
    fn the_engine_with_the_most_failures_goes_last() {
        let mut fleet = Fleet::new("3", 3);
        (fleet.engines[0].1.failed_loads, fleet.engines[1].1.failed_loads) = (2, 1);
        assert_eq!(fleet.tickets(false), [2, 1, 0]);
    }
}
