//! Atomic replacement of links and small files. Nothing is written if it is already correct.

use std::{
    fs, io,
    os::unix::fs::{MetadataExt, symlink},
    path::Path,
};

/// The name of a temporary file. It cannot collide, because no model directory or hub ref starts with a dot.
const TEMPORARY: &str = ".mooncake-new";

pub(super) fn link(path: &Path, target: &Path) -> io::Result<()> {
    match fs::read_link(path) {
        Ok(current) if current == target => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => Err(io::Error::other(format!(
            "{path:?} exists and is not a link. Move it away"
        ))),
        _ => replace(path, |temporary| symlink(target, temporary)),
    }
}

/// Makes a hard link if `is_hard` and that is possible, and otherwise a symbolic link to `relative`.
pub(super) fn share(path: &Path, file: &Path, relative: &Path, is_hard: bool) -> io::Result<()> {
    let inode = |path: &Path| path.metadata().map(|meta| (meta.dev(), meta.ino()));
    if inode(path).ok() == Some(inode(file)?) && (is_hard || path.is_symlink()) {
        return Ok(());
    }
    replace(path, |temporary| {
        match is_hard && fs::hard_link(file, temporary).is_ok() {
            true => Ok(()),
            false => symlink(relative, temporary),
        }
    })
}

pub(super) fn write(path: &Path, content: &[u8]) -> io::Result<()> {
    if fs::read(path).is_ok_and(|current| current == content) {
        return Ok(());
    }
    replace(path, |temporary| fs::write(temporary, content))
}

fn replace(path: &Path, create: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<()> {
    replace_via(TEMPORARY, path, create)
}

/// Atomically replaces `path` with what `create` makes. Concurrent writers in one directory each need their own
/// `temporary` name.
pub(crate) fn replace_via(
    temporary: &str,
    path: &Path,
    create: impl FnOnce(&Path) -> io::Result<()>,
) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    let temporary = path.with_file_name(temporary);
    let _ = fs::remove_file(&temporary);
    create(&temporary)?;
    fs::rename(temporary, path)
}

/// Removes a link or file, and the directories below `top` that this leaves empty.
pub(super) fn remove(path: &Path, top: &Path) -> io::Result<()> {
    fs::remove_file(path)?;
    let _ = path
        .ancestors()
        .skip(1)
        .take_while(|dir| *dir != top)
        .try_for_each(fs::remove_dir);
    Ok(())
}

/// The names in a directory; none if it cannot be read.
pub(super) fn names(dir: &Path) -> impl Iterator<Item = String> + use<> {
    let entries = fs::read_dir(dir).into_iter().flatten();
    entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok())
}

/// Whether `name` is safe as one path component.
pub(super) fn is_plain(name: &str) -> bool {
    (1..=255).contains(&name.len())
        && !name.starts_with('.')
        && name
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(&b))
}
