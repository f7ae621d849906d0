//! Tests of the causes of errors: their encodings, and that each lasts exactly as long as its error.

use super::{
    placement::{apply, upgraded},
    *,
};

fn cause() -> Cause {
    Cause::new("from_a_later_release", ", like other/model")
}

fn id() -> JobId {
    JobId("failing".into())
}

fn failure() -> Command {
    Operation::FailPlacements {
        node: node(),
        jobs: vec![id()],
        reason: "no space".into(),
    }
    .at(0)
}

pub fn commands() -> [(&'static str, Command); 1] {
    let (cause, command) = (cause(), Box::new(failure()));
    [(
        "24_fail_placements_because",
        AccessChange::Because { cause, command }.at(0),
    )]
}

fn failed_at(version: u32) -> State {
    let mut state = upgraded();
    apply(&mut state, Command::SetClusterVersion { version, now_ms: 0 });
    let (create, _) = state
        .derive_job(id(), Digest::new([3; 32]), &model(), vec![node()], 0)
        .unwrap();
    assert_eq!(
        apply(&mut state, Command::CreateJob(create)),
        Reply::Job { created: true }
    );
    let command = state.with_cause(failure(), cause());
    assert_eq!(apply(&mut state, command), Reply::Done);
    assert!(
        state
            .job(&id())
            .unwrap()
            .last_error
            .as_ref()
            .unwrap()
            .ends_with("no space")
    );
    state
}

#[test]
fn snapshot_format_8_keeps_failure_causes_until_their_job_is_pruned() {
    let mut state = check_snapshot(SNAPSHOT_8, &failed_at(CAUSES_CLUSTER_VERSION));
    let causes = |state: &State| [None, Some(&node())].map(|node| state.cause(&id(), node).cloned());
    assert_eq!(causes(&state), [Some(cause()), Some(cause())]);
    let now_ms = state.time_ms() + state.limits().job_ttl_ms + 1;
    apply(&mut state, Command::Prune { now_ms });
    assert_eq!(causes(&state), [None, None]);
}

#[test]
fn failure_cause_is_not_recorded_before_the_cluster_version_that_supports_it() {
    let mut state = failed_at(ACCESS_CLUSTER_VERSION);
    assert_eq!(state.cause(&id(), None), None);
    let [(_, command)] = commands();
    let wrapped = state.attributed(command.clone(), Some(&Author::default()));
    for command in [command, wrapped] {
        assert_eq!(
            apply(&mut state, command),
            Reply::Gated {
                required: CAUSES_CLUSTER_VERSION
            }
        );
    }
}
