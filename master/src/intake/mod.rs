//! Turns a request into a committed job, for the HTTP API and for nodes that pull a model.

mod authorize;
mod difference;
mod dry_run;
mod listing;
mod name;
mod nodes;
mod parts;
pub(crate) mod pull;
mod seeds;
mod slow_listings;
mod staged;
mod unversioned;

pub(crate) use listing::{Seeding, model_of, parse_listing, parse_manifest};
pub(crate) use nodes::{check_cordons, choose_targets, find_seeds, label_advice, matching_nodes, rank_seeds};
pub(crate) use parts::known_fault;
pub(crate) use slow_listings::{Caller, REQUEST_WAIT, SlowListings, list_or_join};
pub(crate) use staged::Staged;

use crate::{
    caller::Access, consensus::ProposeError, context::MasterContext, placement::is_available,
    problem::ApiError, proposals::put_blob, work::at_most,
};
use mooncake_proto::{
    api::{CreateJobRequest, ProblemCode, Warning},
    digest::Digest,
    etag,
    ids::{JobId, ModelRef, NodeId},
    manifest::{Examined, Faults, Manifest, Sources, ValidJob, ValidateOptions, block_size_for, examine},
};
use mooncake_state::{
    BlobRef, CreateJob, JobIntent, JobOptions, Purpose, Reply, State as Replicated,
    log::{Entry, JobRequest},
};

/// Blobs up to this size are inlined in the entry that creates the job, which leaves space for both and for the targets.
const INLINE_BLOB_BYTES: usize = 64 << 10;

/// A body that was parsed and validated, ready for the log.
pub(crate) struct Parsed {
    /// The job with empty file and source lists. Those are in the blobs, so that a million object ids are not kept twice.
    pub valid: ValidJob,
    pub request_digest: Digest,
    pub manifest: Blob,
    pub sources: Blob,
    /// Violations of this site's policy (`--require-checksums`), which applies only to new jobs.
    pub(crate) policy_faults: Faults,
    options: JobOptions,
    pub intent: JobIntent,
    /// `None` if the request moves no name.
    pub name: Option<name::Name>,
    /// The `base` of a request with a manifest, until [`Parsed::set_base`] has checked it.
    pub requested_base: Option<ModelRef>,
    /// What the caller has found wrong in the files of its manifest.
    pub reported_defect: Option<Warning>,
    /// [`submit`] returns the same result, but commits nothing.
    pub dry_run: bool,
    /// The source of one file, to ask nodes whether they may read it.
    first_source: Option<String>,
    /// Every file's download can be split among several seeds.
    can_share: bool,
    /// A node listed the model in the hub repository that has its id.
    is_from_hub: bool,
    /// Set if the caller uploads the files.
    pub push: Option<Push>,
}

pub(crate) struct Push {
    /// The pin that the caller will update.
    pub pin: Option<String>,
}

pub(crate) struct Blob {
    pub digest: Digest,
    bytes: Vec<u8>,
}

impl Blob {
    fn new(bytes: Vec<u8>) -> Self {
        Self {
            digest: Digest::sha256(&bytes),
            bytes,
        }
    }

    fn is_inline(&self) -> bool {
        self.bytes.len() <= INLINE_BLOB_BYTES
    }
}

/// A request's validation errors, and the nodes that it names, so that the response can report unknown nodes too.
pub(crate) struct Refused {
    pub faults: Faults,
    pub seed: Option<String>,
    pub targets: Vec<String>,
}

pub(crate) fn validate(
    request: CreateJobRequest,
    warnings: Vec<Warning>,
    options: ValidateOptions,
) -> Result<Parsed, Refused> {
    let seed = request.seed_node_id.clone();
    let targets = request.target_nodes.clone().unwrap_or_default();
    let Examined {
        job: mut valid,
        policy: policy_faults,
    } = match examine(request, options) {
        Ok(examined) => examined,
        Err(faults) => {
            return Err(Refused {
                faults,
                seed,
                targets,
            });
        }
    };
    valid.warnings.extend(warnings);
    Ok(encode(valid, policy_faults))
}

fn encode(mut valid: ValidJob, policy_faults: Faults) -> Parsed {
    let request_digest = valid.request_digest();
    let manifest = Blob::new(valid.manifest.encode());
    let sources = Blob::new(valid.sources.encode());
    let mut files = valid.manifest.files.iter().zip(&valid.sources.0);
    let can_share = {
        let constants = etag::constants(etag::versions(&valid.manifest.files));
        files
            .all(|(file, source)| file.size_bytes == 0 || etag::can_share(&file.checksum, source, &constants))
    };
    let first_source = Sources::first(&sources.bytes).map(str::to_owned);
    (valid.manifest.files, valid.sources.0) = Default::default();
    Parsed {
        valid,
        request_digest,
        manifest,
        sources,
        policy_faults,
        options: JobOptions::default(),
        intent: JobIntent::default(),
        name: Some(name::Name::default()),
        requested_base: None,
        reported_defect: None,
        dry_run: false,
        first_source,
        can_share,
        is_from_hub: false,
        push: None,
    }
}

/// Adds a validation error for each node that is not registered.
pub(crate) fn unknown_nodes(
    state: &Replicated,
    seed: Option<&NodeId>,
    targets: impl Iterator<Item = Option<NodeId>>,
    faults: &mut Faults,
) {
    let mut check = |pointer: String, node: &NodeId| {
        if state.node(node).is_none() {
            let detail =
                format!("no node '{node}' has ever registered; GET /api/v1/nodes lists those that have");
            faults.push(pointer, "unknown_node", detail);
        }
    };
    if let Some(seed) = seed {
        check("/seed_node_id".into(), seed);
    }
    for (i, node) in targets.enumerate() {
        if let Some(node) = node {
            check(format!("/target_nodes/{i}"), &node);
        }
    }
}

/// Whether this request has already created the job. An error if the id is taken by another request, or has expired.
pub(crate) fn exists(state: &Replicated, job: &JobId, request_digest: Digest) -> Result<bool, ApiError> {
    let known = state.job(job).map(|j| j.request_digest);
    match known.or_else(|| state.past_job(job).map(|p| p.request_digest)) {
        None => Ok(false),
        Some(digest) if digest != request_digest => Err(conflict(job)),
        Some(_) if known.is_none() => Err(forgotten(job)),
        Some(_) => Ok(true),
    }
}

/// Commits the job. Returns false if it already existed.
pub(crate) async fn submit(
    ctx: &MasterContext,
    access: &Access,
    job: &JobId,
    parsed: Parsed,
) -> Result<bool, ApiError> {
    if exists(&ctx.consensus.state(), job, parsed.request_digest)? {
        return Ok(false);
    }
    {
        let state = ctx.consensus.state();
        let mut faults = parsed.policy_faults.clone();
        unknown_nodes(
            &state,
            Some(&parsed.valid.seed),
            parsed.valid.targets.iter().cloned().map(Some),
            &mut faults,
        );
        if !faults.is_empty() {
            return Err(ApiError::faults(faults));
        }
        // Pulls ignore cordons, because an engine on the node is waiting.
        if parsed.intent.purpose != Purpose::Pull {
            let (valid, model) = (&parsed.valid, &parsed.valid.manifest.model);
            let seed = (!is_available(&state, model)).then_some(&valid.seed);
            check_cordons(&state, model, valid.targets.iter().chain(seed))?;
        }
    }
    if parsed.dry_run {
        return match dry_run::apply_to_copy(ctx, access, job, &parsed).await? {
            Reply::Job { created } => Ok(created),
            other => Err(refusal(ctx, job, parsed, other).await),
        };
    }
    let mut inline = Inline::Small;
    put_blobs(ctx, &parsed, inline, false)
        .await
        .map_err(|e| e.with_job(job.as_str()))?;
    let mut put_again = false;
    loop {
        let command = access.sign(command(ctx, job, &parsed, inline));
        let reply = match ctx.consensus.commit(&command).await {
            Ok(reply) => reply,
            // Two small blobs and many targets can exceed the limit together. The entry fits without the blobs.
            Err(ProposeError::TooLarge { .. }) if inline == Inline::Small => {
                inline = Inline::Nothing;
                put_blobs(ctx, &parsed, inline, false)
                    .await
                    .map_err(|e| e.with_job(job.as_str()))?;
                continue;
            }
            // Without inline blobs a valid job should fit, because its target names and warnings are bounded.
            Err(error @ ProposeError::TooLarge { .. }) => {
                let detail = format!("{error}: name fewer targets, or shorter names");
                let mut faults = Faults::default();
                faults.push("/target_nodes", "limit_exceeded", detail);
                return Err(ApiError::faults(faults));
            }
            Err(error) => return Err(ApiError::from(error).with_job(job.as_str())),
        };
        return match reply {
            Reply::Job { created } => {
                if created {
                    tracing::info!(job = %job, model = %parsed.valid.manifest.model, seed = %parsed.valid.seed,
                        targets = parsed.valid.targets.len(), "job created");
                    ctx.metrics.jobs_created.inc();
                    if parsed.intent.purpose == Purpose::Pull {
                        crate::audit::applied(ctx, &command.mutation);
                    }
                }
                Ok(created)
            }
            // The blob was stored long ago, and was pruned between the check and the commit.
            Reply::BlobMissing { .. } if !put_again => {
                put_again = true;
                put_blobs(ctx, &parsed, inline, true)
                    .await
                    .map_err(|e| e.with_job(job.as_str()))?;
                continue;
            }
            other => Err(refusal(ctx, job, parsed, other).await),
        };
    }
}

/// The error for a reply that refuses the job.
async fn refusal(ctx: &MasterContext, job: &JobId, parsed: Parsed, reply: Reply) -> ApiError {
    match reply {
        Reply::JobConflict => conflict(job),
        Reply::JobForgotten => forgotten(job),
        Reply::ArtifactConflict { detail } => {
            let state = ctx.consensus.state();
            let compare = move || {
                let known = state.manifest(&state.artifact(&parsed.valid.manifest.model)?.manifest)?;
                Some(difference::describe(
                    &known,
                    &Manifest::decode(&parsed.manifest.bytes).ok()?,
                ))
            };
            let detail = match at_most(ctx.slots.large_parses.clone(), "manifest comparison", compare).await {
                Ok(Some(files)) => format!("{detail}. {files}"),
                Ok(None) => detail,
                Err(error) => return error,
            };
            ApiError::new(ProblemCode::ArtifactConflict, detail).with_job(job.as_str())
        }
        Reply::UnknownNodes(nodes) => {
            let state = Replicated::new();
            let named = |node: &NodeId| nodes.contains(node).then(|| node.clone());
            let seed = named(&parsed.valid.seed);
            let mut faults = Faults::default();
            unknown_nodes(
                &state,
                seed.as_ref(),
                parsed.valid.targets.iter().map(named),
                &mut faults,
            );
            ApiError::faults(faults)
        }
        Reply::Overloaded { detail } => ApiError::new(ProblemCode::Overloaded, detail),
        other => ApiError::refused(other).with_job(job.as_str()),
    }
}

/// Which blobs go into the command itself.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Inline {
    Small,
    Nothing,
}

impl Inline {
    fn takes(self, blob: &Blob) -> bool {
        self == Self::Small && blob.is_inline()
    }
}

fn command(ctx: &MasterContext, job: &JobId, parsed: &Parsed, inline: Inline) -> Entry {
    let valid = &parsed.valid;
    let blob = |blob: &Blob| match inline.takes(blob) {
        true => BlobRef::Inline(blob.bytes.clone().into()),
        false => BlobRef::Stored(blob.digest),
    };
    let now_ms = ctx.now_ms();
    let create = Box::new(CreateJob {
        job: job.clone(),
        request_digest: parsed.request_digest,
        model: ModelRef::clone(&valid.manifest.model),
        manifest: blob(&parsed.manifest),
        sources: blob(&parsed.sources),
        block_size_bytes: block_size_for(valid.manifest.total_size_bytes),
        algorithm: ctx.options.algorithm,
        seed: valid.seed.clone(),
        targets: valid.targets.clone(),
        target_replica_count: valid.target_replica_count,
        max_attempts: valid.max_attempts,
        deadline_ms: valid
            .deadline_s
            .map(|s| now_ms.saturating_add(s.saturating_mul(1000))),
        warnings: valid.warnings.clone(),
        now_ms,
    });
    Entry::from(JobRequest {
        create,
        priority: valid.priority,
        options: parsed.options.clone(),
        intent: parsed.intent.clone(),
        naming: parsed.name.as_ref().map(|name| name.naming.clone()),
        is_push: parsed.push.is_some(),
        push_pin: parsed.push.as_ref().and_then(|push| push.pin.clone()),
    })
}

/// Stores the blobs that are not inlined. Those that the state already has are stored only if `again` is set.
pub(crate) async fn put_blobs(
    ctx: &MasterContext,
    parsed: &Parsed,
    inline: Inline,
    again: bool,
) -> Result<(), ApiError> {
    let blobs = [&parsed.manifest, &parsed.sources]
        .into_iter()
        .filter(|blob| !inline.takes(blob));
    let tree = parsed.name.as_ref().and_then(|name| name.tree.as_ref());
    let tree = tree.filter(|_| ctx.consensus.state().has_placement());
    for blob in Vec::from_iter(blobs.chain(tree)) {
        if again || ctx.consensus.state().blob(&blob.digest).is_none() {
            put_blob(ctx, &blob.bytes).await?;
        }
    }
    Ok(())
}

fn conflict(job: &JobId) -> ApiError {
    let detail =
        format!("job '{job}' exists with another body; use another job_id, or send the first body again");
    ApiError::new(ProblemCode::JobConflict, detail).with_job(job.as_str())
}

fn forgotten(job: &JobId) -> ApiError {
    let detail = format!(
        "job '{job}' had this body, ended, and is past its retention; use another job_id to run it again"
    );
    ApiError::new(ProblemCode::JobConflict, detail).with_job(job.as_str())
}
