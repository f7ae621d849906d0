//! Evidence that a store's disk still works.

use crate::snapshot::Snapshots;
use std::{
    io::{self, Write},
    path::PathBuf,
    sync::Weak,
    time::Instant,
};

/// Does not keep the store open.
#[derive(Clone)]
pub struct DiskProbe {
    pub(crate) database_dir: PathBuf,
    pub(crate) snapshots: Weak<Snapshots>,
}

impl DiskProbe {
    /// Creates, writes and syncs an unnamed file next to the log. Blocking.
    pub fn write(&self) -> io::Result<()> {
        let mut file = tempfile::tempfile_in(&self.database_dir)?;
        file.write_all(b"probe")?;
        file.sync_data()
    }

    /// Since when a snapshot is being written.
    pub fn snapshot_since(&self) -> Option<Instant> {
        *self.snapshots.upgrade()?.writing_since.lock()
    }
}
