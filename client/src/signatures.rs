//! Enforces `--trusted-key`.
//!
//! Guaranteed: a node with keys publishes a model only if its own copy of `model.sig` verifies and covers every other
//! file, and the node itself has computed each file's SHA-256. It relies on neither the seed nor the masters for that.
//! The checks that precede a transfer only save work.
//!
//! Not guaranteed: anything about copies that were published before the node had its keys. They are still served and
//! repaired, and keep their links. A job counts such a copy, and a link moves to it, only if its signature is valid.
//! That check trusts the manifest's SHA-256 checksums without hashing those files again.

use crate::{
    checksum::{FileCheck, Hasher},
    source::{
        Trust,
        limits::{HASH_PIECE_BYTES, HASH_STEP_BYTES},
        refusal,
    },
    store::LocalCopy,
    task::{TaskFailure, blocking},
};
use futures_util::{StreamExt, TryStreamExt, stream};
use mooncake_model_files::signature::{self, Error, Signature, known_digest};
use mooncake_proto::{
    api::{CommitTree, TreeFile},
    digest::Digest,
    failure::Code,
    manifest::{Checksum, Manifest, ManifestFile, SIGNATURE_FILE},
    text::cut,
};
use std::{
    ops::Range,
    sync::{Arc, atomic::Ordering},
};
use tokio::sync::Semaphore;

/// The maximum number of bytes that are hashed only to report the signer of a copy.
const MAX_INSPECTED_BYTES: u64 = 64 << 20;

pub(crate) struct Verifier {
    trust: Arc<Trust>,
    readers: Arc<Semaphore>,
}

/// Which files still have to be hashed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unchecked {
    All,
    /// Only the files without a SHA-256 checksum in the manifest, because the declared checksums have already been
    /// verified.
    Undeclared,
}

/// A callback that receives the size of each piece of data that was hashed.
pub(crate) type Progress = Arc<dyn Fn(u64) + Send + Sync>;

/// The index of `model.sig` among the manifest's files. Fails if it is missing or too large.
pub(crate) fn find(manifest: &Manifest) -> Result<usize, TaskFailure> {
    match manifest.files.iter().position(|file| file.path == SIGNATURE_FILE) {
        Some(index) if manifest.files[index].size_bytes <= signature::MAX_BYTES => Ok(index),
        Some(_) => Err(refusal(Error::TooLarge)),
        None => Err(refusal(Error::Missing)),
    }
}

fn declared(file: &ManifestFile) -> Option<Digest> {
    known_digest(&file.checksum, file.size_bytes)
}

fn unchecked_files(copy: &LocalCopy, unchecked: Unchecked) -> Vec<usize> {
    if copy.matches_signature.load(Ordering::Relaxed) && copy.is_published() {
        return Vec::new();
    }
    let files = copy.manifest().files.iter().enumerate();
    let is_unchecked = |file: &ManifestFile| unchecked == Unchecked::All || declared(file).is_none();
    let files = files.filter(|(_, file)| file.path != SIGNATURE_FILE && is_unchecked(file));
    files.map(|(index, _)| index).collect()
}

impl Verifier {
    /// Creates a verifier, or returns `None` if there are no trusted keys.
    pub(crate) fn new(trust: Arc<Trust>, limits: &crate::budget::Limits) -> Option<Arc<Self>> {
        let readers = Arc::new(Semaphore::new(limits.signature_readers()));
        trust.is_required().then(|| Arc::new(Self { trust, readers }))
    }

    /// Checks the signature of a published copy.
    pub(crate) async fn accepts(&self, copy: &Arc<LocalCopy>, origin: &str) -> Result<(), TaskFailure> {
        let verified = self.verify(copy, Some(origin), Unchecked::Undeclared, Arc::new(drop));
        verified.await.map(drop)
    }

    /// Whether the signature in `subset`, a copy with only some files of a hub commit, is trusted and covers all of the
    /// commit's files as the hub lists them.
    pub(crate) async fn covers(&self, subset: &Arc<LocalCopy>, tree: Arc<CommitTree>) -> bool {
        let Ok(bundle) = self.bundle(subset).await else {
            return false;
        };
        let trust = self.trust.clone();
        let check = move || {
            let known = |file: &TreeFile| known_digest(&Checksum::parse(&file.checksum), file.size_bytes);
            let files = tree.files.iter().map(|file| (&*file.path, known(file)));
            let signature = Signature::parse(&bundle).map_err(refusal)?;
            signature.signer(&trust.keys()).map_err(refusal)?;
            signature.check(files).map_err(refusal)
        };
        self.read(check).await.is_ok()
    }

    /// Checks a signature bundle as far as possible without reading the model's other files. `origin` selects the
    /// trusted keys, and `None` means all of them.
    pub(crate) async fn check_bundle(
        &self,
        bundle: Vec<u8>,
        manifest: Arc<Manifest>,
        origin: Option<&str>,
    ) -> Result<(Signature, String), TaskFailure> {
        let (trust, origin) = (self.trust.clone(), origin.map(str::to_owned));
        self.read(move || {
            let signature = Signature::parse(&bundle).map_err(refusal)?;
            let signer = match origin {
                Some(origin) => trust.signer(&signature, &origin)?,
                None => signature.signer(&trust.keys()).map_err(refusal)?,
            };
            let files = manifest.files.iter().map(|file| (&*file.path, declared(file)));
            signature.check(files).map_err(refusal)?;
            Ok((signature, signer.to_string()))
        })
        .await
    }

    /// Checks the signature as soon as peers have delivered it, which is long before the weights are complete. Returns
    /// only if the signature is refused.
    pub(crate) async fn early_refusal(&self, copy: &Arc<LocalCopy>, origin: &str) -> TaskFailure {
        let check = async {
            let index = find(copy.manifest()).ok()?;
            let mut progress = copy.progress();
            while !copy.blocks().of_file(index).all(|block| copy.has(block)) {
                progress.changed().await.ok()?;
            }
            let (bundle, file) = (self.bundle(copy).await.ok()?, &copy.manifest().files[index]);
            // Do not judge a signature file that fails its checksum. A peer sent corrupt blocks, which the check
            // against the seal will find.
            if let Some(mut hasher) = FileCheck::declared(&file.checksum, file.size_bytes) {
                hasher.update(&bundle);
                hasher.finish().ok()?;
            }
            self.check_bundle(bundle, copy.manifest().clone(), Some(origin))
                .await
                .err()
        };
        match check.await {
            Some(failure) => failure,
            None => std::future::pending().await,
        }
    }

    /// Checks a whole copy, and returns its signer. Dropping the future stops the hashing.
    pub(crate) async fn verify(
        &self,
        copy: &Arc<LocalCopy>,
        origin: Option<&str>,
        unchecked: Unchecked,
        progress: Progress,
    ) -> Result<String, TaskFailure> {
        let bundle = self.bundle(copy).await?;
        let (signature, signer) = self.check_bundle(bundle, copy.manifest().clone(), origin).await?;
        let shared = copy.clone();
        if let Some(path) = self.read(move || Ok(shared.foreign_file())).await? {
            let path = format!(
                "{:?}, which is in the model's directory",
                cut(&path.to_string_lossy())
            );
            return Err(refusal(Error::Unsigned(path)));
        }
        let (signature, progress) = (&signature, &progress);
        let check = |index: usize| async move {
            let found = self.hash(copy, index, progress).await?;
            let result = signature.check([(&*copy.manifest().files[index].path, Some(found))]);
            // Use the code for a checksum mismatch, because another seed would download the whole model only to find
            // the same mismatch.
            result.map_err(|error| TaskFailure {
                code: Code::ChecksumMismatch.name().into(),
                ..refusal(error)
            })
        };
        let checks = stream::iter(unchecked_files(copy, unchecked)).map(check);
        checks
            .buffer_unordered(copy.resources().limits.signature_readers())
            .try_collect::<()>()
            .await?;
        copy.matches_signature.store(true, Ordering::Relaxed);
        if origin.is_some() {
            copy.change_refused_pins(|pins| !std::mem::take(pins).is_empty());
        }
        Ok(signer)
    }

    /// Computes one file's SHA-256. It works in short steps, so that a large file does not monopolize a reader slot.
    async fn hash(
        &self,
        copy: &Arc<LocalCopy>,
        index: usize,
        progress: &Progress,
    ) -> Result<Digest, TaskFailure> {
        let (blocks, mut hasher) = (
            copy.blocks().of_file(index),
            Hasher::new(&aws_lc_rs::digest::SHA256),
        );
        let step = (HASH_STEP_BYTES / u64::from(copy.blocks().block_size())).max(1) as u32;
        for first in blocks.clone().step_by(step as usize) {
            let (copy, progress, part) = (
                copy.clone(),
                progress.clone(),
                first..blocks.end.min(first + step),
            );
            let work = move || {
                let update = |bytes: &[u8]| {
                    hasher.update(bytes);
                    progress(bytes.len() as u64);
                };
                read_blocks(&copy, index, part, update).map(|()| hasher)
            };
            hasher = self.read(work).await?;
        }
        Ok(Digest::new(
            hasher.finish().as_ref().try_into().expect("32 bytes"),
        ))
    }

    /// The signer of a published copy, or `None` if the signature is invalid or verifying it would take long.
    pub(crate) async fn signer(&self, copy: &Arc<LocalCopy>) -> Option<String> {
        let files = unchecked_files(copy, Unchecked::Undeclared).into_iter();
        let bytes: u64 = files.map(|index| copy.manifest().files[index].size_bytes).sum();
        (bytes <= MAX_INSPECTED_BYTES).then_some(())?;
        self.verify(copy, None, Unchecked::Undeclared, Arc::new(drop))
            .await
            .ok()
    }

    async fn bundle(&self, copy: &Arc<LocalCopy>) -> Result<Vec<u8>, TaskFailure> {
        let (index, copy, mut bundle) = (find(copy.manifest())?, copy.clone(), Vec::new());
        self.read(move || {
            let append = |bytes: &[u8]| bundle.extend_from_slice(bytes);
            read_blocks(&copy, index, copy.blocks().of_file(index), append).map(|()| bundle)
        })
        .await
    }

    async fn read<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, TaskFailure> + Send + 'static,
    ) -> Result<T, TaskFailure> {
        let slot = self.readers.clone().acquire_owned().await;
        blocking(move || {
            let _slot = slot;
            work()
        })
        .await?
    }
}

/// Passes blocks of a file to `consume` in pieces. This does not count as a use of a published copy for eviction.
fn read_blocks(
    copy: &LocalCopy,
    index: usize,
    blocks: Range<u32>,
    mut consume: impl FnMut(&[u8]),
) -> Result<(), TaskFailure> {
    let mut buffer = vec![0; HASH_PIECE_BYTES];
    for block in blocks {
        let is_read = match copy.is_published() {
            true => {
                let is_read = copy.read_published(block, &mut buffer);
                is_read.then(|| consume(&buffer)).is_some()
            }
            false => copy.read_pieces(block, &mut buffer, &mut consume).is_ok(),
        };
        if !is_read {
            copy.suspect(block);
            let path = &copy.manifest().files[index].path;
            let message = format!("cannot read {path:?} to check its signature. Check the disk");
            return Err(TaskFailure::transient(Code::DiskError, message));
        }
    }
    Ok(())
}
