//! What a loader can do without: files that it does not open, tensors that it derives, and components that its caller supplies.

use super::{
    Alternative, Layout,
    names::{self, Name, is_trainer_file, split},
};
use std::collections::BTreeSet;

/// The extensions of documentation, figures and samples.
const FOR_PEOPLE: [&str; 12] = [
    "gif", "jpeg", "jpg", "md", "mov", "mp4", "pdf", "png", "svg", "webm", "webp", "ipynb",
];
/// Parts of the names of tensors that models tie to another one, which is stored only once.
const TIED: [&str; 8] = [
    "embed",
    "output_projection",
    "relative_attention_bias",
    "proj_out",
    "shared.",
    "shared_transformer",
    "vocab_projector",
    "wte",
];
/// Parts of the names of output layers, which may be tied, or belong to another task than the model's.
const OUTPUTS: [&str; 7] = [
    "decoder.bias",
    "decoder.weight",
    "head",
    "lm_loss",
    "output.weight",
    "pooler.",
    "pred_layer",
];
/// Modules that only training or speculative decoding uses.
const EXTRA_HEADS: [&str; 5] = ["lm_heads", "mtp", "nextn", "v_head", "value_head"];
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

/// What a model's `config.json` says about its tensors.
#[derive(Debug, Default)]
pub(super) struct Tensors {
    /// The number of hidden layers. A draft head is numbered as a further layer.
    layers: Option<u64>,
    has_own_head: bool,
}

impl Tensors {
    pub(super) fn new(config: &serde_json::Value) -> Self {
        Self {
            layers: config["num_hidden_layers"].as_u64(),
            has_own_head: config["tie_word_embeddings"] == false,
        }
    }

    /// Whether the model may load although its index names this tensor and no shard has it.
    pub(super) fn is_optional(&self, name: &str) -> bool {
        let has_any = |parts: &[&str]| parts.iter().any(|part| name.contains(part));
        let is_optional_here = match name.split('.').find_map(|module| module.parse::<u64>().ok()) {
            Some(layer) => {
                name.starts_with("model.layers.") && self.layers.is_some_and(|layers| layer >= layers)
            }
            None => has_any(&OUTPUTS) && !(self.has_own_head && name == "lm_head.weight"),
        };
        is_optional_here
            || has_any(&TIED)
            || COMPUTED.iter().any(|end| name.ends_with(end))
            || name.split('.').any(|module| EXTRA_HEADS.contains(&module))
    }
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

/// The damaged files that a loader does not open, because it opens intact weights instead.
pub(super) struct Unopened<'a> {
    /// PyTorch files beside safetensors of the same weights.
    shadowed: BTreeSet<&'a str>,
    /// The `shadowed` files, and all other formats, variants and quantizations of intact weights.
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

    /// Whether this file can be damaged without affecting any loader.
    pub(super) fn may_be_damaged(&self, path: &str) -> bool {
        self.shadowed.contains(path)
    }

    /// Whether a git clone loads even if this file is still a Git LFS pointer.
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

/// Whether `own` can be used instead of `other`, and no library would prefer `other` to it.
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
