//! A part of a model is never mistaken for the whole model.

use super::*;
use crate::fleet::Version;
use serde_json::json;
use std::os::unix::fs::MetadataExt;

impl Hubs {
    /// Adds a commit with one document, and other files of the given sizes.
    fn push_model(&self, document: (&str, Value), files: &[(&str, usize)]) -> String {
        let commit = self.push("main", MODEL);
        let files = files
            .iter()
            .map(|(path, len)| (path.to_string(), rand::random::<[u8; 32]>().repeat(len / 32)));
        let files = files.chain([(document.0.into(), document.1.to_string().into())]);
        self.upstream.lock().push_files("main", &commit, files.collect());
        commit
    }

    fn wait(&self, node: usize, name: &str) -> String {
        format!(
            "wait {name} --root={} --max-wait=0",
            self.fleet.cluster.roots[node].display()
        )
    }

    async fn directory(&self, node: usize, name: &str) -> Result<PathBuf> {
        Ok(self.fleet.ok(&self.wait(node, name)).await?.trim().into())
    }
}

/// Waits until `mooncakectl wait` fails with this cause. It retries, because a node can still report a finished
/// download as running for a moment.
async fn wait_fails(hubs: &Hubs, cause: &str) -> Result<()> {
    eventually(cause, async || {
        Ok(hubs.fleet.fails(&hubs.wait(0, REPO), 1, cause).await.ok())
    })
    .await
}

#[tokio::test]
async fn pipeline_is_ready_only_with_all_components_and_then_has_one_directory() -> Result<()> {
    let mut hubs = Hubs::start(1, &[&format!("{PULLS} --evict")]).await?;
    let weights = ["unet/model.safetensors", "vae/model.safetensors"];
    let index = json!({"unet": ["diffusers", "UNet"], "vae": ["diffusers", "Vae"]});
    let files = [
        (weights[0], 3 << 20),
        (weights[1], 1 << 20),
        ("vae/config.json", 32),
    ];
    let commit = hubs.push_model(("model_index.json", index), &files);
    hubs.download(0, "main", weights[0], &commit).await?;
    // The download's last byte can arrive before the part is published.
    eventually("the part is staged", async || {
        Ok(hubs
            .fleet
            .ctl(&hubs.wait(0, REPO))
            .await?
            .2
            .contains("vae/")
            .then_some(()))
    })
    .await?;
    wait_fails(&hubs, "vae/").await?;
    assert!(!hubs.cache(0).exists());
    hubs.upstream.lock().is_down = true;
    assert!(hubs.listed(0).await?.contains("vae"));
    hubs.upstream.lock().is_down = false;

    hubs.download(0, "main", weights[1], &commit).await?;
    let dir = hubs.directory(0, REPO).await?;
    hubs.fleet.cluster.clients[0].kill();
    crate::hub::restart(&mut hubs.fleet.cluster, 0).await?;
    assert_eq!(hubs.directory(0, REPO).await?, dir);
    for path in weights.into_iter().chain(["model_index.json"]) {
        assert!(fs::read(dir.join(path))? == hubs.upstream.lock().file("main", path));
        hubs.cached(0, "main", path, &commit).await?;
    }

    let vae = fs::canonicalize(dir.join(weights[1]))?;
    let lease = fs::File::open(&dir)?;
    lease.lock_shared()?;
    let revision = vae.iter().rev().nth(3).unwrap().display();
    let (_, holds) = hubs.fleet.explain(&format!("{REPO}@{revision}"), 0).await?;
    assert!(holds.contains(&"in_use".into()), "{holds:?}");
    hubs.fleet
        .ok(&format!("models delete {REPO}@{revision} --all --yes"))
        .await?;
    eventually(
        "the component is gone",
        async || Ok((!vae.exists()).then_some(())),
    )
    .await?;
    assert!(!dir.join(weights[1]).is_symlink());
    wait_fails(&hubs, "vae/").await
}

#[tokio::test]
async fn shards_of_any_name_are_pulled_together_and_small_files_are_not_duplicated() -> Result<()> {
    let hubs = Hubs::start(1, &[PULLS]).await?;
    let shards = ["layers-0.safetensors", "outside.safetensors"];
    let index = json!({"weight_map": {"a": shards[0], "b": shards[1]}});
    let small = [
        ("voices/a.pt", 3200),
        ("voices/b.pt", 3200),
        ("sample.wav", 2 << 20),
    ];
    let files = [&small[..], &shards.map(|path| (path, 1 << 20))].concat();
    let commit = hubs.push_model(("model.safetensors.index.json", index), &files);
    for (path, _) in small {
        hubs.download(0, "main", path, &commit).await?;
    }
    wait_fails(&hubs, "no weights").await?;
    hubs.download(0, "main", shards[0], &commit).await?;
    let dir = hubs.directory(0, REPO).await?;
    assert!(files.iter().all(|(path, _)| dir.join(path).is_file()));
    let versions = hubs.fleet.json("models list").await?;
    let sizes = versions["models"]
        .as_array()
        .unwrap()
        .iter()
        .map(|it| it["total_size_bytes"].as_u64().unwrap());
    assert!(sizes.sum::<u64>() < 5 << 20);
    Ok(())
}

#[tokio::test]
async fn distributing_a_filtered_subset_of_a_directory_does_not_move_the_models_main_ref() -> Result<()> {
    let hubs = Hubs::start(1, &[PULLS, "", PULLS]).await?;
    let shards = ["m-00001-of-00002.safetensors", "m-00002-of-00002.safetensors"];
    let version = Version::create(
        &hubs.fleet.sources,
        "m@r1",
        &[("config.json", 9), (shards[0], 999), (shards[1], 999)],
    )?;
    let mut commits = Vec::new();
    for filter in ["", "--include=*.json", "--exclude=m-00002*"] {
        let source = version.directory.display();
        let command = format!("distribute {source} --model-id=team/m --to=n0:1 --to=n1:1 --watch {filter}");
        let job = hubs.fleet.json(&command).await?;
        assert_eq!(
            job.to_string().contains("name_not_moved"),
            !filter.is_empty(),
            "{job:#}"
        );
        commits.push(hubs.fleet.json("models refs team/m").await?["models"][0]["refs"][0]["commit"].clone());
    }
    assert!(
        commits
            .iter()
            .all(|commit| commit.is_string() && *commit == commits[0]),
        "{commits:?}"
    );
    for node in 0..3 {
        hubs.get(node, &format!("team/m/resolve/main/{}", shards[1]))
            .await?
            .error_for_status()?;
        assert!(hubs.directory(node, "team/m").await?.join(shards[1]).is_file());
    }
    Ok(())
}

#[tokio::test]
async fn hub_cache_does_not_hard_link_external_onnx_data_files() -> Result<()> {
    let hubs = Hubs::start(1, &[""]).await?;
    let commit = hubs.push("main", "config.json model.onnx model.onnx_data");
    hubs.fleet.ok("distribute hf://Org/m --all --watch").await?;
    let cached = hubs.cached(0, "main", "model.onnx_data", &commit).await?;
    assert_eq!(cached.metadata()?.nlink(), 1);
    hubs.fleet
        .ok(&format!("models delete Org/m@{commit} --all --yes"))
        .await?;
    eventually("the cache is empty", async || {
        Ok((!hubs.cache(0).exists()).then_some(()))
    })
    .await
}

#[tokio::test]
async fn commands_show_the_kind_of_a_model_and_its_missing_files() -> Result<()> {
    let hubs = Hubs::start(1, &[""]).await?;
    let header =
        json!({"w": {"dtype": "BF16", "shape": [1000, 1500], "data_offsets": [0, 3_000_000]}}).to_string();
    let weights = [
        &(header.len() as u64).to_le_bytes(),
        header.as_bytes(),
        &vec![0; 3_000_000],
    ]
    .concat();
    let push = |digit: &str, name: &str, len: usize| {
        let config = json!({"architectures": ["Llama\u{1b}"]}).to_string();
        let copies = (0..7)
            .map(|n| (format!("onnx/model_q{n}.onnx"), vec![n; 999]))
            .filter(|_| len == weights.len());
        let files = copies.chain([
            ("config.json".into(), config.into()),
            (name.into(), weights[..len].to_vec()),
        ]);
        hubs.upstream
            .lock()
            .push_files("main", &digit.repeat(40), files.collect());
    };
    push("a", "model.safetensors", weights.len());
    let (fleet, source) = (&hubs.fleet, "hf://Org/m --weights=auto --all");
    let preview = fleet.ok(&format!("distribute {source} --dry-run")).await?;
    assert_eq!(preview.matches("kept model.safetensors").count(), 7, "{preview}");
    fleet.ok(&format!("pin create chat {source} --watch")).await?;
    let shows = async |text: &str| {
        eventually(text, async || {
            Ok(Some(fleet.ok("models get Org/m@main").await?).filter(|shown| shown.contains(text)))
        })
        .await
    };
    let shown = shows("model: 1.5M parameters, BF16").await?;
    assert!(
        shown.contains("Llama") && !shown.contains('\u{1b}') && !shown.contains("incomplete"),
        "{shown}"
    );

    push("b", "mmproj-f16.gguf", 999_000);
    fleet.fails("pin update chat hf://Org/m", 2, "projector").await?;
    push("c", "model.safetensors", 9000);
    fleet
        .ok("pin update chat hf://Org/m --allow-incomplete --watch")
        .await?;
    shows("incomplete: files that are not as long").await.map(drop)
}

#[tokio::test]
async fn version_with_incomplete_weights_becomes_neither_main_nor_a_pins_current_version() -> Result<()> {
    let hubs = Hubs::start(1, &[""]).await?;
    let (fleet, whole) = (&hubs.fleet, hubs.push("main", MODEL));
    fleet.ok("pin create chat hf://Org/m --all --watch").await?;
    let header = json!({"w": {"dtype": "U8", "shape": [9000], "data_offsets": [0, 9000]}}).to_string();
    let cut = [
        &(header.len() as u64).to_le_bytes(),
        header.as_bytes(),
        &[1; 8000],
    ]
    .concat();
    for (digit, path) in [
        ("a", "model.safetensors"),
        ("b", "model-00001-of-00002.safetensors"),
    ] {
        let files = [(
            path.into(),
            if digit == "a" { cut.clone() } else { vec![1; 9000] },
        )];
        hubs.upstream
            .lock()
            .push_files("main", &digit.repeat(40), files.into());
        fleet.ok("distribute hf://Org/m --all --watch").await?;
        let by_commit = hubs.wait(0, &format!("{REPO}@{}", digit.repeat(40)));
        eventually("wait warns", async || {
            Ok(fleet.fails(&by_commit, 0, "warning").await.ok())
        })
        .await?;
        hubs.download(0, "main", "model.safetensors", &whole).await?;
        assert_eq!(
            fleet.json("models refs Org/m").await?["models"][0]["refs"][0]["commit"],
            whole
        );
    }

    let local = Version::create(&fleet.sources, "local@r1", &[("model.safetensors", 1)])?;
    fs::write(local.directory.join("model.safetensors"), cut)?;
    let manifest = fleet.sources.join("manifest.json");
    fleet
        .ok(&format!("manifest create {local} -o {}", manifest.display()))
        .await?;
    fleet
        .ok(&format!("distribute {} --all --watch", manifest.display()))
        .await?;
    fleet
        .fails(
            &format!("pin update chat {}", manifest.display()),
            2,
            "not as long as",
        )
        .await
}

#[tokio::test]
async fn upload_that_lacks_its_index_so_far_does_not_update_a_pin() -> Result<()> {
    let hubs = Hubs::start(1, &[""]).await?;
    let shard = "model-00001-of-00001.safetensors";
    let index = json!({"weight_map": {"a": shard}});
    hubs.push_model(("model.safetensors.index.json", index), &[(shard, 3200)]);
    hubs.fleet.ok("pin create chat hf://Org/m --all --watch").await?;
    hubs.push("main", shard);
    hubs.fleet
        .fails("pin update chat hf://Org/m", 2, "without an index")
        .await
}
