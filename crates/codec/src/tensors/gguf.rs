//! The header of a GGUF file. It is parsed as a stream, and only its tensors are kept.

use super::{MAX_TENSORS, Tensor, hash, malformed};
use crate::Element;
use std::{
    collections::BTreeMap,
    io::{self, Read},
};

const DEFAULT_ALIGNMENT: u64 = 32;
/// The maximum length of a metadata key in GGUF. The limit for tensor names is lower.
const MAX_NAME_BYTES: u64 = 65_535;
const MAX_DIMENSIONS: u32 = 8;
const MAX_NESTING: usize = 4;
/// Types of metadata values.
const UINT32: u32 = 4;
const STRING: u32 = 8;
const ARRAY: u32 = 9;

struct Header<'a, R> {
    reader: &'a mut R,
    position: u64,
}

impl<R: Read> Header<'_, R> {
    fn fill(&mut self, bytes: &mut [u8]) -> io::Result<()> {
        self.position += bytes.len() as u64;
        self.reader.read_exact(bytes)
    }

    fn u32(&mut self) -> io::Result<u32> {
        let mut bytes = [0; 4];
        self.fill(&mut bytes).map(|()| u32::from_le_bytes(bytes))
    }

    fn u64(&mut self) -> io::Result<u64> {
        let mut bytes = [0; 8];
        self.fill(&mut bytes).map(|()| u64::from_le_bytes(bytes))
    }

    fn name(&mut self) -> io::Result<Vec<u8>> {
        let len = Some(self.u64()?).filter(|len| *len <= MAX_NAME_BYTES);
        let mut name = vec![0; len.ok_or_else(|| malformed("a name is too long"))? as usize];
        self.fill(&mut name).map(|()| name)
    }

    /// Skips a metadata value. Every value takes at least one byte, so the reader's limit bounds the time for any
    /// array.
    fn skip_value(&mut self, kind: u32, depth: usize) -> io::Result<()> {
        let mut len = match kind {
            0 | 1 | 7 => 1,
            2 | 3 => 2,
            4..=6 => 4,
            10..=12 => 8,
            STRING => self.u64()?,
            ARRAY if depth < MAX_NESTING => {
                let (kind, count) = (self.u32()?, self.u64()?);
                return (0..count).try_for_each(|_| self.skip_value(kind, depth + 1));
            }
            _ => return Err(malformed("a value has an unknown type or is nested too deeply")),
        };
        while len > 0 {
            let part = len.min(256);
            self.fill(&mut [0; 256][..part as usize])?;
            len -= part;
        }
        Ok(())
    }
}

/// The number of elements in one quantization block of a tensor type, and that block's size in bytes.
fn block(kind: u32) -> Option<(u64, u64)> {
    Some(match kind {
        24 => (1, 1),
        1 | 25 | 30 => (1, 2),
        0 | 26 => (1, 4),
        27 | 28 => (1, 8),
        39 => (32, 17),
        2 | 20 => (32, 18),
        3 => (32, 20),
        6 => (32, 22),
        7 => (32, 24),
        8 => (32, 34),
        10..=19 => (
            256,
            [84, 110, 144, 176, 210, 292, 66, 74, 98, 50][kind as usize - 10],
        ),
        21..=23 => (256, [110, 82, 136][kind as usize - 21]),
        29 => (256, 56),
        34 => (256, 54),
        35 => (256, 66),
        _ => return None,
    })
}

/// The tensor types by number. `-` is one that the format has dropped.
const TYPE_NAMES: &str = "F32 F16 Q4_0 Q4_1 - - Q5_0 Q5_1 Q8_0 Q8_1 Q2_K Q3_K Q4_K Q5_K Q6_K Q8_K IQ2_XXS IQ2_XS IQ3_XXS IQ1_S \
    IQ4_NL IQ3_S IQ2_S IQ4_XS I8 I16 I32 I64 F64 IQ1_M BF16 - - - TQ1_0 TQ2_0 - - - MXFP4";

/// What the header of a GGUF file says.
#[derive(Debug, Default)]
pub struct GgufHeader {
    /// The minimum length of the file in bytes. A tensor of an unknown type counts as empty.
    pub length: u64,
    /// The model's architecture, such as `llama`.
    pub architecture: Option<String>,
    /// The total number of tensor elements, by type name. Unknown types have an empty name.
    pub numbers: BTreeMap<&'static str, u64>,
}

impl GgufHeader {
    /// Parses the header at the start of `reader`, and reads nothing beyond it.
    pub fn read(reader: &mut impl Read) -> io::Result<Self> {
        let (data_start, tensors, header) = parse(reader)?;
        let end = tensors.iter().map(|tensor| tensor.range.end).max();
        let length = end.map_or(0, |end| end.saturating_add(data_start));
        Ok(Self { length, ..header })
    }
}

/// Returns the file offset at which the tensor data starts, and the tensors with ranges relative to it.
pub(super) fn read(reader: &mut impl Read, size_bytes: u64) -> io::Result<(u64, Vec<Tensor>)> {
    let (data_start, mut tensors, _) = parse(reader)?;
    // End each tensor where the next one starts, which also works for types of unknown size.
    let mut end = size_bytes.saturating_sub(data_start);
    tensors.sort_unstable_by_key(|tensor| tensor.range.start);
    for tensor in tensors.iter_mut().rev() {
        (tensor.range.end, end) = (end, tensor.range.start);
    }
    Ok((data_start, tensors))
}

fn parse(reader: &mut impl Read) -> io::Result<(u64, Vec<Tensor>, GgufHeader)> {
    let mut about = GgufHeader::default();
    let mut header = Header { reader, position: 0 };
    if header.u32()?.to_le_bytes() != *b"GGUF" || !matches!(header.u32()?, 2 | 3) {
        return Err(malformed("it is not little-endian GGUF of version 2 or 3"));
    }
    let (count, mut alignment) = (header.u64()?, DEFAULT_ALIGNMENT);
    for _ in 0..header.u64()? {
        match (&header.name()?[..], header.u32()?) {
            (b"general.alignment", UINT32) => alignment = header.u32()?.into(),
            (b"general.architecture", STRING) => about.architecture = String::from_utf8(header.name()?).ok(),
            (_, kind) => header.skip_value(kind, 0)?,
        }
    }
    if count > MAX_TENSORS as u64 || alignment == 0 {
        return Err(malformed("it has too many tensors, or an alignment of zero"));
    }
    let mut tensors = Vec::new();
    for _ in 0..count {
        let (name, dimensions) = (header.name()?, header.u32()?);
        if dimensions > MAX_DIMENSIONS {
            return Err(malformed("a tensor has too many dimensions"));
        }
        let numbers = (0..dimensions).try_fold(1u64, |product, _| {
            header.u64().map(|len| product.saturating_mul(len))
        })?;
        let (kind, offset) = (header.u32()?, header.u64()?);
        let type_name = TYPE_NAMES
            .split(' ')
            .nth(kind as usize)
            .filter(|name| *name != "-");
        let sum = about.numbers.entry(type_name.unwrap_or_default()).or_default();
        *sum = sum.saturating_add(numbers);
        let element = match kind {
            0 => Element::F32,
            1 | 25 => Element::Bits16,
            26 => Element::Bits32,
            27 | 28 => Element::Bits64,
            30 => Element::Bf16,
            _ => Element::Byte,
        };
        let len = block(kind).map_or(0, |(per_block, bytes)| {
            (numbers / per_block).saturating_mul(bytes)
        });
        tensors.push(Tensor {
            key: hash((name, kind)),
            element,
            range: offset..offset.saturating_add(len),
        });
    }
    Ok((header.position.next_multiple_of(alignment), tensors, about))
}
