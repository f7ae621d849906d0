//! Tells a node that a version was asked for, which access times do not show under `noatime` or on a read-only mount.
//!
//! A node keeps an empty file for each version in [`DIR`], and the kernel tells it when one is opened. The caller needs
//! no write access, and need not keep running.

use crate::lease::open_below;
use mooncake_proto::mesh::hash_id;
use rustix::fs::{Mode, OFlags, openat};
use std::{fs::File, path::Path};

/// The directory of the marker files, relative to the store's root.
pub const DIR: &str = ".mooncake/uses";

/// The name of the file for the version whose directory is `version`, relative to the root.
pub fn marker(version: &Path) -> String {
    format!("{:016x}", hash_id(&version.to_string_lossy()))
}

/// Records a use of the version. Best effort, and blocking. It follows no link, so a privileged caller need not trust
/// the store.
pub fn record(root: &Path, version: &Path) {
    if let Ok(dir) = File::open(root).and_then(|root| open_below(&root, Path::new(DIR))) {
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let _ = openat(dir, marker(version), flags, Mode::empty());
    }
}
