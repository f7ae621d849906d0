//! Which files of a commit are pulled together.

use super::{
    names::{format_of, weight_set},
    total_bytes,
};
use std::collections::BTreeSet;

/// Files that are no weights count as small up to this size, and configurations and tokenizers up to the total.
const SMALL_FILE_BYTES: u64 = 16 << 20;
const MAX_SMALL_BYTES: u64 = 128 << 20;
const TEXT_EXTENSIONS: [&str; 8] = ["json", "model", "txt", "tiktoken", "jinja", "py", "yaml", "md"];
const MEDIA_EXTENSIONS: [&str; 8] = ["png", "jpg", "jpeg", "gif", "webp", "mp4", "wav", "pdf"];
/// A smaller commit with one set of weights is not worth two jobs.
const TINY_COMMIT_BYTES: u64 = 2 << 20;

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
