//! Measurements of the log and the data directory. Reading them never waits for the disk.

use mooncake_runtime::task::spawn_blocking;
use prometheus_client::{
    metrics::{
        gauge::Gauge,
        histogram::{Histogram, exponential_buckets},
    },
    registry::Registry,
};
use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

const SIZE_INTERVAL: Duration = Duration::from_secs(15);
/// The file in the data directory that records when a caller last reported a saved backup, in seconds since the Unix
/// epoch.
const BACKUP_FILE: &str = "last-backup";

/// Metrics of the log and the data directory. Clones share the same values.
#[derive(Clone)]
pub(crate) struct Stats {
    data_dir: PathBuf,
    pub(super) commit_seconds: Histogram,
    pub(super) sync_seconds: Histogram,
    data_bytes: Gauge,
    last_backup: Gauge,
}

impl Stats {
    /// Creates the metrics, and reads the time of the last backup from `data_dir`. Blocks on the disk.
    pub(super) fn load(data_dir: &Path) -> Self {
        // The buckets range from 0.25 ms to 8 s.
        let latency = || Histogram::new(exponential_buckets(0.000_25, 2.0, 16));
        let (last_backup, stored) = (Gauge::default(), fs::read_to_string(data_dir.join(BACKUP_FILE)));
        last_backup.set(stored.unwrap_or_default().trim().parse().unwrap_or(0));
        Self {
            data_dir: data_dir.into(),
            commit_seconds: latency(),
            sync_seconds: latency(),
            data_bytes: Gauge::default(),
            last_backup,
        }
    }

    /// Keeps the size of the data directory current.
    pub(super) async fn sample_size(self) {
        loop {
            let data_dir = self.data_dir.clone();
            if let Ok(bytes) = spawn_blocking(move || size(&data_dir)).await {
                self.data_bytes.set(bytes as i64);
            }
            tokio::time::sleep(SIZE_INTERVAL).await;
        }
    }

    /// Records that a backup has been saved. Blocks on the disk.
    pub(crate) fn record_backup(&self) {
        let now_s = crate::clock::wall_ms() / 1000;
        self.last_backup.set(now_s as i64);
        let path = self.data_dir.join(BACKUP_FILE);
        if let Err(error) = mooncake_runtime::atomic_file::write(&path, &format!("{now_s}\n"), None) {
            tracing::warn!("{error}");
        }
    }

    pub(crate) fn register(&self, registry: &mut Registry) {
        let help = "Time from proposing a log entry until it is committed and applied";
        registry.register("master_commit_seconds", help, self.commit_seconds.clone());
        let help = "Time to write and sync a group of log entries";
        registry.register("master_sync_seconds", help, self.sync_seconds.clone());
        registry.register(
            "master_data_bytes",
            "Size of the data directory",
            self.data_bytes.clone(),
        );
        let help = "When this master was last told that a backup has reached its file; 0 if it never was";
        registry.register(
            "master_last_backup_timestamp_seconds",
            help,
            self.last_backup.clone(),
        );
    }
}

/// The total size in bytes of the files below `dir`. Skips files that disappear meanwhile.
fn size(dir: &Path) -> u64 {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let sizes = entries.filter_map(|entry| {
        let metadata = entry.metadata().ok()?;
        Some(if metadata.is_dir() {
            size(&entry.path())
        } else {
            metadata.len()
        })
    });
    sizes.sum()
}
