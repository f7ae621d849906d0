//! Keys and their revocation, which cluster version 23 introduces.

use super::*;
use crate::{MAX_REVOKED_KEYS, keys::MAX_KEYS};
use log::Mutation;

fn key(number: usize) -> Digest {
    Digest::sha256(&(number as u64).to_le_bytes())
}

fn node_key(number: usize) -> Mutation {
    Mutation::SetNodeKey {
        node: node(),
        key: key(number),
        owner: node().to_string(),
        enforces_revocations: true,
    }
}

fn master_key(number: usize) -> Mutation {
    Mutation::SetMasterKey {
        id: 2,
        key: key(number),
        owner: "master 2".into(),
    }
}

fn revoke(number: usize) -> Mutation {
    Mutation::RevokeKey {
        key: key(number),
        owner: Some("*".into()),
    }
}

fn apply(state: &mut State, mutations: impl IntoIterator<Item = Mutation>) {
    for mutation in mutations {
        let entry = mutation.at(state.time_ms() + 1);
        commit(state, entry);
    }
}

fn upgraded_state() -> State {
    let mut state = state();
    apply(&mut state, [Mutation::SetClusterVersion { version: 23 }]);
    state
}

#[test]
fn key_log_entries_and_snapshot_match_their_golden_files() {
    let mut state = upgraded_state();
    for (name, mutation) in [
        ("38_set_node_key", node_key(0)),
        ("38_set_master_key", master_key(1)),
        ("38_revoke_key", revoke(2)),
        ("38_unrevoke_key", Mutation::UnrevokeKey { key: key(3) }),
    ] {
        let entry = mutation.clone().at(1_000);
        let bytes = entry.encode().unwrap();
        check_file(&format!("{NUMBERED}/{name}.hex"), &bytes);
        assert_eq!(entry.required_version(), 23);
        assert_eq!(log::Entry::decode(&bytes), Ok(entry), "{name}");
        apply(&mut state, [mutation]);
    }
    let name = format!("{NUMBERED}/snapshot_with_keys.hex");
    check_file(&name, &state.encode_snapshot());
    let state = State::decode_snapshot(&read_file(&name)).unwrap();
    assert_eq!(
        (state.node_key(&node()), state.master_key(2)),
        (Some(key(0)), Some(key(1)))
    );
    assert_eq!([2, 3].map(|number| state.is_revoked(&key(number))), [true, false]);
}

#[test]
fn node_is_locked_out_whether_its_key_is_recorded_before_or_after_the_revocation() {
    for mutations in [[node_key(0), revoke(0)], [revoke(0), node_key(0)]] {
        let mut state = upgraded_state();
        let held = Mutation::ReportHeld {
            report: state.report_id(&model(), &node()).unwrap(),
            seal: seal(Algorithm::Blake3),
            local_path: "/m".into(),
        };
        apply(&mut state, [held]);
        assert!(state.is_staged(&model(), &node()));
        apply(&mut state, mutations);
        assert!(state.is_down(&node()));
        assert!(!state.is_staged(&model(), &node()));
        crate::invariants::incarnations_match(&state).unwrap();
        let incarnation = state.node(&node()).unwrap().incarnation;
        apply(&mut state, [node_key(0), revoke(0)]);
        assert_eq!(state.node(&node()).unwrap().incarnation, incarnation);
    }
}

#[test]
fn full_table_forgets_the_oldest_key_that_is_neither_revoked_nor_in_use() {
    let mut state = upgraded_state();
    apply(&mut state, [node_key(0), revoke(1)]);
    apply(&mut state, (2..=MAX_KEYS).map(master_key));
    assert_eq!(state.keys().count(), MAX_KEYS);
    assert_eq!(
        [0, 1, 2, 3].map(|number| state.key(&key(number)).is_some()),
        [true, true, false, true]
    );

    for number in 3..MAX_REVOKED_KEYS + 2 {
        state.data.keys.get_mut(&key(number)).unwrap().is_revoked = true;
    }
    let reply = state.apply_entry(400, revoke(0).at(1_000)).reply;
    assert!(matches!(reply, Reply::Conflict { .. }), "{reply:?}");
}
