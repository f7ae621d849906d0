//! Lists the tensors of a safetensors file, within the memory that a node can spare during a transfer.

use super::{MAX_TENSORS, Tensor, hash, malformed};
use crate::{
    Element,
    safetensors::{self, Entry, Header},
};
use serde::de::IgnoredAny;
use std::io::{self, Read};

/// Limits on strings and nesting, because the JSON parser buffers a whole string, and an entry for each open bracket.
const MAX_STRING_BYTES: usize = 1 << 20;
const MAX_NESTING: usize = 128;

/// A reader that passes JSON through, and fails if parsing it would take too much memory.
struct Bounded<R>(R, Bounds);

#[derive(Default)]
struct Bounds {
    /// The length so far of the current string, or `None` outside a string.
    string: Option<usize>,
    is_escaped: bool,
    nesting: usize,
}

impl<R: Read> Read for Bounded<R> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let (len, bounds) = (self.0.read(bytes)?, &mut self.1);
        for byte in &bytes[..len] {
            match (bounds.string, byte) {
                (Some(_), b'"') if !bounds.is_escaped => bounds.string = None,
                (Some(len), _) => bounds.string = Some(len + 1),
                (None, b'"') => bounds.string = Some(0),
                (None, b'[' | b'{') => bounds.nesting += 1,
                (None, b']' | b'}') => bounds.nesting = bounds.nesting.saturating_sub(1),
                (None, _) => {}
            }
            bounds.is_escaped = *byte == b'\\' && !bounds.is_escaped;
            if bounds.string > Some(MAX_STRING_BYTES) || bounds.nesting > MAX_NESTING {
                return Err(malformed("a string is too long, or values are nested too deeply"));
            }
        }
        Ok(len)
    }
}

fn element(dtype: &str) -> Element {
    match dtype {
        "BF16" => Element::Bf16,
        "F16" | "I16" | "U16" => Element::Bits16,
        "F32" | "C64" => Element::F32,
        "I32" | "U32" => Element::Bits32,
        "F64" | "I64" | "U64" => Element::Bits64,
        _ => Element::Byte,
    }
}

/// Returns the file offset at which the tensor data starts, and the tensors with ranges relative to it.
pub(super) fn read(reader: &mut impl Read) -> io::Result<(u64, Vec<Tensor>)> {
    // The length prefix is not JSON, so it must not pass through `Bounded`.
    let mut length = [0; 8];
    reader.read_exact(&mut length)?;
    let reader = length.chain(Bounded(reader, Bounds::default()));
    let mut tensors = Vec::new();
    let header: Header<IgnoredAny> = safetensors::read(reader, |name, entry: Entry<IgnoredAny>| {
        if tensors.len() == MAX_TENSORS {
            return Err("too many tensors");
        }
        let dtype = entry.dtype.ok_or("missing field `dtype`")?;
        let (start, end) = entry.data_offsets.ok_or("missing field `data_offsets`")?;
        tensors.push(Tensor {
            element: element(&dtype),
            key: hash((name, dtype)),
            range: start..end,
        });
        Ok(())
    })?;
    Ok((header.data_start, tensors))
}
