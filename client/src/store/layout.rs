//! The immutable properties of a local copy: its files, their blocks, and its paths in the store.

use super::{OWN, STAGED, STAGING, journal::Binding, manifests, naming, records::StagingRecord};
use mooncake_proto::{
    digest::{Algorithm, Digest},
    ids::ModelRef,
    manifest::{self, BlockMap, BlockRange, Manifest, ManifestFile, Seal},
};
use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

// Names of the entries in a staging directory.
pub(super) const DATA: &str = "data";
pub(super) const JOURNAL: &str = "journal";
pub(super) const RECORD: &str = "record";

/// A copy's files, blocks and paths. It is immutable, so it is read without a lock. Does no I/O.
#[derive(Debug)]
pub(super) struct Layout {
    model: ModelRef,
    manifest: Arc<Manifest>,
    manifest_digest: Digest,
    blocks: BlockMap,
    size_bytes: u64,
    algorithm: Algorithm,
    staging_path: PathBuf,
    final_path: PathBuf,
    published_record_path: PathBuf,
}

impl Layout {
    /// `root` is the store's directory. The manifest and block size must have passed `check_layout`.
    pub(super) fn new(
        root: &Path,
        model: ModelRef,
        manifest: Arc<Manifest>,
        block_size: u32,
        algorithm: Algorithm,
    ) -> Arc<Self> {
        let (own, key) = (root.join(OWN), naming::key(&model));
        let blocks = BlockMap::new(&manifest, block_size);
        Arc::new(Self {
            staging_path: own.join(STAGING).join(&key),
            final_path: root.join(naming::final_path(&model)),
            published_record_path: own.join(STAGED).join(&key),
            model,
            manifest_digest: manifest.digest(),
            manifest: manifests::outline(manifest),
            size_bytes: blocks.total_bytes(),
            blocks,
            algorithm,
        })
    }

    pub(super) fn model(&self) -> &ModelRef {
        &self.model
    }

    /// The manifest's [outline](manifests::outline). It may lack the object ids, so its encoding and digest may differ
    /// from the full manifest's.
    pub(super) fn manifest(&self) -> &Arc<Manifest> {
        &self.manifest
    }

    pub(super) fn manifest_digest(&self) -> Digest {
        self.manifest_digest
    }

    pub(super) fn files(&self) -> &[ManifestFile] {
        &self.manifest.files
    }

    pub(super) fn blocks(&self) -> &BlockMap {
        &self.blocks
    }

    /// Panics if the model has no such block.
    pub(super) fn block_range(&self, block: u32) -> BlockRange {
        self.blocks.locate(block).expect("a block of this model")
    }

    /// The sum of the files' sizes.
    pub(super) fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    pub(super) fn algorithm(&self) -> Algorithm {
        self.algorithm
    }

    /// `<root>/.mooncake/staging/<key>`.
    pub(super) fn staging_path(&self) -> &Path {
        &self.staging_path
    }

    /// The directory in staging that holds the model's files.
    pub(super) fn data_path(&self) -> PathBuf {
        self.staging_path.join(DATA)
    }

    /// `<root>/<provider>/<model_id>/<revision>/<format>`.
    pub(super) fn final_path(&self) -> &Path {
        &self.final_path
    }

    /// `<root>/.mooncake/staged/<key>`.
    pub(super) fn published_record_path(&self) -> &Path {
        &self.published_record_path
    }

    /// The seal of a copy with these block digests.
    pub(super) fn seal(&self, digests: &[Digest]) -> Seal {
        let (algorithm, block_size_bytes) = (self.algorithm, self.blocks.block_size());
        Seal {
            block_size_bytes,
            algorithm,
            root: manifest::root(algorithm, block_size_bytes, &self.manifest_digest, digests),
        }
    }

    pub(super) fn journal_binding(&self) -> Binding {
        Binding {
            manifest_digest: self.manifest_digest,
            block_size: self.blocks.block_size(),
            algorithm: self.algorithm,
        }
    }

    /// Builds the staging record. `manifest` must be the full manifest, not its outline.
    pub(super) fn staging_record(&self, generation: u64, manifest: &Manifest) -> StagingRecord {
        StagingRecord {
            model: self.model.clone(),
            generation,
            block_size: self.blocks.block_size(),
            algorithm: self.algorithm,
            manifest: manifest.encode(),
        }
    }
}
