//! Why a job waits, in every command that says so.

use crate::*;
use serde_json::Value;

const REFUSED: &str = "cannot connect to s:1";
const QUEUED: &str = "no slot; behind job first";

/// A job that 1,000 nodes cannot fetch, and that is queued on one more.
fn stalled(attempt: usize) -> Value {
    let wait =
        |node, reason, detail| json!({"node_id": node, "reason": reason, "detail": detail, "idle_s": 9});
    let refused = |n| {
        wait(
            format!("n{n}:1"),
            "peer_connection",
            format!("{REFUSED} (try {attempt})\x1b"),
        )
    };
    let mut waiting = Vec::from_iter((0..1000).map(refused));
    waiting.push(wait("q:1".into(), "queued", "no slot".into()));
    waiting[1000]["behind_job"] = json!("first");
    let mut job = json!(snapshot("j", JobStatus::Replicating, 200, 1));
    (job["wait"], job["waiting"]) = (waiting[1000].clone(), json!(waiting));
    (job["kind"], job["created_by"], job["created_at"]) = (json!("pull"), json!("ci"), json!(""));
    job
}

fn master(request: &Request) -> axum::response::Response {
    match request.path.ends_with("/jobs") {
        true => ok(json!({"jobs": [stalled(0)]})),
        false => ok(stalled(0)),
    }
}

#[tokio::test]
async fn nodes_that_wait_for_the_same_reason_are_printed_on_one_line() {
    let fake = Fake::start(master).await;
    let output = run(&fake, "jobs get j").await;
    for part in [
        &format!("n2:1 and 997 more: {REFUSED}"),
        QUEUED,
        "1m 20s left",
        "kind    pull\nby      ci",
    ] {
        prints(&output, part);
    }
    assert_eq!(stdout(&output).matches("waits").count(), 2);
    prints(
        &run(&fake, "jobs list").await,
        &format!("pull  ci  q:1: {QUEUED}"),
    );
}

#[tokio::test]
async fn a_watch_prints_each_reason_once() {
    for format in ["table", "json"] {
        let fake = Fake::start(|r| match r.number {
            ..4 => ok(stalled(r.number)),
            _ => friendly(r),
        })
        .await;
        let output = run(&fake, &format!("jobs watch j -o {format}")).await;
        exits(&output, 0, &[QUEUED]);
        assert_eq!(stderr(&output).matches(REFUSED).count(), 1);
    }
}

#[tokio::test]
async fn wait_timeout_shows_the_reason_from_the_local_node_or_else_from_the_masters() {
    let (fake, root) = (Fake::start(master).await, tempfile::tempdir().unwrap());
    let write = |name: &str, value: Value| std::fs::write(root.path().join(name), value.to_string()).unwrap();
    std::fs::create_dir(root.path().join(".mooncake")).unwrap();
    write(".mooncake/catalog.json", json!({"root": "/", "versions": []}));
    let transfer = json!({"model_ref": model(), "pins": ["chat"], "reason": "disk", "detail": "slow disk"});
    let wait = |name| format!("wait {name} --root {} --max-wait", root.path().display());
    exits(&run(&fake, &(wait("org/m") + " 3s")).await, 1, &[QUEUED]);
    write(".mooncake/transfers.json", json!({"transfers": [transfer]}));
    for (name, says) in [
        ("chat", "slow disk"),
        ("org/m@r1", "slow disk"),
        ("other", "not staged"),
    ] {
        exits(&run(&fake, &(wait(name) + " 0")).await, 1, &[says]);
    }
}
