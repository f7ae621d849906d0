use super::*;
use crate::{
    controller::pin_status,
    pin::{Status, WAITING_FOR_NODES},
};
use k8s_openapi::{apimachinery::pkg::apis::meta::v1::Time, jiff::Timestamp};
use mooncake_proto::api::{MinReady, PinStatus};
use serde_json::Value;

fn status(pin: &Pin, actual: Option<&PinDetails>, refusal: Option<&Refusal>, now: &Time) -> Status {
    pin_status::status(pin, actual, refusal, |_| true, now)
}

fn plan(pin: &Pin, actual: Option<&PinDetails>) -> Result<Option<Request>, Refusal> {
    let sources = &["team=hf://org/".parse().unwrap()];
    Policy {
        sources,
        namespace: "ops",
    }
    .plan(pin, actual)
}

fn object(spec: Value) -> Pin {
    pin::tests::pin("team", "chat", spec)
}

fn at(second: i64) -> Time {
    Time(Timestamp::from_second(second).unwrap())
}

fn on_masters(revision: &str) -> PinDetails {
    let model = json!({"model_id": "org/m", "revision": revision, "format": "f", "provider": "p"});
    serde_json::from_value(json!({
        "name": "team.chat", "owner": "mooncake.distribution/team/chat", "generation": 7, "updated_at": "",
        "status": "ready", "settings": {}, "nodes": 2, "unavailable_nodes": 0, "previous": [],
        "current": {"model_ref": model, "total_size_bytes": 1, "staged_nodes": 2, "failed_nodes": 0, "jobs": [], "failures": []},
    }))
    .unwrap()
}

fn settled() -> (Pin, PinDetails) {
    let (mut pin, actual) = (object(json!({"source": "hf://org/m"})), on_masters("1"));
    let request = plan(&pin, None).unwrap().unwrap();
    assert_eq!(request.body.if_generation, Some(0));
    request.record(&mut pin, &actual);
    pin.status = Some(status(&pin, Some(&actual), None, &at(1)));
    (pin, actual)
}

fn edited(mut pin: Pin, field: &str, value: Value) -> Pin {
    pin.spec[field] = value;
    pin.metadata.generation = Some(generation(&pin) + 1);
    pin
}

fn update(pin: Pin, actual: &mut PinDetails, source: &str, revision: &str) -> Pin {
    let mut pin = edited(pin, "source", json!(source));
    let request = plan(&pin, Some(actual)).unwrap().unwrap();
    actual.rollout.ahead = actual.pin.pending.replace(on_masters(revision).pin.current);
    request.record(&mut pin, actual);
    pin.status = Some(status(&pin, Some(actual), None, &at(2)));
    pin
}

/// Returns a Pin and its pin on the masters, which is updating from revision 1 of hf://org/m to revision 2 of
/// hf://org/new.
pub(crate) fn updating() -> (Pin, PinDetails) {
    let (pin, mut actual) = settled();
    (update(pin, &mut actual, "hf://org/new", "2"), actual)
}

#[test]
fn pin_that_matches_the_masters_state_causes_no_request_or_status_change() {
    let (pin, actual) = settled();
    assert_eq!(plan(&pin, Some(&actual)), Ok(None));
    assert_eq!(Some(status(&pin, Some(&actual), None, &at(2))), pin.status);
}

#[test]
fn pin_edit_resends_the_source_only_if_it_affects_the_models_content() {
    for (field, value, lists) in [
        ("nodeSelector", json!({"pool": "a"}), false),
        ("keep", json!(3), false),
        ("base", json!("org/parent"), false),
        ("source", json!("hf://org/m@v2"), true),
        ("weights", json!("auto"), true),
        ("refresh", json!("1"), true),
    ] {
        let (pin, actual) = settled();
        let request = plan(&edited(pin, field, value), Some(&actual)).unwrap().unwrap();
        assert_eq!(request.body.source.is_some(), lists, "{field}");
        assert_eq!((request.body.if_generation, request.base), (Some(7), None));
    }
}

#[test]
fn pin_is_applied_again_after_a_restore_of_the_masters() {
    let (pin, mut other_settings) = settled();
    other_settings.pin.settings.keep = Some(9);
    for (actual, lists) in [
        (None, true),
        (Some(on_masters("0")), true),
        (Some(other_settings), false),
    ] {
        let request = plan(&pin, actual.as_ref()).unwrap().unwrap();
        assert_eq!(request.body.source.is_some(), lists);
    }
}

#[test]
fn refused_pin_edit_is_shown_in_the_conditions_and_keeps_the_applied_version() {
    for (field, value, reason) in [
        ("source", json!("hf://other/m"), NOT_ALLOWED),
        ("modelId", json!("meta/llama"), INVALID),
        ("revision", json!("v1"), INVALID),
        ("source", json!("org/m"), INVALID),
        ("weights", json!("safetensor"), INVALID),
        ("nodes", json!(["a:50052"]), INVALID),
        ("deadline", json!("soon"), INVALID),
        ("count", json!(-1), INVALID),
        ("minReady", json!("0%"), INVALID),
        ("unknown", json!(1), INVALID),
    ] {
        let (before, actual) = settled();
        let pin = edited(before.clone(), field, value);
        let refusal = plan(&pin, Some(&actual)).unwrap_err();
        let status = status(&pin, Some(&actual), Some(&refusal), &at(2));
        let conditions = status
            .conditions
            .iter()
            .map(|c| (&*c.status, &*c.reason, c.observed_generation));
        assert!(
            conditions.eq(["False", "False", "True"].map(|status| (status, reason, Some(2)))),
            "{status:?}"
        );
        assert_eq!(status.applied.as_ref(), applied(&before));
    }
}

#[test]
fn another_owners_pin_is_neither_changed_nor_shown() {
    for owner in [None, Some("someone".into())] {
        let (pin, mut actual) = settled();
        actual.owner = owner;
        let refusal = plan(&pin, Some(&actual)).unwrap_err();
        let status = status(&pin, Some(&actual), Some(&refusal), &at(2));
        assert_eq!((refusal.reason, status.in_effect()), ("NameTaken", None));
    }
}

#[test]
fn pin_is_withdrawn_when_its_namespace_may_no_longer_use_the_source() {
    let (pin, _) = settled();
    let is_withdrawn = |namespace| {
        Policy {
            sources: &[],
            namespace,
        }
        .is_withdrawn(&pin)
    };
    assert_eq!([is_withdrawn("ops"), is_withdrawn("team")], [true, false]);
}

#[test]
fn pin_with_a_forbidden_old_source_is_withdrawn_until_its_update_takes_effect() {
    let (mut pin, actual) = updating();
    let (sources, namespace) = (&["team=hf://org/new".parse().unwrap()], "ops");
    for (actual, is_withdrawn) in [(actual, true), (on_masters("2"), false)] {
        pin.status = Some(status(&pin, Some(&actual), None, &at(2)));
        assert_eq!(Policy { sources, namespace }.is_withdrawn(&pin), is_withdrawn);
    }
}

#[test]
fn an_oci_source_is_pinned_by_its_digest() {
    for source in [
        "oci://reg:5000/m:v1",
        "oci://reg:5000/m:v1/",
        &format!("oci://reg:5000/m:v1@sha256:{}", "a".repeat(64)),
    ] {
        assert_eq!(at_commit(source, "b").unwrap(), "oci://reg:5000/m:v1@sha256:b");
    }
}

#[test]
fn every_form_of_a_hub_source_is_pinned_by_its_commit() {
    for source in [
        "hf://org/m@refs/pr/1/onnx",
        "hf://models/org/m/onnx",
        "https://huggingface.co/org/m/tree/main/onnx",
    ] {
        assert_eq!(at_commit(source, "b").unwrap(), "hf://org/m@b/onnx", "{source}");
    }
    assert_eq!(at_commit("https://other.example/org/m", "b"), None);
}

#[test]
fn pin_that_the_masters_lost_is_recreated_with_its_commit() {
    let commit = "c".repeat(40);
    for (source, path) in [
        ("hf://org/m", ""),
        ("hf://org/m@main/onnx/a@b", "/onnx/a@b"),
        ("hf://org/m@refs/pr/1/onnx", "/onnx"),
    ] {
        let (mut pin, actual) = (
            object(json!({"source": source})),
            on_masters(&format!("{commit}-subset")),
        );
        assert_eq!(plan(&pin, None).unwrap().unwrap().record(&mut pin, &actual), None);
        pin.status = Some(status(&pin, None, None, &at(2)));
        assert_eq!(in_effect(&pin), None);
        let request = plan(&pin, None).unwrap().unwrap();
        let model = actual.pin.current.model_ref.to_string();
        assert_eq!(request.lost, Some((model, format!("hf://org/m@{commit}{path}"))));
        assert!(request.record(&mut pin.clone(), &on_masters("moved")).is_some());
        let request = plan(&edited(pin, "refresh", json!("1")), None).unwrap().unwrap();
        assert_eq!(
            (request.body.source.as_deref(), request.lost),
            (Some(source), None)
        );
    }
}

#[test]
fn pin_status_lists_retained_versions_only_while_their_sources_are_allowed() {
    let (pin, mut actual) = updating();
    let pin = update(pin, &mut actual, "hf://org/newest", "3");
    let listed = |actual: &PinDetails, rule: &str| {
        let (sources, namespace) = (&[rule.parse().unwrap()], "ops");
        let kept = pin_status::mountable(Policy { sources, namespace }, &pin, Some(actual));
        Vec::from_iter(kept.iter().map(|kept| kept.source.replace("hf://org/", ""))).join(" ")
    };
    assert_eq!(listed(&actual, "team=hf://org/"), "newest new m");

    assert_eq!(listed(&actual, "team=hf://org/newest"), "newest m");

    // The earlier of the queued updates has become current.
    let first = std::mem::replace(&mut actual.pin.current, actual.rollout.ahead.take().unwrap());
    let applied = status(&pin, Some(&actual), None, &at(3)).applied.unwrap();
    assert_eq!(applied.current_source.unwrap(), "hf://org/new");
    assert_eq!(listed(&actual, "team=hf://org/"), "newest new");
    actual.pin.previous.push(first);
    assert_eq!(listed(&actual, "team=hf://org/"), "newest new m");
    assert_eq!(listed(&actual, "team=hf://org/new"), "newest new");
}

#[test]
fn status_without_a_version_list_still_yields_the_current_and_pending_versions() {
    let listed = updating().0.status.unwrap();
    let earlier = Status {
        versions: Vec::new(),
        ..listed.clone()
    };
    assert_eq!((earlier.kept(), listed.versions.len()), (listed.versions, 2));
}

#[test]
fn only_the_controllers_namespace_may_use_pin_and_model_urls_as_sources() {
    let (sources, namespace) = (&["*=*".parse().unwrap()], "ops");
    for source in ["pin://other.chat", "model://other/m@1", " pin://other.chat"] {
        let plan = |team| {
            Policy { sources, namespace }
                .plan(&pin::tests::pin(team, "chat", json!({"source": source})), None)
        };
        assert_eq!(plan("team").unwrap_err().reason, NOT_ALLOWED);
        assert!(plan("ops").is_ok());
    }
}

#[test]
fn max_reloading_is_sent_until_the_masters_have_it() {
    let limit = |pin: &Pin, actual: &PinDetails| {
        Some(json!(plan(pin, Some(actual)).unwrap()?.body)["max_reloading"].clone())
    };
    let (plain, mut actual) = updating();
    let mut pin = edited(plain.clone(), "maxReloading", json!("10%"));
    plan(&pin, Some(&actual))
        .unwrap()
        .unwrap()
        .record(&mut pin, &actual);
    assert_eq!(limit(&pin, &actual), Some(json!("10%")));
    actual.rollout.max_reloading = "10%".parse().unwrap();
    assert_eq!((limit(&pin, &actual), limit(&plain, &actual)), (None, None));
    let created = |pin: &Pin| json!(plan(pin, None).unwrap().unwrap().body)["max_reloading"].clone();
    let unlimited = edited(plain.clone(), "maxReloading", json!("100%"));
    assert_eq!(
        (created(&plain), created(&unlimited)),
        (json!(null), json!("100%"))
    );
}

#[test]
fn controller_confirms_a_pin_restored_from_a_backup_unless_its_spec_sets_hold() {
    let (pin, mut actual) = updating();
    assert_eq!(plan(&pin, Some(&actual)), Ok(None));
    actual.rollout.unconfirmed = Some(Default::default());
    let request = plan(&pin, Some(&actual)).unwrap().unwrap();
    assert!(!request.needs_node());
    assert_eq!(request.confirms.as_ref(), Some(&actual.pin.wanted().model_ref));
    let held = edited(pin.clone(), "hold", json!(true));
    assert_eq!(plan(&held, Some(&actual)).unwrap().unwrap().confirms, None);
    actual.rollout.links_good_version = true;
    assert_eq!(plan(&pin, Some(&actual)), Ok(None));
}

#[test]
fn hold_and_min_ready_are_sent_only_if_the_masters_need_to_change_them() {
    let terms = |pin: &Pin, actual: &PinDetails| {
        let body = json!(plan(pin, Some(actual)).unwrap()?.body);
        Some((body.get("hold").cloned(), body.get("min_ready").cloned()))
    };
    let (plain, mut actual) = updating();
    assert_eq!(
        terms(&edited(plain.clone(), "keep", json!(3)), &actual),
        Some((None, None))
    );

    let mut pin = edited(edited(plain.clone(), "hold", json!(true)), "minReady", json!(2));
    plan(&pin, Some(&actual))
        .unwrap()
        .unwrap()
        .record(&mut pin, &actual);
    // As after a restore, the masters lack what they had accepted.
    assert_eq!(terms(&pin, &actual), Some((Some(json!(true)), Some(json!("2")))));
    (actual.rollout.held, actual.rollout.min_ready) = (true, MinReady::Nodes(2));
    assert_eq!(terms(&pin, &actual), None);
    assert_eq!(
        terms(&plain, &actual),
        Some((Some(json!(false)), Some(json!("100%"))))
    );

    // Without an update there is nothing to hold.
    (actual.pin.current, actual.rollout.held) = (actual.pin.pending.take().unwrap(), false);
    assert_eq!(terms(&pin, &actual), None);
}

#[test]
fn pin_that_waits_for_nodes_is_ready_only_if_its_pool_is_scaled_to_zero() {
    let (by_name, mut actual) = settled();
    let pool = edited(by_name.clone(), "nodeSelector", json!({"pool": "a"}));
    (actual.pin.status, actual.pin.nodes) = (PinStatus::WaitingForNodes, 0);
    let mut down = actual.clone();
    down.pin.unavailable_nodes = 1;
    let (no_client, refused) = (Refusal::new(WAITING_FOR_NODES, ""), Refusal::new("Refused", ""));
    for (pin, actual, refusal, has_node, expected) in [
        (&pool, Some(&actual), None, false, "True"),
        (&pool, None, Some(&no_client), false, "True"),
        (&pool, Some(&actual), None, true, "False"),
        (&pool, None, Some(&no_client), true, "False"),
        (&pool, Some(&down), None, false, "False"),
        (&pool, Some(&actual), Some(&refused), false, "False"),
        (&by_name, Some(&actual), None, false, "False"),
    ] {
        let status = pin_status::status(pin, actual, refusal, |_| has_node, &at(2));
        assert_eq!(
            status.condition(pin::READY).unwrap().status,
            expected,
            "{status:?}"
        );
    }
}

#[test]
fn failure_is_shown_during_retries_and_min_ready_tolerates_the_failed_node() {
    let (mut pin, mut actual) = settled();
    let mut reason = |actual: &PinDetails| {
        let status = status(&pin, Some(actual), None, &at(2));
        let status = pin.status.insert(status);
        status.condition(pin::READY).unwrap().reason.clone()
    };
    (actual.pin.status, actual.pin.current.staged_nodes) = (PinStatus::Staging, 1);
    assert_eq!(reason(&actual), "Staging");
    let mut failing = actual.clone();
    let failure =
        json!([{"node_id": "a:1", "job_id": "j", "error": "full", "failed_jobs": 1, "retry_at": ""}]);
    failing.pin.current.failures = serde_json::from_value(failure).unwrap();
    assert_eq!([reason(&failing), reason(&actual)], ["Failing"; 2]);
    failing.rollout.min_ready = MinReady::Percent(50);
    assert_eq!(reason(&failing), "Staged");
}

#[test]
fn engines_have_their_own_conditions_and_do_not_affect_ready() {
    let (mut pin, mut actual) = settled();
    let without_engines = pin.status.clone().unwrap();
    let round = |pin: &Pin, actual: &PinDetails, now| {
        pin_status::with_engines(pin, status(pin, Some(actual), None, &now), Some(actual), &now)
    };
    for (serving, degraded, stopped, expected) in [
        (2, false, None, ["True", "2 of 2 engines", "False", "Following"]),
        (
            1,
            true,
            Some("e1"),
            ["True", "1 of 2 engines", "True", "RolloutStopped"],
        ),
        (0, true, None, ["False", "0 of 2 engines", "True", "EnginesDown"]),
    ] {
        let health = json!({"following": 2, "serving": serving, "degraded": degraded});
        actual.engine_health = serde_json::from_value(health).unwrap();
        actual.rollout.reloads_stopped = stopped.map(Into::into);
        let new = round(&pin, &actual, at(2));
        let [serving, degraded] = ["Serving", "Degraded"].map(|kind| new.condition(kind).unwrap());
        assert_eq!(
            [
                &serving.status,
                &serving.message,
                &degraded.status,
                &degraded.reason
            ],
            expected
        );
        assert_eq!(new.conditions[..3], without_engines.conditions);

        // Neither the next round nor the response to an apply changes the engines' conditions.
        pin.status = Some(new.clone());
        assert_eq!(round(&pin, &actual, at(3)), new);
        assert_eq!(status(&pin, Some(&on_masters("1")), None, &at(3)), new);
    }
    assert_eq!(round(&pin, &on_masters("1"), at(4)), without_engines);
}

#[test]
fn volumes_fall_back_to_the_good_version_with_the_nodes_if_its_source_is_allowed() {
    let (pin, mut actual) = updating();
    let good = actual.pin.current.model_ref.to_string();
    let bad = actual.pin.wanted().model_ref.to_string();
    actual.rollout.good_version = Some(actual.pin.current.model_ref.clone());
    let mut status = pin.status.clone().unwrap();
    status.current_model = Some(bad.clone());
    // As after a refresh, one source refers to both versions.
    for kept in &mut status.versions {
        kept.source = "main".into();
    }
    for (is_linked, is_allowed, expected) in [(true, true, &good), (false, true, &bad), (true, false, &bad)] {
        actual.rollout.links_good_version = is_linked;
        status.versions.retain(|kept| is_allowed || kept.model != good);
        status = pin_status::with_engines(&pin, status, Some(&actual), &at(3));
        assert_eq!(status.fallback_model.is_some(), is_linked && is_allowed);
        assert_eq!(status.model_of("main").as_ref(), Some(expected));
    }
}
