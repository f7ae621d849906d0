//! Space on the filesystem: asked for before anything is fetched.

use super::{QUARANTINE, Store, StoreError, artifact::Artifact, recover, remove, tree};
use std::{io, path::Path};

/// For folders, inodes and the store's own files. A transfer that leaves less than this free would fail at
/// the very end, in a rename or a record, which is the worst place.
const METADATA_BYTES: u64 = 1 << 20;
/// Of the journal and the staged record, per block.
const BYTES_PER_BLOCK: u64 = 128;
/// Of an inode and a directory entry, per file.
const BYTES_PER_FILE: u64 = 512;

/// It does not fit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NoSpace {
    pub(crate) needed_bytes: u64,
    pub(crate) free_bytes: u64,
}

pub(crate) fn free_bytes(root: &Path) -> io::Result<u64> {
    let stat = rustix::fs::statvfs(root)?;
    Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
}

pub(crate) fn capacity_bytes(root: &Path) -> io::Result<u64> {
    let stat = rustix::fs::statvfs(root)?;
    Ok(stat.f_blocks.saturating_mul(stat.f_frsize))
}

/// What is still to be allocated for an artifact.
pub(crate) fn needed_bytes(artifact: &Artifact) -> u64 {
    let (dir, manifest) = artifact.staging_tree();
    let total: u64 = manifest.files.iter().map(|file| file.size_bytes).sum();
    let data = total.saturating_sub(tree::allocated_bytes(dir, manifest));
    let overhead = u64::from(artifact.blocks.len()) * BYTES_PER_BLOCK
        + artifact.manifest.files.len() as u64 * BYTES_PER_FILE;
    data + METADATA_BYTES + overhead
}

/// `booked`: promised to others, not yet allocated.
pub(crate) fn check(root: &Path, needed_bytes: u64, booked: u64) -> io::Result<Result<(), NoSpace>> {
    let free_bytes = free_bytes(root)?.saturating_sub(booked);
    Ok(if needed_bytes > free_bytes {
        Err(NoSpace {
            needed_bytes,
            free_bytes,
        })
    } else {
        Ok(())
    })
}

impl Store {
    /// Space that sparse staging files will still take. The filesystem reports it as free.
    pub(super) fn reserved_bytes(&self) -> u64 {
        self.artifacts()
            .iter()
            .map(|artifact| artifact.unallocated_bytes())
            .sum()
    }

    /// Free and unreserved bytes on the filesystem, or within the store's limit if that is less.
    pub fn available_bytes(&self) -> io::Result<u64> {
        let within_limit = self
            .inner
            .policy
            .max_bytes
            .map(|max| max.saturating_sub(self.used_bytes(None)));
        let reserved = self.reserved_bytes();
        let free = self.free_bytes()?.saturating_sub(reserved);
        Ok(free.min(within_limit.unwrap_or(u64::MAX)))
    }

    pub(crate) fn evicts(&self) -> bool {
        self.inner.policy.evict
    }

    /// The bytes that count towards the limit. Staging counts in full, because its space is reserved.
    pub(crate) fn used_bytes(&self, except: Option<&Artifact>) -> u64 {
        let models = self
            .artifacts()
            .into_iter()
            .filter(|artifact| except.is_none_or(|other| other.id != artifact.id));
        let quarantine = walkdir::WalkDir::new(self.inner.plumbing.own.join(QUARANTINE)).into_iter();
        let files = quarantine
            .filter_map(|entry| entry.ok()?.metadata().ok())
            .filter(|meta| meta.is_file());
        models
            .map(|artifact| artifact.size_bytes)
            .chain(files.map(|meta| meta.len()))
            .sum()
    }

    pub(super) fn check_limit(&self, artifact: &Artifact) -> Result<(), StoreError> {
        let Some(max_bytes) = self.inner.policy.max_bytes else {
            return Ok(());
        };
        match (self.used_bytes(Some(artifact)) + artifact.size_bytes).saturating_sub(max_bytes) {
            0 => Ok(()),
            excess_bytes => Err(StoreError::OverLimit {
                model: Box::new(artifact.model.clone()),
                max_bytes,
                excess_bytes,
            }),
        }
    }

    /// Decides whether a repair has space for replacement files.
    pub(super) fn plan_repair(&self, artifact: &Artifact) {
        let fits = || {
            self.available_bytes()
                .is_ok_and(|free| free >= artifact.repair_bytes() + METADATA_BYTES)
        };
        if !fits() {
            self.clear_quarantine();
        }
        artifact.set_repair_in_place(!fits());
    }

    /// Empties the quarantine. Returns whether anything was removed.
    pub(crate) fn clear_quarantine(&self) -> bool {
        let mut removed = false;
        for path in recover::list(&self.inner.plumbing.own.join(QUARANTINE)).unwrap_or_default() {
            match remove::tree(&path) {
                Ok(()) => {
                    tracing::info!(path = %path.display(), "removed quarantined files to free space");
                    removed = true;
                }
                Err(error) => {
                    tracing::warn!(path = %path.display(), %error, "cannot remove quarantined files")
                }
            }
        }
        removed
    }
}
