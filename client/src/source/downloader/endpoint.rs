//! What the downloader needs from a kind of source.

use crate::{
    source::{
        context::Context,
        failure::RequestError,
        file::SourceFile,
        http::{Fetcher, Target},
    },
    task::TaskFailure,
};
use async_trait::async_trait;
use futures_util::future::BoxFuture;
use reqwest::{
    Response,
    header::{HeaderMap, RANGE},
};
use std::ops::Range;

/// Where a file's ranges are requested.
#[async_trait]
pub(in crate::source) trait Endpoint: Sync {
    /// Sends a request. If there is a `range`, `headers` already contain its `Range` header.
    async fn send(
        &self,
        fetcher: &Fetcher,
        file: &SourceFile,
        range: Option<Range<u64>>,
        headers: HeaderMap,
    ) -> Result<Response, RequestError>;

    /// Whether a request costs the server so much that each should be as long as possible.
    fn wants_long_requests(&self) -> bool {
        false
    }

    /// Lists the file again, and fails if it has changed. `None` if the endpoint's responses are enough to detect a
    /// change.
    fn list_again<'a>(
        &self,
        _: &'a Context,
        _: &SourceFile,
    ) -> Option<BoxFuture<'a, Result<(), TaskFailure>>> {
        None
    }
}

impl dyn Endpoint + '_ {
    /// Requests a range, or the whole file.
    pub(in crate::source) async fn get(
        &self,
        fetcher: &Fetcher,
        file: &SourceFile,
        range: Option<Range<u64>>,
        mut headers: HeaderMap,
    ) -> Result<Response, RequestError> {
        if let Some(range) = &range {
            let bytes = format!("bytes={}-{}", range.start, range.end - 1);
            headers.insert(RANGE, bytes.parse().expect("digits"));
        }
        self.send(fetcher, file, range, headers).await
    }
}

#[async_trait]
impl Endpoint for Target {
    async fn send(
        &self,
        fetcher: &Fetcher,
        file: &SourceFile,
        _: Option<Range<u64>>,
        headers: HeaderMap,
    ) -> Result<Response, RequestError> {
        fetcher.get(file, self, &headers).await
    }
}
