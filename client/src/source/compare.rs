//! Finds out whether a source still has the bytes of a sealed version, without storing them.

use super::{
    backend::Lister, bucket::Object, downloader::Endpoint, failure::RequestError, file::SourceFile,
    http::Target, requests::retrying,
};
use crate::task::{SourceFailure, TaskFailure, blocking};
use bytes::{Bytes, BytesMut};
use futures_util::{StreamExt, TryStreamExt, stream};
use mooncake_model_files::Entry;
use mooncake_proto::{
    api::SealedVersion,
    digest::Digest,
    manifest::{Seal, root},
    source::Source,
    text::chain,
};
use reqwest::header::HeaderMap;
use std::collections::BTreeSet;

/// The digests of the version's blocks, if the node knows them.
type Known<'a> = Option<&'a BTreeSet<Digest>>;

/// Whether the latest block shows that the file differs.
fn ends_with_other_block(digests: &[Digest], known: Known<'_>) -> bool {
    known
        .zip(digests.last())
        .is_some_and(|(known, last)| !known.contains(last))
}

/// Reads every file once, or until a block is not among the known ones.
pub(super) async fn has_sealed_bytes(
    lister: &Lister<'_>,
    entries: &[Entry],
    SealedVersion { manifest, seal }: SealedVersion,
    known: Known<'_>,
) -> Result<bool, SourceFailure> {
    let mut files = entries
        .iter()
        .filter(|entry| entry.size_bytes > 0)
        .map(SourceFile::listed)
        .collect::<Result<Vec<_>, _>>()?;
    files.sort_by(|a, b| a.path.cmp(&b.path));
    let files = stream::iter(files).map(|file| block_digests(lister, file, seal, known));
    let (mut files, mut digests) = (files.buffered(lister.shared.limits.compared_files()), Vec::new());
    while let Some(of_file) = files.try_next().await? {
        if ends_with_other_block(&of_file, known) {
            return Ok(false);
        }
        digests.extend(of_file);
    }
    Ok(root(seal.algorithm, seal.block_size_bytes, &manifest, &digests) == seal.root)
}

async fn block_digests(
    lister: &Lister<'_>,
    file: SourceFile,
    seal: Seal,
    known: Known<'_>,
) -> Result<Vec<Digest>, SourceFailure> {
    match file.location.source()? {
        Source::Web(url) => download(lister, &file, &Target::web(&url, lister.allow), seal, known).await,
        Source::Bucket(key) => download(lister, &file, &Object::new(key), seal, known).await,
        _ => {
            let (mut digests, block_bytes) = (Vec::new(), u64::from(seal.block_size_bytes));
            for start in (0..file.size_bytes).step_by(block_bytes as usize) {
                let block = lister.read(file.clone(), start..file.size_bytes.min(start + block_bytes));
                digests.push(digest(block.await?, seal).await?);
                if ends_with_other_block(&digests, known) {
                    break;
                }
            }
            Ok(digests)
        }
    }
}

/// Takes the file from one response, because a server may have no ranges.
async fn download(
    lister: &Lister<'_>,
    file: &SourceFile,
    endpoint: &dyn Endpoint,
    seal: Seal,
    known: Known<'_>,
) -> Result<Vec<Digest>, SourceFailure> {
    let block_bytes = u64::from(seal.block_size_bytes);
    retrying(lister, || async {
        let mut response = endpoint
            .get(&lister.fetcher, file, None, HeaderMap::new())
            .await?;
        let (mut digests, mut buffer) = (Vec::new(), BytesMut::new());
        for start in (0..file.size_bytes).step_by(block_bytes as usize) {
            let len = block_bytes.min(file.size_bytes - start) as usize;
            while buffer.len() < len {
                match tokio::time::timeout(lister.config.no_progress_timeout, response.chunk()).await {
                    Ok(Ok(Some(chunk))) => buffer.extend_from_slice(&chunk),
                    Ok(Ok(None)) => return Err(RequestError::transient("the response ended early")),
                    Ok(Err(error)) => return Err(RequestError::transient(chain(&error.without_url()))),
                    Err(_) => return Err(RequestError::transient("the response has stalled")),
                }
            }
            digests.push(digest(buffer.split_to(len).freeze(), seal).await?);
            if ends_with_other_block(&digests, known) {
                break;
            }
        }
        Ok(digests)
    })
    .await
}

async fn digest(block: Bytes, seal: Seal) -> Result<Digest, TaskFailure> {
    blocking(move || seal.algorithm.digest(&block)).await
}
