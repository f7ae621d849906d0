//! Findings of `doctor` that a real cluster of one build cannot produce quickly.

use crate::*;
use mooncake_runtime::anonymous::Refusal;

#[tokio::test]
async fn nodes_with_other_builds_and_expiring_tokens_are_reported() {
    let closed = nobody().to_string();
    let node = |(id, version): (&str, &str)| NodeEntry {
        version: version.into(),
        data_address: closed.clone(),
        http_address: closed.clone(),
        ..node_view(id, NodeStatus::Up)
    };
    let nodes = [
        ("a:1", "0.10.0+aa"),
        ("b:1", "0.10.0+aa"),
        ("c:1", "0.10.0+bb"),
        ("d:1", "0.9.0"),
    ]
    .map(node);
    for (role, expiring) in [("read", "own"), ("admin", "ci")] {
        let nodes = nodes.clone();
        let token = move |name| json!({"name": name, "role": role, "tokens_enabled": true, "created_at": "", "expires_soon": true});
        let fake = Fake::start(move |r| match r.path.trim_start_matches("/api/v1/") {
            "cluster" | "cluster/members" => ok(json!({
                "cluster_id": "c", "served_by": 1, "term": 1, "applied_index": 1, "last_log_index": 1,
                "last_log_term": 1, "cluster_version": 7, "recovery_epoch": 0, "members": [],
            })),
            "nodes" => ok(json!({"nodes": nodes})),
            "whoami" => ok(token("own")),
            "tokens" => ok(json!({"tokens": [token("ci")]})),
            other => problem(ProblemCode::NotFound, other),
        })
        .await;
        let report = stdout(&run(&fake, "doctor").await);
        for part in [
            "node c:1 runs 0.10.0+bb, whereas others run 0.10.0+aa",
            "node d:1 runs 0.9.0, which is older than 0.10.0",
            &format!("token {expiring} expires"),
            // The fake master lacks the route for deletions.
            "deletions: ",
        ] {
            assert!(report.contains(part), "{part}: {report}");
        }
        assert!(!report.contains("a:1 runs"), "{report}");
    }
}

#[tokio::test]
async fn different_digests_fail_only_at_the_same_applied_index() {
    for (index, diverged) in [(7, true), (8, false)] {
        let fake = Fake::start(move |r| match r.path.starts_with("/api/v1/cluster") {
            true => ok(json!({
                "cluster_id": "c", "served_by": 1, "term": 1, "applied_index": 7, "last_log_index": 7,
                "last_log_term": 1, "cluster_version": 7, "recovery_epoch": 0, "state_digest": "aa",
                "members": [{"id": 1, "rpc_address": "", "http_address": nobody(), "disk_id": "d", "role": "leader"}],
                "member_digests": [{"id": 2, "applied_index": index, "state_digest": "bb"}],
            })),
            false => problem(ProblemCode::NotFound, &r.path),
        })
        .await;
        let report = stdout(&run(&fake, "doctor").await);
        assert_eq!(
            report.contains("master 1 has aa, master 2 has bb"),
            diverged,
            "{report}"
        );
    }
}

#[tokio::test]
async fn refusal_by_a_master_without_tokens_is_shown_whole_and_without_advice_on_roles() {
    for refusal in [
        Refusal::OtherMachine("192.0.2.7".into()),
        Refusal::OtherHost("masters.example".into()),
    ] {
        let message = refusal.explain("master");
        let detail = message.clone();
        let fake = Fake::start(move |_| problem(ProblemCode::Forbidden, &detail)).await;
        let output = run(&fake, "doctor").await;
        exits(&output, 1, &["failed checks: access"]);
        let report = stdout(&output);
        assert!(report.contains(&message), "{report}");
        assert!(!report.contains("--role"), "{report}");
    }
}

#[tokio::test]
async fn unknown_token_gets_the_advice_to_create_one() {
    let fake = Fake::start(|_| problem(ProblemCode::Unauthenticated, "the token is unknown")).await;
    let report = stdout(&run(&fake, "doctor").await);
    assert!(report.contains("token create NAME --role read"), "{report}");
}
