//! Lets a listing outlive the HTTP request that started it, so that a retry can join it.
//!
//! Nothing here is replicated. After a change of leader, the retry starts a new listing.

use super::{
    listing::{self, Listed, Seeding, Unparsed},
    recognize::{Doubt, recognize, take_facts},
    reupload::keep_current,
};
use crate::{context::MasterContext, problem::ApiError, work::at_most};
use futures_util::{
    FutureExt,
    future::{BoxFuture, Shared},
};
use mooncake_proto::{
    LISTING_TIMEOUT,
    api::{ListSource, ProblemCode, STILL_LISTING, SealedVersion, SourceListing, Warning, WarningCode},
    digest::Digest,
    ids::JobId,
    manifest::Faults,
};
use parking_lot::Mutex;
use std::{
    collections::{HashMap, VecDeque},
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

/// How long one request waits; below the read timeout of the shipped load balancers.
pub(crate) const REQUEST_WAIT: Duration = Duration::from_secs(50);
/// How long a listing is kept for a retry to join.
const RETRY_WAIT: Duration = Duration::from_secs(120);
const MAX_LISTINGS: usize = 1024;

/// Identifies the requester, which decides which listing a request may join.
#[derive(Clone, Copy)]
pub(crate) enum Caller<'a> {
    Job(&'a JobId),
    /// A request without a job id, by its digest.
    Unnamed(Digest),
    Pin(&'a str),
}

#[derive(Default)]
pub(crate) struct SlowListings {
    running: Mutex<HashMap<Digest, Weak<Running>>>,
    /// The latest listings whose bytes proved to be those of a stored version, so that a repeated request downloads nothing.
    proven: Mutex<VecDeque<Digest>>,
}

impl SlowListings {
    pub(super) fn is_proven(&self, proof: &Digest) -> bool {
        self.proven.lock().contains(proof)
    }

    pub(super) fn remember(&self, proof: Digest) {
        let mut proven = self.proven.lock();
        proven.retain(|other| *other != proof);
        proven.truncate(MAX_LISTINGS - 1);
        proven.push_front(proof);
    }
}

/// Identifies the claim that the listed files have the bytes of the sealed version.
pub(super) fn proof(sealed: Option<SealedVersion>, listing: &SourceListing) -> Digest {
    Digest::sha256(&serde_json::to_vec(&(sealed, &listing.manifest)).expect("plain data"))
}

/// A listing in progress. It stops when the last reference is dropped.
struct Running {
    response: Shared<BoxFuture<'static, Result<Unparsed, ApiError>>>,
    delivered: CancellationToken,
}

/// A guard that, when dropped, keeps the listing alive for a retry.
struct KeepForRetry(Arc<Running>);

impl Drop for KeepForRetry {
    fn drop(&mut self) {
        let running = self.0.clone();
        if let (false, Ok(runtime)) = (
            running.delivered.is_cancelled(),
            tokio::runtime::Handle::try_current(),
        ) {
            runtime.spawn(async move { timeout(RETRY_WAIT, running.delivered.cancelled()).await });
        }
    }
}

/// Lists a source for an HTTP request, and [recognizes](recognize) a stored version in it. If that takes long, the error tells
/// the caller to send the request again.
pub(crate) async fn list_or_join(
    ctx: &Arc<MasterContext>,
    listings: &SlowListings,
    caller: Caller<'_>,
    mut request: ListSource,
    seeding: Seeding<'_>,
) -> Result<Listed, ApiError> {
    let (targets, deadline) = (seeding.targets, Instant::now() + REQUEST_WAIT);
    let (mut listing, seeds, permit) =
        wait_for_listing(ctx, listings, caller, &request, seeding, deadline).await?;
    let (state, is_named) = (
        ctx.consensus.state().state,
        request.request.model.revision.is_some(),
    );
    let find = move || (recognize(&state, &mut listing, is_named), listing);
    let (doubt, mut listing) = at_most(ctx.slots.large_parses.clone(), "manifest comparison", find).await?;
    if let (Caller::Pin(pin), false, None) = (caller, is_named, &doubt) {
        return keep_current(
            ctx,
            listings,
            pin,
            request,
            targets,
            deadline,
            (listing, seeds, permit),
        )
        .await;
    }
    // A model outside the caller's scope is refused later, without a word about its content.
    let is_in_scope = |doubt: &Doubt| {
        request
            .scope
            .as_ref()
            .is_none_or(|scope| scope.has_model(&doubt.stored.model.model_id))
    };
    let Some(doubt) = doubt.filter(is_in_scope) else {
        return Ok((listing, seeds, permit));
    };
    let (model, is_dry_run) = (&doubt.stored.model, request.is_detailed);
    let proof = proof(doubt.sealed, &listing);
    let has_sealed_bytes = match doubt.sealed {
        None => None,
        Some(_) if listings.is_proven(&proof) => Some(true),
        Some(_) if is_dry_run => {
            let detail = format!(
                "the modification times leave open whether this is still {model}. The real request downloads the files to compare them"
            );
            listing
                .warnings
                .push(Warning::new(WarningCode::SourceUnversioned, detail));
            take_facts(&mut listing.manifest, &doubt.stored);
            return Ok((listing, seeds, permit));
        }
        sealed => {
            // The second listing needs a permit of its own, and takes over the account of this one's memory.
            drop(permit);
            request.compare_with = sealed;
            let seeding = Seeding {
                named: seeds.first().cloned(),
                preferred: None,
                targets,
            };
            let (compared, _, permit) =
                wait_for_listing(ctx, listings, caller, &request, seeding, deadline).await?;
            // A retry may have joined a comparison that began before the source changed again.
            if compared.manifest.files != listing.manifest.files && !listing.is_unversioned {
                return Err(still_listing());
            }
            return settle(
                listings,
                doubt,
                compared.has_sealed_bytes,
                proof,
                (listing, seeds, permit),
            );
        }
    };
    settle(listings, doubt, has_sealed_bytes, proof, (listing, seeds, permit))
}

/// Ends a doubt by the result of comparing the bytes. Without one, the caller's word stands unless a time contradicts it.
fn settle(
    listings: &SlowListings,
    doubt: Doubt,
    has_sealed_bytes: Option<bool>,
    proof: Digest,
    mut listed: Listed,
) -> Result<Listed, ApiError> {
    match has_sealed_bytes {
        Some(false) => {
            let detail = format!(
                "{} is stored with other content than the source has now. Use another revision",
                doubt.stored.model
            );
            return Err(ApiError::new(ProblemCode::ArtifactConflict, detail));
        }
        Some(true) => listings.remember(proof),
        None if doubt.is_rewritten => return Ok(listed),
        None => {}
    }
    take_facts(&mut listed.0.manifest, &doubt.stored);
    Ok(listed)
}

fn still_listing() -> ApiError {
    let detail = "the source is still being listed. Send the same request again to join that listing";
    let mut faults = Faults::default();
    faults.push("/source", STILL_LISTING, detail);
    ApiError::new(ProblemCode::Overloaded, detail).with_errors(faults.into_vec())
}

/// Whether the error only asks the caller to send the request again.
pub(super) fn is_still_listing(error: &ApiError) -> bool {
    error
        .problem
        .errors
        .iter()
        .any(|fault| fault.code == STILL_LISTING)
}

pub(super) async fn wait_for_listing(
    ctx: &Arc<MasterContext>,
    listings: &SlowListings,
    caller: Caller<'_>,
    request: &ListSource,
    seeding: Seeding<'_>,
    deadline: Instant,
) -> Result<Listed, ApiError> {
    let running = join(ctx, listings, caller, request, seeding)?;
    // Without a job id, a caller that disconnects and retries may have changed the source in between.
    let _keep = matches!(caller, Caller::Job(_)).then(|| KeepForRetry(running.clone()));
    let Ok(response) = timeout_at(deadline, running.response.clone()).await else {
        drop(KeepForRetry(running));
        return Err(still_listing());
    };
    running.delivered.cancel();
    listing::parse(ctx, response?, request).await
}

fn join(
    ctx: &Arc<MasterContext>,
    listings: &SlowListings,
    caller: Caller<'_>,
    request: &ListSource,
    seeding: Seeding<'_>,
) -> Result<Arc<Running>, ApiError> {
    let caller = match caller {
        Caller::Job(id) => format!("job {id}"),
        Caller::Unnamed(digest) => format!("request {digest}"),
        Caller::Pin(name) => format!("pin {name}"),
    };
    // Any node's comparison will do, and a retry's listing may have come from another.
    let seed = seeding.named.as_ref().filter(|_| request.compare_with.is_none());
    let key = Digest::sha256(&serde_json::to_vec(&(caller, seed, request)).expect("plain data"));
    let mut all = listings.running.lock();
    all.retain(|_, running| {
        running
            .upgrade()
            .is_some_and(|running| !running.delivered.is_cancelled())
    });
    if let Some(running) = all.get(&key).and_then(Weak::upgrade) {
        return Ok(running);
    }
    if all.len() >= MAX_LISTINGS {
        let detail = format!("{MAX_LISTINGS} listings are waiting. Try again later");
        return Err(ApiError::new(ProblemCode::Overloaded, detail));
    }
    let (context, request, targets) = (ctx.clone(), request.clone(), seeding.targets.to_vec());
    let Seeding { named, preferred, .. } = seeding;
    let task = AbortOnDropHandle::new(tokio::spawn(async move {
        let seeding = Seeding {
            named,
            preferred,
            targets: &targets,
        };
        let response = listing::fetch(
            &context,
            &request,
            &seeding,
            context.slots.listings.clone(),
            LISTING_TIMEOUT,
        );
        let response = context.stopping.run_until_cancelled(response).await;
        Ok(response.ok_or_else(ApiError::not_leader)??)
    }));
    let failed = |_| {
        Err(ApiError::new(
            ProblemCode::Internal,
            "the listing ended unexpectedly",
        ))
    };
    let running = Arc::new(Running {
        response: task
            .map(move |result| result.unwrap_or_else(failed))
            .boxed()
            .shared(),
        delivered: CancellationToken::new(),
    });
    all.insert(key, Arc::downgrade(&running));
    Ok(running)
}
