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
        match names_source(bytes) {
            true => json::read_json(bytes).map(|(job, unknown)| (Self::Source(job), unknown)),
            false => json::read_json(bytes).map(|(job, unknown)| (Self::Manifest(job), unknown)),
        }
    }
}

/// Whether the body has a `source` and no `manifest`. With a manifest, `source` remains an unknown field. Values are skipped.
fn names_source(bytes: &[u8]) -> bool {
    #[derive(Deserialize)]
    struct Form {
        source: Option<IgnoredAny>,
        manifest: Option<IgnoredAny>,
    }
    bytes.len() <= MAX_SOURCE_REQUEST_BYTES
        && json::read_json::<Form>(bytes)
            .is_ok_and(|(form, _)| form.source.is_some() && form.manifest.is_none())
}
