//! Lossless compression of model weights, alone or as the difference from a base model. It does no I/O of its own.
//!
//! [`Tensors`] reads the header of a safetensors or GGUF file, and cuts a block of that file into [`Span`]s. With a
//! [`BaseIndex`], each span also says where the base model has the same tensor. An [`Encoder`] turns the spans into
//! self-describing pieces, so a [`Decoder`] needs no header. It checks no digest: that is up to its caller.

#![forbid(unsafe_code)]

mod block;
pub mod safetensors;
mod tensors;

pub use block::{DecodeError, Decoder, Encoder, SCRATCH_BYTES};
pub use tensors::{BaseIndex, Format, GgufHeader, Tensors};

/// How the numbers of a tensor are stored. All are little-endian.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Element {
    /// 8-bit numbers, quantized blocks and anything unknown.
    Byte,
    /// F16 and 16-bit integers.
    Bits16,
    /// Bfloat16.
    Bf16,
    /// 32-bit integers.
    Bits32,
    /// IEEE single precision.
    F32,
    /// F64 and 64-bit integers.
    Bits64,
}

impl Element {
    /// The size of one element in bytes.
    const fn width(self) -> usize {
        match self {
            Self::Byte => 1,
            Self::Bits16 | Self::Bf16 => 2,
            Self::Bits32 | Self::F32 => 4,
            Self::Bits64 => 8,
        }
    }
}

/// A position in a model.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Location {
    /// The index of the file in the model's manifest.
    pub file: u32,
    /// Bytes from the start of the file.
    pub offset: u64,
}

impl Location {
    /// The position at `offset` in a file.
    pub const fn new(file: u32, offset: u64) -> Self {
        Self { file, offset }
    }

    const fn plus(self, bytes: usize) -> Self {
        Self::new(self.file, self.offset.saturating_add(bytes as u64))
    }
}

/// A run of bytes of one tensor within a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    /// The length in bytes.
    pub len: usize,
    /// The type of the numbers.
    pub element: Element,
    /// Where the base has the same part of the same tensor.
    pub base: Option<Location>,
}

impl Span {
    /// A span of `len` bytes.
    pub const fn new(len: usize, element: Element, base: Option<Location>) -> Self {
        Self { len, element, base }
    }
}
