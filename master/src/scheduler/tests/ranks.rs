//! Which transfer gets a node's bandwidth, slots and space.

use super::*;
use mooncake_model_files::awaited::{Key, Waiter};
use mooncake_state::{Naming, RefName};

/// Node 0 has models 0 and 1, and the other nodes make no progress.
fn with_holder(nodes: usize) -> Sim {
    let mut sim = Sim::new(nodes);
    (0..2).for_each(|m| sim.create(100 + m, m, 0, &[0]));
    sim.settle();
    (1..nodes).for_each(|i| sim.fake(i).paused = true);
    sim
}

fn session(sim: &mut Sim, i: usize) -> &mut Session {
    sim.observed.sessions.get_mut(&node(i)).unwrap()
}

fn wait_for(sim: &mut Sim, i: usize, m: usize, is_scoped: bool) {
    session(sim, i).summary.waiters =
        vec![Waiter::new(Key::of_revision(&model(m).model_id, "r1"), is_scoped)];
    sim.settle();
}

/// Makes the node's task for the model wait for this reason, or continue if the reason is `None`.
fn report(sim: &mut Sim, i: usize, m: usize, reason: Option<WaitReason>) {
    match reason {
        Some(reason) => sim.fake(i).waits.insert(model(m), wait(reason)),
        None => sim.fake(i).waits.remove(&model(m)),
    };
    sim.work();
}

#[test]
fn transfer_slot_goes_to_drains_then_awaited_models_then_by_priority_without_failures() {
    let mut sim = with_holder(3);
    sim.fake(2).paused = false;
    sim.create(102, 2, 2, &[2]);
    sim.limit(1, 1);
    for (m, priority, running) in [(0, 0, 0), (1, 10, 1), (2, -10, 1)] {
        sim.create_with(m, m, 0, &[1], priority);
        sim.settle();
        assert_eq!(sim.running(1), [model(running)]);
    }
    for (m, is_scoped, running) in [(2, true, 1), (0, false, 0)] {
        wait_for(&mut sim, 1, m, is_scoped);
        assert_eq!(sim.running(1), [model(running)]);
    }
    sim.commit(Mutation::SetDraining {
        node: node(2),
        draining: true,
    });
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
fn awaited_name_index_tracks_later_changes_of_jobs_and_names() {
    let mut sim = Sim::new(2);
    let commit = |job: usize| ModelRef {
        revision: job.to_string().repeat(40),
        ..model(0)
    };
    let naming = |name: &str| Naming {
        name: RefName::Named(name.into()),
        ..Naming::default()
    };
    for (job, branch, i) in [
        (1, Some("dev"), 0),
        (2, Some("old"), 0),
        (3, Some("main"), 1),
        (4, None, 1),
    ] {
        let manifest = Manifest {
            model: commit(job),
            ..manifest(0)
        };
        let create = CreateJob {
            model: commit(job),
            manifest: BlobRef::Inline(manifest.encode().into()),
            ..sim.create_command(job, 0, i, &[i])
        };
        let request = Box::new(JobRequest {
            naming: branch.map(naming),
            ..JobRequest::new(Box::new(create))
        });
        let reply = sim.commit(Mutation::CreateJob { request });
        assert_eq!(reply, Reply::Job { created: true });
    }
    let mut wanted = WantedNames::default();
    let mut awaited = |sim: &Sim, i: usize, name: &str| {
        wanted.update(&sim.state);
        let models = wanted.on(&sim.state, &node(i), Key::of_revision("m0", name));
        Vec::from_iter(models.into_iter().cloned())
    };
    assert_eq!(awaited(&sim, 0, "dev"), [commit(1)]);
    assert_eq!(awaited(&sim, 1, "dev"), []);
    assert_eq!(awaited(&sim, 1, "main"), [commit(3)]);
    assert_eq!(awaited(&sim, 0, "main"), [commit(1), commit(2)]);
    assert_eq!(awaited(&sim, 0, "v1"), []);

    // Resolving a name changes no job. The commit of job 4 has had no recorded names so far.
    for (job, tag, i) in [(2, "v1", 0), (4, "v2", 1)] {
        sim.commit(Mutation::ResolveName {
            model_id: "m0".into(),
            commit: commit(job).revision,
            naming: naming(tag),
        });
        assert_eq!(awaited(&sim, i, tag), [commit(job)]);
    }

    sim.cancel(3);
    assert_eq!(awaited(&sim, 1, "main"), [commit(4)]);
}

#[test]
fn transfer_yields_to_a_higher_priority_without_an_error() {
    let mut sim = with_holder(2);
    sim.limit(1, 1);
    for m in 0..2 {
        sim.create_with(m, m, 0, &[1], m as i8);
        sim.settle();
    }
    assert_eq!(sim.running(1), [model(1)]);
    assert_eq!(sim.job(0).views[0].last_error, None);
}

#[test]
fn download_inherits_the_rank_of_a_waiting_target() {
    let mut sim = with_holder(3);
    sim.create_with(0, 0, 0, &[1], 10);
    sim.create(1, 2, 1, &[2]);
    wait_for(&mut sim, 2, 2, false);
    let first = sim.levels[&node(1)].iter().max_by_key(|(_, level)| *level);
    assert_eq!(first.unwrap().0, Key::of_version(&model(2)));
}

#[test]
fn queued_transfer_suspends_the_stall_timers_of_its_node_and_of_downstream_nodes() {
    let mut sim = with_holder(3);
    sim.create(0, 0, 0, &[1, 2]);
    sim.settle();
    let limit_ms = sim.observed.config.no_progress_ms;
    for (reason, elapsed_ms, failures) in [
        (WaitReason::Queued, 3 * limit_ms, 0),
        (WaitReason::Peers, limit_ms - 1, 0),
        (WaitReason::Peers, 1, 1),
    ] {
        report(&mut sim, 1, 0, Some(reason));
        sim.now += elapsed_ms;
        sim.settle();
        assert_eq!([0, 1].map(|at| sim.job(0).views[at].failures), [failures; 2]);
    }
}

#[test]
fn waiting_node_gets_a_holder_as_peer_when_its_neighbors_yield() {
    let mut sim = with_holder(70);
    sim.create(0, 0, 0, &Vec::from_iter(1..70));
    sim.settle();
    let knows_holder = |sim: &Sim, i| sim.fakes[&node(i)].peers[&model(0)].contains(&node(0));
    let waiter = (1..70).find(|i| !knows_holder(&sim, *i)).unwrap();
    (1..70)
        .filter(|i| *i != waiter)
        .for_each(|i| report(&mut sim, i, 0, Some(WaitReason::Queued)));
    wait_for(&mut sim, waiter, 0, false);
    assert!(knows_holder(&sim, waiter));
}

#[test]
fn blocked_transfer_frees_its_slot_and_regains_it_when_unblocked() {
    // Models 0 and 1 are replicated, and 2 and 3 downloaded.
    for (high, reason) in [
        (0, WaitReason::PeerConnection),
        (0, WaitReason::Peers),
        (2, WaitReason::SourceBackoff),
    ] {
        for (low, priority) in [(1, -10), (1, 10), (3, -10)] {
            let mut sim = with_holder(2);
            sim.limit(1, 1);
            sim.create_with(0, high, 1, &[1], 10);
            sim.create_with(1, low, 1, &[1], priority);
            for _ in 0..2 {
                sim.settle();
                assert_eq!(sim.running(1), [model(high)]);
                report(&mut sim, 1, high, Some(reason));
                sim.pass(60_000);
                assert_eq!(sim.running(1).len(), 2);
                report(&mut sim, 1, high, None);
            }
            assert_eq!(sim.fake(1).began, [high, low, low].map(model));
            assert!((0..2).all(|job| sim.job(job).views[0].last_error.is_none()));
        }
    }
}

#[test]
fn new_leader_does_not_preempt_a_running_transfer_for_a_blocked_one() {
    let mut sim = with_holder(2);
    sim.limit(1, 1);
    (0..2).for_each(|m| sim.create_with(m, m, 0, &[1], 0));
    report(&mut sim, 1, 0, Some(WaitReason::Peers));
    sim.pass(10_000);
    let attempt = sim.job(1).views[0].attempt;
    sim.new_leader();
    (0..2).for_each(|i| sim.connect(i));
    sim.pass(10_000);
    assert_eq!((sim.running(1).len(), sim.job(1).views[0].attempt), (2, attempt));
}

#[test]
fn blocked_transfer_is_stopped_when_a_better_ranked_one_is_unblocked() {
    let mut sim = with_holder(2);
    sim.limit(1, 1);
    for m in 0..2 {
        sim.create_with(m, m, 0, &[1], 0);
        report(&mut sim, 1, m, Some(WaitReason::PeerConnection));
    }
    sim.settle();
    assert_eq!(sim.running(1).len(), 2);
    report(&mut sim, 1, 0, None);
    sim.settle();
    assert_eq!(sim.running(1), [model(0)]);
}

#[test]
fn only_the_top_ranked_blocked_transfer_keeps_running_beside_an_unresumable_transfer() {
    let mut sim = with_holder(2);
    sim.limit(1, 1);
    for m in 0..2 {
        sim.create_with(m, m, 0, &[1], 0);
        report(&mut sim, 1, m, Some(WaitReason::PeerConnection));
    }
    start_unresumable(&mut sim);
    assert_eq!(sim.running(1), [model(0), model(3)]);
}

#[test]
fn blocked_transfer_that_cannot_yield_keeps_its_slot() {
    let mut sim = with_holder(2);
    sim.limit(1, 1);
    let blocked = ReportedWait {
        can_resume: false,
        ..wait(WaitReason::SourceBackoff)
    };
    sim.fake(1).waits.insert(model(3), blocked);
    sim.create_with(3, 3, 1, &[1], 0);
    sim.settle();
    sim.create_with(0, 0, 0, &[1], 0);
    sim.pass(10_000);
    assert_eq!(sim.running(1), [model(3)]);
}

#[test]
fn repair_does_not_wait_for_lower_ranked_transfers() {
    let replicate = |sim: &mut Sim| sim.create_with(1, 1, 0, &[1], -10);
    assert_eq!(running_with_repair(replicate), [model(0)]);
    assert_eq!(running_with_repair(start_unresumable), [model(0), model(3)]);
}

/// Lets `occupy` take node 1's only slot, then damages model 0 there and starts its repair. Returns the models whose
/// tasks run on the node.
fn running_with_repair(occupy: fn(&mut Sim)) -> Vec<ModelRef> {
    let mut sim = with_holder(2);
    sim.fake(1).paused = false;
    sim.create(0, 0, 0, &[1]);
    sim.settle();
    sim.fake(1).paused = true;
    sim.limit(1, 1);
    occupy(&mut sim);
    sim.settle();
    let held = sim.fake(1).disk.get_mut(&model(0)).unwrap();
    held.state = HeldState::Partial;
    let (held, reason) = (held.clone(), "model.bin has changed".into());
    session(&mut sim, 1).hold(model(0), Some(held));
    session(&mut sim, 1)
        .summary
        .damaged
        .insert(model(0), Damage { reason, id: 1 });
    sim.settle();
    sim.create(2, 0, 0, &[1]);
    sim.settle();
    sim.running(1)
}

/// Makes node 1 download model 3 at the lowest priority, from a source that supports no ranges and so cannot be
/// resumed.
fn start_unresumable(sim: &mut Sim) {
    let streaming = ReportedWait {
        can_resume: false,
        ..wait(WaitReason::Source)
    };
    sim.fake(1).waits.insert(model(3), streaming);
    sim.create_with(3, 3, 1, &[1], -10);
    sim.settle();
}

#[test]
fn transfer_that_cannot_resume_keeps_its_slot_even_under_a_new_leader() {
    let mut sim = with_holder(2);
    sim.limit(1, 1);
    start_unresumable(&mut sim);
    sim.create_with(0, 0, 0, &[1], 10);
    sim.settle();
    sim.new_leader();
    (0..2).for_each(|i| sim.connect(i));
    sim.pass(60_000);
    assert_eq!(sim.running(1), [model(3)]);
}

#[test]
fn best_ranked_transfer_resumes_beside_an_unresumable_one_that_took_its_slot() {
    for has_failed in [false, true] {
        let mut sim = with_holder(2);
        sim.limit(1, 1);
        sim.create_with(2, 2, 1, &[1], 10);
        sim.settle();
        if has_failed {
            (sim.fake(1).fails, sim.fake(1).paused) = (Some(failure(true)), false);
            sim.work();
            sim.fake(1).paused = true;
        }
        report(&mut sim, 1, 2, Some(WaitReason::SourceBackoff));
        start_unresumable(&mut sim);
        report(&mut sim, 1, 2, None);
        sim.pass(1_000);
        assert_eq!(sim.running(1), [model(2), model(3)]);
    }
}

#[test]
fn paused_download_gives_its_slot_to_a_queued_one_until_the_pause_ends() {
    let (mut sim, most) = (with_holder(2), mooncake_proto::MAX_ACQUISITIONS);
    (0..=most).for_each(|job| sim.create_with(job, 10 + job, 1, &[1], 0));
    sim.settle();
    let paused = ReportedWait {
        pause_end_ms: sim.now + 240_000,
        ..wait(WaitReason::SourceBackoff)
    };
    sim.fake(1).waits.insert(model(10), paused);
    for (elapsed_ms, first) in [(239_000, 1), (1_000, 0)] {
        sim.pass(elapsed_ms);
        assert_eq!(
            sim.running(1),
            Vec::from_iter((first..first + most).map(|job| model(10 + job)))
        );
    }
}

#[test]
fn awaited_download_preempts_exactly_one_other_download() {
    let (mut sim, most) = (with_holder(2), mooncake_proto::MAX_ACQUISITIONS);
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
fn transfer_is_not_preempted_by_a_model_that_does_not_fit_beside_it() {
    let mut sim = with_holder(2);
    sim.limit(1, 1);
    session(&mut sim, 1).summary.space = Some(Space {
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
fn two_blocked_transfers_on_one_slot_both_time_out() {
    let mut sim = with_holder(2);
    sim.observed.config.no_progress_ms = 60_000;
    sim.limit(1, 1);
    (0..2).for_each(|m| sim.create(m, m, 0, &[1]));
    wait_for(&mut sim, 1, 0, false);
    (0..2).for_each(|m| report(&mut sim, 1, m, Some(WaitReason::PeerConnection)));
    sim.pass(130_000);
    assert_eq!([0, 1].map(|job| sim.status(job)), [JobStatus::Failed; 2]);
}

#[test]
fn backlog_skips_downloads_that_cannot_start_and_keeps_them_queued() {
    let (mut sim, most) = (with_holder(2), mooncake_proto::MAX_ACQUISITIONS);
    sim.limit(1, 1);
    sim.create(0, 0, 0, &[1]);
    sim.settle();
    session(&mut sim, 1).summary.space = Some(Space {
        capacity_bytes: 100 * MIB,
        free_bytes: 0,
        measured_ms: sim.now,
    });
    // These jobs outrank the running transfer, but do not fit beside it. The last one later gets a partial copy, which
    // already has its space.
    let last = 3 * most;
    (1..=last).for_each(|job| sim.create_with(job, 10 + job, 1, &[1], 1));
    sim.settle();
    assert_eq!(sim.running(1), [model(0)]);
    assert_eq!(Vec::from_iter(sim.scheduler.backlog.unqueued()), [&model(0)]);
    let partial = Held {
        state: HeldState::Partial,
        seal: None,
        ..sim.fakes[&node(0)].disk[&model(0)].clone()
    };
    session(&mut sim, 1).holdings.insert(model(10 + last), partial);
    let started = plan(&sim.state, &sim.observed, sim.now).mutations.into_iter();
    let started = started.filter_map(|mutation| match mutation {
        Mutation::AuthoriseAcquire { model, .. } => Some(model),
        _ => None,
    });
    assert_eq!(Vec::from_iter(started), [model(10 + last)]);
}
