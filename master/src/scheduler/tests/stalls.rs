//! Attempts that stall.

use super::*;

/// A job for two nodes, whose seed has begun its download and receives nothing.
fn with_paused_seed() -> Sim {
    let mut sim = Sim::new(2);
    sim.create(0, 0, 0, &[0, 1]);
    sim.fake(0).paused = true;
    sim.settle();
    sim
}

/// Whether this attempt is still running. An attempt that made progress does not count as a failure, so only the
/// placement shows its end.
fn is_running(sim: &Sim, on: usize, fence: Fence) -> bool {
    let placement = &sim.state.model_version(&model(0)).unwrap().placements[&node(on)];
    placement.fence == fence && placement.state == PlacementState::Acquiring
}

/// The node has every byte, on a disk so slow that the checksums take longer than the stall timeout.
#[test]
fn checksumming_bytes_already_on_disk_restarts_the_stall_timer() {
    let mut sim = with_paused_seed();
    let fence = sim.observed.sessions[&node(0)].sent[&model(0)].fence;
    for checked_bytes in 1..=5 {
        sim.now += 599_999;
        let reported = Reported {
            verified_bytes: MIB,
            checked_bytes,
        };
        let session = sim.observed.sessions.get_mut(&node(0)).unwrap();
        session.moved(&model(0), fence, reported, sim.now);
        sim.settle();
        assert!(is_running(&sim, 0, fence), "{checked_bytes}");
    }
    sim.now += 600_000;
    sim.settle();
    assert!(!is_running(&sim, 0, fence), "now the hasher hangs");
}

#[test]
fn stall_timer_ignores_time_while_the_leader_was_frozen() {
    let mut sim = with_paused_seed();
    sim.now += 700_000;
    sim.observed.begin_again(sim.now);
    sim.settle();
    assert_eq!(sim.job(0).views[0].failures, 0);
    sim.now += 599_999;
    sim.settle();
    assert_eq!(sim.job(0).views[0].failures, 0);
    sim.now += 1;
    sim.settle();
    assert_eq!(sim.job(0).views[0].failures, 1);
}

#[test]
fn stalled_replication_fails_and_names_its_peers() {
    let mut sim = Sim::new(3);
    sim.observed.config.no_progress_ms = 600_000;
    sim.create(0, 0, 0, &[0, 1]);
    sim.fake(0).paused = true;
    sim.fake(1).paused = true;
    sim.settle();
    let download = sim.job(0).views[0].attempt;
    // A replication is not to blame while the download stalls.
    sim.now += 599_999;
    sim.settle();
    assert_eq!(sim.job(0).views[0].attempt, download);
    let fence = sim.observed.sessions[&node(0)].sent[&model(0)].fence;
    let now = sim.now;
    let session = sim.observed.sessions.get_mut(&node(0)).unwrap();
    session.moved(&model(0), fence, verified(4096), now);
    sim.now += 599_999;
    sim.settle();
    assert_eq!(sim.job(0).views[0].attempt, download, "it moved");
    assert_eq!(sim.job(0).views[1].failures, 0);
    sim.fake(0).paused = false;
    sim.settle();
    assert_eq!(sim.status(0), JobStatus::Replicating);
    for failures in 1..=2 {
        sim.now += 599_999;
        sim.settle();
        assert_eq!(sim.job(0).views[1].failures, failures - 1);
        sim.now += 1;
        sim.settle();
        assert_eq!(sim.job(0).views[1].failures, failures);
        sim.pass(1_000); // the pause before another attempt
    }
    assert_eq!(sim.views(0), [PlacementState::Staged, PlacementState::Failed]);
    let error = sim.job(0).last_error.clone().unwrap();
    assert!(
        error.contains(node(0).as_str()) && error.contains("stood still"),
        "{error}"
    );
    assert_eq!(*sim.fake(1).orders.last().unwrap(), "revoke");
}

#[test]
fn attempt_fails_if_the_node_has_every_byte_but_never_publishes() {
    let mut sim = Sim::new(3);
    sim.observed.config.no_progress_ms = 600_000;
    sim.create(0, 0, 0, &[0, 1]);
    sim.fake(1).paused = true;
    sim.settle();
    let total = sim.state.model_version(&model(0)).unwrap().total_size_bytes;
    // The first attempt has made progress, so two more must fail.
    for _ in 0..3 {
        let fence = sim.observed.sessions[&node(1)].sent[&model(0)].fence;
        let now = sim.now;
        let session = sim.observed.sessions.get_mut(&node(1)).unwrap();
        session.moved(&model(0), fence, verified(total), now);
        sim.now += 599_999;
        sim.settle();
        assert!(is_running(&sim, 1, fence));
        sim.now += 1;
        sim.settle();
        assert!(!is_running(&sim, 1, fence));
        sim.pass(10_000); // longer than the pause before another attempt
    }
    let error = sim.job(0).last_error.clone().unwrap();
    assert!(error.contains("has not published"), "{error}");
}

#[test]
fn seal_and_peer_updates_do_not_mark_a_task_as_assigned() {
    let mut sim = Sim::new(1);
    let fence = Fence {
        recovery_epoch: 0,
        attempt: 7,
    };
    let order = |body| Order {
        model: model(0),
        generation: 1,
        fence,
        body,
    };
    let session = sim.observed.sessions.get_mut(&node(0)).unwrap();
    session.sent(&order(OrderBody::Sealed { seal: seal() }), 1);
    session.sent(&order(OrderBody::PeersChanged { peers: vec![] }), 1);
    assert!(session.sent.is_empty(), "the assignment itself was never sent");
}
