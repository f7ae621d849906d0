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
    /// Name, size and ETag.
    objects: Vec<(&'static str, usize, &'static str)>,
    /// Every byte of every object, and the second of its modification.
    step: u8,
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
    let bytes = response.body().size_hint().lower();
    gateway.step = (step + u8::from(keeps_changing && bytes > 1)) % 60;
    gateway.bytes_sent += bytes;
    gateway.responses += 1;
    let minute = if gateway.time_varies {
        gateway.responses % 60
    } else {
        0
    };
    let headers = [
        ("etag", format!("\"{etag}\"")),
        (
            "last-modified",
            format!("Mon, 01 Jan 2024 00:{minute:02}:{step:02} GMT"),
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
async fn object_is_reused_only_if_its_time_is_unchanged_too() -> Result<()> {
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
async fn new_time_makes_a_new_version_only_under_a_placeholder() -> Result<()> {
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
            let (said, is_new) = (out + &errors, is_written && etag == ZEROS);
            assert!(code == 0 && said.contains("unchanged") != is_new, "{pin}: {said}");
        }
    }
    Ok(())
}

#[tokio::test]
async fn default_revision_that_was_stored_without_times_keeps_its_name() -> Result<()> {
    let (gateway, _, mut cluster, _server) = start().await?;
    gateway.lock().objects = vec![("a.dat", SIZE, ZEROS)];
    gateway.lock().time_varies = true;
    cluster
        .operate(&["pin", "create", "p", "s3://b/m/", "--all", "--watch"])
        .await?;
    gateway.lock().time_varies = false;
    let (code, out, errors) = cluster.ctl(&[0], &["pin", "update", "p", "s3://b/m/"]).await?;
    let said = out + &errors;
    assert!(code == 0 && said.contains("unchanged"), "{said}");
    Ok(())
}

#[tokio::test]
async fn revision_of_the_callers_choice_conflicts_with_a_new_time_under_a_placeholder() -> Result<()> {
    let (gateway, _, mut cluster, _server) = start().await?;
    gateway.lock().objects = vec![("a.dat", SIZE, ZEROS)];
    stage(&mut cluster, &gateway, "s3://zeros/m/", "r").await?;
    gateway.lock().step += 1;
    let mut body = request("s3://zeros/m/");
    body["model"] = model("r");
    let (status, problem) = cluster.post_job(&body).await?;
    assert_eq!(status, 409);
    assert!(
        problem["detail"].to_string().contains("(modification time)"),
        "{problem:#}"
    );
    Ok(())
}

#[tokio::test]
async fn node_keeps_its_copy_when_masters_that_never_saw_it_list_it_with_other_times() -> Result<()> {
    let (gateway, _, mut cluster, _server) = start().await?;
    gateway.lock().objects = vec![("a.dat", SIZE, MD5)];
    let (source, name) = ("s3://bucket/m/", serde_json::from_value(model("r"))?);
    // The manifest that 0.5.0 made of this source.
    let entry = Entry {
        path: "a.dat".into(),
        size_bytes: SIZE as u64,
        checksum: Some(format!("source-version:{MD5}")),
        url: format!("{source}a.dat"),
    };
    let manifest = mooncake_model_files::manifest(&name, Default::default(), vec![entry], None);
    let node = cluster.nodes[0].clone();
    let stored = json!({"model": name, "manifest": manifest, "seed_node_id": node, "target_nodes": [node]});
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
async fn a_placeholder_does_not_hide_a_change_during_the_download() -> Result<()> {
    let (gateway, url, mut cluster, _server) = start().await?;
    gateway.lock().keeps_changing = true;
    let web = format!("{url}/bucket/m/a.dat");
    for (source, etag) in [("s3://bucket/m/", ZEROS), ("s3://bucket/m/", MD5), (&web, ZEROS)] {
        gateway.lock().objects = vec![("a.dat", 40 << 20, etag), ("b.dat", 2, etag)];
        let mut body = request(source);
        (body["seeds"], body["policy"]) = (3.into(), json!({"max_attempts": 1}));
        fails(&mut cluster, &body, "it has another modification time").await?;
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
        let manifest = mooncake_model_files::manifest(&name, Default::default(), vec![entry], None);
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
