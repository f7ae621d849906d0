//! Sends queued short blocks with one upload slot, one blocking call and one write.

use super::{
    Peer, Server, UploadSlot, decline,
    queue::{Active, Queued, holds, unreadable},
};
use crate::{
    memory::BATCHED_BLOCK_BYTES,
    transport::{
        FrameSender,
        frame::{Batch, Kind},
    },
};
use mooncake_runtime::task::spawn_blocking;
use std::{io, sync::Arc};

/// The maximum size of a batch. It ensures that a batch holds its upload slot no longer than one full block of the
/// smallest block size would.
const MAX_BYTES: u32 = 256 << 10;
/// The maximum number of blocks in a batch. It bounds the disk seeks before the first block is sent.
const MAX_BLOCKS: usize = 32;

impl Server {
    /// Whether the block can be sent in a batch. Batching is off under `--upload-limit`, which is enforced block by
    /// block.
    pub(super) fn can_batch(&self, peer: &Peer, next: &Queued) -> bool {
        next.len() <= BATCHED_BLOCK_BYTES && !peer.by_rdma && !self.rate.is_limited()
    }

    /// Sends `first`, and the short blocks that are next in the peer's queue.
    pub(super) async fn upload_batch(
        self: &Arc<Self>,
        peer: &Peer,
        sender: &mut Box<dyn FrameSender>,
        first: Queued,
        slot: UploadSlot,
    ) -> io::Result<()> {
        let (mut requests, active) = (gather(peer, first), Active::new(self, slot));
        let read = spawn_blocking(move || {
            let mut batch = Batch::default();
            requests.retain(|request| respond(request, &mut batch));
            (batch, requests, active)
        });
        let (batch, requests, _active) = read.await.map_err(io::Error::other)?;
        self.uploads.watch(sender.send_batch(batch)).await?;
        for request in requests {
            let len = request.len();
            self.count_sent(peer, request.reservation, len);
        }
        Ok(())
    }
}

fn gather(peer: &Peer, first: Queued) -> Vec<Queued> {
    let (rank, mut capacity) = (first.rank, MAX_BYTES - first.len());
    let mut requests = vec![first];
    let mut queue = peer.queue.lock();
    while requests.len() < MAX_BLOCKS
        && let Some(at) = queue.iter().position(|request| request.rank == rank)
        && queue[at].len() <= capacity.min(BATCHED_BLOCK_BYTES)
    {
        capacity -= queue[at].len();
        requests.extend(queue.remove(at));
    }
    requests
}

/// Appends the block to `batch` and returns `true`, or appends a decline if the block cannot be read. Blocks the
/// thread.
fn respond(queued: &Queued, batch: &mut Batch) -> bool {
    let &Queued {
        request,
        block,
        expected,
        ref copy,
        ..
    } = queued;
    let read = match holds(copy, block, expected) {
        true => copy.read_block(block),
        false => Err(io::ErrorKind::NotFound.into()),
    };
    match &read {
        Ok(bytes) => batch.push(Kind::Block, request, bytes),
        Err(error) => {
            copy.suspect(block);
            batch.push(
                Kind::Control,
                0,
                &decline(request, unreadable(copy, block, expected, error)),
            );
        }
    }
    read.is_ok()
}
