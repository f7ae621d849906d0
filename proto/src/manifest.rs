//! The manifest of a model version: its files, their chunks (the RFC's objects), and the blocks that nodes transfer.
//!
//! A *chunk* is a range of a file, with an object id and a size that the caller chooses. A *block* is the unit of
//! transfer and verification. All files of a model version are divided into blocks of one power-of-two size, regardless
//! of chunks. A node has a chunk when it has every block that overlaps the chunk. Chunks and blocks never span files,
//! and empty files have neither.
//!
//! A [`Manifest`] that [`validate()`] returned satisfies every validation rule, also after it is encoded and read back
//! with [`Manifest::decode`]. That does not guarantee that the source has these sizes or checksums, which the seed
//! checks.

mod blocks;
mod checksum;
mod distinct;
mod extra_digest;
mod faults;
mod objects;
mod validate;

pub use blocks::{BlockMap, BlockRange, block_size_for, root};
pub use checksum::{Checksum, HubHash};
pub use extra_digest::{ExtraDigest, FileHash};
pub use faults::{Fault, Faults};
pub use objects::ObjectIds;
pub use validate::{
    DEFAULT_MAX_ATTEMPTS, Examined, MAX_ATTEMPTS, MAX_DEADLINE_S, ValidJob, ValidateOptions, examine,
    validate,
};
pub use validate::{Terms, validate_manifest, validate_targets};

use crate::{
    codec::{self, CodecError},
    digest::{Algorithm, Digest},
    ids::ModelRef,
};
use serde::{Deserialize, Serialize};

/// The maximum number of chunks in one manifest.
pub const MAX_CHUNKS: u64 = 1 << 20;
/// The maximum number of blocks in one model version. It bounds every block bitmap (128 KiB) and digest list (32 MiB).
pub const MAX_BLOCKS: u64 = 1 << 20;
/// The maximum number of files in one manifest.
pub const MAX_FILES: usize = 1 << 18;
/// The maximum number of target nodes of one job.
pub const MAX_TARGETS: usize = 4096;
/// The maximum total size of one job's target ids. It keeps the command that creates the job below
/// [`crate::MAX_COMMAND_BYTES`].
pub const MAX_TARGETS_BYTES: usize = 256 << 10;
/// The priorities that a job can have. The default is 0.
pub const PRIORITY_RANGE: std::ops::RangeInclusive<i8> = -10..=10;
/// The maximum length of a file's relative path in bytes: Linux's `PATH_MAX`, less space for the store's directory.
pub(crate) const MAX_PATH_BYTES: usize = 3072;
/// Longest path component, in bytes (`NAME_MAX`).
pub(crate) const MAX_PATH_COMPONENT_BYTES: usize = 255;
/// Longest object id, in bytes.
pub const MAX_OBJECT_ID_BYTES: usize = 1024;
/// Longest source URL, in bytes.
pub const MAX_URL_BYTES: usize = 8192;
/// The path of a model's OpenSSF signature.
pub const SIGNATURE_FILE: &str = "model.sig";
/// The prefix of the source of a detached signature. The signature follows in base64.
pub const INLINE_SOURCE: &str = "data:application/json;base64,";
/// The maximum size of a detached signature in bytes, which is enough for about 1,000 files.
pub const MAX_DETACHED_SIGNATURE_BYTES: usize = 256 << 10;
/// Largest HTTP request body, in bytes.
pub const MAX_BODY_BYTES: usize = 64 << 20;
/// Smallest and largest block, in bytes.
pub const BLOCK_SIZE_RANGE: std::ops::RangeInclusive<u32> = 256 << 10..=4 << 20;

/// The version byte of [`Manifest::encode`]. It must never change, because the Raft log and nodes' disks store it.
const MANIFEST_VERSION: u8 = 1;
/// The version byte of [`Sources::encode`]. It is stored too, so it must never change.
const SOURCES_VERSION: u8 = 1;

/// A validated model version. Its identity ([`Manifest::digest`]) excludes where it is downloaded from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// Which model version this is.
    pub model: ModelRef,
    /// The caller's `file_manifest_version`, kept as given.
    pub file_manifest_version: String,
    /// Sum of all files' sizes.
    pub total_size_bytes: u64,
    /// The files, in the caller's order.
    pub files: Vec<ManifestFile>,
}

/// One file of a [`Manifest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManifestFile {
    /// The file's relative path. It is separated by `/`, and has no empty, `.` or `..` components.
    pub path: String,
    /// The file's exact size.
    pub size_bytes: u64,
    /// The checksum that the caller declared.
    pub checksum: Checksum,
    /// The caller's `artifact.artifact_key`, kept as given. A listing records the file's modification time here.
    pub artifact_key: String,
    /// Size of every chunk but the last.
    pub chunk_size_bytes: u64,
    /// `ceil(size_bytes / chunk_size_bytes)`; 0 for an empty file.
    pub chunk_count: u64,
    /// The caller's `object_prefix`.
    pub object_prefix: String,
    /// One id per chunk.
    pub objects: ObjectIds,
}

impl ManifestFile {
    /// Byte range of chunk `index` within the file.
    pub fn chunk_range(&self, index: u64) -> std::ops::Range<u64> {
        assert!(index < self.chunk_count, "chunk {index} of {}", self.chunk_count);
        let start = index * self.chunk_size_bytes;
        start..self.size_bytes.min(start.saturating_add(self.chunk_size_bytes))
    }
}

impl Manifest {
    /// The canonical encoding: what is stored, sent and digested.
    pub fn encode(&self) -> Vec<u8> {
        codec::encode(MANIFEST_VERSION, self)
    }

    /// Reads [`Manifest::encode`]'s bytes.
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        codec::decode(MANIFEST_VERSION, bytes)
    }

    /// The number of files in [`Manifest::encode`]'s bytes, and the first one's path. The rest is not decoded.
    pub fn first_file(encoded: &[u8]) -> Option<(usize, &str)> {
        type Start<'a> = ([&'a str; 4], &'a str, u64, usize, &'a str);
        let fields = encoded.strip_prefix(&[MANIFEST_VERSION])?;
        let ((.., files, path), _) = postcard::take_from_bytes::<Start<'_>>(fields).ok()?;
        Some((files, path))
    }

    /// The identity of this content: SHA-256 of the canonical encoding.
    pub fn digest(&self) -> Digest {
        Digest::sha256(&self.encode())
    }

    /// Number of chunks (objects) in all files.
    pub fn object_count(&self) -> u64 {
        self.files.iter().map(|f| f.chunk_count).sum()
    }

    /// The checksums that are [`ExtraDigest`]s.
    pub fn extra_digests(&self) -> impl Iterator<Item = ExtraDigest> {
        self.files
            .iter()
            .filter_map(|file| ExtraDigest::of(&file.checksum))
    }

    /// Whether [`Self::extra_digests`] yields anything.
    pub fn has_extra_digests(&self) -> bool {
        self.extra_digests().next().is_some()
    }

    /// Finds an object by its id: (file index, chunk index).
    pub fn find_object(&self, id: &str) -> Option<(usize, u64)> {
        self.files
            .iter()
            .enumerate()
            .find_map(|(f, file)| Some((f, file.objects.position(id)?)))
    }
}

/// The location from which the seed reads each file, in the order of [`Manifest::files`]. An empty file may have an
/// empty entry. Entries may be signed URLs, so never show or log one without redaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sources(pub Vec<String>);

impl Sources {
    /// The encoding that is stored and sent.
    pub fn encode(&self) -> Vec<u8> {
        codec::encode(SOURCES_VERSION, self)
    }

    /// Reads [`Sources::encode`]'s bytes.
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        codec::decode(SOURCES_VERSION, bytes)
    }

    /// Whether a file's source is a location outside the cluster, rather than empty or inline data.
    pub fn is_place(source: &str) -> bool {
        !source.is_empty() && !source.starts_with(INLINE_SOURCE)
    }

    /// The first source in an encoded list that [is a location](Self::is_place). The rest is not decoded.
    pub fn first(encoded: &[u8]) -> Option<&str> {
        let (count, mut rest) =
            postcard::take_from_bytes::<usize>(encoded.strip_prefix(&[SOURCES_VERSION])?).ok()?;
        for _ in 0..count {
            let source: &str;
            (source, rest) = postcard::take_from_bytes(rest).ok()?;
            if Self::is_place(source) {
                return Some(source);
            }
        }
        None
    }
}

/// The digest that proves a model version's content. It is committed once, after the seed has verified every declared
/// checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seal {
    /// The block size of the digest list.
    pub block_size_bytes: u32,
    /// The algorithm of the digest list and of the root.
    pub algorithm: Algorithm,
    /// The root digest over all block digests. See [`root`].
    pub root: Digest,
}

#[cfg(test)]
mod tests;
