//! Repositories in git's SHA-256 object format, and files that have only a Xet hash.

use super::*;
use crate::{hub::engine, sources::install};
use serde_json::json;
use std::{collections::BTreeMap, path::Path};

const WEIGHTS: &str = "model.safetensors";

/// The Xet hash of a file, from Hugging Face's own library.
async fn xet_hash(file: &Path) -> Result<String> {
    let script = "import sys, hf_xet; print(hf_xet.hash_files(sys.argv[1:])[0].hash)";
    let mut python = tokio::process::Command::new(install(&["transformers"]).await?);
    let output = python.args(["-c", script]).arg(file).output().await?;
    ensure!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8(output.stdout)?.trim().into())
}

impl Hubs {
    /// Moves `name` to a new commit with one small file. The commit's id is `digit`, repeated 64 times.
    fn push_sha256(&self, name: &str, digit: &str) -> String {
        let (commit, files) = (digit.repeat(64), [("config.json".into(), digit.into())]);
        self.upstream.lock().push_files(name, &commit, files.into());
        commit
    }

    /// Moves `name` to a commit whose weights are only in Xet, under the hash of `declared`.
    async fn push_xet(&self, name: &str, served: &[u8], declared: &[u8]) -> Result<()> {
        let file = self.fleet.cluster.dir().join("declared");
        fs::write(&file, declared)?;
        let (hash, commit) = (xet_hash(&file).await?, self.push(name, "config.json"));
        let mut upstream = self.upstream.lock();
        let files = [
            ("config.json".into(), upstream.file(&commit, "config.json")),
            (WEIGHTS.into(), served.into()),
        ];
        upstream.push_files(name, &commit, files.into());
        upstream.xet_hashes.insert(WEIGHTS.into(), hash);
        Ok(())
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn transformers_loads_sha256_and_xet_repositories_from_the_hub_endpoint_and_cache() -> Result<()> {
    let snapshot = [
        "snapshot",
        "sentence-transformers/all-MiniLM-L6-v2",
        "*.json",
        "*.txt",
        "*.safetensors",
    ];
    let model = PathBuf::from(install(&snapshot).await?);
    let mut files = BTreeMap::new();
    for file in walkdir::WalkDir::new(&model)
        .into_iter()
        .flatten()
        .filter(|file| file.path().is_file())
    {
        files.insert(
            file.path().strip_prefix(&model)?.display().to_string(),
            fs::read(file.path())?,
        );
    }
    let hubs = Hubs::start(1, &[""]).await?;
    let xet = BTreeMap::from([(WEIGHTS.to_owned(), xet_hash(&model.join(WEIGHTS)).await?)]);
    let cache = hubs.fleet.cluster.roots[0]
        .join(".hub-cache")
        .display()
        .to_string();
    for (commit, xet_hashes) in [("a".repeat(64), BTreeMap::new()), ("b".repeat(40), xet)] {
        hubs.upstream.lock().push_files("main", &commit, files.clone());
        hubs.upstream.lock().xet_hashes = xet_hashes;
        hubs.fleet.ok("distribute hf://Org/m --all --watch").await?;
        hubs.expect(0, "main", &commit).await?;
        engine(&[("HF_ENDPOINT", &hubs.urls[0])], "load", REPO, &model).await?;
        hubs.cached(0, &commit, WEIGHTS, &commit).await?;
        engine(
            &[("HF_HUB_CACHE", &cache), ("HF_HUB_OFFLINE", "1")],
            "load",
            REPO,
            &model,
        )
        .await?;
    }
    Ok(())
}

#[tokio::test]
async fn sha256_commit_id_works_in_locks_subsets_and_pulls() -> Result<()> {
    let hubs = Hubs::start(1, &["", PULLS]).await?;
    let (fleet, old) = (&hubs.fleet, hubs.push_sha256("main", "1"));
    fleet.ok("pin create chat hf://Org/m --to=n0:1 --watch").await?;
    let (file, exported) = (
        fleet.cluster.dir().join("pins.yaml"),
        fleet.ok("pin export").await?,
    );
    assert!(exported.contains(&format!("{old}~for-")), "{exported}");
    fs::write(&file, exported)?;
    fleet.ok("pin delete chat").await?;
    fleet
        .ok(&format!("models delete Org/m@{old} --all --yes"))
        .await?;
    fleet.prints("models deletions --json", "[]").await?;
    hubs.push_sha256("main", "2");
    fleet.ok(&format!("apply -f {} --watch", file.display())).await?;
    for revision in ["main", &old, &old[..7]] {
        hubs.download(0, revision, "config.json", &old).await?;
    }

    let tagged = "3".repeat(64);
    let files = ["config.json", "other.json"].map(|path| (path.into(), path.into()));
    hubs.upstream.lock().push_files("v3", &tagged, files.into());
    fleet
        .ok("distribute hf://Org/m@v3 --include=config.json --to=n0:1 --watch")
        .await?;
    hubs.cached(0, "v3", "config.json", &tagged).await?;
    hubs.download(1, "v3", "other.json", &tagged).await
}

#[tokio::test]
async fn xet_file_is_verified_and_reused() -> Result<()> {
    let hubs = Hubs::start(1, &[""]).await?;
    let (fleet, weights) = (&hubs.fleet, rand::random::<[u8; 32]>().repeat(1 << 16));
    hubs.push_xet("damaged", &vec![1; weights.len()], &weights)
        .await?;
    fleet
        .fails(
            "distribute hf://Org/m@damaged --all --watch",
            1,
            "expected xet-file-hash:",
        )
        .await?;
    hubs.push_xet("v1", &weights, &weights).await?;
    fleet.ok("distribute hf://Org/m@v1 --all --watch").await?;
    hubs.push_xet("v2", &weights, &weights).await?;
    hubs.upstream.lock().sent.clear();
    fleet.ok("distribute hf://Org/m@v2 --all --watch").await?;
    // The node reuses the file, but the hub still sends some bytes, because listing reads the file's start.
    let sent = hubs.upstream.lock().sent.get(WEIGHTS).copied().unwrap_or(0);
    assert!(sent < weights.len() / 2, "{sent}");
    Ok(())
}

#[tokio::test]
async fn formats_that_the_cluster_cannot_verify_are_refused_before_any_download() -> Result<()> {
    let hubs = Hubs::start_with(1, &[], &[PULLS]).await?;
    let fleet = &hubs.fleet;
    hubs.push("old", MODEL);
    fleet.ok("distribute hf://Org/m@old --all --watch").await?;
    hubs.upstream.lock().sent.clear();
    hubs.upstream
        .lock()
        .facts
        .insert("storageVersion".into(), json!(3));
    fleet
        .fails("distribute hf://Org/m@old --all", 2, "storageVersion 3")
        .await?;
    fleet
        .fails(
            "distribute hf://buckets/org/m --all",
            2,
            "buckets are not supported",
        )
        .await?;
    assert_eq!(hubs.upstream.lock().sent, BTreeMap::new());
    Ok(())
}
