//! State shared by the tasks of one download or comparison of a source, and their access to the disk.

use super::{
    AllowList, SourceConfig,
    connections::Connections,
    file::SourceFile,
    http::Fetcher,
    shared::{self, Shared, Stuck},
    sink::Sink,
};
use crate::{
    checksum::FileCheck,
    downlink::Flow,
    store::{LocalCopy, WriteError},
    task::{TaskFailure, TransferCounters},
};
use futures_util::FutureExt;
use mooncake_proto::{
    digest::Digest,
    failure::Code,
    manifest::{Checksum, Manifest},
};
use mooncake_runtime::task::spawn_blocking;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, HashMap},
    ops::Range,
    sync::{Arc, OnceLock},
};
use tokio::task::{JoinError, JoinHandle};
use tokio_util::{either::Either, task::TaskTracker};

/// A failure of this node's disk.
pub(super) fn disk_failure(code: &str, error: &dyn std::error::Error) -> TaskFailure {
    let failure = TaskFailure::permanent(code, error.to_string());
    // These two codes are retryable. After `staging_closed`, a new attempt reopens the staging that another task
    // closed. After `block_conflict`, it finds and verifies the block that another task wrote in the meantime.
    TaskFailure {
        retryable: matches!(code, "staging_closed" | "block_conflict"),
        ..failure
    }
}

pub(super) fn blocks_lost(copy: &LocalCopy) -> TaskFailure {
    let missing = copy.blocks().len() - copy.have_count();
    let message = format!(
        "{missing} blocks of {} are missing although they were read: they were found damaged meanwhile, and will be \
         read again; check the disk",
        copy.model()
    );
    TaskFailure::transient(Code::BlocksLost, message)
}

/// Which version of which source a file's blocks came from. See [`super::provenance`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) identity: Digest,
    pub(super) validator: Digest,
}

/// The provenance records, by each file's first block.
pub(super) type Records = BTreeMap<u32, Record>;

pub(super) struct Context {
    pub(super) sink: Sink,
    /// The size of all files together.
    pub(super) total_bytes: u64,
    pub(super) allow: AllowList,
    pub(super) counters: Arc<TransferCounters>,
    pub(super) flow: Arc<Flow>,
    pub(super) config: SourceConfig,
    pub(super) shared: Arc<Shared>,
    pub(super) buffers: Arc<shared::Buffers>,
    pub(super) connections: Arc<Connections>,
    /// Whether the result will be compared with an existing seal.
    pub(super) sealed: bool,
    /// Set if only these blocks are to be read: see [`super::share`].
    pub(super) share: Option<Range<u32>>,
    /// The provenance records as last saved. A leaf lock.
    pub(super) provenance: Mutex<Records>,
    /// Held while the records are saved.
    pub(super) provenance_writer: Mutex<()>,
    /// Changes of a file's ETag or time that were tolerated because its checksum will be verified, by the file's first
    /// block. A leaf lock.
    pub(super) validator_changes: Mutex<HashMap<u32, String>>,
    /// The HTTP fetcher, created on first use.
    fetcher: OnceLock<Result<Fetcher, TaskFailure>>,
    /// Files whose blocks proved wrong and may not have been forgotten yet. A leaf lock.
    corrupt: Mutex<Vec<Range<u32>>>,
    /// Tracks all work that may touch the copy, which excludes calls to sources.
    tracker: TaskTracker,
}

impl Context {
    /// Counts bytes that have arrived from the source.
    pub(super) fn add_fetched(&self, bytes: u64) {
        self.counters.add_fetched(bytes);
        if let Some(copy) = self.sink.copy() {
            copy.traffic.add(|traffic| traffic.source_bytes += bytes);
        }
    }

    pub(super) fn new(
        manifest: &Manifest,
        sink: Sink,
        allow: AllowList,
        counters: Arc<TransferCounters>,
        config: SourceConfig,
        shared: Arc<Shared>,
    ) -> Self {
        let buffers = shared::Buffers::new(&sink, &shared);
        Self {
            flow: Arc::new(sink.downlink().open(&manifest.model)),
            total_bytes: manifest.total_size_bytes,
            sink,
            allow,
            counters,
            config,
            buffers,
            connections: Arc::new(Connections::new(&shared.connections)),
            shared,
            sealed: false,
            share: None,
            provenance: Mutex::default(),
            provenance_writer: Mutex::default(),
            validator_changes: Mutex::default(),
            fetcher: OnceLock::new(),
            corrupt: Mutex::default(),
            tracker: TaskTracker::new(),
        }
    }

    /// Whether wrong content would be detected, wherever the file's blocks came from.
    pub(super) fn can_verify(&self, file: &SourceFile) -> bool {
        self.sealed || file.checksum.is_digest()
    }

    /// The verifier for a file's checksum, if that is a digest. Extra digests are not checked under an existing seal,
    /// because an earlier release sealed models without checking them.
    pub(super) fn file_check(&self, checksum: &Checksum, size_bytes: u64) -> Option<FileCheck> {
        FileCheck::declared(checksum, size_bytes)
            .or_else(|| FileCheck::extra(checksum).filter(|_| !self.sealed))
    }

    /// Whether only a provenance record can tell which version the downloaded blocks belong to.
    pub(super) fn needs_provenance(&self, file: &SourceFile) -> bool {
        !self.can_verify(file) && !file.is_listed_object
    }

    /// How many files to read concurrently, so that every connection is in use.
    pub(super) fn open_files(&self) -> usize {
        self.shared
            .limits
            .source_files
            .max(self.connections.limit() * 4 / 3)
    }

    /// Whether the block still has to be read.
    pub(super) fn wants(&self, block: u32) -> bool {
        self.share.as_ref().is_none_or(|share| share.contains(&block)) && !self.sink.has(block)
    }

    /// Whether blocks are missing, or only the source can confirm that the held ones are current.
    pub(super) fn needs_source(&self, file: &SourceFile) -> bool {
        self.needs_provenance(file) || file.needs_last_request || file.blocks.clone().any(|b| self.wants(b))
    }

    pub(super) fn fetcher(&self) -> Result<&Fetcher, TaskFailure> {
        self.fetcher
            .get_or_init(|| {
                let mut fetcher = Fetcher::new(self.allow.clone(), &self.config, &self.shared)?;
                fetcher.activity = self.sink.activity();
                Ok(fetcher)
            })
            .as_ref()
            .map_err(TaskFailure::clone)
    }

    /// Runs a call to a local source on a blocking thread, with a timeout so that a hung network share cannot hang the
    /// job. A call that times out keeps its permit until it returns.
    pub(super) async fn call_source<T: Send + 'static>(
        &self,
        file: &SourceFile,
        work: impl FnOnce() -> Result<T, TaskFailure> + Send + 'static,
    ) -> Result<T, TaskFailure> {
        let limit = self.config.no_progress_timeout;
        let permit = self.buffers.call(limit).await;
        let permit = permit.map_err(|Stuck| file.starved("I/O slots", limit))?;
        let call = spawn_blocking(move || {
            let result = work();
            drop(permit);
            result
        });
        match tokio::time::timeout(limit, call).await {
            Ok(result) => finished(result),
            Err(_) => Err(TaskFailure::transient(
                Code::SourceUnavailable,
                format!("{file} did not respond for {limit:?}: check the disk or the network share"),
            )),
        }
    }

    /// A buffer for one block of a local source.
    pub(super) async fn local_buffer(&self, file: &SourceFile) -> Result<shared::Buffer, TaskFailure> {
        let limit = self.config.no_progress_timeout;
        let taken = self.buffers.take_local(limit).await;
        taken.map_err(|Stuck| file.starved("buffers", limit))
    }

    /// Runs `work` on staging, on a blocking thread. Once started, it runs to completion even if the caller is
    /// canceled, and `drain` waits for it.
    pub(super) async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, TaskFailure> + Send + 'static,
    ) -> Result<T, TaskFailure> {
        // Wait outside the task, so that a canceled caller leaves the queue.
        let permit = shared::permit(&self.shared.disk_steps).await;
        let work = self.tracker.spawn_blocking(move || {
            let result = work();
            drop(permit);
            result
        });
        finished(work.await)
    }

    /// Hashes and writes one block in the background. From here on only the local disk determines how long the buffer
    /// is held, so it no longer counts against its source's limits.
    pub(super) fn write(&self, file: &Arc<SourceFile>, block: u32, mut buffer: shared::Buffer) -> Writing {
        self.buffers.filled(&mut buffer);
        let sink = self.sink.clone();
        let token = file.writes.token();
        let file = file.clone();
        self.spawn_write(move || {
            let _token = token;
            buffer
                .consume(|bytes| sink.write(block, bytes))
                .map_err(|e| match e {
                    WriteError::DigestMismatch { .. } => file.differs_from_seal(),
                    e => disk_failure(e.code(), &e),
                })
        })
    }

    /// Runs a blocking `write` when a write slot is free.
    pub(super) fn spawn_write(
        &self,
        write: impl FnOnce() -> Result<(), TaskFailure> + Send + 'static,
    ) -> Writing {
        let (sink, hashers) = (self.sink.clone(), self.shared.hashers.clone());
        let handle = self.tracker.spawn(
            async move {
                let slot = match &sink {
                    Sink::Copy(copy) => Either::Left(copy.write_slot(true).await),
                    Sink::Digests(_) => Either::Right(shared::permit(&hashers).await),
                };
                let work = spawn_blocking(move || {
                    let _slot = slot;
                    write()
                });
                finished(work.await)
            }
            .boxed(),
        );
        Writing(handle)
    }

    /// Marks blocks as wrong. This takes effect immediately, so that the mark survives cancellation of the task that
    /// detected the problem.
    pub(super) fn mark_corrupt(&self, blocks: &Range<u32>) {
        self.corrupt.lock().push(blocks.clone());
    }

    /// Forgets the blocks of a corrupt file. Its writes must have finished, because a later one would mark a block as
    /// held again.
    pub(super) async fn forget_corrupt(&self, blocks: &Range<u32>) -> Result<(), TaskFailure> {
        self.forget(blocks.clone()).await?;
        self.corrupt.lock().retain(|b| b != blocks);
        Ok(())
    }

    /// Forgets the corrupt blocks of files whose tasks were stopped before they could. Call it at the end, after all
    /// writes have finished.
    pub(super) async fn forget_all_corrupt(&self) -> Result<(), TaskFailure> {
        let left = std::mem::take(&mut *self.corrupt.lock());
        for blocks in left {
            self.forget(blocks).await?;
        }
        Ok(())
    }

    /// Durably discards blocks, except those that were verified against their sealed digest.
    pub(super) async fn forget(&self, blocks: Range<u32>) -> Result<(), TaskFailure> {
        let copy = self.sink.copy();
        let is_unsealed =
            |&block: &u32| copy.is_some_and(|copy| copy.has(block) && copy.sealed_digest(block).is_none());
        self.forget_held(blocks.filter(is_unsealed).collect()).await
    }

    /// Durably discards the given held blocks.
    pub(super) async fn forget_held(&self, held: Vec<u32>) -> Result<(), TaskFailure> {
        let Some(copy) = self.sink.copy().filter(|_| !held.is_empty()).cloned() else {
            return Ok(());
        };
        self.on_disk(move || {
            copy.forget(&held).map_err(|e| {
                let message = format!("cannot discard blocks of {} that proved wrong: {e}", copy.model());
                TaskFailure::transient(Code::DiskError, message)
            })
        })
        .await
    }

    /// Waits until no work of this download touches the copy, or until the drain timeout.
    pub(super) async fn drain(&self) {
        self.sink.drain(&self.tracker, self.config.drain_timeout).await;
    }
}

/// A write in progress. It continues if this handle is dropped.
pub(super) struct Writing(JoinHandle<Result<(), TaskFailure>>);

impl Writing {
    /// Waits for the write to finish.
    pub(super) async fn done(self) -> Result<(), TaskFailure> {
        finished(self.0.await)
    }
}

pub(super) fn finished<T>(result: Result<Result<T, TaskFailure>, JoinError>) -> Result<T, TaskFailure> {
    match result {
        Ok(result) => result,
        Err(e) if e.is_panic() => std::panic::resume_unwind(e.into_panic()),
        // Only a runtime that shuts down cancels blocking work.
        Err(_) => Err(TaskFailure::canceled()),
    }
}
