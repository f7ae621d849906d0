//! The directories that the `Trainer` of `transformers` writes.

use crate::{output::note, safetensors};
use mooncake_model_files::LocalFile;
use mooncake_proto::text::cut;
use mooncake_runtime::input;
use std::{collections::BTreeMap, path::Path};

/// The trainer's state file, which every checkpoint has.
const STATE_FILE: &str = "trainer_state.json";
/// The largest JSON document that is read. The trainer's state is large, because it holds the whole training log.
const MAX_BYTES: u64 = 256 << 20;
const PREFIX: &str = "checkpoint-";
/// The name of the latest checkpoint's directory when the `Trainer` uploads it to the hub.
const LAST: &str = "last-checkpoint";
/// The prefixes of `torch.compile` and FSDP, which some trainers forget to remove from the names of tensors.
const WRAPPERS: [&str; 2] = ["_orig_mod.", "_fsdp_wrapped_module."];
/// The prefix that PEFT adds to tensor names, which belongs only in an adapter.
const PEFT_WRAPPER: &str = "base_model.model.";
/// The prefixes before the step number in the checkpoint directories of the `Trainer`, verl and prime-rl.
const STEP_PREFIXES: [&str; 3] = [PREFIX, "global_step_", "step_"];
const INDEX_FILE: &str = "model.safetensors.index.json";

pub(crate) fn is_checkpoint(path: &Path) -> bool {
    path.join(STATE_FILE).exists()
}

fn step_in_name(name: &str) -> Option<u64> {
    name.strip_prefix(PREFIX)?.parse().ok()
}

/// Returns a checkpoint's training step, from its state file or else from its path.
pub(crate) fn step(path: &Path) -> Option<u64> {
    let state = input::read_text(&path.join(STATE_FILE), MAX_BYTES).unwrap_or_default();
    step_in_state(&state).or_else(|| step_in_path(path).filter(|_| path.is_dir()))
}

fn step_in_path(path: &Path) -> Option<u64> {
    // verl has the model in `global_step_N/actor/huggingface`.
    let name = path
        .iter()
        .rfind(|name| *name != "huggingface" && *name != "actor")?
        .to_str()?;
    STEP_PREFIXES
        .iter()
        .find_map(|prefix| name.strip_prefix(prefix)?.parse().ok())
}

/// Finds `global_step` by a text search. The file may be invalid JSON, because Python writes NaN for a diverged loss.
fn step_in_state(text: &str) -> Option<u64> {
    let value = text
        .split_once(r#""global_step""#)?
        .1
        .trim_start()
        .strip_prefix(':')?;
    value.split([',', '}']).next()?.trim().parse().ok()
}

/// Returns patterns for everything in an `output_dir` but the final model: checkpoints, logs and the callback's
/// snapshots.
pub(crate) fn beside_final_model(path: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(path).into_iter().flatten().flatten();
    let names = Vec::from_iter(entries.filter_map(|entry| entry.file_name().into_string().ok()));
    let last = names.iter().filter_map(|name| step_in_name(name)).max();
    if !names.iter().any(|name| mooncake_model_files::is_weights(name)) {
        if let Some(step) = last {
            note(format!(
                "warning: there is no final model here, so no engine can load this. Did you mean its {PREFIX}{step}?"
            ));
        }
        return Vec::new();
    }
    if last.is_none() && !is_checkpoint(&path.join(LAST)) {
        return Vec::new();
    }
    let prefixes = [PREFIX, LAST, "tmp-checkpoint-", "_mooncake-", ".mooncake-"].into_iter();
    let present = prefixes.filter(|prefix| names.iter().any(|name| name.starts_with(prefix)));
    let logs = path.join("runs").is_dir().then(|| "runs/".to_owned());
    present.map(|prefix| format!("{prefix}*/*")).chain(logs).collect()
}

/// Returns why an engine that loads this directory would not apply the trained adapter, if so. Exports of verl have had
/// both defects that this detects.
pub(crate) fn ineffective_adapter(path: &Path) -> Option<&'static str> {
    if path.join("lora_adapter/adapter_config.json").exists() {
        return Some(
            "engines do not load lora_adapter/ with the model. Merge it, or push it to a pin of its own",
        );
    }
    let config = input::read_text(&path.join("adapter_config.json"), MAX_BYTES).ok()?;
    let alpha = serde_json::from_str::<serde_json::Value>(&config).ok()?["lora_alpha"].as_f64()?;
    (alpha == 0.0).then_some(
        "lora_alpha in adapter_config.json is 0, so the adapter has no effect. Set the value of the training",
    )
}

/// Describes a mistake in saving, if there is one, that leaves these files complete but keeps vLLM and SGLang from
/// loading them. Does blocking I/O.
pub(crate) fn mistake(files: &BTreeMap<String, LocalFile>) -> Option<String> {
    let stale_index = || {
        let index = input::read_text(&files.get(INDEX_FILE)?.real, MAX_BYTES).ok()?;
        let index: serde_json::Value = serde_json::from_str(&index).ok()?;
        let mut shards = index["weight_map"]
            .as_object()?
            .values()
            .filter_map(serde_json::Value::as_str);
        let absent = shards.find(|shard| !files.contains_key(*shard))?;
        Some(format!(
            "{INDEX_FILE} names {}, which is absent. Remove that index",
            cut(absent)
        ))
    };
    let wrapped = |file: &LocalFile| {
        let mut names = safetensors::header(&file.real).ok()?.into_keys();
        let is_unmerged = |name: &str| name.starts_with(PEFT_WRAPPER) && file.path.starts_with("model");
        let name =
            names.find(|name| is_unmerged(name) || WRAPPERS.iter().any(|wrapper| name.contains(wrapper)))?;
        Some(format!(
            "the tensor {} has a wrapper in its name. Save the unwrapped model",
            cut(&name)
        ))
    };
    let is_loaded = |path: &str| {
        ["model", "adapter_model"]
            .iter()
            .any(|start| path.starts_with(start))
            && path.ends_with(".safetensors")
    };
    stale_index().or_else(|| {
        files
            .values()
            .filter(|file| is_loaded(&file.path))
            .find_map(wrapped)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn training_step_is_found_in_a_trainer_state_file_that_is_invalid_json() {
        assert_eq!(
            step_in_state(r#"{"best_global_step": 1, "loss": NaN, "global_step" : 700}"#),
            Some(700)
        );
    }

    #[test]
    fn wrapper_prefix_and_stale_index_are_reported_as_saving_mistakes() {
        for (tensor, shard, expected) in [
            ("a", "model.safetensors", None),
            (
                "base_model.model.a.base_layer.weight",
                "model.safetensors",
                Some("wrapper"),
            ),
            ("_orig_mod.a", "model.safetensors", Some("wrapper")),
            ("a", "model-00001-of-00002.safetensors", Some("absent")),
        ] {
            let (dir, header) = (tempfile::tempdir().unwrap(), format!(r#"{{"{tensor}": {{}}}}"#));
            let weights = [&(header.len() as u64).to_le_bytes(), header.as_bytes()].concat();
            std::fs::write(dir.path().join("model.safetensors"), weights).unwrap();
            std::fs::write(
                dir.path().join(INDEX_FILE),
                format!(r#"{{"weight_map": {{"a": "{shard}"}}}}"#),
            )
            .unwrap();
            let files = mooncake_model_files::walk(dir.path(), Default::default(), |_| true)
                .unwrap()
                .files;
            let found = mistake(&files.into_iter().map(|file| (file.path.clone(), file)).collect());
            assert_eq!(found.is_some(), expected.is_some(), "{found:?}");
            assert!(found.unwrap_or_default().contains(expected.unwrap_or_default()));
        }
    }

    #[test]
    fn training_step_is_parsed_from_checkpoint_paths_of_transformers_verl_and_prime_rl() {
        let paths = [
            "a/checkpoint-1",
            "global_step_2/actor/huggingface",
            "step_3/",
            "step_4/final",
        ];
        assert_eq!(
            paths.map(|path| step_in_path(path.as_ref())),
            [Some(1), Some(2), Some(3), None]
        );
    }

    #[test]
    fn an_adapter_has_no_effect_in_a_subdirectory_or_with_an_alpha_of_zero() {
        let dir = tempfile::tempdir().unwrap();
        let adapter = dir.path().join("lora_adapter");
        std::fs::create_dir(&adapter).unwrap();
        for alpha in [0, 16] {
            std::fs::write(
                adapter.join("adapter_config.json"),
                format!(r#"{{"lora_alpha": {alpha}}}"#),
            )
            .unwrap();
            assert_eq!(ineffective_adapter(&adapter).is_some(), alpha == 0);
            assert!(ineffective_adapter(dir.path()).is_some());
        }
    }
}
