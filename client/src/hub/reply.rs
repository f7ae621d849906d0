//! Responses, with errors in the hub's format.

use super::file::FileRange;
use axum::http::StatusCode;
use percent_encoding::{CONTROLS, utf8_percent_encode};
use serde_json::json;
use std::{fmt::Display, time::SystemTime};

const MAX_MESSAGE_CHARS: usize = 1000;

pub(super) struct Reply {
    status: StatusCode,
    /// The header lines, each ending in CRLF.
    headers: String,
    pub(super) body: Body,
}

pub(super) enum Body {
    Bytes(Vec<u8>),
    File(FileRange),
    /// Only the length, for `HEAD`.
    Omitted(u64),
}

impl Reply {
    pub(super) fn new(status: StatusCode, body: Body) -> Self {
        let content_type = match body {
            Body::Bytes(_) => "application/json",
            Body::File(_) | Body::Omitted(_) => "application/octet-stream",
        };
        Self {
            status,
            headers: String::new(),
            body,
        }
        .header("date", httpdate::fmt_http_date(SystemTime::now()))
        .header("content-type", content_type)
        .header("x-content-type-options", "nosniff")
    }

    pub(super) fn json(value: &impl serde::Serialize) -> Self {
        Self::new(
            StatusCode::OK,
            Body::Bytes(serde_json::to_vec(value).expect("plain data")),
        )
    }

    /// An error response. The message is also sent as a header, because a response to HEAD has no body.
    pub(super) fn error(status: StatusCode, message: impl Display) -> Self {
        let message: String = message.to_string().chars().take(MAX_MESSAGE_CHARS).collect();
        Self {
            status,
            ..Self::json(&json!({ "error": message }))
        }
        .header("x-error-message", message)
    }

    pub(super) fn malformed(cause: impl Display) -> Self {
        Self::error(StatusCode::BAD_REQUEST, format!("malformed request: {cause}"))
    }

    pub(super) fn unavailable(message: impl Display) -> Self {
        Self::error(StatusCode::SERVICE_UNAVAILABLE, message)
    }

    pub(super) fn not_found(code: &str, message: impl Display) -> Self {
        Self::error(StatusCode::NOT_FOUND, message).header("x-error-code", code)
    }

    /// A refusal, with the error code `GatedRepo`. Without that code, `huggingface_hub` reports it as a network
    /// failure.
    pub(super) fn denied(status: StatusCode, message: impl Display) -> Self {
        Self::error(status, message).header("x-error-code", "GatedRepo")
    }

    pub(super) fn no_entry(path: &str) -> Self {
        Self::not_found("EntryNotFound", format!("this version has no {path:?}"))
    }

    pub(super) fn header(mut self, name: &str, value: impl AsRef<str>) -> Self {
        self.headers += &format!("{name}: {}\r\n", utf8_percent_encode(value.as_ref(), CONTROLS));
        self
    }

    pub(super) fn head(&self, close: bool) -> String {
        let length = match &self.body {
            Body::Bytes(bytes) => bytes.len() as u64,
            Body::File(file) => file.remaining(),
            Body::Omitted(length) => *length,
        };
        let connection = if close { "connection: close\r\n" } else { "" };
        format!(
            "HTTP/1.1 {}\r\n{}{connection}content-length: {length}\r\n\r\n",
            self.status, self.headers
        )
    }
}
