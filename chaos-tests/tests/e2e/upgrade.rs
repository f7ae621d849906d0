//! Data directories and a backup written by release 228eae4 (`scripts/test-upgrade.sh --write-fixture`).
//!
//! One master with a snapshot and later log entries; two nodes, each with the model `staged` and half of `partial`.

use crate::{
    JOB,
    bed::{BLOCK_BYTES, eventually},
    lifecycle::{fetched_bytes, flip},
};
use anyhow::{Result, ensure};
use mooncake_chaos::{Cluster, ClusterOptions, HttpSource, Model, cluster::run_to_end, testbed::command};
use mooncake_state::LIFECYCLE_CLUSTER_VERSION;
use std::{fs, path::Path};

const FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/228eae4.tar.gz");
const NODES: [&str; 2] = ["localhost:25001", "localhost:25002"];

/// Runs a `mooncakectl` command that must succeed.
pub(crate) async fn ctl(cluster: &Cluster, args: &[&str]) -> Result<()> {
    let (code, out, err) = cluster.ctl(&[0], args).await?;
    ensure!(code == 0, "{args:?} exited with code {code}: {out}{err}");
    Ok(())
}

fn unpack() -> Result<Cluster> {
    let cluster = Cluster::prepare(&ClusterOptions {
        masters: 1,
        clients: 2,
        node_ids: NODES.map(str::to_owned).into(),
        ..ClusterOptions::default()
    })?;
    command(
        "tar",
        &["-xzf", FIXTURE, "-C", &cluster.dir().to_string_lossy()],
        "",
    )?;
    Ok(cluster)
}

async fn resume_verify_and_delete(mut cluster: Cluster) -> Result<()> {
    cluster.masters[0].start()?;
    cluster.wait_masters_ready().await?;
    assert_eq!(cluster.job("staged").await?["status"], "completed");
    assert_eq!(cluster.job("partial").await?["status"], "seeding");
    // The unfinished job's source no longer exists.
    ctl(&cluster, &["jobs", "cancel", "partial"]).await?;
    eventually("the cluster version is raised", async || {
        let version = cluster.get("/api/v1/cluster").await?["cluster_version"].as_u64();
        Ok(version.filter(|&version| version >= LIFECYCLE_CLUSTER_VERSION.into()))
    })
    .await?;

    let sources = cluster.dir().join("source");
    let original = |id: &str| Model::existing(&sources.join(id), id);
    let model = original("partial");
    let source = HttpSource::start(&model.folder).await?;
    for client in &mut cluster.clients {
        client.start_with(&[format!("--allow-source={}", source.url)])?;
    }
    cluster.wait_ready().await?;
    let roots = cluster.roots.clone();
    let copies = |id: &str| [0, 1].map(|node| format!("{}/test/{id}/r1/bin", roots[node].display()));
    let assert_intact = |id| {
        copies(id)
            .iter()
            .try_for_each(|copy| original(id).assert_equal(copy))
    };

    cluster
        .complete(&model.request("resumed", &source.url, NODES[0], &NODES)?, JOB)
        .await?;
    assert_intact("partial")?;
    let half = model.total_bytes()? / 2;
    assert_eq!(
        (source.bytes_served(), fetched_bytes(&cluster, 1).await?),
        (half, half)
    );

    assert_intact("staged")?;
    flip(&Path::new(&copies("staged")[1]).join("weights.bin"), half)?;
    ctl(
        &cluster,
        &["models", "verify", "staged@r1", "--watch", "--job-id=verify"],
    )
    .await?;
    assert_intact("staged")?;
    assert_eq!(fetched_bytes(&cluster, 1).await?, half + BLOCK_BYTES);

    ctl(&cluster, &["models", "delete", "staged@r1", "--all", "--yes"]).await?;
    eventually("the copies are gone", async || {
        Ok(copies("staged")
            .iter()
            .all(|copy| !Path::new(copy).exists())
            .then_some(()))
    })
    .await?;
    assert_intact("partial")
}

#[tokio::test]
async fn data_directories_of_the_last_release_open() -> Result<()> {
    let _turn = Cluster::turn().await?;
    resume_verify_and_delete(unpack()?).await
}

#[tokio::test]
async fn a_backup_of_the_last_release_restores() -> Result<()> {
    let _turn = Cluster::turn().await?;
    let cluster = unpack()?;
    fs::remove_dir_all(&cluster.data_dirs[0])?;
    let restore = [
        "restore".into(),
        "--node-id=1".into(),
        format!("--snapshot={}/backup.mcb", cluster.dir().display()),
        format!("--data-dir={}", cluster.data_dirs[0].display()),
        format!("--initial-cluster={}", cluster.member(0)),
    ];
    let (code, _, err) = run_to_end("mooncake_master", &restore).await?;
    ensure!(code == 0, "{err}");
    resume_verify_and_delete(cluster).await
}
