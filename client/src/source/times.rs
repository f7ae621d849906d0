//! Records the modification times of a listing, and decides whether they can pin its files.
//!
//! A time pins a file whose ETag proves nothing, provided that the server reports the same time in every response. Mirrors
//! and gateways that report the current time do not: they contradict two listings in a row.

use super::{
    backend::{Backend, Lister, Tree},
    context::SourceFile,
    listing,
};
use crate::task::SourceFailure;
use futures_util::future::join_all;
use mooncake_model_files::{Entry, Filter};
use mooncake_proto::{
    api::{Warning, WarningCode},
    etag::MODIFIED,
    failure::Code,
};
use std::{
    cmp::Reverse,
    time::{Duration, UNIX_EPOCH},
};
use tokio::time::{sleep, timeout};

/// One file may be in the hands of a writer, which must fail the download.
const PROBED_FILES: usize = 2;
/// Enough concurrent requests to reach each of a few mirrors.
const PROBES: usize = 16;
/// An object that is slow to read must not hold up the listing.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// After this, a further write changes `Last-Modified`, however that is rounded.
const SETTLING_TIME: Duration = Duration::from_secs(2);

/// Whether a modification time is known, and old enough that another upload cannot get the same.
pub(super) fn is_settled(time_s: i64) -> bool {
    let now_s = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    u64::try_from(time_s).is_ok_and(|time_s| (1..now_s.saturating_sub(1)).contains(&time_s))
}

/// Lists the source, and keeps only times that identify its files.
pub(super) async fn list(
    source: &dyn Backend,
    lister: &Lister<'_>,
    filter: &Filter,
) -> Result<Tree, SourceFailure> {
    let tree = source.list(lister, filter.clone()).await?;
    if !contradicts(lister, &tree).await {
        return Ok(tree);
    }
    // The files may have been overwritten just now.
    let mut tree = source.list(lister, filter.clone()).await?;
    if contradicts(lister, &tree).await {
        tree.times.clear();
        for checksum in tree
            .entries
            .iter_mut()
            .filter_map(|entry| entry.checksum.as_mut())
        {
            if checksum.starts_with(&listing::pin(MODIFIED)) {
                *checksum = listing::pin("");
            }
        }
        tree.warnings.push(Warning::new(
            WarningCode::SourceUnversioned,
            "the modification times differ between responses, so a file that changes during the download may go unnoticed",
        ));
    }
    Ok(tree)
}

/// Whether responses show other times than the listing for each of its largest pinned files.
async fn contradicts(lister: &Lister<'_>, tree: &Tree) -> bool {
    if !tree.times.values().all(|time| is_settled(time.millis / 1000)) {
        sleep(SETTLING_TIME).await;
    }
    let is_pinned = |entry: &&Entry| tree.times.get(&entry.path).is_some_and(|time| time.pins);
    let mut pinned = Vec::from_iter(tree.entries.iter().filter(is_pinned));
    pinned.sort_by_key(|entry| Reverse(entry.size_bytes));
    let probe = async |entry: &Entry| {
        let mut file = SourceFile::listed(entry)?;
        file.pinned_time = Some(tree.times[&entry.path].millis);
        lister.read(file, 0..1).await
    };
    for entry in pinned.iter().take(PROBED_FILES) {
        let results = join_all([(); PROBES].map(|()| timeout(PROBE_TIMEOUT, probe(entry)))).await;
        let mut failures = results.into_iter().flatten().filter_map(Result::err);
        // Any other failure is left to the download, as is another size, which is retryable.
        if !failures.any(|failure| failure.is(Code::SourceChanged) && !failure.retryable) {
            return false;
        }
    }
    !pinned.is_empty()
}
