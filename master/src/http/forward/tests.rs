use super::*;
use crate::consensus::Master;
use bytes::Bytes;

fn led_by(leader: Option<u64>, is_serving: bool) -> Leadership {
    let leader = leader.map(|id| Master {
        id,
        rpc_address: format!("127.0.0.1:{}", 50050 + id),
        http_address: format!("127.0.0.1:{}", 9000 + id),
    });
    Leadership {
        term: 1,
        leader,
        is_leader: is_serving,
        is_serving,
    }
}

#[test]
fn request_is_served_forwarded_delayed_or_refused_depending_on_the_known_leader() {
    let table = [
        (led_by(Some(1), true), false, Decision::Serve),
        (led_by(Some(1), true), true, Decision::Serve),
        (
            led_by(Some(2), false),
            false,
            Decision::Forward("127.0.0.1:9002".into()),
        ),
        (led_by(Some(2), false), true, Decision::Refuse),
        (led_by(None, false), false, Decision::Wait),
        (led_by(None, false), true, Decision::Refuse),
        // A master that is elected but not serving yet never forwards to itself.
        (led_by(Some(1), false), false, Decision::Wait),
    ];
    for (view, forwarded, want) in table {
        assert_eq!(decide(1, &view, forwarded), want, "{view:?} {forwarded}");
    }
}

#[tokio::test]
async fn giving_up_returns_504_with_the_job_id_only_if_a_write_may_have_committed() {
    let (parts, ()) = axum::http::Request::post("/api/v1/model-distribution/jobs/j7/cancel")
        .body(())
        .unwrap()
        .into_parts();
    let held = |text: &'static str| HeldBody::for_tests(Bytes::from_static(text.as_bytes()));
    let generated = JobId::parse("generated").unwrap();
    let prepared = |text| Prepared {
        body: held(text),
        generated_job_id: generated.clone(),
    };
    let case = async |kind, maybe_done, text| {
        let error = given_up(
            &WorkSlots::default(),
            kind,
            maybe_done,
            "it broke",
            &prepared(text),
            &parts,
        )
        .await;
        (error.problem().status, error.problem().job_id.clone())
    };
    assert_eq!(case(Kind::Read, true, "").await, (503, None));
    assert_eq!(case(Kind::Create, false, "").await, (503, None));
    assert_eq!(
        case(
            Kind::Create,
            true,
            r#"{"manifest": {"job_id": "no"}, "job_id": "mine"}"#
        )
        .await,
        (504, Some("mine".into()))
    );
    assert_eq!(
        case(Kind::Create, true, "{}").await,
        (504, Some("generated".into()))
    );
    assert_eq!(case(Kind::Cancel, true, "").await, (504, Some("j7".into())));
}

#[test]
fn retryable_status_leaves_the_outcome_unknown_only_if_a_write_may_have_committed() {
    for (kind, maybe_done, status, hides) in [
        (Kind::Create, true, 429, true),
        (Kind::Create, true, 408, true),
        (Kind::Create, false, 408, false),
        (Kind::Membership, true, 503, true),
        (Kind::Download, true, 503, false),
        (Kind::Cancel, true, 503, true),
        (Kind::Create, true, 201, false),
        (Kind::Create, true, 409, false),
        (Kind::Create, false, 429, false),
        (Kind::Read, true, 429, false),
    ] {
        let status_code = StatusCode::from_u16(status).unwrap();
        assert_eq!(
            hides_outcome(kind, maybe_done, status_code),
            hides,
            "{kind:?} {maybe_done} {status}"
        );
    }
}
