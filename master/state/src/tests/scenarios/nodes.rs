//! Tests of nodes that go down, return or register with a new disk, and of their copies.

use super::*;

#[test]
fn failed_target_does_not_stop_the_other_targets() {
    let mut w = World::new(3);
    w.create(0, 0, 0, &[0, 1, 2]);
    w.acquire(0, 0, 0);
    w.replicate(0, &[1, 2]);
    w.fail(0, 1, "disk_full", false);
    assert_eq!(w.job_status(0), J::Seeding);
    w.seal(0, 0, 0);
    w.staged(0, 0);
    assert_eq!(w.job_status(0), J::Replicating);
    w.staged(0, 2);
    assert_eq!(
        (w.job_status(0), w.views(0)),
        (J::Failed, vec![P::Staged, P::Failed, P::Staged])
    );
}

#[test]
fn target_that_goes_down_fails_its_placement_only_after_the_grace_period() {
    let mut w = World::new(3);
    w.create(0, 0, 0, &[0, 1, 2]);
    w.acquire(0, 0, 0);
    w.replicate(0, &[1, 2]);
    w.status(1, NodeStatus::Suspected);
    assert_eq!(w.views(0), [P::Acquiring; 3], "the grace runs");
    assert_eq!(w.register(1, "disk", 1), Reply::Registered { incarnation: 1 });
    assert_eq!(w.state.node(&node(1)).unwrap().status, NodeStatus::Up);
    w.now += 1;
    w.kill(1);
    assert_eq!(
        (w.job_status(0), w.views(0)),
        (J::Seeding, vec![P::Acquiring, P::Failed, P::Acquiring])
    );
    assert!(
        w.job(0).views[1]
            .last_error
            .as_ref()
            .unwrap()
            .contains("grace of 30 s")
    );
    w.seal(0, 0, 0);
    w.staged(0, 0);
    w.staged(0, 2);
    assert_eq!(w.job_status(0), J::Failed);
    // The node returns with a finished copy. That is recorded, but the job that has ended does not change.
    w.register(1, "disk", 1);
    assert_eq!(w.staged(0, 1), Reply::Done);
    assert_eq!(w.views(0), [P::Staged, P::Failed, P::Staged]);
    w.create(1, 0, 0, &[1]);
    assert_eq!(w.job_status(1), J::Completed);
}

#[test]
fn seed_going_down_fails_its_job_and_another_jobs_seed_takes_over() {
    let mut w = World::new(3);
    w.create(0, 0, 0, &[0, 1]);
    w.create(1, 0, 2, &[1, 2]);
    w.acquire(0, 0, 0);
    w.replicate(0, &[1]);
    w.kill(0);
    assert_eq!((w.job_status(0), w.job_status(1)), (J::Failed, J::Seeding));
    assert!(w.job(0).last_error.as_ref().unwrap().contains("is down"));
    w.acquire(1, 0, 2);
    w.seal(0, 2, 0);
    w.staged(0, 1);
    w.staged(0, 2);
    assert_eq!(w.job_status(1), J::Completed);
}

#[test]
fn down_status_decided_for_an_earlier_outage_is_refused() {
    let mut w = World::new(1);
    w.status(0, NodeStatus::Suspected);
    let since = w.state.node(&node(0)).unwrap().since_ms;
    w.now += 10;
    w.register(0, "disk", 1);
    w.now += 10;
    w.status(0, NodeStatus::Suspected);
    let down = Command::SetNodeStatus {
        node: node(0),
        incarnation: 1,
        seen_since_ms: since,
        status: NodeStatus::Down,
        reason: "x".into(),
        now_ms: w.now,
    };
    assert!(w.apply(down).is_refusal());
    assert_eq!(w.state.node(&node(0)).unwrap().status, NodeStatus::Suspected);
}

#[test]
fn shutdown_notice_racing_a_new_job_only_marks_the_node_suspected() {
    let mut w = World::new(2);
    // The leader saw no job and proposed `Down`, but the job was committed first.
    w.create(0, 0, 0, &[0, 1]);
    assert_eq!(w.status(1, NodeStatus::Down), Reply::Done);
    assert_eq!(w.state.node(&node(1)).unwrap().status, NodeStatus::Suspected);
    assert!(w.job(0).views.iter().all(|v| !v.is_finished()));
    // Once the node is suspected and its grace period has ended, the job no longer keeps it from going down.
    assert_eq!(w.status(1, NodeStatus::Down), Reply::Done);
    assert_eq!(w.state.node(&node(1)).unwrap().status, NodeStatus::Down);
}

#[test]
fn new_job_fails_immediately_on_a_node_that_is_down() {
    let mut w = World::new(3);
    w.kill(1);
    w.create(0, 0, 0, &[0, 1]);
    assert_eq!(
        w.views(0),
        [P::Planned, P::Failed],
        "said at once, not after a time-out"
    );
    assert_eq!(w.job_status(0), J::Planned);
    w.create(1, 1, 1, &[0, 2]);
    assert_eq!(w.job_status(1), J::Failed);
    assert!(w.job(1).last_error.as_ref().unwrap().contains("is down"));
}

#[test]
fn node_with_a_new_disk_gets_a_new_incarnation_without_copies() {
    let mut w = World::new(2);
    w.stage(0, 0, &[0, 1]);
    let frozen = w.job(0).clone();
    assert_eq!(w.register(1, "new", 7), Reply::NodeIdTaken { incarnation: 1 });
    assert_eq!(w.register(1, "new", 1), Reply::Registered { incarnation: 2 });
    assert_eq!(w.job(0), &frozen, "what was staged was staged");
    assert!(
        !w.state
            .model_version(&model(0))
            .unwrap()
            .placements
            .contains_key(&node(1)),
        "it holds nothing"
    );
    let mut old = w.report(0, 1);
    old.incarnation = 1;
    assert!(
        w.apply(Command::ReportLost {
            report: old,
            now_ms: w.now
        })
        .is_refusal()
    );
    w.create(1, 0, 0, &[0, 1]);
    assert_eq!(w.views(1), [P::Staged, P::Planned]);
    w.replicate(0, &[1]);
    // The disk is replaced again during a transfer, which fails that attempt. The next one succeeds.
    w.register(1, "newer", 2);
    assert_eq!(w.views(1), [P::Staged, P::Acquiring]);
    w.replicate(0, &[1]);
    w.staged(0, 1);
    assert_eq!(w.job_status(1), J::Completed);
}

#[test]
fn job_fails_when_both_the_only_copy_and_its_seed_are_down() {
    let mut w = World::new(3);
    w.stage(0, 0, &[0]);
    // The job's seed is not the node with the only copy, so it downloads again when that node goes down.
    w.create(1, 0, 1, &[2]);
    w.replicate(0, &[2]);
    w.kill(0);
    assert_eq!(w.job_status(1), J::Replicating);
    w.acquire(1, 0, 1);
    w.kill(1);
    assert_eq!(
        (w.job_status(1), w.views(1)),
        (J::Failed, vec![P::Failed, P::Failed])
    );
    assert!(
        w.job(1)
            .last_error
            .as_ref()
            .unwrap()
            .starts_with("seed 10.0.0.1:25001 failed: node 10.0.0.1:25001 is down")
    );
    // In the reverse order, the seed goes down first, which does not matter, and then the node with the copy.
    let mut w = World::new(3);
    w.stage(0, 0, &[0]);
    w.create(1, 0, 1, &[2]);
    w.replicate(0, &[2]);
    w.kill(1);
    assert_eq!(
        (w.job_status(1), w.views(1)),
        (J::Replicating, vec![P::Acquiring, P::Failed])
    );
    w.kill(0);
    assert_eq!(
        (w.job_status(1), w.views(1)),
        (J::Failed, vec![P::Failed, P::Failed])
    );
    assert!(
        w.job(1)
            .last_error
            .as_ref()
            .unwrap()
            .contains("no live node holds the model")
    );
}

#[test]
fn job_replicates_instead_of_downloading_when_the_only_holder_returns() {
    let mut w = World::new(3);
    w.stage(0, 0, &[0]);
    w.kill(0);
    w.create(1, 0, 1, &[1, 2]);
    assert_eq!(w.job_status(1), J::Planned, "nobody holds it");
    w.register(0, "disk", 1);
    assert_eq!(w.job_status(1), J::Replicating);
    assert!(w.try_acquire(1, 0, 1).is_refusal());
}

#[test]
fn unrequested_copy_report_is_accepted_only_with_matching_root_digest_and_fencing_token() {
    let mut w = World::new(3);
    w.stage(0, 0, &[0]);
    w.create(1, 0, 0, &[0, 1]);
    let held = |w: &World, root| Command::ReportHeld {
        report: w.report(0, 1),
        seal: seal(root),
        local_path: "/models/found".into(),
        now_ms: w.now,
    };
    assert!(w.apply(held(&w, 1)).is_refusal(), "another root");
    let stale = held(&w, 0);
    w.replicate(0, &[1]);
    assert!(w.apply(stale).is_refusal(), "an attempt was authorised meanwhile");
    assert_eq!(w.apply(held(&w, 0)), Reply::Done);
    assert_eq!(w.job_status(1), J::Completed);
    assert_eq!(w.job(1).views[1].local_path.as_deref(), Some("/models/found"));
}

#[test]
fn model_is_under_way_only_while_the_node_fetches_it_or_awaits_a_retry() {
    let mut w = World::new(2);
    w.create(0, 0, 0, &[0, 1]);
    let under_way = |w: &World, i: usize| w.state.is_under_way(&model(0), &node(i));
    assert!(!under_way(&w, 0) && !under_way(&w, 1));
    w.acquire(0, 0, 0);
    w.replicate(0, &[1]);
    assert!(under_way(&w, 0) && under_way(&w, 1));
    // The model is still under way between two attempts.
    w.fail(0, 1, "x", true);
    assert_eq!(w.placement(0, 1).state, P::Planned);
    assert!(under_way(&w, 1));
    // It is no longer under way once the node has every byte, even before it is published.
    assert_eq!(w.seal(0, 0, 0), Reply::Done);
    assert_eq!(w.placement(0, 0).state, P::Acquiring);
    assert!(!under_way(&w, 0));
    // The model is not under way when no job waits for it.
    w.apply(Command::CancelJob {
        job: job_id(0),
        progress: vec![],
        now_ms: w.now,
    });
    assert!(!under_way(&w, 1));
}

#[test]
fn down_status_decided_before_a_new_registration_is_stale() {
    let mut w = World::new(1);
    let seen_since_ms = w.state.node(&node(0)).unwrap().since_ms;
    w.now += 1;
    w.register(0, "disk", 1);
    let reply = w.apply(Command::SetNodeStatus {
        node: node(0),
        incarnation: 1,
        seen_since_ms,
        status: NodeStatus::Down,
        reason: "it left: stopped".into(),
        now_ms: w.now,
    });
    std::assert_matches!(reply, Reply::Stale { .. });
    assert_eq!(w.state.node(&node(0)).unwrap().status, NodeStatus::Up);
}

#[test]
fn node_is_needed_while_a_live_job_waits_for_it_or_replicates_from_it() {
    let mut w = World::new(4);
    let needed = |w: &World| (0..4).map(|i| w.state.is_needed(&node(i))).collect::<Vec<_>>();
    assert_eq!(needed(&w), [false; 4]);
    w.create(0, 0, 0, &[1, 2]);
    assert_eq!(needed(&w), [true, true, true, false], "planned");
    w.acquire(0, 0, 0);
    w.replicate(0, &[1, 2]);
    w.seal(0, 0, 0);
    w.staged(0, 0);
    w.staged(0, 1);
    assert_eq!(needed(&w), [true, true, true, false], "copied from, or copied to");
    w.staged(0, 2);
    assert_eq!(needed(&w), [false; 4], "{:?}", w.job(0));
}

/// Nodes can report arbitrary numbers.
#[test]
fn sums_of_reported_progress_do_not_overflow() {
    struct Boast;
    impl Live for Boast {
        fn progress(&self, _: &ModelRef, _: &NodeId) -> Option<LiveProgress> {
            Some(LiveProgress {
                verified_bytes: u64::MAX,
                objects_done: u64::MAX,
                bytes_per_second: u64::MAX,
                running: true,
            })
        }
    }
    let mut w = World::new(3);
    w.create(0, 0, 0, &[0, 1, 2]);
    w.acquire(0, 0, 0);
    w.replicate(0, &[1, 2]);
    let snapshot = w.state.job_snapshot(&job_id(0), &Boast).unwrap();
    assert_eq!(snapshot.progress.bytes_per_second, u64::MAX);
    assert_eq!(snapshot.progress.bytes_staged, 3 * MIB);
}
