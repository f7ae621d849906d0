//! Reads the body of a response in pieces of known length, and never further than requested.

use super::lag::Lag;
use crate::{
    memory::Buffer,
    source::{context::Context, failure::RequestError, file::SourceFile},
};
use bytes::{Buf, Bytes};
use mooncake_proto::text::chain;
use reqwest::{
    Response,
    header::{HeaderMap, HeaderValue, TRANSFER_ENCODING},
};
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;

pub(super) struct Body {
    answer: Response,
    /// The bytes of the file that a 206 response contains.
    pub(super) range: Option<std::ops::Range<u64>>,
    /// Bytes that were received but not yet consumed.
    rest: Bytes,
    received: u64,
    marks_its_end: bool,
    ended: bool,
    /// The connection broke, as opposed to stalling.
    pub(super) is_cut: bool,
    /// The time spent waiting since the last `floor_bytes` were received, and the bytes received in that time.
    waited: Duration,
    meanwhile_bytes: u64,
    started: Instant,
    lag: Lag,
    /// Whether to abandon the response if it lags. Set only if the caller can request the remaining bytes again.
    pub(super) is_replaceable: bool,
    context: Arc<Context>,
}

impl Body {
    pub(super) fn new(answer: Response, context: &Arc<Context>) -> Self {
        Self {
            marks_its_end: marks_its_end(answer.headers()),
            answer,
            range: None,
            rest: Bytes::new(),
            received: 0,
            ended: false,
            is_cut: false,
            waited: Duration::ZERO,
            meanwhile_bytes: 0,
            started: Instant::now(),
            lag: Lag::default(),
            is_replaceable: false,
            context: context.clone(),
        }
    }

    /// Bytes received so far.
    pub(super) fn received(&self) -> u64 {
        self.received
    }

    /// Whether reading has failed because the response lags.
    pub(super) fn is_abandoned(&self) -> bool {
        self.is_replaceable && self.lag.is_lagging()
    }

    /// Whether the transfer encoding marked the end of the body, so that it cannot have been cut off.
    pub(super) fn ended_properly(&self) -> bool {
        self.ended && self.marks_its_end
    }

    /// Receives the next bytes into `rest`, which must be empty. Returns `false` at the end of the body.
    async fn next(&mut self) -> Result<bool, RequestError> {
        let (context, limit) = (&*self.context, self.context.config.no_progress_timeout);
        loop {
            if self.is_abandoned() {
                return Err(RequestError::transient(
                    "it is far slower than the other connections",
                ));
            }
            // Count only the time spent waiting for the source, not this node's work between two pieces.
            let left = limit.saturating_sub(self.waited);
            let began = Instant::now();
            let piece = tokio::time::timeout(left, self.answer.chunk()).await;
            self.waited += began.elapsed();
            let chunk = match piece {
                Ok(Ok(Some(chunk))) => chunk,
                Ok(Ok(None)) => {
                    self.ended = true;
                    context
                        .connections
                        .compare_rate(self.received as f64 / self.started.elapsed().as_secs_f64());
                    return Ok(false);
                }
                Ok(Err(e)) => {
                    self.is_cut = true;
                    let why = chain(&e.without_url());
                    return Err(RequestError::transient(format!(
                        "cut off after {} bytes: {why}",
                        self.received
                    )));
                }
                Err(_) => {
                    let received = self.received;
                    let why = match self.meanwhile_bytes {
                        0 => format!("no byte arrived for {limit:?}, after {received} bytes"),
                        n => format!(
                            "only {n} bytes arrived in {limit:?}, after {received} bytes: the source is too slow"
                        ),
                    };
                    return Err(RequestError::transient(why));
                }
            };
            if !chunk.is_empty() {
                let len = chunk.len() as u64;
                self.received += len;
                // While the download yields to a higher-ranked transfer, a slow response does not indicate a bad path.
                if context.flow.max_request_bytes() != Some(0) {
                    self.lag.record(len, began.elapsed(), &context.connections);
                }
                self.meanwhile_bytes += len;
                if self.meanwhile_bytes >= context.config.floor_bytes {
                    (self.waited, self.meanwhile_bytes) = (Duration::ZERO, 0);
                }
                context.add_fetched(len);
                // This piece has already arrived, so the rate limit delays the next one instead.
                context.config.download.wait(len).await;
                context.connections.received(len);
                context.flow.received(len);
                self.rest = chunk;
                return Ok(true);
            }
        }
    }

    async fn more(&mut self) -> Result<(), RequestError> {
        if !self.rest.is_empty() || self.next().await? {
            return Ok(());
        }
        Err(RequestError::transient(format!(
            "the response ended early, after {} bytes",
            self.received
        )))
    }

    /// Appends bytes until `buffer` holds `len`.
    pub(super) async fn fill(&mut self, buffer: &mut Buffer, len: usize) -> Result<(), RequestError> {
        while buffer.len() < len {
            self.more().await?;
            let take = self.rest.len().min(len - buffer.len());
            buffer.extend_from_slice(&self.rest[..take]);
            self.rest.advance(take);
        }
        Ok(())
    }

    /// Skips `len` bytes that the copy already holds.
    pub(super) async fn skip(&mut self, mut len: u64) -> Result<(), RequestError> {
        while len > 0 {
            self.more().await?;
            let take = (self.rest.len() as u64).min(len);
            self.rest.advance(take as usize);
            self.context.counters.add_refetched(take);
            len -= take;
        }
        Ok(())
    }

    /// Checks that the body ends here, after all wanted bytes were read.
    pub(super) async fn end(&mut self, file: &SourceFile) -> Result<(), RequestError> {
        self.is_replaceable = false;
        if self.rest.is_empty() && !self.next().await? {
            return Ok(());
        }
        Err(file.size_mismatch("more bytes").into())
    }
}

/// Whether the transfer encoding itself marks the end of the body.
fn marks_its_end(headers: &HeaderMap) -> bool {
    let chunked = |v: &HeaderValue| v.as_bytes().to_ascii_lowercase().ends_with(b"chunked");
    headers.get_all(TRANSFER_ENCODING).iter().any(chunked)
}
