//! Resolves a source for a job or a pin: to the version that it names exactly if the cluster has that, and otherwise by a listing.

use super::{
    Caller, Resolved, Seeding, SlowListings,
    exact::SourceKey,
    lock::{list_locked, lock_of},
    slow_listings::list_or_join,
};
use crate::{caller::Access, context::MasterContext, problem::ApiError};
use mooncake_proto::{
    api::{ListSource, ProblemCode, Warning, WarningCode},
    ids::NodeId,
};
use std::{sync::Arc, time::Duration};
use tokio::time::timeout;

/// How long a dry run tries a source that the real request does not need.
const OPTIONAL_LISTING_TIMEOUT: Duration = Duration::from_secs(10);

/// A request for a source that a node can list.
pub(crate) struct SourceRequest<'a> {
    pub list: ListSource,
    /// The lock value that the source must resolve to. Only a pin has one.
    pub lock: Option<&'a str>,
    pub caller: Caller<'a>,
    pub seeding: Seeding<'a>,
}

/// What a source has resolved to.
pub(crate) struct FromSource {
    pub version: Resolved,
    /// The node that listed it, followed by spare seeds. Empty if no listing was needed.
    pub seeds: Vec<NodeId>,
    /// The lock value with which a later request gets this same version.
    pub lock: String,
    /// Whether the source has neither ETags nor modification times.
    pub is_unversioned: bool,
}

impl SourceRequest<'_> {
    pub async fn resolve(
        self,
        ctx: &Arc<MasterContext>,
        listings: &SlowListings,
        access: &Access,
    ) -> Result<FromSource, ApiError> {
        let key = SourceKey::new(&self.list, self.seeding.wants_signature(ctx));
        let (source, state) = (
            self.list.request.source.trim().to_owned(),
            ctx.consensus.state().state,
        );
        let Some(known) = key.find(&state, access, &source, self.lock) else {
            drop(state);
            let lock = self.lock;
            return self.list(ctx, listings, access, &key).await.map_err(|mut error| {
                let is_unlisted = error.problem.code == ProblemCode::SourceUnavailable;
                if let Some(offer) = key
                    .offer(&ctx.consensus.state(), access, &source, lock)
                    .filter(|_| is_unlisted)
                {
                    error.problem.detail += &format!(". {offer}");
                }
                error
            });
        };
        let mut stored = FromSource {
            version: key.resolve(&state, access, known)?,
            seeds: Vec::new(),
            lock: known.request.lock.clone(),
            is_unversioned: known.request.is_unversioned,
        };
        if self.list.is_detailed {
            let why = match timeout(OPTIONAL_LISTING_TIMEOUT, self.list(ctx, listings, access, &key)).await {
                Ok(Ok(listed)) => return Ok(listed),
                Ok(Err(error)) => error.problem.detail,
                Err(_) => format!(
                    "no listing arrived within {} s",
                    OPTIONAL_LISTING_TIMEOUT.as_secs()
                ),
            };
            let detail = format!("peers can supply {}, but its source cannot: {why}", known.model);
            stored
                .version
                .warnings
                .push(Warning::new(WarningCode::SourceUnreadable, detail));
        }
        Ok(stored)
    }

    async fn list(
        self,
        ctx: &Arc<MasterContext>,
        listings: &SlowListings,
        access: &Access,
        key: &SourceKey,
    ) -> Result<FromSource, ApiError> {
        let listed = match (self.caller, self.lock) {
            (Caller::Pin(pin), Some(lock)) => {
                list_locked(ctx, listings, access, (pin, lock), self.list, self.seeding).await
            }
            (caller, _) => list_or_join(ctx, listings, caller, self.list, self.seeding).await,
        };
        let (listing, seeds, _permit) = listed.map_err(|error| access.explain(error))?;
        let request = key.remember(&listing, lock_of(&listing));
        let mut version = Resolved::from_listing(ctx, listing).await?;
        let (lock, is_unversioned) = (request.lock.clone(), request.is_unversioned);
        version.listed = Some(request);
        Ok(FromSource {
            version,
            seeds,
            lock,
            is_unversioned,
        })
    }
}
