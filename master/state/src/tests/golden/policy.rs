//! Tokens and pins: their encodings, and the rules that a replay of the log depends on.

use super::*;

fn token(name: &str, secret: usize) -> PolicyChange {
    PolicyChange::CreateToken {
        name: name.into(),
        role: Role::Operate,
        sha256: Digest::sha256(secret.to_string().as_bytes()),
    }
}

pub fn put(name: &str, generation: u64, content: PinContent) -> PolicyChange {
    let settings = PinSettings {
        nodes: [node()].into(),
        selector: [("pool".into(), "a".into())].into(),
        count: Some(1),
        keep: 2,
        seed: Some(node()),
        extra_seeds: 3,
        priority: -4,
        max_attempts: 5,
        deadline_s: Some(6),
    };
    PolicyChange::PutPin {
        name: name.into(),
        generation,
        settings,
        content: Some(content),
    }
}

pub fn content(revision: &str, manifest: Digest, sources: Digest) -> PinContent {
    PinContent {
        model: ModelRef {
            revision: revision.into(),
            ..model()
        },
        manifest,
        sources,
        total_size_bytes: 9,
        listed_by: Some(node()),
    }
}

pub fn start(generation: u64, create: Box<CreateJob>) -> PolicyChange {
    PolicyChange::StartPinJob {
        name: "p".into(),
        generation,
        create,
        priority: 1,
        options: JobOptions::default(),
    }
}

pub fn commands() -> [(&'static str, Command); 7] {
    let (digest, generation) = (Digest::new([1; 32]), 7);
    let create = create(BlobRef::Stored(digest)).created().unwrap();
    [
        ("20_create_token", token("t", 1)),
        ("20_revoke_token", PolicyChange::RevokeToken { name: "t".into() }),
        (
            "20_put_pin",
            put("p", generation, content("r1", digest, Digest::new([2; 32]))),
        ),
        (
            "20_switch_pin",
            PolicyChange::SwitchPin {
                name: "p".into(),
                generation,
                model: model(),
            },
        ),
        ("20_delete_pin", PolicyChange::DeletePin { name: "p".into() }),
        (
            "20_choose_pin_nodes",
            PolicyChange::ChoosePinNodes {
                name: "p".into(),
                generation,
                nodes: [node()].into(),
            },
        ),
        ("20_start_pin_job", start(generation, Box::new(create))),
    ]
    .map(|(name, change)| (name, change.at(1_800_000_000_004)))
}

/// Applies the change, checks the invariants, and checks that applying it again changes nothing.
fn apply(state: &mut State, change: PolicyChange) -> Reply {
    let (before, command) = (state.clone(), change.at(state.time_ms()));
    let index = 200 + state.policy_revision();
    let reply = state.apply(index, &command).reply;
    invariants::check(state).unwrap();
    invariants::check_command(&before, &command.entry(), &reply, state).unwrap();
    let digest = state.digest();
    state.apply(index, &command);
    assert_eq!(state.digest(), digest, "{command:?} is not idempotent");
    reply
}

pub fn stored(state: &State, revision: &str) -> PinContent {
    let job = state.job(&JobId("third".into())).unwrap();
    content(revision, job.manifest, job.sources)
}

/// A state where pin `p`, at generation 1, has the running job `pinned`.
pub fn pinned() -> State {
    let mut state = state();
    let (version, now_ms) = (POLICY_CLUSTER_VERSION, state.time_ms());
    let first = put("p", 0, stored(&state, "r1"));
    assert_eq!(
        apply(&mut state, first.clone()),
        Reply::Gated { required: version }
    );
    state.apply(100, &Command::SetClusterVersion { version, now_ms });
    let job = state.derive_job(
        JobId("pinned".into()),
        Digest::new([2; 32]),
        &model(),
        vec![node()],
        now_ms,
    );
    for change in [first, start(1, job.unwrap().0)] {
        assert_eq!(apply(&mut state, change), Reply::Done);
    }
    state
}

#[test]
fn snapshot_format_4_keeps_tokens_and_pins() {
    let mut state = pinned();
    let choose = PolicyChange::ChoosePinNodes {
        name: "p".into(),
        generation: 2,
        nodes: [node()].into(),
    };
    for change in [put("p", 1, stored(&state, "r2")), choose, token("t", 1)] {
        assert_eq!(apply(&mut state, change), Reply::Done);
    }
    let read = check_snapshot(SNAPSHOT_4, &state);
    assert_eq!(read.pin("p").unwrap().versions().count(), 2);
    assert_eq!(read.token_by_hash(&Digest::sha256(b"1")).unwrap().0, "t");
}

#[test]
fn token_names_and_secrets_are_unique() {
    let mut state = pinned();
    assert_eq!(apply(&mut state, token("t", 1)), Reply::Done);
    for change in [token("t", 2), token("u", 1)] {
        std::assert_matches!(apply(&mut state, change), Reply::Conflict { .. });
    }
    apply(&mut state, PolicyChange::RevokeToken { name: "t".into() });
    assert_eq!(state.tokens().count(), 0);
}

#[test]
fn creating_a_token_or_pin_beyond_the_count_limit_is_refused() {
    let mut state = pinned();
    for i in 0..=MAX_TOKENS {
        let name = i.to_string();
        state.apply(300, &token(&name, i).at(0));
        state.apply(300, &put(&name, 0, stored(&state, "r1")).at(0));
    }
    assert_eq!(
        (state.tokens().count(), state.pins().count()),
        (MAX_TOKENS, MAX_PINS)
    );
}

#[test]
fn pin_switch_proposed_before_a_rollback_is_refused_as_stale() {
    let mut state = pinned();
    let next = stored(&state, "r2");
    let switch = |model| PolicyChange::SwitchPin {
        name: "p".into(),
        generation: 2,
        model,
    };
    apply(&mut state, put("p", 1, next.clone()));
    assert_eq!(apply(&mut state, switch(model())), Reply::Done);
    std::assert_matches!(apply(&mut state, switch(next.model)), Reply::Stale { .. });
    assert_eq!(state.pin("p").unwrap().versions().count(), 1);
}

#[test]
fn pruning_keeps_the_source_list_that_a_pin_refers_to() {
    let mut state = pinned();
    let sources = stored(&state, "r1").sources;
    let now_ms = state.time_ms();
    state.apply(
        300,
        &Command::CancelJob {
            job: JobId("third".into()),
            progress: Vec::new(),
            now_ms,
        },
    );
    state.apply(301, &Command::Prune { now_ms: now_ms * 2 });
    assert!(state.blob(&sources).is_some());
    state.apply(302, &PolicyChange::DeletePin { name: "p".into() }.at(0));
    assert_eq!(state.live_job_count(), 0);
    state.apply(303, &Command::Prune { now_ms: now_ms * 3 });
    assert!(state.blob(&sources).is_none());
}
