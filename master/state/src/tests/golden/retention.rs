//! Pruning, drains of several nodes, listings and traffic, which cluster version 23 introduces.

use super::*;
use crate::Traffic;
use log::{JobRequest, Mutation};

const TRAFFIC: Traffic = Traffic {
    source_bytes: 4,
    peer_bytes: 3,
    cross_zone_bytes: Some(2),
};

fn request(state: &State, id: &str) -> log::Entry {
    let Command::CreateJob(mut create) =
        create(BlobRef::Stored(state.model_version(&model()).unwrap().manifest))
    else {
        unreachable!()
    };
    let earlier = state.jobs().next().unwrap().1;
    (create.job, create.sources) = (JobId(id.into()), BlobRef::Stored(earlier.sources));
    (create.seed, create.targets, create.deadline_ms) = (node(), vec![node()], None);
    JobRequest {
        naming: Some(crate::Naming::default()),
        listing: Some("whole".into()),
        ..JobRequest::new(create)
    }
    .into()
}

fn listed_request(state: &State) -> log::Entry {
    let mut entry = request(state, "listed");
    let Mutation::CreateJob { request } = &mut entry.mutation else {
        unreachable!()
    };
    request.listed = Some(crate::ListedRequest {
        key: Digest::sha256(b"key"),
        lock: "lock".into(),
        name: Some("main".into()),
        repository: Some("org/m".into()),
        is_unversioned: true,
        warnings: vec![mooncake_proto::api::Warning::new(
            mooncake_proto::api::WarningCode::MissingFile,
            "detail",
        )],
    });
    entry
}

fn staged(report: ReportId, seal: Seal) -> log::Entry {
    let mutation = Mutation::ReportStaged {
        report,
        seal,
        local_path: "/m".into(),
        checksum_verified: true,
    };
    log::Entry {
        traffic: Some(TRAFFIC),
        ..mutation.at(1_000)
    }
}

fn prune(generation: u64, unused_since_ms: u64) -> log::Entry {
    let models = vec![(model(), generation)];
    Mutation::PruneModels {
        models,
        unused_since_ms,
    }
    .at(1_000)
}

#[test]
fn retention_log_entries_match_their_golden_files() {
    let state = state();
    for (name, entry) in [
        ("33_prune_models", prune(2, 900)),
        (
            "34_drain_nodes",
            Mutation::DrainNodes { nodes: vec![node()] }.at(1_000),
        ),
        (
            "35_report_with_traffic",
            staged(report(), state.model_version(&model()).unwrap().seal.unwrap()),
        ),
        ("36_job_with_listing", request(&state, "listed")),
        ("37_job_with_listed_request", listed_request(&state)),
    ] {
        let name = format!("{NUMBERED}/{name}.hex");
        check_file(&name, &entry.encode().unwrap());
        assert_eq!(log::Entry::decode(&read_file(&name)), Ok(entry));
    }
}

#[test]
fn prune_is_refused_if_the_model_was_requested_after_the_cutoff_time() {
    let (mut state, id) = (state(), JobId("listed".into()));
    commit(&mut state, Mutation::SetClusterVersion { version: 23 }.at(1_000));
    let entry = listed_request(&state);
    commit(&mut state, entry);
    let version = state.model_version(&model()).unwrap().clone();
    let authorization = Mutation::AuthoriseAcquire {
        model: model(),
        generation: version.generation,
        attempt: version.attempts + 1,
        node: node(),
        incarnation: state.node(&node()).unwrap().incarnation,
        job: id.clone(),
        reserve_bytes: 0,
    };
    commit(&mut state, authorization.at(state_time(&version)));
    let entry = staged(state.report_id(&model(), &node()).unwrap(), version.seal.unwrap());
    // Commit the report twice, because a node resends it to each new leader.
    commit(&mut state, entry.clone());
    commit(&mut state, entry);
    let requested_ms = state.requested_ms(&model()).unwrap();
    let reply = state
        .apply_entry(400, prune(version.generation, requested_ms - 1))
        .reply;
    assert!(matches!(reply, Reply::ModelInUse { .. }), "{reply:?}");
    commit(&mut state, prune(version.generation, requested_ms));

    let name = format!("{NUMBERED}/snapshot_with_pruned_model.hex");
    check_file(&name, &state.encode_snapshot());
    let state = State::decode_snapshot(&read_file(&name)).unwrap();
    let (.., deletion) = state.tombstones().find(|it| *it.1 == model()).unwrap();
    assert_eq!(state.pruned_since_ms(&model(), *deletion), Some(requested_ms));
    assert_eq!(state.whole_of(&model()), "whole");
    let cost = state.job_cost(&id).unwrap();
    assert_eq!(
        [cost.source_bytes, cost.peer_bytes, cost.cross_zone_bytes],
        [4, 3, 2].map(Some)
    );
}

/// The earliest time at which the node's next attempt may start, after any retry delay.
fn state_time(version: &crate::ModelVersion) -> u64 {
    version.placements[&node()].not_before_ms
}

/// A log of cluster version 22 must give the state that its masters computed, which has no such field.
#[test]
fn upgrade_to_cluster_version_22_records_no_request_time() {
    let mut state = state();
    commit(&mut state, Mutation::SetClusterVersion { version: 22 }.at(1_000));
    assert!(state.requested_ms(&model()).is_some());
    assert_eq!(state.data.models[&model()].requested_ms, None);
}

#[test]
fn upgrade_to_cluster_version_23_records_a_models_request_time_from_its_existing_job() {
    let mut state = state();
    let Mutation::CreateJob { request: mut job } = request(&state, "rollback").mutation else {
        unreachable!()
    };
    job.listing = None;
    for mutation in [
        Mutation::SetClusterVersion { version: 22 },
        Mutation::CreateJob { request: job },
        Mutation::SetClusterVersion { version: 23 },
    ] {
        commit(&mut state, mutation.at(1_000));
    }
    let created_ms = state.job(&JobId("rollback".into())).unwrap().created_ms();
    assert_eq!(state.data.models[&model()].requested_ms, Some(created_ms));
}

#[test]
fn hub_revision_of_64_digits_counts_as_a_commit_after_the_upgrade_to_cluster_version_23() {
    let mut state = state();
    let (mut manifest, commit) = (
        state
            .manifest(&state.model_version(&model()).unwrap().manifest)
            .unwrap(),
        "c".repeat(64),
    );
    (manifest.model.provider, manifest.model.revision) =
        (mooncake_proto::api::HUB_PROVIDER.into(), commit.clone());
    let (mut entry, long) = (request(&state, "long"), manifest.model.clone());
    let Mutation::CreateJob { request } = &mut entry.mutation else {
        unreachable!()
    };
    (request.create.model, request.create.manifest) =
        (long.clone(), BlobRef::Inline(manifest.encode().into()));
    let raise = |version| Mutation::SetClusterVersion { version }.at(1_000);
    for (entry, target) in [
        (raise(22), long.to_string()),
        (entry, long.to_string()),
        (raise(23), commit),
    ] {
        super::commit(&mut state, entry);
        assert_eq!(state.commit_of(&long).1, target);
    }
    assert_eq!(state.requested_names(&long), ["main"]);
    assert_eq!(
        state
            .versions_of_commit(&long.model_id, &long.to_string())
            .count(),
        0
    );
}
