//! Sources that fail, stall, send too little or too much, or change.

use super::BLOCK_BYTES;
use crate::LONG;
use anyhow::{Context, Result};
use mooncake_testbed::{Behaviour, Model, Nemesis, Testbed, TestbedOptions, assert_status};
use mooncake_testing::eventually;
use serde_json::{Value, json};
use std::time::{Duration, Instant};

const BYTES: u64 = 8 << 20;
/// How long a test watches a source to be sure that it has stalled. A healthy source sends everything in a tenth of
/// this time.
const STANDS_STILL: Duration = Duration::from_secs(1);

async fn bed() -> Result<(Testbed, tempfile::TempDir)> {
    let mut bed = Testbed::start(TestbedOptions {
        masters: 1,
        clients: 1,
        balancer: None,
        ..Default::default()
    })
    .await?;
    let directory = tempfile::tempdir()?;
    bed.serve(directory.path()).await?;
    Ok((bed, directory))
}

/// Creates a new model, and returns a job request for it and the model.
fn job(bed: &Testbed, directory: &tempfile::TempDir, id: &str, attempts: u64) -> Result<(Value, Model)> {
    let model = Model::create(&directory.path().join(id), id, &[("a.bin", BYTES)])?;
    let node = bed.cluster.nodes[0].as_str();
    let base = format!("{}/{id}", bed.source()?.url);
    let mut request = model.request(id, &base, node, &[node])?;
    request["policy"] = json!({"max_attempts": attempts});
    Ok((request, model))
}

async fn ends(bed: &mut Testbed, id: &str, status: &str, model: &Model) -> Result<Value> {
    let ended = bed.cluster.wait_ended(id, LONG).await?;
    assert_eq!(ended["status"], status, "{ended:#}");
    let placement = bed.cluster.placement(&ended, 0);
    if status == "completed" {
        model.assert_equal(placement["local_path"].as_str().context("local_path")?)?;
    } else {
        let directories = mooncake_testbed::model::final_directories(&bed.cluster.roots[0]);
        assert!(
            directories.iter().all(|f| !f.to_string_lossy().contains(id)),
            "{directories:?}"
        );
    }
    Ok(ended)
}

/// Runs a job for a new model from start to end under one behavior of the source. Returns the job's final status.
async fn throughout(
    bed: &mut Testbed,
    directory: &tempfile::TempDir,
    behaviour: Behaviour,
    id: &str,
    attempts: u64,
    status: &str,
) -> Result<Value> {
    let (request, model) = job(bed, directory, id, attempts)?;
    let fault = Nemesis::Source(behaviour).inject(bed).await?;
    assert_status(bed.cluster.post_job(&request).await?, 201);
    let ended = ends(bed, id, status, &model).await?;
    fault.heal(bed).await?;
    Ok(ended)
}

#[tokio::test]
async fn job_waits_for_a_source_that_fails_temporarily_or_stalls() -> Result<()> {
    let (mut bed, directory) = bed().await?;
    let (request, model) = job(&bed, &directory, "out-of-order", 5)?;
    let fault = Nemesis::Source(Behaviour::ServerError).inject(&mut bed).await?;
    assert_status(bed.cluster.post_job(&request).await?, 201);
    eventually("it was asked", async || Ok(bed.source()?.requests() > 1)).await?;
    assert_eq!(bed.source()?.bytes_served(), 0);
    fault.heal(&mut bed).await?;
    ends(&mut bed, "out-of-order", "completed", &model).await?;

    bed.source()?.reset_counts();
    let (request, model) = job(&bed, &directory, "stalls", 5)?;
    let stall = Behaviour::Stall {
        after_bytes: 256 << 10,
    };
    let fault = Nemesis::Source(stall).inject(&mut bed).await?;
    assert_status(bed.cluster.post_job(&request).await?, 201);
    eventually("something came", async || Ok(bed.source()?.bytes_served() > 0)).await?;
    let (mut served, mut since) = (0, Instant::now());
    eventually("nothing comes any more", async || {
        let now = bed.source()?.bytes_served();
        if now != served {
            (served, since) = (now, Instant::now());
        }
        Ok(since.elapsed() >= STANDS_STILL)
    })
    .await?;
    assert!(served < BYTES, "{served} bytes of {BYTES}: it did not stall");
    fault.heal(&mut bed).await?;
    ends(&mut bed, "stalls", "completed", &model).await?;
    bed.finish();
    Ok(())
}

#[tokio::test]
async fn source_that_responds_with_404_fails_the_job_immediately() -> Result<()> {
    let (mut bed, directory) = bed().await?;
    let nothing = Behaviour::NotFound;
    let ended = throughout(&mut bed, &directory, nothing, "not-there", 5, "failed").await?;
    let error = bed.cluster.placement(&ended, 0)["last_error"].to_string();
    assert!(error.contains("404"), "{ended:#}");
    assert_eq!(bed.source()?.bytes_served(), 0);
    bed.finish();
    Ok(())
}

#[tokio::test]
async fn interrupted_download_restarts_if_the_source_has_no_range_support() -> Result<()> {
    let (mut bed, directory) = bed().await?;
    let whole = Behaviour::NoRanges;
    throughout(&mut bed, &directory, whole, "whole", 5, "completed").await?;
    assert_eq!(bed.source()?.bytes_served(), BYTES, "one body");

    bed.source()?.reset_counts();
    let (request, model) = job(&bed, &directory, "cut", 5)?;
    let after_bytes = BYTES / 4;
    let cut = Nemesis::Source(Behaviour::CutWithoutRanges { after_bytes });
    let fault = cut.inject(&mut bed).await?;
    assert_status(bed.cluster.post_job(&request).await?, 201);
    eventually("a cut body was asked for again", async || {
        Ok(bed.source()?.bytes_served_again() > 0)
    })
    .await?;
    fault.heal(&mut bed).await?;
    ends(&mut bed, "cut", "completed", &model).await?;
    bed.finish();
    Ok(())
}

#[tokio::test]
async fn truncated_responses_are_resumed_where_they_ended() -> Result<()> {
    let (mut bed, directory) = bed().await?;
    const BODY: u64 = 3 << 19;
    let short = Behaviour::Short { bytes: BODY };
    // The source truncates every response, and the job still completes.
    throughout(&mut bed, &directory, short, "short", 5, "completed").await?;
    let (requests, again) = (bed.source()?.requests(), bed.source()?.bytes_served_again());
    assert!(requests >= BYTES.div_ceil(BODY), "{requests} requests");
    // After each truncation, the client fetches at most the unfinished block again.
    let refetched = "mooncake_client_refetched_bytes_total";
    let refetched = bed.cluster.client_metric(0, refetched).await?;
    assert!(
        refetched <= requests * BLOCK_BYTES,
        "{refetched} bytes came again to the client in {requests} requests"
    );
    // The source counts the bytes that it passed to its kernel, including unread ones that a broken connection lost. So
    // this bound is looser.
    assert!(
        again < BYTES,
        "{again} bytes were sent again in {requests} requests"
    );
    bed.finish();
    Ok(())
}

#[tokio::test]
async fn client_stops_reading_a_source_response_that_never_ends() -> Result<()> {
    let (mut bed, directory) = bed().await?;
    let endless = Behaviour::Endless;
    throughout(&mut bed, &directory, endless, "endless", 1, "failed").await?;
    bed.finish();
    Ok(())
}

#[tokio::test]
async fn an_object_that_changes_half_way_is_never_published() -> Result<()> {
    let (mut bed, directory) = bed().await?;
    let (request, model) = job(&bed, &directory, "changes", 1)?;
    bed.source()?.hold_at(BYTES / 2);
    assert_status(bed.cluster.post_job(&request).await?, 201);
    eventually("some of it came", async || {
        Ok(bed.source()?.bytes_served() > BYTES / 8)
    })
    .await?;
    let fault = Nemesis::Source(Behaviour::Changed).inject(&mut bed).await?;
    // Open responses still deliver the old object. Restart the client, so that it sends new requests.
    Nemesis::KillClient(0)
        .inject(&mut bed)
        .await?
        .heal(&mut bed)
        .await?;
    bed.source()?.release();
    let ended = ends(&mut bed, "changes", "failed", &model).await?;
    let error = bed.cluster.placement(&ended, 0)["last_error"].to_string();
    assert!(error.contains("chang") || error.contains("checksum"), "{ended:#}");
    fault.heal(&mut bed).await?;
    bed.finish();
    Ok(())
}
