//! Tests that a job never completes with a copy that is known to be lost, and fails only on its own sources.

use super::*;
use log::{ExtraDigests, JobRequest, Mutation};
use mooncake_proto::api::WarningCode;

impl World {
    pub(super) fn at_version(version: u32) -> Self {
        let mut world = Self::new(3);
        world.commit(Mutation::SetClusterVersion { version });
        world
    }

    pub(super) fn commit(&mut self, mutation: Mutation) {
        let entry = mutation.at(self.now);
        let reply = self.apply_encoded(&entry, &entry.encode().unwrap());
        assert!(!reply.is_refusal(), "{reply:?}");
    }

    fn warns(&self, job: usize, code: WarningCode) -> bool {
        self.job(job).warnings.iter().any(|warning| warning.is(code))
    }
}

/// A state in which job 0 is staged on nodes 0 and 1, and waits for node 2.
fn waiting_for_one(version: u32) -> World {
    let mut w = World::at_version(version);
    w.create(0, 0, 0, &[0, 1, 2]);
    w.acquire(0, 0, 0);
    w.replicate(0, &[1, 2]);
    w.seal(0, 0, 0);
    w.staged(0, 0);
    w.staged(0, 1);
    w
}

fn remove(w: &mut World) {
    w.kill(1);
    w.commit(Mutation::RemoveNode {
        node: node(1),
        force: false,
    });
}

fn drain(w: &mut World) {
    w.commit(Mutation::SetDraining {
        node: node(1),
        draining: true,
    });
}

#[test]
fn completion_waits_until_a_lost_copy_is_staged_again() {
    let losses: [fn(&mut World); 4] = [
        |w| _ = w.lost(0, 1),
        |w| {
            w.commit(Mutation::ReportLost {
                report: w.report(0, 1),
                damage: Some("bit rot".into()),
            })
        },
        |w| _ = w.register(1, "new disk", 1),
        |w| {
            remove(w);
            w.register(1, "new disk", 0);
        },
    ];
    for (lose, version) in losses
        .into_iter()
        .flat_map(|lose| [(lose, RELOADS_CLUSTER_VERSION), (lose, OUTCOMES_CLUSTER_VERSION)])
    {
        let mut w = waiting_for_one(version);
        lose(&mut w);
        w.commit(Mutation::SetClusterVersion {
            version: OUTCOMES_CLUSTER_VERSION,
        });
        w.staged(0, 2);
        w.replicate(0, &[1]);
        assert_eq!(
            (w.job_status(0), w.views(0)),
            (J::Replicating, vec![P::Staged; 3])
        );
        assert!(w.warns(0, WarningCode::CopyLost));
        w.staged(0, 1);
        assert_eq!(w.job_status(0), J::Completed);
    }
}

#[test]
fn lost_copy_that_cannot_return_fails_its_placement() {
    let endings: [fn(&mut World); 4] = [
        |w| {
            w.lost(0, 1);
            w.kill(1);
        },
        |w| {
            w.lost(0, 1);
            w.replicate(0, &[1]);
            w.fail(0, 1, "disk_full", false);
        },
        |w| {
            drain(w);
            w.lost(0, 1);
        },
        |w| {
            for _ in 0..w.job(0).max_attempts {
                w.lost(0, 1);
                w.replicate(0, &[1]);
                w.staged(0, 1);
            }
            w.lost(0, 1);
        },
    ];
    for end in endings {
        let mut w = waiting_for_one(OUTCOMES_CLUSTER_VERSION);
        end(&mut w);
        assert_eq!(w.job_status(0), J::Replicating);
        w.staged(0, 2);
        assert_eq!(
            (w.job_status(0), w.views(0)),
            (J::Failed, vec![P::Staged, P::Failed, P::Staged])
        );
        let view = &w.job(0).views[1];
        assert_eq!((&view.local_path, view.checksum_verified), (&None, false));
    }
}

#[test]
fn staged_node_that_is_down_or_removed_adds_only_a_warning() {
    for leave in [
        |w: &mut World| w.kill(1),
        |w: &mut World| {
            drain(w);
            remove(w);
        },
    ] {
        let mut w = waiting_for_one(OUTCOMES_CLUSTER_VERSION);
        leave(&mut w);
        w.staged(0, 2);
        assert_eq!(w.job_status(0), J::Completed);
        assert!(w.warns(0, WarningCode::CopyOffline));
    }
}

#[test]
fn failed_download_counts_only_for_the_jobs_that_named_its_source() {
    for (version, other) in [
        (RELOADS_CLUSTER_VERSION, J::Failed),
        (OUTCOMES_CLUSTER_VERSION, J::Seeding),
    ] {
        let mut w = World::at_version(version);
        w.create(0, 0, 0, &[0]);
        w.create_with(1, 0, 0, 0, &[0], |job| {
            job.sources = BlobRef::Inline(sources(0).encode().into())
        });
        w.create(2, 0, 0, &[0]);
        w.acquire(0, 0, 0);
        w.fail(0, 0, "source_forbidden", false);
        assert_eq!(
            [0, 1, 2].map(|job| w.job_status(job)),
            [J::Failed, J::Failed, other]
        );
        assert_eq!(w.job(2).views[0].last_error.is_some(), other == J::Failed);
    }
}

#[test]
fn job_with_an_untried_source_downloads_before_jobs_whose_sources_have_failed() {
    let mut w = World::at_version(OUTCOMES_CLUSTER_VERSION);
    (0..4).for_each(|job| w.create(job, 0, 0, &[0]));
    for job in 0..3 {
        w.acquire(job, 0, 0);
        w.fail(0, 0, "source_unavailable", true);
    }
    assert_eq!(w.placement(0, 0).not_before_ms, w.now + rules::retry_delay_ms(1));
    w.create_with(4, 0, 0, 0, &[0], |job| {
        job.sources = BlobRef::Inline(Sources(vec![String::new()]).encode().into())
    });
    assert!(
        [3, 0, 1, 2, 4]
            .map(|job| w.state.download_order(&job_id(job)))
            .is_sorted_by(|a, b| a < b)
    );
}

#[test]
fn seeds_stop_reading_a_source_once_all_its_jobs_have_ended() {
    let mut w = World::at_version(OUTCOMES_CLUSTER_VERSION);
    let mut request = Box::new(JobRequest::new(create_command(0, 0, 0, 0, &[0, 1, 2]).into()));
    (request.options.spare_seeds, request.options.extra_seeds) = (vec![node(1)], 1);
    w.commit(Mutation::CreateJob { request });
    w.create_with(1, 0, 0, 0, &[0], |job| {
        job.sources = BlobRef::Inline(sources(0).encode().into())
    });
    w.create(2, 0, 0, &[0, 1, 2]);
    w.acquire(0, 0, 0);
    w.replicate(0, &[1, 2]);
    for (job, seed) in [(0, P::Acquiring), (1, P::Planned)] {
        w.commit(Mutation::CancelJob {
            job: job_id(job),
            progress: Vec::new(),
        });
        assert_eq!(
            [0, 1, 2].map(|i| w.placement(0, i).state),
            [seed, P::Acquiring, P::Acquiring]
        );
    }
    assert!(w.warns(2, WarningCode::SourceNotRead));
    w.acquire(2, 0, 0);
    assert!(!w.warns(2, WarningCode::SourceNotRead));
    assert_eq!(
        [1, 2].map(|i| w.placement(0, i).state),
        [P::Planned, P::Acquiring]
    );
}

#[test]
fn job_verification_flags_and_warnings_reflect_the_downloads_check_of_extra_digests() {
    // The third field says whether the copies count as verified, before and from cluster version 22.
    let cases = [
        ("", Some(ExtraDigests::Matched), [true; 2], None),
        ("blake3:", None, [true, false], None),
        (
            "",
            Some(ExtraDigests::Unmatched("model.bin".into())),
            [false; 2],
            Some("checksum_not_matched"),
        ),
        ("", None, [false; 2], Some("checksum_not_checked")),
        ("sha256-", None, [true, false], Some("checksum_not_checked")),
    ];
    let at_both_versions = cases.into_iter().flat_map(|case| [(0, case.clone()), (1, case)]);
    for (at, (label, extra_digests, is_verified, warning)) in at_both_versions {
        let (version, is_verified) = ([21, 22][at], is_verified[at]);
        let (mut w, mut manifest) = (World::at_version(version), manifest(0, 0));
        manifest.files[0].checksum = Checksum::parse(&format!("{label}{}=", "A".repeat(43)));
        w.create_with(0, 0, 0, 0, &[0, 1], |job| {
            job.manifest = BlobRef::Inline(manifest.encode().into())
        });
        w.acquire(0, 0, 0);
        w.replicate(0, &[1]);
        w.commit(Mutation::Seal {
            report: w.report(0, 0),
            seal: seal(0),
            bucket_location: None,
            extra_digests,
        });
        w.staged(0, 0);
        w.staged(0, 1);
        assert!(
            w.job(0)
                .views
                .iter()
                .all(|view| view.checksum_verified == is_verified)
        );
        assert!(w.job(0).warnings.iter().map(|warning| &*warning.code).eq(warning));
    }
}

#[test]
fn no_finished_job_shows_the_path_of_a_lost_copy() {
    let mut w = World::at_version(OUTCOMES_CLUSTER_VERSION);
    w.create(0, 0, 0, &[1, 2]);
    w.acquire(0, 0, 0);
    w.replicate(0, &[1]);
    w.seal(0, 0, 0);
    for node in [0, 1] {
        w.staged(0, node);
        w.lost(0, node);
    }
    w.commit(Mutation::CancelJob {
        job: job_id(0),
        progress: Vec::new(),
    });
    assert_eq!(w.views(0), [P::Failed, P::Planned, P::Failed]);
    assert!(w.job(0).views.iter().all(|view| view.local_path.is_none()));
}

#[test]
fn loss_that_is_reported_twice_counts_once() {
    let mut w = waiting_for_one(OUTCOMES_CLUSTER_VERSION);
    w.lost(0, 1);
    w.commit(Mutation::ReportHeld {
        report: w.report(0, 1),
        seal: seal(0),
        local_path: "/stale".into(),
    });
    assert_eq!((w.lost(0, 1), w.job(0).views[1].failures), (Reply::Done, 1));
}

#[test]
fn lost_copy_is_not_verified_until_it_is_staged_again() {
    let mut w = waiting_for_one(OUTCOMES_CLUSTER_VERSION);
    w.lost(0, 1);
    assert!(!w.job(0).views[1].checksum_verified);
    w.replicate(0, &[1]);
    w.staged(0, 1);
    assert!(w.job(0).views[1].checksum_verified);
}

#[test]
fn job_completes_with_the_new_path_of_a_moved_store() {
    for version in [RELOADS_CLUSTER_VERSION, OUTCOMES_CLUSTER_VERSION] {
        let mut w = waiting_for_one(version);
        w.commit(Mutation::ReportHeld {
            report: w.report(0, 1),
            seal: seal(0),
            local_path: "/moved".into(),
        });
        w.commit(Mutation::SetClusterVersion {
            version: OUTCOMES_CLUSTER_VERSION,
        });
        w.staged(0, 2);
        assert_eq!(w.job(0).status, JobStatus::Completed);
        assert_eq!(w.job(0).views[1].local_path.as_deref(), Some("/moved"));
    }
}

#[test]
fn stalled_download_is_requeued_behind_other_jobs_without_using_up_an_attempt() {
    let mut w = World::at_version(OUTCOMES_CLUSTER_VERSION);
    (0..2).for_each(|job| w.create(job, 0, 0, &[0]));
    for turn in 0..20 {
        let (job, other) = (turn % 2, (turn + 1) % 2);
        w.acquire(job, 0, 0);
        w.fail(0, 0, YIELDED, true);
        assert!(w.state.download_order(&job_id(job)) > w.state.download_order(&job_id(other)));
        assert_eq!(w.job(job).views[0].failures, 0);
    }
    assert_eq!(w.state.failed_downloads(&job_id(0)), 10);
}

#[test]
fn new_job_with_an_already_failed_source_gets_no_precedence_in_the_download_order() {
    let mut w = World::at_version(OUTCOMES_CLUSTER_VERSION);
    w.create(0, 0, 0, &[0]);
    w.acquire(0, 0, 0);
    w.fail(0, 0, "source_unavailable", true);
    w.create_with(1, 0, 0, 1, &[1], |job| {
        job.sources = BlobRef::Inline(sources(0).encode().into())
    });
    let [failed, new] = [0, 1].map(|job| w.state.download_order(&job_id(job)));
    assert_eq!((w.state.failed_downloads(&job_id(0)), failed), (1, new));
}
