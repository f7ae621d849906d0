//! What a controller relies on: node labels, pin owners and the fleet summary.

use crate::fleet::{EVICTS, Fleet};
use anyhow::Result;
use mooncake_testbed::assert_status;
use mooncake_testing::eventually;
use serde_json::{Value, json};

/// Returns the status and the body.
pub(crate) async fn send(fleet: &Fleet, method: &str, path: &str, body: Value) -> Result<(u16, Value)> {
    let url = format!("http://{}/api/v1/{path}", fleet.cluster.http_address(0));
    let mut request = fleet.cluster.http.request(method.parse()?, url);
    if !body.is_null() {
        request = request.json(&body);
    }
    let response = request.send().await?;
    Ok((response.status().as_u16(), response.json().await?))
}

#[tokio::test]
async fn labels_set_by_an_operator_survive_restarts_and_decide_which_nodes_a_pin_selects() -> Result<()> {
    let mut fleet = Fleet::start(&["--label=pool=a", "--label=pool=b"]).await?;
    let version = fleet.pin("create --selector=pool=a", "m@r1", &[0]).await?;
    fleet.ok("nodes label n1:1 pool=a rack=rack-12").await?;
    let policy = fleet.cluster.roots[1].join(".mooncake/private/policy");
    eventually("the node knows its rack", async || {
        let bytes = std::fs::read(&policy).unwrap_or_default();
        Ok(String::from_utf8_lossy(&bytes).contains("rack-12").then_some(()))
    })
    .await?;
    fleet.wait_links(&[1], &version).await?;
    fleet
        .until("fleet", "/nodes/1/ready_pins", json!(["chat"]))
        .await?;

    fleet.stop(1).await?;
    fleet.until("fleet", "/nodes/1/ready_pins", json!([])).await?;
    fleet.cluster.masters[0].kill();
    fleet.start_masters().await?;
    fleet.join(1, "--label=pool=c --label=gpu=x").await?;
    let labels = json!({"gpu": "x", "pool": "a", "rack": "rack-12"});
    fleet.until("nodes/n1:1", "/labels", labels).await?;

    fleet
        .fails("nodes label n1:1 pool-", 0, "comes from the client's --label")
        .await?;
    fleet.until("nodes/n1:1", "/labels/pool", "c").await?;
    eventually("the link is gone", async || {
        Ok((!fleet.link(1).exists()).then_some(()))
    })
    .await?;
    assert!(fleet.has(1, &version) && fleet.link(0).exists());

    fleet.destroy(1).await?;
    fleet.join(1, "").await?;
    fleet
        .until("nodes/n1:1", "/labels", json!({"rack": "rack-12"}))
        .await
}

#[tokio::test]
async fn invalid_label_requests_are_rejected_without_changing_any_label() -> Result<()> {
    let fleet = Fleet::start(&[""]).await?;
    fleet
        .fails("nodes label n0:1 pool", 2, "expected KEY=VALUE")
        .await?;
    fleet.fails("nodes label n0:1 a=1 a-", 2, "given twice").await?;
    fleet.fails("nodes label n9:1 a=1", 2, "not registered").await?;
    let many = Value::from_iter((0..300).map(|key| (key.to_string(), "v")));
    for labels in [
        json!({"": "v"}),
        json!({"a": "\u{1b}[2J"}),
        json!({"a=b": "c"}),
        many,
    ] {
        let request = json!({"assigned": {"valid": "v"}, "managed": labels});
        let (status, problem) = send(&fleet, "POST", "nodes/n0:1/labels", request).await?;
        assert_eq!(status, 400, "{problem}");
    }
    assert_eq!(fleet.json("nodes label n0:1").await?["version"], 0);
    Ok(())
}

#[tokio::test]
async fn only_the_owner_of_a_pin_can_update_it() -> Result<()> {
    let mut fleet = Fleet::start(&[""]).await?;
    let version = fleet.version("m@r1")?;
    let source = format!("file://{}", version.directory.display());
    let request =
        |owner: &str| json!({"name": "chat", "source": source, "settings": {"selector": {}}, "owner": owner});
    assert_status(send(&fleet, "POST", "pins", request("gitops")).await?, 201);
    fleet.wait_links(&[0], &version).await?;
    fleet.until("fleet", "/pins/0/owner", "gitops").await?;

    assert_status(send(&fleet, "POST", "pins", request("other")).await?, 409);
    assert_eq!(
        send(&fleet, "DELETE", "pins/chat?owner=other", Value::Null)
            .await?
            .0,
        409
    );
    fleet.ok("pin update chat --resume-reloads").await?;
    for flags in [
        "--keep=3",
        "--keep=3 --resume-reloads",
        "--max-reloading=2 --resume-reloads",
    ] {
        fleet
            .fails(&format!("pin update chat {flags}"), 2, "managed by gitops")
            .await?;
    }
    let rollback = json!({"to": fleet.json("pin get chat").await?["current"]["model_ref"]});
    assert_status(send(&fleet, "POST", "pins/chat/rollback", rollback).await?, 409);
    assert_status(send(&fleet, "POST", "pins", request("gitops")).await?, 200);

    // An operator can still delete a pin whose owner is gone, which frees the name.
    fleet.ok("pin delete chat").await?;
    fleet.pin("create --all", "m@r2", &[0]).await?;
    assert_status(send(&fleet, "POST", "pins", request("gitops")).await?, 409);
    assert_eq!(
        send(&fleet, "DELETE", "pins/chat?owner=gitops", Value::Null)
            .await?
            .0,
        409
    );
    Ok(())
}

#[tokio::test]
async fn dry_run_of_a_node_removal_lists_the_models_that_only_that_node_has() -> Result<()> {
    let mut fleet = Fleet::start(&[""]).await?;
    fleet.stage("m@r1", &[0]).await?;
    let path = "nodes/n0:1?force=true&dry_run=true";
    assert_status(send(&fleet, "DELETE", path, Value::Null).await?, 409);
    fleet.stop(0).await?;
    let (_, outcome) = send(&fleet, "DELETE", path, Value::Null).await?;
    assert_eq!(outcome["only_copies"][0]["model_id"], "m");
    fleet.until("nodes/n0:1", "/status", "down").await
}

#[tokio::test]
async fn deletion_with_a_generation_spares_a_pin_that_was_created_again() -> Result<()> {
    let fleet = Fleet::launch(1, "", &[""]).await?;
    let version = fleet.version("m@r1")?;
    let mut deletions = Vec::new();
    for status in [200, 409] {
        fleet
            .ok(&format!("pin create chat {version} --all --watch"))
            .await?;
        let generation = &fleet.json("pin get chat").await?["generation"];
        deletions.push(format!("pins/chat?if_generation={generation}"));
        assert_status(send(&fleet, "DELETE", &deletions[0], Value::Null).await?, status);
    }
    assert_status(send(&fleet, "DELETE", &deletions[1], Value::Null).await?, 200);
    Ok(())
}

#[tokio::test]
async fn the_versions_of_a_pin_that_its_owner_deleted_can_be_evicted() -> Result<()> {
    for keep_last_copy in [false, true] {
        let mut fleet = Fleet::start(&[EVICTS]).await?;
        let source = format!("file://{}", fleet.version("m@r1")?.directory.display());
        let request = json!({
            "name": "chat", "source": source, "settings": {"selector": {}}, "owner": "o", "keep_last_copy": keep_last_copy,
        });
        send(&fleet, "POST", "pins", request).await?;
        fleet.until("pins/chat", "/status", "ready").await?;
        for (query, status) in [("&if_generation=0", 409), ("", 200)] {
            let path = format!("pins/chat?owner=o{query}");
            assert_eq!(send(&fleet, "DELETE", &path, Value::Null).await?.0, status);
        }
        eventually("the link is gone", async || {
            Ok((!fleet.link(0).exists()).then_some(()))
        })
        .await?;
        match keep_last_copy {
            true => fleet.assert_full(0).await?,
            false => drop(fleet.stage("next@r1", &[0]).await?),
        }
    }
    Ok(())
}
