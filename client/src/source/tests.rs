//! Tests of downloads into a real store, from real directories and from a loopback server that misbehaves.

mod listing;
mod local;
mod server;
mod versions;
mod web;
mod web_environment;
mod web_faults;

use super::*;
use crate::{
    budget::{Limits, MemoryBudget},
    resources::Resources,
    store::{NewCopy, Store, StoreConfig, StoreError},
};
use mooncake_proto::{
    digest::{Algorithm, Digest},
    ids::ModelRef,
    manifest::{Checksum, Manifest, ManifestFile, ObjectIds},
};
use std::{sync::LazyLock, time::Duration};
use tempfile::TempDir;

/// The smallest block size, so that files of a few MiB have many blocks.
const BLOCK: usize = 256 << 10;

/// The limits that all tests share, as the downloads of one node do.
pub(super) fn source_limits() -> Arc<Shared> {
    static SHARED: LazyLock<Arc<Shared>> = LazyLock::new(|| {
        Shared::new(&Resources::new(Limits {
            scale: 1,
            source_connections: limits::DEFAULT_MAX_CONNECTIONS,
            ..Limits::detect(MemoryBudget::detect())
        }))
    });
    SHARED.clone()
}

async fn acquire(
    task: AcquireTask,
    config: SourceConfig,
    cancel: CancellationToken,
) -> Result<Seal, TaskFailure> {
    download(task, config, source_limits(), cancel).await
}

/// Bytes that differ from block to block and from seed to seed.
fn noise(len: usize, seed: u64) -> Vec<u8> {
    mooncake_testing::data::noise(seed, len)
}

fn manifest_file(path: &str, size: usize, checksum: Checksum) -> ManifestFile {
    let chunks = size.div_ceil(1 << 20) as u64;
    ManifestFile {
        path: path.to_owned(),
        size_bytes: size as u64,
        checksum,
        artifact_key: String::new(),
        chunk_size_bytes: 1 << 20,
        chunk_count: chunks,
        object_prefix: "m/r".into(),
        objects: ObjectIds::derived(&format!("m/r/{path}"), chunks),
    }
}

/// A store with one copy in staging.
struct Node {
    root: TempDir,
    /// `None` only within `restart`.
    store: Option<Store>,
    copy: Arc<LocalCopy>,
    counters: Arc<TransferCounters>,
}

impl Node {
    fn new(files: Vec<ManifestFile>) -> Self {
        Self::new_with(files, |_| ())
    }

    fn new_with(files: Vec<ManifestFile>, change: impl FnOnce(&mut StoreConfig)) -> Self {
        let root = tempfile::tempdir().unwrap();
        let mut config = StoreConfig::new(root.path());
        change(&mut config);
        let store = Store::open(config).unwrap();
        let model = ModelRef {
            model_id: "org/m".into(),
            revision: "r".into(),
            format: "bin".into(),
            provider: "local".into(),
        };
        let manifest = Manifest {
            model: model.clone(),
            file_manifest_version: "v1".into(),
            total_size_bytes: files.iter().map(|f| f.size_bytes).sum(),
            files,
        };
        let copy = store
            .begin(NewCopy {
                model,
                generation: 1,
                manifest: Arc::new(manifest),
                block_size: BLOCK as u32,
                algorithm: Algorithm::Blake3,
            })
            .unwrap();
        Self {
            root,
            store: Some(store),
            copy,
            counters: Arc::default(),
        }
    }

    /// One file `f` with its true checksum.
    fn with_file(data: &[u8]) -> Self {
        Self::new(vec![manifest_file(
            "f",
            data.len(),
            Checksum::Sha256(Digest::sha256(data)),
        )])
    }

    fn without_checksum(size: usize) -> Self {
        Self::new(vec![manifest_file("f", size, Checksum::Opaque(String::new()))])
    }

    fn task(&self, sources: &[&str], allow: &[&str]) -> AcquireTask {
        AcquireTask {
            inboxes: Default::default(),
            copy: self.copy.clone(),
            sources: Sources(sources.iter().map(|s| (*s).to_owned()).collect()),
            allow: AllowList::parse(allow).unwrap(),
            expected_seal: None,
            counters: self.counters.clone(),
        }
    }

    async fn acquire(&self, sources: &[&str], allow: &[&str]) -> Result<Seal, TaskFailure> {
        self.acquire_in(quick(), sources, allow).await
    }

    async fn acquire_in(
        &self,
        config: SourceConfig,
        sources: &[&str],
        allow: &[&str],
    ) -> Result<Seal, TaskFailure> {
        let run = acquire(self.task(sources, allow), config, CancellationToken::new());
        tokio::time::timeout(Duration::from_secs(60), run)
            .await
            .expect("an acquisition ends")
    }

    /// Downloads the model's only file from `url`, with that whole server allowed.
    async fn acquire_from(&self, url: &str) -> Result<Seal, TaskFailure> {
        let origin = url::Url::parse(url).unwrap().origin().ascii_serialization();
        self.acquire(&[url], &[&origin]).await
    }

    /// The content of all blocks on disk, in order.
    fn bytes(&self) -> Vec<u8> {
        (0..self.copy.blocks().len())
            .flat_map(|b| self.copy.read_block(b).unwrap())
            .collect()
    }

    /// Blocks held, as a list.
    fn held(&self) -> Vec<u32> {
        (0..self.copy.blocks().len())
            .filter(|&b| self.copy.has(b))
            .collect()
    }

    fn write(&self, block: u32, bytes: &[u8]) {
        self.copy.write_own_block(block, bytes).unwrap();
    }

    fn write_from_peer(&self, block: u32, bytes: &[u8]) {
        let announced = Algorithm::Blake3.digest(bytes);
        self.copy.write_block(block, &announced, bytes).unwrap();
    }

    /// Flushes and closes the store, then reopens it and rehashes the blocks.
    fn restart(&mut self) {
        let new = NewCopy {
            model: self.copy.model().clone(),
            generation: 1,
            manifest: self.copy.manifest().clone(),
            block_size: BLOCK as u32,
            algorithm: Algorithm::Blake3,
        };
        self.copy.flush().unwrap();
        // The store's lock is released only with its last handle, so replace the copy's handle too.
        let placeholder = Node::new(vec![manifest_file("x", 1, Checksum::Opaque(String::new()))]);
        drop(std::mem::replace(&mut self.copy, placeholder.copy.clone()));
        drop(self.store.take());
        // An abandoned write may still hold a handle for a moment.
        let until = std::time::Instant::now() + Duration::from_secs(60);
        let store = loop {
            match Store::open(StoreConfig::new(self.root.path())) {
                Err(StoreError::Locked { .. }) if std::time::Instant::now() < until => {
                    std::thread::yield_now()
                }
                opened => break opened.unwrap(),
            }
        };
        self.copy = store.begin(new).unwrap();
        self.store = Some(store);
    }
}

/// A configuration with short pauses and small requests, and with timeouts that only a real hang reaches.
fn quick() -> SourceConfig {
    SourceConfig {
        connect_timeout: Duration::from_secs(30),
        no_progress_timeout: Duration::from_secs(30),
        floor_bytes: 1,
        backoff_min: Duration::from_millis(1),
        backoff_max: Duration::from_millis(5),
        retries: 4,
        retry_after_max: Duration::from_secs(2),
        part_bytes: 2 * BLOCK as u64,
        drain_timeout: Duration::from_secs(30),
        download: Arc::default(),
    }
}

/// Asserts on a failure's code and on what its message must say.
#[track_caller]
fn failed(result: Result<Seal, TaskFailure>, code: &str, retryable: bool, says: &[&str]) -> TaskFailure {
    let failure = result.expect_err("must fail");
    assert_eq!(
        (failure.code.as_str(), failure.retryable),
        (code, retryable),
        "{failure}"
    );
    for part in says {
        assert!(
            failure.message.contains(part),
            "'{part}' is missing in: {failure}"
        );
    }
    failure
}
