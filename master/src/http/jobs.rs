//! Reading, listing, waiting for and canceling jobs.

use super::{
    auth::scoped,
    error::ApiError,
    json_at,
    live::with_waits,
    openapi::JobOrList,
    page::Page,
    params::{Consistency, Params, Segment, job_token},
    prepared::Kind,
    routes::{Context, Routes},
    source::job_origin,
};
use crate::{caller::Access, context::MasterContext, leader::Waits};
use axum::{Extension, extract::State, response::Response};
use mooncake_proto::{
    api::{DRILL_MODEL_ID, JobDetails, JobEntry, JobStatus, ProblemCode, Role, Wait},
    ids::JobId,
    text::cut,
};
use mooncake_state::{Job, Live, Reply, State as Replicated, log::Mutation};
use std::{pin::pin, time::Duration};
use tokio::time::Instant;
use utoipa_axum::routes;

/// The maximum number of jobs that are scanned for one page. A filter that rarely matches gives a short page and a page
/// token, rather than a long wait.
const MAX_SCAN: usize = 20_000;

pub(super) fn register(api: &mut Routes) {
    api.leader(scoped(Role::Read), Kind::Read, routes!(get_or_list));
    api.leader(scoped(Role::Read), Kind::Read, routes!(get));
    api.leader(scoped(Role::Operate), Kind::Cancel, routes!(cancel));
}

/// List jobs, or get one by `job_id`.
///
/// Without a filter, the list omits the jobs of drills.
#[utoipa::path(
    get, path = "/api/v1/model-distribution/jobs", operation_id = "list_jobs",
    params(
        ("job_id" = Option<String>, Query, description = "Get this job; required for `wait` and `since`"),
        ("wait" = Option<String>, Query, description = "Wait for a change, up to 60 s", example = "1s"),
        ("since" = Option<u64>, Query, description = "Wait until `version` is above this"),
        ("status" = Option<JobStatus>, Query, description = "Filter by status"),
        ("model_id" = Option<String>, Query, description = "Filter by model"),
        ("node" = Option<String>, Query, description = "Filter by node"),
        ("pin" = Option<String>, Query, description = "Filter by pin"),
        ("created_since" = Option<String>, Query, description = "Only jobs created at or after this RFC 3339 time"),
        ("id_prefix" = Option<String>, Query, description = "Filter by the start of the job id"),
        ("limit" = Option<u32>, Query, description = "Page size; default 100", minimum = 1, maximum = 1000),
        ("page_token" = Option<String>, Query, description = "The previous `next_page_token`"),
    ),
    responses((status = 200, description = "A page of jobs, or one job status", body = JobOrList))
)]
async fn get_or_list(
    State(ctx): Context,
    Extension(consistency): Extension<Consistency>,
    Extension(access): Extension<Access>,
    params: Params,
) -> Result<Response, ApiError> {
    if let Some(id) = params.get("job_id") {
        params.only(&["job_id", "wait", "since"])?;
        return one(&ctx, &access, id, &params, consistency).await;
    }
    if params.get("wait").or(params.get("since")).is_some() {
        return Err(ApiError::parameter("wait and since need a job_id"));
    }
    list(&ctx, &access, &params, consistency)
}

/// Get or wait for the status of a job.
#[utoipa::path(
    get, path = "/api/v1/model-distribution/jobs/{job_id}", operation_id = "get_job",
    params(
        ("job_id" = String, Path),
        ("wait" = Option<String>, Query, description = "Wait for a change, up to 60 s", example = "1s"),
        ("since" = Option<u64>, Query, description = "Wait until `version` is above this"),
    ),
    responses((status = 200, description = "The job status", body = JobDetails))
)]
async fn get(
    State(ctx): Context,
    Extension(consistency): Extension<Consistency>,
    Extension(access): Extension<Access>,
    Segment(id): Segment,
    params: Params,
) -> Result<Response, ApiError> {
    one(&ctx, &access, &id, &params, consistency).await
}

pub(super) fn parse_id(text: &str) -> Result<JobId, ApiError> {
    JobId::parse(text).map_err(|why| ApiError::parameter(format!("job_id: {}", cut(&why))))
}

async fn one(
    ctx: &MasterContext,
    access: &Access,
    id: &str,
    params: &Params,
    consistency: Consistency,
) -> Result<Response, ApiError> {
    let id = parse_id(id)?;
    let wait = params.wait()?.unwrap_or_default();
    let since = params.number("since")?;
    let linearizable = consistency == Consistency::Linearizable;
    if wait.is_zero() {
        status_response(ctx, access, &id, linearizable)
    } else {
        long_poll(ctx, access, &id, wait, since, linearizable).await
    }
}

/// Responds once the job's version is above `since` (default: its current version), the job has ended, or `wait` has
/// passed.
async fn long_poll(
    ctx: &MasterContext,
    access: &Access,
    id: &JobId,
    wait: Duration,
    since: Option<u64>,
    linearizable: bool,
) -> Result<Response, ApiError> {
    let deadline = Instant::now() + wait;
    let waiting = ctx.waiters.register(id);
    let mut watch = ctx.consensus.leadership();
    let mut since = since;
    loop {
        let mut notified = pin!(waiting.notified());
        notified.as_mut().enable();
        let (version, ended) = {
            let state = ctx.consensus.state();
            let job = state
                .job(id)
                .filter(|job| access.sees(&job.model))
                .ok_or_else(|| not_found(id))?;
            (job.version, job.status.is_terminal())
        };
        let since = *since.get_or_insert(version);
        if version > since || ended {
            return status_response(ctx, access, id, linearizable);
        }
        tokio::select! {
            () = notified => {}
            () = tokio::time::sleep_until(deadline) => break,
            () = ctx.stopping.cancelled() => break,
            // This master no longer leads, so only the next leader can report further changes.
            _ = watch.wait_for(|view| !view.is_serving), if linearizable => return Err(ApiError::not_leader()),
        }
    }
    // Confirm the leadership before reporting that nothing changed, because a leader that was cut off cannot know that.
    if linearizable && ctx.consensus.read_index().await.is_err() {
        return Err(ApiError::not_leader());
    }
    status_response(ctx, access, id, linearizable)
}

/// The job's status from this master's applied state, with live progress if this master leads.
pub(super) fn status_response(
    ctx: &MasterContext,
    access: &Access,
    id: &JobId,
    live: bool,
) -> Result<Response, ApiError> {
    let consistency = if live {
        Consistency::Linearizable
    } else {
        Consistency::Stale { min_index: 0 }
    };
    with_waits(ctx, consistency, |state, live, waits| {
        let job = state.job(id).filter(|job| access.sees(&job.model));
        let found = job.and_then(|job| Some((job, state.job_snapshot(id, live)?)));
        let (job, mut snapshot) = found.ok_or_else(|| not_found(id).at(state.applied_index))?;
        let of_nodes = snapshot
            .placements
            .iter_mut()
            .map(|view| (&mut view.last_error, Some(&view.node_id)));
        for (error, node) in of_nodes.chain([(&mut snapshot.last_error, None)]) {
            if let Some(error) = error {
                access.disclose(error, state.cause(id, node));
            }
        }
        // Skip copies that this job only checked: their transfer figures belong to an earlier job.
        let views = job
            .nodes()
            .zip(&job.views)
            .filter(|(_, view)| view.kind.is_some());
        let transfers = views.filter_map(|(node, view)| live.transfer(&job.model, node, view.attempt));
        let mut transfer = transfers.reduce(|mut sum, other| {
            sum.add(other);
            sum
        });
        if let Some(transfer) = &mut transfer {
            transfer.bases.retain(|base| access.sees(base));
        }
        let details = JobDetails {
            transfer,
            origin: job_origin(state, access, id),
            waiting: waits.all(job).map(|wait| visible(state, access, wait)).collect(),
            ..snapshot
        };
        Ok(json_at(state.applied_index, &details))
    })
}

/// One job in a list.
pub(super) fn entry(
    state: &Replicated,
    live: &dyn Live,
    waits: &mut Waits<'_>,
    access: &Access,
    id: &JobId,
) -> Option<JobEntry> {
    let wait = waits
        .main(state.job(id)?)
        .map(|wait| visible(state, access, wait));
    let mut summary = state.job_summary(id, live)?;
    if let Some(error) = &mut summary.last_error {
        access.disclose(error, state.cause(id, None));
    }
    Some(JobEntry {
        origin: job_origin(state, access, id),
        wait,
        ..summary
    })
}

/// Removes from the wait the id of a job that the caller may not see, because a job's id can contain the name of its
/// model.
pub(super) fn visible(state: &Replicated, access: &Access, mut wait: Wait) -> Wait {
    wait.behind_job
        .take_if(|id| state.job(id).is_none_or(|job| !access.sees(&job.model)));
    wait
}

/// A job that the caller may change.
pub(super) fn own_job<'a>(state: &'a Replicated, access: &Access, id: &JobId) -> Result<&'a Job, ApiError> {
    let job = state.job(id).filter(|job| access.acts_on(&job.model));
    let job = job.ok_or_else(|| not_found(id))?;
    access.check_job(state, id).map(|()| job)
}

fn not_found(id: &JobId) -> ApiError {
    let detail = format!("there is no job '{id}'; GET /api/v1/model-distribution/jobs lists those there are");
    ApiError::new(ProblemCode::JobNotFound, detail).with_job(id.as_str())
}

fn list(
    ctx: &MasterContext,
    access: &Access,
    params: &Params,
    consistency: Consistency,
) -> Result<Response, ApiError> {
    let limit = params.limit()?;
    let status = params.status()?;
    let node = params.node()?;
    let model_id = params.get("model_id");
    let after = params.job_token()?;
    let prefix = params.get("id_prefix").unwrap_or_default();
    let (pin, since_ms) = (params.get("pin"), params.time_ms("created_since")?.unwrap_or(0));
    let is_filtered = status.is_some() || node.is_some() || model_id.is_some() || !prefix.is_empty();
    Ok(with_waits(ctx, consistency, |state, live, waits| {
        let (mut page, mut last) = (Page::new("jobs", limit), None);
        // Filter before paging: a page token contains a job's id, so that job must be one that the caller sees.
        let jobs = state
            .jobs_newest_first(after)
            .take_while(|(_, job)| job.created_ms() >= since_ms)
            .filter(|(_, job)| access.sees(&job.model));
        for (scanned, (id, job)) in jobs.enumerate() {
            if page.is_full() || scanned == MAX_SCAN {
                page.next_page_token = last;
                break;
            }
            last = Some(job_token(job.created_ms(), id));
            let wanted = (is_filtered || job.model.model_id != DRILL_MODEL_ID)
                && status.is_none_or(|s| s == job.status)
                && id.as_str().starts_with(prefix)
                && pin.is_none_or(|pin| state.job_origin(id).pin.as_deref() == Some(pin))
                && model_id.is_none_or(|m| m == job.model.model_id)
                && node.as_ref().is_none_or(|n| job.position(n).is_some());
            if wanted {
                page.extend(entry(state, live, waits, access, id));
            }
        }
        json_at(state.applied_index, &page)
    }))
}

/// Cancel a job.
#[utoipa::path(
    post, path = "/api/v1/model-distribution/jobs/{job_id}/cancel", operation_id = "cancel_job",
    params(("job_id" = String, Path)),
    responses((status = 200, description = "The job status", body = JobDetails))
)]
async fn cancel(
    State(ctx): Context,
    Extension(access): Extension<Access>,
    Segment(id): Segment,
) -> Result<Response, ApiError> {
    let id = parse_id(&id)?;
    let progress = {
        let facts = ctx.sessions.facts();
        let state = ctx.consensus.state();
        let job = own_job(&state, &access, &id)?;
        match job.status {
            JobStatus::Canceled => {
                drop(state);
                drop(facts);
                return status_response(&ctx, &access, &id, true);
            }
            status if status.is_terminal() => return Err(terminal(&id, status)),
            _ => job
                .nodes()
                .enumerate()
                .filter_map(|(at, node)| {
                    let bytes = facts.progress(&job.model, node)?.verified_bytes;
                    Some((u32::try_from(at).ok()?, bytes))
                })
                .collect(),
        }
    };
    let command = Mutation::CancelJob {
        job: id.clone(),
        progress,
    }
    .at(ctx.now_ms());
    let reply = ctx
        .consensus
        .commit(&command)
        .await
        .map_err(|e| ApiError::from(e).with_job(id.as_str()))?;
    match reply {
        Reply::JobNotFound => Err(not_found(&id)),
        Reply::JobTerminal { status } => Err(terminal(&id, status)),
        // The reply is also `Done` if another cancel was committed between the check and this entry.
        Reply::Done => {
            tracing::info!(job = %id, "job canceled");
            status_response(&ctx, &access, &id, true)
        }
        other => Err(ApiError::refused(other).with_job(id.as_str())),
    }
}

fn terminal(id: &JobId, status: JobStatus) -> ApiError {
    let status = format!("{status:?}").to_lowercase();
    let detail = format!("job '{id}' is {status}: only a job that has not ended can be canceled");
    ApiError::new(ProblemCode::JobTerminal, detail).with_job(id.as_str())
}
