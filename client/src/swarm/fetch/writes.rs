//! Verifies and writes received blocks on blocking threads.

use super::{Done, Fetch, PeerIndex};
use crate::{
    memory::BATCHED_BLOCK_BYTES,
    store::{Artifact, WriteError},
    task::TaskFailure,
    transport::buffer::BlockBuffer,
};
use mooncake_proto::digest::Digest;
use std::{sync::Arc, time::Instant};
use tokio::sync::OwnedSemaphorePermit;

/// Bounds how long a batch delays cancellation and the next requests.
const MAX_BATCH_BLOCKS: usize = 64;

/// A block that is not written yet.
pub(super) struct Received {
    pub(super) peer: PeerIndex,
    pub(super) block: u32,
    pub(super) digest: Digest,
    pub(super) _budget: OwnedSemaphorePermit,
}

pub(in crate::swarm) type Outcome = (PeerIndex, u32, Result<(), WriteError>);

impl Received {
    pub(super) fn write(self, artifact: &Arc<Artifact>, bytes: &[u8]) -> Outcome {
        (
            self.peer,
            self.block,
            artifact.write_block(self.block, &self.digest, bytes),
        )
    }
}

/// Short blocks collect here while earlier ones are written. The peer window bounds their bytes.
#[derive(Default)]
pub(super) struct Batch {
    queued: Vec<(Received, Vec<u8>)>,
    running: usize,
}

impl Fetch {
    pub(super) fn write(&mut self, received: Received, bytes: BlockBuffer) {
        self.writing += 1;
        if bytes.len() <= BATCHED_BLOCK_BYTES as usize {
            // The copy frees the receive buffer, of which there are few.
            self.batch.queued.push((received, bytes.to_vec()));
        } else {
            self.spawn_write(async {}, move |artifact| {
                Done::Written(received.write(artifact, &bytes))
            });
        }
    }

    /// Starts every full batch, and a partial one if none is running.
    pub(super) fn write_batch(&mut self) {
        loop {
            let count = self.batch.queued.len().min(MAX_BATCH_BLOCKS);
            if count == 0 || (count < MAX_BATCH_BLOCKS && self.batch.running > 0) {
                return;
            }
            let blocks: Vec<_> = self.batch.queued.drain(..count).collect();
            self.batch.running += 1;
            self.spawn_write(async {}, move |artifact| {
                let outcomes = blocks
                    .into_iter()
                    .map(|(received, bytes)| received.write(artifact, &bytes));
                Done::BatchWritten(outcomes.collect())
            });
        }
    }

    /// Holds what `memory` gives until the write has ended.
    pub(super) fn spawn_write(
        &mut self,
        memory: impl Future<Output: Send + 'static> + Send + 'static,
        write: impl FnOnce(&Arc<Artifact>) -> Done + Send + 'static,
    ) {
        let (artifact, writers) = (self.artifact.clone(), self.swarm.writers.clone());
        let on_disk = self.on_disk.clone();
        self.tasks.spawn(async move {
            let memory = memory.await;
            let slot = writers.acquire_owned().await.expect("never closed");
            let write = on_disk.spawn_blocking(move || {
                let _held = (slot, memory);
                write(&artifact)
            });
            write.await.expect("writing a block does not panic")
        });
    }

    pub(super) fn batch_written(&mut self, outcomes: Vec<Outcome>) -> Result<(), TaskFailure> {
        self.batch.running -= 1;
        outcomes.into_iter().try_for_each(|outcome| self.written(outcome))
    }

    pub(super) fn written(&mut self, (peer, block, result): Outcome) -> Result<(), TaskFailure> {
        self.writing -= 1;
        match result {
            Ok(()) | Err(WriteError::AlreadyHeld { .. }) => {
                self.chooser.obtained(block);
                self.last_progress = Instant::now();
                self.credit(peer);
            }
            Err(e @ (WriteError::DigestMismatch { .. } | WriteError::WrongLength { .. })) => {
                self.chooser.failed(block);
                if let Some(session) = self.sessions.get(&peer) {
                    session
                        .link
                        .report_bad_block(session.subscription, block, Vec::new());
                }
                let reason = format!("sent bytes that are not what it had announced: {e}");
                if !self.excuse(peer, &reason) && !self.fall_back(peer, &reason) {
                    self.blame(peer, reason);
                }
            }
            Err(e) => {
                let code = e.code();
                let message = format!("transfer of {}: {e}", self.artifact.model());
                let retryable = matches!(code, "disk_error" | "staging_closed");
                return Err(TaskFailure {
                    code: code.to_owned(),
                    message,
                    retryable,
                });
            }
        }
        Ok(())
    }
}
