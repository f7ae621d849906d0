//! Staged models after their first job: damage and repair, deletion, space, and nodes that leave.

mod delete;
mod heal;
mod nodes;
mod source_jobs;
mod space;

use crate::bed::Bed;
use anyhow::{Context, Result};
use mooncake_testbed::{Cluster, ClusterOptions, cluster::http_client};
use mooncake_testing::eventually;
use serde_json::{Value, json};
use std::{
    fs::{self, File},
    os::unix::fs::{FileExt, PermissionsExt},
    path::{Path, PathBuf},
};

const MIB: u64 = 1 << 20;
const FILES: [(&str, u64); 3] = [
    ("weights.bin", 4 * MIB),
    ("config.json", 100),
    ("sub/vocab.txt", 1000),
];

fn strings(args: &[&str]) -> Vec<String> {
    args.iter().map(|&arg| arg.into()).collect()
}

/// Changes one byte and keeps the size and modification time, as a failing disk would.
pub(crate) fn flip(path: &Path, offset: u64) -> Result<()> {
    let before = path.metadata()?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o644))?;
    let file = File::options().read(true).write(true).open(path)?;
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset)?;
    file.write_all_at(&[!byte[0]], offset)?;
    file.set_permissions(before.permissions())?;
    Ok(file.set_modified(before.modified()?)?)
}

pub(crate) async fn fetched_bytes(cluster: &Cluster, node: usize) -> Result<u64> {
    cluster
        .client_metric(node, "mooncake_client_fetched_bytes_total")
        .await
}

fn has_warning(job: &Value, code: &str) -> bool {
    job["warnings"]
        .as_array()
        .is_some_and(|all| all.iter().any(|warning| warning["code"] == code))
}

impl Bed {
    /// A cluster with the model `m` staged on `targets`, seeded by node 0.
    async fn staged(options: ClusterOptions, targets: &[usize]) -> Result<Self> {
        let mut bed = Self::start_with("m", &FILES, None, options).await?;
        eventually("the cluster version is raised", async || {
            let version = bed.cluster.get("/api/v1/cluster").await?["cluster_version"].as_u64();
            Ok(version.filter(|&version| version >= 3))
        })
        .await?;
        bed.distribute("first", targets).await?;
        Ok(bed)
    }

    async fn distribute(&mut self, job: &str, targets: &[usize]) -> Result<Value> {
        self.cluster.create(&self.request(job, 0, targets)?).await?;
        self.completed(job).await
    }

    fn directory_of(&self, model: &str, node: usize) -> PathBuf {
        self.cluster.roots[node].join(format!("test/{model}/r1/bin"))
    }

    fn directory(&self, node: usize) -> PathBuf {
        self.directory_of(&self.model.id, node)
    }

    fn assert_intact(&self, node: usize) -> Result<()> {
        self.model
            .assert_equal(self.directory(node).to_str().context("UTF-8")?)
    }

    fn name(&self) -> Value {
        json!({"model_id": self.model.id, "revision": "r1", "format": "bin", "provider": "test"})
    }

    /// Sends a request through a follower.
    async fn call(&mut self, method: &str, path: &str, body: Value) -> Result<(u16, Value)> {
        let leader = self.cluster.leader().await?;
        let follower = (0..3).find(|&master| master != leader && self.cluster.masters[master].is_running());
        let url = format!(
            "{}/api/v1/{path}",
            self.cluster.endpoints[follower.context("a follower")?]
        );
        let response = http_client()?
            .request(method.parse()?, url)
            .json(&body)
            .send()
            .await?;
        Ok((response.status().as_u16(), response.json().await?))
    }

    async fn post(&mut self, path: &str, body: Value) -> Result<Value> {
        let (status, response) = self.call("POST", path, body).await?;
        assert!(status < 300, "{path}: {response:#}");
        Ok(response)
    }

    async fn assert_refused(&mut self, method: &str, path: &str, body: Value, code: &str) -> Result<String> {
        let (_, response) = self.call(method, path, body).await?;
        assert_eq!(response["code"], code, "{path}: {response:#}");
        Ok(response["detail"].to_string())
    }

    async fn verify(&mut self, job: &str) -> Result<Value> {
        self.post("models/verify", json!({"model": self.name(), "job_id": job}))
            .await?;
        self.cluster.wait_ended(job, crate::JOB).await
    }

    async fn stop_client(&mut self, node: usize) -> Result<()> {
        self.cluster.clients[node].terminate(crate::JOB).await?;
        self.cluster.wait_node_status(node, "down").await
    }

    async fn start_client(&mut self, node: usize) -> Result<()> {
        self.cluster.clients[node].start()?;
        self.cluster.wait_node_up(node).await
    }

    /// Damages the node's copy in a way that only reading reveals. The client is stopped first, because a running one
    /// would notice the file's change time.
    async fn rot(&mut self, node: usize) -> Result<()> {
        self.stop_client(node).await?;
        flip(&self.directory(node).join("weights.bin"), 3 * MIB)?;
        self.start_client(node).await
    }

    async fn kill_leader(&mut self) -> Result<()> {
        let leader = self.cluster.leader().await?;
        self.cluster.masters[leader].kill();
        Ok(())
    }

    async fn wait_pending_deletions(&mut self, count: usize) -> Result<Value> {
        eventually("the deletions are confirmed", async || {
            let pending = self.cluster.get("/api/v1/models/deletions").await?["deletions"].take();
            Ok((pending.as_array().map(Vec::len) == Some(count)).then_some(pending))
        })
        .await
    }
}
