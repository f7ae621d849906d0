//! `--direct-io on`: whole blocks bypass the page cache where the file system allows it, and work where it does not.

use crate::bed::{BLOCK_BYTES, Bed};
use anyhow::{Context, Result};
use mooncake_testbed::{
    ClusterOptions, Model,
    process::{binary_path, disk_read_bytes},
    testbed::command,
};
use std::{fs, path::Path};

const LARGE_BYTES: u64 = 64 * BLOCK_BYTES;
const FILES: [(&str, u64); 4] = [
    ("large.bin", LARGE_BYTES + 1000),
    ("exact.bin", 2 * BLOCK_BYTES),
    ("config.json", 700),
    ("empty", 0),
];

/// A mount point, which is unmounted on drop.
pub(crate) struct Mount(pub(crate) String);

impl Mount {
    pub(crate) fn new(dir: &Path, kind: &str) -> Result<Self> {
        let path = |name: &str| format!("{}/{kind}-{name}", dir.display());
        let (target, image) = (path("mount"), path("image"));
        fs::create_dir(&target)?;
        match kind {
            "xfs" | "btrfs" => {
                fs::File::create(&image)?.set_len(320 << 20)?;
                command(&format!("mkfs.{kind}"), &["-q", &image], "")?;
                command("mount", &["-o", "loop", &image, &target], "")?
            }
            "overlay" => {
                let layers = ["lowerdir", "upperdir", "workdir"];
                layers.iter().try_for_each(|layer| fs::create_dir(path(layer)))?;
                let options = layers.map(|layer| format!("{layer}={}", path(layer))).join(",");
                command("mount", &["-t", kind, "-o", &options, kind, &target], "")?
            }
            _ => command("mount", &["-t", kind, kind, &target], "")?,
        };
        Ok(Self(target))
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        let _ = command("umount", &["-l", &self.0], "");
    }
}

fn cached_bytes(file: &str) -> Result<u64> {
    let resident = command("fincore", &["--bytes", "--noheadings", "--output=RES", file], "")?;
    Ok(resident.trim().parse()?)
}

#[tokio::test]
async fn direct_io_stages_correct_copies_on_every_file_system() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let kinds = ["xfs", "btrfs", "tmpfs", "ramfs", "overlay"];
    let mounts = kinds.iter().map(|kind| Mount::new(dir.path(), kind));
    let mounts = mounts.collect::<Result<Vec<_>>>()?;
    let options = ClusterOptions {
        masters: 1,
        clients: kinds.len(),
        client_roots: Vec::from_iter(mounts.iter().map(|mount| Some(Path::new(&mount.0).join("store")))),
        client_args: vec!["--direct-io=on".into()],
        ..ClusterOptions::calm()
    };
    let mut bed = Bed::start_with("m", &FILES, None, options).await?;
    bed.cluster
        .create(&bed.request("job", 0, &[0, 1, 2, 3, 4])?)
        .await?;
    bed.finish("job").await?;
    for (kind, client) in kinds.iter().zip(&bed.cluster.clients) {
        assert_eq!(
            client.log().contains("refuses direct I/O"),
            *kind == "ramfs",
            "{kind}: {}",
            client.log_tail()
        );
    }
    Ok(())
}

#[tokio::test]
async fn seed_and_peers_stage_a_model_without_filling_the_page_cache_or_rereading_the_disk() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mount = Mount::new(dir.path(), "xfs")?;
    let options = ClusterOptions {
        masters: 1,
        client_roots: Vec::from_iter((0..3).map(|node| Some(Path::new(&mount.0).join(node.to_string())))),
        client_args: vec!["--direct-io=on".into()],
        ..ClusterOptions::calm()
    };
    // The source is slow enough that the targets subscribe before most blocks are written.
    let mut bed = Bed::start_with("m", &FILES, Some(LARGE_BYTES / 3), options).await?;
    let pids = bed
        .cluster
        .clients
        .iter()
        .map(|client| client.pid().context("not running"));
    let pids = pids.collect::<Result<Vec<_>>>()?;
    let before = pids
        .iter()
        .map(|pid| disk_read_bytes(*pid))
        .collect::<Result<Vec<_>>>()?;
    bed.post_to_all("job").await?;
    let done = bed.completed("job").await?;
    for (node, (pid, before)) in pids.iter().zip(before).enumerate() {
        let path = bed.cluster.placement(&done, node)["local_path"]
            .as_str()
            .context("local_path")?;
        let (cached, read) = (
            cached_bytes(&format!("{path}/large.bin"))?,
            disk_read_bytes(*pid)? - before,
        );
        assert!(
            cached.max(read) < LARGE_BYTES / 2,
            "node {node}: {cached} bytes cached, {read} read"
        );
        bed.assert_staged(&done, node)?;
    }
    Ok(())
}

#[tokio::test]
async fn a_node_stays_within_low_process_limits_and_survives_a_file_that_exceeds_them() -> Result<()> {
    let names = Vec::from_iter((0..150).map(|shard| format!("{shard}.bin")));
    let files = Vec::from_iter(names.iter().map(|name| (name.as_str(), BLOCK_BYTES + 1)));
    let dir = tempfile::tempdir()?;
    let base = dir.path().display().to_string();
    let options = ClusterOptions {
        allow_sources: vec![base.clone()],
        masters: 1,
        clients: 2,
        client_args: vec!["--direct-io=on".into()],
        ..ClusterOptions::calm()
    };
    let mut bed = Bed::start_with("m", &files, None, options).await?;
    let target = &mut bed.cluster.clients[1];
    target.kill();
    let program = binary_path("mooncake_client")?.display().to_string();
    let limits = ["--nofile=256".into(), "--fsize=8000000".into(), program];
    target.args_mut().splice(..0, limits);
    target.set_program("prlimit".into());
    target.start()?;
    bed.cluster.wait_client_ready(1).await?;
    bed.cluster.create(&bed.request("job", 0, &[0, 1])?).await?;
    bed.finish("job").await?;

    let large = Model::create(dir.path(), "large", &FILES)?;
    let nodes = &bed.cluster.nodes;
    let request = large.request("large", &format!("file://{base}"), &nodes[0], &[&nodes[1]])?;
    let ended = bed.end_of(&request).await?;
    assert!(ended.to_string().contains("ulimit -f"), "{ended:#}");
    assert!(bed.cluster.clients[1].is_running());
    Ok(())
}
