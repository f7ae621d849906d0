//! Sends task assignments to a node, each preceded by the blobs it names.

use crate::{context::MasterContext, plan::Order};
use mooncake_proto::{
    MAX_SESSION_FRAME_BYTES,
    digest::Digest,
    ids::NodeId,
    pb::session::{self as pb, master_frame::Body},
};
use std::{collections::HashSet, sync::Arc};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

/// Bytes of a blob in one frame.
const BLOB_PART_BYTES: usize = MAX_SESSION_FRAME_BYTES * 3 / 4;
/// Blobs remembered as sent, per session; beyond it they are sent again, which is harmless.
const MAX_SENT_BLOBS: usize = 4096;

/// Turns orders into frames, blobs first.
pub(super) struct OrderSender {
    pub(super) ctx: Arc<MasterContext>,
    pub(super) node: NodeId,
    pub(super) term: u64,
    pub(super) frames: mpsc::Sender<Body>,
    pub(super) cancel: CancellationToken,
}

impl OrderSender {
    pub(super) async fn run(self, mut orders: mpsc::Receiver<Order>) {
        let mut sent = HashSet::new();
        while let Some(order) = orders.recv().await {
            for digest in order.blobs() {
                if sent.contains(&digest) {
                    continue;
                }
                if !self.blob(digest).await {
                    // The order cannot be given: a new session begins with nothing sent.
                    self.cancel.cancel();
                    return;
                }
                if sent.len() >= MAX_SENT_BLOBS {
                    sent.clear();
                }
                sent.insert(digest);
            }
            tracing::debug!(node = %self.node, model = %order.model, fence = ?order.fence, "sending an order");
            self.ctx.metrics.orders.inc();
            let frame = Body::Order(order.to_wire(self.term, self.ctx.options.require_checksums));
            if self.frames.send(frame).await.is_err() {
                return;
            }
        }
    }

    async fn blob(&self, digest: Digest) -> bool {
        let Some(bytes) = self.ctx.consensus.state().blob(&digest).cloned() else {
            tracing::warn!(node = %self.node, %digest, "a blob that an order names is gone");
            return false;
        };
        for frame in blob_frames(digest, &bytes) {
            if self.frames.send(frame).await.is_err() {
                return false;
            }
        }
        true
    }
}

fn blob_frames(digest: Digest, bytes: &[u8]) -> impl Iterator<Item = Body> {
    let count = bytes.len().div_ceil(BLOB_PART_BYTES).max(1) as u32;
    (0..count).map(move |index| {
        let start = index as usize * BLOB_PART_BYTES;
        let data = bytes[start..bytes.len().min(start + BLOB_PART_BYTES)].to_vec();
        let digest = digest.as_bytes().to_vec().into();
        Body::BlobPart(pb::BlobPart {
            digest,
            index,
            count,
            data: data.into(),
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blobs_are_cut_to_frames_and_come_together_again() {
        for len in [0, 1, BLOB_PART_BYTES, BLOB_PART_BYTES + 1, 3 * BLOB_PART_BYTES] {
            let blob: Vec<u8> = (0..len).map(|i| i as u8).collect();
            let digest = Digest::sha256(&blob);
            let mut whole = Vec::new();
            let frames: Vec<_> = blob_frames(digest, &blob).collect();
            for (i, frame) in frames.iter().enumerate() {
                let Body::BlobPart(part) = frame else {
                    panic!("{frame:?}")
                };
                assert_eq!((part.index as usize, part.count as usize), (i, frames.len()));
                assert!(part.data.len() < MAX_SESSION_FRAME_BYTES - 1024);
                whole.extend_from_slice(&part.data);
            }
            assert_eq!(Digest::sha256(&whole), digest, "{len}");
        }
    }
}
