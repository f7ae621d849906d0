//! Tests that an attempt which made progress does not count against the attempt limit.

use super::*;
use crate::log::{Mutation, StopReason};
use proptest::prelude::*;

const OUTAGE: &str = "source_unavailable";

/// A job that takes a 400 MiB model to three nodes.
fn with_job(version: u32, max_attempts: u32) -> World {
    let mut w = World::new(3);
    w.apply(Command::SetClusterVersion {
        version,
        now_ms: w.now,
    });
    let mut large = manifest(0, 0);
    (large.total_size_bytes, large.files[0].size_bytes) = (400 * MIB, 400 * MIB);
    large.files[0].chunk_size_bytes = 100 * MIB;
    w.create_with(0, 0, 0, 0, &[0, 1, 2], |create| {
        (create.manifest, create.max_attempts) = (BlobRef::Inline(large.encode().into()), max_attempts)
    });
    w
}

fn fail(w: &mut World, node: usize, code: &str, held_mib: u64) {
    w.apply(Command::ReportFailed {
        report: w.report(0, node),
        failure: Failure {
            code: code.into(),
            message: code.into(),
            retryable: code != "source_forbidden",
        },
        verified_bytes: held_mib * MIB,
        now_ms: w.now,
    });
}

/// Fails downloads until the job fails, and returns the number of attempts. `held` gives the MiB that the node has
/// after each attempt.
fn attempts(version: u32, max_attempts: u32, code: &str, held: fn(u64) -> u64) -> u64 {
    let mut w = with_job(version, max_attempts);
    // A job keeps the rule of the cluster version at which it was created, even after an upgrade.
    w.commit(Mutation::SetClusterVersion {
        version: version.max(SCHEDULING_CLUSTER_VERSION),
    });
    let is_last = |attempt: &u64| {
        w.acquire(0, 0, 0);
        fail(&mut w, 0, code, held(*attempt));
        w.job(0).status == JobStatus::Failed
    };
    (1..1000).find(is_last).expect("the job never ends")
}

#[test]
fn only_attempts_that_gain_less_than_one_percent_count_against_the_limit() {
    for limit in [1, 3, 10] {
        let count = |held| attempts(SCHEDULING_CLUSTER_VERSION, limit, OUTAGE, held) - u64::from(limit);
        assert_eq!(count(|n| 4 * n), 100, "1% each, and then more than there is");
        assert_eq!(count(|n| 3 * n), 0, "a trickle");
        assert_eq!(count(|_| 200), 1, "the same bytes again");
        assert_eq!(count(|n| n % 2 * 200), 1, "bytes that are lost and regained");
    }
}

#[test]
fn attempt_with_wrong_content_or_a_permanent_failure_counts_even_if_it_made_progress() {
    for (code, expected) in [
        ("checksum_mismatch", 3),
        ("source_changed", 3),
        ("source_forbidden", 1),
    ] {
        assert_eq!(
            attempts(SCHEDULING_CLUSTER_VERSION, 3, code, |n| 40 * n),
            expected,
            "{code}"
        );
    }
}

#[test]
fn job_from_an_earlier_cluster_version_keeps_its_rule_for_counting_attempts() {
    let count = |limit, held| attempts(PROGRESS_CLUSTER_VERSION, limit, OUTAGE, held);
    assert_eq!([1, 3, 4].map(|limit| count(limit, |n| 4 * n)), [1, 103, 4]);
    assert_eq!(count(3, |n| n % 2 * 200), 6);
}

/// Whether the job completes if the seed has the failures `downloads`, and then a target has the failures
/// `replications`. Each is a failure code and the MiB that the node has. All other attempts succeed.
fn completes(max_attempts: u32, downloads: &[(&str, u64)], replications: &[(&str, u64)]) -> bool {
    let mut w = with_job(SCHEDULING_CLUSTER_VERSION, max_attempts);
    for (code, held_mib) in downloads {
        w.acquire(0, 0, 0);
        fail(&mut w, 0, code, *held_mib);
        if !w.job(0).is_live() {
            return false;
        }
    }
    w.acquire(0, 0, 0);
    w.seal(0, 0, 0);
    w.staged(0, 0);
    for (code, held_mib) in replications {
        w.replicate(0, &[1]);
        if *code == "lost" {
            w.staged(0, 1);
            w.lost(0, 1);
        } else {
            fail(&mut w, 1, code, *held_mib);
        }
    }
    w.replicate(0, &[1, 2]);
    w.staged(0, 1);
    w.staged(0, 2);
    w.job(0).status == JobStatus::Completed
}

fn failures(codes: &'static [&str]) -> impl Strategy<Value = Vec<(&'static str, u64)>> {
    prop::collection::vec((prop::sample::select(codes), 0..=400u64), 0..8)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn raising_the_attempt_limit_never_fails_a_job_that_completes_with_a_lower_limit(
        mut downloads in failures(&[OUTAGE, OUTAGE, "no_progress", "checksum_mismatch"]),
        replications in failures(&["no_progress", "no_progress", "root_mismatch", "lost"]),
        is_advancing: bool,
    ) {
        if is_advancing {
            downloads.sort_by_key(|(_, held_mib)| *held_mib);
        }
        let results = Vec::from_iter((1..=10).map(|limit| completes(limit, &downloads, &replications)));
        prop_assert!(results.is_sorted(), "{results:?}");
    }
}

#[test]
fn job_status_keeps_the_recorded_progress_of_a_target_that_failed_by_going_down() {
    let mut w = with_job(SCHEDULING_CLUSTER_VERSION, 3);
    w.acquire(0, 0, 0);
    w.replicate(0, &[1]);
    w.commit(Mutation::RecordProgress {
        node: node(1),
        progress: vec![(job_id(0), 70 * MIB)],
    });
    w.kill(1);
    let view = &w.job(0).views[1];
    assert_eq!((view.state, view.staged_bytes), (P::Failed, 70 * MIB));
}

#[test]
fn task_stopped_by_preemption_or_a_stalled_source_records_no_failure_or_error() {
    for version in [17, SCHEDULING_CLUSTER_VERSION] {
        let mut w = with_job(version, 1);
        for reason in [StopReason::Preempted, StopReason::SourceStalled] {
            w.acquire(0, 0, 0);
            w.commit(Mutation::StopTask {
                report: w.report(0, 0),
                reason,
                source_pause_ms: 0,
            });
            let (placement, view) = (w.placement(0, 0), &w.job(0).views[0]);
            assert_eq!((placement.state, &placement.last_error), (P::Planned, &None));
            assert_eq!((view.failures, &view.last_error), (0, &None));
        }
    }
}

#[test]
fn source_pause_applies_to_new_jobs_with_the_same_source_until_the_paused_jobs_end() {
    let mut w = World::at_version(SCHEDULING_CLUSTER_VERSION);
    w.create(0, 0, 0, &[0]);
    w.acquire(0, 0, 0);
    w.commit(Mutation::StopTask {
        report: w.report(0, 0),
        reason: StopReason::SourceStalled,
        source_pause_ms: 60_000,
    });
    let is_paused = |w: &mut World, job, source| {
        w.create_with(job, 0, 0, 1, &[1], |create| {
            create.sources = BlobRef::Inline(sources(source).encode().into())
        });
        w.state.source_paused_until_ms(&job_id(job)) > w.now
    };
    assert!(is_paused(&mut w, 1, 0) && !is_paused(&mut w, 2, 2));
    for job in [0, 1].map(job_id) {
        w.commit(Mutation::CancelJob {
            job,
            progress: Vec::new(),
        });
    }
    assert!(!is_paused(&mut w, 3, 0));
}

#[test]
fn cluster_version_upgrade_stops_a_download_on_the_seed_of_an_ended_job() {
    let mut w = World::at_version(SCHEDULING_CLUSTER_VERSION - 1);
    w.create(0, 0, 0, &[0]);
    w.create_with(1, 0, 0, 1, &[1], |create| {
        create.sources = BlobRef::Inline(sources(0).encode().into())
    });
    w.acquire(0, 0, 0);
    w.commit(Mutation::CancelJob {
        job: job_id(0),
        progress: Vec::new(),
    });
    assert_eq!(w.placement(0, 0).state, P::Acquiring);
    w.commit(Mutation::SetClusterVersion {
        version: SCHEDULING_CLUSTER_VERSION,
    });
    assert_eq!(w.placement(0, 0).state, P::Planned);
}

#[test]
fn progress_on_a_lost_copy_counts_from_zero() {
    for version in [PROGRESS_CLUSTER_VERSION, SCHEDULING_CLUSTER_VERSION] {
        let mut w = with_job(version, 3);
        w.acquire(0, 0, 0);
        w.replicate(0, &[1]);
        w.seal(0, 0, 0);
        fail(&mut w, 1, "no_progress", 300);
        w.replicate(0, &[1]);
        w.staged(0, 1);
        w.lost(0, 1);
        for (held_mib, failures) in [(100, 1), (200, 1), (200, 2)] {
            w.replicate(0, &[1]);
            fail(&mut w, 1, "no_progress", held_mib);
            assert_eq!(w.job(0).views[1].failures, failures);
        }
    }
}
