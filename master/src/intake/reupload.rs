//! Keeps a pin at its current version when the same bytes have been uploaded again.
//!
//! If a listing with a default revision has the paths, sizes and ETags of the pin's current version, a node reads the files and
//! compares them with that version's seal. If they match, the request is one for the current version, and otherwise, or if the
//! node cannot say, it is an update.

use super::{
    Caller, Seeding, SlowListings,
    listing::Listed,
    model_of,
    recognize::{may_be_same, recognize, sealed_version, take_facts},
    slow_listings::{is_still_listing, proof, wait_for_listing},
};
use crate::{context::MasterContext, problem::ApiError, work::at_most};
use mooncake_proto::{
    api::{ListSource, SealedVersion, SourceListing, Warning, WarningCode},
    ids::{ModelRef, NodeId},
    manifest::Manifest,
};
use mooncake_state::State;
use std::sync::Arc;
use tokio::time::Instant;

/// The pin's current version, if the listing may have its bytes under a revision that is new to the pin. Blocking.
fn candidate(state: &State, pin: &str, listing: &SourceListing) -> Option<(Manifest, SealedVersion)> {
    // Without a fingerprint, either digests have named the version, or nothing can be remembered about the listing.
    listing.fingerprint.as_ref()?;
    let (pin, listed) = (state.pin(pin)?, model_of(&listing.manifest));
    let current = &pin.current.content;
    let renamed = ModelRef {
        revision: current.model.revision.clone(),
        ..listed.clone()
    };
    if renamed != current.model || pin.version(&listed).is_some() {
        return None;
    }
    let sealed = sealed_version(state, &current.model)?;
    let stored = state.manifest(&sealed.manifest)?;
    may_be_same(&stored, &listing.manifest).then_some((stored, sealed))
}

/// Turns the listing for `request` into the pin's current version, if it has the same bytes.
pub(super) async fn keep_current(
    ctx: &Arc<MasterContext>,
    listings: &SlowListings,
    pin: &str,
    mut request: ListSource,
    targets: &[NodeId],
    deadline: Instant,
    (listing, seeds, mut permit): Listed,
) -> Result<Listed, ApiError> {
    let (state, name, slots) = (
        ctx.consensus.state().state,
        pin.to_owned(),
        &ctx.slots.large_parses,
    );
    let find = move || (candidate(&state, &name, &listing), state, listing);
    let (found, state, mut listing) = at_most(slots.clone(), "manifest comparison", find).await?;
    let Some((stored, sealed)) = found else {
        return Ok((listing, seeds, permit));
    };
    // The request that found the same bytes has left its listing's fingerprint as the lock.
    let lock = state
        .version_request(pin, &stored.model)
        .and_then(|request| request.lock);
    let proof = proof(Some(sealed), &listing);
    let mut is_same = lock == listing.fingerprint || listings.is_proven(&proof);
    if !is_same && request.is_detailed {
        let detail = format!(
            "the files may still be those of {}. The real request reads them, and keeps that version if they are",
            stored.model
        );
        listing
            .warnings
            .push(Warning::new(WarningCode::SourceUnversioned, detail));
    } else if !is_same {
        // The second listing needs a permit of its own.
        drop(permit);
        request.compare_with = Some(sealed);
        let seeding = Seeding {
            named: seeds.first().cloned(),
            preferred: None,
            targets,
        };
        let caller = Caller::Pin(pin);
        let compared =
            match wait_for_listing(ctx, listings, caller, &request, seeding.clone(), deadline).await {
                Err(error) if !is_still_listing(&error) => {
                    request.compare_with = None;
                    wait_for_listing(ctx, listings, caller, &request, seeding, deadline).await
                }
                other => other,
            };
        let mut compared = compared.map(|(listing, _, permit)| (listing, permit))?;
        let again = move || {
            recognize(&state, &mut compared.0, false);
            compared
        };
        let earlier = listing.fingerprint;
        (listing, permit) = at_most(slots.clone(), "manifest comparison", again).await?;
        is_same = listing.has_sealed_bytes == Some(true) && listing.fingerprint == earlier;
    }
    if is_same {
        listings.remember(proof);
        take_facts(&mut listing.manifest, &stored);
        listing.manifest.revision = Some(stored.model.revision);
    }
    Ok((listing, seeds, permit))
}
