//! Downloads a model version from its source into the store (the RFC's `MODEL_DOWNLOAD`).
//!
//! Each block is written as soon as it is complete, so that peers can have it before its file is. Blocks that the store
//! already has are not requested again. Declared checksums are computed during the transfer, file by file (`hash`).
//!
//! Guaranteed:
//! - Nothing is read until every source of the manifest is known to be inside the [`AllowList`].
//! - [`acquire`] returns a seal only when every block is durable, every declared checksum matches, and the seal equals the
//!   expected one, if there is one.
//! - Blocks from peers do not count as the source's. They are kept if the file's checksum matches, and otherwise
//!   downloaded again. A copy that reproduces the expected seal needs no source. For a listed bucket object, the main
//!   seed also keeps the blocks that the job's other seeds delivered.
//! - Until the seal, a file without a digest must stay as it was listed. A response that shows another ETag or time is
//!   accepted only if a new listing of the bucket still shows the old ones. If the modification time is part of a
//!   file's version, the source is checked once more after the last byte.
//! - Without a checksum or seal, only blocks of the same version of the same source are resumed (`provenance`).
//!   With an expected seal, all blocks are kept and the seal decides. A `finished` file is not read again.
//! - A file with a wrong checksum, size or version is discarded as a whole, even if another file fails first or the task is
//!   canceled. None of its blocks is offered again.
//! - Bytes beyond a file's declared size, and the bodies of error responses, are never written.
//! - Block buffers are bounded for the whole node: [`limits::MAX_BUFFERS`], and one for each additional connection (see
//!   `--source-connections`).
//! - A cancellation waits for at most one disk operation, and keeps verified blocks. It does not wait for a source. If
//!   the disk hangs, the copy's handle is closed, so that a late write does not count.
//! - A local source that hangs stops only its own downloads. Source calls, their buffers and work on staged files have
//!   separate slots, and each model gets a share of them.
//!
//! Not guaranteed:
//! - That no peer has received blocks of a file that is later discarded. The seal will not reproduce their digests.
//! - For a file without a checksum, detecting a change that leaves its ETag or timestamps as they were.
//! - Access to local sources once hung sources have used up [`limits::MAX_LOCAL_BUFFERS`] or [`limits::SOURCE_CALLS`].
//!   The others then fail with a retryable error that says so.
//! - A minimum rate beyond [`SourceConfig::floor_bytes`] per connection.

pub(crate) mod access;
mod allow;
mod authorization;
mod backend;
mod backends;
mod bucket;
mod compare;
mod connections;
mod context;
mod credentials;
mod downloader;
mod failure;
mod file;
mod finished;
mod hash;
mod http;
mod hub;
mod hub_url;
mod inline;
pub(crate) mod limits;
mod listing;
mod local;
mod location;
mod oci;
mod prefixes;
mod provenance;
pub(crate) mod push;
mod requests;
mod selection;
pub(crate) mod share;
mod shared;
mod signed;
mod sink;
#[cfg(test)]
mod tests;
mod trust;
mod version;
mod web;

pub use {allow::AllowList, location::Location};
pub(crate) use {
    bucket::bucket_location,
    compare::{Comparison, has_sealed_bytes},
    finished::identities,
    limits::SourceConfig,
    listing::{list_source, read_signature},
    location::redact,
    oci::fuzz_manifest,
    shared::Shared,
    trust::{Trust, refusal},
};

use crate::{
    store::{CopyState, LocalCopy},
    task::{TaskFailure, TransferCounters, quiet},
};
use context::{Context, blocks_lost, disk_failure};
use file::SourceFile;
use futures_util::FutureExt;
use mooncake_proto::{
    failure::Code,
    listed::{self, Listed},
    manifest::{Checksum, SIGNATURE_FILE, Seal, Sources},
};
use sink::Sink;
use std::{collections::HashSet, panic::AssertUnwindSafe, sync::Arc};
use tokio::task::JoinSet;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

/// An upper bound on concurrent blocking calls. It includes one spare call per HTTP connection.
pub(crate) fn blocking_calls(node: &crate::budget::Limits) -> usize {
    (limits::SOURCE_CALLS + limits::DISK_STEPS + limits::WRITES + limits::CONNECTIONS) * node.scale
        + node.local_listings()
}

/// The inputs of one download.
pub(crate) struct AcquireTask {
    /// The staging that receives the bytes.
    pub copy: Arc<LocalCopy>,
    /// The source of each file, in manifest order.
    pub sources: Sources,
    /// The sources that the node may read.
    pub allow: AllowList,
    /// The existing seal, if the model version was sealed before. The result must reproduce it.
    pub expected_seal: Option<Seal>,
    /// Progress counters.
    pub counters: Arc<TransferCounters>,
    /// Where the uploads of pushed files arrive.
    pub inboxes: push::Inboxes,
}

/// Reads everything that is missing. See the module docs.
pub(crate) async fn download(
    task: AcquireTask,
    config: SourceConfig,
    shared: Arc<Shared>,
    cancel: CancellationToken,
) -> Result<Seal, TaskFailure> {
    let (model, sources, expected_seal) = (task.copy.model().clone(), task.sources, task.expected_seal);
    let (copy, sink) = (&task.copy, Sink::Copy(task.copy.clone()));
    let mut context = Context::new(copy.manifest(), sink, task.allow, task.counters, config, shared);
    context.sealed = expected_seal.is_some();
    let context = Arc::new(context);
    let mut files = JoinSet::new();
    let whole = async {
        if let Some(proven) = proven(&context, copy, expected_seal).await? {
            return compare(proven, expected_seal);
        }
        let carried_over = run(&context, copy, &sources, task.inboxes, &mut files).await?;
        if !context.sealed && copy.manifest().has_extra_digests() {
            copy.matches_extra_digests
                .store(true, std::sync::atomic::Ordering::Relaxed);
        }
        seal(&context, copy, expected_seal, carried_over).await
    };
    // Even a panic must not leave the blocks of a discarded file behind.
    let whole = AssertUnwindSafe(whole).catch_unwind();
    let result = tokio::select! {
        biased;
        () = cancel.cancelled() => Ok(Err(TaskFailure::canceled())),
        result = whole => result,
    };
    let forgotten = finish(&context, &mut files).await;
    if let Err(failure) = &forgotten {
        tracing::error!(%model, code = %failure.code, "{}", failure.message);
    }
    let result = result.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    let seal = result.and_then(|seal| forgotten.map(|()| seal));
    match &seal {
        Ok(seal) => tracing::info!(%model, root = %seal.root, "source download finished"),
        Err(failure) if failure.is_canceled() => tracing::info!(%model, "source download canceled"),
        Err(failure) => {
            tracing::warn!(%model, code = %failure.code, "source download failed: {}", failure.message)
        }
    }
    seal
}

/// Stops the transfers and waits for their disk operations, so that no late write brings back a discarded block.
async fn finish(context: &Context, files: &mut JoinSet<Result<(), TaskFailure>>) -> Result<(), TaskFailure> {
    files.shutdown().await;
    context.drain().await;
    context.forget_all_corrupt().await
}

/// The seal of a copy that needs no source: one that was published, or that reproduces the expected seal.
async fn proven(
    context: &Context,
    copy: &Arc<LocalCopy>,
    expected: Option<Seal>,
) -> Result<Option<Seal>, TaskFailure> {
    let local_copy = copy.clone();
    let work = move || {
        let Some(own) = local_copy.seal_if_whole() else {
            return Ok(None);
        };
        if matches!(local_copy.state(), CopyState::Staged { .. }) {
            return Ok(Some(own));
        }
        if expected != Some(own) {
            return Ok(None);
        }
        local_copy.flush().map_err(|e| disk_failure(e.code(), &e))?;
        Ok(Some(own))
    };
    context.on_disk(work).await
}

/// Reads and hashes all files, enough at a time to use every connection, in file order. Returns whether some blocks
/// are from an earlier download.
async fn run(
    context: &Arc<Context>,
    copy: &Arc<LocalCopy>,
    sources: &Sources,
    inboxes: push::Inboxes,
    running: &mut JoinSet<Result<(), TaskFailure>>,
) -> Result<bool, TaskFailure> {
    let mut files = plan(context, copy, sources).await?;
    let last_listing = bucket::Relisting::instead_of_last_requests(&mut files);
    let carried_over = files.iter().any(|f| f.carried_over);
    let mut uploads = std::pin::pin!(push::receive(context, copy, &files, inboxes));
    files.retain(|file| !file.is_finished || file.needs_last_request);
    let mut files = files.into_iter().peekable();
    loop {
        while running.len() < context.open_files() {
            let batch = local::batch::take(context, copy, &mut files);
            if batch.is_empty() {
                let Some(file) = files.next() else { break };
                running.spawn(one_file(context.clone(), copy.clone(), Arc::new(file)).boxed());
            } else {
                running.spawn(local::batch::copy(context.clone(), batch).boxed());
            }
        }
        let ended = tokio::select! {
            ended = running.join_next() => ended,
            failure = &mut uploads => return Err(failure),
        };
        match ended {
            None => break,
            Some(result) => context::finished(result)?,
        }
    }
    if let Some(listing) = last_listing {
        listing.confirm(context).await?;
    }
    Ok(carried_over)
}

/// Returns the non-empty files. Checks the source of each incomplete file first, so that a bad source fails the job
/// before anything is read.
async fn plan(
    context: &Arc<Context>,
    copy: &Arc<LocalCopy>,
    sources: &Sources,
) -> Result<Vec<SourceFile>, TaskFailure> {
    let manifest = copy.manifest();
    if sources.0.len() != manifest.files.len() {
        let message = format!(
            "the task assignment names {} sources for {} files of {}. This is a bug; please report it",
            sources.0.len(),
            manifest.files.len(),
            manifest.model
        );
        return Err(TaskFailure::fatal(Code::SourceInvalid, message));
    }
    let (mut files, earlier) = (Vec::new(), finished::load(context, copy, sources).await?);
    for (index, (file, source)) in manifest.files.iter().zip(&sources.0).enumerate() {
        if file.size_bytes == 0 {
            no_bytes(context, &file.path, &file.checksum)?;
            continue;
        }
        let location = Location::parse(source).map_err(|mut failure| {
            failure.message = format!("'{}': {}", file.path, failure.message);
            failure
        })?;
        let location = hub_url::recognize(location, &context.allow, false);
        let blocks = copy.blocks().of_file(index);
        let (listed, is_listed_object) = (Listed::of(file), listed::is_listed_object(file, source));
        // A bucket object that was reused from another model counts as this node's download, but only as a whole.
        let is_reused = is_listed_object && !context.sealed && copy.is_proven_by_donor(index);
        let (identity, is_finished) = earlier[index];
        if is_reused || is_finished {
            copy.take_as_own(&Vec::from_iter(blocks.clone()));
        }
        let time_counts = listed.as_ref().is_some_and(|listed| listed.time_counts);
        files.push(SourceFile {
            size_bytes: file.size_bytes,
            checksum: file.checksum.clone(),
            listed,
            is_listed_object,
            identity,
            is_finished,
            needs_last_request: time_counts && !is_reused && !context.sealed && context.share.is_none(),
            blocks,
            ..SourceFile::named(&file.path, location)
        });
    }
    files.retain(|file| context.share.is_none() || file.checksum.is_digest() || file.is_listed_object);
    // Targets with trusted keys check the signature as soon as they have it.
    files.sort_by_key(|file| file.path != SIGNATURE_FILE);
    provenance::load(context, copy).await?;
    let mut unusable = Vec::new();
    for file in &files {
        let blocks = provenance::unusable(context, copy, file);
        if context.needs_source(file) || !blocks.is_empty() {
            context.allow.check(&file.path, &file.location)?;
        }
        unusable.extend(blocks);
    }
    // Each distinct source is checked against the allow list once. Sizes are compared for each file.
    let (mut seen, mut local_files) = (HashSet::new(), Vec::new());
    for file in &files {
        if let Location::Path(path) = &file.location
            && context.needs_source(file)
            && seen.insert((path, file.size_bytes))
        {
            local_files.push(file.clone());
        }
    }
    local::look(context, local_files).await?;
    context.forget_held(unusable).await?;
    for file in &mut files {
        file.carried_over = file.blocks.clone().any(|b| copy.has(b));
    }
    Ok(files)
}

/// Verifies the checksum of an empty file, which needs no source.
fn no_bytes(context: &Context, path: &str, checksum: &Checksum) -> Result<(), TaskFailure> {
    // Skip the check under a seal, because the first release sealed models without verifying every spelling of a
    // digest.
    let Some(check) = context.file_check(checksum, 0).filter(|_| !context.sealed) else {
        return Ok(());
    };
    check.finish().map_err(|difference| {
        let message = format!(
            "'{path}' is empty, but its declared checksum is not the one of an empty file ({difference}): \
             correct the size or the checksum in the manifest"
        );
        TaskFailure::fatal(Code::ChecksumMismatch, message)
    })
}

/// Transfers one file, and again from its start if its resumed blocks prove wrong.
async fn one_file(
    context: Arc<Context>,
    copy: Arc<LocalCopy>,
    file: Arc<SourceFile>,
) -> Result<(), TaskFailure> {
    match one_pass(&context, &copy, &file).await {
        Err(failure) if file.carried_over && failure.is(Code::ChecksumMismatch) => {
            tracing::warn!(model = %copy.model(), "{}", failure.message);
            context.allow.check(&file.path, &file.location)?;
            let anew = SourceFile {
                carried_over: false,
                writes: TaskTracker::new(),
                digest: Default::default(),
                ..SourceFile::clone(&file)
            };
            one_pass(&context, &copy, &Arc::new(anew)).await
        }
        result => result,
    }
}

/// Transfers one file while computing its checksum.
async fn one_pass(
    context: &Arc<Context>,
    copy: &Arc<LocalCopy>,
    file: &Arc<SourceFile>,
) -> Result<(), TaskFailure> {
    let (check, fetched) = (
        hash::Check::start(context, copy, file).await,
        CancellationToken::new(),
    );
    let is_checked = check.is_some();
    let verify = async {
        match check {
            Some(check) => check.finish(context, file, &fetched).await,
            None => Ok(()),
        }
    };
    let fetch = async {
        // Blocks may have been lost since the plan found the file complete.
        if context.needs_source(file) {
            context.allow.check(&file.path, &file.location)?;
        }
        backends::open(&file.location)?.fetch(context, file).await?;
        fetched.cancel();
        Ok(())
    };
    let result = tokio::try_join!(fetch, verify).map(drop);
    if let Err(failure) = &result
        && failure.is_any(&CORRUPT_FILE_CODES)
        && context.share.is_none()
    {
        // If this task is stopped while it waits, the mark makes the end of the download discard the blocks.
        context.mark_corrupt(&file.blocks);
        quiet(&file.writes, copy, context.config.drain_timeout).await;
        context.forget_corrupt(&file.blocks).await?;
    }
    if result.is_ok() && (is_checked || file.is_listed_object) {
        finished::mark(context, file).await?;
    }
    result
}

/// The failures after which a file's downloaded blocks may be wrong, or mix two versions.
const CORRUPT_FILE_CODES: [Code; 3] = [Code::ChecksumMismatch, Code::SourceChanged, Code::SizeMismatch];

/// Makes everything durable, then computes the seal.
async fn seal(
    context: &Arc<Context>,
    copy: &Arc<LocalCopy>,
    expected: Option<Seal>,
    carried_over: bool,
) -> Result<Seal, TaskFailure> {
    let local_copy = copy.clone();
    for (index, file) in local_copy.manifest().files.iter().enumerate() {
        // Blocks that arrived from peers during the download are as unproven as those that were held before it.
        let unproven = local_copy.unproven(local_copy.blocks().of_file(index));
        if expected.is_none() && !file.checksum.is_digest() && !unproven.is_empty() {
            context.forget_held(unproven).await?;
            return Err(blocks_lost(&local_copy));
        }
    }
    let seal = context
        .on_disk(move || {
            local_copy.flush().map_err(|e| disk_failure(e.code(), &e))?;
            local_copy.seal_if_whole().ok_or_else(|| blocks_lost(&local_copy))
        })
        .await?;
    let mut result = compare(seal, expected);
    if let Err(failure) = &mut result {
        // Resumed blocks may be of another version, so the next download reads everything.
        failure.retryable = carried_over;
        // Which block differs is not known; a copy that cannot be published must not be resumed.
        let all = 0..copy.blocks().len();
        context.mark_corrupt(&all);
        context.forget_corrupt(&all).await?;
    }
    result
}

fn compare(seal: Seal, expected: Option<Seal>) -> Result<Seal, TaskFailure> {
    match expected {
        Some(expected) if expected != seal => Err(TaskFailure::fatal(
            Code::SourceChanged,
            format!(
                "the sources no longer have the content that was sealed for this model version: they give root {}, \
                 the seal is {}. Bring the original files back, or distribute the new content under another revision",
                seal.root, expected.root
            ),
        )),
        _ => Ok(seal),
    }
}
