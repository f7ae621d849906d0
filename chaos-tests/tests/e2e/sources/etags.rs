//! Stores whose ETags say nothing about the content.

use super::*;
use axum::{Router, body::HttpBody, extract::State};
use mooncake_model_files::Entry;
use parking_lot::Mutex;
use std::sync::Arc;

const ZEROS: &str = "00000000000000000000000000000000-1";
const MD5: &str = "9e107d9d372bb6826bd81d3542a419d6";
const OTHER_MD5: &str = "e4d909c290d0fb1ca068ffaddf22cbd0";
const SIZE: usize = 1 << 20;

/// The directory `m/` of every bucket.
#[derive(Clone, Default)]
struct Gateway {
    /// Each object's name, size and ETag.
    objects: Vec<(&'static str, usize, &'static str)>,
    /// The byte that fills every object, which is also the second of its modification time.
    step: u8,
    /// The hour of every modification time. Uploading the same bytes again changes it.
    upload: u8,
    /// The ETag of every response, if that is not the listed one.
    served_etag: Option<&'static str>,
    /// Further headers of every object.
    headers: Vec<(&'static str, &'static [u8])>,
    /// The objects are overwritten after each read of more than a byte.
    keeps_changing: bool,
    /// Each response has another modification time, as from mirrors.
    time_varies: bool,
    responses: u64,
    bytes_sent: u64,
}

impl Gateway {
    fn content(&self, size: usize) -> Vec<u8> {
        vec![self.step; size]
    }
}

type Shared = Arc<Mutex<Gateway>>;

async fn respond(State(gateway): State<Shared>, request: Request) -> Response {
    let Gateway {
        objects,
        step,
        upload,
        keeps_changing,
        ..
    } = gateway.lock().clone();
    let Some((_, size, etag)) = objects
        .iter()
        .find(|(name, ..)| request.uri().path().ends_with(name))
    else {
        let contents = String::from_iter(objects.iter().map(|(name, size, etag)| {
            format!(
                "<Contents><Key>m/{name}</Key><Size>{size}</Size><ETag>\"{etag}\"</ETag>\
                 <LastModified>2024-01-01T{upload:02}:00:{step:02}Z</LastModified></Contents>"
            )
        }));
        return format!("<ListBucketResult><IsTruncated>false</IsTruncated>{contents}</ListBucketResult>")
            .into_response();
    };
    let mut gateway = gateway.lock();
    let (step, mut response) = (
        gateway.step,
        ranged(&request, &gateway.content(*size)).into_response(),
    );
    let bytes = response.body().size_hint().lower();
    gateway.step = (step + u8::from(keeps_changing && bytes > 1)) % 60;
    gateway.bytes_sent += bytes;
    gateway.responses += 1;
    let minute = if gateway.time_varies {
        gateway.responses % 60
    } else {
        0
    };
    for (name, value) in &gateway.headers {
        let value = axum::http::HeaderValue::from_bytes(value).unwrap();
        response.headers_mut().insert(*name, value);
    }
    let headers = [
        ("etag", format!("\"{}\"", gateway.served_etag.unwrap_or(etag))),
        (
            "last-modified",
            format!("Mon, 01 Jan 2024 {upload:02}:{minute:02}:{step:02} GMT"),
        ),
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

/// Checks that the nodes get what the gateway has now, and returns the job. An empty revision stands for the default.
async fn stage(cluster: &mut Cluster, gateway: &Shared, source: &str, revision: &str) -> Result<Value> {
    let (now, expected) = (gateway.lock().clone(), tempfile::tempdir()?);
    for (name, size, _) in &now.objects {
        std::fs::write(expected.path().join(name), now.content(*size))?;
    }
    let mut body = request(source);
    body["model"] = model(revision);
    distribute(cluster, &body, expected.path()).await
}

fn model(revision: &str) -> Value {
    let revision = Some(revision).filter(|revision| !revision.is_empty());
    json!({"model_id": "m", "revision": revision, "format": "files", "provider": "test"})
}

#[tokio::test]
#[ignore = "slow"]
async fn changed_object_is_downloaded_again_although_its_etag_stays_the_same() -> Result<()> {
    let (gateway, url, mut cluster, _server) = start().await?;
    for (index, etag) in [ZEROS, MD5, "default", "", "CNjK4q+/mYQDEAE="]
        .into_iter()
        .enumerate()
    {
        gateway.lock().objects = vec![("a.dat", SIZE, etag)];
        for (source, is_named) in [
            (format!("s3://named-{index}/m/"), true),
            (format!("s3://default-{index}/m/"), false),
            (format!("{url}/web-{index}/m/a.dat"), false),
        ] {
            for step in [1, 2] {
                gateway.lock().step = step;
                let revision = if is_named {
                    format!("{index}-{step}")
                } else {
                    String::new()
                };
                let job = stage(&mut cluster, &gateway, &source, &revision).await;
                let job = job.with_context(|| format!("{source} with {etag:?}"))?;
                assert!(!job.to_string().contains("source_unversioned"), "{job:#}");
            }
        }
    }
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn object_with_the_same_etag_is_downloaded_again_only_if_its_modification_time_changed() -> Result<()> {
    let (gateway, _, mut cluster, _server) = start().await?;
    for (revision, step, is_downloaded) in [("first", 1, true), ("untouched", 1, false), ("written", 2, true)]
    {
        *gateway.lock() = Gateway {
            objects: vec![("a.dat", SIZE, MD5), ("b.dat", SIZE / 4, OTHER_MD5)],
            step,
            ..Gateway::default()
        };
        stage(&mut cluster, &gateway, "s3://stale/m/", revision).await?;
        assert_eq!(gateway.lock().bytes_sent > 0, is_downloaded, "{revision}");
    }
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn a_pin_gets_a_new_version_exactly_when_an_object_was_written() -> Result<()> {
    let (gateway, url, mut cluster, _server) = start().await?;
    let web = format!("{url}/bucket/m/a.dat");
    for (pin, source, etag) in [
        ("true", "s3://true/m/", MD5),
        ("zeros", "s3://zeros/m/", ZEROS),
        ("web", &web, ZEROS),
    ] {
        gateway.lock().objects = vec![("a.dat", SIZE, etag)];
        cluster
            .operate(&["pin", "create", pin, source, "--all", "--watch"])
            .await?;
        for is_written in [false, true, false] {
            gateway.lock().step += u8::from(is_written);
            let (code, out, errors) = cluster
                .ctl(&[0], &["pin", "update", pin, source, "--watch"])
                .await?;
            let said = out + &errors;
            assert!(
                code == 0 && said.contains("unchanged") != is_written,
                "{pin}: {said}"
            );
        }
    }
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn revision_derived_by_an_older_release_is_reused_only_if_it_stored_modification_times() -> Result<()> {
    let (gateway, _, mut cluster, _server) = start().await?;
    gateway.lock().objects = vec![("a.dat", SIZE, MD5)];
    for (source, key) in [
        ("s3://timed/m/", Some("listed-time:1704067200000")),
        ("s3://untimed/m/", None),
    ] {
        let objects = [("a.dat", SIZE, MD5.to_owned(), key.map(Into::into))];
        let stored = earlier_request(&cluster.nodes, source, model(""), objects)?;
        cluster.complete(&stored, JOB).await?;
        let job = stage(&mut cluster, &gateway, source, "").await?;
        assert_eq!(
            job["model_ref"] == stored["model"],
            key.is_some(),
            "{job:#} {stored:#}"
        );
    }
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn existing_revision_is_compared_by_content_if_only_modification_times_changed() -> Result<()> {
    let (gateway, url, mut cluster, _server) = start().await?;
    for (source, revision) in [("s3://b/m/", "bucket"), (&format!("{url}/b/m/a.dat"), "web")] {
        gateway.lock().objects = vec![("a.dat", SIZE, ZEROS)];
        stage(&mut cluster, &gateway, source, revision).await?;
        gateway.lock().upload += 1;
        for is_downloaded in [true, false] {
            gateway.lock().bytes_sent = 0;
            stage(&mut cluster, &gateway, source, revision).await?;
            assert_eq!(
                gateway.lock().bytes_sent >= SIZE as u64,
                is_downloaded,
                "{source}"
            );
        }

        let mut body = request(source);
        body["model"] = model(revision);
        for (step, object) in [(1, (SIZE, ZEROS)), (0, (SIZE, MD5)), (0, (SIZE + 1, ZEROS))] {
            (gateway.lock().step) = step;
            gateway.lock().objects = vec![("a.dat", object.0, object.1)];
            let (status, problem) = cluster.post_job(&body).await?;
            assert_eq!(status, 409, "{source} {step} {object:?}: {problem:#}");
        }
    }
    Ok(())
}

#[tokio::test]
async fn responses_may_have_another_etag_than_the_listing() -> Result<()> {
    let (gateway, _, mut cluster, _server) = start().await?;
    gateway.lock().objects = vec![("a.dat", 20 << 20, MD5), ("b.dat", 2, OTHER_MD5)];
    gateway.lock().served_etag = Some(ZEROS);
    stage(&mut cluster, &gateway, "s3://b/m/", "").await.map(drop)
}

#[tokio::test]
#[ignore = "slow"]
async fn headers_that_do_not_change_the_file_fail_no_download() -> Result<()> {
    let (gateway, url, mut cluster, _server) = start().await?;
    let headers: [(_, &[u8]); 4] = [
        ("x-amz-meta-author", "Ren\u{e9}e".as_bytes()),
        ("content-disposition", b"attachment; filename=caf\xe9"),
        ("content-encoding", b"aws-chunked"),
        ("content-encoding", b""),
    ];
    for (index, header) in headers.into_iter().enumerate() {
        gateway.lock().headers = vec![header];
        gateway.lock().objects = vec![("a.dat", SIZE, MD5)];
        stage(&mut cluster, &gateway, &format!("{url}/b{index}/m/a.dat"), "").await?;
        gateway.lock().objects.push(("empty.dat", 0, OTHER_MD5));
        stage(&mut cluster, &gateway, &format!("s3://b{index}/m/"), "").await?;
    }
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn rejoining_node_keeps_its_copy_when_the_masters_have_other_modification_times_for_it() -> Result<()> {
    let (gateway, _, mut cluster, _server) = start().await?;
    gateway.lock().objects = vec![("a.dat", SIZE, MD5)];
    let (source, node) = ("s3://bucket/m/", cluster.nodes[0].clone());
    let objects = [("a.dat", SIZE, MD5.into(), None)];
    let stored = earlier_request(&cluster.nodes[..1], source, model("r"), objects)?;
    let first = cluster.complete(&stored, JOB).await?;
    let file = Path::new(first["placements"][0]["local_path"].as_str().context("a path")?).join("a.dat");
    let created = std::fs::metadata(&file)?.modified()?;
    cluster.clients[0].terminate(JOB).await?;
    cluster.wait_node_status(0, "down").await?;
    cluster.operate(&["nodes", "remove", &node, "--force"]).await?;

    let mut body = request(source);
    body["model"] = model("r");
    cluster.complete(&body, JOB).await?;
    cluster.clients[0].start()?;
    cluster.wait_ready().await?;
    stage(&mut cluster, &gateway, source, "r").await?;
    assert_eq!(std::fs::metadata(&file)?.modified()?, created);
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn placeholder_etag_does_not_hide_a_change_during_the_download() -> Result<()> {
    let (gateway, url, mut cluster, _server) = start().await?;
    gateway.lock().keeps_changing = true;
    let web = format!("{url}/bucket/m/a.dat");
    for (source, etag) in [("s3://bucket/m/", ZEROS), ("s3://bucket/m/", MD5), (&web, ZEROS)] {
        gateway.lock().objects = vec![("a.dat", 40 << 20, etag), ("b.dat", 2, etag)];
        let mut body = request(source);
        (body["seeds"], body["policy"]) = (3.into(), json!({"max_attempts": 1}));
        fails(&mut cluster, &body, "changed after it was listed").await?;
    }
    Ok(())
}

#[tokio::test]
async fn object_that_hangs_does_not_hold_up_its_listing() -> Result<()> {
    let gateway = Shared::default();
    gateway.lock().objects = vec![("a.dat", SIZE, ZEROS)];
    let hang = axum::routing::get(std::future::pending::<()>);
    let router = Router::new().route("/bucket/m/a.dat", hang).fallback(respond);
    let (url, _server) = serve(router.with_state(gateway)).await?;
    let environment = [("AWS_ENDPOINT_URL", &*url), ("AWS_SKIP_SIGNATURE", "true")];
    let cluster = cluster_of(1, &["s3://"], &environment).await?;
    let (status, job) = cluster.post_job_to(0, &request("s3://bucket/m/")).await?;
    assert_eq!(status, 201, "{job:#}");
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn bucket_responses_may_disagree_on_the_modification_time() -> Result<()> {
    let (gateway, url, mut cluster, _server) = start().await?;
    gateway.lock().time_varies = true;
    gateway.lock().objects = vec![("a.dat", 20 << 20, ZEROS)];
    // A URL has no listing, so the times in its responses must agree.
    let web = request(&format!("{url}/bucket/m/a.dat"));
    fails(&mut cluster, &web, "it has another modification time").await?;
    stage(&mut cluster, &gateway, "s3://bucket/m/", "bucket").await?;
    let mut body = request("s3://other/m/");
    body["seeds"] = 3.into();
    cluster.complete(&body, JOB).await?;
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn revision_stored_without_an_etag_still_matches_its_source_unless_the_size_changes() -> Result<()> {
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
        let manifest = mooncake_model_files::manifest(&name, Default::default(), vec![entry], None);
        let seed = &cluster.nodes[0];
        let stored =
            json!({"model": name, "manifest": manifest, "seed_node_id": seed, "target_nodes": [seed]});
        cluster.complete(&stored, JOB).await?;
        stage(&mut cluster, &gateway, source, revision).await?;

        gateway.lock().objects = vec![("a.dat", SIZE + 1, "")];
        let grown = json!({"source": source, "selector": {}, "model": name});
        assert_eq!(cluster.post_job(&grown).await?.0, 409, "{revision}");
    }
    Ok(())
}
