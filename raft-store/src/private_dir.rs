//! Keeps the other users of a machine from reading the log and the snapshots, which can contain signed URLs.

use std::{
    fs::{self, DirBuilder, Permissions},
    io,
    os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt},
    path::Path,
};

const OWNER_ONLY: u32 = 0o700;

/// Creates the directory with access only for its owner, or restricts an existing one to that.
///
/// Only the owner can change the permissions, and the root of a volume often belongs to root. So the store applies this
/// both to its data directory and to each directory inside.
pub fn create_private_dir(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    DirBuilder::new().recursive(true).mode(OWNER_ONLY).create(path)?;
    let metadata = fs::metadata(path)?;
    if metadata.mode() & 0o077 == 0 {
        return Ok(());
    }
    match fs::set_permissions(path, Permissions::from_mode(metadata.mode() & OWNER_ONLY)) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            tracing::info!(
                path = %path.display(), owner = metadata.uid(),
                "this directory belongs to another user, so it keeps its permissions"
            );
            Ok(())
        }
        result => result,
    }
}
