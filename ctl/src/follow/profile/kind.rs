//! Recognizes quantized and hybrid models by their configuration.

use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

const QUANTIZATION_SETTINGS: [&str; 3] = ["quantization_config", "compression_config", "quantization"];
/// The configuration files of ModelOpt, GPTQ and AWQ. These tools may leave `config.json` unchanged.
const QUANTIZATION_FILES: [&str; 3] = [
    "hf_quant_config.json",
    "quantize_config.json",
    "quant_config.json",
];
/// Settings that give the type of each layer.
const LAYER_LISTS: [&str; 4] = [
    "layer_types",
    "layers_block_type",
    "block_types",
    "attn_type_list",
];
/// Substrings of the types of layers that carry state from token to token. `attn_type_list` marks such layers with 0.
const RECURRENT_LAYERS: [&str; 5] = ["mamba", "linear_attention", "conv", "hybrid", "recurrent"];
/// The name prefixes of the settings of recurrent layers.
const RECURRENT_SETTINGS: [&str; 10] = [
    "mamba_",
    "ssm_",
    "state_size",
    "hybrid_override_pattern",
    "linear_attn",
    "linear_conv_",
    "linear_key_",
    "full_attention_interval",
    "layer_group_size",
    "conv_L_cache",
];

/// The file that says that the weights are quantized. `settings` are those of `config.json`.
pub(super) fn quantized_by(
    settings: &BTreeMap<String, Value>,
    files: &BTreeSet<&str>,
) -> Option<&'static str> {
    let stated = settings.iter().filter(|(_, value)| **value != false);
    let mut parts = stated.flat_map(|(name, _)| name.split('.'));
    let is_configured = parts.any(|part| QUANTIZATION_SETTINGS.contains(&part));
    let file = QUANTIZATION_FILES.into_iter().find(|name| files.contains(name));
    is_configured.then_some("config.json").or(file)
}

/// The setting that shows state-space or linear-attention layers. A list of the layers' types overrules the settings beside it,
/// because some models of a hybrid family have only attention.
pub(super) fn hybrid_by(settings: &BTreeMap<String, Value>) -> Option<&str> {
    let is_recurrent = |layer: &Value| match layer.as_str() {
        Some(name) => RECURRENT_LAYERS.iter().any(|part| name.contains(part)),
        None => *layer == 0,
    };
    let found = settings.iter().find(|(name, value)| {
        let (parent, own) = name.split_at(name.rfind('.').map_or(0, |dot| dot + 1));
        if LAYER_LISTS.contains(&own) {
            return value
                .as_array()
                .is_some_and(|layers| layers.iter().any(is_recurrent));
        }
        let is_listed = |list: &&str| settings.contains_key(&format!("{parent}{list}"));
        name.split('.')
            .any(|part| RECURRENT_SETTINGS.iter().any(|start| part.starts_with(start)))
            && !LAYER_LISTS.iter().any(is_listed)
    });
    found.map(|(name, _)| name.as_str())
}
