//! Writes received blocks on blocking threads, several at a time.

use super::{Done, Fetch, PeerIndex};
use crate::{
    memory::{BATCHED_BLOCK_BYTES, Payload},
    store::{LocalCopy, WriteError},
    task::TaskFailure,
    transport::buffer::BlockBuffer,
};
use futures_util::FutureExt;
use mooncake_proto::digest::Digest;
use std::{sync::Arc, time::Instant};
use tokio::sync::OwnedSemaphorePermit;

/// The maximum number of blocks in a batch. It bounds how long a batch delays cancellation and the next requests.
const MAX_BATCH_BLOCKS: usize = 64;

/// A block that has been received but not yet written.
pub(super) struct Received {
    pub(super) peer: PeerIndex,
    pub(super) block: u32,
    pub(super) digest: Digest,
    pub(super) _budget: OwnedSemaphorePermit,
}

pub(in crate::swarm) type Outcome = (PeerIndex, u32, Result<(), WriteError>);

impl Received {
    pub(super) fn write(self, copy: &Arc<LocalCopy>, bytes: Payload<'_>) -> Outcome {
        (
            self.peer,
            self.block,
            copy.write(self.block, bytes, Some(self.digest)).map(drop),
        )
    }
}

/// Collects short blocks while earlier ones are being written. The node's request window bounds their total size.
#[derive(Default)]
pub(super) struct Batch {
    queued: Vec<(Received, Payload<'static>)>,
    running: usize,
}

impl Fetch {
    /// Whether the disk is so far behind that no more blocks should be requested.
    pub(super) fn is_write_queue_full(&self) -> bool {
        let depth = self.swarm.config.max_writers.div_ceil(2).max(1) as u64;
        self.writing_bytes >= depth * u64::from(self.copy.blocks().block_size())
    }

    /// Removes a block from the write queue's counters, whether or not its write succeeded.
    pub(super) fn dequeue(&mut self, block: u32) {
        self.writing -= 1;
        self.writing_bytes -= u64::from(self.block_len(block));
    }

    pub(super) fn write(&mut self, received: Received, bytes: BlockBuffer) {
        if bytes.len() <= BATCHED_BLOCK_BYTES as usize {
            // Copy the bytes out, so that a short block does not hold a whole slab of RDMA-registered memory.
            let owned = bytes.consume(|bytes| bytes.into_owned(&self.swarm.resources.buffers));
            self.batch.queued.push((received, owned));
        } else {
            self.spawn_write(async {}, move |copy| {
                Done::Written(bytes.consume(|bytes| received.write(copy, bytes)))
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
            self.spawn_write(async {}, move |copy| {
                let outcomes = blocks
                    .into_iter()
                    .map(|(received, bytes)| received.write(copy, bytes));
                Done::BatchWritten(outcomes.collect())
            });
        }
    }

    /// Runs `write` on a blocking thread, holding the reservation that `memory` yields until it ends.
    pub(super) fn spawn_write(
        &mut self,
        memory: impl Future<Output: Send + 'static> + Send + 'static,
        write: impl FnOnce(&Arc<LocalCopy>) -> Done + Send + 'static,
    ) {
        let (copy, on_disk) = (self.copy.clone(), self.on_disk.clone());
        self.tasks.spawn(
            async move {
                let memory = memory.await;
                let slot = copy.write_slot(false).await;
                let write = on_disk.spawn_blocking(move || {
                    let _held = (slot, memory);
                    write(&copy)
                });
                write.await.expect("writing a block does not panic")
            }
            .boxed(),
        );
    }

    pub(super) fn batch_written(&mut self, outcomes: Vec<Outcome>) -> Result<(), TaskFailure> {
        self.batch.running -= 1;
        outcomes.into_iter().try_for_each(|outcome| self.written(outcome))
    }

    pub(super) fn written(&mut self, (peer, block, result): Outcome) -> Result<(), TaskFailure> {
        self.dequeue(block);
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
                let message = format!("transfer of {}: {e}", self.copy.model());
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
