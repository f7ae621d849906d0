//! Damaged and missing copies are noticed and repaired.

use super::*;
use crate::bed::BLOCK_BYTES;
use mooncake_testbed::{assert_status, disk::Disk};
use std::os::unix::fs::{MetadataExt, symlink};

#[tokio::test]
async fn a_job_restores_whatever_happened_to_a_copy() -> Result<()> {
    let mut bed = Bed::staged(ClusterOptions::calm(), &[0, 1]).await?;
    let outside = tempfile::tempdir()?;
    fs::write(outside.path().join("vocab.txt"), "not ours")?;
    let at = |path: &str| bed.directory(1).join(path);
    let (directory, weights, config, sub) = (at(""), at("weights.bin"), at("config.json"), at("sub"));
    let resize = |bytes| Ok(File::options().write(true).open(&weights)?.set_len(bytes)?);
    type Harm<'a> = (&'static str, u64, &'a (dyn Fn() -> Result<()> + 'a));
    let harms: [Harm<'_>; 9] = [
        ("folder-removed", 4 * MIB + 1100, &|| {
            Ok(fs::remove_dir_all(&directory)?)
        }),
        ("file-removed", 100, &|| Ok(fs::remove_file(&config)?)),
        ("edited", 100, &|| Ok(fs::write(&config, "{}")?)),
        ("flipped", BLOCK_BYTES, &|| flip(&weights, MIB)),
        ("truncated", MIB, &|| resize(3 * MIB)),
        ("extended", 0, &|| resize(5 * MIB)),
        ("touched", 0, &|| resize(4 * MIB)),
        ("directory-for-file", 100, &|| {
            Ok(fs::remove_file(&config).and_then(|()| fs::create_dir(&config))?)
        }),
        ("link-for-directory", 1000, &|| {
            Ok(fs::remove_dir_all(&sub).and_then(|()| symlink(outside.path(), &sub))?)
        }),
    ];
    for (job, expected_bytes, harm) in harms {
        let before = fetched_bytes(&bed.cluster, 1).await?;
        harm()?;
        bed.distribute(job, &[0, 1]).await?;
        bed.assert_intact(1).context(job)?;
        assert_eq!(
            fetched_bytes(&bed.cluster, 1).await? - before,
            expected_bytes,
            "{job}"
        );
    }
    assert_eq!(fs::read(outside.path().join("vocab.txt"))?, b"not ours");

    // The node reports the old task's success again to a new leader, which must ignore it.
    fs::remove_dir_all(&directory)?;
    bed.kill_leader().await?;
    bed.distribute("after-failover", &[1]).await?;
    bed.assert_intact(1)?;
    bed.assert_served_once()
}

#[tokio::test]
async fn verify_replaces_only_the_damaged_file_across_a_failover() -> Result<()> {
    let mut bed = Bed::staged(ClusterOptions::calm(), &[0, 1]).await?;
    bed.rot(1).await?;
    let directory = bed.directory(1);
    fs::write(directory.join("engine.cache"), "kept")?;
    let inodes = || ["weights.bin", "config.json"].map(|file| directory.join(file).metadata().unwrap().ino());
    let before = inodes();

    bed.cluster.clients[1].freeze()?;
    let request = json!({"model": bed.name(), "job_id": "verify"});
    bed.post("models/verify", request.clone()).await?;
    bed.kill_leader().await?;
    bed.cluster.clients[1].thaw()?;
    let job = bed.completed("verify").await?;

    assert!(has_warning(&job, "copy_damaged"), "{job:#}");
    assert_eq!(fetched_bytes(&bed.cluster, 1).await?, BLOCK_BYTES);
    assert!(inodes()[0] != before[0] && inodes()[1] == before[1]);
    assert_status(bed.call("POST", "models/verify", request).await?, 200);
    fs::remove_file(directory.join("engine.cache"))?;
    bed.assert_intact(1)
}

#[tokio::test]
async fn a_rotten_only_copy_is_repaired_from_the_source() -> Result<()> {
    let mut bed = Bed::staged(ClusterOptions::calm(), &[0]).await?;
    bed.rot(0).await?;
    bed.distribute("second", &[1]).await?;
    bed.assert_intact(1)?;
    assert_eq!(bed.source.bytes_served_again(), BLOCK_BYTES);
    eventually("the holder is repaired", async || Ok(bed.assert_intact(0).ok())).await
}

#[tokio::test]
async fn the_scrub_repairs_in_place_when_the_disk_has_no_room_for_a_copy() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let disk = Disk::create(dir.path(), "disk", 32 * MIB)?;
    let options = ClusterOptions {
        client_args: strings(&["--scrub-interval", "1s"]),
        client_roots: vec![None, Some(disk.path().join("store"))],
        ..ClusterOptions::calm()
    };
    let mut bed = Bed::staged(options, &[0, 1]).await?;
    disk.fill(2 * MIB)?;
    bed.rot(1).await?;
    eventually("the scrub repairs it", async || Ok(bed.assert_intact(1).ok())).await?;
    assert_eq!(fetched_bytes(&bed.cluster, 1).await?, BLOCK_BYTES);
    Ok(())
}

#[tokio::test]
async fn a_copy_that_cannot_be_repaired_stays_in_place_and_is_not_staged() -> Result<()> {
    let mut bed = Bed::staged(ClusterOptions::calm(), &[0]).await?;
    let source = bed.model.directory.join("weights.bin");
    bed.rot(0).await?;
    flip(&source, 3 * MIB + 1)?;
    assert_eq!(bed.verify("verify").await?["status"], "failed");

    bed.cluster.clients[0].kill();
    bed.start_client(0).await?;
    // The leader learns of a damaged copy from the node's inventory, which follows its registration.
    let request = json!({"model": bed.name(), "job_id": "after-restart"});
    eventually("the verification is accepted", async || {
        let (status, response) = bed.call("POST", "models/verify", request.clone()).await?;
        assert!(
            status < 300 || response["code"] == "no_matching_nodes",
            "{response:#}"
        );
        Ok((status < 300).then_some(()))
    })
    .await?;
    let ended = bed.cluster.wait_ended("after-restart", crate::JOB).await?;
    assert_eq!(ended["status"], "failed");
    let models = bed.cluster.get("/api/v1/models").await?;
    assert_ne!(models["models"][0]["placements"][0]["state"], "staged");
    assert!(bed.directory(0).join("weights.bin").exists());

    flip(&source, 3 * MIB + 1)?;
    // An automatic repair that read the wrong source may still be failing.
    let mut retries = (1..).map(|n| format!("retry-{n}"));
    eventually("a retry completes", async || {
        let id = retries.next().context("an id")?;
        bed.post("model-distribution/jobs/verify/retry", json!({"job_id": id}))
            .await?;
        Ok((bed.cluster.wait_ended(&id, crate::JOB).await?["status"] == "completed").then_some(()))
    })
    .await?;
    bed.assert_refused(
        "POST",
        "model-distribution/jobs/first/retry",
        json!({}),
        "not_retryable",
    )
    .await?;
    bed.assert_intact(0)
}

#[tokio::test]
async fn job_that_reuses_a_copy_warns_that_its_different_source_was_not_read() -> Result<()> {
    let mut bed = Bed::staged(ClusterOptions::calm(), &[0]).await?;
    assert!(!has_warning(
        &bed.distribute("same", &[1]).await?,
        "source_not_read"
    ));
    let other = bed.request_from(&format!("{}/other", bed.source.url), "other", 0, &[2])?;
    assert!(has_warning(&bed.end_of(&other).await?, "source_not_read"));
    Ok(())
}
