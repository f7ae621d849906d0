//! Tests of how jobs end, what is pruned, and of guarantees about time, versions and encodings.

use super::*;

#[test]
fn canceling_a_job_records_its_progress_and_stops_transfers_that_no_other_job_needs() {
    let mut w = World::new(3);
    w.create(0, 0, 0, &[0, 1, 2]);
    w.create(1, 0, 1, &[1]);
    w.acquire(0, 0, 0);
    w.replicate(0, &[1, 2]);
    let progress = vec![(1, 4096), (2, 99 * MIB), (9, 1)];
    assert_eq!(
        w.apply(Command::CancelJob {
            job: job_id(0),
            progress,
            now_ms: w.now
        }),
        Reply::Done
    );
    assert_eq!(
        (w.job_status(0), w.views(0)),
        (J::Canceled, vec![P::Acquiring; 3]),
        "as they stood"
    );
    assert_eq!(w.job(0).last_error.as_deref(), Some("canceled"));
    let views = &w.job(0).views;
    assert!(views.iter().all(|v| v.last_error.as_deref() == Some("canceled")));
    assert_eq!((views[1].staged_bytes, views[2].staged_bytes), (4096, MIB));
    assert_eq!(w.placement(0, 2).state, P::Planned, "nobody wants it there");
    assert_eq!(
        w.placement(0, 0).state,
        P::Acquiring,
        "the other job follows this download"
    );
    w.seal(0, 0, 0);
    w.staged(0, 1);
    assert_eq!(w.job_status(1), J::Completed);
    assert_eq!(
        w.apply(Command::CancelJob {
            job: job_id(1),
            progress: vec![],
            now_ms: w.now
        }),
        Reply::JobTerminal { status: J::Completed }
    );
    let reply = w.apply(Command::CancelJob {
        job: job_id(7),
        progress: vec![],
        now_ms: w.now,
    });
    assert_eq!(reply, Reply::JobNotFound);
    // Canceling the last job that needs the download stops it.
    w.create(2, 1, 0, &[0, 1]);
    w.acquire(2, 1, 0);
    w.apply(Command::CancelJob {
        job: job_id(2),
        progress: vec![],
        now_ms: w.now,
    });
    assert_eq!(w.placement(1, 0).state, P::Planned);
    assert!(
        w.seal(1, 0, 0).is_refusal(),
        "what it still reports changes nothing"
    );
    assert!(w.fail(1, 0, "late", false).is_refusal());
}

#[test]
fn job_fails_and_its_download_stops_when_its_deadline_is_reached() {
    let mut w = World::new(2);
    let deadline = w.now + 5000;
    w.create_with(0, 0, 0, 0, &[0, 1], |c| c.deadline_ms = Some(deadline));
    w.acquire(0, 0, 0);
    assert_eq!(w.state.next_deadline_ms(), Some(deadline));
    w.apply(Command::Tick { now_ms: deadline - 1 });
    assert_eq!(w.job_status(0), J::Seeding);
    w.apply(Command::Tick { now_ms: deadline });
    assert_eq!(
        (w.job_status(0), w.views(0)),
        (J::Failed, vec![P::Failed, P::Failed])
    );
    assert!(w.job(0).last_error.as_ref().unwrap().contains("deadline of 5 s"));
    assert_eq!(w.state.next_deadline_ms(), None);
    assert_eq!(w.placement(0, 0).state, P::Planned, "stopped");
}

#[test]
fn new_recovery_epoch_gives_running_attempts_new_fencing_tokens() {
    let mut w = World::new(2);
    w.create(0, 0, 0, &[0, 1]);
    w.acquire(0, 0, 0);
    w.replicate(0, &[1]);
    let old = w.staged_report(0, 1);
    assert_eq!(
        w.apply(Command::RaiseRecoveryEpoch {
            epoch: 5,
            now_ms: w.now
        }),
        Reply::Done
    );
    assert_eq!(w.views(0), [P::Acquiring, P::Acquiring]);
    assert_eq!(
        w.placement(0, 0).fence,
        Fence {
            recovery_epoch: 5,
            attempt: 3
        }
    );
    assert_eq!(
        w.placement(0, 1).fence,
        Fence {
            recovery_epoch: 5,
            attempt: 4
        }
    );
    w.seal(0, 0, 0);
    assert!(w.apply(old).is_refusal());
    w.staged(0, 0);
    w.staged(0, 1);
    assert_eq!(w.job_status(0), J::Completed);
    assert!(
        w.apply(Command::RaiseRecoveryEpoch {
            epoch: 4,
            now_ms: w.now
        })
        .is_refusal()
    );
}

#[test]
fn prune_keeps_only_the_newest_jobs_and_job_ids_within_the_count_limits() {
    let mut w = World::new(1);
    let limits = Limits {
        max_terminal_jobs: 2,
        max_ids: 1,
        ..Limits::default()
    };
    w.apply(Command::SetLimits {
        limits,
        now_ms: w.now,
    });
    for job in 0..5 {
        w.create(job, 0, 0, &[0]);
        w.now += 1;
        w.apply(Command::CancelJob {
            job: job_id(job),
            progress: vec![],
            now_ms: w.now,
        });
    }
    w.apply(Command::Prune { now_ms: w.now });
    let kept: Vec<_> = w.state.jobs().map(|(id, _)| id.clone()).collect();
    assert_eq!(kept, [job_id(3), job_id(4)], "the newest");
    assert!(w.state.past_job(&job_id(2)).is_some() && w.state.past_job(&job_id(1)).is_none());
    assert!(!w.state.prune_due(w.now));
    let newest: Vec<_> = w
        .state
        .jobs_newest_first(None)
        .map(|(id, _)| id.clone())
        .collect();
    assert_eq!(newest, [job_id(4), job_id(3)]);
    let token = (w.job(4).created_ms(), job_id(4));
    assert_eq!(
        w.state
            .jobs_newest_first(Some(token))
            .map(|(id, _)| id.clone())
            .collect::<Vec<_>>(),
        [job_id(3)]
    );
}

#[test]
fn pruned_model_or_node_returns_with_a_higher_generation_or_incarnation() {
    let mut w = World::new(2);
    w.create(0, 0, 0, &[0]);
    w.acquire(0, 0, 0);
    w.apply(Command::CancelJob {
        job: job_id(0),
        progress: vec![],
        now_ms: w.now,
    });
    w.kill(1);
    w.now += Limits::default().unsealed_ttl_ms;
    w.apply(Command::Prune { now_ms: w.now });
    assert!(w.state.model_version(&model(0)).is_none());
    w.create(1, 0, 0, &[0]);
    let version = w.state.model_version(&model(0)).unwrap();
    assert_eq!((version.generation, version.attempts), (2, 1));
    w.now += Limits::default().down_node_ttl_ms;
    w.apply(Command::Prune { now_ms: w.now });
    assert!(w.state.node(&node(1)).is_none());
    assert_eq!(w.register(1, "disk", 0), Reply::Registered { incarnation: 2 });
}

#[test]
fn state_time_does_not_decrease_when_a_command_has_an_earlier_timestamp() {
    let mut w = World::new(1);
    w.now = START_MS + 1000;
    w.create(0, 0, 0, &[0]);
    w.now = START_MS;
    w.acquire(0, 0, 0);
    assert_eq!(w.job(0).transitions[&J::Seeding], START_MS + 1000);
    assert_eq!(w.state.time_ms(), START_MS + 1000);
}

#[test]
fn cluster_version_never_decreases_and_gates_commands() {
    let mut w = World::new(1);
    assert!(
        w.apply(Command::SetClusterVersion {
            version: 0,
            now_ms: w.now
        })
        .is_refusal()
    );
    assert_eq!(
        w.apply(Command::SetClusterVersion {
            version: 1,
            now_ms: w.now
        }),
        Reply::Done
    );
    w.state.data.cluster_version = 0;
    let reply = w.state.apply(99, &Command::Tick { now_ms: w.now }).reply;
    assert_eq!(reply, Reply::Gated { required: 1 });
}

#[test]
fn command_or_snapshot_that_is_damaged_or_has_a_newer_format_fails_to_decode() {
    let bytes = Command::Tick { now_ms: 1 }.encode();
    assert!(Command::decode(&[]).is_err());
    assert!(Command::decode(&[2, bytes[1], bytes[2]]).is_err());
    assert!(Command::decode(&[&bytes[..], &[0]].concat()).is_err());
    let snapshot = World::new(2).state.encode_snapshot();
    assert!(State::decode_snapshot(&snapshot[..snapshot.len() - 1]).is_err());
    assert!(State::decode_snapshot(&[&[99], &snapshot[1..]].concat()).is_err());
}

/// When a thousand jobs want one model, a command for one of them must not copy the records of the others.
#[test]
fn command_for_one_job_does_not_clone_the_record_of_another_job() {
    let mut w = World::new(4);
    w.create(0, 0, 0, &[0, 1]);
    w.create(1, 0, 0, &[0, 2]);
    w.acquire(0, 0, 0);
    w.seal(0, 0, 0);
    let before = w.state.clone();
    w.replicate(0, &[1]);
    w.staged(0, 1);
    assert_eq!(w.job(1), before.job(&job_id(1)).unwrap());
    assert!(std::ptr::eq(w.job(1), before.job(&job_id(1)).unwrap()));
    assert!(!std::ptr::eq(w.job(0), before.job(&job_id(0)).unwrap()));
}

#[test]
fn cancel_command_with_progress_for_the_most_targets_fits_in_one_entry() {
    let command = Command::CancelJob {
        job: JobId("j".repeat(128)),
        progress: (0..=mooncake_proto::manifest::MAX_TARGETS as u32)
            .map(|i| (i, u64::MAX))
            .collect(),
        now_ms: u64::MAX,
    };
    command.entry().encode().unwrap();
}
