//! Any node that can read the source serves as the seed.

use crate::fleet::{Fleet, NO_ACCESS};
use anyhow::Result;
use axum::{Router, http::StatusCode};
use std::{
    fs,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

#[tokio::test]
async fn node_outside_the_pool_seeds_when_no_target_can_read_the_source() -> Result<()> {
    let fleet = Fleet::start(&[&format!("{NO_ACCESS} --label=pool=b"), NO_ACCESS, ""]).await?;
    for (revision, command) in [
        "distribute ",
        "distribute file://",
        "pin create a ",
        "pin create b file://",
    ]
    .into_iter()
    .enumerate()
    {
        let model = fleet.version(&format!("m@r{revision}"))?;
        fleet
            .ok(&format!("{command}{model} --selector=pool=b --watch"))
            .await?;
        assert!(fleet.has(0, &model), "{command}");
    }
    Ok(())
}

#[tokio::test]
async fn pin_keeps_working_after_its_named_seed_is_gone() -> Result<()> {
    let mut fleet = Fleet::start(&[""]).await?;
    let v1 = fleet.pin("create --all --seed=n0:1", "m@v1", &[0]).await?;
    fleet.destroy(0).await?;
    fleet.join(1, "").await?;
    fleet.join(2, NO_ACCESS).await?;
    fleet.wait_links(&[1, 2], &v1).await?;

    fleet.ok("nodes remove n0:1").await?;
    let v2 = fleet.version("m@v2")?;
    fleet.ok(&format!("pin update chat file://{v2} --watch")).await?;
    fleet.wait_links(&[1, 2], &v2).await
}

#[tokio::test]
async fn the_only_copy_is_repaired_through_the_only_node_with_access() -> Result<()> {
    let mut fleet = Fleet::start(&["", NO_ACCESS, NO_ACCESS]).await?;
    let model = fleet.stage("m@r1", &[0, 1]).await?;
    fleet.destroy(0).await?;
    fleet.join(3, "").await?;
    fleet.stop(1).await?;
    fs::remove_file(fleet.copy(1, &model).join("weights.bin"))?;
    fleet.join(1, NO_ACCESS).await?;
    fleet.wait_copy(1, &model).await
}

#[tokio::test]
async fn seeds_that_the_source_rejects_are_replaced_by_one_that_it_accepts() -> Result<()> {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let proxy = format!("http://{}", listener.local_addr()?);
    let rejected = Arc::new(AtomicBool::new(false));
    let reject = {
        let rejected = rejected.clone();
        async move || {
            rejected.store(true, Ordering::Relaxed);
            StatusCode::FORBIDDEN
        }
    };
    tokio::spawn(axum::serve(listener, Router::new().fallback(reject)).into_future());
    // The targets allow the source, but their proxy refuses every request.
    let mut fleet = Fleet::start(&[""]).await?;
    for node in [1, 2] {
        fleet.cluster.clients[node].set_env("HTTP_PROXY", &proxy);
        fleet.join(node, "--label=pool=b").await?;
    }
    // A local path is hashed by `mooncakectl`, whereas a node lists a URL.
    for (revision, command, listed) in [
        ("r1", "distribute", false),
        ("r2", "distribute", true),
        ("r3", "pin create a", false),
        ("r4", "pin create b", true),
    ] {
        let model = fleet.version(&format!("m@{revision}"))?;
        let url = format!("{}/m-{revision}/weights.bin", fleet.source.url);
        let source = match listed {
            true => model
                .to_string()
                .replace(&*model.directory.to_string_lossy(), &url),
            false => fleet.over_http(&model),
        };
        fleet
            .ok(&format!("{command} {source} --selector=pool=b --watch"))
            .await?;
        assert!(fleet.has(1, &model) && fleet.has(2, &model), "{revision}");
    }
    assert!(rejected.load(Ordering::Relaxed));
    Ok(())
}

#[tokio::test]
async fn the_first_named_target_seeds_a_local_model() -> Result<()> {
    let fleet = Fleet::start(&["", ""]).await?;
    let model = fleet.version("m@r1")?;
    let job = fleet.json(&format!("distribute {model} --to=n1:1,n0:1")).await?;
    assert_eq!(job["seed_node_id"], "n1:1");
    Ok(())
}

#[tokio::test]
async fn error_names_the_draining_node_if_no_other_node_may_read_the_source() -> Result<()> {
    let fleet = Fleet::start(&["", NO_ACCESS]).await?;
    fleet.ok("nodes drain n0:1").await?;
    let command = format!("distribute file://{} --to=n1:1", fleet.version("m@r1")?);
    fleet.fails(&command, 2, "Node n0:1 may, but is draining").await
}
