//! If a file changes during a download, only that file is fetched again. Comparing bytes reads the source in the same
//! way as a download.

use super::*;
use axum::{Router, body::HttpBody, extract::State};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc};

const SHARD_BYTES: usize = 3 << 20;
const SHARDS: [&str; 3] = ["a.dat", "b.dat", "c.dat"];
const README: &str = "README.md";

/// The directory `m/` of a bucket.
#[derive(Default)]
struct Bucket {
    /// For each object's name: the byte that fills it, which is also its ETag, and the minute of its modification time.
    objects: BTreeMap<&'static str, (u8, u8)>,
    /// These objects are overwritten once every shard has been sent.
    edits: Vec<&'static str>,
    shard_bytes_sent: usize,
    /// Requests for a whole shard, which could not be resumed.
    requests_without_range: usize,
}

fn size(name: &str) -> usize {
    if name == README { 10 } else { SHARD_BYTES }
}

async fn respond(State(bucket): State<Arc<Mutex<Bucket>>>, request: Request) -> Response {
    let bucket = &mut *bucket.lock();
    let object = bucket
        .objects
        .iter()
        .find(|(name, _)| request.uri().path().ends_with(*name));
    let Some((&name, &(byte, minute))) = object else {
        let contents = String::from_iter(bucket.objects.iter().map(|(name, (byte, minute))| {
            format!(
                "<Contents><Key>m/{name}</Key><Size>{}</Size><ETag>\"{byte}\"</ETag>\
                 <LastModified>2024-01-01T00:{minute:02}:00Z</LastModified></Contents>",
                size(name)
            )
        }));
        return format!("<ListBucketResult><IsTruncated>false</IsTruncated>{contents}</ListBucketResult>")
            .into_response();
    };
    let response = ranged(&request, &vec![byte; size(name)]);
    if name != README {
        bucket.shard_bytes_sent += response.size_hint().lower() as usize;
        bucket.requests_without_range += usize::from(!request.headers().contains_key("range"));
    }
    if bucket.shard_bytes_sent >= SHARDS.len() * SHARD_BYTES {
        for name in bucket.edits.drain(..) {
            bucket
                .objects
                .entry(name)
                .and_modify(|it| *it = (it.0 + 100, it.1 + 1));
        }
    }
    let headers = [
        ("etag", format!("\"{byte}\"")),
        ("last-modified", format!("Mon, 01 Jan 2024 00:{minute:02}:00 GMT")),
    ];
    (headers, response).into_response()
}

async fn start() -> Result<(Arc<Mutex<Bucket>>, Cluster, impl Sized)> {
    let bucket = Arc::<Mutex<Bucket>>::default();
    let (url, server) = serve(Router::new().fallback(respond).with_state(bucket.clone())).await?;
    let environment = [("AWS_ENDPOINT_URL", &*url), ("AWS_SKIP_SIGNATURE", "true")];
    Ok((bucket, cluster(&["s3://"], &environment).await?, server))
}

/// Gives every object new content. The objects are filled with consecutive byte values, starting at `first_byte`.
fn upload(bucket: &Mutex<Bucket>, first_byte: u8) {
    let objects = SHARDS.into_iter().chain([README]).zip(first_byte..);
    *bucket.lock() = Bucket {
        objects: objects.map(|(name, byte)| (name, (byte, 0))).collect(),
        ..Bucket::default()
    };
}

/// Completes the request, and compares every copy with the bucket.
async fn stage(cluster: &mut Cluster, bucket: &Mutex<Bucket>, body: &Value) -> Result<()> {
    let expected = tempfile::tempdir()?;
    for (name, (byte, _)) in &bucket.lock().objects {
        std::fs::write(expected.path().join(name), vec![*byte; size(name)])?;
    }
    distribute(cluster, body, expected.path()).await.map(drop)
}

#[tokio::test]
#[ignore = "slow"]
async fn next_job_downloads_only_the_files_that_changed_during_the_failed_one() -> Result<()> {
    let (bucket, mut cluster, _server) = start().await?;
    // With a named revision, the next job's manifest replaces the staging directory of the failed job.
    for (first_byte, model, edits, restarts) in [
        (0, json!({}), &[README][..], false),
        (10, json!({"revision": "v1"}), &[README, "b.dat"], false),
        (20, json!({}), &[README], true),
    ] {
        upload(&bucket, first_byte);
        bucket.lock().edits = edits.into();
        let mut body = request("s3://bucket/m/");
        body["model"] = model;
        let job = cluster.create(&body).await?;
        let job = cluster.wait_ended(job["job_id"].as_str().unwrap(), JOB).await?;
        assert!(
            job["status"] == "failed" && job.to_string().contains("changed after it was listed"),
            "{job:#}"
        );
        for node in (0..3).filter(|_| restarts) {
            restart(&mut cluster, node, &[]).await?;
        }
        bucket.lock().shard_bytes_sent = 0;
        stage(&mut cluster, &bucket, &body).await?;
        assert_eq!(
            bucket.lock().shard_bytes_sent / SHARD_BYTES,
            edits.len() - 1,
            "{body} {edits:?}"
        );
    }
    Ok(())
}

#[tokio::test]
async fn comparing_a_reuploaded_source_with_its_copy_reads_each_byte_once_by_range_requests() -> Result<()> {
    let (bucket, mut cluster, _server) = start().await?;
    upload(&bucket, 0);
    let mut body = request("s3://bucket/m/");
    body["model"] = json!({"revision": "v1"});
    stage(&mut cluster, &bucket, &body).await?;
    upload(&bucket, 0);
    bucket
        .lock()
        .objects
        .values_mut()
        .for_each(|(_, minute)| *minute = 5);
    stage(&mut cluster, &bucket, &body).await?;
    let bucket = bucket.lock();
    assert_eq!(
        (
            bucket.shard_bytes_sent / SHARD_BYTES,
            bucket.requests_without_range
        ),
        (SHARDS.len(), 0)
    );
    Ok(())
}
