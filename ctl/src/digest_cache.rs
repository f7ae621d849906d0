//! Caches the SHA-256 of large local files. Like git's index, it takes a file for unchanged if its device, inode, size,
//! modification time and change time are. The cache is best effort, and can be deleted at any time.

use crate::atomic_file;
use mooncake_proto::digest::Digest;
use std::{
    env,
    fs::{self, File, Metadata},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

/// The smallest file whose digest is cached. A smaller one is hashed in milliseconds.
const MIN_BYTES: u64 = 8 << 20;
/// How long a file must have been unchanged for its digest to be cached. A newer one could change again and keep its
/// times, which some filesystems round to 2 s.
const MIN_AGE: Duration = Duration::from_secs(2);
/// The most entries in the cache. Beyond that, the oldest are deleted.
const MAX_ENTRIES: usize = 4096;

/// A directory with one file per entry.
pub(crate) struct DigestCache(PathBuf);

/// Returns a summary of a file's metadata, which differs after any change to the file.
pub(crate) fn fingerprint(meta: &Metadata) -> String {
    let times = [meta.mtime(), meta.mtime_nsec(), meta.ctime(), meta.ctime_nsec()];
    format!("{} {} {} {times:?}\n", meta.dev(), meta.ino(), meta.len())
}

impl DigestCache {
    /// Returns the user's cache, or `None` if it is turned off or the user has no cache directory.
    pub(crate) fn of_user() -> Option<Self> {
        let dirs = [
            env::var_os("XDG_CACHE_HOME").map(PathBuf::from),
            env::home_dir().map(|home| home.join(".cache")),
        ];
        let cache = dirs.into_iter().flatten().find(|dir| dir.is_absolute())?;
        let is_off = env::var_os("MOONCAKE_NO_DIGEST_CACHE").is_some_and(|value| !value.is_empty());
        (!is_off).then(|| Self(cache.join("mooncakectl/digests")))
    }

    fn entry(&self, file: &Path, meta: &Metadata) -> Option<PathBuf> {
        let name = || Digest::sha256(file.as_os_str().as_encoded_bytes()).to_string();
        (meta.len() >= MIN_BYTES && mooncake_model_files::times_show_changes(file))
            .then(|| self.0.join(name()))
    }

    pub(crate) fn get(&self, file: &Path, meta: &Metadata) -> Option<Digest> {
        let text = fs::read_to_string(self.entry(file, meta)?).ok()?;
        text.strip_prefix(&fingerprint(meta))?.parse().ok()
    }

    /// Whether a digest that is computed from `now` on can be stored. This blocks to sync the file, because a write to
    /// a mapped page updates the file's times only if the page is clean.
    pub(crate) fn admits(file: &File, meta: &Metadata, now: SystemTime) -> bool {
        let changed = UNIX_EPOCH + Duration::new(meta.ctime().max(0) as u64, meta.ctime_nsec() as u32);
        meta.len() >= MIN_BYTES && changed + MIN_AGE <= now && {
            // A read-only filesystem refuses this, and has no dirty pages.
            let _ = file.sync_data();
            true
        }
    }

    /// Stores a digest. [`Self::admits`] must have accepted the file, and its metadata must have been `meta` ever
    /// since.
    pub(crate) fn put(&self, file: &Path, meta: &Metadata, digest: Digest) {
        if let Some(entry) = self
            .entry(file, meta)
            .filter(|_| fs::create_dir_all(&self.0).is_ok())
        {
            let _ = atomic_file::write(&entry, &format!("{}{digest}", fingerprint(meta)), Some(0o600));
        }
    }

    pub(crate) fn prune(&self) {
        let entries = fs::read_dir(&self.0).into_iter().flatten().flatten();
        let mut entries = Vec::from_iter(entries.map(|entry| entry.path()));
        if let Some(excess @ 1..) = entries.len().checked_sub(MAX_ENTRIES) {
            entries.sort_by_cached_key(|entry| entry.metadata().and_then(|meta| meta.modified()).ok());
            entries[..excess]
                .iter()
                .for_each(|entry| drop(fs::remove_file(entry)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digest_is_cached_only_for_an_unchanged_file_that_is_old_enough() {
        // Avoid the system's temporary directory, which may be in memory, where digests are not cached.
        let dir = tempfile::tempdir_in(env::current_exe().unwrap().parent().unwrap()).unwrap();
        let (cache, path) = (DigestCache(dir.path().join("cache")), dir.path().join("w.bin"));
        let (file, digest) = (File::create(&path).unwrap(), Digest::sha256(b"w"));
        file.set_len(MIN_BYTES).unwrap();
        let meta = file.metadata().unwrap();
        let modified = meta.modified().unwrap();
        assert!(!DigestCache::admits(&file, &meta, modified + MIN_AGE / 2));
        assert!(DigestCache::admits(&file, &meta, SystemTime::now() + MIN_AGE));
        assert_eq!(cache.get(&path, &meta), None);
        cache.put(&path, &meta, digest);
        assert_eq!(cache.get(&path, &meta), Some(digest));

        // Imitate an edit that restores the modification time, so that only the change time differs.
        while file.metadata().unwrap().ctime_nsec() == meta.ctime_nsec() {
            file.set_modified(modified).unwrap();
        }
        assert_eq!(cache.get(&path, &file.metadata().unwrap()), None);
    }

    #[test]
    fn digest_of_a_file_in_shared_memory_is_not_cached() {
        let dir = tempfile::tempdir_in("/dev/shm").unwrap();
        let (cache, path) = (DigestCache(dir.path().join("cache")), dir.path().join("w.bin"));
        File::create(&path).unwrap().set_len(MIN_BYTES).unwrap();
        let meta = path.metadata().unwrap();
        cache.put(&path, &meta, Digest::sha256(b"w"));
        assert_eq!(cache.get(&path, &meta), None);
    }

    #[test]
    fn pruning_shrinks_the_digest_cache_to_its_maximum_number_of_entries() {
        let dir = tempfile::tempdir().unwrap();
        (0..MAX_ENTRIES + 3).for_each(|name| fs::write(dir.path().join(name.to_string()), "").unwrap());
        DigestCache(dir.path().into()).prune();
        assert_eq!(fs::read_dir(&dir).unwrap().count(), MAX_ENTRIES);
    }
}
