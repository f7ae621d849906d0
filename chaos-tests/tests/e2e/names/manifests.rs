//! Manifests that a control plane writes for a hub's commit, combined with the hub's own listing of that commit.

use super::*;
use crate::bed::JOB;
use mooncake_proto::digest::Digest;
use serde_json::json;

impl Hubs {
    /// The RFC's request for some files of a commit on node 0, in chunks of 1 MiB. `url` has `PATH` in place of each path.
    fn request(&self, commit: &str, paths: &str, url: &str) -> Value {
        let file = |path: &str| {
            let data = self.upstream.lock().file(commit, path);
            json!({
                "path": path, "size_bytes": data.len(), "checksum": Digest::sha256(&data).to_string(),
                "download_url": url.replace("PATH", path),
                "chunk_layout": {"chunk_size_bytes": 1 << 20, "chunk_count": data.len().div_ceil(1 << 20), "object_prefix": path},
            })
        };
        let files = Vec::from_iter(paths.split(' ').map(file));
        let model =
            json!({"model_id": REPO, "revision": commit, "format": "safetensors", "provider": "huggingface"});
        let mut manifest = model.clone();
        manifest["total_size_bytes"] = files
            .iter()
            .filter_map(|file| file["size_bytes"].as_u64())
            .sum::<u64>()
            .into();
        manifest["files"] = files.into();
        json!({"model": model, "manifest": manifest, "seed_node_id": "n0:1", "target_nodes": ["n0:1"]})
    }

    /// A signed URL of the commit's files, for [`Self::request`].
    fn mirror(&self, commit: &str) -> String {
        format!(
            "{}/{REPO}/resolve/{commit}/PATH?signature=secret",
            self.upstream_url.trim_end_matches('/')
        )
    }

    async fn complete(&mut self, request: &Value) -> Result<Value> {
        let cluster = &mut self.fleet.cluster;
        let job = cluster.create(request).await?;
        let job = cluster.wait_ended(job["job_id"].as_str().unwrap(), JOB).await?;
        ensure!(job["status"] == "completed", "{job:#}");
        Ok(job)
    }
}

#[tokio::test]
async fn manifest_with_same_content_reuses_the_stored_layout_but_other_object_ids_conflict() -> Result<()> {
    let mut hubs = Hubs::start(1, &[""]).await?;
    let commit = hubs.push("main", MODEL);
    hubs.fleet.ok("distribute hf://Org/m --all --watch").await?;
    let route = format!(
        "/api/v1/models/manifest?model_id={REPO}&revision={commit}&format=safetensors&provider=huggingface"
    );
    let stored = hubs.fleet.cluster.get(&route).await?;
    let mut request = hubs.request(&commit, MODEL, &hubs.mirror(&commit));
    let job = hubs.complete(&request).await?;
    assert!(job["warnings"].to_string().contains("layout_kept"), "{job:#}");
    assert_eq!(hubs.fleet.cluster.get(&route).await?, stored);

    request["manifest"]["files"][0]["artifact"] = json!({"object_ids": ["config.json/mine"]});
    let (status, problem) = hubs.fleet.cluster.post_job(&request).await?;
    let detail = problem["detail"].as_str().unwrap_or_default();
    assert!(
        status == 409 && detail.contains("GET /api/v1/models/manifest") && !detail.contains("other content"),
        "{problem}"
    );

    request["manifest"] = stored["manifest"].clone();
    for file in request["manifest"]["files"].as_array_mut().unwrap() {
        file["download_url"] = hubs
            .mirror(&commit)
            .replace("PATH", file["path"].as_str().unwrap())
            .into();
    }
    let job = hubs.complete(&request).await?;
    assert!(!job["warnings"].to_string().contains("layout_kept"), "{job:#}");
    let counted = "mooncake_job_duration_seconds_count{status=\"completed\"}";
    eventually("each job is counted once", async || {
        Ok(hubs.fleet.cluster.master_metric(0, counted).await? == 3)
    })
    .await
}

#[tokio::test]
async fn manifest_comes_in_pages_and_sources_are_shown_without_signatures() -> Result<()> {
    let mut hubs = Hubs::start(1, &[""]).await?;
    let commit = hubs.push("main", MODEL);
    let mut request = hubs.request(&commit, MODEL, &hubs.mirror(&commit));
    let chunks = 1 << 14;
    request["manifest"]["files"][1]["chunk_layout"] =
        json!({"chunk_size_bytes": 128, "chunk_count": chunks, "object_prefix": "p".repeat(500)});
    let job = hubs.complete(&request).await?;
    let described = hubs.fleet.json("models get Org/m").await?;
    let directory = hubs.mirror(&commit).replace("PATH?signature=secret", "");
    assert!(
        job["source"] == directory && described["source"] == directory,
        "{job:#}"
    );
    let files = described["manifest"]["files"].as_array().unwrap();
    assert_eq!(files.len(), 2);
    assert_eq!(
        files[1]["artifact"]["object_ids"].as_array().unwrap().len(),
        chunks
    );
    let checksum = request["manifest"]["files"][1]["checksum"].as_str().unwrap();
    hubs.fleet.prints("models get Org/m", checksum).await?;
    for command in ["models", "jobs", "models get Org/m"] {
        assert!(!hubs.fleet.json(command).await?.to_string().contains("secret"));
    }
    Ok(())
}

#[tokio::test]
async fn pull_through_completes_a_manifest_that_has_only_some_files_of_its_commit() -> Result<()> {
    let mut hubs = Hubs::start(1, &[PULLS; 2]).await?;
    for (staged, other, is_mirrored) in [
        (MODEL, "tokenizer.json", false),
        (MODEL, "tokenizer.json", true),
        ("config.json", "model.safetensors", false),
    ] {
        let commit = hubs.push("main", &format!("{MODEL} tokenizer.json"));
        let url = match is_mirrored {
            true => hubs.mirror(&commit),
            false => format!("hf://{REPO}@{commit}/PATH"),
        };
        hubs.complete(&hubs.request(&commit, staged, &url)).await?;
        for node in [0, 1] {
            hubs.download(node, &commit, other, &commit).await?;
            hubs.download(node, &commit, "config.json", &commit).await?;
        }
        let absent = hubs
            .get(0, &format!("{REPO}/resolve/{commit}/absent.json"))
            .await?;
        assert!(absent.status() == 404 && absent.headers()["x-repo-commit"] == commit);
    }

    // While the hub is down, staged files are served, and no other file is reported as permanently absent.
    let commit = hubs.push("main", &format!("{MODEL} tokenizer.json"));
    hubs.complete(&hubs.request(&commit, MODEL, &hubs.mirror(&commit)))
        .await?;
    hubs.upstream.lock().is_down = true;
    hubs.download(1, &commit, "model.safetensors", &commit).await?;
    let unknown = hubs
        .get(0, &format!("{REPO}/resolve/{commit}/tokenizer.json"))
        .await?;
    assert!(unknown.status() == 404 && !unknown.headers().contains_key("x-repo-commit"));
    Ok(())
}

#[tokio::test]
async fn hub_source_gets_a_subset_revision_if_a_smaller_manifest_has_its_commit() -> Result<()> {
    let mut hubs = Hubs::start(1, &[""]).await?;
    let commit = hubs.push("main", "config.json generation_config.json model.safetensors");
    let request = hubs.request(&commit, MODEL, &hubs.mirror(&commit));
    let job = hubs.complete(&request).await?;
    let fleet = &hubs.fleet;
    fleet.ok("pin create chat hf://Org/m --all --watch").await?;
    let revision =
        async || anyhow::Ok(fleet.json("pin get chat").await?["current"]["model_ref"]["revision"].clone());
    let subset = revision().await?;
    assert!(
        subset.as_str().unwrap().starts_with(&format!("{commit}-")),
        "{subset}"
    );
    hubs.download(0, "main", "generation_config.json", &commit)
        .await?;
    hubs.cached(0, "main", "generation_config.json", &commit).await?;
    let own = fleet.cluster.placement(&job, 0)["local_path"].as_str().unwrap();
    assert_eq!(fs::read_dir(own)?.count(), 2);

    // Deleting the caller's version must not cause a rollout of the pin.
    fleet
        .ok(&format!("models delete Org/m@{commit} --all --yes"))
        .await?;
    fleet.ok("pin update chat hf://Org/m --watch").await?;
    assert_eq!(revision().await?, subset);
    Ok(())
}

#[tokio::test]
async fn files_from_the_hub_are_served_instead_of_unverified_manifest_files_of_the_same_commit() -> Result<()>
{
    let mut hubs = Hubs::start(1, &[""]).await?;
    let [tuned, commit] = ["tuned", "main"].map(|name| hubs.push(name, MODEL));
    let mut request = hubs.request(&commit, MODEL, &hubs.mirror(&tuned));
    for file in request["manifest"]["files"].as_array_mut().unwrap() {
        file["checksum"] = "dummy".into();
    }
    hubs.complete(&request).await?;
    hubs.fleet.ok("distribute hf://Org/m --all --watch").await?;
    hubs.cached(0, "main", "model.safetensors", &commit).await?;
    hubs.download(0, "main", "model.safetensors", &commit).await
}
