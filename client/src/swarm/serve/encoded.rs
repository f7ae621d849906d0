//! Responds to a request with a compressed block, if the receiver accepts one and it pays.

use super::{
    Served, Server,
    queue::{Queued, holds},
};
use crate::{
    store::Artifact,
    swarm::{
        coding::{Base, Compression, ModelEncoder, has_tensors},
        sent::SentLog,
    },
    transport::frame::{Batch, Kind},
};
use mooncake_proto::pb::peer as pb;
use parking_lot::Mutex;
use std::{sync::Arc, time::Duration};
use tokio::{sync::OwnedSemaphorePermit, task::spawn_blocking, time::timeout};

/// Slow receivers may hold the memory for encoded blocks. Then this one goes raw, and its connection goes on.
const MEMORY_WAIT: Duration = Duration::from_secs(1);

/// How to encode one requested block.
pub(super) struct Encoding {
    encoder: Arc<ModelEncoder>,
    base: Option<Arc<Base>>,
}

/// A frame that is ready to be sent.
pub(super) struct Encoded {
    pub(super) frame: Batch,
    pub(super) len: u32,
    pub(super) _memory: Option<OwnedSemaphorePermit>,
}

impl Served {
    /// The log in which this receiver's request counts, if that is not the usual one. See `SMALL_DELTA_SHARE`.
    pub(super) fn separate_log(&self, encoding: Option<&Encoding>) -> Option<Arc<Mutex<SentLog>>> {
        let (encoder, has_base) = (
            self.encoder.as_ref()?,
            encoding.is_some_and(|encoding| encoding.base.is_some()),
        );
        (!has_base && encoder.sends_small_deltas()).then(|| encoder.whole_blocks.clone())
    }
}

impl Server {
    /// How to encode the block. `None`: it goes raw.
    pub(super) fn encoding(
        &self,
        served: &mut Served,
        artifact: &Artifact,
        request: &pb::Request,
    ) -> Option<Encoding> {
        if self.coding.mode == Compression::Off || !has_tensors(artifact, request.block) {
            return None;
        }
        let encoder = served
            .encoder
            .get_or_insert_with(|| self.coding.encoder(artifact));
        let is_wanted = match request.encoding() {
            pb::Encoding::Raw => false,
            pb::Encoding::Accepted => self.coding.mode == Compression::On || self.rate.is_limited(),
            pb::Encoding::Wanted => true,
        };
        let base = served.base.as_ref().map(|(_, base)| base);
        is_wanted.then(|| Encoding {
            encoder: encoder.clone(),
            base: base.filter(|base| request.is_delta && base.is_usable()).cloned(),
        })
    }

    /// `None` if the block is to be sent raw.
    pub(super) async fn encode(&self, next: &Queued) -> Option<Encoded> {
        let Encoding { encoder, base } = next.encoding.as_ref()?;
        let (request, block, expected) = (next.request, next.block, next.expected?);
        let is_cached = encoder.cached(expected, base.as_deref()).is_some();
        if !holds(&next.artifact, block, Some(expected)) || !(is_cached || encoder.should_try(base.is_some()))
        {
            return None;
        }
        let cached = |base| {
            let (bytes, mut frame) = (encoder.cached(expected, base)?, Batch::default());
            frame.push(Kind::Block, request, &bytes);
            Some((frame, bytes.len()))
        };
        let memory = timeout(MEMORY_WAIT, self.coding.encoders.reserve(next.len())).await;
        let memory = memory.inspect_err(|_| encoder.pause(base.is_some()));
        let (mut memory, mut encoded) = (memory.ok()?, cached(base.as_deref()));
        if encoded.is_none() {
            let (encoders, artifact) = (self.coding.encoders.clone(), next.artifact.clone());
            let (encoder, base) = (encoder.clone(), base.clone());
            let work = spawn_blocking(move || {
                let encode = |out: &mut _| encoder.encode(&encoders, &artifact, block, base.as_deref(), out);
                (Batch::of_block(request, encode), memory)
            });
            (encoded, memory) = work.await.ok()?;
        }
        // A relay may have a block before its file's header.
        let (frame, len) = encoded.or_else(|| cached(None))?;
        if base.is_some() {
            encoder.note_delta(len, next.len());
        }
        Some(Encoded {
            frame,
            len: len as u32,
            _memory: memory.split(len),
        })
    }
}
