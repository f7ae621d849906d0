//! Decodes a block from a peer. No input makes it allocate, or write outside the block.

use super::{MAX_PIECE_BYTES, MAX_PIECES, Mode, kernels};
use crate::Location;
use zstd_safe::DCtx;

/// Why a block cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// No encoder writes these bytes for a block of this length.
    #[error("the encoded block is malformed")]
    Malformed,
    /// The block refers to a part of the base that cannot be read.
    #[error("the base cannot be read")]
    Base,
}

use DecodeError::Malformed;

/// Decodes blocks. Reuse one decoder for many blocks, because it holds up to [`super::SCRATCH_BYTES`] of buffers.
pub struct Decoder {
    zstd: DCtx<'static>,
    planes: Vec<u8>,
    gaps: Vec<u8>,
    differences: Vec<u8>,
}

impl Default for Decoder {
    fn default() -> Self {
        let [planes, gaps, differences] = [(); 3].map(|()| vec![0; MAX_PIECE_BYTES]);
        Self {
            zstd: DCtx::create(),
            planes,
            gaps,
            differences,
        }
    }
}

impl Decoder {
    /// Decodes `encoded` into all of `block`. `base` must fill a buffer from a position in the base model, and return
    /// whether it could.
    pub fn decode(
        &mut self,
        encoded: &[u8],
        base: &mut dyn FnMut(Location, &mut [u8]) -> bool,
        mut block: &mut [u8],
    ) -> Result<(), DecodeError> {
        let mut input = Input(encoded);
        for _ in 0..MAX_PIECES {
            if block.is_empty() {
                break;
            }
            let len = self.piece(&mut input, base, block)?;
            block = &mut block[len..];
        }
        match block.is_empty() && input.0.is_empty() {
            true => Ok(()),
            false => Err(Malformed),
        }
    }

    /// Decodes one piece into the start of `out`, and returns the piece's decoded length.
    fn piece(
        &mut self,
        input: &mut Input<'_>,
        base: &mut dyn FnMut(Location, &mut [u8]) -> bool,
        out: &mut [u8],
    ) -> Result<usize, DecodeError> {
        let [mode, width] = input.array()?.map(usize::from);
        let (mode, len) = (*Mode::ALL.get(mode).ok_or(Malformed)?, input.length()?);
        let kernels = kernels::for_width(width).ok_or(Malformed)?;
        if !(1..=out.len().min(MAX_PIECE_BYTES)).contains(&len) || len % width != 0 {
            return Err(Malformed);
        }
        let (out, mut count) = (&mut out[..len], len / width);
        if mode.has_base() {
            let at = Location::new(
                u32::from_le_bytes(input.array()?),
                u64::from_le_bytes(input.array()?),
            );
            base(at, out).ok_or(DecodeError::Base)?;
        }
        match mode {
            Mode::Same => return Ok(len),
            Mode::Sparse => {
                count = Some(input.length()?)
                    .filter(|entries| (1..=count).contains(entries))
                    .ok_or(Malformed)?;
                input.plane(&mut self.zstd, &mut self.gaps[..count])?;
            }
            _ => {}
        }
        let planes = &mut self.planes[..count * width];
        for plane in planes.chunks_mut(count) {
            input.plane(&mut self.zstd, plane)?;
        }
        match mode {
            Mode::Dense => (kernels.add)(planes, out),
            Mode::Sparse => {
                let differences = &mut self.differences[..planes.len()];
                (kernels.join)(planes, false, differences);
                if !(kernels.scatter)(&self.gaps[..count], differences, out) {
                    return Err(Malformed);
                }
            }
            _ => (kernels.join)(planes, mode == Mode::Rotated, out),
        }
        Ok(len)
    }
}

struct Input<'a>(&'a [u8]);

impl Input<'_> {
    fn array<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        let (first, rest) = self.0.split_first_chunk().ok_or(Malformed)?;
        self.0 = rest;
        Ok(*first)
    }

    fn length(&mut self) -> Result<usize, DecodeError> {
        Ok(u32::from_le_bytes(self.array()?) as usize)
    }

    fn plane(&mut self, zstd: &mut DCtx<'_>, plane: &mut [u8]) -> Result<(), DecodeError> {
        let len = self.length()?;
        let bytes = self.0.split_off(..len).ok_or(Malformed)?;
        if len == plane.len() {
            plane.copy_from_slice(bytes);
        } else if zstd.decompress(plane, bytes) != Ok(plane.len()) {
            return Err(Malformed);
        }
        Ok(())
    }
}
