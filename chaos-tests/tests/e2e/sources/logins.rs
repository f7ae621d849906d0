//! `--source-credentials` for web servers and hubs. `stores.rs` tests it for buckets.

use super::*;
use crate::names::upstream::{self, Upstream};
use axum::{Router, extract::State, response::Redirect};
use parking_lot::Mutex;
use std::sync::Arc;

fn login(request: &Request) -> &str {
    request
        .headers()
        .get("authorization")
        .map_or("", |value| value.to_str().unwrap())
}

/// Restarts node 0 with one credentials file for each pair of a URL prefix and the file's content.
async fn log_in(cluster: &mut Cluster, files: &[(String, String)]) -> Result<tempfile::TempDir> {
    let dir = tempfile::tempdir()?;
    for (at, (prefix, text)) in files.iter().enumerate() {
        let file = dir.path().join(at.to_string());
        std::fs::write(&file, text)?;
        cluster.clients[0]
            .args_mut()
            .push(format!("--source-credentials={prefix}={}", file.display()));
    }
    restart(cluster, 0, &[]).await?;
    Ok(dir)
}

#[tokio::test]
async fn a_web_login_goes_only_to_its_prefix_even_after_a_redirect() -> Result<()> {
    let anonymous = |request: Request| async move {
        match login(&request) {
            "" => ranged(&request, b"weights"),
            _ => StatusCode::BAD_REQUEST.into_response(),
        }
    };
    let (cdn, _cdn) = serve(Router::new().fallback(anonymous)).await?;
    let elsewhere = format!("{cdn}/w.bin");
    let respond = async move |request: Request| {
        let is_bearer = login(&request) == format!("Bearer {SECRET}");
        match request.uri().path() {
            "/bearer/w.bin" if is_bearer => ranged(&request, b"weights"),
            "/bearer/cdn/w.bin" if is_bearer => Redirect::temporary(&elsewhere).into_response(),
            "/bearer/out/w.bin" if is_bearer => Redirect::temporary("/public/w.bin").into_response(),
            "/basic/w.bin" if login(&request) == "Basic bWU6cGxhbnRlZDdmM2E5Yw==" => {
                ranged(&request, b"weights")
            }
            "/public/w.bin" => anonymous(request).await,
            _ => StatusCode::UNAUTHORIZED.into_response(),
        }
    };
    let (url, _server) = serve(Router::new().fallback(move |request: Request| {
        let respond = respond.clone();
        async move { respond(request).await }
    }))
    .await?;
    let mut cluster = cluster_of(1, &[&url, &cdn], &[]).await?;
    refused(&cluster, &format!("{url}/bearer/w.bin"), "--source-credentials").await?;
    let files = [
        (format!("{url}/bearer/"), format!("HTTP_BEARER_TOKEN={SECRET}")),
        (
            format!("{url}/basic"),
            format!("HTTP_USERNAME=me\nHTTP_PASSWORD={SECRET}"),
        ),
    ];
    let _files = log_in(&mut cluster, &files).await?;
    for path in ["bearer", "bearer/cdn", "bearer/out", "basic", "public"] {
        cluster
            .complete(&request(&format!("{url}/{path}/w.bin")), JOB)
            .await
            .context(path)?;
    }
    assert_no_secret(cluster).await
}

#[tokio::test]
async fn an_organization_has_its_own_hub_token() -> Result<()> {
    let hub = Arc::<Mutex<Upstream>>::default();
    hub.lock().push("main", "config.json model.safetensors");
    let gated = |hub: State<Arc<Mutex<Upstream>>>, request: Request| async move {
        match login(&request) == format!("Bearer {SECRET}-org") {
            true => upstream::respond(hub, request).await,
            false => StatusCode::UNAUTHORIZED.into_response(),
        }
    };
    let (url, _server) = serve(Router::new().fallback(gated).with_state(hub)).await?;
    let mut cluster = cluster_of(1, &["hf://"], &[("HF_ENDPOINT", &url), ("HF_TOKEN", SECRET)]).await?;
    refused(&cluster, "hf://Org/m", "401").await?;
    let _files = log_in(
        &mut cluster,
        &[("hf://org/".into(), format!("HF_TOKEN={SECRET}-org"))],
    )
    .await?;
    cluster.complete(&request("hf://Org/m"), JOB).await?;
    refused(&cluster, "hf://-/former", "401").await?;
    assert_no_secret(cluster).await
}
