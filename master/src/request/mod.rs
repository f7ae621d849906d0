//! Parses the bodies that create jobs and pins.

pub(crate) mod json;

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
    /// Unknown fields are errors in a request with a source, and warnings in one with a manifest.
    pub fn parse(bytes: &[u8]) -> Result<(Self, Vec<Warning>), ApiError> {
        if names_source(bytes) {
            return Ok((Self::Source(json::read_json(bytes)?), Vec::new()));
        }
        let (job, unknown) = json::parse_json(bytes)?;
        Ok((Self::Manifest(job), unknown))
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
        && serde_json::from_slice(bytes)
            .is_ok_and(|form: Form| form.source.is_some() && form.manifest.is_none())
}

#[cfg(test)]
mod tests {
    use super::*;
    use mooncake_proto::digest::Digest;

    #[test]
    fn stored_digests_stay_valid() {
        let body = br#"{"weights": "auto", "source": "hf://a/b", "count": 2, "include": [], "job_id": "j", "dry_run": true,
            "base": {"model_id": "m", "revision": "r", "format": "f", "provider": "p"}}"#;
        assert_eq!(
            json::read_json::<SourceJob>(body).unwrap().digest(),
            Digest::sha256(br#"{"count":2,"source":"hf://a/b","weights":"auto"}"#)
        );
    }

    #[test]
    fn an_error_has_its_position_in_the_body_as_sent() {
        let error =
            JobRequest::parse(b"{\"source\": \"/m\",\n\"weights\": \"auto\",\n\"count\": []}").unwrap_err();
        let detail = &error.problem().detail;
        assert!(detail.contains("/count") && detail.contains("line 3"), "{detail}");
    }
}
