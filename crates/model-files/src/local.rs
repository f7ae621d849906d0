//! Lists a local directory or file.

use crate::{Declarations, Error, Filter, Read, Sample};
use mooncake_proto::api::{ModelSpec, Warning, WarningCode};
use std::{
    fs::{self, File},
    io,
    os::unix::fs::{FileExt, MetadataExt},
    path::{Path, PathBuf},
    time::SystemTime,
};
use walkdir::os::unix::PermissionsExt;

/// Whether every change to this file's content changes its times.
///
/// Memory filesystems do not update the times for writes through a mapping. Filesystem images fix all times when they
/// are built, and mounting another image can give the same device and inode. An overlay or FUSE may hide such an image,
/// which shows in times that have no fraction of a second.
pub fn times_show_changes(path: &Path) -> bool {
    const MEMORY: [u32; 3] = [0x0102_1994, 0x8584_58f6, 0x9584_58f6]; // tmpfs, ramfs, hugetlbfs
    const IMAGES: [u32; 4] = [0x7371_7368, 0xe0f5_e1e2, 0x28cd_3d45, 0x9660]; // SquashFS, EROFS, cramfs, ISO 9660
    const STACKED: [u32; 2] = [0x794c_7630, 0x6573_5546]; // overlay, FUSE
    let (Ok(filesystem), Ok(meta)) = (rustix::fs::statfs(path), path.metadata()) else {
        return false;
    };
    match filesystem.f_type as u32 {
        kind if STACKED.contains(&kind) => meta.ctime_nsec() != 0,
        kind => !MEMORY.contains(&kind) && !IMAGES.contains(&kind),
    }
}

/// One selected file.
#[derive(Clone, Debug)]
pub struct LocalFile {
    /// The path, relative to the model's directory.
    pub path: String,
    /// The absolute path, with symbolic links resolved.
    pub real: PathBuf,
    /// Its size when it was listed.
    pub size_bytes: u64,
    /// Its modification time when it was listed.
    pub modified: Option<SystemTime>,
}

/// The result of [`walk`].
#[derive(Clone, Debug)]
pub struct Tree {
    /// The listed path, with symbolic links resolved.
    pub root: PathBuf,
    /// The default model id: the directory's name, or the file's name without its extension.
    pub name: String,
    /// The selected files, sorted by path. Never empty.
    pub files: Vec<LocalFile>,
    /// What was skipped, what a manifest cannot represent, and the signs of an incomplete model.
    pub warnings: Vec<Warning>,
}

/// How many files and directories [`Tree::listing`] looks at.
const MAX_LISTING_ENTRIES: usize = 16_384;

impl Tree {
    /// Returns a digest of the paths, sizes and change times of the files below the root, including those that were not
    /// selected. Hidden files are skipped. Does blocking I/O.
    pub fn listing(&self) -> String {
        let entries = walkdir::WalkDir::new(&self.root).sort_by_file_name().into_iter();
        let entries = entries.filter_entry(|entry| {
            entry.depth() == 0 || !entry.file_name().as_encoded_bytes().starts_with(b".")
        });
        let files = Vec::from_iter(entries.take(MAX_LISTING_ENTRIES).filter_map(|entry| {
            let path = entry.ok()?.into_path();
            let meta = path.metadata().ok().filter(fs::Metadata::is_file)?;
            let version = format!("{} {}.{}", meta.len(), meta.ctime(), meta.ctime_nsec());
            Some((path.to_string_lossy().into_owned(), version))
        }));
        crate::derive_revision(files.iter().map(|(path, version)| (&**path, version)))
    }

    /// Advice for a directory in a Hugging Face cache, whose name is not the model's.
    pub fn hub_cache_warning(&self, given: &ModelSpec) -> Option<Warning> {
        let mut parts = self.root.iter().filter_map(|part| part.to_str());
        let id = parts
            .find_map(|part| part.strip_prefix("models--"))?
            .replace("--", "/");
        let detail = match (parts.next(), parts.next()) {
            (Some("snapshots"), Some(commit)) if given.model_id.is_none() => format!(
                "this is a Hugging Face cache snapshot. To use its real name, pass --model-id {id} --revision {commit}"
            ),
            (None | Some("snapshots"), None) => format!(
                "this is the Hugging Face cache of {id}, not one revision. Distribute a directory in snapshots/, or hf://{id}"
            ),
            _ => return None,
        };
        Some(Warning::new(WarningCode::HubCache, detail))
    }
}

/// Lists the regular files that `filter` selects below `source`, or `source` itself if it is a file. Blocks.
///
/// Symbolic links are followed; a broken one is an error unless it is filtered out. `allowed` is asked about the
/// resolved path of every directory and selected file, and a refusal is an error.
pub fn walk(source: &Path, mut filter: Filter, allowed: impl Fn(&Path) -> bool) -> Result<Tree, Error> {
    let resolve = |path: &Path| match path.canonicalize().map_err(|e| io_error(path, e))? {
        real if allowed(&real) => Ok(real),
        _ => Err(Error::NotAllowed(path.into())),
    };
    let root = resolve(source)?;
    // A single file keeps the name it was given: in a hub cache, the link's target is named after its hash.
    let (start, base, name) = match source.parent() {
        Some(parent) if !root.is_dir() => (source, parent, source.file_stem()),
        _ => (&*root, &*root, root.file_name()),
    };
    let name = name.map_or("model".into(), |name| name.to_string_lossy().into_owned());
    let mut files = Vec::new();
    let [mut executable, mut empty, mut special] = <[Sample; 3]>::default();
    let mut entries = walkdir::WalkDir::new(start).follow_links(true).into_iter();
    while let Some(entry) = entries.next() {
        let at = entry
            .as_ref()
            .map_or_else(|e| e.path().unwrap_or(start), |e| e.path())
            .to_owned();
        let relative = at.strip_prefix(base).unwrap_or(&at);
        let path = relative.to_string_lossy();
        let metadata = match entry.and_then(|entry| entry.metadata()) {
            Ok(metadata) => metadata,
            Err(_) if at.is_dir() && filter.skip_directory(&path) => continue,
            Err(_) if !at.is_dir() && !filter.matches(&path) => continue,
            Err(e) => {
                let cause = e
                    .into_io_error()
                    .unwrap_or_else(|| io::Error::other("symbolic link loop"));
                return Err(io_error(&at, cause));
            }
        };
        if metadata.is_dir() {
            if at != root && filter.skip_directory(&path) {
                entries.skip_current_dir();
            } else if fs::read_dir(resolve(&at)?).is_ok_and(|mut d| d.next().is_none())
                && filter.matches(&path)
            {
                empty.add(&path);
            }
        } else if !metadata.is_file() {
            if filter.matches(&path) {
                special.add(&path);
            }
        } else if filter.accept(&path)? {
            if metadata.permissions().mode() & 0o111 != 0 {
                executable.add(&path);
            }
            files.push(LocalFile {
                path: relative
                    .to_str()
                    .ok_or_else(|| Error::NotUtf8(at.clone()))?
                    .into(),
                real: resolve(&at)?,
                size_bytes: metadata.len(),
                modified: metadata.modified().ok(),
            });
        }
    }
    files.sort_by(|a, b| a.path.cmp(&b.path));
    let mut declared = Declarations::default();
    serve(declared.documents(&sizes(&files)), &files, &mut declared);
    filter.select(&mut files, |file| (&file.path, file.size_bytes), &declared)?;
    serve(declared.headers(&sizes(&files)), &files, &mut declared);
    let mut warnings = filter.check(&sizes(&files), &declared)?;
    let dropped = [
        executable.warning(
            WarningCode::ExecutableDropped,
            "staged without the executable bit",
            "Run them through an interpreter or from a copy",
        ),
        empty.warning(
            WarningCode::EmptyDirectorySkipped,
            "skipped empty directories",
            "Add a file to keep one",
        ),
        special.warning(
            WarningCode::SpecialFileSkipped,
            "skipped sockets, pipes or devices",
            "Only regular files are distributed",
        ),
    ];
    warnings.extend(dropped.into_iter().flatten());
    Ok(Tree {
        root,
        name,
        files,
        warnings,
    })
}

fn sizes(files: &[LocalFile]) -> Vec<(&str, u64)> {
    files.iter().map(|file| (&*file.path, file.size_bytes)).collect()
}

fn serve(reads: Vec<Read>, files: &[LocalFile], declared: &mut Declarations) {
    declared.serve(reads, |at, offset, bytes| {
        File::open(&files[at].real).is_ok_and(|file| file.read_exact_at(bytes, offset).is_ok())
    });
}

fn io_error(path: &Path, cause: io::Error) -> Error {
    Error::Io {
        path: path.into(),
        cause,
    }
}
