//! Whether two manifests describe the same content.
//!
//! Paths, sizes and digests decide that. The stored chunk layout stays, so a request may differ in it unless it lists object
//! ids of its own, which nodes would not serve.

use mooncake_model_files::Entry;
use mooncake_proto::{
    api::{ManifestSpec, Warning, WarningCode},
    digest::Digest,
    ids::ModelRef,
    listed,
    manifest::{Checksum, ExtraDigest, FileHash, HubHash, Manifest, ManifestFile, Sources},
    text::cut,
};
use mooncake_state::State;
use std::collections::{BTreeMap, BTreeSet};

/// The most files that a conflict names. The rest are counted.
const MAX_NAMED: usize = 10;
const STORED_ADVICE: &str = "GET /api/v1/models/manifest shows the stored manifest";

/// The digest of the manifest that the model's name stands for. A pin reserves its name before any job exists. An
/// unsealed manifest that no pin or live job uses does not count, so that a failed request can be corrected.
pub(super) fn stored_manifest(state: &State, model: &ModelRef) -> Option<Digest> {
    let known = state.model_version(model).map(|version| version.manifest);
    let pinned = || {
        state
            .pins()
            .find_map(|(_, pin)| Some(pin.version(model)?.content.manifest))
    };
    let running = || known.filter(|_| state.live_jobs_of(model).next().is_some());
    known
        .filter(|_| state.is_sealed(model))
        .or_else(pinned)
        .or_else(running)
}

/// Why a request cannot use the stored manifest.
#[derive(Debug, PartialEq)]
pub(crate) enum Mismatch {
    /// The content differs. Holds a sentence that names the files.
    Content(String),
    /// The files for which the request lists other object ids.
    ObjectIds(String),
}

impl Mismatch {
    /// Adds the details to the state machine's refusal, which says only that the manifests differ.
    pub(crate) fn explain(&self, model: &ModelRef, refusal: &mut String) {
        *refusal = match self {
            Self::Content(files) => format!("{refusal}. {files}. {STORED_ADVICE}"),
            Self::ObjectIds(files) => format!(
                "{model} is stored with other object ids or chunk sizes for {files}. Omit object_ids, or send the stored \
                 ones. {STORED_ADVICE}"
            ),
        };
    }
}

/// The paths of the files for which a request lists object ids.
pub(crate) fn files_with_ids(spec: &ManifestSpec) -> BTreeSet<String> {
    let files = spec.files.iter().flatten();
    let listed = files.filter(|file| file.artifact.as_ref().is_some_and(|it| it.object_ids.is_some()));
    listed.filter_map(|file| file.path.clone()).collect()
}

fn name_some(items: impl ExactSizeIterator<Item = String>) -> String {
    let more = items.len().saturating_sub(MAX_NAMED);
    let mut named = Vec::from_iter(items.take(MAX_NAMED));
    named.extend((more > 0).then(|| format!("and {more} more")));
    named.join(", ")
}

/// The request's sources in the stored manifest's order, and a warning if it has another chunk layout. `extra_match` is
/// [`State::matches_extra_digests`], and `with_ids` is the request's [`files_with_ids`].
pub(super) fn match_sources(
    stored: &Manifest,
    extra_match: Option<bool>,
    requested: &Manifest,
    with_ids: &BTreeSet<String>,
    sources: Sources,
) -> Result<(Sources, Option<Warning>), Mismatch> {
    let mut remaining = BTreeMap::from_iter(
        stored
            .files
            .iter()
            .enumerate()
            .map(|(at, file)| (&file.path, (at, file))),
    );
    let (mut matched, mut differences) = (vec![String::new(); stored.files.len()], Vec::new());
    let (mut unproven, mut other_layout) = (None, Vec::new());
    for (file, source) in requested.files.iter().zip(sources.0) {
        let Some((at, known)) = remaining.remove(&file.path) else {
            differences.push((&file.path, "added"));
            continue;
        };
        // An empty file needs no digest: validation has already checked any digest of one, except an extra digest.
        let is_empty = file.size_bytes == 0 && ExtraDigest::of(&file.checksum).is_none();
        let has_digest = is_empty || implies(&known.checksum, extra_match, &file.checksum);
        if known.size_bytes != file.size_bytes {
            differences.push((&file.path, "size"));
        } else if !has_digest && known.checksum != file.checksum {
            differences.push((&file.path, checksum_difference(&known.checksum, &file.checksum)));
        } else if listed::is_modified(known, file) {
            differences.push((&file.path, "modification time"));
        } else if !has_same_objects(known, file) {
            other_layout.push(&file.path);
        }
        matched[at] = source;
        if !has_digest {
            unproven.get_or_insert(&file.path);
        }
    }
    differences.extend(remaining.into_keys().map(|path| (path, "removed")));
    if !differences.is_empty() {
        let named = differences
            .iter()
            .map(|(path, how)| format!("{:?} ({how})", cut(path)));
        return Err(Mismatch::Content(format!(
            "Files that differ: {}",
            name_some(named)
        )));
    }
    if let Some(path) = unproven.filter(|_| !listed::is_same_version(stored, requested)) {
        return Err(Mismatch::Content(format!(
            "The manifests differ only in order, spelling or chunk layout, but {:?} has no digest to prove that the content is the same. Send the first manifest unchanged",
            cut(path)
        )));
    }
    let quoted = |paths: &[&String]| name_some(paths.iter().map(|path| format!("{:?}", cut(path))));
    let other_ids = Vec::from_iter(
        other_layout
            .iter()
            .copied()
            .filter(|path| with_ids.contains(*path)),
    );
    if !other_ids.is_empty() {
        return Err(Mismatch::ObjectIds(quoted(&other_ids)));
    }
    let warning = (!other_layout.is_empty()).then(|| {
        let (model, files) = (&stored.model, quoted(&other_layout));
        let detail = format!(
            "{model} is stored with the same content, and keeps its chunk layout and object ids for {files}. {STORED_ADVICE}"
        );
        Warning::new(WarningCode::LayoutKept, detail)
    });
    Ok((Sources(matched), warning))
}

#[derive(PartialEq)]
enum Algorithm {
    File(FileHash),
    Hub(HubHash),
}

/// A checksum's algorithm, and its value in hex.
fn read(checksum: &Checksum) -> Option<(Algorithm, String)> {
    Some(match (checksum.sha256(), checksum.hub_hash()) {
        (Some(digest), _) => (Algorithm::File(FileHash::Sha256), digest.to_string()),
        (_, Some((kind, hex))) => (Algorithm::Hub(kind), hex.to_ascii_lowercase()),
        _ => ExtraDigest::of(checksum).map(|digest| (Algorithm::File(digest.hash), digest.hex))?,
    })
}

/// How the files of a commit compare with a manifest that is stored under its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Overlap {
    Same,
    /// The commit or the manifest lacks a file, or has another kind of checksum for it.
    Compatible,
    /// A file has other bytes.
    Contradictory,
}

impl Overlap {
    /// Compares the `listed` files with the stored manifest. `extra_match` is [`State::matches_extra_digests`].
    pub(super) fn of(stored: &Manifest, extra_match: Option<bool>, listed: &[Entry]) -> Self {
        let known = BTreeMap::from_iter(stored.files.iter().map(|file| (&file.path, file)));
        let compare = |file: &Entry| {
            let Some(known) = known.get(&file.path) else {
                return Self::Compatible;
            };
            let checksum = Checksum::parse(file.checksum.as_deref().unwrap_or_default());
            match (read(&known.checksum), read(&checksum)) {
                _ if known.size_bytes != file.size_bytes => Self::Contradictory,
                _ if file.size_bytes == 0 || implies(&known.checksum, extra_match, &checksum) => Self::Same,
                (Some(old), Some(new)) if old.0 == new.0 && old != new => Self::Contradictory,
                _ => Self::Compatible,
            }
        };
        let has_more_files = (known.len() > listed.len()).then_some(Self::Compatible);
        listed
            .iter()
            .map(compare)
            .chain(has_more_files)
            .max()
            .unwrap_or(Self::Same)
    }
}

/// Describes how two checksums differ. They show that the content differs only if they use the same algorithm.
fn checksum_difference(stored: &Checksum, requested: &Checksum) -> &'static str {
    let algorithm = |checksum| read(checksum).map(|(algorithm, _)| algorithm);
    match algorithm(stored) == algorithm(requested) {
        true => "checksum",
        false => "kind of checksum, so the bytes cannot be compared",
    }
}

/// Whether a file that was staged under the `stored` checksum has the `requested` digest. A placeholder proves nothing.
fn implies(stored: &Checksum, extra_match: Option<bool>, requested: &Checksum) -> bool {
    // An earlier release may not have verified an extra digest. If that is unknown, the stored one proves only another
    // extra digest.
    let is_enforced = stored.is_digest() || extra_match.unwrap_or(!requested.is_digest());
    is_enforced && read(stored).is_some_and(|value| read(requested) == Some(value))
}

fn has_same_objects(a: &ManifestFile, b: &ManifestFile) -> bool {
    a.chunk_size_bytes.min(a.size_bytes) == b.chunk_size_bytes.min(b.size_bytes)
        && (a.objects == b.objects || a.objects.iter().eq(b.objects.iter()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use mooncake_proto::manifest::{ValidateOptions, validate_manifest};
    use serde_json::json;

    /// Builds a manifest from files, each given as its path, size and checksum.
    fn manifest(files: &[(&str, u64, &str)]) -> (Manifest, Sources) {
        let total: u64 = files.iter().map(|file| file.1).sum();
        let files = Vec::from_iter(files.iter().map(|(path, size, checksum)| {
            json!({
                "path": path, "size_bytes": size, "checksum": checksum, "download_url": format!("/{path}"),
                "chunk_layout": {"chunk_size_bytes": 1048576, "chunk_count": 1, "object_prefix": path},
            })
        }));
        let spec = json!({"model_id": "m", "revision": "r", "format": "f", "provider": "p", "total_size_bytes": total, "files": files});
        let (manifest, sources, _) =
            validate_manifest(serde_json::from_value(spec).unwrap(), ValidateOptions::default()).unwrap();
        (manifest, sources)
    }

    #[test]
    fn reordered_files_match_a_stored_manifest_only_if_their_digests_are_equal() {
        let compare = |stored: &[_], requested: &[_]| {
            let (requested, sources) = manifest(requested);
            match_sources(&manifest(stored).0, None, &requested, &BTreeSet::new(), sources)
                .map(|(sources, _)| sources.0)
        };
        let [one, two] = ["1", "2"].map(|digit| digit.repeat(64));
        let (a, b, placeholder) = (("a", 1, &*one), ("b", 2, &*two), ("b", 2, "dummy"));
        assert_eq!(compare(&[a, b], &[b, a]).unwrap(), ["/a", "/b"]);
        let other_kind = r#""b" (kind of checksum, so the bytes cannot be compared)"#;
        for (requested, reason) in [
            (&[a][..], r#""b" (removed)"#),
            (&[b, a, ("c", 1, &one)], r#""c" (added)"#),
            (&[("b", 3, &two), a], r#""b" (size)"#),
            (&[("b", 2, &one), a], r#""b" (checksum)"#),
            (&[placeholder, a], other_kind),
            (&[("b", 2, "source-version:1"), a], other_kind),
        ] {
            assert_eq!(
                compare(&[a, b], requested),
                Err(Mismatch::Content(format!("Files that differ: {reason}")))
            );
        }
        let unproven = compare(&[a, placeholder], &[placeholder, a]);
        std::assert_matches!(unproven, Err(Mismatch::Content(why)) if why.contains("has no digest"));
    }

    #[test]
    fn commit_contradicts_a_stored_manifest_only_if_a_file_has_other_bytes() {
        let [one, two] = ["1", "2"].map(|digit| digit.repeat(64));
        let blob_id = format!("git-blob-sha1:{}", "1".repeat(40));
        let listed = [("a", &one), ("b", &blob_id)].map(|(path, checksum)| Entry {
            path: path.into(),
            size_bytes: 1,
            checksum: Some(checksum.clone()),
            url: String::new(),
        });
        let (a, b) = (("a", 1, &*one), ("b", 1, &*blob_id));
        for (stored, expected) in [
            (&[b, a][..], Overlap::Same),
            (&[a], Overlap::Compatible),
            (&[a, b, ("c", 1, &two)], Overlap::Compatible),
            (&[a, ("b", 1, &two)], Overlap::Compatible),
            (&[("a", 1, "dummy"), b], Overlap::Compatible),
            (&[("a", 1, &two)], Overlap::Contradictory),
            (&[a, ("b", 2, "dummy")], Overlap::Contradictory),
        ] {
            assert_eq!(
                Overlap::of(&manifest(stored).0, None, &listed),
                expected,
                "{stored:?}"
            );
        }
    }

    #[test]
    fn new_modification_time_is_a_mismatch_only_if_both_times_are_pinned() {
        let listed = |key: &str| {
            let (mut manifest, sources) = manifest(&[("a", 1, "source-version:0")]);
            manifest.files[0].artifact_key = key.into();
            (manifest, sources)
        };
        for (stored, requested, is_same) in [
            ("", "pinned-time:1", true),
            ("listed-time:1", "", true),
            ("listed-time:1", "listed-time:2", true),
            ("pinned-time:1", "pinned-time:2", false),
        ] {
            let ((old, _), (new, sources)) = (listed(stored), listed(requested));
            let found = match_sources(&old, None, &new, &BTreeSet::new(), sources).is_ok();
            assert_eq!(found, is_same, "{stored} {requested}");
        }
    }

    #[test]
    fn stored_checksum_implies_a_requested_digest_only_if_equal_and_verified() {
        let (hex, bare) = (&*"0".repeat(64), &*format!("{}=", "A".repeat(43)));
        for (stored, requested, expected) in [
            (hex, &*format!("SHA-256: {hex}"), [true; 3]),
            (hex, bare, [true; 3]),
            (bare, hex, [false, false, true]),
            (bare, bare, [false, true, true]),
            (hex, &"1".repeat(64), [false; 3]),
            ("dummy", "dummy", [false; 3]),
            ("source-version:1", "source-version:1", [false; 3]),
        ] {
            let [old, new] = [stored, requested].map(Checksum::parse);
            assert_eq!(
                [Some(false), None, Some(true)].map(|extra_match| implies(&old, extra_match, &new)),
                expected,
                "{stored} {requested}"
            );
        }
    }
}
