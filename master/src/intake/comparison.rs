//! Lists a source. If the listing leaves open whether the source is a stored version, a node compares the source's
//! bytes with that version's seal.
//!
//! There are two such cases. In the first, the caller repeats a revision, but the files have other modification times:
//! the request is refused if the bytes differ. In the second, a pin's source has a new default revision, but the same
//! paths, sizes and ETags as the pin's current version: the pin keeps that version if the bytes are the same, and is
//! updated otherwise.

use super::{
    listing::{self, Listed, Seeding},
    name::avoid_taken_revision,
    recognize::{Doubt, Reason, recognize, reuploaded, take_facts},
};
use crate::{context::MasterContext, problem::ApiError, work::at_most};
use mooncake_proto::{
    LISTING_TIMEOUT,
    api::{ListSource, ProblemCode, SourceListing, Warning, WarningCode},
    digest::Digest,
};
use parking_lot::Mutex;
use std::collections::VecDeque;

const MAX_PROOFS: usize = 1024;

/// The latest listings whose bytes proved to be those of a stored version, so that a repeated request downloads nothing.
#[derive(Default)]
pub(super) struct Proofs(Mutex<VecDeque<Digest>>);

impl Proofs {
    fn key(doubt: &Doubt, listing: &SourceListing) -> Digest {
        Digest::sha256(&serde_json::to_vec(&(doubt.sealed, &listing.manifest)).expect("plain data"))
    }

    fn has(&self, doubt: &Doubt, listing: &SourceListing) -> bool {
        let key = Self::key(doubt, listing);
        doubt.reason == Reason::Locked || self.0.lock().contains(&key)
    }

    fn add(&self, doubt: &Doubt, listing: &SourceListing) {
        let (key, mut keys) = (Self::key(doubt, listing), self.0.lock());
        keys.truncate(MAX_PROOFS - 1);
        keys.push_front(key);
    }
}

/// Returns the listing for a job, or for `pin`. If the source turns out to be a stored version, the listing gets that
/// version's revision and recorded file metadata.
pub(super) async fn list_and_compare(
    ctx: &MasterContext,
    proofs: &Proofs,
    pin: Option<&str>,
    request: &ListSource,
    mut seeding: Seeding<'_>,
) -> Result<Listed, ApiError> {
    let (mut listed, mut doubt) = list(ctx, pin, request, &seeding).await?;
    let unproven =
        doubt.take_if(|it| it.sealed.is_some() && !request.is_detailed && !proofs.has(it, &listed.0));
    if let Some(Doubt { sealed, reason, .. }) = unproven {
        seeding.named = listed.1.first().cloned();
        // Release this listing's permit, because the second listing needs it.
        drop(listed);
        let mut comparison = request.clone();
        comparison.compare_with = sealed;
        let is_update = reason == Reason::Reuploaded;
        match list(ctx, pin, &comparison, &seeding).await {
            Ok(((compared, ..), Some(doubt))) if doubt.sealed == sealed => match compared.has_sealed_bytes {
                Some(true) => proofs.add(&doubt, &compared),
                Some(false) if !is_update => return Err(other_content(&doubt)),
                _ => {}
            },
            Err(error) if !is_update => return Err(error),
            _ => {}
        }
        // List again, because the proof counts only if the source has not changed while it was read.
        (listed, doubt) = list(ctx, pin, request, &seeding).await?;
    }
    if let Some(doubt) = doubt {
        settle(proofs, doubt, &mut listed.0, request.is_detailed);
    }
    Ok(listed)
}

async fn list(
    ctx: &MasterContext,
    pin: Option<&str>,
    request: &ListSource,
    seeding: &Seeding<'_>,
) -> Result<(Listed, Option<Doubt>), ApiError> {
    let mut listed = listing::list(ctx, request, seeding, &ctx.slots.listings, LISTING_TIMEOUT).await?;
    let (state, is_named) = (
        ctx.consensus.state().state,
        request.request.model.revision.is_some(),
    );
    let pin = pin.filter(|_| !is_named).map(str::to_owned);
    let find = move || {
        if !is_named {
            avoid_taken_revision(&state, &mut listed.0);
        }
        let doubt =
            recognize(&state, &mut listed.0, is_named).or_else(|| reuploaded(&state, &pin?, &listed.0));
        (listed, doubt)
    };
    let (listed, doubt) = at_most(ctx.slots.large_parses.clone(), "manifest comparison", find).await?;
    // A model outside the caller's scope is refused later. Drop the doubt, so that no error reveals anything about its
    // content.
    let scope = request.scope.as_ref();
    let doubt = doubt.filter(|it| scope.is_none_or(|scope| scope.has_model(&it.stored.model.model_id)));
    Ok((listed, doubt))
}

fn other_content(doubt: &Doubt) -> ApiError {
    let model = &doubt.stored.model;
    let detail =
        format!("{model} is stored with other content than the source has now. Use another revision");
    ApiError::new(ProblemCode::ArtifactConflict, detail)
}

/// Decides whether the listing is the stored version, and if so gives it that version's revision and file metadata.
/// Without a proof, the caller's revision is trusted unless a modification time contradicts it.
fn settle(proofs: &Proofs, doubt: Doubt, listing: &mut SourceListing, is_dry_run: bool) {
    let mut is_same = proofs.has(&doubt, listing);
    if !is_same && is_dry_run && doubt.sealed.is_some() {
        let detail = format!(
            "the modification times leave open whether this is still {}. The real request downloads the files to compare them",
            doubt.stored.model
        );
        listing
            .warnings
            .push(Warning::new(WarningCode::SourceUnversioned, detail));
        is_same = doubt.reason != Reason::Reuploaded;
    }
    if is_same || doubt.reason == Reason::Unrecorded {
        take_facts(&mut listing.manifest, &doubt.stored);
        listing.manifest.revision = Some(doubt.stored.model.revision);
    }
}
