//! Responds to a request with a compressed block, if the receiver accepts one and compression saves enough bytes.

use super::{
    Peer, READ_AHEAD_BLOCKS, Served, Server,
    queue::{Queued, holds},
};
use crate::{
    store::LocalCopy,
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
use tokio::{
    sync::OwnedSemaphorePermit,
    task::{JoinHandle, spawn_blocking},
};

/// How to encode one requested block.
pub(super) struct Encoding {
    encoder: Arc<ModelEncoder>,
    base: Option<Arc<Base>>,
    /// The encoding task, if it was started while the request was still queued.
    work: Option<Work>,
}

/// An encoding task. It yields the frame and the encoded length, or `None` if the block should be sent raw, along with
/// its memory permit.
type Work = JoinHandle<(Option<(Batch, usize)>, OwnedSemaphorePermit)>;

/// What to do with a request whose block cannot be sent compressed.
pub(super) enum Fallback {
    Raw,
    /// Decline the request as busy, so that the receiver retries it.
    Busy,
}

/// A frame that is ready to be sent.
pub(super) struct Encoded {
    pub(super) frame: Batch,
    pub(super) len: u32,
    pub(super) _memory: Option<OwnedSemaphorePermit>,
}

impl Served {
    /// The upload log for receivers without the base, if this request belongs there instead of in the usual log. That
    /// is the case while other receivers get small deltas. See `SMALL_DELTA_SHARE`.
    pub(super) fn separate_log(&self, encoding: Option<&Encoding>) -> Option<Arc<Mutex<SentLog>>> {
        let (encoder, has_base) = (
            self.encoder.as_ref()?,
            encoding.is_some_and(|encoding| encoding.base.is_some()),
        );
        (!has_base && encoder.sends_small_deltas()).then(|| encoder.whole_blocks.clone())
    }
}

impl Server {
    /// Decides how to encode the requested block. Returns `None` if the block is to be sent raw.
    pub(super) fn encoding(
        &self,
        served: &mut Served,
        copy: &LocalCopy,
        request: &pb::Request,
    ) -> Option<Encoding> {
        if self.coding.mode == Compression::Off || !has_tensors(copy, request.block) {
            return None;
        }
        let encoder = served.encoder.get_or_insert_with(|| self.coding.encoder(copy));
        let is_wanted = match request.encoding() {
            pb::Encoding::Raw => false,
            pb::Encoding::Accepted => self.coding.mode == Compression::On || self.rate.is_limited(),
            pb::Encoding::Wanted => true,
        };
        let base = served.base.as_ref().map(|(_, base)| base);
        is_wanted.then(|| Encoding {
            encoder: encoder.clone(),
            base: base.filter(|base| request.is_delta && base.is_usable()).cloned(),
            work: None,
        })
    }

    /// Starts encoding a connection's next queued blocks while the current one is being sent. Uses only spare memory.
    pub(super) fn encode_ahead(&self, peer: &Peer) {
        for next in peer.queue.lock().iter_mut().take(READ_AHEAD_BLOCKS) {
            let work = match (&next.encoding, next.expected) {
                (
                    Some(
                        encoding @ Encoding {
                            encoder,
                            base,
                            work: None,
                        },
                    ),
                    Some(expected),
                ) if encoder.pays(base.is_some()) && encoder.cached(expected, base.as_deref()).is_none() => {
                    let memory = self.coding.encoders.reserve_spare(next.len());
                    let thread = self.early_encodings.clone().try_acquire_owned().ok();
                    memory
                        .filter(|_| thread.is_some())
                        .map(|memory| self.start(next, encoding, memory, thread))
                }
                _ => continue,
            };
            next.encoding.as_mut().expect("matched above").work = work;
        }
    }

    fn start(
        &self,
        next: &Queued,
        encoding: &Encoding,
        memory: OwnedSemaphorePermit,
        thread: Option<OwnedSemaphorePermit>,
    ) -> Work {
        let (encoders, copy) = (self.coding.encoders.clone(), next.copy.clone());
        let (encoder, base) = (encoding.encoder.clone(), encoding.base.clone());
        let (request, block) = (next.request, next.block);
        spawn_blocking(move || {
            let _thread = thread;
            let encode = |out: &mut _| encoder.encode(&encoders, &copy, block, base.as_deref(), out);
            (Batch::of_block(request, encode), memory)
        })
    }

    /// Reserves the memory to encode a block now, or to send its `cached` encoding.
    async fn reserve(
        &self,
        next: &Queued,
        Encoding { encoder, base, .. }: &Encoding,
        cached: Option<&Bytes>,
    ) -> Result<OwnedSemaphorePermit, Fallback> {
        let encoders = &self.coding.encoders;
        // A whole block on its way to a slow receiver must not hold the memory needed to encode deltas for other
        // receivers.
        let delays_deltas =
            base.is_none() && encoder.sends_small_deltas() && !encoders.has_room_beside(next.len());
        if delays_deltas || !(cached.is_some() || encoder.should_try(base.is_some())) {
            return Err(Fallback::Raw);
        }
        let bytes = cached.map_or(encoders.bytes_for(next.len()), Bytes::len);
        encoders
            .reserve_soon(bytes)
            .await
            .map_err(|shortage| match shortage {
                Shortage::Busy => Fallback::Busy,
                Shortage::Stuck => {
                    encoder.pause(base.is_some());
                    Fallback::Raw
                }
            })
    }

    pub(super) async fn encode(&self, next: &mut Queued) -> Result<Encoded, Fallback> {
        let expected = next
            .expected
            .filter(|_| holds(&next.copy, next.block, next.expected));
        let (mut encoding, expected) = next.encoding.take().zip(expected).ok_or(Fallback::Raw)?;
        let (work, request) = (encoding.work.take(), next.request);
        let Encoding { encoder, base, .. } = &encoding;
        let frame_of = |bytes: Bytes| {
            let mut frame = Batch::default();
            frame.push(Kind::Block, request, &bytes);
            (frame, bytes.len())
        };
        let done = match work {
            Some(work) => work.await,
            None => {
                let cached = encoder.cached(expected, base.as_deref());
                let memory = self.reserve(next, &encoding, cached.as_ref()).await?;
                match cached {
                    Some(bytes) => Ok((Some(frame_of(bytes)), memory)),
                    None => self.start(next, &encoding, memory, None).await,
                }
            }
        };
        let (encoded, mut memory) = done.map_err(|_| Fallback::Raw)?;
        // A relay that lacks the file's header cannot encode the block, but it can forward an encoding that it
        // received.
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
