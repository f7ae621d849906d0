//! The encoding of one block: a sequence of pieces that together give its bytes. Numbers are little-endian.
//!
//! ```text
//! piece    mode u8, element width u8, decoded length u32
//!          modes 2 to 4: the base's file u32 and offset u64
//!          mode 4: the number of entries u32, and a plane of their gaps
//!          all but mode 2: one plane for each byte of an element, the lowest first
//! plane    length u32, and that many bytes: the plane itself if it is as long, otherwise a zstd frame
//! ```
//!
//! The format is part of the peer protocol, so a change needs a new value of `Encoding` there.

mod decode;
mod encode;
mod kernels;

pub use decode::{DecodeError, Decoder};
pub use encode::Encoder;

/// The maximum decoded size of a piece. At this size, its buffers stay in a core's cache, and each plane of 16-bit
/// elements fits in one zstd block.
const MAX_PIECE_BYTES: usize = 256 << 10;
/// The maximum number of pieces in a block. It is limited because each piece may cost a read of the base.
const MAX_PIECES: usize = 4096;
/// The maximum number of spans in a block. Even after they are split by size and at partial elements, they give fewer
/// than [`MAX_PIECES`] pieces.
pub(crate) const MAX_SPANS: usize = 2000;
/// The memory of one [`Encoder`] or [`Decoder`], whatever its input.
pub const SCRATCH_BYTES: usize = 2 << 20;

/// What the planes of a piece hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    /// The elements.
    Plain = 0,
    /// The elements rotated left by one bit, which puts an 8-bit exponent into one plane.
    Rotated = 1,
    /// There are no planes, because the bytes equal those of the base.
    Same = 2,
    /// The zigzag-coded differences from the base's elements.
    Dense = 3,
    /// Only the nonzero differences, each with the number of unchanged elements before it. A gap of more than 255
    /// elements is bridged with zero differences.
    Sparse = 4,
}

impl Mode {
    const ALL: [Self; 5] = [Self::Plain, Self::Rotated, Self::Same, Self::Dense, Self::Sparse];

    const fn has_base(self) -> bool {
        !matches!(self, Self::Plain | Self::Rotated)
    }
}
