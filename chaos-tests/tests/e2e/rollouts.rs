//! When a pin's update becomes current, and which version a node gets meanwhile.

use crate::fleet::{FITS_ONE, Fleet, Version};
use anyhow::Result;
use mooncake_testing::eventually;
use serde_json::{Value, json};
use std::{fs, path::Path};

const SHARDS: [(&str, u64); 2] = [
    ("model-00001-of-00002.safetensors", 4096),
    ("model-00002-of-00002.safetensors", 4096),
];

#[tokio::test]
async fn a_half_uploaded_checkpoint_becomes_current_only_when_complete() -> Result<()> {
    let fleet = Fleet::start(&["", ""]).await?;
    let v1 = fleet.pin("create --all", "m@v1", &[0, 1]).await?;
    let early = Version::create(&fleet.sources, "m@v0", &[("config.json", 100)])?;
    fleet
        .fails(&format!("pin update chat {early}"), 2, "no weight file")
        .await?;
    let half = Version::create(&fleet.sources, "m@v2", &SHARDS[..1])?;
    let file = fleet.cluster.dir().join("pins.json");
    let pin = json!({"name": "chat", "source": format!("file://{}", half.directory.display()), "all": true});
    fs::write(&file, json!({"pins": [pin]}).to_string())?;
    let apply = format!("apply -f {} --watch", file.display());
    fleet.fails(&apply, 2, SHARDS[1].0).await?;
    assert_eq!(fleet.json("pin get chat").await?["pending"], Value::Null);
    fleet.wait_links(&[0, 1], &v1).await?;

    let complete = Version::create(&fleet.sources, "m@v2", &SHARDS)?;
    fleet.ok(&apply).await?;
    fleet.wait_links(&[0, 1], &complete).await
}

#[tokio::test]
async fn missing_shards_and_lfs_pointers_need_allow_incomplete() -> Result<()> {
    let fleet = Fleet::start(&[""]).await?;
    fleet.pin("create --all", "m@v1", &[0]).await?;
    let index = json!({"weight_map": {"a": "a.safetensors", "b": "b.safetensors"}}).to_string();
    let pointer = format!(
        "version https://git-lfs.github.com/spec/v1\noid sha256:{}\nsize 4096\n",
        "0".repeat(64)
    );
    // A local path is checked by `mooncakectl`, a URL by the node that lists it.
    for (scheme, origin) in [("", "path"), ("file://", "url")] {
        for (revision, file, content) in [
            ("series", SHARDS[0].0, "shard"),
            ("index", "model.safetensors.index.json", &index),
            ("pointer", "b.safetensors", &pointer),
        ] {
            let name = format!("m@{revision}-{origin}");
            let version = Version::create(&fleet.sources, &name, &[("a.safetensors", 4096)])?;
            fs::write(version.directory.join(file), content)?;
            for command in ["create other", "update chat"] {
                let command = format!("pin {command} {scheme}{version} --all");
                fleet.fails(&command, 2, "--allow-incomplete").await?;
            }
            let update = format!("pin update chat {scheme}{version} --watch");
            fleet.ok(&format!("{update} --allow-incomplete")).await?;
            // `--allow-incomplete` is not needed again for a version that the pin already has.
            let pin = fleet.ok(&update).await?;
            assert!(pin.contains("unchanged") && pin.contains(&name), "{pin}");
        }
    }
    Ok(())
}

#[tokio::test]
async fn a_node_that_joins_during_an_update_does_not_delay_the_switch() -> Result<()> {
    let mut fleet = Fleet::launch(1, crate::fleet::SHORT_GRACE, &["", ""]).await?;
    fleet.pin("create --all", "m@v1", &[0, 1]).await?;
    let v2 = fleet.version("m@v2")?;
    fleet.source.hold_at(0);
    fleet
        .ok(&format!("pin update chat {} --seed=n0:1", fleet.over_http(&v2)))
        .await?;
    // This node is too small for either version.
    fleet.join(2, "--max-store-size=256KiB").await?;
    fleet.until("pins/chat", "/nodes", 3).await?;
    fleet.source.release();
    fleet.wait_links(&[0, 1], &v2).await
}

#[tokio::test]
#[ignore = "slow"]
async fn a_node_that_joins_during_an_update_fetches_the_new_version_first() -> Result<()> {
    // The second node has no space for the update, which therefore stays pending.
    let mut fleet = Fleet::start(&["", FITS_ONE]).await?;
    let v1 = fleet.pin("create --all", "m@v1", &[0, 1]).await?;
    let v2 = fleet.version("m@v2")?;
    fleet.ok(&format!("pin update chat {v2} --seed=n0:1")).await?;
    fleet.until("pins/chat", "/pending/staged_nodes", 1).await?;
    fleet.join(2, FITS_ONE).await?;
    eventually("the new node has a version", async || {
        Ok((fleet.has(2, &v1) || fleet.has(2, &v2)).then_some(()))
    })
    .await?;
    assert!(fleet.has(2, &v2));
    fleet.stop(1).await?;
    fleet.wait_links(&[0, 2], &v2).await
}

#[tokio::test]
async fn an_update_without_nodes_takes_effect_immediately() -> Result<()> {
    let mut fleet = Fleet::start(&["--label=pool=gpu"]).await?;
    fleet.pin("create --selector=pool=gpu", "m@v1", &[0]).await?;
    fleet.destroy(0).await?;
    let v2 = fleet.version("m@v2")?;
    fleet.ok(&format!("pin update chat {v2}")).await?;
    fleet
        .until("pins/chat", "/current/model_ref/revision", "v2")
        .await?;

    fleet.join(1, "--label=pool=gpu").await?;
    let root = fleet.cluster.roots[1].display();
    let directory = fleet.ok(&format!("wait chat --root={root}")).await?;
    assert!(v2.is_in(Path::new(directory.trim())), "{directory}");
    Ok(())
}

#[tokio::test]
async fn a_node_links_the_previous_version_while_the_current_one_is_unavailable() -> Result<()> {
    let mut fleet = Fleet::start(&[""]).await?;
    let v1 = fleet.pin("create --all --max-attempts=1", "m@v1", &[0]).await?;
    fleet.destroy(0).await?;
    let v2 = fleet.version("m@v2")?;
    fleet.ok(&format!("pin update chat {v2}")).await?;
    let hidden = fleet.cluster.dir().join("hidden");
    fs::rename(&v2.directory, &hidden)?;
    fleet.join(1, "").await?;
    fleet.wait_links(&[1], &v1).await?;
    fs::rename(&hidden, &v2.directory)?;
    fleet.wait_links(&[1], &v2).await
}

#[tokio::test]
async fn a_rollback_without_nodes_is_served_to_the_next_node() -> Result<()> {
    let mut fleet = Fleet::start(&[""]).await?;
    let v1 = fleet.pin("create --all", "m@v1", &[0]).await?;
    fleet.pin("update", "m@v2", &[0]).await?;
    fleet.destroy(0).await?;
    fleet.ok("pin rollback chat").await?;
    fleet
        .until("pins/chat", "/current/model_ref/revision", "v1")
        .await?;
    fleet.join(1, "").await?;
    fleet.wait_links(&[1], &v1).await
}

#[tokio::test]
async fn a_rollback_to_a_version_that_nodes_lack_warns() -> Result<()> {
    let mut fleet = Fleet::start(&[""]).await?;
    let v1 = fleet.pin("create --all", "m@v1", &[0]).await?;
    let v2 = fleet.pin("update", "m@v2", &[0]).await?;
    fleet.destroy(0).await?;
    fleet.join(1, "").await?;
    fleet.wait_links(&[1], &v2).await?;
    let (code, _, err) = fleet.ctl("pin rollback chat").await?;
    assert!(code == 0 && err.contains("is staged on 0 of 1 nodes"), "{err}");
    fleet.wait_links(&[1], &v1).await
}

#[tokio::test]
async fn a_watched_update_waits_for_the_nodes_that_it_selects() -> Result<()> {
    let fleet = Fleet::start(&["", "--download-limit=2MiB"]).await?;
    fleet.pin("create --to=n0:1", "m@v1", &[0]).await?;
    let v2 = Version::create(&fleet.sources, "m@v2", &[("weights.bin", 8 << 20)])?;
    fleet.ok(&format!("pin update chat {v2} --all --watch")).await?;
    assert!(fleet.has(1, &v2));
    Ok(())
}

#[tokio::test]
async fn rollback_stages_the_previous_version_again_on_a_node_that_lost_its_directory() -> Result<()> {
    // Disable the scrub on node 1, so that only the rollback can reveal that its copy is gone.
    let fleet = Fleet::start(&["", "--scrub-rate=0"]).await?;
    let v1 = fleet.pin("create --all", "m@v1", &[0, 1]).await?;
    fleet.pin("update", "m@v2", &[0, 1]).await?;
    fs::remove_dir_all(fleet.copy(1, &v1))?;
    fleet.ok("pin rollback chat").await?;
    fleet.wait_links(&[0, 1], &v1).await
}
