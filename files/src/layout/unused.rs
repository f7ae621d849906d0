//! What a loader can do without: files that it does not open, tensors that it derives, and components that its caller supplies.

use super::{
    Alternative, Layout,
    names::{self, Name, is_trainer_file, split},
};
use std::collections::BTreeSet;

/// Documentation, figures and samples.
const FOR_PEOPLE: [&str; 12] = [
    "gif", "jpeg", "jpg", "md", "mov", "mp4", "pdf", "png", "svg", "webm", "webp", "ipynb",
];
/// Parts of the names of tensors that models tie to another one, which is stored only once.
const TIED: [&str; 9] = [
    "embed",
    "lm_head",
    "output_projection",
    "predictions.decoder",
    "proj_out",
    "shared.",
    "shared_transformer",
    "vocab_projector",
    "wte",
];
/// Modules that only training or speculative decoding uses.
const EXTRA_HEADS: [&str; 4] = ["mtp", "nextn", "v_head", "value_head"];
/// The ends of the names of buffers that loaders compute or ignore.
const COMPUTED: [&str; 7] = [
    ".attn.bias",
    ".attention.bias",
    "_extra_state",
    "inv_freq",
    "masked_bias",
    "num_batches_tracked",
    "position_ids",
];
/// Components that pipelines take as an argument, or run without.
const SUPPLIED: [&str; 6] = [
    "adapter",
    "controlnet",
    "feature_extractor",
    "image_encoder",
    "motion_adapter",
    "safety_checker",
];

/// Whether a model may load although its index names this tensor and no shard has it. `layers` is how many the model's
/// configuration declares: a draft head follows them as one more.
pub(super) fn is_optional_tensor(name: &str, layers: Option<u64>) -> bool {
    let layer = name
        .strip_prefix("model.layers.")
        .and_then(|rest| rest.split('.').next()?.parse::<u64>().ok());
    TIED.iter().any(|part| name.contains(part))
        || COMPUTED.iter().any(|end| name.ends_with(end))
        || name.split('.').any(|module| EXTRA_HEADS.contains(&module))
        || layer.zip(layers).is_some_and(|(layer, layers)| layer >= layers)
}

/// Whether the caller of a pipeline passes in the component that belongs in `dir`, which is absent. Publishers leave out a
/// text encoder together with its tokenizer; one without the other is an unfinished copy.
pub(super) fn is_supplied_component(dir: &str, is_absent: impl Fn(&str) -> bool) -> bool {
    let (parent, name) = split(dir);
    let partner = [("text_encoder", "tokenizer"), ("tokenizer", "text_encoder")]
        .iter()
        .find_map(|(own, other)| Some(format!("{other}{}", name.strip_prefix(own)?)));
    SUPPLIED.contains(&name) || partner.is_some_and(|partner| is_absent(&names::join(parent, &partner)))
}

/// The files that a loader leaves alone because it opens intact weights instead.
pub(super) struct Unopened<'a> {
    /// PyTorch files beside safetensors of the same weights.
    shadowed: BTreeSet<&'a str>,
    /// Those, and all other formats, variants and quantizations of intact weights.
    alternatives: BTreeSet<&'a str>,
}

impl<'a> Unopened<'a> {
    pub(super) fn new(
        files: &[(&'a str, u64)],
        layout: &Layout,
        is_faulty: impl Fn(&str, u64) -> bool,
    ) -> Self {
        let (mut shadowed, mut alternatives) = (BTreeSet::new(), BTreeSet::new());
        let is_intact = |it: &&Alternative| !it.files.iter().any(|&at| is_faulty(files[at].0, files[at].1));
        for home in layout.0.keys() {
            let (intact, faulty): (Vec<_>, Vec<_>) = layout.at(home).partition(is_intact);
            let intact = BTreeSet::from_iter(intact.iter().map(|it| &it.name));
            for it in faulty {
                let paths = it.files.iter().map(|&at| files[at].0);
                let mut replacements = intact.iter().filter(|own| replaces(own, &it.name)).peekable();
                if replacements.peek().is_some() {
                    alternatives.extend(paths.clone());
                }
                let is_shadow = |own: &&&Name| own.format == "safetensors" && own.variant == it.name.variant;
                if it.name.format == "pytorch"
                    && !it.name.is_original
                    && replacements.any(|own| is_shadow(&own))
                {
                    shadowed.extend(paths);
                }
            }
        }
        Self {
            shadowed,
            alternatives,
        }
    }

    /// Whether damage to this file stops no loader.
    pub(super) fn may_be_damaged(&self, path: &str) -> bool {
        self.shadowed.contains(path)
    }

    /// Whether a clone loads without fetching this file from Git LFS.
    pub(super) fn may_be_pointer(&self, path: &str) -> bool {
        let name = split(path).1.to_ascii_lowercase();
        self.alternatives.contains(path)
            || is_trainer_file(&name)
            || name.starts_with("events.out.tfevents")
            || name
                .rsplit_once('.')
                .is_some_and(|(_, end)| FOR_PEOPLE.contains(&end))
    }
}

/// Whether `own` serves for `other`, and no library would prefer `other` to it.
fn replaces(own: &Name, other: &Name) -> bool {
    let rank = |name: &Name| {
        let format = names::FORMATS
            .iter()
            .position(|(format, _)| *format == name.format);
        (name.is_original, format)
    };
    let is_variant = own.variant.is_empty() && own.role == other.role && own.format == other.format;
    let is_projector = |name: &Name| name.role == names::PROJECTOR;
    is_projector(own) == is_projector(other)
        && rank(own) <= rank(other)
        && (own.stands_for(other) || is_variant)
}
