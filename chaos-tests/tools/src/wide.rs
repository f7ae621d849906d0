//! Measures how many concurrent I/O streams each transfer path uses on a large machine.
//!
//! The nodes see 128 cores, and have the default memory budget of such a machine. Each large read or write is slowed to
//! 5 MB/s, however many are running, and only the start of each transfer is observed. The shards are sparse, and the
//! stores keep no zero pages.

mod gauge;

use crate::{
    origin::{BUCKET_URL, Origin, REPOSITORY, Served},
    report::{Measurement, Row, Summary, Target},
    testbed::{Testbed, TestbedOptions, client_host, thin_disk},
};
use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use gauge::{Gauge, Slow};
use parking_lot::Mutex;
use serde_json::json;
use std::{
    fs::{self, File},
    io::Write,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

/// The minimum number of concurrent streams for every path.
const TARGET: f64 = 16.0;
const SHARDS: u64 = 30;
/// The indexes of the node that has the model, the node that gets a second copy, and the node that is emptied after
/// each measurement.
const HOLDER: usize = 0;
const SECOND_HOLDER: usize = 1;
const FRESH: usize = 2;
const HUB_PORT: u16 = 9301;
const VERSION: &str = "org/staged@r1";
const NAME: &str = "--model-id=org/staged --revision=r1";
const STAGING_TIMEOUT: Duration = Duration::from_secs(3600);

fn shard(number: u64) -> String {
    format!("part-{number:02}.safetensors")
}

/// Writes shards that each hold one tensor of zeros. Their SHA-256 is made up, because no download reaches its end.
fn create_shards(directory: &Path, shard_bytes: u64) -> Result<Vec<Served>> {
    const HEADER_BYTES: usize = 248;
    fs::create_dir(directory)?;
    let count = (shard_bytes - 8 - HEADER_BYTES as u64) / 2;
    let create = |number| {
        let tensor = json!({"dtype": "BF16", "shape": [count], "data_offsets": [0, 2 * count]});
        let header = json!({format!("layer.{number}"): tensor}).to_string();
        let (name, size_bytes) = (shard(number), 8 + HEADER_BYTES as u64 + 2 * count);
        let mut file = File::create(directory.join(&name))?;
        file.write_all(&(HEADER_BYTES as u64).to_le_bytes())?;
        write!(file, "{header:HEADER_BYTES$}")?;
        file.set_len(size_bytes)?;
        Ok(Served {
            path: directory.join(&name),
            name,
            size_bytes,
            sha256: format!("{number:064x}"),
        })
    };
    (0..SHARDS).map(create).collect()
}

/// A cluster of large machines, and a model for it.
pub struct Wide {
    origin: Origin,
    gauges: Vec<Gauge>,
    /// Two directories with the shards: one in memory, and one on the disk, whose file timestamps reveal changes.
    directories: [PathBuf; 2],
    file_bytes: u64,
    summary: Arc<Mutex<Summary>>,
    bed: Testbed,
}

impl Wide {
    /// Starts the cluster. Each path's number of streams is added to `summary` as soon as it is measured.
    pub async fn start(shard_bytes: u64, summary: Arc<Mutex<Summary>>) -> Result<Self> {
        let flags = [
            "--memory-budget=16GiB",
            "--allow-source=push://",
            &format!("--hub-address=0.0.0.0:{HUB_PORT}"),
        ];
        let mut bed = Testbed::prepare(TestbedOptions {
            masters: 1,
            balancer: None,
            client_memory_bytes: Some(100 * SHARDS * shard_bytes),
            client_args: flags.map(String::from).into(),
            ..Default::default()
        })
        .await?;
        let directories = [
            bed.cluster.roots[0].with_file_name("model"),
            bed.dir().join("model"),
        ];
        let files = create_shards(&directories[0], shard_bytes)?;
        let file_bytes = create_shards(&directories[1], shard_bytes)?[0].size_bytes;
        let (origin, dir) = (Origin::start(&mut bed, "src", files).await?, bed.dir().to_owned());
        let mut gauges = Vec::new();
        for (number, node) in bed.cluster.clients.iter_mut().enumerate() {
            origin.admit(node);
            node.args_mut().push(format!("--allow-source={}", dir.display()));
            gauges.push(Gauge::attach(node, &dir.join(format!("gauge-{number}")))?);
        }
        // Use a thin disk, because a repair preallocates its files, which takes their whole size in tmpfs. Turn off
        // direct I/O, because a large machine would have the memory to cache them.
        thin_disk::mount(&bed.cluster.roots[SECOND_HOLDER], 10 * SHARDS * shard_bytes)?;
        bed.cluster.clients[SECOND_HOLDER]
            .args_mut()
            .push("--direct-io=off".into());
        // Enable TLS. Without it, a node sends blocks with a system call that the preloaded library cannot slow down.
        bed.cluster.secure()?;
        bed.cluster.start_all().await?;
        Ok(Self {
            origin,
            gauges,
            directories,
            file_bytes,
            summary,
            bed,
        })
    }

    /// Reports how many CPU-bound tasks of each kind may run concurrently, from the limits that a node logs.
    pub fn processors(&self) -> Result<()> {
        let log = self.bed.cluster.clients[HOLDER].log();
        for (name, field) in [
            ("SHA-256: files", " hashers="),
            ("TLS: network threads", " cores="),
            ("Codec: cores", " codec_cores="),
        ] {
            let value = log.split_once(field).and_then(|(_, rest)| rest.split(' ').next());
            self.record(
                name,
                value.context("the node has not logged its limits")?.parse()?,
            );
        }
        Ok(())
    }

    /// Measures the paths on which a seed gets a model.
    pub async fn sources(&mut self) -> Result<()> {
        let (address, directory) = (self.origin.address, self.directories[0].display().to_string());
        let (manifest, mounted) = (self.write_manifest()?, format!("distribute file://{directory}"));
        for (name, slow, command) in [
            (
                "URLs: writes",
                Slow::Writes,
                format!("distribute {}", manifest.display()),
            ),
            (
                "Hub: writes",
                Slow::Writes,
                format!("distribute hf://{REPOSITORY}"),
            ),
            ("Bucket: writes", Slow::Writes, format!("distribute {BUCKET_URL}")),
            (
                "Registry: writes",
                Slow::Writes,
                format!("distribute oci://{address}/{REPOSITORY}:v1"),
            ),
            ("Mounted directory: writes", Slow::Writes, mounted.clone()),
            ("Mounted directory: reads", Slow::Reads, mounted.clone()),
            (
                "Mounted file: reads",
                Slow::Reads,
                format!("{mounted}/{}", shard(0)),
            ),
            ("Push: writes", Slow::Writes, format!("push {directory}")),
        ] {
            self.transfer(name, FRESH, slow, &command).await?;
        }
        Ok(())
    }

    /// Stages the whole model, and measures the paths that start from a copy.
    pub async fn copies(&mut self) -> Result<()> {
        let replicate = format!("distribute {VERSION}");
        self.stage(
            &format!("distribute file://{} {NAME}", self.directories[0].display()),
            HOLDER,
        )
        .await?;
        self.transfer("One peer: writes", FRESH, Slow::Writes, &replicate)
            .await?;
        self.transfer("One peer: reads for encoding", HOLDER, Slow::Reads, &replicate)
            .await?;
        self.renew(&["--compression=off".into()]).await?;
        self.transfer(
            "One peer: sends without compression",
            HOLDER,
            Slow::Sends,
            &replicate,
        )
        .await?;
        let copy = self.stage(&replicate, SECOND_HOLDER).await?;
        self.transfer("Two peers: writes", FRESH, Slow::Writes, &replicate)
            .await?;

        let compare = format!(
            "distribute file://{} {NAME} --to={}",
            self.directories[1].display(),
            self.bed.cluster.nodes[FRESH]
        );
        self.measure("Comparison: reads", FRESH, Slow::Reads, self.run(&compare))
            .await?;
        self.renew(&[]).await?;

        let verify = |node: usize| format!("models verify {VERSION} --on={}", self.bed.cluster.nodes[node]);
        let verifications = [HOLDER, SECOND_HOLDER].map(verify);
        let repair = async {
            (0..SHARDS).try_for_each(|number| fs::remove_file(copy.join(shard(number))))?;
            self.run(&verifications[1]).await
        };
        self.measure("Repair: writes", SECOND_HOLDER, Slow::Writes, repair)
            .await?;
        self.bed.cluster.clients[SECOND_HOLDER].kill();

        let read = self.read_from_hub();
        self.measure("Hub endpoint: reads", HOLDER, Slow::Reads, read)
            .await?;
        self.measure(
            "Verification: reads",
            HOLDER,
            Slow::Reads,
            self.run(&verifications[0]),
        )
        .await
    }

    /// Removes the testbed.
    pub fn finish(self) {
        drop(self.origin);
        self.bed.finish();
    }

    async fn run(&self, command: &str) -> Result<()> {
        let (code, _, error) = self
            .bed
            .cluster
            .ctl(&[0], &Vec::from_iter(command.split(' ')))
            .await?;
        ensure!(code == 0, "mooncakectl {command}: {error}");
        Ok(())
    }

    fn record(&self, path: &str, streams: f64) {
        eprintln!("measured {path}: {streams:.1}");
        let streams = Measurement::new("streams", streams).target(Target::AtLeast(TARGET));
        let row = Row::new("wide").label("path", path).with([streams]);
        self.summary.lock().rows.push(row);
    }

    async fn measure(
        &self,
        name: &str,
        node: usize,
        slow: Slow,
        work: impl Future<Output = Result<()>>,
    ) -> Result<()> {
        let streams = self.gauges[node].measure(slow, TARGET, work).await;
        self.record(name, streams.context(name.to_owned())?);
        Ok(())
    }

    /// Measures the calls of `node` while `command` sends the model to the fresh node, which is then emptied.
    async fn transfer(&mut self, name: &str, node: usize, slow: Slow, command: &str) -> Result<()> {
        let command = format!("{command} --to={}", self.bed.cluster.nodes[FRESH]);
        self.measure(name, node, slow, self.run(&command)).await?;
        let newest = self
            .bed
            .cluster
            .get("/api/v1/model-distribution/jobs?limit=1")
            .await?;
        let id = newest["jobs"][0]["job_id"].as_str().context("no job")?;
        self.bed.cluster.cancel_at(0, id).await?;
        self.renew(&[]).await
    }

    async fn renew(&mut self, flags: &[String]) -> Result<()> {
        self.bed.cluster.renew_client(FRESH, true)?;
        self.gauges[FRESH].reset()?;
        self.bed.cluster.clients[FRESH].start_with(flags)?;
        self.bed.cluster.wait_node_up(FRESH).await
    }

    /// Stages the model on `node` with `command`, and returns the copy's path.
    async fn stage(&mut self, command: &str, node: usize) -> Result<PathBuf> {
        let id = format!("stage-{node}");
        self.run(&format!(
            "{command} --job-id={id} --to={}",
            self.bed.cluster.nodes[node]
        ))
        .await?;
        let job = self.bed.cluster.wait_ended(&id, STAGING_TIMEOUT).await?;
        let path = self.bed.cluster.placement(&job, node)["local_path"].as_str();
        Ok(path
            .with_context(|| format!("the model was not staged: {job}"))?
            .into())
    }

    /// Reads all shards concurrently, as `hf download` does with enough workers.
    async fn read_from_hub(&self) -> Result<()> {
        let host = self.bed.network.host(&client_host(HOLDER))?.address;
        let read = async |number| {
            let url = format!(
                "https://{host}:{HUB_PORT}/org/staged/resolve/r1/{}",
                shard(number)
            );
            let request = self.bed.cluster.http.get(url).timeout(STAGING_TIMEOUT);
            let mut response = request.send().await?.error_for_status()?;
            while response.chunk().await?.is_some() {}
            anyhow::Ok(())
        };
        try_join_all((0..SHARDS).map(read)).await.map(drop)
    }

    /// Writes an explicit manifest with a URL for each shard, and returns its path.
    fn write_manifest(&self) -> Result<PathBuf> {
        let file = |name: String| {
            json!({
                "path": name, "size_bytes": self.file_bytes, "checksum": "dummy",
                "download_url": format!("{}/{name}", self.origin.url()),
                "chunk_layout": {"chunk_size_bytes": self.file_bytes, "chunk_count": 1, "object_prefix": name},
            })
        };
        let manifest = json!({
            "model_id": "urls", "revision": "r1", "format": "safetensors", "provider": "http",
            "total_size_bytes": SHARDS * self.file_bytes, "file_manifest_version": "v1",
            "files": Vec::from_iter((0..SHARDS).map(shard).map(file)),
        });
        let path = self.bed.dir().join("manifest.json");
        fs::write(&path, manifest.to_string())?;
        Ok(path)
    }
}
