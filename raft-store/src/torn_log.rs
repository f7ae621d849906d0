//! Recovers a write-ahead log whose new length survived a power loss, while its last sectors did not and read as zeros.
//!
//! RocksDB drops a record that is cut short, but refuses one that ends in zeros. So the zeros are truncated, and the
//! witness file (see [`crate::database`]) then shows whether anything acknowledged is missing. RocksDB's point-in-time
//! recovery would instead accept any damage that is newer than the witness file, which can lag after a power loss.

use std::{fs, path::Path};

const SECTOR_BYTES: usize = 512;

/// Truncates any zeros at the end of the newest write-ahead log, and calls `open`. Restores the zeros if that fails.
pub(crate) fn open_shortened<T>(database: &Path, open: impl FnOnce() -> Option<T>) -> Option<T> {
    let logs = fs::read_dir(database).ok()?.flatten().filter_map(|entry| {
        let number: u64 = entry.file_name().to_str()?.strip_suffix(".log")?.parse().ok()?;
        Some((number, entry.path()))
    });
    let (_, path) = logs.max()?;
    let bytes = fs::read(&path).ok()?;
    let written = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |at| at + 1);
    if written.next_multiple_of(SECTOR_BYTES) >= bytes.len() {
        return None;
    }
    let file = fs::File::options().write(true).open(&path).ok()?;
    file.set_len(written as u64).ok()?;
    let opened = open();
    match opened {
        Some(_) => {
            tracing::warn!(file = %path.display(), "dropped an incomplete write at the end of the log")
        }
        None => file.set_len(bytes.len() as u64).ok()?,
    }
    opened
}
