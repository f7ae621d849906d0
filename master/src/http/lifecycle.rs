//! Routes that verify and delete models, and retry jobs.

use super::{
    auth::scoped,
    create::{create_job, identity},
    error::ApiError,
    jobs::{own_job, parse_id},
    json::{JsonBody, Warned},
    json_at,
    params::Segment,
    prepared::{Kind, Prepared},
    routes::{Context, Routes},
};
use super::{commit::commit, lookup::model_not_found};
use crate::{
    caller::Access,
    context::MasterContext,
    intake::{self, Request, Resolved, SeedChoice},
    retention::Retention,
};
use axum::{Extension, extract::State, response::Response};
use mooncake_proto::{
    api::{
        DeleteModel, DeletionList, Hold, HoldKind, JobDetails, JobStatus, ModelDeleted, NodeStatus,
        PendingDeletion, ProblemCode, RetryJob, Role, VerifyModel, Warning, WarningCode,
    },
    codec,
    digest::Digest,
    ids::{JobId, ModelRef, NodeId},
    manifest::{MAX_TARGETS, Terms},
    pb::session as pb,
    text::cut,
};
use mooncake_state::{DeleteScope, Deletion, State as Replicated, log::Mutation};
use std::{collections::BTreeSet, time::Duration};
use utoipa_axum::routes;

/// How long the dry run of a deletion waits for the nodes to sample the use of their copies.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) fn register(api: &mut Routes) {
    api.leader(scoped(Role::Operate), Kind::DerivedJob, routes!(verify));
    api.leader(scoped(Role::Operate), Kind::DerivedJob, routes!(retry));
    api.leader(scoped(Role::Operate), Kind::Lifecycle, routes!(delete));
    api.leader(scoped(Role::Read), Kind::Read, routes!(deletions));
}

/// Reread and repair the copies of a model.
#[utoipa::path(
    post, path = "/api/v1/models/verify", operation_id = "verify_model",
    request_body = VerifyModel,
    responses(
        (status = 201, description = "The job was created", body = JobDetails),
        (status = 200, description = "The job already exists", body = JobDetails),
    )
)]
async fn verify(
    State(ctx): Context,
    Extension(access): Extension<Access>,
    Extension(prepared): Extension<Prepared>,
    JsonBody(VerifyModel { model, nodes, job_id }, warnings): JsonBody<VerifyModel>,
) -> Result<Response, ApiError> {
    let nodes = BTreeSet::from_iter(nodes);
    let digest = Digest::sha256(&codec::encode(1, &("verify", &model, &nodes)));
    let identity = identity(&prepared, job_id, digest.into(), false)?;
    let resolve = verification(&ctx, &access, model, nodes, warnings);
    create_job(&ctx, &access, identity, resolve).await
}

async fn verification(
    ctx: &MasterContext,
    access: &Access,
    model: ModelRef,
    mut nodes: BTreeSet<NodeId>,
    warnings: Vec<Warning>,
) -> Result<(Request, Resolved), ApiError> {
    let state = ctx.consensus.state();
    let model_version = state
        .model_version(&model)
        .filter(|_| access.acts_on(&model))
        .ok_or_else(|| model_not_found(access, &model))?;
    let has_copy =
        |node: &NodeId| state.is_staged(&model, node) || ctx.sessions.facts().lists_as_damaged(&model, node);
    if let Some(node) = nodes.iter().find(|node| !has_copy(node)) {
        let detail = format!(
            "node {} has no copy of {model}. Distribute it there instead",
            cut(node.as_str())
        );
        return Err(ApiError::new(ProblemCode::ModelNotFound, detail));
    }
    if nodes.is_empty() {
        let is_live = |node: &NodeId| state.node(node).is_some_and(|n| n.status != NodeStatus::Down);
        nodes.extend(
            model_version
                .placements
                .keys()
                .filter(|node| has_copy(node) && is_live(node))
                .cloned(),
        );
    }
    if nodes.is_empty() {
        let detail = format!("no running node has a copy of {model}. Distribute it again");
        return Err(ApiError::new(ProblemCode::NoMatchingNodes, detail));
    }
    check_count(nodes.len())?;
    let version = Resolved::from_state(&state, &model, state.origin_sources(&model))?;
    let (targets, mut request) = (Vec::from_iter(nodes), Request::default());
    request.seeds = vec![state.original_seed(&model).unwrap_or(&targets[0]).clone()];
    // If every copy turns out to be damaged, the source is read again.
    if let Some(source) = version.first_source() {
        let spares = intake::find_seeds(ctx, source, &version.download(&targets, &request.seeds)).await;
        request.seeds.extend(spares);
    }
    (request.targets, request.warnings) = (Some(targets), warnings);
    (request.options.reread, request.options.existing_copies) = (true, true);
    Ok((request, version))
}

/// Retry a failed or canceled job as a new job.
#[utoipa::path(
    post, path = "/api/v1/model-distribution/jobs/{job_id}/retry", operation_id = "retry_job",
    params(("job_id" = String, Path)),
    request_body = Option<RetryJob>,
    responses(
        (status = 201, description = "The job was created", body = JobDetails),
        (status = 200, description = "The job already exists", body = JobDetails),
    )
)]
async fn retry(
    State(ctx): Context,
    Segment(old): Segment,
    Extension(access): Extension<Access>,
    Extension(prepared): Extension<Prepared>,
    body: Result<JsonBody<Option<RetryJob>>, ApiError>,
) -> Result<Response, ApiError> {
    let old = parse_id(&old)?;
    let job_id = match prepared.body.bytes.is_empty() {
        true => None,
        false => body?.0.unwrap_or_default().job_id,
    };
    let digest = Digest::sha256(&codec::encode(1, &("retry", &old)));
    let identity = identity(&prepared, job_id, digest.into(), false)?;
    let resolve = async { retry_request(&ctx.consensus.state(), &access, &old) };
    create_job(&ctx, &access, identity, resolve).await
}

/// Rebuilds the request that created the job `old`, without anything that happened while the job ran.
fn retry_request(state: &Replicated, access: &Access, old: &JobId) -> Result<(Request, Resolved), ApiError> {
    let job = own_job(state, access, old)?;
    let refuse = |why: &str| {
        let detail = format!("cannot retry job '{old}': {why}");
        Err(ApiError::new(ProblemCode::NotRetryable, detail))
    };
    if !matches!(job.status, JobStatus::Failed | JobStatus::Canceled) {
        return refuse("only failed and canceled jobs can be retried");
    } else if let Some(why) = state.retry_obstacle(job) {
        return refuse(why);
    }
    let deadline_ms = job.deadline_ms.map(|at| at.saturating_sub(job.created_ms()));
    let mut request = Request {
        intent: state.job_intent(old).cloned().unwrap_or_default(),
        options: state.job_options(old).cloned().unwrap_or_default(),
        terms: Terms {
            max_attempts: job.max_attempts,
            deadline_s: deadline_ms.map(|ms| ms.div_ceil(1000)),
            priority: job.priority,
        },
        warnings: Vec::from_iter(job.warnings.iter().filter(|w| w.describes_request()).cloned()),
        ..Request::default()
    };
    request.intent.purpose = Default::default();
    if request.intent.selector.is_none() {
        (request.targets, request.replica_count) =
            (Some(job.targets.clone()), Some(job.target_replica_count));
    }
    let spares = request.options.spare_seeds.drain(..).filter(|id| *id != job.seed);
    if request.intent.any_seed {
        // If seeds failed, continue with the spares that the job did not reach.
        let was_replaced = job.warnings.iter().any(|w| w.is(WarningCode::SeedReplaced));
        let preferred = request.intent.preferred_seed.iter().cloned();
        request.seed_choice = SeedChoice::Search(preferred.chain(spares.filter(|_| was_replaced)).collect());
    } else {
        request.seeds = [job.seed.clone()].into_iter().chain(spares).collect();
    }
    Ok((
        request,
        Resolved::from_state(state, &job.model, Some(job.sources))?,
    ))
}

/// Delete copies of a model.
#[utoipa::path(
    post, path = "/api/v1/models/delete", operation_id = "delete_model",
    request_body = DeleteModel,
    responses((status = 200, description = "The affected copies", body = ModelDeleted))
)]
async fn delete(
    State(ctx): Context,
    Extension(access): Extension<Access>,
    JsonBody(body, warnings): JsonBody<DeleteModel>,
) -> Result<Response, ApiError> {
    let DeleteModel {
        model,
        all,
        nodes,
        generation,
        dry_run,
    } = body;
    check_count(nodes.len())?;
    let scope = match (all, nodes.is_empty()) {
        (true, true) => DeleteScope::All,
        (false, false) => DeleteScope::Nodes(nodes),
        _ => {
            return Err(ApiError::invalid(
                "/all",
                "give either \"all\": true or a list of \"nodes\"",
            ));
        }
    };
    let state = ctx.consensus.state();
    let version = state
        .model_version(&model)
        .filter(|_| access.acts_on(&model))
        .ok_or_else(|| model_not_found(&access, &model))?;
    if !access.may_delete(&state, &model) {
        return Err(access.shared_denied(&model.model_id, "Ask an admin to delete it"));
    }
    let generation = generation.unwrap_or(version.generation);
    let deletion = state
        .plan_deletion(&model, generation, &scope)
        .map_err(ApiError::refused)?;
    let has_nothing = |node: &&NodeId| {
        !version.placements.contains_key(node)
            && !state.is_deleting(&model, node)
            && ctx.sessions.facts().staged_path(&model, node).is_none()
    };
    let with_copy = deletion
        .nodes
        .iter()
        .filter(|node| !has_nothing(node))
        .cloned()
        .collect();
    let mut kept_by = Vec::new();
    if dry_run {
        ctx.sessions
            .sample_usage(&state, std::slice::from_ref(&model), SAMPLE_TIMEOUT)
            .await;
        kept_by = holds(&ctx, &state, &access, &model, &deletion);
    } else {
        commit(
            &ctx,
            Mutation::DeleteModel {
                model: model.clone(),
                generation,
                scope,
            },
        )
        .await?;
        tracing::info!(%model, nodes = deletion.nodes.len(), name_freed = deletion.frees_name, "model deleted");
    }
    let body = ModelDeleted {
        label: state.label(&model),
        kept_by,
        model_ref: model,
        generation,
        total_size_bytes: version.total_size_bytes,
        nodes: with_copy,
        name_freed: deletion.frees_name,
        dry_run,
    };
    Ok(json_at(
        ctx.consensus.state().applied_index,
        &Warned { body, warnings },
    ))
}

/// The reasons for which a prune would not make this deletion. Pins and jobs that the deletion affects have already
/// caused it to be refused.
fn holds(
    ctx: &MasterContext,
    state: &Replicated,
    access: &Access,
    model: &ModelRef,
    deletion: &Deletion,
) -> Vec<Hold> {
    let unused = pb::Usage {
        in_use: Some(false),
        ..pb::Usage::default()
    };
    let reported = |model: &ModelRef, node: &NodeId| match deletion.nodes.binary_search(node) {
        Ok(_) => ctx.sessions.facts().usage(model, node),
        Err(_) => Some(unused),
    };
    let mut holds = Retention::new(state, access, &reported, ctx.now_ms())
        .standing(model)
        .holds;
    holds.retain(|hold| {
        deletion.frees_name || !matches!(hold.kind, HoldKind::Pin | HoldKind::Job | HoldKind::Name)
    });
    holds
}

/// List the deletions that nodes have not confirmed.
#[utoipa::path(
    get, path = "/api/v1/models/deletions", operation_id = "list_deletions",
    responses((status = 200, description = "Pending deletions", body = DeletionList))
)]
async fn deletions(State(ctx): Context, Extension(access): Extension<Access>) -> Result<Response, ApiError> {
    let state = ctx.consensus.state();
    let pending = state
        .tombstones()
        .filter(|(_, model, _)| access.sees(model))
        .map(|(node, model, _)| PendingDeletion {
            model_ref: model.clone(),
            node_id: node.clone(),
            node_status: state.node(node).map_or(NodeStatus::Down, |n| n.status),
            last_error: ctx.sessions.facts().deletion_error(model, node).cloned(),
        });
    Ok(json_at(
        state.applied_index,
        &DeletionList {
            deletions: pending.collect(),
        },
    ))
}

fn check_count(nodes: usize) -> Result<(), ApiError> {
    match nodes > MAX_TARGETS {
        true => Err(ApiError::invalid(
            "/nodes",
            format!("{nodes} nodes exceed the limit of {MAX_TARGETS}. Name fewer per request"),
        )),
        false => Ok(()),
    }
}
