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

/// The most that a piece decodes to. Its buffers stay in a core's cache, and a 16-bit plane is one zstd block.
const MAX_PIECE_BYTES: usize = 256 << 10;
/// Each piece may cost a read of the base.
const MAX_PIECES: usize = 4096;
/// The spans of one block, so that with their cuts and odd ends they stay below [`MAX_PIECES`].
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
    /// Nothing: the bytes are the base's.
    Same = 2,
    /// The zigzag-coded differences from the base's elements.
    Dense = 3,
    /// Only the differences that are not zero, each with the number of elements that it skips. Zeros fill longer gaps.
    Sparse = 4,
}

impl Mode {
    const ALL: [Self; 5] = [Self::Plain, Self::Rotated, Self::Same, Self::Dense, Self::Sparse];

    const fn has_base(self) -> bool {
        !matches!(self, Self::Plain | Self::Rotated)
    }
}
