//! Compares files that only an ETag vouches for with samples from their source.
//!
//! An ETag that is derived from the path, or is a random constant, looks like a real one. It stays the same when the
//! object is overwritten, so the file that was taken from an earlier version would be stale.

use super::{
    Location,
    bucket::{Modified, Object},
    context::{Context, SourceFile},
    http::{Retry, Trouble, read_all},
};
use crate::task::TaskFailure;
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use std::{
    collections::BTreeSet,
    ops::Range,
    time::{Duration, SystemTime},
};

const SAMPLES_PER_FILE: u64 = 8;
const SAMPLE_BYTES: u32 = 4096;
/// Last-Modified is rounded down to this.
const TIME_RESOLUTION: Duration = Duration::from_secs(1);
const CONCURRENT_FILES: usize = 32;

/// The blocks to discard. If one file may be stale, the store's ETags prove nothing, so they include the other files.
pub(super) async fn stale_blocks(context: &Context, files: &[SourceFile]) -> Result<Vec<u32>, TaskFailure> {
    let held = |file: &SourceFile| file.blocks.clone().filter(|block| context.artifact.has(*block));
    let is_unverified = |file: &&SourceFile| file.is_pinned_object && !context.can_verify(file);
    let files = Vec::from_iter(
        files
            .iter()
            .filter(is_unverified)
            .filter(|file| held(file).next().is_some()),
    );
    // An extra seed compares its copy with the seal.
    if context.share.is_some() {
        return Ok(Vec::new());
    }
    let compare = |index: usize| matches_source(context, files[index]);
    let results = stream::iter(0..files.len())
        .map(compare)
        .buffer_unordered(CONCURRENT_FILES);
    if results.try_all(std::future::ready).await? {
        return Ok(Vec::new());
    }
    tracing::warn!(model = %context.artifact.model(), "an object was overwritten but kept its ETag; downloading all files");
    Ok(files.into_iter().flat_map(held).collect())
}

async fn matches_source(context: &Context, file: &SourceFile) -> Result<bool, TaskFailure> {
    context.allow.check(&file.path, &file.location)?;
    let Location::Url(url) = &file.location else {
        return Ok(false);
    };
    let object = Object::parse(url)?;
    for block in spread(file.blocks.clone()) {
        if !context.artifact.has(block) {
            continue;
        }
        // A block's end, because a file's start is a header that training does not change.
        let range = context
            .artifact
            .blocks()
            .locate(block)
            .expect("a block of this artifact");
        let (end, len) = (range.offset + u64::from(range.len), range.len.min(SAMPLE_BYTES));
        let (sample, modified) = read(context, &object, file, end - u64::from(len)..end).await?;
        if context
            .artifact
            .current_as_of(range.file)
            .is_some_and(|copied| modified > Some(copied - TIME_RESOLUTION))
        {
            return Ok(false);
        }
        context.counters.add_checked(len.into());
        let artifact = context.artifact.clone();
        let compare = move || {
            Ok(artifact
                .read_block_end(block, len)
                .is_ok_and(|staged| staged == sample))
        };
        if !context.on_disk(compare).await? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// A range of the object, and the object's modification time.
async fn read(
    context: &Context,
    object: &Object,
    file: &SourceFile,
    range: Range<u64>,
) -> Result<(Bytes, Option<SystemTime>), TaskFailure> {
    let (fetcher, mut retry) = (context.fetcher()?, Retry::new(file, &context.config));
    loop {
        let attempt = async {
            let _slot = context.connections.take().await;
            let response = object.get(fetcher, file, Some(range.clone())).await?;
            let modified = response.extensions().get().map(|Modified(time)| *time);
            let body = read_all(
                response,
                SAMPLE_BYTES as usize,
                context.config.no_progress_timeout,
            );
            Ok((body.await.map_err(Trouble::transient)?, modified))
        };
        match attempt.await {
            Ok(sample) => return Ok(sample),
            Err(trouble) => retry.after(trouble, fetcher).await?,
        }
    }
}

/// Evenly spaced blocks of a file that is not empty, including the first and the last.
fn spread(blocks: Range<u32>) -> BTreeSet<u32> {
    let last = blocks.len() as u64 - 1;
    (0..SAMPLES_PER_FILE)
        .map(|n| blocks.start + (last * n / (SAMPLES_PER_FILE - 1)) as u32)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_span_the_file_and_do_not_repeat() {
        assert_eq!(spread(5..6), [5].into());
        assert_eq!(spread(5..8), [5, 6, 7].into());
        assert_eq!(spread(0..71), [0, 10, 20, 30, 40, 50, 60, 70].into());
    }
}
