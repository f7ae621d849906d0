//! Builds a manifest. Defaults chosen here are part of a sealed version's identity and must not change.

use mooncake_proto::{
    api::{ChunkLayout, FileSpec, ManifestSpec, ModelSpec},
    digest::Algorithm,
};

/// The target number of chunks per model, so that progress in objects has a resolution of 0.1 %.
const CHUNKS_WANTED: u64 = 1000;
/// The hex digits of a derived revision. 48 bits are enough to tell the versions of one model apart.
const REVISION_DIGITS: usize = 12;

/// One file of a manifest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The file's path, relative to the model's directory.
    pub path: String,
    /// The file's exact size in bytes.
    pub size_bytes: u64,
    /// The file's checksum, for example `sha256:<hex>`.
    pub checksum: Option<String>,
    /// The URL from which the seed downloads the file.
    pub url: String,
}

/// The manifest of `entries`, sorted by path and not yet validated.
///
/// Each part of the name comes from `given`, else from `derived`; the format is guessed if neither has one.
/// The default chunk size is a power of two from 1 MiB to 1 GiB.
pub fn manifest(
    given: &ModelSpec,
    derived: ModelSpec,
    mut entries: Vec<Entry>,
    chunk_size: Option<u64>,
) -> ManifestSpec {
    entries.sort_by(|a, b| a.path.cmp(&b.path));
    let total = entries
        .iter()
        .fold(0u64, |sum, e| sum.saturating_add(e.size_bytes));
    let default = total
        .div_ceil(CHUNKS_WANTED)
        .clamp(1 << 20, 1 << 30)
        .next_power_of_two();
    let chunk_size = chunk_size.unwrap_or(default);
    let guessed = guess_format(entries.iter().map(|e| (e.path.as_str(), e.size_bytes)));
    let files = entries.into_iter().map(|entry| FileSpec {
        path: Some(entry.path),
        size_bytes: Some(entry.size_bytes),
        checksum: entry.checksum,
        download_url: Some(entry.url),
        artifact: None,
        chunk_layout: Some(ChunkLayout {
            chunk_size_bytes: Some(chunk_size),
            chunk_count: Some(entry.size_bytes.div_ceil(chunk_size.max(1))),
            object_prefix: None,
        }),
    });
    let given = given.clone();
    ManifestSpec {
        model_id: given.model_id.or(derived.model_id),
        revision: given.revision.or(derived.revision),
        format: given.format.or(derived.format).or(Some(guessed.into())),
        provider: given.provider.or(derived.provider),
        total_size_bytes: Some(total),
        file_manifest_version: Some("v1".into()),
        listing: None,
        files: Some(files.collect()),
    }
}

/// A revision derived from each file's path and version (a digest, ETag or similar), given in path order.
pub fn derive_revision<'a>(files: impl IntoIterator<Item = (&'a str, impl AsRef<[u8]>)>) -> String {
    let mut hasher = Algorithm::Sha256.hasher();
    hasher.update(b"mooncakectl revision v1\0");
    for (path, version) in files {
        hasher.update(&(path.len() as u64).to_be_bytes());
        hasher.update(path.as_bytes());
        hasher.update(version.as_ref());
    }
    hasher.finish().to_string()[..REVISION_DIGITS].to_owned()
}

/// A short digest of a manifest's paths, sizes and checksums, which does not depend on its name or URLs.
pub fn files_lock(manifest: &ManifestSpec) -> String {
    let files = manifest.files.iter().flatten().map(|file| {
        let (size, checksum) = (
            file.size_bytes.unwrap_or(0),
            file.checksum.as_deref().unwrap_or_default(),
        );
        (
            file.path.as_deref().unwrap_or_default(),
            format!("{size} {checksum}"),
        )
    });
    derive_revision(std::collections::BTreeMap::from_iter(files))
}

/// The format of the largest weights file among `files` (path and size), or `files` if there is none.
pub fn guess_format<'a>(files: impl IntoIterator<Item = (&'a str, u64)>) -> &'static str {
    let known = files
        .into_iter()
        .filter_map(|(path, size)| Some((size, format_of(path)?)));
    known
        .max_by_key(|(size, _)| *size)
        .map_or("files", |(_, format)| format)
}

pub(crate) fn format_of(path: &str) -> Option<&'static str> {
    match path.rsplit_once('.')?.1.to_ascii_lowercase().as_str() {
        "safetensors" => Some("safetensors"),
        "gguf" => Some("gguf"),
        "bin" | "pt" | "pth" => Some("pytorch"),
        "onnx" => Some("onnx"),
        "engine" => Some("tensorrt"),
        _ => None,
    }
}

/// A short digest of the entries' paths, sizes and versions, whatever their order.
pub fn fingerprint(scope: &str, entries: &[Entry]) -> String {
    let version = |e: &Entry| format!("{} {}\n", e.size_bytes, e.checksum.as_deref().unwrap_or_default());
    let mut files: Vec<_> = entries.iter().map(|e| (e.path.as_str(), version(e))).collect();
    files.push(("", scope.into()));
    files.sort_unstable();
    derive_revision(files)
}

/// The revision of some files of a hub commit, which has `commit_files` in all.
pub fn hub_revision(commit: &str, commit_files: usize, entries: &[Entry]) -> String {
    match entries.len() == commit_files {
        true => commit.to_owned(),
        false => subset_revision(commit, entries),
    }
}

/// The revision that identifies exactly these files of a commit.
pub fn subset_revision(commit: &str, entries: &[Entry]) -> String {
    format!("{commit}-{}", fingerprint("", entries))
}
