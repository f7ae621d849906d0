//! Routes for pushes. A push is an ordinary job, whose caller polls for the node to upload to.

use super::{create_job, identity};
use crate::{
    caller::Access,
    context::MasterContext,
    http::{
        auth::scoped,
        error::ApiError,
        jobs::{own_job, parse_id, visible},
        json_at,
        live::with_waits,
        openapi::JobOrPreview,
        params::{Consistency, Segment},
        prepared::{Kind, Prepared},
        routes::{Context, Routes},
    },
    intake::{self, Digests, Origin, Request, Resolved, SeedChoice},
    placement::{Download, is_available, pushed_copies},
    request::json::read_json,
};
use axum::{Extension, extract::State, response::Response};
use mooncake_proto::{
    api::{
        JobDetails, ManifestSpec, NodeStatus, PUSH_SOURCE, ProblemCode, PushRequest, PushStatus, Role,
        Warning, parse_pin_name,
    },
    digest::Digest,
    failure::Code,
    ids::NodeId,
    manifest::{Sources, Terms},
};
use mooncake_state::{RefName, State as Replicated, TaskKind};
use std::collections::HashSet;
use utoipa_axum::routes;

pub(super) fn register(api: &mut Routes) {
    api.leader(scoped(Role::Operate), Kind::Create, routes!(create));
    api.leader(scoped(Role::Operate), Kind::Read, routes!(status));
}

/// Create a job whose files the caller uploads to a node.
#[utoipa::path(
    post, path = "/api/v1/pushes", operation_id = "create_push", request_body = PushRequest,
    responses(
        (status = 201, description = "The job was created", body = JobDetails),
        (status = 200, description = "The job already exists, or this was a dry run", body = JobOrPreview),
    )
)]
async fn create(
    State(ctx): Context,
    Extension(access): Extension<Access>,
    Extension(prepared): Extension<Prepared>,
) -> Result<Response, ApiError> {
    let body = prepared.body.bytes.clone();
    let read = move || {
        let (push, unknown) = read_json::<PushRequest>(&body)?;
        let (canonical, as_sent) = (push.digest(), Digest::sha256(&body));
        check_files(&push.manifest).map(|()| (push, unknown, Digests { canonical, as_sent }))
    };
    let (mut push, unknown, digests) = ctx.slots.parse(prepared.body.bytes.len(), read).await??;
    let identity = identity(&prepared, push.job_id.take(), digests, push.dry_run)?;
    create_job(&ctx, &access, identity, resolve(&ctx, &access, push, unknown)).await
}

async fn resolve(
    ctx: &MasterContext,
    access: &Access,
    mut push: PushRequest,
    warnings: Vec<Warning>,
) -> Result<(Request, Resolved), ApiError> {
    let (state, model) = (ctx.consensus.state().state, intake::model_of(&push.manifest));
    access.check_model(&state, &model)?;
    access.check_sources([PUSH_SOURCE].into_iter())?;
    if let Some(name) = &push.pin {
        parse_pin_name(name).map_err(|why| ApiError::invalid("/pin", why))?;
        access.check_pin_name(&state, name)?;
    }

    let mut request = Request::default();
    request.select(push.selector.take(), push.count);
    (request.intent.any_seed, request.warnings) = (push.seed_node_id.is_none(), warnings);
    let size_bytes = push.manifest.total_size_bytes.unwrap_or(0);
    let matching = targets(ctx, &state, &push, &mut request)?;
    let mut targets = intake::choose_targets(ctx, (&model, size_bytes), matching, push.count, None);
    // Prefer the earlier seed, so that an interrupted push continues on the node that has its bytes.
    let placements = state
        .model_version(&model)
        .into_iter()
        .flat_map(|model_version| &model_version.placements);
    let earlier = placements.filter(|(_, placement)| placement.kind == TaskKind::Acquire);
    let earlier = Vec::from_iter(earlier.map(|(node, _)| node.clone()));
    let download = Download {
        model: Some(&model),
        size_bytes,
        targets: &targets,
        preferred: &earlier,
        ..Download::default()
    };
    request.seeds = seeds(ctx, &state, &push, &download)?;
    if earlier.is_empty() {
        request.seed_choice = SeedChoice::ByBase;
    }
    // Make the seed a target too, so that the upload does not end if the pin's nodes fail. The pin reports those
    // failures itself.
    if push.pin.is_some() && !targets.contains(&request.seeds[0]) {
        targets.push(request.seeds[0].clone());
    }
    let pin = push.pin.as_ref().and_then(|name| state.pin(name));
    let latest = pin.into_iter().flat_map(|pin| [pin.latest(), &pin.current]);
    let mut latest = latest.map(|version| &version.content.model);
    let latest = latest.find(|base| access.sees(base) && is_available(&state, base));
    (request.targets, request.base) = (Some(targets), push.base.or(latest.cloned()));

    let terms = Terms::new(push.policy, push.priority).map_err(ApiError::from);
    let mut version;
    (request.terms, version) = match (terms, Resolved::from_manifest(ctx, push.manifest).await) {
        (Err(terms), Err(mut error)) => {
            error.problem.errors.splice(..0, terms.problem.errors);
            return Err(error);
        }
        (terms, version) => (terms?, version?),
    };
    // Do not move `main` yet: the pin does that when it switches.
    if push.pin.is_some() {
        version.name = Some(RefName::Commit.into());
    }
    version.origin = Origin::Push(push.pin);
    Ok((request, version))
}

/// Checks that the uploaded files have `push://` URLs and SHA-256 checksums. Only the checksums keep the uploads of
/// several attempts and callers from being mixed.
pub(super) fn check_files(manifest: &ManifestSpec) -> Result<(), ApiError> {
    for (at, file) in manifest.files.iter().flatten().enumerate() {
        let url = file.download_url.as_deref().unwrap_or_default();
        let checksum = file
            .checksum
            .as_deref()
            .and_then(|text| text.strip_prefix("sha256:"));
        let (field, detail) = match checksum.map(str::parse::<Digest>) {
            _ if !Sources::is_place(url) => continue,
            _ if url != PUSH_SOURCE => ("download_url", "must be push://"),
            Some(Ok(_)) => continue,
            _ => ("checksum", "a pushed file needs its sha256:HEX"),
        };
        return Err(ApiError::invalid(
            &format!("/manifest/files/{at}/{field}"),
            detail,
        ));
    }
    Ok(())
}

/// The candidate targets of the push. For a pin there may be none, because its pool can be scaled to zero.
fn targets(
    ctx: &MasterContext,
    state: &Replicated,
    push: &PushRequest,
    request: &mut Request,
) -> Result<Vec<NodeId>, ApiError> {
    let named = push.target_nodes.as_deref();
    let Some(name) = &push.pin else {
        request.name_targets(state, named)?;
        return request
            .targets
            .take()
            .map_or_else(|| intake::matching_nodes(ctx, &request.intent), Ok);
    };
    let nodes = state
        .nodes()
        .map(|(id, _)| id)
        .filter(|id| state.takes_new_work(id));
    Ok(match (named, &request.intent.selector, state.pin(name)) {
        (Some(named), ..) => nodes.filter(|id| named.contains(&id.0)).cloned().collect(),
        (_, Some(_), _) => intake::matching_nodes(ctx, &request.intent).unwrap_or_default(),
        (.., Some(pin)) => nodes.filter(|id| state.is_selected(pin, id)).cloned().collect(),
        (.., None) => {
            let detail = format!("there is no pin {name:?}. To create it, give its targets");
            return Err(ApiError::new(ProblemCode::PinNotFound, detail));
        }
    })
}

/// The nodes that accept the push, best first. Never empty.
fn seeds(
    ctx: &MasterContext,
    state: &Replicated,
    request: &PushRequest,
    download: &Download<'_>,
) -> Result<Vec<NodeId>, ApiError> {
    let named = request
        .seed_node_id
        .as_deref()
        .map(|seed| intake::known_node(state, "/seed_node_id", seed));
    let named = named.transpose()?;
    let mut seeds = intake::rank_seeds(ctx, download);
    let facts = ctx.sessions.facts();
    seeds.retain(|node| named.as_ref().is_none_or(|named| named == node) && facts.accepts_pushes(node));
    let unreachable = HashSet::<&String>::from_iter(&request.unreachable_nodes);
    if seeds.iter().any(|node| !unreachable.contains(&node.0)) {
        seeds.retain(|node| !unreachable.contains(&node.0));
    }
    seeds.truncate(crate::leader::MAX_SEED_CANDIDATES);
    if seeds.is_empty() {
        let mut up = state.nodes().filter(|(_, node)| node.status == NodeStatus::Up);
        if let Some((node, _)) = up.find(|(id, _)| facts.calls(id).is_none()) {
            let detail = format!("node {node} has not connected to this leader yet. Repeat the request");
            return Err(ApiError::new(ProblemCode::NotCaughtUp, detail));
        }
        let who = named.map_or(
            "no node that is in service and not cordoned accepts".into(),
            |node| format!("node {node} is cordoned or not in service, or does not accept"),
        );
        let detail = format!("{who} pushes. Start a client with --allow-source {PUSH_SOURCE}");
        return Err(ApiError::new(ProblemCode::NoMatchingNodes, detail));
    }
    Ok(seeds)
}

/// Get the upload URL and the copies of a push.
#[utoipa::path(
    get, path = "/api/v1/pushes/{job_id}", operation_id = "get_push", params(("job_id" = String, Path)),
    responses((status = 200, description = "The push", body = PushStatus))
)]
async fn status(
    State(ctx): Context,
    Extension(consistency): Extension<Consistency>,
    Extension(access): Extension<Access>,
    Segment(id): Segment,
) -> Result<Response, ApiError> {
    let id = parse_id(&id)?;
    let (state, index, wait) = with_waits(&ctx, consistency, |at, _, waits| {
        let wait = at.job(&id).and_then(|job| waits.main(job));
        (at.state.clone(), at.applied_index, wait)
    });
    let job = own_job(&state, &access, &id)?;
    let mut status = PushStatus::new(job.model.clone(), job.status, job.seed.clone());
    status.waiting = wait.map(|wait| visible(&state, &access, wait));
    let version = state.model_version(&job.model).filter(|_| job.is_live());
    if let Some((version, seed)) = version.and_then(|version| Some((version, version.acquiring.as_ref()?))) {
        status.seed_node_id = seed.clone();
        status.upload_url = ctx.sessions.facts().upload_url(seed, &version.manifest);
        let tls = ctx.tls.as_ref().filter(|_| status.upload_url.is_some());
        status.upload_authorities = tls.map(mooncake_tls::Tls::authorities);
    }
    let copies = pushed_copies(&state, job);
    (status.copies, status.wanted_copies) = (copies.staged as u64, copies.wanted as u64);
    // Once there is a copy, failures on the job's other targets do not fail the push. Only a failed second copy does.
    let failed = match copies.staged {
        0 => Some(&id),
        _ => copies.failed_job,
    };
    if let Some((id, mut error)) = failed.and_then(|id| Some((id, state.job(id)?.last_error.clone()?))) {
        let cause = state.cause(id, None);
        access.disclose(&mut error, cause);
        status.error = Some(error);
        status.interrupted = cause.is_some_and(|cause| {
            cause.is(Code::PushAbandoned) || cause.is(Code::NoProgress) || cause.is_node_down()
        });
    }
    Ok(json_at(index, &status))
}
