//! Remembers which files a download has finished, so that no later download reads them from the source again.
//!
//! A file is finished once it has matched its checksum, or was read whole at the version that a listing gave it. Its
//! **identity** is equal for two files only if that makes their content equal, whichever model versions they belong to.

use super::{AllowList, Location, bucket::bucket_location, context::Context, file::SourceFile, provenance};
use crate::{
    store::{FinishedFiles, LocalCopy},
    task::TaskFailure,
};
use mooncake_proto::{
    codec,
    digest::Digest,
    listed::{self, Listed},
    manifest::{Manifest, ManifestFile, Sources},
};
use std::sync::Arc;

/// The smallest file that is remembered. Reading a smaller file again costs little more than remembering it.
const MIN_BYTES: u64 = 1 << 20;

/// The identity of each of the manifest's files. Blocking.
pub(crate) fn identities(manifest: &Manifest, sources: &Sources, allow: &AllowList) -> Vec<Option<Digest>> {
    let bucket = bucket_location(manifest, sources, allow);
    let identity = |(file, source): (&ManifestFile, &String)| {
        (file.size_bytes >= MIN_BYTES).then_some(())?;
        // A checksum that is not a digest identifies content only at one location. For a bucket, that includes the
        // endpoint, which its URL does not show.
        let place = match file.checksum.is_digest() {
            true => None,
            false if listed::is_listed_object(file, source) && bucket.is_none() => return None,
            false => {
                let listed = Listed::of(file).map(|listed| listed.to_string());
                Some((
                    provenance::identity(&Location::parse(source).ok()?),
                    &bucket,
                    listed,
                ))
            }
        };
        Some(Digest::sha256(&codec::encode(
            0,
            &(file.size_bytes, &file.checksum, place),
        )))
    };
    manifest.files.iter().zip(&sources.0).map(identity).collect()
}

/// For each of the copy's files: its identity, and whether an earlier download has finished it.
pub(super) async fn load(
    context: &Context,
    copy: &Arc<LocalCopy>,
    sources: &Sources,
) -> Result<Vec<(Option<Digest>, bool)>, TaskFailure> {
    let (copy, sources, allow) = (copy.clone(), sources.clone(), context.allow.clone());
    let load = move || {
        let all = identities(copy.manifest(), &sources, &allow)
            .into_iter()
            .enumerate();
        let is_finished =
            |index, identity| FinishedFiles::of(&copy).has(copy.blocks().of_file(index), identity);
        Ok(all
            .map(|(index, identity)| (identity, identity.is_some_and(|it| is_finished(index, it))))
            .collect())
    };
    context.on_disk(load).await
}

/// Records that the file is finished.
pub(super) async fn mark(context: &Context, file: &SourceFile) -> Result<(), TaskFailure> {
    let Some((copy, identity)) = context.sink.copy().cloned().zip(file.identity) else {
        return Ok(());
    };
    // A file without a digest is not marked if the download is under a seal, which skips version checks, or if a block
    // came from a peer.
    let blocks = file.blocks.clone();
    if !file.checksum.is_digest() && (context.sealed || !copy.unproven(blocks.clone()).is_empty()) {
        return Ok(());
    }
    let add = move || {
        FinishedFiles::of(&copy).add(blocks, identity);
        Ok(())
    };
    context.on_disk(add).await
}
