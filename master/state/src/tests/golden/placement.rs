//! The placement planner's commands: their encodings, and the rules that a replay of the log depends on.

use super::{
    policy::{content, pinned, put, start, stored},
    *,
};

pub fn put_keeping_last_copy(generation: u64, content: PinContent) -> PlacementChange {
    let PolicyChange::PutPin {
        name,
        settings,
        content,
        ..
    } = put("p", generation, content)
    else {
        unreachable!()
    };
    PlacementChange::PutPin {
        name,
        generation,
        settings,
        content,
        keep_last_copy: true,
    }
}

fn create_job(create: Box<CreateJob>, options: JobOptions, purpose: Purpose) -> PlacementChange {
    let mut intent = JobIntent::from(purpose);
    (intent.selector, intent.count) = (Some([("pool".into(), "a".into())].into()), Some(2));
    (intent.any_seed, intent.preferred_seed) = (true, Some(node()));
    PlacementChange::CreateJob {
        create,
        priority: 3,
        options,
        intent,
    }
}

pub fn commands() -> [(&'static str, Command); 8] {
    let (digest, generation) = (Digest::new([1; 32]), 7);
    let job = |purpose| {
        let create = create(BlobRef::Stored(digest)).created().unwrap();
        create_job(Box::new(create), JobOptions::default(), purpose)
    };
    [
        ("21_create_job_with_intent_requested", job(Purpose::Requested)),
        ("21_create_job_with_intent_repair", job(Purpose::Repair)),
        ("21_create_job_with_intent_drain", job(Purpose::Drain)),
        (
            "21_put_pin_with_retention",
            put_keeping_last_copy(generation, content("r1", digest, Digest::new([2; 32]))),
        ),
        (
            "21_evict_expendable",
            PlacementChange::EvictExpendable {
                model: model(),
                generation,
                node: node(),
            },
        ),
        (
            "21_forget_model",
            PlacementChange::ForgetModel {
                model: model(),
                generation,
            },
        ),
        (
            "21_adopt_model",
            PlacementChange::AdoptModel {
                model: model(),
                node: node(),
                manifest: digest,
                seal: seal(Algorithm::Blake3),
            },
        ),
        (
            "21_record_unusable_copy",
            PlacementChange::RecordUnusableCopy {
                report: report(),
                reason: "rot".into(),
            },
        ),
    ]
    .map(|(name, change)| (name, change.at(1_800_000_000_005)))
}

pub fn name_commands() -> [(&'static str, Command); 3] {
    let (digest, model_id, commit) = (Digest::new([1; 32]), "old".into(), "a".repeat(40));
    let create = Box::new(create(BlobRef::Stored(digest)).created().unwrap());
    let request = |change, name| NameChange::Request {
        change,
        naming: naming(name, digest),
    };
    let pin = put_keeping_last_copy(7, content("r1", digest, digest));
    let naming = naming(RefName::Named("v1".into()), digest);
    [
        (
            "22_create_named_job",
            request(
                create_job(create, JobOptions::default(), Purpose::Pull),
                RefName::Default,
            ),
        ),
        ("22_put_named_pin", request(pin, RefName::Commit)),
        (
            "22_resolve_name",
            NameChange::Resolve {
                model_id,
                commit,
                naming,
            },
        ),
    ]
    .map(|(name, change)| (name, change.at(1_800_000_000_006)))
}

fn naming(name: RefName, tree: Digest) -> Naming {
    let (mut naming, mut hub) = (Naming::default(), HubFacts::default());
    (hub.repo, hub.tree) = (model().model_id, Some(tree));
    (hub.pipeline_tag, hub.library_name) = ("fill-mask".into(), "transformers".into());
    (naming.name, naming.hub, naming.filters) = (name, Some(hub), vec!["--weights auto".into()]);
    naming
}

fn resolve(state: &State, name: &str, commit: &str) -> Command {
    let (model_id, commit) = ("Old".into(), commit.repeat(40));
    let naming = naming(RefName::Named(name.into()), stored(state, "r1").manifest);
    NameChange::Resolve {
        model_id,
        commit,
        naming,
    }
    .at(0)
}

pub fn apply(state: &mut State, command: Command) -> Reply {
    let reply = state.apply(400, &command).reply;
    invariants::check(state).unwrap();
    reply
}

/// A state at cluster version 5 whose pin `p` has revision `r1`, which was stored under cluster version 4.
pub fn upgraded() -> State {
    let mut state = pinned();
    let (version, now_ms) = (PLACEMENT_CLUSTER_VERSION, state.time_ms());
    for (name, command) in commands().into_iter().chain(name_commands()) {
        let reply = state.clone().apply(400, &command).reply;
        assert_eq!(reply, Reply::Gated { required: version }, "{name}");
    }
    assert_eq!(
        apply(&mut state, Command::SetClusterVersion { version, now_ms }),
        Reply::Done
    );
    state
}

/// [`upgraded`], then raised to `version`. Checks that the version's `commands` are refused before that.
pub fn upgraded_to(version: u32, commands: impl IntoIterator<Item = (&'static str, Command)>) -> State {
    let mut state = upgraded();
    for (name, command) in commands {
        assert_eq!(
            apply(&mut state, command),
            Reply::Gated { required: version },
            "{name}"
        );
    }
    apply(&mut state, Command::SetClusterVersion { version, now_ms: 0 });
    state
}

fn derived(state: &State, id: &str, purpose: Purpose) -> Command {
    let job = state.derive_job(
        JobId(id.into()),
        Digest::new([3; 32]),
        &model(),
        vec![node()],
        state.time_ms(),
    );
    let (create, options) = job.unwrap();
    create_job(create, options, purpose).at(state.time_ms())
}

/// The manifest of a model that the state does not know, and the change that records it.
fn adoption(state: &State) -> (Manifest, PlacementChange) {
    let mut manifest = Manifest::decode(state.blob(&stored(state, "r1").manifest).unwrap()).unwrap();
    manifest.model.revision = "found".into();
    let adopt = PlacementChange::AdoptModel {
        model: manifest.model.clone(),
        node: node(),
        manifest: Digest::sha256(&manifest.encode()),
        seal: seal(Algorithm::Blake3),
    };
    (manifest, adopt)
}

#[test]
fn snapshot_format_5_keeps_job_purposes_model_provenance_and_tags() {
    let mut state = upgraded();
    let (manifest, adopt) = adoption(&state);
    let draining = |draining| {
        Operation::SetDraining {
            node: node(),
            draining,
        }
        .at(0)
    };
    for command in [
        derived(&state, "drain", Purpose::Drain),
        put_keeping_last_copy(1, stored(&state, "r1")).at(0),
        blob_parts(&manifest.encode(), 0).remove(0),
        adopt.at(0),
        resolve(&state, "v1", "a"),
        NameChange::Request {
            change: put_keeping_last_copy(2, stored(&state, "r1")),
            naming: naming(RefName::Named("v2".into()), stored(&state, "r1").manifest),
        }
        .at(0),
        draining(true),
        draining(false),
    ] {
        assert!(!apply(&mut state, command.clone()).is_refusal(), "{command:?}");
    }
    let old = forget_a_version(&mut state, manifest.clone());
    let mut read = check_snapshot(SNAPSHOT_5, &state);
    assert_eq!(
        read.job_intent(&JobId("drain".into())).unwrap().purpose,
        Purpose::Drain
    );
    assert_eq!(
        read.provenance(&manifest.model),
        Some(&Provenance::Adopted(node()))
    );
    assert!(read.keeps_last_copy("p"));
    assert!(
        read.repository("OLD")
            .unwrap()
            .names()
            .into_iter()
            .eq(["main", "v1", "v2"])
    );
    let adopt = PlacementChange::AdoptModel {
        model: old.model.clone(),
        node: node(),
        manifest: old.manifest,
        seal: seal(Algorithm::Blake3),
    };
    assert_eq!(apply(&mut read, adopt.at(0)), Reply::Done);
    assert_eq!(
        read.provenance(&old.model),
        Some(&Provenance::Superseded("p".into()))
    );
}

/// Starts an update of pin `p`, abandons it, and forgets that version.
fn forget_a_version(state: &mut State, mut manifest: Manifest) -> PinContent {
    manifest.model.revision = "old".into();
    let old = PinContent {
        manifest: Digest::sha256(&manifest.encode()),
        ..stored(state, "old")
    };
    let generation = |state: &State| state.pin("p").unwrap().generation;
    let job = state.derive_job(JobId("old".into()), old.manifest, &model(), vec![node()], 0);
    let mut create = job.unwrap().0;
    (create.model, create.manifest) = (old.model.clone(), BlobRef::Stored(old.manifest));
    apply(state, blob_parts(&manifest.encode(), 0).remove(0));
    apply(state, put("p", generation(state), old.clone()).at(0));
    apply(state, start(generation(state), create).at(0));
    apply(state, put("p", generation(state), stored(state, "r1")).at(0));
    let forget = PlacementChange::ForgetModel {
        model: old.model.clone(),
        generation: state.model_version(&old.model).unwrap().generation,
    };
    assert_eq!(apply(state, forget.at(0)), Reply::Done);
    old
}

#[test]
fn version_from_an_earlier_release_stays_protected_from_eviction_after_its_pin_drops_it() {
    let mut state = upgraded();
    let (manifest, adopt) = adoption(&state);
    apply(&mut state, blob_parts(&manifest.encode(), 0).remove(0));
    assert_eq!(apply(&mut state, adopt.at(0)), Reply::Done);
    let sealed = PinContent {
        manifest: Digest::sha256(&manifest.encode()),
        ..stored(&state, "found")
    };
    for content in [stored(&state, "r2"), stored(&state, "r3"), sealed] {
        let PolicyChange::PutPin {
            name,
            mut settings,
            content,
            ..
        } = put("p", 0, content)
        else {
            unreachable!()
        };
        (settings.keep, settings.nodes) = (1, [NodeId("absent:1".into())].into());
        let generation = state.pin("p").unwrap().generation;
        let change = PolicyChange::PutPin {
            name,
            generation,
            settings,
            content,
        };
        assert_eq!(apply(&mut state, change.at(0)), Reply::Done);
    }
    assert_eq!(state.pins_of(&model()).count(), 0);
    let evict = PlacementChange::EvictExpendable {
        model: model(),
        generation: 1,
        node: node(),
    };
    std::assert_matches!(apply(&mut state, evict.at(0)), Reply::ModelInUse { .. });
}

#[test]
fn the_limit_on_unfinished_jobs_refuses_no_repair_or_drain() {
    let mut state = upgraded();
    let mut manifest = Manifest::decode(state.blob(&stored(&state, "r1").manifest).unwrap()).unwrap();
    let template = derived(&state, "template", Purpose::Requested);
    let is_full = (0..20_000).any(|i| {
        manifest.model.revision = i.to_string();
        let mut create = Box::new(template.created().unwrap());
        (create.job, create.model) = (JobId(format!("job-{i}")), manifest.model.clone());
        create.manifest = BlobRef::Inline(manifest.encode().into());
        matches!(
            state.apply(500 + i, &Command::CreateJob(create)).reply,
            Reply::Overloaded { .. }
        )
    });
    assert!(is_full);
    for (id, purpose) in [("repair", Purpose::Repair), ("drain", Purpose::Drain)] {
        let command = derived(&state, id, purpose);
        assert_eq!(apply(&mut state, command), Reply::Job { created: true });
    }
}

#[test]
fn resolving_a_name_on_the_hub_does_not_repoint_an_existing_branch_or_tag() {
    let mut state = upgraded();
    for (name, commit) in [("v1", "a"), ("v1", "b"), ("main", "b")] {
        let command = resolve(&state, name, commit);
        assert_eq!(apply(&mut state, command), Reply::Done);
    }
    let repository = state.repository("org/NAME").unwrap();
    let targets = ["main", "v1"].map(|name| repository.named(name, |_| false).unwrap().target.clone());
    assert_eq!(targets, [model().to_string(), "a".repeat(40)]);
}

#[test]
fn new_tag_reaches_nodes_with_a_pre_upgrade_copy_whose_model_id_differs_in_letter_case() {
    let earlier = upgraded();
    let (mut state, model_id) = (earlier.clone(), model().model_id.to_uppercase());
    let mut naming = naming(RefName::Named("v1".into()), stored(&state, "r1").manifest);
    naming.hub.as_mut().unwrap().repo.clone_from(&model_id);
    let commit = "a".repeat(40);
    let change = NameChange::Resolve {
        model_id,
        commit,
        naming,
    };
    assert_eq!(apply(&mut state, change.at(0)), Reply::Done);
    assert_ne!(state.repositories_on(&node()), earlier.repositories_on(&node()));
    assert!(state.renamed_nodes(&earlier).contains(&node()));
}
