//! The private detail of a node's failure reaches only callers without a scope.

use crate::{
    cluster::{JOBS, PATIENCE, TestCluster, example},
    node::{FakeNode, Manner, register},
};
use anyhow::{Context, Result};
use hyper::Method;
use mooncake_proto::digest::Digest;
use mooncake_state::SUPPORTED_CLUSTER_VERSION;
use serde_json::{Value, json};

const ADMIN: &str = "the-admin-token-of-these-tests-0123456789";
const NODE: &str = "127.0.0.1:25001";

/// Checks that only the admin sees the private detail. The node's failure must contain "refused" in its public part,
/// and "other-team" in its private part.
async fn check(manner: Manner) -> Result<()> {
    let cluster = TestCluster::start(1).await?;
    cluster
        .until(0, "/api/v1/cluster", |a| {
            a.body["cluster_version"] == SUPPORTED_CLUSTER_VERSION
        })
        .await?;
    let (master, registration) = (&cluster.masters[0], register(NODE, "store"));
    let _node = FakeNode::start_as(&master.rpc, registration, manner).await?;
    let mut job = example("j", "own");
    (job["seed_node_id"], job["target_nodes"], job["replica_policy"]) =
        (json!(NODE), json!([NODE]), Value::Null);
    cluster.post(0, JOBS, &job).await?;
    cluster.job_status(0, "j", "failed").await?;
    let pin = json!({"name": "p", "settings": {"selector": {}}, "manifest": job["manifest"]});
    cluster.post(0, "/api/v1/pins", &pin).await?;

    master
        .context
        .sessions
        .set_admin_tokens(vec![Digest::sha256(ADMIN.as_bytes())]);
    let send = async |token: &str, path: &str, body: &Value| {
        let (method, body) = match body {
            Value::Null => (Method::GET, String::new()),
            body => (Method::POST, body.to_string()),
        };
        cluster
            .send(
                0,
                method,
                path,
                &[
                    ("content-type", "application/json"),
                    ("authorization", &format!("Bearer {token}")),
                ],
                body,
            )
            .await
    };
    let scope = json!({"name": "team", "role": "operate", "models": ["own"], "sources": ["/own"]});
    let created = send(ADMIN, "/api/v1/tokens", &scope).await?.body;
    let team = created["token"].as_str().with_context(|| created.to_string())?;
    for (path, body) in [
        (JOBS, Value::Null),
        (&format!("{JOBS}/j"), Value::Null),
        (&format!("{JOBS}/j?consistency=stale"), Value::Null),
        ("/api/v1/pins", Value::Null),
        ("/api/v1/pins/p", Value::Null),
        (JOBS, json!({"source": "/own/m", "selector": {}})),
        (
            "/api/v1/pins",
            json!({"name": "q", "source": "/own/m", "settings": {"selector": {}}}),
        ),
    ] {
        for token in [ADMIN, team] {
            // Poll until the failure appears, because a pin shows none while it retries.
            let failed = async {
                loop {
                    let text = send(token, path, &body).await?.text;
                    if text.contains("refused") {
                        return anyhow::Ok(text);
                    }
                }
            };
            let text = tokio::time::timeout(PATIENCE, failed)
                .await
                .context(path.to_owned())??;
            assert_eq!(text.contains("other-team"), token == ADMIN, "{path}: {text}");
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn private_detail_is_hidden_from_scoped_tokens_whatever_its_wording() -> Result<()> {
    check(Manner::FailsWith("refused", ", unlike /other-team")).await
}

#[tokio::test(flavor = "multi_thread")]
async fn private_detail_inside_a_stored_message_is_cut() -> Result<()> {
    check(Manner::FailsWith("refused (allowed now: /other-team)", "")).await?;
    check(Manner::FailsWith(
        "refused. Delete or move last copies, such as other-team",
        "",
    ))
    .await
}
