//! Detects what a new version lacks by comparing it with the previous version.

use super::{
    complete::{has_main_weights, is_weights},
    names::{self, Name, Series, split},
    total_bytes,
};
use mooncake_proto::text::cut;
use std::collections::BTreeSet;

/// Describes what is wrong with the files (path and size) of `new`, if an engine that loads `old` could not load them.
/// An unfinished upload that lacks its weights or its index looks complete by itself.
pub fn lost_in_update(old: &[(&str, u64)], new: &[(&str, u64)]) -> Option<String> {
    let (before, after) = (Forms::of(old), Forms::of(new));
    // The new weights may be in an unrecognized format, but would then have a similar total size.
    let is_below = |divisor| total_bytes(new.iter()) < total_bytes(old.iter()) / divisor;
    let is_replaced = |form: &&(&str, &str)| after.variants.contains(form) && !after.defaults.contains(form);
    if let Some((dir, _)) = before.defaults.iter().find(is_replaced) {
        return Some(format!("only a variant of the weights in ./{}", cut(dir)));
    }
    let what = if before.has_main_weights && after.has_adapter && !after.has_main_weights {
        Some("only an adapter")
    } else if before.has_main_weights && after.has_rank_shards && !after.has_main_weights {
        Some("only the shards of a trainer's ranks")
    } else if before.has_main_weights
        && before.has_config
        && after.has_model
        && after.needs_config
        && !after.has_config
    {
        Some("no config.json at its top")
    } else if before.is_adapter && after.has_adapter && !after.is_adapter && !after.has_main_weights {
        Some("no adapter with its adapter_config.json at its top")
    } else if after.has_model {
        (before.has_index && after.has_shards && !after.has_index).then_some("shards without an index")
    } else if after.has_weights {
        (before.has_model && is_below(2))
            .then_some("only weights that accompany a model, such as a projector")
    } else {
        (before.has_weights && is_below(4)).then_some("no weight file")
    };
    what.map(str::to_owned)
}

/// The files from which loaders learn what a model is.
const CONFIGS: [&str; 4] = ["config.json", "params.json", "model_index.json", "modules.json"];

/// Whether the file is one training rank's shard, as verl, FSDP and DeepSpeed name them.
fn is_rank_shard(path: &str) -> bool {
    let name = split(path).1;
    (name.contains("_world_size_") && name.contains("_rank_"))
        || name.ends_with(".distcp")
        || name.contains("zero_pp_rank_")
}

#[derive(Default)]
struct Forms<'a> {
    has_model: bool,
    /// Whether there are weights of a whole model, as opposed to an adapter or the shards of a trainer's ranks.
    has_main_weights: bool,
    has_adapter: bool,
    /// Whether there is an adapter with its configuration in the top directory.
    is_adapter: bool,
    has_rank_shards: bool,
    /// Whether there is a configuration in the top directory, where loaders look for it.
    has_config: bool,
    /// Whether all weights are in formats that do not describe the model, and so need a configuration.
    needs_config: bool,
    has_weights: bool,
    has_shards: bool,
    has_index: bool,
    /// The directory and format of each set of weights that a loader takes by default.
    defaults: BTreeSet<(&'a str, &'static str)>,
    /// The directory and format of each variant, such as `model.fp16.safetensors` and `model_quantized.onnx`.
    variants: BTreeSet<(&'a str, &'static str)>,
}

impl<'a> Forms<'a> {
    fn of(files: &[(&'a str, u64)]) -> Self {
        let paths = files.iter().map(|(path, _)| *path);
        let mut forms = Self {
            has_model: has_main_weights(paths.clone()),
            has_main_weights: has_main_weights(paths.clone().filter(|path| !is_rank_shard(path))),
            has_adapter: paths
                .clone()
                .any(|path| split(path).1.starts_with("adapter_model.")),
            is_adapter: paths.clone().any(|path| path.starts_with("adapter_model."))
                && paths.clone().any(|path| path == "adapter_config.json"),
            has_rank_shards: paths.clone().any(is_rank_shard),
            has_config: paths.clone().any(|path| CONFIGS.contains(&path)),
            needs_config: paths
                .clone()
                .filter_map(Name::of)
                .all(|name| matches!(name.format, "safetensors" | "pytorch")),
            ..Self::default()
        };
        for path in paths {
            forms.has_model |= path.starts_with("adapter_model.");
            forms.has_weights |= is_weights(path);
            forms.has_index |= names::indexed(path).is_some();
            let Some(name) = Name::of(path) else { continue };
            let format = match name.format {
                // The same loader reads both formats, so treat them as one.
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
