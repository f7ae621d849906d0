//! Blobs: manifests, source lists and the listings of hub commits, stored by their digests.

use crate::{Bytes, State};
use mooncake_proto::{
    digest::Digest,
    manifest::{Manifest, Sources},
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A manifest, source list or commit listing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Blob {
    /// The bytes, or the parts received so far.
    pub content: BlobContent,
    /// When the blob lost its last reference or received its latest part. Its time to live starts then.
    pub since_ms: u64,
}

/// The bytes of a [`Blob`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BlobContent {
    /// Some parts are still missing.
    Partial {
        /// The number of parts in the complete blob.
        count: u32,
        /// The size of the complete blob.
        total_bytes: u64,
        /// The parts received so far, by index.
        parts: BTreeMap<u32, Bytes>,
    },
    /// The complete content, which matches the digest.
    Complete(Bytes),
}

impl BlobContent {
    /// The number of bytes stored.
    pub fn len(&self) -> u64 {
        match self {
            Self::Partial { parts, .. } => parts.values().map(|p| p.len() as u64).sum(),
            Self::Complete(bytes) => bytes.len() as u64,
        }
    }

    /// Whether no bytes are stored.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// How a log entry supplies a blob.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BlobRef {
    /// The entry contains the bytes.
    Inline(Bytes),
    /// Earlier `PutBlobPart` entries stored the blob under this digest.
    Stored(Digest),
}

impl State {
    /// A complete blob's bytes.
    pub fn blob(&self, digest: &Digest) -> Option<&crate::Bytes> {
        match &self.data.blobs.get(digest)?.content {
            BlobContent::Complete(bytes) => Some(bytes),
            BlobContent::Partial { .. } => None,
        }
    }

    /// Decodes a stored manifest. That takes time linear in its size, so frequent callers should cache the result.
    pub fn manifest(&self, digest: &Digest) -> Option<Manifest> {
        Manifest::decode(self.blob(digest)?).ok()
    }

    /// Decodes a stored source list, at the same cost as [`State::manifest`].
    pub fn sources(&self, digest: &Digest) -> Option<Sources> {
        Sources::decode(self.blob(digest)?).ok()
    }

    /// The source of one file in a stored source list, to ask nodes whether they may read it.
    pub fn first_source(&self, sources: &Digest) -> Option<String> {
        mooncake_proto::manifest::Sources::first(self.blob(sources)?).map(str::to_owned)
    }

    /// Stores a blob, replacing any that has this digest.
    pub(crate) fn put_blob(&mut self, digest: Digest, blob: Blob) {
        self.remove_blob(&digest);
        self.index.add_blob(&digest, &blob);
        self.data.blobs.insert(digest, blob);
    }

    pub(crate) fn remove_blob(&mut self, digest: &Digest) {
        if let Some(blob) = self.data.blobs.remove(digest) {
            self.index.blob_bytes -= blob.content.len();
            self.index.unreferenced.remove(digest);
        }
    }

    /// Blobs that nothing refers to.
    pub(crate) fn unreferenced_blobs(&self) -> impl Iterator<Item = (&Digest, &Blob)> {
        let digests = self.index.unreferenced.iter();
        digests.filter_map(|digest| Some((digest, self.data.blobs.get(digest)?)))
    }
}
