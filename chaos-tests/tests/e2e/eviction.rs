//! Which copies eviction may take, and how `models get` explains it.

use crate::fleet::{EVICTS, Fleet};
use anyhow::Result;
use mooncake_model_files::lease::Leases;
use mooncake_testing::eventually;
use std::fs::File;

/// Flags of an evicting node that has space for three versions.
const EVICTS_FOURTH: &str = "--max-store-size=1792KiB --evict";

#[tokio::test]
async fn the_last_intact_copy_is_not_evicted() -> Result<()> {
    let mut fleet = Fleet::start(&["", EVICTS]).await?;
    let model = fleet.stage("m@r1", &[0, 1]).await?;
    model.remove_source()?;
    fleet.rot(0, &model).await?;
    // Whether this fits depends on how soon the rotten copy is repaired.
    let new = fleet.version("new@r1")?;
    fleet.ctl(&format!("distribute {new} --to=n1:1 --watch")).await?;
    assert!(fleet.has(0, &model) || fleet.has(1, &model));

    fleet.wait_copy(0, &model).await?;
    fleet.ok("models verify m@r1 --watch").await?;
    fleet.ok(&format!("distribute {new} --to=n1:1 --watch")).await?;
    assert!(fleet.has(0, &model) && !fleet.has(1, &model));
    Ok(())
}

#[tokio::test]
async fn copies_on_draining_and_dead_nodes_permit_no_eviction() -> Result<()> {
    let mut fleet = Fleet::start(&[EVICTS, "", ""]).await?;
    let model = fleet.stage("m@r1", &[0, 1, 2]).await?;
    fleet.stop(1).await?;
    fleet.ok("nodes drain n2:1 --watch").await?;
    fleet.assert_full(0).await?;
    assert!(fleet.has(0, &model));
    assert_eq!(fleet.explain("m@r1", 0).await?.1, ["last_copy"]);
    assert_eq!(fleet.explain("m@r1", 1).await?.1, ["node_down"]);
    let view = fleet.json("models get m@r1").await?;
    assert_ne!(view["placements"][1]["state"], "staged", "{view:#}");
    Ok(())
}

#[tokio::test]
async fn jobs_succeed_on_the_first_attempt_when_twelve_nodes_must_evict_concurrently() -> Result<()> {
    let mut nodes = [EVICTS; 13];
    nodes[0] = "";
    let fleet = Fleet::start(&nodes).await?;
    for rollout in 0..6 {
        let model = fleet.version(&format!("m@r{rollout}"))?;
        let command = format!("distribute {model} --all --seed=n0:1 --max-attempts=1 --watch");
        fleet.ok(&command).await?;
    }
    Ok(())
}

#[tokio::test]
async fn concurrent_evictions_leave_exactly_one_copy() -> Result<()> {
    let fleet = Fleet::start(&[EVICTS, EVICTS, EVICTS, ""]).await?;
    let (old, new) = (fleet.stage("m@r1", &[0, 1, 2]).await?, fleet.version("m@r2")?);
    let command = format!("distribute {new} --all --seed=n3:1 --watch");
    fleet.fails(&command, 1, "not enough space").await?;
    let copies = |version| (0..3).filter(|&node| fleet.has(node, version)).count();
    assert_eq!((copies(&old), copies(&new)), (1, 2));
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn old_versions_of_a_pin_make_space_for_its_updates() -> Result<()> {
    let fleet = Fleet::start(&[EVICTS_FOURTH; 3]).await?;
    let mut previous = fleet.pin("create --all", "m@v0", &[0, 1, 2]).await?;
    for update in 1..8 {
        let current = fleet.pin("update", &format!("m@v{update}"), &[0, 1, 2]).await?;
        assert!((0..3).all(|node| fleet.has(node, &previous)), "update {update}");
        previous = current;
    }
    Ok(())
}

#[tokio::test]
async fn keep_last_copy_protects_the_old_versions_of_a_pin() -> Result<()> {
    let fleet = Fleet::start(&[EVICTS_FOURTH]).await?;
    let v1 = fleet
        .pin("create --all --keep-last-copy --keep=1", "m@v1", &[0])
        .await?;
    // An update that omits `--keep-last-copy` leaves the setting on.
    let v2 = fleet.pin("update", "m@v2", &[0]).await?;
    fleet.pin("update", "m@v3", &[0]).await?;
    assert_eq!(fleet.json("pin get chat").await?["keep_last_copy"], true);
    fleet.assert_full(0).await?;
    assert!(fleet.has(0, &v1) && fleet.has(0, &v2));
    assert_eq!(fleet.explain("m@v1", 0).await?.1, ["last_copy"]);

    fleet.ok("pin update chat --keep-last-copy=false").await?;
    assert_eq!(fleet.json("pin get chat").await?["keep_last_copy"], false);
    Ok(())
}

#[tokio::test]
async fn last_copy_of_an_old_pin_version_is_not_evicted_if_a_job_also_requested_it() -> Result<()> {
    let fleet = Fleet::start(&[EVICTS_FOURTH]).await?;
    let before = fleet.stage("m@v1", &[0]).await?;
    fleet
        .ok(&format!("pin create chat {before} --all --keep=1 --watch"))
        .await?;
    let after = fleet.pin("update", "m@v2", &[0]).await?;
    fleet.ok(&format!("distribute {after} --all --watch")).await?;
    fleet.pin("update", "m@v3", &[0]).await?;
    fleet.assert_full(0).await?;
    assert!(fleet.has(0, &before) && fleet.has(0, &after));
    Ok(())
}

#[tokio::test]
async fn models_get_shows_why_each_copy_exists_and_what_prevents_its_eviction() -> Result<()> {
    let fleet = Fleet::start(&["--evict", "", "--evict"]).await?;
    fleet.pin("create --to=n0:1", "m@v1", &[0]).await?;
    fleet.pin("update", "m@v2", &[0]).await?;
    fleet.pin("update", "m@v3", &[0]).await?;
    fleet.stage("alone@r1", &[0]).await?;
    let shared = fleet.version("shared@r1")?;
    let command = format!("distribute {shared} --seed=n0:1 --to=n1:1,n2:1 --job-id=j --watch");
    fleet.ok(&command).await?;
    let _open = File::open(fleet.copy(2, &shared).join("weights.bin"))?;

    for (name, node, reason, holds) in [
        ("m@v3", 0, "current version of pin chat", "pin last_copy"),
        ("m@v2", 0, "previous version of pin chat", "pin last_copy"),
        ("m@v1", 0, "old version of pin chat", ""),
        ("alone@r1", 0, "requested by job", "last_copy"),
        ("shared@r1", 0, "seed of job j", ""),
        ("shared@r1", 1, "requested by job j", "eviction_disabled"),
        ("shared@r1", 2, "requested by job j", "in_use"),
    ] {
        let found = fleet.explain(name, node).await?;
        assert!(
            found.0.contains(reason) && found.1.join(" ") == holds,
            "{name} on node {node}: {found:?}"
        );
    }
    let table = fleet.ok("models get alone@r1").await?;
    assert!(
        table.contains("requested by job") && table.contains("last copy"),
        "{table}"
    );
    Ok(())
}

#[tokio::test]
async fn the_versions_of_a_deleted_pin_stay_protected() -> Result<()> {
    let fleet = Fleet::start(&[EVICTS]).await?;
    let model = fleet.pin("create --all", "m@v1", &[0]).await?;
    fleet.ok("pin delete chat").await?;
    eventually("the link is gone", async || {
        Ok((!fleet.link(0).exists()).then_some(()))
    })
    .await?;
    fleet.assert_full(0).await?;
    assert!(fleet.has(0, &model));
    Ok(())
}

#[tokio::test]
async fn a_seed_evicts_nothing_for_a_source_that_it_cannot_read() -> Result<()> {
    let fleet = Fleet::start(&[EVICTS, ""]).await?;
    let old = fleet.stage("m@r1", &[0, 1]).await?;
    let new = fleet.version("m@r2")?;
    let elsewhere = format!("--url-prefix={}/absent", fleet.source.url);
    let command = format!("distribute {new} {elsewhere} --seed=n0:1 --to=n0:1 --max-attempts=1 --watch");
    fleet.fails(&command, 1, "absent").await?;
    assert!(fleet.has(0, &old));
    Ok(())
}

#[tokio::test]
async fn doctor_does_not_report_a_full_store_that_evicts() -> Result<()> {
    let mut fleet = Fleet::start(&["--max-store-size=520KiB"]).await?;
    fleet.stage("m@r1", &[0]).await?;
    let is_reported =
        async |fleet: &Fleet| anyhow::Ok(fleet.ctl("doctor --json").await?.1.contains("store_full"));
    assert!(is_reported(&fleet).await?);
    fleet.stop(0).await?;
    fleet.join(0, "--max-store-size=520KiB --evict").await?;
    assert!(!is_reported(&fleet).await?);
    Ok(())
}

#[tokio::test]
async fn a_store_that_cannot_evict_names_its_last_copies_and_doctor_reports_it() -> Result<()> {
    let mut fleet = Fleet::start(&[EVICTS]).await?;
    fleet.stage("only@r1", &[0]).await?;
    let command = format!(
        "distribute {} --all --max-attempts=1 --watch",
        fleet.version("m@r1")?
    );
    fleet
        .fails(&command, 1, "last copies, such as test/only@r1")
        .await?;
    assert!(!fleet.ok("doctor").await?.contains("has not evicted"));
    fleet.stop(0).await?;
    fleet.join(0, "--max-store-size=256KiB --evict").await?;
    assert!(
        fleet
            .ok("doctor")
            .await?
            .contains("has not evicted the 256.0 KiB")
    );
    Ok(())
}

#[tokio::test]
async fn retrying_the_job_of_a_pin_does_not_protect_its_version() -> Result<()> {
    let fleet = Fleet::start(&["--evict"]).await?;
    let v1 = fleet.version("m@v1")?;
    let hidden = v1.directory.with_extension("hidden");
    fleet.ok("nodes drain n0:1").await?;
    fleet
        .ok(&format!("pin create chat {v1} --all --keep=1 --max-attempts=1"))
        .await?;
    std::fs::rename(&v1.directory, &hidden)?;
    fleet.ok("nodes undrain n0:1").await?;
    let job = eventually("the pin's job has failed", async || {
        let jobs = fleet.json("jobs list --status=failed").await?;
        Ok(jobs["jobs"][0]["job_id"].as_str().map(String::from))
    })
    .await?;
    std::fs::rename(&hidden, &v1.directory)?;
    fleet.ok(&format!("jobs retry {job} --watch")).await?;
    fleet.pin("update", "m@v2", &[0]).await?;
    let (reason, holds) = fleet.explain("m@v1", 0).await?;
    assert!(
        reason.contains("old version of pin chat") && holds.is_empty(),
        "{reason}: {holds:?}"
    );
    Ok(())
}

#[tokio::test]
async fn lease_blocks_eviction_and_deletion_across_restarts() -> Result<()> {
    let mut fleet = Fleet::start(&["", EVICTS]).await?;
    let model = fleet.stage("m@r1", &[0, 1]).await?;
    let (root, copy) = (fleet.cluster.roots[1].clone(), fleet.copy(1, &model));
    let (leases, path) = (Leases::of(&root), copy.strip_prefix(&root)?);
    leases.acquire("pod.a", path)?;
    fleet.stop(1).await?;
    fleet.join(1, EVICTS).await?;
    fleet.assert_full(1).await?;
    assert_eq!(fleet.explain("m@r1", 1).await?.1, ["in_use"]);

    fleet.ok("models delete m@r1 --from=n1:1 --yes").await?;
    eventually("the deletion names the lease", async || {
        Ok(fleet
            .ok("models deletions")
            .await?
            .contains("pod.a")
            .then_some(()))
    })
    .await?;
    assert!(fleet.has(1, &model));
    leases.release("pod.a")?;
    fleet.until("models/deletions", "/deletions/0", ()).await?;
    assert!(!copy.exists() && leases.acquire("pod.b", path).is_err());
    Ok(())
}

#[tokio::test]
async fn pin_cancels_a_deletion_that_a_lease_has_blocked() -> Result<()> {
    let mut fleet = Fleet::start(&["", ""]).await?;
    let model = fleet.stage("m@r1", &[0, 1]).await?;
    let (root, copy) = (fleet.cluster.roots[1].clone(), fleet.copy(1, &model));
    Leases::of(&root).acquire("pod.a", copy.strip_prefix(&root)?)?;
    fleet.ok("models delete m@r1 --all --yes").await?;
    fleet
        .until("models/deletions", "/deletions/0/node_id", "n1:1")
        .await?;
    fleet.ok(&format!("pin create chat {model} --all")).await?;
    fleet.until("pins/chat", "/status", "ready").await?;
    fleet.until("models/deletions", "/deletions/0", ()).await?;
    fleet.wait_links(&[0, 1], &model).await
}

#[tokio::test]
async fn pin_update_needs_no_disk_space_for_unchanged_files_that_it_reflinks() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mount = crate::direct_io::Mount::new(dir.path(), "xfs")?;
    let options = mooncake_testbed::ClusterOptions {
        masters: 1,
        clients: 1,
        client_roots: vec![Some(std::path::Path::new(&mount.0).join("store"))],
        ..mooncake_testbed::ClusterOptions::calm()
    };
    let mut fleet = Fleet::prepare(options).await?;
    fleet.start_masters().await?;
    fleet.join(0, "").await?;
    let model = mooncake_testbed::Model::create(&fleet.sources.join("m"), "m", &[("w.bin", 150 << 20)])?;
    for command in ["create chat --all", "update chat"] {
        std::fs::write(model.directory.join("notes.txt"), command)?;
        fleet
            .ok(&format!("pin {command} {} --watch", model.directory.display()))
            .await?;
        let link = fleet.link(0).display().to_string();
        mooncake_testing::eventually("the link has the version", async || {
            Ok(model.assert_equal(&link).ok())
        })
        .await?;
    }
    Ok(())
}
