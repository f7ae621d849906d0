//! Turns a request into a committed job or a resolved pin, for the HTTP API and for nodes that pull a model.
//!
//! | Stage | Type | What is known at this stage |
//! |---|---|---|
//! | Read | [`Identity`], [`Request`] | What the caller asks for |
//! | Resolved | [`Resolved`] | The manifest, the sources and the name |
//! | Authorized | [`Authorized`] | That the caller may use them. A pin stops here |
//! | Placed | [`Placed`] | The seeds and the targets |
//! | Entry | [`Outcome`] | The state machine's reply |
//!
//! Each later stage can be built only from the one before, so no route can skip one.

mod authorize;
mod comparison;
mod content;
mod entry;
mod exact;
mod listing;
mod lock;
mod name;
mod nodes;
mod parts;
mod pin;
mod place;
pub(crate) mod pull;
mod read;
mod recognize;
mod resolve;
mod slow_listings;
mod source;
mod source_options;
mod staged;

pub(crate) use authorize::{Authorized, Use};
pub(crate) use content::files_with_ids;
pub(crate) use entry::{Outcome, apply_to_copy, store_blobs};
pub(crate) use listing::{Seeding, model_of};
pub(crate) use nodes::{
    choose_targets, find_seeds, known_node, label_advice, matching_nodes, rank_seeds, resolve_node,
};
pub(crate) use parts::known_defect;
pub(crate) use pin::{ResolvedPin, check_selector};
pub(crate) use place::{unknown_nodes, unreadable_path};
pub(crate) use read::{Digests, Identity, MAX_SEEDS, Request, SeedChoice, TARGETS_ADVICE, extra_seeds};
pub(crate) use resolve::{Origin, Resolved};
pub(crate) use slow_listings::{Caller, REQUEST_WAIT, SlowListings};
pub(crate) use source::{FromSource, SourceRequest};
pub(crate) use source_options::{check_source, list_request};
pub(crate) use staged::{Staged, has_options};

use crate::{caller::Access, context::MasterContext, problem::ApiError};
use mooncake_state::Purpose;
use place::Placed;

/// Creates a job. `resolve` runs only if the job is new, so a retry finds its job however the cluster or the source has changed.
pub(crate) async fn create_job(
    ctx: &MasterContext,
    access: &Access,
    identity: Identity,
    resolve: impl Future<Output = Result<(Request, Resolved), ApiError>>,
) -> Result<Outcome, ApiError> {
    access.set_dry_run(identity.dry_run);
    if identity.exists(&ctx.consensus.state())? && !identity.dry_run {
        return Ok(Outcome::Existing(identity.id));
    }
    let (mut request, resolved) = resolve.await?;
    let used_for = if request.intent.purpose == Purpose::Pull {
        Use::Pull
    } else {
        Use::Job
    };
    let authorized = Authorized::new(ctx, access, resolved, used_for, request.base.take()).await?;
    let placed = Placed::new(ctx, request, authorized, &identity).await?;
    entry::submit(ctx, access, &identity, placed)
        .await
        .map_err(|error| error.with_job(identity.id.as_str()))
}
