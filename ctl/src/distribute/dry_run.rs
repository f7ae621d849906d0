//! `--dry-run` for a request with a manifest, on masters from before 0.2.0. Those refuse it, or even create the job.

use crate::{error::Failure, output};
use mooncake_proto::{
    api::{CreateJobRequest, JobPreview},
    manifest::{ValidateOptions, validate},
};

pub fn preview_locally(request: CreateJobRequest) -> Result<JobPreview, Failure> {
    let job = validate(request, ValidateOptions::default()).map_err(|faults| Failure::invalid(&faults))?;
    output::note("the masters are older than 0.2.0, so this dry run does not check for conflicts");
    let files = job.manifest.files.into_iter();
    Ok(JobPreview {
        files: files.map(|file| (file.path, file.size_bytes)).collect(),
        total_size_bytes: job.manifest.total_size_bytes,
        model_ref: job.manifest.model,
        seed_node_id: job.seed,
        target_nodes: job.targets,
        warnings: job.warnings,
    })
}
