//! Runs long generated histories with every released command through each stored format.

use super::{
    properties::{Op, op, request_op, resolve},
    *,
};
use crate::log::Entry;
use proptest::{prelude::*, strategy::ValueTree, test_runner::TestRunner};
use std::{collections::BTreeSet, fmt::Write as _};

const NODES: usize = 4;
/// The cluster version from which entries have numbered fields.
const RECORDS_CLUSTER_VERSION: u32 = 12;

/// Histories that start at a cluster version from 1 to `newest`, and may rise to it.
fn histories(count: u32, newest: u32) -> impl Iterator<Item = Vec<Command>> {
    let ops = prop::collection::vec((prop_oneof![op(), request_op()], 0u64..20_000), 300);
    let mut runner = TestRunner::deterministic();
    (0..count).map(move |number| {
        let version = if number % 2 == 0 {
            newest
        } else {
            1 + number / 2 % newest
        };
        let nodes = (0..NODES).map(|i| Op::Register {
            i,
            store: 0,
            stale: false,
        });
        let start = nodes.chain([Op::Version { version }]).map(|op| (op, 1));
        let (mut state, mut history, mut now_ms) = (State::new(), Vec::new(), START_MS);
        for (op, pause_ms) in start.chain(ops.new_tree(&mut runner).unwrap().current()) {
            now_ms += pause_ms;
            let is_allowed = !matches!(op, Op::Version { version } if version > newest);
            if let Some(command) = resolve(&op, &state, &history, now_ms).filter(|_| is_allowed) {
                state.apply(history.len() as u64 + 1, &command);
                history.push(command);
            }
        }
        history
    })
}

/// The variant number of the command, and that of its payload if it has one.
fn variant(command: &Command) -> (u8, Option<u8>) {
    let bytes = command.encode();
    (bytes[1], (19..=24).contains(&bytes[1]).then(|| bytes[2]))
}

/// `scripts/test-replay.sh` sets the environment variables, and replays the written file through an earlier release.
#[test]
fn histories_apply_every_released_command() {
    let file = std::env::var_os("MOONCAKE_WRITE_HISTORIES");
    let newest =
        std::env::var("MOONCAKE_HISTORY_VERSION").map_or(TEAMS_CLUSTER_VERSION, |text| text.parse().unwrap());
    let (mut applied, mut text) = (BTreeSet::new(), String::new());
    for history in histories(if file.is_some() { 400 } else { 100 }, newest) {
        let mut state = State::new();
        writeln!(text, "snapshot {}", hex(&state.encode_snapshot())).unwrap();
        for (index, command) in (1..).zip(&history) {
            let version = state.cluster_version();
            let bytes = match version < RECORDS_CLUSTER_VERSION {
                true => command.encode(),
                false => Entry::try_from(command.clone()).unwrap().encode().unwrap(),
            };
            if !state.apply(index, command).reply.is_refusal() {
                applied.insert(variant(command));
            }
            writeln!(text, "{index} {}", hex(&bytes)).unwrap();
        }
    }
    let plain = (0..19).chain([25]).map(|number| (number, None));
    let payloads = (19..).zip([8, 7, 12, 2, 3, 7]);
    let nested = payloads.flat_map(|(number, variants)| (0..variants).map(move |at| (number, Some(at))));
    assert_eq!(applied, BTreeSet::from_iter(plain.chain(nested)));
    if let Some(file) = file {
        std::fs::write(file, text).unwrap();
    }
}

fn hex(bytes: &[u8]) -> String {
    String::from_iter(bytes.iter().map(|byte| format!("{byte:02x}")))
}

#[test]
fn entries_and_snapshots_round_trip_at_every_cluster_version() {
    for history in histories(44, SUPPORTED_CLUSTER_VERSION) {
        let (mut released, mut logged) = (State::new(), State::new());
        for (index, command) in (1..).zip(&history) {
            let version = released.cluster_version();
            let expected = released.apply(index, command);
            if command.required_version() > version {
                continue;
            }
            let bytes = command.entry().encode().unwrap();
            assert_eq!(Entry::decode(&bytes), Ok(command.entry()));
            assert_eq!(logged.apply_encoded(index, &bytes), Ok(expected), "{command:?}");
            if index % 10 == 0 {
                invariants::check(&logged).unwrap();
                logged = State::decode_snapshot(&logged.encode_snapshot()).unwrap();
            }
            assert_eq!(logged.data, released.data, "{command:?}");
        }
    }
}

/// Each file has logs as the release of that cluster version wrote them: every entry with its reply, and the final
/// snapshot.
#[test]
fn frozen_logs_replay_to_the_same_replies_and_states() {
    type Log = (Vec<(Vec<u8>, Reply)>, Vec<u8>);
    for version in [2, 4, 7, 11, 14, 18, 21] {
        let file = std::fs::read(format!("tests/replays/version_{version}.bin")).unwrap();
        let logs: Vec<Log> = postcard::from_bytes(&file).unwrap();
        assert_eq!(logs.len(), 4);
        for (entries, snapshot) in logs {
            let mut state = State::new();
            for (index, (bytes, reply)) in (1..).zip(entries) {
                assert_eq!(
                    state.apply_encoded(index, &bytes).unwrap().reply,
                    reply,
                    "{version}, {index}"
                );
            }
            // A master that starts from the snapshot must agree with one that replays the log, before and after the
            // cluster version is raised.
            let mut read = State::decode_snapshot(&snapshot).unwrap();
            for version in [state.cluster_version(), SUPPORTED_CLUSTER_VERSION] {
                let raise = log::Mutation::SetClusterVersion { version }.at(0);
                state.apply_entry(u64::MAX, raise.clone());
                read.apply_entry(u64::MAX, raise);
                assert_eq!(state.data, read.data, "{version}");
                invariants::check(&read).unwrap();
            }
        }
    }
}

#[test]
fn snapshot_with_unknown_field_and_later_cluster_version_needs_a_newer_program() {
    use mooncake_proto::codec::CodecError;
    let decode = |version| {
        let mut state = State::new();
        state.apply(1, &Command::SetClusterVersion { version, now_ms: 0 });
        let mut bytes = state.encode_snapshot();
        bytes[1] += 1;
        bytes.extend([99, 1]);
        State::decode_snapshot(&bytes).unwrap_err()
    };
    std::assert_matches!(decode(SUPPORTED_CLUSTER_VERSION), CodecError::Damaged(_));
    std::assert_matches!(
        decode(SUPPORTED_CLUSTER_VERSION + 1),
        CodecError::UnknownVersion { .. }
    );
}
