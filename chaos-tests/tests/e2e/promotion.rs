//! Updates that are held, queued or promoted from another pin, and how callers follow them.

use crate::{
    availability::{SLOW, large},
    fleet::{FITS_ONE, Fleet},
    labels::send,
};
use anyhow::Result;
use serde_json::{Value, json};
use std::fs;

#[tokio::test]
async fn a_held_update_waits_through_a_failover_until_it_is_promoted() -> Result<()> {
    let mut fleet = Fleet::launch(3, "", &["", ""]).await?;
    let (v1, v2) = (
        fleet.pin("create --all", "m@v1", &[0, 1]).await?,
        fleet.version("m@v2")?,
    );
    let held = fleet.ok(&format!("pin update chat {v2} --hold --watch")).await?;
    assert!(
        held.contains("ready to promote") && fleet.has(0, &v2) && fleet.has(1, &v2),
        "{held}"
    );
    let leader = fleet.cluster.leader().await?;
    fleet.cluster.masters[leader].terminate(crate::JOB).await?;
    fleet.ok("pin update chat --keep=3 --watch").await?;
    assert!(fleet.json("pin get chat").await?["held"] == true && v1.is_in(&fleet.link(0)));
    fleet
        .fails("pin promote chat --to-revision=v3", 2, "not \"v3\"")
        .await?;
    let lifted = fleet.json(&format!("pin update chat {v2} --dry-run")).await?;
    assert_eq!(lifted["pin"]["status"], "staging", "{lifted}");
    for _ in 0..2 {
        fleet.ok("pin promote chat --to-revision=v2 --watch").await?;
    }
    fleet.wait_links(&[0, 1], &v2).await
}

#[tokio::test]
async fn min_ready_lets_an_update_take_effect_while_a_full_node_keeps_its_old_symlink() -> Result<()> {
    let fleet = Fleet::start(&["", "", FITS_ONE]).await?;
    let (v1, v2) = (
        fleet.pin("create --all", "m@v1", &[0, 1, 2]).await?,
        fleet.version("m@v2")?,
    );
    fleet
        .fails(&format!("pin update chat {v2} --min-ready=0%"), 2, "1% to 100%")
        .await?;
    let file = fleet.cluster.dir().join("pins.json");
    let pin = json!({"name": "chat", "source": v2.directory, "all": true, "min_ready": "60%"});
    fs::write(&file, json!({"pins": [pin]}).to_string())?;
    let apply = format!("apply -f {}", file.display());
    fleet.ok(&format!("{apply} --watch")).await?;
    fleet.wait_links(&[0, 1], &v2).await?;
    assert!(v1.is_in(&fleet.link(2)) && fleet.ok(&apply).await?.contains("unchanged"));
    fleet.ok("pin update chat --keep=1 --watch").await?;
    fleet
        .fails("models delete m@v1 --all --dry-run", 0, "a pin's link on n2:1")
        .await?;
    assert_eq!(fleet.json("pin get chat").await?["min_ready"], "60%");
    Ok(())
}

#[tokio::test]
async fn rapid_pin_updates_deploy_one_already_in_progress_and_then_only_the_newest() -> Result<()> {
    let mut fleet = Fleet::start(&["", SLOW]).await?;
    fleet.pin("create --all --seed=n0:1", "m@v0", &[0, 1]).await?;
    for name in ["v1", "v2"] {
        let version = large(&fleet, &format!("m@{name}"))?;
        fleet.ok(&format!("pin update chat {version}")).await?;
        fleet.until("pins/chat", "/pending/staged_nodes", 1).await?;
    }
    let (skipped, newest) = (fleet.version("m@v3")?, fleet.version("m@v4")?);
    fleet
        .fails(
            &format!("pin update chat {skipped}"),
            0,
            "m@v2 (bin) becomes current first",
        )
        .await?;
    fleet.ok(&format!("pin update chat {newest} --watch")).await?;
    fleet.wait_links(&[0, 1], &newest).await?;
    let history = fleet.json("pin history chat").await?;
    let deployed = history["events"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|event| event["action"] == "deployed");
    assert_eq!(
        Vec::from_iter(deployed.map(|event| &event["model_ref"]["revision"])),
        ["v4", "v2"]
    );
    assert!(!fleet.has(0, &skipped));
    Ok(())
}

#[tokio::test]
async fn a_restart_of_the_pool_does_not_deploy_a_failed_update() -> Result<()> {
    let mut fleet = Fleet::launch(1, crate::fleet::SHORT_GRACE, &[""]).await?;
    let (v1, v2) = (
        fleet.pin("create --all", "m@v1", &[0]).await?,
        fleet.version("m@v2")?,
    );
    let update = format!("pin update chat {}/gone", fleet.over_http(&v2));
    fleet.fails(&format!("{update} --watch"), 1, "404").await?;
    fleet.stop(0).await?;
    fleet.ok(&format!("{update} --keep=1")).await?;
    fleet.join(0, "").await?;
    fleet.until("pins/chat", "/status", "failing").await?;
    assert!(
        fleet.json("pin get chat").await?["current"]["model_ref"]["revision"] == "v1"
            && v1.is_in(&fleet.link(0))
    );
    Ok(())
}

#[tokio::test]
async fn staged_version_can_be_distributed_by_name_without_its_source() -> Result<()> {
    let fleet = Fleet::start(&["", "", "", ""]).await?;
    let (v1, v2) = (fleet.stage("m@v1", &[0]).await?, fleet.version("m@v2")?);
    fleet
        .ok(&format!("pin create canary {v2} --to=n0:1 --watch"))
        .await?;
    v1.remove_source()?;
    v2.remove_source()?;
    fleet.ok("pin create chat m@v1 --to=n1:1 --watch").await?;
    fleet.wait_links(&[1], &v1).await?;
    fleet.ok("pin update chat pin://canary --watch").await?;
    fleet.wait_links(&[1], &v2).await?;
    fleet.ok("distribute model://m@v1 --to=n2:1 --watch").await?;
    let body = json!({"source": "model://m@v2", "target_nodes": ["n3:1"]});
    assert_eq!(
        send(&fleet, "POST", "model-distribution/jobs", body).await?.0,
        201
    );
    fleet.wait_copy(3, &v2).await?;
    assert!(fleet.has(2, &v1));
    for (source, says) in [
        ("model://m@v3", "Known versions"),
        ("pin://other", "no pin"),
        ("model://m@v1 --include=a", "keeps its name and files"),
    ] {
        fleet
            .fails(&format!("distribute {source} --all"), 2, says)
            .await?;
        fleet.fails(&format!("pin update chat {source}"), 2, says).await?;
    }
    Ok(())
}

#[tokio::test]
async fn an_update_that_drops_the_model_id_warns() -> Result<()> {
    let fleet = Fleet::start(&[""]).await?;
    for (scheme, name) in [("", "local"), ("file://", "listed")] {
        let (v1, v2) = (
            fleet.version(&format!("{name}@v1"))?,
            fleet.version(&format!("{name}@v2"))?,
        );
        fleet
            .ok(&format!("pin create {name} {scheme}{v1} --all --watch"))
            .await?;
        let update = format!("pin update {name} {scheme}{}", v2.directory.display());
        fleet
            .fails(&update, 0, &format!("Repeat --model-id {name}"))
            .await?;
    }
    Ok(())
}

#[tokio::test]
async fn metrics_count_a_pins_ready_nodes_and_a_long_poll_returns_when_the_pin_changes() -> Result<()> {
    let mut fleet = Fleet::start(&[""]).await?;
    let v1 = fleet.version("m@v1")?;
    fleet.ok(&format!("pin create chat {v1} --count=2")).await?;
    fleet.until("pins/chat", "/current/staged_nodes", 1).await?;
    let url = |path: &str| format!("http://{}/{path}", fleet.cluster.http_address(0));
    let metrics = fleet
        .cluster
        .http
        .get(url("metrics"))
        .send()
        .await?
        .text()
        .await?;
    for line in [
        "mooncake_pin_ready_nodes{pin=\"chat\"} 1",
        "mooncake_pin_wanted_nodes{pin=\"chat\"} 2",
    ] {
        assert!(metrics.contains(line), "{metrics}");
    }
    let version = fleet.json("pin get chat").await?["version"].clone();
    let poll = |wait: &str| format!("pins/chat?wait={wait}&since={version}");
    assert_eq!(
        send(&fleet, "GET", &poll("100ms"), Value::Null).await?.1["version"],
        version
    );
    let waiting = tokio::spawn(
        fleet
            .cluster
            .http
            .get(url(&format!("api/v1/{}", poll("60s"))))
            .send(),
    );
    fleet.join(1, "").await?;
    let changed: Value = waiting.await??.json().await?;
    assert!(
        changed["version"] != version && changed["nodes"] == 2,
        "{changed}"
    );
    assert_eq!(
        send(&fleet, "GET", "pins/other?wait=60s", Value::Null).await?.0,
        404
    );
    Ok(())
}
