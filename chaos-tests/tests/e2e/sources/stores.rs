//! Object stores. Every endpoint and key is explicit, so that no credential lookup leaves loopback.

use super::*;
use crate::bed::staged_bytes;
use axum::Router;
use futures_util::{StreamExt, TryStreamExt, stream};
use mooncake_testbed::{
    cluster::{http_client, loopback},
    process::Process,
};
use mooncake_testing::eventually;

/// A SeaweedFS server. Anyone may upload. Reading the bucket `private` needs the access key `node`, and reading `team`
/// needs the key `team`.
struct Server {
    url: String,
    http: reqwest::Client,
    process: Process,
    _dir: tempfile::TempDir,
}

impl Server {
    async fn start() -> Result<Self> {
        let program = install(&["seaweedfs"]).await?;
        let dir = tempfile::tempdir()?;
        let identities = json!({"identities": [
            {"name": "node", "credentials": [{"accessKey": "node", "secretKey": SECRET}], "actions": ["Read:private", "List:private"]},
            {"name": "team", "credentials": [{"accessKey": "team", "secretKey": format!("{SECRET}$team")}], "actions": ["Read:team", "List:team"]},
            {"name": "anonymous", "actions": ["Write", "Read:public", "List:public"]},
        ]});
        std::fs::write(dir.path().join("s3.json"), identities.to_string())?;
        let fixed = "server -s3 -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false -master.peers=none \
            -s3.port.iceberg=0 -volume.max=32 -master.volumeSizeLimitMB=256 -volume.minFreeSpace=0 -dir=@ \
            -s3.config=@/s3.json -s3.localSocket=@/s3.sock -filer.localSocket=@/filer.sock";
        let mut args: Vec<_> = fixed
            .split(' ')
            .map(|arg| arg.replace('@', &dir.path().to_string_lossy()))
            .collect();
        let [_, _, filer, url] = ["master", "volume", "filer", "s3"].map(|service| {
            let address = loopback();
            args.push(address.replace("127.0.0.1:", &format!("-{service}.port=")));
            args.push(loopback().replace("127.0.0.1:", &format!("-{service}.port.grpc=")));
            format!("http://{address}")
        });
        let process = Process::new(dir.path(), "seaweedfs", program.into(), args);
        let mut server = Self {
            url,
            http: http_client()?,
            process,
            _dir: dir,
        };
        server.process.start()?;
        for bucket in ["private", "public", "team"] {
            eventually("SeaweedFS accepts uploads", async || {
                ensure!(server.process.is_running(), "{}", server.process.log_tail());
                if server
                    .http
                    .post(format!("{filer}/buckets/{bucket}/"))
                    .send()
                    .await
                    .is_err()
                {
                    return Ok(None);
                }
                Ok(server.put(&format!("{bucket}/model-sibling"), vec![1]).await.ok())
            })
            .await
            .with_context(|| server.process.log_tail())?;
        }
        Ok(server)
    }

    async fn put(&self, key: &str, data: Vec<u8>) -> Result<()> {
        let mut url = reqwest::Url::parse(&self.url)?;
        url.path_segments_mut()
            .expect("an HTTP URL")
            .extend(key.split('/'));
        self.http.put(url).body(data).send().await?.error_for_status()?;
        Ok(())
    }

    /// Uploads new random files and returns the local copy.
    async fn upload(&self, prefix: &str, files: &[(&str, u64)]) -> Result<tempfile::TempDir> {
        let dir = tempfile::tempdir()?;
        let put = async |path: &str, size: u64| {
            let data = noise(size as usize);
            let file = dir.path().join(path);
            std::fs::create_dir_all(file.parent().context("a parent")?)?;
            std::fs::write(file, &data)?;
            self.put(&format!("{prefix}/{path}"), data).await
        };
        stream::iter(files)
            .map(|&(path, size)| put(path, size))
            .buffer_unordered(8)
            .try_collect::<()>()
            .await?;
        Ok(dir)
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn s3_source_works_against_a_real_server() -> Result<()> {
    let server = Server::start().await?;
    let google = json!({"gcs_base_url": server.url, "disable_oauth": true, "client_email": "", "private_key": SECRET, "private_key_id": ""}).to_string();
    let environment = [
        ("AWS_ENDPOINT_URL", server.url.as_str()),
        ("AWS_ACCESS_KEY_ID", "node"),
        ("AWS_SECRET_ACCESS_KEY", SECRET),
        ("GOOGLE_SERVICE_ACCOUNT_KEY", &google),
        ("GOOGLE_SKIP_SIGNATURE", "true"),
    ];
    let mut cluster = cluster(&["s3://private/", "gs://"], &environment).await?;

    let names: Vec<_> = (0..1494).map(|n| format!("part/{}/{n}", n % 7)).collect();
    // No backslash: SeaweedFS stores it as a slash.
    let mut files = vec![
        ("a b+c&d=e", 1),
        ("100%25 #1?", 2),
        ("模型/é.json", 3),
        ("[x]{y}~'<", 4),
        ("empty", 0),
        ("w.bin", 5 << 20),
    ];
    let odd = server.upload("public/model", &files).await?;
    distribute(&mut cluster, &request("gs://public/model/"), odd.path()).await?;
    files.extend(names.iter().map(|name| (name.as_str(), 100)));
    for marker in ["private/model/", "private/model/part/"] {
        server.put(marker, Vec::new()).await?;
    }
    let expected = server.upload("private/model", &files).await?;
    distribute(&mut cluster, &request("s3://private/model"), expected.path()).await?;
    refused(&cluster, "s3://private/absent", "no file").await?;
    refused(&cluster, "s3://public/model", "--allow-source").await?;

    // An object is replaced in mid-download: that job fails, and the next stages the new content.
    let (large, source) = ([("w.bin", 48 << 20)], "s3://private/large/w.bin");
    server.upload("private/large", &large).await?;
    cluster.clients[0].args_mut().push("--download-limit=2MiB".into());
    restart(&mut cluster, 0, &[]).await?;
    let seed = cluster.nodes[0].clone();
    cluster
        .create(&json!({"job_id": "replaced", "source": source, "selector": {}, "seed_node_id": seed}))
        .await?;
    cluster
        .wait_job("replaced", JOB, |job| staged_bytes(job, &seed) > 0)
        .await?;
    cluster.clients[0].freeze()?;
    let expected = server.upload("private/large", &large).await?;
    cluster.clients[0].thaw()?;
    let job = cluster.wait_ended("replaced", JOB).await?;
    assert!(
        job["status"] == "failed" && job.to_string().contains("changed after it was listed"),
        "{job:#}"
    );

    // A seed with a full store tests its access to the source before it frees space. It must not use an empty object
    // for that test, which is listed as no file.
    server
        .upload("private/sparse", &[("a", 0), ("b", 1 << 20)])
        .await?;
    cluster.clients[0].args_mut().pop();
    cluster.clients[0].args_mut().push("--max-store-size=1MiB".into());
    restart(&mut cluster, 0, &[]).await?;
    let sparse = json!({"job_id": "full", "source": "s3://private/sparse", "target_nodes": [seed], "seed_node_id": seed, "policy": {"max_attempts": 1}});
    cluster.create(&sparse).await?;
    let job = cluster.wait_ended("full", JOB).await?;
    assert!(job.to_string().contains("not enough space"), "{job:#}");

    cluster.clients[0].args_mut().pop();
    restart(
        &mut cluster,
        0,
        &[("AWS_SECRET_ACCESS_KEY", &format!("{SECRET}-wrong"))],
    )
    .await?;
    refused(&cluster, source, "SignatureDoesNotMatch").await?;
    distribute(&mut cluster, &request(source), expected.path()).await?;
    assert_no_secret(cluster).await
}

fn node_key(server: &Server) -> [(&str, &str); 3] {
    [
        ("AWS_ENDPOINT_URL", &server.url),
        // The trailing newline is typical of a value from a Kubernetes Secret.
        ("AWS_ACCESS_KEY_ID", "node\n"),
        ("AWS_SECRET_ACCESS_KEY", SECRET),
    ]
}

/// Returns the bytes that all nodes have downloaded or received from peers.
async fn moved_bytes(cluster: &Cluster) -> Result<u64> {
    let mut total = 0;
    for node in 0..cluster.clients.len() {
        total += crate::lifecycle::fetched_bytes(cluster, node).await?;
    }
    Ok(total)
}

#[tokio::test]
async fn an_edit_to_a_model_of_1_gib_moves_only_the_changed_object() -> Result<()> {
    const BYTES: u64 = 1 << 30;
    let server = Server::start().await?;
    let mut cluster = cluster_of(2, &["s3://"], &node_key(&server)).await?;
    let names = Vec::from_iter((0..16).map(|shard| format!("layer-{shard}.bin")));
    let mut files = Vec::from_iter(names.iter().map(|name| (name.as_str(), BYTES / 16)));
    files.push(("config.json", 10));
    let expected = server.upload("private/chat", &files).await?;
    let body = request("s3://private/chat/");
    cluster.complete(&body, JOB).await?;
    let before = moved_bytes(&cluster).await?;
    assert!(before >= 2 * BYTES, "{before}");

    let config = br#"{"eos_token_id": 2}"#;
    server.put("private/chat/config.json", config.into()).await?;
    std::fs::write(expected.path().join("config.json"), config)?;
    let job = cluster.complete(&body, JOB).await?;
    let moved = moved_bytes(&cluster).await? - before;
    println!("the edit moved {moved} bytes");
    assert!(moved <= BYTES / 100, "{moved}");
    for node in 0..2 {
        let path = cluster.placement(&job, node)["local_path"]
            .as_str()
            .context("a path")?;
        Model::existing(expected.path(), "expected").assert_equal(path)?;
    }
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn each_prefix_has_its_own_key_which_can_change_while_the_node_runs() -> Result<()> {
    let (server, keys) = (Server::start().await?, tempfile::tempdir()?);
    let file = keys.path().join("team.env");
    let write_key = |secret: &str| {
        std::fs::write(
            &file,
            format!("AWS_ACCESS_KEY_ID=team\nexport AWS_SECRET_ACCESS_KEY='{secret}'\n"),
        )
    };
    write_key("")?;
    let mut cluster = cluster_of(1, &["s3://"], &node_key(&server)).await?;
    let own = server.upload("private/a", &[("w.bin", 1 << 20)]).await?;
    let team = server.upload("team/b", &[("w.bin", 1 << 20)]).await?;
    refused(&cluster, "s3://team/b", "AccessDenied").await?;

    cluster.clients[0]
        .args_mut()
        .push(format!("--source-credentials=s3://team/={}", file.display()));
    restart(&mut cluster, 0, &[]).await?;
    refused(&cluster, "s3://team/b", "no complete login").await?;
    write_key(&format!("{SECRET}-expired"))?;
    refused(&cluster, "s3://team/b", "--source-credentials for s3://team").await?;
    write_key(&format!("{SECRET}$team"))?;
    eventually("the new key is read", async || {
        Ok(cluster
            .post_job(&request("s3://team/b"))
            .await?
            .1
            .get("job_id")
            .map(drop))
    })
    .await?;
    for (source, expected) in [("s3://team/b", team), ("s3://private/a", own)] {
        let job = cluster.complete(&request(source), JOB).await?;
        let path = cluster.placement(&job, 0)["local_path"]
            .as_str()
            .context("a path")?;
        Model::existing(expected.path(), "expected").assert_equal(path)?;
    }
    assert_no_secret(cluster).await
}

/// An Azure container with one blob. Any other request is refused with an echo of its credentials.
async fn azure(request: Request) -> Response {
    const DATE: &str = "Sun, 06 Nov 1994 08:49:37 GMT";
    let signed = request.uri().query().is_some_and(|query| query.contains(SECRET));
    match request.uri().path() {
        "/models" if signed => format!(
            "<EnumerationResults><Blobs><Blob><Name>m/w.bin</Name><Properties><Last-Modified>{DATE}</Last-Modified>\
             <Etag>0x1</Etag><Content-Length>3</Content-Length><Content-Type>x/y</Content-Type></Properties></Blob>\
             </Blobs><NextMarker/></EnumerationResults>"
        ).into_response(),
        "/models/m/w.bin" if signed => {
            ([("etag", "\"0x1\""), ("last-modified", DATE)], ranged(&request, b"abc")).into_response()
        }
        _ => (StatusCode::FORBIDDEN, format!("<Code>Denied</Code>{request:?}")).into_response(),
    }
}

#[tokio::test]
async fn azure_source_works_and_errors_do_not_leak_echoed_credentials() -> Result<()> {
    let (url, _server) = serve(Router::new().fallback(azure)).await?;
    let environment = [
        ("AZURE_STORAGE_ENDPOINT", url.as_str()),
        ("AZURE_STORAGE_ACCOUNT_NAME", "test"),
        ("AZURE_STORAGE_SAS_KEY", &format!("sig={SECRET}")),
        ("AWS_ENDPOINT_URL", &url),
        ("AWS_ACCESS_KEY_ID", SECRET),
        ("AWS_SECRET_ACCESS_KEY", SECRET),
        ("AWS_SESSION_TOKEN", SECRET),
    ];
    let mut cluster = cluster(&["az://", "s3://"], &environment).await?;
    let expected = tempfile::tempdir()?;
    std::fs::write(expected.path().join("w.bin"), "abc")?;
    distribute(&mut cluster, &request("az://models/m"), expected.path()).await?;
    refused(&cluster, "az://other/m", "(Denied)").await?;
    refused(&cluster, "s3://other/m", "(Denied)").await?;
    refused(
        &cluster,
        &format!("az://models/m?sig={SECRET}"),
        "credentials on the node",
    )
    .await?;
    assert_no_secret(cluster).await
}
