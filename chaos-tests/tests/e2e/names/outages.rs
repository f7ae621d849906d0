//! Requests for versions that the cluster has, while their hub is down.

use super::*;

#[tokio::test]
async fn request_needs_no_hub_only_for_a_staged_commit_with_the_same_source_and_options() -> Result<()> {
    let mut hubs = Hubs::start(1, &["", ""]).await?;
    let commit = hubs.push("main", MODEL);
    hubs.fleet.ok("distribute hf://Org/m --to=n0:1 --watch").await?;
    hubs.upstream.lock().is_down = true;
    let (fleet, exact) = (&hubs.fleet, format!("hf://Org/m@{commit}"));
    let unlisted = [
        format!("distribute {exact} --exclude=config.json --all"),
        format!("distribute hf://Org/other@{commit} --all"),
    ];
    let dry_run = format!("distribute {exact} --all --dry-run");
    let (_, _, _, (code, output, warnings)) = tokio::try_join!(
        fleet.fails("distribute hf://Org/m --all", 2, &exact),
        fleet.fails(&unlisted[0], 2, "The cluster has model://Org/m@"),
        fleet.fails(&unlisted[1], 2, "cannot list the source"),
        fleet.ctl(&dry_run),
    )?;
    assert!(
        code == 0 && (output + &warnings).contains("but its source cannot"),
        "{warnings}"
    );

    fleet.ok(&format!("distribute {exact} --to=n1:1 --watch")).await?;
    hubs.download(1, &commit, "model.safetensors", &commit).await?;
    for node in 0..2 {
        hubs.fleet.stop(node).await?;
    }
    hubs.fleet
        .fails(
            &format!("pin create chat {exact} --all"),
            2,
            "cannot list the source",
        )
        .await
}

#[tokio::test]
async fn pin_that_was_created_without_the_hub_can_download_from_it_later() -> Result<()> {
    let mut hubs = Hubs::start(1, &["", ""]).await?;
    let commit = hubs.push("main", MODEL);
    hubs.fleet.ok("distribute hf://Org/m --to=n0:1 --watch").await?;
    hubs.fleet.stop(1).await?;
    hubs.upstream.lock().is_down = true;
    hubs.fleet
        .ok(&format!("pin create chat hf://Org/m@{commit} --to=n1:1"))
        .await?;
    hubs.fleet.destroy(0).await?;
    hubs.upstream.lock().is_down = false;
    hubs.fleet.join(1, "").await?;
    hubs.cached(1, &commit, "model.safetensors", &commit)
        .await
        .map(drop)
}

#[tokio::test]
async fn hub_request_waits_for_an_unfinished_pin_only_if_the_pin_includes_the_requested_file() -> Result<()> {
    let hubs = Hubs::start(1, &["--max-store-size=3MiB"]).await?;
    let (fleet, commit) = (
        &hubs.fleet,
        hubs.push("main", "config.json model.safetensors model.onnx model.gguf"),
    );
    fleet
        .ok("pin create chat hf://Org/m --weights=safetensors --all --watch")
        .await?;
    fleet
        .ok("pin create onnx hf://Org/m --weights=onnx --all")
        .await?;
    fleet.prints("pin get onnx", "failing").await?;
    let [awaited, absent, unpinned] =
        ["model.onnx", "absent.json", "model.gguf"].map(|path| format!("{REPO}/resolve/{commit}/{path}"));
    let probes = async {
        for path in [&absent, &unpinned] {
            ensure!(hubs.get(0, path).await?.status() == 404, "{path}");
        }
        Ok(())
    };
    tokio::select! {
        response = hubs.get(0, &awaited) => anyhow::bail!("the pin's own file was not awaited: {response:?}"),
        result = probes => result,
    }
}
