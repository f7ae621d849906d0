//! Decides whether a listing without digests is a version that the cluster has stored.
//!
//! A default revision matches a stored version only if the size, ETag and modification time of every file show that
//! nothing has changed. A revision that the caller has named is the caller's claim that nothing has: another size or
//! ETag refuses the request, and if the times leave a doubt, the bytes are compared.

use super::{content::stored_manifest, model_of};
use mooncake_model_files::derive_revision;
use mooncake_proto::{
    api::{ArtifactSpec, FileSpec, ManifestSpec, SealedVersion, SourceListing},
    ids::ModelRef,
    listed::{Listed, MODIFIED},
    manifest::{Checksum, Manifest, ManifestFile},
};
use mooncake_state::State;
use std::{
    cmp::Reverse,
    collections::{BTreeMap, HashMap},
};

/// The maximum number of same-sized versions that are decoded to find one that an earlier release named differently.
const MAX_CANDIDATES: usize = 16;

/// How a listing compares with a stored version. The worst file decides.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Comparison {
    Unchanged,
    /// The listing or the stored version lacks a modification time or an ETag that the other has.
    Unknown,
    /// Only the modification times differ.
    Rewritten,
    Different,
}

/// A stored version that the listing may or may not be.
pub(super) struct Doubt {
    pub stored: Manifest,
    /// The version's manifest digest and seal, or `None` until it is sealed.
    pub sealed: Option<SealedVersion>,
    pub reason: Reason,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Reason {
    /// The stored version has the listing's revision, but one of the two lacks a modification time or an ETag.
    Unrecorded,
    /// The stored version has the listing's revision, but other modification times.
    Rewritten,
    /// The stored version is the pin's current one, and has the listing's paths, sizes and ETags under another
    /// revision.
    Reuploaded,
    /// Like `Reuploaded`, but an earlier request has already found that this exact listing has the stored version's
    /// bytes.
    Locked,
}

/// Gives the listing its default revision, unless the caller has named one. If it is known to be a stored version, it
/// also gets that version's file metadata. Returns a [`Doubt`] if that is uncertain. This blocks.
pub(super) fn recognize(state: &State, listing: &mut SourceListing, is_named: bool) -> Option<Doubt> {
    let (mut model, spec) = (model_of(&listing.manifest), &mut listing.manifest);
    let bases = listing.base_revisions.clone();
    let [portable, at_endpoint] = bases
        .clone()
        .unwrap_or_else(|| [(); 2].map(|()| model.revision.clone()));
    let facts = Vec::from_iter(spec.files.iter().flatten().filter_map(|file| {
        let key = file.artifact.as_ref()?.artifact_key.as_deref()?;
        Listed::parse(key)?
            .time_counts
            .then_some((file.path.as_deref()?, key))
    }));
    listing.fingerprint = (bases.is_some() && !listing.is_unversioned).then(|| with_facts(&portable, &facts));
    if !is_named {
        // A revision with times also depends on the endpoint: outside the public clouds, two endpoints may be different
        // stores.
        model.revision = with_facts(if facts.is_empty() { &portable } else { &at_endpoint }, &facts);
    }
    let decode = |model: &ModelRef| state.manifest(&stored_manifest(state, model)?);
    let mut stored = decode(&model);
    if stored.is_none() && !is_named && (bases.is_some() || !facts.is_empty()) {
        let bases = [portable, at_endpoint];
        let candidates = candidates(state, &model, &bases, spec.total_size_bytes.unwrap_or(0));
        let mut manifests = candidates.iter().filter_map(decode);
        stored = manifests
            .find(|old| has_earlier_name(old, &bases) && compare(old, spec) == Comparison::Unchanged);
    }
    spec.revision = Some(
        stored
            .as_ref()
            .map_or(model.revision, |old| old.model.revision.clone()),
    );
    let stored = stored?;
    let reason = match compare(&stored, spec) {
        Comparison::Unchanged => {
            take_facts(spec, &stored);
            return None;
        }
        Comparison::Different => return None,
        Comparison::Unknown => Reason::Unrecorded,
        Comparison::Rewritten => Reason::Rewritten,
    };
    let sealed = sealed_version(state, &stored.model);
    Some(Doubt {
        stored,
        sealed,
        reason,
    })
}

/// Returns the pin's current version, if the listing may have the same bytes under a revision that is new to the pin.
/// This blocks.
pub(super) fn reuploaded(state: &State, name: &str, listing: &SourceListing) -> Option<Doubt> {
    // Without a fingerprint, either digests have named the version, or nothing can be remembered about the listing.
    listing.fingerprint.as_ref()?;
    let (pin, listed) = (state.pin(name)?, model_of(&listing.manifest));
    let current = &pin.current.content.model;
    let renamed = ModelRef {
        revision: current.revision.clone(),
        ..listed.clone()
    };
    if renamed != *current || pin.version(&listed).is_some() {
        return None;
    }
    let sealed = sealed_version(state, current)?;
    let stored = state.manifest(&sealed.manifest)?;
    let lock = state
        .version_request(name, current)
        .and_then(|request| request.lock);
    (compare(&stored, &listing.manifest) != Comparison::Different).then(|| Doubt {
        stored,
        sealed: Some(sealed),
        reason: if lock == listing.fingerprint {
            Reason::Locked
        } else {
            Reason::Reuploaded
        },
    })
}

/// The version's manifest digest and seal, or `None` until it is sealed.
fn sealed_version(state: &State, model: &ModelRef) -> Option<SealedVersion> {
    let version = state.model_version(model)?;
    Some(SealedVersion {
        manifest: version.manifest,
        seal: version.seal?,
    })
}

/// Derives a revision from `base` and from the listed metadata of each of these paths.
fn with_facts(base: &str, facts: &[(&str, &str)]) -> String {
    match facts {
        [] => base.into(),
        _ => derive_revision(BTreeMap::from_iter(facts.iter().copied().chain([("", base)]))),
    }
}

/// The names under which an earlier release may have stored the listing, the likeliest first.
fn candidates(state: &State, model: &ModelRef, bases: &[String], size_bytes: u64) -> Vec<ModelRef> {
    let pinned = state.pins().flat_map(|(_, pin)| pin.versions());
    let pinned = pinned.map(|version| (&version.content.model, version.content.total_size_bytes, u64::MAX));
    let staged = state.model_versions();
    let staged = staged.map(|(name, it)| {
        (
            name,
            it.total_size_bytes,
            it.unwanted_since_ms.unwrap_or(u64::MAX),
        )
    });
    let mut similar = Vec::from_iter(pinned.chain(staged).filter(|(other, size, _)| {
        (&other.model_id, &other.format, &other.provider, *size)
            == (&model.model_id, &model.format, &model.provider, size_bytes)
    }));
    similar.sort_by_key(|(name, _, used_ms)| (!bases.contains(&name.revision), Reverse(*used_ms)));
    Vec::from_iter(
        similar
            .into_iter()
            .take(MAX_CANDIDATES)
            .map(|(name, ..)| name.clone()),
    )
}

/// Whether a release up to 0.6.0 derived the version's name from one of these revisions. It added the times of only some files.
fn has_earlier_name(stored: &Manifest, bases: &[String]) -> bool {
    let has_etag = |file: &ManifestFile| {
        file.checksum
            .source_version()
            .is_some_and(|it| !it.starts_with(MODIFIED))
    };
    let timed = stored
        .files
        .iter()
        .filter(|file| has_etag(file) && Listed::of(file).is_some_and(|it| it.time_counts));
    let facts = Vec::from_iter(timed.map(|file| (&*file.path, &*file.artifact_key)));
    bases
        .iter()
        .any(|base| with_facts(base, &facts) == stored.model.revision)
}

fn compare(stored: &Manifest, listed: &ManifestSpec) -> Comparison {
    let known = HashMap::<_, _>::from_iter(stored.files.iter().map(|file| (&file.path, file)));
    let files = listed.files.as_deref().unwrap_or_default();
    let each = files
        .iter()
        .map(|file| match file.path.as_ref().and_then(|path| known.get(path)) {
            Some(old) if known.len() == files.len() => compare_file(old, file),
            _ => Comparison::Different,
        });
    each.max().unwrap_or(Comparison::Different)
}

fn compare_file(old: &ManifestFile, new: &FileSpec) -> Comparison {
    let checksum = Checksum::parse(new.checksum.as_deref().unwrap_or_default());
    if Some(old.size_bytes) != new.size_bytes {
        return Comparison::Different;
    }
    let (Some(old_version), Some(new_version)) = (version(&old.checksum), version(&checksum)) else {
        return if old.checksum == checksum {
            Comparison::Unchanged
        } else {
            Comparison::Different
        };
    };
    let key = new.artifact.as_ref().and_then(|it| it.artifact_key.as_deref());
    let is_local = new
        .download_url
        .as_ref()
        .is_some_and(|url| url.starts_with("file:"));
    let before = Facts::new(old_version, Listed::of(old), is_local);
    let now = Facts::new(new_version, key.and_then(Listed::parse), is_local);
    let differ = |a: &Option<String>, b: &Option<String>| a.is_some() && b.is_some() && a != b;
    let time_counts = now.listed.as_ref().is_none_or(|listed| listed.time_counts);
    let [old_ms, new_ms] = [&before, &now].map(|it| it.listed.as_ref().map_or(0, |listed| listed.time_ms));
    if old.size_bytes == 0 {
        Comparison::Unchanged
    } else if differ(&before.etag, &now.etag) {
        Comparison::Different
    } else if differ(&before.time, &now.time) || (time_counts && old_ms != new_ms && old_ms.min(new_ms) > 0) {
        Comparison::Rewritten
    } else if (&before.etag, &before.time) != (&now.etag, &now.time)
        || (time_counts && old_ms != new_ms && now.time.is_none())
    {
        Comparison::Unknown
    } else {
        Comparison::Unchanged
    }
}

/// The text after `source-version:`. A listing up to 0.6.0 could have no checksum at all.
fn version(checksum: &Checksum) -> Option<&str> {
    checksum
        .source_version()
        .or((*checksum == Checksum::Opaque(String::new())).then_some(""))
}

/// What a manifest says about one file.
struct Facts {
    etag: Option<String>,
    /// The modification time that the checksum field holds if there is no strong ETag.
    time: Option<String>,
    listed: Option<Listed>,
}

impl Facts {
    fn new(version: &str, listed: Option<Listed>, is_local: bool) -> Self {
        let is_time = is_local || version.starts_with(MODIFIED) || version.ends_with(" GMT");
        let version = Some(version.to_owned()).filter(|version| !version.is_empty());
        let weak_etag = listed.as_ref().and_then(|listed| listed.weak_etag.clone());
        Self {
            etag: version.clone().filter(|_| !is_time).or(weak_etag),
            time: version.filter(|_| is_time),
            listed,
        }
    }
}

/// Replaces the listed metadata of each file with the stored metadata, so that the two manifests are equal.
pub(super) fn take_facts(listed: &mut ManifestSpec, stored: &Manifest) {
    let known = HashMap::<_, _>::from_iter(stored.files.iter().map(|file| (&file.path, file)));
    for file in listed.files.iter_mut().flatten() {
        if let Some(old) = file.path.as_ref().and_then(|path| known.get(path))
            && let Checksum::Opaque(text) = &old.checksum
        {
            file.checksum = Some(text.clone());
            file.artifact = Listed::of(old).map(|_| ArtifactSpec {
                artifact_key: Some(old.artifact_key.clone()),
                object_ids: None,
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Comparison::*, *};
    use mooncake_model_files::Entry;
    use mooncake_proto::{
        api::ModelSpec,
        manifest::{ValidateOptions, validate_manifest},
    };

    /// The manifest of one object. `facts` is its source version and its `artifact_key`, separated by `|`.
    fn spec(facts: &str, revision: &str) -> ManifestSpec {
        let (version, key) = facts.split_once('|').unwrap();
        let entry = Entry {
            path: "w".into(),
            size_bytes: 1,
            checksum: Some(format!("source-version:{version}")),
            url: "s3://b/w".into(),
        };
        let name = ModelSpec {
            model_id: Some("m".into()),
            revision: Some(revision.into()),
            format: None,
            provider: Some("s3".into()),
        };
        let mut spec = mooncake_model_files::manifest(&name, ModelSpec::default(), vec![entry], None);
        spec.files.as_mut().unwrap()[0].artifact = (!key.is_empty()).then(|| ArtifactSpec {
            artifact_key: Some(key.into()),
            object_ids: None,
        });
        spec
    }

    fn stored(facts: &str, revision: &str) -> Manifest {
        let options = ValidateOptions {
            require_checksums: false,
        };
        validate_manifest(spec(facts, revision), options).unwrap().0
    }

    #[test]
    fn file_is_unchanged_only_if_its_etag_and_modification_time_match() {
        for (old, new, expected) in [
            ("a|listed-time:5", "a|pinned-time:5", Unchanged),
            ("a|listed-time:5", "a|pinned-time:6", Rewritten),
            ("a|listed-time:5", "b|pinned-time:5", Different),
            ("a|listed-time:5", "a|listed-time:6", Unchanged),
            ("a|", "a|listed-time:6", Unchanged),
            ("a|", "a|pinned-time:6", Unknown),
            ("a|", "a|pinned-time:0", Unchanged),
            ("|", "modified-6|pinned-time:6000", Unknown),
            ("modified-6|", "modified-6|pinned-time:6000", Unchanged),
            ("modified-5|", "modified-6|pinned-time:6000", Rewritten),
            (
                "modified-6|pinned-time:6000",
                "modified-6|pinned-time:6500",
                Rewritten,
            ),
            ("|pinned-time:0 W/a", "|pinned-time:0 W/b", Different),
        ] {
            let (stored, mut listed) = (stored(old, "r"), spec(new, "r"));
            assert_eq!(compare(&stored, &listed), expected, "{old} and {new}");
            take_facts(&mut listed, &stored);
            assert_eq!(listed, spec(old, "r"));
        }
    }

    #[test]
    fn stored_revision_is_recognized_as_auto_named_only_if_derived_from_a_given_base_name() {
        let bases = ["base".to_owned()];
        let timed = with_facts("base", &[("w", "pinned-time:5")]);
        assert!(has_earlier_name(&stored("a|listed-time:5", "base"), &bases));
        assert!(has_earlier_name(
            &stored("modified-5|pinned-time:5000", "base"),
            &bases
        ));
        assert!(has_earlier_name(&stored("a|pinned-time:5", &timed), &bases));
        assert!(!has_earlier_name(&stored("a|pinned-time:5", "v1"), &bases));
    }
}
