//! Turns an error into a response.

pub(super) use crate::problem::{ApiError, Elsewhere};

use super::ReadAt;
use axum::{
    Json,
    http::{HeaderValue, StatusCode, header},
    response::{IntoResponse, Response},
};
use mooncake_proto::api::{PROBLEM_JSON, Problem, ProblemCode, Refusal};
use serde::Serialize;

/// The default `Retry-After`, in seconds. It is longer than an election.
const RETRY_AFTER_S: u64 = 1;

/// The body of an error response.
#[derive(Serialize)]
struct Document<'a> {
    #[serde(flatten)]
    problem: &'a Problem,
    #[serde(skip_serializing_if = "Option::is_none")]
    refusal: Option<Box<Refusal>>,
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let problem = *self.problem;
        let status = StatusCode::from_u16(problem.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        if status.is_server_error() && problem.code == ProblemCode::Internal {
            tracing::error!(code = ?problem.code, detail = %problem.detail, "responding with an internal error");
        } else {
            tracing::debug!(code = ?problem.code, detail = %problem.detail, "responding with an error");
        }
        let retry = matches!(
            status,
            StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE
        );
        let document = Document {
            problem: &problem,
            refusal: self.refusal,
        };
        let mut response = (status, Json(document)).into_response();
        response.extensions_mut().insert(problem.code);
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(PROBLEM_JSON));
        if let Some(seconds) = self.retry_after_s.or(retry.then_some(RETRY_AFTER_S)) {
            headers.insert(header::RETRY_AFTER, seconds.into());
        }
        if let Some(elsewhere) = self.elsewhere {
            response.extensions_mut().insert(elsewhere);
        }
        if let Some(read_at) = self.read_at {
            response.extensions_mut().insert(ReadAt(read_at));
        }
        response
    }
}
