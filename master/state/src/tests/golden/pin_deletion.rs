//! The deletion of a pin at a given generation, which cluster version 23 introduces.

use super::{restored_pins::create_pin, *};
use log::Mutation;

fn deletion(generation: u64) -> log::Entry {
    Mutation::DeletePin {
        name: "chat".into(),
        owned: None,
        generation: Some(generation),
    }
    .at(1_000)
}

#[test]
fn deletion_with_a_generation_matches_its_golden_file() {
    let name = format!("{NUMBERED}/39_delete_pin_with_generation.hex");
    check_file(&name, &deletion(7).encode().unwrap());
    assert_eq!(log::Entry::decode(&read_file(&name)), Ok(deletion(7)));
}

#[test]
fn delayed_deletion_spares_a_pin_that_was_created_again() {
    let mut state = state();
    commit(&mut state, Mutation::SetClusterVersion { version: 23 }.at(1_000));
    let first = create_pin(&mut state);
    commit(&mut state, deletion(first));
    assert!(state.pin("chat").is_none());

    create_pin(&mut state);
    let reply = state.apply_entry(400, deletion(first)).reply;
    assert!(matches!(reply, crate::Reply::Stale { .. }), "{reply:?}");
    assert!(state.pin("chat").is_some());
}
