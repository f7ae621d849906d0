//! Node labels and pin owners: their encodings, and the rules that a replay of the log depends on.

use super::{
    placement::{apply, put_keeping_last_copy, upgraded_to},
    policy::{content, stored},
    *,
};
use mooncake_proto::api::{Labels, MAX_NODE_LABELS};

fn labels(text: &str) -> Labels {
    let pairs = text.split_whitespace().map(|pair| pair.split_once('=').unwrap());
    pairs.map(|(key, value)| (key.into(), value.into())).collect()
}

/// Builds a command that labels the node. An empty value in `assigned` removes the label.
fn label(assigned: &str, managed: Option<&str>) -> Command {
    let assigned = labels(assigned).into_iter();
    MetadataChange::LabelNode {
        node: node(),
        assigned: assigned
            .map(|(key, value)| (key, Some(value).filter(|v| !v.is_empty())))
            .collect(),
        managed: managed.map(labels),
    }
    .at(0)
}

fn register(state: &State, store_id: &str, configured: &str) -> Command {
    Command::RegisterNode {
        node: node(),
        store_id: store_id.into(),
        expected_incarnation: state.node(&node()).unwrap().incarnation,
        about: NodeAbout {
            labels: labels(configured),
            ..NodeAbout::default()
        },
        now_ms: 0,
    }
}

fn put(owner: &str, generation: u64, content: PinContent) -> Command {
    MetadataChange::PutOwnedPin {
        owner: owner.into(),
        change: put_keeping_last_copy(generation, content),
        naming: Some(Naming::default()),
    }
    .at(0)
}

fn delete(owner: &str, generation: u64) -> Command {
    let (owner, name) = (owner.into(), "p".into());
    MetadataChange::DeleteOwnedPin {
        owner,
        name,
        generation,
    }
    .at(0)
}

pub fn commands() -> [(&'static str, Command); 3] {
    let digest = Digest::new([1; 32]);
    [
        ("23_label_node", label("a=1 b=", Some("c=2"))),
        ("23_put_owned_pin", put("o", 7, content("r1", digest, digest))),
        ("23_delete_owned_pin", delete("o", 7)),
    ]
}

/// A state at the cluster version under test, with the pin `p`, which has no owner.
fn current() -> State {
    upgraded_to(METADATA_CLUSTER_VERSION, commands())
}

/// Replaces the pin `p` with one that has this owner.
fn own(state: &mut State, owner: &str) {
    let content = stored(state, "r1");
    let blobs = [content.manifest, content.sources].map(|digest| state.blob(&digest).unwrap().clone());
    apply(state, PolicyChange::DeletePin { name: "p".into() }.at(0));
    for blob in blobs {
        apply(state, blob_parts(&blob, 0).remove(0));
    }
    assert_eq!(apply(state, put(owner, 0, content)), Reply::Done);
}

#[test]
fn snapshot_format_6_keeps_node_labels_and_pin_owners() {
    let mut state = current();
    own(&mut state, "o");
    apply(&mut state, label("a=1", Some("b=2")));
    let read = check_snapshot(SNAPSHOT_6, &state);
    assert_eq!(read.pin_owner("p"), Some("o"));
    assert_eq!(read.node_labels(&node()), state.node_labels(&node()));
}

#[test]
fn labels_outlast_a_registration_but_not_the_disk() {
    let mut state = current();
    let store_id = state.node(&node()).unwrap().store_id.clone();
    let mut after = |command: &dyn Fn(&State) -> Command, expected: &str| {
        let command = command(&state);
        assert!(!apply(&mut state, command).is_refusal());
        assert_eq!(state.node(&node()).unwrap().about.labels, labels(expected));
    };
    after(&|s| register(s, &store_id, "a=own b=own"), "a=own b=own");
    after(
        &|_| label("a=set", Some("a=k8s b=k8s c=k8s")),
        "a=set b=own c=k8s",
    );
    after(&|s| register(s, &store_id, "a=new"), "a=set b=k8s c=k8s");
    after(&|_| label("a= d=set", None), "a=new b=k8s c=k8s d=set");
    after(&|_| label("", Some("e=k8s")), "a=new d=set e=k8s");
    after(&|s| register(s, "another disk", "a=new"), "a=new");
}

#[test]
fn exceeding_the_label_limit_is_refused_and_changes_nothing() {
    let mut state = current();
    let many = String::from_iter((0..MAX_NODE_LABELS).map(|key| format!("{key}=v ")));
    assert_eq!(apply(&mut state, label(&many, Some(&many))), Reply::Done);
    let before = state.digest();
    std::assert_matches!(apply(&mut state, label("more=v", None)), Reply::Conflict { .. });
    assert_eq!(state.digest(), before);
}

#[test]
fn an_owner_changes_only_its_own_pin() {
    let mut state = current();
    for owner in [None, Some("other")] {
        if let Some(owner) = owner {
            own(&mut state, owner);
        }
        let (before, generation) = (state.digest(), state.pin("p").unwrap().generation);
        for command in [
            put("o", generation, stored(&state, "r1")),
            delete("o", generation),
        ] {
            std::assert_matches!(apply(&mut state, command), Reply::Conflict { .. });
        }
        assert_eq!(state.digest(), before);
    }
    let generation = state.pin("p").unwrap().generation;
    assert!(apply(&mut state, delete("other", generation - 1)).is_refusal());
    assert_eq!(apply(&mut state, delete("other", generation)), Reply::Done);
    assert_eq!((state.pin("p"), state.pin_owner("p")), (None, None));
}
