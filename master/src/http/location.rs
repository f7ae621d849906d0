//! Keeps `Location` valid behind a proxy that strips a path prefix.

use axum::http::{HeaderMap, HeaderValue, header::LOCATION};
use mooncake_proto::api::HEADER_FORWARDED_BY;
use percent_encoding::percent_decode_str;

const MAX_PREFIX_BYTES: usize = 1024;

/// The prefixes in `X-Forwarded-Prefix`, joined. `None` unless they are plain paths, or if another master adds them.
pub(super) fn prefix(request: &HeaderMap) -> Option<String> {
    let mut prefix = String::new();
    for value in request.get_all("x-forwarded-prefix") {
        for part in value.to_str().ok()?.split(',') {
            let path = part.trim().strip_prefix('/')?.trim_end_matches('/');
            prefix.extend((!path.is_empty()).then(|| format!("/{path}")));
        }
    }
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-._~%:@+=".contains(c);
    let is_segment =
        |text: &str| !percent_decode_str(text).all(|byte| byte == b'.') && text.chars().all(is_plain);
    let is_path = prefix.strip_prefix('/')?.split('/').all(is_segment);
    (is_path && prefix.len() <= MAX_PREFIX_BYTES && !request.contains_key(HEADER_FORWARDED_BY))
        .then_some(prefix)
}

pub(super) fn add_prefix(prefix: Option<String>, response: &mut HeaderMap) {
    if let Some((prefix, location)) = prefix.zip(response.get_mut(LOCATION))
        && location.as_bytes().starts_with(b"/")
        && let Ok(full) = HeaderValue::from_bytes(&[prefix.as_bytes(), location.as_bytes()].concat())
    {
        *location = full;
    }
}
