//! Fencing tokens in a cluster that takes over the nodes of a lost one.

use super::{
    placement::{apply, upgraded},
    *,
};

pub fn commands() -> [(&'static str, Command); 1] {
    [(
        "21_raise_attempts",
        PlacementChange::RaiseAttempts { floor: 700 }.at(0),
    )]
}

#[test]
fn minimum_attempt_number_only_rises_and_is_gated_by_cluster_version() {
    let (mut state, version) = (upgraded(), REBUILD_CLUSTER_VERSION);
    let raise = |floor| PlacementChange::RaiseAttempts { floor }.at(0);
    assert_eq!(apply(&mut state, raise(700)), Reply::Gated { required: version });
    apply(&mut state, Command::SetClusterVersion { version, now_ms: 0 });
    for (floor, expected) in [(700, 700), (5, 700), (u64::MAX, 1 << 48)] {
        assert_eq!(apply(&mut state, raise(floor)), Reply::Done);
        state = State::decode_snapshot(&state.encode_snapshot()).unwrap();
        assert_eq!(state.attempt_floor(), expected);
        assert_eq!(state.model_version(&model()).unwrap().attempts, expected);
    }
}

#[test]
fn cluster_identity_is_set_once_and_ignores_later_attempts_to_set_it() {
    let set = |disk: &str| {
        log::Mutation::SetIdentity {
            disk_ids: vec![disk.into()],
        }
        .at(1_000)
    };
    check_file(
        &format!("{NUMBERED}/30_set_identity.hex"),
        &set("a").encode().unwrap(),
    );

    let mut state = State::new();
    let entries = [
        log::Mutation::SetClusterVersion { version: 19 }.at(0),
        set("a"),
        log::Mutation::RaiseRecoveryEpoch { epoch: 7 }.at(0),
        set("b"),
    ];
    for (index, entry) in (1..).zip(entries) {
        assert_eq!(state.apply_entry(index, entry).reply, Reply::Done);
    }
    check_file(
        &format!("{NUMBERED}/snapshot_with_identity.hex"),
        &state.encode_snapshot(),
    );
    assert_eq!(
        State::decode_snapshot(&state.encode_snapshot())
            .unwrap()
            .identity(),
        ["a"]
    );
}
