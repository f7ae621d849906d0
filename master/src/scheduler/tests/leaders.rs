//! What a new leader takes over, and which reports it waits for.

use super::*;

#[test]
fn new_leader_keeps_the_running_attempts() {
    let mut sim = Sim::new(3);
    sim.fake(0).paused = true;
    sim.create(0, 0, 0, &[0, 1, 2]);
    sim.settle();
    sim.new_leader();
    for i in [2, 0, 1] {
        sim.settle();
        sim.connect(i);
    }
    sim.settle();
    assert_eq!(sim.state.model_version(&model(0)).unwrap().attempts, 3);
    assert_eq!(sim.downloads(), 1, "the same fence is the same task");
    sim.fake(0).paused = false;
    sim.settle();
    assert_eq!((sim.status(0), sim.downloads()), (JobStatus::Completed, 1));
}

#[test]
fn transfer_that_finished_without_a_leader_completes() {
    let mut sim = Sim::new(2);
    sim.fake(0).paused = true;
    sim.create(0, 0, 0, &[0, 1]);
    sim.settle();
    sim.new_leader();
    // Both nodes have fetched every byte, but there is no seal.
    for i in 0..2 {
        let held = sim.fake(i).disk.get_mut(&model(0)).unwrap();
        (held.state, held.verified_bytes, held.seal) = (HeldState::Whole, MIB, Some(seal()));
        sim.fake(i).paused = false;
    }
    sim.now += 60_000;
    sim.observed.leader_since_ms = sim.now;
    sim.connect(0);
    sim.connect(1);
    sim.settle();
    assert_eq!((sim.status(0), sim.downloads()), (JobStatus::Completed, 1));
}

#[test]
fn new_leader_waits_for_inventories_before_it_downloads_again() {
    let mut sim = Sim::new(3);
    sim.create(0, 0, 2, &[2]);
    sim.settle();
    assert_eq!(sim.status(0), JobStatus::Completed);
    // The only recorded copy is lost. Node 1 has another, but has not reported it.
    let held = sim.fake(2).disk.remove(&model(0)).unwrap();
    sim.fake(1).disk.insert(model(0), held);
    sim.observed
        .sessions
        .get_mut(&node(2))
        .unwrap()
        .hold(model(0), None);
    sim.settle();
    sim.new_leader();
    sim.connect(0);
    sim.connect(2);
    sim.create(1, 0, 0, &[0]);
    sim.settle();
    assert_eq!(
        (sim.status(1), sim.downloads()),
        (JobStatus::Planned, 1),
        "no download within the window"
    );
    sim.now += 3_000;
    sim.connect(1);
    sim.settle();
    assert_eq!(
        (sim.status(1), sim.downloads()),
        (JobStatus::Completed, 1),
        "copied"
    );
    // No node has it, and one does not reconnect, so the download starts after the reconnect window.
    for i in 0..3 {
        sim.fake(i).disk.clear();
    }
    sim.new_leader();
    sim.connect(0);
    sim.connect(1);
    sim.settle();
    sim.create(2, 0, 0, &[0, 1]);
    sim.pass(4_000);
    assert_eq!(sim.downloads(), 1);
    sim.pass(1_000);
    assert_eq!((sim.status(2), sim.downloads()), (JobStatus::Completed, 2));
}

#[test]
fn node_lost_after_connecting_to_a_new_leader_is_down_after_only_the_grace_period() {
    let mut sim = Sim::new(2);
    sim.new_leader();
    sim.connect(0);
    sim.connect(1);
    sim.settle();
    sim.pass(1_000);
    sim.kill(1);
    sim.settle();
    let status = |sim: &Sim| sim.state.node(&node(1)).unwrap().status;
    assert_eq!(status(&sim), NodeStatus::Suspected, "in the middle of the window");
    sim.pass(29_000);
    assert_eq!(status(&sim), NodeStatus::Suspected);
    sim.pass(1_000);
    assert_eq!(
        status(&sim),
        NodeStatus::Down,
        "the grace alone, no window before it"
    );
    // A frozen leader may itself have caused the end of the session.
    let mut sim = Sim::new(2);
    sim.kill(1);
    sim.now += 40_000;
    sim.observed.begin_again(sim.now);
    sim.settle();
    assert_eq!(status(&sim), NodeStatus::Up);
    sim.restart(1);
    sim.pass(60_000);
    assert_eq!(status(&sim), NodeStatus::Up);
}

#[test]
fn grace_period_continues_under_a_new_leader() {
    let mut sim = Sim::new(2);
    sim.kill(1);
    sim.pass(20_000);
    assert_eq!(sim.state.node(&node(1)).unwrap().status, NodeStatus::Suspected);
    sim.new_leader();
    sim.connect(0);
    sim.pass(9_000);
    assert_eq!(sim.state.node(&node(1)).unwrap().status, NodeStatus::Suspected);
    sim.pass(2_000);
    assert_eq!(
        sim.state.node(&node(1)).unwrap().status,
        NodeStatus::Down,
        "30 s in all, not 30 s more"
    );
    // Even if the grace period has ended, a new leader still allows one reconnect window.
    let mut sim = Sim::new(2);
    sim.kill(1);
    sim.settle();
    sim.now += 60_000;
    sim.new_leader();
    sim.settle();
    sim.now += 4_000;
    sim.connect(0);
    sim.settle();
    assert_eq!(sim.state.node(&node(1)).unwrap().status, NodeStatus::Suspected);
    sim.restart(1);
    sim.pass(10_000);
    assert!(
        sim.state.nodes().all(|(_, n)| n.status == NodeStatus::Up),
        "nobody was judged by the old silence"
    );
}
