//! Nodes that disappear for good, and machines that take over their ids.

use crate::{JOB, fleet::Fleet};
use anyhow::Result;
use serde_json::{Value, json};

async fn node_ids(fleet: &Fleet) -> Result<Vec<Value>> {
    let list = fleet.json("nodes list").await?;
    let nodes = list["nodes"].as_array().into_iter().flatten();
    Ok(nodes.map(|node| node["node_id"].clone()).collect())
}

#[tokio::test]
#[ignore = "slow"]
async fn job_retry_evaluates_its_node_selector_against_the_current_nodes() -> Result<()> {
    let pool = "--label=pool=a";
    let mut fleet = Fleet::start(&[pool, pool, ""]).await?;
    let jobs = [
        ("all", "--all", json!(["n0:1", "n2:1", "n3:1"])),
        ("pool", "--selector=pool=a", json!(["n0:1", "n3:1"])),
    ];
    fleet.source.hold_at(0);
    for (job, targets, _) in &jobs {
        let model = fleet.over_http(&fleet.version(&format!("{job}@r1"))?);
        fleet
            .ok(&format!("distribute {model} {targets} --job-id={job}"))
            .await?;
    }
    fleet.destroy(1).await?;
    fleet.source.release();
    for (job, ..) in &jobs {
        assert_eq!(fleet.cluster.wait_ended(job, JOB).await?["status"], "failed");
    }
    fleet.join(3, pool).await?;
    for (job, _, targets) in jobs {
        fleet
            .ok(&format!("jobs retry {job} --job-id={job}-2 --watch"))
            .await?;
        assert_eq!(
            fleet.cluster.job(&format!("{job}-2")).await?["target_nodes"],
            targets
        );
    }
    Ok(())
}

#[tokio::test]
async fn dead_nodes_expire_with_their_pending_deletions() -> Result<()> {
    let mut fleet = Fleet::start(&["", "", ""]).await?;
    fleet.stage("deleted@r1", &[0, 1]).await?;
    fleet.stage("kept@r1", &[0, 2]).await?;
    fleet.destroy(1).await?;
    fleet.destroy(2).await?;
    fleet.ok("models delete deleted@r1 --all --yes").await?;
    fleet
        .until("models/deletions", "/deletions/0/node_id", "n1:1")
        .await?;

    fleet.cluster.masters[0].terminate(JOB).await?;
    fleet.cluster.masters[0].start_with(&["--forget-nodes-after=2s".into()])?;
    fleet.until("nodes", "/nodes/1", Value::Null).await?;
    assert_eq!(node_ids(&fleet).await?, ["n0:1"]);
    fleet.until("models/deletions", "/deletions", json!([])).await?;
    let kept = fleet.json("models get kept@r1").await?;
    assert_eq!(kept["placements"].as_array().map(Vec::len), Some(1), "{kept:#}");
    Ok(())
}

#[tokio::test]
async fn remove_down_for_spares_live_nodes_and_only_copies() -> Result<()> {
    let mut fleet = Fleet::start(&[""; 4]).await?;
    fleet.stage("only@r1", &[1]).await?;
    fleet.stage("shared@r1", &[0, 2]).await?;
    fleet.stage("deleted@r1", &[3]).await?;
    for node in 1..4 {
        fleet.stop(node).await?;
    }
    fleet.ok("models delete deleted@r1 --all --yes").await?;
    fleet.ok("nodes remove --down-for=1h").await?;
    assert_eq!(node_ids(&fleet).await?.len(), 4);

    fleet
        .fails("nodes remove --down-for=1ms", 2, "not removed: n1:1")
        .await?;
    assert_eq!(node_ids(&fleet).await?, ["n0:1", "n1:1"]);
    fleet.until("models/deletions", "/deletions", json!([])).await?;
    let removed = fleet.ok("nodes remove --down-for=1ms --force").await?;
    assert!(removed.contains("only@r1"), "{removed}");
    assert_eq!(node_ids(&fleet).await?, ["n0:1"]);
    Ok(())
}

#[tokio::test]
async fn node_that_rejoins_with_an_empty_disk_loses_its_drain_flag_and_recorded_copies() -> Result<()> {
    let mut fleet = Fleet::start(&["", ""]).await?;
    let pinned = fleet.pin("create --all", "m@v1", &[0, 1]).await?;
    fleet.stage("other@r1", &[0, 1]).await?;
    fleet.ok("nodes drain n1:1 --watch").await?;
    // A node that returns with the same disk stays drained.
    fleet.stop(1).await?;
    fleet.join(1, "").await?;
    assert_eq!(fleet.cluster.get("/api/v1/nodes/n1:1").await?["draining"], true);

    fleet.destroy(1).await?;
    fleet.join(1, "").await?;
    assert_eq!(fleet.cluster.get("/api/v1/nodes/n1:1").await?["draining"], false);
    fleet.wait_links(&[1], &pinned).await?;
    assert_eq!(fleet.explain("other@r1", 0).await?.1[0], "last_copy");
    Ok(())
}
