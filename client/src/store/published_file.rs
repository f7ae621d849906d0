//! Reads a published file for a client that checks nothing itself. Every byte is verified each time it is read.
//!
//! A CRC of each piece is noted whenever a block that matches its digest is in memory. Comparing a piece with its CRC is many
//! times faster than hashing, and needs no other part of the block. A piece without a matching CRC, as after a restart, has
//! its whole block compared with the sealed digest.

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
        Arc, OnceLock,
        atomic::{AtomicU32, Ordering},
    },
};

/// Fits a core's cache. Every block size is a multiple of it.
pub(crate) const PIECE_BYTES: u64 = 256 << 10;
const _: () = assert!(*mooncake_proto::manifest::BLOCK_SIZE_RANGE.start() as u64 >= PIECE_BYTES);

/// The CRCs of one file's pieces. Zero stands for an unknown one.
#[derive(Debug, Default)]
pub(super) struct PieceChecksums(OnceLock<Box<[AtomicU32]>>);

fn checksum(piece: &[u8]) -> u32 {
    crc32fast::hash(piece).max(1)
}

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
    fn piece_checksum<'a>(&self, version: &'a Version, offset: u64) -> &'a AtomicU32 {
        let pieces = self.manifest.files[version.index]
            .size_bytes
            .div_ceil(PIECE_BYTES);
        let unknown = || (0..pieces).map(|_| AtomicU32::new(0)).collect();
        &version.checksums.0.get_or_init(unknown)[(offset / PIECE_BYTES) as usize]
    }

    /// Notes the CRCs of a verified block that starts at `offset`.
    pub(super) fn note_checksums(&self, version: &Version, offset: u64, block: &[u8]) {
        let offsets = (offset..).step_by(PIECE_BYTES as usize);
        for (piece, offset) in block.chunks(PIECE_BYTES as usize).zip(offsets) {
            self.piece_checksum(version, offset)
                .store(checksum(piece), Ordering::Relaxed);
        }
    }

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
        if !self.read_if_noted(offset)? {
            self.verify(block)?;
            if !self.read_if_noted(offset)? {
                return Err(self.artifact.corrupt(block));
            }
        }
        Ok(())
    }

    /// Reads a piece whose CRC is known, and returns whether it matches.
    fn read_if_noted(&mut self, offset: u64) -> io::Result<bool> {
        let noted = self
            .artifact
            .piece_checksum(&self.version, offset)
            .load(Ordering::Relaxed);
        Ok(noted != 0 && checksum(self.read_piece(offset)?) == noted)
    }

    /// Compares a block with its sealed digest, and notes its CRCs.
    fn verify(&mut self, block: u32) -> io::Result<()> {
        let (mut hasher, mut found) = (self.artifact.algorithm.hasher(), Vec::new());
        for offset in bytes_of(self.artifact.block_range(block)).step_by(PIECE_BYTES as usize) {
            let piece = self.read_piece(offset)?;
            found.push((offset, checksum(piece)));
            hasher.update(piece);
        }
        if self.artifact.sealed_digest(block) != Some(hasher.finish()) && !broken("read::skip_digest") {
            return Err(self.artifact.corrupt(block));
        }
        for (offset, crc) in found {
            self.artifact
                .piece_checksum(&self.version, offset)
                .store(crc, Ordering::Relaxed);
        }
        Ok(())
    }

    fn read_piece(&mut self, offset: u64) -> io::Result<&[u8]> {
        let size_bytes = self.artifact.manifest.files[self.version.index].size_bytes;
        self.piece
            .resize(PIECE_BYTES.min(size_bytes - offset) as usize, 0);
        self.file.read_exact_at(&mut self.piece, offset)?;
        Ok(&self.piece)
    }
}
