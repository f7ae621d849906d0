//! Jobs that name a source, and sources that change.

mod buckets;
mod edits;
mod etags;
mod gateways;
mod hub;
mod logins;
mod overwrites;
mod refusals;
mod registry;
mod signatures;
mod stores;

use crate::{JOB, bed::Bed};
use anyhow::{Context, Result, ensure};
use axum::{
    extract::Request,
    http::StatusCode,
    response::{IntoResponse, Response},
};
use mooncake_proto::{api::ModelSpec, digest::Digest};
use mooncake_testbed::{Cluster, ClusterOptions, Model, source::Behaviour};
use serde_json::{Value, json};
use std::path::Path;
use tokio_util::task::AbortOnDropHandle;

/// Part of every credential in these tests.
const SECRET: &str = "planted7f3a9c";

/// Three masters and three nodes that have these environment variables and none of the developer's credentials.
async fn cluster(allow: &[&str], environment: &[(&str, &str)]) -> Result<Cluster> {
    cluster_of(3, allow, environment).await
}

async fn cluster_of(clients: usize, allow: &[&str], environment: &[(&str, &str)]) -> Result<Cluster> {
    let options = ClusterOptions {
        clients,
        ..ClusterOptions::calm()
    };
    cluster_with(options, allow, environment).await
}

async fn cluster_with(
    mut options: ClusterOptions,
    allow: &[&str],
    environment: &[(&str, &str)],
) -> Result<Cluster> {
    options.allow_sources = allow.iter().map(|prefix| prefix.to_string()).collect();
    let clients = options.clients;
    let mut cluster = Cluster::start(options).await?;
    let inherited = std::env::vars().map(|(name, _)| name).filter(|name| {
        [
            "AWS_",
            "AZURE_",
            "DOCKER_",
            "GOOGLE_",
            "SERVICE_ACCOUNT",
            "HF_TOKEN",
        ]
        .iter()
        .any(|prefix| name.starts_with(prefix))
            && environment.iter().all(|(given, _)| given != name)
    });
    let mut wrapper: Vec<_> = inherited.map(|name| format!("--unset={name}")).collect();
    wrapper.push(
        mooncake_testbed::process::binary_path("mooncake_client")?
            .display()
            .to_string(),
    );
    for node in 0..clients {
        let client = &mut cluster.clients[node];
        client.set_program("env".into());
        client.args_mut().splice(..0, wrapper.clone());
        client.set_env(
            "RUST_LOG",
            "info,mooncake_client::source=trace,object_store=trace,reqwest=trace",
        );
        restart(&mut cluster, node, environment).await?;
    }
    Ok(cluster)
}

async fn restart(cluster: &mut Cluster, node: usize, environment: &[(&str, &str)]) -> Result<()> {
    cluster.clients[node].terminate(JOB).await?;
    cluster.wait_node_status(node, "down").await?;
    for (name, value) in environment {
        cluster.clients[node].set_env(name, *value);
    }
    cluster.clients[node].start()?;
    cluster.wait_ready().await
}

/// Serves `router` on loopback until the handle is dropped. Returns its URL.
pub(crate) async fn serve(router: axum::Router) -> Result<(String, AbortOnDropHandle<std::io::Result<()>>)> {
    let listener = tokio::net::TcpListener::bind(mooncake_testing::reserve_port()).await?;
    let url = format!("http://{}", listener.local_addr()?);
    Ok((
        url,
        AbortOnDropHandle::new(tokio::spawn(axum::serve(listener, router).into_future())),
    ))
}

/// The part of `data` that the request asks for.
pub(crate) fn ranged(request: &Request, data: &[u8]) -> Response {
    let Some(range) = request.headers().get("range") else {
        return data.to_vec().into_response();
    };
    let (first, last) = range.to_str().unwrap()["bytes=".len()..].split_once('-').unwrap();
    let (first, last) = (first.parse().unwrap(), last.parse().unwrap_or(data.len() - 1));
    let range = [("content-range", format!("bytes {first}-{last}/{}", data.len()))];
    (StatusCode::PARTIAL_CONTENT, range, data[first..=last].to_vec()).into_response()
}

/// Runs `scripts/test-sources.sh` and returns the path that it prints.
pub(crate) async fn install(args: &[&str]) -> Result<String> {
    let script = "../scripts/test-sources.sh";
    run(script, args, Path::new(".")).await
}

/// Runs a program in `dir` and returns what it prints.
async fn run(program: &str, args: &[&str], dir: &Path) -> Result<String> {
    let mut command = tokio::process::Command::new(program);
    let output = command.args(args).current_dir(dir).output().await?;
    ensure!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8(output.stdout)?.trim().into())
}

fn request(source: &str) -> Value {
    json!({"source": source, "selector": {}})
}

/// Builds a request with the manifest that an earlier release made for a bucket's directory. It has that release's
/// default revision, unless `model` has one. Each object is given as its name, size, version and, since 0.6.0, listed
/// modification time.
fn earlier_request<const N: usize>(
    nodes: &[String],
    source: &str,
    model: Value,
    objects: [(&str, usize, String, Option<String>); N],
) -> Result<Value> {
    let entries =
        Vec::from_iter(
            objects
                .iter()
                .map(|(name, size, version, _)| mooncake_model_files::Entry {
                    path: name.to_string(),
                    size_bytes: *size as u64,
                    checksum: Some(format!("source-version:{version}")),
                    url: format!("{source}{name}"),
                }),
        );
    let location = Digest::sha256(format!("{}?", source.trim_end_matches('/')).as_bytes());
    let derived = ModelSpec {
        revision: Some(mooncake_model_files::fingerprint(&location.to_string(), &entries)),
        provider: Some("s3".into()),
        ..ModelSpec::default()
    };
    let mut manifest = json!(mooncake_model_files::manifest(
        &serde_json::from_value(model)?,
        derived,
        entries,
        None
    ));
    for (index, (.., time)) in objects.iter().enumerate() {
        if let Some(time) = time {
            manifest["files"][index]["artifact"] = json!({"artifact_key": time});
        }
    }
    let model = Value::from_iter(
        ["model_id", "revision", "format", "provider"].map(|key| (key, manifest[key].clone())),
    );
    Ok(json!({"model": model, "manifest": manifest, "seed_node_id": nodes[0], "target_nodes": nodes}))
}

/// Completes a job and compares all three copies with `expected`.
async fn distribute(cluster: &mut Cluster, body: &Value, expected: &Path) -> Result<Value> {
    let job = cluster.complete(body, JOB).await?;
    for node in 0..3 {
        let path = cluster.placement(&job, node)["local_path"]
            .as_str()
            .with_context(|| format!("{job:#}"))?;
        Model::existing(expected, "expected").assert_equal(path)?;
    }
    assert!(!job.to_string().contains(SECRET));
    Ok(job)
}

/// Checks that node 0 cannot list `source`, and that the response contains `why`.
async fn refused(cluster: &Cluster, source: &str, why: &str) -> Result<()> {
    let mut body = request(source);
    body["seed_node_id"] = json!(cluster.nodes[0]);
    let url = format!("{}/api/v1/model-distribution/jobs", cluster.endpoints[0]);
    let response = cluster.http.post(url).json(&body).send().await?;
    let (status, text) = (response.status(), response.text().await?);
    assert!(
        !status.is_success() && text.contains(why) && !text.contains(SECRET),
        "{source}: {status} {text}"
    );
    Ok(())
}

/// Checks that the request is refused or its job fails, and that the response contains `why`.
async fn fails(cluster: &mut Cluster, body: &Value, why: &str) -> Result<()> {
    let (_, mut response) = cluster.post_job(body).await?;
    if let Some(id) = response["job_id"].as_str().map(str::to_owned) {
        response = cluster.wait_ended(&id, JOB).await?;
        assert_eq!(response["status"], "failed", "{why}: {response:#}");
    }
    assert!(response.to_string().contains(why), "{why}: {response:#}");
    Ok(())
}

/// Waits until the node has the pin or model, and compares its files with `expected`.
async fn assert_pinned(cluster: &Cluster, node: usize, name: &str, expected: &Path) -> Result<()> {
    let root = format!("--root={}", cluster.roots[node].display());
    let (_, path, errors) = cluster.ctl(&[], &["wait", name, &root, "--max-wait=2m"]).await?;
    Model::existing(expected, "expected")
        .assert_equal(path.trim())
        .context(errors)
}

/// A directory with these files.
fn directory(files: &[(&str, &[u8])]) -> Result<tempfile::TempDir> {
    let dir = tempfile::tempdir()?;
    for (path, data) in files {
        let file = dir.path().join(path);
        std::fs::create_dir_all(file.parent().context("a parent")?)?;
        std::fs::write(file, data)?;
    }
    Ok(dir)
}

/// Random bytes with an odd period, so that no two blocks are equal.
fn noise(size: usize) -> Vec<u8> {
    let mut data = rand::random::<[u8; 251]>().repeat(size.div_ceil(251));
    data.truncate(size);
    data
}

/// Checks that [`SECRET`] is in no log, data directory or store, and not in a fresh backup.
async fn assert_no_secret(mut cluster: Cluster) -> Result<()> {
    let backup = cluster.dir().join("backup.mcb").display().to_string();
    let (code, _, errors) = cluster
        .ctl(&[0, 1, 2], &["cluster", "snapshot", "save", &backup])
        .await?;
    assert_eq!(code, 0, "{errors}");
    cluster
        .masters
        .iter_mut()
        .chain(&mut cluster.clients)
        .for_each(|process| process.kill());
    let found = std::process::Command::new("grep")
        .args(["-rlF", SECRET])
        .arg(cluster.dir())
        .output()?;
    assert_eq!(found.status.code(), Some(1), "{found:?}");
    Ok(())
}

#[tokio::test]
async fn a_directory_a_file_and_a_url_need_no_manifest() -> Result<()> {
    let mut bed = Bed::start(
        "plain",
        &[("a b#%.json", 53), ("empty", 0), ("sub/w.gguf", 3 << 20)],
        None,
    )
    .await?;
    let (directory, cluster) = (bed.model.directory.clone(), &mut bed.cluster);
    let (source, sub) = (directory.display().to_string(), directory.join("sub"));
    let first = distribute(cluster, &request(&source), &directory).await?;
    distribute(cluster, &request(&format!("{source}/sub/w.gguf")), &sub).await?;
    let url = format!("{}/sub/", bed.source.url.trim_end_matches('/'));
    distribute(cluster, &request(&format!("{url}w.gguf")), &sub).await?;

    let mut elsewhere = request(&format!("{source}/"));
    elsewhere["seed_node_id"] = json!(cluster.nodes[2]);
    assert_eq!(
        distribute(cluster, &elsewhere, &directory).await?["model_ref"],
        first["model_ref"]
    );
    std::fs::write(directory.join("a b#%.json"), [b'x'; 53])?;
    assert_ne!(
        distribute(cluster, &request(&source), &directory).await?["model_ref"],
        first["model_ref"]
    );

    refused(cluster, &url, "cannot be listed").await?;
    let outside = tempfile::tempdir()?;
    refused(cluster, &outside.path().display().to_string(), "--allow-source").await?;
    std::os::unix::fs::symlink(outside.path(), directory.join("link"))?;
    refused(cluster, &source, "--allow-source").await
}

#[tokio::test]
async fn bsd_style_checksum_is_verified_and_a_digest_of_the_wrong_length_is_rejected() -> Result<()> {
    let mut bed = Bed::start("spelling", &[("w.bin", 1000)], None).await?;
    let mut body = bed.request("spelling", 0, &[0])?;
    body["manifest"]["files"][0]["checksum"] = json!("a".repeat(63));
    let (status, problem) = bed.cluster.post_job(&body).await?;
    assert!(
        status == 400 && problem.to_string().contains("invalid_checksum"),
        "{status} {problem}"
    );
    body["manifest"]["files"][0]["checksum"] = json!(format!("SHA256 (w.bin) = {}", "a".repeat(64)));
    let job = bed.end_of(&body).await?;
    assert!(
        job["status"] == "failed" && job.to_string().contains("expected sha256:"),
        "{job:#}"
    );
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn every_node_stages_one_version_of_a_source_that_changed_half_way() -> Result<()> {
    for case in ["seed-killed", "new-job", "new-seed"] {
        let mut bed = Bed::start(case, &[("w.bin", 16 << 20)], None).await?;
        let mut body = bed.request(case, 0, &[0, 1, 2])?;
        body["manifest"]["files"][0]["checksum"] = Value::Null;
        bed.source.hold_at(8 << 20);
        bed.cluster.create(&body).await?;
        for node in 0..3 {
            bed.wait_journaled(node, 2 << 20).await?;
        }
        if case == "seed-killed" {
            bed.cluster.clients[0].kill();
        } else {
            bed.cluster.cancel_at(0, case).await?;
            body["job_id"] = json!("second");
            body["seed_node_id"] = json!(bed.cluster.nodes[usize::from(case == "new-seed")]);
        }
        bed.wait_source_left().await?;
        bed.source.behave(Behaviour::Changed);
        bed.source.release();
        let url = body["manifest"]["files"][0]["download_url"]
            .as_str()
            .context("download_url")?;
        let expected = tempfile::tempdir()?;
        std::fs::write(
            expected.path().join("w.bin"),
            bed.cluster.http.get(url).send().await?.bytes().await?,
        )?;
        if case == "seed-killed" {
            bed.cluster.clients[0].start()?;
        }
        distribute(&mut bed.cluster, &body, expected.path())
            .await
            .context(case)?;
    }
    Ok(())
}
