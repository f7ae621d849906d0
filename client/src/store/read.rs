//! Reads verified blocks and objects, from staging or from the published directory.

use super::{
    bulk,
    descriptors::Access,
    local_copy::LocalCopy,
    recent::{Reader, ReaderGuard},
    state::Place,
    types::ObjectRange,
    version::Version,
};
use bytes::Bytes;
use mooncake_model_files::Declarations;
use mooncake_proto::{api::ModelSummary, manifest::BlockRange};
use rustix::fs::{Advice, OFlags};
use std::{fs::File, io, num::NonZeroU64, os::unix::fs::FileExt, path::PathBuf, sync::Arc, time::Instant};

impl LocalCopy {
    /// Returns a shared descriptor for this version of a file, and opens one if none is cached.
    pub(super) fn descriptor(&self, version: &Version, access: Access) -> io::Result<Arc<File>> {
        if let Some(file) = self.context.descriptors.get(version.id, access) {
            return Ok(file);
        }
        let write = access != Access::Read;
        let writer = write.then(|| {
            version.open_writer(self.layout.staging_path(), || {
                self.dir.open_version(version, false)
            })
        });
        let file = writer
            .flatten()
            .map_or_else(|| self.dir.open_version(version, write), Ok)?;
        if access == Access::Direct {
            rustix::fs::fcntl_setfl(&file, rustix::fs::fcntl_getfl(&file)? | OFlags::DIRECT)?;
        }
        Ok(self.share_descriptor(version, file, access))
    }

    pub(super) fn share_descriptor(&self, version: &Version, file: File, access: Access) -> Arc<File> {
        // Uploads must not update the access time: under `relatime`, that would hide real reads for a day. Setting the
        // flag fails on another user's file, which is ignored.
        let _ = rustix::fs::fcntl_getfl(&file)
            .and_then(|flags| rustix::fs::fcntl_setfl(&file, flags | OFlags::NOATIME));
        if self.is_direct() && !self.is_adopted(version.index) {
            // The kernel's read-ahead would cache blocks that will later be written with direct I/O.
            let _ = rustix::fs::fadvise(&file, 0, None, Advice::Random);
        }
        let file = Arc::new(file);
        self.context
            .descriptors
            .insert(self.id, version.id, file.clone(), access);
        file
    }

    /// A file in staging, for a test to damage.
    #[cfg(test)]
    pub(crate) fn file(&self, index: usize) -> io::Result<Arc<File>> {
        self.descriptor(&*self.bind(index)?, Access::Write)
    }

    /// Keeps directly written blocks in memory for `reader`, until the guard is dropped.
    pub(crate) fn keep_recent(&self, reader: Reader) -> ReaderGuard {
        self.context.recent.add_reader(self.id, reader)
    }

    /// A verified block, if it is still in memory. Does not block.
    pub(crate) fn recent(&self, block: u32, reader: Reader) -> Option<Bytes> {
        self.context
            .recent
            .get((self.id, block), self.digest(block)?, reader)
    }

    /// The current path of the data directory.
    pub(crate) fn directory(&self) -> PathBuf {
        match self.is_published() {
            true => self.final_path().to_owned(),
            false => self.layout.data_path(),
        }
    }

    pub(crate) fn file_path(&self, index: usize) -> PathBuf {
        let dir = match self.is_adopted(index) {
            true => self.final_path().to_owned(),
            false => self.directory(),
        };
        dir.join(&self.layout.files()[index].path)
    }

    /// Reads a verified block from staging or from the published directory.
    pub fn read_block(&self, block: u32) -> io::Result<Vec<u8>> {
        let (file, offset, len) = self.block_file(block)?;
        let mut bytes = vec![0; len as usize];
        file.read_exact_at(&mut bytes, offset)?;
        Ok(bytes)
    }

    /// Passes a verified block to a checksum. A block that is cached in memory or inherited is passed whole, and any
    /// other in pieces that fit `scratch`.
    pub(crate) fn read_pieces(
        &self,
        block: u32,
        scratch: &mut [u8],
        mut consume: impl FnMut(&[u8]),
    ) -> io::Result<()> {
        let recent = self.recent(block, Reader::Checksum);
        if let Some(bytes) = recent.or_else(|| self.read_inherited(block)) {
            consume(&bytes);
            return Ok(());
        }
        let (file, mut offset, len) = self.block_file(block)?;
        if self.is_direct() {
            self.read_ahead(block + 1);
        }
        let end = offset + u64::from(len);
        while offset < end {
            let piece = scratch.len().min((end - offset) as usize);
            file.read_exact_at(&mut scratch[..piece], offset)?;
            consume(&scratch[..piece]);
            offset += piece as u64;
        }
        Ok(())
    }

    /// The open file, offset and length of a verified block, for calls such as `sendfile`.
    pub(crate) fn block_file(&self, block: u32) -> io::Result<(Arc<File>, u64, u32)> {
        let (file, range) = self.open_block(block)?;
        // `share_descriptor` has turned the kernel's read-ahead off.
        if self.is_direct() && bulk::read_ahead(&file, bulk::bytes_of(range)) {
            self.if_staging(|staging| staging.note_waiting_reader(Instant::now()));
        }
        Ok((file, range.offset, range.len))
    }

    fn open_block(&self, block: u32) -> io::Result<(Arc<File>, BlockRange)> {
        let not_held = || {
            let message = format!("block {block} of {} is not held here", self.model());
            io::Error::new(io::ErrorKind::NotFound, message)
        };
        let range = self.blocks().locate(block).ok_or_else(not_held)?;
        let file = self.locks.state().files()[range.file].clone();
        let version = file
            .versions()
            .find(|version| version.has(block))
            .ok_or_else(not_held)?;
        Ok((self.descriptor(version, Access::Read)?, range))
    }

    /// Starts read-ahead for a verified block that will be sent soon. Blocks only on metadata.
    pub(crate) fn read_ahead(&self, block: u32) {
        if self.recent(block, Reader::Peer).is_none()
            && let Ok((file, range)) = self.open_block(block)
        {
            bulk::read_ahead(&file, bulk::bytes_of(range));
        }
    }

    /// Like [`Self::read_block`], but verifies the digest. Reports an unreadable or corrupt block to the checker.
    pub(crate) fn read_verified(&self, block: u32) -> io::Result<Vec<u8>> {
        let is_intact = |bytes: &[u8]| self.digest(block) == Some(self.algorithm().digest(bytes));
        let verify = |bytes: Vec<u8>| {
            is_intact(&bytes)
                .then_some(bytes)
                .ok_or_else(|| self.corrupt(block))
        };
        self.read_block(block)
            .and_then(verify)
            .inspect_err(|_| self.suspect(block))
    }

    pub(super) fn corrupt(&self, block: u32) -> io::Error {
        let message = format!("block {block} of {} does not match its digest", self.model());
        io::Error::new(io::ErrorKind::InvalidData, message)
    }

    /// Fills `bytes` from a published file, unverified, and returns whether it could. Does not mark the model as used.
    pub(crate) fn read_at(&self, index: usize, offset: u64, bytes: &mut [u8]) -> bool {
        let read = |file: &File| {
            // A file that is opened for each read gets no read-ahead from the kernel.
            let _ = rustix::fs::fadvise(
                file,
                offset,
                NonZeroU64::new(2 * bytes.len() as u64),
                Advice::WillNeed,
            );
            file.read_exact_at(bytes, offset)
        };
        let result = self
            .version(Place::Final, index)
            .map(|version| self.with_own_file(&version, read));
        matches!(result, Some(Ok(Some(()))))
    }

    /// Reads a published block into `bytes`, and returns whether it is intact. Does not mark the model as used.
    pub(crate) fn read_published(&self, block: u32, bytes: &mut Vec<u8>) -> bool {
        let range = self.layout.block_range(block);
        bytes.resize(range.len as usize, 0);
        self.read_at(range.file, range.offset, bytes)
            && self.sealed_digest(block) == Some(self.algorithm().digest(bytes))
    }

    /// The path and size of each file.
    pub(crate) fn sizes(&self) -> Vec<(&str, u64)> {
        let files = self.layout.files().iter();
        files.map(|file| (&*file.path, file.size_bytes)).collect()
    }

    /// Summarizes a published copy from its metadata files and headers. `None` while it is damaged. Blocking.
    pub(crate) fn summary(&self) -> Option<ModelSummary> {
        self.damage().is_none().then_some(())?;
        let (mut known, replacements) = (self.locks.summary(), self.replacements());
        if known.as_ref().is_none_or(|(then, _)| *then != replacements) {
            let (files, mut declared) = (self.sizes(), Declarations::default());
            for reads in [Declarations::documents, Declarations::headers] {
                let reads = reads(&mut declared, &files);
                declared
                    .serve(reads, |index, offset, bytes| self.read_at(index, offset, bytes))
                    .then_some(())?;
            }
            *known = Some((replacements, mooncake_model_files::summarize(&files, &declared)));
        }
        known.clone().map(|(_, summary)| summary)
    }

    /// Locates an object's bytes in the copy. `None` if the manifest has no such object. Blocking.
    pub(crate) fn object(&self, id: &str) -> Result<Option<ObjectRange>, super::StoreError> {
        let Some((file, chunk)) = self.context.manifests.get(&self.layout)?.find_object(id) else {
            return Ok(None);
        };
        let range = self.layout.files()[file].chunk_range(chunk);
        let held = self.locks.state().held().has_object(file, chunk);
        Ok(Some(ObjectRange {
            file,
            blocks: self.blocks().overlapping(file, range.clone()),
            range,
            held,
        }))
    }
}
