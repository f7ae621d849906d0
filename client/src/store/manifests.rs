//! Keeps the object ids of manifests on the disk.
//!
//! A manifest can list millions of them, and only reads by object id need them. So a copy holds an [`outline`], and the whole
//! manifest is read from the copy's record on demand.

use super::{
    error::StoreError,
    layout::{Layout, RECORD},
    records::{StagedRecord, StagingRecord},
};
use mooncake_proto::{
    digest::Digest,
    manifest::{Manifest, ManifestFile, ObjectIds},
};
use parking_lot::Mutex;
use std::{
    collections::VecDeque,
    sync::Arc,
    time::{Duration, Instant},
};

/// The number of full manifests that are cached. Callers read a model's objects in sequence, so they reuse one.
const CACHED: usize = 4;
const CACHED_FOR: Duration = Duration::from_secs(10);

fn has_lists(manifest: &Manifest) -> bool {
    let mut files = manifest.files.iter();
    files.any(|file| matches!(file.objects, ObjectIds::List(_)) && file.chunk_count > 1)
}

/// Returns the manifest with its lists of object ids emptied. If no file lists more than one id, that would save little
/// memory, so the manifest is returned unchanged.
pub(super) fn outline(manifest: Arc<Manifest>) -> Arc<Manifest> {
    if !has_lists(&manifest) {
        return manifest;
    }
    let outline = |file: &ManifestFile| ManifestFile {
        path: file.path.clone(),
        checksum: file.checksum.clone(),
        artifact_key: file.artifact_key.clone(),
        object_prefix: file.object_prefix.clone(),
        objects: ObjectIds::List(Vec::new()),
        ..*file
    };
    Arc::new(Manifest {
        model: manifest.model.clone(),
        file_manifest_version: manifest.file_manifest_version.clone(),
        total_size_bytes: manifest.total_size_bytes,
        files: manifest.files.iter().map(outline).collect(),
    })
}

/// A cache of the full manifests, with object ids, that were used recently.
#[derive(Debug, Default)]
pub(super) struct WholeManifests {
    /// The cached manifests, most recently used first.
    recent: Mutex<VecDeque<(Digest, Arc<Manifest>, Instant)>>,
    /// Held while a manifest is read from the disk, so that concurrent requests decode it only once.
    reading: Mutex<()>,
}

impl WholeManifests {
    /// The copy's manifest with its object ids. Blocking.
    pub(super) fn get(&self, layout: &Layout) -> Result<Arc<Manifest>, StoreError> {
        if !has_lists(layout.manifest()) {
            return Ok(layout.manifest().clone());
        }
        let digest = layout.manifest_digest();
        let cached = || {
            let recent = self.recent.lock();
            recent
                .iter()
                .find_map(|(of, manifest, _)| (*of == digest).then(|| manifest.clone()))
        };
        let _reading = cached().is_none().then(|| self.reading.lock());
        let manifest = cached().map_or_else(|| read(layout), Ok)?;
        self.insert(digest, &manifest);
        Ok(manifest)
    }

    /// Caches a full manifest, such as the one in a task assignment. A lost or damaged record can be rewritten from it.
    pub(super) fn insert(&self, digest: Digest, manifest: &Arc<Manifest>) {
        if has_lists(manifest) {
            let mut recent = self.recent.lock();
            recent.retain(|(of, ..)| *of != digest);
            recent.push_front((digest, manifest.clone(), Instant::now()));
            recent.truncate(CACHED);
        }
    }

    pub(super) fn expire(&self, now: Instant) {
        self.recent.lock().retain(|(.., used)| now < *used + CACHED_FOR);
    }
}

fn read(layout: &Layout) -> Result<Arc<Manifest>, StoreError> {
    let is_own = |manifest: &Manifest| manifest.digest() == layout.manifest_digest();
    // Try the staging record first, because publishing writes the published record before it removes that one.
    let staging_error = match StagingRecord::read(&layout.staging_path().join(RECORD)) {
        Ok(Some((_, manifest))) if is_own(&manifest) => return Ok(Arc::new(manifest)),
        other => other.err(),
    };
    match StagedRecord::read(layout.published_record_path())? {
        Some((_, manifest)) if is_own(&manifest) => Ok(Arc::new(manifest)),
        _ => Err(staging_error.unwrap_or_else(|| StoreError::Damaged {
            path: layout.published_record_path().to_owned(),
            why: "it is missing, or has another manifest".into(),
        })),
    }
}
