//! Remembers which staged files have matched their declared digest, so that a later attempt need not read them for it.
//!
//! The marker is an empty file in staging. Its name is a hash of the declared digest and the file's block digests, so it
//! applies to no other content. A lost marker costs only time, so none is synced.

use super::{context::Context, file::SourceFile};
use crate::{store::LocalCopy, task::TaskFailure};
use mooncake_proto::{codec, digest::Digest};
use std::{fs::File, path::PathBuf, sync::Arc};

/// Hashing a single block again costs little more than its marker would.
fn can_have_marker(context: &Context, file: &SourceFile) -> bool {
    file.blocks.len() > 1 && !context.artifact.is_published()
}

/// `None` while a block is missing.
fn marker(artifact: &LocalCopy, file: &SourceFile) -> Option<PathBuf> {
    let digests: Vec<_> = file
        .blocks
        .clone()
        .map(|block| artifact.digest(block))
        .collect::<Option<_>>()?;
    let key = Digest::sha256(&codec::encode(0, &(&file.checksum, digests)));
    Some(artifact.staging_folder().join(format!("checked-{key}")))
}

/// Whether the file is complete, and an earlier attempt has verified exactly these blocks.
pub(super) async fn is_marked(context: &Context, file: &Arc<SourceFile>) -> Result<bool, TaskFailure> {
    if !file.carried_over || !can_have_marker(context, file) {
        return Ok(false);
    }
    let (artifact, file) = (context.artifact.clone(), file.clone());
    context
        .on_disk(move || Ok(marker(&artifact, &file).is_some_and(|path| path.exists())))
        .await
}

/// Records that the file's blocks have matched its declared digest.
pub(super) async fn mark(context: &Context, file: &Arc<SourceFile>) -> Result<(), TaskFailure> {
    if !can_have_marker(context, file) {
        return Ok(());
    }
    let (artifact, file) = (context.artifact.clone(), file.clone());
    let create = move || {
        let _ = marker(&artifact, &file).map(File::create);
        Ok(())
    };
    context.on_disk(create).await
}
