//! Small JSON bodies, and the warnings about them.

use super::{body::check_content_type, error::ApiError, prepared::Prepared};
use crate::request::json::read_json;
use axum::{
    Extension,
    extract::{FromRequestParts, Request},
    http::request::Parts,
};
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

/// The middleware of every write that declares no body. It refuses a body with fields, because ignoring a misplaced
/// `dry_run` or `if_generation` would delete what the caller meant to keep.
pub(super) async fn refuse_fields(
    Extension(prepared): Extension<Prepared>,
    request: Request,
) -> Result<Request, ApiError> {
    #[derive(serde::Deserialize)]
    #[serde(deny_unknown_fields)]
    struct NoFields {}

    let body = prepared.body.bytes.trim_ascii();
    if body.is_empty() || read_json::<Option<NoFields>>(body).is_ok() {
        return Ok(request);
    }
    Err(ApiError::parameter(
        "this route takes no body. Remove it, and put the options of a DELETE in the query, as in ?dry_run=true",
    ))
}

/// Adds the warnings about ignored fields to a response type that has none. The schema omits them, because generated clients send no unknown fields.
#[derive(serde::Serialize)]
pub(super) struct Warned<T> {
    #[serde(flatten)]
    pub body: T,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<Warning>,
}
