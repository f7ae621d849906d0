//! Moves the store's own directories to the trash or the quarantine, and deletes directory trees.
//!
//! `own` is the directory in which the store keeps its own files.

use super::{
    QUARANTINE, TRASH,
    crash::step,
    create_dir,
    durable::sync_dir,
    error::{StoreError, io_error},
    layout::RECORD,
};
use std::{
    fs,
    io::{self, ErrorKind},
    os::unix::fs::PermissionsExt,
    path::Path,
    time::{SystemTime, UNIX_EPOCH},
};

pub(super) fn move_to_quarantine(own: &Path, record: &Path) -> Result<(), StoreError> {
    let to = own.join(QUARANTINE).join(unique(record));
    create_dir(&to)?;
    match fs::rename(record, to.join(RECORD)) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(io_error("move away", record)(e)),
        _ => {}
    }
    sync_dir(record.parent().expect("own files are in a folder"))
}

/// Atomically moves one of the store's directories to the trash, and deletes it there.
pub(crate) fn discard(own: &Path, path: &Path) -> Result<(), StoreError> {
    discard_as(own, path, path)
}

/// [`discard`], with the name in the trash taken from `name`.
pub(super) fn discard_as(own: &Path, path: &Path, name: &Path) -> Result<(), StoreError> {
    // Someone may have removed the trash directory to free space.
    let _ = fs::create_dir(own.join(TRASH));
    let to = own.join(TRASH).join(unique(name));
    match fs::rename(path, &to) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        other => other.map_err(io_error("remove", path))?,
    }
    step("discard::after_rename");
    sync_dir(path.parent().expect("own files are in a folder"))?;
    step("discard::after_sync");
    remove(&to)
}

pub(super) fn remove(path: &Path) -> Result<(), StoreError> {
    remove_tree(path).map_err(io_error("remove", path))
}

pub(super) fn unique(path: &Path) -> String {
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |d| d.as_nanos());
    format!("{}-{now}", path.file_name().unwrap_or_default().to_string_lossy())
}

/// Removes a file or directory tree, if it exists. Never follows a symbolic link, and fails at a mount point. Leaves only
/// what is in another user's directories, such as an engine's `__pycache__`.
pub(super) fn remove_tree(path: &Path) -> io::Result<()> {
    match fs::symlink_metadata(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        Ok(meta) if meta.is_dir() => {}
        _ => return fs::remove_file(path),
    }
    let (mut dirs, mut entered) = (vec![path.to_owned()], Vec::new());
    let is_denied = |error: &io::Error| error.kind() == ErrorKind::PermissionDenied;
    while let Some(dir) = dirs.pop() {
        // `rmdir` fails with `EBUSY` on a mount point. Unlike comparing device numbers, this also detects bind mounts.
        match fs::remove_dir(&dir) {
            Ok(()) if dir == path => return Ok(()),
            Ok(()) => continue,
            Err(error) if error.kind() == ErrorKind::ResourceBusy => {
                return Err(io::Error::new(
                    error.kind(),
                    format!("{dir:?} is a mount point; unmount it"),
                ));
            }
            Err(error) if is_denied(&error) && dir == path => return Err(error),
            Err(error) if is_denied(&error) => continue,
            Err(_) => {}
        }
        let entries =
            match make_writable(&dir, &fs::symlink_metadata(&dir)?).and_then(|()| fs::read_dir(&dir)) {
                Err(error) if is_denied(&error) => continue,
                other => other?,
            };
        for entry in entries {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                dirs.push(entry.path());
            }
        }
        entered.push(dir);
    }
    let mut kept = None;
    for dir in entered.iter().rev() {
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            let remove = if entry.file_type()?.is_dir() {
                fs::remove_dir
            } else {
                fs::remove_file
            };
            match remove(entry.path()) {
                Err(error) if is_denied(&error) || error.kind() == ErrorKind::DirectoryNotEmpty => {
                    kept.get_or_insert(entry.path());
                }
                other => other?,
            }
        }
    }
    let Some(kept) = kept else {
        return fs::remove_dir(path);
    };
    tracing::warn!(path = ?kept, "cannot delete another user's files; remove them by hand");
    Ok(())
}

pub(super) fn make_writable(dir: &Path, meta: &fs::Metadata) -> io::Result<()> {
    match meta.permissions().mode() {
        mode if mode & 0o700 == 0o700 => Ok(()),
        mode => fs::set_permissions(dir, fs::Permissions::from_mode(mode | 0o700)),
    }
}
