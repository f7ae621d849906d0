//! Copies that the masters do not know are listed, deletable and evictable, and never silently deleted.

use crate::fleet::{EVICTS, Fleet, Version};
use anyhow::Result;
use mooncake_testing::eventually;

/// Stages `later@r1` on the nodes, then restores the master from a backup that predates it.
async fn forget_by_restore(fleet: &mut Fleet, nodes: &[usize]) -> Result<Version> {
    let backup = fleet.cluster.dir().join("backup.mcb");
    fleet
        .ok(&format!("cluster snapshot save {}", backup.display()))
        .await?;
    let later = fleet.stage("later@r1", nodes).await?;
    later.remove_source()?;
    fleet.cluster.masters[0].kill();
    fleet.restore(&backup).await?;
    fleet.start_masters().await?;
    for at in 0..nodes.len() {
        fleet
            .until("models", &format!("/models/0/placements/{at}/state"), "staged")
            .await?;
    }
    Ok(later)
}

async fn delete(fleet: &Fleet, name: &str, node: usize, version: &Version) -> Result<()> {
    fleet.ok(&format!("models delete {name} --all --yes")).await?;
    eventually("the copy is gone", async || {
        Ok((!fleet.copy(node, version).exists()).then_some(()))
    })
    .await
}

#[tokio::test]
async fn copies_missing_from_a_restored_backup_are_evictable_except_for_the_last_copy() -> Result<()> {
    let mut fleet = Fleet::start(&[EVICTS, EVICTS]).await?;
    let later = forget_by_restore(&mut fleet, &[0, 1]).await?;
    assert!(fleet.ok("models list").await?.contains("later"));
    let (reason, holds) = fleet.explain("later@r1", 0).await?;
    assert!(
        reason.contains("unknown to the masters") && holds.is_empty(),
        "{reason}: {holds:?}"
    );

    fleet.stage("new@r1", &[0]).await?;
    fleet.assert_full(1).await?;
    assert!(!fleet.has(0, &later) && fleet.has(1, &later));
    delete(&fleet, "later@r1", 1, &later).await
}

#[tokio::test]
async fn a_drain_preserves_a_copy_made_after_a_backup() -> Result<()> {
    let mut fleet = Fleet::start(&[""]).await?;
    let later = forget_by_restore(&mut fleet, &[0]).await?;
    fleet.join(1, "").await?;
    fleet.ok("nodes drain n0:1 --watch").await?;
    assert!(fleet.has(1, &later));
    Ok(())
}

#[tokio::test]
async fn a_removed_node_returns_with_a_model_that_was_deleted_meanwhile() -> Result<()> {
    let mut fleet = Fleet::start(&["", ""]).await?;
    let model = fleet.stage("m@r1", &[0, 1]).await?;
    fleet.stop(1).await?;
    fleet.ok("nodes remove n1:1").await?;
    delete(&fleet, "m@r1", 0, &model).await?;

    fleet.join(1, "").await?;
    fleet
        .until("models", "/models/0/placements/0/node_id", "n1:1")
        .await?;
    assert!(fleet.has(1, &model));
    delete(&fleet, "m@r1", 1, &model).await
}

#[tokio::test]
async fn pin_restored_from_a_backup_updates_to_an_already_staged_version_without_a_download() -> Result<()> {
    let mut fleet = Fleet::start(&["", ""]).await?;
    let v1 = fleet.pin("create --all", "m@v1", &[0, 1]).await?;
    let backup = fleet.cluster.dir().join("backup.mcb");
    fleet
        .ok(&format!("cluster snapshot save {}", backup.display()))
        .await?;
    let v2 = fleet.version("m@v2")?;
    let update = format!("pin update chat {} --watch", fleet.over_http(&v2));
    fleet.ok(&update).await?;
    fleet.wait_links(&[0, 1], &v2).await?;
    fleet.cluster.masters[0].kill();
    fleet.restore(&backup).await?;
    fleet.start_masters().await?;
    fleet.ok("pin confirm --yes").await?;
    fleet.wait_links(&[0, 1], &v1).await?;

    fleet.ok(&update).await?;
    fleet.wait_links(&[0, 1], &v2).await?;
    assert_eq!(fleet.source.bytes_served_again(), 0);
    Ok(())
}

#[tokio::test]
async fn rejoining_nodes_copy_with_conflicting_content_is_listed_as_failed_and_kept_until_deleted()
-> Result<()> {
    let mut fleet = Fleet::start(&["", ""]).await?;
    let old = fleet.stage("m@r1", &[1]).await?;
    fleet.stop(1).await?;
    fleet.ok("nodes remove n1:1 --force").await?;
    fleet.ok("models delete m@r1 --all --yes").await?;
    let new = fleet.stage("m@r1", &[0]).await?;

    fleet.join(1, "").await?;
    fleet
        .until("models", "/models/0/placements/1/state", "failed")
        .await?;
    assert!(fleet.ok("models get m@r1").await?.contains("other content"));
    let pruned = fleet.ok("models prune m --keep=0 --yes").await?;
    assert!(
        pruned.contains("other content") && pruned.contains("deleted 0 of 1"),
        "{pruned}"
    );
    assert!(fleet.has(1, &old));
    fleet.ok("models delete m@r1 --from=n1:1 --yes").await?;
    fleet.ok(&format!("distribute {new} --all --watch")).await?;
    assert!(fleet.has(0, &new) && fleet.has(1, &new));
    Ok(())
}

#[tokio::test]
async fn old_versions_of_a_pin_are_evictable_when_a_removed_node_returns_with_them() -> Result<()> {
    const FITS_TWO: &str = "--max-store-size=1280KiB --evict";
    let mut fleet = Fleet::start(&[FITS_TWO, FITS_TWO]).await?;
    fleet.pin("create --all --keep=1", "m@v1", &[0, 1]).await?;
    fleet.pin("update", "m@v2", &[0, 1]).await?;
    fleet.stop(1).await?;
    fleet.ok("nodes remove n1:1").await?;
    fleet.pin("update", "m@v3", &[0]).await?;
    let v4 = fleet.pin("update", "m@v4", &[0]).await?;
    fleet
        .until("models", "/models/0/model_ref/revision", "v3")
        .await?;

    fleet.join(1, FITS_TWO).await?;
    fleet.wait_links(&[1], &v4).await?;
    fleet.pin("update", "m@v5", &[0, 1]).await.map(drop)
}

#[tokio::test]
async fn doctor_reports_a_model_that_was_lost_with_its_node_until_it_is_deleted() -> Result<()> {
    let mut fleet = Fleet::start(&["", ""]).await?;
    fleet.stage("m@r1", &[1]).await?;
    let is_reported =
        async |fleet: &Fleet| anyhow::Ok(fleet.ok("doctor --json").await?.contains("models_lost"));
    fleet.stop(1).await?;
    assert!(!is_reported(&fleet).await?);
    fleet.ok("nodes remove n1:1 --force").await?;
    assert!(is_reported(&fleet).await?);
    fleet
        .fails(
            "models delete m@r1 --from=n0:1 --dry-run",
            0,
            "no copy is recorded on n0:1",
        )
        .await?;
    fleet.ok("models delete m@r1 --all --yes").await?;
    assert!(!is_reported(&fleet).await?);
    Ok(())
}
