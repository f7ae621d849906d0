//! Options that masters before 0.2.0 do not know.

use crate::*;

#[tokio::test]
async fn a_token_is_never_issued_without_its_limits() {
    let refusing = Fake::start(|_| {
        let fault = Fault {
            pointer: "/models".into(),
            code: "unknown_member".into(),
            detail: String::new(),
        };
        refuse(&Problem::new(ProblemCode::InvalidJson, "").with_errors(vec![fault]))
    })
    .await;
    let token = json!({"name": "t", "role": "read", "created_at": ""});
    let ignoring = Fake::start(move |r| match r.method.as_str() {
        "GET" => ok(json!({"tokens": [token]})),
        _ => ok(&token),
    })
    .await;
    for limit in ["--models a/*", "--sources s3://a/", "--expires 1d"] {
        for (fake, says) in [(&refusing, "No token was created"), (&ignoring, "was revoked")] {
            let output = run(fake, &format!("token create t --role read {limit}")).await;
            exits(&output, 2, &["Upgrade every master", says]);
            assert_eq!(stdout(&output), "");
        }
        assert_eq!(ignoring.lines().pop().unwrap(), "DELETE /api/v1/tokens/t");
    }
}

#[tokio::test]
async fn missing_filters_and_routes_are_tolerated() {
    let fake = Fake::start(|r| match r.path.rsplit_once('/').unwrap() {
        _ if !r.query.contains_key("node") && r.path.ends_with("/models") => friendly(r),
        (_, "models" | "jobs") => problem(ProblemCode::InvalidParameter, "unknown parameter"),
        ("/api/v1/nodes", id) => ok(node_view(id, NodeStatus::Up)),
        (_, "history") => problem(ProblemCode::NotFound, "no route"),
        _ => problem(ProblemCode::JobNotFound, "there is no job"),
    })
    .await;
    prints(&run(&fake, "models list --node n7:25001").await, "org/m");
    prints(&run(&fake, "models list --node n1:25001").await, "no models");
    exits(&run(&fake, "jobs get ab").await, 2, &["there is no job"]);
    exits(&run(&fake, "pin history p").await, 2, &["Upgrade"]);
}

#[tokio::test]
async fn descriptive_fields_of_a_pin_are_dropped_one_by_one() {
    let fake = Fake::start(|r| match r.method.as_str() {
        "POST" => problem(ProblemCode::InvalidJson, "unknown field"),
        _ if r.path.contains("/pins/") => problem(ProblemCode::PinNotFound, "no pin"),
        _ => friendly(r),
    })
    .await;
    let dir = folder();
    let path = dir.path().to_str().unwrap();
    let output = run(&fake, &format!("pin create p {path} --all --model-id org/m")).await;
    exits(&output, 2, &["unknown field"]);
    let log = fake.log.lock().unwrap();
    let posts = log.iter().filter(|r| r.method == "POST");
    let sent = Vec::from_iter(posts.map(|r| json!([r.body["typed_source"], r.body["filters"]])));
    let filters = ["--model-id org/m"];
    assert_eq!(
        json!(sent),
        json!([[path, filters], [null, filters], [null, null]])
    );
}
