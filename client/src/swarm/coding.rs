//! Compression of weights between nodes, alone or as a delta against a base model that both ends have.
//!
//! Blocks are compressed only on the wire. The receiver decodes a block before it checks the digest, so a damaged base
//! or a malformed block costs only a second request. The sender may always respond with the raw block.

mod base;
mod cache;
mod encoder;
mod link_speed;
mod pool;

pub(super) use base::Base;
pub(super) use encoder::ModelEncoder;
pub(super) use link_speed::LinkSpeed;
pub(super) use pool::{Pool, Shortage};

use crate::store::{LocalCopy, Store};
use cache::Cache;
use mooncake_codec::{Decoder, Encoder, Format};
use mooncake_proto::{MAX_BASES, ids::ModelRef, manifest::BLOCK_SIZE_RANGE, pb::peer as pb};
use parking_lot::Mutex;
use std::{
    collections::{HashMap, VecDeque},
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicU64, Ordering},
    },
};

/// The minimum memory of the encoder pool and of the decoder pool: one block of the largest size each.
const MIN_POOL_BYTES: usize = *BLOCK_SIZE_RANGE.end() as usize;
/// The size limit of the cache of encoded blocks. A relay forwards most blocks within seconds, so a larger cache would
/// hold nothing useful.
const MAX_CACHE_BYTES: usize = 256 << 20;
/// A delta is small if its size is at most this share of its block's. While deltas are small, the seed sends each block
/// separately to the nodes with the base and to those without it, because an extra delta from the seed costs less than
/// a whole block from a relay.
pub(super) const SMALL_DELTA_SHARE: f64 = 0.25;
/// The number of recent transfers whose base is shown in the metrics.
const RECENT_BASES: usize = 16;

/// The value of `--compression`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Compression {
    /// Unless the link is faster than the codec
    #[default]
    Auto,
    /// Whenever it saves bytes, except over RDMA
    #[value(aliases = ["true", "yes", "1"])]
    On,
    /// Neither send nor request compressed blocks
    #[value(aliases = ["false", "no", "0"])]
    Off,
}

/// Whether the block is of a file whose format the codec knows.
pub(super) fn has_tensors(copy: &LocalCopy, block: u32) -> bool {
    let range = copy.blocks().locate(block);
    range.is_some_and(|range| Format::of(&copy.manifest().files[range.file].path).is_some())
}

/// Whether `share`, the ratio of encoded size to block size of recent deltas, is known and at most
/// [`SMALL_DELTA_SHARE`].
pub(super) fn are_small_deltas(share: Option<f64>) -> bool {
    share.is_some_and(|share| share <= SMALL_DELTA_SHARE)
}

/// The candidate bases of one task, and the bytes that compression has saved it.
#[derive(Debug, Default)]
pub(crate) struct Savings {
    /// The model versions that may serve as the base for deltas, best first.
    pub(crate) candidates: Vec<ModelRef>,
    /// The base of the first delta that arrived.
    pub(crate) base: OnceLock<ModelRef>,
    /// The bytes that compression has saved on the wire.
    pub(crate) bytes: AtomicU64,
}

/// The compression state that all transfers of a node share.
pub(crate) struct Coding {
    pub(super) mode: Compression,
    store: Store,
    pub(super) encoders: Arc<Pool<Encoder>>,
    pub(super) decoders: Arc<Pool<Decoder>>,
    /// The cache of received encoded blocks. It is freed when no transfer uses it.
    cache: Mutex<Weak<Cache>>,
    cache_bytes: usize,
    bases: Shared<Base>,
    models: Shared<ModelEncoder>,
    pub(crate) sent_saved_bytes: AtomicU64,
    pub(crate) received_saved_bytes: AtomicU64,
    /// The number of encoded blocks that did not decode to their expected digest.
    pub(crate) failures: AtomicU64,
    /// The model and the base of each recent delta transfer, oldest first.
    pub(crate) recent_bases: Mutex<VecDeque<(ModelRef, ModelRef)>>,
}

impl Coding {
    pub(super) fn new(mode: Compression, store: Store, memory_bytes: usize) -> Self {
        let pool_bytes = (memory_bytes / 4).max(MIN_POOL_BYTES);
        let cache_bytes = memory_bytes.saturating_sub(2 * pool_bytes).min(MAX_CACHE_BYTES);
        Self {
            mode,
            store,
            encoders: Pool::new(pool_bytes),
            decoders: Pool::new(pool_bytes),
            cache: Mutex::default(),
            cache_bytes,
            bases: Shared::default(),
            models: Shared::default(),
            sent_saved_bytes: AtomicU64::new(0),
            received_saved_bytes: AtomicU64::new(0),
            failures: AtomicU64::new(0),
            recent_bases: Mutex::default(),
        }
    }

    /// Returns `model` as a base for deltas, or `None` if compression is off or this node has no intact copy.
    pub(super) fn base(&self, model: &ModelRef) -> Option<Arc<Base>> {
        let copy = self.store.find(model).filter(|_| self.mode != Compression::Off)?;
        let root = copy.is_published().then(|| copy.seal_if_whole())??.root;
        Some(self.bases.get(copy.id, || Base::new(copy.clone(), root)))
    }

    /// Returns the first of a receiver's offered bases that this node has too, with its 1-based position in the offer.
    pub(super) fn common_base(&self, offered: &[pb::Base]) -> Option<(u32, Arc<Base>)> {
        let mut offered = (1..).zip(offered).take(MAX_BASES);
        offered.find_map(|(number, offer)| {
            let base = self.base(&base::model_of(offer))?;
            (base.root.as_bytes()[..] == offer.root[..]).then_some((number, base))
        })
    }

    pub(super) fn encoder(&self, copy: &LocalCopy) -> Arc<ModelEncoder> {
        self.models.get(copy.id, || {
            let mut shared = self.cache.lock();
            let cache = shared
                .upgrade()
                .unwrap_or_else(|| Arc::new(Cache::new(self.cache_bytes)));
            *shared = Arc::downgrade(&cache);
            ModelEncoder::new(cache)
        })
    }

    #[cfg(test)]
    pub(super) fn has_cache(&self) -> bool {
        self.cache.lock().strong_count() > 0
    }

    pub(super) fn count_received(&self, savings: &Savings, saved_bytes: u64) {
        self.received_saved_bytes
            .fetch_add(saved_bytes, Ordering::Relaxed);
        savings.bytes.fetch_add(saved_bytes, Ordering::Relaxed);
    }

    pub(super) fn note_base(&self, savings: &Savings, model: &ModelRef, base: &ModelRef) {
        savings.base.get_or_init(|| {
            tracing::info!(%model, %base, "receiving deltas");
            let mut recent = self.recent_bases.lock();
            recent.retain(|(other, _)| other != model);
            if recent.len() == RECENT_BASES {
                recent.pop_front();
            }
            recent.push_back((model.clone(), base.clone()));
            base.clone()
        });
    }
}

/// One shared value per local copy, keyed by the copy's id. A value lives as long as a transfer uses it.
struct Shared<T>(Mutex<HashMap<u64, Weak<T>>>);

impl<T> Default for Shared<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T> Shared<T> {
    fn get(&self, id: u64, new: impl FnOnce() -> T) -> Arc<T> {
        let mut all = self.0.lock();
        all.get(&id).and_then(Weak::upgrade).unwrap_or_else(|| {
            all.retain(|_, value| value.strong_count() > 0);
            let value = Arc::new(new());
            all.insert(id, Arc::downgrade(&value));
            value
        })
    }
}
