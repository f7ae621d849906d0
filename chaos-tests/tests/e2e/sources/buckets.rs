//! A mock of the behaviors that real buckets have and the S3 server of these tests lacks.

use super::*;
use axum::{
    Router,
    body::HttpBody,
    extract::{Query, State},
};
use mooncake_testing::eventually;
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

#[derive(Default)]
pub(super) struct Mock {
    /// The objects, which all buckets share. A bucket's name selects how it behaves.
    pub objects: BTreeMap<String, Vec<u8>>,
    /// The number in every object's ETag.
    version: u32,
    /// Bytes sent, by key.
    pub sent: BTreeMap<String, usize>,
    /// The access keys that have downloaded something.
    readers: BTreeMap<String, usize>,
    holds_node_0: bool,
    credential_requests: usize,
    metadata_requests: usize,
    pages: usize,
}

pub(super) type Shared = Arc<Mutex<Mock>>;

/// Makes the ETags look like content hashes.
const ETAG_PREFIX: &str = "9e107d9d372bb682";
const PAGE_OBJECTS: usize = 1000;
const SLOW_OBJECTS: usize = 100_000;
/// Makes the slow listing last longer than a minute.
const SLOW_PAGE: Duration = Duration::from_millis(620);

fn page(objects: impl Iterator<Item = (String, usize)>, version: u32, next: Option<usize>) -> Response {
    let contents = String::from_iter(objects.map(|(key, size)| {
        format!(
            "<Contents><Key>{key}</Key><Size>{size}</Size><ETag>\"{ETAG_PREFIX}{version}\"</ETag>\
             <LastModified>1994-11-06T08:49:37Z</LastModified></Contents>"
        )
    }));
    let next = next.map(|next| format!("<NextContinuationToken>{next}</NextContinuationToken>"));
    format!(
        "<ListBucketResult>{contents}{}</ListBucketResult>",
        next.unwrap_or("<IsTruncated>false</IsTruncated>".into())
    )
    .into_response()
}

async fn s3(
    State(mock): State<Shared>,
    Query(query): Query<HashMap<String, String>>,
    request: Request,
) -> Response {
    let path = &request.uri().path()[1..];
    let (bucket, key) = path.split_once('/').unwrap_or((path, ""));
    if (bucket, key) == ("slow", "") {
        tokio::time::sleep(SLOW_PAGE).await;
        mock.lock().pages += 1;
        let first = query
            .get("continuation-token")
            .map_or(0, |token| token.parse().unwrap());
        let next = first + PAGE_OBJECTS;
        let objects = (first..next).map(|n| (format!("m/{n:06}.bin"), 1));
        return page(objects, 0, Some(next).filter(|next| *next < SLOW_OBJECTS));
    }
    // Tell downloads from a listing's probes, which read less than a block.
    let last_byte = request
        .headers()
        .get("range")
        .and_then(|range| range.to_str().ok()?.rsplit('-').next()?.parse().ok());
    while last_byte >= Some((256u64 << 10) - 1)
        && format!("{request:?}").contains("=node0/")
        && mock.lock().holds_node_0
    {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let mock = &mut *mock.lock();
    let signature = request
        .headers()
        .get("authorization")
        .map_or("", |value| value.to_str().unwrap());
    let error = |status, code| (status, format!("<Error><Code>{code}</Code></Error>")).into_response();
    match bucket {
        // The instance metadata service. The first request for its token is refused, and the second fails.
        "latest" if key == "api/token" => {
            mock.metadata_requests += 1;
            let statuses = [StatusCode::NOT_FOUND, StatusCode::SERVICE_UNAVAILABLE];
            let status = statuses
                .get(mock.metadata_requests - 1)
                .unwrap_or(&StatusCode::OK);
            return (*status, "token").into_response();
        }
        "latest" if key.ends_with('/') => return "role".into_response(),
        "credentials" | "latest" => {
            mock.credential_requests += 1;
            let keys = json!({"AccessKeyId": key, "SecretAccessKey": SECRET, "Token": SECRET, "Expiration": "2099-01-01T00:00:00Z"});
            return match mock.credential_requests {
                1 => StatusCode::SERVICE_UNAVAILABLE.into_response(),
                _ => keys.to_string().into_response(),
            };
        }
        "far" if !signature.contains("/eu-west-1/s3/") => {
            return (
                StatusCode::MOVED_PERMANENTLY,
                [("x-amz-bucket-region", "eu-west-1")],
            )
                .into_response();
        }
        "skewed" => return error(StatusCode::FORBIDDEN, "RequestTimeTooSkewed"),
        "denied" => return error(StatusCode::FORBIDDEN, "AccessDenied"),
        "cold" if request.headers().contains_key("range") => {
            return error(StatusCode::FORBIDDEN, "InvalidObjectState");
        }
        _ => {}
    }
    if key.is_empty() {
        let prefix = query.get("prefix").map_or("", String::as_str);
        let objects = mock.objects.iter().filter(|(key, _)| key.starts_with(prefix));
        return page(
            objects.map(|(key, data)| (key.clone(), data.len())),
            mock.version,
            None,
        );
    }
    let Some(data) = mock.objects.get(key) else {
        return error(StatusCode::NOT_FOUND, "NoSuchKey");
    };
    let is_directory = mock
        .objects
        .keys()
        .any(|other| other.starts_with(&format!("{key}/")));
    let response = ranged(&request, data);
    if request.method() == "GET" {
        let size = response.size_hint().lower() as usize;
        *mock.sent.entry(key.into()).or_default() += size;
        *mock
            .readers
            .entry(signature.split('/').next().unwrap().into())
            .or_default() += size;
    }
    let headers = [
        ("etag", format!("\"{ETAG_PREFIX}{}\"", mock.version)),
        ("last-modified", "Sun, 06 Nov 1994 08:49:37 GMT".into()),
        match bucket {
            "gzip" if !is_directory => ("content-encoding", "gzip".into()),
            "transcoded" if !is_directory => ("x-goog-stored-content-encoding", "gzip".into()),
            _ => ("x-ms-meta-hdi_isfolder", is_directory.to_string()),
        },
    ];
    (headers, response).into_response()
}

/// The mock, and three nodes that get their keys from a credential service.
pub(super) async fn start(allow: &[&str]) -> Result<(Shared, Cluster, impl Sized + use<>)> {
    let mock = Shared::default();
    let (url, server) = serve(Router::new().fallback(s3).with_state(mock.clone())).await?;
    let token = directory(&[("token", SECRET.as_bytes())])?;
    let mut cluster = cluster_of(3, &[&["s3://"], allow].concat(), &[]).await?;
    for node in 0..3 {
        let environment = [
            ("AWS_ENDPOINT_URL", &*url),
            ("AWS_METADATA_ENDPOINT", &url),
            (
                "AWS_CONTAINER_CREDENTIALS_FULL_URI",
                &format!("{url}/credentials/node{node}"),
            ),
            (
                "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
                &format!("{}/token", token.path().display()),
            ),
            ("AWS_SHARED_CREDENTIALS_FILE", "credentials"),
        ];
        restart(&mut cluster, node, &environment).await?;
    }
    Ok((mock, cluster, (server, token)))
}

impl Mock {
    /// Uploads a directory.
    pub fn put(&mut self, prefix: &str, dir: &Path) -> Result<()> {
        self.objects
            .retain(|key, _| !key.starts_with(&format!("{prefix}/")));
        for path in mooncake_testbed::model::tree(dir)?.into_keys() {
            self.objects
                .insert(format!("{prefix}/{path}"), std::fs::read(dir.join(&path))?);
        }
        self.version += 1;
        Ok(())
    }
}

#[tokio::test]
async fn s3_source_handles_regions_directory_markers_encodings_changed_etags_and_multiple_seeds() -> Result<()>
{
    let (mock, mut cluster, _server) = start(&[]).await?;
    let model = directory(&[("sub/w.bin", &noise(1 << 20)), ("config.json", b"{}")])?;
    mock.lock().put("m", model.path())?;
    // A hierarchical namespace lists its directories as objects.
    mock.lock()
        .objects
        .extend(["m", "m/sub"].map(|key| (key.into(), vec![0; 4096])));
    let mut first = request("s3://near/m");
    first["seed_node_id"] = json!(cluster.nodes[0]);
    distribute(&mut cluster, &first, model.path()).await?;
    first["source"] = json!("s3://far/m/");
    distribute(&mut cluster, &first, model.path()).await?;
    for (bucket, why) in [
        ("gzip", "Content-Encoding: gzip"),
        ("transcoded", "Content-Encoding: gzip"),
        ("cold", "the object is archived"),
        ("skewed", "clock differs"),
        ("denied", "~/.aws are ignored"),
    ] {
        fails(&mut cluster, &request(&format!("s3://{bucket}/m")), why).await?;
    }

    let large = directory(&[("w.bin", &noise(24 << 20))])?;
    mock.lock().put("large", large.path())?;
    mock.lock().readers.clear();
    mock.lock().holds_node_0 = true;
    let shared = json!({"job_id": "shared", "source": "s3://near/large", "selector": {}, "seeds": 3, "seed_node_id": cluster.nodes[0]});
    cluster.create(&shared).await?;
    // Restart an extra seed once it has blocks from another seed. Its own share is 32 of the 96 blocks of 256 KiB.
    eventually("the extra seeds exchange blocks", async || {
        Ok((mooncake_testbed::model::journaled_blocks(&cluster.roots[2])?.len() > 48).then_some(()))
    })
    .await?;
    cluster.clients[2].kill();
    cluster.clients[2].start()?;
    mock.lock().holds_node_0 = false;
    distribute(&mut cluster, &shared, large.path()).await?;
    let readers = Vec::from_iter(mock.lock().readers.values().copied());
    assert!(
        readers.len() == 3 && readers.iter().all(|bytes| *bytes < 12 << 20),
        "{readers:?}"
    );

    // The only copy of a pin is lost after the object was uploaded again.
    let pinned = directory(&[("w.bin", &noise(1 << 20))])?;
    mock.lock().put("pinned", pinned.path())?;
    let node = cluster.nodes[0].clone();
    let (code, _, errors) = cluster
        .ctl(
            &[0],
            &["pin", "create", "p", "s3://near/pinned", "--to", &node, "--watch"],
        )
        .await?;
    assert_eq!(code, 0, "{errors}");
    mock.lock().version += 1;
    cluster.renew_client(0, false)?;
    cluster.clients[0].start()?;
    assert_pinned(&cluster, 0, "p", pinned.path()).await?;
    assert_no_secret(cluster).await
}

#[tokio::test]
#[ignore = "slow"]
async fn pin_accepts_a_checkpoint_only_if_its_files_match_its_index_and_headers() -> Result<()> {
    let sources = tempfile::tempdir()?;
    let (mock, cluster, _server) = start(&[&sources.path().to_string_lossy()]).await?;
    // The names announce more shards than there are.
    let shards = [0, 1].map(|n| format!("model-0000{n}-of-00009.safetensors"));
    let shard = |tensor: &str| {
        let header = json!({tensor: {"dtype": "U8", "shape": [9000], "data_offsets": [0, 9000]}}).to_string();
        [
            &(header.len() as u64).to_le_bytes(),
            header.as_bytes(),
            &noise(9000),
        ]
        .concat()
    };
    for (name, last, refusal) in [
        ("whole", Some(shard("b")), None),
        ("cut", Some(shard("b")[..9000].into()), Some("(9000 of ")),
        ("other", Some(shard("a")), Some("lack a tensor")),
        ("fewer", None, Some("missing shards")),
    ] {
        let dir = sources.path().join(name);
        std::fs::create_dir(&dir)?;
        let index = json!({"weight_map": {"a": shards[0], "b": shards[1]}});
        std::fs::write(dir.join("model.safetensors.index.json"), index.to_string())?;
        std::fs::write(dir.join(&shards[0]), shard("a"))?;
        last.map(|bytes| std::fs::write(dir.join(&shards[1]), bytes))
            .transpose()?;
        mock.lock().put(name, &dir)?;
        for (pin, source) in [
            ("path", dir.display().to_string()),
            ("url", format!("file://{}", dir.display())),
            ("bucket", format!("s3://near/{name}/")),
        ] {
            let verb = if refusal.is_some() { "update" } else { "create" };
            let (code, _, errors) = cluster
                .ctl(&[0], &["pin", verb, pin, &source, "--all", "--watch"])
                .await?;
            match refusal {
                Some(why) => assert!(
                    code == 2 && errors.contains(why) && errors.contains(&shards[1]),
                    "{source}: {errors}"
                ),
                None => assert!(code == 0 && !errors.contains("missing"), "{source}: {errors}"),
            }
            assert_pinned(&cluster, 0, pin, &sources.path().join("whole")).await?;
        }
    }
    Ok(())
}

#[tokio::test]
async fn virtual_hosted_endpoint_is_never_used_for_another_bucket() -> Result<()> {
    let mock = Shared::default();
    let (url, _server) = serve(Router::new().fallback(s3).with_state(mock.clone())).await?;
    let model = directory(&[("config.json", b"{}")])?;
    mock.lock().put("m", model.path())?;
    // This endpoint names the bucket `near` in its path, where the mock expects it. The S3 library treats it like an
    // endpoint that has the bucket in its host name.
    let environment = [
        ("AWS_ENDPOINT_URL", &*format!("{url}/near")),
        ("AWS_VIRTUAL_HOSTED_STYLE_REQUEST", "true"),
        ("AWS_ACCESS_KEY_ID", "key"),
        ("AWS_SECRET_ACCESS_KEY", SECRET),
    ];
    let mut cluster = cluster(&["s3://"], &environment).await?;
    distribute(&mut cluster, &request("s3://near/m/"), model.path()).await?;
    refused(&cluster, "s3://denied/m/", "does not name the bucket").await?;
    restart(
        &mut cluster,
        0,
        &[("AWS_ENDPOINT_URL", &format!("{url}/{{bucket}}"))],
    )
    .await?;
    refused(&cluster, "s3://denied/m/", "403").await
}

#[tokio::test]
#[ignore = "slow"]
async fn a_retry_joins_a_listing_that_outlasts_its_request() -> Result<()> {
    let (mock, cluster, _server) = start(&[]).await?;
    let url = format!("{}/api/v1/model-distribution/jobs", cluster.endpoints[0]);
    let node = &*cluster.nodes[0];
    let body =
        json!({"job_id": "slow", "source": "s3://slow/m/", "target_nodes": [node], "seed_node_id": node});
    let post = || cluster.http.post(&url).json(&body);
    let hung_up = post().timeout(Duration::from_secs(2)).send().await;
    assert!(hung_up.is_err_and(|e| e.is_timeout()));
    let response = post().send().await?;
    assert_eq!(response.status(), 429);
    assert!(response.text().await?.contains("still_listing"));
    let args = [
        "distribute",
        "s3://slow/m/",
        "--job-id=slow",
        "--to",
        node,
        "--seed",
        node,
    ];
    let (code, _, errors) = cluster.ctl(&[1], &args).await?;
    assert_eq!(code, 0, "{errors}");
    assert_eq!(mock.lock().pages, SLOW_OBJECTS / PAGE_OBJECTS);
    let (_, models, _) = cluster.ctl(&[0], &["models", "list", "--json"]).await?;
    assert!(models.contains(&format!("\"files\": {SLOW_OBJECTS}")), "{models}");
    Ok(())
}

#[tokio::test]
async fn the_metadata_service_is_retried_and_an_unsupported_credentials_file_is_named() -> Result<()> {
    let (mock, model) = (Shared::default(), directory(&[("w.bin", b"weights")])?);
    mock.lock().put("m", model.path())?;
    let (url, _server) = serve(Router::new().fallback(s3).with_state(mock.clone())).await?;
    let file = json!({"type": "external_account", "client_secret": SECRET}).to_string();
    let dir = directory(&[("google.json", file.as_bytes())])?;
    let environment = [
        ("AWS_ENDPOINT_URL", &*url),
        ("AWS_METADATA_ENDPOINT", &url),
        ("GCE_METADATA_HOST", &url["http://".len()..]),
        ("GOOGLE_BASE_URL", &url),
        (
            "GOOGLE_APPLICATION_CREDENTIALS",
            &format!("{}/google.json", dir.path().display()),
        ),
    ];
    let mut cluster = cluster_of(1, &["s3://", "gs://"], &environment).await?;
    cluster.complete(&request("s3://near/m"), JOB).await?;
    assert!(mock.lock().metadata_requests >= 3);
    refused(&cluster, "gs://near/m", "external_account").await?;
    assert_no_secret(cluster).await
}

#[tokio::test]
async fn prune_counts_file_subsets_of_the_same_bucket_contents_as_one_version() -> Result<()> {
    let (mock, cluster, _server) = start(&[]).await?;
    let ctl = async |command: &str| {
        let (code, out, error) = cluster.ctl(&[0], &Vec::from_iter(command.split(' '))).await?;
        anyhow::ensure!(code == 0, "{command}: {out}{error}");
        Ok(out)
    };
    for night in [b"1", b"2"] {
        mock.lock()
            .put("m", directory(&[("q4.bin", night), ("q8.bin", night)])?.path())?;
        for file in ["q4.bin", "q8.bin"] {
            ctl(&format!(
                "distribute s3://near/m/ --include={file} --count=1 --watch"
            ))
            .await?;
        }
    }
    let report = ctl("models prune m --keep=1 --yes").await?;
    assert!(report.contains("deleted 2 of 4"), "{report}");
    Ok(())
}
