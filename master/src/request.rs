//! Parses request bodies.

pub(crate) mod json;
#[cfg(test)]
mod tests;

use crate::problem::ApiError;
use mooncake_proto::api::{ManifestJob, SourceJob, Warning};
use serde::{Deserialize, Serialize, de::IgnoredAny};
use utoipa::ToSchema;

/// Largest body that names a source.
pub(crate) const MAX_SOURCE_REQUEST_BYTES: usize = 512 << 10;

/// Creates a job from a source or a manifest.
#[derive(Debug, Serialize, ToSchema)]
#[serde(untagged)]
pub(crate) enum JobRequest {
    Source(Box<SourceJob>),
    Manifest(Box<ManifestJob>),
}

impl JobRequest {
    /// Unknown top-level fields are errors in a request with a source, and warnings in one with a manifest.
    pub fn parse(bytes: &[u8]) -> Result<(Self, Vec<Warning>), ApiError> {
        let is_small = bytes.len() <= MAX_SOURCE_REQUEST_BYTES;
        if is_small && names_source(bytes) {
            return json::read_json(bytes).map(|(job, unknown)| (Self::Source(job), unknown));
        }
        let parsed = json::read_json::<Box<ManifestJob>>(bytes);
        // Parse as a manifest request before looking for a source, so that a large manifest is read only once.
        let has_manifest = parsed.as_ref().is_ok_and(|(job, _)| job.manifest.is_some());
        if !is_small && !has_manifest && names_source(bytes) {
            return Err(source_request_too_large(bytes.len()));
        }
        parsed.map(|(job, unknown)| (Self::Manifest(job), unknown))
    }
}

pub(crate) fn source_request_too_large(body_bytes: usize) -> ApiError {
    let detail = format!(
        "a request with a source has at most {MAX_SOURCE_REQUEST_BYTES} bytes, and this one has {body_bytes}. Select files \
         with patterns, and nodes with labels"
    );
    ApiError::invalid("/source", detail)
}

/// Whether the body has a `source` and no `manifest`. With a manifest, `source` remains an unknown field. Values are skipped.
fn names_source(bytes: &[u8]) -> bool {
    #[derive(Deserialize)]
    struct Form {
        source: Option<IgnoredAny>,
        manifest: Option<IgnoredAny>,
    }
    json::read_json::<Form>(bytes).is_ok_and(|(form, _)| form.source.is_some() && form.manifest.is_none())
}
