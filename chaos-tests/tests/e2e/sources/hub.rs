//! The real Hugging Face hub, and a mock for what it cannot be made to do.

mod pull_through;

use super::*;
use axum::{Json, Router, body::HttpBody, extract::State, response::Redirect};
use mooncake_proto::digest::Digest;
use mooncake_testing::eventually;
use parking_lot::Mutex;
use std::{
    sync::Arc,
    time::{Duration, Instant},
};

const CONFIG: &[u8] = b"hello\n";
/// The config file's blob id, from `git hash-object`.
const CONFIG_BLOB: &str = "ce013625030ba8dba906f756967f9e9ca394464a";

fn weights(commit: u8) -> Vec<u8> {
    [commit, 1, 2, 3, 4].repeat(1 << 20)
}

#[derive(Default)]
struct Mock {
    cdn: String,
    main: u8,
    /// The file that is served with a flipped bit.
    corrupt: &'static str,
    /// Leaves the next request for a second page without a response.
    hang: bool,
    rate_limited_until: Option<Instant>,
    /// Whether each signed CDN URL has been used. A URL expires after its first use.
    signed: Vec<bool>,
    /// The range that each CDN URL was requested with. The URL is then valid for no other range.
    ranges: Vec<Option<axum::http::HeaderValue>>,
    expired: usize,
    /// Delays downloads from the CDN, but not the probes of a listing.
    stalled: bool,
    /// Hides the files' hashes, as the hub does from a caller without access to a gated repository.
    masks_hashes: bool,
    /// The bytes that the CDN has sent, not counting the probes of a listing.
    cdn_bytes: usize,
    violations: Vec<&'static str>,
}

type Shared = Arc<Mutex<Mock>>;

fn range(request: &Request, mut data: Vec<u8>, corrupt: bool) -> Response {
    data[0] ^= u8::from(corrupt);
    ranged(request, &data)
}

async fn hub(State(mock): State<Shared>, request: Request) -> Response {
    let second_page = request
        .uri()
        .query()
        .is_some_and(|query| query.contains("cursor=2"));
    if second_page && std::mem::take(&mut mock.lock().hang) {
        return std::future::pending().await;
    }
    let mut mock = mock.lock();
    match mock.rate_limited_until {
        None => {
            mock.rate_limited_until = Some(Instant::now() + Duration::from_secs(2));
            return (StatusCode::TOO_MANY_REQUESTS, [("ratelimit", "\"api\";r=0;t=2")]).into_response();
        }
        Some(until) if Instant::now() < until => mock.violations.push("RateLimit was ignored"),
        Some(_) => {}
    }
    let error = |status, code| {
        (
            status,
            [("x-error-code", code)],
            format!("{:?}", request.headers()),
        )
            .into_response()
    };
    if request
        .headers()
        .get("authorization")
        .is_none_or(|token| *token != format!("Bearer {SECRET}"))
    {
        return error(StatusCode::UNAUTHORIZED, "RepoNotFound");
    }
    match request.uri().path().split('/').skip(1).collect::<Vec<_>>()[..] {
        ["api", "models", "org", "busy", ..] => (
            StatusCode::TOO_MANY_REQUESTS,
            [("ratelimit", "\"api\";r=0;t=200")],
        )
            .into_response(),
        ["api", "models", "org", _, "revision", "main"] => {
            Json(json!({"sha": format!("{:040}", mock.main)})).into_response()
        }
        ["api", "models", "org", _, "revision", "v7"] => {
            Json(json!({"sha": format!("{:040}", 7)})).into_response()
        }
        ["api", "models", "org", _, "revision", commit] if commit.len() == 40 => {
            Json(json!({"sha": commit})).into_response()
        }
        ["api", "models", "org", _, "tree", commit] if second_page => {
            let data = weights(commit.parse().unwrap());
            let oid = if mock.masks_hashes {
                "*".repeat(64)
            } else {
                Digest::sha256(&data).to_string()
            };
            let lfs = json!({"oid": oid});
            Json(json!([{"type": "file", "path": "sub/w #1.bin", "size": data.len(), "oid": commit, "lfs": lfs}])).into_response()
        }
        ["api", "models", "org", _, "tree", commit] => {
            let link = format!("<{}/0/0?recursive=true&cursor=2>; rel=\"next\"", mock.cdn);
            let page = json!([
                {"type": "directory", "path": "sub", "oid": commit},
                {"type": "file", "path": "config.json", "size": CONFIG.len(), "oid": CONFIG_BLOB},
            ]);
            ([("link", link)], Json(page)).into_response()
        }
        ["org", "gated", "resolve", ..] => error(StatusCode::FORBIDDEN, "GatedRepo"),
        ["org", _, "resolve", _, "config.json"] => Redirect::temporary("/api/resolve-cache").into_response(),
        ["api", "resolve-cache"] => range(&request, CONFIG.into(), mock.corrupt == "config"),
        ["org", _, "resolve", commit, "sub", "w%20%231.bin"] => {
            mock.ranges.push(request.headers().get("range").cloned());
            mock.signed.push(false);
            Redirect::temporary(&format!(
                "{}/{commit}/{}?Signature={SECRET}",
                mock.cdn,
                mock.signed.len() - 1
            ))
            .into_response()
        }
        _ => error(StatusCode::NOT_FOUND, "RevisionNotFound"),
    }
}

async fn cdn(State(mock): State<Shared>, request: Request) -> Response {
    let probe = request
        .headers()
        .get("range")
        .is_some_and(|range| range == "bytes=0-0");
    while !probe && mock.lock().stalled {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let mut mock = mock.lock();
    if request.headers().contains_key("authorization") {
        mock.violations.push("the token left the hub");
    }
    let (commit, number) = request.uri().path()[1..].split_once('/').unwrap();
    let number = number.parse::<usize>().unwrap();
    if mock.ranges[number].is_some() && mock.ranges[number].as_ref() != request.headers().get("range") {
        mock.violations.push("a link was used for another range");
    }
    if std::mem::replace(&mut mock.signed[number], true) {
        mock.expired += 1;
        return StatusCode::BAD_REQUEST.into_response();
    }
    let response = range(
        &request,
        weights(commit.parse().unwrap()),
        mock.corrupt == "weights",
    );
    if !probe {
        mock.cdn_bytes += response.size_hint().lower() as usize;
    }
    response
}

/// The mock's state, its URL, a cluster that uses it, and the servers.
async fn start(nodes: usize) -> Result<(Shared, String, Cluster, impl Sized)> {
    let mock = Shared::default();
    let (url, hub) = serve(Router::new().fallback(hub).with_state(mock.clone())).await?;
    let (cdn_url, cdn) = serve(Router::new().fallback(cdn).with_state(mock.clone())).await?;
    mock.lock().cdn = cdn_url;
    let cluster = cluster_of(
        nodes,
        &["hf://org/"],
        &[("HF_ENDPOINT", &url), ("HF_TOKEN", SECRET)],
    )
    .await?;
    Ok((mock, url, cluster, (hub, cdn)))
}

fn checkout(commit: u8) -> Result<tempfile::TempDir> {
    let dir = tempfile::tempdir()?;
    std::fs::create_dir(dir.path().join("sub"))?;
    std::fs::write(dir.path().join("sub/w #1.bin"), weights(commit))?;
    std::fs::write(dir.path().join("config.json"), CONFIG)?;
    Ok(dir)
}

#[tokio::test]
#[ignore = "slow"]
async fn models_staged_from_the_real_hub_match_what_huggingface_hub_downloads() -> Result<()> {
    // The test bed removes proxy and certificate settings from the nodes, but these nodes need the network.
    let proxies: Vec<_> = std::env::vars()
        .filter(|(name, _)| name.to_lowercase().ends_with("_proxy") || name.starts_with("SSL_CERT_"))
        .collect();
    let proxies: Vec<_> = proxies
        .iter()
        .map(|(name, value)| (name.as_str(), value.as_str()))
        .collect();
    let mut cluster = cluster(&["hf://"], &proxies).await?;
    for (prefix, id, include) in [
        ("hf://", "timm/resnet18.a1_in1k", &[][..]),
        (
            "https://huggingface.co/",
            "sentence-transformers/all-MiniLM-L6-v2",
            &["*.json", "*.txt", "*.safetensors"],
        ),
    ] {
        let expected = install(&[&["snapshot", id], include].concat()).await?;
        let mut body = request(&format!("{prefix}{id}"));
        body["include"] = json!(include);
        let job = distribute(&mut cluster, &body, expected.as_ref()).await?;
        assert_eq!(job["model_ref"]["model_id"], id);
        assert!(!job.to_string().contains("checksum_not_checked"), "{job:#}");
    }
    Ok(())
}

#[tokio::test]
async fn hub_source_handles_tokens_redirects_paging_rate_limits_and_url_expiry() -> Result<()> {
    let (mock, url, mut cluster, _servers) = start(3).await?;
    for (file, digest) in [
        // The weights come first, because a later job would reuse them once they have been downloaded intact.
        ("weights", "expected sha256:"),
        ("config", "expected git-blob-sha1:"),
    ] {
        mock.lock().corrupt = file;
        let job = cluster.create(&request(&format!("hf://org/bad-{file}"))).await?;
        let job = cluster
            .wait_ended(job["job_id"].as_str().context("job_id")?, JOB)
            .await?;
        assert!(
            job["status"] == "failed" && job.to_string().contains(digest),
            "{job:#}"
        );
    }
    mock.lock().corrupt = "";
    let expected = checkout(0)?;
    for source in ["hf://org/m", &format!("{url}/org/m/tree/main")] {
        let job = distribute(&mut cluster, &request(source), expected.path()).await?;
        assert_eq!(job["model_ref"]["revision"], "0".repeat(40));
    }
    for (include, other) in [("*.bin", "config.json"), ("*.json", "sub/w #1.bin")] {
        let expected = checkout(0)?;
        std::fs::remove_file(expected.path().join(other))?;
        let mut body = request("hf://org/m");
        body["include"] = json!([include]);
        distribute(&mut cluster, &body, expected.path()).await?;
    }
    refused(&cluster, "hf://org/busy", "rate limit is used up. Try again").await?;
    refused(&cluster, "hf://org/gated", "Accept its terms").await?;
    refused(&cluster, "hf://org/m@typo", "no such branch").await?;
    refused(&cluster, "hf://other/m", "hf://other/m: start its client").await?;
    let login = tempfile::tempdir()?;
    restart(
        &mut cluster,
        0,
        &[("HF_TOKEN", ""), ("HF_HOME", &login.path().to_string_lossy())],
    )
    .await?;
    refused(&cluster, "hf://org/m", "HF_TOKEN").await?;
    std::fs::write(login.path().join("token"), format!("{SECRET}\n"))?;
    refused(&cluster, "hf://org/m@typo", "no such branch").await?;
    assert!(mock.lock().expired > 0);
    assert_eq!(mock.lock().violations, [""; 0]);
    assert_no_secret(cluster).await
}

#[tokio::test]
#[ignore = "slow"]
async fn a_listing_survives_the_death_of_the_leader_or_the_node() -> Result<()> {
    let (mock, _, mut cluster, _servers) = start(3).await?;
    for (commit, victim) in [(0, "node"), (1, "leader")] {
        let mut body = request("hf://org/m");
        body["job_id"] = json!(victim);
        body["seed_node_id"] = json!(cluster.nodes[0]);
        mock.lock().hang = true;
        let leader = cluster.leader().await?;
        let url = format!("{}/api/v1/model-distribution/jobs", cluster.endpoints[leader]);
        let interrupted = tokio::spawn(cluster.http.post(url).json(&body).send());
        eventually("the listing is half done", async || {
            Ok((!mock.lock().hang).then_some(()))
        })
        .await?;
        let process = match victim {
            "leader" => &mut cluster.masters[leader],
            _ => &mut cluster.clients[0],
        };
        process.kill();
        process.start()?;
        let response = interrupted.await?;
        cluster.wait_ready().await?;
        if let Ok(response) = response {
            // A seed that takes over a second to restart is out of service meanwhile.
            let was_suspected = cluster.masters[leader].log().contains("node suspected");
            assert!(
                !response.status().is_client_error() || (was_suspected && response.status() == 422),
                "must be retryable: {}",
                response.text().await?
            );
        }
        let job = distribute(&mut cluster, &body, checkout(commit)?.path()).await?;
        mock.lock().main += 1;
        let (status, retried) = cluster.post_job(&body).await?;
        assert_eq!((status, &retried["model_ref"]), (200, &job["model_ref"]));
    }
    Ok(())
}
