//! When to try again, and when to give up.

use super::{
    Endpoint, Fetcher, RequestError, fetcher::rate_limited, head::ContentRange, protocol, read_all, size_of,
};
use crate::{
    activity,
    source::{SourceConfig, backend::Lister, context::SourceFile},
    task::{SourceFailure, TaskFailure},
};
use backon::{BackoffBuilder, ExponentialBackoff, ExponentialBuilder};
use bytes::Bytes;
use mooncake_proto::{api::WaitReason, failure::Code, text::chain};
use reqwest::{Response, StatusCode, header::HeaderMap};
use std::{ops::Range, sync::atomic::Ordering::Relaxed, time::Duration};

/// The retries of one request, until something was verified.
pub(in crate::source) struct Retry<'a> {
    file: &'a SourceFile,
    config: &'a SourceConfig,
    delays: ExponentialBackoff,
    failures: u32,
}

impl<'a> Retry<'a> {
    pub(in crate::source) fn new(file: &'a SourceFile, config: &'a SourceConfig) -> Self {
        Self {
            file,
            config,
            delays: delays(config),
            failures: 0,
        }
    }

    /// Something was verified: begins anew.
    pub(super) fn progress(&mut self) {
        self.failures = 0;
        self.delays = delays(self.config);
    }

    /// Makes the next failure final, once the listing's requests together have failed as often as one may.
    fn exhaust(&mut self) {
        self.failures += self.delays.by_ref().count() as u32;
    }

    /// Waits until the request may be retried, or fails if it must not be.
    pub(in crate::source) async fn after(
        &mut self,
        error: RequestError,
        fetcher: &Fetcher,
    ) -> Result<(), SourceFailure> {
        let (why, refusal) = match error {
            RequestError::Final(failure) => return Err(failure),
            RequestError::Transient { why, refusal } => (why, refusal),
        };
        let pause = refusal
            .as_ref()
            .and_then(|refusal| refusal.retry_after_s)
            .map(Duration::from_secs);
        let is_rate_limit = refusal.as_ref().is_some_and(|refusal| refusal.status == 429);
        let delay = pause
            .map_or(Ok(()), |pause| fetcher.pause(self.file, &why, pause))
            .and_then(|()| self.failed(&why, is_rate_limit))
            .map_err(|failure| SourceFailure { failure, refusal })?;
        let next = match pause {
            Some(pause) => format!("it asked for a pause of {} s", pause.as_secs()),
            None => "trying again".into(),
        };
        let detail = format!("cannot read {}: {why}; {next}", self.file.location);
        let obstacle = activity::wait(WaitReason::SourceBackoff, &detail);
        fetcher
            .activity
            .obstructed(obstacle, delay.max(pause.unwrap_or_default()));
        tokio::time::sleep(delay).await;
        fetcher.turn().await;
        Ok(())
    }

    /// How long to wait before the next try, or the end.
    fn failed(&mut self, why: &str, is_rate_limit: bool) -> Result<Duration, TaskFailure> {
        self.failures += 1;
        let delay = self.delays.next();
        tracing::debug!(file = %self.file.path, source = %self.file.location, failures = self.failures, "source failed: {why}");
        delay.ok_or_else(|| {
            if is_rate_limit {
                return rate_limited(self.file, why, "later");
            }
            let message = format!(
                "{} cannot be read: {why}; given up after {} tries without progress. {} once that is resolved",
                self.file,
                self.failures,
                self.file.retry_advice()
            );
            TaskFailure::transient(Code::SourceUnavailable, message)
        })
    }
}

/// Makes one request of a listing, within the node's connection limit. `request` must not call this again.
///
/// A failure does not count while other requests succeed, or while the limit is still falling to what the server takes.
pub(in crate::source) async fn retrying<T, F: Future<Output = Result<T, RequestError>>>(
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
        // Requests that are refused even one at a time share their retries, or each would wait out its own.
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
pub(in crate::source) async fn read_body<F: Future<Output = Result<Response, RequestError>>>(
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

/// Requests one byte of the source that is being listed. It is no HEAD request, because a signed URL allows only one method.
pub(in crate::source) async fn first_byte(
    lister: &Lister<'_>,
    endpoint: Endpoint<'_>,
) -> Result<Response, SourceFailure> {
    let get = || endpoint.get(&lister.fetcher, &lister.subject, Some(0..1), HeaderMap::new());
    retrying(lister, get).await
}

/// Like [`read_body`], for a request of this range. Empty if the server sends other bytes, and not the start of the file.
pub(in crate::source) async fn read_range(
    lister: &Lister<'_>,
    file: &SourceFile,
    range: Range<u64>,
    endpoint: Endpoint<'_>,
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

fn delays(config: &SourceConfig) -> ExponentialBackoff {
    ExponentialBuilder::new()
        .with_min_delay(config.backoff_min)
        .with_max_delay(config.backoff_max)
        .with_factor(2.0)
        .with_jitter()
        .with_max_times(config.retries as usize)
        .build()
}
