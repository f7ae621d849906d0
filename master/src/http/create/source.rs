//! Creates a job from a source: a node lists it, and the listing becomes the manifest of an ordinary job.
//!
//! Nothing is stored or acknowledged until the listing is complete. If the node dies, another one is asked. If the
//! leader dies, the request is forwarded or retried like any other.

use super::{create_job, identity};
use crate::{
    caller::Access,
    context::MasterContext,
    http::{error::ApiError, prepared::Prepared},
    intake::{self, Caller, FromSource, Request, SeedChoice, Seeding, SlowListings, SourceRequest, Staged},
    placement::{is_available, is_path},
};
use axum::response::Response;
use mooncake_proto::{
    api::{ListRequest, ProblemCode, SourceJob, Warning},
    manifest::Terms,
};
use mooncake_state::RefName;
use std::sync::Arc;

pub(super) async fn create(
    ctx: &Arc<MasterContext>,
    listings: &SlowListings,
    access: &Access,
    prepared: &Prepared,
    mut job: SourceJob,
    warnings: Vec<Warning>,
) -> Result<Response, ApiError> {
    let files = ListRequest {
        source: job.source.clone(),
        include: job.include.clone(),
        exclude: job.exclude.clone(),
        keep_metadata: job.keep_metadata,
        model: job.model.clone(),
    };
    let list = intake::list_request(access, files, job.weights, job.signature.clone(), job.dry_run)?;
    job.weights = list.weights.clone();
    let identity = identity(prepared, job.job_id.clone(), job.digest().into(), job.dry_run)?;
    intake::check_source(access, &job.source)?;
    let (id, digest, extra_seeds) = (
        identity.id.clone(),
        identity.digests.canonical,
        intake::extra_seeds(job.seeds)?,
    );
    let resolve = async {
        let (state, mut request) = (ctx.consensus.state(), Request::default());
        (request.terms, request.base, request.warnings) =
            (Terms::new(job.policy, job.priority)?, job.base, warnings);
        request.select(job.selector, job.count);
        request.name_targets(&state, job.target_nodes.as_deref())?;
        // These targets are provisional. They are selected again later, because nodes may join or leave during the
        // listing.
        let targets = &request
            .targets
            .clone()
            .map_or_else(|| intake::matching_nodes(ctx, &request.intent), Ok)?;
        let known = |seed: String| intake::known_node(&state, "/seed_node_id", &seed);
        let named = job.seed_node_id.map(known).transpose()?;
        request.intent.any_seed = named.is_none();

        if let Some(Staged { mut version, .. }) = Staged::find(&state, access, &list)? {
            let model = &version.model;
            if !is_available(&state, model) {
                let detail = format!("no running node has {model}. Start one that does, or give its source");
                return Err(ApiError::new(ProblemCode::ModelNotFound, detail));
            }
            (request.seeds, version.name) = (Vec::from_iter(named), Some(RefName::Commit.into()));
            return Ok((request, version));
        }
        drop(state);
        let source = SourceRequest {
            list,
            lock: None,
            caller: job.job_id.map_or(Caller::Unnamed(digest), |_| Caller::Job(&id)),
            seeding: Seeding {
                named: named.clone(),
                preferred: None,
                targets,
            },
        };
        let FromSource { version, seeds, .. } = source.resolve(ctx, listings, access).await?;
        request.intent.preferred_seed = seeds.first().filter(|_| named.is_none()).cloned();
        (request.seed_choice, request.seeds) = match named {
            Some(seed) if seeds.is_empty() => (SeedChoice::Named, vec![seed]),
            Some(_) => (SeedChoice::Named, seeds),
            None if seeds.is_empty() => (SeedChoice::Search(Vec::new()), seeds),
            None if is_path(&job.source) => (SeedChoice::Fixed, seeds),
            None => (SeedChoice::ByBase, seeds),
        };
        request.options.extra_seeds = extra_seeds;
        Ok((request, version))
    };
    create_job(ctx, access, identity, resolve).await
}
