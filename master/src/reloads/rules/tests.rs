use super::*;
use EngineStatus::{Failed, Loaded, Loading, NeedsRestart, Unreachable, Waiting};
use mooncake_proto::api::EngineAvailability::{self, Available, Starting};
use mooncake_state::{SUPPORTED_CLUSTER_VERSION, log::EngineOutcome};
use std::time::Duration;

const NONE: [u64; 0] = [];

fn version(revision: &str) -> ModelRef {
    ModelRef {
        model_id: "m".into(),
        revision: revision.into(),
        format: "f".into(),
        provider: "p".into(),
    }
}

/// Simulated engines, one per node. Engine `i` initially serves the good version, and asks for the current one with a
/// ticket that ends in the digits of `i`.
struct Fleet {
    reloads: Reloads,
    engines: Vec<(NodeId, EngineReport)>,
    current: ModelRef,
    memory: Memory,
    now: Instant,
    /// The state of engine 0's node.
    node: NodeState,
    /// The number of engines, counted from engine 0, that do not report.
    silent: usize,
    tickets: u64,
}

impl Fleet {
    fn new(limit: &str, count: u64) -> Self {
        let (mut report, mut reloads) = (EngineReport::new("chat".into(), "e".into()), Reloads::default());
        (reloads.limit, reloads.good) = (limit.parse().unwrap(), Some(version("good")));
        (report.model_ref, report.availability) = (Some(version("good")), Some(Available));
        let mut fleet = Self {
            reloads,
            engines: Vec::from_iter((0..count).map(|at| (NodeId(format!("n{at:03}")), report.clone()))),
            current: version("good"),
            memory: Memory::default(),
            now: Instant::now(),
            node: NodeState::Reported,
            silent: 0,
            tickets: 0,
        };
        fleet.switch("new");
        fleet
    }

    /// Runs a round now and another after this time. Returns the engines that then have a slot.
    fn after(&mut self, seconds: u64) -> Vec<u64> {
        for seconds in [0, seconds] {
            self.now += Duration::from_secs(seconds);
            let reports = self.engines[self.silent..].iter();
            let observed = Observed {
                reloads: &self.reloads,
                current: &self.current,
                engines: reports
                    .map(|(node, it)| ((node.clone(), it.name.clone()), it))
                    .collect(),
                foreign: Engines::new(),
                is_complete: self.node != NodeState::Awaited,
                node: &|node| {
                    if node.0 == "n000" {
                        self.node
                    } else {
                        NodeState::Reported
                    }
                },
                now: self.now,
            };
            self.reloads = decide(&observed, &mut self.memory);
        }
        self.reloads.slots.iter().map(|slot| slot.ticket % 1000).collect()
    }

    fn ask(&mut self, engine: usize) {
        self.tickets += 1000;
        let (report, ticket) = (&mut self.engines[engine].1, Some(self.tickets + engine as u64));
        (report.ticket, report.unused_ticket) = (ticket, ticket);
    }

    fn switch(&mut self, revision: &str) {
        self.current = version(revision);
        self.reloads.is_finished = false;
        match self.reloads.good.as_ref() == Some(&self.current) {
            true => {
                self.reloads.candidate = None;
                self.resume();
            }
            false => self.reloads.resume(SUPPORTED_CLUSTER_VERSION),
        }
        for engine in 0..self.engines.len() {
            let report = &mut self.engines[engine].1;
            if report.status != Loading {
                (report.wanted, report.has_failed, report.ticket) = (Some(self.current.clone()), false, None);
            }
            if !matches!(report.status, Loading | Unreachable) && report.model_ref != report.wanted {
                report.status = Waiting;
                self.ask(engine);
            }
        }
    }

    /// Does what the state machine does on `--resume-reloads`, and on a return to the good version.
    fn resume(&mut self) {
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
            .push((NodeId(format!("n{:03}", self.engines.len())), report));
        self.after(0)
    }

    /// Makes the engine use its ticket and report this status. `Unreachable` means a closed port, without a verdict
    /// from `follow`.
    fn report(&mut self, engine: usize, status: EngineStatus) -> Vec<u64> {
        self.after(0);
        let report = &mut self.engines[engine].1;
        (report.status, report.has_failed, report.unused_ticket) = (status, status == Failed, None);
        report.ticket.take_if(|_| status != Loading);
        report.availability = Some(match status {
            Loading => Reloading,
            Unreachable => Unavailable,
            _ => Available,
        });
        match status {
            Loaded => (report.model_ref, report.failed_loads) = (report.wanted.clone(), 0),
            Failed => {
                report.failed_loads = report.failed_loads.saturating_add(1);
                self.ask(engine);
            }
            _ => {}
        }
        self.after(0)
    }

    /// Changes the engine's report.
    fn edit(&mut self, engine: usize, change: impl FnOnce(&mut EngineReport)) -> Vec<u64> {
        change(&mut self.engines[engine].1);
        self.after(0)
    }

    fn is_stopped(&self) -> bool {
        self.reloads.failure.is_some()
    }

    fn is_rejected(&self) -> bool {
        self.reloads.rejected.contains(&self.current)
    }

    fn good_after(&mut self, seconds: u64) -> String {
        self.after(seconds);
        self.reloads.good.clone().unwrap().revision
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
fn failed_reload_keeps_the_rollout_stopped_after_its_node_or_the_limit_is_removed() {
    let mut fleet = Fleet::new("2", 5);
    assert_eq!((fleet.report(0, Failed), fleet.is_rejected()), (vec![1], true));
    assert_eq!((fleet.report(1, Loaded), fleet.is_rejected()), (vec![], false));
    fleet.node = NodeState::Removed;
    (fleet.silent, fleet.reloads.limit) = (1, "100%".parse().unwrap());
    assert_eq!((fleet.after(3600), fleet.reloads.has_turns()), (vec![], true));
    fleet.reloads.limit = "2".parse().unwrap();
    fleet.resume();
    assert_eq!(fleet.after(0), [2, 3]);
}

#[test]
fn dead_engine_keeps_its_reload_slot_across_version_and_leader_changes() {
    for has_stopped in [false, true] {
        let mut fleet = Fleet::new("1", 3);
        fleet.report(0, Unreachable);
        fleet.edit(0, |it| (it.has_failed, it.has_stopped) = (true, has_stopped));
        assert!(fleet.is_stopped());
        for revision in ["second", "third"] {
            fleet.switch(revision);
            fleet.memory = Memory::default();
            assert_eq!((fleet.after(3600), fleet.is_stopped()), (vec![0], false));
        }
        fleet.engines[0].1.has_stopped = false;
        assert_eq!(fleet.report(0, Loaded), [1]);
    }
}

#[test]
fn vanished_engine_keeps_its_reload_slot_until_the_rollout_resumes_or_its_node_is_removed() {
    for is_removed in [false, true] {
        let mut fleet = Fleet::new("1", 3);
        fleet.report(0, Loading);
        fleet.silent = 1;
        fleet.switch("next");
        assert_eq!((fleet.join(Available), fleet.is_stopped()), (vec![0], false));
        match is_removed {
            true => fleet.node = NodeState::Removed,
            false => fleet.resume(),
        }
        assert_eq!(fleet.after(0), [1]);
    }
}

#[test]
fn unused_reload_slot_is_freed_only_when_the_engine_is_reported_gone() {
    let mut fleet = Fleet::new("1", 3);
    fleet.after(0);
    fleet.silent = 1;
    for (node, slots) in [
        (NodeState::Awaited, [0]),
        (NodeState::Down, [0]),
        (NodeState::Reported, [1]),
    ] {
        fleet.node = node;
        fleet.reloads.resume(SUPPORTED_CLUSTER_VERSION);
        assert_eq!(fleet.after(3600), slots);
    }
    let slots = fleet.edit(1, |it| (it.status, it.ticket) = (Unreachable, None));
    assert_eq!((slots, fleet.is_stopped()), (vec![2], false));
}

#[test]
fn reload_slot_that_an_engine_gives_back_is_freed_even_if_the_engine_is_unreachable() {
    let mut fleet = Fleet::new("1", 2);
    fleet.report(0, Loading);
    let slots = fleet.edit(0, |it| {
        (it.unused_ticket, it.has_stopped, it.status) = (it.ticket.take(), true, Unreachable)
    });
    assert_eq!((slots, fleet.is_stopped()), (vec![1], false));
}

#[test]
fn engine_down_after_reload_counts_against_the_limit_but_stops_rollout_only_if_failed() {
    let mut fleet = Fleet::new("1", 5);
    fleet.report(0, Loaded);
    fleet.edit(0, |it| it.status = Unreachable);
    assert_eq!((fleet.report(1, Loaded), fleet.after(3600)), (vec![], vec![]));
    (fleet.silent, fleet.node, fleet.memory) = (1, NodeState::Awaited, Memory::default());
    assert_eq!((fleet.after(0), fleet.is_stopped()), (vec![], false));
    fleet.node = NodeState::Down;
    assert_eq!(fleet.after(0), [2]);
    fleet.edit(1, |it| it.has_failed = true);
    assert_eq!((fleet.report(2, Loaded), fleet.is_stopped()), (vec![], true));
}

#[test]
fn engine_death_after_the_last_reload_stops_the_rollout_once_it_is_reported_as_failed() {
    let mut fleet = Fleet::new("1", 3);
    (0..3).for_each(|engine| drop(fleet.report(engine, Loaded)));
    fleet.after(29);
    fleet.report(0, Unreachable);
    assert_eq!(fleet.good_after(60), "good");
    fleet.edit(0, |it| it.has_failed = true);
    fleet.after(0);
    assert!(fleet.is_stopped());
}

#[test]
fn engine_death_after_its_version_became_good_does_not_block_the_next_rollout() {
    let mut fleet = Fleet::new("1", 3);
    (0..3).for_each(|engine| drop(fleet.report(engine, Loaded)));
    assert_ne!(fleet.good_after(30), "good");
    fleet.after(1);
    fleet.report(0, Unreachable);
    fleet.edit(0, |it| it.has_failed = true);
    assert!(!fleet.is_stopped());
    fleet.switch("next");
    assert_eq!(fleet.after(0), [1]);
}

#[test]
fn unavailable_engines_reload_outside_the_limit_and_their_failures_do_not_stop_rollout() {
    let mut fleet = Fleet::new("1", 4);
    for (_, report) in &mut fleet.engines[..2] {
        report.availability = Some(Unavailable);
    }
    assert_eq!(fleet.after(0), [0, 2]);
    fleet.ask(0);
    let slots = fleet.edit(0, |it| {
        (it.status, it.has_failed, it.failed_loads) = (Failed, true, 1)
    });
    assert_eq!((slots, fleet.is_stopped()), (vec![1, 2], false));
}

#[test]
fn starting_paused_or_restart_needing_engines_neither_use_nor_raise_the_reload_limit() {
    let mut fleet = Fleet::new("50%", 3);
    assert_eq!(fleet.report(0, Loaded), [1]);
    fleet.edit(0, |it| {
        (it.status, it.is_paused, it.availability) = (Waiting, true, Some(Unavailable))
    });
    (0..4).for_each(|_| assert_eq!(fleet.join(Starting), [1]));
    assert_eq!(fleet.report(1, NeedsRestart), [2]);
}

#[test]
fn load_running_during_a_rollback_counts_against_the_limit_until_it_is_overdue() {
    let mut fleet = Fleet::new("1", 3);
    fleet.report(0, Loaded);
    fleet.report(1, Loading);
    fleet.switch("good");
    assert_eq!(fleet.after(0), NONE);
    assert_eq!(fleet.edit(1, |it| it.availability = Some(Unavailable)), [0]);
}

#[test]
fn engine_gets_three_tries_to_load_the_known_good_version_and_one_more_per_resume() {
    let mut fleet = Fleet::new("1", 1);
    fleet.report(0, Loaded);
    fleet.switch("good");
    for retries in [1, 1, 0] {
        assert_eq!(
            (fleet.report(0, Failed).len(), fleet.is_stopped()),
            (retries, false)
        );
    }
    fleet.resume();
    assert_eq!((fleet.after(0), fleet.report(0, Failed)), (vec![0], vec![]));
}

#[test]
fn version_becomes_known_good_30_s_after_the_last_reload_if_most_engines_are_healthy() {
    for (limit, crashes, good) in [
        ("1", 0, "new"),
        ("1", 2, "good"),
        ("100%", 1, "new"),
        ("100%", 2, "good"),
    ] {
        let mut fleet = Fleet::new(limit, 3);
        (0..2).for_each(|engine| drop(fleet.report(engine, Loaded)));
        assert_eq!(fleet.good_after(3600), "good");
        fleet.report(2, Loaded);
        assert!(fleet.good_after(29) == "good" && fleet.reloads.is_finished);
        (0..crashes).for_each(|engine| drop(fleet.edit(engine, |it| it.status = Unreachable)));
        assert_eq!(fleet.good_after(1), good, "{limit} {crashes}");
    }
}

#[test]
fn known_good_version_advances_even_if_every_rollout_is_superseded_before_it_finishes() {
    let mut fleet = Fleet::new("1", 5);
    for step in 0..30 {
        fleet.switch_and_load(1, |_| false);
        let behind = fleet.current.revision.len() - fleet.good_after(0).len();
        assert!(step < 3 || behind <= 5, "{step}: {:?}", fleet.reloads);
    }
}

#[test]
fn version_with_a_stopped_rollout_never_becomes_the_good_version() {
    let mut fleet = Fleet::new("1", 5);
    (0..4).for_each(|engine| drop(fleet.report(engine, Loaded)));
    fleet.node = NodeState::Awaited;
    fleet.report(4, Failed);
    fleet.switch("next");
    fleet.node = NodeState::Reported;
    assert_eq!(fleet.good_after(3600), "good");
}

#[test]
fn newer_version_becomes_known_good_if_only_a_dead_engine_loaded_the_previous_one() {
    let mut fleet = Fleet::new("2", 3);
    fleet.report(0, Loaded);
    fleet.report(0, Unreachable);
    fleet.switch("next");
    for engine in [1, 2] {
        fleet.report(engine, Loaded);
    }
    assert_eq!(fleet.good_after(120), "next");
}

#[test]
fn stopped_rollout_and_down_engines_recorded_by_release_0_6_0_still_block_reloads() {
    let mut fleet = Fleet::new("1", 3);
    let casualty = (fleet.engines[0].0.clone(), "e".to_owned());
    (fleet.reloads.failure, fleet.reloads.members) = (Some("why".into()), [7].into());
    fleet
        .reloads
        .engines
        .insert(casualty.clone(), EngineOutcome::Down);
    fleet.reloads.reloaded.insert(casualty);
    fleet.engines[0].1.status = Unreachable;
    fleet.edit(0, |it| it.ticket = None);
    assert!(fleet.is_stopped() && fleet.reloads.engines.is_empty() && fleet.reloads.members.is_empty());
    fleet.switch("next");
    assert_eq!(fleet.after(3600), NONE);
}

#[test]
fn percentage_limit_is_rounded_down_but_is_at_least_one() {
    for (limit, engines, slots) in [
        ("10%", 29, 2),
        ("10%", 3, 1),
        ("3", 2, 2),
        ("100%", 5, 0),
        ("9999", 600, MAX_TURNS),
    ] {
        assert_eq!(
            Fleet::new(limit, engines).after(0).len(),
            slots,
            "{limit} of {engines}"
        );
    }
}

#[test]
fn engines_reload_round_robin_when_switches_are_faster_than_reloads() {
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
fn broken_engine_whose_failure_count_resets_does_not_starve_others_of_reload_slots() {
    let mut fleet = Fleet::new("1", 4);
    for expected in [&[0, 1][..], &[1], &[2, 3, 0, 1]] {
        assert_eq!(fleet.switch_and_load(4, |engine| engine == 1), expected);
        fleet.engines[1].1.failed_loads = 0;
    }
}

#[test]
fn repaired_engine_eventually_gets_a_reload_slot_however_often_it_has_failed() {
    let mut fleet = Fleet::new("1", 4);
    fleet.engines[0].1.failed_loads = u32::MAX;
    let turn = (0..110).find(|_| fleet.switch_and_load(1, |_| false) == [0]);
    std::assert_matches!(turn, Some(100..));
}

#[test]
fn broken_engines_reload_after_the_healthy_ones() {
    let mut fleet = Fleet::new("1", 8);
    for step in 0..30 {
        let order = fleet.switch_and_load(8, |engine| engine < 6);
        assert!(step < 6 || order.starts_with(&[6, 7]), "{step}: {order:?}");
    }
}
