//! Compares the encoding of every command and of snapshots with golden files, because what an older release wrote must
//! stay readable.
//!
//! A difference means a broken upgrade, so do not regenerate a file. New commands get new files. To write the missing
//! ones, run: `MOONCAKE_WRITE_GOLDEN=1 cargo test -p mooncake-state --lib golden`

mod access;
mod causes;
mod jobs;
mod keys;
mod metadata;
mod pin_deletion;
mod placement;
mod policy;
mod rebuild;
mod restored_pins;
mod retention;
mod rollouts;
mod scheduling;
mod teams;

use super::commands::blob_parts;
use crate::{
    history::{COMMAND_VERSION, commands::*, versions::*},
    *,
};
use jobs::{job_commands, operations};
use mooncake_proto::{
    api::{NodeStatus, Warning},
    digest::{Algorithm, Digest},
    ids::{JobId, ModelRef, NodeId},
    manifest::{Checksum, Manifest, ManifestFile, ObjectIds, Seal, Sources},
};
use std::{collections::BTreeSet, fmt::Write as _, path::PathBuf};

const SNAPSHOT: &str = "snapshot_v1.hex";
/// The golden files of later snapshot formats. Format 2 added job priorities.
const SNAPSHOT_2: &str = "snapshot_v2.hex";
const SNAPSHOT_3: &str = "snapshot_v3.hex";
const SNAPSHOT_4: &str = "snapshot_v4.hex";
const SNAPSHOT_5: &str = "snapshot_v5.hex";
const SNAPSHOT_6: &str = "snapshot_v6.hex";
const SNAPSHOT_7: &str = "snapshot_v7.hex";
const SNAPSHOT_8: &str = "snapshot_v8.hex";
const SNAPSHOT_9: &str = "snapshot_v9.hex";
const SNAPSHOT_10: &str = "snapshot_v10.hex";
/// The directory with the same commands and states in the encoding of cluster version 12.
const NUMBERED: &str = "numbered";

fn model() -> ModelRef {
    ModelRef {
        model_id: "org/name".into(),
        revision: "r1".into(),
        format: "bin".into(),
        provider: "local".into(),
    }
}

fn node() -> NodeId {
    NodeId("127.0.0.1:25001".into())
}

fn job() -> JobId {
    JobId("019d3ca8-c2e7-7d73-ab73-445f9143d1eb".into())
}

fn report() -> ReportId {
    let fence = Fence {
        recovery_epoch: 1,
        attempt: 300,
    };
    ReportId {
        model: model(),
        generation: 2,
        node: node(),
        incarnation: 3,
        fence,
    }
}

fn seal(algorithm: Algorithm) -> Seal {
    Seal {
        block_size_bytes: 262_144,
        algorithm,
        root: Digest::new([0xab; 32]),
    }
}

fn create(manifest: BlobRef) -> Command {
    Command::CreateJob(Box::new(CreateJob {
        job: job(),
        request_digest: Digest::new([1; 32]),
        model: model(),
        manifest,
        sources: BlobRef::Stored(Digest::new([2; 32])),
        block_size_bytes: 262_144,
        algorithm: Algorithm::Sha256,
        seed: node(),
        targets: vec![node(), NodeId("[::1]:25002".into())],
        target_replica_count: 2,
        max_attempts: 3,
        deadline_ms: Some(1_800_000_060_000),
        warnings: vec![Warning {
            code: "c".into(),
            pointer: Some("/p".into()),
            detail: "d".into(),
        }],
        now_ms: 1_800_000_000_000,
    }))
}

fn commands() -> Vec<(&'static str, Command)> {
    let operations = operations().map(|(name, operation)| (name, operation.at(1_800_000_000_003)));
    job_commands()
        .into_iter()
        .chain(operations)
        .chain(policy::commands())
        .chain(placement::commands())
        .chain(placement::name_commands())
        .chain(metadata::commands())
        .chain(access::commands())
        .chain(causes::commands())
        .chain(rebuild::commands())
        .chain(rollouts::commands())
        .chain(teams::commands())
        .collect()
}

fn with_priority(command: Command, priority: i8) -> Command {
    match command {
        Command::CreateJob(create) => Command::CreateJobWithPriority { create, priority },
        other => panic!("{other:?} creates no job"),
    }
}

fn hex(bytes: &[u8]) -> String {
    let mut text = String::new();
    for line in bytes.chunks(32) {
        for byte in line {
            write!(text, "{byte:02x}").unwrap();
        }
        text.push('\n');
    }
    text
}

fn unhex(text: &str) -> Vec<u8> {
    let digits: Vec<u8> = text
        .chars()
        .filter_map(|c| c.to_digit(16))
        .map(|d| d as u8)
        .collect();
    digits.chunks(2).map(|d| d[0] << 4 | d[1]).collect()
}

fn directory() -> PathBuf {
    PathBuf::from("tests/golden")
}

#[test]
fn command_encodings_match_their_golden_files() {
    let write = std::env::var_os("MOONCAKE_WRITE_GOLDEN").is_some();
    for (name, command) in commands() {
        let path = directory().join(format!("{name}.hex"));
        let encoded = command.encode();
        if write && !path.exists() {
            std::fs::write(&path, hex(&encoded)).unwrap();
        }
        let golden = std::fs::read_to_string(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
        assert_eq!(hex(&encoded), golden, "the encoding of {name} changed");
        assert_eq!(
            Command::decode(&unhex(&golden)).unwrap(),
            command,
            "{name} is read as something else"
        );
    }
}

/// Every variant has a golden file under its fixed number, and every golden file has a command.
#[test]
fn every_command_has_a_golden_file() {
    let commands = commands();
    let mut numbers = BTreeSet::new();
    for (name, command) in &commands {
        let number = command.encode()[1];
        assert_eq!(
            name[..2].parse::<u8>().unwrap(),
            number,
            "{name} is variant {number}"
        );
        numbers.insert(number);
    }
    let last = *numbers.last().unwrap();
    assert_eq!(
        numbers.len(),
        usize::from(last) + 1,
        "a variant has no golden file"
    );
    // The next variant number must not decode, or a variant was added without a golden file.
    let unknown = [&[COMMAND_VERSION, last + 1][..], &[0; 600]].concat();
    let error = Command::decode(&unknown).unwrap_err().to_string();
    assert!(
        !error.contains("left over"),
        "variant {} exists but has no golden file",
        last + 1
    );
    let files = std::fs::read_dir(directory()).unwrap();
    let mut names: BTreeSet<_> = commands.iter().map(|(n, _)| format!("{n}.hex")).collect();
    names.extend(
        [
            SNAPSHOT,
            SNAPSHOT_2,
            SNAPSHOT_3,
            SNAPSHOT_4,
            SNAPSHOT_5,
            SNAPSHOT_6,
            SNAPSHOT_7,
            SNAPSHOT_8,
            SNAPSHOT_9,
            SNAPSHOT_10,
            NUMBERED,
        ]
        .map(str::to_owned),
    );
    for file in files {
        let name = file.unwrap().file_name().into_string().unwrap();
        assert!(names.contains(&name), "{name} belongs to no command");
    }
}

/// A state in which every table has an entry.
fn state() -> State {
    let manifest = Manifest {
        model: model(),
        file_manifest_version: "v1".into(),
        total_size_bytes: 4,
        files: vec![ManifestFile {
            path: "a".into(),
            size_bytes: 4,
            checksum: Checksum::Opaque("dummy".into()),
            artifact_key: "k".into(),
            chunk_size_bytes: 4,
            chunk_count: 1,
            object_prefix: "p".into(),
            objects: ObjectIds::derived("p", 1),
        }],
    };
    let sources = BlobRef::Inline(Sources(vec!["/src/a".into()]).encode().into());
    let Command::CreateJob(mut first) = create(BlobRef::Inline(manifest.encode().into())) else {
        unreachable!()
    };
    (first.sources, first.targets, first.algorithm) = (sources, vec![node()], Algorithm::Blake3);
    let mut second = first.clone();
    second.job = JobId("second".into());
    let mut third = first.clone();
    third.job = JobId("third".into());
    let mut commands = vec![commands().swap_remove(0).1, Command::CreateJob(first)];
    let now_ms = 1_800_000_000_001;
    let fence = Fence {
        recovery_epoch: 0,
        attempt: 1,
    };
    let report = ReportId {
        model: model(),
        generation: 1,
        node: node(),
        incarnation: 1,
        fence,
    };
    commands.extend([
        Command::AuthoriseAcquire {
            model: model(),
            generation: 1,
            attempt: 1,
            node: node(),
            incarnation: 1,
            job: job(),
            reserve_bytes: 4,
            now_ms,
        },
        Command::Seal {
            report: report.clone(),
            seal: seal(Algorithm::Blake3),
            now_ms,
        },
        Command::ReportStaged {
            report: report.clone(),
            seal: seal(Algorithm::Blake3),
            local_path: "/m".into(),
            checksum_verified: true,
            now_ms,
        },
        Command::SetLimits {
            limits: Limits {
                max_terminal_jobs: 0,
                ..Limits::default()
            },
            now_ms,
        },
        Command::Prune { now_ms },
        Command::ReportLost { report, now_ms },
        Command::CreateJob(second),
        Command::CancelJob {
            job: JobId("second".into()),
            progress: vec![(0, 2)],
            now_ms,
        },
        Command::CreateJob(third),
        Command::PutBlobPart {
            digest: Digest::new([9; 32]),
            index: 1,
            count: 2,
            total_bytes: 5,
            bytes: vec![1, 2, 3].into(),
            now_ms,
        },
    ]);
    let mut state = State::new();
    for (index, command) in (1..).zip(&commands) {
        let reply = state.apply(index, command).reply;
        assert!(!reply.is_refusal(), "{command:?}: {reply:?}");
    }
    state
}

/// [`state`] at the cluster version that supports priorities, with a job that has one.
fn prioritised() -> State {
    let mut state = state();
    let now_ms = 1_800_000_000_002;
    let reply = state.apply(
        100,
        &Command::SetClusterVersion {
            version: PRIORITY_CLUSTER_VERSION,
            now_ms,
        },
    );
    assert_eq!(reply.reply, Reply::Done);
    let third = state.job(&JobId("third".into())).unwrap();
    let bytes = state.blob(&third.manifest).unwrap().to_vec();
    let Command::CreateJob(mut urgent) = create(BlobRef::Inline(bytes.into())) else {
        unreachable!()
    };
    urgent.job = JobId("urgent".into());
    urgent.sources = BlobRef::Stored(third.sources);
    urgent.targets = vec![node()];
    let applied = state.apply(101, &with_priority(Command::CreateJob(urgent), 7));
    assert_eq!(applied.reply, Reply::Job { created: true });
    state
}

fn check_file(name: &str, encoded: &[u8]) {
    let path = directory().join(name);
    if std::env::var_os("MOONCAKE_WRITE_GOLDEN").is_some() && !path.exists() {
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, hex(encoded)).unwrap();
    }
    let golden = std::fs::read_to_string(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
    assert_eq!(hex(encoded), golden, "the encoding of {name} changed");
}

/// Applies an entry that must not be refused.
fn commit(state: &mut State, entry: log::Entry) {
    let reply = state.apply_entry(400, entry).reply;
    assert!(!reply.is_refusal(), "{reply:?}");
}

fn read_file(name: &str) -> Vec<u8> {
    unhex(&std::fs::read_to_string(directory().join(name)).unwrap())
}

/// Checks that the golden snapshot decodes to this state, and checks the state's encoding after a raise to cluster
/// version 12.
fn check_snapshot(name: &str, state: &State) -> State {
    let reread = |bytes: &[u8], state: &State| {
        let read = State::decode_snapshot(bytes).unwrap();
        assert_eq!(format!("{read:?}"), format!("{state:?}"));
        read
    };
    let mut upgraded = state.clone();
    upgraded.apply(
        1000,
        &Command::SetClusterVersion {
            version: 12,
            now_ms: 0,
        },
    );
    check_file(&format!("{NUMBERED}/{name}"), &upgraded.encode_snapshot());
    reread(&upgraded.encode_snapshot(), &upgraded);
    reread(&state.encode_snapshot(), state);
    reread(&read_file(name), state)
}

#[test]
fn log_entries_with_numbered_fields_match_their_golden_files() {
    for (name, command) in commands() {
        let entry = log::Entry::try_from(command).unwrap();
        let bytes = entry.encode().unwrap();
        check_file(&format!("{NUMBERED}/{name}.hex"), &bytes);
        assert_eq!(log::Entry::decode(&bytes), Ok(entry), "{name}");
    }
}

#[test]
fn log_entries_of_cluster_version_13_match_their_golden_files() {
    let download = log::Mutation::AuthoriseNetworkDownload {
        model: model(),
        generation: 1,
        attempt: 2,
        node: node(),
        incarnation: 3,
        job: job(),
    };
    let located = log::Mutation::Seal {
        report: report(),
        seal: seal(Algorithm::Blake3),
        bucket_location: Some("s3://models/chat/ 0123456789abcdef".into()),
        extra_digests: None,
    };
    for (name, mutation) in [
        ("26_authorise_network_download", download),
        ("26_seal_with_location", located),
    ] {
        let entry = mutation.at(1_000);
        let bytes = entry.encode().unwrap();
        check_file(&format!("{NUMBERED}/{name}.hex"), &bytes);
        assert_eq!(log::Entry::decode(&bytes), Ok(entry), "{name}");
    }
}

#[test]
fn log_entries_of_cluster_version_14_match_their_golden_files() {
    let mut slot = log::ReloadSlot::new(node(), "engine".into(), 7);
    slot.is_started = true;
    let reloads = |rejected| log::Mutation::SetReloads {
        name: "chat".into(),
        revision: 2,
        slots: vec![slot.clone()],
        failure: Some("why".into()),
        rejected,
        progress: Default::default(),
    };
    let mut change = Box::new(log::PinChange::new("chat".into(), 1, PinSettings::default()));
    (change.max_reloading, change.step, change.began) = ("10%".parse().ok(), Some(200), Some(9));
    (change.retry, change.unless_superseded, change.resume_reloads) = (true, true, true);
    for (name, mutation) in [
        ("27_begin_update", log::Mutation::BeginUpdate { pin: None }),
        ("27_set_reloads", reloads(None)),
        ("27_set_reloads_rejected", reloads(Some(model()))),
        ("27_put_pushed_pin", log::Mutation::PutPin { change }),
    ] {
        let entry = mutation.at(1_000);
        let bytes = entry.encode().unwrap();
        check_file(&format!("{NUMBERED}/{name}.hex"), &bytes);
        assert_eq!(log::Entry::decode(&bytes), Ok(entry), "{name}");
    }
}

#[test]
fn log_entries_of_cluster_version_18_match_their_golden_files() {
    use log::EngineOutcome::{Down, Failed, Lost, LostAfterReload, Reloaded, Serving};
    let outcomes = [
        None,
        Some(Serving),
        Some(Down),
        Some(Lost),
        Some(Failed("why".into())),
        Some(Reloaded),
        Some(LostAfterReload),
    ];
    let progress = log::RolloutProgress {
        engines: outcomes
            .map(|outcome| ((node(), "engine".into()), outcome))
            .into(),
        is_finished: true,
        is_good: true,
        load_ms: 900,
        ..Default::default()
    };
    let mut change = Box::new(log::PinChange::new("chat".into(), 1, PinSettings::default()));
    (change.max_reloading, change.release_good_version) = ("1".parse().ok(), true);
    let reloads = log::Mutation::SetReloads {
        name: "chat".into(),
        revision: 2,
        slots: Vec::new(),
        failure: None,
        rejected: None,
        progress,
    };
    let pin = Some("chat".into());
    for mutation in [
        reloads,
        log::Mutation::BeginUpdate { pin },
        log::Mutation::PutPin { change },
    ] {
        let new = mutation.at(1_000);
        let bytes = new.encode().unwrap();
        check_file(&format!("{NUMBERED}/29_{}.hex", new.mutation.name()), &bytes);
        assert_eq!(log::Entry::decode(&bytes), Ok(new));
    }
}

#[test]
fn rollout_candidate_entry_of_cluster_version_22_matches_its_golden_file() {
    let progress = log::RolloutProgress {
        candidate: Some(model()),
        earlier_good: Some(model()),
        ..Default::default()
    };
    let new = log::Mutation::SetReloads {
        name: "chat".into(),
        revision: 2,
        slots: Vec::new(),
        failure: None,
        rejected: None,
        progress,
    }
    .at(1_000);
    let bytes = new.encode().unwrap();
    check_file(&format!("{NUMBERED}/36_set_reloads.hex"), &bytes);
    assert_eq!(log::Entry::decode(&bytes), Ok(new));
}

#[test]
fn log_entries_of_cluster_version_21_match_their_golden_files() {
    let entry = |reloaded: &[bool], members: Option<[u32; 2]>| {
        let reloaded = reloaded
            .iter()
            .map(|is_reloaded| ((node(), "engine".into()), *is_reloaded));
        let progress = log::RolloutProgress {
            reloaded: reloaded.collect(),
            members: members.map(Into::into),
            ..Default::default()
        };
        log::Mutation::SetReloads {
            name: "chat".into(),
            revision: 2,
            slots: Vec::new(),
            failure: None,
            rejected: None,
            progress,
        }
        .at(1_000)
    };
    for (name, new) in [
        ("32_set_reloads", entry(&[true, false], None)),
        ("33_set_reloads", entry(&[], Some([7, u32::MAX]))),
    ] {
        let bytes = new.encode().unwrap();
        check_file(&format!("{NUMBERED}/{name}.hex"), &bytes);
        assert_eq!(log::Entry::decode(&bytes), Ok(new));
    }
}

#[test]
fn pin_request_of_cluster_version_22_matches_its_golden_file() {
    let text = |text: &str| Some(text.to_owned());
    let request = crate::StoredRequest {
        source: "hf://org/m@v1".into(),
        lock: text("lock"),
        include: vec!["*.bin".into()],
        exclude: vec!["*.txt".into()],
        weights: text("auto"),
        keep_metadata: true,
        allow_incomplete: true,
        url_prefix: text("https://host/m"),
        chunk_size: Some(1 << 20),
        signature: text("/m.sig"),
        omitted: text("0123abcd"),
        lacks_signature: true,
        is_unversioned: true,
        model_id: text("id"),
        revision: text("revision"),
        format: text("format"),
        provider: text("provider"),
    };
    let change = Box::new(log::PinChange {
        request: Some(Box::new(request)),
        ..log::PinChange::new("chat".into(), 0, Default::default())
    });
    let entry = log::Mutation::PutPin { change }.at(1_000);
    let bytes = entry.encode().unwrap();
    check_file(&format!("{NUMBERED}/27_put_pin_with_request.hex"), &bytes);
    assert_eq!(log::Entry::decode(&bytes), Ok(entry));
}

#[test]
fn log_entries_of_cluster_version_15_match_their_golden_files() {
    use log::ExtraDigests::{Matched, Unmatched};
    let sealed = |extra_digests| {
        log::Mutation::Seal {
            report: report(),
            seal: seal(Algorithm::Blake3),
            bucket_location: None,
            extra_digests,
        }
        .at(1_000)
    };
    for (name, result) in [("matched", Matched), ("unmatched", Unmatched("w.bin".into()))] {
        let entry = sealed(Some(result));
        let bytes = entry.encode().unwrap();
        check_file(&format!("{NUMBERED}/28_seal_{name}.hex"), &bytes);
        assert_eq!(log::Entry::decode(&bytes), Ok(entry), "{name}");
    }
}

/// The job in this snapshot has lost a copy, and an attempt has failed after fetching 200 MiB of it again.
#[test]
fn golden_snapshot_of_cluster_version_16_round_trips_with_a_jobs_refetched_bytes() {
    let path = directory().join(NUMBERED).join("snapshot_with_lost_copy.hex");
    let bytes = unhex(&std::fs::read_to_string(path).unwrap());
    let state = State::decode_snapshot(&bytes).unwrap();
    assert_eq!((state.cluster_version(), state.encode_snapshot()), (16, bytes));
    let text = format!("{state:?}");
    let (_, field) = text.split_once("refetched_bytes: {").unwrap();
    assert!(
        field.split('}').next().unwrap().ends_with(": 209715200"),
        "{field}"
    );
}

#[test]
fn new_model_records_its_creation_time_from_cluster_version_22() {
    let created_at = |version| {
        let known = state();
        let (id, digest) = (JobId("again".into()), Digest::new([2; 32]));
        let (mut create, _) = known
            .derive_job(id, digest, &model(), vec![node()], 5_000)
            .unwrap();
        for blob in [&mut create.manifest, &mut create.sources] {
            if let BlobRef::Stored(digest) = *blob {
                *blob = BlobRef::Inline(known.blob(&digest).unwrap().clone());
            }
        }
        let mut state = State::new();
        let commands = [
            commands().swap_remove(0).1,
            Command::SetClusterVersion { version, now_ms: 0 },
            Command::CreateJob(create),
        ];
        for (index, command) in (1..).zip(&commands) {
            assert!(!state.apply(index, command).reply.is_refusal(), "{command:?}");
        }
        let bytes = state.encode_snapshot();
        check_file(
            &format!("{NUMBERED}/snapshot_with_model_of_version_{version}.hex"),
            &bytes,
        );
        let read = State::decode_snapshot(&bytes).unwrap();
        read.model_view(&model(), |_| true).unwrap().created_at
    };
    assert_eq!(created_at(21), None);
    assert_eq!(created_at(22).as_deref(), Some("2027-01-15T08:00:00.000Z"));
}

/// A golden snapshot of each format stays readable, and decodes to the same state.
#[test]
fn golden_snapshots_still_decode_to_the_same_state() {
    let read = check_snapshot(SNAPSHOT, &state());
    assert_eq!(read.jobs().count(), 2);
    assert!(read.past_job(&job()).is_some());
    assert!(read.model_version(&model()).unwrap().seal.is_some());
    let read = check_snapshot(SNAPSHOT_2, &prioritised());
    let priorities: Vec<_> = read.jobs().map(|(id, job)| (id.as_str(), job.priority)).collect();
    assert_eq!(priorities, [("second", 0), ("third", 0), ("urgent", 7)]);
}

#[test]
fn snapshot_table_row_without_a_matching_record_is_rejected() {
    // Snapshot format 2 is format 1 followed by a table of priorities.
    let first = read_file(SNAPSHOT);
    let priority_of = |id: &str, priority: i8| {
        [
            &[2],
            &first[1..],
            &[1, id.len() as u8],
            id.as_bytes(),
            &[priority as u8],
        ]
        .concat()
    };
    let read = State::decode_snapshot(&priority_of("third", -10)).unwrap();
    assert_eq!(read.job(&JobId("third".into())).unwrap().priority, -10);
    let error = State::decode_snapshot(&priority_of("none", 1)).unwrap_err();
    assert!(error.to_string().contains("job none"), "{error}");
}

#[test]
fn snapshot_format_3_keeps_job_options_draining_nodes_and_pending_deletions() {
    let mut state = state();
    let now_ms = state.time_ms();
    let (create, _) = state
        .derive_job(
            JobId("again".into()),
            Digest::new([2; 32]),
            &model(),
            vec![node()],
            now_ms,
        )
        .unwrap();
    let options = JobOptions {
        reread: true,
        ..JobOptions::default()
    };
    let commands = [
        Command::SetClusterVersion {
            version: LIFECYCLE_CLUSTER_VERSION,
            now_ms,
        },
        Command::CancelJob {
            job: JobId("third".into()),
            progress: Vec::new(),
            now_ms,
        },
        Operation::DeleteModel {
            model: model(),
            generation: 1,
            scope: DeleteScope::All,
        }
        .at(now_ms),
        Operation::CreateJob {
            create,
            priority: 1,
            options,
        }
        .at(now_ms),
        Operation::SetDraining {
            node: node(),
            draining: true,
        }
        .at(now_ms),
    ];
    for (index, command) in (100..).zip(&commands) {
        assert!(!state.apply(index, command).reply.is_refusal(), "{command:?}");
    }
    let read = check_snapshot(SNAPSHOT_3, &state);
    assert!(
        read.is_draining(&node())
            && read.is_deleting(&model(), &node())
            && read.rereads(&JobId("again".into()))
    );
}
