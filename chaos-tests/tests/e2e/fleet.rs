//! A cluster that is operated through `mooncakectl`, and whose nodes join and leave.
//!
//! Node `i` has the id `n{i}:1`. Commands and flags are split at spaces.

use crate::{JOB, lifecycle::flip};
use anyhow::{Context, Result, ensure};
use mooncake_testbed::{Cluster, ClusterOptions, HttpSource, Model};
use mooncake_testing::eventually;
use serde_json::Value;
use std::{
    collections::BTreeMap,
    fmt, fs,
    path::{Path, PathBuf},
};

/// The size of a version that [`Fleet::version`] creates.
pub(crate) const VERSION_BYTES: u64 = 512 << 10;
/// Flags of a node that has space for one such version.
pub(crate) const FITS_ONE: &str = "--max-store-size=768KiB";
/// Flags of a node that evicts its one version to get the next.
pub(crate) const EVICTS: &str = "--max-store-size=768KiB --evict";
/// A short grace period, only for tests that wait until a killed or busy node is down. In other tests, it would let a
/// stall of the test machine fail a job.
pub(crate) const SHORT_GRACE: &str = "--node-grace-s=2";
/// Flags of a node that may not read any source of the test.
pub(crate) const NO_ACCESS: &str = "--allow-source=/nonexistent";
/// Nodes that can join after the start.
const SPARE_NODES: usize = 3;
const WEIGHTS: &str = "weights.bin";

/// A model version at its source. It displays as the arguments that distribute or pin it.
pub(crate) struct Version {
    pub(crate) directory: PathBuf,
    id: String,
    revision: String,
    /// Each file's size and digest, which stay available after the source is removed.
    files: BTreeMap<String, (u64, String)>,
}

impl Version {
    /// Creates `ID@REVISION` below `sources`, with content that no other version has.
    pub(crate) fn create(sources: &Path, name: &str, files: &[(&str, u64)]) -> Result<Self> {
        let (id, revision) = name.split_once('@').context("no revision")?;
        let model = Model::create(&sources.join(format!("{id}-{revision}")), id, files)?;
        Ok(Self {
            files: model.files()?,
            directory: model.directory,
            id: id.into(),
            revision: revision.into(),
        })
    }

    pub(crate) fn remove_source(&self) -> Result<()> {
        Ok(fs::remove_dir_all(&self.directory)?)
    }

    pub(crate) fn is_in(&self, directory: &Path) -> bool {
        let found = Model::existing(directory, &self.id).files();
        found.is_ok_and(|files| files == self.files)
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (directory, id, revision) = (self.directory.display(), &self.id, &self.revision);
        write!(
            f,
            "{directory} --model-id={id} --revision={revision} --format=bin --provider=test"
        )
    }
}

pub(crate) struct Fleet {
    pub(crate) cluster: Cluster,
    /// Serves [`Fleet::sources`].
    pub(crate) source: HttpSource,
    pub(crate) sources: PathBuf,
}

impl Drop for Fleet {
    /// Prints the ends of the logs. The test runner shows them only for a test that failed.
    fn drop(&mut self) {
        eprintln!("{}", self.cluster.log_tails());
    }
}

impl Fleet {
    /// Starts one master, and one node for each set of flags.
    pub(crate) async fn start(nodes: &[&str]) -> Result<Self> {
        Self::launch(1, "", nodes).await
    }

    pub(crate) async fn launch(masters: usize, master_flags: &str, nodes: &[&str]) -> Result<Self> {
        let clients = nodes.len() + SPARE_NODES;
        let mut fleet = Self::prepare(ClusterOptions {
            masters,
            clients,
            master_args: split(master_flags),
            node_ids: (0..clients).map(|node| format!("n{node}:1")).collect(),
            ..ClusterOptions::calm()
        })
        .await?;
        fleet.start_masters().await?;
        for (node, flags) in nodes.iter().enumerate() {
            fleet.spawn(node, flags)?;
        }
        fleet.cluster.wait_ready().await?;
        Ok(fleet)
    }

    /// Prepares a fleet without starting any process.
    pub(crate) async fn prepare(options: ClusterOptions) -> Result<Self> {
        let cluster = Cluster::prepare(&options)?;
        let sources = cluster.dir().join("source");
        fs::create_dir(&sources)?;
        Ok(Self {
            source: HttpSource::start(&sources).await?,
            cluster,
            sources,
        })
    }

    /// Starts the masters, and waits until the cluster has the latest cluster version.
    pub(crate) async fn start_masters(&mut self) -> Result<()> {
        for master in &mut self.cluster.masters {
            master.start()?;
        }
        self.cluster.wait_masters_ready().await?;
        let version = mooncake_state::SUPPORTED_CLUSTER_VERSION;
        self.until("cluster", "/cluster_version", version).await
    }

    pub(crate) fn spawn(&mut self, node: usize, flags: &str) -> Result<()> {
        let mut args = split(flags);
        if !flags.contains(NO_ACCESS) {
            args.push(format!("--allow-source={}", self.sources.display()));
            args.push(format!("--allow-source={}", self.source.url));
        }
        self.cluster.clients[node].start_with(&args)
    }

    /// Starts a node that is new or stopped. Its earlier flags no longer apply.
    pub(crate) async fn join(&mut self, node: usize, flags: &str) -> Result<()> {
        self.spawn(node, flags)?;
        self.cluster.wait_node_up(node).await
    }

    pub(crate) async fn stop(&mut self, node: usize) -> Result<()> {
        self.cluster.clients[node].terminate(JOB).await?;
        self.cluster.wait_node_status(node, "down").await
    }

    /// Stops a node and discards its disk.
    pub(crate) async fn destroy(&mut self, node: usize) -> Result<()> {
        self.stop(node).await?;
        Ok(fs::remove_dir_all(&self.cluster.roots[node])?)
    }

    /// Damages a copy in a way that only a full read reveals, and restarts its node without flags.
    pub(crate) async fn rot(&mut self, node: usize, version: &Version) -> Result<()> {
        self.stop(node).await?;
        flip(&self.copy(node, version).join(WEIGHTS), 0)?;
        self.join(node, "").await
    }

    pub(crate) fn version(&self, name: &str) -> Result<Version> {
        Version::create(&self.sources, name, &[(WEIGHTS, VERSION_BYTES)])
    }

    /// The version's arguments for a download from [`Fleet::source`].
    pub(crate) fn over_http(&self, version: &Version) -> String {
        let (url, id, revision) = (&self.source.url, &version.id, &version.revision);
        format!("{version} --url-prefix={url}/{id}-{revision}")
    }

    /// Creates a version and stages it on the nodes. The first one is the seed.
    pub(crate) async fn stage(&self, name: &str, nodes: &[usize]) -> Result<Version> {
        let version = self.version(name)?;
        let ids = Vec::from_iter(nodes.iter().map(|&node| self.cluster.nodes[node].as_str()));
        let (seed, targets) = (ids[0], ids.join(","));
        self.ok(&format!(
            "distribute {version} --seed={seed} --to={targets} --watch"
        ))
        .await?;
        Ok(version)
    }

    /// Checks that a new version does not fit on the node.
    pub(crate) async fn assert_full(&self, node: usize) -> Result<()> {
        let (version, node) = (self.version("extra@r1")?, &self.cluster.nodes[node]);
        let command = format!("distribute {version} --to={node} --max-attempts=1 --watch");
        self.fails(&command, 1, "not enough space").await
    }

    /// Runs `mooncakectl`, and returns its exit code, standard output and standard error.
    pub(crate) async fn ctl(&self, command: &str) -> Result<(i32, String, String)> {
        let masters = Vec::from_iter(0..self.cluster.masters.len());
        let args = Vec::from_iter(command.split_whitespace());
        self.cluster.ctl(&masters, &args).await
    }

    /// Returns the standard output of a command that must succeed.
    pub(crate) async fn ok(&self, command: &str) -> Result<String> {
        let (code, out, err) = self.ctl(command).await?;
        ensure!(code == 0, "{command}: exit code {code}\n{out}{err}");
        Ok(out)
    }

    pub(crate) async fn json(&self, command: &str) -> Result<Value> {
        Ok(serde_json::from_str(
            &self.ok(&format!("{command} --json")).await?,
        )?)
    }

    pub(crate) async fn fails(&self, command: &str, code: i32, says: &str) -> Result<()> {
        let (exit, out, err) = self.ctl(command).await?;
        ensure!(
            exit == code && (out.contains(says) || err.contains(says)),
            "{command}: expected exit code {code} and {says:?}, got {exit}\n{out}{err}"
        );
        Ok(())
    }

    /// Waits until the standard output of the command contains `text`.
    pub(crate) async fn prints(&self, command: &str, text: &str) -> Result<()> {
        eventually(&format!("`{command}` prints {text:?}"), async || {
            Ok(self.ctl(command).await?.1.contains(text).then_some(()))
        })
        .await
    }

    /// Waits until a field of `GET /api/v1/{path}` has this value. A missing field is null.
    pub(crate) async fn until(&mut self, path: &str, pointer: &str, value: impl Into<Value>) -> Result<()> {
        let value = value.into();
        eventually(&format!("{pointer} of {path} is {value}"), async || {
            let response = self.cluster.get(&format!("/api/v1/{path}")).await?;
            Ok((*response.pointer(pointer).unwrap_or(&Value::Null) == value).then_some(()))
        })
        .await
    }

    /// Returns what `models get` says about the node's copy: why the node has it, and the kinds of holds that keep it
    /// from eviction.
    pub(crate) async fn explain(&self, name: &str, node: usize) -> Result<(String, Vec<String>)> {
        let model = self.json(&format!("models get {name}")).await?;
        let mut copies = model["copies"].as_array().into_iter().flatten();
        let copy = copies.find(|copy| copy["node_id"] == *self.cluster.nodes[node]);
        let copy = copy.with_context(|| format!("no copy on node {node}: {model:#}"))?;
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let holds = copy["kept_by"].as_array().into_iter().flatten();
        Ok((
            text(&copy["reason"]),
            holds.map(|hold| text(&hold["kind"])).collect(),
        ))
    }

    pub(crate) fn copy(&self, node: usize, version: &Version) -> PathBuf {
        self.cluster.roots[node].join(format!("test/{}/{}/bin", version.id, version.revision))
    }

    /// Whether the node's copy is intact.
    pub(crate) fn has(&self, node: usize, version: &Version) -> bool {
        version.is_in(&self.copy(node, version))
    }

    pub(crate) async fn wait_copy(&self, node: usize, version: &Version) -> Result<()> {
        eventually(&format!("node {node} has {version}"), async || {
            Ok(self.has(node, version).then_some(()))
        })
        .await
    }

    /// The node's link for the pin `chat`.
    pub(crate) fn link(&self, node: usize) -> PathBuf {
        self.cluster.roots[node].join("pins/chat/current")
    }

    pub(crate) async fn wait_links(&self, nodes: &[usize], version: &Version) -> Result<()> {
        eventually(&format!("nodes {nodes:?} link to {version}"), async || {
            let linked = nodes.iter().all(|&node| version.is_in(&self.link(node)));
            Ok(linked.then_some(()))
        })
        .await
    }

    /// Creates or updates the pin `chat` with a new version, and waits until the nodes link to it.
    pub(crate) async fn pin(&self, command: &str, name: &str, nodes: &[usize]) -> Result<Version> {
        let version = self.version(name)?;
        self.ok(&format!("pin {command} chat {version} --watch")).await?;
        self.wait_links(nodes, &version).await?;
        Ok(version)
    }

    /// Returns a program that runs the client without these capabilities, such as `-lease`.
    pub(crate) fn client_without(&self, capabilities: &str) -> Result<std::path::PathBuf> {
        let program = self.cluster.dir().join("unprivileged");
        let client = mooncake_testbed::process::binary_path("mooncake_client")?;
        let script = format!("#!/bin/sh\nexec setpriv --bounding-set={capabilities} {client:?} \"$@\"");
        mooncake_testbed::testbed::command("install", &["/dev/stdin", &program.to_string_lossy()], &script)?;
        Ok(program)
    }

    /// Replaces the only master's data directory with the backup's content. The master must be stopped.
    pub(crate) async fn restore(&self, backup: &Path) -> Result<String> {
        let cluster = &self.cluster;
        fs::remove_dir_all(&cluster.data_dirs[0])?;
        let args = [
            "restore".into(),
            "--node-id=1".into(),
            format!("--snapshot={}", backup.display()),
            format!("--data-dir={}", cluster.data_dirs[0].display()),
            format!("--initial-cluster={}", cluster.member(0)),
        ];
        let (code, out, err) = mooncake_testbed::cluster::run_to_end("mooncake_master", &args).await?;
        ensure!(code == 0, "{err}");
        Ok(out)
    }
}

fn split(flags: &str) -> Vec<String> {
    flags.split_whitespace().map(String::from).collect()
}
