//! Replaces a file atomically, so that a reader sees the old or the new content.

use std::{
    fs::Permissions,
    io::{self, Write},
    os::unix::fs::PermissionsExt,
    path::Path,
};

/// Atomically replaces the file at `path` with `text`. The file gets exactly `mode`; without one, the umask applies.
pub fn write(path: &Path, text: &str, mode: Option<u32>) -> Result<(), String> {
    let dir = path.file_name().and(path.parent());
    let dir = dir.ok_or_else(|| format!("{} is not a file name", path.display()))?;
    let write = || -> io::Result<()> {
        let permissions = Permissions::from_mode(mode.unwrap_or(0o666));
        let mut file = tempfile::Builder::new()
            .permissions(permissions.clone())
            .tempfile_in(dir)?;
        if mode.is_some() {
            file.as_file().set_permissions(permissions)?;
        }
        file.write_all(text.as_bytes())?;
        file.as_file().sync_all()?;
        file.persist(path)?;
        Ok(())
    };
    write().map_err(|error| format!("cannot write {}: {error}", path.display()))
}
