//! Which files of a commit are pulled together, and whether the files that are present form a model.

use super::{
    Alternative, Layout, complete,
    declarations::{Declarations, is_document},
    names::{self, format_of, split, weight_set},
    total_bytes,
};
use mooncake_proto::api::WarningCode;
use std::collections::{BTreeMap, BTreeSet};

/// A file that is not weights counts as small up to this size. Configurations and tokenizers count as small up to
/// `MAX_SMALL_BYTES`, the limit for all small files together.
const SMALL_FILE_BYTES: u64 = 16 << 20;
const MAX_SMALL_BYTES: u64 = 128 << 20;
const TEXT_EXTENSIONS: [&str; 8] = ["json", "model", "txt", "tiktoken", "jinja", "py", "yaml", "md"];
const MEDIA_EXTENSIONS: [&str; 8] = ["png", "jpg", "jpeg", "gif", "webp", "mp4", "wav", "pdf"];
/// Words in the names of tokenizers that end in `.model`.
const TOKENIZER_WORDS: [&str; 6] = ["token", "piece", "spm", "bpe", "vocab", "sp."];
/// The usual directories of a pipeline's components, for when its index has not been read. A number may follow.
const COMPONENTS: [&str; 12] = [
    "controlnet",
    "decoder",
    "Dense",
    "image_encoder",
    "movq",
    "prior",
    "safety_checker",
    "text_encoder",
    "transformer",
    "unet",
    "vae",
    "vqvae",
];
/// A commit below this size with one set of weights is pulled whole, because it is not worth two jobs.
const TINY_COMMIT_BYTES: u64 = 2 << 20;
/// Small weights that are this many times smaller than the largest, such as voices, count as small files.
const MINOR_RATIO: u64 = 100;
/// Weights that are this many times smaller than the default ones are a head or a tokenizer, and not another precision.
const HEAD_RATIO: u64 = 10;
/// Each set of weights is stored with its own copy of the small files. Apart from configurations, they may add at most
/// the weights' size divided by this.
const EXTRAS_DIVISOR: u64 = 4;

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

/// Whether `files` (path and size) are a configuration or tokenizer, and nothing that could be weights in any format.
pub fn is_only_configuration(files: &[(&str, u64)]) -> bool {
    let is_plain = |&(path, size_bytes): &(&str, u64)| {
        let name = split(path).1;
        let is_known = [&TEXT_EXTENSIONS[..], &MEDIA_EXTENSIONS, &["sig"]]
            .iter()
            .any(|known| has_extension(name, known));
        let is_other = name.starts_with('.')
            || name.bytes().all(|b| b.is_ascii_uppercase())
            || names::is_trainer_file(name);
        // XGBoost and LightGBM save models with these extensions.
        let is_model = matches!(name, "model.json" | "model.txt")
            || (name.ends_with(".model") && !TOKENIZER_WORDS.iter().any(|word| name.contains(word)));
        !may_be_weights(path, size_bytes) && !is_model && (is_known || is_other)
    };
    files.iter().all(is_plain)
        && files
            .iter()
            .any(|(path, _)| path.contains("config") || path.contains("tokenizer"))
}

/// For each file (path and size), whether it may be an ONNX graph that has external data, or such data.
pub fn onnx_with_external_data(files: &[(&str, u64)]) -> Vec<bool> {
    let is_graph = |path: &str| has_extension(path, &["onnx"]);
    // Exporters also write one file per tensor, named after it.
    let may_be_data = |path: &str, size_bytes| match names::Name::of(path) {
        Some(name) => {
            !is_graph(path)
                && (name.format == "onnx" || (path.ends_with(".bin") && !path.contains("pytorch_")))
        }
        None => {
            may_be_weights(path, size_bytes)
                || has_extension(path, &["data", "pb", "weight", "bias"])
                || path.contains("onnx__")
        }
    };
    let graphs = BTreeSet::from_iter(
        files
            .iter()
            .filter(|(path, _)| is_graph(path))
            .map(|(path, _)| split(path).0),
    );
    let data = files
        .iter()
        .filter(|(path, size)| graphs.contains(split(path).0) && may_be_data(path, *size));
    let dirs = BTreeSet::from_iter(data.map(|(path, _)| split(path).0));
    files
        .iter()
        .map(|(path, _)| dirs.contains(split(path).0) && !has_extension(path, &TEXT_EXTENSIONS))
        .collect()
}

/// For each file of a commit, the label that it shares with the files that are loaded with it. `None` for small files.
///
/// The masters cannot read an index's content. So if its shards have no conventional names, it is assumed to cover all
/// such weights in its directory.
fn sets(files: &[(&str, u64)]) -> Vec<Option<String>> {
    let layout = Layout::new(files, &Declarations::default());
    let mut sets = Vec::from_iter(
        files
            .iter()
            .map(|(path, size)| (!is_small(path, *size)).then(|| weight_set(path))),
    );
    let kind = |it: &Alternative| (split(&it.label).0.to_owned(), it.name.format);
    let indexes = layout.0.values().flatten().filter(|it| it.size_bytes.is_none());
    let indexes = BTreeMap::from_iter(indexes.map(|it| (kind(it), &it.label)));
    for shard in layout.all().filter(|it| !it.name.role.is_empty()) {
        if let Some(&index) = indexes.get(&kind(shard)) {
            for &at in &shard.files {
                sets[at].iter_mut().for_each(|set| set.clone_from(index));
            }
        }
    }
    let mut sizes = BTreeMap::<String, u64>::new();
    for (set, (_, size_bytes)) in sets
        .iter()
        .zip(files)
        .filter(|(_, (path, size))| may_be_weights(path, *size))
    {
        let sum = sizes.entry(set.clone().unwrap_or_default()).or_default();
        *sum = sum.saturating_add(*size_bytes);
    }
    let minor_bytes = SMALL_FILE_BYTES.min(sizes.values().max().map_or(0, |largest| largest / MINOR_RATIO));
    for set in &mut sets {
        set.take_if(|label| {
            !split(label).1.starts_with("adapter_model.")
                && sizes
                    .get(label)
                    .is_some_and(|size_bytes| *size_bytes < minor_bytes)
        });
    }
    sets
}

/// For each file (path and size), whether a pull of `wanted` includes it.
///
/// Weights are pulled with the rest of their set and the small files, so that their directory can be loaded. Small
/// files beyond the limit are pulled as one group, and any other file alone.
pub fn pull_set(files: &[(&str, u64)], wanted: &str) -> Vec<bool> {
    let Some(asked) = files.iter().position(|(path, _)| *path == wanted) else {
        return vec![false; files.len()];
    };
    let sets = sets(files);
    if BTreeSet::from_iter(sets.iter().flatten()).len() == 1 && total_bytes(files.iter()) < TINY_COMMIT_BYTES
    {
        return vec![true; files.len()];
    }
    let mut small = Vec::from_iter((0..files.len()).filter(|&at| sets[at].is_none()));
    let is_config = |path: &str| has_extension(path, &TEXT_EXTENSIONS) && path.matches('/').count() <= 1;
    small.sort_by_key(|&at| (!is_config(files[at].0), files[at].1));
    let mut small_bytes = 0;
    let fitting = small.iter().take_while(|&&at| {
        small_bytes += files[at].1;
        small_bytes <= MAX_SMALL_BYTES
    });
    let (first, rest) = small.split_at(fitting.count());
    let mut pulled = Vec::from_iter(sets.iter().map(|set| set.is_some() && *set == sets[asked]));
    if sets[asked].is_none() {
        let together = if first.contains(&asked) { first } else { rest };
        together.iter().for_each(|&at| pulled[at] = true);
    } else if may_be_weights(wanted, files[asked].1) {
        let weights = files.iter().zip(&pulled).filter(|(_, is_pulled)| **is_pulled);
        let (limit, mut extra_bytes) = (total_bytes(weights.map(|(file, _)| file)) / EXTRAS_DIVISOR, 0);
        for &at in first {
            extra_bytes += if is_config(files[at].0) { 0 } else { files[at].1 };
            pulled[at] = extra_bytes <= limit;
        }
    }
    pulled
}

/// Whether `dir` is a conventional component directory, such as `unet`, `text_encoder_2` or `2_Dense`.
fn is_usual_component(dir: &str) -> bool {
    let is_number = |text: &str| text.parse::<u8>().is_ok();
    let name = match (dir.split_once('_'), dir.rsplit_once('_')) {
        (Some((number, name)), _) | (_, Some((name, number))) if is_number(number) => name,
        _ => dir,
    };
    COMPONENTS.contains(&name)
}

/// Why an engine could not load a model from `files` (path and size) alone. `declared` has their documents, as far as
/// they could be read. `commit` has the files that they were taken from, and is empty if those are not known.
///
/// A part that the whole commit lacks too is not reported.
pub fn missing_part(
    files: &[(&str, u64)],
    commit: &[(&str, u64)],
    declared: &Declarations,
) -> Option<String> {
    let here = BTreeSet::from_iter(files.iter().map(|(path, _)| *path));
    let all = if commit.is_empty() { files } else { commit };
    let weights = all
        .iter()
        .zip(sets(all))
        .filter(|((path, size), _)| may_be_weights(path, *size));
    let weights = weights.filter_map(|((path, _), set)| Some((*path, set?)));
    let (present, absent): (Vec<_>, Vec<_>) = weights.partition(|(path, _)| here.contains(path));
    let has_final = absent
        .iter()
        .any(|(path, _)| !path.contains('/') && complete::is_main_weights(path));
    let sizes = BTreeMap::from_iter(all.iter().copied());
    let is_default = |name: names::Name| name.home.is_empty() && name.role.is_empty() && !name.is_export;
    let defaults = absent
        .iter()
        .filter(|(path, _)| names::Name::of(path).is_some_and(is_default));
    let default_bytes = defaults.map(|(path, _)| sizes[path]).max().unwrap_or(0);
    let is_main = |(path, _): &(&str, String)| {
        let is_head = sizes[path] <= default_bytes / HEAD_RATIO
            && names::Name::of(path).is_some_and(|name| !name.is_export && !is_default(name));
        let is_of_training = names::resumes(path).is_some() || (has_final && path.starts_with("checkpoint-"));
        !is_head && !is_of_training && (complete::is_main_weights(path) || format_of(path).is_none())
    };
    let is_projector =
        |(path, _): &(&str, String)| names::Name::of(path).is_some_and(|name| name.role == names::PROJECTOR);
    if present.is_empty() {
        return (!absent.is_empty() || is_only_configuration(files)).then(|| "it has no weights".into());
    }
    let is_adapter =
        |(path, _): &(&str, String)| here.contains(&*names::join(split(path).0, "adapter_config.json"));
    if !present.iter().any(|file| is_main(file) || is_adapter(file))
        && (absent.iter().any(|(path, _)| complete::is_main_weights(path))
            || (commit.is_empty() && present.iter().all(is_projector)))
    {
        return Some("it lacks the model's main weights".into());
    }
    let begun = BTreeSet::from_iter(present.iter().map(|(_, set)| set));
    let homes = BTreeSet::from_iter(
        present
            .iter()
            .filter_map(|(path, _)| Some(names::Name::of(path)?.home)),
    );
    let [encoders, decoders] = ["encoder_model", "decoder_"].map(|prefix| {
        let graphs = present.iter().map(|(path, _)| split(path));
        BTreeSet::from_iter(
            graphs
                .filter(|(_, name)| name.starts_with(prefix))
                .map(|(dir, _)| dir),
        )
    });
    let is_unread = |name: &&str| !declared.read.contains(*name) && all.iter().any(|(path, _)| path == name);
    let may_need_all = ["model_index.json", "modules.json"].iter().any(is_unread);
    let is_needed = |(path, set): &&(&str, String)| {
        let is_component = |name: names::Name| {
            !name.is_export && is_usual_component(&name.home) && !homes.contains(&name.home)
        };
        let (dir, name) = split(path);
        (begun.contains(set) && !declared.indexes.contains_key(set))
            || (name.starts_with("encoder_model") && decoders.contains(dir) && !encoders.contains(dir))
            || (may_need_all && names::Name::of(path).is_some_and(is_component))
    };
    if let Some((path, _)) = absent.iter().find(is_needed) {
        return Some(format!("it lacks {:?}", mooncake_proto::text::cut(path)));
    }
    // Small files are pulled together, so they can include the documents of other models in subdirectories. Ignore
    // those.
    let applies = |(path, size): &(&str, u64)| {
        !is_document(path, *size) || !path.contains('/') || homes.contains(split(path).0)
    };
    let gaps = |files: &[(&str, u64)]| {
        let warnings = complete::warnings(
            &Vec::from_iter(files.iter().copied().filter(applies)),
            declared,
            |_| true,
        );
        warnings
            .into_iter()
            .filter(|warning| warning.is(WarningCode::MissingShard) || warning.is(WarningCode::MissingFile))
    };
    let inherent = Vec::from_iter(gaps(commit));
    gaps(files)
        .find(|gap| !inherent.contains(gap))
        .map(|gap| gap.detail)
}
