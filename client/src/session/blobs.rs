//! Reassembles blobs (manifests and source lists) that the master sends in parts, and verifies them against their
//! digests.
//!
//! Blobs are kept across reconnects, because bytes that match their digest never go stale. The cache is bounded by
//! [`MAX_BLOBS_BYTES`], and evicts the least recently used blobs first.

use bytes::{Bytes, BytesMut};
use mooncake_proto::{digest::Digest, pb::session::BlobPart};
use sha2::Digest as _;
use std::collections::HashMap;

/// The limit on the total size of complete and partial blobs. It fits the largest manifest with its sources (they come
/// from one request body of at most 64 MiB), and many of the usual size. An evicted blob is sent again in the next
/// session.
pub(crate) const MAX_BLOBS_BYTES: usize = 96 << 20;
/// The maximum number of parts of one blob. A manifest comes from a request body of at most 64 MiB, and a part is about
/// half a frame.
const MAX_PARTS: u32 = 4096;
/// The maximum number of partially received blobs. The master normally sends one after the other.
const MAX_ARRIVING: usize = 64;

struct Whole {
    bytes: Bytes,
    used: u64,
}

struct Arriving {
    count: u32,
    next: u32,
    bytes: BytesMut,
    /// Hashed part by part, so that a large blob does not hold up the session's heartbeats.
    hasher: sha2::Sha256,
    used: u64,
}

/// Why a part was rejected. Each case is an error of the master, and makes the session reconnect.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub(crate) enum BlobError {
    /// The digest is not 32 bytes, the part's index or count is invalid, or too many blobs are arriving.
    #[error("a blob part is malformed: {0}")]
    Malformed(&'static str),
    /// The blob exceeds [`MAX_BLOBS_BYTES`].
    #[error("a blob exceeds the limit of {MAX_BLOBS_BYTES} bytes")]
    TooLarge,
    /// The reassembled blob does not match its digest.
    #[error("a blob does not match its digest {0}")]
    Mismatch(Digest),
}

/// The node's cache of complete and partially received blobs.
#[derive(Default)]
pub(crate) struct Blobs {
    whole: HashMap<Digest, Whole>,
    arriving: HashMap<Digest, Arriving>,
    clock: u64,
    total_bytes: usize,
}

impl Blobs {
    /// Discards partially received blobs. Called at the start of a new session.
    pub(crate) fn restart(&mut self) {
        for (_, gone) in self.arriving.drain() {
            self.total_bytes -= gone.bytes.len();
        }
    }

    /// Adds the next part of a blob. Parts must arrive in order.
    pub(crate) fn add(&mut self, part: BlobPart) -> Result<(), BlobError> {
        let digest = Digest::try_from(part.digest.as_ref())
            .map_err(|_| BlobError::Malformed("its digest is not 32 bytes"))?;
        if part.count == 0 || part.count > MAX_PARTS || part.index >= part.count {
            return Err(BlobError::Malformed("its index or count is out of range"));
        }
        self.clock += 1;
        if let Some(whole) = self.whole.get_mut(&digest) {
            whole.used = self.clock;
            return Ok(());
        }
        if part.index == 0
            && let Some(old) = self.arriving.remove(&digest)
        {
            self.total_bytes -= old.bytes.len();
        }
        if !self.arriving.contains_key(&digest) && self.arriving.len() >= MAX_ARRIVING {
            return Err(BlobError::Malformed("too many blobs arrive concurrently"));
        }
        let clock = self.clock;
        let arriving = self.arriving.entry(digest).or_insert_with(|| Arriving {
            count: part.count,
            next: 0,
            bytes: BytesMut::new(),
            hasher: sha2::Sha256::new(),
            used: clock,
        });
        if part.index != arriving.next || part.count != arriving.count {
            return Err(BlobError::Malformed("it is not the next part"));
        }
        if arriving.bytes.len() + part.data.len() > MAX_BLOBS_BYTES {
            return Err(BlobError::TooLarge);
        }
        arriving.hasher.update(&part.data);
        arriving.bytes.extend_from_slice(&part.data);
        arriving.next += 1;
        arriving.used = clock;
        self.total_bytes += part.data.len();
        if arriving.next == arriving.count
            && let Some(done) = self.arriving.remove(&digest)
        {
            if Digest::new(done.hasher.finalize().into()) != digest {
                self.total_bytes -= done.bytes.len();
                return Err(BlobError::Mismatch(digest));
            }
            self.whole.insert(
                digest,
                Whole {
                    bytes: done.bytes.freeze(),
                    used: clock,
                },
            );
        }
        self.shrink();
        Ok(())
    }

    /// Returns the complete blob with this digest, if it is cached.
    pub(crate) fn get(&self, digest: &[u8]) -> Option<Bytes> {
        let digest = Digest::try_from(digest).ok()?;
        self.whole.get(&digest).map(|w| w.bytes.clone())
    }

    /// Marks a blob as recently used, because a task assignment referred to it.
    pub(crate) fn touch(&mut self, digest: &[u8]) {
        self.clock += 1;
        if let Ok(digest) = Digest::try_from(digest)
            && let Some(whole) = self.whole.get_mut(&digest)
        {
            whole.used = self.clock;
        }
    }

    fn shrink(&mut self) {
        while self.total_bytes > MAX_BLOBS_BYTES {
            let whole = self.whole.iter().map(|(d, w)| (w.used, *d));
            let arriving = self.arriving.iter().map(|(d, a)| (a.used, *d));
            let Some((_, oldest)) = whole.chain(arriving).min() else {
                return;
            };
            if let Some(gone) = self.whole.remove(&oldest) {
                self.total_bytes -= gone.bytes.len();
            }
            if let Some(gone) = self.arriving.remove(&oldest) {
                self.total_bytes -= gone.bytes.len();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parts(data: &[u8], size: usize) -> Vec<BlobPart> {
        let digest = Bytes::copy_from_slice(Digest::sha256(data).as_bytes());
        let count = data.len().div_ceil(size).max(1) as u32;
        (0..count)
            .map(|index| {
                let at = index as usize * size;
                let data = Bytes::copy_from_slice(&data[at..data.len().min(at + size)]);
                BlobPart {
                    digest: digest.clone(),
                    index,
                    count,
                    data,
                }
            })
            .collect()
    }

    fn add_all(blobs: &mut Blobs, parts: Vec<BlobPart>) {
        parts.into_iter().for_each(|p| blobs.add(p).unwrap());
    }

    #[test]
    fn parts_are_reassembled_into_a_blob() {
        let mut blobs = Blobs::default();
        for data in [&b"0123456789"[..], b"x", b""] {
            let digest = Digest::sha256(data);
            assert_eq!(blobs.get(digest.as_bytes()), None);
            // Adding the same blob a second time changes nothing.
            add_all(&mut blobs, parts(data, 3));
            add_all(&mut blobs, parts(data, 3));
            assert_eq!(blobs.get(digest.as_bytes()).as_deref(), Some(data));
        }
        assert_eq!(blobs.total_bytes, 11);
    }

    #[test]
    fn interleaved_partial_blobs_are_discarded_on_restart_and_can_be_resent() {
        let mut blobs = Blobs::default();
        let (a, b) = (parts(b"aaaaaa", 2), parts(b"bbbbbb", 2));
        blobs.add(a[0].clone()).unwrap();
        blobs.add(b[0].clone()).unwrap();
        blobs.add(b[1].clone()).unwrap();
        blobs.restart();
        assert_eq!(blobs.total_bytes, 0);
        add_all(&mut blobs, b);
        // Sending the first part again restarts the blob.
        blobs.add(a[0].clone()).unwrap();
        add_all(&mut blobs, a);
        assert_eq!(blobs.total_bytes, 12);
    }

    #[test]
    fn malformed_parts_and_digest_mismatches_are_rejected() {
        let mut blobs = Blobs::default();
        let good = parts(b"0123456789", 3);
        let bad = |change: fn(&mut BlobPart)| {
            let mut part = good[0].clone();
            change(&mut part);
            part
        };
        for part in [
            bad(|p| p.digest = Bytes::from_static(b"short")),
            bad(|p| p.count = 0),
            bad(|p| p.count = MAX_PARTS + 1),
            bad(|p| p.index = 4),
            bad(|p| p.index = 1),
        ] {
            std::assert_matches!(blobs.add(part), Err(BlobError::Malformed(_)));
        }
        let mut wrong = parts(b"0123456789", 5);
        wrong[1].data = Bytes::from_static(b"56780");
        blobs.add(wrong[0].clone()).unwrap();
        assert_eq!(
            blobs.add(wrong[1].clone()),
            Err(BlobError::Mismatch(Digest::sha256(b"0123456789")))
        );
        assert_eq!(blobs.get(Digest::sha256(b"0123456789").as_bytes()), None);
    }

    #[test]
    fn least_recently_used_blob_is_evicted_first() {
        let mut blobs = Blobs::default();
        let data: Vec<Vec<u8>> = (0..4u8).map(|n| vec![n; MAX_BLOBS_BYTES / 3 - 1]).collect();
        for d in &data[..3] {
            add_all(&mut blobs, parts(d, 1 << 20));
        }
        blobs.touch(Digest::sha256(&data[0]).as_bytes());
        add_all(&mut blobs, parts(&data[3], 1 << 20));
        let kept: Vec<_> = data
            .iter()
            .map(|d| blobs.get(Digest::sha256(d).as_bytes()).is_some())
            .collect();
        assert_eq!(kept, [true, false, true, true]);
        assert!(blobs.total_bytes <= MAX_BLOBS_BYTES);
    }
}
