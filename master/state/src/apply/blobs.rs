//! Stores blobs and counts their references.

use super::Apply;
use crate::{Blob, BlobContent, BlobRef, Bytes, Reply, State};
use mooncake_proto::{digest::Digest, manifest::MAX_BODY_BYTES};
use std::collections::{BTreeMap, BTreeSet};

/// The largest blob. A blob derives from one request body, and its binary form stays well below twice the size of the
/// JSON, even for a list of short strings.
const MAX_BLOB_BYTES: u64 = 2 * MAX_BODY_BYTES as u64;
/// The limit on the total size of unreferenced blobs: enough for eight concurrent requests of the largest size. Most
/// are the sources of finished jobs, which only a retry could use. From cluster version 22, the oldest are removed to
/// make space for new ones.
const MAX_PENDING_BYTES: u64 = 8 * MAX_BODY_BYTES as u64;
/// The limit on the total size of all blobs. A manifest takes a few kilobytes, unless it lists a million objects
/// individually. Dozens of those still fit.
const MAX_KEPT_BLOB_BYTES: u64 = 2 << 30;

/// A blob's digest and its bytes.
pub(super) type Resolved = (Digest, Bytes);

impl State {
    /// The total size of the blobs that nothing refers to.
    fn pending_bytes(&self) -> u64 {
        self.unreferenced_blobs()
            .map(|(_, blob)| blob.content.len())
            .sum()
    }

    /// The number of bytes by which the unreferenced blobs exceed their limit.
    pub(super) fn excess_blob_bytes(&self) -> u64 {
        match self.has_safe_defaults() && self.index.blob_bytes > MAX_PENDING_BYTES {
            true => self.pending_bytes().saturating_sub(MAX_PENDING_BYTES),
            false => 0,
        }
    }
}

impl Apply<'_> {
    pub(super) fn put_blob_part(
        &mut self,
        digest: &Digest,
        index: u32,
        count: u32,
        total_bytes: u64,
        bytes: &Bytes,
    ) -> Reply {
        if index >= count || total_bytes > MAX_BLOB_BYTES || bytes.len() as u64 > total_bytes {
            let detail = format!("part {index} of {count}, {} of {total_bytes} bytes", bytes.len());
            return Reply::Invalid { detail };
        }
        let now = self.now;
        let referenced = self.state.index.blob_refs.contains_key(digest);
        let pending = match self.state.has_safe_defaults() {
            true => 0,
            false => self.state.pending_bytes(),
        };
        let blobs = &mut self.state.data.blobs;
        if let Some(Blob {
            content: BlobContent::Complete(_),
            since_ms,
        }) = blobs.get_mut(digest)
        {
            // A job is about to refer to the blob, so restart its time to live.
            if !referenced {
                *since_ms = now;
            }
            return Reply::Done;
        }
        if pending.saturating_add(bytes.len() as u64) > MAX_PENDING_BYTES {
            let detail =
                format!("{pending} bytes of manifests wait for their jobs, the limit is {MAX_PENDING_BYTES}");
            return Reply::Overloaded { detail };
        }
        // If the stored parts were split differently, by another release, start again with this part.
        let mut parts = match blobs.get(digest).map(|b| &b.content) {
            Some(BlobContent::Partial {
                count: c,
                total_bytes: t,
                parts,
            }) if *c == count && *t == total_bytes => parts.clone(),
            _ => BTreeMap::new(),
        };
        parts.insert(index, bytes.clone());
        let mut content = BlobContent::Partial {
            count,
            total_bytes,
            parts,
        };
        if let BlobContent::Partial { parts, .. } = &content
            && parts.len() == count as usize
        {
            let mut whole = Vec::with_capacity(total_bytes as usize);
            parts.values().for_each(|part| whole.extend_from_slice(part));
            if whole.len() as u64 != total_bytes || Digest::sha256(&whole) != *digest {
                // Drop this part, so that the refusal changes nothing. A retry with correct parts overwrites the wrong ones.
                let detail = format!("the {count} parts of blob {digest} do not add up to its digest");
                return Reply::Invalid { detail };
            }
            content = BlobContent::Complete(whole.into());
        }
        let since_ms = now;
        self.state.put_blob(*digest, Blob { content, since_ms });
        self.remove_excess_blobs(Some(digest));
        Reply::Done
    }

    /// Removes the oldest unreferenced blobs, other than `newest`, until the rest are within their limit.
    pub(super) fn remove_excess_blobs(&mut self, newest: Option<&Digest>) {
        let mut excess = self.state.excess_blob_bytes();
        if excess == 0 {
            return;
        }
        let others = (self.state.unreferenced_blobs()).filter(|(digest, _)| Some(*digest) != newest);
        let by_age = others.map(|(digest, blob)| (blob.since_ms, *digest, blob.content.len()));
        for (_, digest, size) in BTreeSet::from_iter(by_age) {
            self.state.remove_blob(&digest);
            excess = excess.saturating_sub(size);
            if excess == 0 {
                break;
            }
        }
    }

    pub(super) fn check_blob_room(&self) -> Result<(), Reply> {
        let mut blob_bytes = self.state.index.blob_bytes;
        if blob_bytes > MAX_KEPT_BLOB_BYTES && self.state.has_safe_defaults() {
            blob_bytes -= self.state.pending_bytes();
        }
        if blob_bytes > MAX_KEPT_BLOB_BYTES {
            let detail = format!(
                "the manifests of {} model versions take {blob_bytes} bytes, above the limit of {MAX_KEPT_BLOB_BYTES}; larger chunks, or object ids that are derived from the prefix, make smaller manifests",
                self.state.data.models.len()
            );
            return Err(Reply::Overloaded { detail });
        }
        Ok(())
    }

    /// The digest and bytes of a blob that an entry contains or refers to.
    pub(super) fn resolve(&self, blob: &BlobRef) -> Result<Resolved, Reply> {
        match blob {
            BlobRef::Inline(bytes) => Ok((Digest::sha256(bytes), bytes.clone())),
            BlobRef::Stored(digest) => match self.state.blob(digest) {
                Some(bytes) => Ok((*digest, bytes.clone())),
                None => Err(Reply::BlobMissing { digest: *digest }),
            },
        }
    }

    /// Adds a reference to a blob, and stores the blob if it is missing.
    pub(super) fn refer(&mut self, digest: Digest, bytes: &Bytes) {
        self.state.index.refer(digest);
        if self.state.blob(&digest).is_none() {
            let blob = Blob {
                content: BlobContent::Complete(bytes.clone()),
                since_ms: self.now,
            };
            self.state.put_blob(digest, blob);
        }
    }

    /// Removes a reference to a blob. Removing the last one starts the blob's time to live.
    pub(super) fn release(&mut self, digest: &Digest) {
        if self.state.index.release(digest)
            && let Some(blob) = self.state.data.blobs.get_mut(digest)
        {
            blob.since_ms = self.now;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::Mutation;

    #[test]
    fn new_blob_over_the_size_limit_evicts_the_oldest_unreferenced_one_from_cluster_version_22() {
        let bytes = Bytes::from(vec![0; MAX_PENDING_BYTES as usize / 64]);
        for (version, is_refused) in [(21, true), (22, false)] {
            let mut state = State::new();
            state.apply_entry(1, Mutation::SetClusterVersion { version }.at(1));
            // Later blobs get lower digests, so that order by age differs from order by digest.
            let digest = |number: u8| Digest::new([u8::MAX - number; 32]);
            for number in 0..=64 {
                let part = Mutation::PutBlobPart {
                    digest: digest(number),
                    index: 0,
                    count: 2,
                    total_bytes: MAX_BLOB_BYTES,
                    bytes: bytes.clone(),
                };
                let index = u64::from(number) + 2;
                let reply = state.apply_entry(index, part.at(index)).reply;
                assert_eq!(reply.is_refusal(), is_refused && number == 64, "{reply:?}");
            }
            let has = |number| state.data.blobs.contains_key(&digest(number));
            assert_eq!([has(0), has(1), has(64)], [is_refused, true, !is_refused]);
        }
    }
}
