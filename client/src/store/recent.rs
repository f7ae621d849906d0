//! Keeps the latest blocks that were written with direct I/O in memory, for readers that will need them soon.
//!
//! A direct write leaves nothing in the page cache, so a relay or a file's checksum would read each block back from the
//! disk. Blocks are kept only while their model has such a reader. The cache borrows up to half of the node's window,
//! evicts the oldest block first, and keeps none for long.

use crate::{budget::MIN_WINDOW_BYTES, memory::Buffer, resources::ByteBudget};
use bytes::Bytes;
use mooncake_proto::digest::Digest;
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::sync::OwnedSemaphorePermit;

/// How long a block is kept, so that a paused transfer returns its memory. Slower readers read from the disk.
const MAX_AGE: Duration = Duration::from_secs(10);

/// A copy's id and a block number.
type Key = (u64, u32);

/// Who reads a model's blocks soon after they are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reader {
    /// A subscribed peer, which may ask for any block at any time.
    Peer,
    /// A file's declared checksum, which needs each block once.
    Checksum,
}

#[derive(Debug)]
pub(super) struct RecentBlocks {
    window: ByteBudget,
    /// The part of the node's memory window that the cache may borrow.
    share: ByteBudget,
    /// A leaf lock: no other lock of the store is taken while it is held.
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    entries: BTreeMap<Key, Entry>,
    /// The key and insertion time of each entry, by [`Entry::number`].
    order: BTreeMap<u64, (Key, Instant)>,
    inserted: u64,
    /// The number of readers of each [`Reader`] kind, by copy id.
    readers: HashMap<u64, [usize; 2]>,
}

#[derive(Debug)]
struct Entry {
    number: u64,
    digest: Digest,
    bytes: Bytes,
}

/// A block's buffer with its memory permits. They stay together, because an upload may outlive the cache entry.
struct Charged {
    buffer: Buffer,
    _permits: (OwnedSemaphorePermit, OwnedSemaphorePermit),
}

impl AsRef<[u8]> for Charged {
    fn as_ref(&self) -> &[u8] {
        &self.buffer
    }
}

impl State {
    fn remove(&mut self, key: Key) -> Option<Bytes> {
        let entry = self.entries.remove(&key)?;
        self.order.remove(&entry.number);
        Some(entry.bytes)
    }
}

impl RecentBlocks {
    pub(super) fn new(window: ByteBudget, window_bytes: u64) -> Arc<Self> {
        Arc::new(Self {
            window,
            share: ByteBudget::new((window_bytes / 2).min(window_bytes.saturating_sub(MIN_WINDOW_BYTES))),
            state: Mutex::default(),
        })
    }

    pub(super) fn add_reader(self: &Arc<Self>, copy: u64, reader: Reader) -> ReaderGuard {
        self.state.lock().readers.entry(copy).or_default()[reader as usize] += 1;
        ReaderGuard {
            cache: self.clone(),
            copy,
            reader,
        }
    }

    /// Keeps a block if its model has a reader and there is memory for it. Only then is `buffer` called.
    pub(super) fn insert(&self, key: Key, digest: Digest, buffer: impl FnOnce() -> Buffer) {
        if !self.state.lock().readers.contains_key(&key.0) {
            return;
        }
        let buffer = buffer();
        let mut state = self.state.lock();
        state.remove(key);
        // The last reader may have left meanwhile.
        if !state.readers.contains_key(&key.0) {
            return;
        }
        let size = buffer.capacity();
        let _permits = loop {
            if let Some(permits) = self.share.try_take(size).zip(self.window.try_take(size)) {
                break permits;
            }
            let Some((_, &(oldest, _))) = state.order.first_key_value() else {
                return;
            };
            state.remove(oldest);
        };
        state.inserted += 1;
        let (number, bytes) = (state.inserted, Bytes::from_owner(Charged { buffer, _permits }));
        state.order.insert(number, (key, Instant::now()));
        state.entries.insert(
            key,
            Entry {
                number,
                digest,
                bytes,
            },
        );
    }

    pub(super) fn expire(&self, now: Instant) {
        let mut state = self.state.lock();
        while let Some((_, &(oldest, inserted))) = state.order.first_key_value()
            && now >= inserted + MAX_AGE
        {
            state.remove(oldest);
        }
    }

    /// Returns the block if it is cached with this digest. A read for a checksum also removes it, unless a peer may
    /// still request it.
    pub(super) fn get(&self, key: Key, digest: Digest, reader: Reader) -> Option<Bytes> {
        let mut state = self.state.lock();
        let entry = state.entries.get(&key).filter(|entry| entry.digest == digest)?;
        match reader == Reader::Checksum && state.readers.get(&key.0)?[Reader::Peer as usize] == 0 {
            true => state.remove(key),
            false => Some(entry.bytes.clone()),
        }
    }
}

/// Counts as a reader of one model until it is dropped.
#[derive(Debug)]
pub(crate) struct ReaderGuard {
    cache: Arc<RecentBlocks>,
    copy: u64,
    reader: Reader,
}

impl Drop for ReaderGuard {
    fn drop(&mut self) {
        let mut state = self.cache.state.lock();
        let counts = state.readers.get_mut(&self.copy).expect("it counts this guard");
        counts[self.reader as usize] -= 1;
        if *counts == [0; 2] {
            state.readers.remove(&self.copy);
            let blocks = state.entries.range((self.copy, 0)..=(self.copy, u32::MAX));
            for key in Vec::from_iter(blocks.map(|(key, _)| *key)) {
                state.remove(key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::Pool;

    const BLOCK: usize = 4 << 20;
    const DIGEST: Digest = Digest::new([1; 32]);

    /// A cache for two blocks.
    fn cache() -> (Arc<RecentBlocks>, ByteBudget) {
        let window = ByteBudget::new(4 * BLOCK as u64);
        (RecentBlocks::new(window.clone(), 4 * BLOCK as u64), window)
    }

    fn insert(cache: &RecentBlocks, block: u32) {
        cache.insert((1, block), DIGEST, || {
            Pool::default().copy_of(&vec![block as u8; BLOCK])
        });
    }

    fn held(cache: &RecentBlocks) -> Vec<u8> {
        let blocks = (0..9).filter_map(|block| cache.get((1, block), DIGEST, Reader::Peer));
        blocks.map(|bytes| bytes[0]).collect()
    }

    #[test]
    fn cache_keeps_the_newest_blocks_of_a_model_only_while_the_model_has_a_reader() {
        let (cache, window) = cache();
        let _other_model = cache.add_reader(2, Reader::Peer);
        insert(&cache, 0);
        assert_eq!(held(&cache), [0; 0]);
        let reader = cache.add_reader(1, Reader::Peer);
        (1..=3).for_each(|block| insert(&cache, block));
        assert_eq!((held(&cache), window.available()), (vec![2, 3], 2 * BLOCK));
        assert!(cache.get((1, 3), Digest::new([2; 32]), Reader::Peer).is_none());
        drop(reader);
        assert_eq!((held(&cache), window.available()), (vec![], 4 * BLOCK));
    }

    #[test]
    fn expired_cached_blocks_release_their_memory_budget() {
        let (cache, window) = cache();
        let _reader = cache.add_reader(1, Reader::Peer);
        insert(&cache, 0);
        cache.expire(Instant::now());
        assert_eq!(held(&cache), [0]);
        cache.expire(Instant::now() + MAX_AGE);
        assert_eq!(window.available(), 4 * BLOCK);
    }

    #[test]
    fn evicted_block_uses_memory_budget_until_its_upload_ends() {
        let (cache, _window) = cache();
        let _reader = cache.add_reader(1, Reader::Peer);
        insert(&cache, 0);
        let upload = cache.get((1, 0), DIGEST, Reader::Peer);
        (1..=2).for_each(|block| insert(&cache, block));
        assert_eq!(held(&cache), [2]);
        drop(upload);
        insert(&cache, 3);
        assert_eq!(held(&cache), [2, 3]);
    }

    #[test]
    fn reading_a_cached_block_for_a_checksum_evicts_it_unless_a_peer_is_subscribed() {
        let (cache, _window) = cache();
        let (_checksum, peer) = (
            cache.add_reader(1, Reader::Checksum),
            cache.add_reader(1, Reader::Peer),
        );
        (0..2).for_each(|block| insert(&cache, block));
        assert!(cache.get((1, 0), DIGEST, Reader::Checksum).is_some());
        drop(peer);
        assert!(cache.get((1, 1), DIGEST, Reader::Checksum).is_some());
        assert_eq!(held(&cache), [0]);
    }
}
