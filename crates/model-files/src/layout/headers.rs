//! What the first or last bytes of a file of weights say about its length and its tensors.

use mooncake_codec::safetensors::{self, Entry};
use std::{collections::BTreeMap, io::ErrorKind, ops::Range};

/// The most that is read of one header, or of a document such as an index.
pub(super) const MAX_READ_BYTES: u64 = 32 << 20;
/// The largest ONNX file that is searched for external data. A larger one is assumed to hold its own weights.
const MAX_GRAPH_BYTES: u64 = 8 << 20;
const MAX_DATA_FILES: usize = 1024;
/// The first bytes of Git LFS and Xet pointer files, which replace large files in a git repository.
const POINTER_STARTS: [&[u8]; 2] = [
    b"version https://git-lfs.github.com/spec/",
    b"version https://hf.co/spec/xet/",
];
const ZIP_START: &[u8] = b"PK\x03\x04";
const ZIP_END: &[u8] = b"PK\x05\x06";
/// The size of the record that ends a ZIP file, without a comment and with the longest one.
const ZIP_END_BYTES: Range<usize> = 22..22 + 0xffff;

/// The number of tensor elements, by data type.
pub(super) type Numbers = BTreeMap<String, u64>;
/// The maximum number of data types that are counted in one file. About twenty exist.
const MAX_TYPES: usize = 64;

pub(super) fn count(numbers: &mut Numbers, dtype: &str, count: u64) {
    if numbers.len() < MAX_TYPES {
        let sum = numbers
            .entry(mooncake_proto::text::cut(dtype).into())
            .or_default();
        *sum = sum.saturating_add(count);
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Header {
    /// Not in a format that says how long it is.
    Unknown,
    /// These bytes must be read to decide.
    Needs(Range<u64>),
    Whole,
    /// A complete safetensors file, with its tensors' names in sorted order.
    Safetensors {
        tensors: Vec<String>,
        is_mlx: bool,
        /// Whether the file has the placeholders that ZeRO-3 or FSDP leaves for weights that it has not gathered.
        is_partitioned: bool,
        numbers: Numbers,
    },
    /// A complete GGUF file.
    Gguf {
        architecture: Option<String>,
        numbers: Numbers,
    },
    /// A complete ONNX graph, which needs these files with at least these lengths.
    Onnx(BTreeMap<String, u64>),
    /// The file does not have the length that it declares, which is given if it is known.
    Cut(Option<u64>),
    LfsPointer,
}

/// Parses a header or trailer. `bytes` start at `offset` of a file in this format.
pub(super) fn parse(format: Option<&str>, size_bytes: u64, offset: u64, bytes: &[u8]) -> Header {
    match format {
        _ if offset > 0 => zip_end(bytes),
        _ if POINTER_STARTS.iter().any(|start| bytes.starts_with(start)) => Header::LfsPointer,
        Some("safetensors") => safetensors(size_bytes, bytes).unwrap_or(Header::Unknown),
        Some("gguf") => gguf(size_bytes, bytes),
        Some("onnx") => match onnx_graph_end(bytes) {
            None => Header::Unknown,
            Some(end) if end > size_bytes => Header::Cut(Some(end)),
            Some(_) if size_bytes > MAX_GRAPH_BYTES => Header::Whole,
            Some(_) if (bytes.len() as u64) < size_bytes => Header::Needs(0..size_bytes),
            Some(_) => Header::Onnx(external_data(bytes)),
        },
        _ if !bytes.starts_with(ZIP_START) => Header::Unknown,
        _ if bytes.len() as u64 == size_bytes => zip_end(bytes),
        _ => Header::Needs(size_bytes.saturating_sub(ZIP_END_BYTES.end as u64).max(1)..size_bytes),
    }
}

fn safetensors(size_bytes: u64, bytes: &[u8]) -> Option<Header> {
    let (length, json) = bytes.split_first_chunk()?;
    let length = Some(u64::from_le_bytes(*length)).filter(|length| *length <= MAX_READ_BYTES - 8)?;
    json.starts_with(b"{").then_some(())?;
    if (json.len() as u64) < length {
        return Some(if 8 + length > size_bytes {
            Header::Cut(None)
        } else {
            Header::Needs(0..8 + length)
        });
    }
    let mut entries = BTreeMap::new();
    let header = safetensors::read::<Vec<u64>, serde_json::Value>(bytes, |name, entry| {
        entries.insert(name, entry);
        Ok(())
    })
    .ok()?;
    let (mut tensors, mut data_bytes) = (Vec::new(), 0);
    let (mut numbers, mut has_flat_embedding, mut has_matrix, mut empty_weights) =
        (Numbers::new(), false, false, 0);
    for (
        name,
        Entry {
            dtype,
            shape,
            data_offsets,
        },
    ) in entries
    {
        let Some((_, end)) = data_offsets else {
            continue;
        };
        // An exporter gives an empty type to a tensor that it has skipped. No loader opens such a file.
        if dtype.as_deref() == Some("") {
            return None;
        }
        has_flat_embedding |= shape.len() == 1
            && name.ends_with("embed_tokens.weight")
            && matches!(dtype.as_deref(), Some("F32" | "F16" | "BF16"));
        has_matrix |= shape.len() > 1;
        empty_weights += usize::from(shape == [0] && (name.ends_with(".weight") || name.ends_with("_proj")));
        tensors.push(name);
        count(
            &mut numbers,
            &dtype.unwrap_or_default(),
            shape.into_iter().fold(1, u64::saturating_mul),
        );
        data_bytes = end.max(data_bytes);
    }
    Some(match data_bytes.saturating_add(header.data_start) {
        declared if declared == size_bytes => Header::Safetensors {
            tensors,
            is_mlx: header
                .metadata
                .is_some_and(|metadata| metadata["format"] == "mlx"),
            // One empty weight beside whole matrices can be an unused placeholder.
            is_partitioned: has_flat_embedding || empty_weights > usize::from(has_matrix),
            numbers,
        },
        declared => Header::Cut(Some(declared)),
    })
}

fn gguf(size_bytes: u64, bytes: &[u8]) -> Header {
    match mooncake_codec::GgufHeader::read(&mut &bytes[..]) {
        Ok(header) if header.length > size_bytes => Header::Cut(Some(header.length)),
        Ok(header) => Header::Gguf {
            architecture: header.architecture,
            numbers: header
                .numbers
                .into_iter()
                .map(|(name, count)| (name.into(), count))
                .collect(),
        },
        Err(error)
            if error.kind() != ErrorKind::UnexpectedEof
                || !bytes.starts_with(b"GGUF\x03") && !bytes.starts_with(b"GGUF\x02") =>
        {
            Header::Unknown
        }
        Err(_) => match bytes.len() as u64 {
            read if read == size_bytes => Header::Cut(None),
            MAX_READ_BYTES.. => Header::Unknown,
            // Read more. The header includes the tokenizer, and does not declare its own length.
            read => Header::Needs(0..(8 * read).clamp(1 << 20, MAX_READ_BYTES).min(size_bytes)),
        },
    }
}

/// Checks that a PyTorch file is complete. It is a ZIP archive, so its directory must be at the end.
fn zip_end(tail: &[u8]) -> Header {
    let mut records = tail.windows(ZIP_END_BYTES.start).rev();
    match records.any(|record| record.starts_with(ZIP_END)) {
        true => Header::Whole,
        false => Header::Cut(None),
    }
}

/// The least length of an ONNX file. It is a protobuf message: the IR version, up to five short fields, and then the
/// graph with its length.
fn onnx_graph_end(bytes: &[u8]) -> Option<u64> {
    const GRAPH: u64 = 7;
    let varint = |at: &mut u64| {
        let rest = bytes.get(usize::try_from(*at).ok()?..)?;
        let digits = &rest[..=rest.iter().take(9).position(|byte| *byte < 0x80)?];
        *at += digits.len() as u64;
        Some(
            digits
                .iter()
                .rfold(0, |value, digit| value << 7 | u64::from(digit & 0x7f)),
        )
    };
    matches!(bytes, [0x08, 3..32, ..]).then_some(())?;
    let (mut at, mut field) = (2, 1);
    while field < GRAPH {
        let (key, value) = (varint(&mut at)?, varint(&mut at)?);
        field = Some(key >> 3).filter(|next| (field + 1..=GRAPH).contains(next))?;
        match (field, key & 7) {
            (5, 0) => {}
            (_, 2) => at = at.checked_add(value)?,
            _ => return None,
        }
    }
    // Add one byte, because at least one operator set must follow the graph.
    at.checked_add(1)
}

/// The external files that an ONNX model's tensors refer to, each with its least length. Tensors can be nested at any
/// depth, so this scans for the `location` key.
fn external_data(mut bytes: &[u8]) -> BTreeMap<String, u64> {
    /// Parses one short `TensorProto.external_data` entry into its key, its value, and the remaining bytes.
    fn entry(bytes: &[u8]) -> Option<(&[u8], &str, &[u8])> {
        let (entry, rest) = field(0x6a, bytes)?;
        let (key, value) = field(0x0a, entry)?;
        Some((key, str::from_utf8(field(0x12, value)?.0).ok()?, rest))
    }
    fn field(tag: u8, bytes: &[u8]) -> Option<(&[u8], &[u8])> {
        match bytes {
            [own, len @ 0..0x80, rest @ ..] if *own == tag => rest.split_at_checked((*len).into()),
            _ => None,
        }
    }
    let mut files = BTreeMap::<String, u64>::new();
    while !bytes.is_empty() && files.len() < MAX_DATA_FILES {
        let Some((b"location", path, rest)) = entry(bytes) else {
            bytes = &bytes[1..];
            continue;
        };
        let mut end = 0u64;
        bytes = rest;
        while let Some((b"offset" | b"length", number, rest)) = entry(bytes) {
            (end, bytes) = (end.saturating_add(number.parse().unwrap_or(0)), rest);
        }
        // The entries apply only if the `data_location` field that follows is `EXTERNAL`.
        if bytes.starts_with(&[0x70, 1]) && !path.contains("..") && !path.contains('\\') {
            let known = files.entry(path.trim_start_matches("./").into()).or_default();
            *known = end.max(*known);
        }
    }
    files
}
