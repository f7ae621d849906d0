//! `POST /api/v1/model-distribution/jobs`, and what the routes that create jobs share.

mod push;
mod source;
#[cfg(test)]
mod tests;

use super::{
    auth::scoped,
    error::ApiError,
    jobs::status_response,
    json_at,
    openapi::JobOrPreview,
    prepared::{Kind, Prepared},
    routes::{Context, Routes},
};
use crate::{
    caller::Access,
    context::MasterContext,
    intake::{self, Digests, Identity, Origin, Outcome, Request, Resolved, SeedChoice, SlowListings},
    request::JobRequest,
};
use axum::{
    Extension,
    extract::State,
    http::{StatusCode, header},
    response::{IntoResponse, Response},
};
use mooncake_proto::{
    api::{ChosenBy, FileSpec, JobDetails, ManifestJob, PUSH_SOURCE, Role, SourceJob, Warning},
    digest::Digest,
    ids::JobId,
    manifest::{Checksum, Terms, ValidJob, ValidateOptions, examine},
    text::cut,
};
use mooncake_state::State as Replicated;
use std::{mem::take, sync::Arc};
use utoipa_axum::routes;

enum Body {
    Source(Box<SourceJob>, Vec<Warning>),
    Manifest(Box<ManifestBody>),
}

/// A valid request with a manifest.
struct ManifestBody {
    job_id: Option<String>,
    digests: Digests,
    dry_run: bool,
    request: Request,
    version: Resolved,
}

pub(super) fn register(api: &mut Routes) {
    api.leader(scoped(Role::Operate), Kind::Create, routes!(create));
    push::register(api);
}

/// Create a job from a source or a manifest.
#[utoipa::path(
    post, path = "/api/v1/model-distribution/jobs", operation_id = "create_job",
    request_body = JobRequest,
    responses(
        (status = 201, description = "The job was created", body = JobDetails),
        (status = 200, description = "The job already exists, or this was a dry run", body = JobOrPreview),
    )
)]
async fn create(
    State(ctx): Context,
    Extension(access): Extension<Access>,
    Extension(listings): Extension<Arc<SlowListings>>,
    Extension(prepared): Extension<Prepared>,
) -> Result<Response, ApiError> {
    let (bytes, state, require_checksums) = (
        prepared.body.bytes.clone(),
        ctx.consensus.state(),
        ctx.options.require_checksums,
    );
    let read = move || parse(&bytes, ValidateOptions { require_checksums }, &state);
    let mut job = match ctx.slots.parse(prepared.body.bytes.len(), read).await?? {
        Body::Manifest(job) => job,
        Body::Source(job, unknown) => {
            return source::create(&ctx, &listings, &access, &prepared, *job, unknown).await;
        }
    };
    let identity = identity(&prepared, job.job_id.take(), job.digests, job.dry_run)?;
    access.set_dry_run(job.dry_run);
    // Checked first, so that a caller outside the model's scope does not learn whether the id is taken.
    access.check_model(&ctx.consensus.state(), &job.version.model)?;
    create_job(&ctx, &access, identity, async { Ok((job.request, job.version)) }).await
}

/// Calls [`intake::create_job`], and builds its HTTP response.
pub(super) async fn create_job(
    ctx: &MasterContext,
    access: &Access,
    identity: Identity,
    resolve: impl Future<Output = Result<(Request, Resolved), ApiError>>,
) -> Result<Response, ApiError> {
    let (status, id) = match intake::create_job(ctx, access, identity, Box::pin(resolve)).await? {
        Outcome::Created(id) => (StatusCode::CREATED, id),
        Outcome::Existing(id) => (StatusCode::OK, id),
        Outcome::Preview(preview) => return Ok(json_at(ctx.consensus.state().applied_index, &preview)),
    };
    let location = [(header::LOCATION, format!("/api/v1/model-distribution/jobs/{id}"))];
    Ok((status, location, status_response(ctx, access, &id, true)?).into_response())
}

pub(super) fn identity(
    prepared: &Prepared,
    job_id: Option<String>,
    digests: Digests,
    dry_run: bool,
) -> Result<Identity, ApiError> {
    let id = job_id.map_or_else(|| Ok(prepared.generated_job_id.clone()), |id| JobId::parse(&id));
    let id = id.map_err(|why| ApiError::invalid("/job_id", cut(&why)))?;
    Ok(Identity { id, digests, dry_run })
}

/// Parses and validates the body. Its time and memory depend on the size of the body, not on how many chunks and ids
/// the body asks for.
fn parse(bytes: &[u8], options: ValidateOptions, state: &Replicated) -> Result<Body, ApiError> {
    Ok(match JobRequest::parse(bytes)? {
        (JobRequest::Source(job), unknown) => Body::Source(job, unknown),
        (JobRequest::Manifest(job), unknown) => {
            Body::Manifest(validate(*job, unknown, options, state)?.into())
        }
    })
}

/// Validates a job that has a manifest. `state` is used only to add unknown nodes to the errors of an invalid request.
fn validate(
    mut job: ManifestJob,
    warnings: Vec<Warning>,
    options: ValidateOptions,
    state: &Replicated,
) -> Result<ManifestBody, ApiError> {
    let extra_seeds = intake::extra_seeds(job.seeds)?;
    let is_pushed = |file: &FileSpec| file.download_url.as_deref() == Some(PUSH_SOURCE);
    let pushed = job
        .manifest
        .as_ref()
        .filter(|it| it.files.iter().flatten().any(is_pushed));
    let is_push = pushed.map(push::check_files).transpose()?.is_some();
    if is_push && extra_seeds > 0 {
        return Err(ApiError::invalid(
            "/seeds",
            "a push uploads to one seed. Omit this field",
        ));
    }
    let (base, (chosen_by, pointer)) = (job.base.take(), choice(&mut job)?);
    let listing = job
        .manifest
        .as_ref()
        .and_then(|manifest| manifest.listing.clone());
    let (dry_run, is_incomplete) = (job.dry_run == Some(true), job.incomplete == Some(true));
    let (seed, targets) = (job.seed_node_id.clone(), job.target_nodes.clone());
    let with_ids = job
        .manifest
        .as_ref()
        .map(intake::files_with_ids)
        .unwrap_or_default();
    let examined = examine(job, options).map_err(|mut faults| {
        let targets = targets.iter().flatten().map(String::as_str);
        intake::unknown_nodes(state, &seed.unwrap_or_default(), targets, &mut faults);
        faults
    })?;
    if chosen_by.count == Some(0) {
        return Err(ApiError::invalid(
            &format!("{pointer}/count"),
            "must be at least 1",
        ));
    }
    let checked = chosen_by.selector.iter().try_for_each(intake::check_selector);
    checked.map_err(|why| ApiError::invalid(&format!("{pointer}/selector"), why))?;

    let mut job = examined.job;
    let mut version = Resolved::new(&job.manifest, &job.sources, with_ids, take(&mut job.warnings));
    (version.is_incomplete, version.listing) = (is_incomplete, listing);
    if is_push {
        version.origin = Origin::Push(None);
    }
    let mut digests = digests(&mut job, extra_seeds);
    if job.targets.is_empty() {
        digests = selection_digests(&job, digests, &chosen_by, extra_seeds, state);
    }
    let is_named = !job.targets.is_empty();
    let mut request = Request {
        seeds: Vec::from_iter(job.seed.clone()),
        seed_choice: SeedChoice::NamedWithTargets,
        targets: is_named.then_some(job.targets),
        terms: Terms {
            max_attempts: job.max_attempts,
            deadline_s: job.deadline_s,
            priority: job.priority,
        },
        replica_count: is_named.then_some(job.target_replica_count),
        base,
        warnings,
        violations: examined.policy,
        ..Request::default()
    };
    request.select(chosen_by.selector, chosen_by.count);
    (request.options.extra_seeds, request.intent.any_seed) = (extra_seeds, chosen_by.any_seed);
    if chosen_by.any_seed {
        request.intent.preferred_seed = job.seed.filter(|_| request.intent.selector.is_none());
        request.seed_choice = SeedChoice::Search(Vec::from_iter(request.intent.preferred_seed.clone()));
    }
    Ok(ManifestBody {
        job_id: job.job_id.map(|id| id.0),
        digests,
        dry_run,
        request,
        version,
    })
}

/// Returns how the job's nodes are or were chosen, and the JSON pointer to the request fields that specify it.
fn choice(job: &mut ManifestJob) -> Result<(ChosenBy, &'static str), ApiError> {
    if job.selector.is_none() && job.count.is_none() {
        return Ok((job.chosen_by.take().unwrap_or_default(), "/chosen_by"));
    }
    if job.target_nodes.is_some() {
        return Err(ApiError::invalid("/target_nodes", intake::TARGETS_ADVICE));
    }
    if job.replica_policy.is_some() {
        return Err(ApiError::invalid(
            "/replica_policy",
            "applies only to target_nodes. With a selector, use count",
        ));
    }
    let chosen_by = ChosenBy {
        selector: Some(job.selector.clone().unwrap_or_default()),
        count: job.count,
        any_seed: job.seed_node_id.is_none(),
    };
    Ok((chosen_by, ""))
}

/// The request digests of a job whose nodes the masters choose. The canonical digest has the selector in place of the
/// nodes, so a retry finds the job whichever nodes are up. `as_sent` matches a job that release 0.7.0 stored for the
/// same command, which has the nodes that the command chose.
fn selection_digests(
    job: &ValidJob,
    digests: Digests,
    chosen_by: &ChosenBy,
    extra_seeds: u32,
    state: &Replicated,
) -> Digests {
    let selection = serde_json::json!([digests.canonical.to_string(), chosen_by.selector, chosen_by.count]);
    let canonical = Digest::sha256(selection.to_string().as_bytes());
    let stored = job
        .job_id
        .as_ref()
        .and_then(|id| state.job(id).zip(state.job_intent(id)));
    let stored = stored
        .filter(|(_, intent)| (&intent.selector, intent.count) == (&chosen_by.selector, chosen_by.count));
    let as_sent = stored.map_or(canonical, |(stored, _)| {
        let mut named = job.clone();
        named.seed = named.seed.or(stored.targets.first().cloned());
        (named.targets, named.target_replica_count) = (stored.targets.clone(), stored.targets.len() as u64);
        self::digests(&mut named, extra_seeds).canonical
    });
    Digests { canonical, as_sent }
}

/// Computes the request's digests. This normalizes `job`, because the canonical digest does not depend on the order of
/// the files or on how a SHA-256 is spelled.
fn digests(job: &mut ValidJob, extra_seeds: u32) -> Digests {
    let digest = |job: &ValidJob| match extra_seeds {
        0 => job.request_digest(),
        _ => Digest::sha256(format!("{} {extra_seeds}", job.request_digest()).as_bytes()),
    };
    let mut digests = Digests::from(digest(job));
    let mut is_respelled = !job.manifest.files.is_sorted_by_key(|file| &file.path);
    if is_respelled {
        let mut files = Vec::from_iter(job.manifest.files.drain(..).zip(job.sources.0.drain(..)));
        files.sort_unstable_by(|(a, _), (b, _)| a.path.cmp(&b.path));
        (job.manifest.files, job.sources.0) = files.into_iter().unzip();
    }
    for file in &mut job.manifest.files {
        if let (Checksum::Opaque(_), Some(digest)) = (&file.checksum, file.checksum.sha256()) {
            (file.checksum, is_respelled) = (Checksum::Sha256(digest), true);
        }
    }
    if is_respelled {
        digests.canonical = digest(job);
    }
    digests
}
