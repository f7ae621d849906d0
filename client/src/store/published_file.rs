//! Reads a published file for a client that checks nothing itself. Every byte is verified each time it is read.
//!
//! The first read of a block compares it with its sealed digest, and notes a CRC of each piece. From then on a piece is
//! compared with its CRC, which is many times faster and needs no other part of the block.

use super::{
    artifact::{Artifact, Place},
    bulk::bytes_of,
    crash::broken,
    version::Version,
};
use std::{
    fs::File,
    io,
    ops::Range,
    os::unix::fs::FileExt,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
};

/// Fits a core's cache. Every block size is a multiple of it.
pub(crate) const PIECE_BYTES: u64 = 256 << 10;
const _: () = assert!(*mooncake_proto::manifest::BLOCK_SIZE_RANGE.start() as u64 >= PIECE_BYTES);

/// Keeps one version of the file open, which also prevents eviction.
pub(crate) struct PublishedFile {
    artifact: Arc<Artifact>,
    version: Arc<Version>,
    file: File,
    /// The verified piece that was read last, and its offset.
    piece: Vec<u8>,
    offset: Option<u64>,
}

impl Artifact {
    /// Fails if the file is known to be damaged. Blocks only for metadata.
    pub(crate) fn open_published(self: &Arc<Self>, index: usize) -> io::Result<PublishedFile> {
        self.check_file(index).map_err(io::Error::other)?;
        let version = self
            .version(Place::Final, index)
            .filter(|_| !self.is_wrong(index));
        let version = version.ok_or_else(|| io::Error::other("this node's copy is damaged"))?;
        Ok(PublishedFile {
            file: self.open_version(&version, false)?,
            artifact: self.clone(),
            version,
            piece: Vec::new(),
            offset: None,
        })
    }
}

impl PublishedFile {
    /// Returns the first bytes of a range that is not empty, up to the end of their piece. A bad block is reported. Blocking.
    pub(crate) fn read(&mut self, range: Range<u64>) -> io::Result<&[u8]> {
        let offset = range.start - range.start % PIECE_BYTES;
        if self.offset != Some(offset) {
            self.offset = None;
            self.artifact.check_open().map_err(io::Error::other)?;
            let block = self
                .artifact
                .blocks
                .overlapping(self.version.index, offset..offset + 1)
                .start;
            self.load(block, offset)
                .inspect_err(|_| self.artifact.suspect(block))?;
            self.offset = Some(offset);
        }
        Ok(self.loaded(range))
    }

    /// What [`Self::read`] has just returned for this range.
    pub(crate) fn loaded(&self, range: Range<u64>) -> &[u8] {
        let offset = self.offset.expect("a piece was read");
        &self.piece
            [(range.start - offset) as usize..(range.end - offset).min(self.piece.len() as u64) as usize]
    }

    fn load(&mut self, block: u32, offset: u64) -> io::Result<()> {
        let (version, size_bytes) = (
            self.version.clone(),
            self.artifact.manifest.files[self.version.index].size_bytes,
        );
        let unknown = || {
            (0..size_bytes.div_ceil(PIECE_BYTES))
                .map(|_| AtomicU32::new(0))
                .collect()
        };
        let checksums = version.checksums.get_or_init(unknown);
        let checksum = |offset: u64| &checksums[(offset / PIECE_BYTES) as usize];
        if checksum(offset).load(Ordering::Relaxed) == 0 {
            let (mut hasher, mut found) = (self.artifact.algorithm.hasher(), Vec::new());
            for offset in bytes_of(self.artifact.block_range(block)).step_by(PIECE_BYTES as usize) {
                found.push((offset, self.read_piece(offset, size_bytes)?));
                hasher.update(&self.piece);
            }
            if self.artifact.sealed_digest(block) != Some(hasher.finish()) && !broken("read::skip_digest") {
                return Err(self.artifact.corrupt(block));
            }
            found
                .into_iter()
                .for_each(|(offset, crc)| checksum(offset).store(crc, Ordering::Relaxed));
        }
        match self.read_piece(offset, size_bytes)? == checksum(offset).load(Ordering::Relaxed) {
            true => Ok(()),
            false => Err(self.artifact.corrupt(block)),
        }
    }

    /// Returns its CRC.
    fn read_piece(&mut self, offset: u64, size_bytes: u64) -> io::Result<u32> {
        self.piece
            .resize(PIECE_BYTES.min(size_bytes - offset) as usize, 0);
        self.file.read_exact_at(&mut self.piece, offset)?;
        Ok(crc32fast::hash(&self.piece).max(1))
    }
}
