//! Nodes on awkward hosts: unlistable directories, wiped disks, and mounts without access times.

use crate::fleet::Fleet;
use anyhow::Result;
use mooncake_testbed::ClusterOptions;
use mooncake_testing::eventually;
use serde_json::json;
use std::{
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt,
};

#[tokio::test]
async fn nodes_and_masters_start_below_a_directory_that_they_may_not_list() -> Result<()> {
    let mut fleet = Fleet::prepare(ClusterOptions {
        masters: 1,
        clients: 1,
        ..ClusterOptions::calm()
    })
    .await?;
    let cluster = &mut fleet.cluster;
    for process in cluster.masters.iter_mut().chain(&mut cluster.clients) {
        process.obey_permissions();
    }
    let parent = cluster.dir().to_owned();
    assert_eq!(cluster.roots[0].parent(), Some(&*parent));
    fs::set_permissions(&parent, Permissions::from_mode(0o311))?;
    for revision in ["m@r1", "m@r2"] {
        fleet.start_masters().await?;
        fleet.join(0, "").await?;
        fleet.stage(revision, &[0]).await?;
        fleet.stop(0).await?;
        fleet.cluster.masters[0].kill();
    }
    Ok(fs::set_permissions(&parent, Permissions::from_mode(0o700))?)
}

#[tokio::test]
async fn labels_survive_a_wiped_disk() -> Result<()> {
    let mut fleet = Fleet::start(&[""]).await?;
    fleet
        .ok("nodes label n0:1 pool=gpu rack=old mooncake.distribution/cordoned=true")
        .await?;
    fleet.destroy(0).await?;
    fleet.join(0, "--label=rack=new").await?;
    fleet
        .until("nodes/n0:1", "/labels", json!({"pool": "gpu", "rack": "new"}))
        .await?;
    Ok(())
}

/// Nothing reads the files here, so their access times show no use, as under `noatime`.
#[tokio::test]
async fn model_requested_with_the_wait_command_is_evicted_after_idle_models() -> Result<()> {
    let fleet = Fleet::start(&["", "--max-store-size=1280KiB --evict"]).await?;
    let used = fleet.stage("used@r1", &[0, 1]).await?;
    let mut idle = fleet.stage("idle0@r1", &[0, 1]).await?;
    let root = fleet.cluster.roots[1].display();
    let node = &fleet.cluster.client_endpoints[1];
    for (round, place) in [format!("--root={root}"), format!("--node-url={node}")]
        .iter()
        .enumerate()
    {
        // Make the node list the idle model first, because that can change the model's access time.
        fleet.ok(&format!("wait idle{round} --node-url={node}")).await?;
        let last_use = || fs::metadata(fleet.copy(1, &used))?.accessed();
        let before = last_use()?;
        fleet.ok(&format!("wait used {place}")).await?;
        eventually("the use is recorded", async || {
            Ok((last_use()? > before).then_some(()))
        })
        .await?;
        let new = fleet.stage(&format!("idle{}@r1", round + 1), &[0, 1]).await?;
        assert!(fleet.has(1, &used) && !fleet.has(1, &idle), "{place}");
        idle = new;
    }
    Ok(())
}

#[tokio::test]
async fn a_dry_run_counts_the_nodes_that_a_pin_would_get() -> Result<()> {
    let fleet = Fleet::start(&["", "", ""]).await?;
    fleet
        .ok("nodes label n2:1 mooncake.distribution/cordoned=true")
        .await?;
    let source = format!("file://{}", fleet.version("m@r1")?.directory.display());
    for (count, nodes) in [(1, 1), (2, 2), (3, 2)] {
        let settings = json!({"selector": {}, "count": count});
        let request = json!({"name": "chat", "source": source, "settings": settings, "dry_run": true});
        let (_, applied) = crate::labels::send(&fleet, "POST", "pins", request).await?;
        assert_eq!(applied["pin"]["nodes"], nodes, "{applied:#}");
    }
    Ok(())
}
