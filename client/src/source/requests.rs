//! The requests of a listing, with their retries.

use super::{
    backend::Lister,
    downloader::Endpoint,
    failure::RequestError,
    file::SourceFile,
    http::{ContentRange, Retry, protocol, read_all, size_of},
};
use crate::task::SourceFailure;
use bytes::Bytes;
use mooncake_proto::text::chain;
use reqwest::{Response, StatusCode, header::HeaderMap};
use std::{ops::Range, sync::atomic::Ordering::Relaxed};

/// Makes one request of a listing, within the node's connection limit. `request` must not call this again.
///
/// A failure does not use up a retry while other requests succeed, or while the connection limit is still falling to
/// what the server accepts.
pub(super) async fn retrying<T, F: Future<Output = Result<T, RequestError>>>(
    lister: &Lister<'_>,
    request: impl Fn() -> F,
) -> Result<T, SourceFailure> {
    let mut retry = Retry::new(&lister.subject, &lister.config);
    let mut seen_successes = lister.successes.load(Relaxed);
    loop {
        let slot = lister.fetcher.slot(&lister.connections).await;
        let (result, overlapped) = slot.detect_overlap(request()).await;
        let error = match result {
            Ok(value) => {
                lister.successes.fetch_add(1, Relaxed);
                lister.refusals.store(0, Relaxed);
                lister.connections.widen();
                return Ok(value);
            }
            Err(error) => error,
        };
        lister.connections.failed(&error);
        let is_overload = error.is_throttling() && overlapped;
        drop(slot);
        let successes = lister.successes.load(Relaxed);
        if std::mem::replace(&mut seen_successes, successes) != successes || is_overload {
            retry.progress();
        }
        // Requests that are throttled even when sent alone share one retry budget. Otherwise each would have to exhaust
        // its own.
        if error.is_throttling()
            && !is_overload
            && lister.refusals.fetch_add(1, Relaxed) >= lister.config.retries
        {
            retry.exhaust();
        }
        retry.after(error, &lister.fetcher).await?;
    }
}

/// Makes one request of a listing and reads its body, with retries.
pub(super) async fn read_body<F: Future<Output = Result<Response, RequestError>>>(
    lister: &Lister<'_>,
    max_bytes: u64,
    request: impl Fn() -> F,
) -> Result<Bytes, SourceFailure> {
    retrying(lister, || async {
        let response = request().await?;
        if let Some(length) = response.content_length().filter(|length| *length > max_bytes) {
            let what = format!("has {length} bytes, more than {max_bytes}");
            return Err(protocol(&lister.subject, what).into());
        }
        let body = read_all(response, max_bytes as usize, lister.config.no_progress_timeout);
        body.await.map_err(RequestError::transient)
    })
    .await
}

/// Requests one byte of the source that is being listed. It does not use HEAD, because a signed URL allows only one
/// method.
pub(super) async fn first_byte(
    lister: &Lister<'_>,
    endpoint: &dyn Endpoint,
) -> Result<Response, SourceFailure> {
    let get = || endpoint.get(&lister.fetcher, &lister.subject, Some(0..1), HeaderMap::new());
    retrying(lister, get).await
}

/// Like [`read_body`], but requests `range`. Returns no bytes if the response starts at another offset.
pub(super) async fn read_range(
    lister: &Lister<'_>,
    file: &SourceFile,
    range: Range<u64>,
    endpoint: &dyn Endpoint,
) -> Result<Bytes, SourceFailure> {
    let len = (range.end - range.start) as usize;
    let get = || endpoint.get(&lister.fetcher, file, Some(range.clone()), HeaderMap::new());
    retrying(lister, || async {
        let mut response = get().await?;
        if let Some(size) = size_of(&response).filter(|size| *size != file.size_bytes) {
            return Err(file.changed(format!("it has {size} bytes now")).into());
        }
        let start = match response.status() {
            StatusCode::OK => Some(0),
            _ => ContentRange::of(response.headers()).and_then(|sent| Some(sent.range?.0)),
        };
        let mut bytes = Vec::new();
        while start == Some(range.start) && bytes.len() < len {
            let chunk = tokio::time::timeout(lister.config.no_progress_timeout, response.chunk()).await;
            match chunk.map_err(|_| RequestError::transient("the response has stalled"))? {
                Ok(Some(chunk)) => bytes.extend_from_slice(&chunk[..chunk.len().min(len - bytes.len())]),
                Ok(None) => break,
                Err(error) => return Err(RequestError::transient(chain(&error.without_url()))),
            }
        }
        Ok(bytes.into())
    })
    .await
}
