//! Handles many small local files per blocking call: switching threads costs more than copying such a file.

use super::{check_unchanged, open, read, timestamp};
use crate::{
    memory::{BATCHED_BLOCK_BYTES, Payload},
    source::{
        Location,
        context::{Context, disk_failure},
        file::SourceFile,
        hash,
    },
    store::LocalCopy,
    task::TaskFailure,
};
use std::{
    iter::Peekable,
    sync::Arc,
    time::{Duration, Instant},
};

const MAX_FILES: usize = 64;
/// A call starts no further file after this time, so that the source timeout still applies to about one file.
const CALL_TIME: Duration = Duration::from_millis(10);

/// Runs a blocking `step` on each file in order, and returns the final `state`.
pub(super) async fn for_each<S: Send + 'static>(
    context: &Arc<Context>,
    files: Vec<SourceFile>,
    mut state: S,
    step: fn(&Context, SourceFile, &mut S) -> Result<(), TaskFailure>,
) -> Result<S, TaskFailure> {
    let mut files = files.into_iter();
    while let Some(first) = files.as_slice().first().cloned() {
        let shared = context.clone();
        let call = context.call_source(&first, move || {
            let began = Instant::now();
            for file in files.by_ref() {
                step(&shared, file, &mut state)?;
                if began.elapsed() >= CALL_TIME {
                    break;
                }
            }
            Ok((files, state))
        });
        (files, state) = call.await?;
    }
    Ok(state)
}

/// Takes the leading small local files that fit into one block buffer. Resumed files and repairs are not batched.
pub(in crate::source) fn take(
    context: &Context,
    copy: &LocalCopy,
    files: &mut Peekable<impl Iterator<Item = SourceFile>>,
) -> Vec<SourceFile> {
    let mut capacity = u64::from(copy.blocks().block_size());
    let next = || {
        let file = files.next_if(|file| {
            matches!(file.location, Location::Path(_))
                && file.size_bytes <= capacity.min(BATCHED_BLOCK_BYTES.into())
                && context.wants(file.blocks.start)
                && copy.sealed_digest(file.blocks.start).is_none()
        })?;
        capacity -= file.size_bytes;
        Some(file)
    };
    std::iter::from_fn(next).take(MAX_FILES).collect()
}

/// Copies a non-empty result of [`take`]. Each file is checked before it is written, so a failure leaves nothing to
/// discard. Files this small have no provenance record.
pub(in crate::source) async fn copy(
    context: Arc<Context>,
    files: Vec<SourceFile>,
) -> Result<(), TaskFailure> {
    let bytes = files.iter().map(|file| file.size_bytes).sum();
    context.flow.admit(bytes).await;
    context.config.download.wait(bytes).await;
    let state = (context.local_buffer(&files[0]).await?, Vec::new());
    let (mut buffer, blocks) = for_each(&context, files, state, |context, file, (buffer, blocks)| {
        let (source, version) = open(&context.allow, &file)?;
        if !context.sealed {
            file.check_listed_version(&timestamp(version.modified))?;
        }
        let start = buffer.bytes.len();
        read(
            &source,
            &file,
            0,
            buffer.bytes.grow_to(start + file.size_bytes as usize),
        )?;
        context.add_fetched(file.size_bytes);
        context.flow.received(file.size_bytes);
        check_unchanged(&source, &file, version)?;
        hash::check_bytes(context, &file, &buffer.bytes[start..])?;
        blocks.push((file.blocks.start, start..buffer.bytes.len()));
        Ok(())
    })
    .await?;
    context.buffers.filled(&mut buffer);
    let sink = context.sink.clone();
    let write = context.spawn_write(move || {
        let written = blocks
            .into_iter()
            .try_for_each(|(block, range)| sink.write(block, Payload::Borrowed(&buffer.bytes[range])));
        drop(buffer);
        written.map_err(|e| disk_failure(e.code(), &e))
    });
    write.done().await
}
