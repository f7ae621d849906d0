//! Which transfer gets a node's link, slots and space.

use super::*;
use mooncake_files::awaited::{Key, Waiter};
use mooncake_proto::api::WaitReason;
use mooncake_state::{Operation, SUPPORTED_CLUSTER_VERSION};

/// Node 0 has models 0 and 1, and the other nodes make no progress.
fn with_holder(nodes: usize, version: u32) -> Sim {
    let mut sim = Sim::new(nodes);
    sim.apply(Command::SetClusterVersion {
        version,
        now_ms: sim.now,
    });
    (0..2).for_each(|m| sim.create(100 + m, m, 0, &[0]));
    sim.settle();
    (1..nodes).for_each(|i| sim.fake(i).paused = true);
    sim
}

fn session(sim: &mut Sim, i: usize) -> &mut Session {
    sim.observed.sessions.get_mut(&node(i)).unwrap()
}

fn wait_for(sim: &mut Sim, i: usize, m: usize, is_scoped: bool) {
    session(sim, i).waiters = vec![Waiter::new(Key::of_revision(&model(m).model_id, "r1"), is_scoped)];
    sim.settle();
}

fn report(sim: &mut Sim, i: usize, reason: WaitReason) {
    let (now, session) = (sim.now, session(sim, i));
    let wait = ReportedWait {
        reason,
        detail: String::new(),
        peer: None,
    };
    for (model, sent) in session.sent.clone() {
        session.set_wait(&model, sent.fence, Some(wait.clone()), now);
    }
}

#[test]
fn slot_goes_to_a_drain_then_a_waiter_then_priority_and_costs_no_attempt() {
    let mut sim = with_holder(3, SUPPORTED_CLUSTER_VERSION);
    sim.fake(2).paused = false;
    sim.create(102, 2, 2, &[2]);
    sim.limit(1, 1);
    for (m, priority, running) in [(0, 0, 0), (1, 10, 1), (2, -10, 1)] {
        sim.create_with(m, m, 0, &[1], priority);
        sim.settle();
        assert_eq!(sim.running(1), [model(running)]);
    }
    for (is_scoped, running) in [(true, 1), (false, 0)] {
        wait_for(&mut sim, 1, 0, is_scoped);
        assert_eq!(sim.running(1), [model(running)]);
    }
    sim.apply(
        Operation::SetDraining {
            node: node(2),
            draining: true,
        }
        .at(sim.now),
    );
    sim.settle();
    assert_eq!(sim.running(1), [model(2)]);
    sim.fake(1).paused = false;
    sim.settle();
    for job in 0..3 {
        assert_eq!(
            (sim.views(job)[0], sim.job(job).views[0].failures),
            (PlacementState::Staged, 0)
        );
    }
}

#[test]
fn slot_is_kept_under_older_masters_and_against_a_model_that_is_still_downloading() {
    for (version, urgent) in [(16, 1), (SUPPORTED_CLUSTER_VERSION, 2)] {
        let mut sim = with_holder(3, version);
        sim.limit(1, 1);
        sim.create(0, 0, 0, &[1]);
        sim.settle();
        sim.create_with(1, urgent, 2, &[1], 10);
        sim.settle();
        assert_eq!(sim.running(1), [model(0)]);
    }
}

#[test]
fn download_inherits_the_rank_of_a_waiting_target() {
    let mut sim = with_holder(3, SUPPORTED_CLUSTER_VERSION);
    sim.create_with(0, 0, 0, &[1], 10);
    sim.create(1, 2, 1, &[2]);
    wait_for(&mut sim, 2, 2, false);
    let first = sim.planner.levels[&node(1)]
        .iter()
        .max_by_key(|(_, level)| *level);
    assert_eq!(first.unwrap().0, Key::of_version(&model(2)));
}

#[test]
fn yielding_stops_the_stall_timers_of_a_relay_and_of_the_nodes_behind_it() {
    let mut sim = with_holder(3, SUPPORTED_CLUSTER_VERSION);
    sim.create(0, 0, 0, &[1, 2]);
    sim.settle();
    let limit_ms = sim.observed.config.no_progress_ms;
    for (reason, elapsed_ms, failures) in [
        (WaitReason::Queued, 3 * limit_ms, 0),
        (WaitReason::Peers, limit_ms - 1, 0),
        (WaitReason::Peers, 1, 1),
    ] {
        report(&mut sim, 1, reason);
        sim.now += elapsed_ms;
        sim.settle();
        assert_eq!([0, 1].map(|at| sim.job(0).views[at].failures), [failures; 2]);
    }
}

#[test]
fn waiter_among_yielding_neighbors_gets_a_holder() {
    let mut sim = with_holder(70, SUPPORTED_CLUSTER_VERSION);
    sim.create(0, 0, 0, &Vec::from_iter(1..70));
    sim.settle();
    let knows_holder = |sim: &Sim, i| sim.fakes[&node(i)].peers[&model(0)].contains(&node(0));
    let waiter = (1..70).find(|i| !knows_holder(&sim, *i)).unwrap();
    (1..70)
        .filter(|i| *i != waiter)
        .for_each(|i| report(&mut sim, i, WaitReason::Queued));
    wait_for(&mut sim, waiter, 0, false);
    assert!(knows_holder(&sim, waiter));
}

#[test]
fn blocked_higher_rank_leaves_its_slot_and_returns() {
    let mut sim = with_holder(2, SUPPORTED_CLUSTER_VERSION);
    sim.limit(1, 1);
    (0..2).for_each(|m| sim.create(m, m, 0, &[1]));
    wait_for(&mut sim, 1, 0, false);
    report(&mut sim, 1, WaitReason::PeerConnection);
    for (elapsed_ms, running) in [(4_000, 0), (1_000, 1), (14_000, 1), (1_000, 0)] {
        sim.now += elapsed_ms;
        sim.settle();
        assert_eq!(
            (sim.running(1), sim.job(0).views[0].failures),
            (vec![model(running)], 0)
        );
    }
}

#[test]
fn awaited_download_takes_the_slot_of_one_other() {
    let (mut sim, most) = (
        with_holder(2, SUPPORTED_CLUSTER_VERSION),
        mooncake_proto::MAX_ACQUISITIONS,
    );
    (0..=most).for_each(|job| sim.create_with(job, 10 + job, 1, &[1], 0));
    sim.settle();
    wait_for(&mut sim, 1, 10 + most, false);
    assert_eq!(
        sim.running(1),
        Vec::from_iter((0..most - 1).chain([most]).map(|job| model(10 + job)))
    );
    sim.fake(1).paused = false;
    sim.settle();
    assert!(
        (0..=most).all(|job| sim.status(job) == JobStatus::Completed && sim.job(job).views[0].failures == 0)
    );
}

#[test]
fn slot_is_kept_against_a_model_that_does_not_fit_beside_it() {
    let mut sim = with_holder(2, SUPPORTED_CLUSTER_VERSION);
    sim.limit(1, 1);
    session(&mut sim, 1).space = Some(Space {
        capacity_bytes: MIB,
        free_bytes: MIB,
        measured_ms: sim.now,
    });
    for m in 0..2 {
        sim.create_with(m, m, 0, &[1], m as i8);
        sim.settle();
        assert_eq!(sim.running(1), [model(0)]);
    }
}

#[test]
fn two_blocked_transfers_both_end() {
    let mut sim = with_holder(2, SUPPORTED_CLUSTER_VERSION);
    sim.observed.config.no_progress_ms = 60_000;
    sim.limit(1, 1);
    (0..2).for_each(|m| sim.create(m, m, 0, &[1]));
    wait_for(&mut sim, 1, 0, false);
    for _ in 0..100 {
        report(&mut sim, 1, WaitReason::PeerConnection);
        sim.now += 5_000;
        sim.settle();
    }
    assert_eq!([0, 1].map(|job| sim.status(job)), [JobStatus::Failed; 2]);
}
