//! The last stage: commits a job's log entry, or applies it to a copy of the state for a dry run.

use super::{Authorized, Identity, Origin, Placed, resolve::Blob};
use crate::{
    caller::Access,
    consensus::ProposeError,
    context::MasterContext,
    placement::{fit, is_available},
    problem::ApiError,
    proposals::put_blob,
    work::at_most,
};
use mooncake_proto::{
    api::{JobPreview, ProblemCode},
    ids::JobId,
    manifest::{Faults, Manifest, block_size_for},
};
use mooncake_state::{
    BlobRef, CreateJob, JobOptions, Purpose, Reply, State,
    log::{Entry, JobRequest, Mutation},
};

/// New blobs up to this size are inlined in the entry that creates the job, which leaves space for both and for the targets.
const INLINE_BLOB_BYTES: usize = 64 << 10;
/// How often an entry is rebuilt because it was too large, or because the state changed before it was applied.
const MAX_REBUILDS: usize = 3;

pub(crate) enum Outcome {
    Created(JobId),
    Existing(JobId),
    Preview(Box<JobPreview>),
}

pub(super) async fn submit(
    ctx: &MasterContext,
    access: &Access,
    identity: &Identity,
    mut job: Placed,
) -> Result<Outcome, ApiError> {
    let (id, mut inline_bytes) = (identity.id.clone(), INLINE_BLOB_BYTES);
    for _ in 0..=MAX_REBUILDS {
        if !identity.dry_run {
            store_blobs(ctx, &job.version, inline_bytes).await?;
        }
        let entry = access.sign(entry(ctx, identity, &job, inline_bytes));
        let reply = match identity.dry_run {
            true => match apply_to_copy(ctx, Some(&job.version), entry.clone()).await? {
                (Reply::Job { .. }, after) => return preview(ctx, access, &after, job).await,
                (refusal, _) => Ok(refusal),
            },
            false => ctx.consensus.commit(&entry).await,
        };
        match reply {
            Ok(Reply::Job { created: false }) => return Ok(Outcome::Existing(id)),
            Ok(Reply::Job { created: true }) => {
                let (seed, _, targets) = job.nodes();
                tracing::info!(job = %id, model = %job.version.model, %seed, targets = targets.len(), "job created");
                ctx.metrics.jobs_created.inc();
                if job.request.intent.purpose == Purpose::Pull {
                    crate::audit::applied(ctx, &entry.mutation);
                }
                return Ok(Outcome::Created(id));
            }
            Ok(Reply::BlobMissing { .. }) => {}
            // `exists` returns the matching error, unless the id has become free again.
            Ok(Reply::JobConflict | Reply::JobForgotten) => _ = identity.exists(&ctx.consensus.state())?,
            Ok(Reply::ArtifactConflict { mut detail }) => {
                let refused = job.version.manifest.digest;
                if let Some(mismatch) = job.version.adopt_stored(ctx).await? {
                    mismatch.explain(&job.version.model, &mut detail);
                }
                if job.version.manifest.digest == refused {
                    return Err(ApiError::new(ProblemCode::ArtifactConflict, detail));
                }
            }
            Ok(Reply::UnknownNodes(_)) if job.version.generation().is_none() => {
                job.admit(&ctx.consensus.state())?
            }
            Ok(refusal) => return Err(ApiError::refused(refusal)),
            Err(ProposeError::TooLarge { .. }) if inline_bytes > 0 => inline_bytes = 0,
            Err(error @ ProposeError::TooLarge { .. }) => {
                let (mut faults, detail) = (
                    Faults::default(),
                    format!("{error}: name fewer targets, or shorter names"),
                );
                faults.push("/target_nodes", "limit_exceeded", detail);
                return Err(faults.into());
            }
            Err(error) => return Err(error.into()),
        }
    }
    Err(ApiError::new(
        ProblemCode::Overloaded,
        "the model keeps changing. Send the request again",
    ))
}

fn entry(ctx: &MasterContext, identity: &Identity, job: &Placed, inline_bytes: usize) -> Entry {
    let (state, now_ms, Placed { version, request, .. }) = (ctx.consensus.state(), ctx.now_ms(), job);
    let blob = |blob: &Blob| match blob.bytes.len() <= inline_bytes && state.blob(&blob.digest).is_none() {
        true => BlobRef::Inline(blob.bytes.clone()),
        false => BlobRef::Stored(blob.digest),
    };
    let (seed, spare_seeds, targets) = job.nodes();
    let create = Box::new(CreateJob {
        job: identity.id.clone(),
        request_digest: identity.digest(&state),
        model: version.model.clone(),
        manifest: blob(&version.manifest),
        sources: blob(&version.sources),
        block_size_bytes: block_size_for(version.size_bytes),
        algorithm: ctx.options.algorithm,
        seed,
        target_replica_count: request.replica_count.unwrap_or(targets.len() as u64),
        targets,
        max_attempts: request.terms.max_attempts,
        deadline_ms: request.terms.deadline_s.map(|s| now_ms.saturating_add(s * 1000)),
        warnings: job.warnings(),
        now_ms,
    });
    let (is_push, push_pin) = match &version.origin {
        Origin::Push(pin) => (true, pin.clone()),
        _ => (false, None),
    };
    Entry::from(JobRequest {
        create,
        priority: request.terms.priority,
        options: JobOptions {
            spare_seeds,
            generation: version.generation(),
            ..request.options
        },
        intent: request.intent.clone(),
        naming: version.name.as_ref().map(|name| name.naming.clone()),
        is_push,
        push_pin,
        listing: version.listing.clone(),
        listed: version.listed.clone(),
    })
}

/// The blobs that the version needs and the state lacks, apart from a manifest or source list of up to `inline_bytes`.
fn missing_blobs(state: &State, version: &Authorized, inline_bytes: usize) -> Vec<Blob> {
    let tree = version.name.as_ref().and_then(|name| name.tree.as_ref());
    let large = [&version.manifest, &version.sources]
        .into_iter()
        .filter(|blob| blob.bytes.len() > inline_bytes);
    let all = large.chain(tree);
    Vec::from_iter(all.filter(|blob| state.blob(&blob.digest).is_none()).cloned())
}

/// Commits the [`missing_blobs`].
pub(crate) async fn store_blobs(
    ctx: &MasterContext,
    version: &Authorized,
    inline_bytes: usize,
) -> Result<(), ApiError> {
    for blob in missing_blobs(&ctx.consensus.state(), version, inline_bytes) {
        put_blob(ctx, &blob.bytes).await?;
    }
    Ok(())
}

/// Applies the entry to a copy of the state, so that a dry run refuses exactly what the real run would. Returns the
/// reply and the resulting state.
pub(crate) async fn apply_to_copy(
    ctx: &MasterContext,
    version: Option<&Authorized>,
    create: Entry,
) -> Result<(Reply, State), ApiError> {
    let mut copy = ctx.consensus.state();
    let (missing, now_ms) = (
        version.map_or_default(|version| missing_blobs(&copy, version, 0)),
        create.now_ms,
    );
    let apply = move || {
        let parts = missing.iter().flat_map(|blob| Mutation::put_blob(&blob.bytes));
        let entries = (copy.applied_index + 1..).zip(parts.map(|part| part.at(now_ms)).chain([create]));
        let mut replies = entries.map(|(index, entry)| copy.state.apply_entry(index, entry).reply);
        let reply = replies.find(|reply| *reply != Reply::Done);
        (reply.unwrap_or(Reply::Done), copy.state)
    };
    at_most(ctx.slots.large_parses.clone(), "dry run", apply).await
}

async fn preview(
    ctx: &MasterContext,
    access: &Access,
    after: &State,
    job: Placed,
) -> Result<Outcome, ApiError> {
    let (seed, spares, targets) = job.nodes();
    let must_download =
        spares.is_empty() && !targets.contains(&seed) && !is_available(after, &job.version.model);
    let nodes = Vec::from_iter(targets.iter().chain(must_download.then_some(&seed)));
    let wanted = fit::Wanted {
        model: &job.version.model,
        size_bytes: job.version.size_bytes,
        copies: nodes.len(),
        required: nodes.len(),
        nodes,
        planned_bytes: &Default::default(),
    };
    let fit = Some(fit::check(ctx, access, after, wanted).await);
    let bytes = job.version.manifest.bytes.len();
    let describe = move || {
        let manifest = Manifest::decode(&job.version.manifest.bytes).expect("validated");
        let (seed_node_id, _, target_nodes) = job.nodes();
        let files = manifest.files.into_iter();
        Outcome::Preview(Box::new(JobPreview {
            model_ref: manifest.model,
            seed_node_id,
            target_nodes,
            total_size_bytes: manifest.total_size_bytes,
            files: files.map(|file| (file.path, file.size_bytes)).collect(),
            warnings: job.warnings(),
            fit,
        }))
    };
    ctx.slots.parse(bytes, describe).await
}
