//! Named teams and pushes: their encodings, and who may change what.

mod retention;

use super::{
    placement::{apply, upgraded_to},
    policy::{put, stored},
    *,
};
use mooncake_proto::{api::PinTeam, scope::Scope};

fn scope(patterns: &str) -> Scope {
    Scope::new(patterns.split(',').map(String::from).collect(), Vec::new())
}

/// Builds a command that creates a token from `NAME=PATTERN,...`, or a team's token from
/// `TEAM/NAME=OWN,...+SHARED,...`.
fn token(text: &str) -> Command {
    let (name, patterns) = text.split_once('=').unwrap();
    let restriction = Restriction {
        scope: Some(scope(&patterns.replace('+', ","))),
        ..Default::default()
    };
    let (role, sha256) = (Role::Operate, Digest::sha256(name.as_bytes()));
    let Some((team, name)) = name.split_once('/') else {
        return AccessChange::CreateToken {
            name: name.into(),
            role,
            sha256,
            restriction,
        }
        .at(0);
    };
    let mut membership = Membership::default();
    (membership.team, membership.models) = (team.into(), scope(patterns.split('+').next().unwrap()).models);
    AccessChange::CreateTeamToken {
        name: name.into(),
        role,
        sha256,
        restriction,
        membership,
    }
    .at(0)
}

fn quota(bytes: Option<u64>) -> Command {
    AccessChange::SetQuota {
        team: "a".into(),
        bytes,
    }
    .at(0)
}

fn transfer(name: &str, team: Option<&str>) -> Command {
    AccessChange::TransferPin {
        name: name.into(),
        team: team.map(String::from),
    }
    .at(0)
}

fn push(command: Command) -> Command {
    AccessChange::Push {
        pin: Some("p".into()),
        command: Box::new(command),
    }
    .at(0)
}

pub fn commands() -> [(&'static str, Command); 4] {
    [
        ("24_create_team_token", token("a/t=a/*+org/base")),
        ("24_set_quota", quota(Some(7))),
        ("24_transfer_pin", transfer("p", Some("a"))),
        ("24_push", push(create(BlobRef::Stored(Digest::new([1; 32]))))),
    ]
}

/// A state with these tokens, and the pin `p` of `org/name` from before teams existed.
fn with_tokens(tokens: &str) -> State {
    let mut state = upgraded_to(TEAMS_CLUSTER_VERSION, commands());
    for text in tokens.split(' ') {
        assert_eq!(apply(&mut state, token(text)), Reply::Done, "{text}");
    }
    state
}

fn member<'a>(state: &'a State, name: &str) -> Member<'a> {
    let scope = state.restriction(name).unwrap().scope.as_ref().unwrap();
    Member::new(scope, state.membership(name))
}

fn apply_as(state: &mut State, name: &str, command: Command) -> Reply {
    let mut author = Author::default();
    (author.name, author.scope) = (name.into(), state.restriction(name).unwrap().scope.clone());
    let command = Box::new(command);
    apply(state, AccessChange::By { author, command }.at(0))
}

fn create_pin(state: &mut State, token: &str, name: &str, revision: &str) -> Reply {
    let command = put(name, 0, stored(state, revision)).at(0);
    apply_as(state, token, command)
}

#[test]
fn snapshot_format_10_keeps_teams_quotas_and_pushes() {
    let mut state = with_tokens("a/t=org/*+base");
    assert_eq!(create_pin(&mut state, "t", "q", "r1"), Reply::Done);
    assert_eq!(apply(&mut state, quota(Some(99))), Reply::Done);
    let id = JobId("pushed".into());
    let (create, _) = state
        .derive_job(id.clone(), Digest::new([3; 32]), &model(), vec![node()], 0)
        .unwrap();
    assert_eq!(
        apply_as(&mut state, "t", push(Command::CreateJob(create))),
        Reply::Job { created: true }
    );

    let read = check_snapshot(SNAPSHOT_10, &state);
    invariants::check(&read).unwrap();
    assert_eq!(
        (read.team_of_pin("q"), read.quota("a")),
        (Some(&"a".into()), Some(99))
    );
    assert_eq!(read.membership("t").unwrap().models, ["org/*"]);
    assert_eq!(read.is_pushed(&model()), state.is_pushed(&model()));
    assert_eq!(read.job_origin(&id).pin.as_deref(), Some("p"));
}

#[test]
fn pin_belongs_to_its_creators_team_until_it_is_transferred() {
    let mut state = with_tokens("a/old=org/* a/new=org/*,more/* b/b=b/*+org/name plain=org/*");
    assert_eq!(create_pin(&mut state, "old", "q", "r1"), Reply::Done);
    apply(&mut state, PolicyChange::RevokeToken { name: "old".into() }.at(0));
    let owners = |state: &State, pin| {
        let may_change = |name: &&str| state.pin_access(&member(state, name), pin) != PinTeam::Other;
        Vec::from_iter(["new", "b", "plain"].into_iter().filter(may_change))
    };
    assert_eq!(owners(&state, "q"), ["new"]);
    assert!(!owners(&state, "p").contains(&"b"));

    let before = state.pin("q").cloned();
    assert_eq!(apply(&mut state, transfer("q", Some("b"))), Reply::Done);
    assert_eq!(
        (owners(&state, "q"), state.pin("q")),
        (vec!["b"], before.as_ref())
    );
    assert_eq!(apply(&mut state, transfer("absent", None)), Reply::NotFound);
    let delete = || PolicyChange::DeletePin { name: "q".into() }.at(0);
    assert_eq!(apply_as(&mut state, "new", delete()), Reply::NotFound);
    assert_eq!(apply_as(&mut state, "b", delete()), Reply::Done);
    assert_eq!(state.team_of_pin("q"), None);
}

#[test]
fn only_the_team_with_the_most_specific_scope_pattern_may_define_a_model() {
    for (tokens, id, only_uses) in [
        ("a/t=a/*+x/base", "a/m", false),
        ("a/t=a/*+x/base", "x/base", true),
        ("a/t=x/* a/rotated=x/*", "x/m", false),
        ("a/t=x/* b/u=x/*", "x/m", true),
        ("a/t=x/* b/u=x/b-*", "x/b-m", true),
        ("a/t=x/a-* b/u=x/*", "x/a-m", false),
        ("a/t=x/base b/u=b/*+x/base", "x/base", false),
        // A token without a team may define any model id that no other token depends on.
        ("t=a/*,x/base", "x/base", false),
        ("t=a/*,x/base u=a/*", "a/m", false),
        ("t=a/*,x/base u=b/*,x/base", "x/base", true),
    ] {
        let state = with_tokens(tokens);
        assert_eq!(
            state.only_uses(&member(&state, "t"), id),
            only_uses,
            "{tokens}: {id}"
        );
    }
}

#[test]
fn a_quota_counts_each_version_once_and_a_refusal_changes_nothing() {
    let mut state = with_tokens("a/t=org/*");
    apply(&mut state, quota(Some(10)));
    for name in ["q", "same"] {
        assert_eq!(create_pin(&mut state, "t", name, "r1"), Reply::Done);
    }
    std::assert_matches!(create_pin(&mut state, "t", "more", "r2"), Reply::Conflict { .. });
    assert_eq!((state.used_bytes("a"), state.pin("more")), (9, None));
    // A team above its quota can still delete a pin.
    apply(&mut state, quota(Some(1)));
    let delete = PolicyChange::DeletePin { name: "q".into() }.at(0);
    assert_eq!(apply_as(&mut state, "t", delete), Reply::Done);
    apply(&mut state, quota(None));
    assert_eq!(create_pin(&mut state, "t", "more", "r2"), Reply::Done);
}
