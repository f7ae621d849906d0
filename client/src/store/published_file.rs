//! Reads a published file for a client that checks nothing itself. Every byte is verified each time it is read.
//!
//! A piece is compared with the CRC that was noted when its block was written, which is many times faster than hashing and
//! needs no other part of the block. If the CRC is unknown, as after a restart, or does not match, the whole block is compared
//! with its sealed digest, and its CRCs are noted again.

use super::{bulk::bytes_of, crash::broken, local_copy::LocalCopy, state::Place, version::Version};
use crate::pieces::{PIECE_BYTES, PieceCrcs};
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

/// A verifying reader of one published file. It keeps one version of the file open, which also prevents eviction.
pub(crate) struct PublishedFile {
    copy: Arc<LocalCopy>,
    version: Arc<Version>,
    file: File,
    /// The verified piece that was read last, and its offset.
    piece: Vec<u8>,
    offset: Option<u64>,
}

impl LocalCopy {
    /// The CRCs of a file's pieces, starting with the piece at `offset`. Zero means unknown.
    fn crcs_from<'a>(&self, version: &'a Version, offset: u64) -> &'a [AtomicU32] {
        let size_bytes = self.layout.files()[version.index].size_bytes;
        let unknown = || {
            (0..size_bytes.div_ceil(PIECE_BYTES))
                .map(|_| AtomicU32::new(0))
                .collect()
        };
        &version.crcs.get_or_init(unknown)[(offset / PIECE_BYTES) as usize..]
    }

    /// Stores the CRCs of a block's pieces. The caller must have verified the block's digest.
    pub(super) fn note_crcs(&self, version: &Version, block: u32, found: &PieceCrcs) {
        let noted = self.crcs_from(version, self.layout.block_range(block).offset);
        for (noted, &crc) in noted.iter().zip(&found.crcs) {
            noted.store(crc.max(1), Ordering::Relaxed);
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
            file: self.dir.open_version(&version, false)?,
            copy: self.clone(),
            version,
            piece: Vec::new(),
            offset: None,
        })
    }
}

impl PublishedFile {
    /// Reads the start of a non-empty range, up to the end of the piece that contains it. Reports a bad block to the
    /// checker. Blocking.
    pub(crate) fn read(&mut self, range: Range<u64>) -> io::Result<&[u8]> {
        let offset = range.start - range.start % PIECE_BYTES;
        if self.offset != Some(offset) {
            self.offset = None;
            self.copy.check_open().map_err(io::Error::other)?;
            let block = self
                .copy
                .blocks()
                .overlapping(self.version.index, offset..offset + 1)
                .start;
            self.load(block, offset)
                .inspect_err(|_| self.copy.suspect(block))?;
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
                return Err(self.copy.corrupt(block));
            }
        }
        Ok(())
    }

    /// Reads a piece if its CRC is known, and returns whether it matches.
    fn read_if_noted(&mut self, offset: u64) -> io::Result<bool> {
        let noted = self.copy.crcs_from(&self.version, offset)[0].load(Ordering::Relaxed);
        Ok(noted != 0 && crc32fast::hash(self.read_piece(offset)?).max(1) == noted)
    }

    /// Compares a block with its sealed digest, and notes its CRCs.
    fn verify(&mut self, block: u32) -> io::Result<()> {
        let (mut hasher, mut crcs) = (self.copy.algorithm().hasher(), PieceCrcs::default());
        for offset in bytes_of(self.copy.layout.block_range(block)).step_by(PIECE_BYTES as usize) {
            let piece = self.read_piece(offset)?;
            crcs.update(piece);
            hasher.update(piece);
        }
        if self.copy.sealed_digest(block) != Some(hasher.finish()) && !broken("read::skip_digest") {
            return Err(self.copy.corrupt(block));
        }
        self.copy.note_crcs(&self.version, block, &crcs);
        Ok(())
    }

    fn read_piece(&mut self, offset: u64) -> io::Result<&[u8]> {
        let size_bytes = self.copy.layout.files()[self.version.index].size_bytes;
        self.piece
            .resize(PIECE_BYTES.min(size_bytes - offset) as usize, 0);
        self.file.read_exact_at(&mut self.piece, offset)?;
        Ok(&self.piece)
    }
}
