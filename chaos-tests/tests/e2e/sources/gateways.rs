//! Servers and networks that stand between a node and its source.

use super::*;
use axum::{Router, extract::State};
use std::sync::{
    Arc,
    atomic::{AtomicU8, Ordering},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

const SIZE: usize = 3 << 20;

/// Serves one object, `m/w.bin`. `version` is both the byte that fills it and the day of its modification. Its ETag is
/// empty, and range responses have status 200.
async fn gateway(State(version): State<Arc<AtomicU8>>, request: Request) -> Response {
    let day = version.load(Ordering::SeqCst);
    if !request.uri().path().ends_with("w.bin") {
        let object = format!(
            "<Key>m/w.bin</Key><Size>{SIZE}</Size><ETag></ETag><LastModified>2024-01-0{day}T00:00:00.250Z</LastModified>"
        );
        return format!("<ListBucketResult><IsTruncated>false</IsTruncated><Contents>{object}</Contents></ListBucketResult>").into_response();
    }
    let modified = format!(
        "{}, 0{day} Jan 2024 00:00:00 GMT",
        ["Mon", "Tue"][usize::from(day) - 1]
    );
    let headers = [("etag", "\"\"".into()), ("last-modified", modified)];
    (StatusCode::OK, headers, ranged(&request, &vec![day; SIZE])).into_response()
}

#[tokio::test]
#[ignore = "slow"]
async fn each_version_downloads_from_a_gateway_that_sends_empty_etags_and_status_200_for_ranges() -> Result<()>
{
    let version = Arc::new(AtomicU8::new(1));
    let (url, _server) = serve(Router::new().fallback(gateway).with_state(version.clone())).await?;
    let environment = [("AWS_ENDPOINT_URL", &*url), ("AWS_SKIP_SIGNATURE", "true")];
    let mut cluster = cluster(&["s3://", &url], &environment).await?;
    for day in [1, 2] {
        version.store(day, Ordering::SeqCst);
        let model = directory(&[("w.bin", &vec![day; SIZE])])?;
        for source in ["s3://bucket/m/", &format!("{url}/bucket/m/w.bin")] {
            distribute(&mut cluster, &request(source), model.path()).await?;
        }
    }
    Ok(())
}

#[tokio::test]
async fn the_same_modification_time_on_another_endpoint_is_another_version() -> Result<()> {
    let mut cluster = cluster_of(1, &["s3://"], &[]).await?;
    let mut revisions = Vec::new();
    for _ in 0..2 {
        let store = Router::new()
            .fallback(gateway)
            .with_state(Arc::new(AtomicU8::new(1)));
        let (url, server) = serve(store).await?;
        restart(
            &mut cluster,
            0,
            &[("AWS_ENDPOINT_URL", &url), ("AWS_SKIP_SIGNATURE", "true")],
        )
        .await?;
        let job = cluster.complete(&request("s3://bucket/m/"), JOB).await?;
        revisions.push((
            job["model_ref"]["revision"]
                .as_str()
                .context("a revision")?
                .to_owned(),
            server,
        ));
    }
    assert_ne!(revisions[0].0, revisions[1].0);
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn a_changed_weak_etag_is_a_new_version_despite_the_same_date() -> Result<()> {
    let respond = async |State(version): State<Arc<AtomicU8>>, request: Request| {
        let version = version.load(Ordering::SeqCst);
        let date = "Mon, 01 Jan 2024 00:00:00 GMT".to_owned();
        let headers = [("etag", format!("W/\"{version}\"")), ("last-modified", date)];
        (headers, ranged(&request, &[version; 100])).into_response()
    };
    let version = Arc::new(AtomicU8::new(1));
    let (url, _server) = serve(Router::new().fallback(respond).with_state(version.clone())).await?;
    let mut cluster = cluster(&[&url], &[]).await?;
    for byte in [1, 2] {
        version.store(byte, Ordering::SeqCst);
        let model = directory(&[("w.bin", &[byte; 100])])?;
        distribute(&mut cluster, &request(&format!("{url}/w.bin")), model.path()).await?;
    }
    Ok(())
}

/// A mock hub that has the public repository `org/m`, and refuses every token.
async fn hub(request: Request) -> Response {
    let path = request.uri().path();
    if request.headers().contains_key("authorization") || !path.contains("/org/m/") {
        return StatusCode::UNAUTHORIZED.into_response();
    }
    let file = json!({"type": "file", "path": "config.json", "size": 2, "oid": "9e26dfeeb6e641a33dae4961196235bdb965b21b"});
    match path {
        _ if path.contains("/revision/") => json!({"sha": "a".repeat(40)}).to_string().into_response(),
        _ if path.contains("/tree/") => json!([file]).to_string().into_response(),
        _ => ranged(&request, b"{}"),
    }
}

/// A SOCKS5 server that connects every host name to `upstream`.
async fn socks(mut client: TcpStream, upstream: String) -> Result<()> {
    let mut message = [0; 512];
    for reply in [&[5, 0][..], &[5, 0, 0, 1, 0, 0, 0, 0, 0, 0]] {
        ensure!(
            client.read(&mut message).await? > 0 && message[0] == 5,
            "not SOCKS5"
        );
        client.write_all(reply).await?;
    }
    tokio::io::copy_bidirectional(&mut client, &mut TcpStream::connect(upstream).await?).await?;
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn a_public_model_arrives_through_socks_despite_an_expired_login() -> Result<()> {
    let (url, _server) = serve(Router::new().fallback(hub)).await?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let proxy = format!("socks5h://{}", listener.local_addr()?);
    let _proxy = AbortOnDropHandle::new(tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(socks(client, url.replace("http://", "")));
        }
    }));
    let home = directory(&[("token", SECRET.as_bytes())])?;
    let environment = [
        // Nothing listens on this port, so only the proxy can reach the hub.
        ("HF_ENDPOINT", "http://localhost:1"),
        ("HF_HOME", &home.path().to_string_lossy()),
        ("HTTP_PROXY", &proxy),
        ("NO_PROXY", "none.invalid"),
    ];
    let mut cluster = cluster(&["hf://"], &environment).await?;
    let model = directory(&[("config.json", b"{}")])?;
    distribute(&mut cluster, &request("hf://org/m"), model.path()).await?;
    refused(&cluster, "hf://org/private", "hf auth login").await
}
