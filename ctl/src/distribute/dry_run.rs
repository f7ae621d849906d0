//! The checks that a master makes only when it creates a job, repeated here for `--dry-run`.

use crate::{api::Api, error::Failure, models, tokens, watch};
use mooncake_proto::{
    api::{CreateJobRequest, JobPreview, JobSnapshot, PlacementState, ProblemCode, Role},
    digest::Digest,
    ids::JobId,
    manifest::{Sources, ValidJob, ValidateOptions, validate},
};
use std::collections::BTreeSet;

/// For a request with a manifest, which masters cannot preview: older ones would even create the job.
pub async fn preview(
    api: &Api,
    request: CreateJobRequest,
    id: Option<&JobId>,
) -> Result<JobPreview, Failure> {
    let job = validate(request, ValidateOptions::default()).map_err(|faults| Failure::invalid(&faults))?;
    check_token(api, &job).await?;
    let digest = job.manifest.digest();
    let preview = JobPreview {
        files: job
            .manifest
            .files
            .iter()
            .map(|f| (f.path.clone(), f.size_bytes))
            .collect(),
        total_size_bytes: job.manifest.total_size_bytes,
        model_ref: job.manifest.model,
        seed_node_id: job.seed,
        target_nodes: job.targets,
        warnings: job.warnings,
    };
    let existing = check_conflicts(api, &preview, id, Some(digest)).await?;
    let targets = BTreeSet::from_iter(&preview.target_nodes);
    match existing {
        Some(other) if BTreeSet::from_iter(&other.target_nodes) != targets => {
            Err(taken(&other.job_id, "other nodes"))
        }
        _ => Ok(preview),
    }
}

async fn check_token(api: &Api, job: &ValidJob) -> Result<(), Failure> {
    let caller = match tokens::whoami(api).await {
        // Masters from before tokens.
        Err(error) if error.is(ProblemCode::NotFound) => return Ok(()),
        other => other?,
    };
    let places = job
        .sources
        .0
        .iter()
        .map(String::as_str)
        .filter(|source| Sources::is_place(source));
    let why = match &caller.limits.scope {
        _ if caller.who.role == Role::Read => {
            "has the read role. Creating a job needs the operate role".into()
        }
        Some(scope) if !scope.has_model(&job.manifest.model.model_id) => {
            format!(
                "is limited to the models {}. Choose such an id with --model-id",
                scope.models.join(", ")
            )
        }
        Some(scope) if !places.clone().all(scope.source_test()) => {
            "may not download from this source. `mooncakectl token whoami` shows its sources".into()
        }
        _ => return Ok(()),
    };
    Err(Failure::usage(format!(
        "token '{}' {why}",
        caller.who.name.unwrap_or_default()
    )))
}

/// Refuses a model name or job id that is in use for something else, and returns the job that has the id. Without
/// `digest`, contents are compared by their number of files and bytes.
pub async fn check_conflicts(
    api: &Api,
    preview: &JobPreview,
    id: Option<&JobId>,
    digest: Option<Digest>,
) -> Result<Option<JobSnapshot>, Failure> {
    let model = &preview.model_ref;
    if let Some(id) = id {
        match watch::get(api, id).await {
            Err(error) if error.is(ProblemCode::JobNotFound) => {}
            Err(error) => return Err(error),
            // A rerun finds its job even if the source has changed, and with it the revision.
            Ok(job)
                if job.model_ref == *model
                    || (digest.is_none() && job.model_ref.model_id == model.model_id) =>
            {
                return Ok(Some(job));
            }
            Ok(job) => return Err(taken(id, &job.model_ref.to_string())),
        }
    }
    let versions = models::list(api, Some(&model.model_id)).await?.models;
    let Some(known) = versions.iter().find(|known| known.model_ref == *model) else {
        return Ok(None);
    };
    let differs = match digest {
        Some(digest) => known.manifest_digest != digest.to_string(),
        None => {
            (known.files, known.total_size_bytes) != (preview.files.len() as u64, preview.total_size_bytes)
        }
    };
    let is_arriving = known
        .placements
        .iter()
        .any(|p| p.state == PlacementState::Acquiring);
    if differs && (known.sealed || is_arriving) {
        return Err(Failure::usage(format!(
            "{model} exists with other content. Use another revision, or delete the model first"
        )));
    }
    Ok(None)
}

fn taken(id: &JobId, what: &str) -> Failure {
    Failure::usage(format!("job {id} exists, for {what}. Use another --job-id"))
}
