//! Detects that the store's directory was removed or replaced after it was opened.

use super::{
    QUARANTINE, STAGED, STAGING, Store, TRASH,
    recover::{ID, LOCK},
};
use std::{io::ErrorKind, os::unix::fs::MetadataExt};

impl Store {
    /// Whether the store's directory can be written to. Blocking.
    pub(crate) fn is_writable(&self) -> bool {
        rustix::fs::access(self.root(), rustix::fs::Access::WRITE_OK).is_ok()
    }

    /// Fails if the store's own files were removed or replaced. The state in memory then no longer describes the disk,
    /// and the store must be opened again. Other I/O errors are inconclusive, and are ignored. Blocking.
    pub(crate) fn check_identity(&self) -> anyhow::Result<()> {
        let context = &self.inner.context;
        for name in [LOCK, ID, STAGED, STAGING, QUARANTINE, TRASH] {
            let path = context.own.join(name);
            let problem = match (path.metadata(), context.lock.metadata()) {
                (Err(error), _) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
                    "is gone"
                }
                (Ok(found), Ok(held))
                    if name == LOCK && (found.dev(), found.ino()) != (held.dev(), held.ino()) =>
                {
                    "was replaced by another file"
                }
                _ => continue,
            };
            anyhow::bail!(
                "the store in {} was removed or replaced while the client was running: {} {problem}. Start the client \
                 again to use what is there now. If this was not intended, check for clean-up scripts, and mount the \
                 disk before the client starts",
                self.root().display(),
                path.display()
            );
        }
        Ok(())
    }
}
