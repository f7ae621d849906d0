//! Jobs for one version share one download, although their sources or seeds differ.

use crate::{
    JOB,
    bed::Bed,
    sources::{ranged, serve},
};
use anyhow::Result;
use axum::{Router, extract::Request, http::StatusCode, response::IntoResponse};
use mooncake_testbed::ClusterOptions;
use mooncake_testing::eventually;
use parking_lot::Mutex;
use serde_json::json;
use std::{
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};
use tokio_util::task::AbortOnDropHandle;

/// A second server with the model. The first segment of a path selects its behavior: `slow`, `silent`, or a number.
/// With a number, it refuses the first request with a `Retry-After` of that many seconds.
struct Mirror {
    url: String,
    requests: Arc<Mutex<Vec<(String, Instant)>>>,
    _server: AbortOnDropHandle<std::io::Result<()>>,
}

async fn start(name: &str) -> Result<(Bed, Mirror)> {
    let (requests, content) = (
        Arc::new(Mutex::new(Vec::new())),
        Arc::new(OnceLock::<Vec<u8>>::new()),
    );
    let (log, data) = (requests.clone(), content.clone());
    let respond = move |request: Request| async move {
        let kind = request
            .uri()
            .path()
            .split('/')
            .nth(1)
            .unwrap_or_default()
            .to_owned();
        let is_first = log.lock().iter().all(|(other, _)| *other != kind);
        log.lock().push((kind.clone(), Instant::now()));
        match &*kind {
            "slow" => tokio::time::sleep(Duration::from_secs(8)).await,
            "silent" => std::future::pending().await,
            _ if is_first => return (StatusCode::TOO_MANY_REQUESTS, [("retry-after", kind)]).into_response(),
            _ => {}
        }
        ranged(&request, data.wait())
    };
    let (url, _server) = serve(Router::new().fallback(respond)).await?;
    let options = ClusterOptions {
        allow_sources: vec![url.clone()],
        ..ClusterOptions::calm()
    };
    let bed = Bed::start_with(name, &[("w.bin", 1 << 20)], None, options).await?;
    let _ = content.set(std::fs::read(bed.model.directory.join("w.bin"))?);
    Ok((
        bed,
        Mirror {
            url,
            requests,
            _server,
        },
    ))
}

impl Mirror {
    /// Creates a job with two attempts on one node, and waits until the server has had a request.
    async fn create(&self, bed: &mut Bed, id: &str, path: &str, node: usize) -> Result<()> {
        let mut request = bed.request_from(&format!("{}/{path}", self.url), id, node, &[node])?;
        request["policy"] = json!({"max_attempts": 2});
        bed.cluster.create(&request).await?;
        eventually("a request", async || Ok(!self.requests.lock().is_empty())).await
    }
}

#[tokio::test]
async fn new_jobs_for_the_same_model_do_not_restart_a_download_from_a_slow_source() -> Result<()> {
    let (mut bed, mirror) = start("slow").await?;
    for job in 0..12 {
        mirror
            .create(&mut bed, &format!("j{job}"), &format!("slow/{job}"), 0)
            .await?;
    }
    bed.completed("j0").await?;
    assert_eq!(mirror.requests.lock().len(), 1);
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn download_moves_to_another_seed_after_a_timeout_or_long_pause_and_counts_no_failure() -> Result<()> {
    let moves = async |path: &str| {
        let (mut bed, mirror) = start(&format!("moves-{path}")).await?;
        mirror.create(&mut bed, "first", path, 0).await?;
        bed.cluster
            .complete(&bed.request("second", 1, &[1])?, 2 * JOB)
            .await?;
        assert_eq!(bed.completed("first").await?["placements"][0]["failures"], 0);
        assert!(mirror.requests.lock().len() <= if path == "silent" { 2 } else { 1 });
        anyhow::Ok(())
    };
    tokio::try_join!(moves("silent"), moves("200")).map(drop)
}

#[tokio::test]
async fn download_moves_off_the_seed_of_a_canceled_job() -> Result<()> {
    let (mut bed, mirror) = start("seed").await?;
    mirror.create(&mut bed, "first", "slow", 0).await?;
    bed.cluster.clients[0].freeze()?;
    mirror.create(&mut bed, "second", "slow", 1).await?;
    bed.cluster.cancel_at(0, "first").await?;
    let job = bed
        .cluster
        .wait_job("second", JOB, |job| job["tasks"][0]["type"] == "MODEL_DOWNLOAD")
        .await?;
    let nodes = bed.cluster.get("/api/v1/nodes").await?;
    assert_ne!(nodes["nodes"][0]["status"], "down", "{job}");
    bed.completed("second").await.map(drop)
}

#[tokio::test]
async fn short_retry_after_is_obeyed_although_another_job_waits() -> Result<()> {
    let (mut bed, mirror) = start("short").await?;
    mirror.create(&mut bed, "first", "10/a", 0).await?;
    mirror.create(&mut bed, "second", "10/b", 1).await?;
    bed.completed("second").await?;
    let requests = mirror.requests.lock();
    assert!(requests[1].1 - requests[0].1 >= Duration::from_secs(10));
    Ok(())
}

#[tokio::test]
async fn retry_after_that_ends_an_attempt_is_obeyed_and_delays_no_other_source() -> Result<()> {
    let (mut bed, mirror) = start("long").await?;
    mirror.create(&mut bed, "first", "3600", 0).await?;
    // The waiting reason becomes `source_backoff` once the retry delay has passed.
    let is_paused = |job: &serde_json::Value| {
        job["placements"][0]["failures"] == 1 && job["waiting"][0]["reason"] == "source_backoff"
    };
    bed.cluster.wait_job("first", JOB, is_paused).await?;
    mirror.create(&mut bed, "same", "3600", 1).await?;
    bed.cluster.complete(&bed.request("other", 2, &[2])?, JOB).await?;
    bed.completed("first").await?;
    assert_eq!(mirror.requests.lock().len(), 1);
    Ok(())
}

#[tokio::test]
async fn node_that_is_down_shows_its_last_reported_progress() -> Result<()> {
    let mut options = ClusterOptions::calm();
    options.master_args.push("--node-grace-s=2".into());
    let mut bed = Bed::start_with("down", &[("w.bin", 8 << 20)], None, options).await?;
    bed.source.hold_at(4 << 20);
    bed.cluster.create(&bed.request("j", 0, &[0, 1])?).await?;
    bed.wait_bytes("j", 1, 1 << 20).await?;
    bed.cluster.clients[1].kill();
    let job = bed
        .cluster
        .wait_job("j", JOB, |job| job["placements"][1]["state"] == "failed")
        .await?;
    assert!(
        job["placements"][1]["staged_bytes"].as_u64() >= Some(1 << 20),
        "{job}"
    );
    Ok(())
}
