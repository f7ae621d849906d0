//! The common test setup: a model behind an HTTP source, and a cluster that may read it.
#![allow(dead_code, reason = "two test programs each use a part")]

use anyhow::{Context, Result};
use mooncake_testbed::{
    Cluster, ClusterOptions, HttpSource, Model,
    checks::downloads::most_covered,
    model::{journaled_blocks, staging_directories},
};
use mooncake_testing::eventually;
use serde_json::Value;
use std::{collections::BTreeSet, time::Duration};

/// The timeout that turns a hang into a failure. It suffices for any job on a busy 2-core machine.
pub(crate) const JOB: Duration = Duration::from_secs(300);
/// The block size of the small models in these tests.
pub(crate) const BLOCK_BYTES: u64 = 256 << 10;

pub(crate) struct Bed {
    pub(crate) cluster: Cluster,
    pub(crate) source: HttpSource,
    pub(crate) model: Model,
    _dir: tempfile::TempDir,
}

impl Bed {
    /// Starts three masters, three clients, and a source limited to `rate` bytes per second that has a model of these
    /// files.
    pub(crate) async fn start(id: &str, files: &[(&str, u64)], rate: Option<u64>) -> Result<Self> {
        Self::start_with(id, files, rate, ClusterOptions::calm()).await
    }

    /// Like [`Self::start`], with other options. The clients may always read the HTTP source and the model's directory.
    pub(crate) async fn start_with(
        id: &str,
        files: &[(&str, u64)],
        rate: Option<u64>,
        mut options: ClusterOptions,
    ) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let model = Model::create(dir.path(), id, files)?;
        let source = HttpSource::start(dir.path()).await?;
        source.limit_rate(rate);
        options.allow_sources.push(source.url.clone());
        options.allow_sources.push(dir.path().display().to_string());
        let cluster = Cluster::start(options).await?;
        Ok(Self {
            cluster,
            source,
            model,
            _dir: dir,
        })
    }

    /// Builds a job request that downloads from the HTTP source, with client `seed` as the seed.
    pub(crate) fn request(&self, job_id: &str, seed: usize, targets: &[usize]) -> Result<Value> {
        self.request_from(&self.source.url, job_id, seed, targets)
    }

    /// Like [`Self::request`], with the files' sources below the directory or URL `base`.
    pub(crate) fn request_from(
        &self,
        base: &str,
        job_id: &str,
        seed: usize,
        targets: &[usize],
    ) -> Result<Value> {
        let nodes = &self.cluster.nodes;
        let targets: Vec<&str> = targets.iter().map(|&t| nodes[t].as_str()).collect();
        self.model.request(job_id, base, &nodes[seed], &targets)
    }

    /// Creates a job, waits until it has ended with any outcome, and returns its status.
    pub(crate) async fn end_of(&mut self, body: &Value) -> Result<Value> {
        self.cluster.create(body).await?;
        let id = body["job_id"].as_str().context("job_id")?;
        self.cluster.wait_ended(id, JOB).await
    }

    /// Creates a job from the HTTP source for all three clients, with client 0 as the seed.
    pub(crate) async fn post_to_all(&mut self, job_id: &str) -> Result<()> {
        let body = self.request(job_id, 0, &[0, 1, 2])?;
        self.cluster.create(&body).await?;
        Ok(())
    }

    /// Waits until client `node` has verified more than `bytes`, and returns the job's status.
    pub(crate) async fn wait_bytes(&mut self, job_id: &str, node: usize, bytes: u64) -> Result<Value> {
        let node = self.cluster.nodes[node].clone();
        self.cluster
            .wait_job(job_id, JOB, |s| staged_bytes(s, &node) > bytes)
            .await
    }

    /// Waits until the journal of client `node` has at least `bytes` of verified blocks, which then survive a kill.
    /// Returns those blocks.
    pub(crate) async fn wait_journaled(&self, node: usize, bytes: u64) -> Result<Vec<u32>> {
        eventually("the journal has it", async || {
            let blocks = journaled_blocks(&self.cluster.roots[node])?;
            Ok((blocks.len() as u64 * BLOCK_BYTES >= bytes).then_some(blocks))
        })
        .await
    }

    /// Waits until nobody reads from the source any more.
    pub(crate) async fn wait_source_left(&self) -> Result<()> {
        eventually("the source is left", async || {
            Ok((self.source.bodies() == 0).then_some(()))
        })
        .await
    }

    /// Compares the staging directory of client `node` with the model.
    pub(crate) fn assert_in_staging(&self, node: usize) -> Result<()> {
        let directories = staging_directories(&self.cluster.roots[node]);
        let [directory] = &directories[..] else {
            anyhow::bail!("not one staging folder at client {node}, but {directories:?}")
        };
        self.model.assert_equal(directory.to_str().context("UTF-8")?)
    }

    /// Waits until the job has ended, and asserts that it has completed.
    pub(crate) async fn completed(&mut self, job_id: &str) -> Result<Value> {
        let done = self.cluster.wait_ended(job_id, JOB).await?;
        assert_eq!(done["status"], "completed", "{done:#}");
        Ok(done)
    }

    /// Waits for `completed` and compares every client's copy with the model.
    pub(crate) async fn finish(&mut self, job_id: &str) -> Result<Value> {
        let done = self.completed(job_id).await?;
        for node in 0..self.cluster.nodes.len() {
            self.assert_staged(&done, node)?;
        }
        Ok(done)
    }

    /// Compares the copy of client `node` with the model.
    pub(crate) fn assert_staged(&self, snapshot: &Value, node: usize) -> Result<()> {
        let placement = self.cluster.placement(snapshot, node);
        assert_eq!(placement["state"], "staged", "{snapshot:#}");
        self.model
            .assert_equal(placement["local_path"].as_str().context("local_path")?)
    }

    /// Asserts that the source served each byte of the model exactly once.
    pub(crate) fn assert_served_once(&self) -> Result<()> {
        assert_eq!(
            (self.source.bytes_served(), self.source.bytes_served_again()),
            (self.model.total_bytes()?, 0)
        );
        Ok(())
    }

    /// Asserts that each interrupted request was resumed at its last whole block. The source cannot tell whether a node
    /// has read the last block that it sent, so a request also counts as interrupted if another one ends where it does.
    pub(crate) fn assert_interrupted_requests_cost_a_block_each(&self) {
        let mut interrupted = self.source.broken_requests();
        for (path, ranges) in self.source.whole_requests() {
            let ends = BTreeSet::from_iter(ranges.iter().map(|(_, end)| end));
            interrupted += (ranges.len() - ends.len()) as u64;
            let without_last_block =
                |&(start, end): &(u64, u64)| (start, end.saturating_sub(BLOCK_BYTES).max(start));
            let read = Vec::from_iter(ranges.iter().map(without_last_block));
            assert!(most_covered(&read) <= 1, "{path}: {ranges:?}");
        }
        let again = self.source.bytes_served_again();
        assert!(
            again <= interrupted * BLOCK_BYTES,
            "{again} bytes were served again, and {interrupted} requests were interrupted"
        );
    }

    /// Returns the bytes that were fetched more than once, summed over all clients.
    pub(crate) async fn refetched_bytes(&self) -> Result<u64> {
        let mut total = 0;
        for client in 0..self.cluster.clients.len() {
            total += self
                .cluster
                .client_metric(client, "mooncake_client_refetched_bytes_total")
                .await?;
        }
        Ok(total)
    }
}

/// Returns the node's verified bytes according to a job status.
pub(crate) fn staged_bytes(snapshot: &Value, node: &str) -> u64 {
    let placements = snapshot["placements"]
        .as_array()
        .map(Vec::as_slice)
        .unwrap_or_default();
    let placement = placements.iter().find(|p| p["node_id"] == *node);
    placement.and_then(|p| p["staged_bytes"].as_u64()).unwrap_or(0)
}
