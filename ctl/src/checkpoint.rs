//! The directories that the `Trainer` of `transformers` writes.

use mooncake_program::input;
use std::path::Path;

/// It is in every checkpoint.
const STATE_FILE: &str = "trainer_state.json";
/// It holds the whole log of the training.
const MAX_STATE_BYTES: u64 = 256 << 20;
const PREFIX: &str = "checkpoint-";

pub(crate) fn is_checkpoint(path: &Path) -> bool {
    path.join(STATE_FILE).exists()
}

fn step_in_name(name: &str) -> Option<u64> {
    name.strip_prefix(PREFIX)?.parse().ok()
}

/// The step of a checkpoint.
pub(crate) fn step(path: &Path) -> Option<u64> {
    #[derive(serde::Deserialize)]
    struct State {
        global_step: u64,
    }
    let text = input::read_text(&path.join(STATE_FILE), MAX_STATE_BYTES).ok();
    // Python writes NaN for a loss that has diverged, which is no JSON.
    let state = text.and_then(|text| serde_json::from_str::<State>(&text).ok());
    state
        .map(|state| state.global_step)
        .or_else(|| step_in_name(path.file_name()?.to_str()?).filter(|_| path.is_dir()))
}

/// The patterns of what lies beside the final model in an `output_dir`: checkpoints, logs and the callback's snapshots.
pub(crate) fn beside_final_model(path: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(path).into_iter().flatten().flatten();
    let names = Vec::from_iter(entries.filter_map(|entry| entry.file_name().into_string().ok()));
    let has_checkpoints = names.iter().any(|name| step_in_name(name).is_some());
    if !(has_checkpoints && names.iter().any(|name| mooncake_files::is_weights(name))) {
        return Vec::new();
    }
    let prefixes = [PREFIX, "tmp-checkpoint-", "_mooncake-", ".mooncake-"].into_iter();
    let present = prefixes.filter(|prefix| names.iter().any(|name| name.starts_with(prefix)));
    let logs = path.join("runs").is_dir().then(|| "runs/".to_owned());
    present.map(|prefix| format!("{prefix}*/*")).chain(logs).collect()
}
