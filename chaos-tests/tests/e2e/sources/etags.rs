//! Stores whose ETags say nothing about the content.

use super::*;
use axum::{Router, body::HttpBody, extract::State};
use mooncake_files::Entry;
use parking_lot::Mutex;
use std::sync::Arc;

const ZEROS: &str = "00000000000000000000000000000000-1";
const MD5: &str = "9e107d9d372bb6826bd81d3542a419d6";
const OTHER_MD5: &str = "e4d909c290d0fb1ca068ffaddf22cbd0";
const SIZE: usize = 1 << 20;

/// The directory `m/` of every bucket.
#[derive(Clone, Default)]
struct Gateway {
    /// Name, size and ETag.
    objects: Vec<(&'static str, usize, &'static str)>,
    /// Every byte of every object, and the second of its modification.
    step: u8,
    /// The objects are overwritten after each read.
    keeps_changing: bool,
    /// The objects have been written again in the future, with this first byte.
    rewritten: Option<u8>,
    /// Each response has another modification time, as from mirrors.
    time_varies: bool,
    responses: u64,
    bytes_sent: u64,
}

impl Gateway {
    fn content(&self, size: usize) -> Vec<u8> {
        let mut bytes = vec![self.step; size];
        if let Some(first) = self.rewritten {
            bytes[0] = first;
        }
        bytes
    }
}

type Shared = Arc<Mutex<Gateway>>;

async fn respond(State(gateway): State<Shared>, request: Request) -> Response {
    let Gateway {
        objects,
        step,
        keeps_changing,
        rewritten,
        ..
    } = gateway.lock().clone();
    let Some((_, size, etag)) = objects
        .iter()
        .find(|(name, ..)| request.uri().path().ends_with(name))
    else {
        let contents = String::from_iter(objects.iter().map(|(name, size, etag)| {
            format!(
                "<Contents><Key>m/{name}</Key><Size>{size}</Size><ETag>\"{etag}\"</ETag>\
                 <LastModified>2024-01-01T00:00:{step:02}Z</LastModified></Contents>"
            )
        }));
        return format!("<ListBucketResult>{contents}</ListBucketResult>").into_response();
    };
    let mut gateway = gateway.lock();
    let (step, response) = (
        gateway.step,
        ranged(&request, &gateway.content(*size)).into_response(),
    );
    gateway.step = (step + u8::from(keeps_changing)) % 60;
    gateway.bytes_sent += response.body().size_hint().lower();
    gateway.responses += 1;
    let minute = if gateway.time_varies {
        gateway.responses % 60
    } else {
        0
    };
    let day = rewritten.map_or("Mon, 01 Jan 2024", |_| "Fri, 01 Jan 2100");
    let headers = [
        ("etag", format!("\"{etag}\"")),
        ("last-modified", format!("{day} 00:{minute:02}:{step:02} GMT")),
    ];
    (headers, response).into_response()
}

/// The gateway, its URL, and a cluster that reads from it.
async fn start() -> Result<(Shared, String, Cluster, impl Sized)> {
    let gateway = Shared::default();
    let (url, server) = serve(Router::new().fallback(respond).with_state(gateway.clone())).await?;
    let environment = [("AWS_ENDPOINT_URL", &*url), ("AWS_SKIP_SIGNATURE", "true")];
    let cluster = cluster(&["s3://", &url], &environment).await?;
    Ok((gateway, url, cluster, server))
}

/// Checks that the nodes get what the gateway has now. Returns whether the job warns that changes may go unnoticed.
async fn stage(cluster: &mut Cluster, gateway: &Shared, source: &str, revision: &str) -> Result<bool> {
    let (now, expected) = (gateway.lock().clone(), tempfile::tempdir()?);
    for (name, size, _) in &now.objects {
        std::fs::write(expected.path().join(name), now.content(*size))?;
    }
    let mut body = request(source);
    body["model"] = model(revision);
    let job = distribute(cluster, &body, expected.path()).await?;
    Ok(job["warnings"].to_string().contains("source_unversioned"))
}

fn model(revision: &str) -> Value {
    json!({"model_id": "m", "revision": revision, "format": "files", "provider": "test"})
}

#[tokio::test]
async fn a_new_revision_gets_new_bytes_despite_a_constant_etag() -> Result<()> {
    let (gateway, _, mut cluster, _server) = start().await?;
    for (bucket, objects, is_evident) in [
        ("zeros", vec![("a.dat", SIZE, ZEROS), ("b.dat", 2, ZEROS)], true),
        (
            "word",
            vec![("a.dat", SIZE, "default"), ("b.dat", 0, OTHER_MD5)],
            true,
        ),
        ("digest", vec![("a.dat", SIZE, MD5), ("b.dat", 2, MD5)], true),
        (
            "by-path",
            vec![("a.dat", SIZE, MD5), ("b.dat", 2, OTHER_MD5)],
            false,
        ),
        ("single", vec![("a.dat", SIZE, MD5)], false),
        (
            "marker",
            vec![("a.dat", SIZE, MD5), ("b.dat", 0, OTHER_MD5)],
            false,
        ),
        ("shards", vec![("a.dat", SIZE, MD5), ("b.dat", SIZE, MD5)], false),
    ] {
        gateway.lock().objects = objects;
        for step in [1, 2] {
            gateway.lock().step = step;
            let (source, revision) = (format!("s3://{bucket}/m/"), format!("{bucket}-{step}"));
            let warns = stage(&mut cluster, &gateway, &source, &revision)
                .await
                .context(bucket)?;
            assert_eq!(warns, is_evident, "{bucket}");
        }
    }
    Ok(())
}

#[tokio::test]
async fn a_newer_object_is_reused_only_if_its_store_renews_etags() -> Result<()> {
    let (gateway, _, mut cluster, _server) = start().await?;
    for (revision, rewritten, is_downloaded) in [
        ("first", None, true),
        ("untouched", None, false),
        ("edited-between-samples", Some(1), true),
    ] {
        *gateway.lock() = Gateway {
            objects: vec![("a.dat", SIZE, MD5), ("b.dat", SIZE / 4, OTHER_MD5)],
            rewritten,
            ..Gateway::default()
        };
        stage(&mut cluster, &gateway, "s3://stale/m/", revision).await?;
        assert_eq!(
            gateway.lock().bytes_sent >= SIZE as u64,
            is_downloaded,
            "{revision}"
        );
    }

    stage(&mut cluster, &gateway, "s3://real/m/", "uploaded").await?;
    gateway.lock().objects[1].2 = "0123456789abcdef0123456789abcdef";
    gateway.lock().bytes_sent = 0;
    stage(&mut cluster, &gateway, "s3://real/m/", "uploaded-again").await?;
    assert!(gateway.lock().bytes_sent < SIZE as u64);
    Ok(())
}

#[tokio::test]
async fn a_placeholder_does_not_hide_a_change_during_the_download() -> Result<()> {
    let (gateway, url, mut cluster, _server) = start().await?;
    gateway.lock().keeps_changing = true;
    let web = format!("{url}/bucket/m/a.dat");
    for (source, etag) in [("s3://bucket/m/", ZEROS), ("s3://bucket/m/", MD5), (&web, ZEROS)] {
        gateway.lock().objects = vec![("a.dat", 40 << 20, etag), ("b.dat", 2, etag)];
        let mut body = request(source);
        (body["seeds"], body["policy"]) = (3.into(), json!({"max_attempts": 1}));
        fails(&mut cluster, &body, "Last-Modified differs").await?;
    }
    Ok(())
}

#[tokio::test]
async fn mirrors_with_a_placeholder_may_disagree_on_the_time() -> Result<()> {
    let (gateway, url, mut cluster, _server) = start().await?;
    gateway.lock().time_varies = true;
    gateway.lock().objects = vec![("a.dat", 20 << 20, ZEROS)];
    stage(&mut cluster, &gateway, &format!("{url}/bucket/m/a.dat"), "web").await?;
    stage(&mut cluster, &gateway, "s3://bucket/m/", "bucket").await?;
    let mut body = request("s3://bucket/m/");
    body["seeds"] = 3.into();
    let job = cluster.complete(&body, JOB).await?;
    assert!(
        job["warnings"].to_string().contains("one seed downloads"),
        "{job}"
    );
    Ok(())
}

#[tokio::test]
async fn a_revision_that_was_stored_without_an_etag_keeps_its_identity() -> Result<()> {
    let (gateway, url, mut cluster, _server) = start().await?;
    let (object, web) = ("s3://bucket/m/a.dat", &*format!("{url}/bucket/m/a.dat"));
    for (revision, source, checksum) in [
        ("empty", object, Some("source-version:")),
        ("missing", object, None),
        ("web", web, Some("source-version:")),
    ] {
        gateway.lock().objects = vec![("a.dat", SIZE, "")];
        // The manifest that 0.3.0 made of this source.
        let entry = Entry {
            path: "a.dat".into(),
            size_bytes: SIZE as u64,
            checksum: checksum.map(Into::into),
            url: source.into(),
        };
        let name = serde_json::from_value(model(revision))?;
        let manifest = mooncake_files::manifest(&name, Default::default(), vec![entry], None);
        let seed = &cluster.nodes[0];
        let stored =
            json!({"model": name, "manifest": manifest, "seed_node_id": seed, "target_nodes": [seed]});
        cluster.complete(&stored, JOB).await?;
        assert!(
            stage(&mut cluster, &gateway, source, revision).await?,
            "{revision}"
        );

        gateway.lock().objects = vec![("a.dat", SIZE + 1, "")];
        let grown = json!({"source": source, "selector": {}, "model": name});
        assert_eq!(cluster.post_job(&grown).await?.0, 409, "{revision}");
    }
    Ok(())
}
