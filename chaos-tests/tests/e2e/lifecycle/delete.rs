//! Deleting models.

use super::*;
use std::{os::unix::fs::symlink, process::Command};

#[tokio::test]
async fn deletion_reaches_an_offline_node_after_a_failover_and_frees_the_name() -> Result<()> {
    let mut bed = Bed::staged(ClusterOptions::calm(), &[0, 1, 2]).await?;
    flip(&bed.model.directory.join("config.json"), 0)?;
    let changed = bed.request("changed", 0, &[0])?;
    let conflict = bed
        .assert_refused("POST", "model-distribution/jobs/", changed, "artifact_conflict")
        .await?;
    assert!(
        conflict.contains("config.json") && !conflict.contains("weights"),
        "{conflict}"
    );

    bed.stop_client(2).await?;
    let preview = bed
        .post(
            "models/delete",
            json!({"model": bed.name(), "all": true, "dry_run": true}),
        )
        .await?;
    assert!(preview["name_freed"] == true && bed.directory(0).exists());
    let delete = json!({"model": bed.name(), "all": true, "generation": preview["generation"]});
    bed.post("models/delete", delete.clone()).await?;
    bed.kill_leader().await?;
    assert_eq!(
        bed.wait_pending_deletions(1).await?[0]["node_id"],
        bed.cluster.nodes[2]
    );
    assert!(!bed.cluster.roots[0].join("test").exists());

    // The returning node deletes the old content, never the new.
    bed.distribute("changed", &[0, 1]).await?;
    bed.assert_refused("POST", "models/delete", delete, "model_not_found")
        .await?;
    bed.start_client(2).await?;
    bed.distribute("returned", &[2]).await?;
    bed.wait_pending_deletions(0).await?;
    (0..3).try_for_each(|node| bed.assert_intact(node))
}

#[tokio::test]
async fn deletion_is_refused_while_a_job_needs_the_copy() -> Result<()> {
    let mut bed = Bed::staged(ClusterOptions::calm(), &[0, 1]).await?;
    let (name, nodes) = (bed.name(), bed.cluster.nodes.clone());
    bed.cluster.clients[2].freeze()?;
    bed.cluster.create(&bed.request("waiting", 2, &[2])?).await?;
    bed.post("models/delete", json!({"model": name, "nodes": [nodes[1]]}))
        .await?;
    for (request, code) in [
        (json!({"model": name, "all": true}), "model_in_use"),
        (json!({"model": name, "nodes": [nodes[0]]}), "model_in_use"),
        (json!({"model": name}), "invalid_request"),
        (
            json!({"model": name, "all": true, "dryrun": true}),
            "invalid_json",
        ),
        (json!({"model": name, "nodes": ["nobody:1"]}), "node_not_found"),
    ] {
        bed.assert_refused("POST", "models/delete", request, code).await?;
    }
    bed.cluster.clients[2].thaw()?;
    bed.completed("waiting").await?;
    bed.wait_pending_deletions(0).await?;
    assert!(!bed.directory(1).exists());
    bed.assert_intact(0)
}

#[tokio::test]
async fn deletion_removes_nothing_outside_the_models_directory() -> Result<()> {
    let mut bed = Bed::staged(ClusterOptions::calm(), &[0, 1, 2]).await?;
    let outside = tempfile::tempdir()?;
    fs::write(outside.path().join("precious"), "data")?;
    symlink(outside.path(), bed.directory(0).join("link"))?;
    fs::remove_dir_all(bed.directory(1))?;
    symlink(outside.path(), bed.directory(1))?;
    let mount = bed.directory(2).join("mount");
    fs::create_dir(&mount)?;
    assert!(
        Command::new("mount")
            .arg("--bind")
            .arg(outside.path())
            .arg(mount)
            .status()?
            .success()
    );

    bed.post("models/delete", json!({"model": bed.name(), "all": true}))
        .await?;
    let error = eventually("the mount is reported", async || {
        Ok(bed.wait_pending_deletions(1).await?[0]["last_error"]
            .as_str()
            .map(str::to_owned))
    })
    .await?;
    for entry in fs::read_dir(bed.cluster.roots[2].join(".mooncake/trash"))? {
        Command::new("umount").arg(entry?.path().join("mount")).status()?;
    }
    assert!(error.contains("mount point"), "{error}");
    bed.wait_pending_deletions(0).await?;
    assert!(outside.path().join("precious").exists() && !bed.directory(0).exists());
    Ok(())
}
