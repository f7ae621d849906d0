//! A client killed in the middle resumes from what its journal proves.

use crate::bed::{BLOCK_BYTES, Bed, JOB};
use anyhow::{Context, Result};
use mooncake_testbed::{ClusterOptions, model::staging_directories};
use mooncake_testing::eventually;
use std::{fs::File, os::unix::fs::FileExt, path::Path};

const SIZE: u64 = 32 << 20;
const RATE: u64 = 6 << 20;
/// The minimum number of bytes that a client has journaled before a test kills or disturbs it.
const EARLY: u64 = 12 << 20;
/// The offset at which the source pauses until the fault is injected, so that the fault always hits in mid-transfer.
const HOLD: u64 = 24 << 20;
async fn start(id: &str) -> Result<Bed> {
    let mut bed = Bed::start(id, &[("a.bin", SIZE / 2), ("b/c.bin", SIZE / 2)], Some(RATE)).await?;
    bed.source.hold_at(HOLD);
    bed.post_to_all(id).await?;
    Ok(bed)
}

/// Asserts that client 2 has fetched no more since its restart than its journal lacked.
async fn assert_resumed(bed: &Bed, recorded_blocks: usize) -> Result<()> {
    let had = recorded_blocks as u64 * BLOCK_BYTES;
    let fetched = bed
        .cluster
        .client_metric(2, "mooncake_client_fetched_bytes_total")
        .await?;
    // Near the end of a transfer, a node requests blocks from several peers, so some bytes arrive twice.
    let duplicate = bed
        .cluster
        .client_metric(2, "mooncake_client_duplicate_bytes_total")
        .await?;
    assert!(
        fetched - duplicate <= SIZE - had,
        "had {had} of {SIZE} before the kill, fetched {fetched} after it, {duplicate} of them second copies"
    );
    Ok(())
}

#[tokio::test]
async fn killed_target_resumes_its_transfer() -> Result<()> {
    let mut bed = start("follower-kill").await?;
    let had = bed.wait_journaled(2, EARLY).await?;
    bed.cluster.clients[2].kill();
    bed.source.release();
    bed.cluster.clients[2].start()?;
    bed.finish("follower-kill").await?;
    assert_resumed(&bed, had.len()).await?;
    bed.assert_served_once()
}

#[tokio::test]
async fn a_killed_seed_resumes_from_a_source_with_ranges() -> Result<()> {
    let mut bed = start("seed-kill").await?;
    let had = bed.wait_journaled(0, EARLY).await?.len() as u64 * BLOCK_BYTES;
    bed.cluster.clients[0].kill();
    bed.wait_source_left().await?;
    let lost = bed.source.bytes_served().saturating_sub(had);
    bed.source.release();
    bed.cluster.clients[0].start()?;
    bed.finish("seed-kill").await?;
    let again = bed.source.bytes_served() - SIZE;
    assert!(
        again <= lost,
        "{again} bytes of {SIZE} were served again, all but {lost} of those served before the kill were recorded"
    );
    Ok(())
}

#[tokio::test]
async fn bit_flipped_while_the_client_is_down_is_found_and_only_that_block_refetched() -> Result<()> {
    let mut bed = start("bitflip").await?;
    let had = eventually("the first block is recorded, and many more", async || {
        let blocks = bed.wait_journaled(2, EARLY).await?;
        Ok(blocks.contains(&0).then_some(blocks))
    })
    .await?;
    bed.cluster.clients[2].kill();
    flip_first_data_bit(&bed.cluster.roots[2])?;
    bed.source.release();
    bed.cluster.clients[2].start()?;
    bed.finish("bitflip").await?;
    let log = bed.cluster.clients[2].log();
    let rescan = log
        .lines()
        .find(|l| l.contains("staging re-hashed"))
        .context("no rescan in the log")?;
    assert!(
        rescan.contains("damaged=1"),
        "exactly one block is found damaged: {rescan}"
    );
    assert_resumed(&bed, had.len() - 1).await
}

#[tokio::test]
async fn only_seed_downloads_a_block_again_if_it_is_found_corrupt_at_commit() -> Result<()> {
    let mut bed = Bed::start(
        "damaged-seed",
        &[("a.bin", 4 * BLOCK_BYTES), ("b.bin", SIZE)],
        Some(RATE),
    )
    .await?;
    bed.source.hold_at(HOLD);
    bed.cluster.create(&bed.request("j", 0, &[0])?).await?;
    bed.wait_journaled(0, EARLY).await?;
    // The source holds back the second file, so a checksum marker can only belong to the first file.
    eventually("the first file's checksum is verified", async || {
        let data = staging_directories(&bed.cluster.roots[0])
            .pop()
            .context("no staging folder")?;
        let mut entries = data.join("..").read_dir()?.flatten();
        Ok(entries.find(|entry| entry.file_name().to_string_lossy().starts_with("finished-")))
    })
    .await?;
    flip_first_data_bit(&bed.cluster.roots[0])?;
    bed.source.release();
    let job = bed.completed("j").await?;
    bed.assert_staged(&job, 0)
}

/// Flips a bit in the model's first block.
fn flip_first_data_bit(root: &Path) -> Result<()> {
    let directories = staging_directories(root);
    let file = directories.first().context("no staging folder")?.join("a.bin");
    let file = File::options().read(true).write(true).open(file)?;
    let mut byte = [0];
    file.read_exact_at(&mut byte, 7)?;
    file.write_all_at(&[byte[0] ^ 1], 7)?;
    file.sync_all()?;
    Ok(())
}

/// A node that is frozen for less than the grace period keeps its work.
#[tokio::test]
async fn frozen_target_continues_after_it_thaws() -> Result<()> {
    let mut bed = start("freeze").await?;
    bed.wait_bytes("freeze", 1, EARLY / 3).await?;
    bed.cluster.clients[1].signal(rustix::process::Signal::STOP)?;
    // The freeze outlasts the heartbeat timeout but not the grace period, so the node is suspected and then up again.
    bed.cluster.wait_node_status(1, "suspected").await?;
    bed.cluster.clients[1].signal(rustix::process::Signal::CONT)?;
    bed.source.release();
    bed.finish("freeze").await?;
    assert_eq!(bed.source.bytes_served_again(), 0);
    Ok(())
}

#[tokio::test]
async fn download_outlasts_its_attempts_if_it_advances_between_stalls() -> Result<()> {
    let mut options = ClusterOptions::calm();
    options.master_args.push("--no-progress-s=4".into());
    let mut bed = Bed::start_with("stalls", &[("a.bin", SIZE)], None, options).await?;
    bed.source.hold_at(0);
    let mut request = bed.request("j", 0, &[0])?;
    request["policy"] = serde_json::json!({"max_attempts": 2});
    bed.cluster.create(&request).await?;
    for attempt in 1..=3 {
        bed.source.hold_at(attempt * SIZE / 4);
        let has_ended = |job: &serde_json::Value| {
            job["placements"][0]["attempt"].as_u64() > Some(attempt) || job["status"] == "failed"
        };
        bed.cluster.wait_job("j", JOB, has_ended).await?;
    }
    bed.source.release();
    let job = bed.completed("j").await?;
    bed.assert_staged(&job, 0)
}
