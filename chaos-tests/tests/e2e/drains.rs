//! Drains and node removal never lose the last intact copy.

use crate::fleet::{FITS_ONE, Fleet};
use anyhow::Result;
use std::fs;

#[tokio::test]
async fn a_model_that_arrives_during_a_drain_is_replicated_without_polling() -> Result<()> {
    let fleet = Fleet::start(&["", ""]).await?;
    let model = fleet.version("m@r1")?;
    fleet.source.hold_at(0);
    fleet
        .ok(&format!("distribute {} --to=n0:1", fleet.over_http(&model)))
        .await?;
    let status = fleet.ok("nodes drain n0:1").await?;
    assert!(status.contains("is draining"), "{status}");
    fleet.source.release();
    fleet.wait_copy(1, &model).await
}

#[tokio::test]
async fn new_leader_finishes_a_drain_after_the_drain_command_has_exited() -> Result<()> {
    let mut fleet = Fleet::launch(3, "", &[""]).await?;
    let model = fleet.stage("m@r1", &[0]).await?;
    model.remove_source()?;
    fleet
        .fails("nodes drain n0:1", 1, "no other node is in service")
        .await?;
    let leader = fleet.cluster.leader().await?;
    fleet.cluster.masters[leader].kill();
    fleet.join(1, "").await?;
    fleet.wait_copy(1, &model).await
}

#[tokio::test]
async fn a_drain_repairs_the_lost_and_rotten_copies_that_it_relies_on() -> Result<()> {
    let mut fleet = Fleet::start(&["", ""]).await?;
    let lost = fleet.stage("lost@r1", &[0, 1]).await?;
    let rotten = fleet.stage("rotten@r1", &[0, 1]).await?;
    fs::remove_dir_all(&fleet.sources)?;
    fleet.rot(1, &rotten).await?;
    fs::remove_dir_all(fleet.copy(1, &lost))?;

    fleet.ok("nodes drain n0:1 --watch").await?;
    assert!(fleet.has(1, &lost) && fleet.has(1, &rotten));
    fleet.destroy(0).await?;
    fleet.ok("nodes remove n0:1").await?;
    Ok(())
}

#[tokio::test]
async fn draining_both_nodes_that_have_a_model_replicates_it_to_a_third_node() -> Result<()> {
    let fleet = Fleet::start(&["", "", ""]).await?;
    let model = fleet.stage("m@r1", &[0, 1]).await?;
    model.remove_source()?;
    tokio::try_join!(
        fleet.ok("nodes drain n0:1 --watch"),
        fleet.ok("nodes drain n1:1 --watch")
    )?;
    fleet.wait_copy(2, &model).await
}

#[tokio::test]
async fn a_drain_waits_for_a_node_with_space() -> Result<()> {
    let mut fleet = Fleet::start(&["", FITS_ONE]).await?;
    let model = fleet.stage("m@r1", &[0]).await?;
    fleet.stage("other@r1", &[1]).await?;
    fleet
        .fails("nodes drain n0:1 --watch", 1, "not enough space")
        .await?;
    fleet.join(2, "").await?;
    fleet.wait_copy(2, &model).await
}

#[tokio::test]
async fn removal_is_refused_if_the_other_copy_has_rotted() -> Result<()> {
    let mut fleet = Fleet::start(&["", ""]).await?;
    let model = fleet.stage("m@r1", &[0, 1]).await?;
    model.remove_source()?;
    fleet.stop(0).await?;
    fleet.rot(1, &model).await?;
    fleet.fails("nodes remove n0:1", 2, "only copy").await?;

    fleet.join(0, "").await?;
    fleet.ok("nodes drain n0:1 --watch").await?;
    assert!(fleet.has(1, &model));
    Ok(())
}

#[tokio::test]
async fn a_drain_replaces_its_own_rotten_copy_from_the_source() -> Result<()> {
    let mut fleet = Fleet::start(&["", ""]).await?;
    let model = fleet.stage("m@r1", &[0]).await?;
    fleet.rot(0, &model).await?;
    fleet.ok("nodes drain n0:1 --watch").await?;
    assert!(fleet.has(1, &model));
    Ok(())
}

#[tokio::test]
async fn drain_replicates_a_pins_current_and_previous_versions_but_not_older_ones() -> Result<()> {
    let mut fleet = Fleet::start(&[""]).await?;
    let v1 = fleet.pin("create --count=1", "m@v1", &[0]).await?;
    let v2 = fleet.pin("update", "m@v2", &[0]).await?;
    let v3 = fleet.pin("update", "m@v3", &[0]).await?;
    fs::remove_dir_all(&fleet.sources)?;
    fleet.join(1, "").await?;
    fleet.ok("nodes drain n0:1 --watch").await?;
    assert_eq!([&v1, &v2, &v3].map(|v| fleet.has(1, v)), [false, true, true]);
    fleet.destroy(0).await?;
    fleet.ok("nodes remove n0:1").await?;
    fleet.wait_links(&[1], &v3).await
}

#[tokio::test]
async fn refused_node_removal_names_the_other_stopped_node_that_has_the_model() -> Result<()> {
    let mut fleet = Fleet::start(&["", ""]).await?;
    fleet.stage("m@r1", &[0, 1]).await?;
    fleet.stop(0).await?;
    fleet.stop(1).await?;
    fleet
        .fails("nodes remove n0:1", 2, "Return n1:1 to service")
        .await
}

#[tokio::test]
async fn a_drain_goes_to_an_idle_node_instead_of_waiting_for_a_queued_job() -> Result<()> {
    // Node 1 has space for only one version. Otherwise the drain's copy could take over its only transfer slot from the
    // stalled download.
    let fleet = Fleet::start(&["", "--max-transfers=1 --max-store-size=768KiB", ""]).await?;
    let (model, slow) = (fleet.stage("m@r1", &[0]).await?, fleet.version("slow@r1")?);
    fleet.source.hold_at(0);
    for source in [fleet.over_http(&slow), model.to_string()] {
        fleet
            .ok(&format!("distribute {source} --seed=n1:1 --to=n1:1"))
            .await?;
    }
    fleet.ok("nodes drain n0:1 --watch").await?;
    assert!(fleet.has(2, &model) && !fleet.has(1, &model));
    Ok(())
}
