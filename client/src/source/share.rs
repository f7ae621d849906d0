//! Downloads one seed's share of a model that several seeds download together.
//!
//! Seeds that read different versions of the source must not produce a mixture. So a file is shared only if it has a
//! digest, which the main seed verifies over the blocks from all seeds, or is an object whose ETag every read checks.

use super::{AcquireTask, Shared, SourceConfig, context::Context, finish, run, sink::Sink};
use crate::task::TaskFailure;
use std::{ops::Range, sync::Arc};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// Reads the missing `blocks`, without verifying file digests or sealing.
pub(crate) async fn download(
    task: AcquireTask,
    blocks: Range<u32>,
    config: SourceConfig,
    shared: Arc<Shared>,
    cancel: CancellationToken,
) -> Result<(), TaskFailure> {
    let (copy, sink) = (&task.copy, Sink::Copy(task.copy.clone()));
    let mut context = Context::new(copy.manifest(), sink, task.allow, task.counters, config, shared);
    context.share = Some(blocks);
    let (context, mut files) = (Arc::new(context), JoinSet::new());
    let result = cancel
        .run_until_cancelled(run(&context, copy, &task.sources, task.inboxes, &mut files))
        .await;
    finish(&context, &mut files).await?;
    result.transpose().map(drop)
}
