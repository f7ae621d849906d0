//! `models`, `nodes` and `jobs retry`.

use crate::*;

#[tokio::test]
async fn model_name_is_accepted_only_if_it_matches_exactly_one_version() {
    let fake = Fake::start(|r| {
        let versions = [
            ("abcd12", "bin"),
            ("abcd34", "bin"),
            ("v10", "bin"),
            ("v10", "gguf"),
            ("a@b", "bin"),
        ];
        let views = versions.map(|(revision, format)| {
            model_view(ModelRef {
                revision: revision.into(),
                format: format.into(),
                ..model()
            })
        });
        match r.path.as_str() {
            "/api/v1/models" => model_page(r, views.into()),
            "/api/v1/models/copies" => {
                let is_asked_for = |view: &&ModelView| {
                    let mut components = view.model_ref.components().into_iter();
                    components.all(|(name, value)| r.query[name] == value)
                };
                let mut details = json!(views.iter().find(is_asked_for).unwrap());
                details["copies"] = json!([]);
                ok(details)
            }
            _ => friendly(r),
        }
    })
    .await;
    for (name, found) in [
        ("org/m@abcd3", "@abcd34"),
        ("local/org/m@v10 --format gguf", "@v10 (gguf)"),
        ("org/m@a@b -o json", "\"a@b\""),
    ] {
        prints(&run(&fake, &format!("models get {name}")).await, found);
    }
    for (name, says) in [
        ("org/m@abcd", "ambiguous"),
        ("org/m@v10", "--format"),
        ("org/m@v1", "Known versions"),
        ("org/m@", "Known versions"),
        ("hf/org/m@v10", "no model"),
    ] {
        exits(&run(&fake, &format!("models get {name}")).await, 2, &[says]);
    }
}

#[tokio::test]
async fn verify_and_retry_keep_their_job_id_across_failover() {
    let lost = Fake::start(|r| match r.method.as_str() {
        "POST" => problem(ProblemCode::OutcomeUnknown, "the leader died"),
        _ => friendly(r),
    })
    .await;
    let good = Fake::start(friendly).await;
    for (line, path) in [
        ("models verify org/m@r1 --on n:1 -w", "/models/verify"),
        ("jobs retry old -w", "/jobs/old/retry"),
    ] {
        prints(
            &ctl(&[&lost.url, &good.url], &line.split(' ').collect::<Vec<_>>()).await,
            "completed",
        );
        assert!(good.posted(path)[0]["job_id"].is_string());
        assert_eq!(lost.posted(path), good.posted(path));
    }
    assert_eq!(good.posted("/verify")[0]["nodes"], json!(["n:1"]));
}

/// Imitates a master on which the dry run succeeds but the real deletion finds the model gone, as after a lost
/// response.
pub fn deleting(r: &Request) -> axum::response::Response {
    match r.path.as_str() {
        "/api/v1/models/delete" if r.body["dry_run"] == true => {
            ok(json!({"model_ref": model(), "generation": 1,
            "total_size_bytes": 5, "nodes": ["n:1", "n:2"], "name_freed": true, "dry_run": true}))
        }
        "/api/v1/models/delete" => problem(ProblemCode::ModelNotFound, "gone"),
        "/api/v1/models/deletions" => {
            ok(json!({"deletions": [{"model_ref": model(), "node_id": "n:2", "node_status": "down"}]}))
        }
        _ => friendly(r),
    }
}

#[tokio::test]
async fn delete_needs_consent_and_names_pending_nodes() {
    let fake = Fake::start(deleting).await;
    for (args, says) in [
        ("org/m@r1 --all", "--yes"),
        ("org/m@r1 --yes", "--all|--from"),
        ("org/m --all --yes", "full revision"),
    ] {
        exits(&run(&fake, &format!("models delete {args}")).await, 2, &[says]);
    }
    prints(
        &run(&fake, "models delete org/m@r1 --all --dry-run --yes").await,
        "would delete",
    );
    assert!(fake.posted("/delete").iter().all(|body| body["dry_run"] == true));
    let deleted = run(&fake, "models delete org/m@r1 --from n:1,n:2 --yes").await;
    exits(&deleted, 0, &["pending on n:2 (down)"]);
    prints(&deleted, "from: n:1\n");
    let expected =
        json!({"model": model(), "all": false, "nodes": ["n:1", "n:2"], "generation": 1, "dry_run": false});
    assert_eq!(fake.posted("/delete").pop(), Some(expected));
    prints(&run(&fake, "models deletions").await, "n:2   down");
}

fn draining(jobs: &[&str], only_copies: &[ModelRef]) -> axum::response::Response {
    // Without a job, nothing will replicate the only copies.
    let blocked = only_copies.iter().filter(|_| jobs.is_empty());
    let blocked = Vec::from_iter(blocked.map(|model| json!({"model_ref": model, "reason": "no other node"})));
    ok(
        json!({"node_id": "n:1", "draining": true, "jobs": jobs, "only_copies": only_copies, "blocked": blocked}),
    )
}

#[tokio::test]
async fn drain_waits_until_it_is_done_or_cannot_proceed() {
    let fake = Fake::start(|r| match r.number {
        1 => draining(&[], &[]),
        4 => draining(&[], &[model()]),
        _ if r.method == "GET" => ok(json!({"pins": [], "nodes": []})),
        n => draining(&[&format!("j{n}")], &[model()]),
    })
    .await;
    prints(&run(&fake, "nodes drain n:1 --watch").await, "can be stopped");
    exits(
        &run(&fake, "nodes drain n:1 --watch").await,
        1,
        &["cannot replicate"],
    );
    exits(
        &run(&fake, "nodes drain n:1 --watch --max-wait 1ms").await,
        1,
        &["still draining"],
    );
    exits(&run(&fake, "nodes undrain n:1").await, 0, &[]);
    assert_eq!(fake.posted("/nodes/n:1/undrain").len(), 1);
}

#[tokio::test]
async fn remove_distinguishes_a_lost_response_from_an_unknown_node() {
    let fake = Fake::start(|r| match r.method.as_str() {
        "DELETE" if r.query.is_empty() => problem(ProblemCode::NodeInUse, "only copy"),
        "DELETE" => problem(ProblemCode::NodeNotFound, "unknown"),
        _ => friendly(r),
    })
    .await;
    exits(&run(&fake, "nodes remove n3:25001").await, 2, &["only copy"]);
    prints(&run(&fake, "nodes remove n3:25001 --force").await, "removed");
    exits(&run(&fake, "nodes remove typo:1 --force").await, 2, &["unknown"]);
}

#[tokio::test]
async fn drain_waits_for_checks_and_reports_what_blocks_it() {
    let fake = Fake::start(|r| {
        let blocked = (r.number > 0).then(|| json!({"model_ref": model(), "reason": "no space on n:2"}));
        let blocked = Vec::from_iter(blocked);
        ok(json!({"node_id": "n:1", "draining": true, "jobs": [], "only_copies": [model()], "blocked": blocked}))
    })
    .await;
    exits(
        &run(&fake, "nodes drain n:1 --watch").await,
        1,
        &["no space on n:2"],
    );
    assert_eq!(fake.lines().len(), 2);
}

#[tokio::test]
async fn remove_down_for_waits_for_checks_and_skips_nodes_that_are_refused() {
    let fake = Fake::start(|r| match r.line().as_str() {
        "GET /api/v1/nodes" => {
            let mut nodes = ["kept:1", "old:1", "recent:1", "up:1"].map(|id| node_view(id, NodeStatus::Down));
            nodes
                .iter_mut()
                .for_each(|node| node.since = "2020-01-01T00:00:00Z".into());
            (nodes[2].since, nodes[3].status) = (jiff::Timestamp::now().to_string(), NodeStatus::Up);
            ok(NodeList { nodes: nodes.into() })
        }
        "DELETE /api/v1/nodes/kept:1" => problem(ProblemCode::NodeInUse, "only copy"),
        _ if r.number == 2 => {
            let mut faults = mooncake_proto::manifest::Faults::default();
            faults.push("", mooncake_proto::api::STILL_CHECKING, "1 model");
            let mut problem = mooncake_proto::api::Problem::new(ProblemCode::NodeInUse, "wait");
            problem.errors = faults.into_vec();
            crate::fake::refuse(&problem)
        }
        _ => draining(&[], &[]),
    })
    .await;
    let done = run(&fake, "nodes remove --down-for 1h").await;
    exits(
        &done,
        2,
        &["only copy", "waiting for other nodes", "not removed: kept:1"],
    );
    assert_eq!(fake.lines()[2..], ["DELETE /api/v1/nodes/old:1"; 2]);
    exits(
        &run(&fake, "nodes remove old:1 --down-for 1h").await,
        2,
        &["cannot be used with"],
    );
}
