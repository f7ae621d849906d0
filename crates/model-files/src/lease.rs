//! Leases that outlive their process: a link in `ROOT/.mooncake/leases` keeps the version that it names on the node.
//!
//! A lease is taken under a shared lock on the parent of the version's directory, and a removal holds that lock
//! exclusively. So either the removal sees the lease, or [`Leases::acquire`] finds the directory gone.
//!
//! A privileged caller need not trust the store: no path that is resolved here leaves it.

use rustix::fs::{self as sys, AtFlags, Mode, OFlags};
use std::{
    collections::BTreeMap,
    ffi::OsString,
    fs::File,
    io::{self, ErrorKind},
    os::unix::{ffi::OsStringExt, fs::MetadataExt},
    path::{Component, Path, PathBuf},
};

/// The id prefix of the leases that a node takes for the engines that report to it.
pub const ENGINE_PREFIX: &str = "engine.";

const OWN_DIR: &str = ".mooncake";
const DIR: &str = "leases";
const TO_ROOT: &str = "../..";

/// The leases of one store. Versions are named by their directory, relative to the root. All calls block.
#[derive(Clone, Copy, Debug)]
pub struct Leases<'a> {
    root: &'a Path,
}

/// Blocks new leases on a version until it is dropped.
#[derive(Debug)]
pub struct Exclusion {
    _lock: Option<File>,
}

impl<'a> Leases<'a> {
    /// The leases of the store at `root`.
    pub fn of(root: &'a Path) -> Self {
        Self { root }
    }

    /// Leases the version under the file name `id`, in place of an earlier lease with that id. Returns its directory.
    /// Fails with [`ErrorKind::WouldBlock`] while the version is being removed.
    pub fn acquire(self, id: &str, version: &Path) -> io::Result<File> {
        let lock = self.open(version.parent().unwrap_or(version))?;
        lock.try_lock_shared()?;
        let directory = open_below(
            &lock,
            Path::new(version.file_name().ok_or(ErrorKind::InvalidInput)?),
        )?;
        let own = self.open(Path::new(OWN_DIR))?;
        match sys::mkdirat(&own, DIR, Mode::from(0o755)) {
            Ok(()) | Err(rustix::io::Errno::EXIST) => {}
            Err(error) => return Err(error.into()),
        }
        let leases = open_below(&own, Path::new(DIR))?;
        // Give the directory to the store's owner, so that the node can take leases even if a privileged caller created
        // it.
        let _ = std::os::unix::fs::fchown(&leases, Some(own.metadata()?.uid()), None);
        self.release(id)?;
        sys::symlinkat(Path::new(TO_ROOT).join(version), leases, id)?;
        crate::uses::record(self.root, version);
        Ok(directory)
    }

    /// Ends a lease, if it exists.
    pub fn release(self, id: &str) -> io::Result<()> {
        let leases = self.open(&Path::new(OWN_DIR).join(DIR));
        let removed = leases.and_then(|leases| Ok(sys::unlinkat(leases, id, AtFlags::empty())?));
        if_found(removed).map(drop)
    }

    /// The leased versions, by id.
    pub fn list(self) -> io::Result<BTreeMap<String, PathBuf>> {
        let mut all = BTreeMap::new();
        let Some(leases) = if_found(self.open(&Path::new(OWN_DIR).join(DIR)))? else {
            return Ok(all);
        };
        for entry in sys::Dir::read_from(&leases)? {
            let entry = entry?;
            let target = match sys::readlinkat(&leases, entry.file_name(), Vec::new()) {
                Ok(target) => PathBuf::from(OsString::from_vec(target.into_bytes())),
                // Not a link, or released meanwhile.
                Err(rustix::io::Errno::INVAL | rustix::io::Errno::NOENT) => continue,
                Err(error) => return Err(error.into()),
            };
            if let Ok(version) = target.strip_prefix(TO_ROOT) {
                all.insert(
                    entry.file_name().to_string_lossy().into_owned(),
                    version.to_owned(),
                );
            }
        }
        Ok(all)
    }

    /// The id of a lease on the version.
    pub fn holder(self, version: &Path) -> io::Result<Option<String>> {
        let mut all = self.list()?.into_iter();
        Ok(all.find(|(_, leased)| leased == version).map(|(id, _)| id))
    }

    /// Blocks new leases on the version, so that the result of [`Self::holder`] stays valid. Fails with
    /// [`ErrorKind::WouldBlock`] while a lease is being taken.
    pub fn exclude(self, version: &Path) -> io::Result<Exclusion> {
        // No lease can be taken on a version whose parent cannot be opened.
        let lock = self.open(version.parent().unwrap_or(version)).ok();
        match lock.as_ref().map(File::try_lock) {
            Some(Err(std::fs::TryLockError::WouldBlock)) => Err(ErrorKind::WouldBlock.into()),
            _ => Ok(Exclusion { _lock: lock }),
        }
    }

    fn open(self, path: &Path) -> io::Result<File> {
        open_below(&File::open(self.root)?, path)
    }
}

/// Opens a directory without following links.
pub(crate) fn open_below(base: &File, path: &Path) -> io::Result<File> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let mut directory = base.try_clone()?;
    for component in path.components() {
        let Component::Normal(name) = component else {
            return Err(io::Error::other(format!("{path:?} leaves the store")));
        };
        directory = sys::openat(&directory, name, flags, Mode::empty())?.into();
    }
    Ok(directory)
}

fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}
