//! Reusable block buffers, aligned for direct I/O, and blocks that carry their digest.
//!
//! A new allocation costs a page fault per page, so buffers are reused. The pool does not limit how many are in use:
//! its callers reserve each from their share of the [memory budget](crate::budget).

use crate::pieces::PieceCrcs;
use bytes::{Buf, BytesMut};
use mooncake_proto::{
    digest::{Algorithm, Digest, Hasher},
    manifest::BLOCK_SIZE_RANGE,
};
use parking_lot::Mutex;
use std::{
    collections::{HashMap, VecDeque},
    fmt,
    ops::{Deref, DerefMut},
    sync::Arc,
};

/// Shorter buffers come from the heap and are not reused. Pooled ones are aligned to at least this, which is a
/// multiple of every page and sector size.
const MIN_POOLED_BYTES: usize = *BLOCK_SIZE_RANGE.start() as usize;
/// Buffers are cut from regions of this size and alignment, which the kernel can back with one huge page. A direct
/// write from a huge page takes a fraction of the CPU time.
const REGION_BYTES: usize = 2 << 20;
/// BLAKE3 is fastest on inputs that start and end at a multiple of this.
const HASH_UNIT_BYTES: usize = 16 << 10;

/// Blocks up to this size are read, sent and written in batches, to share the cost of switching threads.
pub(crate) const BATCHED_BLOCK_BYTES: u32 = 32 << 10;

/// The block buffers of one node. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct Pool(Arc<Mutex<Idle>>);

#[derive(Default)]
struct Idle {
    /// The idle buffers, with the most recently used last.
    buffers: VecDeque<BytesMut>,
    /// The number of buffers at the front of `buffers` that have not been used since the last trim.
    unused: usize,
}

impl fmt::Debug for Idle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} idle buffers", self.buffers.len())
    }
}

impl Idle {
    fn take(&mut self, size: usize) -> Option<BytesMut> {
        let at = self.buffers.iter().rposition(|buffer| buffer.len() == size)?;
        self.unused -= usize::from(at < self.unused);
        self.buffers.remove(at)
    }

    /// Removes the oldest `count` buffers and returns them, so that the caller can free them outside the lock. A region
    /// can only be freed as a whole, so its buffers are removed together, and not while any of them is in use.
    fn evict(&mut self, count: usize) -> VecDeque<BytesMut> {
        let region = |buffer: &BytesMut| buffer.as_ptr().addr() / REGION_BYTES;
        let mut regions = HashMap::new();
        for (at, buffer) in self.buffers.iter().enumerate() {
            regions.entry(region(buffer)).or_insert((at, 0)).1 += buffer.len();
        }
        let is_due = |buffer: &BytesMut| {
            let (oldest, idle_bytes) = regions[&region(buffer)];
            oldest < count && idle_bytes >= REGION_BYTES
        };
        let evicted: VecDeque<_>;
        (evicted, self.buffers) = self.buffers.drain(..).partition(is_due);
        self.unused = self.unused.saturating_sub(evicted.len());
        evicted
    }

    /// Evicts as many idle bytes as are about to be allocated, so that the pool never grows beyond its peak usage.
    fn make_room(&mut self, bytes: usize) -> VecDeque<BytesMut> {
        let mut freed = 0;
        let oldest = self.buffers.iter().take_while(|buffer| {
            freed += buffer.len();
            freed - buffer.len() < bytes
        });
        let count = oldest.count();
        self.evict(count)
    }
}

impl Pool {
    /// An empty buffer with room for `len` bytes.
    pub(crate) fn take(&self, len: usize) -> Buffer {
        let size = len.next_power_of_two();
        let (memory, pool) = match size < MIN_POOLED_BYTES {
            true => (BytesMut::zeroed(len), None),
            false => {
                let idle = self.0.lock().take(size);
                (idle.unwrap_or_else(|| self.allocate(size)), Some(self.clone()))
            }
        };
        Buffer { memory, len: 0, pool }
    }

    pub(crate) fn copy_of(&self, bytes: &[u8]) -> Buffer {
        let mut buffer = self.take(bytes.len());
        buffer.extend_from_slice(bytes);
        buffer
    }

    /// Allocates a new region and splits it into buffers of `size`. Returns one, and keeps the others as idle.
    fn allocate(&self, size: usize) -> BytesMut {
        let bytes = size.max(REGION_BYTES);
        let evicted = self.0.lock().make_room(bytes);
        drop(evicted);
        // The extra `REGION_BYTES` for alignment are never touched, so they take no physical memory.
        let mut region = BytesMut::zeroed(bytes + REGION_BYTES);
        region.advance(region.as_ptr().align_offset(REGION_BYTES));
        region.truncate(bytes);
        // SAFETY: the pointer and `bytes` describe memory that `region` owns for the whole call, and `MADV_HUGEPAGE`
        // does not change its content. Without huge pages the call fails, which costs only speed.
        unsafe { libc::madvise(region.as_mut_ptr().cast(), bytes, libc::MADV_HUGEPAGE) };
        let first = region.split_to(size);
        let others = (1..bytes / size).map(|_| region.split_to(size));
        self.0.lock().buffers.extend(others);
        first
    }

    /// Frees the buffers that nobody has used since the last call.
    pub(crate) fn trim(&self) {
        let mut idle = self.0.lock();
        let count = idle.unused;
        let evicted = idle.evict(count);
        idle.unused = idle.buffers.len();
        drop((idle, evicted));
    }
}

/// Whether the bytes start at a page boundary, as direct I/O needs.
pub(crate) fn is_aligned(bytes: &[u8]) -> bool {
    // SAFETY: `sysconf` takes no pointers, and only returns a system constant.
    let page_bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) };
    bytes.as_ptr().addr().is_multiple_of(page_bytes as usize)
}

/// Memory for one block, with a fixed capacity. It dereferences to the filled part, and returns to its pool when dropped.
pub(crate) struct Buffer {
    memory: BytesMut,
    len: usize,
    pool: Option<Pool>,
}

impl Buffer {
    pub(crate) fn capacity(&self) -> usize {
        self.memory.len()
    }

    /// Lengthens the buffer to `len`, and returns the added part. That part holds stale bytes, which the caller must
    /// overwrite.
    pub(crate) fn grow_to(&mut self, len: usize) -> &mut [u8] {
        let start = std::mem::replace(&mut self.len, len);
        &mut self.memory[start..len]
    }

    pub(crate) fn truncate(&mut self, len: usize) {
        self.len = self.len.min(len);
    }

    pub(crate) fn extend_from_slice(&mut self, bytes: &[u8]) {
        self.grow_to(self.len + bytes.len()).copy_from_slice(bytes);
    }
}

impl Deref for Buffer {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        &self.memory[..self.len]
    }
}

impl DerefMut for Buffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.memory[..self.len]
    }
}

impl fmt::Debug for Buffer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Buffer({} bytes)", self.len)
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        if let Some(pool) = &self.pool {
            pool.0.lock().buffers.push_back(std::mem::take(&mut self.memory));
        }
    }
}

/// A block's bytes on their way into the store.
#[derive(Debug)]
pub(crate) enum Payload<'a> {
    /// An owned buffer, with its digest if an [`Incoming`] computed one.
    Owned(Buffer, Option<KnownDigest>),
    /// The store copies these bytes if it needs to keep or align them.
    Borrowed(&'a [u8]),
}

/// A digest that was computed while a block arrived. Only this module can create one, so it is always the true digest
/// of the buffer that it comes with.
#[derive(Debug)]
pub(crate) struct KnownDigest(Algorithm, Digest, PieceCrcs);

impl Payload<'_> {
    pub(crate) fn known_digest(&self, algorithm: Algorithm) -> Option<Digest> {
        match self {
            Self::Owned(_, Some(KnownDigest(used, digest, _))) if *used == algorithm => Some(*digest),
            _ => None,
        }
    }

    /// Hashes the bytes, unless that was done while they arrived.
    pub(crate) fn hashes(&self, algorithm: Algorithm) -> (Digest, PieceCrcs) {
        if let Self::Owned(_, Some(KnownDigest(used, digest, crcs))) = self
            && *used == algorithm
        {
            return (*digest, crcs.clone());
        }
        let mut crcs = PieceCrcs::default();
        crcs.update(self);
        (algorithm.digest(self), crcs)
    }

    pub(crate) fn into_owned(self, pool: &Pool) -> Payload<'static> {
        match self {
            Self::Owned(buffer, digest) => Payload::Owned(buffer, digest),
            Self::Borrowed(bytes) => pool.copy_of(bytes).into(),
        }
    }

    pub(crate) fn into_buffer(self, pool: &Pool) -> Buffer {
        match self {
            Self::Owned(buffer, _) => buffer,
            Self::Borrowed(bytes) => pool.copy_of(bytes),
        }
    }
}

impl From<Buffer> for Payload<'_> {
    fn from(buffer: Buffer) -> Self {
        Self::Owned(buffer, None)
    }
}

impl Deref for Payload<'_> {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        match self {
            Self::Owned(buffer, _) => buffer,
            Self::Borrowed(bytes) => bytes,
        }
    }
}

/// A block that is being received. Each piece is hashed as it arrives, while it is still in the CPU's cache.
pub(crate) struct Incoming {
    buffer: Buffer,
    len: usize,
    hasher: Option<(Algorithm, Hasher)>,
    crcs: PieceCrcs,
    hashed: usize,
}

impl Incoming {
    /// Starts receiving a block of `len` bytes into `buffer`, which must be empty.
    pub(crate) fn new(buffer: Buffer, len: usize, algorithm: Option<Algorithm>) -> Self {
        Self {
            buffer,
            len,
            hasher: algorithm.map(|algorithm| (algorithm, algorithm.hasher())),
            crcs: PieceCrcs::default(),
            hashed: 0,
        }
    }

    pub(crate) fn remaining(&self) -> usize {
        self.len - self.buffer.len
    }

    /// The part of the buffer that the next bytes must be written to, at most `max` bytes long.
    pub(crate) fn unfilled(&mut self, max: usize) -> &mut [u8] {
        let (start, len) = (self.buffer.len, self.remaining().min(max));
        &mut self.buffer.memory[start..start + len]
    }

    /// Records that `count` bytes were written to [`Self::unfilled`].
    pub(crate) fn advance(&mut self, count: usize) {
        self.buffer.len += count;
        let end = self.buffer.len / HASH_UNIT_BYTES * HASH_UNIT_BYTES;
        if let Some((_, hasher)) = &mut self.hasher {
            self.crcs.update(&self.buffer[self.buffer.len - count..]);
            hasher.update(&self.buffer[std::mem::replace(&mut self.hashed, end)..end]);
        }
    }

    pub(crate) fn finish(self) -> Payload<'static> {
        let digest = self.hasher.map(|(algorithm, mut hasher)| {
            hasher.update(&self.buffer[self.hashed..]);
            KnownDigest(algorithm, hasher.finish(), self.crcs)
        });
        Payload::Owned(self.buffer, digest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn idle_bytes(pool: &Pool) -> usize {
        pool.0.lock().buffers.iter().map(BytesMut::len).sum()
    }

    #[test]
    fn block_sized_buffers_are_aligned_and_are_reused_empty() {
        let pool = Pool::default();
        for len in [MIN_POOLED_BYTES - 1, MIN_POOLED_BYTES + 1, 1 << 20, 3 << 20] {
            let mut buffers = [(); 9].map(|()| pool.take(len));
            buffers.iter_mut().for_each(|buffer| buffer.grow_to(len).fill(7));
            assert!(buffers.iter().all(|buffer| is_aligned(buffer)), "{len}");
            let last = buffers[8].as_ptr();
            drop(buffers);
            let again = pool.take(len);
            assert_eq!((again.len(), again.as_ptr()), (0, last));
        }
    }

    #[test]
    fn trim_frees_only_buffers_that_stayed_idle() {
        let pool = Pool::default();
        drop([(); 4].map(|()| pool.take(4 << 20)));
        pool.trim();
        assert_eq!(idle_bytes(&pool), 16 << 20);
        drop(pool.take(4 << 20));
        pool.trim();
        assert_eq!(idle_bytes(&pool), 4 << 20);
        pool.trim();
        assert_eq!(idle_bytes(&pool), 0);
    }

    #[test]
    fn allocating_a_new_size_evicts_idle_buffers_of_another_size() {
        let pool = Pool::default();
        drop([(); 8].map(|()| pool.take(1 << 20)));
        let _large = pool.take(4 << 20);
        assert_eq!(idle_bytes(&pool), 4 << 20);
    }

    #[test]
    fn allocations_of_alternating_sizes_waste_no_regions() {
        let pool = Pool::default();
        let buffers = Vec::from_iter((0..16).map(|index| pool.take(MIN_POOLED_BYTES << (index % 2))));
        let regions = buffers.iter().map(|buffer| buffer.as_ptr().addr() / REGION_BYTES);
        assert_eq!(std::collections::HashSet::<_>::from_iter(regions).len(), 3);
    }

    #[test]
    fn digest_does_not_depend_on_how_the_block_arrives() {
        let bytes = Vec::from_iter((0..300_001).map(|at| (at % 251) as u8));
        for (algorithm, piece) in [(Algorithm::Blake3, 1448), (Algorithm::Sha256, 70_000)] {
            let mut block = Incoming::new(Pool::default().take(bytes.len()), bytes.len(), Some(algorithm));
            for part in bytes.chunks(piece) {
                block.unfilled(piece).copy_from_slice(part);
                block.advance(part.len());
            }
            let payload = block.finish();
            assert_eq!(payload.known_digest(algorithm), Some(algorithm.digest(&bytes)));
            let (digest, pieces) = payload.hashes(Algorithm::Blake3);
            assert_eq!(digest, Algorithm::Blake3.digest(&bytes));
            let expected = bytes
                .chunks(crate::pieces::PIECE_BYTES as usize)
                .map(crc32fast::hash);
            assert_eq!(pieces.crcs, Vec::from_iter(expected));
        }
    }
}
