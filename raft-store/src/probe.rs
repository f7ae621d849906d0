//! Checks that a store's disk still works.

use crate::snapshot::Snapshots;
use std::{
    io::{self, Write},
    path::PathBuf,
    sync::Weak,
    time::Instant,
};

/// A handle for checking a store's disk. It does not keep the store open.
#[derive(Clone)]
pub struct DiskProbe {
    pub(crate) database_dir: PathBuf,
    pub(crate) snapshots: Weak<Snapshots>,
}

impl DiskProbe {
    /// Creates, writes and syncs an unnamed file next to the log. Fails with `NotFound` if the log is gone. Blocking.
    pub fn write(&self) -> io::Result<()> {
        let names = std::fs::read_dir(&self.database_dir)?
            .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
            .collect::<io::Result<Vec<_>>>()?;
        // A healthy database always has these files, because RocksDB creates the next of each kind before it deletes
        // the last.
        let has = |part| names.iter().any(|name| name.contains(part));
        if !["CURRENT", "MANIFEST-", ".log"].into_iter().all(has) {
            return Err(io::ErrorKind::NotFound.into());
        }
        let mut file = tempfile::tempfile_in(&self.database_dir)?;
        file.write_all(b"probe")?;
        file.sync_data()
    }

    /// Waits for one synced write to the store's disk. Fails like [`Self::write`].
    pub async fn run(self) -> io::Result<()> {
        match self
            .snapshots
            .upgrade()
            .and_then(|snapshots| snapshots.engine.clone())
        {
            Some(engine) => engine.delay(true).await,
            None => tokio::task::spawn_blocking(move || self.write()).await??,
        }
        Ok(())
    }

    /// Reads the current snapshot, if there is one, and checks its digest. Blocking.
    pub fn check_snapshot(&self) -> io::Result<()> {
        if let Some(current) = self.snapshots.upgrade().and_then(|snapshots| snapshots.current()) {
            crate::SnapshotData::open(current.snapshot.path(), false)?.verify()?;
        }
        Ok(())
    }

    /// When the snapshot write that is in progress started, if there is one.
    pub fn snapshot_since(&self) -> Option<Instant> {
        *self.snapshots.upgrade()?.writing_since.lock()
    }
}
