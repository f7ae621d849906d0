//! Tests of token limits, creators and pin histories: their encodings, and the rules that a replay of the log depends
//! on.

use super::{
    placement::{apply, upgraded_to},
    policy::{put, stored},
    *,
};
use mooncake_proto::{
    api::{JobKind, PinAction},
    scope::Scope,
};

fn scope(pattern: &str) -> Option<Scope> {
    Some(Scope::new(vec![pattern.into()], vec!["s3://a/".into()]))
}

fn token(name: &str, pattern: &str) -> Command {
    let mut restriction = Restriction::default();
    (restriction.scope, restriction.expires_ms) = (scope(pattern), Some(9));
    AccessChange::CreateToken {
        name: name.into(),
        role: Role::Operate,
        sha256: Digest::sha256(name.as_bytes()),
        restriction,
    }
    .at(0)
}

fn by(pattern: &str, change: PolicyChange) -> Command {
    let mut author = Author::default();
    (author.name, author.scope) = ("ci".into(), scope(pattern));
    let command = Box::new(change.at(0));
    AccessChange::By { author, command }.at(0)
}

fn delete() -> PolicyChange {
    PolicyChange::DeletePin { name: "p".into() }
}

pub fn commands() -> [(&'static str, Command); 3] {
    let causes = vec![(JobId("j".into()), "why".into())];
    [
        ("24_create_limited_token", token("t", "a/*")),
        ("24_delete_pin_by", by("a/*", delete())),
        ("25_tick_with_causes", Command::Expire { causes, now_ms: 5 }),
    ]
}

/// A state at the cluster version under test, with the pin `p` and its job `pinned` from an earlier version.
fn current() -> State {
    upgraded_to(ACCESS_CLUSTER_VERSION, commands())
}

fn configure(state: &mut State, keep: u32) {
    let mut change = put("p", state.pin("p").unwrap().generation, stored(state, "r1"));
    if let PolicyChange::PutPin { settings, .. } = &mut change {
        settings.keep = keep;
    }
    assert_eq!(apply(state, by("*", change)), Reply::Done);
}

#[test]
fn snapshot_format_7_keeps_token_limits_creators_and_pin_histories() {
    let mut state = current();
    assert_eq!(apply(&mut state, token("t", "a/*")), Reply::Done);
    let created = by("a/*", put("q", 0, stored(&state, "r1")));
    assert_eq!(apply(&mut state, created), Reply::Done);
    assert!(state.pin_creator("q").is_some() && state.pin_creator("p").is_none());
    let (id, generation) = (JobId("pin-x".into()), state.pin("p").unwrap().generation);
    let update = by("*", put("p", generation, stored(&state, "r2")));
    assert_eq!(apply(&mut state, update), Reply::Done);
    let (create, _) = state
        .derive_job(id.clone(), Digest::new([3; 32]), &model(), vec![node()], 0)
        .unwrap();
    let mut author = Author::default();
    (author.name, author.scope) = ("ci".into(), scope("*"));
    let command = state.attributed(Command::CreateJob(create), Some(&author));
    assert_eq!(apply(&mut state, command), Reply::Job { created: true });

    let read = check_snapshot(SNAPSHOT_7, &state);
    assert_eq!(read.restriction("t").unwrap().scope, scope("a/*"));
    assert_eq!(read.job_origin(&id).created_by.as_deref(), Some("ci"));
    assert_eq!(read.job_kind(&id), JobKind::Distribute);
    assert_eq!(read.pin_history("p").last().unwrap().action, PinAction::Updated);
}

#[test]
fn scoped_token_deletes_a_pin_only_if_its_scope_covers_the_pin() {
    let mut state = current();
    configure(&mut state, 7);
    assert_eq!(apply(&mut state, by("other/*", delete())), Reply::NotFound);
    assert_eq!(apply(&mut state, by("*", delete())), Reply::Done);
    assert_eq!(state.pin_history("p").count(), 0);
}

#[test]
fn pin_history_length_and_total_size_of_token_scopes_are_limited() {
    let mut state = current();
    (0..150).for_each(|round| configure(&mut state, 7 + round % 2));
    assert_eq!(state.pin_history("p").count(), 100);

    let long = "a".repeat(4000);
    let created = (0..64).take_while(|n| apply(&mut state, token(&n.to_string(), &long)) == Reply::Done);
    assert_eq!(created.count(), 32);
    apply(&mut state, PolicyChange::RevokeToken { name: "0".into() }.at(0));
    assert_eq!(apply(&mut state, token("again", &long)), Reply::Done);
}

#[test]
fn token_counts_as_expiring_soon_in_the_last_quarter_of_its_life_but_at_most_a_week() {
    const DAY: u64 = 24 * 3_600_000;
    for (lifetime, warning) in [(4, 1), (365, 7)] {
        let restriction = Restriction {
            expires_ms: Some(lifetime * DAY),
            ..Default::default()
        };
        let times = [
            (lifetime - warning) * DAY,
            (lifetime - warning) * DAY + 1,
            lifetime * DAY,
        ];
        assert_eq!(
            times.map(|now| restriction.expires_soon(0, now)),
            [false, true, false]
        );
        assert_eq!(times.map(|now| restriction.is_expired(now)), [false, false, true]);
    }
}
