//! Responds to a request with a compressed block, if the receiver accepts one and it pays.

use super::{
    Served, Server,
    queue::{Queued, holds},
};
use crate::{
    store::Artifact,
    swarm::{
        coding::{Base, Compression, ModelEncoder, Shortage, has_tensors},
        sent::SentLog,
    },
    transport::frame::{Batch, Kind},
};
use mooncake_proto::pb::peer as pb;
use parking_lot::Mutex;
use prost::bytes::Bytes;
use std::sync::Arc;
use tokio::{sync::OwnedSemaphorePermit, task::spawn_blocking};

/// How to encode one requested block.
pub(super) struct Encoding {
    encoder: Arc<ModelEncoder>,
    base: Option<Arc<Base>>,
}

/// Why a request gets no compressed block.
pub(super) enum Fallback {
    Raw,
    /// It is declined, and made again.
    Busy,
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

    pub(super) async fn encode(&self, next: &Queued) -> Result<Encoded, Fallback> {
        let (Some(Encoding { encoder, base }), Some(expected)) = (&next.encoding, next.expected) else {
            return Err(Fallback::Raw);
        };
        let (request, block, encoders) = (next.request, next.block, &self.coding.encoders);
        let cached = encoder.cached(expected, base.as_deref());
        // A whole block on its way to a slow receiver must not keep the others' deltas from being encoded.
        let delays_deltas =
            base.is_none() && encoder.sends_small_deltas() && !encoders.has_room_beside(next.len());
        if !holds(&next.artifact, block, Some(expected))
            || delays_deltas
            || !(cached.is_some() || encoder.should_try(base.is_some()))
        {
            return Err(Fallback::Raw);
        }
        let bytes = cached.as_ref().map_or(encoders.bytes_for(next.len()), Bytes::len);
        let mut memory = encoders
            .reserve_soon(bytes)
            .await
            .map_err(|shortage| match shortage {
                Shortage::Busy => Fallback::Busy,
                Shortage::Stuck => {
                    encoder.pause(base.is_some());
                    Fallback::Raw
                }
            })?;
        let frame_of = |bytes: Bytes| {
            let mut frame = Batch::default();
            frame.push(Kind::Block, request, &bytes);
            (frame, bytes.len())
        };
        let mut encoded = cached.map(frame_of);
        if encoded.is_none() {
            let (encoders, artifact) = (encoders.clone(), next.artifact.clone());
            let (encoder, base) = (encoder.clone(), base.clone());
            let work = spawn_blocking(move || {
                let encode = |out: &mut _| encoder.encode(&encoders, &artifact, block, base.as_deref(), out);
                (Batch::of_block(request, encode), memory)
            });
            (encoded, memory) = work.await.map_err(|_| Fallback::Raw)?;
        }
        // A relay may have a block before its file's header.
        let encoded = encoded.or_else(|| encoder.cached(expected, None).map(frame_of));
        let (frame, len) = encoded.ok_or(Fallback::Raw)?;
        if base.is_some() {
            encoder.note_delta(len, next.len());
        }
        Ok(Encoded {
            frame,
            len: len as u32,
            _memory: memory.split(len),
        })
    }
}
