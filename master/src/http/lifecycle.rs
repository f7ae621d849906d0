//! Routes that verify and delete models, and retry jobs.

use super::{
    auth::scoped,
    body::check_content_type,
    create::{answer, existing_job, job_id},
    error::ApiError,
    forward::{Kind, Prepared},
    jobs::{not_found, parse_id},
    json_at,
    params::{Params, Segment},
    routes::Routes,
};
use crate::{caller::Access, context::MasterContext, intake, placement::Download, request::json::read_json};
use axum::{
    Extension,
    extract::State,
    http::{HeaderMap, Uri},
    response::Response,
};
use mooncake_proto::{
    api::{
        DeleteModel, DeletionList, JobDetails, JobStatus, ModelDeleted, NodeStatus, PendingDeletion,
        ProblemCode, RetryJob, Role, VerifyModel,
    },
    codec,
    digest::Digest,
    ids::{JobId, ModelRef, NodeId},
    manifest::MAX_TARGETS,
    text::cut,
};
use mooncake_state::{
    BlobRef, CreateJob, DeleteScope, JobOptions, Reply,
    log::{Entry, JobRequest, Mutation},
};
use serde::de::DeserializeOwned;
use std::{collections::BTreeSet, sync::Arc};
use utoipa_axum::routes;

type Context = State<Arc<MasterContext>>;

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
    headers: HeaderMap,
    Extension(access): Extension<Access>,
    Extension(prepared): Extension<Prepared>,
) -> Result<Response, ApiError> {
    let VerifyModel {
        model,
        nodes,
        job_id: id,
    } = body(&headers, &prepared)?;
    let id = job_id(id.as_deref(), &prepared.generated_job_id)?;
    let mut nodes = BTreeSet::from_iter(nodes);
    let digest = Digest::sha256(&codec::encode(1, &("verify", &model, &nodes)));
    if let Some(response) = existing_job(&ctx, &access, &id, digest) {
        return response;
    }
    let state = ctx.consensus.state();
    let artifact = state
        .artifact(&model)
        .filter(|_| access.acts_on(&model))
        .ok_or_else(|| model_not_found(&access, &model))?;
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
            artifact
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
    let derived = state.derive_job(
        id.clone(),
        digest,
        &model,
        nodes.into_iter().collect(),
        ctx.now_ms(),
    );
    let (create, options) = derived.ok_or_else(|| model_not_found(&access, &model))?;
    let options = JobOptions {
        reread: true,
        existing_copies: true,
        // If every copy turns out to be damaged, the source is read again.
        spare_seeds: seeds(&ctx, &create, std::slice::from_ref(&create.seed)).await,
        ..options
    };
    start_job(
        &ctx,
        &access,
        &id,
        JobRequest {
            options,
            ..JobRequest::new(create)
        },
    )
    .await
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
    headers: HeaderMap,
    Extension(access): Extension<Access>,
    Extension(prepared): Extension<Prepared>,
) -> Result<Response, ApiError> {
    let old = parse_id(&old)?;
    let request = match prepared.body.bytes.is_empty() {
        true => RetryJob::default(),
        false => body::<Option<_>>(&headers, &prepared)?.unwrap_or_default(),
    };
    let id = job_id(request.job_id.as_deref(), &prepared.generated_job_id)?;
    let digest = Digest::sha256(&codec::encode(1, &("retry", &old)));
    if let Some(response) = existing_job(&ctx, &access, &id, digest) {
        return response;
    }
    let state = ctx.consensus.state();
    let job = state
        .job(&old)
        .filter(|job| access.acts_on(&job.model))
        .ok_or_else(|| not_found(&old))?;
    access.check_job(&state, &old)?;
    let is_sealed = state.is_sealed(&job.model);
    if !is_sealed && access.only_uses(&state, &job.model.model_id) {
        return Err(access.shared_denied(&job.model.model_id, "Create a new job for its hub repository"));
    }
    let refuse = |why: &str| {
        ApiError::new(
            ProblemCode::NotRetryable,
            format!("cannot retry job '{old}': {why}"),
        )
    };
    if !matches!(job.status, JobStatus::Failed | JobStatus::Canceled) {
        return Err(refuse("only failed and canceled jobs can be retried"));
    }
    if !is_sealed && state.is_pushed(&job.model) {
        return Err(refuse(
            "its files have to be uploaded. Run `mooncakectl push` again",
        ));
    }
    let mut intent = state.job_intent(&old).cloned().unwrap_or_default();
    intent.purpose = Default::default();
    let mut targets = job.targets.clone();
    if intent.selector.is_some() {
        targets = intake::matching_nodes(&ctx, &intent)?;
        intake::choose_targets(
            &ctx,
            (&job.model, job.total_size_bytes),
            &mut targets,
            intent.count,
        );
        check_count(targets.len())?;
    }
    if !state
        .job_options(&old)
        .is_some_and(|options| options.existing_copies)
    {
        intake::check_cordons(&state, &job.model, &targets)?;
    }
    let (mut create, derived) = state
        .derive_job(id.clone(), digest, &job.model, targets, ctx.now_ms())
        .filter(|(_, options)| options.generation == Some(job.generation))
        .ok_or_else(|| refuse("its model was deleted, replaced or has expired. Create a new job"))?;
    if state.blob(&job.sources).is_none() {
        return Err(refuse("its source URLs are no longer stored. Create a new job"));
    }
    create.sources = BlobRef::Stored(job.sources);
    create.seed = job.seed.clone();
    create.max_attempts = job.max_attempts;
    create.deadline_ms = job
        .deadline_ms
        .map(|at| create.now_ms + at.saturating_sub(job.created_ms()));
    // Warnings about the request still apply; those about the earlier run do not.
    create.warnings = job
        .warnings
        .iter()
        .filter(|w| !w.code.starts_with("copy_") && w.code != "seed_replaced")
        .cloned()
        .collect();
    let mut options = JobOptions {
        generation: derived.generation,
        ..state.job_options(&old).cloned().unwrap_or_default()
    };
    if intent.any_seed {
        // If seeds failed, continue with the spares that the job did not reach.
        let mut preferred = Vec::from_iter(intent.preferred_seed.clone());
        if job.warnings.iter().any(|w| w.code == "seed_replaced") {
            preferred.extend(
                options
                    .spare_seeds
                    .iter()
                    .filter(|node| **node != job.seed)
                    .cloned(),
            );
        }
        let mut seeds = seeds(&ctx, &create, &preferred).await.into_iter();
        // Peers supply a model that the cluster has, and then the seed must not be a node that has left.
        create.seed = seeds.next().unwrap_or_else(|| create.targets[0].clone());
        options.spare_seeds = seeds.collect();
    }
    start_job(
        &ctx,
        &access,
        &id,
        JobRequest {
            priority: job.priority,
            options,
            intent,
            ..JobRequest::new(create)
        },
    )
    .await
}

/// Nodes that may read the job's source, best first.
async fn seeds(ctx: &MasterContext, create: &CreateJob, preferred: &[NodeId]) -> Vec<NodeId> {
    let state = ctx.consensus.state();
    let size_bytes = state
        .artifact(&create.model)
        .map_or(0, |artifact| artifact.total_size_bytes);
    let source = match &create.sources {
        BlobRef::Stored(sources) => state.first_source(sources),
        BlobRef::Inline(_) => None,
    };
    let download = Download {
        model: Some(&create.model),
        size_bytes,
        targets: &create.targets,
        preferred,
        ..Download::default()
    };
    match source {
        Some(source) => intake::find_seeds(ctx, &source, &download).await,
        None => Vec::new(),
    }
}

/// Delete copies of a model.
#[utoipa::path(
    post, path = "/api/v1/models/delete", operation_id = "delete_model",
    request_body = DeleteModel,
    responses((status = 200, description = "The affected copies", body = ModelDeleted))
)]
async fn delete(
    State(ctx): Context,
    headers: HeaderMap,
    Extension(access): Extension<Access>,
    Extension(prepared): Extension<Prepared>,
) -> Result<Response, ApiError> {
    let DeleteModel {
        model,
        all,
        nodes,
        generation,
        dry_run,
    } = body(&headers, &prepared)?;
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
    let artifact = state
        .artifact(&model)
        .filter(|_| access.acts_on(&model))
        .ok_or_else(|| model_not_found(&access, &model))?;
    let is_kept_for_it = access
        .team()
        .is_some_and(|team| state.is_kept_only_for(team, &model));
    if !is_kept_for_it && access.only_uses(&state, &model.model_id) {
        return Err(access.shared_denied(&model.model_id, "Ask an admin to delete it"));
    }
    let generation = generation.unwrap_or(artifact.generation);
    let deletion = state
        .plan_deletion(&model, generation, &scope)
        .map_err(ApiError::refused)?;
    let has_nothing = |node: &&NodeId| {
        !artifact.placements.contains_key(node)
            && !state.is_deleting(&model, node)
            && ctx.sessions.facts().staged_path(&model, node).is_none()
    };
    let with_copy = deletion
        .nodes
        .iter()
        .filter(|node| !has_nothing(node))
        .cloned()
        .collect();
    if !dry_run {
        commit(
            &ctx,
            Mutation::DeleteModel {
                model: model.clone(),
                generation,
                scope,
            }
            .at(ctx.now_ms()),
        )
        .await?;
        tracing::info!(%model, nodes = deletion.nodes.len(), name_freed = deletion.frees_name, "model deleted");
    }
    let deleted = ModelDeleted {
        model_ref: model,
        generation,
        total_size_bytes: artifact.total_size_bytes,
        nodes: with_copy,
        name_freed: deletion.frees_name,
        dry_run,
    };
    Ok(json_at(ctx.consensus.state().applied_index, &deleted))
}

/// List the deletions that nodes have not confirmed.
#[utoipa::path(
    get, path = "/api/v1/models/deletions", operation_id = "list_deletions",
    responses((status = 200, description = "Pending deletions", body = DeletionList))
)]
async fn deletions(
    State(ctx): Context,
    Extension(access): Extension<Access>,
    uri: Uri,
) -> Result<Response, ApiError> {
    Params::parse(uri.query())?.only(&[])?;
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

async fn start_job(
    ctx: &MasterContext,
    access: &Access,
    id: &JobId,
    request: JobRequest,
) -> Result<Response, ApiError> {
    let reply = commit(ctx, access.sign(request.into()))
        .await
        .map_err(|error| error.with_job(id.as_str()))?;
    let created = reply == Reply::Job { created: true };
    if created {
        tracing::info!(job = %id, "job created");
        ctx.metrics.jobs_created.inc();
    }
    answer(ctx, access, id, created)
}

/// Commits the entry. A refusal is an error.
pub(super) async fn commit(ctx: &MasterContext, command: Entry) -> Result<Reply, ApiError> {
    match ctx.consensus.commit(&command).await? {
        reply if reply.is_refusal() => Err(ApiError::refused(reply)),
        reply => Ok(reply),
    }
}

pub(super) fn body<T: DeserializeOwned>(headers: &HeaderMap, prepared: &Prepared) -> Result<T, ApiError> {
    check_content_type(headers)?;
    read_json(&prepared.body.bytes)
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

pub(super) fn model_not_found(access: &Access, model: &ModelRef) -> ApiError {
    if !access.sees(model) {
        let detail = "this model's id is outside the token's scope. GET /api/v1/whoami shows the scope";
        return ApiError::new(ProblemCode::ModelNotFound, detail);
    }
    let detail = format!(
        "there is no model {}. GET /api/v1/models lists the known ones",
        cut(&model.to_string())
    );
    ApiError::new(ProblemCode::ModelNotFound, detail)
}
