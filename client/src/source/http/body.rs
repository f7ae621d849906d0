//! Reads the body of a response that is not a file.

use crate::source::limits::FLOOR_BYTES;
use bytes::Bytes;
use http_body_util::{BodyExt, Limited};
use mooncake_proto::text::chain;
use reqwest::Response;
use std::time::Duration;
use tokio::time::Instant;

/// Reads a small body, such as a page of a listing. `timeout` starts again whenever [`FLOOR_BYTES`] have arrived.
pub(in crate::source) async fn read_all(
    response: Response,
    max_bytes: usize,
    timeout: Duration,
) -> Result<Bytes, String> {
    let mut body = Limited::new(
        reqwest::Body::from(response).map_err(reqwest::Error::without_url),
        max_bytes,
    );
    let (mut bytes, mut counted, mut deadline) = (Vec::new(), 0, Instant::now() + timeout);
    loop {
        let frame = tokio::time::timeout_at(deadline, body.frame()).await;
        match frame.map_err(|_| format!("the response stalled for {timeout:?}"))? {
            Some(frame) => {
                bytes.extend_from_slice(&frame.map_err(|e| chain(&*e))?.into_data().unwrap_or_default())
            }
            None => return Ok(bytes.into()),
        }
        if (bytes.len() - counted) as u64 >= FLOOR_BYTES {
            (counted, deadline) = (bytes.len(), Instant::now() + timeout);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::{StreamExt, stream};

    #[tokio::test(start_paused = true)]
    async fn read_all_accepts_a_slow_page_but_times_out_below_the_minimum_rate() {
        for (bytes_per_s, expected) in [(4096, Some(409_600)), (100, None)] {
            let pieces = stream::iter(0..100).then(move |_| async move {
                tokio::time::sleep(Duration::from_secs(1)).await;
                std::io::Result::Ok(vec![0u8; bytes_per_s])
            });
            let response = axum::http::Response::new(reqwest::Body::wrap_stream(pieces));
            let page = read_all(response.into(), 1 << 20, Duration::from_secs(30)).await;
            assert_eq!(page.ok().map(|page| page.len()), expected);
        }
    }
}
