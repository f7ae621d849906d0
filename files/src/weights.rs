//! Tells weights from a model's other files, and their formats from each other, by name and size.

use crate::{
    Error, Sample,
    check::{is_trainer_state, series_of},
};
use mooncake_proto::{api::Warning, text::cut};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    str::FromStr,
};

/// Formats with their extensions, in the order in which `auto` prefers them.
const FORMATS: [(&str, &[&str]); 11] = [
    ("safetensors", &["safetensors"]),
    ("pytorch", &["bin", "pt", "pth", "ckpt"]),
    ("gguf", &["gguf"]),
    ("onnx", &["onnx", "onnx_data"]),
    ("tensorflow", &["h5", "keras"]),
    ("flax", &["msgpack"]),
    ("tflite", &["tflite"]),
    ("openvino", &[]),
    ("coreml", &["mlmodel"]),
    ("tensorrt", &["engine"]),
    ("rust", &["ot"]),
];
/// llama.cpp loads this one unless it is told another.
const DEFAULT_QUANTIZATION: &str = "Q4_K_M";
/// How libraries name a model's main weights.
const MAIN_STEMS: [&str; 5] = [
    "model",
    "pytorch_model",
    "diffusion_pytorch_model",
    "open_clip_pytorch_model",
    "consolidated",
];
/// Files that are no weights count as small up to this size, and configurations and tokenizers up to the total.
const SMALL_FILE_BYTES: u64 = 16 << 20;
const MAX_SMALL_BYTES: u64 = 128 << 20;
const TEXT_EXTENSIONS: [&str; 8] = ["json", "model", "txt", "tiktoken", "jinja", "py", "yaml", "md"];
const MEDIA_EXTENSIONS: [&str; 8] = ["png", "jpg", "jpeg", "gif", "webp", "mp4", "wav", "pdf"];
/// A smaller commit with one set of weights is not worth two jobs.
const TINY_COMMIT_BYTES: u64 = 2 << 20;

/// The one format of weights to keep: `auto`, a format, or `gguf:QUANTIZATION`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Weights {
    /// `None`: the best one that the model has.
    format: Option<&'static str>,
    quantization: Option<String>,
}

impl FromStr for Weights {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, quantization) = text.split_once(':').unzip();
        let name = name.unwrap_or(text).trim().to_ascii_lowercase();
        let quantization = quantization.map(|text| text.trim().to_ascii_uppercase());
        let names = FORMATS.map(|(name, _)| name);
        let format = names.into_iter().find(|known| *known == name);
        let is_word = |text: &String| {
            (1..=32).contains(&text.len())
                && text
                    .bytes()
                    .all(|b| b.is_ascii_alphanumeric() || b"_-".contains(&b))
        };
        if (format.is_none() && name != "auto")
            || quantization
                .as_ref()
                .is_some_and(|q| name != "gguf" || !is_word(q))
        {
            return Err(format!(
                "{:?} is no format of weights. Use auto, gguf:QUANTIZATION such as gguf:Q4_K_M, or one of {}",
                cut(text),
                names.join(", ")
            ));
        }
        Ok(Self { format, quantization })
    }
}

impl fmt::Display for Weights {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.format.unwrap_or("auto"))?;
        self.quantization.iter().try_for_each(|name| write!(f, ":{name}"))
    }
}

/// A path's directory and file name.
fn split(path: &str) -> (&str, &str) {
    path.rsplit_once('/').unwrap_or(("", path))
}

/// The format of a file of weights.
fn format_of(path: &str) -> Option<&'static str> {
    let name = split(path).1.to_ascii_lowercase();
    let (stem, extension) = name.rsplit_once('.')?;
    if is_trainer_state(&name) {
        None
    } else if path.contains(".mlpackage/") || path.contains(".mlmodelc/") {
        Some("coreml")
    } else if name.starts_with("openvino") && matches!(extension, "bin" | "xml") {
        Some("openvino")
    } else if stem.ends_with(".onnx") && extension == "data" {
        Some("onnx")
    } else {
        let mut formats = FORMATS.iter();
        formats.find_map(|(format, extensions)| extensions.contains(&extension).then_some(*format))
    }
}

/// A file's name up to its variant, shard number or extension.
fn stem(path: &str) -> &str {
    let name = split(path).1;
    let name = name.split_once("-0").map_or(name, |(stem, _)| stem);
    name.split('.').next().unwrap_or(name)
}

fn has_extension(path: &str, extensions: &[&str]) -> bool {
    path.rsplit_once('.')
        .is_some_and(|(_, own)| extensions.iter().any(|other| own.eq_ignore_ascii_case(other)))
}

/// Whether a pull of weights includes this file, unless there are very many like it.
pub fn is_small(path: &str, size_bytes: u64) -> bool {
    let limit = if has_extension(path, &TEXT_EXTENSIONS) {
        MAX_SMALL_BYTES
    } else {
        SMALL_FILE_BYTES
    };
    size_bytes <= limit && format_of(path).is_none()
}

/// Whether the file is in a format of weights, or is large and in none that is known.
pub fn may_be_weights(path: &str, size_bytes: u64) -> bool {
    !is_small(path, size_bytes) && !has_extension(path, &MEDIA_EXTENSIONS)
}

/// The same for the files that are loaded together: the shards of a series, or a graph and its data.
pub fn weight_set(path: &str) -> String {
    let graph = path.rfind(".onnx").or(path.find(".mlpackage/"));
    let graph = graph.map(|at| format!("{}.*", &path[..at]));
    series_of(path).or(graph).unwrap_or_else(|| path.to_owned())
}

/// For each file (path and size), whether a pull of `wanted` includes it.
///
/// Weights come with their set and the small files, so that their directory can be loaded. Small files beyond the limit
/// come together, and any other file alone.
pub fn pull_set(files: &[(&str, u64)], wanted: &str) -> Vec<bool> {
    let mut small = Vec::from_iter((0..files.len()).filter(|&at| is_small(files[at].0, files[at].1)));
    let is_config = |path: &str| has_extension(path, &TEXT_EXTENSIONS) && path.matches('/').count() <= 1;
    small.sort_by_key(|&at| (!is_config(files[at].0), files[at].1));
    let (mut within_limit, mut small_bytes) = (vec![None; files.len()], 0);
    for at in small {
        small_bytes += files[at].1;
        within_limit[at] = Some(small_bytes <= MAX_SMALL_BYTES);
    }
    let others = files
        .iter()
        .zip(&within_limit)
        .filter(|(_, small)| small.is_none());
    let sets = BTreeSet::from_iter(others.map(|((path, _), _)| weight_set(path)));
    let is_tiny = sets.len() == 1 && total_bytes(files.iter()) < TINY_COMMIT_BYTES;
    let Some(at) = files.iter().position(|(path, _)| *path == wanted) else {
        return vec![false; files.len()];
    };
    let (set, is_weights) = (weight_set(wanted), may_be_weights(wanted, files[at].1));
    let stays = |(path, _): &(&str, u64), small: &Option<bool>| match small {
        Some(fits) => *small == within_limit[at] || (*fits && is_weights),
        None => weight_set(path) == set,
    };
    files
        .iter()
        .zip(&within_limit)
        .map(|(file, small)| is_tiny || stays(file, small))
        .collect()
}

fn total_bytes<'a>(files: impl Iterator<Item = &'a (&'a str, u64)>) -> u64 {
    files.fold(0, |sum, (_, size_bytes)| sum.saturating_add(*size_bytes))
}

fn is_projector(path: &str) -> bool {
    split(path).1.to_ascii_lowercase().contains("mmproj")
}

/// Whether the name has the quantization as a whole word: `Q4_K` is not in `Q4_K_M`, nor `F16` in `BF16`.
fn has_quantization(path: &str, quantization: &str) -> bool {
    let path = path.to_ascii_uppercase();
    path.match_indices(quantization).any(|(at, _)| {
        !path[..at].ends_with(|c: char| c.is_ascii_alphanumeric())
            && path[at + quantization.len()..].starts_with(['.', '-', '/'])
    })
}

impl Weights {
    const AUTO: Self = Self {
        format: None,
        quantization: None,
    };

    /// For each file (path and size), whether it stays.
    pub(crate) fn select(&self, files: &[(&str, u64)]) -> Result<Vec<bool>, Error> {
        let mut by_format = BTreeMap::<_, Vec<&str>>::new();
        for (path, _) in files {
            by_format.entry(format_of(path)).or_default().push(path);
        }
        let Some(format) = self.format.or_else(|| best_format(files)) else {
            return Ok(vec![true; files.len()]);
        };
        let Some(own) = by_format.get(&Some(format)) else {
            let formats = Vec::from_iter(by_format.keys().flatten().copied());
            return Err(self.refusal(match formats.is_empty() {
                true => "the source has no weights that are recognized".into(),
                false => format!("the source has only {}", formats.join(", ")),
            }));
        };
        let gguf = (format == "gguf").then(|| self.choose_gguf(own)).transpose()?;
        let stems = BTreeSet::from_iter(own.iter().map(|path| (split(path).0, stem(path))));
        // An adapter does not replace the weights that it adapts.
        let bases = stems.iter().filter(|(_, stem)| *stem != "adapter_model");
        let dirs = BTreeSet::from_iter(bases.map(|(dir, _)| *dir));
        let stays = |path: &str| {
            // An index, such as `pytorch_model.bin.index.json`, goes with its shards.
            let weights = path.split_once(".index.").map_or(path, |(weights, _)| weights);
            let (Some(other), dir, stem) = (format_of(weights), split(path).0, stem(path)) else {
                return true;
            };
            // Publishers add their own checkpoint to the converted one.
            let is_original = (path.starts_with("original/") && dirs.contains(""))
                || (stem == "consolidated" && stems.contains(&(dir, "model")));
            match (format, other) {
                ("gguf", "gguf") => gguf.as_ref().is_some_and(|sets| sets.contains(&weight_set(path))),
                _ if is_original => false,
                // A component or an extra head may exist in only one of these two.
                ("safetensors", "pytorch") | ("pytorch", "safetensors") => {
                    !(stems.contains(&(dir, stem)) || (dirs.contains(dir) && MAIN_STEMS.contains(&stem)))
                }
                _ => other == format,
            }
        };
        Ok(files.iter().map(|(path, _)| stays(path)).collect())
    }

    /// The sets of one quantization, and of one projector if the model has any.
    fn choose_gguf(&self, paths: &[&str]) -> Result<BTreeSet<String>, Error> {
        let (projectors, models): (Vec<&str>, Vec<&str>) = paths.iter().partition(|path| is_projector(path));
        let all = BTreeSet::from_iter(models.iter().map(|path| weight_set(path)));
        let quantization = self.quantization.as_deref().unwrap_or(DEFAULT_QUANTIZATION);
        let mut sets = all.clone();
        if self.quantization.is_some() || all.len() > 1 {
            sets.retain(|set| has_quantization(set, quantization));
        }
        if sets.is_empty() && !all.is_empty() {
            let mut sample = Sample::default();
            all.iter().for_each(|set| sample.add(set));
            return Err(self.refusal(format!(
                "no file is {quantization}. Name the quantization of one of {} as gguf:QUANTIZATION",
                sample.list()
            )));
        }
        let projector = projectors
            .iter()
            .min_by_key(|path| !has_quantization(path, "F16"));
        sets.extend(projector.map(|path| weight_set(path)));
        Ok(sets)
    }

    fn refusal(&self, reason: String) -> Error {
        Error::Pattern {
            pattern: format!("--weights {self}"),
            reason,
        }
    }
}

/// The preferred format. One that makes up under a hundredth of the largest is an addition, such as a voice.
fn best_format(files: &[(&str, u64)]) -> Option<&'static str> {
    let mut largest = BTreeMap::<_, BTreeMap<_, u64>>::new();
    for (path, size_bytes) in files {
        if let Some(format) = format_of(path) {
            let bytes = largest
                .entry(format)
                .or_default()
                .entry(weight_set(path))
                .or_default();
            *bytes = bytes.saturating_add(*size_bytes);
        }
    }
    let size = |format: &str| largest.get(format)?.values().copied().max();
    let most = largest.keys().filter_map(|format| size(format)).max()?;
    let mut formats = FORMATS.into_iter().map(|(format, _)| format);
    formats.find(|format| size(format).is_some_and(|bytes| bytes >= most / 100))
}

/// Says how many bytes one format of weights would save.
pub(crate) fn duplicates(files: &[(&str, u64)]) -> Option<Warning> {
    let (spare_bytes, option) = match Weights::AUTO.select(files) {
        Ok(keep) => {
            let dropped = files.iter().zip(keep).filter(|(_, keep)| !keep);
            (total_bytes(dropped.map(|(file, _)| file)), "auto")
        }
        Err(_) => {
            let mut sets = BTreeMap::<_, Vec<_>>::new();
            for file in files.iter().filter(|(path, _)| format_of(path).is_some()) {
                sets.entry(weight_set(file.0)).or_default().push(file);
            }
            let largest = sets.values().map(|set| total_bytes(set.iter().copied())).max()?;
            (
                total_bytes(sets.into_values().flatten()) - largest,
                "gguf:QUANTIZATION",
            )
        }
    };
    let size = |bytes: u64| match bytes {
        0..1_048_576 => format!("{bytes} bytes"),
        1_048_576..1_073_741_824 => format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20)),
        _ => format!("{:.1} GiB", bytes as f64 / f64::from(1 << 30)),
    };
    (spare_bytes > 0).then(|| Warning {
        code: "duplicate_weights".into(),
        pointer: None,
        detail: format!(
            "{} of {} are duplicate formats of the weights. To take one format, pass --weights {option}",
            size(spare_bytes),
            size(total_bytes(files.iter()))
        ),
    })
}
