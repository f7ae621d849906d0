//! Unconfirmed pins, which cluster version 23 introduces.

use super::*;
use log::Mutation;

fn confirmation(generation: u64) -> log::Entry {
    let (name, versions) = ("chat".into(), vec![model()]);
    Mutation::ConfirmPin {
        name,
        generation,
        versions,
    }
    .at(1_000)
}

#[test]
fn confirm_pin_log_entry_matches_its_golden_file() {
    let (entry, name) = (confirmation(7), format!("{NUMBERED}/32_confirm_pin.hex"));
    check_file(&name, &entry.encode().unwrap());
    assert_eq!(log::Entry::decode(&read_file(&name)), Ok(entry));
}

/// Creates the pin `chat` and returns its generation.
pub(super) fn create_pin(state: &mut State) -> u64 {
    let content = crate::PinContent {
        model: model(),
        manifest: state.model_version(&model()).unwrap().manifest,
        sources: state.jobs().next().unwrap().1.sources,
        total_size_bytes: 1,
        listed_by: None,
    };
    let settings = crate::PinSettings {
        nodes: [node()].into(),
        keep: 2,
        ..Default::default()
    };
    let change = Box::new(log::PinChange {
        content: Some(content),
        ..log::PinChange::new("chat".into(), 0, settings)
    });
    commit(state, Mutation::PutPin { change }.at(1_000));
    state.pin("chat").unwrap().generation
}

#[test]
fn restore_marks_pins_as_unconfirmed() {
    let mut state = state();
    commit(&mut state, Mutation::SetClusterVersion { version: 22 }.at(1_000));
    create_pin(&mut state);
    commit(&mut state, Mutation::SetClusterVersion { version: 23 }.at(1_000));
    state.distrust_pins();
    let name = format!("{NUMBERED}/snapshot_with_unconfirmed_pin.hex");
    check_file(&name, &state.encode_snapshot());
    let mut state = State::decode_snapshot(&read_file(&name)).unwrap();
    let pin = state.pin("chat").unwrap().clone();
    assert!(state.awaits_confirmation("chat", &pin));
    assert_eq!(state.witnesses("chat"), Some(&[node()].into()));
    commit(&mut state, confirmation(pin.generation));
    assert!(!state.is_frozen("chat", &pin));
}
