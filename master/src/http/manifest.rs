//! The route that returns a stored manifest, in pages.

use super::{
    auth::scoped,
    error::ApiError,
    json_at,
    lookup::model_not_found,
    params::{Params, bad_token},
    prepared::Kind,
    routes::{Context, Routes},
};
use crate::caller::Access;
use axum::{Extension, extract::State, response::Response};
use mooncake_proto::{
    api::{ArtifactSpec, ChunkLayout, FileSpec, ManifestSpec, ProblemCode, Role, StoredManifest},
    digest::Digest,
    manifest::{Manifest, ManifestFile},
};
use utoipa_axum::routes;

/// The most bytes of paths, keys and object ids in one page, apart from its last id.
const MAX_PAGE_BYTES: usize = 4 << 20;

pub(super) fn register(api: &mut Routes) {
    api.leader(scoped(Role::Read), Kind::Read, routes!(manifest));
}

/// Get the stored manifest of a model version: its files, sizes, checksums, chunk layout and object ids.
#[utoipa::path(
    get, path = "/api/v1/models/manifest", operation_id = "get_model_manifest",
    params(
        ("model_id" = String, Query),
        ("revision" = String, Query),
        ("format" = String, Query),
        ("provider" = String, Query),
        ("limit" = Option<u32>, Query, description = "Files per page; default 100", minimum = 1, maximum = 1000),
        ("page_token" = Option<String>, Query, description = "The previous `next_page_token`"),
    ),
    responses((status = 200, description = "A page of the manifest", body = StoredManifest))
)]
async fn manifest(
    State(ctx): Context,
    Extension(access): Extension<Access>,
    params: Params,
) -> Result<Response, ApiError> {
    let (model, limit, state) = (params.model()?, params.limit()?, ctx.consensus.state());
    let version = state.model_version(&model).filter(|_| access.sees(&model));
    let stored = version.and_then(|it| Some((it.manifest, state.blob(&it.manifest)?.clone())));
    let (digest, encoded) = stored.ok_or_else(|| model_not_found(&access, &model))?;
    let start = match params.get("page_token") {
        None => Position::default(),
        Some(token) => match Position::parse(token).ok_or_else(bad_token)? {
            (paged, position) if paged == digest => position,
            _ => {
                let detail =
                    format!("{model} has been replaced since the first page. Start again without page_token");
                return Err(ApiError::new(ProblemCode::ArtifactConflict, detail));
            }
        },
    };
    let (shared, index, bytes) = (ctx.clone(), state.applied_index, encoded.len());
    let respond = move || {
        let cached = shared.manifests.get(&digest);
        let manifest = cached.or_else(|| shared.manifests.decode(digest, &encoded));
        let manifest = manifest.expect("validated");
        let (files, next) = page(&manifest.files, start, limit, MAX_PAGE_BYTES);
        let body = StoredManifest {
            manifest: manifest_spec(&manifest, files),
            next_page_token: next.map(|next| next.token(digest)),
        };
        json_at(index, &body)
    };
    // Count at least a full page as the size of the work, because a few stored bytes can expand to a page of ids.
    ctx.slots.parse(bytes.max(MAX_PAGE_BYTES), respond).await
}

/// Where a page starts.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Position {
    file: usize,
    chunk: u64,
}

impl Position {
    fn token(self, manifest: Digest) -> String {
        format!("f1.{manifest}.{}.{}", self.file, self.chunk)
    }

    fn parse(token: &str) -> Option<(Digest, Self)> {
        let (manifest, rest) = token.strip_prefix("f1.")?.split_once('.')?;
        let (file, chunk) = rest.split_once('.')?;
        let (file, chunk) = (file.parse().ok()?, chunk.parse().ok()?);
        Some((manifest.parse().ok()?, Self { file, chunk }))
    }
}

/// The files of one page, and the start of the next. A file is split only if it does not fit into a page by itself.
fn page(
    files: &[ManifestFile],
    start: Position,
    limit: usize,
    max_bytes: usize,
) -> (Vec<FileSpec>, Option<Position>) {
    let (mut specs, mut bytes) = (Vec::new(), 0);
    for (at, file) in files.iter().enumerate().skip(start.file) {
        let first = if at == start.file { start.chunk } else { 0 };
        let next = |chunk| Some(Position { file: at, chunk });
        if specs.len() == limit || bytes >= max_bytes {
            return (specs, next(first));
        }
        let (checksum, mut ids) = (file.checksum.to_text(), Vec::new());
        bytes += file.path.len() + checksum.len() + file.artifact_key.len() + file.object_prefix.len();
        for id in (first..file.chunk_count).map_while(|chunk| file.objects.get(chunk)) {
            if bytes >= max_bytes && !ids.is_empty() {
                break;
            }
            bytes += id.len();
            ids.push(id.into_owned());
        }
        let end = first + ids.len() as u64;
        if end < file.chunk_count && !specs.is_empty() {
            return (specs, next(first));
        }
        specs.push(file_spec(file, checksum, ids));
        if end < file.chunk_count {
            return (specs, next(end));
        }
    }
    (specs, None)
}

fn unless_empty(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

fn file_spec(file: &ManifestFile, checksum: String, object_ids: Vec<String>) -> FileSpec {
    FileSpec {
        path: Some(file.path.clone()),
        size_bytes: Some(file.size_bytes),
        checksum: unless_empty(&checksum),
        download_url: None,
        artifact: Some(ArtifactSpec {
            artifact_key: unless_empty(&file.artifact_key),
            object_ids: Some(object_ids),
        }),
        chunk_layout: Some(ChunkLayout {
            chunk_size_bytes: Some(file.chunk_size_bytes),
            chunk_count: Some(file.chunk_count),
            object_prefix: Some(file.object_prefix.clone()),
        }),
    }
}

fn manifest_spec(manifest: &Manifest, files: Vec<FileSpec>) -> ManifestSpec {
    let model = manifest.model.clone();
    ManifestSpec {
        model_id: Some(model.model_id),
        revision: Some(model.revision),
        format: Some(model.format),
        provider: Some(model.provider),
        total_size_bytes: Some(manifest.total_size_bytes),
        file_manifest_version: unless_empty(&manifest.file_manifest_version),
        listing: None,
        files: Some(files),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mooncake_proto::manifest::{Checksum, ObjectIds};

    #[test]
    fn pages_have_every_id_once_and_split_only_a_file_that_exceeds_a_page() {
        let file = |(path, chunk_count): (&str, u64)| ManifestFile {
            path: path.into(),
            size_bytes: chunk_count,
            checksum: Checksum::parse(""),
            artifact_key: String::new(),
            chunk_size_bytes: 1,
            chunk_count,
            object_prefix: path.into(),
            objects: ObjectIds::derived(path, chunk_count),
        };
        let files = [("a", 2), ("b", 8), ("c", 20), ("d", 0), ("e", 1)].map(file);
        let (mut next, mut pages, mut ids) = (Some(Position::default()), Vec::new(), Vec::new());
        while let Some(start) = next {
            let specs;
            (specs, next) = page(&files, start, 2, 100);
            pages.push(String::from_iter(
                specs.iter().filter_map(|spec| spec.path.as_deref()),
            ));
            ids.extend(
                specs
                    .into_iter()
                    .flat_map(|spec| spec.artifact.unwrap().object_ids.unwrap()),
            );
        }
        assert_eq!(pages, ["a", "b", "c", "c", "cd", "e"]);
        assert!(files.iter().flat_map(|file| file.objects.iter()).eq(ids));
    }
}
