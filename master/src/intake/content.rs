//! Whether two manifests describe the same content.

use mooncake_proto::{
    digest::Digest,
    ids::ModelRef,
    manifest::{Checksum, ExtraDigest, FileHash, Manifest, ManifestFile, Sources},
    text::cut,
};
use mooncake_state::State;
use std::collections::BTreeMap;

/// The most files that a conflict names. The rest are counted.
const MAX_NAMED: usize = 10;

/// The manifest that the name stands for. A pin reserves its name before any job exists.
pub(super) fn stored_manifest(state: &State, model: &ModelRef) -> Option<Digest> {
    let (artifact, mut pins) = (state.artifact(model), state.pins());
    let pinned = || pins.find_map(|(_, pin)| Some(pin.version(model)?.content.manifest));
    let known = artifact.map(|artifact| artifact.manifest);
    known.filter(|_| state.is_sealed(model)).or_else(pinned).or(known)
}

/// The request's sources in the stored manifest's order, or the files that differ. `is_proven`: a download has verified the
/// stored manifest's extra digests.
pub(super) fn match_sources(
    stored: &Manifest,
    is_proven: bool,
    requested: &Manifest,
    sources: Sources,
) -> Result<Sources, String> {
    let mut remaining = BTreeMap::from_iter(
        stored
            .files
            .iter()
            .enumerate()
            .map(|(at, file)| (&file.path, (at, file))),
    );
    let (mut matched, mut differences) = (vec![String::new(); stored.files.len()], Vec::new());
    let mut unproven = None;
    for (file, source) in requested.files.iter().zip(sources.0) {
        let Some((at, known)) = remaining.remove(&file.path) else {
            differences.push((&file.path, "added"));
            continue;
        };
        let has_digest = file.size_bytes == 0 || implies(&known.checksum, is_proven, &file.checksum);
        if known.size_bytes != file.size_bytes {
            differences.push((&file.path, "size"));
        } else if !has_digest && known.checksum != file.checksum {
            differences.push((&file.path, "checksum"));
        } else if !has_same_objects(known, file) {
            differences.push((&file.path, "chunk layout or object ids"));
        }
        (matched[at], unproven) = (source, unproven.or((!has_digest).then_some(&file.path)));
    }
    differences.extend(remaining.into_keys().map(|path| (path, "removed")));
    let named = differences.iter().take(MAX_NAMED);
    let mut named = Vec::from_iter(named.map(|(path, how)| format!("{:?} ({how})", cut(path))));
    named.extend(
        (differences.len() > MAX_NAMED).then(|| format!("and {} more", differences.len() - MAX_NAMED)),
    );
    match unproven {
        _ if !named.is_empty() => Err(format!("Files that differ: {}", named.join(", "))),
        Some(path) => Err(format!(
            "The manifests differ only in order or spelling, but {:?} has no digest to prove that the content is the same. Send the first manifest unchanged",
            cut(path)
        )),
        None => Ok(Sources(matched)),
    }
}

/// Whether a file that was staged under the `stored` checksum has the `requested` digest. A placeholder proves nothing.
fn implies(stored: &Checksum, is_proven: bool, requested: &Checksum) -> bool {
    // The digest, and how strictly it is enforced.
    let read = |checksum: &Checksum| match (checksum.sha256(), checksum.git_blob_id()) {
        (Some(digest), _) => Some(((Some(FileHash::Sha256), digest.to_string()), 2)),
        (_, Some(id)) => Some(((None, id.to_ascii_lowercase()), 2)),
        _ => ExtraDigest::of(checksum).map(|it| ((Some(it.hash), it.hex), u8::from(it.is_labeled))),
    };
    read(stored)
        .zip(read(requested))
        .is_some_and(|(old, new)| old.0 == new.0 && (is_proven || old.1 >= new.1))
}

fn has_same_objects(a: &ManifestFile, b: &ManifestFile) -> bool {
    a.chunk_size_bytes.min(a.size_bytes) == b.chunk_size_bytes.min(b.size_bytes)
        && (a.objects == b.objects || a.objects.iter().eq(b.objects.iter()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_checksum_implies_only_the_same_digest_enforced_as_strictly() {
        let (hex, bare) = (&*"0".repeat(64), &*format!("{}=", "A".repeat(43)));
        for (stored, requested, expected) in [
            (hex, &*format!("SHA-256: {hex}"), [true, true]),
            (hex, bare, [true, true]),
            (bare, hex, [false, true]),
            (hex, &"1".repeat(64), [false, false]),
            ("dummy", "dummy", [false, false]),
            ("source-version:1", "source-version:1", [false, false]),
        ] {
            let [old, new] = [stored, requested].map(Checksum::parse);
            assert_eq!(
                [false, true].map(|is_proven| implies(&old, is_proven, &new)),
                expected,
                "{stored} {requested}"
            );
        }
    }
}
