//! Where a file's tensors are, and where a base model has the same ones.
//!
//! A wrong header only makes compression worse. It cannot lose data, because every byte of a block is in some span.

mod gguf;
mod safetensors;

pub use gguf::GgufHeader;

use crate::{Element, Location, Span, block::MAX_SPANS};
use std::{
    hash::{DefaultHasher, Hash, Hasher},
    io::{self, Read},
    ops::Range,
};

/// The maximum size of a header, which bounds the time to parse it. Large headers hold a tokenizer of about 10 MB.
const MAX_HEADER_BYTES: u64 = 32 << 20;
/// The maximum number of tensors in one file, and in a base model. Models with many experts have about 150,000 in all.
const MAX_TENSORS: usize = 1 << 18;

/// A file format whose header lists tensors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// A JSON header after its length.
    Safetensors,
    /// Versions 2 and 3, little-endian.
    Gguf,
}

impl Format {
    /// The format that the file's extension names.
    pub fn of(path: &str) -> Option<Self> {
        match &*path.rsplit_once('.')?.1.to_ascii_lowercase() {
            "safetensors" => Some(Self::Safetensors),
            "gguf" => Some(Self::Gguf),
            _ => None,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Tensor {
    /// A hash of the tensor's name and type. A collision only pairs the tensor with a useless base.
    key: u64,
    element: Element,
    range: Range<u64>,
}

/// The tensors of one file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tensors {
    /// Hashes of the file's directory and path, which tell equally named tensors apart.
    place: [u64; 2],
    /// The tensors in file order, without overlaps. The first entry stands for the header.
    tensors: Vec<Tensor>,
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

fn malformed(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

impl Tensors {
    /// Parses the header of the file at `path`, which `reader` gives from its start in small reads.
    pub fn read(path: &str, size_bytes: u64, reader: &mut dyn Read) -> io::Result<Self> {
        let mut reader = reader.take(size_bytes.min(MAX_HEADER_BYTES));
        let (data_start, mut tensors) = match Format::of(path) {
            Some(Format::Safetensors) => safetensors::read(&mut reader)?,
            Some(Format::Gguf) => gguf::read(&mut reader, size_bytes)?,
            None => return Err(malformed("the format has no known header")),
        };
        for Tensor { range, .. } in &mut tensors {
            *range = range.start.saturating_add(data_start)..range.end.saturating_add(data_start);
        }
        tensors.push(Tensor {
            key: hash("the header"),
            element: Element::Byte,
            range: 0..data_start,
        });
        tensors.retain(|tensor| !tensor.range.is_empty());
        tensors.sort_unstable_by_key(|tensor| tensor.range.start);
        let overlaps = tensors
            .windows(2)
            .any(|pair| pair[0].range.end > pair[1].range.start);
        if overlaps || tensors.last().is_some_and(|last| last.range.end > size_bytes) {
            return Err(malformed("the tensors overlap or exceed the file"));
        }
        tensors.shrink_to_fit();
        let directory = path.rsplit_once('/').map_or("", |(directory, _)| directory);
        Ok(Self {
            place: [hash(directory), hash(path)],
            tensors,
        })
    }

    /// The size of the tensor list in memory.
    pub fn memory_bytes(&self) -> usize {
        size_of_val(&self.tensors[..])
    }

    /// Cuts the block at this offset of the file into spans.
    pub fn spans(&self, offset: u64, len: usize, base: Option<&BaseIndex>) -> Vec<Span> {
        let (mut spans, mut at, end) = (Vec::new(), offset, offset.saturating_add(len as u64));
        let mut extend = |to: u64, element, base: Option<(Location, u64)>| {
            if to > at {
                let base = base.map(|(start, from)| start.plus((at - from) as usize));
                spans.push(Span::new((to - at) as usize, element, base));
                at = to;
            }
        };
        let first = self.tensors.partition_point(|tensor| tensor.range.end <= offset);
        let tensors = self.tensors[first..]
            .iter()
            .take_while(|tensor| tensor.range.start < end);
        for tensor in tensors.take(MAX_SPANS / 4 - 1) {
            let (start, stop) = (tensor.range.start, tensor.range.end.min(end));
            extend(start, Element::Byte, None);
            let width = tensor.element.width() as u64;
            let aligned = start + offset.saturating_sub(start).next_multiple_of(width);
            extend(aligned.min(stop), Element::Byte, None);
            // A tensor that has grown, such as an embedding with more tokens, begins like the base's.
            if let Some(old) = base.and_then(|base| base.find(tensor, self.place)) {
                let common = old.len - old.len % width;
                extend(
                    stop.min(start.saturating_add(common)),
                    tensor.element,
                    Some((old.at, start)),
                );
            }
            extend(stop, tensor.element, None);
        }
        extend(end, Element::Byte, None);
        spans
    }
}

/// The tensors of a base model, by name and type, whatever files they are in.
#[derive(Clone, Debug, Default)]
pub struct BaseIndex(Vec<BaseTensor>);

#[derive(Clone, Debug)]
struct BaseTensor {
    key: u64,
    place: [u64; 2],
    at: Location,
    len: u64,
}

impl BaseIndex {
    /// Builds the index from each file's position in the manifest and its tensors.
    pub fn new(files: impl Iterator<Item = (u32, Tensors)>) -> Self {
        let tensors = files.flat_map(|(file, Tensors { place, tensors })| {
            tensors
                .into_iter()
                .map(move |Tensor { key, range, .. }| BaseTensor {
                    key,
                    place,
                    at: Location::new(file, range.start),
                    len: range.end - range.start,
                })
        });
        let mut tensors = Vec::from_iter(tensors.take(MAX_TENSORS));
        tensors.sort_by_key(|tensor| (tensor.key, tensor.place));
        tensors.shrink_to_fit();
        Self(tensors)
    }

    /// Finds the base's tensor with the same name and type. It prefers a file of the same path, and then one in the
    /// same directory, because the components of a pipeline reuse tensor names.
    fn find(&self, tensor: &Tensor, place: [u64; 2]) -> Option<&BaseTensor> {
        let from = |place| {
            let at = self
                .0
                .partition_point(|other| (other.key, other.place) < (tensor.key, place));
            self.0.get(at).filter(|other| other.key == tensor.key)
        };
        from(place)
            .filter(|other| other.place == place)
            .or_else(|| from([place[0], 0]).filter(|other| other.place[0] == place[0]))
            .or_else(|| from([0, 0]))
    }
}
