//! An attempt that made progress does not count against the default limit.

use super::*;
use crate::version::PROGRESS_CLUSTER_VERSION;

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

/// Fails downloads, each with the MiB that `held` gives for its number, until the job has failed.
fn attempts(version: u32, max_attempts: u32, code: &str, held: fn(u64) -> u64) -> u64 {
    let mut w = with_job(version, max_attempts);
    let is_last = |attempt: &u64| {
        w.acquire(0, 0, 0);
        fail(&mut w, 0, code, held(*attempt));
        w.job(0).status == JobStatus::Failed
    };
    (1..1000).find(is_last).expect("the job never ends")
}

#[test]
fn only_attempts_without_a_real_share_of_new_bytes_count() {
    let count = |held| attempts(PROGRESS_CLUSTER_VERSION, 3, OUTAGE, held);
    assert_eq!(count(|n| 4 * n), 103, "1% each, and then more than there is");
    assert_eq!(count(|n| 3 * n), 3, "a trickle");
    assert_eq!(count(|_| 200), 4, "the same bytes again");
    assert_eq!(count(|n| n % 2 * 200), 6, "bytes that are lost and regained");
}

#[test]
fn progress_does_not_excuse_other_limits_or_wrong_content() {
    let count = |version, max_attempts, code| attempts(version, max_attempts, code, |n| 40 * n);
    assert_eq!(count(OUTCOMES_CLUSTER_VERSION, 3, OUTAGE), 3);
    for (max_attempts, code, expected) in [
        (1, OUTAGE, 1),
        (4, OUTAGE, 4),
        (3, "checksum_mismatch", 3),
        (3, "source_changed", 3),
        (3, "source_forbidden", 1),
    ] {
        assert_eq!(
            count(PROGRESS_CLUSTER_VERSION, max_attempts, code),
            expected,
            "{code}"
        );
    }
}

#[test]
fn progress_on_a_lost_copy_counts_from_zero() {
    let mut w = with_job(PROGRESS_CLUSTER_VERSION, 3);
    w.acquire(0, 0, 0);
    w.replicate(0, &[1]);
    w.seal(0, 0, 0);
    w.staged(0, 1);
    w.lost(0, 1);
    for (held_mib, failures) in [(100, 1), (200, 1), (200, 2)] {
        w.replicate(0, &[1]);
        fail(&mut w, 1, "no_progress", held_mib);
        assert_eq!(w.job(0).views[1].failures, failures);
    }
}
