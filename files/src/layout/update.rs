//! What a new version lacks that only the version before it can show.

use super::{
    complete::{has_main_weights, is_weights},
    names::{self, Name, Series, split},
    total_bytes,
};
use mooncake_proto::text::cut;
use std::collections::BTreeSet;

/// Describes the files (path and size) of `new` if an engine that loads `old` could not load them. An upload that has
/// not reached its weights or its index has no gap of its own.
pub fn lost_in_update(old: &[(&str, u64)], new: &[(&str, u64)]) -> Option<String> {
    let (before, after) = (Forms::of(old), Forms::of(new));
    // Weights in a format that is not recognized would be of a similar size.
    let is_below = |divisor| total_bytes(new.iter()) < total_bytes(old.iter()) / divisor;
    let is_replaced = |form: &&(&str, &str)| after.variants.contains(form) && !after.defaults.contains(form);
    if let Some((dir, _)) = before.defaults.iter().find(is_replaced) {
        return Some(format!("only a variant of the weights in ./{}", cut(dir)));
    }
    let what = if after.has_model {
        (before.has_index && after.has_shards && !after.has_index).then_some("shards without an index")
    } else if after.has_weights {
        (before.has_model && is_below(2))
            .then_some("only weights that accompany a model, such as a projector")
    } else {
        (before.has_weights && is_below(4)).then_some("no weight file")
    };
    what.map(str::to_owned)
}

#[derive(Default)]
struct Forms<'a> {
    has_model: bool,
    has_weights: bool,
    has_shards: bool,
    has_index: bool,
    /// The directory and format of what a loader takes unless it is told otherwise.
    defaults: BTreeSet<(&'a str, &'static str)>,
    /// Those of files such as `model.fp16.safetensors` and `model_quantized.onnx`.
    variants: BTreeSet<(&'a str, &'static str)>,
}

impl<'a> Forms<'a> {
    fn of(files: &[(&'a str, u64)]) -> Self {
        let paths = files.iter().map(|(path, _)| *path);
        let mut forms = Self {
            has_model: has_main_weights(paths.clone()),
            ..Self::default()
        };
        for path in paths {
            forms.has_model |= path.starts_with("adapter_model.");
            forms.has_weights |= is_weights(path);
            forms.has_index |= names::indexed(path).is_some();
            let Some(name) = Name::of(path) else { continue };
            let format = match name.format {
                // One loader takes either.
                "safetensors" | "pytorch" => "pytorch",
                "onnx" if !path.ends_with(".onnx") => continue,
                other => other,
            };
            forms.has_shards |= format == "pytorch" && Series::parse(path).is_some();
            if !name.variant.is_empty() || (format == "onnx" && name.role.starts_with("model_")) {
                forms.variants.insert((split(path).0, format));
            } else if name.role.is_empty() {
                forms.defaults.insert((split(path).0, format));
            }
        }
        forms
    }
}
