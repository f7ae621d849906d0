//! The declared digest of a file, computed in file order.
//!
//! A source that delivers blocks in order has them [hashed from its buffers](absorb). Any other block is hashed as
//! soon as those before it are: from the store's recent blocks or the page cache, and failing that from the disk.
//! After a restart, the digest continues where the store's rescan has left it.

use super::{
    Location,
    context::{Context, blocks_lost},
    file::{Locked, Prefix, SourceFile},
    limits,
    shared::{self, Buffer},
};
use crate::{
    store::{LocalCopy, Reader, ReaderGuard},
    task::TaskFailure,
};
use mooncake_proto::failure::Code;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// The most held blocks that a transfer waits for the hasher to read back from staging. Concurrent writes leave such
/// gaps after a restart.
pub(super) const MAX_GAP_BLOCKS: u32 = 32;

/// Hashes a block that is about to be written, after hashing the held blocks before it. Does nothing if an earlier
/// block is missing.
pub(super) async fn absorb(
    context: &Context,
    file: &SourceFile,
    block: u32,
    buffer: Buffer,
) -> Result<Buffer, TaskFailure> {
    let mut prefix = loop {
        match file.digest.lock().await {
            Some(prefix) if prefix.next == block => break prefix,
            Some(prefix) if prefix.next < block && prefix.copy.has(prefix.next) => {
                read_back(context, file, prefix).await?
            }
            _ => return Ok(buffer),
        }
    };
    let (permit, counters) = (
        shared::permit(&context.shared.hashers).await,
        context.counters.clone(),
    );
    context
        .on_disk(move || {
            prefix.hasher.update(&buffer.bytes);
            prefix.next += 1;
            counters.add_checked(buffer.bytes.len() as u64);
            drop(permit);
            Ok(buffer)
        })
        .await
}

/// Discards the file's blocks during its transfer, and resets its running digest.
pub(super) async fn restart(context: &Context, file: &SourceFile) -> Result<(), TaskFailure> {
    let mut prefix = file.digest.lock().await;
    if let Some((prefix, hasher)) = prefix
        .as_deref_mut()
        .zip(context.file_check(&file.checksum, file.size_bytes))
    {
        (prefix.hasher, prefix.next) = (hasher, file.blocks.start);
    }
    context.forget(file.blocks.clone()).await
}

/// The verification of one file's declared digest.
pub(super) struct Check {
    copy: Arc<LocalCopy>,
    _recent: Option<ReaderGuard>,
}

impl Check {
    /// Starts the verification, or returns `None` if there is nothing to verify. Call it before the file's transfer, or
    /// its first blocks must be read back.
    pub(super) async fn start(context: &Context, copy: &Arc<LocalCopy>, file: &SourceFile) -> Option<Self> {
        let next = file.blocks.start;
        // A repair checks every block against its sealed digest.
        let is_repair = copy.sealed_digest(next).is_some();
        let first = copy.blocks().locate(next);
        // Release 0.7.0 published files with the newer kinds of checksum unverified, so a reused file of that kind must
        // be hashed.
        let has_donor = first.is_some_and(|range| copy.is_proven_by_donor(range.file));
        let is_proven = is_repair || (has_donor && !file.checksum.is_new_kind());
        let hasher = context
            .file_check(&file.checksum, file.size_bytes)
            .filter(|_| !is_proven && context.share.is_none())?;
        let (hasher, next) = copy.take_checksum(next).unwrap_or((hasher, next));
        *file.digest.0.lock().await = Some(Prefix {
            hasher,
            next,
            copy: copy.clone(),
        });
        // A local source's blocks are hashed before they are written.
        let is_local = matches!(file.location, Location::Path(_));
        Some(Self {
            copy: copy.clone(),
            _recent: (!is_local).then(|| copy.keep_recent(Reader::Checksum)),
        })
    }

    /// Returns once the whole file is hashed and its digest is right. `fetched` signals that no more blocks will come.
    pub(super) async fn finish(
        self,
        context: &Context,
        file: &SourceFile,
        fetched: &CancellationToken,
    ) -> Result<(), TaskFailure> {
        if file.blocks.len() == 1 {
            // A single block leaves nothing to hash during the transfer, and waiting on progress would wake this task
            // for every other file's blocks.
            fetched.cancelled().await;
        }
        let mut progress = self.copy.progress();
        let hasher = loop {
            let no_more = fetched.is_cancelled();
            progress.borrow_and_update();
            let prefix = file.digest.lock().await.expect("set by `start`");
            // Until the transfer ends, it can still restart the digest.
            let is_hashed = prefix.next == file.blocks.end;
            if is_hashed && no_more {
                break prefix.hasher.clone();
            } else if !is_hashed && self.copy.has(prefix.next) {
                read_back(context, file, prefix).await?;
            } else if no_more {
                return Err(blocks_lost(&self.copy));
            } else {
                drop(prefix);
                tokio::select! {
                    changed = progress.changed() => if changed.is_err() {
                        let message = format!("the staging of {} was closed", self.copy.model());
                        return Err(TaskFailure::transient(Code::StagingClosed, message));
                    },
                    () = fetched.cancelled() => {}
                }
            }
        };
        let Err(difference) = hasher.finish() else {
            return Ok(());
        };
        Err(
            match context.validator_changes.lock().remove(&file.blocks.start) {
                Some(how) => file.changed(format!("{how}, and the checksum does not match")),
                None => mismatch(file, &difference),
            },
        )
    }
}

/// Checks the declared digest, if there is one, of a file that is in memory.
pub(super) fn check_bytes(context: &Context, file: &SourceFile, bytes: &[u8]) -> Result<(), TaskFailure> {
    let Some(mut hasher) = context.file_check(&file.checksum, file.size_bytes) else {
        return Ok(());
    };
    hasher.update(bytes);
    hasher
        .finish()
        .map_err(|difference| mismatch(file, &difference))?;
    context.counters.add_checked(file.size_bytes);
    Ok(())
}

/// Hashes the run of held blocks after `prefix`, at most [`limits::HASH_STEP_BYTES`].
async fn read_back(context: &Context, file: &SourceFile, mut prefix: Locked) -> Result<(), TaskFailure> {
    let counters = context.counters.clone();
    let (end, path) = (file.blocks.end, file.path.clone());
    let _permit = shared::permit(&context.shared.hashers).await;
    context
        .on_disk(move || {
            let Prefix { hasher, next, copy } = &mut *prefix;
            let mut hashed = 0u64;
            let mut scratch = [0; limits::HASH_PIECE_BYTES];
            while *next < end && hashed < limits::HASH_STEP_BYTES && copy.has(*next) {
                copy.read_pieces(*next, &mut scratch, |piece| hasher.update(piece))
                    .map_err(|e| {
                        let message = format!(
                            "cannot read back block {next} of '{path}' from staging: {e}; check the disk"
                        );
                        TaskFailure::transient(Code::DiskError, message)
                    })?;
                let len = u64::from(copy.blocks().locate(*next).map_or(0, |r| r.len));
                // Counted per block, because on a slow disk nothing else shows progress.
                counters.add_checked(len);
                hashed += len;
                *next += 1;
            }
            Ok(())
        })
        .await
}

fn mismatch(file: &SourceFile, difference: &str) -> TaskFailure {
    let what = format!(
        "'{}' from {} does not have the declared checksum: {difference}; what was \
         read of it is discarded",
        file.path, file.location
    );
    if file.carried_over {
        // The blocks that were already held may come from another version, another source or a peer, so a retry can
        // help.
        let message = format!(
            "{what}. Some blocks came from an earlier attempt or a peer, so a retry reads the whole file again"
        );
        TaskFailure::transient(Code::ChecksumMismatch, message)
    } else {
        let message =
            format!("{what}. Restore the file, or correct the manifest or model.sig that has the checksum");
        TaskFailure::fatal(Code::ChecksumMismatch, message)
    }
}
