//! What engines use on a node: the hub endpoint, the hub cache, pin links and `wait`.
//! Names and pull-through are tested in `names.rs` and `sources/hub/pull_through.rs`.

use crate::{JOB, sources::install};
use anyhow::{Result, ensure};
use mooncake_testbed::{
    Cluster, ClusterOptions, Model,
    cluster::{loopback, run_to_end},
};
use mooncake_testing::eventually;
use std::{fs, os::unix::fs::PermissionsExt, path::Path};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

const ADMIN: &str = "0123456789abcdef0123456789abcdef-admin";

/// Runs `hub/engine.py` with an empty cache and the library's default timeouts. A retry counts as a failure.
pub(crate) async fn engine(
    environment: &[(&str, &str)],
    action: &str,
    repo: &str,
    expected: &Path,
) -> Result<()> {
    let home = tempfile::tempdir()?;
    let output = tokio::process::Command::new(install(&["transformers"]).await?)
        .args(["-c", include_str!("hub/engine.py"), action, repo])
        .arg(expected)
        .env_clear()
        .env("HOME", home.path())
        .env("HF_HUB_VERBOSITY", "info")
        .env("HF_HUB_DISABLE_TELEMETRY", "1")
        .envs(environment.iter().copied())
        .kill_on_drop(true)
        .output();
    let output = tokio::time::timeout(JOB, output).await??;
    let log = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success() && !log.contains("Retrying") && !log.contains("resume"),
        "{action}: {log}"
    );
    Ok(())
}

pub(crate) async fn restart(cluster: &mut Cluster, node: usize) -> Result<()> {
    cluster.clients[node].kill();
    cluster.clients[node].start()?;
    let url = format!("{}/livez", cluster.client_endpoints[node]);
    eventually("the node responds", async || {
        Ok(cluster.http.get(&url).send().await.ok().map(drop))
    })
    .await
}

/// Restarts every node with a hub endpoint and `flags`. Returns the endpoints.
pub(crate) async fn enable_hubs(cluster: &mut Cluster, flags: &[&str]) -> Result<Vec<String>> {
    let mut hubs = Vec::new();
    for node in 0..cluster.clients.len() {
        let address = loopback();
        let args = cluster.clients[node].args_mut();
        args.extend(
            ["--hub-address", &address]
                .iter()
                .chain(flags)
                .map(|arg| arg.to_string()),
        );
        restart(cluster, node).await?;
        expect_status(
            cluster,
            &format!("{}/readyz", cluster.client_endpoints[node]),
            "",
            200,
        )
        .await?;
        hubs.push(format!("http://{address}"));
    }
    Ok(hubs)
}

async fn status(cluster: &Cluster, url: &str, token: &str) -> Result<u16> {
    let request = cluster.http.get(url);
    let request = if token.is_empty() {
        request
    } else {
        request.bearer_auth(token)
    };
    Ok(request.send().await?.status().as_u16())
}

async fn expect_status(cluster: &Cluster, url: &str, token: &str, expected: u16) -> Result<()> {
    eventually(&format!("{url} responds {expected}"), async || {
        Ok((status(cluster, url, token).await? == expected).then_some(()))
    })
    .await
}

/// Starts one master, and one node that may read `source`.
async fn start(source: &Path, flags: &[&str]) -> Result<(Cluster, String)> {
    let allow_sources = vec![source.display().to_string()];
    let mut cluster = Cluster::start(ClusterOptions {
        masters: 1,
        clients: 1,
        allow_sources,
        ..ClusterOptions::default()
    })
    .await?;
    let hub = enable_hubs(&mut cluster, flags).await?.remove(0);
    Ok((cluster, hub))
}

async fn ctl(cluster: &Cluster, line: &str) -> Result<String> {
    let (code, out, err) = cluster.ctl(&[0], &Vec::from_iter(line.split(' '))).await?;
    ensure!(code == 0, "{line}: exit code {code}: {err}");
    Ok(out.trim_end().into())
}

async fn stage(cluster: &mut Cluster, model: &Model) -> Result<()> {
    let node = cluster.nodes[0].clone();
    let request = model.request("job", &model.directory.to_string_lossy(), &node, &[&node])?;
    cluster.complete(&request, JOB).await.map(drop)
}

#[tokio::test]
#[ignore = "slow"]
async fn transformers_loads_from_the_endpoint_and_the_cache() -> Result<()> {
    let source = install(&[
        "snapshot",
        "sentence-transformers/all-MiniLM-L6-v2",
        "*.json",
        "*.txt",
        "*.safetensors",
    ])
    .await?;
    let source = Path::new(&source);
    let (mut cluster, hub) = start(source, &["--hub-cache"]).await?;
    ctl(
        &cluster,
        &format!(
            "distribute {} --model-id org/mini --all --watch",
            source.display()
        ),
    )
    .await?;

    cluster.masters[0].kill();
    let certs = cluster.dir().join("certs").display().to_string();
    ctl(
        &cluster,
        &format!("certs init {certs} --master 1=localhost --node *"),
    )
    .await?;
    let flags = format!(
        "--tls-cert-file={certs}/node.crt --tls-key-file={certs}/node.key --tls-ca-file={certs}/ca.crt --tls-mode=accept"
    );
    cluster.clients[0]
        .args_mut()
        .extend(flags.split(' ').map(String::from));
    restart(&mut cluster, 0).await?;
    assert!(
        cluster
            .client_metric(0, "mooncake_client_tls_certificate_expiry_timestamp_seconds")
            .await?
            > 0
    );

    engine(&[("HF_ENDPOINT", &hub)], "browse", "org/mini", source).await?;
    let (https, ca) = (hub.replace("http:", "https:"), format!("{certs}/ca.crt"));
    engine(
        &[("HF_ENDPOINT", &https), ("SSL_CERT_FILE", &ca)],
        "load",
        "org/mini",
        source,
    )
    .await?;

    // Move the store, as a container does that mounts it at another path.
    cluster.clients[0].kill();
    let moved = cluster.dir().join("moved");
    fs::rename(&cluster.roots[0], &moved)?;
    let cache = moved.join(".hub-cache").display().to_string();
    engine(
        &[
            ("HF_HUB_CACHE", &cache),
            ("HF_HUB_OFFLINE", "1"),
            ("HF_ENDPOINT", &hub),
        ],
        "load",
        "org/mini",
        source,
    )
    .await?;
    let path = ctl(
        &cluster,
        &format!("wait org/mini --max-wait 0 --root {}", moved.display()),
    )
    .await?;
    assert!(
        Path::new(&path).starts_with(&moved) && Path::new(&path).join("vocab.txt").is_file(),
        "{path}"
    );
    Ok(())
}

#[tokio::test]
async fn hub_endpoint_handles_ranges_bad_requests_and_edited_files() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let model = Model::create(dir.path(), "m", &[("w", 600_000), ("empty", 0)])?;
    let (mut cluster, hub) = start(dir.path(), &[]).await?;
    stage(&mut cluster, &model).await?;
    let (url, data) = (format!("{hub}/m/resolve/r1/w"), fs::read(dir.path().join("w"))?);
    for (range, status, expected) in [
        ("bytes=262143-524288", 206, &data[262_143..=524_288]),
        ("bytes=-5", 206, &data[599_995..]),
        ("bytes=7-", 206, &data[7..]),
        ("bytes=7-18446744073709551615", 206, &data[7..]),
        ("bytes=0-1,5-6", 200, &data[..]),
    ] {
        let response = cluster.http.get(&url).header("range", range).send().await?;
        assert_eq!(response.status(), status, "{range}");
        assert!(response.bytes().await? == expected, "{range}");
    }
    let oversized = format!("x: {}\r\n", "y".repeat(300_000));
    for (request, headers, expected) in [
        ("GET /m/resolve/main/empty", "", "content-length: 0\r\n"),
        (
            "GET /m/resolve/main/w",
            "range: bytes=600000-\r\n",
            "bytes */600000",
        ),
        (
            "HEAD /m/resolve/main/w",
            "range: bytes=1-\r\nif-range: \"old\"\r\n",
            "1.1 200",
        ),
        (
            "GET /m/resolve/main/../../../../.mooncake/store",
            "",
            "EntryNotFound",
        ),
        ("GET /m/resolve/r2/w", "", "RevisionNotFound"),
        ("GET /api/models/a%0D%0Ainjected:1", "", "RepoNotFound"),
        ("GET /api/models/%FF", "", "1.1 400"),
        ("PUT /m/resolve/main/w", "", "1.1 405"),
        ("GET /", "content-length: 0\r\ncontent-length: 1\r\n", "1.1 400"),
        ("GET /", "transfer-encoding: chunked\r\n", "1.1 411"),
        ("GET /", "content-length: 18446744073709551615\r\n", "1.1 413"),
        ("GET /", &oversized, "1.1 413"),
        ("not http", "\0", "1.1 400"),
    ] {
        let mut stream = tokio::net::TcpStream::connect(&hub["http://".len()..]).await?;
        stream
            .write_all(format!("{request} HTTP/1.1\r\nconnection: close\r\n{headers}\r\n").as_bytes())
            .await?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        assert!(
            response.contains(expected) && !response.contains("\ninjected"),
            "{request}: {response}"
        );
    }

    let staged = cluster.roots[0].join("test/m/r1/bin/w");
    fs::set_permissions(&staged, fs::Permissions::from_mode(0o644))?;
    fs::write(&staged, vec![0; data.len()])?;
    let served = eventually("the file is served again", async || {
        Ok(cluster.http.get(&url).send().await?.error_for_status().ok())
    })
    .await?;
    assert!(served.bytes().await? == data);
    Ok(())
}

#[tokio::test]
async fn symlinks_and_hub_main_ref_track_the_pinned_version_and_are_removed_on_deletion() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let models =
        ["r1", "r2"].map(|revision| Model::create(&dir.path().join(revision), "m", &[("w", 1000)]).unwrap());
    let source = |n: usize| {
        format!(
            "{} --model-id m --revision r{}",
            models[n].directory.display(),
            n + 1
        )
    };
    let (mut cluster, hub) = start(dir.path(), &["--hub-cache"]).await?;
    let (root, http) = (cluster.roots[0].clone(), cluster.http.clone());
    let (link, cache) = (root.join("pins/chat/current"), root.join(".hub-cache/models--m"));
    let expect_main = async |n: usize| {
        let expected = fs::read(models[n].directory.join("w"))?;
        eventually("main has switched", async || {
            let served = http
                .get(format!("{hub}/m/resolve/main/w"))
                .send()
                .await?
                .bytes()
                .await?;
            Ok((served == expected).then_some(()))
        })
        .await?;
        let commit = fs::read_to_string(cache.join("refs/main"))?;
        ensure!(fs::read(cache.join("snapshots").join(commit).join("w"))? == expected);
        Ok(())
    };

    let wait = format!("wait chat --root {}", root.display());
    let args = Vec::from_iter(wait.split(' ').chain(["--max-wait=0"]).map(String::from));
    let (code, out, err) = run_to_end("mooncakectl", &args).await?;
    assert!(code == 1 && out.is_empty() && err.contains("not staged"), "{err}");
    let create = format!("pin create chat {} --all", source(0));
    let (path, _) = tokio::try_join!(ctl(&cluster, &wait), ctl(&cluster, &create))?;
    models[0].assert_equal(&path)?;
    assert!(fs::read_link(&link)?.is_relative());
    assert_eq!(link.canonicalize()?, Path::new(&path).canonicalize()?);

    ctl(&cluster, &format!("distribute {} --all", source(1))).await?;
    models[1].assert_equal(
        &ctl(
            &cluster,
            &format!("wait m@r2 --node-url {}", cluster.client_endpoints[0]),
        )
        .await?,
    )?;
    expect_main(0).await?;

    let clash = serde_json::json!({"source": models[1].directory, "selector": {}, "job_id": "clash",
        "model": {"provider": "pins", "model_id": "chat", "revision": "current"}});
    cluster.create(&clash).await?;
    assert!(
        cluster
            .wait_ended("clash", JOB)
            .await?
            .to_string()
            .contains("reserved")
    );
    models[0].assert_equal(&path)?;

    ctl(&cluster, "pin delete chat").await?;
    expect_main(1).await?;
    assert!(!link.is_symlink());
    ctl(&cluster, "models delete m@r2 --all --yes").await?;
    expect_main(0).await?;
    ctl(&cluster, "models delete m@r1 --all --yes").await?;
    expect_status(&cluster, &format!("{hub}/api/models/m"), "", 404).await?;
    assert!(!cache.exists());
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn tokens_protect_both_node_ports_even_without_masters() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let model = Model::create(dir.path(), "m", &[("w", 1000)])?;
    let (mut cluster, hub) = start(dir.path(), &["--hub-pull-through"]).await?;
    stage(&mut cluster, &model).await?;
    let node = cluster.client_endpoints[0].clone();
    let urls = [
        format!("{hub}/m/resolve/main/w"),
        format!("{hub}/api/models/m"),
        format!("{hub}/api/models/m/auth-check"),
        format!("{hub}/api/whoami-v2"),
        format!("{node}/api/v1/holdings"),
        format!("{node}/api/v1/catalog"),
        format!("{node}/api/v1/object?model_id=m&revision=r1&format=bin&provider=test&key=m/r1/0/chunk-000"),
    ];
    let check = async |cluster: &Cluster, token: &str, expected: u16| {
        for url in &urls {
            assert_eq!(
                status(cluster, url, token).await?,
                expected,
                "{url} with {token:?}"
            );
        }
        assert_eq!(status(cluster, &format!("{node}/metrics"), "").await?, 200);
        anyhow::Ok(())
    };
    check(&cluster, "", 200).await?;

    let file = cluster.dir().join("admin-token").display().to_string();
    fs::write(&file, ADMIN)?;
    cluster.masters[0].kill();
    cluster.masters[0].start_with(&["--admin-token-file".into(), file.clone()])?;
    expect_status(&cluster, &urls[0], "", 401).await?;
    let token = async |line: &str| ctl(&cluster, &format!("token {line} --token-file {file}")).await;
    let revoked = token("create old --role read").await?;
    expect_status(&cluster, &urls[0], &revoked, 200).await?;
    token("revoke old").await?;
    let reader = token("create engine --role read").await?;
    let (policy, hash) = (
        cluster.roots[0].join(".mooncake/private/policy"),
        mooncake_proto::digest::Digest::sha256(reader.as_bytes()),
    );
    eventually("the policy is stored", async || {
        Ok(fs::read(&policy)?
            .windows(32)
            .position(|bytes| bytes == hash.as_bytes()))
    })
    .await?;

    cluster.masters[0].kill();
    restart(&mut cluster, 0).await?;
    let spelled = mooncake_proto::api::hub_spelling(&reader);
    for (token, expected) in [
        ("", 401),
        (&revoked, 401),
        (&reader, 200),
        (&spelled, 200),
        (ADMIN, 200),
    ] {
        check(&cluster, token, expected).await?;
    }
    assert_eq!(
        status(&cluster, &format!("{hub}/api/models/org/cold"), &reader).await?,
        403
    );
    engine(
        &[("HF_ENDPOINT", &hub), ("HF_TOKEN", &reader)],
        "download",
        "m",
        dir.path(),
    )
    .await?;
    model.assert_equal(&ctl(&cluster, &format!("wait m --node-url {node} --token-file {file}")).await?)?;

    fs::write(&policy, "damaged")?;
    restart(&mut cluster, 0).await?;
    check(&cluster, "", 401).await?;
    fs::remove_file(&policy)?;
    cluster.clients[0].args_mut().push("--require-token".into());
    restart(&mut cluster, 0).await?;
    check(&cluster, "", 401).await
}

#[tokio::test]
async fn a_newer_subset_does_not_replace_the_whole_commit_as_main() -> Result<()> {
    let dir = tempfile::tempdir()?;
    Model::create(dir.path(), "m", &[("config", 10), ("w", 1000)])?;
    let (cluster, hub) = start(dir.path(), &[]).await?;
    let (source, commit) = (dir.path().display(), "a".repeat(40));
    let whole = format!("distribute {source} --all --watch --model-id m --revision {commit}");
    ctl(&cluster, &whole).await?;
    ctl(&cluster, &format!("{whole}-1234 --include config")).await?;
    expect_status(
        &cluster,
        &format!("{hub}/m/resolve/{commit}-1234/config"),
        "",
        200,
    )
    .await?;
    assert_eq!(
        status(&cluster, &format!("{hub}/m/resolve/main/w"), "").await?,
        200
    );
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn a_model_without_checksums_passes_hf_cache_verify_and_is_a_source_for_another_cluster() -> Result<()>
{
    let dir = tempfile::tempdir()?;
    let model = Model::create(
        dir.path(),
        "m",
        &[("config.json", 9), ("empty", 0), ("sub/w.bin", 5 << 20)],
    )?;
    let (mut cluster, hub) = start(dir.path(), &[]).await?;
    // A node lists a `file://` source without reading its files.
    ctl(
        &cluster,
        &format!(
            "distribute file://{} --model-id org/m --all --watch",
            dir.path().display()
        ),
    )
    .await?;
    let file = format!("{hub}/org/m/resolve/main/sub/w.bin");
    let unhashed = cluster.http.head(&file).send().await?.headers()["etag"].clone();
    engine(&[("HF_ENDPOINT", &hub)], "verify", "org/m", dir.path()).await?;
    let hash = mooncake_proto::digest::Digest::sha256(&std::fs::read(dir.path().join("sub/w.bin"))?);
    let hashed = cluster.http.head(&file).send().await?.headers()["etag"].clone();
    assert_eq!(hashed, format!("\"{hash}\""));
    for etag in [unhashed, hashed] {
        let resume = cluster.http.get(&file).header("range", "bytes=1-1");
        let resumed = resume.header("if-range", &etag).send().await?;
        assert_eq!(
            (resumed.status().as_u16(), &resumed.headers()["etag"]),
            (206, &etag)
        );
    }

    restart(&mut cluster, 0).await?;
    let options = ClusterOptions {
        masters: 1,
        clients: 1,
        allow_sources: vec!["hf://".into()],
        ..ClusterOptions::default()
    };
    let mut second = Cluster::prepare(&options)?;
    second.clients[0].set_env("HF_ENDPOINT", &hub);
    second.start_all().await?;
    expect_status(&cluster, &format!("{hub}/api/models/org/m"), "", 200).await?;
    let job = second
        .complete(&serde_json::json!({"source": "hf://org/m", "selector": {}}), JOB)
        .await?;
    assert!(!job["warnings"].to_string().contains("checksum"), "{job:#}");
    model.assert_equal(
        second.placement(&job, 0)["local_path"]
            .as_str()
            .unwrap_or_default(),
    )
}
