//! The header of a safetensors file. It is parsed as a stream, and only its tensors are kept.

use super::{MAX_TENSORS, Tensor, hash, malformed};
use crate::Element;
use serde::{
    Deserialize, Deserializer,
    de::{self, IgnoredAny, MapAccess, Visitor},
};
use std::{
    fmt,
    io::{self, Read},
};

#[derive(Deserialize)]
struct Entry {
    dtype: String,
    data_offsets: (u64, u64),
}

/// The parser buffers a string, and an entry for each open bracket.
const MAX_STRING_BYTES: usize = 1 << 20;
const MAX_NESTING: usize = 128;

/// Passes JSON on, and fails where it would take the parser much memory.
struct Bounded<R>(R, Bounds);

#[derive(Default)]
struct Bounds {
    /// The length so far of the string that is open.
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

struct Header;

impl<'de> Visitor<'de> for Header {
    type Value = Vec<Tensor>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("tensors by name")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut tensors = Vec::new();
        while let Some(name) = map.next_key::<String>()? {
            if name == "__metadata__" {
                map.next_value::<IgnoredAny>()?;
                continue;
            }
            if tensors.len() == MAX_TENSORS {
                return Err(de::Error::custom("too many tensors"));
            }
            let Entry { dtype, data_offsets } = map.next_value()?;
            let element = match &*dtype {
                "BF16" => Element::Bf16,
                "F16" | "I16" | "U16" => Element::Bits16,
                "F32" | "C64" => Element::F32,
                "I32" | "U32" => Element::Bits32,
                "F64" | "I64" | "U64" => Element::Bits64,
                _ => Element::Byte,
            };
            tensors.push(Tensor {
                key: hash((name, dtype)),
                element,
                range: data_offsets.0..data_offsets.1,
            });
        }
        Ok(tensors)
    }
}

/// The offset of the data, and the tensors within it.
pub(super) fn read(reader: &mut impl Read) -> io::Result<(u64, Vec<Tensor>)> {
    let mut length = [0; 8];
    reader.read_exact(&mut length)?;
    let length = u64::from_le_bytes(length);
    let json = Bounded(reader.take(length), Bounds::default());
    let tensors = serde_json::Deserializer::from_reader(json).deserialize_map(Header)?;
    Ok((length.saturating_add(8), tensors))
}
