//! A piece is the part of a block that the hub endpoint reads, checks and sends at once.

/// Fits a core's cache. Every block size is a multiple of it.
pub(crate) const PIECE_BYTES: u64 = 256 << 10;
const _: () = assert!(*mooncake_proto::manifest::BLOCK_SIZE_RANGE.start() as u64 >= PIECE_BYTES);

/// The CRC-32 of each piece of a block.
///
/// Pass bytes to it before the block's hasher gets them. A right digest then vouches for the CRCs, even if a bit of the buffer
/// flips in between.
#[derive(Clone, Debug, Default)]
pub(crate) struct PieceCrcs {
    pub(crate) crcs: Vec<u32>,
    /// What the last piece still lacks.
    missing_bytes: usize,
}

impl PieceCrcs {
    /// Takes the block's next bytes.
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
