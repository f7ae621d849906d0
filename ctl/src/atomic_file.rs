//! Replaces a file atomically, so that a reader sees the old or the new content.

use crate::error::Failure;
use std::path::Path;

/// Replaces the file at `path`. It gets exactly `mode`, or without one the mode that the umask allows.
pub(crate) fn write(path: &Path, text: &str, mode: Option<u32>) -> Result<(), Failure> {
    mooncake_runtime::atomic_file::write(path, text, mode).map_err(Failure::usage)
}
