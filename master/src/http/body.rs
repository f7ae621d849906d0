//! Reads request bodies within limits on their size, their total memory and their duration.
//!
//! - No body over [`MAX_BODY_BYTES`] is buffered, and neither is the body of a request that should have none.
//! - Bodies up to [`SMALL_BYTES`] take at most 64 MiB in total, because [`crate::context::MAX_REQUESTS`] limits their number.
//! - Medium and large bodies reserve memory from separate pools, so none waits behind a much larger one. A request that
//!   gets no memory within [`BUDGET_WAIT`] is told to retry.
//! - Memory is reserved as data arrives, so a `Content-Length` alone reserves none.
//! - A body must start within [`FIRST_BYTE`], and keep up [`LEAST_BYTES_PER_S`] after a grace period, so a slow sender
//!   cannot hold memory or a request slot for long.
//! - A refused body is read and discarded, within limits, before the response is sent. Otherwise a caller that sends
//!   everything before it reads would see a broken connection instead of the response.

use super::error::ApiError;
use axum::{
    body::{Body, HttpBody},
    http::{HeaderMap, header},
};
use bytes::{Bytes, BytesMut};
use futures_util::StreamExt;
use mooncake_proto::{api::ProblemCode, http::LEAST_BYTES_PER_S, manifest::MAX_BODY_BYTES, text::cut};
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::Instant,
};

/// Bodies up to this size reserve no memory. Nearly all are this small: a simple job request has about 1 KiB.
const SMALL_BYTES: usize = 64 << 10;
/// Bodies up to this size share the medium pool.
const MEDIUM_BYTES: usize = 2 << 20;
/// The total size of the medium bodies in memory.
const MEDIUM_POOL_BYTES: usize = 32 << 20;
/// The total size of the large bodies in memory. Parsing a body takes about four times its size in addition.
const LARGE_POOL_BYTES: usize = 2 * MAX_BODY_BYTES;
/// The longest wait for memory from a pool.
const BUDGET_WAIT: Duration = Duration::from_secs(10);
/// The longest pause within a body, and the time that a body may take beyond what the minimum rate allows.
const READ_GRACE: Duration = Duration::from_secs(30);
/// The longest wait for a body's first byte. It is short, because the sender has just sent the headers.
const FIRST_BYTE: Duration = Duration::from_secs(5);
/// The longest time spent on discarding a refused body.
const DRAIN_TIME: Duration = Duration::from_secs(5);
/// The most bytes of a refused body that are read.
const DRAIN_BYTES: usize = 2 * MAX_BODY_BYTES;
/// The bytes per permit of a pool. One acquisition can take at most `u32::MAX` permits.
const UNIT_BYTES: usize = 1 << 10;

/// The memory pools for request bodies.
pub(crate) struct BodyBudget {
    medium: Arc<Semaphore>,
    large: Arc<Semaphore>,
    wait: Duration,
    grace: Duration,
}

impl Default for BodyBudget {
    fn default() -> Self {
        Self {
            medium: Arc::new(Semaphore::new(MEDIUM_POOL_BYTES / UNIT_BYTES)),
            large: Arc::new(Semaphore::new(LARGE_POOL_BYTES / UNIT_BYTES)),
            wait: BUDGET_WAIT,
            grace: READ_GRACE,
        }
    }
}

/// A buffered body. Its memory stays reserved until the last clone is dropped.
#[derive(Clone, Debug, Default)]
pub(super) struct HeldBody {
    pub bytes: Bytes,
    _permit: Option<Arc<OwnedSemaphorePermit>>,
}

impl HeldBody {
    #[cfg(test)]
    pub fn for_tests(bytes: Bytes) -> Self {
        Self { bytes, _permit: None }
    }
}

const fn units(bytes: usize) -> u32 {
    bytes.div_ceil(UNIT_BYTES) as u32
}

/// Enforces the time limits of one body.
struct Pace {
    began: Instant,
    grace: Duration,
}

impl Pace {
    fn new(grace: Duration) -> Self {
        Self {
            began: Instant::now(),
            grace,
        }
    }

    /// Waits for the next frame, after `got` bytes have arrived.
    async fn next(
        &self,
        stream: &mut axum::body::BodyDataStream,
        got: usize,
    ) -> Result<Option<Bytes>, ApiError> {
        let whole = self.grace + Duration::from_secs_f64(got as f64 / LEAST_BYTES_PER_S as f64);
        let silence = match got {
            0 => self.grace.min(FIRST_BYTE),
            _ => self.grace,
        };
        let until = (self.began + whole).min(Instant::now() + silence);
        match tokio::time::timeout_at(until, stream.next()).await {
            Ok(None) => Ok(None),
            Ok(Some(Ok(frame))) => Ok(Some(frame)),
            Ok(Some(Err(e))) => {
                let detail = format!("the connection broke after {got} bytes of the body: {e}");
                Err(ApiError::new(ProblemCode::InvalidRequest, detail))
            }
            Err(_) => {
                let detail = format!(
                    "only {got} bytes of the body came within {:.0} s; a body must begin within {} s, pause for at \
                     most {} s, and finish within {} s plus 1 s per 128 KiB",
                    self.began.elapsed().as_secs_f64(),
                    FIRST_BYTE.as_secs(),
                    self.grace.as_secs(),
                    self.grace.as_secs(),
                );
                Err(ApiError::new(ProblemCode::BodyTimeout, detail))
            }
        }
    }

    /// Awaits `wait` without counting that time against the sender.
    async fn paused<T>(&mut self, wait: impl Future<Output = T>) -> T {
        let began = Instant::now();
        let done = wait.await;
        self.began += began.elapsed();
        done
    }
}

impl BodyBudget {
    async fn acquire(&self, pool: &Arc<Semaphore>, bytes: usize) -> Result<OwnedSemaphorePermit, ApiError> {
        match tokio::time::timeout(self.wait, pool.clone().acquire_many_owned(units(bytes))).await {
            Ok(Ok(permit)) => Ok(permit),
            _ => Err(ApiError::new(
                ProblemCode::Overloaded,
                "this master has reached its memory limit for request bodies; retry the request later",
            )),
        }
    }

    /// Reserves memory for a body of up to `bytes`. A small body needs no reservation.
    async fn reserve(&self, bytes: usize) -> Result<Option<OwnedSemaphorePermit>, ApiError> {
        match bytes {
            0..=SMALL_BYTES => Ok(None),
            _ if bytes <= MEDIUM_BYTES => self.acquire(&self.medium, bytes).await.map(Some),
            _ => self.acquire(&self.large, bytes).await.map(Some),
        }
    }

    /// Reads a body of at most `limit` bytes.
    pub(super) async fn read(
        &self,
        headers: &HeaderMap,
        body: Body,
        limit: usize,
    ) -> Result<HeldBody, ApiError> {
        let declared = declared_size(headers, &body);
        if declared.is_some_and(|n| n > limit as u64) {
            refuse(headers, body).await;
            return Err(too_large(limit));
        }
        // The reservation grows with the data received, because the declared size may never arrive.
        let most = declared.map_or(limit, |n| n as usize);
        let mut reserved = SMALL_BYTES.min(most);
        let mut permit = None;
        let mut held = BytesMut::with_capacity(reserved);
        let mut stream = body.into_data_stream();
        let mut pace = Pace::new(self.grace);
        while let Some(frame) = pace.next(&mut stream, held.len()).await? {
            let size = held.len() + frame.len();
            if size > limit {
                drop((held, permit));
                drain(&mut stream).await;
                return Err(too_large(limit));
            }
            if size > reserved {
                reserved = match size {
                    0..=MEDIUM_BYTES => MEDIUM_BYTES.min(most),
                    // Reserve the declared size, unless more than that has arrived.
                    _ => most.max(size),
                };
                // A request that holds memory of the large pool never waits for the medium pool, so this cannot deadlock.
                permit = pace.paused(self.reserve(reserved)).await?;
            }
            held.extend_from_slice(&frame);
        }
        if let Some(permit) = &mut permit {
            // Return the unused part of the reservation.
            let unused = permit.num_permits().saturating_sub(units(held.len()) as usize);
            drop(permit.split(unused));
        }
        Ok(HeldBody {
            bytes: held.freeze(),
            _permit: permit.map(Arc::new),
        })
    }

    /// Reads and discards a body of at most `limit` bytes.
    pub(super) async fn skip(&self, headers: &HeaderMap, body: Body, limit: usize) -> Result<(), ApiError> {
        if body.is_end_stream() {
            return Ok(());
        }
        if declared_size(headers, &body).is_some_and(|n| n > limit as u64) {
            refuse(headers, body).await;
            return Err(too_large(limit));
        }
        let mut stream = body.into_data_stream();
        let pace = Pace::new(self.grace);
        let mut got = 0;
        while let Some(frame) = pace.next(&mut stream, got).await? {
            got += frame.len();
            if got > limit {
                drain(&mut stream).await;
                return Err(too_large(limit));
            }
        }
        Ok(())
    }
}

/// The size that the request declares for its body.
fn declared_size(headers: &HeaderMap, body: &Body) -> Option<u64> {
    let header = headers
        .get(header::CONTENT_LENGTH)
        .and_then(|v| v.to_str().ok()?.parse().ok());
    body.size_hint().exact().or(header)
}

fn too_large(limit: usize) -> ApiError {
    let readable = mooncake_proto::text::bytes(limit as u64);
    let detail = format!("the limit of a request body is {limit} bytes ({readable})");
    ApiError::new(ProblemCode::BodyTooLarge, detail)
}

/// Discards the body of a refused request.
pub(super) async fn refuse(headers: &HeaderMap, body: Body) {
    // A caller that sent `Expect` has not sent the body, and will not after a final response.
    if headers.contains_key(header::EXPECT) {
        return;
    }
    drain(&mut body.into_data_stream()).await;
}

async fn drain(stream: &mut axum::body::BodyDataStream) {
    let read = async {
        let mut left = DRAIN_BYTES;
        while let Some(Ok(frame)) = stream.next().await {
            left = left.saturating_sub(frame.len());
            if left == 0 {
                return;
            }
        }
    };
    let _ = tokio::time::timeout(DRAIN_TIME, read).await;
}

/// Whether the content type is JSON (`application/json`, or `…+json`, whatever the parameters).
pub(super) fn check_content_type(headers: &HeaderMap) -> Result<(), ApiError> {
    let value = headers
        .get(header::CONTENT_TYPE)
        .map(|v| v.to_str().unwrap_or("?"));
    let essence = value
        .and_then(|v| v.split(';').next())
        .unwrap_or_default()
        .trim()
        .to_ascii_lowercase();
    if essence == "application/json" || (essence.starts_with("application/") && essence.ends_with("+json")) {
        return Ok(());
    }
    let detail = match value {
        Some(value) => format!(
            "the content type is '{}'; send the body as application/json",
            cut(value)
        ),
        None => "the request has no content type; send the body as application/json".to_owned(),
    };
    Err(ApiError::new(ProblemCode::UnsupportedMediaType, detail))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(header::HeaderName, &str)]) -> HeaderMap {
        pairs
            .iter()
            .map(|(n, v)| (n.clone(), v.parse().unwrap()))
            .collect()
    }

    #[test]
    fn only_json_content_types_are_accepted() {
        for good in [
            "application/json",
            "Application/JSON; charset=utf-8",
            "application/vnd.x+json",
        ] {
            assert!(
                check_content_type(&headers(&[(header::CONTENT_TYPE, good)])).is_ok(),
                "{good}"
            );
        }
        for bad in [
            "text/plain",
            "application/x-www-form-urlencoded",
            "json",
            "text/x+json",
        ] {
            let error = check_content_type(&headers(&[(header::CONTENT_TYPE, bad)])).unwrap_err();
            assert_eq!(error.problem().status, 415);
            assert!(error.problem().detail.contains(bad));
        }
        assert!(check_content_type(&HeaderMap::new()).is_err());
    }

    fn content_length(bytes: usize) -> HeaderMap {
        headers(&[(header::CONTENT_LENGTH, &bytes.to_string())])
    }

    /// A body of undeclared size that arrives in frames of `frame` bytes.
    fn stream_of(bytes: usize, frame: usize) -> Body {
        let frames = (0..bytes).step_by(frame).map(move |at| {
            let part = vec![b' '; frame.min(bytes - at)];
            Ok::<_, std::io::Error>(Bytes::from(part))
        });
        Body::from_stream(futures_util::stream::iter(frames))
    }

    /// A body that stalls after `bytes`.
    fn stalled(bytes: usize) -> Body {
        let begins = futures_util::stream::iter([Ok::<_, std::io::Error>(Bytes::from(vec![b' '; bytes]))]);
        Body::from_stream(begins.chain(futures_util::stream::pending()))
    }

    impl BodyBudget {
        fn free(&self) -> [usize; 2] {
            [&self.medium, &self.large].map(|pool| pool.available_permits() * UNIT_BYTES)
        }
    }

    #[tokio::test]
    async fn oversized_body_is_refused_with_or_without_content_length() {
        let budget = BodyBudget::default();
        let limit = SMALL_BYTES + 10;
        for declared in [false, true] {
            let read = async |size: usize| {
                let headers = if declared {
                    content_length(size)
                } else {
                    HeaderMap::new()
                };
                budget.read(&headers, stream_of(size, 1000), limit).await
            };
            let error = read(limit + 1).await.unwrap_err();
            assert_eq!(error.problem().status, 413);
            assert!(
                error.problem().detail.contains(&format!("{limit} bytes")),
                "{}",
                error.problem().detail
            );
            let held = read(limit).await.unwrap();
            assert_eq!(held.bytes.len(), limit);
            assert!(
                budget.free()[0] < MEDIUM_POOL_BYTES,
                "a buffered body reserves memory"
            );
            drop(held);
            assert_eq!(budget.free(), [MEDIUM_POOL_BYTES, LARGE_POOL_BYTES]);
            let error = budget
                .skip(&HeaderMap::new(), stream_of(11, 4), 10)
                .await
                .unwrap_err();
            assert_eq!(error.problem().status, 413);
            budget
                .skip(&HeaderMap::new(), stream_of(10, 4), 10)
                .await
                .unwrap();
        }
    }

    #[tokio::test]
    async fn buffered_body_reserves_only_its_size() {
        let budget = BodyBudget::default();
        let read = async |size: usize| {
            let body = stream_of(size, 60_000);
            budget
                .read(&HeaderMap::new(), body, MAX_BODY_BYTES)
                .await
                .unwrap()
        };
        let small = read(SMALL_BYTES).await;
        assert_eq!(budget.free(), [MEDIUM_POOL_BYTES, LARGE_POOL_BYTES]);
        let medium = read(100 << 10).await;
        assert_eq!(budget.free(), [MEDIUM_POOL_BYTES - (100 << 10), LARGE_POOL_BYTES]);
        let large = read(3 << 20).await;
        assert_eq!(
            budget.free(),
            [MEDIUM_POOL_BYTES - (100 << 10), LARGE_POOL_BYTES - (3 << 20)]
        );
        drop((small, medium, large));
    }

    #[tokio::test]
    async fn full_large_pool_refuses_large_bodies_but_not_smaller_ones() {
        let budget = BodyBudget {
            wait: Duration::from_millis(10),
            ..BodyBudget::default()
        };
        let _all = budget.acquire(&budget.large, LARGE_POOL_BYTES).await.unwrap();
        let body = || stream_of(MEDIUM_BYTES + 1, 1 << 20);
        for headers in [HeaderMap::new(), content_length(MEDIUM_BYTES + 1)] {
            let error = budget.read(&headers, body(), MAX_BODY_BYTES).await.unwrap_err();
            assert_eq!(error.problem().status, 429);
        }
        for size in [0, 3000, SMALL_BYTES, SMALL_BYTES + 1, MEDIUM_BYTES] {
            let body = stream_of(size, 1 << 20);
            let held = budget
                .read(&content_length(size), body, MAX_BODY_BYTES)
                .await
                .unwrap();
            assert_eq!(held.bytes.len(), size);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_body_times_out_and_reserves_memory_only_as_data_arrives() {
        let budget = BodyBudget::default();
        let began = Instant::now();
        let headers = content_length(MAX_BODY_BYTES);
        let read = budget.read(&headers, stalled(0), MAX_BODY_BYTES);
        assert_eq!(read.await.unwrap_err().problem().status, 408);
        assert!((FIRST_BYTE..FIRST_BYTE * 2).contains(&began.elapsed()));
        // The reservation of a stalled body depends on how much has arrived.
        for (came, taken) in [
            (SMALL_BYTES, [0, 0]),
            (SMALL_BYTES + 1, [MEDIUM_BYTES, 0]),
            (MEDIUM_BYTES + 1, [0, MAX_BODY_BYTES]),
        ] {
            let headers = content_length(MAX_BODY_BYTES);
            let read = budget.read(&headers, stalled(came), MAX_BODY_BYTES);
            let look = async {
                tokio::time::sleep(Duration::from_secs(1)).await;
                budget.free()
            };
            let (ended, free) = tokio::join!(read, look);
            assert_eq!(ended.unwrap_err().problem().status, 408);
            let free_of = [MEDIUM_POOL_BYTES - taken[0], LARGE_POOL_BYTES - taken[1]];
            assert_eq!(free, free_of, "{came}");
        }
        assert_eq!(budget.free(), [MEDIUM_POOL_BYTES, LARGE_POOL_BYTES]);
    }

    #[tokio::test(start_paused = true)]
    async fn body_times_out_if_it_pauses_or_falls_below_the_minimum_rate() {
        let budget = BodyBudget::default();
        let began = Instant::now();
        let error = budget
            .read(&content_length(1000), stalled(10), MAX_BODY_BYTES)
            .await
            .unwrap_err();
        assert_eq!(error.problem().status, 408);
        assert!(
            error.problem().detail.contains("10 bytes"),
            "{}",
            error.problem().detail
        );
        assert!((READ_GRACE..READ_GRACE * 2).contains(&began.elapsed()));
        // A body that sends one byte every second never pauses for long, but would take months.
        let drip = || {
            let bytes = futures_util::stream::unfold((), async |()| {
                tokio::time::sleep(Duration::from_secs(1)).await;
                Some((Ok::<_, std::io::Error>(Bytes::from_static(b" ")), ()))
            });
            Body::from_stream(Box::pin(bytes))
        };
        let began = Instant::now();
        let error = budget
            .read(&content_length(MAX_BODY_BYTES), drip(), MAX_BODY_BYTES)
            .await
            .unwrap_err();
        assert_eq!(error.problem().status, 408);
        assert!((READ_GRACE..READ_GRACE * 2).contains(&began.elapsed()));
        let error = budget
            .skip(&HeaderMap::new(), drip(), SMALL_BYTES)
            .await
            .unwrap_err();
        assert_eq!(error.problem().status, 408);
        assert_eq!(budget.free(), [MEDIUM_POOL_BYTES, LARGE_POOL_BYTES]);
        // A body at exactly the minimum rate may take longer than the grace period.
        let steady = futures_util::stream::unfold(0, async |n| {
            tokio::time::sleep(Duration::from_secs(1)).await;
            (n < 60).then(|| {
                (
                    Ok::<_, std::io::Error>(Bytes::from(vec![b' '; LEAST_BYTES_PER_S as usize])),
                    n + 1,
                )
            })
        });
        let held = budget
            .read(
                &HeaderMap::new(),
                Body::from_stream(Box::pin(steady)),
                MAX_BODY_BYTES,
            )
            .await
            .unwrap();
        assert_eq!(held.bytes.len(), 60 * LEAST_BYTES_PER_S as usize);
    }
}
