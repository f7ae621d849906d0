//! Pull-through fetches what is asked for, from the cluster first.

use super::*;
use futures_util::future::try_join_all;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

#[tokio::test]
async fn eight_nodes_pull_a_gguf_file_from_the_hub_once_and_agree_on_the_commit_of_main() -> Result<()> {
    let mut hubs = Hubs::start(3, &[PULLS; 8]).await?;
    let quants = ["Q2_K", "Q3_K_M", "Q4_K_M", "Q5_K_M", "Q6_K", "Q8_0", "F16", "F32"];
    let files = format!(
        "config.json {}",
        quants.map(|quant| format!("m-{quant}.gguf")).join(" ")
    );
    let old = hubs.push("main", &files);
    try_join_all((0..8).map(|node| hubs.download(node, "main", "m-Q4_K_M.gguf", &old))).await?;
    let once = [("config.json".to_owned(), 40), ("m-Q4_K_M.gguf".into(), 2 << 20)];
    assert_eq!(hubs.upstream.lock().sent, once.into());
    assert_eq!(hubs.listed(0).await?.split(' ').count(), 9);

    let new = hubs.push("main", &files);
    let leader = hubs.fleet.cluster.leader().await?;
    hubs.fleet.cluster.masters[leader].kill();
    hubs.fleet.cluster.clients[7].kill();
    fs::remove_dir_all(&hubs.fleet.cluster.roots[7])?;
    crate::hub::restart(&mut hubs.fleet.cluster, 7).await?;
    hubs.expect(7, "main", &old).await?;
    try_join_all((0..8).map(|node| hubs.download(node, "main", "config.json", &old))).await?;

    hubs.fleet
        .ok("distribute hf://Org/m --weights=auto --to=n0:1 --watch")
        .await?;
    try_join_all((0..8).map(|node| hubs.expect(node, "main", &new))).await?;
    hubs.download(5, "main", "m-Q4_K_M.gguf", &new).await?;
    let header_bytes = 8 << 10;
    assert_eq!(
        hubs.upstream.lock().sent["m-Q4_K_M.gguf"],
        (4 << 20) + header_bytes
    );
    Ok(())
}

#[tokio::test]
async fn pulling_a_shard_fetches_its_series_and_metadata_requests_fetch_nothing() -> Result<()> {
    let mut hubs = Hubs::start(1, &[PULLS]).await?;
    let shards = ["m-00001-of-00002.safetensors", "m-00002-of-00002.safetensors"];
    let files = format!("config.json {} pytorch_model.bin", shards.join(" "));
    let commit = hubs.push("main", &files);
    let absent = hubs.get(0, "former/resolve/main/adapter_config.json").await?;
    assert!(
        absent.headers()["x-error-code"] == "EntryNotFound" && absent.headers()["x-repo-commit"] == commit
    );
    let head = hubs
        .fleet
        .cluster
        .http
        .head(format!("{}/org/m/resolve/main/pytorch_model.bin", hubs.urls[0]));
    assert_eq!(head.send().await?.headers()["content-length"], "2097152");
    assert!(hubs.upstream.lock().sent.is_empty());

    hubs.download(0, "main", "config.json", &commit).await?;
    let wait = format!(
        "wait former --root={} --max-wait=",
        hubs.fleet.cluster.roots[0].display()
    );
    hubs.fleet
        .fails(&format!("{wait}0"), 1, "only a part has been pulled")
        .await?;
    assert!(!hubs.cache(0).exists(), "a snapshot without weights");
    hubs.download(0, "main", shards[0], &commit).await?;
    assert!(
        hubs.upstream
            .lock()
            .sent
            .keys()
            .eq(["config.json", shards[0], shards[1]])
    );
    let directory = PathBuf::from(hubs.fleet.ok(&format!("{wait}1m")).await?.trim());
    assert!(directory.join("config.json").exists() && directory.join(shards[1]).exists());

    hubs.upstream.lock().is_down = true;
    hubs.fleet.cluster.masters[0].kill();
    crate::hub::restart(&mut hubs.fleet.cluster, 0).await?;
    assert_eq!(hubs.listed(0).await?, files);
    hubs.download(0, "main", shards[1], &commit).await
}

#[tokio::test]
async fn the_cluster_supplies_hub_and_local_models_while_the_hub_is_down() -> Result<()> {
    let hubs = Hubs::start(1, &["", PULLS]).await?;
    let commit = hubs.push("v1", &format!("{MODEL} pytorch_model.bin"));
    hubs.fleet
        .ok("pin create chat hf://Org/m@v1 --weights=auto --to=n0:1 --watch")
        .await?;
    hubs.fleet
        .ok("distribute hf://Org/m@v1 --model-id=mine --to=n0:1 --watch")
        .await?;
    hubs.upstream.lock().is_down = true;
    // A download of everything must not wait for a format that no node has.
    let info = hubs.json(1, &format!("{REPO}/revision/v1")).await?;
    assert_eq!(info["siblings"].as_array().map(Vec::len), Some(2), "{info}");
    hubs.download(1, "v1", "model.safetensors", &commit).await?;
    assert_eq!(
        hubs.get(1, "mine/resolve/v1/config.json").await?.text().await?,
        commit
    );

    for name in ["local@r1", "local@r2"] {
        let version = hubs.fleet.stage(name, &[0]).await?;
        let expected = fs::read(version.directory.join("weights.bin"))?;
        eventually("main has moved", async || {
            let body = hubs
                .get(1, "local/resolve/main/weights.bin")
                .await?
                .bytes()
                .await?;
            Ok((body == expected).then_some(()))
        })
        .await?;
    }
    Ok(())
}

#[tokio::test]
async fn pull_through_copies_can_be_evicted_and_are_pulled_again_at_the_same_commit() -> Result<()> {
    let hubs = Hubs::start(1, &["--hub-pull-through --evict --max-store-size=3MiB"]).await?;
    let commit = hubs.push("main", "config.json a.gguf b.gguf");
    for path in ["a.gguf", "b.gguf", "a.gguf"] {
        hubs.download(0, "main", path, &commit).await?;
        hubs.push("main", "config.json");
    }
    assert_eq!(hubs.upstream.lock().sent["a.gguf"], 4 << 20);

    // A damaged only copy of a pulled model is repaired only by another pull.
    let file = hubs.cached(0, "main", "a.gguf", &commit).await?;
    fs::set_permissions(&file, std::os::unix::fs::PermissionsExt::from_mode(0o644))?;
    fs::write(file, "damaged")?;
    eventually("the file is served again", async || {
        Ok(hubs.download(0, "main", "a.gguf", &commit).await.ok())
    })
    .await?;
    hubs.cached(0, "main", "a.gguf", &commit).await.map(drop)
}

#[tokio::test]
async fn only_clients_that_accept_interim_responses_get_them() -> Result<()> {
    let hubs = Hubs::start(1, &[PULLS]).await?;
    hubs.push("main", MODEL);
    hubs.fleet.cluster.masters[0].freeze()?;
    let ask = async |headers: &str| {
        let mut stream = tokio::net::TcpStream::connect(&hubs.urls[0]["http://".len()..]).await?;
        let request = format!("GET /api/models/{REPO} HTTP/1.1\r\n{headers}\r\n\r\n");
        stream.write_all(request.as_bytes()).await.map(|()| stream)
    };
    let status = async |mut stream: tokio::net::TcpStream| {
        let mut line = [0; 12];
        stream
            .read_exact(&mut line)
            .await
            .map(|_| String::from_utf8_lossy(&line[9..]).into_owned())
    };
    let fetch = ask("user-agent: node\r\nsec-fetch-mode: cors").await?;
    let unknown = ask("user-agent: ureq/2").await?;
    assert_eq!(
        status(ask("user-agent: unknown/None; hf_hub/1.0").await?).await?,
        "100"
    );
    hubs.fleet.cluster.masters[0].thaw()?;
    assert_eq!([status(fetch).await?, status(unknown).await?], ["200", "200"]);
    Ok(())
}

#[tokio::test]
async fn a_request_waits_for_a_version_that_a_pin_is_fetching() -> Result<()> {
    let hubs = Hubs::start(1, &["--download-limit=2MiB/s"]).await?;
    let root = &hubs.fleet.cluster.roots[0];
    let is_fetching =
        async || anyhow::Ok((!mooncake_testbed::model::staging_directories(root).is_empty()).then_some(()));
    let commit = hubs.push("v1", MODEL);
    hubs.fleet.ok("pin create chat hf://Org/m@v1 --all").await?;
    eventually("the transfer has begun", is_fetching).await?;
    assert_eq!(
        hubs.get(0, "Org/other/resolve/main/config.json").await?.status(),
        404
    );
    hubs.download(0, "v1", "model.safetensors", &commit).await?;

    eventually("the transfer has ended", async || {
        Ok(is_fetching().await?.is_none().then_some(()))
    })
    .await?;
    let commit = hubs.push("v2", MODEL);
    hubs.fleet.ok("pin update chat hf://Org/m@v2").await?;
    eventually("the update has begun", is_fetching).await?;
    hubs.download(0, "v2", "model.safetensors", &commit).await
}
