//! The requests of a listing.

use super::*;
use crate::source::{backend::Lister, failure::RequestError, file::SourceFile, requests::retrying};
use futures_util::future::try_join_all;
use mooncake_proto::api::Refusal;
use std::cell::Cell;

/// Makes 300 concurrent requests to a store that throttles every request while more than `capacity` are running.
/// Returns the highest concurrency that it saw.
async fn most_concurrent_requests(capacity: usize) -> Result<usize, TaskFailure> {
    let (allow, shared) = (AllowList::default(), source_limits());
    let subject = SourceFile::named("", Location::parse("s3://bucket/").unwrap());
    let lister = Lister::new(subject, &allow, &quick(), &shared, backends::open).unwrap();
    let (running, most) = (Cell::new(0), Cell::new(0));
    let request = || async {
        running.set(running.get() + 1);
        most.set(most.get().max(running.get()));
        tokio::task::yield_now().await;
        let is_overloaded = running.get() > capacity;
        tokio::time::sleep(Duration::from_millis(2)).await;
        running.set(running.get() - 1);
        match is_overloaded {
            true => Err(RequestError::Transient {
                why: String::new(),
                refusal: Some(Refusal::new(String::new(), 503, String::new()).into()),
            }),
            false => Ok(()),
        }
    };
    try_join_all((0..300).map(|_| retrying(&lister, request))).await?;
    Ok(most.get())
}

#[tokio::test]
async fn listing_stays_within_the_connection_limit() {
    assert!(most_concurrent_requests(usize::MAX).await.unwrap() <= limits::DEFAULT_MAX_CONNECTIONS);
}

#[tokio::test]
async fn listing_succeeds_on_a_store_that_throttles_most_requests() {
    assert!(
        most_concurrent_requests(8).await.unwrap() > 8,
        "nothing was throttled"
    );
}

#[tokio::test]
async fn listing_fails_on_a_store_that_throttles_even_one_request() {
    let failure = most_concurrent_requests(0).await.unwrap_err();
    assert!(failure.is(Code::SourceUnavailable), "{failure:?}");
}
