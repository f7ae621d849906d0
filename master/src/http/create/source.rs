//! Creates a job from a source: a node lists it, and the listing becomes the manifest of an ordinary job.
//!
//! Nothing is stored or acknowledged until the listing is complete. If the node dies, another one is asked. If the
//! leader dies, the request is forwarded or retried like any other.

use super::{existing_job, job_id, submit};
use crate::{
    caller::Access,
    context::MasterContext,
    http::error::ApiError,
    intake::{self, Caller, Seeding, SlowListings, Staged},
    placement::{is_available, is_path},
};
use axum::response::Response;
use mooncake_files::{
    Weights,
    signature::{REFUSAL, Signature},
};
use mooncake_proto::{
    api::{
        CreateJobRequest, JobPolicy, ListRequest, ListSource, MODEL_SCHEME, PIN_SCHEME, ProblemCode,
        SourceJob,
    },
    ids::{JobId, NodeId},
    manifest::{MAX_DETACHED_SIGNATURE_BYTES, MAX_URL_BYTES},
    text::cut,
};
use mooncake_state::{JobIntent, RefName, State};
use std::sync::Arc;

pub(super) const TARGETS_ADVICE: &str =
    "give either target_nodes, or selector and/or count (\"selector\": {} matches every node)";

pub(super) fn check_signature(text: Option<&str>) -> Result<(), ApiError> {
    let why = match text {
        None => return Ok(()),
        Some(text) if text.len() > MAX_DETACHED_SIGNATURE_BYTES => format!(
            "it has {} bytes, and the limit is {MAX_DETACHED_SIGNATURE_BYTES}. Store it in the source as model.sig",
            text.len()
        ),
        Some(text) => match Signature::parse(text.as_bytes()) {
            Ok(_) => return Ok(()),
            Err(why) => format!("{REFUSAL}: {why}"),
        },
    };
    Err(ApiError::invalid("/signature", why))
}

/// The usual spelling of a format.
pub(super) fn check_weights(weights: Option<String>) -> Result<Option<String>, ApiError> {
    let parsed = weights.map(|text| text.parse::<Weights>()).transpose();
    let parsed = parsed.map_err(|why| ApiError::invalid("/weights", why))?;
    Ok(parsed.map(|weights| weights.to_string()))
}

pub(super) async fn create(
    ctx: &Arc<MasterContext>,
    listings: &SlowListings,
    access: &Access,
    mut request: SourceJob,
    generated_id: &JobId,
) -> Result<Response, ApiError> {
    request.weights = check_weights(request.weights)?;
    check_signature(request.signature.as_deref())?;
    let (given_id, dry_run) = (request.job_id.take(), request.dry_run);
    let job = job_id(given_id.as_deref(), generated_id)?;
    check_source(access, &request.source)?;
    let extra_seeds = super::extra_seeds(request.seeds)?;
    let request_digest = request.digest();
    if !dry_run && let Some(response) = existing_job(ctx, access, &job, request_digest) {
        return response;
    }
    let mut intent = JobIntent::default();
    intent.selector = request
        .selector
        .clone()
        .or(request.count.map(|_| Default::default()));
    intent.count = request.count;
    intent.any_seed = request.seed_node_id.is_none();
    let matching = matching_nodes(ctx, request.target_nodes.as_deref(), &intent)?;
    let named = request.seed_node_id.as_ref();
    let named = named.map(|seed| known_node(&ctx.consensus.state(), "/seed_node_id", seed));
    let named = named.transpose()?;
    let has_options = !(request.include.is_empty() && request.exclude.is_empty())
        || request.keep_metadata
        || request.model != Default::default()
        || request.weights.is_some()
        || request.signature.is_some();
    let staged = Staged::find(&ctx.consensus.state(), access, &request.source, has_options)?;
    if let Some(staged) = staged {
        let (model, mut targets) = (&staged.model, matching);
        if !is_available(&ctx.consensus.state(), model) {
            let detail = format!("no running node has {model}. Start one that does, or give its source");
            return Err(ApiError::new(ProblemCode::ModelNotFound, detail));
        }
        intake::choose_targets(ctx, (model, staged.size_bytes), &mut targets, intent.count);
        let create = CreateJobRequest {
            seed_node_id: named.or(targets.first().cloned()).map(|node| node.0),
            target_nodes: Some(targets.into_iter().map(|node| node.0).collect()),
            policy: request.policy,
            priority: request.priority,
            ..CreateJobRequest::default()
        };
        let (mut parsed, _) = staged.parse(ctx, create, RefName::Commit).await?;
        parsed.authorize(ctx, access).await?;
        parsed.set_base(&ctx.consensus.state(), access, request.base);
        (parsed.request_digest, parsed.intent, parsed.dry_run) = (request_digest, intent, dry_run);
        return submit(ctx, access, &job, parsed).await;
    }
    let seeding = Seeding {
        named,
        preferred: None,
        targets: &matching,
    };
    let mut list = ListSource::default();
    list.is_detailed = dry_run;
    (list.weights, list.signature, list.scope) = (
        request.weights.take(),
        request.signature.take(),
        access.scope().cloned(),
    );
    list.request = ListRequest {
        source: request.source.clone(),
        include: request.include.clone(),
        exclude: request.exclude.clone(),
        keep_metadata: request.keep_metadata,
        model: request.model.clone(),
    };
    let caller = given_id.map_or(Caller::Unnamed(request_digest), |_| Caller::Job(&job));
    let (listing, mut seeds, _permit) = intake::list_or_join(ctx, listings, caller, list, seeding)
        .await
        .map_err(|error| access.explain(error))?;
    let seed = seeds.remove(0);
    intent.preferred_seed = intent.any_seed.then(|| seed.clone());
    let spec = &listing.manifest;
    let model = intake::model_of(spec);
    // Nodes may have come or gone during the listing.
    let mut targets = matching_nodes(ctx, request.target_nodes.as_deref(), &intent)?;
    let size_bytes = spec.total_size_bytes.unwrap_or(0);
    intake::choose_targets(ctx, (&model, size_bytes), &mut targets, intent.count);
    if !intent.any_seed {
        seeds.retain(|node| targets.contains(node));
        seeds.truncate(extra_seeds as usize);
    }
    let create = placed(seed, targets, request.policy, request.priority);
    let mut parsed = intake::parse_listing(ctx, listing, create).await?;
    parsed.authorize(ctx, access).await?;
    parsed.set_seeds(seeds, extra_seeds);
    parsed.set_base(&ctx.consensus.state(), access, request.base);
    if intent.any_seed && !is_path(&request.source) {
        parsed.prefer_seed_with_base(ctx);
    }
    (parsed.request_digest, parsed.intent, parsed.dry_run) = (request_digest, intent, dry_run);
    submit(ctx, access, &job, parsed).await
}

/// The request for a job on these nodes, without its manifest.
pub(super) fn placed(
    seed: NodeId,
    targets: Vec<NodeId>,
    policy: Option<JobPolicy>,
    priority: Option<i64>,
) -> CreateJobRequest {
    CreateJobRequest {
        seed_node_id: Some(seed.0),
        target_nodes: Some(targets.into_iter().map(|node| node.0).collect()),
        policy,
        priority,
        ..CreateJobRequest::default()
    }
}

pub(super) fn check_source(access: &Access, source: &str) -> Result<(), ApiError> {
    if source.trim().is_empty() || source.len() > MAX_URL_BYTES {
        let detail = format!("give a source of at most {MAX_URL_BYTES} bytes, such as hf://org/name");
        return Err(ApiError::invalid("/source", detail));
    }
    let is_staged = |source: &&str| source.starts_with(MODEL_SCHEME) || source.starts_with(PIN_SCHEME);
    access.check_sources([source.trim()].into_iter().filter(|source| !is_staged(source)))
}

/// The nodes that the request allows as targets.
pub(super) fn matching_nodes(
    ctx: &MasterContext,
    named: Option<&[String]>,
    intent: &JobIntent,
) -> Result<Vec<NodeId>, ApiError> {
    if named.is_some() == intent.selector.is_some() {
        return Err(ApiError::invalid("/target_nodes", TARGETS_ADVICE));
    }
    if intent.count == Some(0) {
        return Err(ApiError::invalid("/count", "must be at least 1"));
    }
    let Some(nodes) = named else {
        return intake::matching_nodes(ctx, intent);
    };
    let state = ctx.consensus.state();
    let nodes = nodes.iter().enumerate();
    nodes
        .map(|(at, node)| known_node(&state, &format!("/target_nodes/{at}"), node))
        .collect()
}

pub(super) fn known_node(state: &State, pointer: &str, text: &str) -> Result<NodeId, ApiError> {
    let node = NodeId::parse(text).ok().filter(|node| state.node(node).is_some());
    node.ok_or_else(|| {
        ApiError::invalid(
            pointer,
            format!(
                "no node '{}' is registered. GET /api/v1/nodes lists them",
                cut(text)
            ),
        )
    })
}
