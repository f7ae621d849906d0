//! Chooses the weights among a remote source's files, by reading its indexes and headers.

use super::{backend::Lister, file::SourceFile};
use crate::task::SourceFailure;
use futures_util::{StreamExt, stream::FuturesUnordered};
use mooncake_model_files::{Declarations, Entry, Filter, Read};
use mooncake_proto::api::Warning;
use std::path::Path;

/// The maximum number of document and header reads that are running or waiting for a connection.
pub(super) const CONCURRENT_READS: usize = 256;
const READ_BUFFER_BYTES: u64 = 32 << 20;

/// The default model id of a single file.
pub(super) fn stem(name: &str) -> String {
    Path::new(name)
        .file_stem()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned()
}

fn sizes(entries: &[Entry]) -> Vec<(&str, u64)> {
    entries
        .iter()
        .map(|entry| (&*entry.path, entry.size_bytes))
        .collect()
}

/// Ends a remote listing: removes the weights that the filter does not want, and checks the rest.
pub(super) async fn select(
    lister: &Lister<'_>,
    mut filter: Filter,
    entries: &mut Vec<Entry>,
) -> Result<Vec<Warning>, SourceFailure> {
    let mut declared = Declarations::default();
    let documents = declared.documents(&sizes(entries));
    serve(lister, documents, entries, &mut declared).await?;
    filter.select(entries, |entry| (&entry.path, entry.size_bytes), &declared)?;
    serve(lister, declared.headers(&sizes(entries)), entries, &mut declared).await?;
    Ok(filter.check(&sizes(entries), &declared)?)
}

async fn serve(
    lister: &Lister<'_>,
    mut reads: Vec<Read>,
    entries: &[Entry],
    declared: &mut Declarations,
) -> Result<(), SourceFailure> {
    let (mut running, mut running_bytes) = (FuturesUnordered::new(), 0);
    let len = |read: &Read| read.range.end - read.range.start;
    reads.retain(|_| !lister.names_only);
    loop {
        while let Some(read) = reads.pop_if(|read| {
            running.is_empty()
                || (running.len() < CONCURRENT_READS && running_bytes + len(read) <= READ_BUFFER_BYTES)
        }) {
            running_bytes += len(&read);
            let file = SourceFile::listed(&entries[read.file])?;
            running.push(async move { (lister.read(file, read.range.clone()).await, read) });
        }
        let Some((bytes, read)) = running.next().await else {
            return Ok(());
        };
        running_bytes -= len(&read);
        reads.extend(declared.record(read, &bytes?));
    }
}
