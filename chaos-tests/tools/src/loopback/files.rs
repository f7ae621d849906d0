//! The senders' files, and their state in the page cache.

use anyhow::Result;
use rustix::fs::{Advice, fadvise};
use std::{
    fs::{self, File},
    io::Read,
    path::{Path, PathBuf},
};

const READ_BYTES: usize = 1 << 20;

/// The model as one cached file, for senders other than the product. It is removed on drop.
pub(super) struct SenderFile(PathBuf);

impl SenderFile {
    pub(super) fn create(model: &Path, path: PathBuf) -> Result<Self> {
        let shards = list(model)?;
        if shards.len() != 1 || fs::hard_link(&shards[0], &path).is_err() {
            let mut joined = File::create(&path)?;
            for shard in shards {
                std::io::copy(&mut File::open(shard)?, &mut joined)?;
            }
            joined.sync_all()?;
        }
        evict(model)?;
        reload(&path)?;
        Ok(Self(path))
    }

    pub(super) fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for SenderFile {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

/// Drops the synced files at or below `path` from the page cache.
pub(super) fn evict(path: &Path) -> Result<()> {
    for file in list(path)? {
        fadvise(File::open(file)?, 0, None, Advice::DontNeed)?;
    }
    Ok(())
}

/// Reads the files at or below `path` sequentially, through the page cache.
pub(super) fn read(path: &Path) -> Result<()> {
    let mut buffer = vec![0; READ_BYTES];
    for file in list(path)? {
        let mut file = File::open(file)?;
        while file.read(&mut buffer)? > 0 {}
    }
    Ok(())
}

/// Evicts the files at or below `path` and reads them again, so that their cache state does not depend on how they were
/// written.
pub(super) fn reload(path: &Path) -> Result<()> {
    evict(path)?;
    read(path)
}

fn list(path: &Path) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in walkdir::WalkDir::new(path).sort_by_file_name() {
        let entry = entry?;
        if entry.file_type().is_file() {
            files.push(entry.into_path());
        }
    }
    Ok(files)
}
