//! Copies files that another model on this node already has, matched by size and declared digest.
//!
//! Copied blocks have the same standing as blocks from a peer: the file's checksum or the seal still has to prove them.

use super::{Artifact, Store, check::Pace};
use mooncake_proto::{codec, manifest::ManifestFile, scope::Scope};
use std::{collections::HashMap, sync::Arc};

fn content_key(file: &ManifestFile) -> Option<Vec<u8>> {
    file.checksum
        .is_digest()
        .then(|| codec::encode(0, &(file.size_bytes, &file.checksum)))
}

impl Store {
    /// Fills missing blocks from an adopted directory and from published models. Best effort: the rest is transferred
    /// as usual. Knowing a digest must not give access to a file, so only models in `scope` are used. Blocking.
    pub(crate) fn copy_known_files(&self, artifact: &Arc<Artifact>, scope: Option<&Scope>, pace: Pace<'_>) {
        let mut wanted: HashMap<_, Vec<usize>> = HashMap::new();
        let resumed = artifact.resumed_blocks();
        let on_disk = |block| artifact.has(block) || resumed.binary_search(&block).is_ok();
        for (index, file) in artifact.manifest.files.iter().enumerate() {
            if let Some(key) = content_key(file)
                && !artifact.blocks.of_file(index).all(on_disk)
            {
                if artifact.is_adopted(index) {
                    artifact.take_adopted_file(index, pace);
                } else {
                    wanted.entry(key).or_default().push(index);
                }
            }
        }
        if wanted.is_empty() {
            return;
        }
        let before = artifact.verified_bytes();
        for donor in self
            .artifacts()
            .iter()
            .filter(|other| other.id != artifact.id && other.is_published())
            .filter(|other| scope.is_none_or(|scope| scope.has_model(&other.model.model_id)))
        {
            for (from, file) in donor.manifest.files.iter().enumerate() {
                if let Some(indexes) = content_key(file).and_then(|key| wanted.get_mut(&key)) {
                    indexes.retain(|&to| copy_file(donor, from, artifact, to, pace).is_none());
                }
            }
        }
        let bytes = artifact.verified_bytes().saturating_sub(before);
        if bytes > 0 {
            tracing::info!(model = %artifact.model, bytes, "copied files from other models on this node");
        }
    }
}

/// The two models may have different block sizes.
fn copy_file(
    donor: &Artifact,
    from: usize,
    artifact: &Arc<Artifact>,
    to: usize,
    pace: Pace<'_>,
) -> Option<()> {
    let mut donor_blocks = donor.blocks.of_file(from);
    let (mut read, mut buffered) = (Vec::new(), Vec::new());
    for block in artifact.blocks.of_file(to) {
        let len = artifact.blocks.locate(block)?.len as usize;
        pace(len as u64).then_some(())?;
        while buffered.len() < len {
            let donor_block = donor_blocks.next()?;
            if !donor.read_published(donor_block, &mut read).ok()? {
                donor.suspect(donor_block);
                return None;
            }
            buffered.extend_from_slice(&read);
        }
        if !artifact.has(block) {
            let bytes = &buffered[..len];
            artifact
                .write_block(block, &artifact.algorithm.digest(bytes), bytes)
                .ok()?;
        }
        buffered.drain(..len);
    }
    Some(())
}
