//! Queued and held updates, and the planner's changes to a pin's nodes and jobs.

use super::{
    placement::{apply, upgraded_to},
    policy::{content, put, start, stored},
    *,
};
use mooncake_proto::api::{JobStatus, MinReady};

fn update(generation: u64, content: PinContent, hold: bool) -> PlacementChange {
    let PolicyChange::PutPin {
        name,
        settings,
        content,
        ..
    } = put("p", generation, content)
    else {
        unreachable!()
    };
    let mut terms = PinTerms::default();
    (terms.min_ready, terms.hold) = (MinReady::Percent(90), hold);
    PlacementChange::PutPinWithTerms {
        name,
        generation,
        settings,
        content,
        keep_last_copy: false,
        terms,
    }
}

pub fn commands() -> [(&'static str, Command); 5] {
    let (name, generation, digest) = (|| "p".to_owned(), 7, Digest::new([1; 32]));
    [
        (
            "21_put_pin_with_terms",
            update(generation, content("r1", digest, digest), true),
        ),
        (
            "21_place_pin",
            PlacementChange::PlacePin {
                name: name(),
                generation,
                chosen: [node()].into(),
                released: [NodeId("k:1".into())].into(),
            },
        ),
        (
            "21_amend_pin_job",
            PlacementChange::AmendPinJob {
                name: name(),
                generation,
                job: job(),
                priority: -3,
                released: [node()].into(),
            },
        ),
        (
            "21_skip_update",
            PlacementChange::SkipUpdate {
                name: name(),
                generation,
            },
        ),
        (
            "21_use_pin",
            PlacementChange::UsePin {
                name: name(),
                in_use: [(model(), [node()].into())].into(),
            },
        ),
    ]
    .map(|(name, change)| (name, change.at(0)))
}

fn generation(state: &State) -> u64 {
    state.pin("p").unwrap().generation
}

/// Updates pin `p`, and starts a job unless the update is queued.
fn request(state: &mut State, revision: &str, hold: bool) {
    let mut content = stored(state, revision);
    let mut manifest = state.manifest(&content.manifest).unwrap();
    manifest.model = content.model.clone();
    content.manifest = manifest.digest();
    for part in blob_parts(&manifest.encode(), 0) {
        apply(state, part);
    }
    assert_eq!(
        apply(state, update(generation(state), content.clone(), hold).at(0)),
        Reply::Done
    );
    if state.pin("p").unwrap().queued().is_none() {
        let mut create = create(BlobRef::Stored(content.manifest)).created().unwrap();
        (create.job, create.model, create.targets) = (JobId(revision.into()), content.model, vec![node()]);
        create.sources = BlobRef::Stored(content.sources);
        assert_eq!(
            apply(state, start(generation(state), Box::new(create)).at(0)),
            Reply::Done
        );
    }
}

fn revisions(state: &State) -> Vec<&str> {
    let versions = state.pin("p").unwrap().versions();
    versions.map(|version| &*version.content.model.revision).collect()
}

/// A state whose pin `p` has `r1` as its current version. The pending update `r3` has replaced `r2`, and `r5` is queued
/// behind it.
fn with_queue() -> State {
    let mut state = upgraded_to(ROLLOUT_CLUSTER_VERSION, commands());
    let relabel = MetadataChange::LabelNode {
        node: node(),
        assigned: [("pool".into(), Some("a".into()))].into(),
        managed: None,
    };
    apply(&mut state, relabel.at(0));
    for revision in ["r2", "r3", "r4", "r5"] {
        request(&mut state, revision, false);
    }
    assert_eq!(revisions(&state), ["r1", "r3", "r5"]);
    state
}

#[test]
fn snapshot_format_9_keeps_rollouts_and_queued_pin_updates() {
    let mut state = with_queue();
    assert_eq!(apply(&mut state, commands()[4].1.clone()), Reply::Done);
    let read = check_snapshot(SNAPSHOT_9, &state);
    invariants::check(&read).unwrap();
    assert_eq!(
        (read.pin("p"), read.rollout("p")),
        (state.pin("p"), state.rollout("p"))
    );
    assert!(read.rollout("p").is_used(&model(), &node()));
}

#[test]
fn queued_pin_update_starts_after_a_switch_or_skip_but_is_dropped_by_a_rollback() {
    let (queued, name) = (with_queue(), || "p".to_owned());
    let generation = generation(&queued);
    let switch = |revision| {
        PolicyChange::SwitchPin {
            name: name(),
            generation,
            model: stored(&queued, revision).model,
        }
        .at(0)
    };
    for (command, expected) in [
        (switch("r3"), ["r3", "r5", "r1"].as_slice()),
        (switch("r1"), &["r1"]),
        (
            PlacementChange::SkipUpdate {
                name: name(),
                generation,
            }
            .at(0),
            &["r1", "r5"],
        ),
    ] {
        let mut state = queued.clone();
        assert_eq!(apply(&mut state, command), Reply::Done);
        assert_eq!(revisions(&state), expected);
    }
}

#[test]
fn held_update_queues_and_is_replaced_by_later_ones_until_it_is_promoted() {
    let mut state = with_queue();
    let holds = |state: &State| state.rollout("p").terms.holds(state.pin("p").unwrap());
    request(&mut state, "r6", true);
    assert!(revisions(&state) == ["r1", "r3", "r6"] && !holds(&state));
    let skip = PlacementChange::SkipUpdate {
        name: "p".into(),
        generation: generation(&state),
    };
    apply(&mut state, skip.at(0));
    request(&mut state, "r7", true);
    assert!(revisions(&state) == ["r1", "r7"] && holds(&state));
    let content = state.pin("p").unwrap().latest().content.clone();
    let promotion = update(generation(&state), content, false);
    apply(&mut state, promotion.at(0));
    request(&mut state, "r8", true);
    assert!(revisions(&state) == ["r1", "r7", "r8"] && !holds(&state));
}

#[test]
fn pin_without_nodes_switches_to_a_promoted_update_only_if_the_update_never_had_a_job() {
    for (was_tried, expected) in [(false, "r6"), (true, "r1")] {
        let mut state = with_queue();
        request(&mut state, "r6", true);
        let skip = PlacementChange::SkipUpdate {
            name: "p".into(),
            generation: generation(&state),
        };
        apply(&mut state, skip.at(0));
        if was_tried {
            request(&mut state, "r7", true);
        }
        let relabel = MetadataChange::LabelNode {
            node: node(),
            assigned: [("pool".into(), Some("other".into()))].into(),
            managed: None,
        };
        apply(&mut state, relabel.at(0));
        let content = state.pin("p").unwrap().latest().content.clone();
        let promotion = update(generation(&state), content, false);
        assert_eq!(apply(&mut state, promotion.at(0)), Reply::Done);
        assert_eq!(revisions(&state)[0], expected);
    }
}

#[test]
fn pin_job_is_canceled_when_its_last_target_is_released() {
    let (mut state, job) = (with_queue(), JobId("r3".into()));
    let generation = generation(&state);
    let amend = |released| {
        PlacementChange::AmendPinJob {
            name: "p".into(),
            generation,
            job: job.clone(),
            priority: 9,
            released,
        }
        .at(0)
    };
    apply(&mut state, amend(BTreeSet::new()));
    assert_eq!(state.job(&job).unwrap().priority, 9);
    apply(&mut state, amend([node()].into()));
    assert_eq!(state.job(&job).unwrap().status, JobStatus::Canceled);
    assert!(
        state
            .pin("p")
            .unwrap()
            .versions()
            .all(|version| version.job_on(&node()).is_none_or(|last| last.id != job))
    );
}
