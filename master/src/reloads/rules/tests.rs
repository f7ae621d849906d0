use super::*;
use EngineStatus::{Failed, Loaded, Loading, NeedsRestart, Unreachable, Waiting};
use mooncake_proto::api::EngineAvailability::{self, Available};
use mooncake_state::SUPPORTED_CLUSTER_VERSION;

const NONE: [u64; 0] = [];

fn version(revision: &str) -> ModelRef {
    ModelRef {
        model_id: "m".into(),
        revision: revision.into(),
        format: "f".into(),
        provider: "p".into(),
    }
}

/// Engine `i` serves the good version, and asks for the current one with ticket `i`.
struct Fleet {
    reloads: Reloads,
    engines: Vec<(NodeId, EngineReport)>,
    current: ModelRef,
    memory: Memory,
    now: Instant,
    /// Of the node of engine 0.
    role: NodeRole,
    /// This many engines, from the first, do not report.
    silent: usize,
    is_complete: bool,
}

impl Fleet {
    fn new(limit: &str, count: u64) -> Self {
        let mut report = EngineReport::new("chat".into(), "e".into());
        let mut reloads = Reloads::default();
        (reloads.limit, reloads.good, report.model_ref) = (
            limit.parse().unwrap(),
            Some(version("good")),
            Some(version("good")),
        );
        let mut fleet = Self {
            reloads,
            engines: (0..count)
                .map(|at| (NodeId(format!("n{at}")), report.clone()))
                .collect(),
            current: version("good"),
            memory: Memory::default(),
            now: Instant::now(),
            role: NodeRole::Target,
            silent: 0,
            is_complete: true,
        };
        fleet.switch("new");
        fleet
    }

    /// Runs a round now and another after this time. Returns the tickets that then have a slot.
    fn after(&mut self, seconds: u64) -> Vec<u64> {
        for seconds in [0, seconds] {
            self.now += Duration::from_secs(seconds);
            let observed = Observed {
                reloads: &self.reloads,
                current: &self.current,
                engines: self.engines[self.silent..]
                    .iter()
                    .map(|(node, report)| ((node.clone(), report.name.clone()), report))
                    .collect(),
                foreign: Engines::new(),
                is_complete: self.is_complete,
                node: &|node| {
                    if node.0 == "n0" {
                        self.role
                    } else {
                        NodeRole::Target
                    }
                },
                now: self.now,
            };
            self.reloads = decide(&observed, &mut self.memory);
        }
        self.reloads.slots.iter().map(|slot| slot.ticket).collect()
    }

    fn switch(&mut self, revision: &str) {
        self.current = version(revision);
        match self.reloads.good.as_ref() == Some(&self.current) {
            true => self.forgive(),
            false => self.reloads.resume(SUPPORTED_CLUSTER_VERSION),
        }
        for (ticket, (_, report)) in (0..)
            .zip(&mut self.engines)
            .filter(|(_, (_, it))| !matches!(it.status, Loading | Unreachable))
        {
            (report.wanted, report.has_failed) = (Some(self.current.clone()), false);
            (report.status, report.ticket) = if report.model_ref == report.wanted {
                (Loaded, None)
            } else {
                (Waiting, Some(ticket))
            };
        }
    }

    /// What the state does on `--resume-reloads`, and on a rollback to the good version.
    fn forgive(&mut self) {
        self.reloads.resume(SUPPORTED_CLUSTER_VERSION);
        self.reloads.slots.clear();
        self.reloads.reloaded.clear();
    }

    /// An engine on a new node reports that it has the current version from its start.
    fn join(&mut self, availability: EngineAvailability) -> Vec<u64> {
        let mut report = EngineReport::new("chat".into(), "e".into());
        (report.status, report.availability) = (Loaded, Some(availability));
        (report.model_ref, report.wanted) = (Some(self.current.clone()), Some(self.current.clone()));
        self.engines
            .push((NodeId(format!("n{}", self.engines.len())), report));
        self.after(0)
    }

    /// The engine reports this status, with what `follow` would send along.
    fn report(&mut self, engine: usize, status: EngineStatus) -> Vec<u64> {
        self.after(0);
        let report = &mut self.engines[engine].1;
        (report.status, report.has_failed) = (status, status == Failed);
        report.ticket.take_if(|_| status != Loading);
        match status {
            Loaded => (report.model_ref, report.failed_loads) = (report.wanted.clone(), 0),
            Failed => {
                (report.ticket, report.failed_loads) = (
                    Some(100 + u64::from(report.failed_loads)),
                    report.failed_loads.saturating_add(1),
                )
            }
            Unreachable => report.model_ref = None,
            _ => {}
        }
        self.after(0)
    }

    fn is_stopped(&self) -> bool {
        self.reloads.failure.is_some()
    }

    fn is_rejected(&self) -> bool {
        self.reloads.rejected.contains(&self.current)
    }

    fn is_good_after(&mut self, seconds: u64) -> bool {
        self.after(seconds);
        self.reloads.good.as_ref() == Some(&self.current)
    }

    /// Switches to a new version, which lasts for at most `loads` loads. Returns the engines that tried it.
    fn switch_and_load(&mut self, loads: usize, fails: impl Fn(usize) -> bool) -> Vec<usize> {
        self.reloads.slots.clear();
        self.switch(&format!("{}+", self.current.revision));
        let mut order = Vec::new();
        while let [ticket] = self.after(0)[..]
            && order.len() < loads
        {
            let engine = ticket as usize;
            order.push(engine);
            if order.len() == loads {
                for (_, report) in &mut self.engines {
                    report.ticket.take_if(|other| *other != ticket);
                }
            }
            self.report(engine, if fails(engine) { Failed } else { Loaded });
        }
        order
    }
}

#[test]
fn a_failed_reload_stops_the_rollout_even_after_its_node_is_removed() {
    let mut fleet = Fleet::new("2", 5);
    assert_eq!((fleet.report(0, Failed), fleet.is_rejected()), (vec![1], true));
    assert_eq!((fleet.report(1, Loaded), fleet.is_rejected()), (vec![], false));
    fleet.engines[0].1.has_stopped = true;
    assert_eq!(fleet.after(3600), NONE);
    fleet.role = NodeRole::Removed;
    assert_eq!(fleet.after(0), NONE);
    fleet.forgive();
    assert_eq!(fleet.after(0), [2, 3]);
}

#[test]
fn a_crash_during_or_after_the_load_stops_the_rollout_across_a_failover_and_a_restart() {
    for (status, restarts) in [(Loaded, false), (Loaded, true), (Loading, false), (Loading, true)] {
        let mut fleet = Fleet::new("2", 5);
        fleet.report(0, status);
        fleet.memory = Memory::default();
        fleet.report(0, Unreachable);
        assert_eq!(fleet.report(1, Loaded), [2]);
        fleet.memory = Memory::default();
        let slots = if restarts {
            fleet.report(0, Loaded)
        } else {
            fleet.after(10)
        };
        assert!(fleet.is_stopped() && !slots.contains(&3));
        fleet.forgive();
        assert_eq!(fleet.after(0), [2, 3]);
    }
}

#[test]
fn a_restart_that_no_follow_saw_stops_the_rollout_across_a_failover() {
    for (status, silence) in [(Loading, 0), (Loaded, 0), (Loaded, 60)] {
        for is_reloaded in [Some(false), Some(true), None] {
            let mut fleet = Fleet::new("1", 3);
            fleet.engines[0].1.is_reloaded = Some(status == Loaded);
            fleet.report(0, status);
            fleet.silent = 1;
            fleet.after(silence);
            fleet.memory = Memory::default();
            fleet.engines[0].1.is_reloaded = is_reloaded;
            fleet.report(0, Loaded);
            fleet.silent = 0;
            fleet.after(0);
            assert_eq!(fleet.is_stopped(), status == Loaded && is_reloaded == Some(false));
            fleet.forgive();
            assert!(fleet.after(60).contains(&1) && !fleet.is_stopped());
        }
    }
}

#[test]
fn an_engine_that_starts_with_the_version_or_after_a_clean_stop_has_not_crashed() {
    let mut fleet = Fleet::new("1", 3);
    for (is_reloaded, has_stopped) in [(false, false), (true, false), (true, true), (false, false)] {
        let report = &mut fleet.engines[0].1;
        (report.is_reloaded, report.has_stopped) = (Some(is_reloaded), has_stopped);
        (report.status, report.model_ref, report.ticket) = (Loaded, Some(version("new")), None);
        assert_eq!((fleet.after(1), fleet.is_stopped()), (vec![1], false));
    }
}

#[test]
fn a_crash_in_an_engines_turn_stops_the_rollout_unless_the_reload_had_not_begun() {
    for (unused_ticket, slots) in [(Some(0), vec![1]), (Some(9), vec![]), (None, vec![])] {
        let mut fleet = Fleet::new("1", 3);
        fleet.engines[0].1.unused_ticket = unused_ticket;
        fleet.report(0, Unreachable);
        assert_eq!(fleet.after(10), slots);
        assert_eq!(fleet.is_stopped(), slots.is_empty());
    }
}

#[test]
fn a_crash_with_the_version_of_a_lagging_node_stops_nothing() {
    let mut fleet = Fleet::new("1", 2);
    let report = &mut fleet.engines[0].1;
    (report.model_ref, report.wanted) = (None, Some(version("good")));
    fleet.engines[1].1.ticket = None;
    assert_eq!(fleet.report(0, Loading), [0]);
    fleet.engines[1].1.ticket = Some(1);
    fleet.report(0, Unreachable);
    assert_eq!((fleet.after(10), fleet.is_stopped()), (vec![], false));
    assert_eq!(fleet.report(0, Loaded), [1]);
}

#[test]
fn a_clean_stop_a_drain_and_a_removal_stop_nothing() {
    for role in [NodeRole::Target, NodeRole::Leaving, NodeRole::Removed] {
        let mut fleet = Fleet::new("1", 3);
        fleet.report(0, Loaded);
        fleet.report(0, Unreachable);
        assert_eq!(fleet.report(1, Loaded), NONE);
        (fleet.role, fleet.engines[0].1.has_stopped) = (role, role == NodeRole::Target);
        let has_left = role != NodeRole::Leaving;
        assert_eq!((fleet.after(60) == [2], fleet.is_stopped()), (has_left, false));
    }
}

#[test]
fn an_engine_that_a_reload_took_uses_the_budget_under_later_versions_and_leaders() {
    for (status, crashes_after_switch) in [(Loading, false), (Loaded, false), (Loaded, true)] {
        let mut fleet = Fleet::new("1", 4);
        fleet.engines[1..]
            .iter_mut()
            .for_each(|(_, report)| report.ticket = None);
        fleet.report(0, status);
        if crashes_after_switch {
            fleet.reloads.resume(SUPPORTED_CLUSTER_VERSION);
            fleet.current = version("between");
        }
        fleet.report(0, Unreachable);
        for revision in ["second", "third"] {
            fleet.switch(revision);
            fleet.memory = Memory::default();
            assert_eq!((fleet.after(3600), fleet.is_stopped()), (vec![], false));
        }
        fleet.report(0, Loaded);
        assert_eq!(fleet.after(0), [1]);
    }
}

#[test]
fn an_engine_that_vanishes_in_its_reload_only_uses_the_budget_until_it_is_replaced_or_removed() {
    for is_removed in [false, true] {
        let mut fleet = Fleet::new("1", 3);
        fleet.report(0, Loading);
        fleet.silent = 1;
        assert_eq!((fleet.after(3600), fleet.is_stopped()), (vec![0], false));
        fleet.switch("next");
        assert_eq!(fleet.join(Starting), NONE);
        fleet.memory = Memory::default();
        match is_removed {
            true => fleet.role = NodeRole::Removed,
            false => fleet.engines[3].1.availability = Some(Available),
        }
        assert_eq!(fleet.after(0), [1]);
    }
}

#[test]
fn an_engine_that_started_before_a_turn_does_not_replace_its_holder_although_reports_were_missing() {
    let mut fleet = Fleet::new("1", 3);
    fleet.report(0, Loading);
    fleet.join(Available);
    fleet.is_complete = false;
    assert_eq!(fleet.report(0, Loaded), [1]);
    fleet.report(1, Loading);
    fleet.engines.remove(1);
    fleet.is_complete = true;
    assert_eq!(fleet.after(60), [1]);
}

#[test]
fn a_replacement_counts_although_a_new_leader_grants_a_slot_before_all_nodes_have_reported() {
    let mut fleet = Fleet::new("2", 4);
    fleet.report(0, Loading);
    (fleet.silent, fleet.is_complete, fleet.memory) = (1, false, Memory::default());
    fleet.join(Available);
    assert_eq!(fleet.report(1, Loaded), [0, 2]);
    fleet.is_complete = true;
    assert_eq!(fleet.after(0), [2, 3]);
}

/// Until a killed `follow` stops showing, its replacement cannot be told from a scale-up. A grant needs a free unit of the
/// budget, so the last unit is never lost that way.
#[test]
fn a_rollout_goes_on_although_each_replacement_starts_while_the_killed_engine_still_shows() {
    let mut fleet = Fleet::new("2", 4);
    fleet.report(0, Loading);
    fleet.join(Available);
    assert_eq!(fleet.report(1, Loaded), [0, 2]);
    fleet.report(2, Loading);
    fleet.join(Available);
    fleet.engines.remove(2);
    fleet.silent = 1;
    assert!(fleet.after(0).contains(&3));
}

#[test]
fn the_only_engine_is_replaced_although_its_grant_recorded_no_members() {
    let mut fleet = Fleet::new("1", 1);
    fleet.report(0, Loading);
    fleet.silent = 1;
    fleet.reloads.members.clear();
    assert_eq!(fleet.join(Starting), [0]);
    fleet.engines[1].1.availability = Some(Available);
    assert_eq!(fleet.after(0), NONE);
}

#[test]
fn a_counted_engine_gets_a_slot_although_the_budget_is_spent() {
    let mut fleet = Fleet::new("1", 3);
    fleet.report(0, Loading);
    fleet.engines[0].1.is_paused = true;
    fleet.report(0, Failed);
    fleet.switch("next");
    fleet.engines[0].1.status = Failed;
    assert_eq!(fleet.after(0), [0]);
}

#[test]
fn an_unhealthy_engine_returns_to_the_good_version_outside_the_budget() {
    for (revision, slots) in [("good", vec![1, 0]), ("next", vec![0])] {
        let mut fleet = Fleet::new("1", 3);
        (0..3).for_each(|engine| drop(fleet.report(engine, Loaded)));
        fleet.switch(revision);
        fleet.engines[0].1.availability = Some(Unavailable);
        assert_eq!(fleet.after(0), slots);
    }
}

#[test]
fn a_frozen_engine_with_an_older_follow_stays_forgiven() {
    let mut fleet = Fleet::new("1", 3);
    fleet.report(0, Loaded);
    let report = &mut fleet.engines[0].1;
    (report.status, report.is_reloaded) = (Unreachable, Some(true));
    assert_eq!(fleet.report(1, Loaded), NONE);
    fleet.forgive();
    assert_eq!(fleet.after(0), [2]);
}

#[test]
fn a_new_engine_replaces_one_that_has_vanished_and_none_that_still_reports() {
    let mut fleet = Fleet::new("2", 6);
    for status in [Loading, Unreachable] {
        fleet.report(0, status);
        fleet.report(1, status);
    }
    fleet.switch("next");
    assert_eq!(fleet.join(Available), NONE);
    fleet.silent = 2;
    assert_eq!(fleet.after(60), [2]);
}

#[test]
fn an_unused_slot_is_given_up_only_if_its_node_says_that_the_engine_is_gone() {
    let mut fleet = Fleet::new("1", 3);
    fleet.after(0);
    (fleet.silent, fleet.role) = (1, NodeRole::Unreported);
    assert_eq!(fleet.after(3600), [0]);
    fleet.role = NodeRole::Target;
    assert_eq!(fleet.after(0), [1]);
}

#[test]
fn an_engine_that_fails_its_health_check_stops_the_rollout_but_a_slow_one_does_not() {
    for (availability, is_stopped) in [(Some(Unavailable), true), (Some(Available), false), (None, false)] {
        let mut fleet = Fleet::new("1", 3);
        fleet.report(0, Loaded);
        let report = &mut fleet.engines[0].1;
        (report.status, report.availability) = (Unreachable, availability);
        fleet.after(10);
        assert_eq!(fleet.is_stopped(), is_stopped);
    }
}

#[test]
fn engines_that_start_sleep_or_go_down_for_other_reasons_neither_use_the_budget_nor_enlarge_it() {
    let mut fleet = Fleet::new("50%", 3);
    assert_eq!(fleet.report(0, Loaded), [1]);
    let report = &mut fleet.engines[0].1;
    (report.status, report.is_paused) = (Waiting, true);
    (0..4).for_each(|_| assert_eq!(fleet.join(Starting), [1]));
    fleet.join(Available);
    fleet.engines[7].1.availability = Some(Unavailable);
    fleet.report(7, Unreachable);
    assert_eq!(
        (fleet.report(1, Loaded), fleet.after(60), fleet.is_stopped()),
        (vec![2], vec![2], false)
    );
}

#[test]
fn a_version_is_not_finished_while_an_engine_keeps_its_turn() {
    let mut fleet = Fleet::new("1", 1);
    let report = &mut fleet.engines[0].1;
    (report.model_ref, report.availability) = (report.wanted.clone(), Some(Available));
    fleet.report(0, Loading);
    assert!(!fleet.is_good_after(3600) && !fleet.reloads.is_finished);
    fleet.report(0, Loaded);
    assert!(fleet.is_good_after(30));
}

#[test]
fn first_loads_and_engines_that_need_a_restart_or_were_down_hold_up_nobody() {
    for status in [Loading, Failed, NeedsRestart, Unreachable] {
        let mut fleet = Fleet::new("1", 2);
        let report = &mut fleet.engines[0].1;
        (report.status, report.has_failed, report.model_ref, report.ticket) =
            (status, status == Failed, None, None);
        assert_eq!((fleet.after(60), fleet.is_stopped()), (vec![1], false));
        fleet.report(1, Loaded);
        assert_eq!(fleet.is_good_after(30), status != NeedsRestart);
    }
}

#[test]
fn a_rollback_forgives_a_hung_engine_and_passes_a_broken_one_within_the_limit() {
    let mut fleet = Fleet::new("1", 4);
    (0..3).for_each(|engine| drop(fleet.report(engine, Loaded)));
    fleet.report(3, Loading);
    fleet.switch("next");
    assert_eq!(fleet.after(9999), [3]);
    fleet.switch("good");
    assert_eq!(fleet.after(0), [0]);
    fleet.engines[0].1.failed_loads = MAX_FAILED_LOADS;
    assert_eq!(fleet.report(0, Failed), [1]);
    fleet.report(1, Loading);
    assert_eq!((fleet.after(9999), fleet.is_stopped()), (vec![1], false));
}

#[test]
fn a_version_is_good_once_all_engines_have_stayed_up_with_it_with_or_without_a_limit() {
    for (limit, crashes) in [("1", false), ("1", true), ("100%", false), ("100%", true)] {
        let mut fleet = Fleet::new(limit, 2);
        fleet.report(0, Loaded);
        assert!(!fleet.is_good_after(3600));
        fleet.report(1, Loaded);
        assert!(!fleet.is_good_after(29) && fleet.reloads.is_finished);
        fleet.report(1, if crashes { Unreachable } else { Loaded });
        assert_eq!(fleet.is_good_after(60), !crashes);
        assert_eq!(fleet.is_stopped(), crashes && limit == "1");
    }
}

#[test]
fn a_version_that_kills_a_reloaded_engine_and_its_follow_stays_stopped_when_both_restart() {
    for seconds in [0, 60] {
        let mut fleet = Fleet::new("1", 3);
        let mut restarted = fleet.engines[0].clone();
        fleet.report(0, Loaded);
        fleet.silent = 1;
        fleet.after(seconds);
        restarted.1.ticket = Some(9);
        (fleet.silent, fleet.engines[0]) = (0, restarted);
        assert!(!fleet.after(60).contains(&9) && fleet.is_stopped() && fleet.is_rejected());
    }
}

#[test]
fn a_load_that_outlives_its_follow_uses_the_budget_until_the_engine_is_available() {
    let mut fleet = Fleet::new("1", 3);
    fleet.report(0, Loading);
    let report = &mut fleet.engines[0].1;
    (report.status, report.ticket, report.availability) = (Unreachable, None, Some(Starting));
    assert_eq!((fleet.after(600), fleet.is_stopped()), (vec![], false));
    fleet.engines[0].1.availability = Some(Available);
    assert_eq!(fleet.report(0, Loaded), [1]);
}

#[test]
fn a_version_does_not_become_good_while_its_engines_go_down_before_their_follow_is_stopped() {
    for count in [1, 4] {
        let mut fleet = Fleet::new("1", count);
        for _ in 0..3 {
            for engine in 0..count as usize {
                fleet.engines[engine].1.has_stopped = false;
                fleet.report(engine, Loaded);
            }
            assert!(!fleet.is_good_after(if fleet.reloads.is_finished { 29 } else { 599 }));
            for (_, report) in &mut fleet.engines {
                (report.status, report.has_stopped) = (Unreachable, true);
            }
            assert!(!fleet.is_good_after(3600) && !fleet.reloads.is_finished && !fleet.is_stopped());
        }
        fleet.engines[0].1.has_stopped = false;
        fleet.report(0, Loaded);
        assert!(fleet.is_good_after(600));
    }
}

#[test]
fn an_engine_that_was_down_when_its_follow_was_stopped_delays_the_good_version() {
    let mut fleet = Fleet::new("100%", 3);
    (0..3).for_each(|engine| drop(fleet.report(engine, Loaded)));
    let report = &mut fleet.engines[0].1;
    (report.status, report.has_stopped) = (Unreachable, true);
    assert!(!fleet.is_good_after(599) && fleet.is_good_after(1));
}

#[test]
fn a_version_that_most_engines_did_not_survive_is_never_good() {
    for (crashes, is_good) in [(1, true), (2, false)] {
        let mut fleet = Fleet::new("100%", 3);
        (0..3).for_each(|engine| drop(fleet.report(engine, Loaded)));
        (0..crashes).for_each(|engine| drop(fleet.report(engine, Unreachable)));
        assert_eq!(fleet.is_good_after(3600), is_good);
    }
}

#[test]
fn an_engine_has_three_attempts_at_the_good_version() {
    let mut fleet = Fleet::new("1", 1);
    fleet.report(0, Loaded);
    fleet.switch("good");
    for retries in [1, 1, 0] {
        assert_eq!(
            (fleet.report(0, Failed).len(), fleet.after(10).len()),
            (0, retries)
        );
    }
}

#[test]
fn a_stop_that_an_earlier_release_recorded_stays() {
    let mut fleet = Fleet::new("1", 2);
    (fleet.reloads.failure, fleet.reloads.good) = (Some("why".into()), None);
    fleet.report(0, Loaded);
    assert_eq!(fleet.after(3600), NONE);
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
            Fleet::new(limit, engines).after(0).len(),
            slots,
            "{limit} of {engines}"
        );
    }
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
