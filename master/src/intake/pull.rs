//! Pull-through: stages a hub model on the node that asks for it.
//!
//! Concurrent requests for one source share a listing, so they agree on the commit. Each node gets its own job, and
//! jobs for one model share one download.

use super::{
    listing::{self, ListError, Seeding},
    submit,
};
use crate::{context::MasterContext, problem::ApiError, session::CallError};
use mooncake_proto::{
    api::{CreateJobRequest, ListRequest, Listing, PlacementState, ProblemCode},
    ids::{JobId, MAX_MODEL_COMPONENT_BYTES, NodeId},
    pb::session::{self as pb, master_frame, request},
};
use parking_lot::Mutex;
use std::{
    collections::HashMap,
    sync::{Arc, Weak},
};
use tokio::sync::{OnceCell, mpsc};

type SharedListing = OnceCell<Result<(Listing, Vec<NodeId>), pb::Failure>>;

/// The listings of the pulls in progress, by source.
#[derive(Default)]
pub(crate) struct Listings(Mutex<HashMap<String, Weak<SharedListing>>>);

impl Listings {
    fn share(&self, source: &str) -> Arc<SharedListing> {
        let mut all = self.0.lock();
        all.retain(|_, listing| listing.strong_count() > 0);
        let listing = all.get(source).and_then(Weak::upgrade).unwrap_or_default();
        all.insert(source.to_owned(), Arc::downgrade(&listing));
        listing
    }
}

/// Sends the responses to one request.
pub(crate) async fn serve(
    ctx: Arc<MasterContext>,
    node: NodeId,
    pull: pb::Pull,
    frames: mpsc::Sender<master_frame::Body>,
) {
    let mut response = pb::Pulled {
        id: pull.id,
        ..Default::default()
    };
    let staged = async {
        let source = source_of(&pull)?;
        // Otherwise a caller could use the source policy and credentials of any other node.
        ctx.sessions
            .call(&node, request::Body::Access(source.clone()))
            .await?;
        let listing = ctx.sessions.listings.share(&source);
        let (listed, seeds) = listing.get_or_init(|| list(&ctx, &node, source)).await.clone()?;
        response = pb::Pulled {
            id: pull.id,
            ..start(&ctx, &node, listed, seeds).await?
        };
        let _ = frames.send(master_frame::Body::Pulled(response.clone())).await;
        wait(&ctx, &node, &JobId(response.job_id.clone())).await
    };
    response.failure = staged.await.err();
    response.finished = true;
    let _ = frames.send(master_frame::Body::Pulled(response)).await;
}

fn source_of(pull: &pb::Pull) -> Result<String, pb::Failure> {
    let revision = if pull.revision.is_empty() {
        "main"
    } else {
        &pull.revision
    };
    let is_name = |part: &str| {
        !matches!(part, "" | "." | "..") && part.chars().all(|c| c.is_alphanumeric() || "._-+".contains(c))
    };
    let is_valid = |text: &str| text.len() <= MAX_MODEL_COMPONENT_BYTES && text.split('/').all(is_name);
    if !is_valid(&pull.repo) || !is_valid(revision) || pull.repo.matches('/').count() != 1 {
        return Err(failure(
            "invalid_request",
            "expected a repository such as org/name, and a branch, tag or commit",
        ));
    }
    Ok(format!("hf://{}@{}", pull.repo, revision.replace('/', "%2F")))
}

async fn list(
    ctx: &MasterContext,
    node: &NodeId,
    source: String,
) -> Result<(Listing, Vec<NodeId>), pb::Failure> {
    let request = ListRequest {
        source,
        ..Default::default()
    };
    let seeding = Seeding {
        named: None,
        preferred: None,
        targets: std::slice::from_ref(node),
    };
    match listing::list(ctx, &request, &seeding).await {
        Ok((listing, seeds, _permit)) => Ok((listing, seeds)),
        Err(ListError::Node(_, error)) => Err(error.into()),
        Err(ListError::Other(error)) => Err(error.into()),
    }
}

/// Finds or creates the node's job.
async fn start(
    ctx: &MasterContext,
    node: &NodeId,
    listing: Listing,
    mut seeds: Vec<NodeId>,
) -> Result<pb::Pulled, ApiError> {
    seeds.retain(|seed| ctx.consensus.state().is_in_service(seed));
    let mut seeds = seeds.into_iter();
    let request = CreateJobRequest {
        seed_node_id: Some(seeds.next().as_ref().unwrap_or(node).to_string()),
        target_nodes: Some(vec![node.to_string()]),
        ..Default::default()
    };
    let mut parsed = listing::parse_listing(ctx, listing, request).await?;
    parsed.set_seeds(seeds.collect(), 0);
    let state = ctx.consensus.state();
    let running = state
        .live_jobs_on(node)
        .find(|(_, job)| job.manifest == parsed.manifest.digest && job.is_target(node) && job.is_open(node));
    let job = running.map_or_else(
        || JobId(format!("pull-{}", JobId::generate())),
        |(id, _)| id.clone(),
    );
    let response = pb::Pulled {
        model: Some(parsed.valid.manifest.model.clone().into()),
        job_id: job.to_string(),
        ..Default::default()
    };
    if running.is_none() {
        submit(ctx, &job, parsed).await?;
    }
    Ok(response)
}

/// Waits until the job has ended on the node. The planner fails a job that stalls.
async fn wait(ctx: &MasterContext, node: &NodeId, id: &JobId) -> Result<(), pb::Failure> {
    loop {
        tokio::time::sleep(ctx.options.tick).await;
        let state = ctx.consensus.state();
        let found = state
            .job(id)
            .and_then(|job| Some((job, &job.views[job.position(node)?])));
        let (job, view) =
            found.ok_or_else(|| failure("unavailable", format!("job {id} was pruned. Try again")))?;
        if view.state == PlacementState::Staged {
            return Ok(());
        }
        if view.is_finished() || !job.is_live() {
            return Err(failure(
                "job_failed",
                format!("job {id}: {}", view.last_error.as_deref().unwrap_or_default()),
            ));
        }
    }
}

pub(crate) fn failure(code: &str, message: impl Into<String>) -> pb::Failure {
    pb::Failure {
        code: code.into(),
        message: message.into(),
        retryable: matches!(code, "overloaded" | "unavailable" | "source_unavailable"),
    }
}

impl From<CallError> for pb::Failure {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Failed { code, message } => failure(&code, message),
            other => failure("unavailable", other.to_string()),
        }
    }
}

impl From<ApiError> for pb::Failure {
    fn from(error: ApiError) -> Self {
        let problem = error.problem();
        let code = match problem.code {
            ProblemCode::InvalidRequest => "invalid_request",
            ProblemCode::Overloaded => "overloaded",
            ProblemCode::ArtifactConflict | ProblemCode::NodeDraining => "job_failed",
            _ => "unavailable",
        };
        failure(code, &problem.detail)
    }
}
