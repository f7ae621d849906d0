//! Tells damage to a copy from an error that says nothing about it.

use super::error::StoreError;
use std::{io, path::Path};

/// Why the check of a published copy failed.
#[derive(Debug)]
pub(crate) enum Fault {
    /// The copy is missing, unreadable or replaced.
    Wrong(String),
    /// The process lacked descriptors, permission or memory, so the copy may be intact.
    Unknown(StoreError),
}

impl Fault {
    /// Classifies an I/O error. Only an error about the path itself counts as damage.
    pub(super) fn of(path: &Path, error: io::Error) -> Self {
        let gone = matches!(
            error.kind(),
            io::ErrorKind::NotFound
                | io::ErrorKind::NotADirectory
                | io::ErrorKind::IsADirectory
                | io::ErrorKind::NotSeekable
                | io::ErrorKind::UnexpectedEof
        );
        let corrupt = matches!(
            error.raw_os_error(),
            Some(libc::EIO | libc::EBADMSG | libc::EUCLEAN | libc::ESTALE)
        );
        if gone || corrupt || is_elsewhere(&error) {
            Self::Wrong(format!("{}: {error}", path.display()))
        } else {
            Self::Unknown(unexamined(path)(error))
        }
    }
}

/// Whether the error is a temporary shortage, such as of descriptors or memory, and so says nothing about the file.
pub(super) fn is_shortage(error: &io::Error) -> bool {
    let shortages = [
        libc::EMFILE,
        libc::ENFILE,
        libc::ENOMEM,
        libc::ENOBUFS,
        libc::EINTR,
        libc::EAGAIN,
    ];
    error.raw_os_error().is_some_and(|code| shortages.contains(&code))
}

/// Whether a symbolic link or a socket has replaced the file or one of its directories.
pub(super) fn is_elsewhere(error: &io::Error) -> bool {
    use rustix::io::Errno;
    let errno = Errno::from_io_error(error);
    errno.is_some_and(|e| matches!(e, Errno::LOOP | Errno::XDEV | Errno::NXIO))
}

pub(super) fn unexamined(path: &Path) -> impl FnOnce(io::Error) -> StoreError {
    let path = path.to_owned();
    move |source| StoreError::Unexamined { path, source }
}
