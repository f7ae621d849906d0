//! What a model declares about itself, in small documents and in the headers of its weights. The caller does the
//! reading.

use super::{
    headers::{self, Header, MAX_READ_BYTES, Numbers},
    names::{self, format_of, join, split},
    unused::Tensors,
};
use crate::Sample;
use serde::Deserialize;
use serde_json::Value;
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    ops::{Range, RangeInclusive},
};

/// The limits on the files and bytes that one listing reads. A file beyond them is judged by its name and size, with a
/// warning.
const MAX_FILES: usize = 1024;
const MAX_TOTAL_BYTES: u64 = 512 << 20;
/// The maximum number of tensors in all indexes together. Models with many experts have about 200,000.
const MAX_TENSORS: usize = 1 << 20;
/// The maximum number of components or modules that are taken from one document.
const MAX_NEEDS: usize = 32;
/// The maximum size of a document other than an index.
const MAX_DOCUMENT_BYTES: u64 = 1 << 20;
/// The bytes that a safetensors header takes for each tensor besides its name, rounded up.
const TENSOR_ENTRY_BYTES: u64 = 100;
/// The minimum and maximum length of the first read of a header, in bytes. Within them, 1/256 of the file is read,
/// unless an index predicts the header's length.
const FIRST_READ_BYTES: [u64; 2] = [512, 256 << 10];
/// The sizes of plain Xet and Git LFS pointers.
pub(super) const POINTER_BYTES: RangeInclusive<u64> = 114..=141;

/// Bytes of a file that [`Declarations::record`] needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Read {
    /// The file's position in the list of files.
    pub file: usize,
    /// The byte range to read. It is not empty, and lies within the file.
    pub range: Range<u64>,
    path: String,
    size_bytes: u64,
}

/// The paths of a checkpoint's shards, each with its tensors.
pub(super) type Index = BTreeMap<String, BTreeSet<String>>;

/// What a document says must exist.
#[derive(Debug)]
pub(super) enum Need {
    /// Weights in this directory.
    Weights(String),
    /// This directory, with weights if it has a `config.json`.
    Component(String),
    /// This directory's `config.json`.
    Config(String),
    /// This file, with at least this length.
    File(String, u64),
    /// Weights anywhere.
    AnyWeights,
}

/// A defect that a file's content reveals.
#[derive(Debug)]
pub(super) enum Fault {
    LfsPointer,
    WebPage,
    /// Weights that were allocated and never written.
    Blank,
    /// Tensors without any numbers, as ZeRO-3 saves them if it has not gathered the weights.
    Hollow,
    /// The file is truncated. Holds the length that it declares, if that is known.
    Cut(Option<u64>),
    /// The index places these tensors in the file, but the file lacks them, and has too few unknown tensors for them to
    /// be merely renamed.
    Lacks(Vec<String>),
}

/// Collects what has been read of a model.
///
/// Serve the reads of [`Self::documents`] before weights are chosen, and those of [`Self::headers`] for the files
/// that are kept.
#[derive(Debug, Default)]
pub struct Declarations {
    pub(super) indexes: BTreeMap<String, Index>,
    pub(super) needs: BTreeMap<String, Vec<Need>>,
    pub(super) faults: BTreeMap<String, Fault>,
    pub(super) read: BTreeSet<String>,
    /// The files that were read and have a valid safetensors header.
    pub(super) safetensors: BTreeSet<String>,
    pub(super) unread: Sample,
    /// For each shard that lacks tensors of its index, one such tensor. If the shard has no entry in `faults`, they
    /// appear to be tied, computed or renamed.
    pub(super) unstored: BTreeMap<String, String>,
    /// The tensors that are in another shard than their index says, each prefixed with its shard's directory.
    pub(super) moved: BTreeSet<String>,
    /// Whether the model was saved by Apple's MLX.
    pub(super) is_mlx: bool,
    pub(super) numbers: BTreeMap<String, Numbers>,
    /// The architecture names, by the path of the file that declares each.
    pub(super) architectures: BTreeMap<String, String>,
    configured: Tensors,
    files: usize,
    tensors: usize,
    bytes: u64,
}

/// Whether this file is read as the index of a sharded checkpoint.
pub(super) fn is_shard_index(path: &str, size_bytes: u64) -> bool {
    names::indexed(path).is_some() && size_bytes <= MAX_READ_BYTES
}

pub(super) fn is_document(path: &str, size_bytes: u64) -> bool {
    let declares = path == "config.json"
        || matches!(
            split(path).1,
            "model_index.json" | "modules.json" | "adapter_config.json"
        );
    is_shard_index(path, size_bytes) || (declares && size_bytes <= MAX_DOCUMENT_BYTES)
}

fn has_header(path: &str) -> bool {
    names::part_of(path).is_none()
        && (matches!(format_of(path), Some("safetensors" | "pytorch" | "gguf")) || path.ends_with(".onnx"))
}

/// Whether the bytes are an HTML page, which a download tool saves in place of a file that it may not read.
fn is_web_page(bytes: &[u8]) -> bool {
    ["<!doctype html", "<html"].iter().any(|mark| {
        let start = bytes.trim_ascii_start().get(..mark.len());
        start.is_some_and(|start| start.eq_ignore_ascii_case(mark.as_bytes()))
    })
}

impl Declarations {
    /// The reads of the documents among `files` (path and size) that describe the model's parts.
    pub fn documents(&mut self, files: &[(&str, u64)]) -> Vec<Read> {
        // A document of 16 bytes or fewer cannot declare anything.
        self.first_reads(files, |path, size| {
            (size > 16 && is_document(path, size)).then_some(size)
        })
    }

    /// Returns the reads of file headers that are needed to detect truncated or otherwise damaged `files` (path and
    /// size).
    pub fn headers(&mut self, files: &[(&str, u64)]) -> Vec<Read> {
        let [least, most] = FIRST_READ_BYTES;
        let header_bytes = |names: &BTreeSet<String>| {
            names
                .iter()
                .map(|name| name.len() as u64 + TENSOR_ENTRY_BYTES)
                .sum::<u64>()
        };
        let shards = self.indexes.values().flatten();
        let expected =
            BTreeMap::from_iter(shards.map(|(path, names)| (path.clone(), least + header_bytes(names))));
        self.first_reads(files, |path, size| {
            let may_tell = (size > 8 && has_header(path)) || POINTER_BYTES.contains(&size);
            let len = expected
                .get(path)
                .copied()
                .unwrap_or((size / 256).clamp(least, most));
            (may_tell && !is_document(path, size)).then_some(len.min(size).min(MAX_READ_BYTES))
        })
    }

    fn first_reads(&mut self, files: &[(&str, u64)], length: impl Fn(&str, u64) -> Option<u64>) -> Vec<Read> {
        let read = |(file, &(path, size_bytes)): (usize, &(&str, u64))| {
            let range = 0..length(path, size_bytes)?;
            Some(Read {
                file,
                range,
                path: path.into(),
                size_bytes,
            })
        };
        let mut reads = Vec::from_iter(files.iter().enumerate().filter_map(read));
        // Sort first, so that which files fall within the limits does not depend on the order of a listing.
        reads.sort_by_cached_key(|read| (Reverse(read.size_bytes), read.path.clone()));
        reads.retain(|read| {
            self.files += 1;
            self.admit(read, self.files <= MAX_FILES)
        });
        reads
    }

    fn admit(&mut self, read: &Read, may: bool) -> bool {
        let total = self.bytes + (read.range.end - read.range.start);
        let fits = may && total <= MAX_TOTAL_BYTES;
        match fits {
            true => self.bytes = total,
            false => self.unread.add(&read.path),
        }
        fits
    }

    /// Records the bytes of a read, and returns the next read that the file needs. If `bytes` has the wrong length, the
    /// file counts as unread.
    pub fn record(&mut self, read: Read, bytes: &[u8]) -> Option<Read> {
        let Read {
            path,
            range,
            size_bytes,
            ..
        } = &read;
        if bytes.len() as u64 != range.end - range.start {
            self.unread.add(path);
            return None;
        }
        let fault = match headers::parse(format_of(path), *size_bytes, range.start, bytes) {
            Header::LfsPointer => Some(Fault::LfsPointer),
            _ if is_document(path, *size_bytes) => self.parse_document(path, bytes),
            _ if !has_header(path) => None,
            Header::Unknown if is_web_page(bytes) => Some(Fault::WebPage),
            Header::Unknown if bytes.iter().all(|byte| *byte == 0) && self.starts_with_header(path) => {
                Some(Fault::Blank)
            }
            Header::Needs(range) => {
                return Some(Read { range, ..read }).filter(|next| self.admit(next, true));
            }
            Header::Cut(declared) => Some(Fault::Cut(declared)),
            Header::Gguf {
                architecture,
                numbers,
            } => {
                self.note_architecture(path, architecture.as_deref());
                self.numbers.insert(path.clone(), numbers);
                None
            }
            Header::Safetensors {
                tensors,
                is_mlx,
                is_partitioned,
                numbers,
            } => {
                let is_whole = matches!(split(path).1, "model.safetensors" | "adapter_model.safetensors");
                let is_hollow = (is_whole && numbers.values().all(|count| *count == 0))
                    || (is_partitioned && (is_whole || split(path).1.starts_with("model-")));
                self.numbers.insert(path.clone(), numbers);
                self.is_mlx |= is_mlx;
                self.safetensors.insert(path.clone());
                self.compare_with_index(path, tensors)
                    .or(is_hollow.then_some(Fault::Hollow))
            }
            Header::Onnx(data) => {
                let needs = data
                    .into_iter()
                    .map(|(file, len)| Need::File(join(split(path).0, &file), len));
                self.needs.insert(path.clone(), needs.collect());
                None
            }
            Header::Whole | Header::Unknown => None,
        };
        self.read.insert(read.path.clone());
        self.faults.extend(fault.map(|fault| (read.path, fault)));
        None
    }

    /// Compares a shard's tensors with its index. `tensors` are those of the shard at `path`, in sorted order.
    fn compare_with_index(&mut self, path: &str, tensors: Vec<String>) -> Option<Fault> {
        let index = self.indexes.values().find(|index| index.contains_key(path))?;
        let expected = &index[path];
        let absent = expected
            .iter()
            .filter(|name| tensors.binary_search(name).is_err());
        let (derived, lacking): (Vec<_>, Vec<_>) = absent
            .cloned()
            .partition(|name| self.configured.is_optional(name));
        let surplus = tensors.into_iter().filter(|name| !expected.contains(name));
        let (moved, unknown): (Vec<_>, Vec<_>) =
            surplus.partition(|name| index.values().any(|names| names.contains(name)));
        self.moved
            .extend(moved.iter().map(|name| join(split(path).0, name)));
        if let Some(name) = lacking.first().or(derived.first()) {
            self.unstored.insert(path.into(), name.clone());
        }
        (lacking.len() > unknown.len()).then_some(Fault::Lacks(lacking))
    }

    /// Performs the reads in sequence. `read` gets a file's position in the list, an offset and a buffer to fill, and
    /// returns whether it succeeded. Returns whether all reads succeeded.
    pub fn serve(
        &mut self,
        mut reads: Vec<Read>,
        mut read: impl FnMut(usize, u64, &mut [u8]) -> bool,
    ) -> bool {
        let mut is_read = true;
        while let Some(next) = reads.pop() {
            let mut bytes = vec![0; (next.range.end - next.range.start) as usize];
            if !read(next.file, next.range.start, &mut bytes) {
                bytes.clear();
                is_read = false;
            }
            reads.extend(self.record(next, &bytes));
        }
        is_read
    }

    /// The files whose content suggests that the model is broken.
    pub fn suspects(&self) -> impl Iterator<Item = &str> {
        let is_odd = |path: &&String| path.ends_with(".safetensors") && !self.safetensors.contains(*path);
        let odd = self
            .read
            .iter()
            .filter(is_odd)
            .filter(|_| !self.safetensors.is_empty());
        self.faults.keys().chain(odd).map(String::as_str)
    }

    /// Whether the file's format must start with a header. Other `.bin` files may be raw numbers, which can start with
    /// zeros.
    fn starts_with_header(&self, path: &str) -> bool {
        matches!(format_of(path), Some("safetensors" | "gguf"))
            || self.indexes.values().any(|index| index.contains_key(path))
    }

    fn note_architecture(&mut self, path: &str, name: Option<&str>) {
        self.architectures
            .extend(name.map(|name| (path.into(), mooncake_proto::text::cut(name).into())));
    }

    fn parse_document(&mut self, path: &str, bytes: &[u8]) -> Option<Fault> {
        #[derive(Deserialize)]
        struct IndexFile {
            weight_map: BTreeMap<String, String>,
        }
        let (dir, name) = split(path);
        let parsed = if names::indexed(path).is_some() {
            serde_json::from_slice(bytes).map(|file: IndexFile| {
                let shards = BTreeSet::from_iter(file.weight_map.values().take(MAX_TENSORS)).len();
                self.tensors += file.weight_map.len();
                if shards > MAX_FILES || self.tensors > MAX_TENSORS {
                    return self.unread.add(path);
                }
                let index = self.indexes.entry(path.into()).or_default();
                for (tensor, shard) in file.weight_map {
                    index
                        .entry(join(dir, shard.trim_start_matches("./")))
                        .or_default()
                        .insert(tensor);
                }
            })
        } else {
            serde_json::from_slice(bytes).map(|json: Value| {
                let names = [
                    &json["architectures"][0],
                    &json["_class_name"],
                    &json["peft_type"],
                    &json["model_type"],
                ];
                self.note_architecture(path, names.into_iter().find_map(Value::as_str));
                if path == "config.json" {
                    self.configured = Tensors::new(&json);
                }
                self.needs.insert(path.into(), needs(dir, name, &json));
            })
        };
        (bytes.starts_with(b"{") && parsed.is_err_and(|error| error.is_eof())).then_some(Fault::Cut(None))
    }
}

fn needs(dir: &str, name: &str, json: &Value) -> Vec<Need> {
    let below = |path: &str| join(dir, path).trim_end_matches('/').to_owned();
    match (name, json) {
        ("model_index.json", Value::Object(components)) => {
            let is_used = |(name, class): &(&String, &Value)| !name.starts_with('_') && class[1].is_string();
            components
                .iter()
                .filter(is_used)
                .take(MAX_NEEDS)
                .map(|(name, _)| Need::Component(below(name)))
                .collect()
        }
        ("modules.json", Value::Array(modules)) => {
            let need = |module: &Value| {
                let class = module["type"].as_str()?.rsplit('.').next()?;
                let dir = below(module["path"].as_str()?);
                match class {
                    "Transformer" | "Dense" => Some(Need::Weights(dir)),
                    "Pooling" => Some(Need::Config(dir)),
                    _ => None,
                }
            };
            modules.iter().filter_map(need).take(MAX_NEEDS).collect()
        }
        ("adapter_config.json", json) if json["peft_type"].is_string() => vec![Need::Weights(dir.into())],
        // timm uses `pretrained_cfg` instead of `architectures`.
        ("config.json", json)
            if json["architectures"][0].is_string() || json["pretrained_cfg"].is_object() =>
        {
            vec![Need::AnyWeights]
        }
        _ => Vec::new(),
    }
}
