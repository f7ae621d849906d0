//! `POST /api/v1/model-distribution/jobs`.
//!
//! Order of checks: JSON → everything that depends on the request alone → the job id → the site's policy and the
//! nodes → the log. So a repeat of an accepted request is answered from the job, whatever has become of the cluster
//! and of its settings since.

mod pin;
mod push;
mod source;

pub(super) use pin::ResolvedPin;

use super::{
    auth::scoped,
    body::HeldBody,
    error::ApiError,
    forward::{Kind, Prepared},
    jobs::snapshot_of,
    json_at,
    openapi::JobOrPreview,
    routes::Routes,
};
use crate::{
    caller::Access,
    context::MasterContext,
    intake::{self, Parsed, Refused, SlowListings, unknown_nodes},
    request::JobRequest,
    work::{Slots, at_most},
};
use axum::{
    Extension,
    extract::State,
    http::{HeaderValue, StatusCode, header},
    response::Response,
};
use bytes::Bytes;
use mooncake_proto::{
    api::{JobDetails, ManifestJob, Role, SourceJob, Warning},
    digest::Digest,
    ids::{JobId, NodeId},
    manifest::ValidateOptions,
    text::cut,
};
use std::sync::Arc;
use tokio::sync::Semaphore;
use utoipa_axum::routes;

/// Bodies up to this size are parsed where they are: a hop to another thread costs more than they do. The size of the
/// body is the measure of the work, because parsing and validating take time and memory by the bytes that came, not
/// by the chunks and ids that these ask for (see [`mooncake_proto::manifest::examine`]).
const PARSE_INLINE_BYTES: usize = 32 << 10;
/// Bodies over this size are parsed one at a time: each takes a few times its size while it lasts.
const PARSE_ALONE_BYTES: usize = 1 << 20;
/// Most nodes that download one model together.
const MAX_SEEDS: u32 = 16;

/// A request, validated as far as that is possible without the cluster.
enum Body {
    Source(Box<SourceJob>),
    Manifest(Box<Parsed>),
}

enum ParseError {
    Json(ApiError),
    Refused(Refused),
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
    State(ctx): State<Arc<MasterContext>>,
    Extension(access): Extension<Access>,
    Extension(listings): Extension<Arc<SlowListings>>,
    Extension(prepared): Extension<Prepared>,
) -> Result<Response, ApiError> {
    let Prepared {
        body,
        generated_job_id,
    } = prepared;
    let options = ValidateOptions {
        require_checksums: ctx.options.require_checksums,
    };
    let parsed = parse_somewhere(&ctx.slots, body.bytes.clone(), options).await?;
    // A source request stays in memory during its listing, and so keeps its share of the limit on bodies.
    let _held = matches!(parsed, Ok(Body::Source(_))).then_some(body);
    let mut parsed = match parsed {
        Ok(Body::Manifest(parsed)) => *parsed,
        Ok(Body::Source(request)) => {
            return source::create(&ctx, &listings, &access, *request, &generated_job_id).await;
        }
        Err(ParseError::Json(error)) => return Err(error),
        Err(ParseError::Refused(refused)) => {
            let state = ctx.consensus.state();
            let Refused {
                mut faults,
                seed,
                targets,
            } = refused;
            let seed = seed.as_deref().and_then(|s| NodeId::parse(s).ok());
            let targets = targets.iter().map(|t| NodeId::parse(t).ok());
            unknown_nodes(&state, seed.as_ref(), targets, &mut faults);
            return Err(ApiError::faults(faults));
        }
    };
    let job = parsed.valid.job_id.clone().unwrap_or(generated_job_id);
    access.set_dry_run(parsed.dry_run);
    parsed.refuse_push()?;
    parsed.authorize(&ctx, &access).await?;
    let base = parsed.requested_base.take();
    parsed.set_base(&ctx.consensus.state(), &access, base);
    if parsed.intent.any_seed {
        parsed.choose_seed(&ctx).await;
    } else if parsed.dry_run {
        parsed.check_path(&ctx, Some(&parsed.valid.seed.clone())).await;
    }
    submit(&ctx, &access, &job, parsed).await
}

/// Creates the job, or previews it in a dry run.
async fn submit(
    ctx: &MasterContext,
    access: &Access,
    job: &JobId,
    mut parsed: Parsed,
) -> Result<Response, ApiError> {
    parsed.decide_name(ctx, false).await?;
    let preview = match parsed.dry_run {
        true => Some(parsed.preview(ctx).await?),
        false => None,
    };
    let created = intake::submit(ctx, access, job, parsed).await?;
    match preview {
        Some(preview) => Ok(json_at(ctx.consensus.state().applied_index, &preview)),
        None => answer(ctx, access, job, created),
    }
}

pub(super) fn job_id(given: Option<&str>, generated: &JobId) -> Result<JobId, ApiError> {
    given
        .map_or_else(|| Ok(generated.clone()), JobId::parse)
        .map_err(|why| ApiError::invalid("/job_id", cut(&why)))
}

async fn parse_somewhere(
    slots: &Slots,
    bytes: Bytes,
    options: ValidateOptions,
) -> Result<Result<Body, ParseError>, ApiError> {
    if bytes.len() <= PARSE_INLINE_BYTES {
        return Ok(parse(&bytes, options));
    }
    let room = parsers(slots, bytes.len());
    at_most(room, "parser of the request", move || parse(&bytes, options)).await
}

/// Who parses bodies of this size.
fn parsers(slots: &Slots, bytes: usize) -> Arc<Semaphore> {
    match bytes > PARSE_ALONE_BYTES {
        true => slots.large_parses.clone(),
        false => slots.small_parses.clone(),
    }
}

fn parse(bytes: &[u8], options: ValidateOptions) -> Result<Body, ParseError> {
    Ok(match JobRequest::parse(bytes).map_err(ParseError::Json)? {
        (JobRequest::Source(job), _) => Body::Source(job),
        (JobRequest::Manifest(job), unknown) => Body::Manifest(validate(*job, unknown, options)?.into()),
    })
}

fn validate(
    mut job: ManifestJob,
    unknown: Vec<Warning>,
    options: ValidateOptions,
) -> Result<Parsed, ParseError> {
    let extra = extra_seeds(job.seeds).map_err(ParseError::Json)?;
    let (base, chosen_by, dry_run) = (job.base.take(), job.chosen_by.take(), job.dry_run == Some(true));
    let is_incomplete = job.incomplete == Some(true);
    let mut parsed = intake::validate(job.into(), unknown, options).map_err(ParseError::Refused)?;
    (parsed.requested_base, parsed.dry_run) = (base, dry_run);
    parsed.reported_defect = is_incomplete.then(|| Warning {
        code: "truncated_file".into(),
        pointer: None,
        detail: "a file is damaged, or a shard is missing".into(),
    });
    if let Some(chosen_by) = chosen_by {
        if chosen_by.count == Some(0) {
            return Err(ParseError::Json(ApiError::invalid(
                "/chosen_by/count",
                "must be at least 1",
            )));
        }
        let selector = chosen_by.selector.or(chosen_by.count.map(|_| Default::default()));
        if let Some(selector) = &selector {
            pin::check_selector(selector)
                .map_err(|why| ParseError::Json(ApiError::invalid("/chosen_by/selector", why)))?;
        }
        parsed.intent.selector = selector;
        parsed.intent.count = chosen_by.count;
        parsed.intent.any_seed = chosen_by.any_seed;
    }
    if extra > 0 {
        parsed.request_digest = Digest::sha256(format!("{} {extra}", parsed.request_digest).as_bytes());
        let others = parsed
            .valid
            .targets
            .iter()
            .filter(|node| **node != parsed.valid.seed);
        parsed.set_seeds(others.take(extra as usize).cloned().collect(), extra);
    }
    Ok(parsed)
}

fn extra_seeds(seeds: Option<u32>) -> Result<u32, ApiError> {
    match seeds.unwrap_or(1) {
        seeds @ 1..=MAX_SEEDS => Ok(seeds - 1),
        seeds => Err(ApiError::invalid(
            "/seeds",
            format!("{seeds} is not between 1 and {MAX_SEEDS}"),
        )),
    }
}

/// The body's own job id. To find it, all of the body is read over, which takes time for a large one.
pub(super) async fn peek_job_id(slots: &Slots, body: &HeldBody) -> Option<String> {
    if body.bytes.len() <= PARSE_INLINE_BYTES {
        return peek(&body.bytes);
    }
    let held = body.clone();
    let room = parsers(slots, held.bytes.len());
    at_most(room, "parser of the request", move || peek(&held.bytes))
        .await
        .ok()?
}

fn peek(bytes: &[u8]) -> Option<String> {
    #[derive(serde::Deserialize)]
    struct Peek {
        job_id: Option<String>,
    }
    let peek: Peek = serde_json::from_slice(bytes).ok()?;
    peek.job_id.filter(|id| JobId::parse(id).is_ok())
}

/// The response to a request whose job id is already known.
pub(super) fn existing_job(
    ctx: &MasterContext,
    access: &Access,
    job: &JobId,
    request_digest: Digest,
) -> Option<Result<Response, ApiError>> {
    match intake::exists(&ctx.consensus.state(), job, request_digest) {
        Ok(exists) => exists.then(|| answer(ctx, access, job, false)),
        Err(error) => Some(Err(error)),
    }
}

pub(super) fn answer(
    ctx: &MasterContext,
    access: &Access,
    job: &JobId,
    created: bool,
) -> Result<Response, ApiError> {
    let mut response = snapshot_of(ctx, access, job, true)?;
    if created {
        *response.status_mut() = StatusCode::CREATED;
    }
    if let Ok(location) = HeaderValue::from_str(&format!("/api/v1/model-distribution/jobs/{job}")) {
        response.headers_mut().insert(header::LOCATION, location);
    }
    Ok(response)
}

#[cfg(test)]
mod tests;
