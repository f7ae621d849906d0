//! A cache of the encoded blocks that this node received most recently, shared by all models.

use mooncake_proto::digest::Digest;
use parking_lot::Mutex;
use prost::bytes::Bytes;
use std::collections::{HashMap, VecDeque};

/// The memory overhead of a cache entry, in addition to its encoded block.
const ENTRY_BYTES: usize = 256;

/// A block's digest and, if the block is encoded as a delta, the root digest of its base.
type Key = (Digest, Option<Digest>);

pub(super) struct Cache {
    max_bytes: usize,
    entries: Mutex<Entries>,
}

#[derive(Default)]
struct Entries {
    blocks: HashMap<Key, Bytes>,
    /// The keys in insertion order, oldest first.
    order: VecDeque<Key>,
    bytes: usize,
}

impl Cache {
    pub(super) fn new(max_bytes: usize) -> Self {
        let entries = Mutex::default();
        Self { max_bytes, entries }
    }

    pub(super) fn insert(&self, key: Key, encoded: &[u8]) {
        if encoded.len() + ENTRY_BYTES > self.max_bytes {
            return;
        }
        let (encoded, mut entries) = (Bytes::copy_from_slice(encoded), self.entries.lock());
        if entries.blocks.contains_key(&key) {
            return;
        }
        entries.bytes += encoded.len() + ENTRY_BYTES;
        entries.blocks.insert(key, encoded);
        entries.order.push_back(key);
        while entries.bytes > self.max_bytes
            && let Some(oldest) = entries.order.pop_front()
            && let Some(encoded) = entries.blocks.remove(&oldest)
        {
            entries.bytes -= encoded.len() + ENTRY_BYTES;
        }
    }

    pub(super) fn get(&self, key: Key) -> Option<Bytes> {
        self.entries.lock().blocks.get(&key).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_blocks_are_evicted_and_an_oversized_block_is_not_cached() {
        let cache = Cache::new(2 * (100 + ENTRY_BYTES));
        let keys = [1, 2, 3, 4].map(|n| (Digest::sha256(&[n]), None));
        for (key, len) in keys.into_iter().zip([100, 100, 100, 1000]) {
            cache.insert(key, &vec![0; len]);
        }
        assert_eq!(
            keys.map(|key| cache.get(key).is_some()),
            [false, true, true, false]
        );
    }
}
