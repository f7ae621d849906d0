//! OCI artifacts that `oras` has pushed to a real registry.

mod server;

use super::*;
use crate::bed::staged_bytes;
use axum::{extract::State, response::Redirect};
use mooncake_proto::digest::Digest;
use mooncake_testbed::model::final_directories;
use mooncake_testing::eventually;
use server::{Registry, auth};
use std::{os::unix::fs::PermissionsExt, sync::Arc};

#[tokio::test]
#[ignore = "slow"]
async fn a_real_model_equals_oras_pull_while_its_tag_moves_and_tokens_expire() -> Result<()> {
    let id = "sentence-transformers/all-MiniLM-L6-v2";
    let model = install(&["snapshot", id, "*.json", "*.txt", "*.safetensors"]).await?;
    let files = Vec::from_iter(mooncake_testbed::model::tree(model.as_ref())?.into_keys()).join(" ");
    let (registry, pulled) = (Registry::start().await?, tempfile::tempdir()?);
    registry
        .oras(&format!("push /team/mini:v1 {files}"), model.as_ref())
        .await?;
    registry.oras("pull /team/mini:v1", pulled.path()).await?;
    let digest = registry.oras("resolve /team/mini:v1", pulled.path()).await?;
    let next = directory(&[("config.json", b"{}")])?;
    registry
        .oras("push /team/mini:next config.json", next.path())
        .await?;
    let mut cluster = registry.cluster().await?;
    // At this rate, the download outlasts the lifetimes of two tokens.
    let flags = ["--download-limit=7MiB", "--source-connections=1"];
    cluster.clients[0].args_mut().extend(flags.map(String::from));
    restart(&mut cluster, 0, &[]).await?;
    registry.behaviour.lock().hides_lifetime = true;

    let (source, seed) = (
        format!("oci://{}/team/mini:v1", registry.host),
        cluster.nodes[0].clone(),
    );
    let body = json!({"job_id": "moved", "source": source, "selector": {}, "seed_node_id": seed});
    cluster.create(&body).await?;
    cluster
        .wait_job("moved", JOB, |job| staged_bytes(job, &seed) > 0)
        .await?;
    let (tokens, since) = (registry.behaviour.lock().tokens, std::time::Instant::now());
    registry.oras("tag /team/mini:next v1", next.path()).await?;
    assert_ne!(cluster.job("moved").await?["status"], "completed");
    let job = distribute(&mut cluster, &body, pulled.path()).await?;
    assert_eq!(
        job["model_ref"],
        json!({"provider": "oci", "model_id": "team/mini", "revision": &digest[7..], "format": "safetensors"})
    );
    let renewals = registry.behaviour.lock().tokens - tokens;
    let most = 7 + since.elapsed().as_secs() as usize / 4;
    assert!(
        (1..=most).contains(&renewals),
        "{renewals} tokens in mid-download"
    );

    distribute(&mut cluster, &request(&source), next.path()).await?;
    let pinned = distribute(
        &mut cluster,
        &request(&format!("{source}@{digest}")),
        pulled.path(),
    )
    .await?;
    assert_eq!(pinned["model_ref"], job["model_ref"]);
    assert_no_secret(cluster).await
}

/// A blob, and whether each link to it was used.
type Links = (Arc<Vec<u8>>, Arc<parking_lot::Mutex<Vec<bool>>>);

/// A registry that redirects to links on its own host, which expire when they are used. The repository `realm` names a
/// token service at a URL that would be refused as a redirect's target.
async fn odd(State((data, links)): State<Links>, request: Request) -> Response {
    let (path, mut links) = (request.uri().path(), links.lock());
    let challenge = [("www-authenticate", r#"Bearer realm="ftp://127.0.0.1:1/token""#)];
    match path[1..].parse::<usize>() {
        Ok(link) if std::mem::replace(&mut links[link], true) => StatusCode::UNAUTHORIZED.into_response(),
        Ok(_) => ranged(&request, &data),
        Err(_) if path.starts_with("/v2/m/") => {
            links.push(false);
            Redirect::temporary(&format!("/{}", links.len() - 1)).into_response()
        }
        Err(_) if path.starts_with("/v2/unsigned/") => StatusCode::PRECONDITION_FAILED.into_response(),
        Err(_) => (StatusCode::UNAUTHORIZED, challenge).into_response(),
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn registry_source_handles_redirects_wrong_blobs_formats_and_credentials() -> Result<()> {
    let registry = Registry::start().await?;
    let mut cluster = registry.cluster().await?;
    let push = async |name: &str| {
        let dir = directory(&[("sub/w.bin", &noise(5 << 20)), ("config.json", name.as_bytes())])?;
        registry
            .oras(&format!("push /{name}:latest sub/w.bin config.json"), dir.path())
            .await?;
        anyhow::Ok(dir)
    };
    let redirected = |name: &str| request(&format!("oci://{}/{name}", registry.redirecting));
    let source = |name: &str| format!("oci://{}/{name}", registry.host);

    let model = push("team/a").await?;
    let mut renamed = request(&source("team/a"));
    renamed["model"] = json!({"revision": "v1"});
    fails(&mut cluster, &renamed, "files of latest").await?;
    registry.behaviour.lock().corrupts = true;
    fails(&mut cluster, &redirected("team/a"), "expected sha256:").await?;
    assert!(
        cluster
            .roots
            .iter()
            .all(|root| final_directories(root).is_empty())
    );
    registry.behaviour.lock().corrupts = false;
    distribute(&mut cluster, &redirected("team/a"), model.path()).await?;
    registry.behaviour.lock().ignores_ranges = true;
    distribute(&mut cluster, &redirected("team/b"), push("team/b").await?.path()).await?;
    assert!(!registry.behaviour.lock().storage_saw_credentials);

    // A layer that the nodes have is not downloaded again.
    std::fs::write(model.path().join("config.json"), "changed")?;
    registry
        .oras("push /team/a:v2 sub/w.bin config.json", model.path())
        .await?;
    registry.behaviour.lock().storage_requests = 0;
    distribute(&mut cluster, &redirected("team/a:v2"), model.path()).await?;
    assert_eq!(
        registry.behaviour.lock().storage_requests,
        2,
        "the header of the weights, and config.json"
    );
    // A tag works as a revision name, and `latest` is the default one.
    assert_pinned(&cluster, 1, "team/a@v2", model.path()).await?;
    let latest = directory(&[
        ("sub/w.bin", &std::fs::read(model.path().join("sub/w.bin"))?),
        ("config.json", b"team/a"),
    ])?;
    assert_pinned(&cluster, 1, "team/a", latest.path()).await?;

    registry
        .oras("push /team/packed:latest sub config.json", model.path())
        .await?;
    distribute(&mut cluster, &request(&source("team/packed")), model.path()).await?;
    let mut unpacked = request(&source("team/packed"));
    unpacked["exclude"] = json!(["sub"]);
    distribute(
        &mut cluster,
        &unpacked,
        directory(&[("config.json", b"changed")])?.path(),
    )
    .await?;

    let bomb = directory(&[("sub/zeros", &vec![0; 65 << 20])])?;
    registry.oras("push /team/bomb:latest sub", bomb.path()).await?;
    refused(&cluster, &source("team/bomb"), "more than 64 MiB").await?;

    let (plain, empty) = (directory(&[("w.bin", b"plain")])?, registry.path("empty.json"));
    std::fs::write(&empty, "{}")?;
    let command = format!(
        "push /team/deep/plain:latest --config={empty}:application/vnd.oci.image.config.v1+json w.bin"
    );
    registry.oras(&command, plain.path()).await?;
    let job = distribute(&mut cluster, &request(&source("team/deep/plain")), plain.path()).await?;
    assert!(
        job["warnings"].to_string().contains(r#"--model-id \"deep/plain"#),
        "{job:#}"
    );

    // Without `latest`, pull-through takes the pinned tag, not the newest.
    let hubs = crate::hub::enable_hubs(&mut cluster, &["--hub-pull-through"]).await?;
    cluster.wait_ready().await?;
    for (tag, command) in [("v1", "pin create t"), ("canary", "distribute")] {
        let dir = directory(&[("config.json", tag.as_bytes())])?;
        registry
            .oras(&format!("push /team/t:{tag} config.json"), dir.path())
            .await?;
        let command = format!("{command} {}:{tag} --all --watch", source("team/t"));
        let (code, _, errors) = cluster.ctl(&[0], &Vec::from_iter(command.split(' '))).await?;
        assert_eq!(code, 0, "{errors}");
    }
    for (revision, content) in [("main", "v1"), ("canary", "canary")] {
        let url = format!("{}/team/t/resolve/{revision}/config.json", hubs[0]);
        assert_eq!(cluster.http.get(url).send().await?.text().await?, content);
    }

    // Push the layer formats of other tools, each behind an image index.
    let blob = directory(&[("blob", b"GGUF")])?;
    registry.oras("push /team/formats:blob blob", blob.path()).await?;
    let describe = |kind: &str, data: &[u8]| {
        let (kind, digest) = (
            format!("application/vnd.{kind}"),
            format!("sha256:{}", Digest::sha256(data)),
        );
        json!({"mediaType": kind, "digest": digest, "size": data.len()})
    };
    for (kind, annotation, path) in [
        ("cncf.model.weight.v1.raw", "org.cncf.model.filepath", "q4/w.gguf"),
        ("docker.ai.gguf.v3", "other", "model.gguf"),
        ("ollama.image.model", "other", "model.gguf"),
    ] {
        let mut layer = describe(kind, b"GGUF");
        layer["annotations"] = json!({annotation: path});
        let manifest = json!({
            "schemaVersion": 2, "mediaType": "application/vnd.oci.image.manifest.v1+json",
            "config": describe("oci.empty.v1+json", b"{}"), "layers": [layer],
        })
        .to_string();
        let index = json!({
            "schemaVersion": 2, "mediaType": "application/vnd.oci.image.index.v1+json",
            "manifests": [describe("oci.image.manifest.v1+json", manifest.as_bytes())],
        });
        for document in [manifest, index.to_string()] {
            std::fs::write(blob.path().join("document"), document)?;
            registry
                .oras("manifest push /team/formats:latest document", blob.path())
                .await?;
        }
        let expected = directory(&[(path, b"GGUF")])?;
        distribute(&mut cluster, &request(&source("team/formats")), expected.path()).await?;
    }

    refused(&cluster, &source("team/a:typo"), "MANIFEST_UNKNOWN").await?;
    refused(&cluster, "oci://127.0.0.1:1/team/a", "--allow-source").await?;
    let host = &registry.host;
    registry.configure(&json!({"auths": {host: {"auth": auth("node", &format!("{SECRET}x"))}}}))?;
    refused(&cluster, &source("team/a"), "are valid").await?;
    let [right, wrong] = [SECRET, "wrong"].map(|password| json!({"auth": auth("node", password)}));
    registry.configure(&json!({"auths": {host: wrong, format!("{host}/team/own"): right, format!("https://{host}/team"): wrong}}))?;
    distribute(
        &mut cluster,
        &request(&source("team/own")),
        push("team/own").await?.path(),
    )
    .await?;
    refused(&cluster, &source("team/a"), "are valid").await?;
    registry.configure(&json!({}))?;
    refused(&cluster, &source("team/a"), "no credentials").await?;
    distribute(
        &mut cluster,
        &request(&source("public/c")),
        push("public/c").await?.path(),
    )
    .await?;
    registry.configure(&json!({"auths": {host: {"auth": auth("x", ""), "identitytoken": SECRET}}}))?;
    distribute(
        &mut cluster,
        &request(&source("team/d")),
        push("team/d").await?.path(),
    )
    .await?;

    // The helper's first call fails.
    registry.configure(&json!({"credHelpers": {host: "test"}}))?;
    refused(&cluster, &source("team/a"), "docker-credential-test").await?;
    let (helper, login) = (
        registry.path("docker-credential-test"),
        json!({"Username": "node", "Secret": SECRET}),
    );
    let script = format!(
        "#!/bin/sh\nmkdir \"$0.called\" && exit 1\n[ \"$1 $(cat)\" = 'get {host}' ] && echo '{login}'"
    );
    std::fs::write(&helper, script)?;
    std::fs::set_permissions(&helper, std::fs::Permissions::from_mode(0o755))?;
    distribute(
        &mut cluster,
        &request(&source("team/e")),
        push("team/e").await?.path(),
    )
    .await?;

    let (data, links) = (Arc::new(noise(33 << 20)), Arc::default());
    let (url, _server) = serve(
        axum::Router::new()
            .fallback(odd)
            .with_state((data.clone(), links)),
    )
    .await?;
    let other = url.replace("http://", "oci://");
    cluster.clients[0]
        .args_mut()
        .push(format!("--allow-source={other}"));
    restart(&mut cluster, 0, &[]).await?;
    refused(&cluster, &format!("{other}/realm"), "has its token realm at").await?;
    let digest = Digest::sha256(&data);
    for reference in [
        ":v1".into(),
        format!("@sha256:{digest}"),
        format!("/@blobs/sha256:{digest}"),
    ] {
        refused(&cluster, &format!("{other}/unsigned{reference}"), "a policy").await?;
    }
    let expected = directory(&[(&digest.to_string(), &data)])?;
    distribute(
        &mut cluster,
        &request(&format!("{other}/m/@blobs/sha256:{digest}")),
        expected.path(),
    )
    .await?;

    // This address reaches the same server, and does not count as loopback.
    let remote = other.replace("127.0.0.1", "0.0.0.0");
    let blob = format!("{remote}/m/@blobs/sha256:{digest}");
    cluster.clients[0]
        .args_mut()
        .push(format!("--allow-source={remote}"));
    restart(&mut cluster, 0, &[("NO_PROXY", "*"), ("no_proxy", "*")]).await?;
    refused(&cluster, &blob, "--plain-http-registry").await?;
    let flag = remote.replace("oci://", "--plain-http-registry=");
    let links = remote.replace("oci://", "--allow-source=http://");
    cluster.clients[0].args_mut().extend([flag, links]);
    restart(&mut cluster, 0, &[]).await?;
    distribute(&mut cluster, &request(&blob), expected.path()).await?;
    assert_no_secret(cluster).await
}

#[tokio::test]
async fn server_that_presents_a_ca_certificate_causes_an_error_with_useful_advice() -> Result<()> {
    let (key, mut params) = (
        rcgen::KeyPair::generate()?,
        rcgen::CertificateParams::new(["127.0.0.1".into()])?,
    );
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let certificate = params.self_signed(&key)?;
    let trusted = directory(&[("ca.pem", certificate.pem().as_bytes())])?;
    let ca = format!("{}/ca.pem", trusted.path().display());
    let cluster = cluster_of(1, &["oci://"], &[("SSL_CERT_FILE", &ca)]).await?;
    let (url, _server) = server::serve_tls(axum::Router::new(), &certificate, &key).await?;
    refused(&cluster, &(url.replace("https:", "oci:") + "/m"), "CA:FALSE").await
}
