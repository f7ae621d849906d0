//! Locks: what a source resolved to, so that an exported pin gets the same files again.

use super::{
    Caller, Seeding, SlowListings,
    listing::Listed,
    slow_listings::{is_still_listing, list_or_join},
};
use crate::{caller::Access, context::MasterContext, problem::ApiError};
use mooncake_model_files::files_lock;
use mooncake_proto::{
    api::{
        ListSource, Lock, ProblemCode, SourceListing, Warning, WarningCode, listed_source, without_secrets,
    },
    catalog::is_commit,
    digest::Digest,
    names::short_ref,
    source::{HubPath, Reference, Source, at_commit, registry::Object},
    text::cut,
};
use mooncake_state::State;
use std::sync::Arc;

/// The lock values that identify the listing's files, best first. The revision comes last, because a pin without a
/// stored request has only that.
fn locks(listing: &SourceListing) -> impl Iterator<Item = String> {
    let commit = listing.tree.as_ref().map(|tree| &tree.commit);
    let known = [listing.commit.as_ref().or(commit), listing.fingerprint.as_ref()];
    let has_digests = listing.base_revisions.is_none();
    let files = has_digests
        .then_some(&listing.manifest)
        .into_iter()
        .map(files_lock);
    let known = known.into_iter().flatten().cloned();
    known.chain(files).chain(listing.manifest.revision.clone())
}

/// The lock to store with the request.
pub(super) fn lock_of(listing: &SourceListing) -> String {
    locks(listing).next().unwrap_or_default()
}

/// The warning for a token that only uses a model, and whose lock would move one of its names.
pub(super) fn name_not_moved() -> Warning {
    let detail = "the branch or tag no longer points to the locked commit, and this token may not move it back. Ask \
         for the version by its commit or a pin";
    Warning::new(WarningCode::NameNotMoved, detail)
}

/// If the source names a branch or tag, returns the same source at the locked commit. For a hub it also returns the
/// branch or tag, which a listing of that commit lacks.
fn behind_name(source: &str, lock: &str) -> Option<(String, Option<String>)> {
    let hub_name = |hub: HubPath| {
        (is_commit(lock) && !is_commit(&hub.revision)).then(|| short_ref(&hub.revision).to_owned())
    };
    let name = match Source::parse(source).ok()? {
        Source::Hub(hub) => Some(hub_name(hub)?),
        Source::Web(url) => Some(hub_name(HubPath::from_website(&url)?)?),
        Source::Registry(Reference {
            object: Object::Tag(_),
            ..
        }) if lock.parse::<Digest>().is_ok() => None,
        _ => return None,
    };
    Some((at_commit(source, lock)?, name))
}

/// Whether a pin that the caller sees keeps a version for which this source resolved to this lock.
fn has_stored(state: &State, access: &Access, source: &str, lock: &str) -> bool {
    let source = listed_source(source);
    let source = without_secrets(&source);
    let pins = state.pins().filter(|(name, _)| access.sees_pin(state, name));
    let mut requests = pins.flat_map(|(name, pin)| {
        pin.versions()
            .filter_map(|version| state.version_request(name, &version.content.model))
    });
    requests.any(|stored| stored.source == source && stored.lock.as_deref() == Some(lock))
}

/// Lists a pin's source as it was when it had this lock, or fails.
pub(super) async fn list_locked(
    ctx: &Arc<MasterContext>,
    listings: &SlowListings,
    access: &Access,
    (pin, lock): (&str, &str),
    mut request: ListSource,
    seeding: Seeding<'_>,
) -> Result<Listed, ApiError> {
    let source = request.request.source.trim().to_owned();
    let is_bound = Lock::is_bound(lock);
    let lock = Lock::value(lock, &source).map_err(|why| ApiError::new(ProblemCode::ArtifactConflict, why))?;
    let has_lock = |listed: &Listed| locks(&listed.0).any(|other| other == lock);
    let mismatch = |(listing, ..): Listed| {
        let detail = format!(
            "{} resolves to {}, not to the lock {}. Its files or only their times have changed, or the lock is another \
             source's, shortened, or from before cluster version 22. To take the files that it has now, remove `lock`",
            cut(&without_secrets(&source)),
            lock_of(&listing),
            cut(lock)
        );
        ApiError::new(ProblemCode::ArtifactConflict, detail)
    };
    let mut error =
        match list_or_join(ctx, listings, Caller::Pin(pin), request.clone(), seeding.clone()).await {
            Ok(listed) if has_lock(&listed) => return Ok(listed),
            Ok(listed) => mismatch(listed),
            Err(error) if is_still_listing(&error) => return Err(error),
            // The branch may have been deleted.
            Err(error) => error,
        };
    let state = ctx.consensus.state().state;
    let Some((locked, name)) = behind_name(&source, lock) else {
        return Err(error);
    };
    if !is_bound && !has_stored(&state, access, &source, lock) {
        error.problem.detail += &format!(
            ". The lock does not say which source it was exported with. If that was this one, replace these keys of the \
             entry and remove `lock`: {{name: {pin}, source: {:?}}}",
            cut(&without_secrets(&locked))
        );
        return Err(error);
    }
    access.check_sources([&*locked].into_iter())?;
    request.request.source = locked;
    let mut listed = list_or_join(ctx, listings, Caller::Pin(pin), request, seeding).await?;
    if !has_lock(&listed) {
        return Err(mismatch(listed));
    }
    let listing = &mut listed.0;
    // Only the caller claims that the branch or tag once meant this commit, so it must not move for other teams.
    if access.only_uses(&state, listing.manifest.model_id.as_deref().unwrap_or_default()) {
        listing.warnings.push(name_not_moved());
    } else if name.is_some() {
        listing.name = name;
    }
    Ok(listed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_branch_or_tag_source_can_be_rewritten_to_its_locked_commit_or_digest() {
        let (commit, digest) = ("a".repeat(40), "b".repeat(64));
        let name = |source: &str, lock: &str| behind_name(source, lock).map(|(_, name)| name);
        assert_eq!(name("hf://org/m", &commit), Some(Some("main".into())));
        assert_eq!(name("hf://org/m@v1/onnx", &commit), Some(Some("v1".into())));
        assert_eq!(name("oci://host/m:v1", &digest), Some(None));
        for (source, lock) in [
            (&*format!("hf://org/m@{}", "c".repeat(40)), &*commit),
            (&*format!("oci://host/m@sha256:{}", "c".repeat(64)), &*digest),
            ("hf://org/m", "v2"),
            ("s3://bucket/m", &*commit),
        ] {
            assert_eq!(name(source, lock), None, "{source}");
        }
    }
}
