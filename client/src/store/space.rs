//! Checks that a model fits on the filesystem and within the limits, before any of it is fetched.

use super::{
    QUARANTINE, Store, StoreError,
    error::{BelowMinFree, io_error},
    local_copy::LocalCopy,
    trash, tree,
};
use crate::bits::Bits;
use std::{io, path::Path, sync::atomic::Ordering};

const RAMFS_MAGIC: u32 = 0x8584_58f6;

/// Headroom for directories, inodes and the store's own files. Without it, a transfer could fail in its last step: a
/// rename or the write of a record.
const METADATA_BYTES: u64 = 1 << 20;
/// The space that one block takes in the journal and the published record.
const BYTES_PER_BLOCK: u64 = 128;
/// The space that one file's inode and directory entry take.
const BYTES_PER_FILE: u64 = 512;

/// The filesystem's space at one moment, in bytes.
#[derive(Clone, Copy, Debug)]
struct Space {
    /// The free bytes that the filesystem reports.
    free: u64,
    /// The bytes that are reserved for transfers, but not yet allocated.
    booked: u64,
    /// The bytes that `--min-free` keeps free.
    min_free: u64,
}

impl Space {
    fn unbooked(self) -> u64 {
        self.free.saturating_sub(self.booked)
    }

    fn available(self) -> u64 {
        self.unbooked().saturating_sub(self.min_free)
    }

    /// How much must be freed so that `--min-free` still holds after `needed` more bytes are taken.
    fn shortage(self, needed: u64) -> u64 {
        match self.min_free {
            0 => 0,
            min_free => min_free
                .saturating_add(self.booked.saturating_add(needed))
                .saturating_sub(self.free),
        }
    }
}

/// The blocks of a copy's sparse files that have not been written yet.
#[derive(Debug)]
pub(crate) struct Unallocated {
    blocks: Bits,
    bytes: u64,
}

impl Unallocated {
    pub(super) fn new(block_count: u32) -> Self {
        Self {
            blocks: Bits::new(block_count),
            bytes: 0,
        }
    }

    pub(super) fn insert(&mut self, block: u32, len: u32) {
        self.bytes += u64::from(self.blocks.set(block)) * u64::from(len);
    }

    pub(super) fn remove(&mut self, block: u32, len: u32) {
        self.bytes -= u64::from(self.blocks.clear(block)) * u64::from(len);
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }
}

pub(crate) fn free_bytes(root: &Path) -> io::Result<u64> {
    let stat = rustix::fs::statvfs(root)?;
    // ramfs reports no size, and grows into the memory.
    if stat.f_blocks == 0 && rustix::fs::statfs(root)?.f_type as u32 == RAMFS_MAGIC {
        return Ok(crate::budget::available_memory().unwrap_or(0));
    }
    Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
}

pub(crate) fn capacity_bytes(root: &Path) -> io::Result<u64> {
    let stat = rustix::fs::statvfs(root)?;
    Ok(stat.f_blocks.saturating_mul(stat.f_frsize))
}

/// The bytes of a copy's files that are still to be allocated.
fn data_bytes(copy: &LocalCopy) -> u64 {
    let (dir, manifest) = copy.dir.staging_tree();
    let total: u64 = manifest.files.iter().map(|file| file.size_bytes).sum();
    total.saturating_sub(tree::allocated_bytes(dir, manifest))
}

fn overhead_bytes(copy: &LocalCopy) -> u64 {
    METADATA_BYTES
        + u64::from(copy.blocks().len()) * BYTES_PER_BLOCK
        + copy.layout.files().len() as u64 * BYTES_PER_FILE
}

impl Store {
    /// Space that sparse staging files will still take. The filesystem reports it as free.
    pub(super) fn reserved_bytes(&self) -> u64 {
        // Skip the sum if possible: this runs for every new copy, and the sum locks every other copy.
        if !self.inner.has_sparse_files.load(Ordering::SeqCst) {
            return 0;
        }
        let copies = self.listed();
        copies.iter().map(|copy| copy.unallocated_bytes()).sum()
    }

    fn space(&self) -> io::Result<Space> {
        // Read this before the free space, so that a block written in between is counted twice rather than not at all.
        let booked = self.reserved_bytes();
        Ok(Space {
            booked,
            free: self.free_bytes()?,
            min_free: self.config().min_free.bytes(self.capacity_bytes()?),
        })
    }

    /// Fails unless the rest of the copy fits on the filesystem. Returns the bytes that it needs.
    pub(super) fn check_space(&self, copy: &LocalCopy) -> Result<u64, StoreError> {
        let data_bytes = data_bytes(copy);
        let needed_bytes = data_bytes + overhead_bytes(copy);
        let space = self.space().map_err(io_error("examine", self.root()))?;
        let shortage_bytes = space.shortage(needed_bytes);
        // A transfer that already has its space may finish.
        if shortage_bytes > 0 && data_bytes > 0 {
            let error = BelowMinFree {
                model: copy.model().clone(),
                needed_bytes,
                free_bytes: space.unbooked(),
                min_free_bytes: space.min_free,
                shortage_bytes,
            };
            return Err(io_error("stage in", self.root())(io::Error::new(
                io::ErrorKind::StorageFull,
                error,
            )));
        }
        if needed_bytes > space.unbooked() {
            return Err(self.disk_full(copy, needed_bytes, space.unbooked()));
        }
        Ok(needed_bytes)
    }

    pub(super) fn disk_full(&self, copy: &LocalCopy, needed_bytes: u64, free_bytes: u64) -> StoreError {
        StoreError::DiskFull {
            model: Box::new(copy.model().clone()),
            needed_bytes,
            free_bytes,
            path: self.root().to_owned(),
        }
    }

    /// How many bytes must be freed to get back within `--min-free` and `--max-store-size`, for example after other
    /// programs filled the disk. A filesystem that cannot be examined counts as within `--min-free`. Blocking.
    pub(crate) fn deficit_bytes(&self) -> u64 {
        let over_limit = self
            .config()
            .policy
            .max_bytes
            .map_or(0, |max| self.used_bytes(None).saturating_sub(max));
        over_limit.max(self.space().map_or(0, |space| space.shortage(0)))
    }

    /// Space for new models: the free and unreserved bytes above `--min-free`, or within the store's limit if that is
    /// less.
    pub(crate) fn available_bytes(&self) -> io::Result<u64> {
        let within_limit = self
            .config()
            .policy
            .max_bytes
            .map(|max| max.saturating_sub(self.used_bytes(None)));
        Ok(self.space()?.available().min(within_limit.unwrap_or(u64::MAX)))
    }

    /// How many bytes a new model of this size would lack, once the quarantine is empty. Blocking.
    pub(crate) fn shortage_bytes(&self, size_bytes: u64) -> Result<u64, StoreError> {
        let space = self.space().map_err(io_error("examine", self.root()))?;
        let needed_bytes = size_bytes.saturating_add(METADATA_BYTES);
        let on_disk = space
            .shortage(needed_bytes)
            .max(needed_bytes.saturating_sub(space.unbooked()));
        let limit = self.config().policy.max_bytes.unwrap_or(u64::MAX);
        let over_limit = self
            .used_bytes(None)
            .saturating_add(size_bytes)
            .saturating_sub(limit);
        Ok(on_disk.max(over_limit).saturating_sub(self.quarantine_bytes()))
    }

    pub(crate) fn evicts(&self) -> bool {
        self.config().policy.evict
    }

    /// The bytes that count towards the limit. Staging counts in full, because its space is reserved.
    pub(crate) fn used_bytes(&self, except: Option<&LocalCopy>) -> u64 {
        let models = self
            .copies()
            .into_iter()
            .filter(|copy| except.is_none_or(|other| other.id != copy.id));
        models.map(|copy| copy.layout.size_bytes()).sum::<u64>() + self.quarantine_bytes()
    }

    fn quarantine_bytes(&self) -> u64 {
        let quarantine = walkdir::WalkDir::new(self.inner.context.own.join(QUARANTINE)).into_iter();
        let all = quarantine.filter_map(|entry| entry.ok()?.metadata().ok());
        all.filter(|meta| meta.is_file()).map(|meta| meta.len()).sum()
    }

    pub(super) fn check_limit(&self, copy: &LocalCopy) -> Result<(), StoreError> {
        let Some(max_bytes) = self.config().policy.max_bytes else {
            return Ok(());
        };
        match (self.used_bytes(Some(copy)) + copy.layout.size_bytes()).saturating_sub(max_bytes) {
            0 => Ok(()),
            excess_bytes => Err(StoreError::OverLimit {
                model: Box::new(copy.model().clone()),
                max_bytes,
                excess_bytes,
            }),
        }
    }

    /// Decides whether a repair has space for replacement files.
    pub(super) fn plan_repair(&self, local_copy: &LocalCopy) {
        let files = local_copy.damaged_files().into_iter();
        let needed_bytes: u64 = files
            .map(|index| local_copy.layout.files()[index].size_bytes)
            .sum();
        let fits = || {
            self.available_bytes()
                .is_ok_and(|free| free >= needed_bytes + METADATA_BYTES)
        };
        if !fits() {
            self.clear_quarantine();
        }
        let in_place = !fits();
        local_copy.if_published(|copy| copy.set_repairs_in_place(in_place));
    }

    /// Moves an entry that blocks one of the store's paths into quarantine, and returns its new path. Blocking.
    pub(crate) fn quarantine(&self, path: &std::path::Path) -> std::io::Result<std::path::PathBuf> {
        let to = self.inner.context.own.join(QUARANTINE).join(trash::unique(path));
        std::fs::rename(path, &to).map(|()| to)
    }

    /// Empties the quarantine. Returns whether anything was removed.
    pub(crate) fn clear_quarantine(&self) -> bool {
        let mut removed = false;
        for path in tree::list(&self.inner.context.own.join(QUARANTINE)).unwrap_or_default() {
            match trash::remove_tree(&path) {
                // Another user's files cannot be removed. Counting them as removed would report progress on every call.
                Ok(()) if path.symlink_metadata().is_ok() => {}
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_space_and_min_free_are_not_available() {
        // Each case has the free, booked and `--min-free` bytes. The expected values are the available bytes, and the
        // shortage for 0 and for 30 more bytes.
        for (free, booked, min_free, expected) in [
            (100, 20, 0, (80, 0, 0)),
            (10, 20, 0, (0, 0, 0)),
            (100, 20, 50, (30, 0, 0)),
            (100, 21, 50, (29, 0, 1)),
            (40, 0, 50, (0, 10, 40)),
            (10, 20, 50, (0, 60, 90)),
            (0, 1, u64::MAX, (0, u64::MAX, u64::MAX)),
        ] {
            let space = Space {
                free,
                booked,
                min_free,
            };
            assert_eq!(
                (space.available(), space.shortage(0), space.shortage(30)),
                expected,
                "{space:?}"
            );
        }
    }
}
