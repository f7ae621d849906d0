//! Checksums of pieces. A piece is the part of a block that the hub endpoint reads, checks and sends in one step.

/// The size of a piece, which fits in a core's cache. Every block size is a multiple of it.
pub(crate) const PIECE_BYTES: u64 = 256 << 10;
const _: () = assert!(*mooncake_proto::manifest::BLOCK_SIZE_RANGE.start() as u64 >= PIECE_BYTES);

/// The CRC-32 of each piece of a block.
///
/// Feed the bytes to this before feeding them to the block's hasher. A correct block digest then also proves the CRCs
/// correct, even if a bit of the buffer flips in between.
#[derive(Clone, Debug, Default)]
pub(crate) struct PieceCrcs {
    pub(crate) crcs: Vec<u32>,
    /// The number of bytes still needed to complete the last piece.
    missing_bytes: usize,
}

impl PieceCrcs {
    /// Adds the block's next bytes.
    pub(crate) fn update(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            if self.missing_bytes == 0 {
                self.crcs.push(0);
                self.missing_bytes = PIECE_BYTES as usize;
            }
            let (part, rest) = bytes.split_at(bytes.len().min(self.missing_bytes));
            let crc = self.crcs.last_mut().expect("a piece has begun");
            let mut hasher = crc32fast::Hasher::new_with_initial(*crc);
            hasher.update(part);
            *crc = hasher.finalize();
            self.missing_bytes -= part.len();
            bytes = rest;
        }
    }
}
