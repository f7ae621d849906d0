//! Stages a model far larger than the machine's disk on a seed and a target, with TLS and default settings, while the
//! leader, the seed and the target are each killed once.
//!
//! The stores are on disks that keep no zero pages. The files are sparse, with one numbered page per block so that a
//! misplaced block is detected.

use super::{Cpu, RECEIVER, SEED};
use crate::{
    model::sha256_file,
    process::{Process, disk_read_bytes},
    report::{Measurement, Row, Start, Summary, Target, mib},
    testbed::{Testbed, TestbedOptions, thin_disk},
};
use anyhow::{Context, Result, bail, ensure};
use mooncake_client::budget::MemoryBudget;
use mooncake_proto::manifest::block_size_for;
use serde_json::{Value, json};
use std::{
    fs::File,
    os::unix::fs::FileExt,
    path::Path,
    time::{Duration, Instant},
};

const JOB: &str = "thin";
const PAGE_BYTES: usize = 4096;
const CHUNK_BYTES: u64 = 64 << 20;
const GIB: f64 = (1u64 << 30) as f64;
const POLL: Duration = Duration::from_millis(200);
/// The shares of the model that the seed and the target have when they are killed.
const KILL_AT: [f64; 2] = [0.5, 0.6];
/// The share of the model that the seed has when the leader is killed.
const KILL_LEADER_AT: f64 = 0.25;
/// The most that a restarted node may read from its disk, beyond what it serves, relative to what it had fetched before
/// the kill.
const MAX_REREAD: f64 = 1.1;

/// Sparse files of equal size.
struct SparseModel {
    files: u64,
    file_bytes: u64,
}

impl SparseModel {
    fn size_bytes(&self) -> u64 {
        self.files * self.file_bytes
    }

    fn name(file: u64) -> String {
        format!("part-{file:05}.dat")
    }

    /// The offset and content of each page that is not zero.
    fn pages(&self, file: u64) -> impl Iterator<Item = (u64, Vec<u8>)> {
        let offsets = (0..self.file_bytes).step_by(block_size_for(self.size_bytes()) as usize);
        offsets.map(move |at| {
            (
                at,
                (file * self.file_bytes + at + 1)
                    .to_le_bytes()
                    .repeat(PAGE_BYTES / 8),
            )
        })
    }

    /// Writes one file, and returns its entry in the manifest.
    fn create(&self, directory: &Path, index: u64, with_sha256: bool) -> Result<Value> {
        let (name, path) = (Self::name(index), directory.join(Self::name(index)));
        let file = File::create(&path)?;
        file.set_len(self.file_bytes)?;
        self.pages(index)
            .try_for_each(|(at, page)| file.write_all_at(&page, at))?;
        let checksum = match with_sha256 {
            true => format!("sha256:{}", sha256_file(&path)?),
            false => "dummy".into(),
        };
        Ok(json!({
            "path": name,
            "size_bytes": self.file_bytes,
            "checksum": checksum,
            "download_url": format!("file://{}", path.display()),
            "chunk_layout": {
                "chunk_size_bytes": CHUNK_BYTES,
                "chunk_count": self.file_bytes.div_ceil(CHUNK_BYTES),
                "object_prefix": name,
            },
        }))
    }

    fn check(&self, directory: &Path) -> Result<()> {
        for index in 0..self.files {
            let (path, mut found) = (directory.join(Self::name(index)), [0; PAGE_BYTES]);
            let file = File::open(&path)?;
            for (at, page) in self.pages(index) {
                file.read_exact_at(&mut found, at)?;
                ensure!(page == found, "{} differs at byte {at}", path.display());
            }
        }
        Ok(())
    }
}

#[derive(Debug, Default)]
struct NodeUsage {
    /// The node's total CPU seconds, before and after its restart.
    cpu_s: f64,
    peak_rss_bytes: u64,
    /// The bytes that the node had fetched when it was killed.
    had_bytes: u64,
    /// The bytes that the node read from its disk, and served to peers, after its restart.
    read_bytes: u64,
    served_bytes: u64,
}

impl NodeUsage {
    /// Adds the usage of one of the node's processes. Call this just before that process ends.
    fn add(&mut self, process: &Process) -> Result<()> {
        let pid = process.pid().context("a node is not running")?;
        let cpu = Cpu::of(pid)?;
        self.cpu_s += cpu.user_s + cpu.system_s;
        self.peak_rss_bytes = self.peak_rss_bytes.max(process.peak_memory_bytes()?);
        self.read_bytes = disk_read_bytes(pid)?;
        Ok(())
    }

    /// The node must have been killed, and must have kept to the limits on memory and rereads.
    fn row(&self, node: &str, size_bytes: u64, budget_bytes: u64) -> Row {
        let gib = |bytes: u64| bytes as f64 / GIB;
        let reread_gib = gib(self.read_bytes.saturating_sub(self.served_bytes));
        Row::new("node").label("node", node).with([
            Measurement::new("cpu_s_per_gib", self.cpu_s / gib(size_bytes)),
            Measurement::new("peak_rss_mib", mib(self.peak_rss_bytes))
                .target(Target::AtMost(mib(budget_bytes))),
            Measurement::new("killed_at_gib", gib(self.had_bytes)).target(Target::Above(0.0)),
            Measurement::new("then_read_gib", gib(self.read_bytes)),
            Measurement::new("then_served_gib", gib(self.served_bytes)),
            Measurement::new("reread_gib", reread_gib)
                .target(Target::AtMost(MAX_REREAD * gib(self.had_bytes))),
        ])
    }
}

/// Runs the job once. With `with_sha256`, the manifest declares each file's digest.
pub async fn measure(size_bytes: u64, files: u64, with_sha256: bool) -> Result<Summary> {
    let start = Start::now();
    let file_bytes = size_bytes.div_ceil(files).next_multiple_of(PAGE_BYTES as u64);
    let model = SparseModel { files, file_bytes };
    let size_bytes = model.size_bytes();
    let options = TestbedOptions {
        clients: 2,
        balancer: None,
        allow_sources: vec![std::env::temp_dir().display().to_string()],
        ..Default::default()
    };
    let mut bed = Testbed::prepare(options).await?;
    for root in &bed.cluster.roots {
        thin_disk::mount(root, size_bytes + size_bytes / 4 + (8 << 30))?;
    }
    let names = json!({"model_id": JOB, "revision": "r1", "format": "bin", "provider": "test"});
    let mut manifest = names.clone();
    manifest["total_size_bytes"] = size_bytes.into();
    manifest["file_manifest_version"] = "v1".into();
    manifest["files"] = (0..files)
        .map(|index| model.create(bed.dir(), index, with_sha256))
        .collect::<Result<_>>()?;
    let cluster = &mut bed.cluster;
    cluster.secure()?;
    cluster.start_all().await?;
    let request = json!({
        "job_id": JOB, "model": names, "manifest": manifest, "seed_node_id": cluster.nodes[SEED], "target_nodes": cluster.nodes,
    });

    let (began, mut nodes, mut has_killed_leader) = (Instant::now(), <[NodeUsage; 2]>::default(), false);
    let progress = indicatif::ProgressBar::new(size_bytes >> 30);
    cluster.create(&request).await?;
    // This loop needs no timeout, because the masters fail a job that makes no progress.
    let job = loop {
        let job = cluster.job(JOB).await?;
        match job["status"].as_str() {
            Some("completed") => break job,
            Some("failed" | "canceled") => {
                bail!("the job did not complete: {job:#}\n{}", cluster.log_tails())
            }
            _ => {}
        }
        let staged = [SEED, RECEIVER].map(|node| {
            cluster.placement(&job, node)["staged_bytes"]
                .as_u64()
                .unwrap_or(0)
        });
        let has = |node: usize, share: f64| staged[node] as f64 >= share * size_bytes as f64;
        for (node, usage) in nodes.iter_mut().enumerate() {
            if usage.had_bytes == 0 && has(node, KILL_AT[node]) {
                usage.had_bytes = cluster
                    .client_metric(node, "mooncake_client_fetched_bytes_total")
                    .await?;
                usage.add(&cluster.clients[node])?;
                cluster.clients[node].kill();
                cluster.clients[node].start()?;
            }
        }
        if has(SEED, KILL_LEADER_AT) && !std::mem::replace(&mut has_killed_leader, true) {
            let leader = cluster.leader().await?;
            cluster.masters[leader].kill();
            cluster.masters[leader].start()?;
        }
        progress.set_position(staged[RECEIVER] >> 30);
        tokio::time::sleep(POLL).await;
    };
    let took_s = began.elapsed().as_secs_f64();
    for (node, usage) in nodes.iter_mut().enumerate() {
        usage.add(&cluster.clients[node])?;
        usage.served_bytes = cluster
            .client_metric(node, "mooncake_client_served_bytes_total")
            .await?;
        let path = cluster.placement(&job, node)["local_path"].as_str();
        model.check(Path::new(path.context("the copy has no path")?))?;
    }
    bed.finish();
    let mut summary = Summary::new(start, json!({"size_bytes": size_bytes, "files": files}));
    summary.rows = vec![Row::new("job").with([Measurement::new("took_s", took_s)])];
    for (name, usage) in ["seed", "target"].into_iter().zip(&nodes) {
        summary
            .rows
            .push(usage.row(name, size_bytes, MemoryBudget::detect().bytes()));
    }
    Ok(summary)
}
