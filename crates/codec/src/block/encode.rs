//! Chooses the shortest mode for each piece, from a sample of it.

use super::{
    MAX_PIECE_BYTES, Mode,
    kernels::{self, Kernels},
};
use crate::{Element, Location, Span};
use zstd_safe::{CCtx, CParameter, ParamSwitch, Strategy};

/// If more than one in this many elements has changed, the dense mode is about as short as the sparse one, and faster.
const SPARSE_RATIO: usize = 6;
/// A sample has this many runs of elements, spread over the piece.
const SAMPLE_RUNS: usize = 64;
const RUN_ELEMENTS: usize = 32;
/// A plane whose sample has more bits of entropy per byte is stored uncompressed. Random bytes measure 7.9 bits in a
/// sample of this size.
const INCOMPRESSIBLE_BITS: f32 = 7.7;
/// A shorter plane is not compressed, and a shorter piece uses no base. The zstd frame header or the base's location
/// would cost more than it saves.
const MIN_COMPRESSED_BYTES: usize = 32;

/// Encodes blocks. Reuse one encoder for many blocks, because it holds [`super::SCRATCH_BYTES`] of buffers.
pub struct Encoder {
    coder: Coder,
    new: Vec<u8>,
    old: Vec<u8>,
    planes: Vec<u8>,
    gaps: Vec<u8>,
    differences: Vec<u8>,
}

struct Coder {
    zstd: CCtx<'static>,
    frame: Vec<u8>,
}

impl Default for Encoder {
    fn default() -> Self {
        let mut zstd = CCtx::create();
        // Weights contain no repeated sequences. These settings make zstd's match finder skip them, which leaves only
        // its Huffman coder.
        for parameter in [
            CParameter::Strategy(Strategy::ZSTD_fast),
            CParameter::HashLog(6),
            CParameter::MinMatch(7),
            CParameter::WindowLog(17),
            CParameter::TargetLength(1 << 17),
            CParameter::LiteralCompressionMode(ParamSwitch::Enable),
            CParameter::ContentSizeFlag(false),
        ] {
            zstd.set_parameter(parameter).expect("within zstd's limits");
        }
        let [new, old, planes, frame] = [(); 4].map(|()| vec![0; MAX_PIECE_BYTES]);
        Self {
            coder: Coder { zstd, frame },
            new,
            old,
            planes,
            gaps: Vec::new(),
            differences: Vec::new(),
        }
    }
}

impl Encoder {
    /// Appends the encoding of the block that `spans` cover. `None` if the block cannot be read, or if `out` grows by
    /// `limit` bytes or more.
    ///
    /// `block` and `base` fill a buffer from a position and return whether they could. Without the base, a span is
    /// encoded alone.
    pub fn encode(
        &mut self,
        spans: &[Span],
        block: &mut dyn FnMut(usize, &mut [u8]) -> bool,
        base: &mut dyn FnMut(Location, &mut [u8]) -> bool,
        limit: usize,
        out: &mut Vec<u8>,
    ) -> Option<()> {
        let (end, mut position) = (out.len() + limit, 0);
        for span in spans {
            let mut done = 0;
            while done < span.len {
                let rest = (span.len - done).min(MAX_PIECE_BYTES);
                let element = if rest < span.element.width() {
                    Element::Byte
                } else {
                    span.element
                };
                let len = rest - rest % element.width();
                block(position, &mut self.new[..len]).then_some(())?;
                let at = span.base.map(|start| start.plus(done));
                let at = at.filter(|at| len >= MIN_COMPRESSED_BYTES && base(*at, &mut self.old[..len]));
                self.piece(len, element, at, out);
                (out.len() < end).then_some(())?;
                (done, position) = (done + len, position + len);
            }
        }
        Some(())
    }

    fn piece(&mut self, len: usize, element: Element, base: Option<Location>, out: &mut Vec<u8>) {
        let (new, old, width) = (&self.new[..len], &self.old[..len], element.width());
        let kernels = kernels::for_width(width).expect("the width of an element");
        let is_rotated = matches!(element, Element::Bf16 | Element::F32);
        let alone = if is_rotated { Mode::Rotated } else { Mode::Plain };
        let (gaps, differences) = (&mut self.gaps, &mut self.differences);
        gaps.clear();
        differences.clear();
        let mode = match base {
            None => alone,
            Some(_) if new == old => Mode::Same,
            Some(_) => {
                let (changed, dense_bits, alone_bits) = compare(&kernels, width, is_rotated, new, old);
                let limit = len / width / SPARSE_RATIO;
                if changed * SPARSE_RATIO as f32 <= 1.0
                    && (kernels.gather)(new, old, gaps, differences, limit)
                {
                    Mode::Sparse
                } else if dense_bits < alone_bits {
                    Mode::Dense
                } else {
                    alone
                }
            }
        };
        out.extend_from_slice(&[mode as u8, width as u8]);
        out.extend_from_slice(&(len as u32).to_le_bytes());
        if let Some(base) = base.filter(|_| mode.has_base()) {
            out.extend_from_slice(&base.file.to_le_bytes());
            out.extend_from_slice(&base.offset.to_le_bytes());
        }
        let planes = &mut self.planes[..if mode == Mode::Sparse {
            differences.len()
        } else {
            len
        }];
        match mode {
            Mode::Same => return,
            Mode::Plain | Mode::Rotated => (kernels.split)(new, is_rotated, planes),
            Mode::Dense => (kernels.subtract)(new, old, planes),
            Mode::Sparse => {
                out.extend_from_slice(&(gaps.len() as u32).to_le_bytes());
                self.coder.plane(gaps, out);
                (kernels.split)(differences, false, planes);
            }
        }
        for plane in planes.chunks(planes.len() / width) {
            self.coder.plane(plane, out);
        }
    }
}

impl Coder {
    fn plane(&mut self, plane: &[u8], out: &mut Vec<u8>) {
        let is_promising =
            plane.len() >= MIN_COMPRESSED_BYTES && entropy_bits(sample(plane, 1)) < INCOMPRESSIBLE_BITS;
        // Give zstd a buffer that is shorter than the plane, so that it fails unless compression saves space.
        let frame = &mut self.frame[..plane.len() - 1];
        let compressed = is_promising.then(|| self.zstd.compress2(frame, plane).ok());
        let bytes = compressed.flatten().map_or(plane, |len| &self.frame[..len]);
        out.extend_from_slice(&(bytes.len() as u32).to_le_bytes());
        out.extend_from_slice(bytes);
    }
}

fn sample(bytes: &[u8], width: usize) -> impl Iterator<Item = &[u8]> {
    let stride = (bytes.len() / width).div_ceil(SAMPLE_RUNS).max(RUN_ELEMENTS) * width;
    let runs = bytes.chunks(stride);
    runs.map(move |run| &run[..run.len().min(RUN_ELEMENTS * width)])
}

/// The Shannon entropy of the bytes in `runs`, in bits per byte.
fn entropy_bits<'a>(runs: impl IntoIterator<Item = &'a [u8]>) -> f32 {
    let (mut counts, mut total) = ([0u32; 256], 0.0);
    for run in runs {
        run.iter().for_each(|byte| counts[usize::from(*byte)] += 1);
        total += run.len() as f32;
    }
    let shares = counts
        .iter()
        .filter(|count| **count > 0)
        .map(|count| *count as f32 / total);
    shares.map(|share| -share * share.log2()).sum()
}

/// Estimates three values from a sample: the share of elements that changed, the bits per element of the differences,
/// and the bits per element without a base.
fn compare(kernels: &Kernels, width: usize, is_rotated: bool, new: &[u8], old: &[u8]) -> (f32, f32, f32) {
    let [new, old] = [new, old].map(|bytes| Vec::from_iter(sample(bytes, width)).concat());
    let (count, mut planes) = (new.len() / width, vec![0; new.len()]);
    let pairs = new.chunks(width).zip(old.chunks(width));
    let changed = pairs.filter(|(new, old)| new.iter().ne(*old)).count();
    let bits = |planes: &[u8]| planes.chunks(count).map(|plane| entropy_bits([plane])).sum();
    (kernels.subtract)(&new, &old, &mut planes);
    let dense_bits = bits(&planes);
    (kernels.split)(&new, is_rotated, &mut planes);
    (changed as f32 / count as f32, dense_bits, bits(&planes))
}
