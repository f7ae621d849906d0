//! Nodes with trusted keys, and models that the real `model_signing` has signed.

use super::*;
use crate::{
    hub::{enable_hubs, engine},
    names::upstream::{REPO, Upstream, respond},
};
use mooncake_testbed::{cluster::run_to_end, model::final_directories};
use mooncake_testing::eventually;
use std::fs;
use tempfile::TempDir;

/// Key pairs: `release` (P-256), `team` (P-384) and `stranger`.
struct Signer {
    tool: String,
    keys: TempDir,
}

impl Signer {
    async fn new() -> Result<Self> {
        let keys = tempfile::tempdir()?;
        for (name, curve) in [
            ("release", "prime256v1"),
            ("team", "secp384r1"),
            ("stranger", "prime256v1"),
        ] {
            let script = format!(
                "openssl ecparam -genkey -noout -name {curve} -out {name}.key && \
                 openssl ec -in {name}.key -pubout -out {name}.pub"
            );
            run("sh", &["-c", &script], keys.path()).await?;
        }
        let tool = install(&["model-signing"]).await?;
        Ok(Self { tool, keys })
    }

    fn public(&self, key: &str) -> String {
        format!("{}/{key}.pub", self.keys.path().display())
    }

    /// Makes a signed model in `parent`.
    async fn model(&self, parent: &Path, name: &str, key: &str) -> Result<String> {
        let dir = parent.join(name);
        let files = directory(&[
            ("sub/w.bin", &noise(3 << 20)),
            ("config.json", name.as_bytes()),
            ("empty", b""),
        ])?;
        copy(files.path(), &dir).await?;
        let (dir, key) = (dir.display().to_string(), format!("--private_key={key}.key"));
        let signature = format!("--signature={dir}/model.sig");
        run(
            &self.tool,
            &["sign", "key", &dir, &key, &signature],
            self.keys.path(),
        )
        .await?;
        Ok(dir)
    }

    async fn verify(&self, dir: &str, key: &str) -> Result<(i32, String, String)> {
        let args = ["verify-signature", dir, "--key", &self.public(key)];
        run_to_end("mooncakectl", &args.map(str::to_owned)).await
    }
}

async fn copy(from: impl AsRef<Path>, to: &Path) -> Result<String> {
    let to = to.display().to_string();
    run("cp", &["-r", ".", &to], from.as_ref()).await?;
    Ok(to)
}

async fn trust(cluster: &mut Cluster, node: usize, keys: &[String]) -> Result<()> {
    let flags = keys.iter().map(|key| format!("--trusted-key={key}"));
    cluster.clients[node].args_mut().extend(flags);
    restart(cluster, node, &[]).await
}

#[tokio::test]
#[ignore = "slow"]
async fn a_push_needs_a_signature_like_any_source() -> Result<()> {
    let (signer, models) = (Signer::new().await?, tempfile::tempdir()?);
    let flags = format!(
        "{} --trusted-key={}",
        crate::pushes::ACCEPTS,
        signer.public("release")
    );
    let fleet = crate::fleet::Fleet::start(&[&flags, &flags]).await?;
    let stranger = signer.model(models.path(), "stranger", "stranger").await?;
    fleet
        .fails(&format!("push {stranger} --pin=p --all"), 1, "not a trusted key")
        .await?;
    assert!(final_directories(&fleet.cluster.roots[0]).is_empty());
    let good = signer.model(models.path(), "good", "release").await?;
    fleet
        .ok(&format!("push {good} --pin=p --all --watch"))
        .await
        .map(drop)
}

type Damage = fn(&Path) -> std::io::Result<()>;

#[tokio::test]
#[ignore = "slow"]
async fn only_signed_models_are_staged_however_the_job_was_made() -> Result<()> {
    let (signer, models) = (Signer::new().await?, tempfile::tempdir()?);
    let (good, team, stranger) = tokio::try_join!(
        signer.model(models.path(), "good", "release"),
        signer.model(models.path(), "team", "team"),
        signer.model(models.path(), "stranger", "stranger"),
    )?;
    let (mock, mut cluster, _server) = buckets::start(&[&models.path().display().to_string()]).await?;
    // Node 0 has no keys, and stages anything.
    let keys = [
        signer.public("release"),
        format!("s3://b/team/={}", signer.public("team")),
    ];
    for node in [1, 2] {
        trust(&mut cluster, node, &keys).await?;
    }
    let (nodes, roots) = (cluster.nodes.clone(), cluster.roots.clone());

    let mut bad = vec![(stranger, "not a trusted key")];
    let damages: [(&str, Damage, &str); 5] = [
        (
            "changed",
            |dir| fs::write(dir.join("sub/w.bin"), noise(3 << 20)),
            "expected sha256:",
        ),
        (
            "added",
            |dir| fs::write(dir.join("run.py"), "x"),
            "does not cover",
        ),
        (
            "renamed",
            |dir| fs::rename(dir.join("config.json"), dir.join("other.json")),
            "does not cover",
        ),
        (
            "unsigned",
            |dir| fs::remove_file(dir.join("model.sig")),
            "has no model.sig",
        ),
        (
            "malformed",
            |dir| fs::write(dir.join("model.sig"), "{\"mediaType\""),
            "is malformed",
        ),
    ];
    for (name, damage, why) in damages {
        let dir = copy(&good, &models.path().join(name)).await?;
        damage(dir.as_ref())?;
        bad.push((dir, why));
    }
    // The node without keys does not take over as the seed after the targets have refused the model.
    mock.lock().put("bad", bad[0].0.as_ref())?;
    for source in ["s3://b/bad", &bad[0].0] {
        let args = ["distribute", source, "--to", &nodes[1..].join(","), "--watch"];
        let (code, _, errors) = cluster.ctl(&[0], &args).await?;
        assert!(code != 0 && errors.contains(bad[0].1), "{code} {errors}");
        assert!(final_directories(&roots[0]).is_empty());
    }
    cluster
        .operate(&["pin", "create", "p", &bad[2].0, "--to", &nodes[1]])
        .await?;
    eventually("the pin is refused again", async || {
        let (_, pin, _) = cluster.ctl(&[0], &["pin", "get", "p"]).await?;
        Ok((pin.contains("does not cover") && !pin.contains("failure 1")).then_some(()))
    })
    .await?;
    assert!(final_directories(&roots[0]).is_empty());
    mock.lock().put("bad", bad[4].0.as_ref())?;
    let preview = cluster
        .operate(&["distribute", "s3://b/bad", "--all", "--dry-run"])
        .await?;
    assert!(
        preview.to_string().contains("on nodes with trusted keys"),
        "{preview:#}"
    );

    for (dir, why) in &bad {
        let (code, _, errors) = signer.verify(dir, "release").await?;
        assert!(code == 1 && errors.contains(why), "{dir}: {code} {errors}");

        mock.lock().put("bad", dir.as_ref())?;
        mock.lock().sent.clear();
        fails(
            &mut cluster,
            &json!({"source": "s3://b/bad", "target_nodes": [nodes[1]], "seed_node_id": nodes[1]}),
            why,
        )
        .await?;
        assert_eq!(
            // Whether more than the file's header was downloaded.
            mock.lock().sent.get("bad/sub/w.bin") > Some(&(256 << 10)),
            dir.ends_with("changed"),
            "{dir}"
        );

        // Also submit a manifest with correct checksums. The node with keys is first the seed, then a peer's target.
        let name = dir.rsplit('/').next().context("a name")?;
        for seed in [1, 0] {
            let (job, model) = (format!("{name}-{seed}"), Model::existing(dir.as_ref(), name));
            fails(
                &mut cluster,
                &model.request(&job, dir, &nodes[seed], &[&nodes[seed], &nodes[2]])?,
                why,
            )
            .await?;
        }
    }
    // Without checksums in the manifest, only hashing reveals that a peer's copy differs from what was signed.
    let mut body = Model::existing(bad[1].0.as_ref(), "bare").request(
        "bare",
        &bad[1].0,
        &nodes[0],
        &[&nodes[0], &nodes[2]],
    )?;
    for file in body["manifest"]["files"].as_array_mut().context("files")? {
        file["checksum"] = Value::Null;
    }
    fails(&mut cluster, &body, "has changed since it was signed").await?;
    mock.lock().put("elsewhere", team.as_ref())?;
    fails(
        &mut cluster,
        &json!({"source": "s3://b/elsewhere", "target_nodes": [nodes[1]]}),
        "is not trusted for",
    )
    .await?;
    assert!(roots[1..].iter().all(|root| final_directories(root).is_empty()));

    for (dir, prefix, key) in [(&good, "good", "release"), (&team, "team/m", "team")] {
        let (code, output, errors) = signer.verify(dir, key).await?;
        assert!(code == 0 && output.contains("3 of 3"), "{output} {errors}");
        mock.lock().put(prefix, dir.as_ref())?;
        let mut body = request(&format!("s3://b/{prefix}"));
        body["seed_node_id"] = json!(nodes[0]);
        let job = distribute(&mut cluster, &body, dir.as_ref()).await?;
        for warning in ["checksum_not_checked", "source_has_no_checksums"] {
            assert!(!job.to_string().contains(warning), "{job:#}");
        }
        let name = ["model_id", "revision"].map(|part| job["model_ref"][part].as_str().unwrap_or_default());
        let (_, shown, _) = cluster.ctl(&[0], &["models", "get", &name.join("@")]).await?;
        assert!(shown.contains(&format!("{key} (sha256:")), "{shown}");
    }

    // A job's own source selects the key, even if the content came from another source.
    let mut promoted =
        json!({"source": "s3://b/elsewhere", "target_nodes": [nodes[0]], "seed_node_id": nodes[0]});
    promoted["model"] = json!({"model_id": "promoted", "revision": "1"});
    promoted["signature"] = json!(fs::read_to_string(format!("{team}/model.sig"))?);
    cluster.complete(&promoted, JOB).await?;
    (promoted["source"], promoted["target_nodes"]) = (json!("s3://b/team/m"), json!([nodes[1]]));
    cluster.complete(&promoted, JOB).await?;

    let subset = copy(&good, &models.path().join("subset")).await?;
    fs::remove_dir_all(format!("{subset}/sub"))?;
    let mut body = request("s3://b/good");
    body["exclude"] = json!(["*.bin"]);
    distribute(&mut cluster, &body, subset.as_ref()).await?;

    // Pin the same subset for a pool without nodes, and let the node without keys list it.
    let pin = format!(
        "pin create later s3://b/good --include=config.json --include=empty --selector=pool=later --seed={}",
        nodes[0]
    );
    cluster.operate(&Vec::from_iter(pin.split(' '))).await?;
    cluster
        .operate(&["nodes", "label", &nodes[2], "pool=later"])
        .await?;
    assert_pinned(&cluster, 2, "later", subset.as_ref()).await?;

    let (unsigned, detached) = (&bad[4].0, format!("{good}/model.sig"));
    mock.lock().put("detached", unsigned.as_ref())?;
    for (pin, source) in [("bucket", "s3://b/detached"), ("local", unsigned)] {
        let args = [
            "pin",
            "create",
            pin,
            source,
            "--all",
            "--signature",
            &detached,
            "--watch",
        ];
        let (code, _, errors) = cluster.ctl(&[0], &args).await?;
        assert_eq!(code, 0, "{errors}");
        assert_pinned(&cluster, 2, pin, good.as_ref()).await?;
    }
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn pull_through_serves_only_signed_repositories() -> Result<()> {
    let (signer, models) = (Signer::new().await?, tempfile::tempdir()?);
    let good = signer.model(models.path(), "good", "release").await?;
    let upstream = std::sync::Arc::<parking_lot::Mutex<Upstream>>::default();
    upstream.lock().push("unsigned", "config.json model.safetensors");
    let push = |dir: &str, digit: &str| {
        let paths = mooncake_testbed::model::tree(dir.as_ref())?.into_keys();
        let files = paths.map(|path| (path.clone(), fs::read(format!("{dir}/{path}")).unwrap()));
        // The hub adds this file, and the signature leaves it out.
        let files = files.chain([(".gitattributes".into(), vec![b'*'])]).collect();
        upstream.lock().push_files("main", &digit.repeat(40), files);
        anyhow::Ok(())
    };
    push(&good, "a")?;
    let (url, _server) = serve(axum::Router::new().fallback(respond).with_state(upstream.clone())).await?;
    let mut cluster = cluster_of(2, &["hf://"], &[("HF_ENDPOINT", &url)]).await?;
    trust(
        &mut cluster,
        0,
        &[format!("hf://Org/={}", signer.public("release"))],
    )
    .await?;
    let hubs = enable_hubs(&mut cluster, &["--hub-pull-through"]).await?;

    let url = format!("{}/{REPO}/resolve/unsigned/model.safetensors", hubs[0]);
    let response = cluster.http.get(url).send().await?;
    assert_eq!(response.status(), 403);
    assert!(response.text().await?.contains("has no model.sig"));
    assert!(upstream.lock().sent.is_empty());
    let download =
        async |dir: &str| engine(&[("HF_ENDPOINT", &hubs[0])], "download", REPO, dir.as_ref()).await;
    download(&good).await?;

    // The node without keys moves `main`. The other follows it only to a commit that its key has signed.
    let unsigned = directory(&[("config.json", b"{}"), ("model.safetensors", b"x")])?;
    let (stranger, next) = tokio::try_join!(
        signer.model(models.path(), "stranger", "stranger"),
        signer.model(models.path(), "next", "release"),
    )?;
    let unsigned = unsigned.path().display().to_string();
    // Make a model with new weights and the old signature.
    let stale = copy(&good, &models.path().join("stale")).await?;
    fs::write(format!("{stale}/sub/w.bin"), noise(3 << 20))?;
    for (digit, pushed, served) in [
        ("b", &unsigned, &good),
        ("c", &stranger, &good),
        ("e", &stale, &good),
        ("d", &next, &next),
    ] {
        push(pushed, digit)?;
        let node = &cluster.nodes[1];
        let body = json!({"source": format!("hf://{REPO}"), "target_nodes": [node], "seed_node_id": node});
        cluster.complete(&body, JOB).await?;
        eventually("the name has moved", async || {
            let catalog = fs::read_to_string(cluster.roots[0].join(mooncake_proto::catalog::FILE))?;
            Ok(catalog.contains(&digit.repeat(40)).then_some(()))
        })
        .await?;
        download(served).await.context(digit)?;
    }

    // An operator signs a commit that had only an untrusted signature. The hub endpoint then lists and serves the
    // operator's signature, which is padded so that its size tells the two apart.
    push(&stranger, "f")?;
    let ours = copy(&stranger, &models.path().join("ours")).await?;
    let bundle = format!("{ours}/model.sig");
    run(
        &signer.tool,
        &[
            "sign",
            "key",
            &ours,
            "--private_key=release.key",
            &format!("--signature={bundle}"),
        ],
        signer.keys.path(),
    )
    .await?;
    let signature = fs::read_to_string(&bundle)?.replacen('{', "{          ", 1);
    fs::write(bundle, &signature)?;
    let node = &cluster.nodes[1];
    let body = json!({"source": format!("hf://{REPO}"), "signature": signature, "target_nodes": [node], "seed_node_id": node});
    cluster.complete(&body, JOB).await?;
    let url = format!("{}/api/models/{REPO}/tree/{}", hubs[0], "f".repeat(40));
    let listed: Vec<serde_json::Value> = cluster.http.get(url).send().await?.json().await?;
    assert!(
        listed
            .iter()
            .any(|file| file["path"] == "model.sig" && file["size"] == signature.len())
    );
    eventually("the signed commit is served", async || {
        Ok(download(&ours).await.ok())
    })
    .await?;
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn unsigned_copy_staged_before_the_key_was_trusted_is_not_reused_or_linked() -> Result<()> {
    let (signer, models) = (Signer::new().await?, tempfile::tempdir()?);
    let good = signer.model(models.path(), "good", "release").await?;
    let files = directory(&[("config.json", b"{}"), ("w.bin", &noise(1 << 20))])?;
    let unsigned = copy(files.path(), &models.path().join("unsigned")).await?;
    let mut cluster = cluster(&[&models.path().display().to_string()], &[]).await?;
    let (node, pins) = (cluster.nodes[0].clone(), cluster.roots[0].join("pins"));
    distribute(&mut cluster, &request(&good), good.as_ref()).await?;
    let job = distribute(&mut cluster, &request(&unsigned), files.path()).await?;
    let staged = cluster.placement(&job, 0)["local_path"]
        .as_str()
        .context("a path")?
        .to_owned();
    cluster
        .operate(&["pin", "create", "old", &unsigned, "--to", &node])
        .await?;
    assert_pinned(&cluster, 0, "old", files.path()).await?;
    cluster
        .operate(&["pin", "create", "back", &unsigned, "--to", &node])
        .await?;
    assert_pinned(&cluster, 0, "back", files.path()).await?;
    let (code, _, errors) = cluster
        .ctl(&[0], &["pin", "update", "back", &good, "--watch"])
        .await?;
    assert_eq!(code, 0, "{errors}");
    let link = pins.join("back/current");
    eventually("the link has moved", async || {
        Ok(link.join("model.sig").exists().then_some(()))
    })
    .await?;
    trust(&mut cluster, 0, &[format!("{good}={}", signer.public("release"))]).await?;

    cluster
        .operate(&["pin", "create", "updated", &good, "--to", &node])
        .await?;
    assert_pinned(&cluster, 0, "updated", good.as_ref()).await?;
    cluster.operate(&["pin", "update", "updated", &unsigned]).await?;
    cluster
        .operate(&["pin", "create", "new", &unsigned, "--to", &node])
        .await?;
    cluster.operate(&["pin", "rollback", "back"]).await?;
    for pin in ["updated", "new", "back"] {
        eventually("the pin is refused twice", async || {
            let (_, shown, _) = cluster.ctl(&[0], &["pin", "get", pin]).await?;
            Ok((shown.contains("has no model.sig") && !shown.contains("failure 1")).then_some(()))
        })
        .await?;
    }
    assert!(!pins.join("new/current").is_symlink() && link.join("model.sig").exists());
    assert_pinned(&cluster, 0, "updated", good.as_ref()).await?;
    let fleet = cluster.get("/api/v1/fleet").await?;
    let mut nodes = fleet["nodes"].as_array().context("nodes")?.iter();
    let ready = nodes.find(|other| other["node_id"] == node).context("the node")?;
    assert_eq!(ready["ready_pins"], json!(["old", "updated"]), "{fleet:#}");

    // Without pins, nothing but the next job notices the damage.
    assert_pinned(&cluster, 0, "old", files.path()).await?;
    for pin in ["old", "new", "updated", "back"] {
        cluster.operate(&["pin", "delete", pin]).await?;
    }
    fs::remove_file(format!("{staged}/w.bin"))?;
    let body = json!({"source": unsigned, "target_nodes": [node], "seed_node_id": cluster.nodes[1]});
    fails(&mut cluster, &body, "has no model.sig").await?;
    Model::existing(files.path(), "expected").assert_equal(&staged)
}
