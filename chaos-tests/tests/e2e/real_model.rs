//! A real model, from a directory and from an HTTP server, staged, repaired, loaded and deleted.

use crate::{
    JOB,
    bed::BLOCK_BYTES,
    lifecycle::{fetched_bytes, flip},
    upgrade::ctl,
};
use anyhow::{Context, Result, ensure};
use mooncake_testbed::{Cluster, ClusterOptions, Disk, HttpSource, Model};
use mooncake_testing::eventually;
use std::{
    path::{Path, PathBuf},
    process::Command,
};

/// Returns a Python interpreter with safetensors, and the model's directory.
fn environment() -> Result<(PathBuf, PathBuf)> {
    let script = Path::new("../scripts/real-model.sh");
    let output = Command::new("bash").arg(script).output()?;
    ensure!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let text = String::from_utf8(output.stdout)?;
    let mut lines = text.lines();
    Ok((
        lines.next().context("python")?.into(),
        lines.next().context("model")?.into(),
    ))
}

/// Bytes that all nodes received from peers, plus those that the HTTP source served.
async fn moved_bytes(cluster: &Cluster, source: &HttpSource) -> Result<u64> {
    let mut total = source.bytes_served();
    for node in 0..cluster.nodes.len() {
        total += fetched_bytes(cluster, node).await?;
    }
    Ok(total)
}

#[tokio::test]
#[ignore = "slow"]
async fn a_real_model_is_staged_repaired_loaded_and_deleted() -> Result<()> {
    let (python, directory) = tokio::task::spawn_blocking(environment).await??;
    let source = HttpSource::start(&directory).await?;
    let base = directory.display().to_string();
    // On a filesystem of its own, free space also shows files that are deleted but still open.
    let dir = tempfile::tempdir()?;
    let disk = Disk::create(dir.path(), "disk", 512 << 20)?;
    let free_bytes = || rustix::fs::statvfs(disk.path()).map(|fs| fs.f_bfree * fs.f_frsize);
    let mut cluster = Cluster::start(ClusterOptions {
        allow_sources: vec![base.clone(), source.url.clone()],
        client_roots: vec![None, Some(disk.path().join("store"))],
        ..ClusterOptions::calm()
    })
    .await?;
    let free_at_start = free_bytes()?;
    let nodes = cluster.nodes.clone();
    let targets: Vec<&str> = nodes.iter().map(String::as_str).collect();
    for (id, base) in [("minilm-folder", base), ("minilm-http", source.url.clone())] {
        let model = Model::existing(&directory, id);
        let files = model.files()?;
        ensure!(
            files.keys().any(|p| p.contains('/')),
            "the model has a sub-folder: {files:?}"
        );
        let done = cluster
            .complete(&model.request(id, &base, &nodes[0], &targets)?, JOB)
            .await?;
        let paths = (0..3).map(|node| {
            cluster.placement(&done, node)["local_path"]
                .as_str()
                .context("path")
        });
        let paths = paths.collect::<Result<Vec<_>>>()?;
        assert!(free_bytes()? + model.total_bytes()? <= free_at_start);
        let name = format!("{id}@r1");

        let before = moved_bytes(&cluster, &source).await?;
        flip(&Path::new(paths[1]).join("model.safetensors"), 50_000_000)?;
        ctl(&cluster, &["models", "verify", &name, "--watch"]).await?;
        let moved = moved_bytes(&cluster, &source).await? - before;
        assert!((1..=2 * BLOCK_BYTES).contains(&moved), "{moved} bytes moved");

        for &path in &paths {
            model.assert_equal(path)?;
            let code = "import sys, pathlib\nfrom safetensors import safe_open\n\
                n = 0\n\
                for f in pathlib.Path(sys.argv[1]).rglob('*.safetensors'):\n    \
                    with safe_open(f, framework='numpy') as t:\n        \
                        n += sum(t.get_tensor(k).size for k in t.keys())\n\
                assert n > 20_000_000, n\nprint(n)";
            let output = Command::new(&python).args(["-c", code, path]).output()?;
            ensure!(
                output.status.success(),
                "{}",
                String::from_utf8_lossy(&output.stderr)
            );
        }

        ctl(&cluster, &["models", "delete", &name, "--all", "--yes"]).await?;
        eventually("the copies are gone and their space is free", async || {
            let gone = paths.iter().all(|path| !Path::new(path).exists());
            Ok((gone && free_bytes()? + BLOCK_BYTES >= free_at_start).then_some(()))
        })
        .await?;
    }
    assert_eq!(
        (source.bytes_served(), source.bytes_served_again()),
        (Model::existing(&directory, "x").total_bytes()?, 0)
    );
    Ok(())
}
