//! Which seed downloads, and what follows a failure or a cancellation.

use super::*;

#[test]
fn targets_start_replicating_during_the_seeds_download_and_no_assignment_is_sent_twice() {
    let mut sim = Sim::new(3);
    sim.create(0, 0, 0, &[0, 1, 2]);
    let first = sim.reconcile();
    assert!(
        first.assignments.is_empty()
            && matches!(&first.mutations[..], [Mutation::AuthoriseAcquire { .. }, Mutation::AuthoriseReplicate { nodes, .. }] if nodes.len() == 2),
        "copies are authorised together with the download: {first:?}"
    );
    let second = sim.reconcile();
    assert_eq!(
        (second.mutations.len(), second.assignments.len()),
        (0, 3),
        "{second:?}"
    );
    assert_eq!(sim.fake(1).orders, ["replicate"]);
    assert_eq!(
        sim.fake(1).peers[&model(0)],
        [node(0), node(2)],
        "whoever has or gets it"
    );
    assert!(sim.reconcile().is_empty(), "nothing is said twice");
    sim.settle();
    assert_eq!((sim.status(0), sim.downloads()), (JobStatus::Completed, 1));
    assert_eq!(sim.fake(0).orders, ["acquire", "sealed"]);
    assert_eq!(sim.fake(1).orders, ["replicate", "sealed"]);
    sim.pass(120_000);
    assert_eq!(
        sim.fake(1).orders,
        ["replicate", "sealed"],
        "and then it is quiet"
    );
}

#[test]
fn permanent_failure_of_the_seed_fails_the_job() {
    let mut sim = Sim::new(3);
    sim.fake(0).fails = Some(failure(false));
    sim.create(0, 0, 0, &[0, 1, 2]);
    sim.settle();
    assert_eq!(sim.status(0), JobStatus::Failed);
    assert_eq!(sim.views(0), [PlacementState::Failed; 3]);
    assert_eq!(sim.fake(1).orders, ["replicate", "revoke"]);
    assert_eq!(sim.fake(0).orders, ["acquire"], "its task ended by itself");
    // The corrected request works.
    sim.create(1, 0, 0, &[0, 1, 2]);
    sim.settle();
    assert_eq!(sim.status(1), JobStatus::Completed);
}

#[test]
fn transient_failure_is_retried_after_a_delay() {
    let mut sim = Sim::new(2);
    sim.fake(0).fails = Some(failure(true));
    sim.create(0, 0, 0, &[0, 1]);
    sim.settle();
    assert_eq!(
        (sim.status(0), sim.downloads()),
        (JobStatus::Seeding, 1),
        "it waits"
    );
    let retry = sim.state.model_version(&model(0)).unwrap().placements[&node(0)].not_before_ms;
    assert!(retry > sim.now);
    sim.now = retry;
    sim.settle();
    assert_eq!((sim.status(0), sim.downloads()), (JobStatus::Completed, 2));
}

#[test]
fn second_jobs_seed_downloads_the_model_after_the_first_jobs_seed_fails() {
    let mut sim = Sim::new(4);
    sim.fake(0).fails = Some(failure(false));
    sim.create(0, 0, 0, &[0, 2]);
    sim.create(1, 0, 1, &[1, 2, 3]);
    sim.settle();
    assert_eq!(
        (sim.status(0), sim.status(1)),
        (JobStatus::Failed, JobStatus::Completed)
    );
    assert_eq!(sim.downloads(), 2, "one after the other");
    assert_eq!(
        sim.fake(1).orders,
        ["replicate", "peers", "acquire", "sealed"],
        "the failed seed is no peer any more; then it is this node's turn"
    );
}

#[test]
fn jobs_with_different_seeds_share_one_download() {
    let mut sim = Sim::new(3);
    sim.create(0, 0, 0, &[0, 1, 2]);
    sim.create(1, 0, 1, &[0, 1, 2]);
    sim.settle();
    assert_eq!(
        (sim.status(0), sim.status(1), sim.downloads()),
        (JobStatus::Completed, JobStatus::Completed, 1)
    );
}

#[test]
fn canceling_a_job_stops_only_the_transfers_that_no_other_job_needs() {
    let mut sim = Sim::new(3);
    for i in 0..3 {
        sim.fake(i).paused = true;
    }
    sim.create(0, 0, 0, &[0, 1, 2]);
    sim.create(1, 0, 0, &[1]);
    sim.settle();
    sim.cancel(0);
    sim.settle();
    assert_eq!(sim.fake(2).orders.last(), Some(&"revoke"));
    assert!(sim.fake(0).tasks.contains_key(&model(0)) && sim.fake(1).tasks.contains_key(&model(0)));
    sim.cancel(1);
    sim.settle();
    assert!(sim.fakes.values().all(|f| f.tasks.is_empty()), "all is stopped");
    // A new leader does not know what is running, so it revokes the task of each partial copy.
    sim.new_leader();
    sim.connect(1);
    sim.settle();
    assert_eq!(sim.fake(1).orders.iter().filter(|o| **o == "revoke").count(), 2);
    // An unwanted partial copy is kept for a day.
    sim.connect(0);
    sim.connect(2);
    sim.now += 23 * 3_600_000;
    sim.settle();
    assert!(sim.fakes.values().all(|f| f.disk.contains_key(&model(0))));
    sim.now += 2 * 3_600_000;
    sim.settle();
    sim.now += 24 * 3_600_000;
    sim.settle();
    assert!(
        sim.fakes.values().all(|f| !f.disk.contains_key(&model(0))),
        "then it goes"
    );
}

#[test]
fn seed_that_lost_its_copy_replicates_from_a_holder() {
    let mut sim = Sim::new(3);
    sim.create(0, 0, 0, &[0, 1]);
    sim.settle();
    sim.fake(0).disk.clear();
    sim.kill(0);
    sim.restart(0);
    sim.settle();
    sim.create(1, 0, 0, &[0, 2]);
    sim.settle();
    assert_eq!((sim.status(1), sim.downloads()), (JobStatus::Completed, 1));
    assert_eq!(sim.job(1).views[0].kind, Some(TaskKind::Replicate));
}

#[test]
fn prune_is_proposed_once_a_finished_job_has_expired() {
    let mut sim = Sim::new(1);
    assert!(plan(&sim.state, &sim.observed, sim.now).is_empty());
    sim.create(0, 0, 0, &[0]);
    sim.settle();
    sim.now += sim.state.limits().job_ttl_ms;
    let schedule = plan(&sim.state, &sim.observed, sim.now);
    assert_eq!(schedule.mutations, [Mutation::Prune {}]);
    assert_eq!(schedule.assignments, []);
}

#[test]
fn seed_restart_between_seal_and_publication_does_not_lose_the_copy() {
    for rehashing in [true, false] {
        let mut sim = Sim::new(2);
        sim.create(0, 0, 0, &[0, 1]);
        sim.fake(0).paused = true;
        sim.fake(1).paused = true;
        sim.settle();
        let version = sim.state.model_version(&model(0)).unwrap();
        let fence = version.placements[&node(0)].fence;
        let report = ReportId {
            model: model(0),
            generation: 1,
            node: node(0),
            incarnation: 1,
            fence,
        };
        sim.commit(Mutation::Seal {
            report,
            seal: seal(),
            bucket_location: None,
            extra_digests: None,
        });
        sim.kill(0);
        // After the restart, the seed has to reread its blocks.
        let held = sim.fake(0).disk.get_mut(&model(0)).unwrap();
        (held.verified_bytes, held.rehashing) = (4096, rehashing);
        sim.restart(0);
        sim.settle();
        let views = sim.views(0);
        match rehashing {
            true => {
                assert_eq!(views, [PlacementState::Acquiring; 2]);
                assert_eq!(sim.fake(0).orders, ["acquire", "acquire", "sealed"]);
                let placement = &sim.state.model_version(&model(0)).unwrap().placements[&node(0)];
                assert_eq!(
                    (placement.fence, placement.failures),
                    (fence, 0),
                    "the same attempt"
                );
            }
            // The seed has reread its blocks, and some are missing.
            false => assert_ne!(sim.job(0).views[0].last_error, None),
        }
        for i in 0..2 {
            sim.fake(i).paused = false;
        }
        sim.pass(60_000);
        assert_eq!(sim.status(0), JobStatus::Completed);
    }
}

#[test]
fn downloads_beyond_a_seeds_limit_queue_by_age() {
    const MOST: usize = mooncake_proto::MAX_ACQUISITIONS;
    let mut sim = Sim::new(2);
    sim.fake(0).paused = true;
    // The newest job's model sorts first by name, so that ordering by name would fail the test.
    for job in 0..MOST + 2 {
        sim.now += 1;
        sim.create(job, MOST + 2 - job, 0, &[0, 1]);
    }
    sim.settle();
    assert_eq!(sim.fake(0).tasks.len(), MOST);
    let waiting = |sim: &Sim, job: usize| {
        let snapshot = sim.state.job_snapshot(&JobId(format!("job-{job}")), &());
        snapshot.unwrap().waiting_for
    };
    for job in 0..MOST {
        assert_eq!((sim.status(job), waiting(&sim, job)), (JobStatus::Seeding, None));
    }
    for job in [MOST, MOST + 1] {
        assert_eq!(sim.status(job), JobStatus::Planned);
        let why = waiting(&sim, job).unwrap();
        assert!(
            why.contains(node(0).as_str()) && why.contains("8 downloads"),
            "{why}"
        );
    }
    // A queued download does not stall.
    sim.observed.config.no_progress_ms = 0;
    sim.now += 3_600_000;
    sim.cancel(3);
    sim.settle();
    assert_eq!(sim.status(MOST), JobStatus::Seeding);
    assert_eq!(
        (sim.status(MOST + 1), sim.job(MOST + 1).views[0].failures),
        (JobStatus::Planned, 0)
    );
    // Another seed has a free slot.
    sim.create(MOST + 2, 1, 1, &[1]);
    sim.settle();
    assert_eq!(sim.status(MOST + 2), JobStatus::Completed);
    assert_eq!(waiting(&sim, MOST + 1), None);
    sim.fake(0).paused = false;
    sim.settle();
    assert_eq!(sim.status(MOST + 1), JobStatus::Completed);
}
