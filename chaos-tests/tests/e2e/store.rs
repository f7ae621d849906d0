//! A node's store over time: background checks, free space, and what other programs do to its directory.

use crate::{JOB, bed::Bed, lifecycle::flip};
use anyhow::{Result, ensure};
use mooncake_testbed::{ClusterOptions, Model, disk::Disk};
use mooncake_testing::eventually;
use serde_json::Value;
use std::{fs, path::PathBuf, time::Instant};

const MIB: u64 = 1 << 20;
/// The node under test. Node 0 is the seed, and keeps another copy of every model.
const NODE: usize = 1;

struct Nodes(Bed);

impl Nodes {
    async fn start(files: &[(&str, u64)], root: Option<PathBuf>, args: &[&str]) -> Result<Self> {
        let options = ClusterOptions {
            clients: 2,
            client_roots: vec![None, root],
            ..ClusterOptions::calm()
        };
        let mut nodes = Self(Bed::start_with("m", files, None, options).await?);
        let client = &mut nodes.0.cluster.clients[NODE];
        client.args_mut().extend(args.iter().map(|&arg| arg.into()));
        client.terminate(JOB).await?;
        nodes.start_client().await?;
        Ok(nodes)
    }

    async fn start_client(&mut self) -> Result<()> {
        self.0.cluster.wait_node_status(NODE, "down").await?;
        self.0.cluster.clients[NODE].start()?;
        self.0.cluster.wait_node_up(NODE).await
    }

    /// Sends the model's files to both nodes under this name, and returns the job's final status.
    async fn distribute(&mut self, model: &str) -> Result<Value> {
        self.0.model = Model::existing(&self.0.model.directory, model);
        self.0.end_of(&self.0.request(model, 0, &[0, NODE])?).await
    }

    async fn stage(&mut self, model: &str) -> Result<()> {
        let job = self.distribute(model).await?;
        ensure!(job["status"] == "completed", "{job:#}");
        Ok(())
    }

    /// Pins the model as `p` on both nodes, and returns its directory on the node under test.
    async fn pin(&self) -> Result<PathBuf> {
        let source = self.0.model.directory.display().to_string();
        let args = ["pin", "create", "p", &source, "--all", "--watch"];
        let (code, out, err) = self.0.cluster.ctl(&[0, 1, 2], &args).await?;
        ensure!(code == 0, "{out}{err}");
        self.wait_pinned().await?;
        Ok(self.path("pins/p/current").canonicalize()?)
    }

    /// Waits until the link leads to all of the model's files.
    async fn wait_pinned(&self) -> Result<()> {
        let link = self.path("pins/p/current").display().to_string();
        eventually("the pinned model is intact", async || {
            Ok(self.0.model.assert_equal(&link).ok())
        })
        .await
    }

    /// Waits until the client exits because of its store, and starts it again as a supervisor would.
    async fn supervise(&mut self) -> Result<()> {
        let client = &mut self.0.cluster.clients[NODE];
        assert_eq!(client.wait_exit(JOB).await?.code(), Some(1));
        assert!(client.log_tail().contains("was removed or replaced"));
        self.start_client().await
    }

    /// Waits until the node has registered the pinned model and linked it.
    async fn wait_restored(&self) -> Result<()> {
        eventually("the model is staged", async || {
            Ok((self.metric("artifacts{state=\"staged\"}").await? == 1).then_some(()))
        })
        .await?;
        self.wait_pinned().await
    }

    fn path(&self, path: &str) -> PathBuf {
        self.0.cluster.roots[NODE].join(path)
    }

    async fn metric(&self, name: &str) -> Result<u64> {
        let name = format!("mooncake_client_{name}");
        self.0.cluster.client_metric(NODE, &name).await
    }
}

#[tokio::test]
async fn a_model_is_evicted_during_its_scrub() -> Result<()> {
    // The scrub takes about two minutes.
    let args = [
        "--evict",
        "--max-store-size=12MiB",
        "--scrub-interval=1s",
        "--scrub-rate=64KiB",
    ];
    let mut nodes = Nodes::start(&[("weights.bin", 8 * MIB)], None, &args).await?;
    nodes.stage("old").await?;
    eventually("the scrub is under way", async || {
        Ok((nodes.metric("reread_bytes_total").await? > 0).then_some(()))
    })
    .await?;
    nodes.stage("new").await?;
    assert!(!nodes.path("test/old").exists());

    let pid = nodes.0.cluster.clients[NODE].pid().expect("it is running");
    for entry in fs::read_dir(format!("/proc/{pid}/fd"))? {
        let target = fs::read_link(entry?.path()).unwrap_or_default();
        assert!(
            !target.ends_with("weights.bin (deleted)"),
            "{target:?} still takes space"
        );
    }
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn an_idle_node_checks_a_bounded_number_of_pinned_files_and_still_finds_damage() -> Result<()> {
    let names: Vec<_> = (0..1024).map(|n| format!("d{}/f{n}.bin", n / 256)).collect();
    let files: Vec<_> = names.iter().map(|name| (name.as_str(), 16)).collect();
    let nodes = Nodes::start(&files, None, &["--scrub-rate=0"]).await?;
    let directory = nodes.pin().await?;

    let start = Instant::now();
    let before = nodes.metric("checked_files_total").await?;
    let checked = eventually("two checks have run", async || {
        let checked = nodes.metric("checked_files_total").await? - before;
        Ok((checked >= 512).then_some(checked))
    })
    .await?;
    // This upper bound also holds on a slow machine, where the checks run less often.
    let most_checks = start.elapsed().as_secs() / 2 + 2;
    assert!(
        checked <= most_checks * 256,
        "{checked} files in {:?}",
        start.elapsed()
    );

    flip(&directory.join(&names[700]), 0)?;
    nodes.wait_pinned().await?;
    fs::rename(&directory, nodes.path("moved"))?;
    nodes.wait_pinned().await
}

#[tokio::test]
#[ignore = "slow"]
async fn client_exits_when_its_store_is_replaced_and_then_restores_the_pinned_model() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let root = dir.path().join("store");
    let files = [("weights.bin", 2 * MIB), ("sub/config.json", 100)];
    let mut nodes = Nodes::start(&files, Some(root.clone()), &[]).await?;
    let directory = nodes.pin().await?;

    // The node loses its records but reuses the model's directory, so it fetches only the missing file.
    fs::rename(root.join(".mooncake"), dir.path().join("records"))?;
    fs::remove_dir_all(directory.join("sub"))?;
    nodes.supervise().await?;
    nodes.wait_restored().await?;
    assert_eq!(nodes.metric("fetched_bytes_total").await?, 100);

    fs::rename(&root, dir.path().join("old"))?;
    nodes.supervise().await?;
    nodes.wait_restored().await?;

    let disk = Disk::create(dir.path(), "store", 32 * MIB)?;
    nodes.supervise().await?;
    nodes.wait_restored().await?;

    // A failing disk does not count as a replaced store, so the client keeps running.
    disk.lose_power()?;
    tokio::time::sleep(std::time::Duration::from_secs(5)).await;
    assert!(nodes.0.cluster.clients[NODE].is_running());
    nodes.0.cluster.clients[NODE].kill();
    Ok(())
}

#[tokio::test]
async fn min_free_is_kept_by_refusing_or_evicting() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let disk = Disk::create(dir.path(), "disk", 64 * MIB)?;
    let root = Some(disk.path().join("store"));
    let mut nodes = Nodes::start(&[("weights.bin", 8 * MIB)], root, &["--min-free=50 %"]).await?;
    let min_free = nodes.metric("disk_capacity_bytes").await? / 2;
    nodes.stage("a").await?;
    nodes.stage("b").await?;
    let free = nodes.metric("disk_free_bytes").await?;
    assert!(
        nodes
            .metric("store_available_bytes")
            .await?
            .abs_diff(free - min_free)
            < MIB
    );

    // Another program takes the disk below the minimum, so that one eviction is not enough.
    disk.fill(min_free - 2 * MIB)?;
    nodes.0.cluster.clients[NODE]
        .wait_log("below --min-free", JOB)
        .await?;
    assert_eq!(nodes.metric("store_available_bytes").await?, 0);
    let error = nodes.distribute("refused").await?["last_error"].to_string();
    assert!(
        error.contains("not enough space") && error.contains("--min-free"),
        "{error}"
    );

    let client = &mut nodes.0.cluster.clients[NODE];
    client.args_mut().push("--evict".into());
    client.terminate(JOB).await?;
    nodes.start_client().await?;
    nodes.stage("c").await?;
    assert!(!nodes.path("test/a").exists() && !nodes.path("test/b").exists());
    assert!(nodes.metric("disk_free_bytes").await? >= min_free);
    Ok(())
}

#[tokio::test]
async fn job_fails_before_any_transfer_if_the_models_directory_is_on_another_file_system() -> Result<()> {
    let fleet = crate::fleet::Fleet::start(&[""]).await?;
    let (model, drive) = (fleet.version("m@r1")?, tempfile::tempdir_in("/dev/shm")?);
    std::os::unix::fs::symlink(drive.path(), fleet.cluster.roots[0].join("test"))?;
    fleet
        .fails(
            &format!("distribute {model} --all --watch"),
            1,
            "on another file system",
        )
        .await?;
    assert_eq!(crate::lifecycle::fetched_bytes(&fleet.cluster, 0).await?, 0);
    Ok(())
}
