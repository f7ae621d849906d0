//! Adopts a model directory that has no record, for example because `.mooncake` was removed.
//!
//! The transfer runs as usual, except that files which the directory already has are compared instead of written. They
//! are never changed and take no new space. Missing files are staged, and moved in when the model is published. A file
//! that differs fails the transfer, and the directory stays as it was.

use super::{
    LocalCopy, StoreError, check::Pace, descriptors::Access, fault::Fault, records::DirectoryIdentity, tree,
    version::Stamp,
};
use crate::checksum;
use mooncake_proto::manifest::{BlockRange, Manifest};
use std::{
    fs::File,
    io::{self, ErrorKind},
    os::unix::fs::FileExt,
    path::Path,
    sync::Arc,
};

/// The contents of a directory that was found at a model's final path.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Survey {
    directory: DirectoryIdentity,
    /// The metadata of each of the manifest's files, or `None` if the file is missing.
    stamps: Vec<Option<Stamp>>,
}

impl Survey {
    pub(super) fn has_file(&self, index: usize) -> bool {
        self.stamps[index].is_some()
    }
}

/// Opens and surveys the directory at `path`, if there is one. Fails if the entry there cannot be this model: it is not
/// a directory, a file has the wrong size or type, or it holds only unrelated files.
pub(super) fn survey(path: &Path, manifest: &Manifest) -> Result<Option<(File, Survey)>, StoreError> {
    let in_the_way = |path: &Path| StoreError::FinalFolderExists {
        path: path.to_owned(),
    };
    let fault = |error| match Fault::of(path, error) {
        Fault::Wrong(_) => in_the_way(path),
        Fault::Unknown(error) => error,
    };
    if path.symlink_metadata().is_err() {
        return Ok(None);
    }
    let dir = tree::open_dir(path).map_err(fault)?;
    let mut stamps = Vec::with_capacity(manifest.files.len());
    for file in &manifest.files {
        stamps.push(match tree::metadata(&dir, &file.path) {
            Ok(meta) if meta.is_file() && meta.len() == file.size_bytes => Stamp::of(&meta),
            Ok(_) => return Err(in_the_way(&path.join(&file.path))),
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Err(error) => return Err(fault(error)),
        });
    }
    let mut entries = walkdir::WalkDir::new(path).into_iter();
    if stamps.iter().all(Option::is_none)
        && !entries.all(|entry| entry.is_ok_and(|entry| entry.file_type().is_dir()))
    {
        return Err(in_the_way(path));
    }
    let directory = DirectoryIdentity::of(&dir.metadata().map_err(fault)?);
    Ok(Some((dir, Survey { directory, stamps })))
}

impl LocalCopy {
    /// Whether the file was adopted, so that its blocks are compared instead of written. After the copy is published,
    /// an adopted file is repaired like any other.
    pub(super) fn is_adopted(&self, index: usize) -> bool {
        self.dir.had_file(index) && !self.is_published()
    }

    /// Finds an entry of an adopted directory that is neither a directory nor one of the model's files. Blocking.
    pub(crate) fn foreign_file(&self) -> Option<std::path::PathBuf> {
        self.dir.foreign_file()
    }

    /// Compares `bytes` with the block in an adopted file, instead of writing them. Fails if they differ.
    pub(super) fn compare_adopted(&self, file: &File, range: BlockRange, bytes: &[u8]) -> io::Result<()> {
        let mut found = vec![0; bytes.len()];
        file.read_exact_at(&mut found, range.offset)?;
        if found == bytes {
            return Ok(());
        }
        let path = self.file_path(range.file);
        Err(io::Error::other(StoreError::FinalFolderExists { path }))
    }

    /// If an adopted file matches its declared checksum, marks its blocks as held, so that they need no transfer.
    pub(super) fn take_adopted_file(self: &Arc<Self>, index: usize, pace: Pace<'_>) -> Option<()> {
        let entry = &self.layout.files()[index];
        let mut hasher = checksum::FileCheck::declared(&entry.checksum, entry.size_bytes)?;
        let (file, mut bytes) = (
            self.descriptor(&*self.bind(index).ok()?, Access::Read).ok()?,
            Vec::new(),
        );
        let read = |block, bytes: &mut Vec<u8>| {
            let range = self.blocks().locate(block)?;
            pace(range.len.into()).then_some(())?;
            bytes.resize(range.len as usize, 0);
            file.read_exact_at(bytes, range.offset).ok()
        };
        for block in self.blocks().of_file(index) {
            read(block, &mut bytes)?;
            hasher.update(&bytes);
        }
        hasher.finish().ok()?;
        for block in self.blocks().of_file(index) {
            read(block, &mut bytes)?;
            self.write_block(block, &self.algorithm().digest(&bytes), &bytes)
                .ok()?;
        }
        Some(())
    }

    /// Fails unless the final path is as it was when the transfer began: free, or the unchanged adopted directory.
    pub(super) fn check_final_path(&self) -> Result<(), StoreError> {
        let path = self.final_path().to_owned();
        let Some(adopted) = self.dir.survey() else {
            return match path.symlink_metadata() {
                Ok(_) => Err(StoreError::FinalFolderExists { path }),
                Err(_) => Ok(()),
            };
        };
        match survey(&path, self.manifest())? {
            Some((_, now)) if now == *adopted => Ok(()),
            _ => Err(self.disturbed(&path)),
        }
    }
}
