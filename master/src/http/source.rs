//! Adds to the views of jobs and models their source and usage, as far as the caller may see them.

use crate::{
    caller::Access,
    retention::{Retention, Standing},
};
use mooncake_proto::{
    api::{JobOrigin, JobStatus, ModelView, without_secrets},
    digest::Digest,
    ids::{JobId, ModelRef, NodeId},
    manifest::{Manifest, Sources},
    source::decode,
    time::rfc3339,
};
use mooncake_state::State;

/// [`State::job_origin`], with what depends on the caller.
pub(super) fn job_origin(state: &State, access: &Access, id: &JobId) -> JobOrigin {
    let job = state.job(id);
    let shown = job.and_then(|job| shown(state, access, &job.manifest, &job.sources));
    let (source, source_file) = shown.unwrap_or_default();
    let cannot_retry = job.is_some_and(|job| {
        matches!(job.status, JobStatus::Failed | JobStatus::Canceled) && state.retry_obstacle(job).is_some()
    });
    JobOrigin {
        source,
        source_file,
        read_only: cannot_retry || access.check_job(state, id).is_err(),
        ..state.job_origin(id)
    }
}

/// [`State::model_view`], with the source that the caller may see and the use that the nodes have reported.
pub(super) fn model_view(
    state: &State,
    access: &Access,
    (retention, standing): (&Retention<'_>, Standing<'_>),
    model: &ModelRef,
    shows: impl Fn(&NodeId) -> bool,
) -> Option<ModelView> {
    let (manifest, sources) = (state.model_version(model)?.manifest, state.origin_sources(model));
    let shown = sources.and_then(|sources| shown(state, access, &manifest, &sources));
    let (source, source_file) = shown.unwrap_or_default();
    let mut view = ModelView {
        source,
        source_file,
        usage: standing.view(),
        ..state.model_view(model, shows)?
    };
    for copy in &mut view.placements {
        let (in_use, last_use_ms) = retention.use_of(model, &copy.node_id);
        (copy.in_use, copy.last_used_at) = (in_use, last_use_ms.map(rfc3339));
    }
    Some(view)
}

/// The `source` and `source_file` to show, unless they are outside the caller's scope. Decodes only the start of the two
/// blobs, because a list shows many sources.
fn shown(
    state: &State,
    access: &Access,
    manifest: &Digest,
    sources: &Digest,
) -> Option<(Option<String>, Option<String>)> {
    let source = Sources::first(state.blob(sources)?)?;
    let (files, path) = state
        .blob(manifest)
        .and_then(|bytes| Manifest::first_file(bytes))
        .unwrap_or_default();
    let is_visible = access.scope().is_none_or(|scope| scope.has_source(source));
    let (directory, rest) = is_visible.then(|| location(source, path))?;
    Some((Some(directory), (files == 1 && !rest.is_empty()).then_some(rest)))
}

/// A file's source without secrets, split before the file's `path` if it ends in that.
fn location(source: &str, path: &str) -> (String, String) {
    let mut source = without_secrets(source);
    let slash = source.rmatch_indices('/').nth(path.matches('/').count());
    let start = slash.map_or(source.len(), |(at, _)| at + 1);
    let end = &source[start..];
    let is_path = end == path || decode(end).is_ok_and(|end| end == path);
    let rest = source.split_off(if is_path { start } else { source.len() });
    (source, rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn location_is_the_directory_of_the_files_without_secrets() {
        for (source, path, expected) in [
            ("hf://org/m@v1/unet/a.bin", "unet/a.bin", "hf://org/m@v1/"),
            ("https://host/m/a%20b?sig=x/a%20b", "a b", "https://host/m/"),
            ("https://user:key@host/blob/1#key", "a", "https://host/blob/1"),
            ("/models/m/100%", "100%", "/models/m/"),
            ("/models/ma", "a", "/models/ma"),
            ("push://", "a", "push://"),
        ] {
            let (directory, rest) = location(source, path);
            assert_eq!(directory, expected);
            assert_eq!(directory + &rest, without_secrets(source));
        }
    }
}
