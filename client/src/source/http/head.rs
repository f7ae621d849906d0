//! Parsers for a response's headers.

use reqwest::{
    Response, ResponseBuilderExt, StatusCode,
    header::{CONTENT_LENGTH, CONTENT_RANGE, HeaderMap},
};
use std::time::{Duration, SystemTime};

/// A `Content-Range: bytes …` header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::source) struct ContentRange {
    /// The first and last byte, or `None` for `bytes */total`.
    pub(in crate::source) range: Option<(u64, u64)>,
    /// The file's size in bytes, or `None` for `*`.
    pub(in crate::source) total: Option<u64>,
}

impl ContentRange {
    pub(in crate::source) fn of(headers: &HeaderMap) -> Option<Self> {
        Self::parse(headers.get(CONTENT_RANGE)?.to_str().ok()?)
    }

    fn parse(text: &str) -> Option<Self> {
        let (unit, rest) = text.trim().split_once(' ')?;
        if !unit.eq_ignore_ascii_case("bytes") {
            return None;
        }
        let (range, total) = rest.trim().split_once('/')?;
        let total = match total {
            "*" => None,
            n => Some(number(n)?),
        };
        let range = match range {
            "*" => None,
            r => {
                let (first, last) = r.split_once('-')?;
                Some((number(first)?, number(last)?))
            }
        };
        Some(Self { range, total })
    }
}

/// Parses a number that has only digits. `parse` alone would accept a sign.
fn number(text: &str) -> Option<u64> {
    text.bytes()
        .all(|b| b.is_ascii_digit())
        .then(|| text.parse().ok())?
}

pub(in crate::source) fn content_length(headers: &HeaderMap) -> Option<u64> {
    number(headers.get(CONTENT_LENGTH)?.to_str().ok()?)
}

/// Gives a range the status 206 if a gateway has sent it, with its `Content-Range`, as 200.
pub(super) fn correct_range_status(response: Response) -> Response {
    let headers = response.headers();
    let range = ContentRange::of(headers).and_then(|content| content.range);
    let length = range.and_then(|(first, last)| last.checked_sub(first)?.checked_add(1));
    if response.status() != StatusCode::OK || length.is_none() || content_length(headers) != length {
        return response;
    }
    let mut builder = axum::http::Response::builder().url(response.url().clone());
    *builder.headers_mut().expect("no part is invalid") = headers.clone();
    let partial = builder
        .status(StatusCode::PARTIAL_CONTENT)
        .body(reqwest::Body::from(response));
    partial.expect("the parts are those of a response").into()
}

/// Parses `Retry-After`, in seconds or as a date. `None` if it is absent or invalid.
pub(super) fn retry_after(headers: &HeaderMap, now: SystemTime) -> Option<Duration> {
    let text = headers.get(reqwest::header::RETRY_AFTER)?.to_str().ok()?.trim();
    let date = httpdate::parse_http_date(text).ok();
    let until_date = date.map(|date| date.duration_since(now).unwrap_or_default());
    number(text).map(Duration::from_secs).or(until_date)
}

/// Time until an exhausted quota resets, from `RateLimit: "name";r=0;t=SECONDS`.
pub(super) fn rate_limit_reset(headers: &HeaderMap) -> Option<Duration> {
    let values = headers
        .get_all("ratelimit")
        .iter()
        .filter_map(|value| value.to_str().ok());
    let resets = values.flat_map(|value| value.split(',')).filter_map(|quota| {
        let parameter = |name: &str| {
            quota
                .split(';')
                .find_map(|p| number(p.trim().strip_prefix(name)?))
        };
        parameter("t=").filter(|_| parameter("r=") == Some(0))
    });
    resets.max().map(Duration::from_secs)
}

/// The content encoding, if any, that makes a download of this path differ from the uploaded file. Labels that change
/// nothing, such as `aws-chunked`, are ignored.
pub(in crate::source) fn compression(path: &str, headers: &HeaderMap) -> Option<&'static str> {
    /// Content codings, and the extensions of files that are compressed in that way.
    const COMPRESSIONS: [(&str, &[&str]); 5] = [
        ("gzip", &[".gz", ".tgz"]),
        ("br", &[".br"]),
        ("zstd", &[".zst"]),
        ("deflate", &[]),
        ("compress", &[".Z"]),
    ];
    let has = |name, coding: &str| {
        let values = headers
            .get_all(name)
            .into_iter()
            .filter_map(|value| value.to_str().ok());
        let mut codings = values
            .flat_map(|value| value.split(','))
            .map(|word| word.trim().to_ascii_lowercase());
        codings.any(|word| word.trim_start_matches("x-") == coding)
    };
    let is_in_the_way = |(coding, extensions): &(&str, &[&str])| match has("content-encoding", coding) {
        // Some tools set this header on a file that is itself compressed. Such a file arrives as it was uploaded.
        true => !extensions.iter().any(|extension| path.ends_with(extension)),
        // GCS decompresses an object that is stored with this encoding, and serves neither ranges nor the listed size.
        false => has("x-goog-stored-content-encoding", coding),
    };
    COMPRESSIONS
        .into_iter()
        .find(is_in_the_way)
        .map(|(coding, _)| coding)
}

/// The size of the file, from the response to a request for a range.
pub(in crate::source) fn size_of(response: &Response) -> Option<u64> {
    match response.status() {
        StatusCode::OK => content_length(response.headers()),
        _ => ContentRange::of(response.headers()).and_then(|range| range.total),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use reqwest::header::HeaderName;

    fn headers(list: &[(&'static str, &str)]) -> HeaderMap {
        list.iter()
            .map(|(k, v)| (HeaderName::from_static(k), v.parse().unwrap()))
            .collect()
    }

    #[test]
    fn content_range_parses_valid_forms_and_rejects_malformed_ones() {
        let parse = ContentRange::parse;
        assert_eq!(
            parse("bytes 0-9/10"),
            Some(ContentRange {
                range: Some((0, 9)),
                total: Some(10)
            })
        );
        assert_eq!(
            parse("Bytes 5-9/*"),
            Some(ContentRange {
                range: Some((5, 9)),
                total: None
            })
        );
        assert_eq!(
            parse("bytes */10"),
            Some(ContentRange {
                range: None,
                total: Some(10)
            })
        );
        let too_long = "bytes 0-99999999999999999999/1";
        for bad in [
            "",
            "bytes",
            "bytes 0-9",
            "items 0-9/10",
            "bytes +0-9/10",
            "bytes 0-/10",
            "bytes -9/10",
            too_long,
        ] {
            assert_eq!(parse(bad), None, "{bad}");
        }
    }

    #[test]
    fn retry_after_accepts_seconds_and_dates() {
        let now = httpdate::parse_http_date("Sun, 06 Nov 1994 08:49:37 GMT").unwrap();
        let wait = |v| retry_after(&headers(&[("retry-after", v)]), now);
        assert_eq!(wait("120"), Some(Duration::from_secs(120)));
        assert_eq!(
            wait("Sun, 06 Nov 1994 08:50:07 GMT"),
            Some(Duration::from_secs(30))
        );
        assert_eq!(
            wait("Sun, 06 Nov 1994 08:49:07 GMT"),
            Some(Duration::ZERO),
            "a date in the past"
        );
        assert_eq!(wait("soon"), None);
        assert_eq!(retry_after(&HeaderMap::new(), now), None);
    }

    #[test]
    fn only_encodings_that_change_the_bytes_count_as_compression() {
        for (path, name, value, expected) in [
            ("a.json", "content-encoding", "gzip", Some("gzip")),
            ("a.json", "content-encoding", "aws-chunked, X-GZIP", Some("gzip")),
            ("a.gz", "content-encoding", "br", Some("br")),
            ("a.gz", "x-goog-stored-content-encoding", "gzip", Some("gzip")),
            ("a.gz", "content-encoding", "gzip", None),
            ("a.json", "content-encoding", "aws-chunked", None),
            ("a.json", "content-encoding", "", None),
            ("a.json", "x-goog-stored-content-encoding", "identity", None),
        ] {
            assert_eq!(
                compression(path, &headers(&[(name, value)])),
                expected,
                "{path} {value}"
            );
        }
    }
}
