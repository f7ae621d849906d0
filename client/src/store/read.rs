//! Reads verified blocks and objects, from staging or from the published directory.

use super::{
    artifact::{Artifact, DATA, Phase},
    types::ObjectRange,
};
use mooncake_proto::digest::Hasher;
use std::{fs::File, io, os::unix::fs::FileExt, path::PathBuf, sync::Arc};

impl Artifact {
    /// The open data file `index`.
    pub(crate) fn file(&self, index: usize) -> io::Result<Arc<File>> {
        self.plumbing.files.get(self.id, index, || {
            let write = matches!(self.state.lock().phase, Phase::Staging);
            self.open_file(index, write)
        })
    }

    /// Where the data folder is now.
    pub(crate) fn folder(&self) -> PathBuf {
        match self.state.lock().phase {
            Phase::Staged => self.final_path.clone(),
            _ => self.staging.join(DATA),
        }
    }

    pub(crate) fn file_path(&self, index: usize) -> PathBuf {
        let folder = match self.is_adopted(index) {
            true => self.final_path.clone(),
            false => self.folder(),
        };
        folder.join(&self.manifest.files[index].path)
    }

    /// The bytes of a verified block, from staging or from the published folder.
    pub fn read_block(&self, block: u32) -> io::Result<Vec<u8>> {
        let (file, offset, len) = self.block_file(block)?;
        let mut bytes = vec![0; len as usize];
        file.read_exact_at(&mut bytes, offset)?;
        Ok(bytes)
    }

    /// Adds a verified block's bytes to `hasher`, a piece at a time: no more of it than `scratch` is in memory.
    pub fn hash_block(&self, block: u32, hasher: &mut Hasher, scratch: &mut [u8]) -> io::Result<()> {
        self.read_pieces(block, scratch, |piece| {
            hasher.update(piece);
        })
    }

    /// Passes a verified block to `consume`, in pieces that fit `scratch`.
    pub(crate) fn read_pieces(
        &self,
        block: u32,
        scratch: &mut [u8],
        mut consume: impl FnMut(&[u8]),
    ) -> io::Result<()> {
        let (file, mut offset, len) = self.block_file(block)?;
        let end = offset + u64::from(len);
        while offset < end {
            let piece = scratch.len().min((end - offset) as usize);
            file.read_exact_at(&mut scratch[..piece], offset)?;
            consume(&scratch[..piece]);
            offset += piece as u64;
        }
        Ok(())
    }

    /// Where to read a verified block: the open file, offset and length. For `sendfile` and the like.
    pub fn block_file(&self, block: u32) -> io::Result<(Arc<File>, u64, u32)> {
        // Under one lock: if a repair is abandoned in between, the block would be read from the damaged file.
        let (held, patched) = {
            let state = self.state.lock();
            (state.has(block), state.is_patched(block))
        };
        let range = self.blocks.locate(block).filter(|_| held);
        let range = range.ok_or_else(|| {
            io::Error::new(
                io::ErrorKind::NotFound,
                format!("block {block} of {} is not held here", self.model),
            )
        })?;
        let file = if patched {
            self.patched_file(range.file, block)
        } else {
            self.file(range.file)
        };
        Ok((file?, range.offset, range.len))
    }

    /// Fills `bytes` from a published file without verifying them, and returns whether it could. Not a use of the model.
    pub(crate) fn read_at(&self, file: usize, offset: u64, bytes: &mut [u8]) -> bool {
        let read = self.with_own_file(file, |file| file.read_exact_at(bytes, offset));
        matches!(read, Ok(Some(Ok(()))))
    }

    /// Where an object's bytes are; `None` if the manifest has no such object.
    pub fn object(&self, id: &str) -> Option<ObjectRange> {
        let (file, chunk) = self.manifest.find_object(id)?;
        let range = self.manifest.files[file].chunk_range(chunk);
        let held = self.state.lock().missing[self.first_object[file] + chunk as usize] == 0;
        Some(ObjectRange {
            file,
            blocks: self.blocks.overlapping(file, range.clone()),
            range,
            held,
        })
    }
}
