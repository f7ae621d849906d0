//! Creates and opens a copy's files through the descriptor of its data directory, which stays valid when that is
//! renamed into place.

use super::crash::step;
use super::error::{StoreError, io_error};
use mooncake_proto::manifest::Manifest;
use rustix::{
    fs::{FallocateFlags, Mode, OFlags, ResolveFlags},
    io::Errno,
};
use std::{collections::BTreeSet, fs::File, io, os::unix::fs::MetadataExt};
use std::{
    fs,
    path::{Path, PathBuf},
};

/// The umask applies to this mode and to [`FILE_MODE`].
const DIR_MODE: Mode = Mode::from_raw_mode(0o755);
const DIR_FLAGS: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY);
/// Publishing removes the write bits.
const FILE_MODE: Mode = Mode::from_raw_mode(0o666);
/// The unit of `st_blocks`.
const STAT_BLOCK_BYTES: u64 = 512;

/// The operation that failed, its path and the cause.
pub(crate) type TreeError = (&'static str, String, io::Error);

/// The directories of the manifest's files, parents before children.
pub(crate) fn directories(manifest: &Manifest) -> BTreeSet<&str> {
    let mut all = BTreeSet::new();
    for file in &manifest.files {
        for (end, _) in file.path.match_indices('/') {
            all.insert(&file.path[..end]);
        }
    }
    all
}

/// Opens `path` below `dir` without following symbolic links. Without `openat2`, only the last component is checked.
fn open_below(dir: &File, path: &str, flags: OFlags, mode: Mode) -> Result<File, Errno> {
    let flags = flags | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
    match rustix::fs::openat2(dir, path, flags, mode, resolve) {
        // Fall back for old kernels, and for containers whose seccomp filter rejects `openat2`.
        Err(Errno::NOSYS | Errno::PERM) => Ok(rustix::fs::openat(dir, path, flags, mode)?.into()),
        // The file was moved out of `dir` during the lookup.
        Err(Errno::XDEV) => Err(Errno::NOENT),
        other => Ok(other?.into()),
    }
}

/// Opens one file for reading, or for reading and writing.
pub(crate) fn open(dir: &File, path: &str, write: bool) -> io::Result<File> {
    if write {
        return open_for_writing(dir, path, OFlags::empty(), Mode::empty());
    }
    Ok(open_below(
        dir,
        path,
        OFlags::RDONLY | OFlags::NONBLOCK,
        Mode::empty(),
    )?)
}

/// The metadata of whatever is at `path`, without opening it or following links.
pub(super) fn metadata(dir: &File, path: &str) -> io::Result<std::fs::Metadata> {
    open_below(dir, path, OFlags::PATH, Mode::empty())?.metadata()
}

/// Opens a subdirectory, durably creating it if it is missing.
pub(super) fn open_or_create_dir(parent: &File, name: &str) -> io::Result<File> {
    match rustix::fs::mkdirat(parent, name, DIR_MODE) {
        Ok(()) => parent.sync_all()?,
        Err(Errno::EXIST) => {}
        Err(error) => return Err(error.into()),
    }
    Ok(open_below(parent, name, DIR_FLAGS, Mode::empty())?)
}

/// Opens a file for writing even if it is read-only, as after an interrupted commit or for a repair in place. The file
/// keeps its mode.
fn open_for_writing(dir: &File, path: &str, flags: OFlags, mode: Mode) -> io::Result<File> {
    let open = || open_below(dir, path, flags | OFlags::RDWR, mode);
    match open() {
        Err(Errno::ACCESS) => {
            let file = self::open(dir, path, false)?;
            let mode = Mode::from_raw_mode(file.metadata()?.mode() & 0o777);
            rustix::fs::fchmod(&file, mode | Mode::WUSR)?;
            let writable = open();
            rustix::fs::fchmod(&file, mode)?;
            Ok(writable?)
        }
        other => Ok(other?),
    }
}

/// Bytes of the files that the filesystem has already allocated.
pub(super) fn allocated_bytes(dir: &File, manifest: &Manifest) -> u64 {
    // Saves a failed lookup per file in a new directory.
    if rustix::fs::Dir::read_from(dir).is_ok_and(|mut entries| {
        entries.all(|entry| entry.is_ok_and(|entry| matches!(entry.file_name().to_bytes(), b"." | b"..")))
    }) {
        return 0;
    }
    let of = |path: &str, size: u64| {
        let meta = open(dir, path, false).and_then(|f| f.metadata()).ok()?;
        Some((meta.blocks() * STAT_BLOCK_BYTES).min(size))
    };
    manifest
        .files
        .iter()
        .filter_map(|f| of(&f.path, f.size_bytes))
        .sum()
}

/// Creates the missing files at full size, and keeps existing content. Returns the paths of those that are not preallocated.
pub(crate) fn create<'a>(dir: &File, manifest: &'a Manifest) -> Result<BTreeSet<&'a str>, TreeError> {
    create_directories(dir, manifest)?;
    // tmpfs allocates page by page, which takes as long as writing the files and would leave the link idle.
    let sparse = rustix::fs::fstatfs(dir).is_ok_and(|fs| fs.f_type == libc::TMPFS_MAGIC);
    let mut unallocated = BTreeSet::new();
    for file in &manifest.files {
        step("begin::before_allocate");
        let size = file.size_bytes;
        let is_sparse =
            create_at_size(dir, &file.path, size, sparse).map_err(|e| ("allocate", file.path.clone(), e))?;
        unallocated.extend(is_sparse.then_some(&*file.path));
        step("begin::after_allocate");
    }
    sync_directories(dir, manifest, || (), || ())?;
    Ok(unallocated)
}

/// Creates or opens a file, and extends it to `size` bytes. Returns whether the file is sparse.
fn create_at_size(dir: &File, path: &str, size: u64, sparse: bool) -> io::Result<bool> {
    let file = match create_new(dir, path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => match metadata(dir, path)? {
            // Opening a resumed file for writing would look like another program's write, and cost a second read.
            meta if meta.is_file() && meta.len() == size => {
                return Ok(meta.blocks() * STAT_BLOCK_BYTES < size);
            }
            _ => open(dir, path, true)?,
        },
        created => created?,
    };
    reserve(&file, size, sparse)
}

pub(super) fn create_directories(dir: &File, manifest: &Manifest) -> Result<(), TreeError> {
    for directory in directories(manifest) {
        let made = match directory.rsplit_once('/') {
            None => rustix::fs::mkdirat(dir, directory, DIR_MODE),
            Some((parent, name)) => open_below(dir, parent, DIR_FLAGS, Mode::empty())
                .and_then(|parent| rustix::fs::mkdirat(parent, name, DIR_MODE)),
        };
        match made {
            Ok(()) | Err(Errno::EXIST) => {}
            Err(e) => return Err(("create directory", directory.to_owned(), e.into())),
        }
    }
    Ok(())
}

/// Creates an empty file. Fails if there is one.
pub(super) fn create_new(dir: &File, path: &str) -> io::Result<File> {
    open_for_writing(dir, path, OFlags::CREATE | OFlags::EXCL, FILE_MODE)
}

/// Opens or creates one file, at full size.
pub(super) fn allocate(dir: &File, path: &str, size: u64) -> io::Result<File> {
    let file = open_for_writing(dir, path, OFlags::CREATE, FILE_MODE)?;
    reserve(&file, size, false).map(|_| file)
}

/// Sets the file's size, and preallocates it unless `sparse` is set. Returns whether the file stays sparse.
fn reserve(file: &File, size: u64, sparse: bool) -> io::Result<bool> {
    let meta = file.metadata()?;
    let resize = |is_sparse| match meta.len() == size {
        true => Ok(is_sparse),
        false => file.set_len(size).map(|()| is_sparse),
    };
    if size == 0 || meta.blocks() * STAT_BLOCK_BYTES >= size {
        return resize(false);
    }
    if sparse || super::crash::broken("begin::cannot_allocate") {
        return resize(true);
    }
    let allocated = match super::crash::broken("begin::allocate_nothing") {
        true => Ok(()),
        false => rustix::fs::fallocate(file, FallocateFlags::empty(), 0, size),
    };
    match allocated {
        // ZFS reports success and reserves nothing.
        Ok(()) if file.metadata()?.blocks() * STAT_BLOCK_BYTES < size => resize(true),
        // `fallocate` has extended the file. It never shortens one, which the next arm does.
        Ok(()) if meta.len() < size => Ok(false),
        Ok(()) => resize(false),
        // The file stays sparse, and only the store's accounting reserves its space.
        Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL) => resize(true),
        Err(e) => Err(e.into()),
    }
}

/// Makes every entry of the tree durable, children before parents.
pub(super) fn sync_directories(
    dir: &File,
    manifest: &Manifest,
    before: impl Fn(),
    after: impl Fn(),
) -> Result<(), TreeError> {
    for directory in directories(manifest).into_iter().rev() {
        before();
        open_below(dir, directory, DIR_FLAGS, Mode::empty())
            .and_then(rustix::fs::fsync)
            .map_err(|e| ("sync directory", directory.to_owned(), e.into()))?;
        after();
    }
    before();
    dir.sync_all().map_err(|e| ("sync directory", String::new(), e))?;
    after();
    Ok(())
}

/// Durably creates the directories of `relative` below the existing `root`.
pub(super) fn create_parents(
    root: &std::path::Path,
    relative: &std::path::Path,
) -> Result<(), (std::path::PathBuf, io::Error)> {
    let mut at = root.to_owned();
    for part in relative.components() {
        let parent = at.clone();
        at.push(part);
        step("publish::before_create_parent");
        match rustix::fs::mkdir(&at, DIR_MODE) {
            Ok(()) | Err(Errno::EXIST) => {}
            Err(e) => return Err((at, e.into())),
        }
        step("publish::after_create_parent");
        step("publish::before_sync_parent");
        File::open(&parent)
            .and_then(|f| f.sync_all())
            .map_err(|e| (parent, e))?;
        step("publish::after_sync_parent");
    }
    Ok(())
}

pub(super) fn open_dir(path: &Path) -> io::Result<File> {
    use rustix::fs::{Mode, OFlags};
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(rustix::fs::open(path, flags, Mode::empty())?.into())
}

pub(super) fn list(directory: &Path) -> Result<Vec<PathBuf>, StoreError> {
    let entries =
        fs::read_dir(directory).and_then(|all| all.map(|e| Ok(e?.path())).collect::<io::Result<Vec<_>>>());
    let mut entries = entries.map_err(io_error("list", directory))?;
    entries.sort();
    Ok(entries)
}
