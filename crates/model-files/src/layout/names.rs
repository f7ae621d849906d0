//! Classifies files by their paths. This is the fallback where a model declares nothing.

use crate::Sample;
use std::collections::BTreeSet;

/// Formats with their extensions, in the order in which `auto` prefers them.
pub(crate) const FORMATS: [(&str, &[&str]); 11] = [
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
/// The file stems that libraries use for a model's main weights.
const MAIN_STEMS: [&str; 9] = [
    "consolidated",
    "diffusion_flax_model",
    "diffusion_model",
    "flax_model",
    "model",
    "openvino_model",
    "pytorch_model",
    "rust_model",
    "tf_model",
];
/// The prefixes that exporters give to the names of a model's ONNX graphs.
const GRAPH_PREFIXES: [&str; 4] = [
    "model_",
    "encoder_model",
    "decoder_model",
    "decoder_with_past_model",
];
/// Directories in which publishers keep their own checkpoint beside the converted one.
const ORIGINAL_DIRS: [&str; 2] = ["original", "metal"];
/// Words that mark a file as a companion: weights that are useless without a main model.
const COMPANIONS: [&str; 13] = [
    "adapter",
    "codec",
    "draft",
    "eagle",
    "encoder",
    "imatrix",
    "lora",
    "mmproj",
    "mtp",
    "projector",
    "tokenizer",
    "vae",
    "vocoder",
];
pub(crate) const PROJECTOR: &str = "mmproj";

/// A path's directory and file name.
pub(crate) fn split(path: &str) -> (&str, &str) {
    path.rsplit_once('/').unwrap_or(("", path))
}

pub(crate) fn join(dir: &str, name: &str) -> String {
    match dir {
        "" => name.to_owned(),
        dir => format!("{dir}/{name}"),
    }
}

fn format_of_extension(extension: &str) -> Option<&'static str> {
    let mut formats = FORMATS.iter();
    formats.find_map(|(format, extensions)| extensions.contains(&extension).then_some(*format))
}

/// The format of a file of weights.
pub(crate) fn format_of(path: &str) -> Option<&'static str> {
    let name = split(path).1.to_ascii_lowercase();
    let (stem, extension) = name.rsplit_once('.')?;
    if is_trainer_file(&name) {
        None
    } else if path.contains(".mlpackage/") || path.contains(".mlmodelc/") {
        Some("coreml")
    } else if name.starts_with("openvino") && matches!(extension, "bin" | "xml") {
        Some("openvino")
    } else if (stem.ends_with(".onnx") && extension == "data") || extension.starts_with("onnx_data_") {
        Some("onnx")
    } else if part_of(&name).is_some() {
        Some("gguf")
    } else {
        format_of_extension(extension)
    }
}

/// The GGUF file that `path` is a byte range of, as in `m.gguf.part1of2` or `m.gguf-split-a`.
pub(crate) fn part_of(path: &str) -> Option<&str> {
    let (whole, suffix) = path.split_at(path.rfind(".gguf")? + ".gguf".len());
    (suffix.starts_with("-split-") || Series::parse(path).is_some() && suffix.starts_with(".part"))
        .then_some(whole)
}

/// Files that a trainer saves beside the weights, with the same extensions.
pub(crate) fn is_trainer_file(name: &str) -> bool {
    let prefixes = [
        "training_args",
        "optimizer",
        "scheduler",
        "rng_state",
        "random_states",
        "scaler",
        "pytorch_model_fsdp",
    ];
    prefixes.iter().any(|prefix| name.starts_with(prefix))
}

/// If the file looks like state for resuming training, returns the directory of its checkpoint.
pub(crate) fn resumes(path: &str) -> Option<&str> {
    let (dir, name) = split(path);
    let (parent, last) = split(dir);
    let is_numbered = |prefix| {
        last.strip_prefix(prefix)
            .is_some_and(|n: &str| n.parse::<u64>().is_ok())
    };
    let is_tensors = [".pt", ".pth", ".bin", ".pkl", ".safetensors"]
        .iter()
        .any(|end| name.ends_with(end));
    if ["global_step", "optimizer_", "pytorch_model_fsdp_"]
        .into_iter()
        .any(is_numbered)
    {
        Some(parent)
    } else {
        // `training_args` does not count, because it is only a few kilobytes and describes the model.
        (is_tensors && is_trainer_file(name) && !name.starts_with("training_args")).then_some(dir)
    }
}

/// The weights that an index such as `model.safetensors.index.fp16.json` is for: `model.fp16.safetensors`.
pub(crate) fn indexed(path: &str) -> Option<String> {
    let (dir, name) = split(path);
    let mut parts = Vec::from_iter(name.strip_suffix(".json")?.split('.'));
    parts.remove(parts.iter().rposition(|part| *part == "index")?);
    let extension = parts.remove(
        parts
            .iter()
            .rposition(|part| format_of_extension(part).is_some())?,
    );
    Some(join(dir, &format!("{}.{extension}", parts.join("."))))
}

/// A label that is equal for all files that are loaded together: the shards of a series, or a graph and its data.
pub fn weight_set(path: &str) -> String {
    let bundle = [".onnx", ".mlpackage/", ".mlmodelc/"]
        .iter()
        .find_map(|mark| path.rfind(mark));
    match (part_of(path), Series::parse(path), bundle) {
        (Some(whole), ..) => format!("{whole}.*"),
        (_, Some((series, ..)), _) => format!("{}*-of-{}", series.prefix, series.rest),
        (.., Some(at)) => format!("{}.*", &path[..at]),
        _ => path.to_owned(),
    }
}

/// Whether the name has the quantization as a whole word: `Q4_K` is not in `Q4_K_M`, nor `F16` in `BF16`.
pub(crate) fn has_quantization(path: &str, quantization: &str) -> bool {
    let path = path.to_ascii_uppercase();
    path.match_indices(quantization).any(|(at, _)| {
        !path[..at].ends_with(|c: char| c.is_ascii_alphanumeric())
            && path[at + quantization.len()..].starts_with(['.', '-', '/'])
    })
}

/// What precedes the quantization in a lowercase name.
pub(crate) fn before_quantization(name: &str) -> Option<&str> {
    let is_start = |word: &str| {
        let mut bits = ["q", "iq", "tq", "f", "bf", "fp", "mxfp"]
            .iter()
            .filter_map(|kind| word.strip_prefix(kind));
        bits.any(|bits| bits.parse::<u8>().is_ok())
    };
    let mut at = 0;
    for word in name.split(['.', '-', '_']) {
        if is_start(word) {
            return Some(
                name[..at]
                    .trim_end_matches("ud-")
                    .trim_end_matches(['.', '-', '_']),
            );
        }
        at += word.len() + 1;
    }
    None
}

/// The part of a model that some weights are for, and in what form.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Name {
    pub(crate) format: &'static str,
    /// The component's directory, without subdirectories such as `onnx/` or `Q8_0/`.
    pub(crate) home: String,
    /// The part of the name that distinguishes the weights in one directory. Empty for those that a library loads by
    /// default.
    pub(crate) role: String,
    /// The variant, such as `fp16`. A loader uses it only if it is told to.
    pub(crate) variant: String,
    /// Whether the weights were converted from the main weights of their directory, whatever their name.
    pub(crate) is_export: bool,
    /// Whether this is the publisher's original checkpoint, which libraries do not load.
    pub(crate) is_original: bool,
    pub(crate) is_companion: bool,
    /// Whether the model's own code opens the file by name. For example, it opens `speaker.pt`, and does not look for
    /// `speaker.safetensors`.
    is_opened_by_name: bool,
}

impl Name {
    pub(crate) fn of(path: &str) -> Option<Self> {
        let (format, (dir, name)) = (format_of(path)?, split(part_of(path).unwrap_or(path)));
        let is_original_dir = |part: &&str| ORIGINAL_DIRS.contains(part);
        let is_form = |part: &&str| match format {
            _ if is_original_dir(part) || part.ends_with(".mlpackage") || part.ends_with(".mlmodelc") => true,
            "safetensors" | "pytorch" => false,
            _ => {
                let part = part.to_ascii_lowercase();
                part == format || (format == "gguf" && before_quantization(&part).is_some())
            }
        };
        let home = Vec::from_iter(dir.split('/').take_while(|part| !is_form(part))).join("/");
        let name = match Series::parse(name) {
            Some((Series { prefix, rest, .. }, ..)) => {
                let rest = rest.trim_start_matches(|c: char| c.is_ascii_digit());
                format!("{}{rest}", prefix.trim_end_matches(['-', '_']))
            }
            None => name.to_owned(),
        };
        let name = name.to_ascii_lowercase().replace("_pytorch_", "_");
        let is_suffix = |part: &&str| format_of_extension(part).is_some() || part.starts_with("onnx_data");
        let (stem, extension) = name.rsplit_once('.')?;
        let (first, rest) = stem.split_once('.').unwrap_or((stem, ""));
        let (role, variant) = match format {
            "gguf" if stem.contains(PROJECTOR) => (PROJECTOR, String::new()),
            "gguf" => (before_quantization(stem).unwrap_or(stem), String::new()),
            _ if first == "consolidated" => ("", String::new()),
            _ if MAIN_STEMS.contains(&first) => (
                "",
                String::from_iter(rest.split('.').filter(|part| !is_suffix(part))),
            ),
            _ => (stem, String::new()),
        };
        let mut words = stem.split(|c: char| !c.is_ascii_alphabetic());
        let companion = words.find(|word| COMPANIONS.contains(word));
        let role = match companion {
            Some(word) if role != PROJECTOR && !role.contains(word) => format!("{role}-{word}"),
            _ if role == "model" => String::new(),
            _ => role.to_owned(),
        };
        let is_companion = companion.is_some();
        let is_export = match format {
            _ if home != dir => true,
            "gguf" => !is_companion || role == PROJECTOR,
            "onnx" => role.is_empty() || GRAPH_PREFIXES.iter().any(|prefix| role.starts_with(prefix)),
            format => matches!(format, "tflite" | "openvino" | "coreml" | "tensorrt"),
        };
        Some(Self {
            is_original: first == "consolidated" || dir.split('/').any(|part| is_original_dir(&part)),
            is_opened_by_name: matches!(extension, "pt" | "pth") && !role.is_empty() && !is_export,
            role,
            format,
            home,
            variant,
            is_export,
            is_companion,
        })
    }

    /// Whether a loader that takes these weights has no need of `other`, in the same [`Self::home`].
    pub(crate) fn stands_for(&self, other: &Self) -> bool {
        if self.format == "safetensors" && other.is_opened_by_name {
            return false;
        }
        let is_whole =
            !self.is_companion && (self.is_export || (self.role.is_empty() && self.variant.is_empty()));
        // An exporter splits off encoders and projectors, but codecs, VAEs and vocoders come from separate checkpoints.
        let is_separate = ["codec", "vae", "vocoder"]
            .iter()
            .any(|word| other.role.contains(word));
        (&self.role, &self.variant) == (&other.role, &other.variant)
            || (is_whole && !is_separate && (other.is_export || (self.is_export && other.role.is_empty())))
    }
}

/// Files named like `model-00001-of-00004.safetensors` or `model.gguf.part1of4`.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Series<'a> {
    prefix: &'a str,
    separator: &'static str,
    total: usize,
    /// Everything after the separator.
    rest: &'a str,
}

impl<'a> Series<'a> {
    /// Returns the series that `path` belongs to, its shard number, and how many digits that number has.
    pub(crate) fn parse(path: &'a str) -> Option<(Self, usize, usize)> {
        let separator = if path.contains(".gguf.part") { "of" } else { "-of-" };
        let (head, rest) = path.rsplit_once(separator)?;
        let prefix = head.trim_end_matches(|c: char| c.is_ascii_digit());
        let width = head.len() - prefix.len();
        let number = head[prefix.len()..].parse().ok()?;
        let total = rest.split('.').next()?.parse::<u32>().ok()? as usize;
        let least_width = if separator == "of" || crate::is_weights(path) {
            1
        } else {
            3
        };
        let is_data = [".arrow", ".csv", ".jsonl", ".parquet"]
            .iter()
            .any(|end| rest.ends_with(end));
        let is_shard = (least_width..10).contains(&width) && number <= total && !is_data;
        is_shard.then_some((
            Self {
                prefix,
                separator,
                total,
                rest,
            },
            number,
            width,
        ))
    }

    /// Whether the two differ at most in their number of shards.
    pub(crate) fn is_like(&self, other: &Self) -> bool {
        let [own, others] = [self, other].map(|it| (it.prefix, it.rest.split_once('.').map(|(_, end)| end)));
        own == others
    }

    pub(crate) fn add_gaps(&self, width: usize, present: &BTreeSet<usize>, missing: &mut Sample) {
        let Self {
            prefix,
            separator,
            total,
            rest,
        } = *self;
        // TensorFlow counts from 0.
        let first = usize::from(!present.contains(&0));
        let expected = first..first + total;
        let count = missing.count + total - present.range(expected.clone()).count();
        for n in expected.filter(|n| !present.contains(n)).take(Sample::SIZE) {
            missing.add(&format!("{prefix}{n:0width$}{separator}{rest}"));
        }
        missing.count = count;
    }
}
