//! Names listed versions whose ETags are missing or prove nothing, and recognizes those that were stored without times.
//!
//! Up to 0.3.0, a listing recorded nothing for a file with a missing or empty ETag, and up to 0.5.0 no time for one with a
//! placeholder. A listing now records the modification time, which must not give those versions another identity.

use super::{content::stored_manifest, model_of};
use crate::{context::MasterContext, problem::ApiError, work::at_most};
use mooncake_proto::{
    api::{FileSpec, SourceListing, Warning, WarningCode},
    etag::{self, ListedTime},
    manifest::{Checksum, Manifest},
};
use std::collections::{BTreeMap, HashMap};

const UNVERSIONED: &str = "this revision was stored without ETags or modification times, so new content of the \
    same size is not noticed. Choose a new revision whenever a file changes";

/// Keeps the identity of the version that is stored under the listing's name, if the listing can be that version. Otherwise a
/// default revision also stands for the times that pin files with placeholder ETags.
pub(super) async fn identify(
    ctx: &MasterContext,
    mut listing: SourceListing,
    is_default_revision: bool,
) -> Result<SourceListing, ApiError> {
    let (state, model) = (ctx.consensus.state(), model_of(&listing.manifest));
    let mut files = listing.manifest.files.iter().flatten();
    if !files.any(|file| !blank_forms(file.checksum.as_deref()).is_empty() || pinned_time(file).is_some()) {
        return Ok(listing);
    }
    at_most(ctx.slots.large_parses.clone(), "manifest comparison", move || {
        let stored = stored_manifest(&state, &model).and_then(|digest| state.manifest(&digest));
        let files = listing.manifest.files.get_or_insert_default();
        if stored.as_ref().is_some_and(|stored| adopt_blanks(files, stored)) {
            listing
                .warnings
                .push(Warning::new(WarningCode::SourceUnversioned, UNVERSIONED));
        }
        let has_no_times = |stored: &Manifest| stored.files.iter().all(|file| ListedTime::of(file).is_none());
        let mut timed = model.clone();
        timed.revision = with_times(&model.revision, files);
        let keeps_name =
            stored.is_some_and(|stored| has_no_times(&stored)) && stored_manifest(&state, &timed).is_none();
        if is_default_revision && !keeps_name {
            listing.manifest.revision = Some(timed.revision);
        }
        listing
    })
    .await
}

/// The path and time of a file that has a placeholder ETag. The checksum of one without any ETag has its time already.
fn pinned_time(file: &FileSpec) -> Option<(&str, &str)> {
    let key = file.artifact.as_ref()?.artifact_key.as_deref()?;
    let is_placeholder = ListedTime::parse(key)?.pins && blank_forms(file.checksum.as_deref()).is_empty();
    is_placeholder.then_some((file.path.as_deref()?, key))
}

fn with_times(revision: &str, files: &[FileSpec]) -> String {
    let mut times = BTreeMap::from_iter(files.iter().filter_map(pinned_time));
    if times.is_empty() {
        return revision.into();
    }
    times.insert("", revision);
    mooncake_model_files::derive_revision(times)
}

/// Returns whether any checksum was replaced.
fn adopt_blanks(files: &mut [FileSpec], stored: &Manifest) -> bool {
    let stored: HashMap<_, _> = stored.files.iter().map(|file| (&file.path, file)).collect();
    let mut is_replaced = false;
    for file in files {
        if let Some(known) = file.path.as_ref().and_then(|path| stored.get(path))
            && file.size_bytes == Some(known.size_bytes)
            && let Checksum::Opaque(text) = &known.checksum
            && blank_forms(file.checksum.as_deref()).contains(&text.as_str())
        {
            (file.checksum, file.artifact) = (Some(text.clone()), None);
            is_replaced = true;
        }
    }
    is_replaced
}

/// What 0.3.0 may have stored for a file that is now listed with this checksum.
fn blank_forms(listed: Option<&str>) -> &'static [&'static str] {
    const EMPTY_ETAG: &str = Checksum::SOURCE_VERSION_PREFIX;
    match listed.map(|checksum| checksum.strip_prefix(EMPTY_ETAG)) {
        Some(Some(object)) if object.is_empty() || object.starts_with(etag::MODIFIED) => &[EMPTY_ETAG, ""],
        Some(Some(http_date)) if http_date.ends_with(" GMT") => &[EMPTY_ETAG],
        None => &[EMPTY_ETAG],
        Some(_) => &[],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_files_without_an_etag_or_digest_match_a_blank_checksum() {
        let forms = |checksum| blank_forms(Some(checksum));
        assert_eq!(forms("source-version:modified-17"), ["source-version:", ""]);
        assert_eq!(forms("source-version:"), ["source-version:", ""]);
        assert_eq!(
            forms("source-version:Mon, 01 Jan 2024 00:00:00 GMT"),
            ["source-version:"]
        );
        assert!(forms("source-version:9e107d9d372bb6826bd81d3542a419d6").is_empty());
        assert!(forms("git-blob-sha1:9e26dfeeb6e641a33dae4961196235bdb965b21b").is_empty());
    }
}
