//! Encodes the blocks of one model for sending, or reuses the encoded form in which they were received.

use super::{Base, Cache, Pool, SMALL_DELTA_SHARE, base::read_header};
use crate::{
    store::{LocalCopy, Reader},
    swarm::sent::SentLog,
};
use mooncake_codec::{Encoder, Tensors};
use mooncake_proto::{digest::Digest, manifest::BlockRange};
use parking_lot::Mutex;
use prost::bytes::Bytes;
use std::{
    collections::HashMap,
    io,
    os::unix::fs::FileExt,
    sync::Arc,
    time::{Duration, Instant},
};

/// A block is sent raw unless encoding saves at least `1 / MIN_SAVING_DIVISOR` of its length.
const MIN_SAVING_DIVISOR: usize = 32;
/// Each time this many consecutive blocks compress too little, one more block is skipped between attempts to encode, up
/// to `MAX_SKIPPED`.
const MISSES_PER_SKIP: u32 = 4;
const MAX_SKIPPED: u32 = 32;
/// The memory limit for the parsed file headers of one model. It holds about 500,000 tensors.
const MAX_HEADERS_BYTES: usize = 16 << 20;
/// How long after its last small delta a model still counts as being sent in small deltas. This is longer than a pause
/// between requests, and short compared with a transfer.
const SMALL_DELTAS_LAST: Duration = Duration::from_millis(500);

pub(in crate::swarm) struct ModelEncoder {
    /// The parsed file headers. The lock is held while a header is parsed, so only blocking threads may take it.
    headers: Mutex<Headers>,
    cache: Arc<Cache>,
    /// The back-off state for encoding without a base (index 0) and with one (index 1).
    backoff: Mutex<[Backoff; 2]>,
    last_small_delta: Mutex<Option<Instant>>,
    /// The blocks sent to receivers that lack the base, while other receivers were getting small deltas.
    pub(in crate::swarm) whole_blocks: Arc<Mutex<SentLog>>,
}

#[derive(Default)]
struct Headers {
    by_file: HashMap<usize, Header>,
    bytes: usize,
}

#[derive(Clone)]
enum Header {
    Known(Arc<Tensors>),
    Unusable,
    /// Parsing the header needs this block, which has not arrived yet.
    Awaits(u32),
}

#[derive(Clone, Copy, Default)]
struct Backoff {
    misses: u32,
    skipped: u32,
}

impl Backoff {
    fn should_try(&mut self) -> bool {
        let is_due = self.skipped >= (self.misses / MISSES_PER_SKIP).min(MAX_SKIPPED);
        self.skipped = if is_due { 0 } else { self.skipped + 1 };
        is_due
    }

    fn record(&mut self, paid: bool) {
        self.misses = if paid { 0 } else { self.misses.saturating_add(1) };
    }
}

impl ModelEncoder {
    pub(super) fn new(cache: Arc<Cache>) -> Self {
        Self {
            headers: Mutex::default(),
            cache,
            backoff: Mutex::default(),
            last_small_delta: Mutex::default(),
            whole_blocks: Arc::default(),
        }
    }

    /// Caches the encoded form of a received and verified block, so that it can be relayed without encoding it again.
    pub(in crate::swarm) fn remember(&self, digest: Digest, base: Option<&Base>, encoded: &[u8]) {
        self.cache.insert((digest, base.map(|base| base.root)), encoded);
    }

    pub(in crate::swarm) fn cached(&self, digest: Digest, base: Option<&Base>) -> Option<Bytes> {
        self.cache.get((digest, base.map(|base| base.root)))
    }

    /// Whether to try encoding the next block. Returns `false` for most blocks while recent ones compressed too little.
    pub(in crate::swarm) fn should_try(&self, has_base: bool) -> bool {
        self.backoff.lock()[usize::from(has_base)].should_try()
    }

    /// Whether the most recently encoded block compressed well enough to be sent encoded.
    pub(in crate::swarm) fn pays(&self, has_base: bool) -> bool {
        self.backoff.lock()[usize::from(has_base)].misses == 0
    }

    /// Sets the back-off to its maximum, so that the next blocks are sent without an attempt to encode them.
    pub(in crate::swarm) fn pause(&self, has_base: bool) {
        self.backoff.lock()[usize::from(has_base)].misses = MAX_SKIPPED * MISSES_PER_SKIP;
    }

    pub(in crate::swarm) fn note_delta(&self, encoded_bytes: usize, block_bytes: u32) {
        if encoded_bytes as f64 <= f64::from(block_bytes) * SMALL_DELTA_SHARE {
            *self.last_small_delta.lock() = Some(Instant::now());
        }
    }

    /// Whether receivers with a base are getting this model far faster than those without one.
    pub(in crate::swarm) fn sends_small_deltas(&self) -> bool {
        let last = *self.last_small_delta.lock();
        last.is_some_and(|at| at.elapsed() < SMALL_DELTAS_LAST)
    }

    /// Appends the encoded block to `out`. Returns `None` if the block should be sent raw. Blocks the thread.
    pub(in crate::swarm) fn encode(
        &self,
        encoders: &Pool<Encoder>,
        copy: &LocalCopy,
        block: u32,
        base: Option<&Base>,
        out: &mut Vec<u8>,
    ) -> Option<()> {
        let BlockRange { file, offset, len } = copy.blocks().locate(block)?;
        let (len, recent) = (len as usize, copy.recent(block, Reader::Peer));
        let on_disk = recent
            .is_none()
            .then(|| copy.block_file(block))
            .transpose()
            .ok()?;
        let encoded = match self.header(copy, file) {
            Header::Awaits(_) => return None,
            Header::Unusable => None,
            Header::Known(tensors) => {
                let spans = tensors.spans(offset, len, base.map(Base::index));
                let mut read = |at: usize, bytes: &mut [u8]| match &on_disk {
                    Some((data, start, _)) => data.read_exact_at(bytes, start + at as u64).is_ok(),
                    None => {
                        let part = recent.as_ref().and_then(|block| block.get(at..at + bytes.len()));
                        part.map(|part| bytes.copy_from_slice(part)).is_some()
                    }
                };
                let mut read_base = |at, bytes: &mut [u8]| base.is_some_and(|base| base.read(at, bytes));
                let limit = len - len.div_ceil(MIN_SAVING_DIVISOR);
                out.reserve_exact(len);
                encoders.with(|encoder| encoder.encode(&spans, &mut read, &mut read_base, limit, out))
            }
        };
        self.backoff.lock()[usize::from(base.is_some())].record(encoded.is_some());
        encoded
    }

    fn header(&self, copy: &LocalCopy, file: usize) -> Header {
        let mut headers = self.headers.lock();
        match headers.by_file.get(&file) {
            Some(Header::Awaits(block)) if copy.has(*block) => {}
            Some(known) => return known.clone(),
            None => {}
        }
        let (entry, mut missing) = (&copy.manifest().files[file], None);
        let read = |offset: u64, bytes: &mut [u8]| -> io::Result<usize> {
            let block = copy.blocks().overlapping(file, offset..offset + 1).start;
            let (data, start, len) = copy.block_file(block).inspect_err(|_| missing = Some(block))?;
            let len = bytes.len().min((start + u64::from(len) - offset) as usize);
            data.read_exact_at(&mut bytes[..len], offset).map(|()| len)
        };
        let header = match (read_header(&entry.path, entry.size_bytes, read), missing) {
            (Ok(tensors), _) if headers.bytes < MAX_HEADERS_BYTES => {
                headers.bytes += tensors.memory_bytes();
                Header::Known(Arc::new(tensors))
            }
            (Err(_), Some(block)) => Header::Awaits(block),
            (unusable, _) => {
                let (model, error) = (copy.model(), unusable.err());
                tracing::debug!(%model, path = ?entry.path, ?error, "sending a file uncompressed");
                Header::Unusable
            }
        };
        headers.by_file.insert(file, header.clone());
        header
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_backs_off_on_incompressible_blocks_until_one_compresses() {
        let mut backoff = Backoff::default();
        let mut tries = |blocks: u32, paid: bool| {
            let mut attempt = || backoff.should_try().then(|| backoff.record(paid));
            (0..blocks).filter_map(|_| attempt()).count()
        };
        assert_eq!(tries(4, false), 4);
        assert!((300..400).contains(&tries(10_000, false)));
        assert!(tries(1000, true) >= 1000 - MAX_SKIPPED as usize);
    }
}
