//! Small JSON bodies, and the warnings about them.

use super::{body::check_content_type, error::ApiError, prepared::Prepared};
use crate::request::json::read_json;
use axum::{extract::FromRequestParts, http::request::Parts};
use mooncake_proto::api::Warning;
use serde::de::DeserializeOwned;

/// The body of a route that the leader serves, and a warning for each field that was ignored.
pub(super) struct JsonBody<T>(pub T, pub Vec<Warning>);

impl<T: DeserializeOwned, S: Sync> FromRequestParts<S> for JsonBody<T> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        check_content_type(&parts.headers)?;
        let prepared: &Prepared = parts.extensions.get().expect("set by `to_leader`");
        read_json(&prepared.body.bytes).map(|(body, warnings)| Self(body, warnings))
    }
}

/// Adds the warnings about ignored fields to a response type that has none. The schema omits them, because generated clients send no unknown fields.
#[derive(serde::Serialize)]
pub(super) struct Warned<T> {
    #[serde(flatten)]
    pub body: T,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<Warning>,
}
