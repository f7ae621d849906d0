//! What a caller asked for when a pin got a version. `pin export` prints it.

use super::{MODEL_SCHEME, ModelSpec};
use crate::{digest::Digest, source::Source};
use serde::{Deserialize, Serialize};
use url::Url;
use utoipa::ToSchema;

/// The maximum JSON size of a request that is stored.
const MAX_BYTES: usize = 32 << 10;
/// The hex digits kept of the hash of omitted secrets: enough to notice a change, but too few to confirm a guess.
const OMITTED_DIGITS: usize = 8;

/// The source of a pin's version, and every option that selected or named its files.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct VersionRequest {
    /// A URL without its secrets, or an absolute path on the caller's machine.
    pub source: String,
    /// What the source resolved to: a commit, a registry's digest, or a digest of its listing.
    pub lock: Option<String>,
    /// Glob patterns of the files to pin.
    pub include: Vec<String>,
    /// Glob patterns of the files to skip.
    pub exclude: Vec<String>,
    /// The one format of weights that was kept.
    pub weights: Option<String>,
    /// `.git` and `.cache/huggingface` were kept.
    pub keep_metadata: bool,
    /// Missing shards and Git LFS pointers were accepted.
    pub allow_incomplete: bool,
    /// The parts of the name that the caller gave.
    pub model: ModelSpec,
    /// Where the seed downloads the files of a local path, without secrets.
    pub url_prefix: Option<String>,
    /// The chunk size of a local path, in bytes.
    pub chunk_size: Option<u64>,
    /// The path of the detached signature on the caller's machine.
    pub signature: Option<String>,
    /// Set if a URL had credentials or a query, which are not stored. It changes with the query.
    pub omitted: Option<String>,
    /// The version has a detached signature, whose path is unknown.
    pub lacks_signature: bool,
    /// The source has neither ETags nor times, so each listing of it is a new version.
    pub is_unversioned: bool,
}

impl VersionRequest {
    /// Removes the secrets from the request's URLs, and records a short hash of their queries in `omitted`.
    pub fn without_secrets(mut self) -> Self {
        let mut queries = None::<String>;
        for url in [&mut self.source].into_iter().chain(&mut self.url_prefix) {
            let public = without_secrets(url);
            if public != url.trim() {
                let query = url.trim().split_once('?').unwrap_or_default().1;
                queries.get_or_insert_default().push_str(query);
            }
            *url = public;
        }
        if let Some(queries) = queries {
            self.omitted = Some(Digest::sha256(queries.as_bytes()).to_string()[..OMITTED_DIGITS].into());
        }
        self
    }

    /// Whether the request can be stored: a pin file must be able to name its source, and it must fit in `MAX_BYTES`.
    pub fn is_storable(&self) -> bool {
        (self.source.starts_with('/') || self.source.contains("://"))
            && serde_json::to_vec(self).is_ok_and(|json| json.len() <= MAX_BYTES)
    }
}

/// The source without the parts of a URL that can hold a password or a signature.
pub fn without_secrets(source: &str) -> String {
    let source = source.trim();
    // A bucket URL keeps its query, which can only be a `versionId`.
    let is_bucket = || matches!(Source::parse(source), Ok(Source::Bucket(_)));
    let source = match source {
        _ if source.starts_with('/') || source.starts_with(MODEL_SCHEME) => return source.into(),
        _ if is_bucket() => source,
        _ => source.split(['?', '#']).next().unwrap_or_default(),
    };
    // Skip `hf://NAME@REVISION`, in which the URL parser mistakes the name for a user name.
    match Url::parse(source) {
        Ok(mut url) if url.scheme() != "hf" && (!url.username().is_empty() || url.password().is_some()) => {
            let _ = (url.set_username(""), url.set_password(None));
            url.into()
        }
        _ => source.into(),
    }
}

/// Converts a source that a node has listed to the form that a pin file needs. A path becomes a `file://` URL, because
/// a bare path in a pin file refers to the caller's machine.
pub fn listed_source(source: &str) -> String {
    Url::from_file_path(source.trim()).map_or_else(|()| source.trim().into(), Into::into)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_secrets_removes_only_url_credentials_queries_and_fragments() {
        for kept in [
            "hf://org/name@v3/onnx",
            "hf://gpt2@v1",
            "oci://host:5000/m@sha256:ab",
            "/models/a?b#c",
            "model://m@r?format=bin",
            "s3://bucket/m.gguf?versionId=7",
        ] {
            assert_eq!(without_secrets(&format!(" {kept}\n")), kept);
        }
        for source in [
            "https://host/m?X-Amz-Signature=s",
            "https://host/m#s",
            "https://user:s@x@host/m",
        ] {
            assert_eq!(without_secrets(source), "https://host/m");
        }
        // Nodes accept these spellings too.
        assert_eq!(without_secrets("https:/host/m?signature=s"), "https:/host/m");
        assert_eq!(without_secrets("https:user:s@host/m"), "https://host/m");
    }

    #[test]
    fn requests_with_different_queries_still_differ_after_secrets_are_removed() {
        let stored = |source: &str| {
            let request = VersionRequest {
                source: source.into(),
                ..VersionRequest::default()
            };
            request.without_secrets()
        };
        let first = stored("https://host/get?id=a");
        assert_eq!(first.source, "https://host/get");
        assert_ne!(first, stored("https://host/get?id=b"));
        assert_eq!(first, first.clone().without_secrets());
        assert_eq!(stored("https://host/get").omitted, None);
    }
}
