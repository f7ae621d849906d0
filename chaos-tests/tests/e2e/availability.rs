//! No drain, restart or failing download takes a model from a pin's nodes, and running jobs follow changes to the pin.

use crate::{
    fleet::{EVICTS, FITS_ONE, Fleet, NO_ACCESS, Version},
    labels::send,
};
use anyhow::Result;
use mooncake_testbed::HttpSource;
use mooncake_testing::eventually;
use serde_json::json;
use std::{fs, time::Duration};

pub(crate) const SLOW: &str = "--download-limit=2MiB";

/// Creates a version that takes a [`SLOW`] node a few seconds to fetch.
pub(crate) fn large(fleet: &Fleet, name: &str) -> Result<Version> {
    Version::create(&fleet.sources, name, &[("weights.bin", 10 << 20)])
}

#[tokio::test]
async fn drain_keeps_a_pins_symlink_until_a_replacement_node_in_the_same_pool_has_its_own() -> Result<()> {
    let mut fleet = Fleet::start(&["--label=pool=a"]).await?;
    let v1 = large(&fleet, "m@v1")?;
    fleet
        .ok(&format!(
            "pin create chat {v1} --selector=pool=a --count=1 --watch"
        ))
        .await?;
    fleet.wait_links(&[0], &v1).await?;
    fleet
        .join(1, &format!("--label=pool=a --max-store-size=50MiB {SLOW}"))
        .await?;
    fleet.join(2, "").await?;
    let no_gap = async {
        while !fleet.link(1).exists() {
            assert!(fleet.link(0).exists() || fleet.link(1).exists());
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let drain = async {
        fleet.ok("nodes drain n0:1 --watch").await?;
        anyhow::ensure!(
            fleet.link(1).exists(),
            "the drain ended before the replacement had a link"
        );
        Ok(())
    };
    tokio::try_join!(
        async { Ok(tokio::time::timeout(crate::JOB, no_gap).await?) },
        drain
    )?;
    assert!(!fleet.has(2, &v1));
    fleet
        .fails("nodes drain n1:1 --watch", 0, "no other node can take over")
        .await?;
    eventually("the old link is gone", async || {
        Ok((!fleet.link(0).exists()).then_some(()))
    })
    .await
}

#[tokio::test]
#[ignore = "slow"]
async fn a_node_leaves_without_waiting_for_another_nodes_transfer() -> Result<()> {
    let mut fleet = Fleet::start(&["", "", SLOW]).await?;
    let v1 = Version::create(&fleet.sources, "m@v1", &[("weights.bin", 160 << 20)])?;
    fleet
        .ok(&format!("pin create chat {v1} --all --seed=n0:1"))
        .await?;
    fleet.wait_links(&[0, 1], &v1).await?;
    fleet.ok("nodes drain n1:1 --watch").await?;
    fleet.stop(1).await?;
    fleet.ok("nodes remove n1:1").await?;
    assert!(!fleet.has(2, &v1));
    // Draining the slow node itself ends its transfer.
    fleet.ok("nodes drain n2:1 --watch").await?;
    assert!(!fleet.has(2, &v1));
    Ok(())
}

#[tokio::test]
async fn pin_with_a_count_moves_off_a_node_that_cannot_fit_the_update() -> Result<()> {
    let mut fleet = Fleet::start(&[FITS_ONE]).await?;
    fleet.pin("create --count=1", "m@v1", &[0]).await?;
    fleet.join(1, "").await?;
    let v2 = fleet.version("m@v2")?;
    fleet.ok(&format!("pin update chat {v2}")).await?;
    fleet.wait_links(&[1], &v2).await
}

#[tokio::test]
async fn pin_stays_on_its_node_when_a_stopped_pool_restarts_one_node_at_a_time() -> Result<()> {
    let mut fleet = Fleet::launch(1, "--node-grace-s=4", &["", ""]).await?;
    let (other, chat) = (
        fleet.stage("other@v1", &[0]).await?,
        fleet.stage("m@v1", &[1]).await?,
    );
    fleet
        .ok(&format!("pin create other {other} --count=1 --watch"))
        .await?;
    fleet
        .ok(&format!("pin create chat {chat} --count=1 --watch"))
        .await?;
    fleet.stop(0).await?;
    fleet.stop(1).await?;
    tokio::time::sleep(Duration::from_secs(5)).await;
    fleet.join(0, "").await?;
    fleet.join(1, "").await?;
    fleet.until("pins/chat", "/status", "ready").await?;
    fleet.wait_links(&[1], &chat).await?;
    assert!(!fleet.has(0, &chat));
    Ok(())
}

#[tokio::test]
async fn pin_with_a_count_spreads_over_racks() -> Result<()> {
    let fleet = Fleet::start(&[
        "--label=rack=a",
        "--label=rack=a",
        "--label=rack=b --max-store-size=9MiB",
    ])
    .await?;
    fleet.pin("create --count=2", "m@v1", &[2]).await?;
    let (local, listed) = (fleet.version("local@v1")?, fleet.version("listed@v1")?);
    fleet.ok(&format!("distribute {local} --count=2 --watch")).await?;
    fleet
        .ok(&format!("distribute file://{listed} --count=2 --watch"))
        .await?;
    assert!(fleet.has(2, &local) && fleet.has(2, &listed));
    Ok(())
}

#[tokio::test]
async fn missing_file_at_the_source_causes_no_eviction_in_other_pools() -> Result<()> {
    let fleet = Fleet::start(&["--label=pool=a", EVICTS, EVICTS]).await?;
    let own = fleet.stage("own@v1", &[0, 1, 2]).await?;
    let v1 = fleet.version("m@v1")?;
    fleet
        .fails(
            &format!(
                "pin create chat {}/gone --selector=pool=a --watch",
                fleet.over_http(&v1)
            ),
            1,
            "404",
        )
        .await?;
    assert!(fleet.has(1, &own) && fleet.has(2, &own));
    Ok(())
}

#[tokio::test]
async fn a_download_moves_to_the_pins_new_mirror() -> Result<()> {
    let mut fleet = Fleet::start(&[]).await?;
    let mirror = HttpSource::start(&fleet.sources).await?;
    fleet.join(0, &format!("--allow-source={}", mirror.url)).await?;
    let v1 = fleet.version("m@v1")?;
    fleet.source.hold_at(0);
    fleet
        .ok(&format!("pin create chat {} --all", fleet.over_http(&v1)))
        .await?;
    eventually("the download waits", async || {
        Ok((fleet.source.waiting() > 0).then_some(()))
    })
    .await?;
    fleet
        .ok(&format!("pin update chat {v1} --url-prefix={}/m-v1", mirror.url))
        .await?;
    fleet.wait_links(&[0], &v1).await?;
    assert!(mirror.bytes_served() > 0);
    Ok(())
}

#[tokio::test]
async fn a_rollback_raises_the_priority_of_a_running_job() -> Result<()> {
    let mut fleet = Fleet::start(&[""]).await?;
    let v1 = Version::create(&fleet.sources, "m@v1", &[("weights.bin", 48 << 20)])?;
    fleet
        .ok(&format!("pin create chat {v1} --all --priority=7 --watch"))
        .await?;
    fleet.pin("update", "m@v2", &[0]).await?;
    fleet.join(1, SLOW).await?;
    let job = eventually("the previous version has a job", async || {
        Ok(fleet.json("pin get chat").await?["previous"][0]["jobs"][0]
            .as_str()
            .map(str::to_owned))
    })
    .await?;
    let path = format!("model-distribution/jobs/{job}");
    fleet.until(&path, "/priority", -10).await?;
    fleet.ok("pin rollback chat").await?;
    fleet.until(&path, "/priority", 7).await
}

#[tokio::test]
async fn source_with_wrong_content_is_not_read_again_until_a_manual_retry() -> Result<()> {
    let mut fleet = Fleet::start(&[""]).await?;
    let v1 = fleet.version("m@v1")?;
    let (file, other) = (
        v1.directory.join("weights.bin"),
        fleet.version("other@v1")?.directory.join("weights.bin"),
    );
    let right = fs::read(&file)?;
    fleet.ok("nodes cordon n0:1").await?;
    fleet
        .ok(&format!("pin create chat {} --all", fleet.over_http(&v1)))
        .await?;
    fs::copy(other, &file)?;
    fleet.ok("nodes uncordon n0:1").await?;
    fleet
        .until("pins/chat", "/current/failures/0/failed_jobs", 2)
        .await?;
    let requests = fleet.source.requests();
    fleet.join(1, "").await?;
    fleet.until("pins/chat", "/current/failed_nodes", 2).await?;
    assert_eq!(fleet.source.requests(), requests);
    fs::write(&file, right)?;
    let pin = fleet.json("pin get chat").await?;
    fleet
        .ok(&format!(
            "jobs retry {} --watch",
            pin["current"]["failures"][0]["job_id"].as_str().unwrap()
        ))
        .await?;
    fleet.wait_links(&[0, 1], &v1).await
}

#[tokio::test]
async fn cordoned_node_keeps_its_models_and_receives_only_versions_that_its_engines_use() -> Result<()> {
    let mut fleet = Fleet::start(&["", NO_ACCESS]).await?;
    let v1 = fleet.pin("create --all", "m@v1", &[0, 1]).await?;
    fleet.ok("nodes cordon n1:1").await?;
    assert!(fleet.ok("nodes").await?.contains("up,cordoned"));
    let (v2, other) = (
        fleet.pin("update", "m@v2", &[0]).await?,
        fleet.version("other@v1")?,
    );
    fleet
        .fails(&format!("distribute {other} --to=n1:1"), 2, "is cordoned")
        .await?;
    fleet.ok(&format!("distribute {other} --all --watch")).await?;
    assert!(v1.is_in(&fleet.link(1)) && !fleet.has(1, &v2) && !fleet.has(1, &other));
    assert_eq!(fleet.json("pin get chat").await?["unavailable_nodes"], 1);

    let model = fleet.json("pin get chat").await?["current"]["model_ref"].clone();
    let body = json!({"versions": [{"model_ref": model, "nodes": ["n1:1", "unknown:1"]}]});
    let (status, pin) = send(&fleet, "POST", "pins/chat/use", body).await?;
    assert_eq!((status, &pin["in_use"][0]["nodes"]), (200, &json!(["n1:1"])));
    fleet.wait_links(&[1], &v2).await?;
    fleet.stop(1).await?;
    fleet.join(1, NO_ACCESS).await?;
    fleet
        .fails(&format!("distribute {other} --to=n1:1"), 2, "is cordoned")
        .await?;
    fleet.ok("nodes uncordon n1:1").await?;
    fleet
        .ok(&format!("distribute {other} --to=n1:1 --watch"))
        .await
        .map(drop)
}

#[tokio::test]
async fn doctor_warns_of_an_evicting_store_that_pins_have_filled() -> Result<()> {
    let fleet = Fleet::start(&["--max-store-size=10300KiB --evict"]).await?;
    let v1 = large(&fleet, "m@v1")?;
    assert!(!fleet.ctl("doctor --json").await?.1.contains("store_cannot_evict"));
    fleet.ok(&format!("pin create chat {v1} --all --watch")).await?;
    eventually("doctor warns", async || {
        Ok(fleet
            .ctl("doctor --json")
            .await?
            .1
            .contains("store_cannot_evict")
            .then_some(()))
    })
    .await
}

#[tokio::test]
async fn new_nodes_link_the_available_version_after_a_rollback_to_an_unobtainable_one() -> Result<()> {
    let mut fleet = Fleet::start(&[""]).await?;
    let lost = fleet.pin("create --all", "m@1", &[0]).await?;
    let kept = fleet.pin("update", "m@2", &[0]).await?;
    fleet.destroy(0).await?;
    crate::lifecycle::flip(&fleet.sources.join("m-1/weights.bin"), 100)?;
    fleet.join(1, "").await?;
    fleet.wait_links(&[1], &kept).await?;
    fleet.ok("pin rollback chat").await?;
    // This node joins between the two failed downloads. After the second, the source is not tried again for minutes.
    fleet.join(2, "").await?;
    fleet.wait_links(&[1, 2], &kept).await?;
    assert!(!fleet.has(2, &lost));
    Ok(())
}
