//! Values of the `Authorization` header.

use base64::{Engine, prelude::BASE64_STANDARD};
use reqwest::header::HeaderValue;

/// The `Authorization` header for a token. `None` if that contains a control character.
pub(super) fn bearer(token: &str) -> Option<HeaderValue> {
    sensitive(format!("Bearer {}", token.trim()))
}

/// The `Authorization` header for a password.
pub(super) fn basic(user: &str, password: &str) -> Option<HeaderValue> {
    sensitive(format!(
        "Basic {}",
        BASE64_STANDARD.encode(format!("{user}:{password}"))
    ))
}

fn sensitive(text: String) -> Option<HeaderValue> {
    let mut header = HeaderValue::try_from(text).ok()?;
    header.set_sensitive(true);
    Some(header)
}
