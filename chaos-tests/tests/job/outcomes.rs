//! A job's status is accurate, so a control plane can rely on it.

use crate::{JOB, bed::Bed};
use anyhow::Result;
use mooncake_testbed::{ClusterOptions, HttpSource, Model};
use mooncake_testing::eventually;
use serde_json::{Value, json};
use std::fs;
use tempfile::TempDir;

const FILES: [(&str, u64); 1] = [("w.bin", 1 << 20)];

fn warnings(job: &Value) -> Vec<&str> {
    let all = job["warnings"].as_array().into_iter().flatten();
    all.filter_map(|warning| warning["code"].as_str()).collect()
}

/// Starts a cluster, and a second source that has the model but sends nothing. Also returns that source's directory.
async fn start_with_stalled_mirror(name: &str) -> Result<(Bed, HttpSource, TempDir)> {
    let mirror = tempfile::tempdir()?;
    let stalled = HttpSource::start(mirror.path()).await?;
    let options = ClusterOptions {
        allow_sources: vec![stalled.url.clone()],
        ..ClusterOptions::calm()
    };
    let bed = Bed::start_with(name, &FILES, None, options).await?;
    fs::copy(bed.model.directory.join("w.bin"), mirror.path().join("w.bin"))?;
    stalled.hold_at(0);
    Ok((bed, stalled, mirror))
}

#[tokio::test]
async fn job_stages_a_lost_copy_again_before_it_completes() -> Result<()> {
    let mut options = ClusterOptions::calm();
    options.master_args.push("--node-grace-s=300".into());
    let mut bed = Bed::start_with("lost", &FILES, None, options).await?;
    bed.cluster.clients[2].freeze()?;
    bed.post_to_all("j").await?;
    bed.cluster
        .wait_job("j", JOB, |job| job["placements"][1]["state"] == "staged")
        .await?;
    bed.cluster.renew_client(1, false)?;
    bed.cluster.clients[1].start()?;
    let job = bed
        .cluster
        .wait_job("j", JOB, |job| warnings(job) == ["copy_lost"])
        .await?;
    assert_eq!(job["placements"][1]["state"], "staged");
    bed.cluster.clients[2].thaw()?;
    bed.finish("j").await?;
    bed.assert_served_once()
}

#[tokio::test]
async fn shared_download_moves_to_another_jobs_source_when_the_stalled_job_is_canceled() -> Result<()> {
    let (mut bed, stalled, _mirror) = start_with_stalled_mirror("moved").await?;
    for (id, base) in [
        ("stalled", stalled.url.clone()),
        ("missing", format!("{}/missing", bed.source.url)),
    ] {
        let request = bed.request_from(&base, id, 0, &[0])?;
        bed.cluster.create(&request).await?;
    }
    bed.post_to_all("working").await?;
    eventually("the first download", async || Ok(stalled.waiting() > 0)).await?;
    bed.cluster.cancel_at(0, "stalled").await?;
    assert_eq!(bed.finish("working").await?["placements"][0]["failures"], 0);
    assert_eq!(bed.cluster.job("missing").await?["status"], "failed");
    Ok(())
}

#[tokio::test]
async fn every_kind_of_digest_is_verified() -> Result<()> {
    let mut bed = Bed::start("digests", &FILES, None).await?;
    // The standard digests of "abc".
    let digests = [
        "ungWv48Bz+pBQUDeXa4iI7ADYaOWF3qctBD/YfIAFa0=",
        "sha256-ungWv48Bz+pBQUDeXa4iI7ADYaOWF3qctBD/YfIAFa0=",
        "md5:900150983cd24fb0d6963f7d28e17f72",
        "SHA-1: a9993e364706816aba3e25717850c26c9cd0d89d",
        "sha512:3a81oZNherrMQXNJriBBMRLm+k6JqX6iCp7u5ktV05ohkpkqJ0/BqDa6PCOj/uu9RU1EI2Q86A4qmslPpUyknw==",
    ];
    for (number, checksum) in digests.into_iter().enumerate() {
        for content in ["abc", "abd", ""] {
            let id = format!("m{number}{content}");
            fs::write(bed.model.directory.join("w.bin"), content)?;
            bed.model = Model::existing(&bed.model.directory, &id);
            let base = [bed.source.url.clone(), bed.model.directory.display().to_string()];
            let mut request = bed.request_from(&base[number % 2], &id, 0, &[1])?;
            request["manifest"]["files"][0]["checksum"] = json!(checksum);
            let job = bed.end_of(&request).await?;
            let expected = match content {
                "abc" => json!(["completed", true, []]),
                _ => json!(["failed", false, []]),
            };
            assert_eq!(
                json!([
                    job["status"],
                    job["placements"][0]["checksum_verified"],
                    warnings(&job)
                ]),
                expected,
                "{job:#}"
            );
        }
    }
    Ok(())
}

#[tokio::test]
async fn checksum_with_an_unknown_algorithm_is_not_reported_as_verified() -> Result<()> {
    let mut bed = Bed::start("unknown", &FILES, None).await?;
    let md5 = "900150983cd24fb0d6963f7d28e17f72";
    for (id, checksum, is_verified) in [
        ("a", "dummy", true),
        ("b", md5, false),
        ("c", "crc32:352441c2", false),
        ("d", "kAFQmDzST7DWlj99KOF/cg==", false),
        ("e", "NSRBwg==", false),
    ] {
        bed.model = Model::existing(&bed.model.directory, id);
        // The second job finds one copy, and replicates another.
        for (job, targets) in [("first", &[0][..]), ("second", &[0, 1])] {
            let mut request = bed.request(&format!("{id}-{job}"), 0, targets)?;
            request["manifest"]["files"][0]["checksum"] = json!(checksum);
            let job = bed.cluster.complete(&request, JOB).await?;
            for &node in targets {
                assert_eq!(
                    bed.cluster.placement(&job, node)["checksum_verified"],
                    is_verified,
                    "{job:#}"
                );
            }
        }
    }
    Ok(())
}

#[tokio::test]
async fn retried_job_keeps_request_warnings_and_drops_the_unreadable_source_warning() -> Result<()> {
    let mut bed = Bed::start("verdict", &FILES, None).await?;
    let outside = tempfile::tempdir()?;
    fs::copy(bed.model.directory.join("w.bin"), outside.path().join("w.bin"))?;
    let mut request = bed.request_from(&outside.path().to_string_lossy(), "first", 0, &[1])?;
    (request["chosen_by"], request["replica_policy"]) =
        (json!({"any_seed": true}), json!({"target_replica_count": 2}));
    assert_eq!(
        warnings(&bed.end_of(&request).await?),
        ["replica_count_above_targets", "source_unreadable"]
    );
    assert_eq!(bed.cluster.ctl(&[0], &["jobs", "retry", "first"]).await?.0, 1);

    bed.cluster.clients[2].terminate(JOB).await?;
    bed.cluster.clients[2].start_with(&[format!("--allow-source={}", outside.path().display())])?;
    bed.cluster.wait_ready().await?;
    let retried = bed.cluster.operate(&["jobs", "retry", "first"]).await?;
    assert_eq!(warnings(&retried), ["replica_count_above_targets"]);
    bed.completed(retried["job_id"].as_str().unwrap()).await.map(drop)
}

#[tokio::test]
async fn retried_job_repeats_the_warnings_about_an_unchecked_checksum_and_fewer_seeds() -> Result<()> {
    let mut bed = Bed::start("unshared", &FILES, None).await?;
    let mut request = bed.request_from(&format!("{}/later", bed.source.url), "first", 0, &[0, 1])?;
    (request["seeds"], request["manifest"]["files"][0]["checksum"]) = (json!(2), json!("dummy"));
    let first = bed.end_of(&request).await?;
    assert_eq!(first["status"], "failed");
    fs::create_dir(bed.model.directory.join("later"))?;
    fs::copy(
        bed.model.directory.join("w.bin"),
        bed.model.directory.join("later/w.bin"),
    )?;
    let retried = bed.cluster.operate(&["jobs", "retry", "first"]).await?;
    assert!(
        warnings(&retried).starts_with(&["checksum_not_checked", "fewer_seeds"]),
        "{retried:#}"
    );
    Ok(())
}

#[tokio::test]
async fn dry_run_of_an_existing_job_succeeds_like_the_request() -> Result<()> {
    let mut bed = Bed::start("preview", &FILES, None).await?;
    let mut request = bed.request_from(&format!("{}/missing", bed.source.url), "j", 0, &[1])?;
    bed.end_of(&request).await?;
    let target = request["target_nodes"][0].as_str().unwrap().to_owned();
    bed.cluster.operate(&["nodes", "cordon", &target]).await?;
    request["dry_run"] = json!(true);
    for (id, status) in [("j", 200), ("new", 409)] {
        request["job_id"] = json!(id);
        let url = format!("{}/api/v1/model-distribution/jobs", bed.cluster.endpoints[0]);
        assert_eq!(
            bed.cluster.http.post(url).json(&request).send().await?.status(),
            status
        );
    }
    Ok(())
}
