//! The stored records that describe a staging directory and a published copy.

use super::{
    crash,
    durable::{self, Kind},
    error::StoreError,
};
use mooncake_proto::{
    codec,
    digest::{Algorithm, Digest},
    ids::ModelRef,
    manifest::{Manifest, Seal},
};
use serde::{Deserialize, Serialize};
use std::{os::unix::fs::MetadataExt, path::Path};

/// Version byte of the encodings below. They are stored, so they must not change.
const ENCODING: u8 = 1;
const STAGING: Kind = Kind {
    magic: b"MCSTAGIN",
    version: 1,
    points: [
        "begin::before_record_create",
        "begin::before_record_write",
        "begin::before_record_sync",
        "begin::before_record_rename",
        "begin::before_record_sync_dir",
        "begin::after_record",
    ],
};
const STAGED: Kind = Kind {
    magic: b"MCSTAGED",
    version: 1,
    points: [
        "publish::before_record_create",
        "publish::before_record_write",
        "publish::before_record_sync",
        "publish::before_record_rename",
        "publish::before_record_sync_dir",
        "publish::after_record",
    ],
};

/// What is needed to resume a staging directory after a restart.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct StagingRecord {
    pub(crate) model: ModelRef,
    pub(crate) generation: u64,
    pub(crate) block_size: u32,
    pub(crate) algorithm: Algorithm,
    /// The output of [`Manifest::encode`].
    pub(crate) manifest: Vec<u8>,
}

/// The content of a published copy, from which a restarted node serves and checks it.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct StagedRecord {
    pub(crate) model: ModelRef,
    pub(crate) generation: u64,
    pub(crate) seal: Seal,
    /// The output of [`Manifest::encode`].
    pub(crate) manifest: Vec<u8>,
    /// The digest of each block.
    pub(crate) digests: Vec<Digest>,
    /// The metadata of each file, in manifest order.
    pub(crate) files: Vec<StagedFile>,
    /// Distinguishes the published directory from another one that was put at its path.
    pub(crate) directory: DirectoryIdentity,
}

/// Identifies a directory across renames. It includes the birth time, because inode numbers are reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DirectoryIdentity {
    inode: u64,
    /// Nanoseconds since the epoch; 0 where the filesystem does not know it.
    born_ns: u64,
}

impl std::fmt::Display for DirectoryIdentity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {}", self.inode, self.born_ns)
    }
}

impl DirectoryIdentity {
    /// Whether this was created after `other`. `false` if the filesystem has no birth times.
    pub(super) fn is_younger_than(self, other: Self) -> bool {
        other.born_ns != 0 && self.born_ns > other.born_ns
    }

    pub(crate) fn of(meta: &std::fs::Metadata) -> Self {
        let born = meta
            .created()
            .ok()
            .and_then(|at| at.duration_since(std::time::UNIX_EPOCH).ok());
        let born_ns = born.map_or(0, |age| u64::try_from(age.as_nanos()).unwrap_or(u64::MAX));
        Self {
            inode: meta.ino(),
            born_ns,
        }
    }
}

/// A file's metadata when it was published. A file that still matches is not rehashed at startup.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct StagedFile {
    pub(crate) mtime_ns: i64,
    /// The SHA-256 that the manifest declares for the file. It is never read, and remains only because the stored
    /// encoding must not change.
    pub(crate) sha256: Option<Digest>,
}

fn decode<T: serde::de::DeserializeOwned>(path: &Path, kind: Kind) -> Result<Option<T>, StoreError> {
    let Some(bytes) = durable::read(path, kind)? else {
        return Ok(None);
    };
    codec::decode(ENCODING, &bytes)
        .map(Some)
        .map_err(|e| StoreError::Damaged {
            path: path.to_owned(),
            why: e.to_string(),
        })
}

fn manifest(path: &Path, bytes: &[u8]) -> Result<Manifest, StoreError> {
    Manifest::decode(bytes).map_err(|e| StoreError::Damaged {
        path: path.to_owned(),
        why: e.to_string(),
    })
}

impl StagingRecord {
    pub(crate) fn write(&self, path: &Path) -> Result<(), StoreError> {
        durable::write(path, STAGING, &codec::encode(ENCODING, self))
    }

    pub(crate) fn read(path: &Path) -> Result<Option<(Self, Manifest)>, StoreError> {
        let Some(record) = decode::<Self>(path, STAGING)? else {
            return Ok(None);
        };
        let manifest = manifest(path, &record.manifest)?;
        Ok(Some((record, manifest)))
    }
}

impl StagedRecord {
    pub(crate) fn write(&self, path: &Path) -> Result<(), StoreError> {
        durable::write(path, STAGED, &codec::encode(ENCODING, self))
    }

    pub(crate) fn read(path: &Path) -> Result<Option<(Self, Manifest)>, StoreError> {
        let Some(record) = decode::<Self>(path, STAGED)? else {
            return Ok(None);
        };
        let manifest = manifest(path, &record.manifest)?;
        let own = mooncake_proto::manifest::root(
            record.seal.algorithm,
            record.seal.block_size_bytes,
            &manifest.digest(),
            &record.digests,
        );
        if record.files.len() != manifest.files.len()
            || (own != record.seal.root && !crash::broken("publish::skip_checks"))
        {
            let why = "its digest list does not reproduce its seal".into();
            return Err(StoreError::Damaged {
                path: path.to_owned(),
                why,
            });
        }
        Ok(Some((record, manifest)))
    }
}
