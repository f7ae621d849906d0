//! What `models` says about use, and what `models prune` spares.

use crate::fleet::{Fleet, Version};
use anyhow::{Context, Result};
use mooncake_testing::eventually;
use serde_json::Value;
use std::{fs, fs::File};

impl Fleet {
    /// Stages `m@r1`, `m@r2` and so on.
    async fn nightly(&self, count: usize, nodes: &[usize]) -> Result<Vec<Version>> {
        let mut versions = Vec::new();
        for night in 1..=count {
            versions.push(self.stage(&format!("m@r{night}"), nodes).await?);
        }
        Ok(versions)
    }

    fn open(&self, node: usize, version: &Version) -> Result<File> {
        Ok(File::open(self.copy(node, version).join("weights.bin"))?)
    }

    async fn usage(&self, revision: &str) -> Result<Value> {
        let list = self.json("models").await?;
        let mut models = list["models"].as_array().context("no list")?.iter();
        Ok(models
            .find(|it| it["model_ref"]["revision"] == revision)
            .context("not listed")?["usage"]
            .clone())
    }

    async fn revisions(&self, command: &str) -> Result<String> {
        let list = self.json(command).await?;
        let models = list["models"].as_array().context("no list")?.iter();
        Ok(models
            .filter_map(|it| it["model_ref"]["revision"].as_str())
            .collect())
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn model_use_survives_failover_and_restart_without_raft_log_entries() -> Result<()> {
    let mut fleet = Fleet::launch(3, "", &["", ""]).await?;
    let versions = fleet.nightly(3, &[0, 1]).await?;
    eventually("unused versions", async || {
        Ok(fleet.revisions("models --unused-for=3s").await? == "r1r2r3")
    })
    .await?;
    let index =
        async |fleet: &Fleet| anyhow::Ok(fleet.json("cluster status").await?["last_log_index"].clone());
    let (logged, unused) = (index(&fleet).await?, fleet.usage("r2").await?);
    let _engine = fleet.open(1, &versions[0])?;
    eventually("the use", async || {
        Ok(fleet.usage("r1").await?["nodes_in_use"] == 1)
    })
    .await?;
    assert_eq!(index(&fleet).await?, logged);
    assert_eq!(fleet.usage("r1").await?["kept_by"][0]["detail"], "in use on n1:1");
    assert_eq!(fleet.usage("r3").await?["kept_by"][0]["detail"], "ref main");
    assert_eq!(fleet.revisions("models --unused-for=3s").await?, "r2r3");
    assert_eq!(fleet.revisions("models --unused-for=1h").await?, "");
    let copies = fleet.ok("nodes get n1").await?;
    assert!(
        copies
            .lines()
            .any(|line| line.starts_with("m@r1") && line.contains("now")),
        "{copies}"
    );
    let (_, _, warnings) = fleet.ctl("models delete m@r1 --all --dry-run").await?;
    assert!(warnings.contains("in use on n1:1"), "{warnings}");

    let leader = fleet.cluster.leader().await?;
    fleet.cluster.masters[leader].kill();
    fleet.cluster.clients[0].kill();
    fleet.join(0, "").await?;
    eventually("the same use", async || {
        Ok(fleet.usage("r1").await?["nodes_in_use"] == 1 && fleet.usage("r2").await? == unused)
    })
    .await
}

#[tokio::test]
async fn prune_keeps_versions_that_are_open_locked_or_recently_distributed_again() -> Result<()> {
    let fleet = Fleet::start(&["", ""]).await?;
    let versions = fleet.nightly(6, &[0, 1]).await?;
    fleet.ok("distribute m@r3 --all --watch").await?;
    let (_engine, lock) = (
        fleet.open(0, &versions[0])?,
        File::open(fleet.copy(1, &versions[1]))?,
    );
    lock.lock_shared()?;
    let report = fleet.json("models prune m --keep=2 --yes").await?;
    assert_eq!(report["freed_bytes"], 4 * crate::fleet::VERSION_BYTES);
    assert_eq!(fleet.revisions("models").await?, "r1r2r3r6");
    for (at, version) in versions.iter().enumerate() {
        assert_eq!(
            [0, 1].map(|node| fleet.copy(node, version).exists()),
            [!(3..5).contains(&at); 2]
        );
    }
    // The pruned version's name can be reused for other content.
    versions[3].remove_source()?;
    let other = Version::create(&fleet.sources, "m@r4", &[("other.bin", 9)])?;
    eventually("the name", async || {
        Ok(fleet.ctl(&format!("distribute {other} --all --watch")).await?.0 == 0)
    })
    .await
}

#[tokio::test]
#[ignore = "slow"]
async fn unused_for_spares_recent_use_and_the_latest_version_of_every_model() -> Result<()> {
    let fleet = Fleet::start(&[""]).await?;
    fleet.nightly(3, &[0]).await?;
    fleet.stage("other@o1", &[0]).await?;
    fleet
        .prints("models prune --all --unused-for=1h --yes", "deleted 0 of 4")
        .await?;
    for period in ["14", "3M"] {
        let command = format!("models prune --all --unused-for={period} --yes");
        fleet.fails(&command, 2, "give a unit").await?;
    }
    eventually("unused versions", async || {
        Ok(fleet.revisions("models --unused-for=20s").await? == "r1r2r3o1")
    })
    .await?;
    fleet
        .ok(&format!("wait m@r1 --root={}", fleet.cluster.roots[0].display()))
        .await?;
    fleet.ok("models prune --all --unused-for=20s --yes").await?;
    assert_eq!(fleet.revisions("models").await?, "r1r3o1");
    fleet.ok("models prune --all --keep=0 --yes").await?;
    assert_eq!(fleet.revisions("models").await?, "");
    Ok(())
}

#[tokio::test]
async fn a_node_that_was_down_keeps_only_a_copy_that_was_used_meanwhile() -> Result<()> {
    let mut fleet = Fleet::start(&["", "", ""]).await?;
    let versions = fleet.nightly(4, &[0, 1, 2]).await?;
    fleet.stop(1).await?;
    fleet.stop(2).await?;
    fleet
        .prints("models prune m --keep=1 --yes", "deleted 3 of 4")
        .await?;
    assert!(
        versions[..3]
            .iter()
            .all(|version| !fleet.copy(0, version).exists())
    );
    let engine = fleet.open(1, &versions[0])?;
    // After the first node refuses the deletion, the second node still decides for its own copy.
    for node in [1, 2] {
        fs::read(fleet.copy(node, &versions[1]).join("weights.bin"))?;
        fleet.join(node, "").await?;
        eventually("the node's decisions", async || {
            Ok(fleet.usage("r2").await?["staged_nodes"] == node && !fleet.copy(node, &versions[2]).exists())
        })
        .await?;
    }
    eventually("the deletions", async || {
        Ok(fleet.revisions("models").await? == "r1r2r4")
    })
    .await?;
    // The spared versions have kept their age, so the next prune deletes them.
    drop(engine);
    fleet.ok("models prune m --keep=1 --yes").await?;
    assert_eq!(fleet.revisions("models").await?, "r4");
    Ok(())
}

#[tokio::test]
async fn a_prune_fails_and_names_a_node_that_cannot_see_open_files() -> Result<()> {
    let mut fleet = Fleet::start(&["", ""]).await?;
    let hidden = fleet.stage("m@r0", &[0, 1]).await?;
    fleet.nightly(2, &[0]).await?;
    // Without this capability, the kernel refuses a lease on another user's file, as NFS does on any.
    let unprivileged = fleet.client_without("-lease")?;
    fleet.stop(1).await?;
    std::os::unix::fs::chown(fleet.copy(1, &hidden).join("weights.bin"), Some(12345), None)?;
    fleet.cluster.clients[1].set_program(unprivileged);
    fleet.join(1, "").await?;
    fleet.ok("models verify m@r0 --watch").await?;
    fleet
        .fails("models prune m --keep=1 --yes", 1, "in use on n1:1")
        .await?;
    assert_eq!(fleet.revisions("models").await?, "r0r2");
    assert!(fleet.usage("r0").await?["nodes_in_use"].is_null() && fleet.has(0, &hidden));
    Ok(())
}

#[tokio::test]
async fn prune_counts_file_subsets_of_the_same_directory_contents_as_one_version() -> Result<()> {
    let fleet = Fleet::start(&["--allow-source=push://"]).await?;
    let directory = fleet.sources.join("m");
    fs::create_dir(&directory)?;
    let path = directory.display();
    let commands = [
        format!("distribute {path}"),
        format!("distribute file://{path}"),
        format!("push {path}"),
    ];
    for (night, command) in commands.iter().enumerate() {
        for file in ["q4.bin", "q8.bin"] {
            fs::write(directory.join(file), format!("{file} {night}"))?;
        }
        for file in ["q4.bin", "q8.bin"] {
            fleet
                .ok(&format!("{command} --include={file} --model-id=m --all --watch"))
                .await?;
        }
    }
    for (keep, deleted) in [(3, 0), (2, 2), (1, 4)] {
        let report = fleet
            .ok(&format!("models prune m --keep={keep} --dry-run"))
            .await?;
        assert!(
            report.contains(&format!("would delete {deleted} of 6")),
            "{report}"
        );
    }
    Ok(())
}

#[tokio::test]
async fn a_prune_sees_the_use_of_the_smallest_of_many_files() -> Result<()> {
    let fleet = Fleet::start(&[""]).await?;
    let names = Vec::from_iter((1..=300).map(|size| (format!("{size}.bin"), size)));
    let files = Vec::from_iter(names.iter().map(|(name, size)| (name.as_str(), *size)));
    let version = Version::create(&fleet.sources, "m@r1", &files)?;
    fleet.ok(&format!("distribute {version} --all --watch")).await?;
    let _engine = File::open(fleet.copy(0, &version).join("1.bin"))?;
    let report = fleet.ok("models prune m --keep=0 --yes").await?;
    assert!(report.contains("in use on n0:1"), "{report}");
    Ok(())
}
