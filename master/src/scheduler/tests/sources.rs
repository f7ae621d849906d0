//! Jobs for one version with different sources or seeds share one download.

use super::*;

/// Creates one job for each pair of seed number and source number, all with node 2 as their target. Sources 0 and 100
/// differ only in their URL signature. On return, the first job's download is running.
fn with_jobs(jobs: &[(usize, usize)]) -> Sim {
    let mut sim = Sim::new(3);
    (0..2).for_each(|i| sim.fake(i).paused = true);
    for (job, (seed, source)) in jobs.iter().enumerate() {
        let mut create = sim.create_command(job, 0, *seed, &[2]);
        create.sources = BlobRef::Inline(
            Sources(vec![format!("http://source/{}?signature={source}", source % 100)])
                .encode()
                .into(),
        );
        sim.submit(create, 0);
        sim.settle();
    }
    sim
}

/// The number of the job whose download is running.
fn downloading(sim: &Sim) -> Option<usize> {
    let version = sim.state.model_version(&model(0))?;
    let job = version.placements[version.acquiring.as_ref()?].job.as_ref()?;
    job.0.strip_prefix("job-")?.parse().ok()
}

/// Makes node 0 report that a request has failed, and that the source has asked for this pause. The node's next task is
/// not affected.
fn back_off(sim: &mut Sim, pause_ms: u64) {
    let backoff = ReportedWait {
        pause_end_ms: sim.now + pause_ms,
        ..wait(WaitReason::SourceBackoff)
    };
    sim.fake(0).waits.insert(model(0), backoff);
    sim.work();
    sim.fake(0).waits.clear();
    sim.reconcile();
    sim.settle();
}

#[test]
fn slow_download_does_not_move_to_another_jobs_source() {
    let mut sim = with_jobs(&Vec::from_iter((0..12).map(|source| (0, source))));
    sim.pass(120_000);
    assert_eq!((downloading(&sim), sim.downloads()), (Some(0), 1));
}

#[test]
fn download_moves_to_another_source_or_seed_when_it_ends_fails_or_times_out() {
    let events: [fn(&mut Sim); 3] = [
        |sim| sim.cancel(0),
        |sim| {
            (sim.fake(0).fails, sim.fake(0).paused) = (Some(failure(true)), false);
            sim.work();
            sim.fake(0).paused = true;
        },
        |sim| {
            sim.pass(30_000);
            back_off(sim, 0);
            assert_eq!(sim.job(0).views[1].last_error, None);
        },
    ];
    for (number, event) in events.iter().enumerate() {
        for other in [(0, 1), (1, 0), (1, 1)] {
            let mut sim = with_jobs(&[(0, 0), other]);
            event(&mut sim);
            sim.pass(1_000);
            assert_eq!(downloading(&sim), Some(1), "event {number}, {other:?}");
        }
    }
}

#[test]
fn stalled_download_becomes_a_replication_when_a_holder_returns() {
    let mut sim = Sim::new(2);
    sim.create(0, 0, 1, &[1]);
    sim.settle();
    sim.kill(1);
    sim.pass(60_000);
    sim.fake(0).paused = true;
    sim.create(1, 0, 0, &[0]);
    sim.settle();
    sim.connect(1);
    sim.pass(30_000);
    assert_eq!(downloading(&sim), Some(1));
    back_off(&mut sim, 0);
    sim.pass(1_000);
    let placement = &sim.state.model_version(&model(0)).unwrap().placements[&node(0)];
    assert_eq!(placement.kind, TaskKind::Replicate);
}

#[test]
fn canceled_jobs_download_continues_for_another_job_with_the_same_source_and_seed() {
    let mut sim = with_jobs(&[(0, 0), (0, 0), (1, 1)]);
    sim.cancel(0);
    sim.settle();
    assert_eq!((sim.running(0), sim.downloads()), (vec![model(0)], 1));
}

#[test]
fn download_moves_only_on_a_long_source_backoff_and_only_to_a_different_source() {
    for (pause_ms, other, expected) in [
        (20_000, (0, 1), 0),
        (120_000, (1, 0), 0),
        (120_000, (0, 100), 0),
        (120_000, (0, 1), 1),
    ] {
        let mut sim = with_jobs(&[(0, 0), other]);
        back_off(&mut sim, pause_ms);
        assert_eq!(downloading(&sim), Some(expected), "{pause_ms} {other:?}");
    }
}

#[test]
fn pause_outlasts_its_download_and_its_leader() {
    let mut sim = with_jobs(&[(0, 0), (0, 1), (1, 100)]);
    back_off(&mut sim, 120_000);
    sim.cancel(1);
    sim.new_leader();
    (0..3).for_each(|i| sim.connect(i));
    sim.pass(119_000);
    assert_eq!(downloading(&sim), None);
    sim.pass(1_000);
    assert_eq!(downloading(&sim), Some(2));
}

#[test]
fn jobs_fail_if_all_their_sources_time_out() {
    let mut sim = with_jobs(&[(0, 0), (0, 1)]);
    sim.observed.config.no_progress_ms = 100_000;
    sim.fake(0)
        .waits
        .insert(model(0), wait(WaitReason::SourceBackoff));
    sim.pass(700_000);
    assert_eq!([0, 1].map(|job| sim.status(job)), [JobStatus::Failed; 2]);
}
