//! The nodes' hub endpoints in front of the mock.

use super::*;
use crate::hub::{enable_hubs, engine};

#[tokio::test]
#[ignore = "slow"]
async fn four_nodes_share_one_slow_download_and_keep_serving_without_masters() -> Result<()> {
    let (mock, _, mut cluster, servers) = start(4).await?;
    let hubs = enable_hubs(&mut cluster, &["--hub-pull-through"]).await?;
    let expected = checkout(0)?;
    let run = async |node: usize, action: &str| {
        engine(&[("HF_ENDPOINT", &hubs[node])], action, "org/m", expected.path()).await
    };
    let http = cluster.http.clone();
    let get = async |path: &str| http.get(format!("{}/{path}", hubs[0])).send().await;

    mock.lock().corrupt = "weights";
    for (repo, revision, status, cause) in [
        ("org/corrupt", "main", 424, "checksum"),
        ("org/gated", "main", 403, "gated"),
        ("other/m", "main", 403, "--allow-source"),
        ("org/m", "typo", 404, "no such branch"),
    ] {
        let response = get(&format!("{repo}/resolve/{revision}/sub/w%20%231.bin")).await?;
        let (actual, text) = (response.status(), response.text().await?);
        assert!(
            actual == status && text.contains(cause),
            "{repo}: {actual} {text}"
        );
    }
    mock.lock().corrupt = "";
    mock.lock().cdn_bytes = 0;

    mock.lock().stalled = true;
    let stall = async {
        for client in &cluster.clients {
            client.wait_log(r#"repo="org/m" revision="main""#, JOB).await?;
        }
        let leader = cluster.leader().await?;
        cluster.masters[leader].kill();
        // Stall for longer than the timeouts of `huggingface_hub`.
        tokio::time::sleep(Duration::from_secs(12)).await;
        mock.lock().stalled = false;
        Ok(())
    };
    tokio::try_join!(
        run(0, "download"),
        run(1, "download"),
        run(2, "download"),
        run(3, "download"),
        run(3, "config"),
        stall
    )?;
    assert_eq!(mock.lock().cdn_bytes, weights(0).len());

    let tagged = async || {
        anyhow::Ok(
            get("org/m/resolve/v7/sub/w%20%231.bin")
                .await?
                .error_for_status()?
                .bytes()
                .await?,
        )
    };
    assert!(tagged().await? == weights(7));

    drop(servers);
    cluster.masters.iter_mut().for_each(|master| master.kill());
    crate::hub::restart(&mut cluster, 0).await?;
    assert!(tagged().await? == weights(7));
    // The tag is newer, but has not become `main`.
    run(0, "download").await
}

#[tokio::test]
async fn pull_through_download_succeeds_after_an_earlier_hub_listing_had_masked_hashes() -> Result<()> {
    let (mock, _, mut cluster, _servers) = start(1).await?;
    let hubs = enable_hubs(&mut cluster, &["--hub-pull-through"]).await?;
    cluster.wait_ready().await?;
    mock.lock().masks_hashes = true;
    cluster.complete(&request("hf://org/m/config.json"), JOB).await?;
    mock.lock().masks_hashes = false;
    let url = format!("{}/org/m/resolve/main/sub/w%20%231.bin", hubs[0]);
    let response = cluster.http.get(url).send().await?.error_for_status()?;
    assert!(response.bytes().await? == weights(0));
    Ok(())
}
