//! Nodes that are drained, removed, cloned or read-only.

use super::*;
use mooncake_testbed::{
    assert_status,
    disk::Disk,
    process::{Process, binary_path},
};
use std::process::Command;

#[tokio::test]
async fn a_drained_node_hands_over_its_only_copies_and_can_be_removed() -> Result<()> {
    let mut bed = Bed::staged(ClusterOptions::calm(), &[0]).await?;
    let node = format!("nodes/{}", bed.cluster.nodes[0]);
    bed.stop_client(0).await?;
    let refusal = bed
        .assert_refused("DELETE", &node, json!({}), "node_in_use")
        .await?;
    assert!(refusal.contains("only copy"), "{refusal}");
    bed.start_client(0).await?;

    eventually("the node is drained", async || {
        let status = bed.post(&format!("{node}/drain"), json!({})).await?;
        Ok((status["jobs"] == json!([]) && status["only_copies"] == json!([])).then_some(()))
    })
    .await?;
    bed.assert_intact(1).or_else(|_| bed.assert_intact(2))?;
    bed.kill_leader().await?;
    bed.assert_refused(
        "POST",
        "model-distribution/jobs",
        bed.request("again", 0, &[0])?,
        "node_draining",
    )
    .await?;
    bed.post(&format!("{node}/undrain"), json!({})).await?;
    bed.distribute("again", &[0]).await?;

    bed.assert_refused("DELETE", &format!("{node}?force=true"), json!({}), "node_in_use")
        .await?;
    bed.stop_client(0).await?;
    assert_status(bed.call("DELETE", &node, json!({})).await?, 200);
    bed.assert_refused("GET", &node, json!({}), "node_not_found")
        .await?;
    bed.assert_served_once()
}

#[tokio::test]
async fn cloned_machine_cannot_take_the_id_of_a_running_node() -> Result<()> {
    let mut bed = Bed::staged(ClusterOptions::calm(), &[0]).await?;
    let (root, id) = (bed.cluster.dir().join("clone"), bed.cluster.nodes[0].clone());
    assert!(
        Command::new("cp")
            .arg("-a")
            .arg(&bed.cluster.roots[0])
            .arg(&root)
            .status()?
            .success()
    );
    let masters = bed.cluster.rpc_addresses.join(",");
    let mut args = strings(&[
        "--node-id",
        &id,
        "--masters",
        &masters,
        "--root",
        root.to_str().context("UTF-8")?,
    ]);
    args.extend(strings(&[
        "--data-address",
        "127.0.0.1:0",
        "--http-address",
        "127.0.0.1:0",
    ]));
    let original = bed.cluster.clients[0].args();
    args.extend(
        original
            .iter()
            .skip_while(|arg| *arg != "--cluster-id")
            .take(2)
            .cloned(),
    );
    let mut clone = Process::new(bed.cluster.dir(), "clone", binary_path("mooncake_client")?, args);
    clone.start()?;
    clone.wait_log("node_id_taken", crate::JOB).await?;

    bed.kill_leader().await?;
    bed.distribute("after-failover", &[0, 1]).await?;
    assert_eq!(
        bed.cluster.get(&format!("/api/v1/nodes/{id}")).await?["data_address"],
        id
    );
    assert!(!clone.log().contains("registered with"));
    Ok(())
}

#[tokio::test]
async fn a_read_only_store_serves_and_explains_what_it_cannot_do() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let disk = Disk::create(dir.path(), "disk", 32 * MIB)?;
    let options = ClusterOptions {
        client_roots: vec![Some(disk.path().join("store"))],
        ..ClusterOptions::calm()
    };
    let mut bed = Bed::staged(options, &[0]).await?;
    assert!(
        Command::new("mount")
            .args(["-o", "remount,ro"])
            .arg(disk.path())
            .status()?
            .success()
    );
    bed.stop_client(0).await?;
    bed.start_client(0).await?;
    bed.distribute("second", &[0, 1]).await?;
    assert_eq!(bed.verify("verify").await?["status"], "completed");

    bed.post(
        "models/delete",
        json!({"model": bed.name(), "nodes": [bed.cluster.nodes[0]]}),
    )
    .await?;
    let job = bed.end_of(&bed.request("blocked", 1, &[0])?).await?;
    assert!(job["last_error"].to_string().contains("Read-only"), "{job:#}");
    bed.assert_served_once()
}

#[tokio::test]
async fn a_job_reports_the_new_path_of_a_store_that_moved() -> Result<()> {
    let mut bed = Bed::staged(ClusterOptions::calm(), &[0]).await?;
    bed.stop_client(0).await?;
    let moved = bed.cluster.dir().join("moved");
    fs::rename(&bed.cluster.roots[0], &moved)?;
    let mut args = bed.cluster.clients[0]
        .args_mut()
        .iter_mut()
        .skip_while(|arg| *arg != "--root");
    *args.nth(1).context("--root")? = moved.display().to_string();
    bed.start_client(0).await?;
    let job = bed.distribute("second", &[0]).await?;
    bed.assert_staged(&job, 0)?;
    bed.assert_served_once()
}
