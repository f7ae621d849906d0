//! Lets a listing outlive the HTTP request that started it, so that a retry can join it.
//!
//! Nothing here is replicated. After a change of leader, the retry starts a new listing.

use super::{
    comparison::{Proofs, list_and_compare},
    listing::{Listed, Seeding},
};
use crate::{context::MasterContext, problem::ApiError};
use futures_util::{
    FutureExt,
    future::{BoxFuture, Shared},
};
use mooncake_proto::{
    api::{ListSource, ProblemCode, STILL_LISTING},
    digest::Digest,
    ids::JobId,
    manifest::Faults,
};
use mooncake_runtime::task::spawn;
use parking_lot::Mutex;
use std::{
    collections::HashMap,
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::time::timeout;
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

/// How long one request waits for a listing. It is below the read timeout of the shipped load balancer configurations.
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
    proofs: Arc<Proofs>,
}

/// A listing in progress. It stops when the last reference is dropped.
struct Running {
    response: Shared<BoxFuture<'static, Result<Listed, ApiError>>>,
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
            runtime.spawn(async move { timeout(RETRY_WAIT, running.delivered.cancelled()).await }.boxed());
        }
    }
}

/// Lists a source for an HTTP request. If that takes long, the error tells the caller to send the request again.
pub(super) async fn list_or_join(
    ctx: &Arc<MasterContext>,
    listings: &SlowListings,
    caller: Caller<'_>,
    request: ListSource,
    seeding: Seeding<'_>,
) -> Result<Listed, ApiError> {
    let running = join(ctx, listings, caller, request, seeding)?;
    // Keep the listing after a disconnect only for a request with a job id. Any other caller may change the source
    // before it retries.
    let _keep = matches!(caller, Caller::Job(_)).then(|| KeepForRetry(running.clone()));
    let Ok(response) = timeout(REQUEST_WAIT, running.response.clone()).await else {
        drop(KeepForRetry(running));
        let detail = "the source is still being listed. Send the same request again to join that listing";
        let mut faults = Faults::default();
        faults.push("/source", STILL_LISTING, detail);
        return Err(ApiError::new(ProblemCode::Overloaded, detail).with_errors(faults.into_vec()));
    };
    running.delivered.cancel();
    response
}

/// Whether the error only asks the caller to send the request again.
pub(super) fn is_still_listing(error: &ApiError) -> bool {
    error
        .problem
        .errors
        .iter()
        .any(|fault| fault.code == STILL_LISTING)
}

fn join(
    ctx: &Arc<MasterContext>,
    listings: &SlowListings,
    caller: Caller<'_>,
    request: ListSource,
    seeding: Seeding<'_>,
) -> Result<Arc<Running>, ApiError> {
    let (caller, pin) = match caller {
        Caller::Job(id) => (format!("job {id}"), None),
        Caller::Unnamed(digest) => (format!("request {digest}"), None),
        Caller::Pin(name) => (format!("pin {name}"), Some(name.to_owned())),
    };
    let key = Digest::sha256(&serde_json::to_vec(&(caller, &seeding.named, &request)).expect("plain data"));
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
    let (context, proofs, targets) = (ctx.clone(), listings.proofs.clone(), seeding.targets.to_vec());
    let Seeding { named, preferred, .. } = seeding;
    let task = AbortOnDropHandle::new(spawn(async move {
        let seeding = Seeding {
            named,
            preferred,
            targets: &targets,
        };
        let response = list_and_compare(&context, &proofs, pin.as_deref(), &request, seeding);
        let response = context.stopping.run_until_cancelled(response).await;
        response.ok_or_else(ApiError::not_leader)?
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
