//! Explains an `artifact_conflict` by naming the files that differ.

use mooncake_proto::{manifest::Manifest, text::cut};
use std::collections::BTreeMap;

/// The most files that the message names. The rest are counted.
const MAX_NAMED: usize = 10;

pub(super) fn describe(known: &Manifest, requested: &Manifest) -> String {
    let mut remaining: BTreeMap<_, _> = known.files.iter().map(|file| (&file.path, file)).collect();
    let mut differences = Vec::new();
    for file in &requested.files {
        let how = match remaining.remove(&file.path) {
            None => "added",
            Some(known) if known.size_bytes != file.size_bytes => "size",
            Some(known) if known.checksum != file.checksum => "checksum",
            Some(_) => continue,
        };
        differences.push((&file.path, how));
    }
    differences.extend(remaining.into_keys().map(|path| (path, "removed")));
    if differences.is_empty() {
        return "The files are the same, but their order, chunk layout or object names differ".into();
    }
    let named = differences.iter().take(MAX_NAMED);
    let mut named: Vec<_> = named
        .map(|(path, how)| format!("{:?} ({how})", cut(path)))
        .collect();
    if differences.len() > MAX_NAMED {
        named.push(format!("and {} more", differences.len() - MAX_NAMED));
    }
    format!("Files that differ: {}", named.join(", "))
}
