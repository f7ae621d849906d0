//! Sends task assignments to a node, each preceded by the blobs it names.

use crate::{
    context::MasterContext,
    scheduler::{Order, OrderBody, Peer},
};
use mooncake_proto::{
    MAX_SESSION_FRAME_BYTES,
    digest::Digest,
    ids::NodeId,
    pb::session::{self as pb, master_frame::Body},
};
use std::{collections::HashSet, sync::Arc, time::Duration};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

/// The maximum number of a blob's bytes in one frame.
const BLOB_PART_BYTES: usize = MAX_SESSION_FRAME_BYTES * 3 / 4;
/// The maximum number of blobs that a session remembers as sent. Beyond it they are sent again, which is harmless.
const MAX_SENT_BLOBS: usize = 4096;
/// The maximum number of versions in a bucket from which one task may take unchanged objects.
const MAX_BUCKET_COPIES: usize = 16;
/// The minimum time between two lists of rank levels.
const LEVELS_INTERVAL: Duration = Duration::from_millis(50);

/// Turns task assignments into frames, each preceded by its blobs.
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
            let Some(scope) = self.scope(&order) else {
                continue;
            };
            let (sources, share) = self.share(&order).unzip();
            for digest in order.blobs().into_iter().chain(sources) {
                if sent.contains(&digest) {
                    continue;
                }
                if !self.blob(digest).await {
                    // The assignment cannot be sent without its blob. End the session, so that the next one starts with
                    // nothing marked as sent.
                    self.cancel.cancel();
                    return;
                }
                if sent.len() >= MAX_SENT_BLOBS {
                    sent.clear();
                }
                sent.insert(digest);
            }
            tracing::debug!(node = %self.node, model = %order.model, fence = ?order.fence, "sending a task assignment");
            self.ctx.metrics.orders.inc();
            let frame = Body::Order(pb::Order {
                share,
                scope,
                bases: self.bases(&order),
                origin: self.origin(&order),
                bucket_copies: self.bucket_copies(&order),
                ..order.to_wire(self.term, self.ctx.options.require_checksums)
            });
            if self.frames.send(frame).await.is_err() {
                return;
            }
        }
    }

    /// The scope to send with the assignment. The outer `None` means that the assignment must not be sent.
    fn scope(&self, order: &Order) -> Option<Option<pb::Scope>> {
        if !matches!(order.body, OrderBody::Acquire(_) | OrderBody::Replicate { .. }) {
            return Some(None);
        }
        let state = self.ctx.consensus.state().state;
        // If the model was deleted or replaced, its scope is gone too, so send nothing.
        state
            .model_version(&order.model)
            .filter(|version| version.generation == order.generation)?;
        let shared = || {
            self.share(order)
                .and_then(|(sources, _)| state.source_scope(&order.model, &sources))
        };
        let scope = match &order.body {
            OrderBody::Acquire(download) => state.source_scope(&order.model, &download.sources),
            _ => shared().or(state.download_scope(&order.model)),
        };
        Some(scope.map(|scope| scope.clone().into()))
    }

    fn origin(&self, order: &Order) -> String {
        match order.body {
            OrderBody::Acquire(_) | OrderBody::Replicate { .. }
                if self.ctx.sessions.requires_signatures([&self.node]) =>
            {
                self.ctx
                    .consensus
                    .state()
                    .origin_for_trust(&order.model, &self.node)
            }
            _ => String::new(),
        }
    }

    fn bases(&self, order: &Order) -> Vec<pb::ModelRef> {
        let (state, model) = (self.ctx.consensus.state(), &order.model);
        let starts_task = matches!(order.body, OrderBody::Acquire(_) | OrderBody::Replicate { .. });
        let Some(version) = state.model_version(model).filter(|_| starts_task) else {
            return Vec::new();
        };
        let bases = state.bases(
            (model, version.total_size_bytes),
            state.named_base(model),
            &self.node,
        );
        bases.into_iter().map(|base| base.clone().into()).collect()
    }

    fn bucket_copies(&self, order: &Order) -> Vec<pb::BucketCopy> {
        let state = self.ctx.consensus.state();
        let has_extra_seeds = |(id, _)| {
            state
                .job_options(id)
                .is_some_and(|options| options.extra_seeds > 0)
        };
        let may_take = match order.body {
            OrderBody::Acquire(_) => true,
            // The main seed trusts what the other seeds deliver, so no unproven block may reach them.
            OrderBody::Replicate { seal, .. } => {
                seal.is_some()
                    || !state.live_jobs_of(&order.model).any(has_extra_seeds)
                    || self.share(order).is_some()
            }
            _ => false,
        };
        let copies = may_take.then(|| state.bucket_copies(&order.model, &self.node));
        let copies = copies
            .into_iter()
            .flatten()
            .take(MAX_BUCKET_COPIES)
            .map(|(model, location)| {
                let mut copy = pb::BucketCopy::default();
                (copy.model, copy.location) = (Some(model.clone().into()), location.to_owned());
                copy
            });
        copies.collect()
    }

    /// The source list and the node's share of the download, if the assignment starts a task on one of several seeds.
    fn share(&self, order: &Order) -> Option<(Digest, pb::Share)> {
        if !matches!(order.body, OrderBody::Acquire(_) | OrderBody::Replicate { .. }) {
            return None;
        }
        let state = self.ctx.consensus.state();
        // Only the first download is split among seeds, not the extra downloads of isolated networks.
        let version = state
            .model_version(&order.model)
            .filter(|version| !state.is_available(version))?;
        let main = version.acquiring.as_ref()?;
        let download = version.placements.get(main)?;
        let (id, sources) = download.job.as_ref().zip(download.sources)?;
        let (job, options) = state.job(id).zip(state.job_options(id))?;
        let extra = options
            .spare_seeds
            .iter()
            .filter(|node| *node != main && job.is_target(node));
        let seeds: Vec<_> = [main]
            .into_iter()
            .chain(extra.take(options.extra_seeds as usize))
            .collect();
        let peer = |id: &&NodeId| Some(pb::Peer::from(&Peer::new(id, state.node(id)?, false)));
        let share = pb::Share {
            index: seeds.iter().position(|seed| **seed == self.node)? as u32,
            count: seeds.len() as u32,
            sources_digest: sources.as_bytes().to_vec().into(),
            peers: seeds.iter().filter_map(peer).collect(),
        };
        (seeds.len() > 1).then_some((sources, share))
    }

    async fn blob(&self, digest: Digest) -> bool {
        let Some(bytes) = self.ctx.consensus.state().blob(&digest).cloned() else {
            tracing::warn!(node = %self.node, %digest, "a blob that a task assignment names is gone");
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

/// Sends the rank levels of the node's transfers whenever they change. Runs for one session, at whose start the node
/// has none.
pub(super) async fn send_levels(ctx: Arc<MasterContext>, node: NodeId, frames: mpsc::Sender<Body>) {
    let Some(mut levels) = ctx.sessions.facts().watch_levels(&node) else {
        return;
    };
    if !levels.borrow_and_update().is_empty() {
        levels.mark_changed();
    }
    while levels.changed().await.is_ok() {
        let json = serde_json::to_vec(&*levels.borrow_and_update()).expect("plain data");
        let _ = frames.send(Body::Ranks(json.into())).await;
        tokio::time::sleep(LEVELS_INTERVAL).await;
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
    fn blob_is_split_into_frames_that_reassemble_to_it() {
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
