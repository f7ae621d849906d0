//! Turns a source into a manifest, without hashing its content.

use super::{
    AllowList, Location, SourceConfig,
    backend::{self, Lister, SourceError},
    context::SourceFile,
    http::Fetcher,
    hub, provenance,
};
use crate::task::TaskFailure;
use mooncake_files::{Entry, Filter};
use mooncake_proto::{
    api::{ListRequest, Listing, ModelSpec, Warning},
    manifest::Checksum,
};
use std::{path::Path, time::Duration};

const TIMEOUT: Duration = Duration::from_secs(600);
/// Per request. Fewer than for a download, because a caller is waiting.
const RETRIES: u32 = 3;

/// Lists a source. The manifest pins the listed version and depends only on the request and the source.
///
/// Fails with `source_not_allowed`, before any network request, if `allow` does not cover the source.
/// Dropping the future cancels the listing.
pub async fn list(
    request: ListRequest,
    allow: &AllowList,
    config: &SourceConfig,
) -> Result<Listing, TaskFailure> {
    let filter =
        Filter::new(&request.include, &request.exclude, request.keep_metadata).map_err(SourceError::from)?;
    let location = hub::recognize(Location::parse(request.source.trim())?, allow, true);
    let name = request.model.model_id.as_deref().unwrap_or("model");
    if matches!(&location, Location::Url(url) if !allow.allows_url(url)) {
        return Err(allow.refusal(name, &location));
    }
    let lister = Lister {
        subject: SourceFile::named(name, location.clone()),
        given: &request.model,
        allow,
        config: SourceConfig {
            retries: config.retries.min(RETRIES),
            ..config.clone()
        },
        fetcher: Fetcher::new(allow.clone(), config)?,
    };
    let source = backend::open(&location)?;
    let tree = tokio::time::timeout(TIMEOUT, source.list(&lister, filter))
        .await
        .map_err(|_| {
            let message =
                format!("cannot list {location}: timed out after {TIMEOUT:?}. Check the server or mount");
            TaskFailure::retryable("source_unavailable", message)
        })??;
    // ETags and timestamps identify content only within one location.
    let scope = provenance::identity(&location).to_string();
    let derived = ModelSpec {
        model_id: Some(tree.model_id),
        revision: Some(
            tree.revision
                .unwrap_or_else(|| fingerprint(&scope, &tree.entries)),
        ),
        format: None,
        provider: Some(tree.provider.into()),
    };
    Ok(Listing {
        manifest: mooncake_files::manifest(&request.model, derived, tree.entries, None),
        warnings: tree.warnings,
    })
}

/// A short digest of the entries' paths, sizes and versions, whatever their order.
pub(super) fn fingerprint(scope: &str, entries: &[Entry]) -> String {
    let version = |e: &Entry| format!("{} {}\n", e.size_bytes, e.checksum.as_deref().unwrap_or_default());
    let mut files: Vec<_> = entries.iter().map(|e| (e.path.as_str(), version(e))).collect();
    files.push(("", scope.into()));
    files.sort_unstable();
    mooncake_files::derive_revision(files)
}

/// The manifest checksum that pins a file to an ETag or modification time.
pub(super) fn pin(version: &str) -> String {
    format!("{}{}", Checksum::SOURCE_VERSION_PREFIX, version.trim_matches('"'))
}

/// The default model id of a single file.
pub(super) fn stem(name: &str) -> String {
    Path::new(name)
        .file_stem()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned()
}

/// Ends a remote listing. The checks see only names and sizes.
pub(super) fn warnings(filter: Filter, entries: &[Entry]) -> Result<Vec<Warning>, SourceError> {
    let mut warnings = filter.finish()?;
    let sizes = entries.iter().map(|e| (e.path.as_str(), e.size_bytes));
    warnings.extend(mooncake_files::check_model(sizes, |_| None));
    Ok(warnings)
}
