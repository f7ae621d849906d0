//! Blobs: manifests, source lists and the listings of hub commits, stored by their digests.

use crate::{Bytes, State};
use mooncake_proto::{
    digest::Digest,
    manifest::{Manifest, Sources},
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A manifest or source list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Blob {
    /// Its bytes.
    pub content: BlobContent,
    /// Since when it is unreferenced, or when its last part came.
    pub since_ms: u64,
}

/// The bytes of a [`Blob`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BlobContent {
    /// Parts are missing.
    Partial {
        /// How many parts there are.
        count: u32,
        /// Their sizes' sum.
        total_bytes: u64,
        /// Those that came.
        parts: BTreeMap<u32, Bytes>,
    },
    /// All there; the digest holds.
    Complete(Bytes),
}

impl BlobContent {
    /// Bytes held.
    pub fn len(&self) -> u64 {
        match self {
            Self::Partial { parts, .. } => parts.values().map(|p| p.len() as u64).sum(),
            Self::Complete(bytes) => bytes.len() as u64,
        }
    }

    /// Whether no byte is held.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// A blob in a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BlobRef {
    /// Here.
    Inline(Bytes),
    /// Put before, by [`Command::PutBlobPart`].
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

    /// A manifest. Decoding is linear in its size: callers that ask often keep it.
    pub fn manifest(&self, digest: &Digest) -> Option<Manifest> {
        Manifest::decode(self.blob(digest)?).ok()
    }

    /// A source list. See [`State::manifest`].
    pub fn sources(&self, digest: &Digest) -> Option<Sources> {
        Sources::decode(self.blob(digest)?).ok()
    }

    /// The source of one file in a stored source list, to ask nodes whether they may read it.
    pub fn first_source(&self, sources: &Digest) -> Option<String> {
        mooncake_proto::manifest::Sources::first(self.blob(sources)?).map(str::to_owned)
    }

    /// Keeps a blob, in place of what there was under this digest.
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
