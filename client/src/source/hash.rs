//! The declared digest of a file, computed in file order behind whatever order the bytes arrive in.

use super::{
    context::{Context, SourceFile},
    limits,
};
use crate::{
    checksum::{Hasher, declared, hex},
    task::TaskFailure,
};
use mooncake_proto::failure::Code;
use std::{ops::Range, sync::Arc};
use tokio_util::sync::CancellationToken;

/// Returns once the whole file is held and its checksum, if one was declared, is right. Reads back what was
/// written (mostly from the page cache): what is checked is what peers and users get.
/// `fetched` tells that no more blocks of the file will come.
pub(super) async fn check(
    context: &Arc<Context>,
    file: &SourceFile,
    fetched: &CancellationToken,
) -> Result<(), TaskFailure> {
    // A repair checks every block against its sealed digest.
    let repair = context.artifact.sealed_digest(file.blocks.start).is_some();
    let index = context
        .artifact
        .blocks()
        .locate(file.blocks.start)
        .map(|range| range.file);
    let is_proven = repair || index.is_some_and(|index| context.artifact.is_proven_by_donor(index));
    let Some((mut hasher, prefix, expected)) =
        declared(&file.checksum, file.size_bytes).filter(|_| !is_proven && context.share.is_none())
    else {
        return Ok(());
    };
    if file.blocks.len() == 1 {
        // Nothing to overlap, and progress would wake this task for the blocks of every other file.
        fetched.cancelled().await;
    }
    let mut progress = context.artifact.progress();
    let mut next = file.blocks.start;
    while next < file.blocks.end {
        let no_more = fetched.is_cancelled();
        progress.borrow_and_update();
        if context.artifact.has(next) {
            let permit = limits::hasher().await;
            (hasher, next) = step(context, file, hasher, next).await?;
            drop(permit);
        } else if no_more {
            return Err(super::blocks_lost(&context.artifact));
        } else {
            tokio::select! {
                changed = progress.changed() => if changed.is_err() {
                    let message = format!("the staging of {} was closed", context.artifact.model());
                    return Err(TaskFailure::transient(Code::StagingClosed, message));
                },
                () = fetched.cancelled() => {}
            }
        }
    }
    let actual = hex(hasher);
    if actual == expected {
        return Ok(());
    }
    Err(
        match context.validator_changes.lock().remove(&file.blocks.start) {
            Some(how) => file.changed(format!("{how}, and the checksum does not match")),
            None => mismatch(file, prefix, &expected, &actual),
        },
    )
}

/// Checks the declared digest, if there is one, of a file that is in memory.
pub(super) fn check_bytes(file: &SourceFile, bytes: &[u8]) -> Result<(), TaskFailure> {
    let Some((mut hasher, prefix, expected)) = declared(&file.checksum, file.size_bytes) else {
        return Ok(());
    };
    hasher.update(bytes);
    match hex(hasher) {
        actual if actual == expected => Ok(()),
        actual => Err(mismatch(file, prefix, &expected, &actual)),
    }
}

/// Hashes the run of held blocks at `next`, at most [`limits::HASH_STEP_BYTES`].
async fn step(
    context: &Arc<Context>,
    file: &SourceFile,
    mut hasher: Hasher,
    next: u32,
) -> Result<(Hasher, u32), TaskFailure> {
    let (artifact, counters) = (context.artifact.clone(), context.counters.clone());
    let blocks: Range<u32> = next..file.blocks.end;
    let path = file.path.clone();
    context
        .on_disk(move || {
            let mut hashed = 0u64;
            let mut next = blocks.start;
            let mut scratch = [0; limits::HASH_PIECE_BYTES];
            while next < blocks.end && hashed < limits::HASH_STEP_BYTES && artifact.has(next) {
                artifact
                    .read_pieces(next, &mut scratch, |piece| hasher.update(piece))
                    .map_err(|e| {
                        let message = format!(
                            "cannot read back block {next} of '{path}' from staging: {e}; check the disk"
                        );
                        TaskFailure::transient(Code::DiskError, message)
                    })?;
                let len = u64::from(artifact.blocks().locate(next).map_or(0, |r| r.len));
                // Block by block: on a slow disk this is all that shows that the attempt gets on.
                counters.add_checked(len);
                hashed += len;
                next += 1;
            }
            Ok((hasher, next))
        })
        .await
}

fn mismatch(file: &SourceFile, prefix: &str, expected: &str, actual: &str) -> TaskFailure {
    let what = format!(
        "'{}' from {} does not have the declared checksum: expected {prefix}{expected}, got {prefix}{actual}; what was \
         read of it is discarded",
        file.path, file.location
    );
    if file.carried_over {
        // That part may be of another version of the source, or of another source altogether, or a peer's.
        let message = format!("{what}. A part was there before: it is read again from the start");
        TaskFailure::transient(Code::ChecksumMismatch, message)
    } else {
        let message =
            format!("{what}. Restore the file, or correct the manifest or model.sig that has the checksum");
        TaskFailure::fatal(Code::ChecksumMismatch, message)
    }
}
